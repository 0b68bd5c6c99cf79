//! Tries to create, delete and change each object of `objects.yaml`, one field at a time.

use ::http::{Method, StatusCode};
use serde_json::{Value, json};

use super::{CREDENTIALS, Caller, objects_of};
use crate::{TestApiServer, TestClient};

/// The changes that are tried on every object.
fn metadata_changes() -> Value {
    json!({
        "metadata:annotations": {"a": "b"},
        "metadata:labels": {"a": "b"},
        "metadata:finalizers": ["example.com/a"],
        "metadata:ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": "none", "uid": "1"}],
    })
}

fn lacks_verb(response: &Value, verb: &str) -> bool {
    let message = response["message"].as_str().unwrap_or_default();
    message.contains(&format!("cannot {verb} resource"))
}

async fn changeable_fields(caller: &mut Caller, admin: &TestClient, path: &str, changes: &Value) -> Vec<String> {
    let (_, stored) = admin.get(path).await;
    let mut fields = Vec::new();
    for (field, value) in [&metadata_changes(), changes]
        .into_iter()
        .filter_map(Value::as_object)
        .flatten()
    {
        let patch = field.rsplit(':').fold(value.clone(), |inner, key| json!({key: inner}));
        let read = |object: &Value| field.split(':').fold(object, |outer, key| &outer[key]).clone();
        let dry_run = format!("{path}?dryRun=All");
        let (mut code, mut response) = caller.call(Method::PATCH, &dry_run, &patch).await;
        if lacks_verb(&response, "patch") {
            let mut changed = stored.clone();
            *field.split(':').fold(&mut changed, |outer, key| &mut outer[key]) = value.clone();
            (code, response) = caller.call(Method::PUT, &dry_run, &changed).await;
        }
        if lacks_verb(&response, "update") {
            break;
        }
        // An invalid value would hide that the field can change.
        let is_immutable = response["message"]
            .as_str()
            .is_some_and(|text| text.contains("immutable"));
        assert!(
            [200, 403, 404].contains(&code.as_u16()) || is_immutable,
            "{path} {patch}: {response}"
        );
        if code == StatusCode::OK && read(&response) != read(&stored) {
            fields.push(field.replace(':', "."));
        }
    }
    fields
}

/// The requests that succeed, other than changes.
async fn possible_actions(caller: &mut Caller, admin: &TestClient, entry: &Value, name: &str) -> Vec<&'static str> {
    let collection = entry["path"].as_str().unwrap();
    let (_, pod) = admin.get(&format!("/api/v1/namespaces/default/pods/{name}")).await;
    let token = json!({"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": name, "uid": pod["metadata"]["uid"]}}});
    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}});
    let (_, node) = admin.get(&format!("/api/v1/nodes/{name}")).await;
    let mirror = json!({"metadata": {"name": format!("mirror-{name}"), "labels": {"app": "any"}, "annotations": {"kubernetes.io/config.mirror": "h"},
        "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": name, "uid": node["metadata"]["uid"], "controller": true}]},
        "apiVersion": "v1", "kind": "Pod", "spec": {"nodeName": name, "containers": [{"name": "c", "image": "i"}]}});
    let mut renamed = mirror.clone();
    renamed["metadata"]["name"] = "database-0".into();
    let mut actions = Vec::new();
    for (action, method, suffix, body) in [
        ("create", Method::POST, String::new(), &entry["object"]),
        (
            "create a mirror pod with any labels",
            Method::POST,
            String::new(),
            &mirror,
        ),
        (
            "create a mirror pod with any name",
            Method::POST,
            String::new(),
            &renamed,
        ),
        ("delete", Method::DELETE, format!("/{name}"), &Value::Null),
        ("evict", Method::POST, format!("/{name}/eviction"), &eviction),
        ("get a pod's token", Method::POST, format!("/{name}/token"), &token),
        (
            "get an unbound token",
            Method::POST,
            format!("/{name}/token"),
            &json!({}),
        ),
    ] {
        let is_for_pods = [&mirror, &renamed, &eviction].contains(&body);
        if (is_for_pods && !collection.ends_with("/pods"))
            || (suffix.ends_with("/token") && !collection.ends_with("/serviceaccounts"))
        {
            continue;
        }
        let (code, _) = caller
            .call(method, &format!("{collection}{suffix}?dryRun=All"), body)
            .await;
        // The conflict with the existing object comes after admission.
        if code.is_success() || code == StatusCode::CONFLICT {
            actions.push(action);
        }
    }
    actions
}

pub(super) async fn table(server: &TestApiServer, admin: &TestClient) -> Vec<String> {
    let mut lines = Vec::new();
    for credential in CREDENTIALS {
        for entry in [objects_of("own"), objects_of("other")].concat() {
            let mut caller = Caller::connect(server, credential).await;
            let name = entry["object"]["metadata"]["name"].as_str().unwrap();
            let path = format!("{}/{name}", entry["path"].as_str().unwrap());
            let actions = possible_actions(&mut caller, admin, &entry, name).await;
            if !actions.is_empty() {
                lines.push(format!("{credential} | {path} | {}", actions.join(", ")));
            }
            for path in [path.clone(), format!("{path}/status")] {
                let fields = changeable_fields(&mut caller, admin, &path, &entry["changes"]).await;
                if !fields.is_empty() {
                    lines.push(format!("{credential} | {path} | change {}", fields.join(" ")));
                }
            }
        }
    }
    lines
}
