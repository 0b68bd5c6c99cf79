//! The data, backups and restores of the built-in provisioner's volumes.

use api::Object;
use api::core::v1::PersistentVolume;
use jiff::Timestamp;
use keelson_api::names::VOLUME_NODE_LABEL;
use local_volumes::moves::{MovePhase, MoveState, MoveStatus};
use local_volumes::state::{PendingRestore, RunningMove, VolumeState};
use local_volumes::{JsonAnnotation as _, Progress};

use super::storage::lacks_node;
use crate::findings::Findings;
use crate::object::AnyObject;
use crate::report::shortened;
use crate::snapshot::Snapshot;
use crate::volumes::{claim_name, claim_of, is_internal, is_local, state_of, with_percent};
use crate::{FixAction, ObjectRef, Problem};

/// The problems that keep pods from using a volume.
pub(super) fn data(snapshot: &Snapshot, findings: &mut Findings) {
    for volume in local_volumes(snapshot) {
        if lacks_node(snapshot, volume.object) {
            // For a claim, the rule for all kinds of volumes reports it.
            if volume.subject.kind == "PersistentVolume" {
                findings.add(volume.orphaned());
            }
        } else if let Some(restore) = &volume.state.restore {
            findings.add(volume.restoring(restore));
        } else if volume.state.is_data_missing(snapshot.now) {
            findings.add(volume.data_missing());
        } else if let Some(problem) = volume
            .state
            .running_move
            .as_ref()
            .and_then(|running| volume.moving(running))
        {
            findings.add(problem);
        }
    }
}

/// These run after the rules for pods, because they do not explain why a pod waits.
pub(super) fn backups(snapshot: &Snapshot, findings: &mut Findings) {
    for volume in local_volumes(snapshot) {
        if !lacks_node(snapshot, volume.object)
            && let Some(problem) = volume.backup(snapshot.now)
        {
            findings.add(problem);
        }
        if let Some(problem) = volume.verification(snapshot.now) {
            findings.add(problem);
        }
    }
}

/// What to do about a claim whose node is gone, if its volume has a backup.
pub(super) fn remedy_for_lost_node(snapshot: &Snapshot, volume: &PersistentVolume) -> Option<String> {
    let backup = state_of(snapshot, volume).status.last_good?;
    Some(format!(
        "Join that host again under the same name, or run `keelson volume restore --lost` to restore the backup of {} on another node.",
        minute(backup.time)
    ))
}

/// A move keeps its source if the target is lost first. Empty if the volume was not moved.
pub(super) fn note_on_previous_node(volume: &PersistentVolume) -> &'static str {
    match MoveStatus::from_annotations(volume.annotations()) {
        Some(status) if status.state == MoveState::Installed => {
            " It was moved there. Look in its previous node's volume directory first: an unfinished move keeps a copy."
        }
        _ => "",
    }
}

struct LocalVolume<'a> {
    object: &'a PersistentVolume,
    /// Its claim, or itself if it has none.
    subject: ObjectRef,
    state: VolumeState,
}

fn local_volumes(snapshot: &Snapshot) -> impl Iterator<Item = LocalVolume<'_>> {
    let volumes = snapshot.all::<PersistentVolume>();
    volumes
        .filter(|volume| is_local(volume) && !is_internal(volume))
        .filter_map(|volume| {
            let claim = claim_of(snapshot, volume);
            // It may belong to a namespace whose claims were not read.
            let (namespace, _) = claim_name(volume);
            let knows_claims = snapshot.knows("PersistentVolumeClaim") && !snapshot.budgets.is_exhausted(namespace);
            if claim.is_none() && !(snapshot.is_whole_cluster() && knows_claims) {
                return None;
            }
            Some(LocalVolume {
                object: volume,
                subject: claim.map_or_else(|| ObjectRef::of(volume), ObjectRef::of),
                state: state_of(snapshot, volume),
            })
        })
}

