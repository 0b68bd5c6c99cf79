//! Authorization: roles, bindings, access reviews and privilege escalation checks, generated from a seed.

use integration_tests::upstream::RestRequest;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

use super::compare::Refusals;
use super::schema::pick;
use super::servers::{NAMESPACE, Servers};
use crate::diff::describe;

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
/// Users and their groups.
const USERS: &[(&str, &[&str])] = &[
    ("ann", &["system:authenticated"]),
    ("bob", &["system:authenticated", "dev"]),
    (
        "system:serviceaccount:diff:default",
        &[
            "system:authenticated",
            "system:serviceaccounts",
            "system:serviceaccounts:diff",
        ],
    ),
    ("system:node:n", &["system:authenticated", "system:nodes"]),
    ("system:kube-scheduler", &["system:authenticated"]),
    ("system:anonymous", &["system:unauthenticated"]),
];
const VERBS: &[&str] = &[
    "get",
    "list",
    "watch",
    "create",
    "update",
    "patch",
    "delete",
    "deletecollection",
    "bind",
    "escalate",
    "impersonate",
    "*",
];
const RESOURCES: &[(&str, &str)] = &[
    ("", "pods"),
    ("", "pods/log"),
    ("", "pods/status"),
    ("", "secrets"),
    ("", "configmaps"),
    ("", "nodes"),
    ("", "nodes/proxy"),
    ("", "namespaces"),
    ("", "serviceaccounts/token"),
    ("apps", "deployments"),
    ("apps", "deployments/scale"),
    ("apps", "*"),
    ("*", "*"),
    ("*", "*/scale"),
    ("rbac.authorization.k8s.io", "roles"),
    ("rbac.authorization.k8s.io", "rolebindings"),
    ("coordination.k8s.io", "leases"),
];
const NAMES: &[&str] = &["a", "b", "n", "default"];
const PATHS: &[&str] = &[
    "/healthz",
    "/metrics",
    "/metrics/*",
    "/api/*",
    "*",
    "/version",
    "/logs/x",
];

fn rule(rng: &mut StdRng, cluster_wide: bool) -> Value {
    let count = rng.random_range(1..=2);
    let verbs: Vec<&str> = (0..count).map(|_| *pick(rng, VERBS)).collect();
    if cluster_wide && rng.random_bool(0.15) {
        return json!({"verbs": verbs, "nonResourceURLs": [pick(rng, PATHS)]});
    }
    let (group, resource) = pick(rng, RESOURCES);
    let mut rule = json!({"verbs": verbs, "apiGroups": [group], "resources": [resource]});
    if rng.random_bool(0.25) {
        rule["resourceNames"] = json!([pick(rng, NAMES)]);
    }
    rule
}

fn role(rng: &mut StdRng, name: &str, cluster_wide: bool) -> Value {
    let count = rng.random_range(0..=3);
    json!({"metadata": {"name": name}, "rules": (0..count).map(|_| rule(rng, cluster_wide)).collect::<Vec<_>>()})
}

fn subject(rng: &mut StdRng) -> Value {
    let group = "rbac.authorization.k8s.io";
    pick(
        rng,
        &[
            json!({"kind": "User", "name": "ann", "apiGroup": group}),
            json!({"kind": "User", "name": "bob", "apiGroup": group}),
            json!({"kind": "Group", "name": "dev", "apiGroup": group}),
            json!({"kind": "Group", "name": "system:nodes", "apiGroup": group}),
            json!({"kind": "ServiceAccount", "name": "default", "namespace": NAMESPACE}),
        ],
    )
    .clone()
}

