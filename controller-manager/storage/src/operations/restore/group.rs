//! Keeps the VolumeRestores of a group in step, so that no pod starts on the old data of one claim and the new data of
//! another.
//!
//! No member writes its request before all have passed their checks, and until all requests are written, none deletes
//! a pod or lets its kubelet start. From then on, a pod waits for the last of its volumes.

use api::Object as _;
use jiff::SignedDuration;
use keelson_api::volume_operation::{Phase, State};
use keelson_api::volume_restore::RestoreStep;
use local_volumes::JsonAnnotation as _;
use local_volumes::restore::{RestoreRequest, RestoreStatus};

use super::{ObservedRestore, VolumeRestore};
use crate::operations::creation_time;

/// For all members to be created and checked.
const ASSEMBLY_TIME: SignedDuration = SignedDuration::from_mins(2);

pub(super) fn waiting() -> State {
    State::Running(
        "WaitingForGroup",
        "waiting for the other VolumeRestores of its group".into(),
        None,
    )
}

impl ObservedRestore<'_> {
    /// The other members.
    pub(super) fn companions(&self) -> impl Iterator<Item = &VolumeRestore> {
        let group = &self.object.spec.group;
        let others = self.related.iter().map(|other| &**other);
        others.filter(move |other| group.is_some() && other.spec.group == *group && other.name() != self.object.name())
    }

    pub(super) fn has_request(&self, member: &VolumeRestore) -> bool {
        let id = &member.status.request_id;
        let is_on_volume = (self.volume)(&member.status.volume_name).is_some_and(|volume| {
            RestoreRequest::from_annotations(volume.annotations()).is_some_and(|it| it.id == *id)
                || RestoreStatus::from_annotations(volume.annotations()).is_some_and(|it| it.id == *id)
        });
        is_on_volume || member.status.step == Some(RestoreStep::Downloading)
    }

    /// Why the group is given up. Once a member has its new data, the others must follow it.
    pub(super) fn group_failure(&self) -> Option<String> {
        if self
            .companions()
            .any(|other| other.status.summary.phase == Some(Phase::Succeeded))
        {
            return None;
        }
        let ended = self.companions().find(|other| other.status.summary.has_ended())?;
        Some(format!(
            "the VolumeRestore {} of its group has failed or was cancelled",
            ended.name()
        ))
    }

    /// What keeps the restore from going on, unless all other members exist and satisfy `is_ready`.
    pub(super) fn group_obstacle(&self, is_ready: impl Fn(&VolumeRestore) -> bool) -> Option<State> {
        let group = self.object.spec.group.as_ref()?;
        if let Some(message) = self.group_failure() {
            return Some(State::Failed("GroupFailed", message));
        }
        let ready = 1 + self.companions().filter(|other| is_ready(other)).count();
        if ready >= group.size as usize || self.companions().any(|other| self.has_request(other)) {
            return None;
        }
        if self.now.duration_since(creation_time(self.object)) < ASSEMBLY_TIME {
            return Some(waiting());
        }
        let message = format!(
            "only {ready} of the {} VolumeRestores of its group can start",
            group.size
        );
        Some(State::Failed("GroupIncomplete", message))
    }
}
