//! The state of fencing in the cluster: taints on the Nodes, and a ConfigMap with one record per node.

pub(crate) mod fencer;
pub mod plan;
#[cfg(test)]
mod simulation;

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use api::core::v1::{Taint, Toleration};
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::api::{ApiClient, percent_encode};
use super::config_store::digest;
use super::workloads::{self, has_condition};
use crate::config::fencing::FencingSettings;
use plan::{FencingRecord, NodeState, Observed, OutOfService, Step};

const NODES: &str = "/api/v1/nodes";
const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
const CONFIG_MAP: &str = "keelson-fencing";
/// The controller manager's taint and label. A node can set its own labels, so only the taint is trusted.
const LOST: &str = "node.keelson.dev/lost";
/// Makes the nodes with our taint selectable.
const FENCED_LABEL: &str = "node.keelson.dev/fenced";
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
const TAINT_PREFIX: &str = "fenced-";
/// The kubelet writes its boot ID here when its host shuts down in order.
const SHUTDOWN_ANNOTATION: &str = "node.keelson.dev/shutdown";

/// The methods of [`ApiClient`] that fencing uses.
#[expect(async_fn_in_trait, reason = "its futures stay on one thread")]
pub trait FencingApi {
    async fn get_optional(&self, path: &str) -> Result<Value>;
    async fn list(&self, path: &str, label_selector: &str) -> Result<Vec<Value>>;
    async fn create(&self, path: &str, object: &Value) -> Result<Value>;
    async fn patch(&self, path: &str, patch: &Value) -> Result<Value>;
}

impl FencingApi for ApiClient {
    async fn get_optional(&self, path: &str) -> Result<Value> {
        ApiClient::get_optional(self, path).await
    }

    async fn list(&self, path: &str, label_selector: &str) -> Result<Vec<Value>> {
        ApiClient::list(self, path, label_selector).await
    }

    async fn create(&self, path: &str, object: &Value) -> Result<Value> {
        ApiClient::create(self, path, object).await
    }

    async fn patch(&self, path: &str, patch: &Value) -> Result<Value> {
        ApiClient::patch(self, path, patch).await
    }
}