impl LocalVolume<'_> {
    fn node(&self) -> &str {
        self.object.label(VOLUME_NODE_LABEL).unwrap_or_default()
    }

    /// The command `keelson volume ACTION` for this volume.
    fn command(&self, action: &str) -> String {
        let (namespace, name) = claim_name(self.object);
        let claim = format!("{namespace}/{name}");
        format!("`{}`", crate::command("keelson volume", &[action, &claim]))
    }

    fn warning(&self, reason: &'static str, summary: impl AsRef<str>) -> Problem {
        Problem::warning(self.subject.clone(), reason, summary)
            .affecting([ObjectRef::of(self.object)])
            .fix(FixAction::Open)
    }

    /// A node wrote the text, so it is attributed, and cannot add lines.
    fn reported(&self, text: &str) -> String {
        format!("Node {} reported: {}", self.node(), single_line(text))
    }

    fn last_good_backup(&self) -> String {
        match &self.state.status.last_good {
            Some(backup) => format!("The last good backup is from {}.", minute(backup.time)),
            None => "It has no backup yet.".to_owned(),
        }
    }

    fn orphaned(&self) -> Problem {
        let summary = format!("has its data on {}, which is not in the cluster", self.node());
        self.warning("VolumeNodeMissing", summary)
            .detail("It has no claim.")
            .remedy("Join that host again under the same name. If the data is no longer needed, delete the PersistentVolume.")
    }

    fn restoring(&self, restore: &PendingRestore) -> Problem {
        let is_switch = restore.request.set_aside.is_some();
        let source = if is_switch { "set-aside data" } else { "backup" };
        let backup = format!("the {source} of {}", minute(restore.request.taken_at));
        if let Some(error) = &restore.error {
            return self
                .warning("VolumeRestoreFailing", format!("cannot be restored from {backup}"))
                .critical_if(true)
                .detail(self.reported(error))
                .remedy(format!(
                    "Correct what the message names; the node keeps trying. To choose another backup or node, run {}.",
                    self.command("restore")
                ));
        }
        let problem = self.warning("VolumeRestorePending", format!("is being restored from {backup}"));
        match restore.progress {
            Some(progress) => problem
                .detail(running(self.node(), "restoring", progress))
                .remedy("Wait. Its pods start when the data is complete."),
            None => problem
                .detail(format!("Node {} has not started yet.", self.node()))
                .remedy("Check that the node is ready, and that no running pod still uses the volume."),
        }
    }

    /// `None` while the move makes progress and the pods run.
    fn moving(&self, running: &RunningMove) -> Option<Problem> {
        let target = single_line(&running.request.target);
        let stops_pods = running.request.phase != MovePhase::Copying;
        if let Some(error) = &running.status.error {
            let remedy = format!(
                "Correct what the message names; the move continues by itself. To give it up, run {} with `--cancel`.",
                self.command("move")
            );
            let problem = self.warning("VolumeMoveBlocked", format!("cannot finish its move to {target}"));
            return Some(problem.detail(single_line(error)).remedy(remedy));
        }
        let problem = self.warning("VolumeMoving", format!("is being moved to {target}"));
        stops_pods.then(|| problem.remedy("Wait. Its pods start when the last changes are copied."))
    }

    fn data_missing(&self) -> Problem {
        let otherwise = match self.state.status.last_good {
            Some(_) => format!("run {}", self.command("restore")),
            None => "delete the claim and create it again, to go on with an empty volume".to_owned(),
        };
        self.warning("VolumeDataMissing", format!("has lost its data on {}", self.node()))
            .critical_if(true)
            .detail(self.last_good_backup())
            .remedy(format!(
                "If the volume's disk is not mounted, mount it. Otherwise, {otherwise}."
            ))
    }

    fn backup(&self, now: Timestamp) -> Option<Problem> {
        let command = self.command("backup");
        let last_good = self.last_good_backup();
        let error = self.state.backup_error();
        let missed = self.state.backup_deadline().filter(|deadline| *deadline < now);
        let problem = match missed {
            Some(deadline) => self
                .warning("VolumeBackupOverdue", "is overdue for a backup")
                .since_time(Some(deadline)),
            None if error.is_some() => self.warning("VolumeBackupFailed", "could not be backed up"),
            None => return None,
        };
        Some(match (error, self.state.status.progress) {
            (Some(error), _) => problem
                .detail(format!("{last_good} {}", self.reported(error)))
                .remedy(format!("Correct what the message names, then run {command}.")),
            (None, Some(progress)) => problem
                .detail(format!("{last_good} {}", running(self.node(), "backing up", progress)))
                .remedy("Check that the node is ready, and follow the backup with `keelson volume list`."),
            (None, None) => problem.detail(last_good).remedy(format!(
                "Check that node {} is ready and runs this release, then run {command}.",
                self.node()
            )),
        })
    }

    fn verification(&self, now: Timestamp) -> Option<Problem> {
        let command = self.command("verify");
        if let Some(error) = self.state.verification_error() {
            return Some(
                self.warning("VolumeVerificationFailed", "has backups that failed verification")
                    .critical_if(true)
                    .detail(single_line(error))
                    .remedy(format!(
                        "A restore may fail too. Correct what the message names, or move a damaged repository aside and take a new backup. Then run {command}."
                    )),
            );
        }
        let deadline = self.state.verification_deadline().filter(|deadline| *deadline < now)?;
        let detail = match &self.state.verification {
            Some(verification) => format!("They were last verified on {}.", minute(verification.time)),
            None => "They were never verified.".to_owned(),
        };
        Some(
            self.warning(
                "VolumeVerificationOverdue",
                "has backups that were not verified in the last 3 days",
            )
            .since_time(Some(deadline))
            .detail(detail)
            .remedy(format!(
                "Run {command}. keelson-agent does this after the daily backup; see `keelson status` and `journalctl -u keelson-volume-maintenance`."
            )),
        )
    }
}

fn running(node: &str, activity: &str, progress: Progress) -> String {
    format!("Node {node} reported: {}.", with_percent(activity, progress))
}

fn single_line(text: &str) -> String {
    shortened(text).replace(char::is_control, " ")
}

fn minute(time: Timestamp) -> String {
    time.strftime("%F %R UTC").to_string()
}
