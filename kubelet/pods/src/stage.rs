//! The state machine of a pod's lifecycle on this node. Pure.
//!
//! ```text
//! Arriving --> Running --> Ending --> Cleared --> Gone
//!     |                       ^
//!     +-----------------------+
//! ```

use super::PodEviction;
use std::sync::Arc;

/// The reason and message of a failed pod's status.
pub(super) type PodFailure = (String, String);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PodStage {
    /// Not admitted yet.
    Arriving,
    /// Its containers should be running.
    Running,
    /// Its containers are being stopped and its resources released.
    Ending(TerminationCause),
    /// Only its object is left, with the final status.
    Cleared(TerminationCause),
    /// Its object has been deleted too.
    Gone(TerminationCause),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum TerminationCause {
    Deleted,
    /// All its containers have finished and none will restart.
    Done,
    /// Rejected at admission; nothing was created for it.
    Refused(PodFailure),
    /// It exceeded `activeDeadlineSeconds`.
    Overdue(PodFailure),
    /// The failure is what the status reports; the eviction may be a later one with other terms.
    Evicted(PodFailure, Arc<PodEviction>),
}

#[derive(Clone, Debug)]
pub(super) enum PodStageEvent {
    /// Its object exists and is not being deleted.
    Wanted,
    /// Its object is deleted or being deleted.
    Deleted,
    /// Admitted.
    Admitted,
    /// Rejected at admission.
    Refused(PodFailure),
    Done,
    /// It exceeded `activeDeadlineSeconds`.
    Overdue(PodFailure),
    /// Evicted, or evicted again with a shorter grace period.
    Evicted(Arc<PodEviction>),
    /// Its containers have stopped and its resources are released.
    Cleared,
    /// Its object was finally deleted.
    Forgotten,
}

impl PodStage {
    /// The stage of a pod that the kubelet sees for the first time, given its phase.
    pub(super) fn initial(phase: Option<&str>) -> Self {
        match phase {
            Some("Succeeded" | "Failed") => Self::Ending(TerminationCause::Done),
            _ => Self::Arriving,
        }
    }

    pub(super) fn transition(self, event: PodStageEvent) -> Self {
        use PodStage::{Arriving, Cleared, Ending, Gone, Running};
        use PodStageEvent as E;
        match (self, event) {
            (Arriving, E::Admitted) => Running,
            (Arriving, E::Refused(failure)) => Ending(TerminationCause::Refused(failure)),
            (Running, E::Done) => Ending(TerminationCause::Done),
            (Running, E::Overdue(failure)) => Ending(TerminationCause::Overdue(failure)),
            (Arriving | Running, E::Deleted) => Ending(TerminationCause::Deleted),
            (Arriving | Running | Ending(TerminationCause::Deleted), E::Evicted(eviction)) => {
                let failure = (eviction.reason.clone(), eviction.message.clone());
                Ending(TerminationCause::Evicted(failure, eviction))
            }
            (
                Ending(TerminationCause::Overdue(failure) | TerminationCause::Evicted(failure, _)),
                E::Evicted(eviction),
            ) => Ending(TerminationCause::Evicted(failure, eviction)),
            // The deletion was spurious. Running containers are found again as after a kubelet restart.
            (
                Ending(TerminationCause::Deleted)
                | Cleared(TerminationCause::Deleted)
                | Gone(TerminationCause::Deleted),
                E::Wanted,
            ) => Arriving,
            (Ending(why), E::Cleared) => Cleared(why),
            (Cleared(why), E::Forgotten) => Gone(why),
            (stage, _) => stage,
        }
    }

    pub(super) fn termination_cause(&self) -> Option<&TerminationCause> {
        match self {
            Self::Arriving | Self::Running => None,
            Self::Ending(why) | Self::Cleared(why) | Self::Gone(why) => Some(why),
        }
    }
}

impl TerminationCause {
    /// The reason and message for the status.
    pub(super) fn failure(&self) -> Option<(&str, &str)> {
        match self {
            Self::Deleted | Self::Done => None,
            Self::Refused((reason, message))
            | Self::Overdue((reason, message))
            | Self::Evicted((reason, message), _) => Some((reason, message)),
        }
    }

    /// The latest eviction, if the pod was evicted.
    pub(super) fn eviction(&self) -> Option<&Arc<PodEviction>> {
        match self {
            Self::Evicted(_, eviction) => Some(eviction),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(reason: &str) -> PodFailure {
        (reason.to_owned(), String::new())
    }

    fn eviction(reason: &str, grace: i64) -> Arc<PodEviction> {
        Arc::new(PodEviction {
            reason: reason.into(),
            grace: Some(grace),
            ..Default::default()
        })
    }

    /// Every stage with every event; a dot means no transition.
    #[test]
    fn transition_table_is_complete() {
        let first = eviction("Evicted", 30);
        let last = eviction("Terminated", 1);
        let events = [
            PodStageEvent::Wanted,
            PodStageEvent::Deleted,
            PodStageEvent::Admitted,
            PodStageEvent::Refused(failure("NodePorts")),
            PodStageEvent::Done,
            PodStageEvent::Overdue(failure("DeadlineExceeded")),
            PodStageEvent::Evicted(last.clone()),
            PodStageEvent::Cleared,
            PodStageEvent::Forgotten,
        ];
        let whys = [
            ("deleted", TerminationCause::Deleted),
            ("done", TerminationCause::Done),
            ("refused", TerminationCause::Refused(failure("NodePorts"))),
            ("overdue", TerminationCause::Overdue(failure("DeadlineExceeded"))),
            ("evicted", TerminationCause::Evicted(failure("Evicted"), first)),
            ("sooner", TerminationCause::Evicted(failure("Evicted"), last.clone())),
            (
                "late",
                TerminationCause::Evicted(failure("DeadlineExceeded"), last.clone()),
            ),
            ("last", TerminationCause::Evicted(failure("Terminated"), last)),
        ];
        let mut stages = vec![
            ("arriving".to_owned(), PodStage::Arriving),
            ("running".to_owned(), PodStage::Running),
        ];
        for (name, why) in whys {
            stages.push((format!("ending {name}"), PodStage::Ending(why.clone())));
            stages.push((format!("cleared {name}"), PodStage::Cleared(why.clone())));
            stages.push((format!("gone {name}"), PodStage::Gone(why)));
        }
        let table = "
            from            | wanted   | deleted        | let in  | refused        | done        | overdue        | evicted       | cleared         | forgotten
            arriving        | .        | ending deleted | running | ending refused | .           | .              | ending last   | .               | .
            running         | .        | ending deleted | .       | .              | ending done | ending overdue | ending last   | .               | .
            ending deleted  | arriving | .              | .       | .              | .           | .              | ending last   | cleared deleted | .
            ending done     | .        | .              | .       | .              | .           | .              | .             | cleared done    | .
            ending refused  | .        | .              | .       | .              | .           | .              | .             | cleared refused | .
            ending overdue  | .        | .              | .       | .              | .           | .              | ending late   | cleared overdue | .
            ending evicted  | .        | .              | .       | .              | .           | .              | ending sooner | cleared evicted | .
            cleared deleted | arriving | .              | .       | .              | .           | .              | .             | .               | gone deleted
            cleared done    | .        | .              | .       | .              | .           | .              | .             | .               | gone done
            cleared refused | .        | .              | .       | .              | .           | .              | .             | .               | gone refused
            cleared overdue | .        | .              | .       | .              | .           | .              | .             | .               | gone overdue
            cleared evicted | .        | .              | .       | .              | .           | .              | .             | .               | gone evicted
            gone deleted    | arriving | .              | .       | .              | .           | .              | .             | .               | .
            gone done       | .        | .              | .       | .              | .           | .              | .             | .               | .";
        let named = |name: &str| {
            stages
                .iter()
                .find(|(stage_name, _)| stage_name == name)
                .map(|(_, stage)| stage.clone())
        };
        for line in table.trim().lines().skip(1) {
            let mut cells = line.split('|').map(str::trim);
            let from = cells.next().unwrap_or_default();
            let stage = named(from).unwrap_or_else(|| panic!("no stage {from}"));
            for (event, to) in events.iter().zip(cells.by_ref()) {
                let expected = if to == "." { Some(stage.clone()) } else { named(to) };
                assert_eq!(
                    Some(stage.clone().transition(event.clone())),
                    expected,
                    "{from}, {event:?}"
                );
            }
            assert_eq!(cells.next(), None);
        }
    }

    #[test]
    fn terminated_pod_does_not_restart() {
        for (phase, expected) in [
            (None, PodStage::Arriving),
            (Some("Pending"), PodStage::Arriving),
            (Some("Running"), PodStage::Arriving),
            (Some("Failed"), PodStage::Ending(TerminationCause::Done)),
            (Some("Succeeded"), PodStage::Ending(TerminationCause::Done)),
        ] {
            assert_eq!(PodStage::initial(phase), expected);
        }
    }
}