/// Their changes can give fencing something to do.
pub(crate) fn watch_paths() -> [String; 2] {
    [LOST, FENCED_LABEL].map(|label| format!("{NODES}?labelSelector={}", percent_encode(label)))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn boot_id(node: &Value) -> &str {
    node["status"]["nodeInfo"]["bootID"].as_str().unwrap_or_default()
}

/// Names the boot that was ended. It is a digest, because the node reports the ID and could make the taint invalid.
fn taint_value(node: &Value) -> String {
    format!("{TAINT_PREFIX}{:.16}", digest(boot_id(node).as_bytes()))
}

fn node_state(node: &Value) -> NodeState {
    let taint = |key: &str| items(&node["spec"]["taints"]).find(|taint| taint["key"] == key);
    let out_of_service = match taint(OUT_OF_SERVICE).map(|taint| taint["value"].as_str().unwrap_or_default()) {
        None => OutOfService::No,
        Some(value) if value == taint_value(node) => OutOfService::Fenced,
        Some(value) if value.starts_with(TAINT_PREFIX) => OutOfService::Rebooted,
        Some(_) => OutOfService::ByAdministrator,
    };
    NodeState {
        is_lost: taint(LOST).is_some(),
        is_ready: has_condition(node, "Ready"),
        is_cordoned: node["spec"]["unschedulable"] == true,
        is_shutting_down: node["metadata"]["annotations"][SHUTDOWN_ANNOTATION] == boot_id(node),
        out_of_service,
    }
}

/// Null if it does not exist.
async fn read_node(api: &impl FencingApi, name: &str) -> Result<Value> {
    api.get_optional(&format!("{NODES}/{}", percent_encode(name))).await
}

/// Adds or removes the taint. Fails with 409 if the Node has changed since it was read.
async fn set_fenced(api: &impl FencingApi, name: &str, node: &Value, is_fenced: bool) -> Result<()> {
    let others = items(&node["spec"]["taints"]).filter(|taint| taint["key"] != OUT_OF_SERVICE);
    let now = format!("{:.0}", jiff::Timestamp::now());
    let own = json!({"key": OUT_OF_SERVICE, "value": taint_value(node), "effect": "NoExecute", "timeAdded": now});
    let own = is_fenced.then_some(own);
    let patch = json!({
        "metadata": {
            "resourceVersion": node["metadata"]["resourceVersion"],
            "labels": {FENCED_LABEL: is_fenced.then_some("true")},
        },
        "spec": {"taints": Vec::from_iter(others.cloned().chain(own))},
    });
    api.patch(&format!("{NODES}/{name}"), &patch).await.map(drop)
}

/// Whether the node's out-of-service taint, which has this value, has yet to remove the pod.
fn is_leftover(pod: &Value, taint_value: &str) -> bool {
    let taint = Taint {
        key: OUT_OF_SERVICE.into(),
        value: Some(taint_value.into()),
        effect: "NoExecute".into(),
        ..Taint::default()
    };
    // The function that taint eviction uses. With any other, a pod could stay and be waited for.
    let tolerates = |toleration: &Value| {
        Toleration::deserialize(toleration).is_ok_and(|toleration| predicates::node::tolerates(&toleration, &taint))
    };
    let has_ended = pod["status"]["phase"] == "Succeeded" || pod["status"]["phase"] == "Failed";
    let stays = pod["metadata"]["deletionTimestamp"].is_null() && items(&pod["spec"]["tolerations"]).any(tolerates);
    !(has_ended || workloads::is_static(pod) || stays)
}

/// Names the pods, or else the volume attachments, that keep a fenced node from returning to service.
pub async fn leftovers(api: &impl FencingApi, name: &str, node: &Value) -> Result<Vec<String>> {
    let pods = api
        .list(&format!("/api/v1/pods?fieldSelector=spec.nodeName={name}"), "")
        .await?;
    // Newer pods have never run, and a controller whose template names the node keeps creating them.
    let taint = items(&node["spec"]["taints"]).find(|taint| taint["key"] == OUT_OF_SERVICE);
    let fenced_at = taint.and_then(|taint| taint["timeAdded"].as_str());
    let is_older =
        |pod: &&Value| fenced_at.is_none_or(|time| pod["metadata"]["creationTimestamp"].as_str() < Some(time));
    let value = taint.and_then(|taint| taint["value"].as_str()).unwrap_or_default();
    let remaining = pods.iter().filter(is_older).filter(|pod| is_leftover(pod, value));
    let remaining = Vec::from_iter(remaining.map(|pod| format!("pod {}", workloads::key(pod))));
    // The volumes of a pod that tolerates the taint stay attached.
    let running = pods.iter().filter(|pod| pod["status"]["phase"] == "Running");
    let mut volumes = running.flat_map(|pod| items(&pod["spec"]["volumes"]));
    let keeps_volumes =
        volumes.any(|volume| volume["persistentVolumeClaim"].is_object() || volume["ephemeral"].is_object());
    if !remaining.is_empty() || keeps_volumes {
        return Ok(remaining);
    }
    let attachments = api.list("/apis/storage.k8s.io/v1/volumeattachments", "").await?;
    let own = attachments
        .iter()
        .filter(|attachment| attachment["spec"]["nodeName"] == name);
    let names = own.map(|attachment| attachment["metadata"]["name"].as_str().unwrap_or_default());
    Ok(names.map(|name| format!("VolumeAttachment {name}")).collect())
}

pub struct FencingState {
    /// The nodes that are lost, are fenced or have a record. Null for a deleted one.
    pub nodes: BTreeMap<String, Value>,
    pub records: BTreeMap<String, FencingRecord>,
    /// The ConfigMap's resource version, or null if there is none.
    version: Value,
}

impl FencingState {
    pub async fn read(api: &impl FencingApi) -> Result<Self> {
        let config_map = api.get_optional(&format!("{CONFIG_MAPS}/{CONFIG_MAP}")).await?;
        let entries = config_map["data"].as_object().into_iter().flatten();
        let parse = |(name, text): (&String, &Value)| Some((name.clone(), serde_json::from_str(text.as_str()?).ok()?));
        let records = BTreeMap::from_iter(entries.filter_map(parse));
        let mut nodes = BTreeMap::new();
        for label in [LOST, FENCED_LABEL] {
            for node in api.list(NODES, label).await? {
                nodes.insert(node["metadata"]["name"].as_str().unwrap_or_default().to_owned(), node);
            }
        }
        for name in records.keys() {
            if !nodes.contains_key(name) {
                nodes.insert(name.clone(), read_node(api, name).await?);
            }
        }
        Ok(Self {
            nodes,
            records,
            version: config_map["metadata"]["resourceVersion"].clone(),
        })
    }

    fn observe(&self, name: &str, settings: &FencingSettings) -> Observed<'_> {
        let is_counted = |(other, node): &(&String, &Value)| {
            let is_fenced = matches!(
                node_state(node).out_of_service,
                OutOfService::Fenced | OutOfService::Rebooted
            );
            *other != name && (is_fenced || self.records.contains_key(*other))
        };
        Observed {
            node: self.nodes.get(name).filter(|node| !node.is_null()).map(node_state),
            record: self.records.get(name),
            has_leftovers: false,
            has_device: settings.nodes.contains_key(name),
            is_at_limit: self.nodes.iter().filter(is_counted).count() >= usize::from(settings.max_nodes),
            power_on: settings.power_on,
        }
    }

    /// Lists pods and attachments only if the step depends on them.
    pub async fn next_step(&self, api: &impl FencingApi, name: &str, settings: &FencingSettings) -> Result<Step> {
        let mut observed = self.observe(name, settings);
        if matches!(plan::decide(&observed), Step::PowerOn | Step::Release) {
            observed.has_leftovers = !leftovers(api, name, &self.nodes[name]).await?.is_empty();
        }
        Ok(plan::decide(&observed))
    }

    /// Fails with 409 if any record has changed since they were read, which keeps two control plane nodes within the
    /// limit. Success also proves that the API servers have quorum.
    async fn write(&mut self, api: &impl FencingApi, name: &str, record: Option<FencingRecord>) -> Result<()> {
        let text = record.as_ref().map(serde_json::to_string).transpose()?;
        let written = if self.version.is_null() {
            let config_map = json!({"metadata": {"name": CONFIG_MAP}, "data": {name: text}});
            api.create(CONFIG_MAPS, &config_map).await
        } else {
            let patch = json!({"metadata": {"resourceVersion": self.version}, "data": {name: text}});
            api.patch(&format!("{CONFIG_MAPS}/{CONFIG_MAP}"), &patch).await
        };
        let written = written.with_context(|| format!("cannot write the ConfigMap kube-system/{CONFIG_MAP}"))?;
        self.version = written["metadata"]["resourceVersion"].clone();
        match record {
            Some(record) => self.records.insert(name.to_owned(), record),
            None => self.records.remove(name),
        };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_of_an_earlier_boot_are_recognized() {
        let mut node = json!({
            "metadata": {"labels": {LOST: "true"}, "annotations": {SHUTDOWN_ANNOTATION: "first"}},
            "status": {"nodeInfo": {"bootID": "first"}},
        });
        assert!(!node_state(&node).is_lost, "a label alone");
        node["spec"] = json!({"taints": [{"key": OUT_OF_SERVICE, "value": taint_value(&node)}]});
        let state = |node: &Value| (node_state(node).out_of_service, node_state(node).is_shutting_down);
        assert_eq!(state(&node), (OutOfService::Fenced, true));
        node["status"]["nodeInfo"]["bootID"] = "second".into();
        assert_eq!(state(&node), (OutOfService::Rebooted, false));
        node["spec"]["taints"][0]["value"] = "nodeshutdown".into();
        assert_eq!(state(&node).0, OutOfService::ByAdministrator);
    }

    #[test]
    fn pods_that_the_taint_never_removes_are_not_waited_for() {
        let tolerates_all = json!({"tolerations": [{"operator": "Exists"}]});
        let tolerates_value =
            |value: &str| json!({"tolerations": [{"key": OUT_OF_SERVICE, "operator": "Equal", "value": value}]});
        for (pod, expected) in [
            (json!({"spec": tolerates_value("fenced-1")}), false),
            (json!({"spec": tolerates_value("fenced-2")}), true),
            (json!({"status": {"phase": "Running"}}), true),
            (
                json!({"spec": {"tolerations": [{"operator": "Exists", "effect": "NoSchedule"}]}}),
                true,
            ),
            (json!({"spec": tolerates_all}), false),
            (
                json!({"spec": tolerates_all, "metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}),
                true,
            ),
            (json!({"status": {"phase": "Failed"}}), false),
            (
                json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": "hash"}}}),
                false,
            ),
        ] {
            assert_eq!(is_leftover(&pod, "fenced-1"), expected, "{pod}");
        }
    }
}
