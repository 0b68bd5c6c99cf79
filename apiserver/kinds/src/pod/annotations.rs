//! Pod annotations with special meaning: mirror pods, deletion cost, and the legacy seccomp and AppArmor profiles.

use std::cell::LazyCell;
use std::collections::HashSet;

use api::{At, FieldError};
use serde_json::{Value, json};
use types::field::{self, ErrorList, FieldCursor, text};

use super::containers::each;

const MAX_TOTAL_SIZE: usize = 256 << 10;
/// Marks the mirror pod of a static pod.
pub(crate) const MIRROR: &str = "kubernetes.io/config.mirror";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
const TOLERATIONS: &str = "scheduler.alpha.kubernetes.io/tolerations";
/// The pod's seccomp profile.
pub(crate) const SECCOMP_POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
/// Prefix of a container's seccomp profile annotation.
pub(crate) const SECCOMP_CONTAINER: &str = "container.seccomp.security.alpha.kubernetes.io/";
/// Prefix of a container's AppArmor profile annotation.
pub(crate) const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";

/// Validates the keys and size of any object's annotations.
pub(crate) fn keys(annotations: &FieldCursor<'_>, errors: &mut ErrorList) {
    let mut size = 0;
    for (key, entry) in annotations.entries() {
        for detail in api::names::qualified_name(&key.to_lowercase()) {
            annotations.invalid_as(errors, key, detail);
        }
        size += key.len() + entry.str().len();
    }
    if size > MAX_TOTAL_SIZE {
        annotations.too_long(errors, MAX_TOTAL_SIZE);
    }
}

/// Validates the annotations of a pod or a template.
pub(crate) fn pod(annotations: &FieldCursor<'_>, spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let mirror = annotations.key(MIRROR);
    if mirror.exists() && spec.get("nodeName").is_empty() {
        mirror.invalid(errors, "must set spec.nodeName if mirror pod annotation is set");
    }
    let tolerations = annotations.key(TOLERATIONS);
    if !tolerations.is_empty() && serde_json::from_str::<Vec<Value>>(tolerations.str()).is_err() {
        annotations.invalid_as(errors, TOLERATIONS, "must be a list of tolerations in JSON");
    }
    let cost = annotations.key(DELETION_COST);
    if cost.exists() && !is_cost(cost.str()) {
        cost.invalid(errors, "must be a 32bit integer");
    }
    let containers = LazyCell::new(|| {
        let mut names = HashSet::new();
        each(spec, &mut |c| {
            names.insert(c.get("name").str().to_owned());
        });
        names
    });
    for (key, profile) in annotations.entries() {
        if key == SECCOMP_POD || key.starts_with(SECCOMP_CONTAINER) {
            seccomp(&format!("{annotations}.{key}"), profile.str(), errors);
        }
        if let Some(container) = key.strip_prefix(APP_ARMOR) {
            app_armor(&profile, container, &containers, errors);
        }
    }
}

/// Allows a sign but no leading zeros.
fn is_cost(text: &str) -> bool {
    let digits = text.strip_prefix('-').unwrap_or(text);
    let plain = digits == "0" || !digits.starts_with(['0', '+']);
    plain && text != "-0" && text.parse::<i32>().is_ok()
}

fn seccomp(path: &str, profile: &str, errors: &mut ErrorList) {
    match profile {
        "runtime/default" | "docker/default" | "unconfined" => {}
        _ => match profile.strip_prefix("localhost/") {
            Some(file) => {
                let file = Value::from(file);
                super::volumes::validate_descending_path(&FieldCursor::root(path, &file), errors);
            }
            None => errors.push(FieldError::invalid(path, profile, "must be a valid seccomp profile")),
        },
    }
}

fn app_armor(profile: &FieldCursor<'_>, container: &str, containers: &HashSet<String>, errors: &mut ErrorList) {
    if !containers.contains(container) {
        profile.invalid_as(errors, container, "container not found");
    }
    let is_supported = matches!(profile.str(), "" | "runtime/default" | "unconfined");
    if !is_supported && !profile.str().starts_with("localhost/") {
        profile.invalid(errors, format!("invalid AppArmor profile name: {:?}", profile.str()));
    }
}

