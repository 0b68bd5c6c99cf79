//! Nodes.

use api::At;
use api::names;
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, ensure, list, set, text};
use types::rules::{InitialStatus, SimpleStrategy};
use types::strategy::remove;
use types::table::{self, TableColumn};

use super::common::or_none;
use super::resource_names as resources;

pub(crate) static NODE: SimpleStrategy = SimpleStrategy {
    default: |object| {
        let _ = ensure(object, "spec");
        if let Some(spec) = object.get_mut("spec") {
            sync_pod_cidrs(spec);
            // Dynamic kubelet configuration was removed years ago.
            remove(spec, "configSource");
        }
        let capacity = object["status"]["capacity"].clone();
        if let Some(status) = object.get_mut("status") {
            remove(status, "config");
        }
        if let Some(status) = object.get_mut("status")
            && capacity.is_object()
            && status["allocatable"].as_object().is_none_or(serde_json::Map::is_empty)
        {
            set(status, "allocatable", capacity);
        }
    },
    validate: |root, errors| {
        let spec = root.get("spec");
        let metadata = root.get("metadata");
        // Upstream reports taint errors under `metadata`.
        let taint_list = metadata.get("taints").with_value(&root.value["spec"]["taints"]);
        taints(&taint_list, errors);
        validate_status(root, errors);
        let cidrs = spec.get("podCIDRs");
        for cidr in cidrs.items() {
            super::ip::cidr(&cidr, errors);
        }
        let families: Vec<bool> = cidrs.items().map(|cidr| cidr.str().contains(':')).collect();
        if families.len() > 2 || matches!(families[..], [one, other] if one == other) {
            cidrs.invalid(errors, "may specify no more than one CIDR for each IP family");
        }
    },
    validate_update: |root, old, errors| {
        let spec = root.get("spec");
        validate_common_update(root, old, errors);
        if spec.get("configSource").exists() {
            config_source(&spec.get("configSource"), errors);
        }
        if text(spec.value, "/externalID") != text(old, "/spec/externalID") {
            spec.get("externalID").forbidden(errors, "may not be updated");
        }
    },
    validate_status: |root, old, errors| {
        validate_status(root, errors);
        validate_common_update(root, old, errors);
    },
    warnings: |root, _| {
        let spec = root.get("spec");
        let mut warnings = Vec::new();
        if spec.get("configSource").exists() {
            warnings.push("spec.configSource: the feature is removed".to_owned());
        }
        if !spec.get("externalID").is_empty() {
            warnings.push("spec.externalID: this field is deprecated, and is unused by Kubernetes".to_owned());
        }
        for cidr in spec.get("podCIDRs").items() {
            super::ip::warn_cidr(&cidr, &mut warnings);
        }
        warnings
    },
    columns: &[
        TableColumn::NAME,
        TableColumn::text("Status"),
        TableColumn::text("Roles"),
        TableColumn::AGE,
        TableColumn::text("Version"),
        TableColumn::text("Internal-IP").wide(),
        TableColumn::text("External-IP").wide(),
        TableColumn::text("OS-Image").wide(),
        TableColumn::text("Kernel-Version").wide(),
        TableColumn::text("Container-Runtime").wide(),
    ],
    row: |node, now| {
        let unknown = |pointer: &str| {
            let shown = text(node, pointer);
            json!(if shown.is_empty() { "<unknown>" } else { shown })
        };
        let kernel = match (
            unknown("/status/nodeInfo/kernelVersion"),
            text(node, "/status/nodeInfo/architecture"),
        ) {
            (version, "") => version,
            (version, architecture) => json!(format!("{} ({architecture})", text(&version, ""))),
        };
        vec![
            table::name(node),
            json!(status(node)),
            json!(roles(node)),
            table::age(node, now),
            json!(text(node, "/status/nodeInfo/kubeletVersion")),
            json!(address(node, "InternalIP")),
            json!(address(node, "ExternalIP")),
            unknown("/status/nodeInfo/osImage"),
            kernel,
            unknown("/status/nodeInfo/containerRuntimeVersion"),
        ]
    },
    fields: &["spec.unschedulable"],
    new_status: InitialStatus::Kept,
    ..SimpleStrategy::NONE
};

