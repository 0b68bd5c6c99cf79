//! Admits pods against the node's current state, and preempts others for critical pods. The decisions are made in
//! `admit`.

use super::admit::{self, AdmissionContext, AdmissionRejection};
use super::{AdmittedPods, PodEviction, PodWorkers, StaticNodeInfo};
use api::Object as _;
use api::core::v1::{Node, Pod};
use kubelet_base::cluster::{ClusterApi, EventKind};
use kubelet_base::devices::DeviceManager;
use kubelet_base::runtime::features::RuntimeFeatures;
use kubelet_base::runtime::resources::ResourceList;
use kubelet_base::threshold::PressureCondition;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How long a critical pod waits for preempted pods to terminate.
const PREEMPTION_TIMEOUT: Duration = Duration::from_secs(120);

pub struct PodAdmitter {
    pub admitted: AdmittedPods,
    pub deferred: parking_lot::Mutex<admit::deferred::DeferredResizes>,
    /// Used to evict preemption victims.
    pub pod_workers: Arc<PodWorkers>,
    pub devices: Arc<DeviceManager>,
    pub cluster: Arc<dyn ClusterApi>,
    pub node: Arc<StaticNodeInfo>,
    /// `None` until the runtime has reported them.
    pub features: watch::Receiver<Option<RuntimeFeatures>>,
    pub pressures: watch::Receiver<BTreeSet<PressureCondition>>,
    /// Whether the node is shutting down.
    pub is_shutting_down: watch::Receiver<bool>,
}

impl PodAdmitter {
    /// Admits or rejects a pod. `node` is the last observed Node.
    pub(super) fn admit(&self, pod: &Arc<Pod>, node: &Node) -> Result<(), AdmissionRejection> {
        let (allocatable, features) = (self.allocatable(node), self.features());
        let pressures = self.pressures.borrow().clone();
        let offer = AdmissionContext {
            node,
            allocatable: &allocatable,
            features: &features,
            pressures: &pressures,
            is_shutting_down: *self.is_shutting_down.borrow(),
            apparmor: self.node.apparmor,
            sysctls: &self.node.sysctls,
        };
        self.try_admit(pod, |others| admit::admit(pod, others, &offer))
    }

    /// Admits the resize of a running pod. The error is a reason and a message.
    pub(super) fn admit_resize(&self, current: &Pod, pod: &Arc<Pod>) -> Result<(), (String, String)> {
        let allocatable = self.allocatable(&self.cluster.node());
        self.try_admit(pod, |others| {
            self.deferred.lock().admit(current, pod, &others, &allocatable)
        })
    }

    fn try_admit<E>(&self, pod: &Arc<Pod>, admit: impl FnOnce(Vec<&Pod>) -> Result<(), E>) -> Result<(), E> {
        self.admitted.try_insert(pod, |mut others| {
            others.retain(|other| self.pod_workers.is_active(other.uid()));
            admit(others)
        })
    }

    /// Preempts other pods so that a critical pod fits. Returns whether they terminated.
    pub(super) async fn preempt_for(&self, pod: &Pod, node: &Node) -> bool {
        let mut others = self.admitted.list();
        others.retain(|other| self.pod_workers.is_active(other.uid()));
        let others: Vec<&Pod> = others.iter().map(AsRef::as_ref).collect();
        let Some(victims) = admit::preempt::victims(pod, &others, &self.allocatable(node)) else {
            return false;
        };
        for victim in &victims {
            let message = "Preempted in order to admit critical pod";
            self.cluster.event(victim, EventKind::Warning, "Preempting", message);
            let eviction = PodEviction {
                reason: "Preempting".into(),
                message: message.into(),
                grace: None,
                disrupts: true,
            };
            self.pod_workers.evict(victim.uid(), eviction);
        }
        let uids: Vec<&str> = victims.iter().map(|pod| pod.uid()).collect();
        tokio::time::timeout(PREEMPTION_TIMEOUT, self.admitted.wait_until_released(&uids))
            .await
            .is_ok()
    }

    /// Includes extended resources that others have added to the node status.
    fn allocatable(&self, node: &Node) -> ResourceList {
        let all = node.status.as_ref().and_then(|status| status.allocatable.clone());
        let mut all = all.unwrap_or_default();
        all.extend(self.node.allocatable.clone());
        all.extend(self.devices.capacity().1);
        all
    }

    pub(super) fn features(&self) -> RuntimeFeatures {
        self.features.borrow().clone().unwrap_or_default()
    }
}
