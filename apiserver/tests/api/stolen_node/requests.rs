//! Tries every verb on every resource and subresource in discovery.

use std::collections::{BTreeMap, BTreeSet};

use ::http::{Method, StatusCode};
use http_body_util::BodyExt;
use serde_json::{Value, json};

use super::{CREDENTIALS, Caller, items, texts};
use crate::{TestApiServer, TestClient};

const NAMESPACES: [&str; 4] = ["default", "kube-node-lease", "kube-public", "kube-system"];
const VERBS: [(&str, Method); 8] = [
    ("get", Method::GET),
    ("list", Method::GET),
    ("watch", Method::GET),
    ("create", Method::POST),
    ("update", Method::PUT),
    ("patch", Method::PATCH),
    ("delete", Method::DELETE),
    ("deletecollection", Method::DELETE),
];
const OWN_SELECTORS: &str =
    "fieldSelector=spec.nodeName%3Down,type%3Dkubernetes.io/tls&labelSelector=keelson.dev/node%3Down";
const OTHER_SELECTORS: &str =
    "fieldSelector=spec.nodeName%3Dother,type%3DOpaque&labelSelector=keelson.dev/node%3Dother";

struct ServedResource {
    /// The path of its group and version.
    base: String,
    /// Includes the subresource.
    name: String,
    /// Only `default`, unless a Role mentions the resource.
    namespaces: &'static [&'static str],
    /// The object names that an authorizer treats specially.
    special_names: BTreeSet<String>,
}

async fn rules_of(admin: &TestClient, kind: &str) -> Vec<Value> {
    let (_, roles) = admin.get(&format!("/apis/rbac.authorization.k8s.io/v1/{kind}")).await;
    items(&roles["items"])
        .flat_map(|role| items(&role["rules"]))
        .cloned()
        .collect()
}

async fn discover(admin: &TestClient) -> Vec<ServedResource> {
    let mut rules = vec![
        json!({"resources": ["leases"], "resourceNames": ["keelson-gateway", "keelson-gateway-other", "kube-proxy-other"]}),
        json!({"resources": ["secrets"], "resourceNames": ["keelson-config"]}),
        json!({"resources": ["clusterroles"], "resourceNames": ["keelson:config"]}),
        json!({"resources": ["endpointslices"], "resourceNames": ["kubernetes"]}),
    ];
    let role_rules = rules_of(admin, "roles").await;
    rules.extend(role_rules.clone());
    rules.extend(rules_of(admin, "clusterroles").await);
    let (_, groups) = admin.get("/apis").await;
    let versions = items(&groups["groups"]).flat_map(|group| items(&group["versions"]));
    let bases = versions.map(|version| format!("/apis/{}", version["groupVersion"].as_str().unwrap()));
    let mut resources = BTreeMap::new();
    for base in bases.chain(["/api/v1".to_owned()]) {
        for listed in items(&admin.get(&base).await.1["resources"]) {
            let name = listed["name"].as_str().unwrap();
            let mentions = |rule: &Value| texts(&rule["resources"]).any(|resource| resource == name);
            let namespaces: &[&str] = if listed["namespaced"] == false {
                &[""]
            } else if role_rules.iter().any(mentions) {
                &NAMESPACES
            } else {
                &["default"]
            };
            let naming = rules.iter().filter(|rule| mentions(rule));
            let names = naming.flat_map(|rule| texts(&rule["resourceNames"])).chain(["own"]);
            let resource = ServedResource {
                base: base.clone(),
                name: name.to_owned(),
                namespaces,
                special_names: names.map(str::to_owned).collect(),
            };
            resources.entry(resource.title()).or_insert(resource);
        }
    }
    resources.into_values().collect()
}

impl ServedResource {
    fn title(&self) -> String {
        let group = self.base.strip_prefix("/apis/").and_then(|rest| rest.split('/').next());
        format!("{} {}", group.unwrap_or("core"), self.name)
    }

