//! Interactive pods, as created by `kubectl run -i`, whose client needs their output from the start.
//!
//! kubectl attaches once the pod is Running, and prints the log if it has already terminated. A command that finishes
//! almost at once is therefore never reported as Running.

use api::core::v1::{Container, Pod};
use jiff::{SignedDuration, Timestamp};
use kubelet_base::runtime::model::ObservedPod;

/// A container that exits sooner is never reported as running.
const STATUS_HOLD_DURATION: SignedDuration = SignedDuration::from_secs(1);

/// Whether a container expects a single client on its stdin.
pub fn is_interactive(container: &Container) -> bool {
    container.stdin == Some(true) && container.stdin_once == Some(true)
}

/// The time until which the pod's status is withheld.
pub(crate) fn held_until(pod: &Pod, observed: &ObservedPod, now: Timestamp) -> Option<Timestamp> {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let young = containers
        .filter(|container| is_interactive(container))
        .filter_map(|container| {
            let seen = observed.running().find(|seen| seen.name == container.name)?;
            super::decide::timestamp_from_nanos(seen.started_at)?
                .checked_add(STATUS_HOLD_DURATION)
                .ok()
        });
    // A start in the future means that the clock was set back.
    young
        .filter(|until| *until > now && until.duration_since(now) <= STATUS_HOLD_DURATION)
        .max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::core::v1::PodSpec;
    use kubelet_base::runtime::model::{ObservedContainer as Seen, ObservedContainerState};

    #[test]
    fn only_just_started_interactive_containers_delay_the_status() {
        let pod = |once: bool| Pod {
            spec: Some(PodSpec {
                containers: vec![Container {
                    name: "c".into(),
                    stdin: Some(true),
                    stdin_once: Some(once),
                    ..Default::default()
                }],
                ..Default::default()
            }),
            ..Default::default()
        };
        let observed = |state: ObservedContainerState| ObservedPod {
            containers: vec![Seen {
                name: "c".into(),
                state,
                started_at: 10_000_000_000,
                ..Default::default()
            }],
            ..Default::default()
        };
        let at = |seconds: i64| Timestamp::from_second(seconds).unwrap();
        assert_eq!(
            held_until(&pod(true), &observed(ObservedContainerState::Running), at(1)),
            None,
            "the clock was set back"
        );
        assert_eq!(
            held_until(&pod(true), &observed(ObservedContainerState::Running), at(10)),
            Some(at(11))
        );
        assert_eq!(
            held_until(&pod(true), &observed(ObservedContainerState::Running), at(11)),
            None
        );
        assert_eq!(
            held_until(&pod(true), &observed(ObservedContainerState::Exited), at(10)),
            None
        );
        assert_eq!(
            held_until(&pod(false), &observed(ObservedContainerState::Running), at(10)),
            None
        );
    }
}
