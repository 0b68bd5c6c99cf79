//! The API server's defaults, validation and size limits for one kind.

use std::sync::Arc;

use api::codec;
use api::resources::{self, ResourceInfo};
use extensions::custom::CustomStrategy;
use extensions::definition::CompiledCrd;
use serde_json::{Value, json};
use store::MemoryStore;
use types::access::UserInfo;
use types::strategy::{Strategy, WriteContext};
use types::{meta, workload_size};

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

impl Kind {
    /// `request` has an `apiVersion` and a `kind`, and for a custom resource its `definition`.
    pub fn of(request: &Value) -> Self {
        let name = request["kind"].as_str().expect("the seed has a kind");
        let api_version = request["apiVersion"].as_str().expect("the seed has an apiVersion");
        let (group, version) = api::split_api_version(api_version);
        let (info, rules) = built_in(group, version, name)
            .or_else(|| custom(version, &request["definition"]))
            .unwrap_or_else(|| panic!("{name} is not a built-in kind in {group}/{version}"));
        Self {
            info,
            rules,
            store: MemoryStore::new(codec::set_resource_version),
        }
    }

    pub fn describe(&self) -> Value {
        let schema = match &self.rules {
            Rules::BuiltIn(_) => None,
            Rules::Custom { schema, .. } => Some(schema),
        };
        json!({
            "namespaced": self.info.namespaced,
            "schema": schema,
            "limits": {"bytes": MAX_STORED_BYTES, "workloadBytes": workload_size::MAX_BYTES},
        })
    }

    /// The object as it would be stored and its size, or the validation errors without the offending values.
    pub fn create(&self, mut object: Value) -> Result<Value, Vec<String>> {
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
        let bytes = self.stored_bytes(&object).map_err(|error| vec![error])?;
        if bytes > MAX_STORED_BYTES || workload_bytes > workload_size::MAX_BYTES {
            return Err(vec!["the object is too large".to_owned()]);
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
        let mut answer = json!({"size": {"bytes": bytes, "workloadBytes": workload_bytes}});
        answer["object"] = object;
        Ok(answer)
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

fn custom(version: &str, crd: &Value) -> Option<(ResourceInfo, Rules)> {
    let crd = Arc::new(CompiledCrd::read(crd)?);
    let index = crd.versions.iter().position(|served| served.name == version)?;
    let info = crd.info(&crd.versions[index])?;
    let schema = crd.versions[index].document();
    let strategy = CustomStrategy::new(crd, index);
    Some((info, Rules::Custom { strategy, schema }))
}
