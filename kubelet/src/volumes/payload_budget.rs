//! Limits the files that the kubelet writes to volumes. They count toward its memory, not the pod's, and a short pod
//! spec can ask for thousands of copies of a large key.

use super::VolumeError;
use api::Object as _;
use api::core::v1::Pod;
use parking_lot::Mutex;
use std::collections::HashMap;

const MAX_POD_BYTES: usize = 48 << 20;
const MAX_NAMESPACE_BYTES: usize = 256 << 20;
/// Available to each pod even if its namespace is at the limit, so that tokens are still renewed.
const GUARANTEED_POD_BYTES: usize = 1 << 20;

#[derive(Default)]
struct PodPayloads {
    namespace: String,
    total: usize,
    by_volume: HashMap<String, usize>,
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
            .copied()
            .unwrap_or(0)
    }

    /// Sets the size of a volume. Only growth can fail.
    pub(super) fn resize(&self, pod: &Pod, volume: &str, size: usize) -> Result<(), VolumeError> {
        let mut pods = self.0.lock();
        let of_namespace: usize = pods
            .values()
            .filter(|other| other.namespace == pod.namespace())
            .map(|other| other.total)
            .sum();
        let own = pods.entry(pod.uid().to_owned()).or_default();
        pod.namespace().clone_into(&mut own.namespace);
        let previous = own.by_volume.entry(volume.to_owned()).or_default();
        let total = own.total - *previous + size;
        if total > MAX_POD_BYTES {
            return Err(VolumeError::TooLarge {
                owner: "this pod",
                limit: MAX_POD_BYTES,
            });
        }
        if total > own.total.max(GUARANTEED_POD_BYTES) && of_namespace - own.total + total > MAX_NAMESPACE_BYTES {
            return Err(VolumeError::TooLarge {
                owner: "this namespace's pods on the node",
                limit: MAX_NAMESPACE_BYTES,
            });
        }
        *previous = size;
        own.total = total;
        Ok(())
    }

    pub(super) fn forget(&self, uid: &str) {
        self.0.lock().remove(uid);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert!(fits("a", "6", "v", 16));
        assert!(!fits("a", "7", "v", 2), "the namespace is full");
        assert!(fits("a", "7", "v", 1), "a small pod always fits");
        assert!(fits("a", "6", "v", 16), "a volume keeps its size");
        assert!(fits("b", "8", "v", 48));
        budget.forget("1");
        assert!(fits("a", "7", "v", 48));
    }
}
