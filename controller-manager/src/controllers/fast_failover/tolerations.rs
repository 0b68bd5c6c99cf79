//! Tells the toleration that admission adds to every pod from one that a user wrote.

use api::apps::v1::{ReplicaSet, StatefulSet};
use api::batch::v1::Job;
use api::core::v1::{Pod, PodTemplateSpec, Toleration};
use api::{Object, ObjectKey};
use client::Cache;

use crate::controllers::node_lifecycle::{NOT_READY, UNREACHABLE};
use kube_controller_manager_shared::setup::Caches;

/// An administrator who gave the API server another default has chosen it, so that one is honored.
const DEFAULT_SECONDS: i64 = 300;

fn is_default(toleration: &Toleration, key: &str) -> bool {
    toleration.key.as_deref() == Some(key)
        && toleration.operator.as_deref() == Some("Exists")
        && toleration.effect.as_deref() == Some("NoExecute")
        && toleration.toleration_seconds == Some(DEFAULT_SECONDS)
}

/// Who wrote a pod's spec.
#[derive(Debug)]
pub(crate) enum PodAuthor {
    /// Nothing would replace the pod.
    User,
    /// A built-in controller, from a template with these tolerations.
    Template(Vec<Toleration>),
    OtherController,
}

/// The position of the default toleration for unreachable nodes, if the pod has one and its author did not write it.
pub(crate) fn default_position(tolerations: &[Toleration], author: &PodAuthor) -> Option<usize> {
    let position = tolerations
        .iter()
        .position(|toleration| is_default(toleration, UNREACHABLE))?;
    let is_from_admission = match author {
        PodAuthor::User => false,
        PodAuthor::Template(written) => !written.contains(&tolerations[position]),
        // Admission appends its two tolerations in this order.
        PodAuthor::OtherController => position > 0 && is_default(&tolerations[position - 1], NOT_READY),
    };
    is_from_admission.then_some(position)
}

/// The workloads whose templates show what a user wrote.
pub(crate) struct PodTemplates {
    replica_sets: Cache<ReplicaSet>,
    stateful_sets: Cache<StatefulSet>,
    jobs: Cache<Job>,
}

impl PodTemplates {
    pub(crate) fn new(caches: &Caches) -> Self {
        Self {
            replica_sets: caches.replica_sets.clone(),
            stateful_sets: caches.stateful_sets.clone(),
            jobs: caches.jobs.clone(),
        }
    }

    pub(crate) fn author(&self, pod: &Pod) -> PodAuthor {
        let Some(owner) = pod.controller().filter(|owner| owner.kind != "Node") else {
            return PodAuthor::User;
        };
        let key = ObjectKey::new(pod.namespace(), &*owner.name);
        let written =
            |template: &PodTemplateSpec| Some(template.spec.as_ref()?.tolerations.clone().unwrap_or_default());
        let tolerations = match (&*owner.api_version, &*owner.kind) {
            ("apps/v1", "ReplicaSet") => {
                let set = self.replica_sets.get(&key);
                set.and_then(|set| written(set.spec.template.as_ref()?))
            }
            ("apps/v1", "StatefulSet") => {
                let set = self.stateful_sets.get(&key);
                set.and_then(|set| written(&set.spec.template))
            }
            ("batch/v1", "Job") => self
                .jobs
                .get(&key)
                .and_then(|job| written(&job.spec.as_ref()?.template)),
            _ => None,
        };
        tolerations.map_or(PodAuthor::OtherController, PodAuthor::Template)
    }
}
