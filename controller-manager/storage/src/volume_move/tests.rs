use std::sync::Arc;

use api::Object as _;
use api::core::v1::{Node, PersistentVolume, Pod};
use keelson_api::names::{
    LOCAL_PROVISIONER, MOVE_ANNOTATION, MOVES_VOLUMES_ANNOTATION, VOLUME_NODE_LABEL, VOLUMES_DIRECTORY_ANNOTATION,
};
use keelson_api::volume_task::{VolumeTaskSpec, VolumeTaskType};
use local_volumes::moves::{MovePhase, MoveRequest, MoveState, MoveStatus, SUPPORTS_TASKS, holds_pods};
use local_volumes::task::Task;
use local_volumes::{JsonAnnotation as _, PROVISIONED_BY};
use serde_json::{Value, json};

use super::objects::annotate;
use super::plan::{MoveChange, ObservedMove, plan};
use crate::persistent_volume::local_provisioner::node_affinity;
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::testing::cached;

const VOLUMES: [&str; 2] = ["pvc-a", "pvc-b"];
const INCOMING: [&str; 2] = ["move-m1-0-in", "move-m1-1-in"];

/// A pod with two volumes that move from `n1` to `n2`.
struct Model {
    volumes: Vec<Arc<PersistentVolume>>,
    tasks: Vec<Task>,
    nodes: Vec<Arc<Node>>,
    pods: Vec<Arc<CachedPod>>,
    nonce: &'static str,
}

fn node(name: &str, ready: &str) -> Arc<Node> {
    let node = json!({
        "metadata": {"name": name, "annotations": {"keelson.dev/volumes": format!("/{name}"), MOVES_VOLUMES_ANNOTATION: SUPPORTS_TASKS}},
        "status": {
            "addresses": [{"type": "InternalIP", "address": "2001:db8::1"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
            "conditions": [{"type": "Ready", "status": ready}],
        },
    });
    Arc::new(Node::from_value(node).unwrap())
}

fn volume(name: &str) -> Arc<PersistentVolume> {
    let volume = json!({
        "metadata": {"name": name, "labels": {VOLUME_NODE_LABEL: "n1"}, "annotations": {PROVISIONED_BY: LOCAL_PROVISIONER}},
        "spec": {
            "capacity": {"storage": "1Gi"},
            "local": {"path": format!("/n1/{name}")},
            "nodeAffinity": node_affinity(&node("n1", "True")),
            "claimRef": {"namespace": "shop", "name": name},
        },
        "status": {"phase": "Bound"},
    });
    Arc::new(PersistentVolume::from_value(volume).unwrap())
}

fn pod(namespace: &str, claim: &str) -> Arc<CachedPod> {
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]);
    let pod = json!({"metadata": {"namespace": namespace, "name": claim}, "spec": {"volumes": volumes}});
    cached(&Pod::from_value(pod).unwrap())
}

impl Model {
    fn copying() -> Self {
        let mut model = Self {
            volumes: VOLUMES.map(volume).into(),
            tasks: Vec::new(),
            nodes: vec![node("n1", "True"), node("n2", "True")],
            pods: vec![pod("shop", "pvc-b"), pod("other", "pvc-b"), pod("shop", "other")],
            nonce: "first",
        };
        let request = MoveRequest {
            id: "m1".into(),
            source: "n1".into(),
            target: "n2".into(),
            volumes: VOLUMES.map(String::from).into(),
            ..MoveRequest::default()
        };
        annotate(model.get_mut("pvc-a"), &request);
        model.settle();
        model
    }

    fn stopping() -> Self {
        let mut model = Self::copying();
        model.report(&INCOMING, MoveState::CaughtUp);
        model.settle();
        model
    }

    fn switched() -> Self {
        let mut model = Self::stopping();
        model.report(&INCOMING, MoveState::Verified);
        model.settle();
        model
    }

    fn get(&self, name: &str) -> Option<&PersistentVolume> {
        self.volumes.iter().find(|it| it.name() == name).map(Arc::as_ref)
    }

    fn get_mut(&mut self, name: &str) -> &mut PersistentVolume {
        Arc::make_mut(self.volumes.iter_mut().find(|it| it.name() == name).unwrap())
    }

    fn patch(&mut self, name: &str, patch: &Value) {
        let mut value = self.get_mut(name).to_value();
        api::patch::merge_patch(&mut value, patch);
        *self.get_mut(name) = PersistentVolume::from_value(value).unwrap();
    }

