//! The part of a Pod that policies need. Kept small: while any policy exists, every node holds one for each pod in the
//! cluster.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use api::core::v1::{ObjectReference, Pod, PodSpec, PodStatus};
use api::meta::ObjectMeta;
use parking_lot::Mutex;

use crate::rules::PortProtocol;

type Labels = BTreeMap<String, String>;

/// Label sets are interned, since the pods of a workload share them.
static INTERNED_LABELS: LazyLock<Mutex<HashSet<Arc<Labels>>>> = LazyLock::new(Mutex::default);

#[derive(Clone, Debug)]
pub struct PolicyPod {
    /// Identity and resource version only.
    metadata: ObjectMeta,
    pub(super) labels: Arc<Labels>,
    pub(super) node: String,
    /// Empty for host network pods, and for terminated pods, whose addresses will be reused.
    pub(super) addresses: Box<[IpAddr]>,
    /// Named ports, sorted. A container's port hides a sidecar's of the same name.
    ports: Box<[(PortProtocol, String, u16)]>,
}

impl PolicyPod {
    pub(super) fn namespace(&self) -> &str {
        self.metadata.namespace.as_deref().unwrap_or_default()
    }

    pub(super) fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    pub(super) fn reference(&self) -> ObjectReference {
        ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Pod".to_owned()),
            namespace: self.metadata.namespace.clone(),
            name: self.metadata.name.clone(),
            uid: self.metadata.uid.clone(),
            ..ObjectReference::default()
        }
    }

    pub(super) fn named_port(&self, protocol: PortProtocol, name: &str) -> Option<u16> {
        let found = self
            .ports
            .binary_search_by(|port| (port.0, port.1.as_str()).cmp(&(protocol, name)));
        Some(self.ports[found.ok()?].2)
    }

    /// Whether both yield the same plans. Most pod updates only change container statuses.
    pub(super) fn is_equivalent(&self, other: &Self) -> bool {
        fn relevant_fields(pod: &PolicyPod) -> impl PartialEq {
            (!pod.addresses.is_empty()).then_some((&pod.labels, &pod.node, &pod.addresses, &pod.ports))
        }
        relevant_fields(self) == relevant_fields(other)
    }
}

impl AsRef<ObjectMeta> for PolicyPod {
    fn as_ref(&self) -> &ObjectMeta {
        &self.metadata
    }
}

impl From<Pod> for PolicyPod {
    fn from(pod: Pod) -> Self {
        let spec = pod.spec.unwrap_or_default();
        let status = pod.status.unwrap_or_default();
        Self {
            labels: intern_labels(pod.metadata.labels.unwrap_or_default()),
            metadata: ObjectMeta {
                name: pod.metadata.name,
                namespace: pod.metadata.namespace,
                uid: pod.metadata.uid,
                resource_version: pod.metadata.resource_version,
                ..ObjectMeta::default()
            },
            addresses: own_addresses(&spec, &status),
            ports: named_ports(&spec),
            node: spec.node_name.unwrap_or_default(),
        }
    }
}

fn intern_labels(labels: Labels) -> Arc<Labels> {
    let mut all = INTERNED_LABELS.lock();
    if let Some(interned) = all.get(&labels) {
        return interned.clone();
    }
    if all.len() == all.capacity() {
        all.retain(|labels| Arc::strong_count(labels) > 1);
        // Otherwise the next insertion would scan the whole set again.
        let kept = all.len();
        all.reserve(kept);
    }
    let labels = Arc::new(labels);
    all.insert(labels.clone());
    labels
}

fn own_addresses(spec: &PodSpec, status: &PodStatus) -> Box<[IpAddr]> {
    if spec.host_network == Some(true) || matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) {
        return Box::default();
    }
    let more = status.pod_ips.iter().flatten().map(|ip| &ip.ip);
    let all = status.pod_ip.iter().chain(more).filter_map(|ip| ip.parse().ok());
    all.collect::<BTreeSet<IpAddr>>().into_iter().collect()
}

fn named_ports(spec: &PodSpec) -> Box<[(PortProtocol, String, u16)]> {
    let sidecars = spec.init_containers.iter().flatten();
    let sidecars = sidecars.filter(|container| container.restart_policy.as_deref() == Some("Always"));
    let containers = spec.containers.iter().chain(sidecars);
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    let named = ports.filter_map(|port| {
        let protocol = PortProtocol::parse(port.protocol.as_deref())?;
        let number = port.container_port.try_into().ok()?;
        Some((protocol, port.name.clone()?, number))
    });
    let mut named: Vec<(PortProtocol, String, u16)> = named.collect();
    named.sort_by(|a, b| (a.0, &a.1).cmp(&(b.0, &b.1)));
    named.dedup_by(|a, b| a.0 == b.0 && a.1 == b.1);
    named.into()
}
