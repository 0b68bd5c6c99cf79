//! Limits the files that the kubelet writes to volumes. They count toward its memory, not the pod's, and a short pod
//! spec can ask for thousands of copies of a large key.

use super::VolumeError;
use api::Object as _;
use api::core::v1::Pod;
use parking_lot::Mutex;
use std::collections::HashMap;

const MAX_POD_BYTES: usize = 48 << 20;
const MAX_NAMESPACE_BYTES: usize = 256 << 20;
/// Available to each pod even if its namespace is at the limit, and not counted toward that.
const GUARANTEED_POD_BYTES: usize = 4 << 20;
/// Available to a pod's volumes with tokens or certificates, which would expire if other volumes could take their room.
const GUARANTEED_CREDENTIAL_BYTES: usize = 1 << 20;

struct VolumeSize {
    bytes: usize,
    has_credentials: bool,
}

#[derive(Default)]
struct PodPayloads {
    namespace: String,
    total: usize,
    /// The part of `total` in volumes with credentials.
    credentials: usize,
    by_volume: HashMap<String, VolumeSize>,
}

/// Keyed by pod UID.
#[derive(Default)]
pub(super) struct PayloadBudget(Mutex<HashMap<String, PodPayloads>>);

impl PayloadBudget {
    pub(super) fn size(&self, pod: &Pod, volume: &str) -> usize {
        self.0
            .lock()
            .get(pod.uid())
            .and_then(|own| own.by_volume.get(volume))
            .map_or(0, |size| size.bytes)
    }

    /// Sets the size of a volume. Only growth can fail.
    pub(super) fn resize(&self, pod: &Pod, volume: &str, size: usize) -> Result<(), VolumeError> {
        let mut pods = self.0.lock();
        let of_namespace: usize = pods
            .values()
            .filter(|other| other.namespace == pod.namespace())
            .map(|other| excess(other.total))
            .sum();
        let own = pods.entry(pod.uid().to_owned()).or_default();
        pod.namespace().clone_into(&mut own.namespace);
        let previous = own.by_volume.entry(volume.to_owned()).or_insert_with(|| VolumeSize {
            bytes: 0,
            has_credentials: has_credentials(pod, volume),
        });
        let total = own.total - previous.bytes + size;
        let mut credentials = own.credentials;
        let mut is_guaranteed = total <= own.total.max(GUARANTEED_POD_BYTES);
        if previous.has_credentials {
            credentials = credentials - previous.bytes + size;
            is_guaranteed |= credentials <= GUARANTEED_CREDENTIAL_BYTES;
        }
        if !is_guaranteed && total > MAX_POD_BYTES {
            return Err(VolumeError::TooLarge {
                owner: "this pod",
                limit: MAX_POD_BYTES,
            });
        }
        if !is_guaranteed && of_namespace - excess(own.total) + excess(total) > MAX_NAMESPACE_BYTES {
            return Err(VolumeError::TooLarge {
                owner: "this namespace's pods on the node",
                limit: MAX_NAMESPACE_BYTES,
            });
        }
        previous.bytes = size;
        own.credentials = credentials;
        own.total = total;
        Ok(())
    }

    pub(super) fn forget(&self, uid: &str) {
        self.0.lock().remove(uid);
    }
}

fn excess(pod_bytes: usize) -> usize {
    pod_bytes.saturating_sub(GUARANTEED_POD_BYTES)
}

fn has_credentials(pod: &Pod, name: &str) -> bool {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes
        .filter(|volume| volume.name == name)
        .filter_map(|volume| volume.projected.as_ref()?.sources.as_ref())
        .flatten()
        .any(|source| source.service_account_token.is_some() || source.pod_certificate.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After a restart, the volumes of running pods are counted again in any order.
    #[test]
    fn token_is_renewed_when_other_volumes_reach_a_limit() {
        let budget = PayloadBudget::default();
        let fits = |uid: &str, volume: &str, bytes: usize| {
            let projected = serde_json::json!({"sources": [{"serviceAccountToken": {"path": "token"}}]});
            let pod = serde_json::json!({"metadata": {"namespace": "a", "uid": uid}, "spec": {"containers": [],
                "volumes": [{"name": "token", "projected": projected}, {"name": "second", "projected": projected}]}});
            budget.resize(&Pod::from_value(pod).unwrap(), volume, bytes).is_ok()
        };
        for uid in ["1", "2", "3", "4", "5"] {
            assert!(fits(uid, "config", 48 << 20));
        }
        assert!(fits("6", "config", 40 << 20));
        assert!(fits("6", "token", 16 << 10), "the namespace is full");
        assert!(fits("1", "token", 16 << 10), "the pod is full");
        assert!(fits("1", "config", 48 << 20), "a volume keeps its size");
        assert!(!fits("1", "second", 1 << 20), "the guarantee is per pod");
        assert!(!fits("6", "other", 1));
    }

    #[test]
    fn pods_and_namespaces_have_limits() {
        let budget = PayloadBudget::default();
        let fits = |namespace: &str, uid: &str, volume: &str, mebibytes: usize| {
            let pod = Pod::from_value(serde_json::json!({"metadata": {"namespace": namespace, "uid": uid}})).unwrap();
            budget.resize(&pod, volume, mebibytes << 20).is_ok()
        };
        for uid in ["1", "2", "3", "4", "5", "5"] {
            assert!(fits("a", uid, "v", 48));
        }
        assert!(!fits("a", "5", "w", 1), "the pod is full");
        assert!(fits("a", "6", "v", 40));
        assert!(!fits("a", "7", "v", 5), "the namespace is full");
        assert!(fits("a", "7", "v", 4), "a small pod always fits");
        assert!(fits("a", "6", "v", 40), "a volume keeps its size");
        assert!(fits("b", "8", "v", 48));
        assert!(
            (0..110).all(|index| fits("c", &format!("c{index}"), "v", 6)),
            "a full node of ordinary pods"
        );
        budget.forget("1");
        assert!(fits("a", "7", "v", 48));
    }
}
