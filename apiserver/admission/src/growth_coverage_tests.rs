//! Every resource that the role `admin` can create has a growth test in a daemon that acts on it, or a reason for none.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use Coverage::{Reason, Tests};

enum Coverage {
    /// Files, each with the name of a test in it.
    Tests(&'static [(&'static str, &'static str)]),
    Reason(&'static str),
}

const CONTROLLERS: &str = "controller-manager/src/controllers/growth_tests.rs";
const WORKLOADS: &str = "controller-manager/workloads/src/growth_tests.rs";
const ENDPOINTS: &str = "controller-manager/network/src/growth_tests.rs";
const AUTOSCALER: &str = "controller-manager/workloads/src/horizontal_pod_autoscaler/plan_tests.rs";
const VOLUME_BINDER: &str = "controller-manager/storage/src/persistent_volume/claim.rs";
const SNAPSHOTS: &str = "controller-manager/storage/src/local_snapshot/plan.rs";
const SCHEDULER: &str = "scheduler/src/scheduler/isolation_tests.rs";
const KUBELET: &str = "kubelet/pods/src/growth_tests.rs";
const PROXY: &str = "kube-proxy/src/growth_tests.rs";
const GATEWAY: &str = "gateway/tests/routing/object_growth.rs";
const API_SERVER: &str = "apiserver/admission/src/growth_tests.rs";

const ROUTE: Coverage = Tests(&[(GATEWAY, "routes")]);
const ROUTE_POLICY: Coverage = Tests(&[(GATEWAY, "listeners_and_policies")]);
const API_SERVER_ONLY: Coverage = Tests(&[(API_SERVER, "growth_of_other_kinds_is_bounded")]);
const LIMITED: Coverage = Reason("its schema limits every list and string of the spec");

const COVERAGE: &[(&str, Coverage)] = &[
    ("backendtlspolicies", ROUTE_POLICY),
    ("backupschedules", LIMITED),
    (
        "configmaps",
        Tests(&[
            (KUBELET, "config_map_growth_is_bounded"),
            (GATEWAY, "objects_that_an_ingress_refers_to"),
        ]),
    ),
    ("cronjobs", Tests(&[(WORKLOADS, "cron_job_growth_is_bounded")])),
    ("daemonsets", Tests(&[(WORKLOADS, "daemon_set_growth_is_bounded")])),
    ("deployments", Tests(&[(WORKLOADS, "deployment_growth_is_bounded")])),
    ("events", Reason("daemons write events, and plan nothing from them")),
    ("grpcroutes", ROUTE),
    (
        "horizontalpodautoscalers",
        Tests(&[(AUTOSCALER, "autoscaler_growth_is_bounded")]),
    ),
    ("httproutes", ROUTE),
    ("ingresses", Tests(&[(GATEWAY, "ingress_spec")])),
    ("jobs", Tests(&[(WORKLOADS, "job_growth_is_bounded")])),
    ("leases", API_SERVER_ONLY),
    (
        "localsubjectaccessreviews",
        Reason("a review is answered and not stored"),
    ),
    ("networkpolicies", Tests(&[(PROXY, "network_policies")])),
    (
        "persistentvolumeclaims",
        Tests(&[
            (VOLUME_BINDER, "claim_growth_is_bounded"),
            (SCHEDULER, "persistent_volume_claim_growth_is_bounded"),
        ]),
    ),
    (
        "poddisruptionbudgets",
        Tests(&[(WORKLOADS, "disruption_budget_growth_is_bounded")]),
    ),
    (
        "pods",
        Tests(&[
            (CONTROLLERS, "pod_growth_is_bounded"),
            (SCHEDULER, "affinity_growth_is_bounded"),
            (KUBELET, "pod_sync_growth_is_bounded"),
            (PROXY, "objects_that_a_policy_selects"),
        ]),
    ),
    ("referencegrants", ROUTE_POLICY),
    ("replicasets", Tests(&[(WORKLOADS, "replica_set_growth_is_bounded")])),
    (
        "replicationcontrollers",
        Tests(&[(WORKLOADS, "replication_controller_growth_is_bounded")]),
    ),
    (
        "resourceclaims",
        Tests(&[
            (CONTROLLERS, "resource_claim_growth_is_bounded"),
            (SCHEDULER, "resource_claim_growth_is_bounded"),
            (KUBELET, "resource_claim_growth_is_bounded"),
        ]),
    ),
    (
        "resourceclaimtemplates",
        Tests(&[(CONTROLLERS, "resource_claim_template_growth_is_bounded")]),
    ),
    ("rolebindings", API_SERVER_ONLY),
    ("roles", API_SERVER_ONLY),
    (
        "secrets",
        Tests(&[
            (KUBELET, "pull_secret_growth_is_bounded"),
            (GATEWAY, "objects_that_an_ingress_refers_to"),
        ]),
    ),
    ("serviceaccounts", API_SERVER_ONLY),
    (
        "services",
        Tests(&[
            (ENDPOINTS, "service_growth_is_bounded"),
            (KUBELET, "service_growth_is_bounded"),
            (PROXY, "services"),
        ]),
    ),
    ("statefulsets", Tests(&[(WORKLOADS, "stateful_set_growth_is_bounded")])),
    ("tcproutes", ROUTE),
    ("tlsroutes", ROUTE),
    ("udproutes", ROUTE),
    ("volumebackups", LIMITED),
    ("volumerestores", LIMITED),
    ("volumesnapshots", Tests(&[(SNAPSHOTS, "snapshot_growth_is_bounded")])),
];

fn strings(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str)
}

#[test]
fn every_resource_of_a_tenant_has_a_growth_test_or_a_reason() {
    let defaults = access::authz::bootstrap::defaults();
    let admin = defaults
        .iter()
        .find(|role| role.resource == "clusterroles" && role.name == "admin")
        .unwrap();
    let rules = admin.object["rules"].as_array().unwrap().iter();
    let writable: BTreeSet<&str> = rules
        .filter(|rule| strings(&rule["verbs"]).any(|verb| verb == "create"))
        .flat_map(|rule| strings(&rule["resources"]))
        .filter(|resource| !resource.contains('/'))
        .collect();
    assert_eq!(writable, COVERAGE.iter().map(|(resource, _)| *resource).collect());

    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let schemas = std::fs::read(workspace.join("libs/growth/tests/coverage.yaml")).unwrap();
    let schemas = api::codec::parse_yaml(&schemas).unwrap();
    let walked = schemas["kinds"].as_object().unwrap().keys();
    assert_eq!(writable, walked.map(String::as_str).collect(), "coverage.yaml");

    for (resource, coverage) in COVERAGE {
        match coverage {
            Reason(reason) => assert!(!reason.is_empty(), "{resource}"),
            Tests(tests) => {
                for (file, test) in *tests {
                    let source = std::fs::read_to_string(workspace.join(file)).unwrap();
                    assert!(
                        source.contains(&format!("fn {test}()")),
                        "{resource}: {file} has no test {test}"
                    );
                }
            }
        }
    }
}
