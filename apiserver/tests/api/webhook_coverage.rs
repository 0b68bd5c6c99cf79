//! Every write to every discovered resource calls the webhooks, in each review version and in the rule's API version,
//! with the right objects and options.

use api::At;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{Method, StatusCode};
use rcgen::{CertificateParams, KeyPair};
use serde_json::{Value, json};

use super::aggregation::eventually;
use super::webhooks::{FakeWebhookServer, MUTATING, VALIDATING, configure, patch};
use crate::{TestApiServer, TestClient, TestPki};

const MERGE: &str = "application/merge-patch+json";
const NAMESPACE: &str = "everything";
/// A certificate signing request for the name `x`, generated for this test.
const CSR: &str = include_str!("request.csr");

/// A minimal valid object per resource, without its kind. Defaults to `{}`.
fn stub(resource: &str) -> Value {
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let selected = json!({"spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template}});
    let mut once = template.clone();
    once["spec"]["restartPolicy"] = json!("Never");
    let hook = json!({"webhooks": [{"name": "a.test.io", "sideEffects": "None", "admissionReviewVersions": ["v1"], "clientConfig": {"url": "https://localhost/"}}]});
    let rules = json!({"resourceRules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["nothing"]}]});
    let claim = json!({"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "c"}}]}});
    let role = json!({"roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"}});
    let mut object = match resource {
        "pods" => json!({"spec": template["spec"]}),
        "podtemplates" => json!({"template": template}),
        "replicationcontrollers" => json!({"spec": {"selector": {"a": "b"}, "template": template}}),
        "daemonsets" | "deployments" | "replicasets" | "statefulsets" => selected,
        "services" => json!({"spec": {"ports": [{"port": 80}]}}),
        "limitranges" => json!({"spec": {"limits": [{"type": "Pod"}]}}),
        "persistentvolumes" => {
            json!({"spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1M"}, "hostPath": {"path": "/x"}}})
        }
        "persistentvolumeclaims" => {
            json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1M"}}}})
        }
        "events" => json!({"involvedObject": {"namespace": NAMESPACE}, "regarding": {"namespace": NAMESPACE},
            "eventTime": "2026-01-01T00:00:00.000000Z", "reportingController": "a.io/b", "reportingComponent": "a.io/b",
            "reportingInstance": "c", "action": "Do", "reason": "Why", "type": "Normal"}),
        "controllerrevisions" => json!({"data": {"a": 1}, "revision": 1}),
        "horizontalpodautoscalers" => {
            json!({"spec": {"maxReplicas": 3, "scaleTargetRef": {"kind": "K", "name": "n", "apiVersion": "apps/v1"}}})
        }
        "jobs" => json!({"spec": {"template": once}}),
        "cronjobs" => json!({"spec": {"schedule": "* * * * *", "jobTemplate": {"spec": {"template": once}}}}),
        "certificatesigningrequests" => {
            json!({"spec": {"signerName": "test.io/s", "usages": ["any"], "request": CSR.trim()}})
        }
        "clustertrustbundles" => {
            let ca = TestPki::params("ca").self_signed(&KeyPair::generate().unwrap());
            json!({"spec": {"trustBundle": ca.unwrap().pem()}})
        }
        "podcertificaterequests" => {
            let request = CertificateParams::default().serialize_request(&KeyPair::generate().unwrap());
            json!({"spec": {"signerName": "test.io/s", "podName": "p", "podUID": "1", "serviceAccountName": "s",
                "serviceAccountUID": "2", "nodeName": "n", "nodeUID": "3", "stubPKCS10Request": STANDARD.encode(request.unwrap().der())}})
        }
        "devicetaintrules" => json!({"spec": {"taint": {"key": "k", "effect": "None"}}}),
        "storageversionmigrations" => json!({"spec": {"resource": {"resource": "secrets"}}}),
        "ingresses" => json!({"spec": {"defaultBackend": {"service": {"name": "s", "port": {"number": 80}}}}}),
        "ingressclasses" => json!({"spec": {"controller": "test.io/c"}}),
        "networkpolicies" => json!({"spec": {"podSelector": {}}}),
        "ipaddresses" => {
            json!({"metadata": {"name": "192.168.9.9"}, "spec": {"parentRef": {"resource": "services", "name": "s", "namespace": "n"}}})
        }
        "servicecidrs" => json!({"spec": {"cidrs": ["192.168.0.0/16"]}}),
        "rolebindings" | "clusterrolebindings" => role,
        "csistoragecapacities" => json!({"storageClassName": "s"}),
        "storageclasses" => json!({"provisioner": "test.io/p"}),
        "volumeattributesclasses" => json!({"driverName": "test.io", "parameters": {"a": "b"}}),
        "volumeattachments" => {
            json!({"spec": {"attacher": "a", "nodeName": "n", "source": {"persistentVolumeName": "p"}}})
        }
        "csinodes" => json!({"spec": {"drivers": []}}),
        "mutatingwebhookconfigurations" | "validatingwebhookconfigurations" => hook,
        "validatingadmissionpolicies" => {
            json!({"spec": {"matchConstraints": rules, "validations": [{"expression": "true"}]}})
        }
        "mutatingadmissionpolicies" => json!({"spec": {"matchConstraints": rules, "reinvocationPolicy": "Never",
            "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": "[JSONPatch{op: 'test', path: '/x'}]"}}]}}),
        "validatingadmissionpolicybindings" => json!({"spec": {"policyName": "p", "validationActions": ["Deny"]}}),
        "mutatingadmissionpolicybindings" => json!({"spec": {"policyName": "p"}}),
        "priorityclasses" => json!({"value": 7}),
        "runtimeclasses" => json!({"handler": "h"}),
        "endpointslices" => json!({"addressType": "IPv4", "endpoints": []}),
        "resourceclaims" => json!({"spec": claim}),
        "resourceclaimtemplates" => json!({"spec": {"spec": claim}}),
        "resourceslices" => {
            json!({"spec": {"nodeName": "n", "driver": "d.io", "pool": {"name": "n", "resourceSliceCount": 1}}})
        }
        "flowschemas" => json!({"spec": {"priorityLevelConfiguration": {"name": "global-default"}}}),
        "prioritylevelconfigurations" => {
            json!({"spec": {"type": "Limited", "limited": {"limitResponse": {"type": "Reject"}}}})
        }
        "apiservices" => json!({"metadata": {"name": "v7.any.test.io"},
            "spec": {"group": "any.test.io", "version": "v7", "groupPriorityMinimum": 100, "versionPriority": 10}}),
        "customresourcedefinitions" => {
            json!({"metadata": {"name": "bags.any.test.io"}, "spec": {"group": "any.test.io", "scope": "Cluster",
            "names": {"plural": "bags", "kind": "Bag"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}}]}})
        }
        "tokenreviews" => json!({"spec": {"token": "t"}}),
        "localsubjectaccessreviews" => {
            json!({"spec": {"user": "u", "resourceAttributes": {"namespace": NAMESPACE, "verb": "get"}}})
        }
        "subjectaccessreviews" | "selfsubjectaccessreviews" => {
            json!({"spec": {"resourceAttributes": {"verb": "get"}}})
        }
        "selfsubjectrulesreviews" => json!({"spec": {"namespace": NAMESPACE}}),
        _ => json!({}),
    };
    if resource == "subjectaccessreviews" {
        object["spec"]["user"] = json!("u");
    }
    // Access reviews have no metadata.
    let is_question = resource.ends_with("accessreviews") || resource == "selfsubjectrulesreviews";
    if object.at("/metadata/name").is_none() && !is_question {
        object["metadata"] = json!({"name": "one"});
    }
    object
}

