//! The next write for a VolumeSnapshot or a VolumeSnapshotContent.

use std::sync::Arc;

use api::Object;
use api::core::v1::{Node, PersistentVolume, ResourceQuota};
use api::quantity::Quantity;
use jiff::Timestamp;
use keelson_api::names::LOCAL_PROVISIONER;
use placement_rules::volume::{capacity_bytes, class_of_volume};
use serde::Serialize;
use serde_json::{Value, json};

use super::objects::{
    self, API_VERSION, CLASSES, CONTENTS, Class, Content, ContentStatus, Metadata, Snapshot, SnapshotStatus,
};
use crate::persistent_volume::copy;
use kube_controller_manager_shared::indexes::node_of;

/// Finalizer on a VolumeSnapshot of a local volume: Keelson has not cleaned up after it yet.
const SNAPSHOT_FINALIZER: &str = "keelson.dev/snapshot-protection";
/// Upstream's snapshot controller also adds this one, and leaves its removal to the driver.
const CONTENT_FINALIZER: &str = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";
const IS_DEFAULT: &str = "snapshot.storage.kubernetes.io/is-default-class";
/// Created when a snapshot first needs it.
const DEFAULT_CLASS: &str = "keelson-local";
const COUNT_QUOTA: &str = "count/volumesnapshots.snapshot.storage.k8s.io";

#[derive(Debug, PartialEq)]
pub(super) enum SnapshotAction {
    Nothing,
    /// A merge patch of the object itself.
    Patch(Value),
    Status(Value),
    /// Record a warning event and try again later.
    Wait(String),
    /// The resource, the name and the object.
    Create(&'static str, String, Value),
    /// Set the snapshot's UID in its content.
    BindContent,
    DeleteContent,
    WriteVolume(Box<PersistentVolume>),
}

#[derive(Clone, Copy)]
pub(super) struct SnapshotState<'a> {
    pub snapshot: &'a Snapshot,
    pub content: Option<&'a Content>,
    /// The volume that the source PVC is bound to.
    pub source: Option<&'a PersistentVolume>,
    pub classes: &'a [Class],
    /// Whether an unbound PVC has the snapshot as its data source.
    pub is_restoring: bool,
}

pub(super) fn snapshot(state: SnapshotState<'_>, now: Timestamp) -> SnapshotAction {
    let snapshot = state.snapshot;
    let local = state.content.filter(|content| objects::is_local(content));
    let content = local.filter(|content| objects::is_reserved_for(content, snapshot));
    if snapshot.metadata.is_deleting() {
        return match content {
            Some(content) if state.is_restoring && content.status.ready_to_use == Some(true) => {
                SnapshotAction::Wait("Snapshot is being used to restore a PVC".into())
            }
            Some(content) if content.spec.deletion_policy == "Delete" && !content.metadata.is_deleting() => {
                SnapshotAction::DeleteContent
            }
            _ => set_finalizer(&snapshot.metadata, SNAPSHOT_FINALIZER, false).unwrap_or(SnapshotAction::Nothing),
        };
    }
    let planned = match (content, state.content) {
        (Some(content), _) => Ok(follow_content(snapshot, content)),
        (None, None) => create_content(state),
        (None, Some(other)) if local.is_some() => Err(format!(
            "VolumeSnapshotContent [{}] is bound to a different snapshot",
            other.metadata.name
        )),
        (None, Some(_)) => Ok(SnapshotAction::Nothing),
    };
    planned.unwrap_or_else(|message| match snapshot.status.error.is_none() {
        true => SnapshotAction::Status(failure(&message, now)),
        // Replacing an error of upstream's snapshot controller would start a write loop.
        false => SnapshotAction::Wait(message),
    })
}

