//! The compact form in which controllers cache pods. Pods are the most numerous objects, and decoded they take ten
//! times their wire size.
//!
//! No data is dropped: spec and status stay in protobuf, and frequently used fields are stored decoded next to them.

use api::codec::{self, wire};
use api::core::v1::{Container, ContainerStatus, Pod, PodCondition, PodSpec, PodStatus};
use api::k8s_openapi::NamespaceResourceScope;
use api::meta::ObjectMeta;
use api::schema::Message;
use api::{Metadata, Object, Resource};
use jiff::Timestamp;

/// The protobuf field number of `metadata` in every kind.
const METADATA_TAG: u32 = 1;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct CachedPod {
    pub metadata: ObjectMeta,
    /// Empty if the pod is unscheduled.
    pub node: String,
    /// `status.phase`, or empty.
    pub phase: String,
    /// Whether its kubelet rejected it for a size that no node accepts.
    pub is_too_large: bool,
    /// Condition `Ready`.
    pub ready: Option<PodCondition>,
    /// Condition `DisruptionTarget`.
    pub disruption: Option<Box<PodCondition>>,
    pub ips: Box<[String]>,
    pub hostname: Option<String>,
    pub subdomain: Option<String>,
    /// Named ports, sorted by name and protocol. Among equal ones, those of containers precede those of sidecars.
    pub ports: Box<[NamedPort]>,
    /// The PVCs that its volumes use.
    pub claims: Box<[PodVolumeClaim]>,
    /// Whether it has `spec.resourceClaims`, or a ResourceClaim for its extended resources.
    pub claims_devices: bool,
    /// The highest restart count among the regular containers.
    pub most_restarts: i32,
    /// The sum of all containers' restart counts.
    pub all_restarts: i32,
    /// `status.startTime`.
    pub started: Option<Timestamp>,
    /// When the last container terminated, if all have.
    pub finished: Option<Timestamp>,
    /// The message without its metadata.
    rest: Box<[u8]>,
}

/// A port that Services can refer to by name.
#[derive(Clone, Debug, PartialEq)]
pub struct NamedPort {
    pub name: String,
    pub protocol: String,
    pub number: i32,
}

#[derive(Clone, Debug, PartialEq)]
pub struct PodVolumeClaim {
    pub name: String,
    /// Whether it is a generic ephemeral volume, created and deleted with the pod.
    pub is_ephemeral: bool,
}

impl CachedPod {
    /// Decodes the full pod. Takes tens of microseconds, so avoid calling it for every pod on every change.
    pub fn to_pod(&self) -> Pod {
        Pod {
            metadata: self.metadata.clone(),
            // It was decoded successfully on arrival.
            ..Pod::decode(&self.rest).unwrap_or_default()
        }
    }

    fn new(metadata: ObjectMeta, spec: PodSpec, status: PodStatus, rest: Box<[u8]>) -> Self {
        let condition = |kind: &str| status.conditions.iter().flatten().find(|it| it.type_ == kind).cloned();
        let containers = status.container_statuses.as_deref().unwrap_or_default();
        let initial = status.init_container_statuses.as_deref().unwrap_or_default();
        let restarts = |container: &ContainerStatus| container.restart_count;
        let mut ips: Vec<String> = status.pod_ips.iter().flatten().map(|it| it.ip.clone()).collect();
        if ips.is_empty() {
            // A kubelet may set only the legacy `podIP` field.
            ips.extend(status.pod_ip.clone());
        }
        CachedPod {
            phase: status.phase.clone().unwrap_or_default(),
            is_too_large: status.reason.as_deref() == Some("PodTooLarge"),
            ready: condition("Ready"),
            disruption: condition("DisruptionTarget").map(Box::new),
            ips: ips.into(),
            ports: named_ports(&spec),
            claims: claims(metadata.name.as_deref().unwrap_or_default(), &spec),
            claims_devices: spec.resource_claims.is_some_and(|claims| !claims.is_empty())
                || status.extended_resource_claim_status.is_some(),
            most_restarts: containers.iter().map(restarts).max().unwrap_or(0),
            all_restarts: initial
                .iter()
                .chain(containers)
                .map(restarts)
                .fold(0, i32::saturating_add),
            started: status.start_time.as_ref().map(|time| time.0),
            finished: finished_at(containers),
            node: spec.node_name.unwrap_or_default(),
            hostname: spec.hostname,
            subdomain: spec.subdomain,
            metadata,
            rest,
        }
    }
}

fn named_ports(spec: &PodSpec) -> Box<[NamedPort]> {
    // Among init containers, only sidecars still serve while the pod runs.
    let is_sidecar = |container: &&Container| container.restart_policy.as_deref() == Some("Always");
    let sidecars = spec.init_containers.iter().flatten().filter(is_sidecar);
    let containers = spec.containers.iter().chain(sidecars);
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    let named = ports.filter_map(|port| {
        Some(NamedPort {
            name: port.name.clone().filter(|name| !name.is_empty())?,
            protocol: port.protocol.clone().unwrap_or_else(|| "TCP".into()),
            number: port.container_port,
        })
    });
    let mut named: Box<[NamedPort]> = named.collect();
    named.sort_by(|a, b| (&a.name, &a.protocol).cmp(&(&b.name, &b.protocol)));
    named
}

fn claims(pod: &str, spec: &PodSpec) -> Box<[PodVolumeClaim]> {
    let claims = spec.volumes.iter().flatten().filter_map(|volume| {
        let name = api::pod_volumes::claim_name(pod, volume)?;
        let is_ephemeral = volume.persistent_volume_claim.is_none();
        Some(PodVolumeClaim { name, is_ephemeral })
    });
    claims.collect()
}

