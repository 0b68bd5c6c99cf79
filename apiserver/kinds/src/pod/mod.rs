//! Pods: creation and update preparation, quality-of-service class, deletion grace period. Defaults, validation and
//! columns are in sibling files.

pub(crate) mod annotations;
mod certificate_projections;
pub(crate) mod containers;
pub(crate) mod defaults;
mod device_status;
pub(crate) mod env;
pub(crate) mod handlers;
pub(crate) mod mounts;
pub(crate) mod os;
pub(crate) mod placement;
mod resize;
pub(crate) mod resources;
pub(crate) mod security;
pub(crate) mod status;
pub(crate) mod table;
#[cfg(test)]
mod tests;
pub(crate) mod update;
pub(crate) mod validate;
pub(crate) mod volumes;
pub(crate) mod warnings;

use std::collections::BTreeMap;

use api::At;
use api::apply::WriteScope;
use api::features::Feature;
use api::quantity::Quantity;
use api::resources::ResourceInfo;
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, each, ensure, list, semantically_equal, set, text};
use types::strategy::{Strategy, WriteContext, keep_all_but_status, restore};
use types::table::TableColumn;

pub use resources::total_requests;

/// Four times the maximum label value length.
const MAX_COPIED_LABEL_LENGTH: usize = 252;

pub(crate) struct Pod;

impl Strategy for Pod {
    fn default(&self, pod: &mut Value) {
        if let Some(spec) = ensure(pod, "spec") {
            defaults::pod_only(spec);
            defaults::pod_spec(spec);
        }
        if let Some(status) = pod.get_mut("status") {
            align_ips(status);
        }
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn prepare_create(&self, _cx: &WriteContext<'_>, pod: &mut Value) {
        merge_label_keys(pod);
        annotations::copy_app_armor_to_fields(pod);
        if let Some(spec) = pod.get_mut("spec") {
            defaults::pod_level_after_admission(spec);
        }
        let mut status = json!({"phase": "Pending", "qosClass": qos_class(pod)});
        if !list(pod, "/spec/schedulingGates").is_empty() {
            let now = types::meta::time(jiff::Timestamp::now());
            status["conditions"] = json!([{"type": "PodScheduled", "status": "False", "reason": "SchedulingGated", "lastTransitionTime": now,
                "message": "Scheduling is blocked due to non-empty scheduling gates"}]);
        }
        set(pod, "status", status);
    }

    fn prepare_update(&self, cx: &WriteContext<'_>, new: &mut Value, old: &Value) {
        match cx.subresource {
            "status" => {
                keep_all_but_status(new, old);
                if let Some(metadata) = new.get_mut("metadata") {
                    restore(metadata, &old["metadata"], "ownerReferences");
                    restore(metadata, &old["metadata"], "deletionTimestamp");
                }
                if let Some(status) = ensure(new, "status") {
                    status::keep_omitted_fields(status, &old["status"]);
                }
            }
            "ephemeralcontainers" => keep_all_but_ephemeral(new, old),
            "resize" => resize::prepare(new, old),
            _ => {
                restore(new, old, "status");
                if let Some(spec) = new.get_mut("spec") {
                    resize::keep_omitted_pod_level(spec, &old["spec"]);
                }
            }
        }
    }

    fn field_scope(&self, _resource: &ResourceInfo, subresource: &str) -> WriteScope<'static> {
        match subresource {
            "" => WriteScope::AllBut(&["status"]),
            "status" => WriteScope::AllBut(&["spec", "metadata.deletionTimestamp", "metadata.ownerReferences"]),
            "ephemeralcontainers" => WriteScope::Only(&[&["spec", "ephemeralContainers"]]),
            "resize" => WriteScope::Only(&[
                &["spec", "resources"],
                &["spec", "containers", "*", "resources"],
                &["spec", "containers", "*", "resizePolicy"],
                &["spec", "initContainers", "*", "resources"],
                &["spec", "initContainers", "*", "resizePolicy"],
            ]),
            _ => WriteScope::AllBut(&[]),
        }
    }

