use std::sync::Arc;

use api::Object as _;
use api::core::v1::{Node, PersistentVolume, Pod};
use local_volumes::moves::{MoveOrder, MovePhase, MoveRequest, MoveState, MoveStatus, MoveTask, holds_pods};
use local_volumes::{JsonAnnotation as _, MOVE, NODE_LABEL, PROVISIONED_BY, PROVISIONER};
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
    nodes: Vec<Arc<Node>>,
    pods: Vec<Arc<CachedPod>>,
    nonce: &'static str,
}

fn node(name: &str, ready: &str) -> Arc<Node> {
    let node = json!({
        "metadata": {"name": name, "annotations": {"keelson.dev/volumes": format!("/{name}")}},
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
        "metadata": {"name": name, "labels": {NODE_LABEL: "n1"}, "annotations": {PROVISIONED_BY: PROVISIONER}},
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
        names.iter().for_each(|name| annotate(self.get_mut(name), &status));
    }

    fn cancel(&mut self) {
        let mut request = self.request("pvc-a").unwrap();
        request.cancel = Some("asked".into());
        annotate(self.get_mut("pvc-a"), &request);
    }

    fn request(&self, name: &str) -> Option<MoveRequest> {
        MoveRequest::from_annotations(self.get(name)?.annotations())
    }

    fn task(&self, helper: &str) -> Option<MoveTask> {
        Some(MoveOrder::from_annotations(self.get(helper)?.annotations())?.task)
    }

    fn phases(&self) -> [Option<MovePhase>; 2] {
        VOLUMES.map(|name| Some(self.request(name)?.phase))
    }

    fn locations(&self) -> [&str; 2] {
        VOLUMES.map(|name| self.get(name).unwrap().labels()[NODE_LABEL].as_str())
    }

    /// Applies only the first change of a plan, as if the controller were killed after each write.
    fn step(&mut self) -> bool {
        let changes = plan(&ObservedMove {
            id: "m1",
            nonce: self.nonce,
            volumes: &self.volumes,
            nodes: &self.nodes,
            classes: &[],
            pods: &self.pods,
            refusal: None,
        });
        match changes.into_iter().next() {
            None => return false,
            Some(MoveChange::Create(helper)) => self.volumes.push(Arc::new(helper)),
            Some(MoveChange::Update(volume)) => *self.get_mut(volume.name()) = volume.clone(),
            Some(MoveChange::DeleteHelper(helper)) => self.volumes.retain(|it| *it != helper),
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
            assert_eq!(found.labels()[NODE_LABEL], "n1", "{reason}");
            assert!(!found.annotations().contains_key(MOVE), "{reason}");
            let status = MoveStatus::from_annotations(found.annotations()).unwrap();
            assert!(status.error.as_ref().unwrap().contains(reason), "{reason}: {status:?}");
        }
        let tasks = self.volumes.iter().filter_map(|helper| self.task(helper.name()));
        assert!(tasks.into_iter().all(|task| task == MoveTask::Discard), "{reason}");
    }
}

#[test]
fn volumes_advance_together_and_the_source_is_removed_last() {
    let mut model = Model::copying();
    let receive = MoveTask::Receive {
        source: "n1".into(),
        address: "[2001:db8::1]:10250".into(),
        nonce: "first".into(),
    };
    assert_eq!(model.task(INCOMING[1]), Some(receive));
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
    let removal = MoveOrder::from_annotations(model.get("move-m1-1-out").unwrap().annotations()).unwrap();
    assert_eq!(
        (removal.path.as_str(), removal.task),
        ("/n1/pvc-b", MoveTask::RemoveSource)
    );
    assert_eq!(model.task(INCOMING[0]), Some(MoveTask::Discard));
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
    assert_eq!(
        predicates::volume::capacity_bytes(model.get(INCOMING[1]).unwrap()),
        2 << 30
    );

    let mut model = Model::switched();
    model.pods = vec![pod("shop", "pvc-a")];
    model.settle();
    assert!(model.pods.is_empty());
}

#[test]
fn move_waits_while_the_target_names_a_malformed_directory() {
    let mut model = Model::copying();
    model.volumes.retain(|volume| VOLUMES.contains(&volume.name()));
    let annotations = Arc::make_mut(&mut model.nodes[1])
        .metadata
        .annotations
        .get_or_insert_default();
    annotations.insert(local_volumes::VOLUMES_DIRECTORY.into(), "/n2\nforged".into());
    model.settle();
    assert_eq!(model.task(INCOMING[0]), None);
    let status = MoveStatus::from_annotations(model.get("pvc-a").unwrap().annotations()).unwrap();
    assert!(status.error.unwrap().contains("keelson.dev/volumes of node n2"));

    model.nodes[1] = node("n2", "True");
    model.settle();
    assert!(model.task(INCOMING[0]).is_some());
}
