//! One form for Deployments, StatefulSets, DaemonSets and ReplicaSets.

use api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use api::core::v1::PodTemplateSpec;
use api::meta::LabelSelector;

use crate::conditions::{Condition, HasConditions};
use crate::fields::{HasStatus, entry};
use crate::object::{AnyObject, downcast};

pub(crate) const KINDS: [&str; 4] = ["Deployment", "StatefulSet", "DaemonSet", "ReplicaSet"];

pub(crate) struct Workload<'a> {
    pub object: &'a dyn AnyObject,
    pub selector: &'a LabelSelector,
    template: Option<&'a PodTemplateSpec>,
    /// `spec.replicas`, which a DaemonSet lacks.
    pub replicas: Option<i32>,
    pub wanted: i32,
    pub created: i32,
    pub ready: i32,
    pub failure: Condition<'a>,
    pub progress: Condition<'a>,
}

impl<'a> Workload<'a> {
    /// `None` for an object of another kind.
    pub fn of(object: &'a dyn AnyObject) -> Option<Self> {
        macro_rules! replicated {
            ($set:ident, $template:expr, $created:expr) => {
                Some(Self {
                    object,
                    selector: &$set.spec.selector,
                    template: $template,
                    replicas: $set.spec.replicas,
                    wanted: $set.spec.replicas.unwrap_or(0),
                    created: $created,
                    ready: $set.status().ready_replicas.unwrap_or(0),
                    failure: $set.condition("ReplicaFailure"),
                    progress: $set.condition("Progressing"),
                })
            };
        }
        if let Some(set) = downcast::<Deployment>(object) {
            return replicated!(set, Some(&set.spec.template), set.status().replicas.unwrap_or(0));
        }
        if let Some(set) = downcast::<StatefulSet>(object) {
            return replicated!(set, Some(&set.spec.template), set.status().replicas);
        }
        if let Some(set) = downcast::<ReplicaSet>(object) {
            return replicated!(set, set.spec.template.as_ref(), set.status().replicas);
        }
        let set = downcast::<DaemonSet>(object)?;
        Some(Self {
            object,
            selector: &set.spec.selector,
            template: Some(&set.spec.template),
            replicas: None,
            wanted: set.status().desired_number_scheduled,
            created: set.status().current_number_scheduled,
            ready: set.status().number_ready,
            failure: set.condition("ReplicaFailure"),
            progress: set.condition("Progressing"),
        })
    }

    /// A label of its pod template.
    pub fn pod_label(&self, key: &str) -> Option<&'a String> {
        entry(&self.template?.metadata.as_ref()?.labels, key)
    }

    /// Whether it is a Deployment with changes that wait for its rollout to be resumed.
    pub fn has_paused_changes(&self) -> bool {
        downcast::<Deployment>(self.object).is_some_and(|deployment| {
            deployment.spec.paused == Some(true) && deployment.status().updated_replicas.unwrap_or(0) < self.wanted
        })
    }

    pub fn lacks_replicas(&self) -> bool {
        let deployment = downcast::<Deployment>(self.object);
        let unavailable = deployment.and_then(|deployment| deployment.status().unavailable_replicas);
        self.ready < self.replicas.unwrap_or(0) || unavailable.unwrap_or(0) > 0
    }
}