/// A resource or subresource as listed by discovery.
#[derive(Clone)]
struct DiscoveredResource {
    /// `v1`, `apps/v1`
    group_version: String,
    /// `pods`
    resource: String,
    /// Empty, or `status`, ...
    subresource: String,
    /// Group, version and kind of its objects.
    kind: [String; 3],
    namespaced: bool,
    verbs: Vec<String>,
}

impl DiscoveredResource {
    fn gvr(&self) -> Value {
        let (group, version) = self.group_version.split_once('/').unwrap_or(("", &self.group_version));
        json!({"group": group, "version": version, "resource": self.resource})
    }

    fn collection(&self) -> String {
        let root = if self.group_version.contains('/') {
            "apis"
        } else {
            "api"
        };
        let namespace = if self.namespaced {
            format!("/namespaces/{NAMESPACE}")
        } else {
            String::new()
        };
        format!("/{root}/{}{namespace}/{}", self.group_version, self.resource)
    }

    fn name(&self) -> String {
        stub(&self.resource)["metadata"]["name"]
            .as_str()
            .unwrap_or("")
            .to_owned()
    }

    fn path(&self) -> String {
        let one = format!("{}/{}", self.collection(), self.name());
        match self.subresource.as_str() {
            "" => one,
            subresource => format!("{one}/{subresource}"),
        }
    }

