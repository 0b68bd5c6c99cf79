//! Moving volumes to another node.
//!
//! For a VolumeMove, kube-controller-manager writes a [`MoveRequest`] on one volume and advances it. A kubelet sees
//! only the volumes of its node, so the node that does not own the volume gets a [`crate::task::Task`].

use std::collections::BTreeMap;

use keelson_api::names::{MOVE_ANNOTATION, MOVE_STATUS_ANNOTATION};
use serde::{Deserialize, Serialize};

use crate::{JsonAnnotation, Progress};

/// The value of `MOVES_VOLUMES_ANNOTATION` if the kubelet reads VolumeTasks.
pub const SUPPORTS_TASKS: &str = "tasks";
const MAX_ID_LENGTH: usize = 32;
const MAX_MESSAGE_LENGTH: usize = 512;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MoveRequest {
    pub id: String,
    /// Node names.
    pub source: String,
    pub target: String,
    /// The PersistentVolumes that move together. The request on the first one decides for all.
    pub volumes: Vec<String>,
    pub phase: MovePhase,
    /// Asks for the move to be cancelled, and says why.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cancel: Option<String>,
    /// Set by the switch, so that it can be undone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<VolumeLocation>,
}

impl JsonAnnotation for MoveRequest {
    const KEY: &'static str = MOVE_ANNOTATION;
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MovePhase {
    /// The pods run on the source.
    #[default]
    Copying,
    /// The pods are evicted, and the rest is copied.
    Stopping,
    /// The volume names the target. Pods can start once the status is [`MoveState::Installed`].
    Switched,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeLocation {
    pub path: String,
    pub node_affinity: serde_json::Value,
}

/// Written by the target's kubelet. Before the switch it reports in its task, and kube-controller-manager repeats that
/// on the volume. The last status stays on the volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MoveStatus {
    /// The ID of the request.
    pub id: String,
    pub state: MoveState,
    /// The nonce of the order for which the copy was verified.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nonce: Option<String>,
    /// Of the current pass over the volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<Progress>,
    /// Why the move is waiting or was cancelled, with the remedy.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "crate::serialize_error")]
    pub error: Option<String>,
    /// Where the target keeps the data that it found at the volume's path. It can be newer than the volume's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub set_aside: Option<String>,
}

impl JsonAnnotation for MoveStatus {
    const KEY: &'static str = MOVE_STATUS_ANNOTATION;
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveState {
    #[default]
    Copying,
    /// Little is left to copy, so the pods can be stopped.
    CaughtUp,
    /// No pod can use the source, and the copy is identical and durable.
    Verified,
    /// The copy is at the volume's path. From here on, the move cannot be undone.
    Installed,
    Cancelled,
}

impl MoveRequest {
    /// The volume's status, if it is about this move.
    pub fn status(&self, annotations: &BTreeMap<String, String>) -> Option<MoveStatus> {
        MoveStatus::from_annotations(annotations).filter(|status| status.id == self.id)
    }

    /// Whether the volume with these annotations is ready on the target.
    pub fn is_installed(&self, annotations: &BTreeMap<String, String>) -> bool {
        let status = self.status(annotations);
        self.phase == MovePhase::Switched && status.is_some_and(|status| status.state == MoveState::Installed)
    }
}

/// Whether a move keeps new pods from using the volume with these annotations, on any node.
pub fn holds_pods(annotations: &BTreeMap<String, String>) -> bool {
    MoveRequest::from_annotations(annotations)
        .is_some_and(|request| request.phase != MovePhase::Copying && !request.is_installed(annotations))
}

/// IDs become part of file and object names.
pub fn is_valid_id(id: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    (1..=MAX_ID_LENGTH).contains(&id.len()) && id.bytes().all(is_allowed)
}

/// Makes a node's or a tenant's text safe for an annotation and a terminal.
pub fn printable(text: &str) -> String {
    let characters = text.chars().filter(|character| !character.is_control());
    characters.take(MAX_MESSAGE_LENGTH).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_are_held_from_the_eviction_until_the_copy_is_installed() {
        for (phase, status_id, state, expected) in [
            (MovePhase::Copying, "a", MoveState::CaughtUp, false),
            (MovePhase::Stopping, "a", MoveState::CaughtUp, true),
            (MovePhase::Stopping, "a", MoveState::Installed, true),
            (MovePhase::Switched, "a", MoveState::Verified, true),
            (MovePhase::Switched, "earlier", MoveState::Installed, true),
            (MovePhase::Switched, "a", MoveState::Installed, false),
        ] {
            let request = MoveRequest {
                id: "a".into(),
                phase,
                ..MoveRequest::default()
            };
            let status = MoveStatus {
                id: status_id.into(),
                state,
                ..MoveStatus::default()
            };
            let annotations = BTreeMap::from([
                (MoveRequest::KEY.to_owned(), request.to_text()),
                (MoveStatus::KEY.to_owned(), status.to_text()),
            ]);
            assert_eq!(holds_pods(&annotations), expected, "{phase:?} {status_id} {state:?}");
        }
        assert!(!holds_pods(&BTreeMap::new()));
    }

    #[test]
    fn id_cannot_be_a_path() {
        for (id, expected) in [("0af3", true), ("", false), ("../a", false), (&"a".repeat(33), false)] {
            assert_eq!(is_valid_id(id), expected, "{id}");
        }
    }
}
