//! Turns the objects of another cluster into store entries. Unlike a create, it keeps UIDs, timestamps and status.

use std::collections::HashMap;
use std::sync::Arc;

use api::{At, Error};
use bytes::Bytes;
use extensions::definition::CompiledCrd;
use migration_protocol::{ApiResource, ImportProblem};
use parking_lot::Mutex;
use serde_json::Value;
use store::{MAX_VALUE_BYTES, MemoryStore, StoreEntry};
use types::access::UserInfo;
use types::meta;
use types::strategy::WriteContext;

use crate::runtime_config::RuntimeConfig;
use crate::{ServedResource, convert, crd_kinds, decode};

const CRDS: &str = "customresourcedefinitions";
/// An update does not compile the expressions that it leaves unchanged, so these are validated as new objects.
const RESOURCES_WITH_EXPRESSIONS: [&str; 3] = [CRDS, "validatingadmissionpolicies", "mutatingadmissionpolicies"];

pub struct Importer {
    runtime_config: RuntimeConfig,
    /// The CRDs that were imported so far, by name.
    definitions: HashMap<String, Arc<CompiledCrd>>,
    /// Validation and the comparison of templates take most of the time, and are needed only before the API is closed.
    validates: bool,
    empty_store: MemoryStore,
}

pub struct ImportedObject {
    /// `None` if the object cannot be stored.
    pub entry: Option<StoreEntry>,
    pub problems: Vec<ImportProblem>,
}

impl Importer {
    pub fn new(runtime_config: RuntimeConfig, validates: bool) -> Self {
        Self {
            runtime_config,
            definitions: HashMap::new(),
            validates,
            empty_store: MemoryStore::new(api::codec::set_resource_version),
        }
    }

    /// `None` if this server does not serve the resource.
    pub fn find(&self, resource: &ApiResource) -> Option<Arc<ServedResource>> {
        if let Some(kind) = crate::find(&resource.group, &resource.version, &resource.plural) {
            return self.runtime_config.serves(&kind.info).then(|| kind.clone());
        }
        let definition = self.definitions.get(&resource.name())?;
        let mut versions = definition.versions.iter();
        let index = versions.position(|version| version.name == resource.version)?;
        crd_kinds::kind_for_version(definition, index)
    }

    pub fn import(&mut self, kind: &ServedResource, object: Value) -> ImportedObject {
        let mut problems = Vec::new();
        let entry = self.encode(kind, object, &mut problems);
        let entry = entry
            .inspect_err(|error| problems.push(ImportProblem::Lost(error.message.clone())))
            .ok();
        ImportedObject { entry, problems }
    }

    fn encode(
        &mut self,
        kind: &ServedResource,
        object: Value,
        problems: &mut Vec<ImportProblem>,
    ) -> Result<StoreEntry, Error> {
        let api_version = kind.api_version();
        let mut unknown_fields = Vec::new();
        let object = decode::try_normalize(kind.expected_type(&api_version), object, Some(&mut unknown_fields))
            .map_err(|error| Error::bad_request(error.to_string()))?;
        problems.extend(unknown_fields.into_iter().map(ImportProblem::Lost));
        let mut object = convert::to_storage(kind, object);

        // Otherwise the first update would add the defaults, and look like a change of the spec.
        let template = object.at("/spec/template").filter(|_| self.validates).cloned();
        kind.strategy.default(&mut object);
        if template.is_some_and(|template| Some(&template) != object.at("/spec/template")) {
            problems.push(ImportProblem::TemplateChanged);
        }
        let gates = kind.gated_fields.disabled_gates(&object).into_iter();
        problems.extend(gates.map(|gate| ImportProblem::DisabledFeature(gate.name().to_owned())));
        if self.validates {
            problems.extend(self.validate(kind, &object).map(ImportProblem::Invalid));
        }
        if kind.custom().is_none() && kind.storage.resource == CRDS {
            let definition =
                CompiledCrd::read(&object).ok_or_else(|| Error::bad_request("it has no storage version"))?;
            let name = meta::text(&object, "name").to_owned();
            self.definitions.insert(name, Arc::new(definition));
        }

        let revision: u64 = meta::text(&object, "resourceVersion")
            .parse()
            .map_err(|_| Error::bad_request("its resourceVersion is not a number"))?;
        meta::metadata_mut(&mut object).remove("resourceVersion");
        let value = match kind.custom() {
            Some(custom) => custom.encode(&object)?,
            None => kind.encode(&object)?,
        };
        if value.len() > MAX_VALUE_BYTES {
            return Err(Error::bad_request(format!("it exceeds {MAX_VALUE_BYTES} bytes")));
        }
        let key = kind.key(meta::text(&object, "namespace"), meta::text(&object, "name"));
        let value = Bytes::from(api::codec::set_resource_version(&value, revision));
        Ok(StoreEntry::new(key.into(), revision, revision, value, None))
    }

    /// The first reason for which an update that changes nothing would be refused.
    fn validate(&self, kind: &ServedResource, object: &Value) -> Option<String> {
        let context = WriteContext {
            store: &self.empty_store,
            resource: &kind.storage,
            requested: &kind.info,
            user: &UserInfo::apiserver(),
            subresource: "",
            dry_run: true,
            warned: Mutex::default(),
        };
        let has_expressions = kind.custom().is_none() && RESOURCES_WITH_EXPRESSIONS.contains(&&*kind.storage.resource);
        let mut errors = if has_expressions {
            kind.strategy.validate(&context, object)
        } else {
            kind.strategy.validate_update(&context, object, object)
        };
        errors.extend(types::workload_size::validate(&kind.storage, object, None));
        // Without the value, which may be secret.
        let error = errors.into_iter().next()?;
        Some(format!("{}: {}", error.field, error.detail))
    }
}
