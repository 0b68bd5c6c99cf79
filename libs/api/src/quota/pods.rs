//! Quota usage and scopes of pods.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::{QuotaScope, ResourceList, add, amounts, list, text};
use crate::At;
use crate::quantity::Quantity;
use crate::requests::{self, ContainerLifetime};

const NAMES: [&str; 11] = [
    "count/pods",
    "cpu",
    "memory",
    "ephemeral-storage",
    "requests.cpu",
    "requests.memory",
    "requests.ephemeral-storage",
    "limits.cpu",
    "limits.memory",
    "limits.ephemeral-storage",
    "pods",
];
/// If a quota constrains these, every container must specify them. Upstream considers that a mistake but keeps it.
const REQUIRED_RESOURCES: [&str; 6] = [
    "cpu",
    "memory",
    "requests.cpu",
    "requests.memory",
    "limits.cpu",
    "limits.memory",
];

pub(super) fn matches_name(name: &str) -> bool {
    let request = name.strip_prefix("requests.");
    NAMES.contains(&name)
        || name.starts_with("hugepages-")
        || request.is_some_and(|name| name.starts_with("hugepages-") || is_extended(name))
}

/// An extended resource, such as `example.com/gpu`.
pub(super) fn is_extended(name: &str) -> bool {
    if name.starts_with(super::DEVICE_CLASS_RESOURCE_PREFIX) {
        return crate::features::Feature::DRAExtendedResource.enabled();
    }
    name.split_once('/')
        .is_some_and(|(domain, _)| domain != "kubernetes.io" && !domain.ends_with(".kubernetes.io"))
}

pub(super) fn usage(pod: &Value, now: Timestamp) -> ResourceList {
    if !is_alive(pod, now) {
        return ResourceList::new();
    }
    let [requests, limits] = ["requests", "limits"].map(|field| {
        // A pod-level downsize frees quota only once the kubelet has applied it.
        let mut applied = amounts(pod["status"]["resources"].get(field));
        applied.retain(|name, _| pod["spec"]["resources"][field].get(name).is_some());
        let mut total = pod_totals(pod, field);
        requests::SummableAmounts::raise_to(&mut total, &applied);
        total
    });
    let mut out = quota_names(&requests, &limits);
    out.insert("pods".to_owned(), Quantity::units(1));
    out
}

/// A terminal pod, or one past its deletion grace period, uses no quota.
fn is_alive(pod: &Value, now: Timestamp) -> bool {
    if matches!(text(pod, "/status/phase"), "Succeeded" | "Failed") {
        return false;
    }
    let grace = pod.at("/metadata/deletionGracePeriodSeconds").and_then(Value::as_i64);
    let end = text(pod, "/metadata/deletionTimestamp").parse::<Timestamp>().ok();
    match (end, grace) {
        (Some(end), Some(grace)) => end
            .checked_add(SignedDuration::from_secs(grace))
            .is_ok_and(|end| now <= end),
        _ => true,
    }
}

/// Maps requests and limits to their quota resource names.
fn quota_names(requests: &ResourceList, limits: &ResourceList) -> ResourceList {
    let mut out = ResourceList::new();
    for (name, amount) in requests {
        let standard =
            matches!(name.as_str(), "cpu" | "memory" | "ephemeral-storage") || name.starts_with("hugepages-");
        if standard {
            out.insert(name.clone(), *amount);
        }
        if standard || is_extended(name) {
            out.insert(format!("requests.{name}"), *amount);
        }
    }
    for (name, amount) in limits {
        if matches!(name.as_str(), "cpu" | "memory" | "ephemeral-storage") {
            out.insert(format!("limits.{name}"), *amount);
        }
    }
    out
}

