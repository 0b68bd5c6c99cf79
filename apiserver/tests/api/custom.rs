//! The lifecycle of a CRD and its custom resources.

use std::time::Duration;

use ::http::{Method, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde_json::{Value, json};
use testing::Wait;

use crate::{TestApiServer, TestClient};

pub(super) const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
pub(super) const FOOS: &str = "/apis/a.example/v1/namespaces/default/foos";

fn schema() -> Value {
    json!({"type": "object", "required": ["spec"], "properties": {
        "spec": {"type": "object", "properties": {
            "replicas": {"type": "integer", "minimum": 0, "default": 1},
            "color": {"type": "string", "enum": ["red", "green"]},
            "ports": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"], "items": {
                "type": "object", "required": ["name"], "properties": {"name": {"type": "string"}, "port": {"type": "integer"}}}},
            "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}},
        "status": {"type": "object", "properties": {"replicas": {"type": "integer"}, "selector": {"type": "string"},
            "conditions": {"type": "array", "items": {"type": "object", "properties": {"type": {"type": "string"}, "status": {"type": "string"}}}}}}}})
}

pub(super) fn crd() -> Value {
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "foos.a.example"},
        "spec": {
            "group": "a.example", "scope": "Namespaced",
            "names": {"plural": "foos", "kind": "Foo", "shortNames": ["fo"], "categories": ["all"]},
            "versions": [{
                "name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema()},
                "subresources": {"status": {}, "scale": {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas", "labelSelectorPath": ".status.selector"}},
                "selectableFields": [{"jsonPath": ".spec.color"}],
                "additionalPrinterColumns": [
                    {"name": "Color", "type": "string", "jsonPath": ".spec.color"},
                    {"name": "Replicas", "type": "integer", "jsonPath": ".spec.replicas"},
                    {"name": "Ready", "type": "string", "jsonPath": ".status.conditions[?(@.type==\"Ready\")].status", "priority": 1}],
            }],
        },
    })
}

pub(super) fn foo(name: &str, spec: Value) -> Value {
    json!({"apiVersion": "a.example/v1", "kind": "Foo", "metadata": {"name": name}, "spec": spec})
}

/// Polls until `wanted` holds.
pub(super) async fn until(admin: &TestClient, path: &str, wanted: impl Fn(StatusCode, &Value) -> bool) -> Value {
    let wait = Wait::at_most(Duration::from_secs(20)).every(Duration::from_millis(10));
    loop {
        let (code, body) = admin.get(path).await;
        if wanted(code, &body) {
            return body;
        }
        wait.pause(&format!("{path} stays {code} {body}")).await;
    }
}

pub(super) fn condition<'a>(crd: &'a Value, ty: &str) -> &'a Value {
    let conditions = crd["status"]["conditions"].as_array().into_iter().flatten();
    conditions
        .into_iter()
        .find(|c| c["type"] == ty)
        .map_or(&Value::Null, |c| &c["status"])
}

pub(super) async fn establish(admin: &TestClient, crd: Value) -> Value {
    let path = format!("{CRDS}/{}", crd["metadata"]["name"].as_str().unwrap());
    let (code, created) = admin.create(CRDS, crd).await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    assert_eq!(created["metadata"]["generation"], 1);
    until(admin, &path, |_, crd| condition(crd, "Established") == "True").await
}

pub(super) async fn patch(admin: &TestClient, path: &str, content_type: &str, body: Value) -> (StatusCode, Value) {
    admin.call(Method::PATCH, path, content_type, body).await
}