    fn object(&self) -> Value {
        let mut object = stub(&self.resource);
        object["apiVersion"] = json!(self.group_version);
        object["kind"] = json!(self.kind[2]);
        object
    }
}

async fn served(admin: &TestClient) -> Vec<DiscoveredResource> {
    let mut versions = vec!["v1".to_owned()];
    for group in admin.get("/apis").await.1["groups"].as_array().unwrap() {
        let all = group["versions"].as_array().unwrap().iter();
        versions.extend(all.map(|version| version["groupVersion"].as_str().unwrap().to_owned()));
    }
    let mut out = Vec::new();
    for group_version in versions {
        let root = if group_version.contains('/') { "apis" } else { "api" };
        let (group, version) = group_version.split_once('/').unwrap_or(("", &group_version));
        let list = admin.get(&format!("/{root}/{group_version}")).await.1;
        for resource in list["resources"].as_array().unwrap() {
            let text = |field: &str, default: &str| resource[field].as_str().unwrap_or(default).to_owned();
            let name = text("name", "");
            let (plain, subresource) = name.split_once('/').unwrap_or((&name, ""));
            out.push(DiscoveredResource {
                group_version: group_version.clone(),
                resource: plain.to_owned(),
                subresource: subresource.to_owned(),
                kind: [text("group", group), text("version", version), text("kind", "")],
                namespaced: resource["namespaced"] == true,
                verbs: serde_json::from_value(resource["verbs"].clone()).unwrap(),
            });
        }
    }
    out
}

struct ExpectedReview<'a> {
    served: &'a DiscoveredResource,
    operation: &'a str,
    name: &'a str,
    object: bool,
    old: bool,
    options: &'a str,
}

struct CoverageRun {
    admin: TestClient,
    hooks: FakeWebhookServer,
    /// The version in which an `Equivalent` rule names each resource: the first one discovered.
    first: Vec<DiscoveredResource>,
    all: Vec<DiscoveredResource>,
    faults: Vec<String>,
}

impl CoverageRun {
    /// The resource that a subresource belongs to.
    fn parent(&self, group_version: &str, resource: &str) -> DiscoveredResource {
        let is = |one: &&DiscoveredResource| {
            one.group_version == group_version && one.resource == resource && one.subresource.is_empty()
        };
        self.all.iter().find(is).unwrap().clone()
    }

    async fn send(&mut self, method: Method, path: &str, kind: &str, body: Value) -> Value {
        let (code, response) = self.admin.call(method.clone(), path, kind, body).await;
        if !code.is_success() {
            self.faults.push(format!("{method} {path}: {response}"));
        }
        response
    }

