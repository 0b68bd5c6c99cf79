//! The installation and the validation of the kinds of `keelson.dev`.

use ::http::StatusCode;
use serde_json::json;

use super::gateways::eventually;
use crate::TestApiServer;

const OPERATIONS: &str = "/apis/keelson.dev/v1/nodeoperations";

#[tokio::test(flavor = "multi_thread")]
async fn node_operations_are_validated() {
    let (_server, admin) = TestApiServer::start().await;
    for definition in keelson_api::definitions() {
        let resource = definition["spec"]["names"]["plural"].as_str().unwrap();
        eventually(&admin, &format!("/apis/keelson.dev/v1/{resource}")).await;
    }
    let create = |spec| {
        let metadata = json!({"name": "a"});
        admin.create(
            OPERATIONS,
            json!({"apiVersion": "keelson.dev/v1", "kind": "NodeOperation", "metadata": metadata, "spec": spec}),
        )
    };
    let upgrade = |release| json!({"type": "Upgrade", "upgrade": {"release": release}});
    for (spec, expected) in [
        (json!({}), "spec.type"),
        (json!({"type": "Explode"}), "Unsupported value"),
        (json!({"type": "Reboot"}), "reboot must be set"),
        (json!({"type": "Reboot", "reboot": {}}), "either nodes or allNodes"),
        (json!({"type": "Reboot", "reboot": {"nodes": []}}), "at least 1"),
        (
            json!({"type": "Reboot", "reboot": {"nodes": ["a"], "allNodes": true}}),
            "either nodes or allNodes",
        ),
        (
            json!({"type": "RotateCA", "reboot": {"allNodes": true}}),
            "reboot must be set",
        ),
        (
            json!({"type": "RotateCA", "skipNodes": ["a"]}),
            "skipNodes may be set only",
        ),
        (json!({"type": "Upgrade"}), "upgrade must be set"),
        (upgrade(json!({})), "either url or stagedID"),
        (upgrade(json!({"url": "https://[fd00::1]:8/a"})), "version must be set"),
        (upgrade(json!({"url": "/tmp/a", "version": "1.2.3"})), "release.url"),
        (
            upgrade(json!({"url": "http://a/b?", "version": "1.2.3"})),
            "release.url",
        ),
        (
            upgrade(json!({"url": "http://a", "version": "latest"})),
            "release.version",
        ),
    ] {
        let (code, body) = create(spec).await;
        assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY, "{body}");
        assert!(body["message"].as_str().unwrap().contains(expected), "{body}");
    }

    let (code, created) = create(json!({"type": "Reboot", "reboot": {"nodes": ["a"]}})).await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    assert_eq!(
        created["spec"]["reboot"],
        json!({"nodes": ["a"], "timeoutSeconds": 900})
    );
    for (spec, is_allowed) in [
        (json!({"reboot": {"nodes": ["b"]}}), false),
        (json!({"type": "RotateCA", "reboot": null}), false),
        (json!({"skipNodes": ["a"], "cancel": true}), true),
        (json!({"cancel": null}), false),
    ] {
        let patch = json!({"spec": spec});
        let (code, body) = super::custom::patch(
            &admin,
            &format!("{OPERATIONS}/a"),
            "application/merge-patch+json",
            patch,
        )
        .await;
        assert_eq!(code.is_success(), is_allowed, "{body}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_configuration_refuses_secrets_and_keeps_everything_else() {
    const CONFIGURATIONS: &str = "/apis/keelson.dev/v1/clusterconfigurations";
    let (_server, admin) = TestApiServer::start().await;
    eventually(&admin, CONFIGURATIONS).await;
    let create = |name: &str, spec| {
        let object = json!({"apiVersion": "keelson.dev/v1", "kind": "ClusterConfiguration", "metadata": {"name": name}, "spec": spec});
        admin.create(CONFIGURATIONS, object)
    };
    let unpinned = json!([{"path": "/a", "secretKeyRef": {"name": "a", "key": "a"}}]);
    for (name, spec, expected) in [
        ("other", json!({}), "the name must be cluster"),
        ("cluster", json!({"backup": {"passphrase": "a"}}), "is secret"),
        (
            "cluster",
            json!({"backup": {"passphraseFile": "/a"}}),
            "spec.secretValues",
        ),
        ("cluster", json!({"proxy": {"url": "http://a:b@proxy:1"}}), "is secret"),
        (
            "cluster",
            json!({"registries": {"configs": {"a": {"auth": {"password": "a"}}}}}),
            "is secret",
        ),
        (
            "cluster",
            json!({"registries": "registries.yaml"}),
            "must be of type object",
        ),
        ("cluster", json!({"secretValues": unpinned}), "sha256"),
    ] {
        let (code, body) = create(name, spec).await;
        assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY, "{body}");
        assert!(body["message"].as_str().unwrap().contains(expected), "{body}");
    }
    let spec = json!({
        "api": {"audit": {"policy": {"rules": [{"level": "None"}]}}},
        "backup": {"s3Config": {"endpoint": "https://s3", "accessKeyId": "a"}},
        "extraArgs": {"kubelet": {"v": "2"}},
        "hosts": [{"name": "a", "address": "10.0.0.1", "labels": {"a": "b"}}],
        "kubelet": {"memoryThrottlingFactor": 0.5, "reservedMemory": [{"numaNode": 0}]},
        "manifests": {"a.yaml": "text"},
        "proxy": {"url": "http://proxy:1"},
        "scheduler": {"profiles": [{"schedulerName": "a"}]},
    });
    let (code, created) = create("cluster", spec.clone()).await;
    assert_eq!((code, &created["spec"]), (StatusCode::CREATED, &spec), "{created}");
}

