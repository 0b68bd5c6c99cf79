//! Priority and fairness controller: maintains the default objects and FlowSchema status, and divides the seats.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use api::{At, Error};
use daemon::Shutdown;
use endpoints::flowcontrol::schema::{FlowSchema, PriorityLevelConfig};
use endpoints::flowcontrol::{FlowControl, defaults, level};
use jiff::Timestamp;
use registry::{AuthorizedRequest, Registry};
use serde_json::{Value, json};
use store::StoreWatcher;
use types::access::RequestAttributes;
use types::options::{ListOptions, WriteOptions};

use crate::bootstrap;
use crate::config::Config;

/// Store key prefix of both kinds.
const PREFIX: &str = "flowcontrol.apiserver.k8s.io/";
const GROUP: &str = "flowcontrol.apiserver.k8s.io";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const DEBOUNCE: Duration = Duration::from_millis(50);

/// Runs until shutdown.
pub(crate) async fn run(control: Arc<FlowControl>, registry: Arc<Registry>, config: Config, shutdown: Shutdown) {
    let volume_manager = FlowConfigController {
        control,
        registry,
        config,
    };
    let mut periods = tokio::time::interval(level::PERIOD);
    let mut watcher = None;
    loop {
        if watcher.is_none() {
            match volume_manager.sync().await {
                Ok(found) => watcher = Some(found),
                Err(error) => tracing::warn!(%error, "priority and fairness keeps its last configuration"),
            }
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            _ = periods.tick() => volume_manager.control.adjust(),
            () = changed(watcher.as_mut()) => {
                watcher = None;
                tokio::time::sleep(DEBOUNCE).await;
            }
        }
    }
}

/// Waits for a change or, without a watcher, for the retry interval.
async fn changed(watcher: Option<&mut StoreWatcher>) {
    match watcher {
        // A closed watch also triggers a resync.
        Some(watcher) => drop(watcher.next().await),
        None => tokio::time::sleep(RETRY_INTERVAL).await,
    }
}

struct FlowConfigController {
    control: Arc<FlowControl>,
    registry: Arc<Registry>,
    config: Config,
}

impl FlowConfigController {
    /// Reconciles the defaults, loads all objects and returns a watcher of later changes.
    async fn sync(&self) -> Result<StoreWatcher, Error> {
        bootstrap::flow_control(&self.registry, &self.config).await?;
        let revision = self.registry.store().revision();
        let schemas = self.read("flowschemas").await?;
        let levels = self.read("prioritylevelconfigurations").await?;
        let names: HashSet<&str> = levels.iter().filter_map(name).collect();
        for schema in &schemas {
            let status = dangling(schema, &names);
            if let Some(new) = status {
                self.write_status(new).await?;
            }
        }
        let schemas = schemas.iter().map(FlowSchema::read).collect();
        self.control
            .configure(schemas, levels.iter().map(PriorityLevelConfig::read).collect());
        let watcher = self.registry.store().watch(PREFIX, revision);
        watcher.map_err(|error| Error::internal(error.to_string()))
    }

    async fn access(
        &self,
        verb: &str,
        resource: &str,
        name: &str,
        subresource: &str,
    ) -> Result<AuthorizedRequest, Error> {
        let attributes = RequestAttributes::for_resource(verb, (GROUP, "v1", resource)).named("", name);
        self.registry
            .authorize_loopback(attributes.with_subresource(subresource))
            .await
    }

    async fn read(&self, resource: &str) -> Result<Vec<Value>, Error> {
        let access = self.access("list", resource, "", "").await?;
        let page = self.registry.list(&access, &ListOptions::default()).await?;
        page.entries.iter().map(|entry| access.kind.value(entry)).collect()
    }

    async fn write_status(&self, schema: Value) -> Result<(), Error> {
        let name = name(&schema).unwrap_or_default().to_owned();
        let access = self.access("patch", "flowschemas", &name, "status").await?;
        let options = WriteOptions {
            field_manager: "api-priority-and-fairness-config-consumer-v1".into(),
            ..WriteOptions::default()
        };
        match self
            .registry
            .apply(&access, schema.to_string().as_bytes(), true, &options)
            .await
        {
            // A concurrent change triggers another sync.
            Err(error) if error.is_conflict() || error.is_not_found() => Ok(()),
            outcome => outcome.map(drop),
        }
    }
}

fn name(object: &Value) -> Option<&str> {
    object.at("/metadata/name").and_then(Value::as_str)
}

