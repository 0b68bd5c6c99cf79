//! Permissions on one namespace, subresource or name grant nothing else, over REST and gRPC.

use std::time::Duration;

use ::http::Method;
use proto::cluster::{CreateRequest, GetRequest, ListRequest, PatchRequest, PatchType, Resource};
use serde_json::{Value, json};
use testing::Wait;
use tonic::Code;

use crate::{TestApiServer, TestClient, map, pod};

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

fn resource(group: &str, resource: &str) -> Option<Resource> {
    Some(Resource {
        group: group.into(),
        version: "v1".into(),
        resource: resource.into(),
    })
}

fn encoded(group: &str, resource: &str, object: &Value) -> bytes::Bytes {
    let kind = registry::find(group, "v1", resource).unwrap();
    api::codec::value_to_proto(kind.info.message, object).unwrap().into()
}

/// Grants bob a role in the namespace `default`, and waits until it takes effect.
async fn allow(server: &TestApiServer, admin: &TestClient, role: Value, rules: Value, proof: &str) -> TestClient {
    if !rules.is_null() {
        let body = json!({"metadata": {"name": "r"}, "rules": rules});
        let (code, body) = admin.create(&format!("{RBAC}/namespaces/default/roles"), body).await;
        assert_eq!(code, 201, "{body}");
    }
    let binding = json!({"metadata": {"name": "bob"}, "roleRef": role, "subjects": [{"kind": "User", "name": "bob"}]});
    let (code, body) = admin
        .create(&format!("{RBAC}/namespaces/default/rolebindings"), binding)
        .await;
    assert_eq!(code, 201, "{body}");
    let bob = server.client("bob");
    let wait = Wait::at_most(Duration::from_secs(30)).every(Duration::from_millis(20));
    while bob.get(proof).await.0 == 403 {
        wait.pause("the role does not count").await;
    }
    bob
}

fn role(kind: &str, name: &str) -> Value {
    json!({"apiGroup": "rbac.authorization.k8s.io", "kind": kind, "name": name})
}

