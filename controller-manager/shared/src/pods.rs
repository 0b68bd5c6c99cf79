//! Pod helpers shared by several controllers.

use std::time::Duration;

use api::Object;
use api::core::v1::{Pod, PodTemplateSpec};
use api::meta::{ObjectMeta, OwnerReference};
use jiff::Timestamp;

use crate::cached_pod::CachedPod;

/// `status.phase`, empty when the pod has none yet.
pub fn phase(pod: &CachedPod) -> &str {
    &pod.phase
}

/// Whether the pod is in a terminal phase.
pub fn is_terminated(pod: &CachedPod) -> bool {
    matches!(phase(pod), "Succeeded" | "Failed")
}

/// Whether the pod is neither terminated nor being deleted.
pub fn is_active(pod: &CachedPod) -> bool {
    !is_terminated(pod) && !pod.is_deleting()
}

pub fn is_ready(pod: &CachedPod) -> bool {
    pod.ready.as_ref().is_some_and(|ready| ready.status == "True")
}

/// The node the pod is bound to, empty if none.
pub fn node(pod: &CachedPod) -> &str {
    &pod.node
}

/// Whether a pod has been ready long enough.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodAvailability {
    Unready,
    /// Ready, and available after this time if it stays ready.
    After(Duration),
    /// Ready for at least the minimum time.
    Available,
}

/// Availability after `min_ready_seconds` of readiness.
pub fn availability(pod: &CachedPod, min_ready_seconds: i32, now: Timestamp) -> PodAvailability {
    let Some(ready) = pod.ready.as_ref().filter(|ready| ready.status == "True") else {
        return PodAvailability::Unready;
    };
    if min_ready_seconds <= 0 {
        return PodAvailability::Available;
    }
    let Some(since) = &ready.last_transition_time else {
        return PodAvailability::Unready;
    };
    let minimum = Duration::from_secs(min_ready_seconds.unsigned_abs().into());
    match minimum.checked_sub(elapsed(since.0, now)) {
        Some(left) if !left.is_zero() => PodAvailability::After(left),
        _ => PodAvailability::Available,
    }
}

/// The time from `since` to `now`, or zero if clock skew makes it negative.
pub fn elapsed(since: Timestamp, now: Timestamp) -> Duration {
    Duration::try_from(now.duration_since(since)).unwrap_or_default()
}

/// Builds a pod from a template, with the template's labels, annotations and finalizers and a generated name.
pub fn from_template(template: &PodTemplateSpec, namespace: &str, owner: &str, reference: OwnerReference) -> Pod {
    let meta = template.metadata.clone().unwrap_or_default();
    Pod {
        metadata: ObjectMeta {
            generate_name: Some(generate_name(owner)),
            namespace: Some(namespace.to_owned()),
            labels: meta.labels,
            annotations: meta.annotations,
            finalizers: meta.finalizers,
            owner_references: Some(vec![reference]),
            ..Default::default()
        },
        spec: template.spec.clone(),
        status: None,
    }
}

/// `<owner>-`, shortened so that the five random characters fit into a name.
fn generate_name(owner: &str) -> String {
    const MAX_PREFIX_LEN: usize = 253 - 1 - 5;
    format!("{}-", owner.get(..MAX_PREFIX_LEN).unwrap_or(owner))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{cached, now, pod, with_ready};

    #[test]
    fn availability_counts_from_readiness() {
        let cases = [
            (pod("a", "Running"), 0, PodAvailability::Unready),
            (with_ready(pod("a", "Running"), false, 100), 0, PodAvailability::Unready),
            (with_ready(pod("a", "Running"), true, 0), 0, PodAvailability::Available),
            (
                with_ready(pod("a", "Running"), true, 4),
                10,
                PodAvailability::After(Duration::from_secs(6)),
            ),
            (
                with_ready(pod("a", "Running"), true, 10),
                10,
                PodAvailability::Available,
            ),
        ];
        for (pod, min_ready, expected) in cases {
            assert_eq!(
                availability(&cached(&pod), min_ready, now()),
                expected,
                "{min_ready} {pod:?}"
            );
        }
    }

    #[test]
    fn long_owner_name_is_truncated_for_the_suffix() {
        assert_eq!(generate_name("web-5d8"), "web-5d8-");
        assert_eq!(generate_name(&"a".repeat(253)).len() + 5, 253);
    }
}
