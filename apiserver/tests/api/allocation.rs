//! Cluster IP and node port allocation: dual stack, and concurrency across servers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ::http::{Method, StatusCode};
use serde_json::{Value, json};
use testing::Wait;

use crate::{TestApiServer, TestClient};

const SERVICES: &str = "/api/v1/namespaces/default/services";
const ADDRESSES: &str = "/apis/networking.k8s.io/v1/ipaddresses";

fn service(name: &str, spec: Value) -> Value {
    let mut spec = spec;
    if spec["ports"].is_null() {
        spec["ports"] = json!([{"port": 80}]);
    }
    json!({"metadata": {"name": name}, "spec": spec})
}

async fn count(client: &TestClient, path: &str) -> usize {
    client.get(path).await.1["items"].as_array().map_or(0, Vec::len)
}

#[tokio::test(flavor = "multi_thread")]
async fn dual_stack_services() {
    let (server, admin) = TestApiServer::start_with(|_, settings| {
        let ranges = ["10.96.0.0/24", "fd00:10::/112"].map(|range| range.parse().unwrap());
        settings.service_cluster_ip_range = Some(ranges.to_vec());
    })
    .await;
    let (_, range) = admin.get("/apis/networking.k8s.io/v1/servicecidrs/kubernetes").await;
    assert_eq!(range["spec"]["cidrs"], json!(["10.96.0.0/24", "fd00:10::/112"]));
    let (_, own) = admin.get(&format!("{SERVICES}/kubernetes")).await;
    assert_eq!(
        (&own["spec"]["clusterIPs"], &own["spec"]["ipFamilyPolicy"]),
        (&json!(["10.96.0.1"]), &json!("SingleStack"))
    );

    let before = count(&admin, ADDRESSES).await;
    let (code, created) = admin
        .create(SERVICES, service("a", json!({"ipFamilyPolicy": "PreferDualStack"})))
        .await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    let ips: Vec<&str> = created["spec"]["clusterIPs"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(Value::as_str)
        .collect();
    assert!(
        ips[0].starts_with("10.96.0.") && ips[1].starts_with("fd00:10::"),
        "{created}"
    );
    assert_eq!(created["spec"]["ipFamilies"], json!(["IPv4", "IPv6"]));
    let (_, address) = admin.get(&format!("{ADDRESSES}/{}", ips[1])).await;
    assert_eq!(
        (
            &address["spec"]["parentRef"]["name"],
            &address["metadata"]["labels"]["ipaddress.kubernetes.io/ip-family"]
        ),
        (&json!("a"), &json!("IPv6"))
    );

    let (at, merge) = (format!("{SERVICES}/a"), "application/merge-patch+json");
    let policy = |policy: &str| json!({"spec": {"ipFamilyPolicy": policy}});
    let (code, single) = admin.call(Method::PATCH, &at, merge, policy("SingleStack")).await;
    assert_eq!(
        (code, &single["spec"]["clusterIPs"]),
        (StatusCode::OK, &json!([ips[0]])),
        "{single}"
    );
    assert_eq!(count(&admin, ADDRESSES).await, before + 1);
    let (code, double) = admin.call(Method::PATCH, &at, merge, policy("RequireDualStack")).await;
    assert_eq!(code, StatusCode::OK, "{double}");
    assert_eq!(double["spec"]["clusterIPs"].as_array().map(Vec::len), Some(2));
    let named = json!({"spec": {"type": "ExternalName", "externalName": "example.com"}});
    let (code, external) = admin.call(Method::PATCH, &at, merge, named).await;
    assert_eq!(
        (code, &external["spec"]["clusterIPs"]),
        (StatusCode::OK, &Value::Null),
        "{external}"
    );
    assert_eq!(count(&admin, ADDRESSES).await, before);
    server.stop().await;
}

/// Creates Services concurrently, round-robin across the servers.
async fn at_once(clients: &[Arc<TestClient>], count: usize, spec: Value) -> Vec<(StatusCode, Value)> {
    let creations: Vec<_> = (0..count)
        .map(|i| {
            let (client, spec) = (clients[i % clients.len()].clone(), spec.clone());
            tokio::spawn(async move { client.create(SERVICES, service(&format!("s{i}"), spec)).await })
        })
        .collect();
    let mut answers = Vec::new();
    for creation in creations {
        answers.push(creation.await.unwrap());
    }
    answers
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_never_allocate_duplicates() {
    let servers = TestApiServer::replicas(|settings| {
        settings.service_cluster_ip_range = Some(vec!["10.96.0.0/27".parse().unwrap()]);
        settings.service_node_port_range = Some("30000-30039".to_owned());
    })
    .await;
    let (servers, clients): (Vec<TestApiServer>, Vec<TestClient>) = servers.into_iter().unzip();
    let clients: Vec<Arc<TestClient>> = clients.into_iter().map(Arc::new).collect();

    // All request the same address and port; one wins.
    let spec = json!({"type": "NodePort", "clusterIP": "10.96.0.20", "ports": [{"port": 80, "nodePort": 30007}]});
    let answers = at_once(&clients, 9, spec).await;
    let created = answers.iter().filter(|(code, _)| *code == StatusCode::CREATED).count();
    assert_eq!(created, 1, "{answers:?}");
    for (code, refused) in answers.iter().filter(|(code, _)| *code != StatusCode::CREATED) {
        assert_eq!(*code, StatusCode::UNPROCESSABLE_ENTITY, "{refused}");
        assert!(
            refused["message"].as_str().unwrap().ends_with("is already allocated"),
            "{refused}"
        );
    }
    for i in 0..9 {
        clients[0]
            .call(Method::DELETE, &format!("{SERVICES}/s{i}"), "", Value::Null)
            .await;
    }

    // Dynamic allocation: each gets its own until all 28 addresses are used.
    let answers = at_once(&clients, 28, json!({"type": "NodePort"})).await;
    let (mut ips, mut ports) = (BTreeSet::new(), BTreeSet::new());
    for (code, created) in &answers {
        assert_eq!(*code, StatusCode::CREATED, "{created}");
        assert!(ips.insert(created["spec"]["clusterIP"].to_string()), "{created}");
        assert!(
            ports.insert(created["spec"]["ports"][0]["nodePort"].to_string()),
            "{created}"
        );
    }
    let (_, full) = clients[1].create(SERVICES, service("more", json!({}))).await;
    assert!(full["message"].as_str().unwrap().ends_with("range is full"), "{full}");

    // All servers see the IPAddress deletion, and it is recreated once. So is the `kubernetes` Service.
    let own = format!("{SERVICES}/kubernetes");
    clients[1].call(Method::DELETE, &own, "", Value::Null).await;
    let address = format!("{ADDRESSES}/{}", answers[0].1["spec"]["clusterIP"].as_str().unwrap());
    clients[2].call(Method::DELETE, &address, "", Value::Null).await;
    let wait = Wait::at_most(Duration::from_secs(30)).every(Duration::from_millis(20));
    for path in [&address, &own] {
        while clients[1].get(path).await.0 != StatusCode::OK {
            wait.pause(&format!("{path} does not come back")).await;
        }
    }
    assert_eq!(clients[0].get(&address).await.1["spec"]["parentRef"]["name"], "s0");
    assert_eq!(clients[0].get(&own).await.1["spec"]["clusterIP"], "10.96.0.1");
    servers.iter().for_each(|server| server.task.abort());
}