/// Writes the same status as upstream's snapshot controller would.
fn follow_content(snapshot: &Snapshot, content: &Content) -> SnapshotAction {
    if let Some(patch) = set_finalizer(&snapshot.metadata, SNAPSHOT_FINALIZER, true) {
        return patch;
    }
    if content.spec.volume_snapshot_ref.uid.is_empty() {
        return SnapshotAction::BindContent;
    }
    let current = &snapshot.status;
    let status = &content.status;
    let mut wanted = SnapshotStatus {
        bound_volume_snapshot_content_name: Some(content.metadata.name.clone()),
        ready_to_use: Some(status.ready_to_use == Some(true)),
        ..current.clone()
    };
    // Upstream's controller repeats its error about a deleted class, so replacing that would start a write loop.
    let message = current.error.as_ref().and_then(|error| error.message.as_deref());
    let is_class_missing = message.is_some_and(|message| message.starts_with("Failed to get snapshot class"));
    if !is_class_missing || current.ready_to_use != wanted.ready_to_use {
        wanted.error.clone_from(&status.error);
    }
    let size = status.restore_size.and_then(|size| u64::try_from(size).ok());
    if let Some(size) = size.filter(|_| current.restore_size.is_none()) {
        wanted.restore_size = Some(Quantity::bytes(size).to_meta().0.into());
    }
    if let Some(time) = status
        .creation_time
        .and_then(|it| Timestamp::from_nanosecond(it.into()).ok())
    {
        wanted.creation_time = Some(format!("{time:.0}"));
    }
    set_status(current, &wanted)
}

fn create_content(state: SnapshotState<'_>) -> Result<SnapshotAction, String> {
    let snapshot = state.snapshot;
    let is_protected = has_finalizer(&snapshot.metadata, SNAPSHOT_FINALIZER);
    let bound = snapshot.status.bound_volume_snapshot_content_name.as_deref();
    if bound.is_some_and(|name| !name.is_empty()) {
        // A second attempt would have newer data.
        return if is_protected {
            Err("VolumeSnapshotContent is missing".into())
        } else {
            Ok(SnapshotAction::Nothing)
        };
    }
    let requested = snapshot.spec.volume_snapshot_class_name.as_str();
    let mut local = state.classes.iter().filter(|class| class.driver == LOCAL_PROVISIONER);
    let class = local.find(|class| match requested {
        "" => class
            .metadata
            .annotations
            .get(IS_DEFAULT)
            .is_some_and(|value| value == "true"),
        requested => class.metadata.name == requested,
    });
    let Some(source) = state.source.filter(|volume| node_of(volume).is_some()) else {
        let claim = &snapshot.spec.source.persistent_volume_claim_name;
        return match !claim.is_empty() && (requested == DEFAULT_CLASS || !requested.is_empty() && class.is_some()) {
            true => Err(format!(
                "PersistentVolumeClaim {claim} is not bound to a volume of {LOCAL_PROVISIONER}"
            )),
            false => Ok(SnapshotAction::Nothing),
        };
    };
    let Some(class) = class else {
        return create_class(requested, state.classes);
    };
    if let Some(parameter) = class.parameters.keys().next() {
        return Err(format!(
            "VolumeSnapshotClass {}: unknown parameter {parameter:?}",
            class.metadata.name
        ));
    }
    if requested.is_empty() {
        return Ok(SnapshotAction::Patch(
            json!({"spec": {"volumeSnapshotClassName": class.metadata.name}}),
        ));
    }
    let metadata = &snapshot.metadata;
    let name = objects::content_name(snapshot);
    let content = json!({
        "apiVersion": API_VERSION, "kind": "VolumeSnapshotContent",
        "metadata": {"name": name, "finalizers": [CONTENT_FINALIZER]},
        "spec": {
            "driver": LOCAL_PROVISIONER, "deletionPolicy": class.deletion_policy, "volumeSnapshotClassName": requested,
            "source": {"volumeHandle": source.name()}, "sourceVolumeMode": copy::volume_mode(source),
            "volumeSnapshotRef": {"apiVersion": API_VERSION, "kind": "VolumeSnapshot",
                "namespace": metadata.namespace, "name": metadata.name, "uid": metadata.uid},
        },
    });
    Ok(set_finalizer(&snapshot.metadata, SNAPSHOT_FINALIZER, true)
        .unwrap_or(SnapshotAction::Create(CONTENTS, name, content)))
}

