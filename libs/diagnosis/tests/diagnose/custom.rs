//! The conditions of custom resources.

use super::*;

const MOVE: (&str, &str, &str) = ("keelson.dev", "VolumeMove", "shop");
const NODE_OPERATION: (&str, &str, &str) = ("keelson.dev", "NodeOperation", "");
const SCHEDULE: (&str, &str, &str) = ("keelson.dev", "BackupSchedule", "shop");
const THIRD_PARTY: (&str, &str, &str) = ("example.com", "Export", "shop");

/// A cluster with one custom resource, `web`, whose conditions have these types and statuses.
fn cluster((group, kind, namespace): (&str, &str, &str), conditions: &[(&str, &str)]) -> Value {
    let scope = if namespace.is_empty() { "Cluster" } else { "Namespaced" };
    let resource = json!({"resource": "things", "responseKind": {"kind": kind}, "scope": scope, "verbs": ["watch"]});
    let group = json!({"metadata": {"name": group}, "versions": [{"version": "v1", "resources": [resource]}]});
    let conditions = Vec::from_iter(conditions.iter().map(|(kind, status)| {
        json!({"type": kind, "status": status, "reason": "NoSpace", "message": "The disk is full.", "lastTransitionTime": ago(60)})
    }));
    let mut thing = object(json!({}), json!({"conditions": conditions}));
    thing["metadata"]["namespace"] = namespace.into();
    json!({"/apis": {"items": [group]}, "things": [thing]})
}

/// What `keelson why KIND/web` reports.
async fn why((group, kind, namespace): (&str, &str, &str), responses: Value) -> Report {
    let scope = Scope {
        namespace,
        checks: Check::for_kind(group, "v1", kind),
        object: Some((kind, "web")),
    };
    diagnose(&FakeApi(responses), &scope, Timestamp::from_second(NOW).unwrap()).await
}

#[tokio::test]
async fn failed_condition_is_a_problem_of_the_object() {
    for kind in [MOVE, NODE_OPERATION, SCHEDULE, THIRD_PARTY] {
        for (conditions, expected) in [
            (&[("Complete", "False"), ("Failed", "True")][..], "Failed"),
            (&[("Ready", "False"), ("Failed", "True")], "Failed"),
            (&[("Ready", "False"), ("Failed", "False")], "NotReady"),
            (&[("Complete", "True"), ("Failed", "False")], ""),
            (&[("Failed", "Unknown")], ""),
        ] {
            let report = why(kind, cluster(kind, conditions)).await;
            let reasons = String::from_iter(report.problems.iter().map(|problem| problem.reason));
            assert_eq!(reasons, expected, "{kind:?} {conditions:?}");
        }
    }
}

#[tokio::test]
async fn failure_has_the_reason_message_and_time_of_its_condition() {
    let report = why(MOVE, cluster(MOVE, &[("Failed", "True")])).await;
    let problem = &report.problems[0];
    assert_eq!(problem.summary, "has failed: NoSpace");
    assert_eq!(problem.detail, "The disk is full.");
    assert_eq!(problem.since, ago(60));
}

#[tokio::test]
async fn overview_omits_keelsons_finished_operations() {
    for (kind, condition, expected) in [
        (MOVE, ("Failed", "True"), ""),
        (NODE_OPERATION, ("Failed", "True"), ""),
        (NODE_OPERATION, ("Ready", "False"), "NotReady"),
        (THIRD_PARTY, ("Failed", "True"), "Failed"),
    ] {
        let reasons = outcome(Check::CustomResources, cluster(kind, &[condition])).await;
        assert_eq!(reasons, expected, "{kind:?} {condition:?}");
    }
}

#[tokio::test]
async fn operation_that_cannot_be_listed_is_not_checked() {
    let mut responses = cluster(MOVE, &[]);
    responses["things"] = json!({"code": 403});
    let report = why(MOVE, responses).await;
    assert_eq!(Vec::from_iter(report.unchecked.iter().map(|gap| &gap.what)), ["things"]);
}
