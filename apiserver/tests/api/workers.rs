//! What the three identities on a worker cannot write.

use std::time::Duration;

use ::http::{Method, StatusCode};
use serde_json::{Value, json};

use crate::{TestApiServer, TestClient, TestPki};

const KUBELET: (&str, &str) = ("system:node:one", "system:nodes");
pub(super) const PROXY: (&str, &str) = ("system:kube-proxy", "system:node-proxier");
pub(super) const GATEWAY: (&str, &str) = ("system:keelson-gateway", "keelson:gateways");

fn client(server: &TestApiServer, (user, group): (&str, &str)) -> TestClient {
    TestPki::load(server.dir.path()).issue(user, group);
    server.client(user)
}

async fn patch(client: &TestClient, path: &str, patch: Value) -> StatusCode {
    client
        .call(Method::PATCH, path, "application/merge-patch+json", patch)
        .await
        .0
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_changes_only_the_status_of_an_ingress() {
    let (server, admin) = TestApiServer::start().await;
    let gateway = client(&server, GATEWAY);
    let ingresses = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
    let ingress = json!({"metadata": {"name": "a", "annotations": {"a": "b"}},
        "spec": {"defaultBackend": {"service": {"name": "a", "port": {"number": 80}}}}});
    assert_eq!(admin.create(ingresses, ingress).await.0, StatusCode::CREATED);
    let path = format!("{ingresses}/a/status");
    for metadata in [
        json!({"annotations": null}),
        json!({"labels": {"a": "b"}}),
        json!({"finalizers": ["example.com/a"]}),
        json!({"ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": "none", "uid": "1"}]}),
    ] {
        let code = patch(&gateway, &path, json!({"metadata": metadata})).await;
        assert_eq!(code, StatusCode::FORBIDDEN, "{metadata}");
    }
    let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}});
    assert_eq!(patch(&gateway, &path, status).await, StatusCode::OK);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_cannot_label_a_lease_as_an_api_server() {
    let (server, _) = TestApiServer::start().await;
    for (identity, namespace, name) in [
        (GATEWAY, "kube-system", "keelson-gateway-one"),
        (KUBELET, "kube-node-lease", "one"),
        (PROXY, "kube-public", "node-one"),
        (PROXY, "kube-system", "kube-proxy-one"),
    ] {
        let worker = client(&server, identity);
        let leases = format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases");
        let labelled =
            json!({"metadata": {"name": name, "labels": {"apiserver.kubernetes.io/identity": "kube-apiserver"}}});
        let codes = [
            worker.create(&leases, labelled.clone()).await.0,
            worker.create(&leases, json!({"metadata": {"name": name}})).await.0,
            patch(&worker, &format!("{leases}/{name}"), labelled).await,
        ];
        assert_eq!(codes, [403, 201, 403], "{identity:?}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kubelet_cannot_choose_its_pod_cidr_or_block_its_removal() {
    let (server, admin) = TestApiServer::start().await;
    let kubelet = client(&server, KUBELET);
    let forbidden = [
        json!({"metadata": {"name": "one"}, "spec": {"podCIDR": "10.244.1.0/25"}}),
        json!({"metadata": {"name": "one"}, "spec": {"podCIDR": "fd00::/64", "podCIDRs": ["fd00::/64"]}}),
        json!({"metadata": {"name": "one", "finalizers": ["example.com/a"]}}),
    ];
    for node in &forbidden {
        assert_eq!(
            kubelet.create("/api/v1/nodes", node.clone()).await.0,
            StatusCode::FORBIDDEN,
            "{node}"
        );
    }
    let plain = json!({"metadata": {"name": "one"}});
    assert_eq!(kubelet.create("/api/v1/nodes", plain).await.0, StatusCode::CREATED);
    let path = "/api/v1/nodes/one";
    for node in &forbidden {
        assert_eq!(
            patch(&kubelet, path, node.clone()).await,
            StatusCode::FORBIDDEN,
            "{node}"
        );
    }
    assert_eq!(patch(&admin, path, forbidden[0].clone()).await, StatusCode::OK);
    let label = json!({"metadata": {"labels": {"a": "b"}}});
    assert_eq!(patch(&kubelet, path, label).await, StatusCode::OK);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kubelet_cannot_claim_the_address_of_a_live_node() {
    let (server, admin) = TestApiServer::start().await;
    let kubelet = client(&server, KUBELET);
    let node = |name: &str, kind: &str, address: &str| json!({"metadata": {"name": name}, "status": {"addresses": [{"type": kind, "address": address}]}});
    assert_eq!(
        admin
            .create("/api/v1/nodes", node("two", "InternalIP", "192.0.2.20"))
            .await
            .0,
        201
    );
    assert_eq!(
        admin
            .create("/api/v1/nodes", node("nat", "ExternalIP", "192.0.2.9"))
            .await
            .0,
        201
    );
    let claim = node("one", "InternalIP", "192.0.2.20");
    assert_eq!(kubelet.create("/api/v1/nodes", claim.clone()).await.0, 403);
    assert_eq!(
        kubelet
            .create("/api/v1/nodes", node("one", "InternalIP", "192.0.2.2"))
            .await
            .0,
        201
    );
    let path = "/api/v1/nodes/one/status";
    for (kind, address, expected) in [
        ("InternalIP", "192.0.2.20", 403),
        ("Hostname", "::ffff:192.0.2.20", 403),
        ("ExternalIP", "192.0.2.9", 200),
    ] {
        assert_eq!(
            patch(&kubelet, path, node("one", kind, address)).await,
            expected,
            "{address}"
        );
    }
    // The address of a dead node can be reused, and is kept if that node returns.
    for ready in ["Unknown", "True"] {
        let status = json!({"status": {"conditions": [{"type": "Ready", "status": ready}]}});
        assert_eq!(patch(&admin, "/api/v1/nodes/two/status", status).await, 200);
        assert_eq!(patch(&kubelet, path, claim.clone()).await, 200);
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kube_proxy_cannot_delete_other_leases_with_their_collection() {
    let (server, admin) = TestApiServer::start().await;
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-public/leases";
    admin.create(leases, json!({"metadata": {"name": "operator"}})).await;
    client(&server, PROXY)
        .call(Method::DELETE, leases, "", Value::Null)
        .await;
    assert_eq!(admin.get(&format!("{leases}/operator")).await.0, 200);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kube_proxy_creates_only_heartbeats_beside_the_control_plane_leases() {
    let (server, _) = TestApiServer::start().await;
    let proxy = client(&server, PROXY);
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
    for (name, code) in [
        ("kube-proxy-one", 201),
        ("kube-scheduler", 403),
        ("keelson-gateway-one", 403),
    ] {
        assert_eq!(
            proxy.create(leases, json!({"metadata": {"name": name}})).await.0,
            code,
            "{name}"
        );
    }
    let as_gateway = json!({"metadata": {"name": "kube-proxy-two", "labels": {"keelson.dev/gateway": "true"}}});
    assert_eq!(proxy.create(leases, as_gateway).await.0, 403);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_cannot_hold_a_lease_indefinitely() {
    let (server, _) = TestApiServer::start().await;
    let gateway = client(&server, GATEWAY);
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
    let lease = |seconds| json!({"metadata": {"name": "keelson-gateway"}, "spec": {"leaseDurationSeconds": seconds}});
    let codes = [
        gateway.create(leases, lease(301)).await.0,
        gateway.create(leases, lease(300)).await.0,
        patch(&gateway, &format!("{leases}/keelson-gateway"), lease(i32::MAX)).await,
    ];
    assert_eq!(codes, [403, 201, 403]);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn documented_policy_confines_mirror_pods() {
    let (server, admin) = TestApiServer::start().await;
    let kubelet = client(&server, KUBELET);
    let (_, node) = kubelet
        .create("/api/v1/nodes", json!({"metadata": {"name": "one"}}))
        .await;
    let pod = json!({"metadata": {"name": "web-one", "annotations": {"kubernetes.io/config.mirror": "h"},
        "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": "one", "uid": node["metadata"]["uid"], "controller": true}]},
        "spec": {"nodeName": "one", "containers": [{"name": "c", "image": "i"}]}});
    let create_in = async |namespace: &str| {
        let path = format!("/api/v1/namespaces/{namespace}/pods?dryRun=All");
        kubelet.create(&path, pod.clone()).await.0
    };
    assert_eq!(create_in("default").await, 201);

    let (_, example) = include_str!("../../../docs/security/model.md")
        .split_once("```yaml\n")
        .unwrap();
    let documents = example.split_once("```").unwrap().0.split("---\n");
    for (document, resource) in documents.zip(["validatingadmissionpolicies", "validatingadmissionpolicybindings"]) {
        let path = format!("/apis/admissionregistration.k8s.io/v1/{resource}");
        assert_eq!(
            admin
                .create(&path, api::codec::parse_yaml(document.as_bytes()).unwrap())
                .await
                .0,
            201
        );
    }
    let enforced = async {
        while create_in("default").await != 422 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), enforced)
        .await
        .expect("the policy is enforced");
    assert_eq!(create_in("kube-system").await, 201);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kubelet_leaves_room_in_the_annotations_of_its_volumes() {
    let (server, admin) = TestApiServer::start().await;
    let kubelet = client(&server, KUBELET);
    let on_node = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["one"]}]});
    let volume = json!({
        "metadata": {"name": "v", "labels": {"keelson.dev/node": "one"},
            "annotations": {"pv.kubernetes.io/provisioned-by": "keelson.dev/node-folder"}},
        "spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "local": {"path": "/v"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}}},
    });
    let (code, created) = admin.create("/api/v1/persistentvolumes", volume).await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    let report = async |client: &TestClient, key: &str, kibibytes: usize| {
        let annotations = json!({format!("keelson.dev/{key}"): "x".repeat(kibibytes << 10)});
        let change = json!({"metadata": {"annotations": annotations}});
        patch(client, "/api/v1/persistentvolumes/v/status", change)
            .await
            .as_u16()
    };
    super::authz::eventually("the kubelet may report", async || {
        report(&kubelet, "copy-error", 1).await == 200
    })
    .await;
    for (client, key, kibibytes, expected) in [
        (&kubelet, "backup-status", 100, 200),
        (&kubelet, "copy-error", 28, 200),
        (&kubelet, "restore-status", 1, 403),
        (&kubelet, "copy-error", 150, 403),
        (&admin, "copy-error", 150, 200),
        (&kubelet, "copy-error", 140, 200),
    ] {
        assert_eq!(report(client, key, kibibytes).await, expected, "{key} {kibibytes}");
    }
    server.stop().await;
}