#[tokio::test(flavor = "multi_thread")]
async fn definitions_take_the_permission_to_write_their_objects() {
    const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
    let (server, admin) = TestApiServer::start().await;
    let definition = |name: &str| format!("/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{name}");
    let own = definition("clusterconfigurations.keelson.dev");
    let other = definition("gateways.gateway.networking.k8s.io");
    eventually(&admin, &own).await;
    eventually(&admin, &other).await;
    let rules =
        json!([{"apiGroups": ["apiextensions.k8s.io", "apiregistration.k8s.io"], "resources": ["*"], "verbs": ["*"]}]);
    let metadata = json!({"name": "operator"});
    let role = json!({"metadata": metadata, "rules": rules});
    admin.create(&format!("{RBAC}/clusterroles"), role).await;
    let binding = json!({
        "metadata": metadata,
        "roleRef": {"kind": "ClusterRole", "name": "operator"},
        "subjects": [{"kind": "User", "name": "bob"}],
    });
    admin.create(&format!("{RBAC}/clusterrolebindings"), binding).await;
    let operator = server.client("bob");
    eventually(&operator, &own).await;
    for (client, path, expected) in [
        (&operator, &own, StatusCode::FORBIDDEN),
        (&operator, &other, StatusCode::OK),
        (&admin, &own, StatusCode::OK),
    ] {
        let patch = json!({"metadata": {"labels": {"a": "b"}}});
        let (code, body) = super::custom::patch(client, path, "application/merge-patch+json", patch).await;
        assert_eq!(code, expected, "{body}");
    }
    let (code, body) = operator
        .call(::http::Method::DELETE, &own, "application/json", json!({}))
        .await;
    assert_eq!(code, StatusCode::FORBIDDEN, "{body}");
    let service = json!({
        "metadata": {"name": "v2.keelson.dev"},
        "spec": {"group": "keelson.dev", "version": "v2", "groupPriorityMinimum": 1, "versionPriority": 1},
    });
    let (code, body) = operator
        .create("/apis/apiregistration.k8s.io/v1/apiservices", service)
        .await;
    assert_eq!(code, StatusCode::FORBIDDEN, "{body}");
}

