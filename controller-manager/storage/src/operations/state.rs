//! Turns what a plan has found into the phase and conditions of its object.

use jiff::{SignedDuration, Timestamp};
use keelson_api::volume_operation::{COMPLETE, FAILED, PROGRESSING, Phase, Progress, Summary};

/// For the caches and the other controllers to catch up with objects that were applied together with this one.
const SETTLE_TIME: SignedDuration = SignedDuration::from_secs(10);

/// The fields are the reason and the message of the conditions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum State {
    Running(&'static str, String, Option<local_volumes::Progress>),
    /// It goes on once the cause is gone.
    Blocked(&'static str, String),
    Succeeded(String),
    /// Only pending while the object is new and has not started.
    Failed(&'static str, String),
    Canceled(String),
}

impl State {
    pub(super) fn is_final(&self) -> bool {
        !matches!(self, Self::Running(..) | Self::Blocked(..))
    }

    pub(super) fn reason(&self) -> &'static str {
        match self {
            Self::Running(reason, ..) | Self::Blocked(reason, _) | Self::Failed(reason, _) => reason,
            Self::Succeeded(_) => "Succeeded",
            Self::Canceled(_) => "Canceled",
        }
    }

    pub(super) fn write_to(&self, summary: &mut Summary, created: Timestamp, now: Timestamp) {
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
        summary.progress = match self {
            Self::Running(_, _, Some(progress)) => Some(Progress {
                bytes_done: within_int64(progress.done_bytes),
                total_bytes: within_int64(progress.total_bytes),
            }),
            _ => None,
        };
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
        }
    }
}

/// A node can report a number that the API would refuse.
pub(crate) fn within_int64(number: u64) -> u64 {
    number.min(i64::MAX.unsigned_abs())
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
            for condition in [PROGRESSING, COMPLETE, FAILED] {
                assert_eq!(summary.conditions.is_true(condition), true_condition == Some(condition));
            }
        }
    }
}
