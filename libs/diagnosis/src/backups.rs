//! The cluster's record of its daily backups, which the backup service writes to a ConfigMap.

use api::core::v1::ConfigMap;
use jiff::{SignedDuration, Timestamp};

use crate::fields::entry;

/// Daily backups count as stopped if the last one is older than this.
const MAX_BACKUP_AGE: SignedDuration = SignedDuration::from_hours(48);
/// A day, the timer's random delay, and the time limit of a run.
const MAX_INTERVAL: SignedDuration = SignedDuration::from_hours(26);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupRecord {
    /// The node that takes the backups.
    pub machine: String,
    pub directory: String,
    /// When the last backup was taken.
    pub taken: Option<Timestamp>,
    /// What has gone wrong since then.
    pub problem: Option<String>,
}

impl BackupRecord {
    pub fn from_config_map(map: &ConfigMap) -> Self {
        let text = |key: &str| entry(&map.data, key).cloned().unwrap_or_default();
        Self {
            machine: text("machine"),
            directory: text("folder"),
            taken: text("taken").parse().ok(),
            // An older release updates the time but does not clear the problem.
            problem: Some(text("problem"))
                .filter(|problem| !problem.is_empty() && text("problemAfter") == text("taken")),
        }
    }

    /// Whether the other nodes can leave the next backup to this one.
    pub fn is_on_schedule(&self, now: Timestamp) -> bool {
        self.problem.is_none()
            && self
                .taken
                .is_some_and(|taken| now.duration_since(taken).abs() <= MAX_INTERVAL)
    }

    /// A status line, and whether it is a warning.
    pub fn describe(&self, now: Timestamp) -> (String, bool) {
        let Self {
            machine,
            directory,
            taken,
            problem,
        } = self;
        let last = taken.map_or("none".to_owned(), |taken| taken.strftime("%F").to_string());
        if let Some(problem) = problem {
            return (
                format!("daily backups on {machine} need attention (last backup: {last}): {problem}"),
                true,
            );
        }
        match taken {
            Some(taken) if now.duration_since(*taken) <= MAX_BACKUP_AGE => {
                (format!("last taken {last} on {machine}, in {directory}"), false)
            }
            _ => {
                let remedy = "check `systemctl status keelson-backup` on that node, and set `backup` in the cluster configuration so that other nodes take over";
                (
                    format!("daily backups on {machine} have stopped (last backup: {last}); {remedy}"),
                    true,
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use api::Object as _;
    use serde_json::json;

    use super::*;

    #[test]
    fn other_nodes_take_over_after_a_failed_or_missed_run() {
        let now = Timestamp::UNIX_EPOCH;
        for (hours, problem, expected) in [
            (25, None, true),
            (27, None, false),
            (-1000, None, false),
            (1, Some("disk full".into()), false),
        ] {
            let record = BackupRecord {
                taken: Some(now - SignedDuration::from_hours(hours)),
                problem,
                ..BackupRecord::default()
            };
            assert_eq!(record.is_on_schedule(now), expected, "{record:?}");
        }
    }

    #[test]
    fn stopped_backups_are_a_warning() {
        let now = "2026-03-04T12:00:00Z".parse().expect("a time");
        for (taken, expected, expects_problem) in [
            ("2026-03-03T12:00:00Z", "last taken 2026-03-03 on alpha, in /srv", false),
            (
                "2026-03-01T12:00:00Z",
                "daily backups on alpha have stopped (last backup: 2026-03-01);",
                true,
            ),
            ("2026-03-04T00:00:00Z", "(last backup: 2026-03-04): disk full", true),
            ("", "(last backup: none);", true),
        ] {
            let map = json!({"data": {"machine": "alpha", "folder": "/srv", "taken": taken, "problem": "disk full", "problemAfter": "2026-03-04T00:00:00Z"}});
            let map = ConfigMap::from_value(map).expect("a ConfigMap");
            let (text, is_problem) = BackupRecord::from_config_map(&map).describe(now);
            assert!(text.contains(expected), "{text}");
            assert_eq!(is_problem, expects_problem, "{taken}");
        }
    }
}
