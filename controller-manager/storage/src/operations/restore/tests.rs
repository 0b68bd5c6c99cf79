use api::core::v1::Pod;
use keelson_api::names::{LOCAL_PROVISIONER, RESTORE_ORIGIN_ANNOTATION, VOLUME_NODE_LABEL};
use local_volumes::restore::ExistingData;
use serde_json::{Value, json};

use super::super::testing::{TIME, annotated, merged, node, object, volume};
use super::*;

const SOON: &str = "2026-01-01T00:05:00Z";

/// A cluster that applies what the plan says.
struct Model {
    object: VolumeRestore,
    related: Vec<Arc<VolumeRestore>>,
    set_aside: Option<TypedObject<SetAsideVolumeSpec>>,
    claims: Vec<PersistentVolumeClaim>,
    volumes: Vec<PersistentVolume>,
    pods: Vec<Arc<CachedPod>>,
    /// With whether it was forced.
    deleted_pods: Vec<(String, bool)>,
}

fn backup() -> Value {
    json!({
        "repository": "shop/data/1", "id": "abcdef01", "time": TIME, "sizeBytes": 1, "capacityBytes": 2048,
        "volumeMode": "Filesystem", "storageClassName": "standard", "accessModes": ["ReadWriteOnce"],
    })
}

fn in_place() -> Value {
    json!({"overwrite": {"notAfter": SOON, "deleteData": true}})
}

fn pod(name: &str, node: &str) -> Arc<CachedPod> {
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    let pod = json!({"metadata": {"name": name}, "spec": {"nodeName": node, "volumes": volumes}});
    Arc::new(Pod::from_value(pod).unwrap().into())
}

fn named<K: api::Object>(objects: &[K], name: &str) -> Option<Arc<K>> {
    objects.iter().find(|it| it.name() == name).cloned().map(Arc::new)
}

impl Model {
    /// The arguments are patches.
    fn new(spec: &Value, volume_patch: &Value) -> Self {
        let claim =
            json!({"metadata": {"namespace": "shop", "name": "data", "uid": "1"}, "spec": {"volumeName": "pvc-1"}});
        let mut spec = spec.clone();
        if spec["source"].is_null() {
            spec["source"] = json!({"backup": backup()});
        }
        Self {
            object: object(&json!({"spec": spec})),
            related: Vec::new(),
            set_aside: None,
            claims: vec![PersistentVolumeClaim::from_value(claim).unwrap()],
            volumes: vec![volume(volume_patch)],
            pods: vec![pod("old", node_of(&volume(volume_patch)).unwrap())],
            deleted_pods: Vec::new(),
        }
    }

    /// One reconcile. After a crash, the status is not written.
    fn step(&mut self, crashes: bool) -> State {
        let nodes = [
            node("n1", &json!({})),
            node("n2", &json!({})),
            node("old", &annotated(&json!({"restores-volumes": "true"}))),
            node("down", &json!({"status": null})),
        ];
        let class = json!({"metadata": {"name": "standard"}, "provisioner": LOCAL_PROVISIONER});
        let classes = [StorageClass::from_value(class).unwrap()];
        let named_backup = match self.object.spec.source.volume_backup_name.as_deref() {
            Some("own") => Ok(backup()),
            Some("imported") => Ok(merged(backup(), &json!({"locationName": "production"}))),
            Some("deleted") => Ok(merged(
                backup(),
                &json!({"repository": "shop/gone/9", "nodeName": "n2"}),
            )),
            _ => Err("does not exist".to_owned()),
        };
        let plan = plan(&ObservedRestore {
            object: &self.object,
            related: &self.related,
            set_aside: self.set_aside.clone(),
            named_backup: Some(named_backup.map(|backup| serde_json::from_value(backup).unwrap())),
            claim: &|name| named(&self.claims, name),
            volume: &|name| named(&self.volumes, name),
            node: &|name| named(&nodes, name),
            class: &|name| named(&classes, name),
            cluster: &|| ClusterObjects {
                nodes: nodes.iter().cloned().map(Arc::new).collect(),
                ..ClusterObjects::default()
            },
            pods: &self.pods,
            now: TIME.parse().unwrap(),
        });
        for change in plan.changes {
            match change {
                Change::UpdateVolume(volume) => *self.volumes.last_mut().unwrap() = *volume,
                Change::CreateVolume(volume) => self.volumes.push(*volume),
                Change::CreateClaim(claim) => self.claims.push(*claim),
                Change::DeletePod { pod, is_forced } => {
                    self.pods.retain(|other| other.name() != pod.name());
                    self.deleted_pods.push((pod.name().to_owned(), is_forced));
                }
            }
        }
        if !crashes {
            self.object.status = plan.status;
        }
        plan.state
    }