/// This is how new Gateways show that they are waiting for a controller.
#[tokio::test(flavor = "multi_thread")]
async fn status_is_defaulted_from_the_schema() {
    let (server, admin) = TestApiServer::start().await;
    let waiting = json!({"conditions": [{"type": "Accepted", "status": "Unknown"}]});
    let mut crd = crd();
    crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["status"]["default"] = waiting.clone();
    establish(&admin, crd).await;
    let mut sent = foo("one", json!({"color": "red"}));
    sent["status"] = json!({"replicas": 7});
    let (code, created) = admin.create(FOOS, sent).await;
    assert_eq!((code, &created["status"]), (StatusCode::CREATED, &waiting), "{created}");
    let (_, read) = admin.get(&format!("{FOOS}/one")).await;
    assert_eq!(read["status"], waiting);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn crd_serves_a_new_kind() {
    let (server, admin) = TestApiServer::start().await;
    let created = establish(&admin, crd()).await;
    assert_eq!(created["spec"]["names"]["singular"], "foo");
    assert_eq!(created["status"]["acceptedNames"], created["spec"]["names"]);
    assert_eq!(created["status"]["storedVersions"], json!(["v1"]));

    let (_, groups) = admin.get("/apis").await;
    assert!(
        groups["groups"]
            .as_array()
            .unwrap()
            .iter()
            .any(|g| g["name"] == "a.example")
    );
    let (_, list) = admin.get("/apis/a.example/v1").await;
    let names: Vec<&str> = list["resources"]
        .as_array()
        .unwrap()
        .iter()
        .map(|r| r["name"].as_str().unwrap())
        .collect();
    assert_eq!(names, ["foos", "foos/status", "foos/scale"]);
    assert_eq!(list["resources"][0]["shortNames"], json!(["fo"]));

    // Defaults, pruning, generation.
    let (code, one) = admin
        .create(
            FOOS,
            foo("one", json!({"color": "red", "unknown": 1, "free": {"any": [1]}})),
        )
        .await;
    assert_eq!(code, StatusCode::CREATED, "{one}");
    assert_eq!(
        one["spec"],
        json!({"color": "red", "replicas": 1, "free": {"any": [1]}})
    );
    assert_eq!(
        (&one["metadata"]["generation"], &one["metadata"]["namespace"]),
        (&json!(1), &json!("default"))
    );

    // Validation errors name the fields.
    let (code, refused) = admin
        .create(FOOS, foo("two", json!({"replicas": -1, "color": "blue"})))
        .await;
    assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY);
    let message = refused["message"].as_str().unwrap();
    assert!(message.starts_with("Foo.a.example \"two\" is invalid: "), "{message}");
    assert!(
        message
            .contains("spec.replicas: Invalid value: -1: spec.replicas in body should be greater than or equal to 0"),
        "{message}"
    );
    assert!(
        message.contains("spec.color: Unsupported value: \"blue\": supported values: \"red\", \"green\""),
        "{message}"
    );
    let fields: Vec<&str> = refused["details"]["causes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|c| c["field"].as_str().unwrap())
        .collect();
    assert_eq!(fields, ["spec.color", "spec.replicas", ".spec.replicas"]);
    let (code, refused) = admin
        .create(
            &format!("{FOOS}?fieldValidation=Strict"),
            foo("two", json!({"unknown": 1})),
        )
        .await;
    assert_eq!(code, StatusCode::BAD_REQUEST);
    assert!(
        refused["message"]
            .as_str()
            .unwrap()
            .contains("strict decoding error: unknown field \"spec.unknown\""),
        "{refused}"
    );

    // A list, a table, a selectable field.
    admin.create(FOOS, foo("two", json!({"color": "green"}))).await;
    let (_, list) = admin.get(FOOS).await;
    assert_eq!(
        (&list["kind"], list["items"].as_array().unwrap().len()),
        (&json!("FooList"), 2)
    );
    let (_, green) = admin.get(&format!("{FOOS}?fieldSelector=spec.color%3Dgreen")).await;
    assert_eq!(green["items"][0]["metadata"]["name"], "two");
    let (code, _) = admin.get(&format!("{FOOS}?fieldSelector=spec.replicas%3D1")).await;
    assert_eq!(code, StatusCode::BAD_REQUEST);
    let response = super::http::send(
        &server,
        Some(&server.dir.path().join("admin")),
        Method::GET,
        FOOS,
        &[("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")],
        Value::Null,
    )
    .await;
    assert_eq!(response.body["rows"][0]["cells"], json!(["one", "red", 1, null]));
    assert_eq!(response.body["columnDefinitions"][3]["priority"], 1);
    let response = super::http::send(
        &server,
        Some(&server.dir.path().join("admin")),
        Method::GET,
        FOOS,
        &[("accept", "application/vnd.kubernetes.protobuf")],
        Value::Null,
    )
    .await;
    assert_eq!(response.code, StatusCode::NOT_ACCEPTABLE);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn custom_resources_support_all_writes() {
    let (server, admin) = TestApiServer::start().await;
    establish(&admin, crd()).await;
    let one = format!("{FOOS}/one");
    let (_, created) = admin.create(FOOS, foo("one", json!({"color": "red"}))).await;

    // An update needs a resourceVersion and does not touch the status.
    let mut changed = created.clone();
    changed["spec"]["replicas"] = 3.into();
    changed["status"] = json!({"replicas": 9});
    let mut blind = changed.clone();
    blind["metadata"].as_object_mut().unwrap().remove("resourceVersion");
    let (code, refused) = admin.call(Method::PUT, &one, "application/json", blind).await;
    assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY, "{refused}");
    let (code, now) = admin.call(Method::PUT, &one, "application/json", changed).await;
    assert_eq!(
        (code, &now["metadata"]["generation"], now.get("status")),
        (StatusCode::OK, &json!(2), None),
        "{now}"
    );

    // A status update changes only the status.
    let mut status = now.clone();
    status["spec"]["replicas"] = 7.into();
    status["status"] = json!({"replicas": 3, "selector": "app=x", "conditions": [{"type": "Ready", "status": "True"}]});
    let (code, now) = admin
        .call(Method::PUT, &format!("{one}/status"), "application/json", status)
        .await;
    assert_eq!(
        (code, &now["spec"]["replicas"], &now["metadata"]["generation"]),
        (StatusCode::OK, &json!(3), &json!(2)),
        "{now}"
    );

    // Scale, and a subresource that does not exist.
    let (code, not_found) = admin.get(&format!("{one}/log")).await;
    assert_eq!(
        (code, &not_found["message"]),
        (StatusCode::NOT_FOUND, &json!("foos.a.example \"one\" not found"))
    );
    let (_, scale) = admin.get(&format!("{one}/scale")).await;
    assert_eq!(
        (&scale["spec"]["replicas"], &scale["status"]),
        (&json!(3), &json!({"replicas": 3, "selector": "app=x"}))
    );
    let (code, scale) = patch(
        &admin,
        &format!("{one}/scale"),
        "application/merge-patch+json",
        json!({"spec": {"replicas": 5}}),
    )
    .await;
    assert_eq!(
        (code, &scale["spec"]["replicas"]),
        (StatusCode::OK, &json!(5)),
        "{scale}"
    );
    let (_, now) = admin.get(&one).await;
    assert_eq!(
        (
            &now["spec"]["replicas"],
            &now["metadata"]["generation"],
            &now["status"]["replicas"]
        ),
        (&json!(5), &json!(3), &json!(3))
    );

    // Patches.
    let (code, now) = patch(
        &admin,
        &one,
        "application/merge-patch+json",
        json!({"spec": {"color": null}}),
    )
    .await;
    assert_eq!((code, now["spec"].get("color")), (StatusCode::OK, None));
    let (code, _) = patch(
        &admin,
        &one,
        "application/json-patch+json",
        json!([{"op": "replace", "path": "/spec/replicas", "value": 6}]),
    )
    .await;
    assert_eq!(code, StatusCode::OK);
    let (code, refused) = patch(&admin, &one, "application/strategic-merge-patch+json", json!({})).await;
    assert_eq!(code, StatusCode::UNSUPPORTED_MEDIA_TYPE);
    assert!(
        refused["message"]
            .as_str()
            .unwrap()
            .ends_with("application/json-patch+json, application/merge-patch+json, application/apply-patch+yaml"),
        "{refused}"
    );

    // Server-side apply honours list keys.
    let apply = |ports: Value| json!({"apiVersion": "a.example/v1", "kind": "Foo", "metadata": {"name": "one"}, "spec": {"ports": ports}});
    let (code, now) = patch(
        &admin,
        &format!("{one}?fieldManager=a"),
        "application/apply-patch+yaml",
        apply(json!([{"name": "x", "port": 1}])),
    )
    .await;
    assert_eq!(code, StatusCode::OK, "{now}");
    let (code, now) = patch(
        &admin,
        &format!("{one}?fieldManager=b"),
        "application/apply-patch+yaml",
        apply(json!([{"name": "y", "port": 2}])),
    )
    .await;
    assert_eq!(
        (code, now["spec"]["ports"].as_array().unwrap().len()),
        (StatusCode::OK, 2),
        "{now}"
    );
    let (code, conflict) = patch(
        &admin,
        &format!("{one}?fieldManager=b"),
        "application/apply-patch+yaml",
        apply(json!([{"name": "x", "port": 3}])),
    )
    .await;
    assert_eq!(code, StatusCode::CONFLICT);
    assert_eq!(
        conflict["details"]["causes"][0]["field"],
        ".spec.ports[name=\"x\"].port"
    );
    let (code, now) = patch(
        &admin,
        &format!("{one}?fieldManager=a"),
        "application/apply-patch+yaml",
        apply(json!([])),
    )
    .await;
    assert_eq!(
        (code, &now["spec"]["ports"]),
        (StatusCode::OK, &json!([{"name": "y", "port": 2}])),
        "{now}"
    );
    let fresh = json!({"apiVersion": "a.example/v1", "kind": "Foo", "metadata": {"name": "new"}, "spec": {}});
    let (code, _) = patch(
        &admin,
        &format!("{FOOS}/new?fieldManager=a"),
        "application/apply-patch+yaml",
        fresh,
    )
    .await;
    assert_eq!(code, StatusCode::CREATED);
    server.stop().await;
}

pub(super) struct WatchStream {
    body: Incoming,
    text: String,
}

impl WatchStream {
    pub(super) async fn watch(admin: &TestClient, path: &str) -> Self {
        let response = admin.send(Method::GET, path, "", Value::Null).await;
        assert_eq!(response.status(), StatusCode::OK);
        Self {
            body: response.into_body(),
            text: String::new(),
        }
    }

    /// The next event; `None` once the watch has ended.
    pub(super) async fn next(&mut self) -> Option<Value> {
        loop {
            if let Some((line, rest)) = self.text.split_once('\n') {
                let event = serde_json::from_str(line).unwrap();
                self.text = rest.to_owned();
                return Some(event);
            }
            let frame = tokio::time::timeout(Duration::from_secs(20), self.body.frame())
                .await
                .expect("no event");
            let data = frame?.ok()?.into_data().ok()?;
            self.text.push_str(std::str::from_utf8(&data).unwrap());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn schema_change_takes_effect_immediately() {
    let (server, admin) = TestApiServer::start().await;
    let created = establish(&admin, crd()).await;
    admin.create(FOOS, foo("one", json!({"color": "red"}))).await;
    let mut events = WatchStream::watch(&admin, &format!("{FOOS}?watch=true")).await;
    assert_eq!(events.next().await.unwrap()["object"]["metadata"]["name"], "one");

    let mut wider = created.clone();
    wider["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["size"] =
        json!({"type": "string", "default": "M"});
    let (code, wider) = admin
        .call(
            Method::PUT,
            &format!("{CRDS}/foos.a.example"),
            "application/json",
            wider,
        )
        .await;
    assert_eq!(code, StatusCode::OK, "{wider}");
    // Existing watches are closed; stored objects get the new default.
    assert!(events.next().await.is_none());
    until(&admin, &format!("{FOOS}/one"), |_, one| one["spec"]["size"] == "M").await;
    let (_, two) = admin.create(FOOS, foo("two", json!({}))).await;
    assert_eq!(two["spec"]["size"], "M");

    // Names may change too, except those that identify objects.
    let mut renamed = wider.clone();
    renamed["spec"]["names"]["plural"] = "bars".into();
    let (code, refused) = admin
        .call(
            Method::PUT,
            &format!("{CRDS}/foos.a.example"),
            "application/json",
            renamed,
        )
        .await;
    assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY, "{refused}");

    // A version that is no longer served.
    let (_, current) = admin.get(&format!("{CRDS}/foos.a.example")).await;
    let mut silent = current.clone();
    silent["spec"]["versions"][0]["served"] = false.into();
    let (code, _) = admin
        .call(
            Method::PUT,
            &format!("{CRDS}/foos.a.example"),
            "application/json",
            silent,
        )
        .await;
    assert_eq!(code, StatusCode::OK);
    until(&admin, FOOS, |code, _| code == StatusCode::NOT_FOUND).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conflicting_crd_names_are_not_accepted() {
    let (server, admin) = TestApiServer::start().await;
    establish(&admin, crd()).await;
    let mut rival = crd();
    rival["metadata"]["name"] = "bars.a.example".into();
    rival["spec"]["names"] = json!({"plural": "bars", "kind": "Foo", "shortNames": ["fo"]});
    let (code, _) = admin.create(CRDS, rival).await;
    assert_eq!(code, StatusCode::CREATED);
    let path = format!("{CRDS}/bars.a.example");
    let refused = until(&admin, &path, |_, crd| condition(crd, "NamesAccepted") == "False").await;
    assert_eq!(condition(&refused, "Established"), "False");
    assert_eq!(admin.get("/apis/a.example/v1/bars").await.0, StatusCode::NOT_FOUND);
    admin
        .call(Method::DELETE, &format!("{CRDS}/foos.a.example"), "", Value::Null)
        .await;
    until(&admin, &path, |_, crd| condition(crd, "Established") == "True").await;
    assert_eq!(admin.get("/apis/a.example/v1/bars").await.0, StatusCode::OK);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_crd_deletes_its_objects() {
    let (server, admin) = TestApiServer::start().await;
    establish(&admin, crd()).await;
    admin.create(FOOS, foo("plain", json!({}))).await;
    let mut held = foo("held", json!({}));
    held["metadata"]["finalizers"] = json!(["a.example/hold"]);
    admin.create(FOOS, held).await;
    let mut events = WatchStream::watch(&admin, &format!("{FOOS}?watch=true")).await;
    for _ in 0..2 {
        assert_eq!(events.next().await.unwrap()["type"], "ADDED");
    }

    let path = format!("{CRDS}/foos.a.example");
    let (code, dying) = admin.call(Method::DELETE, &path, "", Value::Null).await;
    assert_eq!(
        (code, condition(&dying, "Terminating")),
        (StatusCode::OK, &json!("True")),
        "{dying}"
    );
    assert_eq!(
        dying["metadata"]["finalizers"],
        json!(["customresourcecleanup.apiextensions.k8s.io"])
    );
    until(&admin, &format!("{FOOS}/plain"), |code, _| {
        code == StatusCode::NOT_FOUND
    })
    .await;
    let (code, refused) = admin.create(FOOS, foo("late", json!({}))).await;
    assert_eq!(code, StatusCode::FORBIDDEN, "{refused}");
    let why =
        "foos.a.example \"late\" is forbidden: create not allowed while custom resource definition is terminating";
    assert_eq!(refused["message"], why);
    let (code, refused) = patch(
        &admin,
        &format!("{FOOS}/late?fieldManager=a"),
        "application/apply-patch+yaml",
        foo("late", json!({})),
    )
    .await;
    assert_eq!((code, &refused["message"]), (StatusCode::FORBIDDEN, &json!(why)));
    let (_, list) = admin.get("/apis/a.example/v1").await;
    assert_eq!(
        list["resources"][0]["verbs"],
        json!(["delete", "deletecollection", "get", "list", "watch"])
    );

    let (code, _) = patch(
        &admin,
        &format!("{FOOS}/held"),
        "application/merge-patch+json",
        json!({"metadata": {"finalizers": null}}),
    )
    .await;
    assert_eq!(code, StatusCode::OK);
    until(&admin, &path, |code, _| code == StatusCode::NOT_FOUND).await;
    until(&admin, FOOS, |code, _| code == StatusCode::NOT_FOUND).await;
    let (_, groups) = admin.get("/apis").await;
    assert!(
        !groups["groups"]
            .as_array()
            .unwrap()
            .iter()
            .any(|g| g["name"] == "a.example")
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cel_rules_are_compiled_and_enforced() {
    let (server, admin) = TestApiServer::start().await;
    let with = |rules: Value| {
        let mut crd = crd();
        let spec = &mut crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"];
        spec["x-kubernetes-validations"] = rules;
        spec["properties"]["min"] = json!({"type": "integer"});
        spec["properties"]["max"] = json!({"type": "integer"});
        spec["properties"]["names"] = json!({"type": "array", "items": {"type": "string"}});
        spec["properties"]["fixed"] = json!({"type": "string", "x-kubernetes-validations": [{"rule": "self == oldSelf", "message": "is immutable"}]});
        crd
    };
    let (code, status) = admin
        .create(
            CRDS,
            with(json!([{"rule": "self.minimum > 1"}, {"rule": "self.names.all(a, self.names.all(b, a == b))"}])),
        )
        .await;
    assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY, "{status}");
    let at = "spec.validation.openAPIV3Schema.properties[spec].x-kubernetes-validations";
    let causes = status["details"]["causes"].as_array().unwrap();
    let cause = |field: String| {
        causes
            .iter()
            .find(|cause| cause["field"] == json!(field))
            .map_or("", |cause| cause["message"].as_str().unwrap())
    };
    let compile = cause(format!("{at}[0].rule"));
    assert!(
        compile.contains("compilation failed: ERROR: <input>:1:5: undefined field 'minimum'"),
        "{status}"
    );
    let cost = cause(format!("{at}[1].rule"));
    assert!(
        cost.starts_with("Forbidden: estimated rule cost exceeds budget by factor of more than 100x"),
        "{status}"
    );

    let rule = json!([{"rule": "!has(self.max) || self.min <= self.max", "messageExpression": "'min %d > max'.format([self.min])", "fieldPath": ".max"}]);
    establish(&admin, with(rule)).await;
    let (code, status) = admin.create(FOOS, foo("a", json!({"min": 2, "max": 1}))).await;
    assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY, "{status}");
    assert_eq!(status["details"]["causes"][0]["field"], "spec.max");
    assert_eq!(status["details"]["causes"][0]["reason"], "FieldValueInvalid");
    assert_eq!(
        status["details"]["causes"][0]["message"],
        "Invalid value: \"object\": min 2 > max"
    );
    let (code, created) = admin.create(FOOS, foo("a", json!({"min": 2, "fixed": "x"}))).await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    let change = json!({"spec": {"fixed": "y"}});
    let (code, status) = patch(&admin, &format!("{FOOS}/a"), "application/merge-patch+json", change).await;
    assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY, "{status}");
    assert_eq!(
        status["details"]["causes"][0]["message"],
        "Invalid value: \"string\": is immutable"
    );
    let (code, _) = patch(
        &admin,
        &format!("{FOOS}/a"),
        "application/merge-patch+json",
        json!({"spec": {"min": 3}}),
    )
    .await;
    assert_eq!(code, StatusCode::OK);

    // Ratcheting: a later rule only warns about fields that an update leaves unchanged.
    let mut stricter = crd();
    let spec = &mut stricter["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"];
    spec["properties"]["min"] =
        json!({"type": "integer", "x-kubernetes-validations": [{"rule": "self > 9", "message": "is small"}]});
    // A selector that only the new CRD has shows that it is being served.
    stricter["spec"]["versions"][0]["selectableFields"] = json!([{"jsonPath": ".spec.min"}]);
    let path = format!("{CRDS}/foos.a.example");
    let (code, now) = patch(
        &admin,
        &path,
        "application/merge-patch+json",
        json!({"spec": stricter["spec"]}),
    )
    .await;
    assert_eq!(code, StatusCode::OK, "{now}");
    let one = format!("{FOOS}/a");
    let merge = "application/merge-patch+json";
    until(&admin, &format!("{FOOS}?fieldSelector=spec.min%3D3"), |code, _| {
        code == StatusCode::OK
    })
    .await;
    let (code, refused) = patch(&admin, &one, merge, json!({"spec": {"min": 4}})).await;
    assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY, "{refused}");
    let change = json!({"spec": {"color": "red"}});
    let response = admin.send(Method::PATCH, &one, merge, change).await;
    assert_eq!(response.status(), StatusCode::OK);
    assert_eq!(
        response.headers()["warning"],
        r#"299 - "spec.min: Invalid value: \"integer\": is small""#
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn openapi_and_metadata_include_custom_kinds() {
    let (server, admin) = TestApiServer::start().await;
    establish(&admin, crd()).await;
    admin.create(FOOS, foo("one", json!({}))).await;
    let (code, document) = admin.get("/openapi/v3/apis/a.example/v1").await;
    assert_eq!(code, StatusCode::OK);
    let schemas = document["components"]["schemas"].as_object().unwrap();
    let foo = schemas.get("example.a.v1.Foo").expect("a schema");
    assert_eq!(foo["properties"]["spec"]["properties"]["replicas"]["default"], 1);
    assert!(document["paths"]["/apis/a.example/v1/namespaces/{namespace}/foos/{name}/scale"].is_object());

    let as_admin = server.dir.path().join("admin");
    let accept = [(
        "accept",
        "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io",
    )];
    let response = super::http::send(&server, Some(&as_admin), Method::GET, FOOS, &accept, Value::Null).await;
    assert_eq!(
        (&response.body["kind"], &response.body["items"][0]["metadata"]["name"]),
        (&json!("PartialObjectMetadataList"), &json!("one"))
    );

    let resource = proto::cluster::Resource {
        group: "a.example".into(),
        version: "v1".into(),
        resource: "foos".into(),
    };
    let get = proto::cluster::GetRequest {
        resource: Some(resource),
        namespace: "default".into(),
        name: "one".into(),
        ..Default::default()
    };
    let object = admin.grpc().get(get).await.unwrap().into_inner().object;
    assert_eq!(api::codec::object_meta(&object).unwrap().name.as_deref(), Some("one"));
    server.stop().await;
}

fn rival(i: usize) -> Value {
    let mut crd = crd();
    crd["metadata"]["name"] = format!("foos{i}.a.example").into();
    crd["spec"]["names"] = json!({"plural": format!("foos{i}"), "singular": format!("foo{i}"), "kind": "Foo"});
    crd
}

/// Otherwise, a server that has seen only the earlier one could give both the name.
#[tokio::test(flavor = "multi_thread")]
async fn earlier_crd_gets_a_contested_name() {
    let (server, admin) = TestApiServer::start().await;
    let path = |i: usize| format!("{CRDS}/foos{i}.a.example");
    establish(&admin, rival(2)).await;
    for i in [1, 0] {
        admin.create(CRDS, rival(i)).await;
        until(&admin, &path(i), |_, crd| condition(crd, "NamesAccepted") == "False").await;
    }
    admin.call(Method::DELETE, &path(2), "", Value::Null).await;
    until(&admin, &path(1), |_, crd| condition(crd, "Established") == "True").await;
    assert_eq!(condition(&admin.get(&path(0)).await.1, "NamesAccepted"), "False");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn crds_propagate_to_all_servers() {
    let (servers, clients): (Vec<TestApiServer>, Vec<TestClient>) =
        TestApiServer::replicas(|_| {}).await.into_iter().unzip();
    // All request the same kind, each through its own server; one wins.
    let (a, b, c) = tokio::join!(
        clients[0].create(CRDS, rival(0)),
        clients[1].create(CRDS, rival(1)),
        clients[2].create(CRDS, rival(2)),
    );
    assert!([a, b, c].iter().all(|(code, _)| *code == StatusCode::CREATED));
    let mut established = Vec::new();
    for i in 0..3 {
        let path = format!("{CRDS}/foos{i}.a.example");
        let decided = |crd: &Value| !condition(crd, "NamesAccepted").is_null();
        let crd = until(&clients[(i + 1) % 3], &path, |_, crd| decided(crd)).await;
        if condition(&crd, "Established") == "True" {
            established.push(i);
        }
    }
    let [winner] = established[..] else {
        panic!("established: {established:?}");
    };
    // Once established, it is usable on every server.
    let foos = format!("/apis/a.example/v1/namespaces/default/foos{winner}");
    for (i, client) in clients.iter().enumerate() {
        let (code, created) = client.create(&foos, foo(&format!("f{i}"), json!({}))).await;
        assert_eq!(code, StatusCode::CREATED, "{created}");
    }
    // Its deletion reaches all servers and frees the name.
    let path = format!("{CRDS}/foos{winner}.a.example");
    clients[0].call(Method::DELETE, &path, "", Value::Null).await;
    for client in &clients {
        until(client, &foos, |code, _| code == StatusCode::NOT_FOUND).await;
    }
    let next = format!("{CRDS}/foos{}.a.example", (winner + 1) % 3);
    let other = format!("{CRDS}/foos{}.a.example", (winner + 2) % 3);
    let wait = Wait::at_most(Duration::from_secs(30)).every(Duration::from_millis(20));
    loop {
        let (_, one) = clients[1].get(&next).await;
        let (_, two) = clients[2].get(&other).await;
        let count = [one, two]
            .iter()
            .filter(|crd| condition(crd, "Established") == "True")
            .count();
        assert!(count < 2, "one name for two");
        if count == 1 {
            break;
        }
        wait.pause("nobody gets the name").await;
    }
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cost_estimates_accept_what_upstream_or_a_release_accepts() {
    let (server, admin) = TestApiServer::start().await;
    let expected = [
        ("isURL(self)", "accepted"),
        ("url(self).getScheme() == 'https'", "3.1x"),
        ("!format.dns1123Label().validate(self).hasValue()", "accepted"),
        ("cidr('10.0.0.0/8').containsIP(self)", "accepted"),
    ];
    let mut factors = Vec::new();
    for (rule, _) in expected {
        let mut crd = crd();
        crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["list"] = json!({
            "type": "array", "maxItems": 100, "items": {"type": "string", "x-kubernetes-validations": [{"rule": rule}]}});
        let (_, response) = admin.create(&format!("{CRDS}?dryRun=All"), crd).await;
        let message = response["message"].as_str().unwrap_or("accepted");
        let factor = message
            .split(" (try")
            .next()
            .unwrap()
            .rsplit("factor of ")
            .next()
            .unwrap();
        factors.push((rule, factor.to_owned()));
    }
    assert_eq!(factors, expected.map(|(rule, factor)| (rule, factor.to_owned())));
    server.stop().await;
}
