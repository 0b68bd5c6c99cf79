//! Asks the kubelets for the usage of volumes.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use api::Object;
use api::core::v1::Node;
use api::pod_volumes::ephemeral_claim_name;
use futures_util::{StreamExt, stream};
use serde::Deserialize;

use super::{VolumeSummary, VolumeUsage};
use crate::is_plain_name;
use crate::memory::text_bytes;
use crate::rules::cluster::is_down;
use crate::snapshot::Snapshot;
use crate::source::{Collection, ReadError, Reader};

/// A node that has just died still looks ready.
const NODE_TIMEOUT_SECONDS: u64 = 3;
const TOTAL_TIMEOUT: Duration = Duration::from_secs(6);
const CONCURRENT_NODES: usize = 32;
const RUNNING_PODS: Collection<'_> =
    Collection::namespaced("v1", "Pod", "pods").filtered("fieldSelector=status.phase%3DRunning");

/// The namespace and name of a PersistentVolumeClaim.
#[derive(Clone, Default, Deserialize, PartialEq, Eq, Hash)]
#[serde(default)]
struct ClaimKey {
    namespace: String,
    name: String,
}

impl ClaimKey {
    fn of(volume: &VolumeSummary) -> Self {
        Self {
            namespace: volume.namespace.clone(),
            name: volume.claim.clone(),
        }
    }
}

/// The sorted names of the nodes that would respond.
pub(crate) fn ready_nodes(snapshot: &Snapshot) -> Vec<String> {
    let nodes = snapshot.all::<Node>().filter(|node| !is_down(node));
    let names = nodes.map(|node| node.name().to_owned());
    names.filter(|name| is_plain_name(name)).collect()
}

/// Each volume's usage is taken only from a node that has it, so that no other node can misreport it. `ready_nodes` is
/// sorted.
pub(crate) async fn fill(reader: &Reader<'_>, ready_nodes: &[String], volumes: &mut [VolumeSummary]) {
    let is_ready = |node: &String| ready_nodes.binary_search(node).is_ok();
    let is_bound = |volume: &VolumeSummary| volume.phase == "Bound";
    let mut users = HashMap::new();
    if volumes.iter().any(|volume| is_bound(volume) && volume.node.is_none()) {
        users = nodes_of_claims(reader, &is_ready).await;
    }
    let mut volumes_by_node: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for (index, volume) in volumes.iter().enumerate() {
        let node = volume.node.as_ref().or_else(|| users.get(&ClaimKey::of(volume)));
        if let Some(node) = node.filter(|node| is_bound(volume) && is_ready(node)) {
            volumes_by_node.entry(node.clone()).or_default().push(index);
        }
    }

    let node_count = volumes_by_node.len();
    let mut requests = Vec::new();
    for (node, indexes) in volumes_by_node {
        requests.push(async move { (read_stats(reader, &node).await, node, indexes) });
    }
    let responses: Vec<_> = stream::iter(requests)
        .buffer_unordered(CONCURRENT_NODES)
        .take_until(tokio::time::sleep(TOTAL_TIMEOUT))
        .collect()
        .await;
    if responses.len() < node_count {
        reader.unverified("volume usage", "not all nodes responded in time");
    }
    for (stats, node, indexes) in responses {
        match stats {
            Ok(stats) => {
                for index in indexes {
                    let volume = &mut volumes[index];
                    let own = stats.get(&ClaimKey::of(volume));
                    volume.usage = own.map(|own| own.usage(volume.capacity_bytes));
                }
            }
            Err(error) if error.code == 403 => reader.unverified("volume usage", error.reason()),
            Err(error) => reader.unverified(&format!("volume usage on {node}"), error.reason()),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodClaims {
    metadata: ClaimKey,
    spec: PodSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodSpec {
    node_name: String,
    volumes: Vec<PodVolume>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodVolume {
    name: String,
    persistent_volume_claim: Option<ClaimSource>,
    ephemeral: Option<serde::de::IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClaimSource {
    claim_name: String,
}

/// For each claim, one ready node on which a pod uses it.
async fn nodes_of_claims(
    reader: &Reader<'_>,
    is_ready: &(dyn Fn(&String) -> bool + Sync),
) -> HashMap<ClaimKey, String> {
    let mut nodes = HashMap::new();
    let mut visit = |text: &str| {
        let PodClaims { metadata, spec } = serde_json::from_str(text)?;
        if !is_ready(&spec.node_name) {
            return Ok(());
        }
        for volume in spec.volumes {
            let name = match volume.persistent_volume_claim {
                Some(source) => source.claim_name,
                None if volume.ephemeral.is_some() => ephemeral_claim_name(&metadata.name, &volume.name),
                None => continue,
            };
            let namespace = metadata.namespace.clone();
            let bytes = [&namespace, &name, &spec.node_name].map(|text| size_of::<String>() + text_bytes(text));
            if reader.keep(&namespace, bytes.iter().sum()) {
                nodes.insert(ClaimKey { namespace, name }, spec.node_name.clone());
            }
        }
        Ok(())
    };
    reader.scan(RUNNING_PODS, &mut visit).await;
    nodes
}

/// The parts of the kubelet's summary API that are about volumes.
#[derive(Deserialize)]
struct Summary {
    pods: Option<Vec<PodStats>>,
}

#[derive(Deserialize)]
struct PodStats {
    volume: Option<Vec<VolumeStats>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct VolumeStats {
    pvc_ref: Option<ClaimKey>,
    used_bytes: u64,
    capacity_bytes: u64,
}

impl VolumeStats {
    /// Without a quota, the kubelet reports the whole file system. A dedicated one is up to a fifth smaller than its
    /// device.
    fn usage(&self, volume_bytes: u64) -> VolumeUsage {
        VolumeUsage {
            used_bytes: self.used_bytes,
            total_bytes: self.capacity_bytes,
            shared: self.capacity_bytes.abs_diff(volume_bytes) > volume_bytes / 5,
        }
    }
}

async fn read_stats(reader: &Reader<'_>, node: &str) -> Result<HashMap<ClaimKey, VolumeStats>, ReadError> {
    let path = format!("/api/v1/nodes/{node}/proxy/stats/summary");
    let text = reader.proxied(&path, NODE_TIMEOUT_SECONDS).await?;
    let summary: Summary = serde_json::from_str(&text).map_err(ReadError::other)?;
    let pods = summary.pods.into_iter().flatten();
    let volumes = pods.flat_map(|pod| pod.volume.unwrap_or_default());
    let measured = volumes.filter(|stats| stats.capacity_bytes > 0);
    Ok(measured
        .filter_map(|stats| Some((stats.pvc_ref.clone()?, stats)))
        .collect())
}