    /// Every step is tried once with a crash.
    fn settle(&mut self) -> State {
        for _ in 0..4 {
            self.step(true);
            self.step(false);
        }
        self.step(false)
    }

    fn request(&self) -> Option<RestoreRequest> {
        RestoreRequest::pending(self.volumes.last()?.annotations())
    }

    /// As the kubelet and then the backup controller do.
    fn complete(&mut self) {
        let report = RestoreStatus {
            id: self.request().unwrap().id,
            is_complete: true,
            ..RestoreStatus::default()
        };
        let annotations = self.volumes.last_mut().unwrap().metadata.annotations.as_mut().unwrap();
        annotations.insert(RestoreStatus::KEY.into(), report.to_text());
        annotations.remove(RestoreRequest::KEY);
    }
}

#[test]
fn pods_are_deleted_once_and_a_repeated_manifest_changes_nothing() {
    let mut model = Model::new(&in_place(), &json!({}));
    assert_eq!(model.settle().reason(), "Downloading");
    let limit = ExistingData::DeleteIfUnchangedSince(SOON.parse().unwrap());
    assert_eq!(model.request().unwrap().existing_data, limit);
    model.pods = vec![pod("waiting", "n1"), pod("unscheduled", ""), pod("misplaced", "n2")];
    model.settle();
    model.complete();
    assert_eq!(model.settle().reason(), "Succeeded");

    model.object.metadata.uid = Some("another".into());
    model.object.status = VolumeRestoreStatus::default();
    assert_eq!(model.settle().reason(), "Succeeded");
    assert_eq!(model.request(), None);
    assert_eq!(model.deleted_pods, [("old".into(), false), ("misplaced".into(), false)]);
}

#[test]
fn restore_without_a_current_confirmation_changes_nothing() {
    let overwrite = |patch: Value| json!({"overwrite": patch});
    let named = |name: &str| json!({"source": {"volumeBackupName": name}});
    let on_lost_node = json!({"metadata": {"labels": {VOLUME_NODE_LABEL: "down"}}});
    let of_other_claim = json!({"spec": {"claimRef": {"uid": "2"}}});
    for (spec, volume_patch, expected) in [
        (overwrite(Value::Null), json!({}), "already exists"),
        (overwrite(json!({"deleteData": false})), json!({}), "deleteData"),
        (
            overwrite(json!({"notAfter": "2025-12-31T23:59:59Z"})),
            json!({}),
            "has passed",
        ),
        (
            overwrite(json!({"notAfter": "2026-01-02T00:00:01Z"})),
            json!({}),
            "24 hours",
        ),
        (overwrite(json!({"claimUID": "2"})), json!({}), "was replaced"),
        (
            json!({"claimName": "gone", "overwrite": {"claimUID": "2"}}),
            json!({}),
            "was deleted",
        ),
        (json!({"cancel": true}), json!({}), "cancelled"),
        (named("missing"), json!({}), "does not exist"),
        (json!({}), on_lost_node, "not Ready"),
        (json!({}), of_other_claim, "not bound"),
        (json!({}), annotated(&json!({"move": "{}"})), "being moved"),
    ] {
        let mut model = Model::new(&merged(in_place(), &spec), &volume_patch);
        let state = model.settle();
        assert!(state.is_final() && format!("{state:?}").contains(expected), "{state:?}");
        assert_eq!(model.volumes, [volume(&volume_patch)], "{expected}");
        assert_eq!((model.claims.len(), model.pods.len()), (1, 1), "{expected}");
    }
}

#[test]
fn earlier_object_gives_way_to_a_later_one() {
    let mut model = Model::new(&in_place(), &json!({}));
    let later = json!({"metadata": {"creationTimestamp": SOON}, "spec": {"source": {}}});
    model.related = vec![Arc::new(object(&later))];
    assert_eq!(model.settle().reason(), "Refused");
}

