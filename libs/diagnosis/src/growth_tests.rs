//! The cost of the rules for large objects.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use growth::{Growth, seeds};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::snapshot::Snapshot;
use crate::source::Reader;
use crate::{Check, Get, ReadError, Scope, Source, diagnose, rules};

/// Lists of objects, by resource.
struct FakeApi(Value);

impl Source for FakeApi {
    fn get<'a>(&'a self, request: Get<'a>) -> BoxFuture<'a, Result<Vec<u8>, ReadError>> {
        let path = request.path.split('?').next().unwrap();
        let body = format!(r#"{{"items": {}}}"#, self.0[path.rsplit('/').next().unwrap()]);
        Box::pin(std::future::ready(Ok(body.into_bytes())))
    }
}

/// A ready pod, and a Service and a NetworkPolicy for it with this many ports and peers.
fn cluster(size: usize) -> FakeApi {
    let mut pod = seeds::pod(json!({"containers": [{"ports": [{"name": "http", "containerPort": 80}]}]}));
    pod["status"] = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
    let mut service = seeds::service();
    service["spec"]["ports"] = vec![service["spec"]["ports"][0].take(); size].into();
    let mut policy = seeds::network_policy();
    let peers = &mut policy["spec"]["ingress"][0]["from"];
    *peers = vec![peers[0].take(); size].into();
    let mut lists = json!({});
    for (resource, mut object) in [("pods", pod), ("services", service), ("networkpolicies", policy)] {
        object["metadata"]["namespace"] = "default".into();
        object["metadata"]["name"] = "seed".into();
        lists[resource] = json!([object]);
    }
    FakeApi(lists)
}

#[test]
fn growth_is_bounded() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let mut pending = seeds::pod(json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]}));
    pending["status"] = json!({"phase": "Pending"});
    for (resource, seed) in [
        ("services", seeds::service()),
        ("networkpolicies", seeds::network_policy()),
        ("ingresses", seeds::ingress()),
        ("pods", pending),
    ] {
        Growth::new(seed).draws(2).check_with(
            |object| {
                // The other objects grow too, to expose products.
                let mut api = cluster(object.to_string().matches('{').count() / 4);
                api.0[resource] = json!([object]);
                runtime.block_on(Snapshot::read(&Reader::new(&api, ""), Timestamp::now()))
            },
            |snapshot| rules::evaluate(&snapshot),
        );
    }
}

#[tokio::test]
async fn expensive_namespace_is_reported_as_unchecked_and_others_are_diagnosed() {
    let mut many_steps = cluster(1);
    let expression = json!({"key": "absent", "operator": "In", "values": vec![""; 100_000]});
    many_steps.0["networkpolicies"][0]["spec"]["ingress"][0]["from"][0]["podSelector"] =
        json!({"matchExpressions": [expression]});
    many_steps.0["pods"] = vec![many_steps.0["pods"][0].take(); 100].into();
    let mut large_object = cluster(1);
    large_object.0["networkpolicies"][0]["spec"]["egress"] = vec![json!({}); 60_000].into();

    for mut api in [many_steps, large_object] {
        api.0["persistentvolumeclaims"] =
            json!([{"metadata": {"namespace": "other", "name": "c"}, "status": {"phase": "Lost"}}]);
        let scope = Scope {
            namespace: "",
            checks: &[Check::Resources],
            object: None,
        };
        let report = diagnose(&api, &scope, Timestamp::now()).await;
        let reasons: Vec<_> = report.problems.iter().map(|problem| problem.reason).collect();
        assert_eq!(reasons, ["ClaimLost"]);
        assert!(report.unchecked.iter().any(|gap| gap.what == "namespace default"));
    }
}

#[test]
fn abandoned_diagnosis_is_cancelled_and_keeps_its_permit_until_it_stops() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(1)
        .build()
        .unwrap();
    runtime.block_on(async {
        // Occupies the only thread, so that the rules cannot finish first.
        let (release, released) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || released.recv());
        let api = cluster(1);
        let reader = Reader::new(&api, "");
        let snapshot = Snapshot::read(&reader, Timestamp::now()).await;
        let budgets = snapshot.budgets.clone();
        let permit = Arc::new(());
        assert!(
            crate::evaluate(snapshot, rules::evaluate, &reader, Some(permit.clone()))
                .now_or_never()
                .is_none()
        );
        assert!(budgets.is_exhausted("default"));
        assert_eq!(Arc::strong_count(&permit), 2);
        drop(release);
        tokio::task::spawn_blocking(|| ()).await.unwrap();
        assert_eq!(Arc::strong_count(&permit), 1);
    });
}

#[tokio::test]
async fn routes_cannot_spend_the_budget_of_another_namespace() {
    let mut api = cluster(1);
    api.0["services"] = (0..20)
        .map(|number| json!({"metadata": {"namespace": "other", "name": format!("s{number}")}}))
        .collect();
    let backends: Value = (0..24_000)
        .map(|number| json!({"namespace": "other", "name": format!("m{number}")}))
        .collect();
    api.0["httproutes"] =
        json!([{"metadata": {"namespace": "default", "name": "r"}, "spec": {"rules": [{"backendRefs": backends}]}}]);
    let snapshot = Snapshot::read(&Reader::new(&api, ""), Timestamp::now()).await;
    let (findings, _) = rules::evaluate(&snapshot);
    assert!(!snapshot.budgets.is_exhausted("other"));
    assert!(findings.involves(&crate::ObjectRef::of(snapshot.routes().next().unwrap())));
}
