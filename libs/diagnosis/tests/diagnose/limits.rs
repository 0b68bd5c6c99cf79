//! One namespace with large objects neither exhausts the memory nor hides the other namespaces.

use diagnosis::{Check, Get, ReadError, Report, Scope, Source, diagnose};
use futures_util::future::BoxFuture;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::{NOW, ago, crashing, keelson_node, lease, object, pod, report};

const MEMORY: usize = 4 << 20;

/// Lists by resource, served in pages of the requested size.
struct PagedApi(Value);

impl Source for PagedApi {
    fn memory_limit(&self) -> usize {
        MEMORY
    }

    fn get<'a>(&'a self, request: Get<'a>) -> BoxFuture<'a, Result<Vec<u8>, ReadError>> {
        let (path, query) = request.path.split_once('?').unwrap_or((request.path, ""));
        let parameter = |name: &str| query.split('&').find_map(|pair| pair.strip_prefix(name));
        let limit = parameter("limit=").map_or(usize::MAX, |limit| limit.parse().unwrap());
        // The digit 5 is encoded as %35.
        let start = parameter("continue=").and_then(|token| token.replace("%3", "").parse().ok());
        let start = start.unwrap_or(0);
        let all = self.0[path.rsplit('/').next().unwrap()].as_array();
        let all = all.map_or(&[][..], Vec::as_slice);
        let end = all.len().min(limit.saturating_add(start));
        let next = (end < all.len()).then(|| end.to_string());
        let body = json!({"metadata": {"continue": next}, "items": all[start..end]}).to_string();
        Box::pin(std::future::ready(if body.len() > request.max_bytes {
            Err(ReadError::too_large())
        } else {
            Ok(body.into_bytes())
        }))
    }
}

async fn paged_report(check: Check, lists: Value) -> Report {
    let scope = Scope {
        namespace: "",
        checks: &[check],
        object: None,
    };
    diagnose(&PagedApi(lists), &scope, Timestamp::from_second(NOW).unwrap()).await
}

fn copies(template: &Value, count: usize) -> Vec<Value> {
    let copy = |index: usize| {
        let mut object = template.clone();
        object["metadata"]["namespace"] = "large".into();
        object["metadata"]["name"] = index.to_string().into();
        object
    };
    (0..count).map(copy).collect()
}

fn reasons(report: &Report) -> Vec<&str> {
    report.problems.iter().map(|problem| problem.reason).collect()
}

fn gaps(report: &Report) -> Vec<&str> {
    report.unchecked.iter().map(|gap| gap.what.as_str()).collect()
}

#[tokio::test]
async fn namespace_that_exceeds_its_memory_is_not_checked() {
    let mut labelled = pod(true, json!({}));
    labelled["metadata"]["labels"] = (0..1000).map(|number| (number.to_string(), json!("a"))).collect();
    let policy = object(
        json!({"ingress": [{"ports": vec![json!({"port": 1}); 1000]}]}),
        json!({}),
    );
    for (resource, template, count) in [
        ("networkpolicies", policy, 8),
        ("pods", labelled, 40),
        ("pods", crashing(1), 500),
        (
            "events",
            json!({"reason": "r".repeat(100_000), "lastTimestamp": ago(5)}),
            40,
        ),
    ] {
        let mut lists = json!({"pods": []});
        lists[resource] = copies(&template, count).into();
        lists["pods"].as_array_mut().unwrap().push(crashing(1));
        let report = paged_report(Check::Resources, lists).await;
        assert_eq!(gaps(&report), ["namespace large"], "{resource} {count}");
        assert_eq!(reasons(&report), ["CrashLoopBackOff"], "{resource} {count}");
        assert_eq!(report.failed_checks(), 1);
    }
}

#[tokio::test]
async fn large_namespaces_leave_room_for_a_small_one() {
    let service = |namespace: usize, bytes: usize| {
        let mut service = object(json!({}), json!({}));
        service["metadata"]["namespace"] = format!("large-{namespace}").into();
        service["metadata"]["annotations"] = json!({"a": "x".repeat(bytes)});
        service
    };
    // Each takes a little less than half of what the previous ones have left.
    let fitting = Vec::from_iter((1..=7).map(|number| service(number, (MEMORY >> number) - 5000)));
    let exceeding = (1..=7).map(|number| service(number, MEMORY / 2));
    let exceeding = Vec::from_iter(fitting.iter().cloned().chain(exceeding));
    let mut pods = vec![crashing(1); 20];
    for (number, pod) in pods.iter_mut().enumerate() {
        pod["metadata"]["name"] = format!("web-{number}").into();
    }
    for (services, given_up) in [(exceeding, 7), (fitting, 1)] {
        let report = paged_report(Check::Resources, json!({"services": services, "pods": pods})).await;
        let expected = Vec::from_iter((1..=given_up).map(|number| format!("namespace large-{number}")));
        assert_eq!(gaps(&report), expected);
        assert!(reasons(&report).contains(&"CrashLoopBackOff"), "{given_up}");
    }
}

#[tokio::test]
async fn large_page_is_read_in_smaller_ones() {
    let mut large = pod(true, json!({}));
    large["spec"]["containers"][0]["args"] = json!(["x".repeat(1_400_000)]);
    let mut pods = copies(&large, 48);
    pods.push(crashing(1));
    let report = paged_report(Check::Resources, json!({"pods": pods})).await;
    assert_eq!(gaps(&report), [""; 0]);
    assert_eq!(reasons(&report), ["CrashLoopBackOff"]);
    assert_eq!(report.tallies["Pod"].total, 49);
}

#[tokio::test]
async fn what_was_not_kept_is_not_missing() {
    let mut bulky = object(json!({}), json!({}));
    bulky["metadata"]["annotations"] = json!({"a": "x".repeat(MEMORY / 2)});

    let mut lists = crate::volumes::cluster(&json!({}));
    lists["nodes"] = json!([]);
    lists["persistentvolumeclaims"] = json!([bulky]);
    let report = paged_report(Check::Volumes, lists).await;
    assert_eq!((reasons(&report), gaps(&report)), (vec![], vec!["namespace shop"]));

    let webhook = json!({"clientConfig": {"service": {"namespace": "shop", "name": "web"}}});
    let configuration = json!({"metadata": {"name": "a"}, "webhooks": [webhook]});
    let lists = json!({"services": [bulky], "validatingwebhookconfigurations": [configuration]});
    let report = paged_report(Check::Resources, lists).await;
    assert_eq!((reasons(&report), gaps(&report)), (vec![], vec!["namespace shop"]));

    let mut lists = crate::volumes::cluster(&json!({}));
    lists["nodes"][0]["metadata"]["annotations"] = json!({"a": "x".repeat(MEMORY)});
    let report = paged_report(Check::Volumes, lists).await;
    assert_eq!((reasons(&report), gaps(&report)), (vec![], vec!["nodes"]));
}

#[tokio::test]
async fn only_failed_reads_count_as_failed_checks() {
    for (leases, expected) in [(json!({"code": 500}), 1), (json!([lease("one", 1, json!({}))]), 0)] {
        let cluster = json!({"nodes": [keelson_node("+keelson-0.2.0")], "leases": leases});
        let report = report(Check::Nodes, "", cluster).await;
        assert_eq!((report.unchecked.len(), report.failed_checks()), (1, expected));
    }
}