/// An administrator's own classes take the place of the built-in one.
fn create_class(requested: &str, classes: &[Class]) -> Result<SnapshotAction, String> {
    let is_replaced = classes
        .iter()
        .any(|class| class.driver == LOCAL_PROVISIONER || class.metadata.name == DEFAULT_CLASS);
    if is_replaced || !["", DEFAULT_CLASS].contains(&requested) {
        return Err(format!(
            "volumeSnapshotClassName must name a VolumeSnapshotClass with the driver {LOCAL_PROVISIONER}"
        ));
    }
    let class = json!({
        "apiVersion": API_VERSION, "kind": "VolumeSnapshotClass",
        "metadata": {"name": DEFAULT_CLASS, "annotations": {IS_DEFAULT: "true"}},
        "driver": LOCAL_PROVISIONER, "deletionPolicy": "Delete",
    });
    Ok(SnapshotAction::Create(CLASSES, DEFAULT_CLASS.to_owned(), class))
}

#[derive(Clone, Copy)]
pub(super) struct ContentState<'a> {
    pub content: &'a Content,
    pub snapshot: Option<&'a Snapshot>,
    /// Holds the data.
    pub volume: Option<&'a PersistentVolume>,
    pub source: Option<&'a PersistentVolume>,
    pub node: Option<&'a Node>,
    /// Of the snapshot's namespace.
    pub quotas: &'a [Arc<ResourceQuota>],
    /// Of the snapshot's namespace.
    pub copies: &'a [PersistentVolume],
}

pub(super) fn content(state: ContentState<'_>, now: Timestamp) -> SnapshotAction {
    let content = state.content;
    let volume = state
        .volume
        .filter(|it| copy::content_of(it).is_some() && !copy::is_discarded(it));
    if content.metadata.is_deleting() {
        if state
            .snapshot
            .is_some_and(|it| objects::is_reserved_for(content, it) && !it.metadata.is_deleting())
        {
            return SnapshotAction::Nothing;
        }
        if let Some(mut volume) = volume.filter(|_| content.spec.deletion_policy == "Delete").cloned() {
            volume
                .metadata
                .annotations
                .get_or_insert_default()
                .insert(copy::DISCARD.into(), "true".into());
            return SnapshotAction::WriteVolume(volume.into());
        }
        return set_finalizer(&content.metadata, CONTENT_FINALIZER, false).unwrap_or(SnapshotAction::Nothing);
    }
    if let Some(patch) = set_finalizer(&content.metadata, CONTENT_FINALIZER, true) {
        return patch;
    }
    let is_new = content.status.snapshot_handle.is_none() && content.spec.source.snapshot_handle.is_none();
    let planned = match volume {
        Some(volume) => volume_status(volume).map(|status| set_status(&content.status, &status)),
        None if is_new => create_volume(state).map(|volume| SnapshotAction::WriteVolume(volume.into())),
        None => Err(format!(
            "PersistentVolume {} is missing or holds no snapshot",
            objects::volume_name(content)
        )),
    };
    let reported = content.status.error.as_ref().and_then(|error| error.message.as_ref());
    planned.unwrap_or_else(|message| match reported == Some(&message) {
        true => SnapshotAction::Wait(message),
        false => SnapshotAction::Status(failure(&message, now)),
    })
}

fn volume_status(volume: &PersistentVolume) -> Result<ContentStatus, String> {
    if let Some(error) = volume.annotations().get(copy::ERROR) {
        return Err(error.clone());
    }
    let copied = volume.annotations().get(copy::COPIED_AT);
    let copied = copied.and_then(|time| i64::try_from(time.parse::<Timestamp>().ok()?.as_nanosecond()).ok());
    // Backup tools resume the application once there is a handle, so it is set only when the data is captured.
    Ok(ContentStatus {
        snapshot_handle: copied.map(|_| volume.name().to_owned()),
        ready_to_use: Some(copied.is_some()),
        restore_size: Some(capacity_bytes(volume)),
        creation_time: copied,
        error: None,
    })
}

fn create_volume(state: ContentState<'_>) -> Result<PersistentVolume, String> {
    let namespace = state.content.spec.volume_snapshot_ref.namespace.as_str();
    let is_theirs =
        |it: &&PersistentVolume| copy::claim_ref(it).is_some_and(|claim| claim.namespace.as_deref() == Some(namespace));
    let source = state
        .source
        .filter(is_theirs)
        .ok_or("the source was deleted before it was copied")?;
    check_quota(source, state.copies, state.quotas)?;
    copy::snapshot_volume(
        &objects::volume_name(state.content),
        &state.content.metadata.name,
        source,
        state.node,
    )
}