    /// Read-modify-write, retried on conflict.
    async fn rewrite(&mut self, from: &str, to: &str) {
        for _ in 0..20 {
            let mut object = self.admin.get(from).await.1;
            object["metadata"]["annotations"]["updated"] = json!(to);
            self.hooks.take();
            let (code, response) = self.admin.call(Method::PUT, to, "application/json", object).await;
            if code != StatusCode::CONFLICT {
                if !code.is_success() {
                    self.faults.push(format!("PUT {to}: {response}"));
                }
                return;
            }
        }
        self.faults.push(format!("PUT {to}: conflicts without end"));
    }

    async fn ensure(&mut self, served: &DiscoveredResource) {
        let whole = self.parent(&served.group_version, &served.resource);
        // A terminating CRD exists until its objects are gone.
        let definition = served.resource == "customresourcedefinitions";
        let stays = |object: &Value| !definition || object["metadata"]["deletionTimestamp"].is_null();
        if eventually(&self.admin, &whole.path(), stays).await["code"] == 404 {
            self.send(Method::POST, &whole.collection(), "application/json", whole.object())
                .await;
        }
    }

    /// Checks the reviews received since the last call.
    fn check(&mut self, expected: ExpectedReview<'_>) {
        let received = self.hooks.take();
        let served = expected.served;
        let what = format!(
            "{} {} {}/{}",
            expected.operation, served.group_version, served.resource, served.subresource
        );
        let exempt = served.resource.ends_with("webhookconfigurations")
            || served.resource.contains("admissionpolic")
            || served.resource.ends_with("reviews");
        for path in [
            "/plain/mutate",
            "/plain/validate",
            "/converted/mutate",
            "/converted/validate",
        ] {
            let first = self
                .first
                .iter()
                .find(|first| (&first.resource, &first.subresource) == (&served.resource, &served.subresource));
            let form = if path.starts_with("/plain") {
                served
            } else {
                first.unwrap()
            };
            let matches = |request: &Value| {
                request["resource"] == form.gvr()
                    && request["subResource"].as_str().unwrap_or("") == served.subresource
                    && request["operation"] == expected.operation
                    && request["name"].as_str().unwrap_or("") == expected.name
            };
            let of_path = received
                .iter()
                .filter(|(received, _)| received.split('?').next() == Some(path));
            let found = of_path.map(|(_, request)| request).find(|request| matches(request));
            let Some(request) = found else {
                if !exempt {
                    self.faults.push(format!("{what}: {path} was not asked"));
                }
                continue;
            };
            if exempt {
                self.faults.push(format!("{what}: {path} was asked"));
            }
            let [group, version, kind] = &form.kind;
            let api_version = if group.is_empty() {
                version.clone()
            } else {
                format!("{group}/{version}")
            };
            for (field, wanted) in [("object", expected.object), ("oldObject", expected.old)] {
                let found = &request[field];
                let good = match wanted {
                    true => found["apiVersion"] == api_version && found["kind"] == *kind,
                    false => found.is_null(),
                };
                if !good {
                    self.faults.push(format!("{what}: {path}: {field} is {found}"));
                }
            }
            let options = request["options"]["kind"].as_str().unwrap_or("");
            if options != expected.options {
                self.faults.push(format!("{what}: {path}: options {options:?}"));
            }
            let namespace = match (served.resource.as_str(), served.namespaced) {
                ("namespaces", _) => expected.name,
                (_, true) => NAMESPACE,
                _ => "",
            };
            if request["namespace"].as_str().unwrap_or("") != namespace {
                self.faults
                    .push(format!("{what}: {path}: namespace {}", request["namespace"]));
            }
        }
    }

