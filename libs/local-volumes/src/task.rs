//! A VolumeTask, as the state machines of kube-controller-manager and the kubelet see it.

use api::meta::ObjectMeta;
use jiff::Timestamp;
use keelson_api::ConditionStatus;
use keelson_api::volume_operation::{self, COMPLETE, NODE_ERROR, PROGRESSING};
use keelson_api::volume_task::{ReceiveStep, VolumeTaskSpec, VolumeTaskStatus, VolumeTaskType};

use crate::Progress;
use crate::moves::{MoveState, MoveStatus};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Task {
    /// Without the node's name.
    pub name: String,
    /// Both are empty until it is stored.
    pub uid: String,
    pub resource_version: String,
    pub spec: VolumeTaskSpec,
    pub report: MoveStatus,
    pub is_complete: bool,
    /// Whether it is stored as a helper of [`crate::legacy`].
    pub is_helper: bool,
}

impl Task {
    pub fn new(metadata: &ObjectMeta, spec: &VolumeTaskSpec, status: &VolumeTaskStatus) -> Self {
        let name = metadata.name.as_deref().unwrap_or_default();
        let progressing = status.conditions.get(PROGRESSING);
        let is_complete = status.conditions.is_true(COMPLETE);
        let failure = progressing.filter(|condition| condition.status == ConditionStatus::False && !is_complete);
        let report = MoveStatus {
            id: spec.request_id.clone(),
            state: match status.step {
                None | Some(ReceiveStep::Copying) => MoveState::Copying,
                Some(ReceiveStep::CaughtUp) => MoveState::CaughtUp,
                Some(ReceiveStep::Verified) => MoveState::Verified,
            },
            nonce: status.nonce.clone(),
            progress: status.progress.map(|progress| Progress {
                done_bytes: progress.bytes_done,
                total_bytes: progress.total_bytes,
            }),
            error: failure.map(|condition| condition.message.clone()),
            set_aside: None,
        };
        Self {
            name: name.split('.').next().unwrap_or_default().to_owned(),
            uid: metadata.uid.clone().unwrap_or_default(),
            resource_version: metadata.resource_version.clone().unwrap_or_default(),
            spec: spec.clone(),
            report,
            // A copy is needed until its move ends, whatever the node says.
            is_complete: is_complete
                && spec.r#type != VolumeTaskType::Receive
                && status.observed_generation == metadata.generation,
            is_helper: false,
        }
    }

    /// The name of the VolumeTask.
    pub fn object_name(&self) -> String {
        format!("{}.{}", self.name, self.spec.node_name)
    }

    /// Puts `report` and `is_complete` into the status, except for its generation.
    pub fn write_status(&self, status: &mut VolumeTaskStatus, now: Timestamp) {
        let report = &self.report;
        let step = match report.state {
            MoveState::CaughtUp => ReceiveStep::CaughtUp,
            MoveState::Verified => ReceiveStep::Verified,
            MoveState::Copying | MoveState::Installed | MoveState::Cancelled => ReceiveStep::Copying,
        };
        status.step = (self.spec.r#type == VolumeTaskType::Receive).then_some(step);
        status.nonce.clone_from(&report.nonce);
        // The source names the sizes, and the API has no unsigned integers.
        let within_int64 = |bytes: u64| bytes.min(i64::MAX.unsigned_abs());
        status.progress = report.progress.map(|progress| volume_operation::Progress {
            bytes_done: within_int64(progress.done_bytes),
            total_bytes: within_int64(progress.total_bytes),
        });
        let (is_progressing, reason, message) = match &report.error {
            _ if self.is_complete => (false, "Succeeded", ""),
            Some(error) => (false, NODE_ERROR, error.as_str()),
            None => (true, "Running", ""),
        };
        status.conditions.set(PROGRESSING, is_progressing, reason, message, now);
        status.conditions.set(COMPLETE, self.is_complete, reason, "", now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metadata(generation: i64) -> ObjectMeta {
        ObjectMeta {
            name: Some("move-a-0-in.n2.example".into()),
            generation: Some(generation),
            ..ObjectMeta::default()
        }
    }

    fn task(r#type: VolumeTaskType) -> Task {
        let spec = VolumeTaskSpec {
            node_name: "n2.example".into(),
            r#type,
            ..VolumeTaskSpec::default()
        };
        Task::new(&metadata(1), &spec, &VolumeTaskStatus::default())
    }

    fn stored(task: &Task, generation: i64) -> Task {
        let mut status = VolumeTaskStatus {
            observed_generation: Some(1),
            ..VolumeTaskStatus::default()
        };
        task.write_status(&mut status, Timestamp::UNIX_EPOCH);
        Task::new(&metadata(generation), &task.spec, &status)
    }

    #[test]
    fn report_is_read_as_it_was_written() {
        for (state, nonce, error) in [
            (MoveState::Copying, None, Some("the disk is full")),
            (MoveState::CaughtUp, None, None),
            (MoveState::Verified, Some("n"), None),
        ] {
            let mut task = task(VolumeTaskType::Receive);
            task.report = MoveStatus {
                state,
                nonce: nonce.map(String::from),
                error: error.map(String::from),
                progress: Some(Progress::default()),
                ..MoveStatus::default()
            };
            assert_eq!(stored(&task, 1), task);
            assert_eq!(Some(task.object_name()), metadata(1).name);
        }
    }

    #[test]
    fn only_the_current_removal_can_be_complete() {
        for (r#type, generation, expected) in [
            (VolumeTaskType::Discard, 1, true),
            (VolumeTaskType::Discard, 2, false),
            (VolumeTaskType::Receive, 1, false),
        ] {
            let complete = Task {
                is_complete: true,
                ..task(r#type)
            };
            assert_eq!(stored(&complete, generation).is_complete, expected, "{complete:?}");
        }
    }
}