    fn validate(&self, _cx: &WriteContext<'_>, pod: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        validate::pod_create(&FieldCursor::root("", pod), &mut errors);
        errors
    }

    fn validate_update(&self, cx: &WriteContext<'_>, new: &Value, old: &Value) -> ErrorList {
        if cx.subresource == "status" {
            for name in ["podIPs", "hostIPs"] {
                let status = FieldCursor::root("status", &new["status"]);
                for entry in status.get(name).items() {
                    crate::ip::warn_ip(&entry.get("ip"), &mut cx.warned.lock());
                }
            }
        }
        let mut errors = ErrorList::new();
        let root = FieldCursor::root("", new);
        match cx.subresource {
            "" => update::pod(&root, old, &mut errors),
            "resize" => resize::validate(&root, old, &mut errors),
            "ephemeralcontainers" => update::ephemeral(&root, old, &mut errors),
            "status" => status::update(&root, old, &mut errors),
            _ => {}
        }
        errors
    }

    fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        // Do not repeat warnings for an unchanged pod.
        if old.is_some_and(|old| {
            semantically_equal(&old["spec"], &new["spec"])
                && semantically_equal(&old["metadata"]["annotations"], &new["metadata"]["annotations"])
        }) {
            return Vec::new();
        }
        let mut warnings = Vec::new();
        let faults = api::names::dns1123_label(text(new, "/metadata/name"));
        if old.is_none() && !faults.is_empty() {
            warnings.push(format!(
                "metadata.name: this is used in the Pod's hostname, which can result in surprising behavior; a DNS label is recommended: [{}]",
                faults.join(" ")
            ));
        }
        warnings.extend(warnings::warnings(&FieldCursor::root("", new), false));
        warnings
    }

    fn columns(&self) -> &'static [TableColumn] {
        table::COLUMNS
    }

    fn row(&self, pod: &Value, now: jiff::Timestamp) -> Vec<Value> {
        table::row(pod, now)
    }

    fn row_conditions(&self, pod: &Value) -> Option<Value> {
        table::conditions(pod)
    }

    fn selectable_fields(&self) -> &'static [&'static str] {
        &[
            "spec.nodeName",
            "spec.restartPolicy",
            "spec.schedulerName",
            "spec.serviceAccountName",
            "spec.hostNetwork",
            "status.phase",
            "status.podIP",
            "status.podIPs",
            "status.nominatedNodeName",
        ]
    }

    fn selectable_field_value(&self, pod: &Value, field: &str) -> Option<String> {
        match field {
            "spec.hostNetwork" => Some(
                pod.at("/spec/hostNetwork")
                    .and_then(Value::as_bool)
                    .unwrap_or(false)
                    .to_string(),
            ),
            "status.podIPs" => Some(text(pod, "/status/podIP").to_owned()),
            _ => None,
        }
    }

    fn grace_period(&self, pod: &Value, requested: Option<i64>) -> Option<i64> {
        let unscheduled = text(pod, "/spec/nodeName").is_empty();
        let finished = matches!(text(pod, "/status/phase"), "Failed" | "Succeeded");
        let wanted = requested
            .or_else(|| pod.at("/spec/terminationGracePeriodSeconds").and_then(Value::as_i64))
            .unwrap_or(0);
        match wanted {
            _ if unscheduled || finished => Some(0),
            n if n < 0 => Some(1),
            n => Some(n),
        }
    }
}

/// Keeps the legacy `podIP` equal to the first of `podIPs`; `podIP` wins.
fn align_ips(status: &mut Value) {
    let one = text(status, "/podIP").to_owned();
    let first = text(status, "/podIPs/0/ip").to_owned();
    if one.is_empty() && !first.is_empty() {
        set(status, "podIP", first);
    } else if one != first {
        set(status, "podIPs", json!([{"ip": one}]));
    }
}

