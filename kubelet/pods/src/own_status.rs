//! Separates the kubelet's part of a pod's status from the parts that others write. Pure.

use super::resize;
use super::status_reporter::with_status;
use api::Object as _;
use api::core::v1::{Pod, PodCondition, PodStatus};

/// The conditions that the kubelet owns, besides the resize ones.
const OWN_CONDITIONS: [&str; 5] = [
    "PodReadyToStartContainers",
    "Initialized",
    "Ready",
    "ContainersReady",
    super::restart_all::CONDITION,
];

/// The kubelet's fields from `ours`, and all others from `theirs`.
pub(super) fn merge_status(ours: &PodStatus, theirs: PodStatus) -> PodStatus {
    let is_own = |kind: &str| OWN_CONDITIONS.contains(&kind) || resize::RESIZE_CONDITIONS.contains(&kind);
    let own = ours.conditions.iter().flatten().filter(|c| is_own(&c.type_));
    let foreign = theirs.conditions.iter().flatten().filter(|c| !is_own(&c.type_));
    let conditions = own.chain(foreign).cloned().collect();
    PodStatus {
        conditions: Some(conditions),
        nominated_node_name: theirs.nominated_node_name,
        resize: theirs.resize,
        resource_claim_statuses: theirs.resource_claim_statuses,
        extended_resource_claim_status: theirs.extended_resource_claim_status,
        ..ours.clone()
    }
}

/// The stored pod with the kubelet's part of `ours.status` applied, or `None` if it is already up to date.
pub(super) fn to_write(ours: &Pod, stored: &Pod) -> Option<Pod> {
    let (ours, theirs) = (ours.status.as_ref()?, stored.status.clone().unwrap_or_default());
    let mut status = merge_status(ours, theirs.clone());
    let conditions = status.conditions.get_or_insert_default();
    // The kubelet shares these two conditions with the control plane, and sets them only if no other component has.
    for own in ours.conditions.iter().flatten() {
        let present = conditions.iter().position(|condition| condition.type_ == own.type_);
        match present {
            None if own.type_ == "PodScheduled" || is_own_eviction(own) => conditions.push(own.clone()),
            Some(at) if is_own_eviction(own) && conditions[at].status != "True" => conditions[at] = own.clone(),
            Some(at) if own.type_ == "PodScheduled" => conditions[at].observed_generation = own.observed_generation,
            _ => {}
        }
    }
    if normalized(status.clone()) == normalized(theirs) {
        return None;
    }
    let mut pod = with_status(stored, status);
    pod.metadata.managed_fields = None;
    Some(pod)
}

fn is_own_eviction(condition: &PodCondition) -> bool {
    condition.type_ == "DisruptionTarget"
        && condition.status == "True"
        && condition.reason.as_deref() == Some("TerminationByKubelet")
}

/// Whether the stored status already has the kubelet's part of `ours`.
pub(crate) fn is_up_to_date(ours: &PodStatus, theirs: &PodStatus) -> bool {
    normalized(merge_status(ours, theirs.clone())) == normalized(theirs.clone())
}

/// Encodes a status as the API stores it: times in whole seconds, and unset equal to empty. The order of conditions is
/// ignored.
fn normalized(mut status: PodStatus) -> Vec<u8> {
    let conditions = status.conditions.iter_mut();
    conditions.for_each(|all| all.sort_by(|a, b| a.type_.cmp(&b.type_)));
    let pod = Pod {
        status: Some(status),
        ..Default::default()
    };
    pod.encode()
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::meta::Time;
    use jiff::Timestamp;

    fn status(conditions: &[(&str, &str)]) -> PodStatus {
        let condition = |(kind, status): &(&str, &str)| PodCondition {
            type_: (*kind).to_owned(),
            status: (*status).to_owned(),
            ..Default::default()
        };
        PodStatus {
            phase: Some("Running".into()),
            conditions: Some(conditions.iter().map(condition).collect()),
            ..Default::default()
        }
    }

    #[test]
    fn overwritten_kubelet_fields_are_detected() {
        let ours = status(&[("Ready", "True"), ("PodScheduled", "True")]);
        for (what, theirs, expected) in [
            ("as it was said", ours.clone(), true),
            (
                "in another order",
                status(&[("PodScheduled", "True"), ("Ready", "True")]),
                true,
            ),
            (
                "with another's condition",
                status(&[("Ready", "True"), ("gate", "False")]),
                true,
            ),
            (
                "not ready any more",
                status(&[("Ready", "False"), ("PodScheduled", "True")]),
                false,
            ),
            (
                "without a condition of ours",
                status(&[("PodScheduled", "True")]),
                false,
            ),
            (
                "in another phase",
                PodStatus {
                    phase: Some("Failed".into()),
                    ..ours.clone()
                },
                false,
            ),
            (
                "with another's field",
                PodStatus {
                    nominated_node_name: Some("n".into()),
                    ..ours.clone()
                },
                true,
            ),
        ] {
            assert_eq!(is_up_to_date(&ours, &theirs), expected, "{what}");
        }
    }

    #[test]
    fn eviction_by_the_kubelet_yields_only_to_another_active_disruption() {
        let pod = |value: Option<&str>, reason: &str| {
            let mut status = status(value.map(|value| ("DisruptionTarget", value)).as_slice());
            let conditions = status.conditions.iter_mut().flatten();
            conditions.for_each(|condition| condition.reason = Some(reason.into()));
            with_status(&Pod::default(), status)
        };
        let ours = pod(Some("True"), "TerminationByKubelet");
        for (stored, is_written) in [(None, true), (Some("False"), true), (Some("True"), false)] {
            let expected = is_written.then(|| ours.clone());
            assert_eq!(
                to_write(&ours, &pod(stored, "EvictionByEvictionAPI")),
                expected,
                "{stored:?}"
            );
        }
        let stale = pod(Some("True"), "EvictionByEvictionAPI");
        assert_eq!(
            to_write(&stale, &pod(None, "")),
            None,
            "a removed condition stays removed"
        );
    }

    #[test]
    fn sub_second_differences_are_ignored() {
        let at = |nanosecond: i32| PodStatus {
            start_time: Timestamp::new(7, nanosecond).ok().map(Time),
            container_statuses: (nanosecond > 0).then(Vec::new),
            ..status(&[])
        };
        assert!(is_up_to_date(&at(5), &at(0)));
    }
}