/// The pod's total `requests` or `limits`: the larger of the concurrent containers and the init phase, overridden by
/// pod-level resources, plus overhead.
pub fn pod_totals(pod: &Value, field: &str) -> ResourceList {
    let statuses = ["/status/initContainerStatuses", "/status/containerStatuses"]
        .into_iter()
        .flat_map(|path| list(pod, path));
    let statuses: BTreeMap<&str, &Value> = statuses.map(|status| (text(status, "/name"), status)).collect();
    let is_infeasible = list(pod, "/status/conditions")
        .iter()
        .any(|condition| text(condition, "/type") == "PodResizePending" && text(condition, "/reason") == "Infeasible");
    let initial = list(pod, "/spec/initContainers").iter().map(|container| {
        let policy = container.get("restartPolicy").and_then(Value::as_str);
        let own = container_resources(container, &statuses, is_infeasible, field);
        (ContainerLifetime::for_init_container(policy), own)
    });
    let proper = list(pod, "/spec/containers").iter().map(|container| {
        let own = container_resources(container, &statuses, is_infeasible, field);
        (ContainerLifetime::Always, own)
    });
    let mut total = requests::aggregate(initial.chain(proper));
    let whole = amounts(pod.at("/spec/resources").and_then(|r| r.get(field)));
    total.extend(
        whole
            .into_iter()
            .filter(|(name, _)| requests::is_pod_level_resource(name)),
    );
    let overhead = amounts(pod.at("/spec/overhead"));
    let counts = |name: &String| field == "requests" || total.contains_key(name);
    let overhead: ResourceList = overhead.into_iter().filter(|(name, _)| counts(name)).collect();
    add(&mut total, &overhead);
    total
}

/// A container's effective requests or limits, accounting for a resize in progress.
fn container_resources(
    container: &Value,
    statuses: &BTreeMap<&str, &Value>,
    is_infeasible: bool,
    field: &str,
) -> ResourceList {
    let wanted = amounts(container.at("/resources").and_then(|r| r.get(field)));
    let name = text(container, "/name");
    let status = statuses.get(name);
    let Some((status, has)) = status.and_then(|status| Some((status, status.get("resources")?))) else {
        return wanted;
    };
    let granted = status.get("allocatedResources").filter(|_| field == "requests");
    let held = [granted, has.get(field)].map(|held| {
        let held = amounts(held).into_iter();
        held.filter(|(name, _)| wanted.contains_key(name))
            .collect::<ResourceList>()
    });
    requests::effective_during_resize(wanted, held, is_infeasible)
}

impl requests::SummableAmounts for ResourceList {
    fn add(&mut self, other: &Self) {
        add(self, other);
    }

    fn add_to_existing(&mut self, other: &Self) {
        for (name, amount) in self {
            if let Some(more) = other.get(name) {
                *amount += *more;
            }
        }
    }

    fn raise_to(&mut self, other: &Self) {
        for (name, amount) in other {
            let own = self.entry(name.clone()).or_insert(*amount);
            *own = (*own).max(*amount);
        }
    }
}

pub(super) fn constraints(pod: &Value, hard: &ResourceList) -> Result<(), String> {
    let mut missing: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    let specified = |holder: &Value| {
        let of = |field: &str| amounts(holder["resources"].get(field));
        quota_names(&of("requests"), &of("limits"))
    };
    let pod_level = specified(&pod["spec"]);
    for container in list(pod, "/spec/containers")
        .iter()
        .chain(list(pod, "/spec/initContainers"))
    {
        let has = specified(container);
        for name in REQUIRED_RESOURCES {
            if hard.contains_key(name) && !has.contains_key(name) && !pod_level.contains_key(name) {
                missing.entry(name).or_default().insert(text(container, "/name"));
            }
        }
    }
    if missing.is_empty() {
        return Ok(());
    }
    let parts = missing.into_iter().map(|(name, containers)| {
        let containers: Vec<&str> = containers.into_iter().collect();
        format!("{name} for: {}", containers.join(","))
    });
    Err(format!("must specify {}", parts.collect::<Vec<_>>().join("; ")))
}