    async fn resource(&mut self, served: &DiscoveredResource) {
        let (name, path, collection) = (served.name(), served.path(), served.collection());
        let expected = |operation, object, old, options| ExpectedReview {
            served,
            operation,
            name: &name,
            object,
            old,
            options,
        };
        let has = |verb: &str| served.verbs.iter().any(|served_verb| served_verb == verb);
        if served.resource == "bindings" {
            return self.pod(served, &collection).await;
        }
        if has("create") {
            if !name.is_empty() {
                // Delete any object left over from the test of another version.
                self.admin.call(Method::DELETE, &path, "", Value::Null).await;
            }
            self.hooks.take();
            self.send(Method::POST, &collection, "application/json", served.object())
                .await;
            self.check(expected("CREATE", true, false, "CreateOptions"));
        }
        if has("update") {
            self.rewrite(&path, &path).await;
            self.check(expected("UPDATE", true, true, "UpdateOptions"));
        }
        if has("patch") {
            self.hooks.take();
            let labels = json!({"metadata": {"labels": {"all": "yes"}}});
            self.send(Method::PATCH, &path, MERGE, labels).await;
            self.check(expected("UPDATE", true, true, "UpdateOptions"));
        }
        if has("deletecollection") {
            self.hooks.take();
            let now = json!({"gracePeriodSeconds": 0, "propagationPolicy": "Background"});
            self.send(
                Method::DELETE,
                &format!("{collection}?labelSelector=all%3Dyes"),
                "application/json",
                now,
            )
            .await;
            self.check(ExpectedReview {
                name: "",
                ..expected("DELETE", false, true, "DeleteOptions")
            });
        }
        if has("delete") {
            self.ensure(served).await;
            self.hooks.take();
            let now = json!({"gracePeriodSeconds": 0, "propagationPolicy": "Background"});
            self.send(Method::DELETE, &path, "application/json", now).await;
            self.check(expected("DELETE", false, true, "DeleteOptions"));
        }
    }

    /// A binding or an eviction.
    async fn pod(&mut self, served: &DiscoveredResource, path: &str) {
        let pods = self.parent("v1", "pods");
        self.ensure(&pods).await;
        self.hooks.take();
        let [group, version, kind] = &served.kind;
        let api_version = if group.is_empty() {
            version.clone()
        } else {
            format!("{group}/{version}")
        };
        let body = json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": "one"}, "target": {"kind": "Node", "name": "n"}});
        self.send(Method::POST, path, "application/json", body).await;
        self.check(ExpectedReview {
            served,
            operation: "CREATE",
            name: "one",
            object: true,
            old: false,
            options: "CreateOptions",
        });
        self.admin
            .call(
                Method::DELETE,
                &pods.path(),
                "application/json",
                json!({"gracePeriodSeconds": 0}),
            )
            .await;
    }

    async fn subresource(&mut self, served: &DiscoveredResource) {
        let (name, path) = (served.name(), served.path());
        let expected = |operation, object, old, options| ExpectedReview {
            served,
            operation,
            name: &name,
            object,
            old,
            options,
        };
        let has = |verb: &str| served.verbs.iter().any(|served_verb| served_verb == verb);
        match served.subresource.as_str() {
            "log" => return,
            "binding" | "eviction" => return self.pod(served, &path).await,
            _ => self.ensure(served).await,
        }
        self.hooks.take();
        if served.kind[2].ends_with("Options") {
            let methods = if served.subresource == "proxy" {
                &["GET", "POST", "PUT", "PATCH", "DELETE"][..]
            } else {
                &["GET", "POST"]
            };
            for method in methods {
                // There is no backend, but admission runs first.
                self.admin
                    .call(Method::try_from(*method).unwrap(), &path, "", Value::Null)
                    .await;
                self.check(expected("CONNECT", true, false, ""));
            }
            return;
        }
        if served.subresource == "token" {
            let body =
                json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {"audiences": ["a"]}});
            self.send(Method::POST, &path, "application/json", body).await;
            return self.check(expected("CREATE", true, false, "CreateOptions"));
        }
        if has("update") {
            let readable = if has("get") {
                path.clone()
            } else {
                self.parent(&served.group_version, &served.resource).path()
            };
            self.rewrite(&readable, &path).await;
            self.check(expected("UPDATE", true, true, "UpdateOptions"));
        }
        if has("patch") {
            self.send(
                Method::PATCH,
                &path,
                MERGE,
                json!({"metadata": {"annotations": {"sub": "patched"}}}),
            )
            .await;
            self.check(expected("UPDATE", true, true, "UpdateOptions"));
        }
    }
}

