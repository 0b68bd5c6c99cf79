//! Admission policies and webhook match conditions.

use std::time::Duration;

use http::{Method, StatusCode};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use testing::Wait;

use crate::{MAPS, TestApiServer, TestClient, map};

const POLICIES: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies";
const BINDINGS: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings";
const GROUP: &str = "admissionregistration.k8s.io/v1";

/// A policy over ConfigMaps.
fn policy(name: &str, more: Value) -> Value {
    let mut spec = json!({
        "matchConstraints": {"resourceRules": [
            {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE", "UPDATE"], "resources": ["configmaps"]}]},
    });
    for (key, value) in more.as_object().into_iter().flatten() {
        spec[key] = value.clone();
    }
    json!({"apiVersion": GROUP, "kind": "ValidatingAdmissionPolicy", "metadata": {"name": name}, "spec": spec})
}

fn binding(name: &str, policy: &str, more: Value) -> Value {
    let mut spec = json!({"policyName": policy, "validationActions": ["Deny"]});
    for (key, value) in more.as_object().into_iter().flatten() {
        spec[key] = value.clone();
    }
    json!({"apiVersion": GROUP, "kind": "ValidatingAdmissionPolicyBinding", "metadata": {"name": name}, "spec": spec})
}

async fn create(admin: &TestClient, path: &str, object: Value) {
    let (code, response) = admin.create(path, object).await;
    assert_eq!(code, StatusCode::CREATED, "{response}");
}

fn labelled(name: &str, labels: Value) -> Value {
    let mut object = map(name);
    object["metadata"]["labels"] = labels;
    object
}

pub(super) async fn metrics(admin: &TestClient) -> String {
    let response = admin.send(Method::GET, "/metrics", "", Value::Null).await;
    let body = response.into_body().collect().await.unwrap().to_bytes();
    String::from_utf8(body.to_vec()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_denies_with_message_and_reason() {
    let (server, admin) = TestApiServer::start().await;
    let spec = json!({
        "variables": [
            {"name": "team", "expression": "object.metadata.?labels.?team.orValue('')"},
            {"name": "long", "expression": "variables.team.size() > 3"},
        ],
        "matchConditions": [{"name": "not-skipped", "expression": "!object.metadata.name.startsWith('skip')"}],
        "validations": [
            {"expression": "variables.team != ''", "message": " a team is needed "},
            {"expression": "!variables.long", "messageExpression": "'team ' + variables.team + ' is too long'", "reason": "Forbidden"},
            {"expression": "request.userInfo.username != 'nobody' && namespaceObject.metadata.name == 'default'"},
            {"expression": "authorizer.group('').resource('configmaps').namespace('default').check('create').allowed()"},
        ],
    });
    create(&admin, POLICIES, policy("teams", spec)).await;
    // Without a binding the policy has no effect.
    create(&admin, MAPS, map("before")).await;
    create(&admin, BINDINGS, binding("everywhere", "teams", json!({}))).await;

    let (code, status) = admin.create(MAPS, map("a")).await;
    let text = "ValidatingAdmissionPolicy 'teams' with binding 'everywhere' denied request: a team is needed";
    assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY, "{status}");
    assert_eq!(status["reason"], "Invalid");
    assert_eq!(status["message"], format!("configmaps \"a\" is forbidden: {text}"));
    assert_eq!(status["details"]["causes"], json!([{"message": text}]));

    let (code, status) = admin.create(MAPS, labelled("a", json!({"team": "blue-green"}))).await;
    assert_eq!(
        (code, &status["reason"]),
        (StatusCode::FORBIDDEN, &json!("Forbidden")),
        "{status}"
    );
    let message = status["message"].as_str().unwrap();
    assert!(
        message.ends_with("denied request: team blue-green is too long"),
        "{message}"
    );

    create(&admin, MAPS, labelled("a", json!({"team": "red"}))).await;
    create(&admin, MAPS, map("skip-me")).await;
    let (code, _) = admin
        .call(Method::DELETE, &format!("{MAPS}/before"), "", Value::Null)
        .await;
    assert_eq!(code, StatusCode::OK, "deletion is not its business");

    let (code, _) = admin
        .call(Method::DELETE, &format!("{BINDINGS}/everywhere"), "", Value::Null)
        .await;
    assert_eq!(code, StatusCode::OK);
    create(&admin, MAPS, map("after")).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_follow_the_failure_policy_and_actions_warn() {
    let (server, admin) = TestApiServer::start().await;
    let broken = json!([{"expression": "object.data.absent == 'x'"}]);
    create(&admin, POLICIES, policy("strict", json!({"validations": broken}))).await;
    create(&admin, BINDINGS, binding("strict", "strict", json!({}))).await;
    let (code, status) = admin.create(MAPS, map("a")).await;
    assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY);
    let message = status["message"].as_str().unwrap();
    assert!(
        message.ends_with("expression 'object.data.absent == 'x'' resulted in error: no such key: absent"),
        "{message}"
    );
    // Dry runs are evaluated too.
    let (code, _) = admin.create(&format!("{MAPS}?dryRun=All"), map("a")).await;
    assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY);
    let (code, _) = admin
        .call(Method::DELETE, &format!("{BINDINGS}/strict"), "", Value::Null)
        .await;
    assert_eq!(code, StatusCode::OK);

    let lenient = json!({"failurePolicy": "Ignore", "validations": broken});
    create(&admin, POLICIES, policy("lenient", lenient)).await;
    create(&admin, BINDINGS, binding("lenient", "lenient", json!({}))).await;
    create(&admin, MAPS, map("a")).await;

    create(
        &admin,
        POLICIES,
        policy("warns", json!({"validations": [{"expression": "false"}]})),
    )
    .await;
    create(
        &admin,
        BINDINGS,
        binding("warns", "warns", json!({"validationActions": ["Warn", "Audit"]})),
    )
    .await;
    let response = admin.send(Method::POST, MAPS, "application/json", map("b")).await;
    assert_eq!(response.status(), StatusCode::CREATED);
    let warning = response.headers()["warning"].to_str().unwrap();
    assert!(
        warning.contains(
            "Validation failed for ValidatingAdmissionPolicy 'warns' with binding 'warns': failed expression: false"
        ),
        "{warning}"
    );
    let metrics = metrics(&admin).await;
    for (action, error, policy) in [
        ("deny", "invalid_error", "strict"),
        ("allow", "invalid_error", "lenient"),
        ("warn", "no_error", "warns"),
        ("audit", "no_error", "warns"),
    ] {
        let line = format!(
            "apiserver_validating_admission_policy_check_total{{enforcement_action=\"{action}\",error_type=\"{error}\",policy=\"{policy}\",policy_binding=\"{policy}\"}}"
        );
        assert!(metrics.contains(&line), "{line}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn parameters_are_resolved_from_binding() {
    let (server, admin) = TestApiServer::start().await;
    let spec = json!({
        "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "matchConditions": [{"name": "not-a-limit", "expression": "!has(object.metadata.labels)"}],
        "validations": [{"expression": "object.metadata.name.size() <= int(params.data.max)", "messageExpression": "'at most ' + params.data.max"}],
    });
    create(&admin, POLICIES, policy("limit", spec)).await;
    let by_name = json!({"paramRef": {"name": "limits", "namespace": "default", "parameterNotFoundAction": "Deny"}});
    create(&admin, BINDINGS, binding("limit", "limit", by_name)).await;
    let (code, status) = admin.create(MAPS, map("abc")).await;
    assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY);
    let message = status["message"].as_str().unwrap();
    assert!(
        message.ends_with(
            "failed to configure binding: no params found for policy binding with `Deny` parameterNotFoundAction"
        ),
        "{message}"
    );
    let (code, _) = admin
        .call(Method::DELETE, &format!("{BINDINGS}/limit"), "", Value::Null)
        .await;
    assert_eq!(code, StatusCode::OK);
    let mut limits = labelled("limits", json!({"limit": "yes"}));
    limits["data"] = json!({"max": "3"});
    create(&admin, MAPS, limits).await;
    let by_label = json!({"paramRef": {"selector": {"matchLabels": {"limit": "yes"}}}});
    create(&admin, BINDINGS, binding("limit", "limit", by_label)).await;
    create(&admin, MAPS, map("abc")).await;
    let (_, status) = admin.create(MAPS, map("abcd")).await;
    assert!(status["message"].as_str().unwrap().ends_with("at most 3"), "{status}");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn uncompilable_expressions_are_rejected() {
    let (server, admin) = TestApiServer::start().await;
    let spec = json!({
        "variables": [{"name": "v", "expression": "1 +"}],
        "validations": [{"expression": "object.x +"}, {"expression": "'text'"}, {"expression": "params.x"}],
        "auditAnnotations": [{"key": "k", "valueExpression": "1"}],
    });
    let (code, status) = admin.create(POLICIES, policy("bad", spec)).await;
    assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY);
    let causes: Vec<(&str, &str)> = status["details"]["causes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|cause| (cause["field"].as_str().unwrap(), cause["message"].as_str().unwrap()))
        .collect();
    let find = |field: &str| {
        causes
            .iter()
            .find(|(found, _)| *found == field)
            .map_or("", |(_, message)| message)
    };
    assert!(
        find("spec.variables[0].expression").contains("compilation failed: ERROR: <input>:1:4: Syntax error"),
        "{status}"
    );
    assert!(
        find("spec.validations[0].expression").contains("compilation failed: ERROR: <input>:1:11: Syntax error"),
        "{status}"
    );
    assert!(
        find("spec.validations[1].expression").ends_with("must evaluate to bool but got string"),
        "{status}"
    );
    assert!(
        find("spec.validations[2].expression").contains("undeclared reference to 'params'"),
        "{status}"
    );
    assert!(
        find("spec.auditAnnotations[0].valueExpression").ends_with("must evaluate to one of [string null] but got int"),
        "{status}"
    );

    let (code, status) = admin
        .create(
            BINDINGS,
            binding(
                "bad",
                "p",
                json!({"validationActions": ["Deny", "Warn"], "paramRef": {}}),
            ),
        )
        .await;
    assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY);
    let text = status["message"].as_str().unwrap();
    assert!(
        text.contains("must not contain both Deny and Warn")
            && text.contains("one of name or selector must be specified"),
        "{text}"
    );

    let hook = json!({"apiVersion": GROUP, "kind": "ValidatingWebhookConfiguration", "metadata": {"name": "bad"}, "webhooks": [{
        "name": "a.b.io", "clientConfig": {"url": "https://localhost:1/"}, "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "matchConditions": [{"name": "c", "expression": "object.metadata.name == "}],
    }]});
    let (code, status) = admin
        .create(
            "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations",
            hook,
        )
        .await;
    assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY);
    assert_eq!(
        status["details"]["causes"][0]["field"],
        "webhooks[0].matchConditions[0].expression"
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn webhook_is_called_only_if_match_conditions_hold() {
    let (server, admin) = TestApiServer::start().await;
    // Nothing listens there, so every matching request fails.
    let hook = json!({"apiVersion": GROUP, "kind": "ValidatingWebhookConfiguration", "metadata": {"name": "w"}, "webhooks": [{
        "name": "a.b.io", "clientConfig": {"url": "https://127.0.0.1:1/"}, "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "rules": [{"operations": ["*"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]}],
        "matchConditions": [
            {"name": "asked", "expression": "has(object.metadata.labels) && object.metadata.labels['ask'] == 'yes'"},
            {"name": "by-user", "expression": "request.userInfo.groups.exists(g, g == 'system:masters')"},
        ],
    }]});
    create(
        &admin,
        "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations",
        hook,
    )
    .await;
    create(&admin, MAPS, map("plain")).await;
    let (code, status) = admin.create(MAPS, labelled("asked", json!({"ask": "yes"}))).await;
    assert_eq!(code, StatusCode::INTERNAL_SERVER_ERROR, "{status}");
    // An error is handled according to the failure policy.
    let (code, status) = admin.create(MAPS, labelled("odd", json!({"other": "x"}))).await;
    assert_eq!(code, StatusCode::FORBIDDEN, "{status}");
    assert!(
        status["message"].as_str().unwrap().contains("no such key: ask"),
        "{status}"
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn type_check_warnings_appear_in_status() {
    let (server, admin) = TestApiServer::start().await;
    let mut typed = policy(
        "typed",
        json!({"validations": [{"expression": "object.data.foo > 1"}, {"expression": "object.data.size() > 1"}, {"expression": "object.spec.x == 1", "messageExpression": "'x' + object.metadata.nam"}]}),
    );
    typed["spec"]["matchConstraints"]["resourceRules"][0]["apiVersions"] = json!(["v1"]);
    create(&admin, POLICIES, typed).await;
    let wait = Wait::at_most(Duration::from_secs(30)).every(Duration::from_millis(20));
    let status = loop {
        let (_, found) = admin.get(&format!("{POLICIES}/typed")).await;
        if found["status"]["observedGeneration"] == found["metadata"]["generation"] {
            break found["status"].clone();
        }
        wait.pause(&found.to_string()).await;
    };
    let warnings = status["typeChecking"]["expressionWarnings"].as_array().unwrap();
    let field_refs: Vec<&str> = warnings
        .iter()
        .map(|warning| warning["fieldRef"].as_str().unwrap())
        .collect();
    assert_eq!(
        field_refs,
        [
            "spec.validations[0].expression",
            "spec.validations[2].expression",
            "spec.validations[2].messageExpression"
        ]
    );
    let text = warnings[0]["warning"].as_str().unwrap();
    assert!(
        text.starts_with(
            "/v1, Kind=ConfigMap: ERROR: <input>:1:17: found no matching overload for '_>_' applied to '(string, int)'"
        ),
        "{text}"
    );
    assert!(
        warnings[1]["warning"]
            .as_str()
            .unwrap()
            .contains("undefined field 'spec'")
    );
    server.stop().await;
}

const MUTATING: &str = "/apis/admissionregistration.k8s.io/v1/mutatingadmissionpolicies";
/// The older version, so that policies and bindings are tested across versions.
const MUTATING_BINDINGS: &str = "/apis/admissionregistration.k8s.io/v1beta1/mutatingadmissionpolicybindings";

fn mutating(name: &str, resource: (&str, &str), mutations: Value) -> Value {
    json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingAdmissionPolicy", "metadata": {"name": name}, "spec": {
        "matchConstraints": {"resourceRules": [
            {"apiGroups": [resource.0], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": [resource.1]}]},
        "failurePolicy": "Fail", "reinvocationPolicy": "IfNeeded", "mutations": mutations,
    }})
}

fn mutating_binding(name: &str) -> Value {
    json!({"apiVersion": "admissionregistration.k8s.io/v1beta1", "kind": "MutatingAdmissionPolicyBinding", "metadata": {"name": name},
        "spec": {"policyName": name}})
}

#[tokio::test(flavor = "multi_thread")]
async fn mutating_policies_change_objects() {
    let (server, admin) = TestApiServer::start().await;
    let labels = json!([
        {"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": "Object{metadata: Object.metadata{labels: {'applied': object.metadata.name}}}"}},
        {"patchType": "JSONPatch", "jsonPatch": {"expression":
            "[JSONPatch{op: 'test', path: '/metadata/labels/applied', value: 'm'}, JSONPatch{op: 'add', path: '/data/' + jsonpatch.escapeKey('a/b'), value: string(object.data.size())}]"}},
    ]);
    create(&admin, MUTATING, mutating("labels", ("", "configmaps"), labels)).await;
    create(&admin, MUTATING_BINDINGS, mutating_binding("labels")).await;
    let (code, object) = admin.create(MAPS, labelled("m", json!({"own": "x"}))).await;
    assert_eq!(
        code,
        StatusCode::UNPROCESSABLE_ENTITY,
        "a key of data has no slash: {object}"
    );
    let (code, _) = admin
        .call(Method::DELETE, &format!("{MUTATING_BINDINGS}/labels"), "", Value::Null)
        .await;
    assert_eq!(code, StatusCode::OK);

    let good = json!([
        {"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": "Object{metadata: Object.metadata{labels: {'applied': object.metadata.name}}}"}},
        {"patchType": "JSONPatch", "jsonPatch": {"expression": "[JSONPatch{op: 'add', path: '/data/added', value: string(object.data.size())}]"}},
    ]);
    create(&admin, MUTATING, mutating("good", ("", "configmaps"), good)).await;
    create(&admin, MUTATING_BINDINGS, mutating_binding("good")).await;
    let (_, beta) = admin
        .get(&format!("{}/good", MUTATING.replace("/v1/", "/v1beta1/")))
        .await;
    assert_eq!(beta["apiVersion"], "admissionregistration.k8s.io/v1beta1");
    let (code, object) = admin.create(MAPS, labelled("m", json!({"own": "x"}))).await;
    assert_eq!(code, StatusCode::CREATED, "{object}");
    assert_eq!(object["metadata"]["labels"], json!({"own": "x", "applied": "m"}));
    // The policy was reinvoked on its own output.
    assert_eq!(object["data"]["added"], "2");

    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}});
    create(&admin, "/api/v1/namespaces/default/serviceaccounts", account).await;
    // Containers are merged by name, so the other fields are preserved.
    let env = json!([{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression":
        "Object{spec: Object.spec{containers: object.spec.containers.map(c, Object.spec.containers{name: c.name, env: [Object.spec.containers.env{name: 'A', value: 'b'}]})}}"}}]);
    create(&admin, MUTATING, mutating("env", ("", "pods"), env)).await;
    create(&admin, MUTATING_BINDINGS, mutating_binding("env")).await;
    let (code, object) = admin.create("/api/v1/namespaces/default/pods", crate::pod("p")).await;
    assert_eq!(code, StatusCode::CREATED, "{object}");
    let container = &object["spec"]["containers"][0];
    assert_eq!(
        (&container["image"], &container["env"]),
        (&json!("i"), &json!([{"name": "A", "value": "b"}]))
    );

    let odd = json!([{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": "Object{metadata: Object.spec{labels: {}}}"}}]);
    create(&admin, MUTATING, mutating("odd", ("", "secrets"), odd)).await;
    create(&admin, MUTATING_BINDINGS, mutating_binding("odd")).await;
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}});
    let (code, status) = admin.create("/api/v1/namespaces/default/secrets", secret).await;
    assert_eq!(code, StatusCode::FORBIDDEN, "{status}");
    let message = status["message"].as_str().unwrap();
    assert!(
        message.starts_with(
            "policy 'odd' with binding 'odd' denied request: type mismatch: unexpected type name \"Object.spec\""
        ),
        "{message}"
    );

    let atomic = json!([{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": "Object{spec: Object.spec{nodeSelector: {'a': 'b'}}}"}}]);
    create(&admin, MUTATING, mutating("env-atomic", ("", "pods"), atomic)).await;
    create(&admin, MUTATING_BINDINGS, mutating_binding("env-atomic")).await;
    let (code, status) = admin.create("/api/v1/namespaces/default/pods", crate::pod("q")).await;
    assert_eq!(code, StatusCode::FORBIDDEN, "{status}");
    let message = status["message"].as_str().unwrap();
    assert!(
        message.ends_with("may not mutate atomic arrays, maps or structs: .spec.nodeSelector"),
        "{message}"
    );

    let untyped = json!([{"patchType": "JSONPatch", "jsonPatch": {"expression": "{}"}}]);
    let (code, status) = admin.create(MUTATING, mutating("untyped", ("", "pods"), untyped)).await;
    assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY);
    assert_eq!(
        status["details"]["causes"][0]["field"],
        "spec.mutations[0].jsonPatch.expression"
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn policies_are_reinvoked_and_errors_are_reported() {
    let (server, admin) = TestApiServer::start().await;
    let count = json!([{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression":
        "Object{metadata: Object.metadata{labels: {'n': string(int(object.metadata.labels.n) + 1)}}}"}}]);
    for (name, again) in [("a", "IfNeeded"), ("b", "Never"), ("c", "IfNeeded")] {
        let mut policy = mutating(name, ("", "configmaps"), count.clone());
        policy["spec"]["reinvocationPolicy"] = json!(again);
        create(&admin, MUTATING, policy).await;
        create(&admin, MUTATING_BINDINGS, mutating_binding(name)).await;
    }
    let (code, object) = admin.create(MAPS, labelled("m", json!({"n": "0"}))).await;
    assert_eq!(
        (code, &object["metadata"]["labels"]["n"]),
        (StatusCode::CREATED, &json!("5")),
        "{object}"
    );
    let line =
        "apiserver_mutating_admission_policy_check_total{error_type=\"no_error\",policy=\"a\",policy_binding=\"a\"} 2";
    assert!(metrics(&admin).await.contains(line));

    let apply =
        |expression: &str| json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}});
    let patch = |expression: &str| json!({"patchType": "JSONPatch", "jsonPatch": {"expression": expression}});
    let secrets = "/api/v1/namespaces/default/secrets";
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}});
    for (mutation, ignored, code, message) in [
        (
            apply("Object{spec: Object.spec{x: 1}}"),
            false,
            403,
            "policy 'p' with binding 'p' denied request: error applying patch: failed to convert patch object to typed object: .spec: field not declared in schema",
        ),
        (apply("Object{spec: Object.spec{x: 1}}"), true, 201, ""),
        (
            patch("[JSONPatch{op: 'test', path: '/type', value: 'no'}, JSONPatch{op: 'remove', path: '/metadata'}]"),
            false,
            201,
            "",
        ),
        (
            patch("[JSONPatch{op: 'remove', path: '/absent'}]"),
            false,
            403,
            "policy 'p' with binding 'p' denied request: JSON Patch: remove operation does not apply: doc is missing path: \"/absent\": missing value",
        ),
        // The failure policy does not apply when the result is not a valid object.
        (
            patch("[JSONPatch{op: 'add', path: '/foo', value: 'x'}]"),
            true,
            500,
            "Internal error occurred: strict decoding error: unknown field \"foo\"",
        ),
    ] {
        let mut policy = mutating("p", ("", "secrets"), json!([mutation]));
        policy["spec"]["failurePolicy"] = json!(if ignored { "Ignore" } else { "Fail" });
        create(&admin, MUTATING, policy).await;
        create(&admin, MUTATING_BINDINGS, mutating_binding("p")).await;
        let (got, response) = admin.create(&format!("{secrets}?dryRun=All"), secret.clone()).await;
        assert_eq!(
            (got.as_u16(), response["message"].as_str().unwrap_or("")),
            (code, message),
            "{response}"
        );
        if code == 403 {
            assert_eq!(response["reason"], "Invalid");
        }
        for path in [MUTATING, MUTATING_BINDINGS] {
            admin.call(Method::DELETE, &format!("{path}/p"), "", Value::Null).await;
        }
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn policies_and_webhooks_do_not_block_keelsons_own_records() {
    const WEBHOOKS: &str = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";
    let (server, admin) = TestApiServer::start().await;
    let rules = json!([{"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"], "resources": ["*"]}]);
    let named = |name: &str| json!({"metadata": {"name": name}});
    let assert_only_own_writes_pass = async |own_name: &str| {
        create(&admin, SECRETS, named(own_name)).await;
        let (code, response) = admin.create(SECRETS, named("other")).await;
        assert!(!code.is_success(), "{response}");
        for (query, passes) in [("?fieldManager=keelson", true), ("", false)] {
            let path = format!("/api/v1/namespaces/kube-system{query}");
            let patch = json!({"metadata": {"annotations": {"keelson.dev/test": format!("{own_name}{query}")}}});
            let (code, response) = admin
                .call(Method::PATCH, &path, "application/merge-patch+json", patch)
                .await;
            assert_eq!(code.is_success(), passes, "{response}");
        }
    };

    let spec = json!({"matchConstraints": {"resourceRules": rules}, "validations": [{"expression": "false"}]});
    create(&admin, POLICIES, policy("deny", spec)).await;
    create(&admin, BINDINGS, binding("deny", "deny", json!({}))).await;
    assert_only_own_writes_pass("keelson-config").await;
    let (code, _) = admin
        .call(Method::DELETE, &format!("{BINDINGS}/deny"), "", Value::Null)
        .await;
    assert_eq!(code, StatusCode::OK);

    let webhook = json!({
        "name": "down.example.com", "rules": rules, "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"service": {"namespace": "default", "name": "missing"}},
    });
    create(
        &admin,
        WEBHOOKS,
        json!({"metadata": {"name": "down"}, "webhooks": [webhook]}),
    )
    .await;
    assert_only_own_writes_pass("bootstrap-token-abcdef").await;
    server.stop().await;
}
