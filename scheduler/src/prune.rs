//! Strips fields that scheduling never uses from an encoded pod before decoding. Probes, mounts, environment and
//! managed fields make up most of a pod and of its decoding cost.

use std::sync::LazyLock;

use api::Object;
use api::codec::wire::{put_varint, varint};
use api::core::v1::Pod;
use api::schema::{FieldType, Message};

/// JSON paths. This is a denylist, so that new API fields are not lost.
const PRUNED_FIELDS: &[&str] = &[
    "metadata.annotations",
    "metadata.managedFields",
    "spec.containers.args",
    "spec.containers.command",
    "spec.containers.env",
    "spec.containers.envFrom",
    "spec.containers.lifecycle",
    "spec.containers.livenessProbe",
    "spec.containers.readinessProbe",
    "spec.containers.securityContext",
    "spec.containers.startupProbe",
    "spec.containers.volumeMounts",
    "spec.initContainers.args",
    "spec.initContainers.command",
    "spec.initContainers.env",
    "spec.initContainers.envFrom",
    "spec.initContainers.securityContext",
    "spec.initContainers.volumeMounts",
    "spec.ephemeralContainers",
    "spec.securityContext",
    "spec.volumes.configMap",
    "spec.volumes.downwardAPI",
    "spec.volumes.projected",
    "spec.volumes.secret",
    "status.ephemeralContainerStatuses",
];

/// Nearly everything except the resources.
const PRUNED_CONTAINER_STATUS_FIELDS: &[&str] = &[
    "allocatedResourcesStatus",
    "containerID",
    "image",
    "imageID",
    "lastState",
    "ready",
    "restartCount",
    "started",
    "state",
    "user",
    "volumeMounts",
];

/// Field numbers to drop, entirely or in part.
#[derive(Debug, Default, PartialEq)]
struct PruneTree(Vec<(u32, Option<PruneTree>)>);

impl PruneTree {
    fn for_pods() -> Self {
        let mut cut = Self::default();
        for path in PRUNED_FIELDS {
            cut.leave_out(path);
        }
        for statuses in ["containerStatuses", "initContainerStatuses"] {
            for field in PRUNED_CONTAINER_STATUS_FIELDS {
                cut.leave_out(&format!("status.{statuses}.{field}"));
            }
        }
        cut
    }

    fn leave_out(&mut self, path: &str) {
        let numbers = numbers(Pod::schema(), path);
        debug_assert!(!numbers.is_empty(), "{path} is no field");
        self.add(&numbers);
    }

    fn add(&mut self, path: &[u32]) {
        let [number, rest @ ..] = path else { return };
        let at = self
            .0
            .iter()
            .position(|(existing, _)| existing == number)
            .unwrap_or_else(|| {
                self.0.push((*number, (!rest.is_empty()).then(Self::default)));
                self.0.len() - 1
            });
        if let Some(part) = &mut self.0[at].1 {
            part.add(rest);
        }
    }
}

/// The field numbers along a path; none when there is no such field.
fn numbers(message: &'static Message, path: &str) -> Vec<u32> {
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    for field in message.fields {
        let within = match field.ty {
            FieldType::Message(within) => Some(within),
            _ => None,
        };
        let further = match within {
            // An inlined message's fields belong to the parent in JSON, but are nested on the wire.
            Some(within) if field.inlined => numbers(within, path),
            Some(within) if field.json == name && !rest.is_empty() => numbers(within, rest),
            _ if field.json == name && rest.is_empty() => return vec![field.tag],
            _ => continue,
        };
        if !further.is_empty() {
            return [vec![field.tag], further].concat();
        }
    }
    Vec::new()
}

/// A malformed pod is returned unchanged, for the decoder to reject.
pub(crate) fn prune(pod: &[u8]) -> Vec<u8> {
    static CUT: LazyLock<PruneTree> = LazyLock::new(PruneTree::for_pods);
    let mut pruned = Vec::with_capacity(pod.len() / 2);
    match copy(pod, &CUT, &mut pruned) {
        Some(()) => pruned,
        None => pod.to_vec(),
    }
}