#[test]
fn lost_data_is_restored_without_the_permission_to_delete() {
    let lost = annotated(&json!({"backup-status": {"hasNoData": true}}));
    let mut model = Model::new(&json!({"overwrite": {"notAfter": SOON}}), &lost);
    model.settle();
    assert_eq!(model.request().unwrap().existing_data, ExistingData::Unexpected);
    assert_eq!(model.deleted_pods, []);
}

#[test]
fn cancelled_restore_returns_the_volume_to_its_first_node() {
    let on_lost_node = json!({"metadata": {"labels": {VOLUME_NODE_LABEL: "down"}}});
    let mut model = Model::new(
        &json!({"nodeName": "n2", "overwrite": {"notAfter": SOON}}),
        &on_lost_node,
    );
    model.settle();
    assert_eq!(model.request().unwrap().existing_data, ExistingData::SetAside);
    assert_eq!(node_of(&model.volumes[0]), Some("n2"));
    assert_eq!(model.deleted_pods, [("old".into(), true)]);

    let mut second = Model::new(&json!({"nodeName": "n1", "overwrite": {"notAfter": TIME}}), &json!({}));
    second.volumes = model.volumes.clone();
    second.settle();
    model.volumes = second.volumes.clone();
    assert_eq!(model.settle().reason(), "Aborted");
    assert!(second.volumes[0].annotations()[RESTORE_ORIGIN_ANNOTATION].contains("down"));

    second.object.spec.cancel = true;
    assert_eq!(second.settle().reason(), "Canceled");
    assert_eq!(second.volumes, [volume(&on_lost_node)]);
    assert_eq!(second.pods.len(), 0);
}

#[test]
fn new_claim_is_created_once_near_the_original() {
    let spec = json!({"claimName": "copy", "source": {"volumeBackupName": "own"}});
    let mut model = Model::new(&spec, &json!({}));
    assert_eq!(model.settle().reason(), "Downloading");
    assert_eq!((model.claims.len(), model.volumes.len(), model.pods.len()), (2, 2, 1));
    let claimed = model.claims[1].spec.clone().unwrap().volume_name.unwrap();
    assert_eq!(model.volumes[1].name(), claimed);
    assert_eq!(node_of(&model.volumes[1]), Some("n1"));
    assert_eq!(model.request().unwrap().existing_data, ExistingData::Unexpected);
}

#[test]
fn corrected_manifest_is_a_new_request() {
    let request_id = |patch: Value| {
        let mut model = Model::new(&merged(in_place(), &patch), &json!({}));
        model.settle();
        model.request().unwrap().id
    };
    let on_n2 = request_id(json!({"nodeName": "n2"}));
    assert_eq!(request_id(json!({"nodeName": "n2"})), on_n2);
    assert_ne!(request_id(json!({"nodeName": "n1"})), on_n2);
    assert_ne!(
        request_id(json!({"nodeName": "n2", "overwrite": {"deleteData": false}})),
        on_n2
    );
}

#[test]
fn status_cannot_replace_the_authorized_backup() {
    let mut model = Model::new(&in_place(), &json!({}));
    let foreign = merged(backup(), &json!({"repository": "other/data/1"}));
    model.object.status.backup = serde_json::from_value(foreign).unwrap();
    model.settle();
    assert_eq!(model.request().unwrap().repository, "shop/data/1");
}

fn in_group(spec: Value) -> Value {
    merged(spec, &json!({"group": {"name": "g", "size": 2}}))
}

/// The other member, whose name comes first.
fn companion(status: &Value) -> Vec<Arc<VolumeRestore>> {
    let spec = in_group(json!({"claimName": "log", "source": {}}));
    vec![Arc::new(object(
        &json!({"metadata": {"name": "0"}, "spec": spec, "status": status}),
    ))]
}

