//! The state of fencing in the cluster: taints on the Nodes, and a ConfigMap with one record per node.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use api::Object;
use api::core::v1::{ConfigMap, Node, Pod, Taint};
use api::meta::Time;
use api::storage::v1::VolumeAttachment;
pub(super) use keelson_api::names::NODE_LOST as LOST;
pub(super) use keelson_api::names::SHUTDOWN_ANNOTATION;
use keelson_host::cluster::api::{ApiClient, percent_encode};
use keelson_host::cluster::config_store::digest;
use keelson_host::config::fencing::FencingSettings;
use serde_json::{Value, json};

use super::plan::{self, FencingRecord, NodeState, Observed, OutOfService, Step};

pub(super) const NODES: &str = "/api/v1/nodes";
const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
const CONFIG_MAP: &str = "keelson-fencing";
/// Label on a Node: Keelson has confirmed that it is powered off, and tainted it as out of service.
pub(super) const FENCED_LABEL: &str = "node.keelson.dev/fenced";
pub(super) const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
const TAINT_PREFIX: &str = "fenced-";
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

#[derive(Debug, thiserror::Error)]
#[error("cannot write the ConfigMap kube-system/{CONFIG_MAP}")]
pub(crate) struct RecordNotWritten;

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

async fn get<K: Object>(api: &impl FencingApi, path: &str) -> Result<Option<K>> {
    let object = Some(api.get_optional(path).await?).filter(|object| !object.is_null());
    Ok(object.map(K::from_value).transpose()?)
}

async fn list<K: Object>(api: &impl FencingApi, path: &str, label_selector: &str) -> Result<Vec<K>> {
    let items = api.list(path, label_selector).await?;
    items.into_iter().map(|item| Ok(K::from_value(item)?)).collect()
}

fn taints(node: &Node) -> impl Iterator<Item = &Taint> {
    node.spec.iter().flat_map(|spec| spec.taints.iter().flatten())
}

fn find_taint<'a>(node: &'a Node, key: &str) -> Option<&'a Taint> {
    taints(node).find(|taint| taint.key == key)
}

fn boot_id(node: &Node) -> &str {
    let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    info.map_or("", |info| &info.boot_id)
}

/// Names the boot that was ended. It is a digest, because the node reports the ID and could make the taint invalid.
fn taint_value(node: &Node) -> String {
    format!("{TAINT_PREFIX}{:.16}", digest(boot_id(node).as_bytes()))
}

pub(super) fn node_state(node: &Node) -> NodeState {
    let value = find_taint(node, OUT_OF_SERVICE).map(|taint| taint.value.as_deref().unwrap_or_default());
    let out_of_service = match value {
        None => OutOfService::No,
        Some(value) if value == taint_value(node) => OutOfService::Fenced,
        Some(value) if value.starts_with(TAINT_PREFIX) => OutOfService::Rebooted,
        Some(_) => OutOfService::ByAdministrator,
    };
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let shutdown = node.annotations().get(SHUTDOWN_ANNOTATION);
    NodeState {
        is_lost: find_taint(node, LOST).is_some(),
        is_ready: conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True"),
        is_cordoned: node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true)),
        is_shutting_down: shutdown.is_some_and(|boot| boot == boot_id(node)),
        out_of_service,
    }
}

fn is_fenced(node: &Node) -> bool {
    matches!(
        node_state(node).out_of_service,
        OutOfService::Fenced | OutOfService::Rebooted
    )
}

pub async fn read_node(api: &impl FencingApi, name: &str) -> Result<Option<Node>> {
    get(api, &format!("{NODES}/{}", percent_encode(name))).await
}

/// Adds or removes the taint. Fails with 409 if the Node has changed since it was read.
pub(super) async fn set_fenced(api: &impl FencingApi, node: &Node, is_fenced: bool) -> Result<()> {
    let others = taints(node).filter(|taint| taint.key != OUT_OF_SERVICE);
    let own = is_fenced.then(|| Taint {
        key: OUT_OF_SERVICE.into(),
        value: Some(taint_value(node)),
        effect: "NoExecute".into(),
        time_added: Some(Time(jiff::Timestamp::now())),
    });
    let patch = json!({
        "metadata": {
            "resourceVersion": node.resource_version(),
            "labels": {FENCED_LABEL: is_fenced.then_some("true")},
        },
        "spec": {"taints": Vec::from_iter(others.cloned().chain(own))},
    });
    api.patch(&format!("{NODES}/{}", node.name()), &patch).await.map(drop)
}

fn phase(pod: &Pod) -> Option<&str> {
    pod.status.as_ref()?.phase.as_deref()
}

/// Whether the node's out-of-service taint, which has this value, has yet to remove the pod.
fn is_leftover(pod: &Pod, taint_value: &str) -> bool {
    let taint = Taint {
        key: OUT_OF_SERVICE.into(),
        value: Some(taint_value.into()),
        effect: "NoExecute".into(),
        ..Taint::default()
    };
    let mut tolerations = pod.spec.iter().flat_map(|spec| spec.tolerations.iter().flatten());
    // The function that taint eviction uses. With any other, a pod could stay and be waited for.
    let stays =
        !pod.is_deleting() && tolerations.any(|toleration| placement_rules::node::tolerates(toleration, &taint));
    let has_ended = matches!(phase(pod), Some("Succeeded" | "Failed"));
    let is_static = pod.annotations().contains_key(MIRROR_ANNOTATION);
    !(has_ended || is_static || stays)
}