    fn report(&mut self, names: &[&str], state: MoveState) {
        let status = MoveStatus {
            id: "m1".into(),
            state,
            nonce: Some(self.nonce.into()),
            ..MoveStatus::default()
        };
        for name in names {
            match self.tasks.iter_mut().rfind(|task| task.name == *name) {
                Some(task) => task.report = status.clone(),
                None => annotate(self.get_mut(name), &status),
            }
        }
    }

    fn cancel(&mut self) {
        let mut request = self.request("pvc-a").unwrap();
        request.cancel = Some("asked".into());
        annotate(self.get_mut("pvc-a"), &request);
    }

    fn request(&self, name: &str) -> Option<MoveRequest> {
        MoveRequest::from_annotations(self.get(name)?.annotations())
    }

    fn task(&self, name: &str) -> Option<&VolumeTaskSpec> {
        Some(&self.tasks.iter().find(|task| task.name == name)?.spec)
    }

    /// As a kubelet of release 0.3.0 does when it starts.
    fn roll_back(&mut self, index: usize) {
        let metadata = &mut Arc::make_mut(&mut self.nodes[index]).metadata;
        let annotations = metadata.annotations.get_or_insert_default();
        annotations.insert(MOVES_VOLUMES_ANNOTATION.into(), "true".into());
    }

    fn position(&self, task: &Task) -> Option<usize> {
        let is_same = |other: &Task| other.name == task.name && other.is_helper == task.is_helper;
        self.tasks.iter().position(is_same)
    }

    fn phases(&self) -> [Option<MovePhase>; 2] {
        VOLUMES.map(|name| Some(self.request(name)?.phase))
    }

    fn locations(&self) -> [&str; 2] {
        VOLUMES.map(|name| self.get(name).unwrap().labels()[VOLUME_NODE_LABEL].as_str())
    }

    /// Applies only the first change of a plan, as if the controller were killed after each write.
    fn step(&mut self) -> bool {
        let changes = plan(&ObservedMove {
            id: "m1",
            nonce: self.nonce,
            volumes: &self.volumes,
            tasks: &self.tasks,
            nodes: &self.nodes,
            classes: &[],
            pods: &self.pods,
            refusal: None,
        });
        match changes.into_iter().next() {
            None => return false,
            Some(MoveChange::Update(volume)) => *self.get_mut(volume.name()) = (*volume).clone(),
            Some(MoveChange::CreateTask(task)) => {
                assert_eq!(self.position(&task), None);
                if task.is_helper {
                    let helper = super::legacy::helper(&task, &node(&task.spec.node_name, "True"));
                    assert_eq!(local_volumes::legacy::task_of(&helper).as_ref(), Some(&task));
                }
                self.tasks.push(task);
            }
            Some(MoveChange::UpdateTask(task)) => {
                let position = self.position(&task).unwrap();
                self.tasks[position] = task;
            }
            Some(MoveChange::DeleteTask(task)) => self.tasks.retain(|other| *other != task),
            Some(MoveChange::Evict(pod) | MoveChange::DeletePod(pod)) => {
                assert!(
                    VOLUMES
                        .iter()
                        .all(|name| holds_pods(self.get(name).unwrap().annotations()))
                );
                self.pods.retain(|it| *it != pod);
            }
        }
        true
    }

    fn settle(&mut self) {
        assert!((0..50).any(|_| !self.step()), "the plan does not converge");
    }

    fn assert_cancelled(&self, reason: &str) {
        for name in VOLUMES {
            let Some(found) = self.get(name) else { continue };
            assert_eq!(found.spec, volume(name).spec, "{reason}");
            assert_eq!(found.labels()[VOLUME_NODE_LABEL], "n1", "{reason}");
            assert!(!found.annotations().contains_key(MOVE_ANNOTATION), "{reason}");
            let status = MoveStatus::from_annotations(found.annotations()).unwrap();
            assert!(status.error.as_ref().unwrap().contains(reason), "{reason}: {status:?}");
        }
        let is_discarded = |task: &Task| task.spec.r#type == VolumeTaskType::Discard;
        assert!(self.tasks.iter().all(is_discarded), "{reason}");
    }
}

