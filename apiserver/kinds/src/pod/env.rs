//! Validation of a container's environment.

use api::names;
use serde_json::Value;
use types::field::{ErrorList, FieldCursor, by_name, list};

use crate::common::parse_quantity;

const FIELDS: &[&str] = &[
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
const RESOURCES: &[&str] = &[
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];
const SIZES: [&str; 13] = [
    "1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei",
];
const SOURCES: [&str; 5] = [
    "fieldRef",
    "resourceFieldRef",
    "configMapKeyRef",
    "secretKeyRef",
    "fileKeyRef",
];

/// `env`.
pub(crate) fn variables(env: &FieldCursor<'_>, errors: &mut ErrorList) {
    for variable in env.items() {
        variable.get("name").required_check(errors, names::env_var);
        let from = variable.get("valueFrom");
        if from.exists() {
            value_from(&from, variable.get("value").is_empty(), errors);
        }
    }
}

fn value_from(from: &FieldCursor<'_>, no_value: bool, errors: &mut ErrorList) {
    let found = SOURCES.iter().filter(|name| from.get(name).exists()).count();
    field_ref(&from.get("fieldRef"), FIELDS, errors);
    resource_ref(&from.get("resourceFieldRef"), false, errors);
    for name in ["configMapKeyRef", "secretKeyRef"] {
        let reference = from.get(name);
        if reference.exists() {
            reference.get("name").check(errors, names::dns1123_subdomain);
            reference.get("key").required_check(errors, names::config_map_key);
        }
    }
    file_ref(&from.get("fileKeyRef"), errors);
    match found {
        0 => from.invalid_as(
            errors,
            "",
            "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`",
        ),
        _ if !no_value => from.invalid_as(errors, "", "may not be specified when `value` is not empty"),
        1 => {}
        _ => from.invalid_as(errors, "", "may not have more than one field specified at a time"),
    }
}

fn file_ref(reference: &FieldCursor<'_>, errors: &mut ErrorList) {
    if !reference.exists() {
        return;
    }
    let path = reference.get("path");
    reference.get("key").required_check(errors, names::env_var);
    reference.get("volumeName").required_check(errors, names::dns1123_label);
    if path.is_empty() {
        path.required(errors, "");
    } else {
        super::volumes::validate_no_backsteps(&path, errors);
    }
}

/// A `fileKeyRef` must name an `emptyDir` volume of the pod.
pub(crate) fn files(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let volumes = by_name(list(spec.value, "/volumes"));
    super::containers::each(spec, &mut |container| {
        for variable in container.get("env").items() {
            let from = variable.get("valueFrom");
            let reference = from.get("fileKeyRef");
            let name = reference.get("volumeName");
            match volumes.get(name.str()) {
                _ if !reference.exists() => {}
                None => name.with_value(&Value::from(name.str())).not_found(errors),
                Some(volume) if volume.get("emptyDir").is_none() => {
                    name.invalid(errors, "referenced volume must be of type emptyDir");
                }
                Some(_) => {}
            }
        }
    });
}

/// Validates an optional reference to a pod field.
pub(crate) fn field_ref(reference: &FieldCursor<'_>, supported: &[&str], errors: &mut ErrorList) {
    if !reference.exists() {
        return;
    }
    let version = reference.get("apiVersion");
    let path = reference.get("fieldPath");
    if version.is_empty() {
        return version.required(errors, "");
    }
    if path.is_empty() {
        return path.required(errors, "");
    }
    if version.str() != "v1" {
        let detail = format!("error converting fieldPath: unsupported pod version: {}", version.str());
        return path.invalid(errors, detail);
    }
    let subscript = path.str().strip_suffix("']").and_then(|p| p.split_once("['"));
    match subscript {
        Some((map @ ("metadata.annotations" | "metadata.labels"), key)) => {
            let key = match map {
                "metadata.annotations" => key.to_lowercase(),
                _ => key.to_owned(),
            };
            for detail in names::qualified_name(&key) {
                reference.invalid_as(errors, key.as_str(), detail);
            }
        }
        Some((other, _)) if is_field(other) => reference.invalid_as(errors, other, "does not support subscript"),
        None if is_field(path.str()) => path.one_of(errors, supported),
        _ => path.invalid(
            errors,
            format!("error converting fieldPath: field label not supported: {}", path.str()),
        ),
    }
}

/// Whether the path is a known pod field label.
fn is_field(path: &str) -> bool {
    const OTHERS: [&str; 6] = [
        "metadata.annotations",
        "metadata.labels",
        "spec.restartPolicy",
        "spec.schedulerName",
        "status.phase",
        "spec.hostNetwork",
    ];
    FIELDS.contains(&path) || OTHERS.contains(&path)
}

/// Validates an optional `resourceFieldRef`. In a volume it must name the container.
pub(crate) fn resource_ref(reference: &FieldCursor<'_>, in_volume: bool, errors: &mut ErrorList) {
    if !reference.exists() {
        return;
    }
    let container = reference.get("containerName");
    let resource = reference.get("resource");
    let huge = ["requests.hugepages-", "limits.hugepages-"]
        .iter()
        .any(|prefix| resource.str().starts_with(prefix));
    if in_volume && container.is_empty() {
        container.required(errors, "");
    } else if resource.is_empty() {
        resource.required(errors, "");
    } else if !huge {
        resource.one_of(errors, RESOURCES);
    }
    divisor(&reference.get("divisor"), resource.str(), huge, errors);
}

fn divisor(divisor: &FieldCursor<'_>, resource: &str, huge: bool, errors: &mut ErrorList) {
    let Some(amount) = parse_quantity(divisor.value).filter(|q| !q.is_zero()) else {
        return;
    };
    let amount = amount.to_string();
    let sizes = |of: &str| {
        format!(
            "only divisor's values {} are supported with the {of} resource",
            SIZES.join(", ")
        )
    };
    let is_size = SIZES.contains(&amount.as_str());
    let detail = match resource {
        "limits.cpu" | "requests.cpu" if amount != "1" && amount != "1m" => {
            "only divisor's values 1m and 1 are supported with the cpu resource".to_owned()
        }
        "limits.memory" | "requests.memory" if !is_size => sizes("memory"),
        "limits.ephemeral-storage" | "requests.ephemeral-storage" if !is_size => sizes("local ephemeral storage"),
        _ if huge && !is_size => sizes("hugepages"),
        _ => return,
    };
    divisor.invalid_as(errors, resource, detail);
}

/// `envFrom`.
pub(crate) fn sources(list: &FieldCursor<'_>, errors: &mut ErrorList) {
    for source in list.items() {
        source.get("prefix").check_if_set(errors, names::env_var);
        let mut found = 0;
        for name in ["configMapRef", "secretRef"] {
            let reference = source.get(name);
            if reference.exists() {
                found += 1;
                reference.get("name").required_check(errors, prefix_or_name);
            }
        }
        match found {
            0 => list.invalid_as(errors, "", "must specify one of: `configMapRef` or `secretRef`"),
            1 => {}
            _ => list.invalid_as(errors, "", "may not have more than one field specified at a time"),
        }
    }
}

/// Upstream lets these names end with a dash, as a prefix may.
fn prefix_or_name(name: &str) -> Vec<String> {
    let masked = match name.strip_suffix('-') {
        Some(rest) if !rest.is_empty() => format!("{rest}a"),
        _ => name.to_owned(),
    };
    names::dns1123_subdomain(&masked)
}
