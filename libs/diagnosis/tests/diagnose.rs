//! States that are hard to hold still in a real cluster. The console's browser tests make the common faults for real.

use diagnosis::{Check, Get, ReadError, Report, Scope, Source, diagnose};
use futures_util::future::BoxFuture;
use jiff::Timestamp;
use serde_json::{Value, json};

const NOW: i64 = 1_800_000_000;

/// Responses by the last segment of the path: a list of objects, `{code, message}` for an error, or one object.
struct FakeApi(Value);

impl Source for FakeApi {
    fn get<'a>(&'a self, request: Get<'a>) -> BoxFuture<'a, Result<Vec<u8>, ReadError>> {
        let (path, query) = request.path.split_once('?').unwrap_or((request.path, ""));
        let response = match &self.0[path.rsplit('/').next().unwrap()] {
            Value::Null => json!({"items": []}),
            // Every list has two pages.
            Value::Array(items) if query.contains("continue=%2B") => json!({"items": items[1..]}),
            Value::Array(items) => json!({"metadata": {"continue": "+"}, "items": items[..1]}),
            other => other.clone(),
        };
        let body = response.to_string().into_bytes();
        Box::pin(std::future::ready(match response["code"].as_u64() {
            Some(code) => Err(ReadError::from_response(code as u16, &body)),
            None => Ok(body),
        }))
    }
}

async fn report(check: Check, namespace: &str, responses: Value) -> Report {
    let scope = Scope {
        namespace,
        checks: &[check],
        object: None,
    };
    diagnose(&FakeApi(responses), &scope, Timestamp::from_second(NOW).unwrap()).await
}

/// The reasons of the problems, then `?` and whatever was not checked.
async fn outcome(check: Check, responses: Value) -> String {
    let report = report(check, "", responses).await;
    let reasons = report.problems.iter().map(|problem| problem.reason.to_owned());
    reasons
        .chain(report.unchecked.iter().map(|gap| format!("?{}", gap.what)))
        .collect::<Vec<_>>()
        .join(" ")
}

fn ago(seconds: i64) -> String {
    Timestamp::from_second(NOW - seconds).unwrap().to_string()
}

fn object(spec: Value, status: Value) -> Value {
    json!({"metadata": {"namespace": "shop", "name": "web", "uid": "1", "labels": {"app": "web"}, "creationTimestamp": ago(3600)}, "spec": spec, "status": status})
}

fn pod(is_ready: bool, mut container: Value) -> Value {
    container["name"] = "app".into();
    let ready =
        json!({"type": "Ready", "status": if is_ready { "True" } else { "False" }, "lastTransitionTime": ago(10)});
    object(
        json!({"nodeName": "one", "restartPolicy": "Always", "containers": [{"name": "app", "livenessProbe": {}, "ports": [{"name": "http", "containerPort": 8080}]}]}),
        json!({"phase": "Running", "conditions": [ready], "containerStatuses": [container]}),
    )
}

fn crashing(code: i64) -> Value {
    pod(
        false,
        json!({"state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": {"terminated": {"exitCode": code}}}),
    )
}

fn node(status: &str) -> Value {
    json!({"metadata": {"name": "one"}, "status": {"conditions": [{"type": "Ready", "status": status}]}})
}