/// The Node authorizer takes a task's node from its name.
#[tokio::test(flavor = "multi_thread")]
async fn volume_task_is_named_after_its_node() {
    const TASKS: &str = "/apis/keelson.dev/v1/volumetasks";
    let (_server, admin) = TestApiServer::start().await;
    eventually(&admin, TASKS).await;
    for (name, node, r#type, expected) in [
        ("a.n1", "n1", "Discard", StatusCode::CREATED),
        ("a.rack.n1", "rack.n1", "Discard", StatusCode::CREATED),
        ("b.rack.n1", "n1", "Discard", StatusCode::UNPROCESSABLE_ENTITY),
        ("b.n2", "n1", "Discard", StatusCode::UNPROCESSABLE_ENTITY),
        ("b.n1", "n1", "Receive", StatusCode::UNPROCESSABLE_ENTITY),
    ] {
        let spec =
            json!({"nodeName": node, "volumeName": "pvc-1", "requestID": "a", "path": "/v/pvc-1", "type": r#type});
        let task =
            json!({"apiVersion": "keelson.dev/v1", "kind": "VolumeTask", "metadata": {"name": name}, "spec": spec});
        let (code, body) = admin.create(TASKS, task).await;
        assert_eq!(code, expected, "{name}: {body}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn owner_of_a_namespace_cannot_reach_other_backups() {
    const BACKUPS: &str = "/apis/keelson.dev/v1/namespaces/default/volumebackups";
    const RESTORES: &str = "/apis/keelson.dev/v1/namespaces/default/volumerestores";
    let (server, admin) = TestApiServer::start().await;
    let binding = json!({
        "metadata": {"name": "owner"},
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "User", "name": "bob"}],
    });
    admin
        .create(
            "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings",
            binding,
        )
        .await;
    let owner = server.client("bob");
    eventually(&owner, BACKUPS).await;
    eventually(&owner, RESTORES).await;
    let object = |path: &str, name: &str, mut spec: serde_json::Value| {
        let kind = if path == BACKUPS {
            "VolumeBackup"
        } else {
            "VolumeRestore"
        };
        spec["claimName"] = "data".into();
        json!({"apiVersion": "keelson.dev/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
    };
    let named = json!({"volumeBackupName": "a"});
    let any = json!({"backup": {
        "repository": "other/data/1", "id": "abcdef01", "time": "2026-01-01T00:00:00Z", "sizeBytes": 1,
        "capacityBytes": 1, "volumeMode": "Filesystem", "storageClassName": "a", "accessModes": ["ReadWriteOnce"],
    }});
    for (path, name, spec) in [
        (BACKUPS, "existing", json!({"existingID": "abcdef01"})),
        (BACKUPS, "unthrottled", json!({"unthrottled": true})),
        (RESTORES, "any", json!({"source": any})),
        (RESTORES, "placed", json!({"source": named, "nodeName": "n1"})),
    ] {
        for (client, expected) in [(&owner, StatusCode::FORBIDDEN), (&admin, StatusCode::CREATED)] {
            let (code, body) = client.create(path, object(path, name, spec.clone())).await;
            assert_eq!(code, expected, "{name}: {body}");
        }
    }
    for (path, spec) in [(BACKUPS, json!({})), (RESTORES, json!({"source": named}))] {
        let mut forged = object(path, "own", spec);
        forged["status"] = any.clone();
        let (code, body) = owner.create(path, forged).await;
        assert_eq!(code, StatusCode::CREATED, "{body}");
        assert!(body["status"]["backup"].is_null(), "{body}");
        let status = format!("{path}/own/status");
        for (client, expected) in [(&owner, StatusCode::FORBIDDEN), (&admin, StatusCode::OK)] {
            let patch = json!({"status": any});
            let (code, body) = super::custom::patch(client, &status, "application/merge-patch+json", patch).await;
            assert_eq!(code, expected, "{body}");
        }
    }
    // Two are unfinished already.
    for number in 3..=101 {
        let (code, body) = owner
            .create(BACKUPS, object(BACKUPS, &format!("b{number}"), json!({})))
            .await;
        assert_eq!(code == StatusCode::CREATED, number <= 100, "{number}: {body}");
    }
}
