//! Turns what a step of an operation has found into the phase and conditions of its object.

use jiff::{SignedDuration, Timestamp};

use crate::volume_operation::{COMPLETE, FAILED, PROGRESSING, Phase, Progress, Summary};

/// For the caches and the other controllers to catch up with objects that were applied together with this one.
const SETTLE_TIME: SignedDuration = SignedDuration::from_secs(10);

/// The fields are the reason and the message of the conditions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    Running(&'static str, String, Option<Progress>),
    /// It goes on once the cause is gone.
    Blocked(&'static str, String),
    Succeeded(String),
    /// Only pending while the object is new and has not started.
    Failed(&'static str, String),
    Canceled(String),
}

impl State {
    pub fn is_final(&self) -> bool {
        !matches!(self, Self::Running(..) | Self::Blocked(..))
    }

    pub fn reason(&self) -> &'static str {
        match self {
            Self::Running(reason, ..) | Self::Blocked(reason, _) | Self::Failed(reason, _) => reason,
            Self::Succeeded(_) => "Succeeded",
            Self::Canceled(_) => "Canceled",
        }
    }

    /// The last progress stays until there is a newer one, or until the end.
    pub fn write_to(&self, summary: &mut Summary, created: Timestamp, now: Timestamp) {
        let is_new = summary.start_time.is_none() && now.duration_since(created).abs() < SETTLE_TIME;
        let (phase, message) = match self {
            Self::Running(_, message, _) | Self::Blocked(_, message) => (Phase::Running, message),
            Self::Succeeded(message) => (Phase::Succeeded, message),
            Self::Failed(_, message) if is_new => (Phase::Pending, message),
            Self::Failed(_, message) => (Phase::Failed, message),
            Self::Canceled(message) => (Phase::Canceled, message),
        };
        summary.phase = Some(phase);
        summary.message.clone_from(message);
        if let Self::Running(_, _, Some(progress)) = self {
            summary.progress = Some(*progress);
        }
        let is_progressing = matches!(self, Self::Running(..));
        let reason = self.reason();
        summary
            .conditions
            .set(PROGRESSING, is_progressing, reason, message, now);
        if phase == Phase::Running {
            summary.start_time.get_or_insert(now.into());
        }
        if summary.has_ended() {
            let condition = if phase == Phase::Succeeded { COMPLETE } else { FAILED };
            summary.conditions.set(condition, true, reason, message, now);
            summary.completion_time = Some(now.into());
            summary.progress = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_is_final_unless_the_object_is_new() {
        let running = State::Running("Copying", String::new(), None);
        let blocked = State::Blocked("NodeError", String::new());
        let failed = State::Failed("Refused", String::new());
        let succeeded = State::Succeeded(String::new());
        for (states, age, phase, true_condition) in [
            (vec![&failed], 9, Phase::Pending, None),
            (vec![&failed], 10, Phase::Failed, Some(FAILED)),
            (vec![&failed, &running], 1, Phase::Running, Some(PROGRESSING)),
            (vec![&running, &blocked], 1, Phase::Running, None),
            (vec![&running, &failed], 1, Phase::Failed, Some(FAILED)),
            (vec![&running, &succeeded], 1, Phase::Succeeded, Some(COMPLETE)),
        ] {
            let mut summary = Summary::default();
            for state in &states {
                state.write_to(
                    &mut summary,
                    Timestamp::UNIX_EPOCH,
                    Timestamp::from_second(age).unwrap(),
                );
            }
            assert_eq!(summary.phase, Some(phase), "{states:?}");
            assert_eq!(summary.completion_time.is_some(), summary.has_ended());
            assert_eq!(
                summary.is_warning(),
                phase == Phase::Failed || states.last() == Some(&&blocked)
            );
            for condition in [PROGRESSING, COMPLETE, FAILED] {
                assert_eq!(summary.conditions.is_true(condition), true_condition == Some(condition));
            }
        }
    }

    #[test]
    fn only_an_end_clears_the_progress_and_starts_the_ttl() {
        let now = Timestamp::UNIX_EPOCH;
        let progress = Progress {
            bytes_done: 1,
            total_bytes: 2,
        };
        for (state, has_ended) in [
            (State::Running("A", String::new(), None), false),
            (State::Blocked("A", String::new()), false),
            (State::Succeeded(String::new()), true),
            (State::Failed("A", String::new()), true),
        ] {
            let mut summary = Summary::default();
            State::Running("A", String::new(), Some(progress)).write_to(&mut summary, now, now);
            state.write_to(&mut summary, now, now);
            assert_eq!(summary.progress, (!has_ended).then_some(progress), "{state:?}");
            let expiries = [Some(0), Some(1), None].map(|ttl| summary.is_expired(ttl, now));
            assert_eq!(expiries, [has_ended, false, false], "{state:?}");
        }
    }
}
