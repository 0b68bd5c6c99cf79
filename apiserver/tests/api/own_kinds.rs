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
