//! The admitted, non-terminated pods, which count against the node's resources.

use super::qos_cgroups::QosCgroupUpdater;
use api::Object as _;
use api::core::v1::Pod;
use kubelet_base::runtime::cgroups::{CgroupManager, QosRequests};
use kubelet_base::runtime::resources::{PodTotals, QosClass, pod_totals, qos};
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::watch;

type PodsByUid = HashMap<String, Arc<Pod>>;

/// Each pod is stored with its allocated resources. Shared between clones.
#[derive(Clone)]
pub struct AdmittedPods {
    pods: watch::Sender<PodsByUid>,
    qos_cgroups: Arc<QosCgroupUpdater>,
}

impl AdmittedPods {
    /// The pods' requests determine the settings of their QoS cgroups.
    pub fn new(cgroups: CgroupManager) -> Self {
        Self {
            pods: watch::Sender::default(),
            qos_cgroups: QosCgroupUpdater::new(cgroups),
        }
    }

    pub fn list(&self) -> Vec<Arc<Pod>> {
        self.pods.borrow().values().cloned().collect()
    }

    pub fn get(&self, uid: &str) -> Option<Arc<Pod>> {
        self.pods.borrow().get(uid).cloned()
    }

    /// Completes once all these pods have released their resources.
    pub async fn wait_until_released(&self, uids: &[&str]) {
        let have_left = |pods: &PodsByUid| !uids.iter().any(|uid| pods.contains_key(*uid));
        // Cannot fail, since `self` holds the sender.
        let _ = self.pods.subscribe().wait_for(have_left).await;
    }

    /// Atomically inserts or updates a pod, unless `admit` rejects it given the others.
    pub(super) fn try_insert<E>(
        &self,
        pod: &Arc<Pod>,
        admit: impl FnOnce(Vec<&Pod>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut outcome = Ok(());
        self.modify(|pods| {
            let others = pods.values().filter(|other| other.uid() != pod.uid());
            outcome = admit(others.map(AsRef::as_ref).collect());
            if outcome.is_ok() {
                pods.insert(pod.uid().to_owned(), pod.clone());
            }
            outcome.is_ok()
        });
        outcome
    }

    /// Inserts a pod without admission checks.
    pub(super) fn insert(&self, pod: &Arc<Pod>) {
        self.modify(|pods| {
            pods.insert(pod.uid().to_owned(), pod.clone());
            true
        });
    }

    pub(super) fn remove(&self, uid: &str) {
        self.modify(|pods| pods.remove(uid).is_some());
    }

    /// `modify` returns whether it modified anything.
    fn modify(&self, change: impl FnOnce(&mut PodsByUid) -> bool) {
        self.pods.send_if_modified(|pods| {
            let has_changed = change(pods);
            if has_changed {
                let totals: Vec<_> = pods.values().map(|pod| (qos(pod), pod_totals(pod))).collect();
                let sum = |class, amount: fn(&PodTotals) -> i64| {
                    let of_class = totals.iter().filter(|(own, _)| *own == class);
                    of_class.map(|(_, totals)| amount(totals)).fold(0, i64::saturating_add)
                };
                self.qos_cgroups.set(QosRequests {
                    burstable_cpu_milli: sum(QosClass::Burstable, |it| it.cpu_milli),
                    burstable_memory: sum(QosClass::Burstable, |it| it.memory),
                    guaranteed_memory: sum(QosClass::Guaranteed, |it| it.memory),
                });
            }
            has_changed
        });
    }
}
