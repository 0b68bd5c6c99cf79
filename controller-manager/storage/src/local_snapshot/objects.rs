//! The objects of `snapshot.storage.k8s.io`, as JSON.

use api::At;
use client::{Client, ResourcePath};
use controller::Error;
use keelson_api::names::LOCAL_PROVISIONER;
use serde_json::Value;

pub(super) const GROUP: &str = "snapshot.storage.k8s.io";
pub(super) const API_VERSION: &str = "snapshot.storage.k8s.io/v1";
pub(super) const SNAPSHOTS: &str = "volumesnapshots";
pub(super) const CONTENTS: &str = "volumesnapshotcontents";
pub(super) const CLASSES: &str = "volumesnapshotclasses";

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
pub(super) async fn get(client: &Client, resource: &str, namespace: &str, name: &str) -> Result<Option<Value>, Error> {
    // Tenants choose some of these names, and an empty one would list the collection.
    if matches!(name, "" | "." | "..") || name.contains(['/', '%']) {
        return Ok(None);
    }
    match client.read(&path(resource, namespace, name), &[]).await {
        Err(error) if error.is_not_found() => Ok(None),
        found => found.map_err(Error::client(format!("read {resource} {name}"))),
    }
}

pub(super) fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.at(pointer).and_then(Value::as_str).unwrap_or_default()
}

pub(super) fn name(object: &Value) -> &str {
    text(object, "/metadata/name")
}

pub(super) fn is_deleting(object: &Value) -> bool {
    !text(object, "/metadata/deletionTimestamp").is_empty()
}

pub(super) fn finalizers(object: &Value) -> Vec<&str> {
    let all = object["metadata"]["finalizers"].as_array().into_iter().flatten();
    all.filter_map(Value::as_str).collect()
}

/// The generated name is the one that upstream's snapshot controller looks for.
pub(super) fn content_name(snapshot: &Value) -> String {
    match text(snapshot, "/spec/source/volumeSnapshotContentName") {
        "" => format!("snapcontent-{}", text(snapshot, "/metadata/uid")),
        name => name.to_owned(),
    }
}

pub(super) fn is_local(content: &Value) -> bool {
    content["spec"]["driver"] == LOCAL_PROVISIONER
}

/// A tenant can name any content in a snapshot, so only the content's side proves a binding.
pub(super) fn is_reserved_for(content: &Value, snapshot: &Value) -> bool {
    let same = |field: &str| content["spec"]["volumeSnapshotRef"][field] == snapshot["metadata"][field];
    same("namespace") && same("name") && (same("uid") || text(content, "/spec/volumeSnapshotRef/uid").is_empty())
}

/// The PersistentVolume with a content's data.
pub(super) fn volume_name(content: &Value) -> String {
    match text(content, "/spec/source/snapshotHandle") {
        "" => format!("snapshot-{}", text(content, "/metadata/uid")),
        name => name.to_owned(),
    }
}
