//! What a volume's annotations say as a whole. The diagnosis and the metrics both use it, so that they agree.
//!
//! kube-controller-manager exports the resulting deadlines, so alerts repeat no rule and also fire for a dead node.

use api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition};
use jiff::{SignedDuration, Timestamp};
use keelson_api::names::{MOVE_ANNOTATION, VOLUME_CREATED_CONDITION};

use crate::backup::{BackupPolicy, BackupStatus, Verification};
use crate::moves::{MoveRequest, MoveStatus};
use crate::restore::{RestoreRequest, RestoreStatus};
use crate::{JsonAnnotation, Progress};

const MIN_BACKUP_GRACE: SignedDuration = SignedDuration::from_hours(1);
/// A kubelet reports that a volume has data some seconds after its first use.
const FIRST_REPORT_TIME: SignedDuration = SignedDuration::from_mins(1);
const MAX_VERIFICATION_AGE: SignedDuration = SignedDuration::from_hours(3 * 24);

/// Whether a kubelet has created the claim's volume, which it records before a pod can write to it.
pub fn is_volume_created(claim: &PersistentVolumeClaim) -> bool {
    created_condition(claim).is_some()
}

/// When a kubelet created the claim's volume.
pub fn first_use(claim: &PersistentVolumeClaim) -> Option<Timestamp> {
    Some(created_condition(claim)?.last_transition_time.as_ref()?.0)
}

fn created_condition(claim: &PersistentVolumeClaim) -> Option<&PersistentVolumeClaimCondition> {
    let mut conditions = claim.status.as_ref()?.conditions.as_ref()?.iter();
    conditions.find(|condition| condition.type_ == VOLUME_CREATED_CONDITION)
}

#[derive(Clone, Debug)]
pub struct VolumeState {
    pub policy: Option<BackupPolicy>,
    /// It stays when backups are turned off, and only `has_no_data` is then kept up to date.
    pub status: BackupStatus,
    pub verification: Option<Verification>,
    pub restore: Option<PendingRestore>,
    pub is_moving: bool,
    pub running_move: Option<RunningMove>,
    first_use: Option<Timestamp>,
}

#[derive(Clone, Debug)]
pub struct PendingRestore {
    pub request: RestoreRequest,
    pub error: Option<String>,
    pub progress: Option<Progress>,
}

#[derive(Clone, Debug)]
pub struct RunningMove {
    pub request: MoveRequest,
    pub status: MoveStatus,
}

impl VolumeState {
    /// `first_use` is the [`first_use`] of the volume's claim.
    pub fn read<'a>(annotation: &dyn Fn(&str) -> Option<&'a str>, first_use: Option<Timestamp>) -> Self {
        let restore_status = RestoreStatus::parse(annotation(RestoreStatus::KEY));
        let request = RestoreRequest::parse(annotation(RestoreRequest::KEY));
        let request = request.filter(|request| !request.is_completed_by(restore_status.as_ref()));
        let restore = request.map(|request| {
            // The status may still be that of an earlier request.
            let status = restore_status.filter(|status| status.id == request.id);
            let status = status.unwrap_or_default();
            PendingRestore {
                request,
                error: status.error,
                progress: status.progress,
            }
        });
        let running_move = MoveRequest::parse(annotation(MOVE_ANNOTATION)).map(|request| {
            let status = MoveStatus::parse(annotation(MoveStatus::KEY)).filter(|status| status.id == request.id);
            RunningMove {
                request,
                status: status.unwrap_or_default(),
            }
        });
        Self {
            running_move,
            policy: BackupPolicy::parse(annotation(BackupPolicy::KEY)),
            status: BackupStatus::parse(annotation(BackupStatus::KEY)).unwrap_or_default(),
            verification: Verification::parse(annotation(Verification::KEY)),
            restore,
            is_moving: annotation(MOVE_ANNOTATION).is_some(),
            first_use,
        }
    }

    /// Whether the node has lost the volume's data, with or without a backup, and no restore is under way.
    pub fn is_data_missing(&self, now: Timestamp) -> bool {
        let was_used = self
            .first_use
            .is_some_and(|time| now.duration_since(time) > FIRST_REPORT_TIME);
        self.status.has_no_data && (was_used || self.status.last_good.is_some()) && self.restore.is_none()
    }

    /// The policy, unless no backup can be expected of the volume now.
    fn active_policy(&self) -> Option<&BackupPolicy> {
        let has_data = !self.status.has_no_data && self.restore.is_none();
        self.policy.as_ref().filter(|_| has_data)
    }

    /// Why the last attempt failed.
    pub fn backup_error(&self) -> Option<&str> {
        self.active_policy()?;
        self.status.error.as_deref()
    }

    /// When the volume counts as overdue, unless it gets another good backup.
    pub fn backup_deadline(&self) -> Option<Timestamp> {
        let policy = self.active_policy()?;
        let start = match &self.status.last_good {
            Some(backup) => backup.time,
            None => self.first_chance(policy),
        };
        let seconds = i64::try_from(policy.interval_seconds.saturating_mul(2)).unwrap_or(i64::MAX);
        start
            .checked_add(SignedDuration::from_secs(seconds).max(MIN_BACKUP_GRACE))
            .ok()
    }

    pub fn verification_error(&self) -> Option<&str> {
        self.policy.as_ref()?;
        self.verification.as_ref()?.error.as_deref()
    }

    /// When the volume's backups count as unverified.
    pub fn verification_deadline(&self) -> Option<Timestamp> {
        let policy = self.policy.as_ref()?;
        self.status.last_good.as_ref()?;
        let start = match &self.verification {
            Some(verification) => verification.time,
            None => self.first_chance(policy),
        };
        start.checked_add(MAX_VERIFICATION_AGE).ok()
    }

    /// The earliest time at which a backup could have been taken.
    fn first_chance(&self, policy: &BackupPolicy) -> Timestamp {
        self.first_use.map_or(policy.since, |time| time.max(policy.since))
    }
}

impl Progress {
    /// From 0 to 1; `None` if the total is unknown.
    pub fn ratio(self) -> Option<f64> {
        (self.total_bytes > 0).then(|| (self.done_bytes as f64 / self.total_bytes as f64).min(1.0))
    }
}