pub(super) fn in_scope(pod: &Value, scope: &QuotaScope) -> bool {
    let terminating = || {
        let seconds = pod.at("/spec/activeDeadlineSeconds").and_then(Value::as_i64);
        seconds.is_some_and(|seconds| seconds >= 0)
    };
    match scope.name.as_str() {
        "Terminating" => terminating(),
        "NotTerminating" => !terminating(),
        "BestEffort" => is_best_effort(pod),
        "NotBestEffort" => !is_best_effort(pod),
        "PriorityClass" => {
            let class = text(pod, "/spec/priorityClassName");
            scope.selects(if class.is_empty() {
                &[]
            } else {
                std::slice::from_ref(&class)
            })
        }
        "CrossNamespacePodAffinity" => crosses_namespaces(pod),
        _ => false,
    }
}

/// No container has CPU or memory requests or limits.
fn is_best_effort(pod: &Value) -> bool {
    let has_resources = |resources: Option<&Value>| {
        let amount = |field: &str, name: &str| {
            let amounts = amounts(resources.and_then(|r| r.get(field)));
            amounts.get(name).is_some_and(|amount| !amount.is_zero())
        };
        ["requests", "limits"]
            .iter()
            .any(|field| amount(field, "cpu") || amount(field, "memory"))
    };
    let mut containers = list(pod, "/spec/containers")
        .iter()
        .chain(list(pod, "/spec/initContainers"));
    !has_resources(pod.at("/spec/resources")) && !containers.any(|container| has_resources(container.get("resources")))
}

fn crosses_namespaces(pod: &Value) -> bool {
    let crosses = |term: &Value| !list(term, "/namespaces").is_empty() || term.get("namespaceSelector").is_some();
    ["podAffinity", "podAntiAffinity"].iter().any(|kind| {
        let terms = |field: &str| list(pod, &format!("/spec/affinity/{kind}/{field}"));
        terms("requiredDuringSchedulingIgnoredDuringExecution")
            .iter()
            .any(crosses)
            || terms("preferredDuringSchedulingIgnoredDuringExecution")
                .iter()
                .any(|weighted| weighted.get("podAffinityTerm").is_some_and(crosses))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn infeasible_resize_is_not_charged() {
        for (reason, expected) in [("Deferred", "100"), ("Infeasible", "1")] {
            let resources = |cpu: &str| json!({"requests": {"cpu": cpu}});
            let pod = json!({
                "spec": {"containers": [{"name": "c", "resources": resources("100")}]},
                "status": {
                    "conditions": [{"type": "PodResizePending", "status": "True", "reason": reason}],
                    "containerStatuses": [{"name": "c", "allocatedResources": {"cpu": "1"}, "resources": resources("1")}],
                },
            });
            let cpu = pod_totals(&pod, "requests").get("cpu").copied();
            assert_eq!(cpu, Quantity::parse(expected).ok(), "{reason}");
        }
    }

    #[test]
    fn pod_level_resources_stand_in_for_those_of_containers() {
        let pod = serde_json::json!({"spec": {"resources": {"requests": {"cpu": "1"}}, "containers": [{"name": "c"}]}});
        let hard = |name: &str| amounts(Some(&serde_json::json!({name: "1"})));
        assert_eq!(constraints(&pod, &hard("requests.cpu")), Ok(()));
        assert_eq!(
            constraints(&pod, &hard("limits.cpu")),
            Err("must specify limits.cpu for: c".into())
        );
    }

    #[test]
    fn pod_level_downsize_counts_once_it_is_applied() {
        for (wanted, applied, expected) in [("1", "2", 2), ("1", "1", 1), ("3", "1", 3)] {
            let cpu = |amount| serde_json::json!({"resources": {"limits": {"cpu": amount}}});
            let pod = serde_json::json!({"spec": cpu(wanted), "status": cpu(applied)});
            assert_eq!(usage(&pod, Timestamp::UNIX_EPOCH)["limits.cpu"].as_i64(), expected);
        }
    }
}
