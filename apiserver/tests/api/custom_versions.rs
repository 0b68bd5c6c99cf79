//! Versions of custom resources: defaults, deprecation, conversion webhooks and managed fields.

use std::sync::{Arc, Mutex};

use ::http::{Method, StatusCode};
use api::At;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use super::custom::{CRDS, FOOS, WatchStream, condition, crd, establish, foo, patch, until};
use super::tls_server;
use super::webhooks::{self, FakeWebhookServer};
use crate::{TestApiServer, TestClient};

const FOOS2: &str = "/apis/a.example/v2/namespaces/default/foos";

#[tokio::test(flavor = "multi_thread")]
async fn versions_differ_in_name_and_schema() {
    let (server, admin) = TestApiServer::start().await;
    let mut two = crd();
    let mut v2 = two["spec"]["versions"][0].clone();
    v2["name"] = "v2".into();
    v2["storage"] = false.into();
    v2["deprecated"] = true.into();
    v2["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]
        .as_object_mut()
        .unwrap()
        .remove("free");
    two["spec"]["versions"].as_array_mut().unwrap().push(v2);
    establish(&admin, two).await;
    let (code, _) = admin
        .create(FOOS, foo("one", json!({"color": "red", "free": {"x": 1}})))
        .await;
    assert_eq!(code, StatusCode::CREATED);
    let response = admin
        .send(
            Method::GET,
            "/apis/a.example/v2/namespaces/default/foos/one",
            "",
            Value::Null,
        )
        .await;
    assert_eq!(
        response.headers()["warning"],
        "299 - \"a.example/v2 Foo is deprecated\""
    );
    let bytes = response.into_body().collect().await.unwrap().to_bytes();
    let shown: Value = serde_json::from_slice(&bytes).unwrap();
    assert_eq!(
        (&shown["apiVersion"], &shown["spec"]),
        (&json!("a.example/v2"), &json!({"color": "red", "replicas": 1}))
    );
    let (_, group) = admin.get("/apis/a.example").await;
    assert_eq!(group["preferredVersion"]["version"], "v2");
    let (code, refused) = admin
        .create("/apis/a.example/v2/namespaces/default/foos", foo("two", json!({})))
        .await;
    assert_eq!(code, StatusCode::BAD_REQUEST, "{refused}");
    server.stop().await;
}

/// A webhook between v1 (`spec.color`) and v2 (`spec.paint`).
fn convert(request: &[u8]) -> Value {
    let review: Value = serde_json::from_slice(request).unwrap();
    let request = &review["request"];
    let to = request["desiredAPIVersion"].as_str().unwrap();
    let (from, into) = match to {
        "a.example/v2" => ("color", "paint"),
        _ => ("paint", "color"),
    };
    let objects = request["objects"].as_array().unwrap().iter().cloned();
    let converted: Vec<Value> = objects
        .map(|mut object| {
            object["apiVersion"] = to.into();
            // Managed fields are converted through partial objects.
            if let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut)
                && let Some(value) = spec.remove(from)
            {
                spec.insert(into.to_owned(), value);
            }
            object["metadata"]["annotations"]["a.example/converted"] = to.into();
            object
        })
        .collect();
    json!({"apiVersion": review["apiVersion"], "kind": "ConversionReview",
        "response": {"uid": request["uid"], "result": {"status": "Success"}, "convertedObjects": converted}})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_webhook_converts_between_versions() {
    let (server, admin) = TestApiServer::start().await;
    let hook = tls_server::serve(&["localhost", "127.0.0.1"], |request| {
        (StatusCode::OK, Vec::new(), convert(&request.body).to_string().into())
    })
    .await;
    establish(&admin, two_version_crd(hook.address.port(), &hook.bundle)).await;

    let foos2 = FOOS2;
    let two =
        json!({"apiVersion": "a.example/v2", "kind": "Foo", "metadata": {"name": "two"}, "spec": {"paint": "green"}});
    let (code, created) = admin.create(foos2, two).await;
    assert_eq!(
        (code, &created["apiVersion"], &created["spec"]["paint"]),
        (StatusCode::CREATED, &json!("a.example/v2"), &json!("green")),
        "{created}"
    );
    let (_, stored) = admin.get(&format!("{FOOS}/two")).await;
    assert_eq!(stored["spec"], json!({"color": "green", "replicas": 1}), "{stored}");
    let (code, _) = admin.create(FOOS, foo("one", json!({"color": "red"}))).await;
    assert_eq!(code, StatusCode::CREATED);

    let (_, list) = admin.get(foos2).await;
    let paints: Vec<&str> = list["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|foo| foo["spec"]["paint"].as_str().unwrap())
        .collect();
    assert_eq!(paints, ["red", "green"]);
    let (_, red) = admin.get(&format!("{foos2}?fieldSelector=spec.paint%3Dred")).await;
    assert_eq!(
        (
            red["items"].as_array().unwrap().len(),
            &red["items"][0]["metadata"]["name"]
        ),
        (1, &json!("one"))
    );
    let (code, now) = patch(
        &admin,
        &format!("{foos2}/one"),
        "application/merge-patch+json",
        json!({"spec": {"paint": "green"}}),
    )
    .await;
    assert_eq!(
        (code, &now["spec"]["paint"]),
        (StatusCode::OK, &json!("green")),
        "{now}"
    );
    let mut events = WatchStream::watch(&admin, &format!("{foos2}?watch=true")).await;
    for name in ["one", "two"] {
        let event = events.next().await.unwrap();
        assert_eq!(
            (&event["object"]["metadata"]["name"], &event["object"]["spec"]["paint"]),
            (&json!(name), &json!("green"))
        );
    }
    patch(
        &admin,
        &format!("{FOOS}/one"),
        "application/merge-patch+json",
        json!({"spec": {"color": "red"}}),
    )
    .await;
    assert_eq!(events.next().await.unwrap()["object"]["spec"]["paint"], "red");

    // A watch with a v2-only field selector sees objects enter and leave.
    let mut greens = WatchStream::watch(&admin, &format!("{foos2}?watch=true&fieldSelector=spec.paint%3Dgreen")).await;
    let mut next_event = async || {
        let event = greens.next().await.unwrap();
        let text = |pointer: &str| event.at(pointer).unwrap().as_str().unwrap().to_owned();
        [text("/type"), text("/object/metadata/name"), text("/object/spec/paint")]
    };
    assert_eq!(next_event().await, ["ADDED", "two", "green"]);
    for color in ["green", "green", "red", "green"] {
        let change = json!({"spec": {"color": color, "replicas": 2}});
        let merge = "application/merge-patch+json";
        patch(&admin, &format!("{FOOS}/one"), merge, change).await;
        patch(&admin, &format!("{FOOS}/one"), merge, json!({"spec": {"replicas": 3}})).await;
    }
    let expected = [
        "ADDED", "MODIFIED", "MODIFIED", "MODIFIED", "DELETED", "ADDED", "MODIFIED",
    ];
    for kind in expected {
        assert_eq!(next_event().await, [kind, "one", "green"]);
    }
    admin
        .call(Method::DELETE, &format!("{FOOS}/two"), "", Value::Null)
        .await;
    assert_eq!(next_event().await, ["DELETED", "two", "green"]);

    // A webhook that only handles v2 sees and mutates objects written in v1.
    let green = json!([{"op": "replace", "path": "/spec/paint", "value": "green"}]);
    let painter = FakeWebhookServer::start(move |_, _| webhooks::patch(green.clone())).await;
    let rules =
        json!([{"operations": ["CREATE"], "apiGroups": ["a.example"], "apiVersions": ["v2"], "resources": ["foos"]}]);
    let hook = painter.hook("/m", &[], json!({"rules": rules}));
    webhooks::configure(&admin, webhooks::MUTATING, "m", json!([hook])).await;
    let (code, created) = admin.create(FOOS, foo("three", json!({"color": "red"}))).await;
    assert_eq!(
        (code, &created["apiVersion"], &created["spec"]["color"]),
        (StatusCode::CREATED, &json!("a.example/v1"), &json!("green")),
        "{created}"
    );
    let request = painter.take();
    assert_eq!(
        (request.len(), &request[0].1["object"]["spec"]["paint"]),
        (1, &json!("red"))
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conversion_webhook_failure_is_reported() {
    let (server, admin) = TestApiServer::start().await;
    let hook = tls_server::serve(&["localhost", "127.0.0.1"], |request| {
        let review: Value = serde_json::from_slice(&request.body).unwrap();
        let response = json!({"apiVersion": review["apiVersion"], "kind": "ConversionReview", "response": {
            "uid": review["request"]["uid"], "result": {"status": "Failed", "message": "no such paint"}}});
        (StatusCode::OK, Vec::new(), response.to_string().into())
    })
    .await;
    let mut crd = crd();
    let mut v2 = crd["spec"]["versions"][0].clone();
    v2["name"] = "v2".into();
    v2["storage"] = false.into();
    crd["spec"]["versions"].as_array_mut().unwrap().push(v2);
    crd["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": {"conversionReviewVersions": ["v1"],
        "clientConfig": {"url": format!("https://localhost:{}/convert", hook.address.port()), "caBundle": hook.bundle}}});
    establish(&admin, crd).await;
    admin.create(FOOS, foo("one", json!({}))).await;
    let (code, failed) = admin.get("/apis/a.example/v2/namespaces/default/foos/one").await;
    assert_eq!(code, StatusCode::INTERNAL_SERVER_ERROR);
    let message = failed["message"].as_str().unwrap();
    assert!(
        message.ends_with("conversion webhook for a.example/v1, Kind=Foo failed: no such paint"),
        "{message}"
    );
    server.stop().await;
}

/// A CRD with v1 (`spec.color`) and v2 (`spec.paint`).
fn two_version_crd(port: u16, bundle: &str) -> Value {
    let mut crd = crd();
    let mut v2 = crd["spec"]["versions"][0].clone();
    v2["name"] = "v2".into();
    v2["storage"] = false.into();
    v2["selectableFields"] = json!([{"jsonPath": ".spec.paint"}]);
    v2["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"] =
        json!({"paint": {"type": "string"}, "replicas": {"type": "integer"}});
    crd["spec"]["versions"].as_array_mut().unwrap().push(v2);
    crd["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": {"conversionReviewVersions": ["v1"],
        "clientConfig": {"url": format!("https://localhost:{port}/convert"), "caBundle": bundle}}});
    crd
}

async fn apply(admin: &TestClient, path: &str, manager: &str, version: &str, spec: Value) -> (StatusCode, Value) {
    let config =
        json!({"apiVersion": format!("a.example/{version}"), "kind": "Foo", "metadata": {"name": "one"}, "spec": spec});
    let path = format!("{path}/one?fieldManager={manager}");
    patch(admin, &path, "application/apply-patch+yaml", config).await
}

#[tokio::test(flavor = "multi_thread")]
async fn fields_are_managed_across_versions_that_a_webhook_converts() {
    let (server, admin) = TestApiServer::start().await;
    let hook = tls_server::serve(&["localhost", "127.0.0.1"], |request| {
        (StatusCode::OK, Vec::new(), convert(&request.body).to_string().into())
    })
    .await;
    establish(&admin, two_version_crd(hook.address.port(), &hook.bundle)).await;
    let (code, created) = apply(&admin, FOOS, "a", "v1", json!({"color": "red", "replicas": 2})).await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    // The v1 manager owns the field whatever v2 calls it; the conflict uses the v1 name.
    let (code, conflict) = apply(&admin, FOOS2, "b", "v2", json!({"paint": "green"})).await;
    assert_eq!(code, StatusCode::CONFLICT, "{conflict}");
    assert_eq!(conflict["details"]["causes"][0]["field"], ".spec.color");
    let (code, now) = apply(&admin, FOOS2, "b", "v2", json!({"replicas": 2})).await;
    assert_eq!(code, StatusCode::OK, "{now}");
    let managers = |object: &Value| -> Vec<(String, String)> {
        let all = object["metadata"]["managedFields"].as_array().unwrap().iter();
        let text = |entry: &Value, key: &str| entry[key].as_str().unwrap().to_owned();
        all.map(|entry| (text(entry, "manager"), text(entry, "apiVersion")))
            .collect()
    };
    // A manager that changed nothing has no timestamp and sorts first.
    let both = [("b", "a.example/v2"), ("a", "a.example/v1")].map(|(a, b)| (a.to_owned(), b.to_owned()));
    assert_eq!(managers(&now), both);
    // A shared field stays while one manager still applies it.
    let (_, now) = apply(&admin, FOOS, "a", "v1", json!({"color": "red"})).await;
    assert_eq!(now["spec"], json!({"color": "red", "replicas": 2}));
    let (_, now) = apply(&admin, FOOS2, "b", "v2", json!({})).await;
    assert_eq!(now["spec"]["paint"], "red");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_storage_version_defaults_on_read() {
    let (server, admin) = TestApiServer::start().await;
    let with = |name: &str, storage: bool| {
        let flags = ["v1", "v2"].map(|flag| {
            let mut schema = json!({"type": "boolean"});
            if flag == name {
                schema["default"] = true.into();
            }
            (flag.to_owned(), schema)
        });
        let spec = json!({"type": "object", "properties": Value::Object(flags.into_iter().collect())});
        json!({"name": name, "served": true, "storage": storage,
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}})
    };
    let mut crd = crd();
    crd["spec"]["versions"] = json!([with("v1", true), with("v2", false)]);
    establish(&admin, crd).await;
    admin.create(FOOS, foo("one", json!({}))).await;
    let (_, one) = admin.get(&format!("{FOOS2}/one")).await;
    assert_eq!(one["spec"], json!({"v1": true}));
    let two = json!({"apiVersion": "a.example/v2", "kind": "Foo", "metadata": {"name": "two"}, "spec": {}});
    let (_, two) = admin.create(FOOS2, two).await;
    assert_eq!(two["spec"], json!({"v1": true, "v2": true}));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn crd_with_invalid_ca_bundle_waits() {
    let (server, admin) = TestApiServer::start().await;
    let (code, _) = admin.create(CRDS, two_version_crd(1, "Q2c9PQ==")).await;
    assert_eq!(code, StatusCode::CREATED);
    let path = format!("{CRDS}/foos.a.example");
    let crd = until(&admin, &path, |_, crd| condition(crd, "NamesAccepted") == "True").await;
    assert_eq!(crd["status"]["conditions"][1]["reason"], "InvalidCABundle");
    let none = json!({"spec": {"conversion": {"strategy": "None", "webhook": null}}});
    let (code, now) = patch(&admin, &path, "application/merge-patch+json", none).await;
    assert_eq!(code, StatusCode::OK, "{now}");
    until(&admin, &path, |_, crd| condition(crd, "Established") == "True").await;
    let bundle = two_version_crd(1, "Q2c9PQ==")["spec"]["conversion"].clone();
    let change = json!({"spec": {"conversion": bundle}});
    let (code, refused) = patch(&admin, &path, "application/merge-patch+json", change).await;
    assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY);
    let field = &refused["details"]["causes"][0]["field"];
    assert_eq!(field, "spec.conversion.webhookClientConfig.caBundle");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_patch_rewrites_an_object_in_the_storage_version() {
    let (server, admin) = TestApiServer::start().await;
    let crd = crd();
    let mut versions = json!([crd["spec"]["versions"][0], crd["spec"]["versions"][0]]);
    (versions[0]["storage"], versions[1]["name"]) = (false.into(), "v2".into());
    establish(&admin, crd).await;
    let (_, created) = admin.create(FOOS, foo("one", json!({"color": "red"}))).await;
    let merge = async |path: &str, body: Value| {
        let (code, object) = admin
            .call(Method::PATCH, path, "application/merge-patch+json", body)
            .await;
        assert_eq!(code, StatusCode::OK, "{object}");
        object["metadata"]["resourceVersion"].clone()
    };
    let one = format!("{FOOS}/one");
    assert_eq!(merge(&one, json!({})).await, created["metadata"]["resourceVersion"]);

    merge(
        &format!("{CRDS}/foos.a.example"),
        json!({"spec": {"versions": versions}}),
    )
    .await;
    let (code, _) = admin.get(&format!("{FOOS2}/one")).await;
    assert_eq!(code, StatusCode::OK);
    let migrated = merge(&one, json!({})).await;
    assert_ne!(migrated, created["metadata"]["resourceVersion"]);
    assert_eq!(merge(&one, json!({})).await, migrated);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bookmark_does_not_skip_an_event_that_is_being_converted() {
    let (server, admin) = TestApiServer::start().await;
    let (called, mut calls) = tokio::sync::mpsc::unbounded_channel();
    let hook = tls_server::serve(&["localhost", "127.0.0.1"], move |request| {
        let (release, released) = std::sync::mpsc::channel::<()>();
        drop(called.send(release));
        tokio::task::block_in_place(|| released.recv().unwrap_err());
        (StatusCode::OK, Vec::new(), convert(&request.body).to_string().into())
    })
    .await;
    establish(&admin, two_version_crd(hook.address.port(), &hook.bundle)).await;
    let path = format!("{FOOS2}?watch=true&allowWatchBookmarks=true");
    let watch = admin.send(Method::GET, &path, "", Value::Null).await;
    assert_eq!(
        admin.create(FOOS, foo("one", json!({"color": "red"}))).await.0,
        StatusCode::CREATED
    );
    let unanswered = calls.recv().await.unwrap();
    server.shutdown.request();
    assert_eq!(watch.into_body().collect().await.unwrap().to_bytes(), "");
    drop(unanswered);
    server.task.await.unwrap().unwrap();
}

/// Installs the CRD with a webhook that fails for the object `unconvertible`. Returns the object count of each review.
async fn establish_with_recording_webhook(admin: &TestClient) -> Arc<Mutex<Vec<usize>>> {
    let reviews = Arc::new(Mutex::new(Vec::new()));
    let recorded = reviews.clone();
    let hook = tls_server::serve(&["localhost"], move |request| {
        let mut review = convert(&request.body);
        let objects = review["response"]["convertedObjects"].as_array().unwrap();
        recorded.lock().unwrap().push(objects.len());
        if objects
            .iter()
            .any(|object| object["metadata"]["name"] == "unconvertible")
        {
            review["response"]["result"]["status"] = "Failed".into();
        }
        (StatusCode::OK, Vec::new(), review.to_string().into())
    })
    .await;
    establish(admin, two_version_crd(hook.address.port(), &hook.bundle)).await;
    reviews
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_and_lists_share_conversions_until_the_crd_changes() {
    let (server, admin) = TestApiServer::start().await;
    let reviews = establish_with_recording_webhook(&admin).await;
    let mut watches = Vec::new();
    for _ in 0..5 {
        watches.push(WatchStream::watch(&admin, &format!("{FOOS2}?watch=true")).await);
    }
    for name in ["a", "b", "c"] {
        admin.create(FOOS, foo(name, json!({"color": "red"}))).await;
        for watch in &mut watches {
            assert_eq!(watch.next().await.unwrap()["object"]["spec"]["paint"], "red");
        }
    }
    assert_eq!(admin.get(FOOS2).await.1["items"][2]["spec"]["paint"], "red");
    assert_eq!(*reviews.lock().unwrap(), [1, 1, 1]);

    let change = json!([{"op": "add", "path": "/spec/versions/1/deprecated", "value": true}]);
    patch(
        &admin,
        &format!("{CRDS}/foos.a.example"),
        "application/json-patch+json",
        change,
    )
    .await;
    assert_eq!(watches[0].next().await, None);
    admin.get(FOOS2).await;
    assert_eq!(*reviews.lock().unwrap(), [1, 1, 1, 3]);
    server.stop().await;
}

fn large_foo(name: &str) -> Value {
    foo(name, json!({"color": "red", "free": {"text": "x".repeat(400_000)}}))
}

#[tokio::test(flavor = "multi_thread")]
async fn conversion_reviews_are_bounded_by_size() {
    let (server, admin) = TestApiServer::start().await;
    let reviews = establish_with_recording_webhook(&admin).await;
    for name in ["a", "b", "c", "d", "e"] {
        admin.create(FOOS, large_foo(name)).await;
    }
    assert_eq!(admin.get(FOOS2).await.1["items"][4]["spec"]["paint"], "red");
    assert_eq!(*reviews.lock().unwrap(), [2, 2, 1]);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn converted_events_do_not_wait_for_later_batches() {
    let (server, admin) = TestApiServer::start().await;
    establish_with_recording_webhook(&admin).await;
    let (_, list) = admin.get(FOOS).await;
    for name in ["a", "unconvertible"] {
        admin.create(FOOS, large_foo(name)).await;
    }
    for revision in [list["metadata"]["resourceVersion"].as_str().unwrap(), "0"] {
        let mut watch = WatchStream::watch(&admin, &format!("{FOOS2}?watch=true&resourceVersion={revision}")).await;
        assert_eq!(watch.next().await.unwrap()["object"]["spec"]["paint"], "red");
        assert_eq!(watch.next().await.unwrap()["object"]["code"], 500);
    }
    server.stop().await;
}
