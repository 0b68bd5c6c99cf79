//! Validation of pod status updates.

use std::collections::{HashMap, HashSet, VecDeque};

use api::names;
use serde_json::Value;
use types::field::{ErrorList, FieldCursor, by_name, default_zero, each, list, number, text};

use super::containers::RESTART_ALL;
use super::security::id;
use super::{annotations, device_status};
use crate::ip;

/// Each container status list, paired with its container list.
const STATUSES: [(&str, &str); 3] = [
    ("containerStatuses", "containers"),
    ("initContainerStatuses", "initContainers"),
    ("ephemeralContainerStatuses", "ephemeralContainers"),
];

/// Keeps the fields that an older client drops because it does not know them.
pub(super) fn keep_omitted_fields(status: &mut Value, old: &Value) {
    for field in [
        "qosClass",
        "observedGeneration",
        "resourceClaimStatuses",
        "extendedResourceClaimStatus",
    ] {
        if let Some(value) = old.get(field) {
            default_zero(status, field, value.clone());
        }
    }
    // A type can occur more than once.
    let mut generations = HashMap::<_, VecDeque<_>>::new();
    for condition in list(old, "/conditions") {
        let of_type = generations.entry(text(condition, "/type")).or_default();
        of_type.push_back(condition.get("observedGeneration"));
    }
    for condition in each(status, "conditions") {
        let before = generations
            .get_mut(text(condition, "/type"))
            .and_then(VecDeque::pop_front);
        if let Some(generation) = before.flatten() {
            default_zero(condition, "observedGeneration", generation.clone());
        }
    }
}

pub(crate) fn update(root: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    let metadata = root.get("metadata");
    let status = root.get("status");
    annotations::update(&metadata.get("annotations"), &old["metadata"]["annotations"], errors);
    annotations::pod(&metadata.get("annotations"), &root.get("spec"), errors);
    for condition in status.get("conditions").items() {
        observed(&condition, errors);
        let kind = condition.get("type");
        if !matches!(kind.str(), "PodScheduled" | "Ready" | "Initialized") {
            condition
                .get("Type")
                .with_value(kind.value)
                .check(errors, names::qualified_name);
        }
    }
    let nominated = status.get("nominatedNodeName");
    if !nominated.is_empty() && nominated.str() != text(old, "/status/nominatedNodeName") {
        nominated.check(errors, names::dns1123_subdomain);
        if !text(old, "/spec/nodeName").is_empty() {
            nominated.forbidden(errors, "may not be set on pods that are already bound to a node");
        }
    }
    observed(&status, errors);
    status.get("qosClass").immutable(errors, &old["status"]["qosClass"]);
    for (name, kind) in STATUSES {
        let before = list(old, &format!("/status/{name}"));
        transitions(&status.get(name), before, &old["spec"], kind, errors);
    }
    claims(
        &status.get("resourceClaimStatuses"),
        list(root.value, "/spec/resourceClaims"),
        errors,
    );
    pod_ips(&status.get("podIPs"), errors);
    let hosts = status.get("hostIPs");
    if let Some(first) = hosts.items().next().map(|host| host.get("ip").str().to_owned())
        && status.get("hostIP").str() != first
    {
        errors.push(api::FieldError::invalid(
            format!("{hosts}[0].ip"),
            first,
            "must be equal to `hostIP`",
        ));
    }
    pod_ips(&hosts, errors);
    for (name, _) in STATUSES {
        container_users(&status.get(name), errors);
    }
    device_status::validate(&status, &root.value["spec"], errors);
}

fn observed(holder: &FieldCursor<'_>, errors: &mut ErrorList) {
    let generation = holder.get("observedGeneration");
    if generation.number() < 0 {
        generation.invalid(errors, "must be a non-negative integer");
    }
}

/// A terminated container that may not restart cannot leave that state.
fn transitions(new: &FieldCursor<'_>, old: &[Value], spec: &Value, kind: &str, errors: &mut ErrorList) {
    if kind != "ephemeralContainers" && may_restart_all(spec) {
        return;
    }
    let statuses = by_name(list(new.value, ""));
    let containers = by_name(list(spec, &format!("/{kind}")));
    for (index, was) in old.iter().enumerate() {
        let ended = &was["state"]["terminated"];
        let now = statuses.get(text(was, "/name"));
        let starts = ended.is_object() && now.is_some_and(|now| !now["state"]["terminated"].is_object());
        let may = |container: &&Value| may_restart(spec, kind, container, number(ended, "/exitCode"));
        if starts && !containers.get(text(was, "/name")).is_some_and(may) {
            errors.push(api::FieldError::forbidden(
                format!("{new}[{index}].state"),
                "may not be transitioned to non-terminated state",
            ));
        }
    }
}

fn may_restart_all(spec: &Value) -> bool {
    let containers = list(spec, "/initContainers").iter().chain(list(spec, "/containers"));
    let mut rules = containers.flat_map(|container| list(container, "/restartPolicyRules"));
    rules.any(|rule| rule["action"] == RESTART_ALL)
}

/// Decided by the first rule that matches the exit code, else by the container's policy, else by the pod's.
fn may_restart(spec: &Value, kind: &str, container: &Value, code: i64) -> bool {
    let matches = |rule: &Value| {
        let listed = list(rule, "/exitCodes/values").iter().any(|value| value == code);
        listed == (text(rule, "/exitCodes/operator") == "In")
    };
    let policy = match text(container, "/restartPolicy") {
        _ if kind == "ephemeralContainers" => "Never",
        "" => text(spec, "/restartPolicy"),
        own => own,
    };
    list(container, "/restartPolicyRules").iter().any(matches)
        || policy == "Always"
        || (policy == "OnFailure" && code != 0)
}

fn claims(statuses: &FieldCursor<'_>, claims: &[Value], errors: &mut ErrorList) {
    let claims = by_name(claims);
    let mut seen = HashSet::new();
    for status in statuses.items() {
        let name = status.get("name");
        if !claims.contains_key(name.str()) {
            name.invalid(errors, "must match the name of an entry in `spec.resourceClaims`");
        }
        if !seen.insert(name.str().to_owned()) {
            name.duplicate(errors);
        }
        let claim = status.get("resourceClaimName");
        if claim.exists() {
            claim.check(errors, names::dns1123_subdomain);
        }
    }
}

/// Allows at most one address per IP family.
fn pod_ips(list: &FieldCursor<'_>, errors: &mut ErrorList) {
    for entry in list.items() {
        let address = entry.get("ip");
        ip::ip(&entry.with_value(address.value), errors);
    }
    if list.len() < 2 {
        return;
    }
    let all: Vec<&str> = list
        .value
        .as_array()
        .into_iter()
        .flatten()
        .map(|v| text(v, "/ip"))
        .collect();
    let families: HashSet<bool> = all
        .iter()
        .filter_map(|ip| ip::parse(ip))
        .map(|ip| ip.is_ipv4())
        .collect();
    if families.len() < 2 || all.len() > 2 {
        list.invalid(errors, "may specify no more than one IP for each IP family");
    }
}

/// Validates the user reported for each container.
fn container_users(statuses: &FieldCursor<'_>, errors: &mut ErrorList) {
    for status in statuses.items() {
        let user = status.get("user");
        let linux = user.get("linux");
        linux.get("uid").in_range(errors, 0, u32::MAX.into());
        id(&linux.get("gid"), errors);
        let groups = linux.get("supplementalGroups");
        groups.items().for_each(|group| id(&group, errors));
    }
}