#[test]
fn volumes_advance_together_and_the_source_is_removed_last() {
    let mut model = Model::copying();
    let receive = json!({
        "sourceNodeName": "n1", "sourceAddress": "[2001:db8::1]:10250", "nonce": "first",
        "volumeMode": "Filesystem", "capacityBytes": 1 << 30,
    });
    assert_eq!(json!(model.task(INCOMING[1]).unwrap().receive), receive);
    for (reporter, state, phase, pods) in [
        (INCOMING[0], MoveState::CaughtUp, MovePhase::Copying, 3),
        (INCOMING[1], MoveState::CaughtUp, MovePhase::Stopping, 2),
        (INCOMING[1], MoveState::Verified, MovePhase::Stopping, 2),
        (INCOMING[0], MoveState::Verified, MovePhase::Switched, 2),
        (VOLUMES[0], MoveState::Installed, MovePhase::Switched, 2),
    ] {
        model.report(&[reporter], state);
        model.settle();
        assert_eq!(model.phases(), [Some(phase); 2], "{reporter} {state:?}");
        assert_eq!(model.pods.len(), pods, "{reporter} {state:?}");
        assert_eq!(model.task("move-m1-0-out"), None);
    }
    model.report(&VOLUMES, MoveState::Installed);
    model.settle();
    assert_eq!(model.phases(), [None; 2]);
    assert_eq!(model.locations(), ["n2"; 2]);
    assert_eq!(
        model.get("pvc-b").unwrap().to_value()["spec"]["local"]["path"],
        "/n2/pvc-b"
    );
    let removal = model.task("move-m1-1-out").unwrap();
    assert_eq!(
        (&*removal.node_name, &*removal.path, removal.r#type),
        ("n1", "/n1/pvc-b", VolumeTaskType::RemoveSource)
    );
    assert_eq!(model.task(INCOMING[0]).unwrap().r#type, VolumeTaskType::Discard);
    assert!(model.tasks.iter().all(|task| !task.is_helper));

    model.tasks.iter_mut().for_each(|task| task.is_complete = true);
    model.settle();
    assert_eq!(model.tasks, []);
}

#[test]
fn move_continues_with_helpers_after_a_rollback_of_the_kubelets_at_any_step() {
    let reports = [
        (INCOMING, MoveState::CaughtUp),
        (INCOMING, MoveState::Verified),
        (VOLUMES, MoveState::Installed),
    ];
    for finished in 0..=reports.len() {
        let mut model = Model::copying();
        let advance = |model: &mut Model, reports: &[([&str; 2], MoveState)]| {
            for (names, state) in reports {
                model.report(names, *state);
                model.settle();
            }
        };
        advance(&mut model, &reports[..finished]);
        model.roll_back(0);
        model.roll_back(1);
        model.settle();
        advance(&mut model, &reports[finished..]);
        assert_eq!((model.locations(), model.phases()), (["n2"; 2], [None; 2]));
        let helpers = Vec::from_iter(model.tasks.iter().map(|task| task.is_helper));
        assert_eq!(helpers, [true; 4], "{finished}");
    }
}

#[test]
fn helper_of_an_earlier_controller_replaces_the_task() {
    let mut model = Model::stopping();
    model.report(&INCOMING, MoveState::Verified);
    let helpers = Vec::from_iter(model.tasks.iter().map(|task| Task {
        is_helper: true,
        report: MoveStatus::default(),
        ..task.clone()
    }));
    model.tasks.extend(helpers.clone());
    model.settle();
    assert_eq!(model.locations(), ["n1"; 2]);
    assert_eq!(model.tasks, helpers);
}

#[test]
fn move_can_be_cancelled_until_a_copy_is_installed() {
    for mut model in [Model::copying(), Model::stopping(), Model::switched()] {
        model.cancel();
        model.settle();
        model.assert_cancelled("asked");
    }
    let mut model = Model::switched();
    model.report(&["pvc-b"], MoveState::Installed);
    model.cancel();
    model.settle();
    assert_eq!(model.locations(), ["n2"; 2]);
}

#[test]
fn move_is_cancelled_when_it_cannot_finish() {
    let cases: [(fn() -> Model, fn(&mut Model), &str); 7] = [
        (
            Model::stopping,
            |model| model.nodes[1] = node("n2", "Unknown"),
            "n2 failed",
        ),
        (
            Model::switched,
            |model| model.nodes[1] = node("n2", "Unknown"),
            "n2 failed",
        ),
        (Model::switched, |model| model.nodes.truncate(1), "n2 no longer exists"),
        (
            Model::copying,
            |model| drop(model.nodes.remove(0)),
            "n1 no longer exists",
        ),
        (Model::stopping, |model| drop(model.volumes.remove(0)), "was deleted"),
        (Model::stopping, |model| drop(model.volumes.remove(1)), "was deleted"),
        (
            Model::copying,
            |model| model.patch("pvc-b", &json!({"status": {"phase": "Released"}})),
            "no longer has a PersistentVolumeClaim",
        ),
    ];
    for (start, fault, reason) in cases {
        let mut model = start();
        fault(&mut model);
        model.settle();
        model.assert_cancelled(reason);
    }
}

#[test]
fn source_is_kept_once_the_target_is_removed() {
    // The removal is ordered only when both volumes are installed, and waits while the source is down.
    for (installed, locations) in [(&VOLUMES[..1], ["n2", "n1"]), (&VOLUMES[..], ["n2", "n2"])] {
        for is_rolled_back in [false, true] {
            let mut model = Model::switched();
            if is_rolled_back {
                model.roll_back(0);
            }
            model.report(installed, MoveState::Installed);
            model.settle();
            assert_eq!(model.task("move-m1-0-out").is_some(), installed == VOLUMES);
            model.nodes.truncate(1);
            model.settle();
            assert_eq!(model.locations(), locations);
            assert_eq!(model.tasks, [], "{installed:?} {is_rolled_back}");
        }
    }
}

#[test]
fn source_is_kept_if_the_volume_is_restored_from_a_backup() {
    let mut model = Model::switched();
    model.report(&VOLUMES, MoveState::Installed);
    model.settle();
    let restore = json!({"id": "r", "repository": "a", "snapshot": "b", "takenAt": "2020-01-01T00:00:00Z", "bytes": 1});
    model.patch(
        "pvc-a",
        &json!({"metadata": {"annotations": {"keelson.dev/restore": restore.to_string()}}}),
    );
    model.settle();
    let removals = ["move-m1-0-out", "move-m1-1-out"].map(|name| model.task(name).is_some());
    assert_eq!(removals, [false, true]);
}

#[test]
fn pods_keep_running_while_something_delays_the_move() {
    let cases: [(fn(&mut Model), &str); 3] = [
        (|model| model.nodes[1] = node("n2", "False"), "n2 is not ready"),
        (
            |model| {
                Arc::make_mut(&mut model.nodes[1])
                    .spec
                    .get_or_insert_default()
                    .unschedulable = Some(true)
            },
            "n2 is cordoned",
        ),
        (
            |model| {
                model.volumes.push(volume("snapshot-1"));
                let annotations = json!({"keelson.dev/copy-source": "pvc-b"});
                model.patch("snapshot-1", &json!({"metadata": {"annotations": annotations}}));
            },
            "snapshot-1",
        ),
    ];
    for (fault, expected) in cases {
        let mut model = Model::copying();
        fault(&mut model);
        model.report(&INCOMING, MoveState::CaughtUp);
        model.settle();
        assert_eq!(model.phases(), [Some(MovePhase::Copying); 2], "{expected}");
        let status = MoveStatus::from_annotations(model.get("pvc-a").unwrap().annotations()).unwrap();
        assert!(status.error.unwrap().contains(expected));
    }
}

#[test]
fn verification_from_before_a_restart_is_not_trusted() {
    let mut model = Model::stopping();
    model.report(&INCOMING, MoveState::Verified);
    model.nonce = "second";
    model.settle();
    assert_eq!(model.locations(), ["n1"; 2]);
    model.report(&INCOMING, MoveState::Verified);
    model.settle();
    assert_eq!(model.locations(), ["n2"; 2]);
}

#[test]
fn source_cannot_report_for_the_target() {
    let mut model = Model::stopping();
    model.report(&INCOMING, MoveState::Verified);
    model.report(&VOLUMES, MoveState::Installed);
    model.settle();
    assert_eq!(model.phases(), [Some(MovePhase::Switched); 2]);
}

#[test]
fn expansion_reaches_the_target_and_a_stranded_pod_is_deleted() {
    let mut model = Model::copying();
    model.patch("pvc-b", &json!({"spec": {"capacity": {"storage": "2Gi"}}}));
    model.settle();
    let receive = model.task(INCOMING[1]).unwrap().receive.as_ref();
    assert_eq!(receive.unwrap().capacity_bytes, 2 << 30);

    let mut model = Model::switched();
    model.pods = vec![pod("shop", "pvc-a")];
    model.settle();
    assert!(model.pods.is_empty());
}

#[test]
fn move_waits_while_the_target_names_a_malformed_directory() {
    let mut model = Model::copying();
    model.tasks.clear();
    let annotations = Arc::make_mut(&mut model.nodes[1])
        .metadata
        .annotations
        .get_or_insert_default();
    annotations.insert(VOLUMES_DIRECTORY_ANNOTATION.into(), "/n2\nforged".into());
    model.settle();
    assert_eq!(model.task(INCOMING[0]), None);
    let status = MoveStatus::from_annotations(model.get("pvc-a").unwrap().annotations()).unwrap();
    assert!(status.error.unwrap().contains("keelson.dev/volumes of node n2"));

    model.nodes[1] = node("n2", "True");
    model.settle();
    assert!(model.task(INCOMING[0]).is_some());
}