/// A write of `ephemeralcontainers` changes nothing else.
fn keep_all_but_ephemeral(new: &mut Value, old: &Value) {
    let mut spec = old.get("spec").cloned().unwrap_or_default();
    restore(&mut spec, &new["spec"], "ephemeralContainers");
    set(new, "spec", spec);
    restore(new, old, "status");
}

/// Merges the pod's own values for `matchLabelKeys` and `mismatchLabelKeys` into the corresponding selectors.
fn merge_label_keys(pod: &mut Value) {
    let labels = pod["metadata"]["labels"].clone();
    let Some(spec) = pod.get_mut("spec") else { return };
    for constraint in each(spec, "topologySpreadConstraints") {
        merge_keys(constraint, &labels);
    }
    for kind in ["/affinity/podAffinity", "/affinity/podAntiAffinity"] {
        let Some(affinity) = spec.at_mut(kind) else {
            continue;
        };
        for term in each(affinity, "requiredDuringSchedulingIgnoredDuringExecution") {
            merge_keys(term, &labels);
        }
        for weighted in each(affinity, "preferredDuringSchedulingIgnoredDuringExecution") {
            if let Some(term) = weighted.get_mut("podAffinityTerm") {
                merge_keys(term, &labels);
            }
        }
    }
}

fn merge_keys(term: &mut Value, labels: &Value) {
    let mut added = Vec::new();
    for (field, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
        let keys = list(term, &format!("/{field}")).iter().filter_map(Value::as_str);
        let own = keys.filter_map(|key| Some((key, labels.get(key)?)));
        // Validation rejects an overlong label later; do not copy it for every key first.
        let own = own.filter(|(_, value)| {
            value
                .as_str()
                .is_some_and(|value| value.len() <= MAX_COPIED_LABEL_LENGTH)
        });
        added.extend(own.map(|(key, value)| json!({"key": key, "operator": operator, "values": [value]})));
    }
    let Some(selector) = term.get_mut("labelSelector").filter(|s| s.is_object()) else {
        return;
    };
    let mut all = list(selector, "/matchExpressions").to_vec();
    all.extend(added);
    if !all.is_empty() {
        set(selector, "matchExpressions", all);
    }
}

/// `Guaranteed`, `Burstable` or `BestEffort`, from the requests and limits of the pod itself or else of all containers.
pub fn qos_class(pod: &Value) -> &'static str {
    let spec = &pod["spec"];
    let is_pod_level = if Feature::PodLevelResourcesFixKubeletQOSClass.enabled() {
        resources::has_pod_level(spec)
    } else {
        spec["resources"].is_object()
    };
    let holders: Vec<&Value> = if is_pod_level {
        vec![spec]
    } else {
        list(spec, "/containers")
            .iter()
            .chain(list(spec, "/initContainers"))
            .collect()
    };
    let mut requests = BTreeMap::new();
    let mut limits = BTreeMap::new();
    let mut guaranteed = true;
    for holder in holders {
        let compute = |which: &str| {
            let mut all = resources::amounts(holder, which);
            all.retain(|name, amount| matches!(name.as_str(), "cpu" | "memory") && *amount > Quantity::ZERO);
            all
        };
        let least = compute("requests");
        let pod_limits = compute("limits");
        guaranteed &= pod_limits.len() == 2;
        for (sums, amounts) in [(&mut requests, least), (&mut limits, pod_limits)] {
            for (name, amount) in amounts {
                *sums.entry(name).or_insert(Quantity::ZERO) += amount;
            }
        }
    }
    if requests.is_empty() && limits.is_empty() {
        return "BestEffort";
    }
    let covered =
        requests.len() == limits.len() && requests.iter().all(|(name, amount)| limits.get(name) == Some(amount));
    if guaranteed && covered {
        "Guaranteed"
    } else {
        "Burstable"
    }
}
