//! What the kubelet, kube-controller-manager, the diagnosis and the `keelson` command tell each other about volumes of
//! the built-in provisioner. Requests and results are JSON annotations of the PersistentVolume.

pub mod backup;
pub mod moves;
pub mod nfs;
pub mod restore;
pub mod state;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The built-in provisioner's name in a StorageClass.
pub const PROVISIONER: &str = "keelson.dev/node-folder";
/// The annotation in which a PersistentVolume names its provisioner.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// The label with a volume's node, by which the kubelet finds it.
pub const NODE_LABEL: &str = "keelson.dev/node";
/// The Node annotation with the directory of its volumes.
pub const VOLUMES_DIRECTORY: &str = "keelson.dev/volumes";
/// A volume has this annotation from the start of a move to its end.
pub const MOVE: &str = "keelson.dev/move";

/// A value that is stored as JSON in an annotation.
pub trait JsonAnnotation: Serialize + DeserializeOwned {
    const KEY: &'static str;

    /// `None` if the annotation is missing or malformed. A node may have written it, so its text is untrusted.
    fn parse(text: Option<&str>) -> Option<Self> {
        serde_json::from_str(text?).ok()
    }

    fn from_annotations(annotations: &std::collections::BTreeMap<String, String>) -> Option<Self> {
        Self::parse(annotations.get(Self::KEY).map(String::as_str))
    }

    /// Reads the annotation of an object in JSON form.
    fn from_object(object: &serde_json::Value) -> Option<Self> {
        Self::parse(object["metadata"]["annotations"][Self::KEY].as_str())
    }

    fn to_text(&self) -> String {
        // These types have only string keys, so serialization cannot fail.
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// How far a long copy has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    pub done_bytes: u64,
    /// 0 if unknown.
    pub total_bytes: u64,
}
