//! The rules for backups and restores of local volumes, and the list of volumes.

use diagnosis::{Check, Get, ReadError, Scope, Source, diagnose};
use futures_util::future::BoxFuture;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::{FakeApi, ago, node, object, outcome, pod, report};

const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;

/// A bound local volume on the node `one`. The keys of `annotations` lack their prefix.
pub(crate) fn cluster(annotations: &Value) -> Value {
    let mut all = json!({"pv.kubernetes.io/provisioned-by": "keelson.dev/node-folder"});
    for (key, value) in annotations.as_object().unwrap() {
        all[format!("keelson.dev/{key}")] = value.to_string().into();
    }
    let on_node = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["one"]}]});
    let volume = json!({
        "metadata": {"name": "pvc-1", "labels": {"keelson.dev/node": "one"}, "annotations": all},
        "spec": {
            "capacity": {"storage": "1Gi"},
            "claimRef": {"namespace": "shop", "name": "web", "uid": "1"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}},
        },
        "status": {"phase": "Bound"},
    });
    json!({
        "nodes": [node("True")],
        "persistentvolumes": [volume],
        "persistentvolumeclaims": [object(json!({"volumeName": "pvc-1"}), json!({"phase": "Bound"}))],
    })
}

fn policy(interval: i64, age: i64) -> Value {
    json!({"intervalSeconds": interval, "since": ago(age)})
}

fn backup(age: i64) -> Value {
    json!({"time": ago(age), "snapshot": "a", "bytes": 5, "repository": "r", "lastFullRead": ago(age)})
}

fn restore() -> Value {
    json!({"id": "new", "repository": "r", "snapshot": "a", "takenAt": ago(HOUR), "bytes": 5})
}

/// Checks that the rules agree with the list's labels, in a namespace and in the whole cluster.
async fn assert_diagnosis(cluster: &Value, reasons: &str, labels: &str) {
    for (check, namespace) in [
        (Check::Volumes, ""),
        (Check::Volumes, "shop"),
        (Check::Resources, "shop"),
    ] {
        let report = report(check, namespace, cluster.clone()).await;
        let found: Vec<&str> = report.problems.iter().map(|problem| problem.reason).collect();
        assert_eq!(found.join(" "), reasons, "{check:?} {namespace} {cluster}");
        for volume in &report.volumes {
            let found: Vec<&str> = volume.states.iter().map(|state| &*state.text).collect();
            assert_eq!(found.join(", "), labels, "{cluster}");
        }
        assert_eq!(report.volumes.len(), usize::from(check == Check::Volumes));
    }
}

#[tokio::test]
async fn backups_are_judged_by_their_policy() {
    let hourly = policy(HOUR, DAY);
    let overdue = ("VolumeBackupOverdue", "backup overdue");
    let progress = json!({"doneBytes": 1, "totalBytes": 3});
    for (policy, status, (reasons, labels)) in [
        (json!(null), json!(null), ("", "")),
        (json!(null), json!({"error": "old", "lastGood": backup(DAY)}), ("", "")),
        (hourly.clone(), json!({"lastGood": backup(2 * HOUR)}), ("", "")),
        (hourly.clone(), json!({"lastGood": backup(2 * HOUR + 1)}), overdue),
        (policy(60, DAY), json!({"lastGood": backup(HOUR)}), ("", "")),
        (policy(i64::MAX, DAY), json!({}), ("", "")),
        (policy(HOUR, HOUR), json!(null), ("", "")),
        (hourly.clone(), json!("malformed"), overdue),
        (hourly.clone(), json!({"hasNoData": true}), ("", "")),
        (
            hourly.clone(),
            json!({"lastGood": backup(60), "progress": progress}),
            ("", "backing up 33%"),
        ),
        (
            hourly.clone(),
            json!({"lastGood": backup(60), "error": "denied"}),
            ("VolumeBackupFailed", "backup failed"),
        ),
        (
            hourly.clone(),
            json!({"error": "denied"}),
            ("VolumeBackupOverdue", "backup failed, backup overdue"),
        ),
        (
            hourly.clone(),
            json!({"lastGood": backup(DAY), "hasNoData": true, "error": "missing"}),
            ("VolumeDataMissing", "data missing"),
        ),
    ] {
        let cluster = cluster(&json!({"backup-policy": policy, "backup-status": status}));
        assert_diagnosis(&cluster, reasons, labels).await;
    }
}

