//! The objects of `snapshot.storage.k8s.io`, with the fields that the controller reads. All writes are patches, so other
//! fields are kept.

use std::collections::BTreeMap;

use api::ObjectKey;
use client::{Client, ResourcePath};
use controller::Error;
use keelson_api::names::LOCAL_PROVISIONER;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(super) const GROUP: &str = "snapshot.storage.k8s.io";
pub(super) const API_VERSION: &str = "snapshot.storage.k8s.io/v1";
pub(super) const SNAPSHOTS: &str = "volumesnapshots";
pub(super) const CONTENTS: &str = "volumesnapshotcontents";
pub(super) const CLASSES: &str = "volumesnapshotclasses";

pub(super) type Snapshot = Resource<SnapshotSpec, SnapshotStatus>;
pub(super) type Content = Resource<ContentSpec, ContentStatus>;

#[derive(Deserialize)]
pub(super) struct Resource<S, T> {
    #[serde(default)]
    pub kind: String,
    #[serde(default)]
    pub metadata: Metadata,
    #[serde(default)]
    pub spec: S,
    #[serde(default)]
    pub status: T,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub resource_version: String,
    pub deletion_timestamp: Option<String>,
    pub annotations: BTreeMap<String, String>,
    pub finalizers: Vec<String>,
}

impl Metadata {
    pub(super) fn is_deleting(&self) -> bool {
        self.deletion_timestamp.is_some()
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct SnapshotSpec {
    pub source: SnapshotSource,
    pub volume_snapshot_class_name: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct SnapshotSource {
    pub persistent_volume_claim_name: String,
    pub volume_snapshot_content_name: String,
}

/// Serializes to a merge patch, in which `None` removes the field.
#[derive(Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct SnapshotStatus {
    pub bound_volume_snapshot_content_name: Option<String>,
    pub ready_to_use: Option<bool>,
    /// A quantity, as a string or a number.
    pub restore_size: Option<Value>,
    pub creation_time: Option<String>,
    pub error: Option<SnapshotError>,
}

#[derive(Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct SnapshotError {
    pub message: Option<String>,
    pub time: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ContentSpec {
    pub driver: String,
    pub deletion_policy: String,
    pub source: ContentSource,
    pub volume_snapshot_ref: SnapshotRef,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ContentSource {
    pub volume_handle: String,
    pub snapshot_handle: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct SnapshotRef {
    pub namespace: String,
    pub name: String,
    pub uid: String,
}

impl SnapshotRef {
    pub(super) fn key(&self) -> ObjectKey {
        ObjectKey::new(&*self.namespace, &*self.name)
    }
}

/// Serializes to a merge patch, in which `None` removes the field.
#[derive(Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ContentStatus {
    pub snapshot_handle: Option<String>,
    pub ready_to_use: Option<bool>,
    /// In bytes.
    pub restore_size: Option<i64>,
    /// In nanoseconds since the epoch.
    pub creation_time: Option<i64>,
    pub error: Option<SnapshotError>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Class {
    pub metadata: Metadata,
    pub driver: String,
    pub deletion_policy: String,
    pub parameters: BTreeMap<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ClassList {
    pub items: Vec<Class>,
}

pub(super) fn path<'a>(resource: &'a str, namespace: &'a str, name: &'a str) -> ResourcePath<'a> {
    ResourcePath {
        group: GROUP,
        version: "v1",
        namespace,
        resource,
        name,
        subresource: "",
    }
}

/// Reads from the API server, so that no decision to delete or hand out data rests on a stale cache.
pub(super) async fn get<T: DeserializeOwned>(
    client: &Client,
    resource: &str,
    namespace: &str,
    name: &str,
) -> Result<Option<T>, Error> {
    // Tenants choose some of these names, and an empty one would list the collection.
    if matches!(name, "" | "." | "..") || name.contains(['/', '%']) {
        return Ok(None);
    }
    match client.read(&path(resource, namespace, name), &[]).await {
        Err(error) if error.is_not_found() => Ok(None),
        found => found.map_err(Error::client(format!("read {resource} {name}"))),
    }
}

/// The generated name is the one that upstream's snapshot controller looks for.
pub(super) fn content_name(snapshot: &Snapshot) -> String {
    match snapshot.spec.source.volume_snapshot_content_name.as_str() {
        "" => format!("snapcontent-{}", snapshot.metadata.uid),
        name => name.to_owned(),
    }
}

pub(super) fn is_local(content: &Content) -> bool {
    content.spec.driver == LOCAL_PROVISIONER
}

/// A tenant can name any content in a snapshot, so only the content's side proves a binding.
pub(super) fn is_reserved_for(content: &Content, snapshot: &Snapshot) -> bool {
    let reference = &content.spec.volume_snapshot_ref;
    let metadata = &snapshot.metadata;
    reference.namespace == metadata.namespace
        && reference.name == metadata.name
        && (reference.uid == metadata.uid || reference.uid.is_empty())
}

/// The PersistentVolume with a content's data.
pub(super) fn volume_name(content: &Content) -> String {
    match content.spec.source.snapshot_handle.as_deref() {
        None | Some("") => format!("snapshot-{}", content.metadata.uid),
        Some(name) => name.to_owned(),
    }
}