/// The configuration that updates a FlowSchema's `Dangling` condition, or `None` if it is current.
fn dangling(schema: &Value, levels: &HashSet<&str>) -> Option<Value> {
    let level = schema
        .at("/spec/priorityLevelConfiguration/name")
        .and_then(Value::as_str)
        .unwrap_or_default();
    let text = format!("This FlowSchema references the PriorityLevelConfiguration object named {level:?}");
    let (status, reason, message) = if levels.contains(level) {
        ("False", "Found", format!("{text} and it exists"))
    } else {
        ("True", "NotFound", format!("{text} but there is no such object"))
    };
    let old = kinds::common::condition(schema, "Dangling");
    if old.is_some_and(|old| old["status"] == status && old["reason"] == reason && old["message"] == message.as_str()) {
        return None;
    }
    let since = match old.filter(|old| old["status"] == status) {
        Some(old) => old["lastTransitionTime"].clone(),
        None => Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string().into(),
    };
    let condition = json!({"type": "Dangling", "status": status, "reason": reason, "message": message, "lastTransitionTime": since});
    let metadata = json!({"name": name(schema), "resourceVersion": schema["metadata"]["resourceVersion"]});
    Some(
        json!({"apiVersion": format!("{GROUP}/v1"), "kind": "FlowSchema", "metadata": metadata, "status": {"conditions": [condition]}}),
    )
}

/// A default object with its spec restored. `None` if it already matches or auto-update is off.
pub(crate) fn restored(existing: &Value, wanted: &Value) -> Option<Value> {
    let annotation = existing
        .at("/metadata/annotations")
        .and_then(|annotations| annotations.get(defaults::AUTOUPDATE));
    let follows = annotation.is_none_or(|value| value == "true");
    let mandatory = name(wanted).is_some_and(defaults::is_mandatory);
    if !(follows || mandatory) || covers(&existing["spec"], &wanted["spec"]) {
        return None;
    }
    let mut new = existing.clone();
    new["spec"] = wanted["spec"].clone();
    new["metadata"]["annotations"][defaults::AUTOUPDATE] = "true".into();
    Some(new)
}

/// Whether `existing`, which has defaults applied, contains every field of `wanted`.
fn covers(existing: &Value, wanted: &Value) -> bool {
    match (existing, wanted) {
        (Value::Object(existing), Value::Object(wanted)) => wanted
            .iter()
            .all(|(field, value)| covers(existing.get(field).unwrap_or(&Value::Null), value)),
        (Value::Array(existing), Value::Array(wanted)) => {
            existing.len() == wanted.len() && existing.iter().zip(wanted).all(|(a, b)| covers(a, b))
        }
        (Value::Null, Value::Number(number)) => number.as_i64() == Some(0),
        _ => existing == wanted,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schema_without_priority_level_is_dangling() {
        let schema = json!({"metadata": {"name": "s"}, "spec": {"priorityLevelConfiguration": {"name": "gone"}}});
        let mut new = dangling(&schema, &HashSet::new()).unwrap();
        new["spec"] = schema["spec"].clone();
        let condition = &new["status"]["conditions"][0];
        assert_eq!(
            (&condition["status"], &condition["reason"]),
            (&json!("True"), &json!("NotFound"))
        );
        assert_eq!(
            condition["message"],
            "This FlowSchema references the PriorityLevelConfiguration object named \"gone\" but there is no such object"
        );
        assert_eq!(dangling(&new, &HashSet::new()), None);
        let found = dangling(&new, &HashSet::from(["gone"])).unwrap();
        assert_eq!(found["status"]["conditions"][0]["status"], "False");
        assert_eq!(found["status"]["conditions"].as_array().unwrap().len(), 1);
    }

    #[test]
    fn defaults_are_restored_unless_auto_update_is_off() {
        let wanted = &defaults::levels()[2];
        let mut changed = wanted.clone();
        changed["spec"]["limited"]["nominalConcurrencyShares"] = 1.into();
        assert_eq!(restored(wanted, wanted), None);
        assert_eq!(restored(&changed, wanted).unwrap()["spec"], wanted["spec"]);
        changed["metadata"]["annotations"][defaults::AUTOUPDATE] = "false".into();
        assert_eq!(restored(&changed, wanted), None);
        // The two mandatory objects are always restored.
        let wanted = &defaults::levels()[1];
        let mut changed = wanted.clone();
        changed["metadata"]["annotations"][defaults::AUTOUPDATE] = "false".into();
        changed["spec"]["limited"]["nominalConcurrencyShares"] = 1.into();
        assert_eq!(restored(&changed, wanted).unwrap()["spec"], wanted["spec"]);
    }
}
