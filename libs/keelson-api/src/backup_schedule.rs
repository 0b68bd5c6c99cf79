//! BackupSchedule: when the claims of a namespace are backed up, and which of their backups stay longer.

use api::CustomKind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::definition::Definition;
use crate::{Conditions, is_default};

/// The condition of a schedule that is in effect.
pub const READY: &str = "Ready";
/// Reason of `Ready`: the spec must be corrected.
pub const INVALID: &str = "Invalid";

pub(crate) fn definition() -> Value {
    let definition = Definition {
        description: "BackupSchedule sets the backup times and the retention of the local volumes of its namespace, or \
            of some of its PersistentVolumeClaims.",
        is_namespaced: true,
        columns: &[
            ("Schedule", "string", ".spec.schedule"),
            ("Claims", "integer", ".status.claims"),
            ("Ready", "string", ".status.conditions[?(@.type==\"Ready\")].status"),
        ],
        wide_columns: &[("Message", "string", ".status.conditions[?(@.type==\"Ready\")].message")],
        ..Definition::default()
    };
    definition.build::<BackupScheduleSpec>()
}

impl CustomKind for BackupScheduleSpec {
    type Status = BackupScheduleStatus;

    const GROUP: &'static str = crate::GROUP;
    const VERSION: &'static str = crate::VERSION;
    const KIND: &'static str = "BackupSchedule";
    const RESOURCE: &'static str = "backupschedules";
}

/// The claims, their backup times and their retention.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BackupScheduleSpec {
    /// The PersistentVolumeClaims. The default is all of the namespace. For the times of a claim, a schedule that names
    /// it comes before one that does not, and then the first by name.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(max = 1000), inner(length(min = 1, max = 253)), extend("x-kubernetes-list-type" = "set"))]
    pub claim_names: Vec<String>,
    /// The backup times, as in a CronJob, at least 15 minutes apart unless the cluster's interval is shorter. The default
    /// is those of another schedule, or else the cluster's.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(min = 1, max = 256))]
    pub schedule: Option<String>,
    /// The IANA time zone of `schedule` and `retention`. The default is UTC.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(min = 1, max = 64))]
    pub time_zone: Option<String>,
    /// Backups to keep in addition to those that the cluster's settings or another schedule keep.
    #[serde(default, skip_serializing_if = "is_default")]
    pub retention: PeriodRetention,
}

impl BackupScheduleSpec {
    pub fn covers(&self, claim: &str) -> bool {
        self.claim_names.is_empty() || self.claim_names.iter().any(|name| name == claim)
    }
}

/// The first backup of a period stays, for this many of the latest periods that have a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct PeriodRetention {
    /// The number of hours.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(range(max = 168))]
    pub hourly: u32,
    /// The number of days.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(range(max = 366))]
    pub daily: u32,
    /// The number of weeks, which begin on Monday.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(range(max = 106))]
    pub weekly: u32,
    /// The number of months.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(range(max = 120))]
    pub monthly: u32,
}

/// Whether the schedule is in effect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupScheduleStatus {
    /// The generation that this status describes.
    #[serde(skip_serializing_if = "is_default")]
    pub observed_generation: Option<i64>,
    /// The number of its claims that are backed up.
    pub claims: u32,
    /// `Ready` is false if the schedule is invalid, or the cluster takes no volume backups.
    #[serde(skip_serializing_if = "is_default")]
    pub conditions: Conditions,
}