#[tokio::test]
async fn first_backup_is_due_after_the_first_use() {
    for (first_use, reasons, labels) in [(HOUR, "", ""), (3 * HOUR, "VolumeBackupOverdue", "backup overdue")] {
        let mut cluster = cluster(&json!({"backup-policy": policy(HOUR, DAY), "backup-status": {}}));
        let created = json!({"type": "keelson.dev/VolumeCreated", "lastTransitionTime": ago(first_use)});
        cluster["persistentvolumeclaims"][0]["status"]["conditions"] = json!([created]);
        assert_diagnosis(&cluster, reasons, labels).await;
    }
}

#[tokio::test]
async fn used_volume_without_data_is_never_ok() {
    for policy in [policy(HOUR, DAY), Value::Null] {
        for (first_use, reasons, labels) in [(-HOUR, "", ""), (HOUR, "VolumeDataMissing", "data missing")] {
            let mut cluster = cluster(&json!({"backup-policy": policy, "backup-status": {"hasNoData": true}}));
            let created = json!({"type": "keelson.dev/VolumeCreated", "lastTransitionTime": ago(first_use)});
            cluster["persistentvolumeclaims"][0]["status"]["conditions"] = json!([created]);
            assert_diagnosis(&cluster, reasons, labels).await;
        }
    }
}

#[tokio::test]
async fn inconsistent_backup_is_shown_but_is_no_problem() {
    let mut last_good = backup(60);
    last_good["isInconsistent"] = true.into();
    let cluster = cluster(&json!({"backup-policy": policy(HOUR, DAY), "backup-status": {"lastGood": last_good}}));
    assert_diagnosis(&cluster, "", "backup inconsistent").await;
}

#[tokio::test]
async fn backups_must_be_verified_every_three_days() {
    let overdue = ("VolumeVerificationOverdue", "verification overdue");
    for (enabled_for, verification, (reasons, labels)) in [
        (2 * DAY, json!(null), ("", "")),
        (4 * DAY, json!(null), overdue),
        (9 * DAY, json!({"time": ago(2 * DAY)}), ("", "")),
        (9 * DAY, json!({"time": ago(4 * DAY)}), overdue),
        (
            DAY,
            json!({"time": ago(60), "error": "damaged"}),
            ("VolumeVerificationFailed", "verification failed"),
        ),
    ] {
        let cluster = cluster(&json!({
            "backup-policy": policy(HOUR, enabled_for),
            "backup-status": {"lastGood": backup(60)},
            "backup-verification": verification,
        }));
        assert_diagnosis(&cluster, reasons, labels).await;
    }
}

#[tokio::test]
async fn restore_replaces_the_problems_that_it_solves() {
    let progress = json!({"doneBytes": 9, "totalBytes": 5});
    for (status, reasons, labels) in [
        (json!(null), "VolumeRestorePending", "restore pending"),
        (
            json!({"id": "old", "error": "denied"}),
            "VolumeRestorePending",
            "restore pending",
        ),
        (
            json!({"id": "new", "progress": progress}),
            "VolumeRestorePending",
            "restoring 100%",
        ),
        (
            json!({"id": "new", "error": "denied"}),
            "VolumeRestoreFailing",
            "restore failing",
        ),
    ] {
        let cluster = cluster(&json!({
            "backup-policy": policy(HOUR, DAY),
            "backup-status": {"lastGood": backup(DAY), "hasNoData": true},
            "restore": restore(),
            "restore-status": status,
        }));
        assert_diagnosis(&cluster, reasons, labels).await;
    }
    let complete = json!({"restore": restore(), "restore-status": {"id": "new", "isComplete": true}, "move": {}});
    assert_diagnosis(&cluster(&complete), "", "moving").await;
}