fn uses_claim(pod: &Pod) -> bool {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.any(|volume| volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some())
}

/// Names the pods, or else the volume attachments, that keep a fenced node from returning to service.
pub async fn leftovers(api: &impl FencingApi, node: &Node) -> Result<Vec<String>> {
    let name = node.name();
    let pods: Vec<Pod> = list(api, &format!("/api/v1/pods?fieldSelector=spec.nodeName={name}"), "").await?;
    // Newer pods have never run, and a controller whose template names the node keeps creating them.
    let taint = find_taint(node, OUT_OF_SERVICE);
    let fenced_at = taint.and_then(|taint| taint.time_added.as_ref());
    let is_older = |pod: &&Pod| fenced_at.is_none_or(|time| pod.metadata.creation_timestamp.as_ref() < Some(time));
    let value = taint.and_then(|taint| taint.value.as_deref()).unwrap_or_default();
    let remaining = pods.iter().filter(is_older).filter(|pod| is_leftover(pod, value));
    let remaining = Vec::from_iter(remaining.map(|pod| format!("pod {}", pod.key())));
    // The volumes of a pod that tolerates the taint stay attached.
    let keeps_volumes = pods.iter().any(|pod| phase(pod) == Some("Running") && uses_claim(pod));
    if !remaining.is_empty() || keeps_volumes {
        return Ok(remaining);
    }
    let attachments: Vec<VolumeAttachment> = list(api, "/apis/storage.k8s.io/v1/volumeattachments", "").await?;
    let own = attachments
        .iter()
        .filter(|attachment| attachment.spec.node_name == name);
    Ok(own
        .map(|attachment| format!("VolumeAttachment {}", attachment.name()))
        .collect())
}

pub struct FencingState {
    /// The nodes that are lost, are fenced or have a record. `None` for a deleted one.
    pub nodes: BTreeMap<String, Option<Node>>,
    pub records: BTreeMap<String, FencingRecord>,
    /// The ConfigMap's resource version, if it exists.
    version: Option<String>,
}

impl FencingState {
    pub async fn read(api: &impl FencingApi) -> Result<Self> {
        let config_map: Option<ConfigMap> = get(api, &format!("{CONFIG_MAPS}/{CONFIG_MAP}")).await?;
        let config_map = config_map.unwrap_or_default();
        let parse = |(name, text): (String, String)| Some((name, serde_json::from_str(&text).ok()?));
        let records = BTreeMap::from_iter(config_map.data.into_iter().flatten().filter_map(parse));
        let mut nodes = BTreeMap::new();
        for label in [LOST, FENCED_LABEL] {
            for node in list::<Node>(api, NODES, label).await? {
                nodes.insert(node.name().to_owned(), Some(node));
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
            version: config_map.metadata.resource_version,
        })
    }

    pub fn node(&self, name: &str) -> Result<&Node> {
        let node = self.nodes.get(name).and_then(Option::as_ref);
        node.with_context(|| format!("the Node {name} was deleted"))
    }

    pub(super) fn fenced_nodes(&self) -> usize {
        self.nodes.values().flatten().filter(|node| is_fenced(node)).count()
    }

    pub(super) fn observe(&self, name: &str, settings: &FencingSettings) -> Observed<'_> {
        let is_counted = |(other, node): &(&String, &Option<Node>)| {
            *other != name && (node.as_ref().is_some_and(is_fenced) || self.records.contains_key(*other))
        };
        Observed {
            node: self.nodes.get(name).and_then(Option::as_ref).map(node_state),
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
            observed.has_leftovers = !leftovers(api, self.node(name)?).await?.is_empty();
        }
        Ok(plan::decide(&observed))
    }

    /// Fails with 409 if any record has changed since they were read, which keeps two control plane nodes within the
    /// limit. Success also proves that the API servers have quorum.
    pub(super) async fn write(
        &mut self,
        api: &impl FencingApi,
        name: &str,
        record: Option<FencingRecord>,
    ) -> Result<()> {
        let text = record.as_ref().map(serde_json::to_string).transpose()?;
        let written = if self.version.is_none() {
            let config_map = json!({"metadata": {"name": CONFIG_MAP}, "data": {name: text}});
            api.create(CONFIG_MAPS, &config_map).await
        } else {
            let patch = json!({"metadata": {"resourceVersion": self.version}, "data": {name: text}});
            api.patch(&format!("{CONFIG_MAPS}/{CONFIG_MAP}"), &patch).await
        };
        let written = ConfigMap::from_value(written.context(RecordNotWritten)?)?;
        self.version = written.metadata.resource_version;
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
        let typed = |node: &Value| Node::from_value(node.clone()).unwrap();
        assert!(!node_state(&typed(&node)).is_lost, "a label alone");
        node["spec"] = json!({"taints": [{"key": OUT_OF_SERVICE, "value": taint_value(&typed(&node))}]});
        let state = |node: &Value| {
            let state = node_state(&typed(node));
            (state.out_of_service, state.is_shutting_down)
        };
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
            let typed = Pod::from_value(pod.clone()).unwrap();
            assert_eq!(is_leftover(&typed, "fenced-1"), expected, "{pod}");
        }
    }
}