/// Each round creates roles and bindings and checks what they allow. Describes each mismatch.
pub fn run(servers: &Servers, first: u64, rounds: u64) -> Vec<String> {
    let mut found = Vec::new();
    for seed in first..first + rounds {
        let rng = &mut StdRng::seed_from_u64(seed);
        let mut send = |call: RestRequest| {
            let (_, differences) = servers.check(&call, Refusals::Messages);
            if !differences.is_empty() && found.len() < 30 {
                let body = String::from_utf8_lossy(&call.body);
                found.push(format!(
                    "KEELSON_SEED={seed}: {} {} {:?}\n  {body}\n{}",
                    call.method,
                    call.path,
                    call.headers,
                    describe(&differences)
                ));
            }
        };
        let namespaced = format!("{RBAC}/namespaces/{NAMESPACE}");
        let mut created = Vec::new();
        for (prefix, kind, cluster_wide) in [(RBAC, "cluster", true), (&*namespaced, "", false)] {
            let name = format!("{kind}r{seed}");
            let reference = if cluster_wide { "ClusterRole" } else { "Role" };
            send(RestRequest::new("POST", &format!("{prefix}/{kind}roles")).json(&role(rng, &name, cluster_wide)));
            let binding = json!({"metadata": {"name": name}, "subjects": [subject(rng), subject(rng)],
                "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": reference, "name": name}});
            send(RestRequest::new("POST", &format!("{prefix}/{kind}rolebindings")).json(&binding));
            created.extend([
                format!("{prefix}/{kind}rolebindings/{name}"),
                format!("{prefix}/{kind}roles/{name}"),
            ]);
        }
        wait_for_rbac(servers, rng, seed);
        for _ in 0..12 {
            send(access_review(rng));
        }
        for (name, groups) in [*pick(rng, USERS), *pick(rng, USERS)] {
            let own = |call: RestRequest| call.user(name, groups);
            // Our daemons' bootstrap roles are not upstream's.
            if !matches!(name, "system:kube-scheduler" | "system:node:n") {
                let rules = json!({"spec": {"namespace": NAMESPACE}});
                send(
                    own(RestRequest::new(
                        "POST",
                        "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews",
                    ))
                    .json(&rules),
                );
            }
            // A user cannot grant permissions that they do not have.
            send(own(RestRequest::new("POST", &format!("{namespaced}/roles?dryRun=All"))).json(&role(rng, "x", false)));
            let binding = json!({"metadata": {"name": "x"}, "subjects": [subject(rng)],
                "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": pick(rng, &["system:discovery", "system:node-problem-detector", "none", "cluster-admin"])}});
            send(
                own(RestRequest::new(
                    "POST",
                    &format!("{namespaced}/rolebindings?dryRun=All"),
                ))
                .json(&binding),
            );
            let path = *pick(
                rng,
                &[
                    "pods",
                    "secrets",
                    "configmaps/a",
                    "pods/a/log",
                    "serviceaccounts/default",
                    "none",
                ],
            );
            send(own(RestRequest::new(
                "GET",
                &format!("/api/v1/namespaces/{NAMESPACE}/{path}"),
            )));
            send(own(RestRequest::new(
                "GET",
                pick::<&str>(
                    rng,
                    &[
                        "/api/v1/nodes",
                        "/api/v1/nodes/n",
                        "/metrics/x",
                        "/version",
                        "/api/v1/namespaces",
                        "/logs/x",
                        "/apis",
                    ],
                ),
            )));
        }
        for path in created {
            send(RestRequest::new("DELETE", &path));
        }
    }
    found
}

/// Waits until both authorizers have seen this round's roles.
fn wait_for_rbac(servers: &Servers, rng: &mut StdRng, seed: u64) {
    let marker = format!("mark{seed}-{}", rng.random::<u16>());
    let role =
        json!({"metadata": {"name": marker}, "rules": [{"verbs": ["get"], "nonResourceURLs": [format!("/{marker}")]}]});
    let binding = json!({"metadata": {"name": marker}, "subjects": [{"kind": "User", "name": marker, "apiGroup": "rbac.authorization.k8s.io"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": marker}});
    let access_review =
        json!({"spec": {"user": marker, "nonResourceAttributes": {"path": format!("/{marker}"), "verb": "get"}}});
    for (path, object) in [("clusterroles", role), ("clusterrolebindings", binding)] {
        servers.send(&RestRequest::new("POST", &format!("{RBAC}/{path}")).json(&object));
    }
    integration_tests::poll("both authorizers have seen the roles", || {
        let replies = servers
            .send(&RestRequest::new("POST", "/apis/authorization.k8s.io/v1/subjectaccessreviews").json(&access_review));
        let allowed = replies.iter().all(|reply| reply.json()["status"]["allowed"] == true);
        allowed.then_some(()).ok_or_else(|| format!("{replies:?}"))
    });
    for path in ["clusterrolebindings", "clusterroles"] {
        servers.send(&RestRequest::new("DELETE", &format!("{RBAC}/{path}/{marker}")));
    }
}

fn access_review(rng: &mut StdRng) -> RestRequest {
    let (user, groups) = pick(rng, USERS);
    let mut spec = json!({"user": user, "groups": groups});
    if rng.random_bool(0.2) {
        let path = *pick(
            rng,
            &[
                "/healthz",
                "/metrics",
                "/metrics/cadvisor",
                "/api/v1",
                "/x",
                "",
                "/logs/x",
            ],
        );
        spec["nonResourceAttributes"] = json!({"path": path, "verb": pick(rng, VERBS)});
    } else {
        let (group, resource) = pick(rng, RESOURCES);
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        spec["resourceAttributes"] = json!({
            "verb": pick(rng, VERBS), "group": group, "resource": resource, "subresource": subresource,
            "namespace": pick(rng, &["", NAMESPACE, "default", "kube-node-lease"]), "name": pick(rng, &["", "a", "n", "default"]),
        });
    }
    RestRequest::new("POST", "/apis/authorization.k8s.io/v1/subjectaccessreviews").json(&json!({"spec": spec}))
}