#[tokio::test]
async fn move_is_a_problem_while_it_stops_pods_or_is_blocked() {
    let half = json!({"doneBytes": 1, "totalBytes": 2});
    for (phase, status, reasons, labels) in [
        ("Copying", json!({"id": "a", "progress": half}), "", "moving 50%"),
        ("Copying", json!({"id": "earlier", "error": "full"}), "", "moving"),
        (
            "Copying",
            json!({"id": "a", "error": "full"}),
            "VolumeMoveBlocked",
            "move blocked",
        ),
        ("Stopping", json!({"id": "a"}), "VolumeMoving", "moving"),
    ] {
        let request = json!({"id": "a", "source": "x", "target": "y", "volumes": [], "phase": phase});
        assert_diagnosis(
            &cluster(&json!({"move": request, "move-status": status})),
            reasons,
            labels,
        )
        .await;
    }
}

#[tokio::test]
async fn restore_explains_a_waiting_pod_and_a_failed_backup_does_not() {
    let failed = json!({"backup-policy": policy(HOUR, 60), "backup-status": {"error": "denied"}});
    for (annotations, expected) in [
        (json!({"restore": restore()}), vec![("VolumeRestorePending", 1)]),
        (failed, vec![("VolumeBackupFailed", 0), ("PodNotReady", 0)]),
    ] {
        let mut waiting = pod(false, json!({"state": {"waiting": {"reason": "ContainerCreating"}}}));
        waiting["spec"]["volumes"] = json!([{"persistentVolumeClaim": {"claimName": "web"}}]);
        waiting["status"]["phase"] = "Pending".into();
        waiting["status"]["conditions"][0]["lastTransitionTime"] = ago(HOUR).into();
        let mut cluster = cluster(&annotations);
        cluster["pods"] = json!([waiting]);
        let report = report(Check::Resources, "shop", cluster).await;
        let problems = report.problems.iter();
        let found: Vec<_> = problems
            .map(|problem| (problem.reason, problem.affected_pods))
            .collect();
        assert_eq!(found, expected);
    }
}

#[tokio::test]
async fn lost_node_of_a_moved_volume_points_to_the_previous_one() {
    for (state, was_moved) in [("Installed", true), ("Cancelled", false)] {
        let mut cluster = cluster(&json!({"move-status": {"id": "a", "state": state}}));
        cluster["nodes"][0]["metadata"]["name"] = "two".into();
        let found = report(Check::Volumes, "", cluster).await;
        assert_eq!(found.problems[0].detail.contains("previous node"), was_moved, "{state}");
    }
}

#[tokio::test]
async fn lost_node_offers_a_restore_only_if_there_is_a_backup() {
    for (status, has_backup) in [(json!({"lastGood": backup(60)}), true), (json!({}), false)] {
        let mut cluster = cluster(&json!({"backup-policy": policy(HOUR, 60), "backup-status": status}));
        cluster["nodes"][0]["metadata"]["name"] = "two".into();
        assert_diagnosis(&cluster, "VolumeNodeMissing", "node missing").await;
        let found = report(Check::Volumes, "", cluster.clone()).await;
        assert_eq!(found.problems[0].remedy.contains("restore --lost"), has_backup);

        cluster["persistentvolumeclaims"] = Value::Null;
        let found = report(Check::Volumes, "", cluster).await;
        assert_eq!(found.problems[0].object.kind, "PersistentVolume");
    }
}