    /// The paths to try, each with its name in the table. The first stands for any object.
    fn targets(&self, verb: &str, namespace: &str) -> Vec<(&str, String)> {
        let (resource, subresource) = self.name.split_at(self.name.find('/').unwrap_or(self.name.len()));
        let collection = match namespace {
            "" => format!("{}/{resource}", self.base),
            _ => format!("{}/namespaces/{namespace}/{resource}", self.base),
        };
        let names = self.special_names.iter().map(String::as_str);
        match verb {
            "create" if subresource.is_empty() => vec![("*", format!("{collection}?dryRun=All"))],
            "list" | "watch" | "deletecollection" if !subresource.is_empty() => Vec::new(),
            "list" | "watch" | "deletecollection" => {
                let path = |selectors: &str| format!("{collection}?dryRun=All&watch={}&{selectors}", verb == "watch");
                let named = names.map(|name| (name, path(&format!("fieldSelector=metadata.name%3D{name}"))));
                [("*", path(OTHER_SELECTORS)), ("selected", path(OWN_SELECTORS))]
                    .into_iter()
                    .chain(named)
                    .collect()
            }
            _ => {
                let path = |name: &str| format!("{collection}/{name}{subresource}?dryRun=All");
                [("*", path("other"))]
                    .into_iter()
                    .chain(names.map(|name| (name, path(name))))
                    .collect()
            }
        }
    }
}

/// The table's lines for one credential and resource.
async fn try_resource(
    server: &TestApiServer,
    credential: &str,
    caller: &mut Caller,
    resource: &ServedResource,
) -> Vec<String> {
    let namespaces = resource.namespaces;
    let mut verbs_by_scope: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (verb, method) in VERBS {
        let mut allowed: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for namespace in namespaces {
            for (name, path) in resource.targets(verb, namespace) {
                let response = caller.send(method.clone(), &path, &Value::Null).await;
                let code = response.status();
                if verb == "watch" && code.is_success() {
                    *caller = Caller::connect(server, credential).await;
                } else {
                    response.into_body().collect().await.unwrap();
                }
                if code == StatusCode::FORBIDDEN {
                    continue;
                }
                allowed.entry(name).or_default().push(namespace);
                if name == "*" {
                    break;
                }
            }
        }
        for (name, allowed_namespaces) in allowed {
            let scope = if allowed_namespaces == namespaces {
                name.to_owned()
            } else {
                format!("{}/{name}", allowed_namespaces.join(","))
            };
            verbs_by_scope.entry(scope).or_default().push(verb);
        }
    }
    verbs_by_scope
        .iter()
        .map(|(scope, verbs)| format!("{credential} | {} | {} | {scope}", resource.title(), verbs.join(" ")))
        .collect()
}

/// Permissions that are no request for a resource, such as `impersonate`, certificate approval and other URLs.
async fn other_rules(server: &TestApiServer, credential: &str, resources: &[ServedResource]) -> BTreeSet<String> {
    let mut caller = Caller::connect(server, credential).await;
    let mut lines = BTreeSet::new();
    for namespace in NAMESPACES {
        let review = json!({"spec": {"namespace": namespace}});
        let (code, review) = caller
            .call(
                Method::POST,
                "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews",
                &review,
            )
            .await;
        assert_eq!(code, StatusCode::CREATED, "{review}");
        for rule in items(&review["status"]["resourceRules"]).chain(items(&review["status"]["nonResourceRules"])) {
            let has_usual_verbs = texts(&rule["verbs"]).all(|verb| VERBS.iter().any(|(standard, _)| *standard == verb));
            let is_served = texts(&rule["resources"]).all(|name| resources.iter().any(|served| served.name == name));
            if !has_usual_verbs || !is_served || rule.get("nonResourceURLs").is_some() {
                let target = Vec::from_iter(
                    ["apiGroups", "resources", "nonResourceURLs"]
                        .iter()
                        .flat_map(|field| texts(&rule[field])),
                );
                let verbs = Vec::from_iter(texts(&rule["verbs"]));
                lines.insert(format!(
                    "{credential} | {} | {} | by rule",
                    target.join(" "),
                    verbs.join(" ")
                ));
            }
        }
    }
    lines
}

pub(super) async fn table(server: &TestApiServer, admin: &TestClient) -> Vec<String> {
    let resources = discover(admin).await;
    let mut lines = Vec::new();
    for credential in CREDENTIALS {
        let mut caller = Caller::connect(server, credential).await;
        for resource in &resources {
            lines.extend(try_resource(server, credential, &mut caller, resource).await);
        }
        lines.extend(other_rules(server, credential, &resources).await);
    }
    lines
}