fn finished_at(containers: &[ContainerStatus]) -> Option<Timestamp> {
    let end =
        |container: &ContainerStatus| Some(container.state.as_ref()?.terminated.as_ref()?.finished_at.as_ref()?.0);
    let finish_times: Option<Vec<_>> = containers.iter().map(end).collect();
    finish_times?.into_iter().max()
}

fn without_metadata(message: &[u8]) -> Result<Box<[u8]>, &'static str> {
    // Copy, because shrinking in place keeps the allocation.
    Ok(wire::without(message, METADATA_TAG)?.as_slice().into())
}

impl From<Pod> for CachedPod {
    fn from(mut pod: Pod) -> Self {
        let metadata = std::mem::take(&mut pod.metadata);
        // Freshly encoded bytes are well-formed.
        let rest = without_metadata(&pod.encode()).unwrap_or_default();
        let (spec, status) = (pod.spec.unwrap_or_default(), pod.status.unwrap_or_default());
        CachedPod::new(metadata, spec, status, rest)
    }
}

impl Resource for CachedPod {
    const API_VERSION: &'static str = Pod::API_VERSION;
    const GROUP: &'static str = Pod::GROUP;
    const KIND: &'static str = Pod::KIND;
    const VERSION: &'static str = Pod::VERSION;
    const URL_PATH_SEGMENT: &'static str = Pod::URL_PATH_SEGMENT;
    type Scope = NamespaceResourceScope;
}

impl Metadata for CachedPod {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl Object for CachedPod {
    const NAMESPACED: bool = true;

    fn schema() -> &'static Message {
        Pod::schema()
    }

    fn decode(message: &[u8]) -> Result<Self, codec::Error> {
        let rest = without_metadata(message).map_err(|reason| codec::Error::Proto { message: "Pod", reason })?;
        let pod = Pod::decode(&rest)?;
        let (spec, status) = (pod.spec.unwrap_or_default(), pod.status.unwrap_or_default());
        Ok(CachedPod::new(
            codec::meta_without_managed_fields(message)?,
            spec,
            status,
            rest,
        ))
    }

    fn encode(&self) -> Vec<u8> {
        let metadata = self.metadata.clone();
        let mut message = Pod {
            metadata,
            ..Pod::default()
        }
        .encode();
        message.extend_from_slice(&self.rest);
        message
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn sample_pod() -> Pod {
        let status = |name: &str, restarts: i32, end: &str| {
            json!({"name": name, "image": "i", "imageID": "x", "ready": false, "restartCount": restarts,
                "state": {"terminated": {"exitCode": 1, "finishedAt": end}}})
        };
        let pod = json!({
            "metadata": {"name": "p", "labels": {"a": "b"}},
            "spec": {
                "nodeName": "n", "hostname": "h", "subdomain": "s", "imagePullSecrets": [{"name": "pull"}],
                "initContainers": [
                    {"name": "once", "ports": [{"name": "gone", "containerPort": 1}]},
                    {"name": "side", "restartPolicy": "Always", "ports": [{"name": "dns", "containerPort": 53, "protocol": "UDP"}]},
                ],
                "containers": [{"name": "c", "env": [{"name": "A", "value": "b"}],
                    "ports": [{"name": "web", "containerPort": 80}, {"containerPort": 81}]}],
                "volumes": [
                    {"name": "token", "secret": {"secretName": "t"}},
                    {"name": "data", "persistentVolumeClaim": {"claimName": "d"}},
                    {"name": "scratch", "ephemeral": {}},
                ],
            },
            "status": {
                "phase": "Failed", "podIP": "10.0.0.1",
                "conditions": [{"type": "PodScheduled", "status": "True"}, {"type": "Ready", "status": "False"}],
                "initContainerStatuses": [status("once", 7, "2030-01-01T00:00:00Z")],
                "containerStatuses": [status("c", 2, "2026-01-02T00:00:00Z"), status("d", 1, "2026-01-01T00:00:00Z")],
            },
        });
        Pod::from_value(pod).unwrap()
    }

    #[test]
    fn pod_round_trips_without_loss() {
        let cached = CachedPod::decode(&sample_pod().encode()).unwrap();
        assert_eq!(cached.to_pod(), sample_pod());
        assert_eq!(cached.to_value(), sample_pod().to_value());
        assert_eq!(cached, CachedPod::from(sample_pod()));
        assert!(CachedPod::decode(b"\x12\x05cut").is_err());
    }

    #[test]
    fn frequently_used_fields_are_decoded() {
        let pod = CachedPod::from(sample_pod());
        assert_eq!((&*pod.node, &*pod.phase), ("n", "Failed"));
        assert_eq!(*pod.ips, ["10.0.0.1"]);
        assert_eq!(pod.ready.map(|ready| ready.status).as_deref(), Some("False"));
        let ports = pod.ports.iter().map(|it| (&*it.name, &*it.protocol, it.number));
        assert_eq!(Vec::from_iter(ports), [("dns", "UDP", 53), ("web", "TCP", 80)]);
        let claims = pod.claims.iter().map(|it| (&*it.name, it.is_ephemeral));
        assert_eq!(Vec::from_iter(claims), [("d", false), ("p-scratch", true)]);
        assert_eq!((pod.most_restarts, pod.all_restarts), (2, 10));
        assert_eq!(pod.finished, "2026-01-02T00:00:00Z".parse().ok());
    }
}
