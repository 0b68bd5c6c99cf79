//! The API server's defaults, validation and size limits for one kind.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::codec;
use api::resources::{self, ResourceInfo};
use extensions::custom::CustomStrategy;
use extensions::definition::CompiledCrd;
use serde_json::Value;
use store::MemoryStore;
use types::access::UserInfo;
use types::strategy::{Strategy, WriteContext};
use types::{meta, workload_size};

use crate::shape::Shape;

const BUILT_IN_CRDS: &str = include_str!("../../../apiserver/src/gateway_api/definitions.yaml");
const MAX_STORED_BYTES: usize = 3 << 19;

pub(crate) struct Kind {
    info: ResourceInfo,
    rules: Rules,
    store: MemoryStore,
}

enum Rules {
    BuiltIn(&'static dyn Strategy),
    Custom { strategy: CustomStrategy, schema: Value },
}

/// An object as the API server would store it.
pub(crate) struct Stored {
    pub object: Value,
    pub size: ObjectSize,
}

#[derive(Clone, Copy)]
pub(crate) struct ObjectSize {
    pub bytes: usize,
    workload_bytes: usize,
}

impl ObjectSize {
    /// How many items fit within the size limits, if `items` of them have grown `seed` to this size.
    pub fn fitting_items(self, seed: Self, items: usize) -> usize {
        let fitting =
            |limit: usize, before: usize, after: usize| (limit - before) * items / after.saturating_sub(before).max(1);
        let stored = fitting(MAX_STORED_BYTES, seed.bytes, self.bytes);
        let decoded = fitting(workload_size::MAX_BYTES, seed.workload_bytes, self.workload_bytes);
        // The margin is for length prefixes and numbers, which get longer.
        stored.min(decoded) * 97 / 100
    }
}

/// Validation errors, without the offending values.
pub(crate) type Errors = BTreeSet<String>;

impl Kind {
    pub fn of(seed: &Value, definition: Option<Value>) -> Self {
        let name = seed["kind"].as_str().expect("the seed has a kind");
        let (group, version) = api::split_api_version(seed["apiVersion"].as_str().expect("the seed has an apiVersion"));
        let (info, rules) = built_in(group, version, name)
            .or_else(|| custom(version, &definition.or_else(|| built_in_definition(name))?))
            .unwrap_or_else(|| panic!("{name} is not a built-in kind in {group}/{version}"));
        Self {
            info,
            rules,
            store: MemoryStore::new(codec::set_resource_version),
        }
    }

    pub fn shape(&self) -> Shape<'_> {
        match &self.rules {
            Rules::BuiltIn(_) => Shape::Message(self.info.message),
            Rules::Custom { schema, .. } => Shape::Properties(schema),
        }
    }

    /// Adds the metadata that every stored object has.
    pub fn complete_metadata(&self, seed: &mut Value) {
        let metadata = meta::metadata_mut(seed);
        metadata.entry("name").or_insert("seed".into());
        metadata.entry("uid").or_insert("seed-uid".into());
        metadata.entry("generation").or_insert(1.into());
        metadata
            .entry("creationTimestamp")
            .or_insert("2025-01-01T00:00:00Z".into());
        if self.info.namespaced {
            metadata.entry("namespace").or_insert("default".into());
        }
    }

    pub fn create(&self, mut object: Value) -> Result<Stored, Errors> {
        let strategy: &dyn Strategy = match &self.rules {
            Rules::BuiltIn(strategy) => *strategy,
            Rules::Custom { strategy, .. } => strategy,
        };
        let context = WriteContext {
            store: &self.store,
            resource: &self.info,
            requested: &self.info,
            user: &UserInfo::apiserver(),
            subresource: "",
            dry_run: true,
            warned: Default::default(),
        };
        let status = object.get("status").cloned();
        strategy.default(&mut object);
        strategy.prepare_create(&context, &mut object);
        let workload_bytes = workload_size::of(&self.info, &object);
        let bytes = self.stored_bytes(&object).map_err(|error| Errors::from([error]))?;
        if bytes > MAX_STORED_BYTES || workload_bytes > workload_size::MAX_BYTES {
            return Err(Errors::from(["the object is too large".to_owned()]));
        }
        let mut errors = meta::validate(&object, self.info.namespaced, strategy);
        errors.extend(strategy.validate(&context, &object));
        if !errors.is_empty() {
            let describe = |error: &api::FieldError| format!("{}: {} {}", error.field, error.kind.text(), error.detail);
            return Err(errors.iter().map(describe).collect());
        }
        if let Some(status) = status {
            object["status"] = status;
        }
        Ok(Stored {
            object,
            size: ObjectSize { bytes, workload_bytes },
        })
    }

    fn stored_bytes(&self, object: &Value) -> Result<usize, String> {
        match &self.rules {
            Rules::BuiltIn(_) => codec::value_to_proto(self.info.message, object)
                .map(|message| message.len())
                .map_err(|error| error.to_string()),
            Rules::Custom { strategy, .. } => strategy
                .encode(object)
                .map(|message| message.len())
                .map_err(|error| error.to_string()),
        }
    }
}

fn built_in(group: &str, version: &str, kind: &str) -> Option<(ResourceInfo, Rules)> {
    let info = resources::find_kind(group, version, kind)?;
    let (_, _, strategy) = kinds::STRATEGIES
        .iter()
        .find(|(group, resource, _)| *group == info.group && *resource == info.resource)?;
    Some((info.clone(), Rules::BuiltIn(*strategy)))
}

/// The CustomResourceDefinition of a Gateway API kind.
pub fn built_in_definition(kind: &str) -> Option<Value> {
    let kind_line = format!("\n    kind: {kind}\n");
    let manifest = BUILT_IN_CRDS
        .split("\n---\n")
        .find(|manifest| manifest.contains(&kind_line))?;
    let mut crd = codec::parse_yaml(manifest.as_bytes()).ok()?;
    crd["status"]["acceptedNames"] = crd["spec"]["names"].clone();
    Some(crd)
}

fn custom(version: &str, crd: &Value) -> Option<(ResourceInfo, Rules)> {
    let crd = Arc::new(CompiledCrd::read(crd)?);
    let index = crd.versions.iter().position(|served| served.name == version)?;
    let info = crd.info(&crd.versions[index])?;
    let schema = crd.versions[index].document();
    let strategy = CustomStrategy::new(crd, index);
    Some((info, Rules::Custom { strategy, schema }))
}
