//! One form for the conditions of all kinds, each of which has its own type for them.

use api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use api::autoscaling::v2::HorizontalPodAutoscaler;
use api::batch::v1::Job;
use api::core::v1::{Namespace, Node, PersistentVolumeClaim, Pod, Service};
use jiff::Timestamp;

use crate::fields::{HasStatus, items, text, time};

#[derive(Clone, Copy, Default)]
pub(crate) struct Condition<'a> {
    pub kind: &'a str,
    pub status: &'a str,
    pub reason: &'a str,
    pub message: &'a str,
    /// Its `lastTransitionTime`.
    pub since: Option<Timestamp>,
}

pub(crate) trait HasConditions {
    fn conditions(&self) -> impl Iterator<Item = Condition<'_>>;

    /// The condition of this type, or an empty one.
    fn condition(&self, kind: &str) -> Condition<'_> {
        let found = self.conditions().find(|condition| condition.kind == kind);
        found.unwrap_or_default()
    }
}

/// `$read` reads the type and the status, which only some kinds require.
macro_rules! has_conditions {
    ($read:path: $($kind:ty),*) => {
        $(impl HasConditions for $kind {
            fn conditions(&self) -> impl Iterator<Item = Condition<'_>> {
                items(&self.status().conditions).iter().map(|condition| Condition {
                    kind: $read(&condition.type_),
                    status: $read(&condition.status),
                    reason: text(&condition.reason),
                    message: text(&condition.message),
                    since: time(&condition.last_transition_time),
                })
            }
        })*
    };
}

has_conditions!(String::as_str: HorizontalPodAutoscaler, Job, Namespace, Node, PersistentVolumeClaim, Pod);
has_conditions!(text: DaemonSet, Deployment, ReplicaSet, StatefulSet);

impl HasConditions for Service {
    fn conditions(&self) -> impl Iterator<Item = Condition<'_>> {
        items(&self.status().conditions).iter().map(|condition| Condition {
            kind: &condition.type_,
            status: &condition.status,
            reason: &condition.reason,
            message: &condition.message,
            since: Some(condition.last_transition_time.0),
        })
    }
}