fn copy(message: &[u8], cut: &PruneTree, out: &mut Vec<u8>) -> Option<()> {
    let mut rest = message;
    while !rest.is_empty() {
        let field = rest;
        let key = varint(&mut rest)?;
        let mut value: &[u8] = &[];
        match key & 7 {
            0 => drop(varint(&mut rest)?),
            1 => rest = rest.get(8..)?,
            2 => {
                let length = usize::try_from(varint(&mut rest)?).ok()?;
                (value, rest) = rest.split_at_checked(length)?;
            }
            5 => rest = rest.get(4..)?,
            _ => return None,
        }
        match cut.0.iter().find(|(number, _)| u64::from(*number) == key >> 3) {
            None => out.extend_from_slice(&field[..field.len() - rest.len()]),
            Some((_, None)) => {}
            Some((_, Some(part))) => {
                let mut pruned = Vec::with_capacity(value.len());
                copy(value, part, &mut pruned)?;
                put_varint(out, key);
                put_varint(out, pruned.len() as u64);
                out.append(&mut pruned);
            }
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::PodInfo;

    fn pod() -> Pod {
        let container = |name: &str| {
            json!({
                "name": name, "image": "web:1", "command": ["serve"], "env": [{"name": "A", "value": "b"}],
                "ports": [{"containerPort": 80, "hostPort": 80}],
                "resources": {"requests": {"cpu": "1", "memory": "1Gi"}},
                "volumeMounts": [{"name": "data", "mountPath": "/data"}],
                "livenessProbe": {"httpGet": {"path": "/", "port": 80}},
            })
        };
        let pod = json!({
            "metadata": {
                "name": "web", "namespace": "team", "uid": "1", "resourceVersion": "7", "labels": {"app": "web"},
                "annotations": {"note": "long"},
                "managedFields": [{"manager": "kubectl", "operation": "Update", "fieldsV1": {"f:spec": {}}}],
            },
            "spec": {
                "containers": [container("a"), container("b")], "initContainers": [container("c")],
                "nodeSelector": {"disk": "ssd"}, "tolerations": [{"operator": "Exists"}], "priority": 5,
                "volumes": [
                    {"name": "data", "persistentVolumeClaim": {"claimName": "data"}},
                    {"name": "settings", "configMap": {"name": "settings"}},
                ],
            },
            "status": {
                "phase": "Pending", "conditions": [{"type": "PodScheduled", "status": "False"}],
                "containerStatuses": [{
                    "name": "a", "image": "web:1", "imageID": "sha256:1", "ready": true, "restartCount": 3,
                    "state": {"running": {"startedAt": "2020-01-01T00:00:00Z"}},
                    "allocatedResources": {"cpu": "2"}, "resources": {"requests": {"cpu": "3"}},
                }],
            },
        });
        Pod::from_value(pod).unwrap()
    }

    #[test]
    fn pruning_keeps_all_scheduling_fields() {
        let (pod, message) = (pod(), pod().encode());
        let pruned = prune(&message);
        assert_eq!(PodInfo::decode(&message).unwrap(), PodInfo::new(&pod));
        let left = Pod::decode(&pruned).unwrap();
        assert_eq!((left.metadata.annotations, left.metadata.managed_fields), (None, None));
        let status = left.status.unwrap().container_statuses.unwrap().remove(0);
        assert_eq!(
            (status.image.as_str(), status.state, status.restart_count),
            ("", None, 0)
        );
        assert!(status.allocated_resources.is_some() && status.resources.is_some());
        let spec = left.spec.unwrap();
        assert!(
            spec.containers
                .iter()
                .all(|it| it.env.is_none() && it.liveness_probe.is_none())
        );
        assert_eq!(spec.volumes.unwrap().len(), 2);
    }

    #[test]
    fn malformed_pod_is_returned_unchanged() {
        let message = pod().encode();
        for end in 0..message.len() {
            let cut = &message[..end];
            assert_eq!(PodInfo::decode(cut).is_ok(), Pod::decode(cut).is_ok(), "{end}");
        }
    }
}