fn routed(target_port: i64) -> Value {
    let backend = json!({"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}});
    json!({
        "pods": [pod(true, json!({}))],
        "services": [object(json!({"selector": {"app": "web"}, "ports": [{"port": 80, "protocol": "TCP", "targetPort": target_port}]}), json!({}))],
        "ingresses": [object(backend, json!({"loadBalancer": {"ingress": [{}]}}))],
    })
}

#[tokio::test]
async fn a_crash_loop_ends_when_the_container_outlives_its_last_run() {
    for (restarts, last_run, this_run, expected) in [
        (5, 1, 2, "CrashLoopBackOff"),
        (5, 1, 20, ""),
        (5, 120, 100, "CrashLoopBackOff"),
        (5, 86_400, 2, ""),
        (1, 1, 2, ""),
    ] {
        let last = json!({"exitCode": 1, "startedAt": ago(this_run + last_run), "finishedAt": ago(this_run)});
        let status = json!({"restartCount": restarts, "state": {"running": {"startedAt": ago(this_run)}}, "lastState": {"terminated": last}});
        assert_eq!(
            outcome(Check::Resources, json!({"pods": [pod(true, status)]})).await,
            expected,
            "{restarts} {last_run} {this_run}"
        );
    }
}

#[tokio::test]
async fn events_only_explain_what_the_state_shows() {
    for (pod, age, namespace, expected) in [
        (crashing(137), 5, "shop", "LivenessProbeFailed"),
        (crashing(137), 1800, "shop", "CrashLoopBackOff"),
        (crashing(137), 5, "another-tenant", "CrashLoopBackOff"),
        (crashing(1), 5, "shop", "CrashLoopBackOff"),
        (pod(true, json!({})), 5, "shop", ""),
    ] {
        let event = json!({"reason": "Unhealthy", "message": "Liveness probe failed", "lastTimestamp": ago(age), "metadata": {"namespace": namespace}, "involvedObject": {"uid": "1", "namespace": "shop"}});
        assert_eq!(
            outcome(Check::Resources, json!({"pods": [pod], "events": [event]})).await,
            expected,
            "{age} {namespace}"
        );
    }
}

#[tokio::test]
async fn unreadable_objects_are_neither_healthy_nor_missing() {
    for (resource, code) in [("pods", 403), ("services", 403), ("nodes", 500)] {
        let mut cluster = routed(8080);
        cluster[resource] = json!({"code": code});
        assert_eq!(outcome(Check::Resources, cluster).await, format!("?{resource}"));
    }
}

#[tokio::test]
async fn an_undeclared_port_is_tested() {
    for (code, message, expected) in [
        (404, "no such page", None),
        (403, "the application's own refusal", None),
        (
            503,
            "error trying to reach service: connection refused",
            Some("has targetPort 81, where its pods refuse connections"),
        ),
        (
            403,
            "cannot get resource \"pods/proxy\"",
            Some("has targetPort 81, which its pods do not declare"),
        ),
    ] {
        let mut cluster = routed(81);
        cluster["keelson-port-check"] = json!({"code": code, "message": message});
        let report = report(Check::Resources, "", cluster).await;
        assert_eq!(report.problems.first().map(|problem| &*problem.summary), expected);
    }
}

#[tokio::test]
async fn a_policy_blocks_only_if_no_client_is_allowed() {
    let from = |app: &str| json!([{"from": [{"podSelector": {"matchLabels": {"app": app}}}]}]);
    for (rules, expected) in [
        (json!([]), "TrafficBlocked"),
        (json!([{}]), ""),
        (json!([{"ports": [{"protocol": "TCP", "port": "http"}]}]), ""),
        (
            json!([{"ports": [{"protocol": "TCP", "port": 8000, "endPort": 8080}]}]),
            "",
        ),
        (
            json!([{"ports": [{"protocol": "UDP", "port": 8080}]}]),
            "TrafficBlocked",
        ),
        (from("web"), ""),
        (from("wbe"), "TrafficBlocked"),
    ] {
        let mut cluster = routed(8080);
        cluster["networkpolicies"] = json!([object(json!({"policyTypes": ["Ingress"], "ingress": rules}), json!({}))]);
        assert_eq!(outcome(Check::Resources, cluster).await, expected, "{rules}");
    }
}

#[tokio::test]
async fn a_dead_node_is_the_one_cause_of_what_ran_on_it() {
    let mut cluster = routed(8080);
    cluster["pods"] = json!([crashing(1)]);
    cluster["nodes"] = json!([node("Unknown")]);
    let found = report(Check::Resources, "shop", cluster).await.problems;
    let [problem] = &found[..] else { panic!("{found:?}") };
    let affects: Vec<String> = problem.affects.iter().map(ToString::to_string).collect();
    assert_eq!((problem.reason, problem.affected_pods), ("NodeNotReady", 1));
    assert_eq!(affects, ["Ingress shop/web", "Service shop/web"]);
    assert!(
        report(Check::Resources, "shop", json!({"nodes": [node("Unknown")]}))
            .await
            .problems
            .is_empty()
    );
}

#[tokio::test]
async fn a_later_success_clears_a_cron_jobs_failure() {
    let mut job = object(
        json!({}),
        json!({"conditions": [{"type": "Failed", "status": "True", "lastTransitionTime": ago(100)}]}),
    );
    job["metadata"]["ownerReferences"] = json!([{"kind": "CronJob", "name": "web"}]);
    for (success, expected) in [(200, "JobFailed"), (50, "")] {
        let cron_job = object(json!({}), json!({"lastSuccessfulTime": ago(success)}));
        assert_eq!(
            outcome(Check::Resources, json!({"jobs": [job], "cronjobs": [cron_job]})).await,
            expected
        );
    }
}

#[tokio::test]
async fn one_namespace_cannot_crowd_out_another() {
    let mut pods = vec![crashing(1); 301];
    for (index, pod) in pods.iter_mut().take(300).enumerate() {
        pod["metadata"] = json!({"namespace": "a", "name": index.to_string()});
    }
    let report = report(Check::Resources, "", json!({"pods": pods})).await;
    assert_eq!((report.problems.len(), report.omitted), (100, 201));
    assert!(report.problems.iter().any(|problem| problem.object.namespace == "shop"));
}

#[tokio::test]
async fn control_plane_failures_are_told_apart() {
    for (code, message, expected) in [
        (
            500,
            "[+]ping ok\n[-]etcd-readiness failed: reason withheld",
            "MemberLagging",
        ),
        (500, "[-]shutdown failed: reason withheld", "APIServerNotReady"),
        (503, "error trying to reach service: refused", "APIServerUnreachable"),
        (403, "forbidden", "?API servers"),
    ] {
        assert_eq!(
            outcome(
                Check::ControlPlane,
                json!({"nodes": [node("True")], "readyz": {"code": code, "message": message}})
            )
            .await,
            expected
        );
    }
    for (age, expected) in [(5, ""), (60, "NoLeader")] {
        let lease = object(json!({"renewTime": ago(age), "leaseDurationSeconds": 15}), json!({}));
        assert_eq!(
            outcome(Check::ControlPlane, json!({"kube-scheduler": lease})).await,
            expected
        );
    }
}

#[tokio::test]
async fn claim_names_the_removed_node_that_has_its_data() {
    for (host, expected) in [
        ("one", None),
        ("two", Some("has its data on two, which is not in the cluster")),
    ] {
        let term = json!({"matchExpressions": [{"key": "host", "operator": "In", "values": [host]}]});
        let mut node = node("True");
        node["metadata"]["labels"] = json!({"host": "one"});
        let cluster = json!({
            "nodes": [node],
            "persistentvolumeclaims": [object(json!({"volumeName": "pv"}), json!({"phase": "Bound"}))],
            "persistentvolumes": [{"metadata": {"name": "pv"}, "spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}}],
        });
        let report = report(Check::Resources, "", cluster).await;
        assert_eq!(report.problems.first().map(|problem| &*problem.summary), expected);
    }
}