fn status(node: &Value) -> String {
    let ready = super::common::condition(node, "Ready");
    let mut shown = match ready.map(|c| text(c, "/status")) {
        Some("True") => "Ready",
        Some(_) => "NotReady",
        None => "Unknown",
    }
    .to_owned();
    if node.at("/spec/unschedulable").and_then(Value::as_bool) == Some(true) {
        shown.push_str(",SchedulingDisabled");
    }
    shown
}

fn roles(node: &Value) -> String {
    let labels = node.at("/metadata/labels").and_then(Value::as_object);
    let role = |(key, value): (&String, &Value)| match key.strip_prefix("node-role.kubernetes.io/") {
        Some(role) if !role.is_empty() => Some(role.to_owned()),
        _ if key == "kubernetes.io/role" => value.as_str().filter(|v| !v.is_empty()).map(str::to_owned),
        _ => None,
    };
    let mut roles: Vec<String> = labels.into_iter().flatten().filter_map(role).collect();
    roles.sort();
    roles.dedup();
    or_none(&roles.join(",")).to_owned()
}

fn address<'a>(node: &'a Value, kind: &str) -> &'a str {
    list(node, "/status/addresses")
        .iter()
        .find(|a| text(a, "/type") == kind)
        .map_or("<none>", |a| text(a, "/address"))
}

/// Keeps the legacy `podCIDR` equal to the first of `podCIDRs`.
fn sync_pod_cidrs(spec: &mut Value) {
    let first = text(spec, "/podCIDRs/0").to_owned();
    match (text(spec, "/podCIDR").to_owned(), first) {
        (one, first) if one == first => {}
        (one, first) if one.is_empty() => set(spec, "podCIDR", first),
        (one, _) => set(spec, "podCIDRs", json!([one])),
    }
}

fn taints(taints: &FieldCursor<'_>, errors: &mut ErrorList) {
    let mut seen = std::collections::HashSet::new();
    for taint in taints.items() {
        let key = taint.get("key");
        let value = taint.get("value");
        let effect = taint.get("effect");
        key.check(errors, names::qualified_name);
        let faults = names::label_value(value.str());
        if !faults.is_empty() {
            value.invalid_as(errors, value.str(), faults.join(";"));
        }
        effect.required_one_of(errors, &["NoSchedule", "PreferNoSchedule", "NoExecute"]);
        if !seen.insert((key.str().to_owned(), effect.str().to_owned())) {
            let shown = format!(
                "{{\"Key\":{},\"Value\":{},\"Effect\":{},\"TimeAdded\":{}}}",
                key.value,
                json!(value.str()),
                json!(effect.str()),
                taint.get("timeAdded").value
            );
            taint.duplicate_formatted(errors, &shown, "taints must be unique by key and effect pair");
        }
    }
}

/// Feature names such as `MyFeature` or `MyFeature/part`, sorted and distinct.
fn declared_features(features: &FieldCursor<'_>, errors: &mut ErrorList) {
    const MAX_NAME_BYTES: usize = 253;
    const FORM: &str = "must start with an UpperCamelCase segment, with subsequent segments separated by '/' (e.g., MyFeature or MyFeature/mySubFeature), and contain only alphanumeric characters and slashes";
    let is_segment = |part: &str| {
        part.starts_with(|c: char| c.is_ascii_alphabetic()) && part.chars().all(|c| c.is_ascii_alphanumeric())
    };
    let mut previous = None;
    for feature in features.items() {
        let name = feature.str();
        if name.len() > MAX_NAME_BYTES {
            feature.invalid(
                errors,
                format!("invalid feature name {name:?}: must be no more than {MAX_NAME_BYTES} characters"),
            );
        } else if !name.starts_with(|c: char| c.is_ascii_uppercase()) || !name.split('/').all(is_segment) {
            feature.invalid(errors, format!("invalid feature name {name:?}: {FORM}"));
        }
        match previous.replace(name) {
            Some(previous) if previous == name => feature.duplicate(errors),
            Some(previous) if previous > name => feature.invalid(errors, "list must be sorted alphabetically"),
            _ => {}
        }
    }
}

fn validate_status(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    let status = root.get("status");
    declared_features(&status.get("declaredFeatures"), errors);
    for map in ["capacity", "allocatable"] {
        let map = status.get(map);
        if let Some(entries) = map.value.as_object() {
            for name in entries.keys() {
                resources::amount(&map.get(name), name, errors);
            }
        }
    }
}