/// Snapshots would otherwise let a namespace with a storage quota fill a disk. Unless a quota limits their number, they
/// may take as much as the PVCs may.
fn check_quota(
    source: &PersistentVolume,
    copies: &[PersistentVolume],
    quotas: &[Arc<ResourceQuota>],
) -> Result<(), String> {
    let limits = quotas
        .iter()
        .filter_map(|quota| quota.spec.as_ref()?.hard.as_ref())
        .flatten();
    if limits.clone().any(|(resource, _)| resource == COUNT_QUOTA) {
        return Ok(());
    }
    for (resource, limit) in limits {
        let class = resource.strip_suffix(".storageclass.storage.k8s.io/requests.storage");
        let counts = |it: &&PersistentVolume| resource == "requests.storage" || class == Some(class_of_volume(it));
        let snapshots = copies
            .iter()
            .filter(|it| copy::content_of(it).is_some())
            .chain([source]);
        let total = snapshots
            .filter(counts)
            .map(capacity_bytes)
            .fold(0, i64::saturating_add);
        if counts(&source) && total > Quantity::parse(&limit.0).map_or(0, |limit| limit.as_i64()) {
            return Err(format!(
                "exceeded quota: the snapshots of this namespace are limited by {resource}={}. Delete one, or set a quota for {COUNT_QUOTA}",
                limit.0
            ));
        }
    }
    Ok(())
}

fn failure(message: &str, now: Timestamp) -> Value {
    json!({"readyToUse": false, "error": {"message": message, "time": format!("{now:.0}")}})
}

fn set_status<T: PartialEq + Serialize>(current: &T, wanted: &T) -> SnapshotAction {
    if current == wanted {
        SnapshotAction::Nothing
    } else {
        SnapshotAction::Status(json!(wanted))
    }
}

fn has_finalizer(metadata: &Metadata, finalizer: &str) -> bool {
    metadata.finalizers.iter().any(|other| other == finalizer)
}

