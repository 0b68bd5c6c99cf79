//! Validation of a container's volume mounts and devices.

use std::collections::{BTreeMap, HashSet};

use api::enums::values;
use serde_json::Value;
use types::field::{ErrorList, FieldCursor};

use super::containers::PodContext;
use super::volumes::{has_backsteps, validate_descending_path};

/// Maps names to paths; the last entry for a name wins.
fn paths<'a>(list: &FieldCursor<'a>, field: &str) -> BTreeMap<&'a str, &'a str> {
    let list = list.value.as_array().map(Vec::as_slice).unwrap_or_default();
    let text = |v: &'a Value, name: &str| v.get(name).and_then(Value::as_str).unwrap_or_default();
    list.iter()
        .map(|item| (text(item, "name"), text(item, field)))
        .collect()
}

/// Validates `volumeMounts`.
pub(crate) fn mounts(container: &FieldCursor<'_>, around: &PodContext<'_>, errors: &mut ErrorList) {
    let list = container.get("volumeMounts");
    let devices = paths(&container.get("volumeDevices"), "devicePath");
    let taken: HashSet<&str> = devices.values().copied().collect();
    let mut seen = HashSet::new();
    for mount in list.items() {
        let name = mount.get("name");
        let path = mount.get("mountPath");
        if name.is_empty() {
            name.required(errors, "");
        }
        if !around.volumes.contains_key(name.str()) {
            errors.push(api::FieldError::not_found(name.to_string(), name.str()));
        }
        if path.is_empty() {
            path.required(errors, "");
        }
        if !seen.insert(path.str().to_owned()) {
            path.invalid_as(errors, path.str(), "must be unique");
        }
        if devices.contains_key(name.str()) {
            name.invalid_as(errors, name.str(), "must not already exist in volumeDevices");
        }
        if taken.contains(path.str()) {
            path.invalid_as(errors, path.str(), "must not already exist as a path in volumeDevices");
        }
        sub_paths(&list, &mount, errors);
        propagation(&list, &mount, container, errors);
        read_only(&list, &mount, errors);
    }
}

/// Upstream reports the following errors at the path of the list.
fn sub_paths(list: &FieldCursor<'_>, mount: &FieldCursor<'_>, errors: &mut ErrorList) {
    let sub = mount.get("subPath");
    let expression = mount.get("subPathExpr");
    validate_descending_path(&list.get("subPath").with_value(sub.value), errors);
    if !expression.is_empty() && !sub.is_empty() {
        expression.invalid(errors, "subPathExpr and subPath are mutually exclusive");
    }
    validate_descending_path(&list.get("subPathExpr").with_value(expression.value), errors);
}

fn propagation(list: &FieldCursor<'_>, mount: &FieldCursor<'_>, container: &FieldCursor<'_>, errors: &mut ErrorList) {
    let mode = mount.get("mountPropagation");
    if !mode.exists() {
        return;
    }
    let shown = list.get("mountPropagation").with_value(mode.value);
    shown.one_of(errors, values("VolumeMount", "mountPropagation"));
    let context = container.get("securityContext");
    if mode.str() == "Bidirectional" && !context.get("privileged").bool() {
        shown.forbidden(
            errors,
            "Bidirectional mount propagation is available only to privileged containers",
        );
    }
}

fn read_only(list: &FieldCursor<'_>, mount: &FieldCursor<'_>, errors: &mut ErrorList) {
    let mode = mount.get("recursiveReadOnly");
    let shown = list.get("recursiveReadOnly").with_value(mode.value);
    match mode.value.as_str() {
        None | Some("Disabled") => {}
        Some("Enabled" | "IfPossible") => {
            if !mount.get("readOnly").bool() {
                shown.forbidden(errors, "may only be specified when readOnly is true");
            }
            if !matches!(mount.get("mountPropagation").str(), "" | "None") {
                shown.forbidden(
                    errors,
                    "may only be specified when mountPropagation is None or not specified",
                );
            }
        }
        Some(_) => shown.not_supported(errors, &["Disabled", "Enabled", "IfPossible"]),
    }
}

/// Validates `volumeDevices`: PVCs used as block devices.
pub(crate) fn devices(container: &FieldCursor<'_>, around: &PodContext<'_>, errors: &mut ErrorList) {
    let list = container.get("volumeDevices");
    let mounts = paths(&container.get("volumeMounts"), "mountPath");
    let taken: HashSet<&str> = mounts.values().copied().collect();
    let mut names = HashSet::new();
    let mut seen = HashSet::new();
    for device in list.items() {
        let name = device.get("name");
        let path = device.get("devicePath");
        if name.is_empty() {
            name.required(errors, "");
        }
        if names.contains(name.str()) {
            name.invalid_as(errors, name.str(), "must be unique");
        }
        match around.volumes.get(name.str()) {
            None => errors.push(api::FieldError::not_found(name.to_string(), name.str())),
            Some(v) if v.get("persistentVolumeClaim").is_none() && v.get("ephemeral").is_none() => name.invalid(
                errors,
                "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode",
            ),
            Some(_) => {}
        }
        if path.is_empty() {
            path.required(errors, "");
        }
        if seen.contains(path.str()) {
            path.invalid_as(errors, path.str(), "must be unique");
        }
        if has_backsteps(path.str()) {
            path.invalid(errors, "can not contain backsteps ('..')");
        } else {
            seen.insert(path.str().to_owned());
        }
        if mounts.contains_key(name.str()) {
            name.invalid_as(errors, name.str(), "must not already exist in volumeMounts");
        }
        if taken.contains(path.str()) {
            path.invalid_as(errors, path.str(), "must not already exist as a path in volumeMounts");
        }
        if !name.is_empty() {
            names.insert(name.str().to_owned());
        }
    }
}
