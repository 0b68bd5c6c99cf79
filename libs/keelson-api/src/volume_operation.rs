//! What the kinds that act on a local volume have in common.

use api::CustomKind;
use jiff::{SignedDuration, Timestamp};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Conditions, Time, is_default};

pub use crate::node_operation::{COMPLETE, FAILED, PROGRESSING};
pub use crate::operation_state::State;

/// Reason of a condition: the volume's node has reported an error. It is not repeated in the object, because it can
/// name the bucket and its account.
pub const NODE_ERROR: &str = "NodeError";
/// Reason of `Progressing`: the API server refuses a write, as for a quota.
pub const WRITE_REFUSED: &str = "WriteRefused";

/// The spec of a namespaced kind that is carried out once, for one PersistentVolumeClaim.
pub trait VolumeOperation: CustomKind<Status: PartialEq> {
    fn claim_name(&self) -> &str;
    fn ttl_seconds_after_finished(&self) -> Option<i32>;
    fn summary(status: &Self::Status) -> &Summary;
    fn summary_mut(status: &mut Self::Status) -> &mut Summary;

    /// False if the object only describes something, so that kube-controller-manager leaves it alone.
    fn is_request(&self) -> bool {
        true
    }

    /// Shared by the objects of a namespace that are carried out together.
    fn group_name(&self) -> Option<&str> {
        None
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Summary {
    /// The generation that this status describes.
    #[serde(skip_serializing_if = "is_default")]
    pub observed_generation: Option<i64>,
    /// A summary of the conditions. Absent until kube-controller-manager or keelson-agent has seen the object.
    #[serde(skip_serializing_if = "is_default")]
    pub phase: Option<Phase>,
    /// What is happening, what it is waiting for, or why it has ended.
    #[serde(skip_serializing_if = "is_default")]
    pub message: String,
    /// `Progressing` is true while it runs and nothing blocks it. At the end, either `Complete` or `Failed` is true.
    #[serde(skip_serializing_if = "is_default")]
    pub conditions: Conditions,
    /// How far the current transfer has come.
    #[serde(skip_serializing_if = "is_default")]
    pub progress: Option<Progress>,
    /// When it started.
    #[serde(skip_serializing_if = "is_default")]
    pub start_time: Option<Time>,
    /// When it ended.
    #[serde(skip_serializing_if = "is_default")]
    pub completion_time: Option<Time>,
}

impl Summary {
    pub fn has_ended(&self) -> bool {
        matches!(self.phase, Some(Phase::Succeeded | Phase::Failed | Phase::Canceled))
    }

    /// The cause of the current state, for programs.
    pub fn reason(&self) -> &str {
        let progressing = self.conditions.get(PROGRESSING);
        progressing.map_or("", |condition| &condition.reason)
    }

    /// Whether it has started, and cannot go on for now.
    pub fn is_blocked(&self) -> bool {
        self.phase == Some(Phase::Running) && !self.conditions.is_true(PROGRESSING)
    }

    /// Whether an Event about this state is a warning.
    pub fn is_warning(&self) -> bool {
        self.is_blocked() || self.phase == Some(Phase::Failed)
    }

    /// The time until the object is due for deletion. `None` if it has not ended, or has no TTL.
    pub fn time_to_live(&self, ttl_seconds: Option<i32>, now: Timestamp) -> Option<SignedDuration> {
        let ended = self.completion_time?;
        Some(SignedDuration::from_secs(ttl_seconds?.into()) - now.duration_since(ended.0))
    }

    pub fn is_expired(&self, ttl_seconds: Option<i32>, now: Timestamp) -> bool {
        self.time_to_live(ttl_seconds, now)
            .is_some_and(|remaining| !remaining.is_positive())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Phase {
    /// It cannot start yet. It fails if that lasts for 10 seconds.
    Pending,
    /// It has started.
    Running,
    /// It is complete.
    Succeeded,
    /// It was refused or has failed, and is not tried again.
    Failed,
    /// `spec.cancel` has ended it.
    Canceled,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    /// The bytes that are done.
    pub bytes_done: u64,
    /// All bytes, or 0 while that is unknown.
    pub total_bytes: u64,
}