fn set_finalizer(metadata: &Metadata, finalizer: &str, is_wanted: bool) -> Option<SnapshotAction> {
    (has_finalizer(metadata, finalizer) != is_wanted).then(|| {
        let mut all: Vec<&str> = metadata.finalizers.iter().map(String::as_str).collect();
        all.retain(|other| *other != finalizer);
        all.extend(is_wanted.then_some(finalizer));
        SnapshotAction::Patch(json!({"metadata": {"finalizers": all}}))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use copy::tests::{node, source};

    /// A protected snapshot with its class and content, and the annotations of its volume.
    fn world(patch: &str) -> Value {
        let mut world = json!({
            "snapshot": {"metadata": {"namespace": "a", "name": "s", "uid": "2", "finalizers": [SNAPSHOT_FINALIZER]},
                "spec": {"volumeSnapshotClassName": DEFAULT_CLASS, "source": {"persistentVolumeClaimName": "data"}}},
            "class": {"metadata": {"name": DEFAULT_CLASS}, "driver": LOCAL_PROVISIONER, "deletionPolicy": "Delete"},
            "content": {"metadata": {"name": "c", "uid": "3", "finalizers": [CONTENT_FINALIZER]},
                "spec": {"driver": LOCAL_PROVISIONER, "deletionPolicy": "Delete",
                    "volumeSnapshotRef": {"namespace": "a", "name": "s", "uid": "2"}}},
            "volume": {},
        });
        for change in patch.split_whitespace() {
            let (path, value) = change.split_once('=').unwrap();
            let value = serde_json::from_str(value).unwrap_or_else(|_| json!(value));
            api::patch::merge_patch(
                &mut world,
                &path.rsplit(':').fold(value, |value, key| json!({key: value})),
            );
        }
        world
    }

    fn decode<T: serde::de::DeserializeOwned>(object: &Value) -> T {
        serde_json::from_value(object.clone()).unwrap()
    }

    /// The part of an action that the tables compare.
    fn summary(action: &SnapshotAction) -> String {
        match action {
            SnapshotAction::Nothing => "nothing".into(),
            SnapshotAction::BindContent => "bind the content".into(),
            SnapshotAction::DeleteContent => "delete the content".into(),
            SnapshotAction::Create(resource, ..) => format!("create {resource}"),
            SnapshotAction::Patch(patch) => format!("finalizers: {}", patch["metadata"]["finalizers"]),
            SnapshotAction::Wait(message) => format!("wait: {message}"),
            SnapshotAction::Status(status) => match status["error"]["message"].as_str() {
                Some(message) => format!("error: {message}"),
                None => format!("ready: {}, size: {}", status["readyToUse"], status["restoreSize"]),
            },
            SnapshotAction::WriteVolume(volume) => {
                let verb = if copy::is_discarded(volume) { "discard" } else { "write" };
                let local = volume.spec.as_ref().and_then(|spec| spec.local.as_ref());
                format!("{verb} {}", local.unwrap().path)
            }
        }
    }

    #[test]
    fn snapshot_follows_only_its_own_content() {
        let deleted = "snapshot:metadata:deletionTimestamp=t";
        let foreign = "content:spec:volumeSnapshotRef:namespace=b";
        let new = "content=null";
        for (first, second, expected) in [
            (new, "", "create volumesnapshotcontents"),
            (new, "class=null", "create volumesnapshotclasses"),
            (
                new,
                "class:driver=csi",
                "error: volumeSnapshotClassName must name a VolumeSnapshotClass with the driver keelson.dev/node-folder",
            ),
            (
                new,
                "class:parameters:a=b",
                r#"error: VolumeSnapshotClass keelson-local: unknown parameter "a""#,
            ),
            (
                new,
                "snapshot:metadata:finalizers=null",
                &format!(r#"finalizers: ["{SNAPSHOT_FINALIZER}"]"#),
            ),
            (
                new,
                "snapshot:status:boundVolumeSnapshotContentName=c",
                "error: VolumeSnapshotContent is missing",
            ),
            ("", "content:spec:driver=csi", "nothing"),
            ("", "content:spec:volumeSnapshotRef:uid=null", "bind the content"),
            (
                "",
                "content:spec:volumeSnapshotRef:uid=old",
                "error: VolumeSnapshotContent [c] is bound to a different snapshot",
            ),
            ("", "content:status:restoreSize=1048576", r#"ready: false, size: "1Mi""#),
            (
                foreign,
                "",
                "error: VolumeSnapshotContent [c] is bound to a different snapshot",
            ),
            (
                foreign,
                "snapshot:status:error:message=upstream",
                "wait: VolumeSnapshotContent [c] is bound to a different snapshot",
            ),
            (deleted, "", "delete the content"),
            (deleted, foreign, "finalizers: []"),
            (deleted, "content:spec:deletionPolicy=Retain", "finalizers: []"),
            (
                deleted,
                "restoring=true content:status:readyToUse=true",
                "wait: Snapshot is being used to restore a PVC",
            ),
        ] {
            let world = world(&format!("{first} {second}"));
            let content: Option<Content> = world.get("content").map(decode);
            let state = SnapshotState {
                snapshot: &decode(&world["snapshot"]),
                content: content.as_ref(),
                source: Some(&source()),
                classes: &Vec::from_iter(world.get("class").map(decode::<Class>)),
                is_restoring: world["restoring"] == true,
            };
            let action = snapshot(state, Timestamp::UNIX_EPOCH);
            assert_eq!(summary(&action), expected, "{first} {second}");
        }
    }

    #[test]
    fn content_gets_one_volume_within_the_quota() {
        let (new, deleted) = ("volume=null", "content:metadata:deletionTimestamp=t");
        let by_class = |class: &str| format!("quota:{class}.storageclass.storage.k8s.io/requests.storage=1Gi");
        let exceeded = |resource: &str| {
            format!(
                "error: exceeded quota: the snapshots of this namespace are limited by {resource}=1Gi. Delete one, or set a quota for {COUNT_QUOTA}"
            )
        };
        for (first, second, expected) in [
            (new, "", "write /v/snapshot-3"),
            (
                new,
                "content:status:snapshotHandle=snapshot-3",
                "error: PersistentVolume snapshot-3 is missing or holds no snapshot",
            ),
            (
                new,
                "content:spec:volumeSnapshotRef:namespace=b",
                "error: the source was deleted before it was copied",
            ),
            (new, "quota:requests.storage=2Gi", "write /v/snapshot-3"),
            (new, "quota:requests.storage=1Gi", &exceeded("requests.storage")),
            (
                new,
                &format!("quota:requests.storage=1Gi quota:{COUNT_QUOTA}=1k"),
                "write /v/snapshot-3",
            ),
            (
                new,
                &by_class("standard"),
                &exceeded("standard.storageclass.storage.k8s.io/requests.storage"),
            ),
            (new, &by_class("other"), "write /v/snapshot-3"),
            ("", "", "ready: false, size: 1073741824"),
            (
                "",
                "volume:keelson.dev/copied-at=2026-01-01T00:00:00Z",
                "ready: true, size: 1073741824",
            ),
            ("", "volume:keelson.dev/copy-error=full", "error: full"),
            (deleted, "", "nothing"),
            (deleted, "snapshot=null", "discard /v/snapshot-3"),
            (
                deleted,
                "snapshot=null content:spec:deletionPolicy=Retain",
                "finalizers: []",
            ),
        ] {
            let world = world(&format!("{first} {second}"));
            let mut volume = copy::snapshot_volume("snapshot-3", "c", &source(), Some(&node())).unwrap();
            for (key, value) in world["volume"].as_object().into_iter().flatten() {
                volume
                    .metadata
                    .annotations
                    .get_or_insert_default()
                    .insert(key.clone(), value.as_str().unwrap().into());
            }
            let snapshot: Option<Snapshot> = world.get("snapshot").map(decode);
            let state = ContentState {
                content: &decode(&world["content"]),
                snapshot: snapshot.as_ref(),
                volume: world.get("volume").map(|_| &volume),
                source: Some(&source()),
                node: Some(&node()),
                quotas: &[ResourceQuota::from_value(json!({"spec": {"hard": world["quota"]}}))
                    .unwrap()
                    .into()],
                copies: std::slice::from_ref(&volume),
            };
            let action = content(state, Timestamp::UNIX_EPOCH);
            assert_eq!(summary(&action), expected, "{first} {second}");
        }
    }

    #[test]
    fn snapshot_growth_is_bounded() {
        // Add-ons install the real definition. This one has the fields that the controller reads.
        let string = json!({"type": "string"});
        let object = |properties| json!({"type": "object", "properties": properties});
        let source_schema = object(json!({"persistentVolumeClaimName": string, "volumeSnapshotContentName": string}));
        let schema =
            object(json!({"spec": object(json!({"volumeSnapshotClassName": string, "source": source_schema}))}));
        let names = json!({"kind": "VolumeSnapshot", "listKind": "VolumeSnapshotList", "plural": objects::SNAPSHOTS, "singular": "volumesnapshot"});
        let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
        let definition = json!({"metadata": {"name": "volumesnapshots.snapshot.storage.k8s.io"}, "status": {"acceptedNames": names},
            "spec": {"group": objects::GROUP, "scope": "Namespaced", "names": names, "versions": [version]}});

        let world = world("");
        let mut seed = world["snapshot"].clone();
        seed["apiVersion"] = API_VERSION.into();
        seed["kind"] = "VolumeSnapshot".into();
        seed["metadata"]["finalizers"] = json!(["a.example/f"]);
        let volume = source();
        let content: Content = decode(&world["content"]);
        let class: Class = decode(&world["class"]);
        let plan = |object: Snapshot| {
            [None, Some(&content)].map(|content| {
                let state = SnapshotState {
                    snapshot: &object,
                    content,
                    source: Some(&volume),
                    classes: std::slice::from_ref(&class),
                    is_restoring: false,
                };
                snapshot(state, Timestamp::UNIX_EPOCH)
            })
        };
        growth::Growth::new(seed)
            .definition(definition)
            .draws(4)
            .check_with(|object| decode::<Snapshot>(&object), plan);
    }
}