#[tokio::test(flavor = "multi_thread")]
async fn namespace_admin_has_no_access_elsewhere() {
    let (server, admin) = TestApiServer::start().await;
    let prod = json!({"metadata": {"name": "prod"}});
    assert_eq!(admin.create("/api/v1/namespaces", prod).await.0, 201);
    let own = "/api/v1/namespaces/default";
    let bob = allow(&server, &admin, role("ClusterRole", "cluster-admin"), Value::Null, own).await;

    let take = json!({"metadata": {"name": "all"}, "roleRef": role("ClusterRole", "cluster-admin"),
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "bob"}]});
    let bindings = ("rbac.authorization.k8s.io", "clusterrolebindings");
    let create = |namespace: &str| CreateRequest {
        resource: resource(bindings.0, bindings.1),
        namespace: namespace.into(),
        object: encoded(bindings.0, bindings.1, &take),
        ..Default::default()
    };
    let mut grpc = bob.grpc();
    let refused = grpc.create(create("default")).await.unwrap_err();
    assert_eq!(refused.code(), Code::NotFound, "{refused}");
    let refused = grpc.create(create("")).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    assert_eq!(admin.get(&format!("{RBAC}/clusterrolebindings/all")).await.0, 404);
    let all = ListRequest {
        resource: resource("", "nodes"),
        namespace: "default".into(),
        ..Default::default()
    };
    // There are none in a namespace, whatever the cluster has.
    let (code, created) = admin.create("/api/v1/nodes", json!({"metadata": {"name": "n"}})).await;
    assert_eq!(code, 201, "{created}");
    let mut found = grpc.list(all).await.unwrap().into_inner();
    let found = found.message().await.unwrap().unwrap();
    assert!(found.objects.is_empty() && found.resource_version != "0", "{found:?}");

    let other = "/api/v1/namespaces/default/namespaces/prod";
    for method in [Method::GET, Method::DELETE, Method::PATCH] {
        let label = json!({"metadata": {"labels": {"a": "b"}}});
        let (code, response) = bob
            .call(method.clone(), other, "application/merge-patch+json", label)
            .await;
        assert_eq!(code, 404, "{method}: {response}");
        assert_eq!(response["message"], "the server could not find the requested resource");
    }
    assert_eq!(bob.get("/api/v1/namespaces/default/namespaces").await.0, 404);
    let (code, prod) = admin.get("/api/v1/namespaces/prod").await;
    assert_eq!(
        (
            code.as_u16(),
            &prod["status"]["phase"],
            &prod["metadata"]["labels"]["a"]
        ),
        (200, &json!("Active"), &Value::Null)
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn subresource_access_does_not_grant_the_rest() {
    let (server, admin) = TestApiServer::start().await;
    let (pods, apps) = ("/api/v1/namespaces/default/pods", "/apis/apps/v1/namespaces/default");
    let account = json!({"metadata": {"name": "default"}});
    admin
        .create("/api/v1/namespaces/default/serviceaccounts", account)
        .await;
    assert_eq!(admin.create(pods, pod("p")).await.0, 201);
    let web = json!({"metadata": {"name": "web"}, "spec": {"replicas": 1, "selector": {"matchLabels": {"a": "b"}},
        "template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}}}});
    assert_eq!(admin.create(&format!("{apps}/deployments"), web).await.0, 201);
    let rules = json!([
        {"apiGroups": [""], "resources": ["pods/exec", "pods/log", "pods/proxy", "pods/binding", "bindings"], "verbs": ["*"]},
        {"apiGroups": ["apps"], "resources": ["deployments/scale"], "verbs": ["*"]},
    ]);
    let scale = format!("{apps}/deployments/web/scale");
    let bob = allow(&server, &admin, role("Role", "r"), rules, &scale).await;
    let mut grpc = bob.grpc();
    let image = json!({"spec": {"containers": [{"name": "c", "image": "mine"}]}}).to_string();
    for subresource in ["exec", "log", "proxy"] {
        let patch = PatchRequest {
            resource: resource("", "pods"),
            namespace: "default".into(),
            name: "p".into(),
            subresource: subresource.into(),
            r#type: PatchType::StrategicMerge.into(),
            patch: image.clone().into(),
            ..Default::default()
        };
        let refused = grpc.patch(patch).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unimplemented, "{subresource}: {refused}");
        let get = GetRequest {
            resource: resource("", "pods"),
            namespace: "default".into(),
            name: "p".into(),
            subresource: subresource.into(),
            ..Default::default()
        };
        let refused = grpc.get(get).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unimplemented, "{subresource}: {refused}");
    }

    // Permission to scale does not allow setting labels or owners in the same apply.
    let scale_patch = json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {"name": "web", "labels": {"x": "y"}}, "spec": {"replicas": 2}});
    let path = format!("{scale}?fieldManager=rest&force=true");
    let (code, response) = bob
        .call(
            Method::PATCH,
            &path,
            "application/apply-patch+yaml",
            scale_patch.clone(),
        )
        .await;
    assert_eq!(
        (code.as_u16(), &response["spec"]["replicas"]),
        (200, &json!(2)),
        "{response}"
    );
    let apply = |patch: Value| PatchRequest {
        resource: resource("apps", "deployments"),
        namespace: "default".into(),
        name: "web".into(),
        subresource: "scale".into(),
        r#type: PatchType::Apply.into(),
        patch: patch.to_string().into(),
        field_manager: "grpc".into(),
        force: true,
        ..Default::default()
    };
    let object = json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"paused": true}});
    assert!(grpc.patch(apply(object)).await.is_err(), "no Scale");
    let mut more = scale_patch;
    more["spec"]["replicas"] = json!(3);
    grpc.patch(apply(more)).await.unwrap();
    let (_, web) = admin.get(&format!("{apps}/deployments/web")).await;
    assert_eq!(
        (
            &web["spec"]["replicas"],
            &web["metadata"]["labels"],
            &web["spec"]["paused"]
        ),
        (&json!(3), &Value::Null, &Value::Null)
    );

    // A Binding assigns a pod to a node and is not stored.
    let bind = |name: &str, subresource: &str, pod: &str| CreateRequest {
        resource: resource("", if subresource.is_empty() { "bindings" } else { "pods" }),
        namespace: "default".into(),
        name: name.into(),
        subresource: subresource.into(),
        object: encoded(
            "",
            "bindings",
            &json!({"metadata": {"name": pod}, "target": {"kind": "Node", "name": "n"}}),
        ),
        ..Default::default()
    };
    let refused = grpc.create(bind("p", "binding", "q")).await.unwrap_err();
    assert_eq!(refused.message(), "name in URL does not match name in Binding object");
    let refused = grpc.create(bind("", "", "")).await.unwrap_err();
    assert_eq!(refused.message(), "Name parameter required.");
    grpc.create(bind("", "", "p")).await.unwrap();
    assert_eq!(admin.get(&format!("{pods}/p")).await.1["spec"]["nodeName"], "n");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn permission_for_one_name_cannot_create_another() {
    let (server, admin) = TestApiServer::start().await;
    let rules = json!([{"apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["mine"], "verbs": ["*"]}]);
    let mine = format!("{}/mine", crate::MAPS);
    let bob = allow(&server, &admin, role("Role", "r"), rules, &mine).await;
    for (name, object) in [("mine", "other"), ("mine", "mine"), ("", "mine")] {
        let create = CreateRequest {
            resource: resource("", "configmaps"),
            namespace: "default".into(),
            name: name.into(),
            object: encoded("", "configmaps", &map(object)),
            ..Default::default()
        };
        let refused = bob.grpc().create(create).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied, "{name:?} {object}: {refused}");
    }
    // A PUT has the name in its path, before the object is decoded, and may create the named object.
    let (code, created) = bob.call(Method::PUT, &mine, "application/json", map("mine")).await;
    assert_eq!(code, 404, "{created}");
    let path = format!("{mine}?fieldManager=t");
    let (code, created) = bob
        .call(Method::PATCH, &path, "application/apply-patch+yaml", map("mine"))
        .await;
    assert_eq!(code, 201, "{created}");
    server.stop().await;
}