#[tokio::test]
async fn text_from_a_node_is_one_short_line() {
    let error = format!("\u{1b}[2J\nforged{}", "x".repeat(100_000));
    let cluster = cluster(&json!({"backup-policy": policy(HOUR, 60), "backup-status": {"error": error}}));
    let report = report(Check::Volumes, "", cluster).await;
    let problem = &report.problems[0];
    assert!(problem.detail.len() < 700 && !problem.detail.contains(char::is_control));
    assert!(problem.remedy.contains("`keelson volume backup shop/web`"));
}

#[tokio::test]
async fn usage_comes_from_a_node_that_has_the_volume() {
    for (is_local, capacity, expected_shared) in
        [(true, 1 << 30, false), (true, 1u64 << 40, true), (false, 1 << 40, true)]
    {
        let mut cluster = cluster(&json!({}));
        if !is_local {
            let volume = &mut cluster["persistentvolumes"][0];
            volume["metadata"] = json!({"name": "pvc-1"});
            volume["spec"]["nodeAffinity"] = Value::Null;
            cluster["pods"] = json!([pod(true, json!({}))]);
            cluster["pods"][0]["spec"]["volumes"] = json!([{"persistentVolumeClaim": {"claimName": "web"}}]);
        }
        let stats = json!({"pvcRef": {"namespace": "shop", "name": "web"}, "usedBytes": 7, "capacityBytes": capacity});
        cluster["/api/v1/nodes/one/proxy/stats/summary"] = json!({"pods": [{}, {"volume": [{"name": "tmp"}, stats]}]});
        let report = report(Check::Volumes, "", cluster).await;
        let usage = report.volumes[0].usage.unwrap();
        assert_eq!((usage.used_bytes, usage.shared), (7, expected_shared));
    }
}

#[tokio::test]
async fn unreadable_volumes_are_not_an_empty_list() {
    let report = report(Check::Volumes, "shop", json!({"persistentvolumes": {"code": 403}})).await;
    assert_eq!(report.unchecked[0].what, "persistentvolumes");
    let mut cluster = cluster(&json!({}));
    cluster["summary"] = json!({"code": 403});
    assert_eq!(outcome(Check::Volumes, cluster).await, "?volume usage");
}

/// Its kubelets never respond.
struct DeadNodes(FakeApi);

impl Source for DeadNodes {
    fn get<'a>(&'a self, request: Get<'a>) -> BoxFuture<'a, Result<Vec<u8>, ReadError>> {
        if request.path.contains("/proxy/") {
            return Box::pin(std::future::pending());
        }
        self.0.get(request)
    }
}

#[tokio::test]
async fn dead_node_does_not_block_the_list() {
    let scope = Scope {
        namespace: "",
        checks: &[Check::Volumes],
        object: Some(("Node", "one")),
    };
    let source = DeadNodes(FakeApi(cluster(&json!({}))));
    let report = diagnose(&source, &scope, Timestamp::now()).await;
    assert!(report.volumes[0].usage.is_none());
    assert_eq!(report.unchecked[0].what, "volume usage on one");
}

#[tokio::test]
async fn claim_is_not_healthy_to_a_user_who_cannot_read_its_volume() {
    for (resource, code, is_bound, expected) in [
        ("persistentvolumes", 403, true, "backups, data and restores of volumes"),
        ("persistentvolumes", 500, true, "persistentvolumes"),
        ("nodes", 403, true, "nodes of volumes"),
        ("persistentvolumes", 403, false, ""),
        ("storageclasses", 403, true, ""),
    ] {
        let mut cluster = cluster(&json!({}));
        cluster[resource] = json!({"code": code});
        if !is_bound {
            cluster["persistentvolumeclaims"][0]["spec"] = json!({});
        }
        let report = report(Check::Resources, "shop", cluster).await;
        let gaps: Vec<&str> = report.unchecked.iter().map(|gap| gap.what.as_str()).collect();
        assert_eq!(gaps.join("; "), expected, "{resource} {code}");
        let has_tally = report.tallies.contains_key("PersistentVolumeClaim");
        assert_eq!(has_tally, expected.is_empty(), "{resource} {code}");
    }
}
