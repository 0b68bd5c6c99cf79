//! The scheduler's profiles, by scheduler name.

use std::sync::Arc;

use crate::cycle::NodePicker;
use crate::pod::PodInfo;
use crate::profile::SchedulingProfile;

#[derive(Debug)]
pub struct ProfileMap {
    named: Vec<(String, NodePicker)>,
}

impl ProfileMap {
    /// `named` must not be empty.
    pub fn new(named: Vec<(String, NodePicker)>) -> Self {
        Self { named }
    }

    fn position(&self, pod: &PodInfo) -> Option<usize> {
        let wanted = pod.spec().scheduler_name.as_deref().unwrap_or("default-scheduler");
        self.named.iter().position(|(name, _)| name == wanted)
    }

    /// Whether the pod names one of the profiles.
    pub(crate) fn handles(&self, pod: &PodInfo) -> bool {
        self.position(pod).is_some()
    }

    /// The picker of the pod's profile.
    pub(crate) fn for_pod_mut(&mut self, pod: &PodInfo) -> &mut NodePicker {
        let at = self.position(pod).unwrap_or(0);
        &mut self.named[at].1
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &SchedulingProfile> {
        self.named.iter().map(|(_, picker)| picker.profile())
    }

    /// Immutable variant of [`ProfileMap::for_pod_mut`].
    pub(crate) fn for_pod(&self, pod: &PodInfo) -> &NodePicker {
        let at = self.position(pod).unwrap_or(0);
        &self.named[at].1
    }

    pub(crate) fn profile_of(&self, pod: &PodInfo) -> &SchedulingProfile {
        self.for_pod(pod).profile()
    }

    /// Applies the profile's default spread constraints to a pod.
    pub(crate) fn with_profile_defaults(&self, pod: &Arc<PodInfo>) -> Arc<PodInfo> {
        match &self.profile_of(pod).spread {
            Some(constraints) => Arc::new(pod.with_default_spread(constraints)),
            None => pod.clone(),
        }
    }
}