#[test]
fn pods_are_deleted_only_when_the_whole_group_has_its_requests() {
    let member = |phase: &str, step: &str| companion(&json!({"phase": phase, "step": step, "nodeName": "n1"}));
    let checked = || member("Running", "Preparing");
    // The companion's states in turn, and then whether the request exists and the pod is deleted.
    for (states, reason, expected) in [
        (vec![Vec::new()], "WaitingForGroup", (false, false)),
        (
            vec![companion(&json!({"phase": "Pending"}))],
            "WaitingForGroup",
            (false, false),
        ),
        (
            vec![companion(&json!({"phase": "Failed"}))],
            "GroupFailed",
            (false, false),
        ),
        (vec![checked()], "WaitingForGroup", (true, false)),
        (
            vec![checked(), member("Failed", "Preparing")],
            "GroupFailed",
            (false, false),
        ),
        (
            vec![checked(), member("Running", "Downloading")],
            "Downloading",
            (true, true),
        ),
        (vec![member("Succeeded", "Downloading")], "Downloading", (true, true)),
    ] {
        let mut model = Model::new(&in_group(in_place()), &json!({}));
        let mut last = "";
        for related in states {
            model.related = related;
            last = model.settle().reason();
        }
        assert_eq!(last, reason);
        assert_eq!((model.request().is_some(), model.pods.is_empty()), expected, "{reason}");
        let may_start = model.request().is_some_and(|request| !request.is_held);
        assert_eq!(may_start, reason == "Downloading");
    }
}

#[test]
fn deleted_claim_returns_to_its_node_unless_its_group_is_on_another() {
    let spec = json!({"claimName": "gone", "source": {"volumeBackupName": "deleted"}});
    for (spec, expected) in [(spec.clone(), "n2"), (in_group(spec), "n1")] {
        let mut model = Model::new(&spec, &json!({}));
        model.related = companion(&json!({"phase": "Running", "step": "Preparing", "nodeName": "n1"}));
        model.settle();
        assert_eq!(node_of(&model.volumes[1]), Some(expected));
    }
}

#[test]
fn older_kubelet_replaces_data_only_with_the_permission_to_delete() {
    for (node, field, expected) in [
        ("n1", "keepData", "Downloading"),
        ("old", "keepData", "Refused"),
        ("old", "deleteData", "Downloading"),
    ] {
        let on_node = json!({"metadata": {"labels": {VOLUME_NODE_LABEL: node}}});
        let mut model = Model::new(&json!({"overwrite": {"notAfter": SOON, field: true}}), &on_node);
        assert_eq!(model.settle().reason(), expected, "{node} {field}");
    }
}

#[test]
fn older_kubelet_gets_no_backup_of_another_location() {
    for (node, expected) in [("n1", "Downloading"), ("old", "Refused")] {
        for claim in ["data", "new"] {
            let source = json!({"volumeBackupName": "imported"});
            let spec = json!({"claimName": claim, "nodeName": node, "source": source});
            let mut model = Model::new(&merged(in_place(), &spec), &json!({}));
            assert_eq!(model.settle().reason(), expected, "{node} {claim}");
        }
    }
}

#[test]
fn claim_switches_only_to_its_own_data_on_the_named_node() {
    let on = |node: &str| json!({"status": {"nodeName": node}});
    for (spec, patch, expected) in [
        (json!({}), json!({}), "switching back on n1"),
        (json!({"nodeName": "n2"}), on("n2"), "switching back on n2"),
        (json!({}), on("n2"), "the data is on n2"),
        (json!({"nodeName": "old"}), on("old"), "upgrade it"),
        (json!({}), json!({"status": {"volumeName": "pvc-2"}}), "not data of"),
        (json!({}), json!({"status": null}), "not data of"),
        (json!({}), json!({"spec": {"deleteData": true}}), "being deleted"),
        (json!({"claimName": "new"}), json!({}), "its own claim"),
    ] {
        let data = json!({
            "id": "a", "path": "/v/pvc-1.replaced-a", "sizeBytes": 1, "lastChangeTime": TIME, "setAsideTime": TIME,
        });
        let listed = json!({"spec": {}, "status": {"volumeName": "pvc-1", "nodeName": "n1", "data": data}});
        let switch = json!({"source": {"setAsideVolumeName": "a"}, "overwrite": {"notAfter": SOON, "keepData": true}});
        let mut model = Model::new(&merged(switch, &spec), &json!({}));
        let listed = merged(listed, &patch).to_string();
        model.set_aside = Some(TypedObject::<SetAsideVolumeSpec>::read(listed.as_bytes()).unwrap());
        let state = model.settle();
        assert!(format!("{state:?}").contains(expected), "{state:?}");
        let name = model.request().and_then(|request| request.set_aside);
        assert_eq!(name.as_deref(), (!state.is_final()).then_some("pvc-1.replaced-a"));
        assert_eq!(model.pods.is_empty(), !state.is_final());
    }
}