/// Rules for both node and status updates.
fn validate_common_update(root: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    const CIDR: &str = "node updates may not change podCIDR except from \"\" to valid";
    let spec = root.get("spec");
    let status = root.get("status");
    let addresses = status.get("addresses");
    addresses.no_duplicates_unless_empty(errors, "");
    let before = list(old, "/spec/podCIDRs");
    let now = list(spec.value, "/podCIDRs");
    if !before.is_empty() {
        let changed = if before.len() == now.len() {
            before.iter().zip(now).filter(|(a, b)| a != b).count()
        } else {
            1
        };
        for _ in 0..changed {
            spec.get("podCIDRs").forbidden(errors, CIDR);
        }
    }
    let provider = text(old, "/spec/providerID");
    if !provider.is_empty() && spec.get("providerID").str() != provider {
        let id = spec.get("providerID");
        if id.is_empty() {
            id.invalid_as(errors, Value::Null, "field cannot be cleared once set")
        } else {
            id.invalid_as(errors, Value::Null, "field cannot be modified once set")
        }
    }
}

fn config_source(source: &FieldCursor<'_>, errors: &mut ErrorList) {
    let map = source.get("configMap");
    if !map.exists() {
        return source.invalid(errors, "exactly one reference subfield must be non-nil");
    }
    if !map.get("uid").is_empty() {
        map.get("uid").forbidden(errors, "uid must not be set in spec");
    }
    if !map.get("resourceVersion").is_empty() {
        map.get("resourceVersion")
            .forbidden(errors, "resourceVersion must not be set in spec");
    }
    map.get("kubeletConfigKey")
        .required_check(errors, names::config_map_key);
    map.get("name").required_check(errors, names::dns1123_subdomain);
    map.get("namespace").required_check(errors, names::dns1123_label);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_errors() {
        let mut node = json!({"spec": {"podCIDR": "10.0.0.0/24", "taints": [
                {"key": "a", "effect": "NoSchedule"}, {"key": "a", "effect": "NoSchedule"}]},
            "status": {"capacity": {"cpu": "-1"}}});
        (NODE.default)(&mut node);
        assert_eq!(
            (&node["spec"]["podCIDRs"], &node["status"]["allocatable"]),
            (&json!(["10.0.0.0/24"]), &json!({"cpu": "-1"}))
        );
        let mut errors = ErrorList::new();
        (NODE.validate)(&FieldCursor::root("", &node), &mut errors);
        let found: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(
            found,
            [
                "metadata.taints[1]: Duplicate value: {\"Key\":\"a\",\"Value\":\"\",\"Effect\":\"NoSchedule\",\"TimeAdded\":null}: taints must be unique by key and effect pair",
                "status.capacity.cpu: Invalid value: \"-1\": must be greater than or equal to 0",
                "status.allocatable.cpu: Invalid value: \"-1\": must be greater than or equal to 0"
            ]
        );
        let mut errors = ErrorList::new();
        (NODE.validate_update)(&FieldCursor::root("", &json!({})), &node, &mut errors);
        assert_eq!(
            errors.iter().map(ToString::to_string).collect::<Vec<_>>(),
            ["spec.podCIDRs: Forbidden: node updates may not change podCIDR except from \"\" to valid"]
        );
    }

    #[test]
    fn cells() {
        let node = json!({"metadata": {"name": "n", "labels": {"node-role.kubernetes.io/control-plane": "", "kubernetes.io/role": "worker"}},
            "spec": {"unschedulable": true}, "status": {"conditions": [{"type": "Ready", "status": "True"}],
            "addresses": [{"type": "InternalIP", "address": "10.0.0.1"}], "nodeInfo": {"kubeletVersion": "v1.35.0"}}});
        let row = (NODE.row)(&node, jiff::Timestamp::UNIX_EPOCH);
        let cells: Vec<&str> = row.iter().filter_map(Value::as_str).collect();
        assert_eq!(
            cells,
            [
                "n",
                "Ready,SchedulingDisabled",
                "control-plane,worker",
                "<unknown>",
                "v1.35.0",
                "10.0.0.1",
                "<none>",
                "<unknown>",
                "<unknown>",
                "<unknown>"
            ]
        );
    }
}