/// Converts an annotation to an AppArmor profile; null if it is invalid.
fn app_armor_field(annotation: &str) -> Value {
    match annotation {
        "unconfined" => json!({"type": "Unconfined"}),
        "runtime/default" => json!({"type": "RuntimeDefault"}),
        other => match other
            .strip_prefix("localhost/")
            .filter(|file| !file.is_empty() && file.trim() == *file)
        {
            Some(file) => json!({"type": "Localhost", "localhostProfile": file}),
            None => Value::Null,
        },
    }
}

/// Copies a new pod's AppArmor annotations to the corresponding fields, where those are unset.
pub(crate) fn copy_app_armor_to_fields(pod: &mut Value) {
    let notes = pod["metadata"]["annotations"].clone();
    let of_pod = pod["spec"]["securityContext"]["appArmorProfile"].clone();
    if notes.is_null() || pod["spec"]["os"]["name"] == "windows" {
        return;
    }
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in pod.get_mut("spec").into_iter().flat_map(|spec| field::each(spec, list)) {
            let annotation = notes.get(format!("{APP_ARMOR}{}", text(container, "/name")));
            let profile = app_armor_field(annotation.and_then(Value::as_str).unwrap_or_default());
            if container["securityContext"]["appArmorProfile"].is_null()
                && !profile.is_null()
                && profile != of_pod
                && let Some(context) = field::ensure(container, "securityContext")
            {
                field::set(context, "appArmorProfile", profile);
            }
        }
    }
}

/// A profile given both as annotation and as field must match.
pub(crate) fn match_fields(annotations: &FieldCursor<'_>, spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let context = spec.get("securityContext");
    let annotation = |key: &str| annotations.value.get(key).and_then(Value::as_str);
    if let Some(annotation) = annotation(SECCOMP_POD) {
        agree(&context.get("seccompProfile"), annotation, "seccomp", errors);
    }
    each(spec, &mut |c| {
        if let Some(annotation) = annotation(&format!("{SECCOMP_CONTAINER}{}", c.get("name").str())) {
            let own = c.get("securityContext");
            agree(&own.get("seccompProfile"), annotation, "seccomp", errors);
        }
    });
    if spec.value.at("/os/name").is_some_and(|os| os == "windows") {
        return;
    }
    let of_pod = context.get("appArmorProfile");
    each(spec, &mut |c| {
        if let Some(annotation) = annotation(&format!("{APP_ARMOR}{}", c.get("name").str())) {
            let own = c.get("securityContext");
            let profile = own.get("appArmorProfile");
            let value = if profile.exists() { profile.value } else { of_pod.value };
            agree(&profile.with_value(value), annotation, "apparmor", errors);
        }
    });
}

fn agree(profile: &FieldCursor<'_>, annotation: &str, what: &str, errors: &mut ErrorList) {
    let local = text(profile.value, "/localhostProfile");
    let kind = match text(profile.value, "/type") {
        "" => return,
        "Unconfined" => annotation == "unconfined",
        "RuntimeDefault" => annotation == "runtime/default" || (what == "seccomp" && annotation == "docker/default"),
        "Localhost" => annotation.starts_with("localhost/"),
        _ => true,
    };
    if !kind {
        profile
            .get("type")
            .forbidden(errors, &format!("{what} type in annotation and field must match"));
    } else if annotation.strip_prefix("localhost/").is_some_and(|file| file != local) {
        profile
            .get("localhostProfile")
            .forbidden(errors, &format!("{what} profile in annotation and field must match"));
    }
}

/// Validates immutable annotations.
pub(crate) fn update(annotations: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    let empty = serde_json::Map::new();
    let before = old.as_object().unwrap_or(&empty);
    let fixed = |key: &str| match key {
        MIRROR => Some("mirror pod annotation"),
        _ if key.starts_with(APP_ARMOR) => Some("AppArmor annotations"),
        _ => None,
    };
    for (key, was) in before {
        if let Some(what) = fixed(key).filter(|_| annotations.value.get(key) != Some(was)) {
            annotations
                .key(key)
                .forbidden(errors, &format!("may not remove or update {what}"));
        }
    }
    for (key, entry) in annotations.entries() {
        if let Some(what) = fixed(key).filter(|_| !before.contains_key(key)) {
            entry.forbidden(errors, &format!("may not add {what}"));
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn costs() {
        for (text, is_valid) in [
            ("0", true),
            ("-5", true),
            ("10", true),
            ("", false),
            ("+1", false),
            ("007", false),
            ("1e3", false),
        ] {
            assert_eq!(super::is_cost(text), is_valid, "{text}");
        }
    }
}