/// Creates a CRD with a schemaless version and a second one that webhooks see converted.
async fn define(admin: &TestClient) {
    let open = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let subresources = json!({"status": {}, "scale": {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"}});
    let version = |name: &str| json!({"name": name, "served": true, "storage": name == "v1", "schema": open, "subresources": subresources});
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "pandas.bears.test.io"}, "spec": {"group": "bears.test.io", "scope": "Cluster",
            "names": {"plural": "pandas", "kind": "Panda"}, "versions": [version("v1"), version("v3")]}});
    let (code, created) = admin
        .create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
        .await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    eventually(admin, "/apis/bears.test.io/v3/pandas", |list| {
        list["kind"] == "PandaList"
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_write_calls_the_webhooks() {
    let (server, admin) = TestApiServer::start_with(|_, settings| {
        settings.disable_admission_plugins = vec!["ServiceAccount,StorageObjectInUseProtection".into()];
    })
    .await;
    define(&admin).await;
    admin
        .create("/api/v1/namespaces", json!({"metadata": {"name": NAMESPACE}}))
        .await;
    let mut all = served(&admin).await;
    // Installed after readiness, so it races with this check.
    all.retain(|served| !served.group_version.starts_with("gateway.networking.k8s.io/"));
    // Webhooks do not see an administrator's writes to Keelson's own API.
    all.retain(|served| !served.group_version.starts_with("keelson.dev/"));
    let hooks =
        FakeWebhookServer::start(
            |path, request| match path.ends_with("mutate") && request["object"].is_object() {
                true => patch(json!([{"op": "add", "path": "/foo", "value": "test"}])),
                false => json!({"allowed": true, "status": {"message": "admitted"}}),
            },
        )
        .await;
    let mut first: Vec<DiscoveredResource> = Vec::new();
    for served in &all {
        let same = |other: &&DiscoveredResource| {
            (&other.resource, &other.subresource) == (&served.resource, &served.subresource)
        };
        if first.iter().find(same).is_none() {
            first.push(served.clone());
        }
    }
    let named = first.iter().map(|served| {
        let gvr = served.gvr();
        let resource = match served.subresource.as_str() {
            "" => served.resource.clone(),
            subresource => format!("{}/{subresource}", served.resource),
        };
        json!({"operations": ["*"], "apiGroups": [gvr["group"]], "apiVersions": [gvr["version"]], "resources": [resource]})
    });
    let named: Value = named.collect();
    let every = json!([{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*/*"]}]);
    for (path, phase) in [(MUTATING, "mutate"), (VALIDATING, "validate")] {
        let hook = |form: &str, rules: &Value, version: &str| {
            hooks.hook(
                &format!("/{form}/{phase}"),
                &[],
                json!({"rules": rules, "admissionReviewVersions": [version]}),
            )
        };
        let both = json!([hook("plain", &every, "v1"), hook("converted", &named, "v1beta1")]);
        configure(&admin, path, "all", both).await;
    }
    let mut run = CoverageRun {
        admin,
        hooks,
        first,
        all: all.clone(),
        faults: Vec::new(),
    };
    for served in &all {
        match served.subresource.is_empty() {
            true => run.resource(served).await,
            false => run.subresource(served).await,
        }
    }
    assert!(run.faults.is_empty(), "{}\n{}", run.faults.len(), run.faults.join("\n"));
    server.stop().await;
}
