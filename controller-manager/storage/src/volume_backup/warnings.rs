//! Tells the owner of a claim about its backups with events, because only administrators can read PersistentVolumes.
//!
//! The events leave out the node's error, which can name the bucket and its account.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use local_volumes::state::VolumeState;

/// Events expire after an hour by default.
pub(super) const REPEAT_INTERVAL: Duration = Duration::from_mins(10);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ClaimWarning {
    /// The same as in the diagnosis.
    pub reason: &'static str,
    pub message: String,
}

pub(super) fn of_volume(state: &VolumeState, now: Timestamp) -> Vec<ClaimWarning> {
    let has_failed = state.backup_error().is_some();
    let is_overdue = state.backup_deadline().is_some_and(|deadline| deadline < now);
    let is_restore_failing = state.restore.as_ref().is_some_and(|restore| restore.error.is_some());
    let cases = [
        (
            has_failed,
            "VolumeBackupFailed",
            "The last backup of the volume failed.",
        ),
        (
            is_overdue && !has_failed,
            "VolumeBackupOverdue",
            "The volume is overdue for a backup.",
        ),
        (
            state.verification_error().is_some(),
            "VolumeVerificationFailed",
            "The volume's backups failed verification.",
        ),
        (
            state.is_data_missing(now),
            "VolumeDataMissing",
            "The volume's data is missing on its node.",
        ),
        (
            is_restore_failing,
            "VolumeRestoreFailing",
            "The restore of the volume is failing.",
        ),
    ];
    let last_good = match &state.status.last_good {
        Some(backup) => format!("The last good backup is from {}.", backup.time.strftime("%F %R UTC")),
        None => "It has no backup yet.".to_owned(),
    };
    let applicable = cases.into_iter().filter(|(applies, _, _)| *applies);
    applicable
        .map(|(_, reason, summary)| ClaimWarning {
            reason,
            message: format!(
                "{summary} {last_good} A cluster administrator can see the cause with `keelson volume list`."
            ),
        })
        .collect()
}

/// When each warning was last recorded, by the UID of its claim.
#[derive(Default)]
pub(super) struct RecordedWarnings(HashMap<(String, ClaimWarning), Instant>);

impl RecordedWarnings {
    pub(super) fn expire(&mut self, now: Instant) {
        self.0
            .retain(|_, recorded| now.duration_since(*recorded) < REPEAT_INTERVAL);
    }

    /// Returns whether the warning is new, or due again.
    pub(super) fn insert(&mut self, claim_uid: &str, warning: &ClaimWarning, now: Instant) -> bool {
        let key = (claim_uid.to_owned(), warning.clone());
        let is_due = !self.0.contains_key(&key);
        self.0.entry(key).or_insert(now);
        is_due
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_problem_has_a_warning_without_the_error() {
        let backup = |time: &str| json!({"time": time, "snapshot": "a", "bytes": 1, "repository": "secret", "lastFullRead": time});
        let recent = backup("2026-01-09T00:00:00Z");
        let old = backup("2026-01-01T00:00:00Z");
        for (status, verification_error, expected) in [
            (json!({"lastGood": recent}), None, &[][..]),
            (json!({"hasNoData": true}), None, &[]),
            (
                json!({"lastGood": recent, "error": "secret"}),
                None,
                &["VolumeBackupFailed"],
            ),
            (
                json!({"lastGood": old, "error": "secret"}),
                None,
                &["VolumeBackupFailed"],
            ),
            (json!({"lastGood": old}), None, &["VolumeBackupOverdue"]),
            (
                json!({"lastGood": recent}),
                Some("secret"),
                &["VolumeVerificationFailed"],
            ),
            (
                json!({"lastGood": old, "hasNoData": true}),
                None,
                &["VolumeDataMissing"],
            ),
        ] {
            let annotations = json!({
                "keelson.dev/backup-policy": json!({"intervalSeconds": 86_400, "since": old["time"]}).to_string(),
                "keelson.dev/backup-status": status.to_string(),
                "keelson.dev/backup-verification": json!({"time": old["time"], "error": verification_error}).to_string(),
            });
            let state = VolumeState::read(&|key| annotations[key].as_str(), None);
            let warnings = of_volume(&state, "2026-01-10T00:00:00Z".parse().unwrap());
            assert_eq!(
                Vec::from_iter(warnings.iter().map(|warning| warning.reason)),
                expected,
                "{status}"
            );
            assert!(warnings.iter().all(|warning| !warning.message.contains("secret")));
        }
    }

    #[test]
    fn warning_is_repeated_at_intervals() {
        let warning = ClaimWarning {
            reason: "VolumeBackupFailed",
            message: String::new(),
        };
        let start = Instant::now();
        let mut recorded = RecordedWarnings::default();
        for (minute, claim, expected) in [
            (0, "a", true),
            (9, "a", false),
            (9, "b", true),
            (10, "a", true),
            (10, "b", false),
        ] {
            let now = start + Duration::from_mins(minute);
            recorded.expire(now);
            assert_eq!(recorded.insert(claim, &warning, now), expected, "{minute} {claim}");
        }
    }
}
