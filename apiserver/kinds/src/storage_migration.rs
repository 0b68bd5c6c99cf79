//! StorageVersionMigrations: requests to rewrite all objects of a resource in its current storage version.

use api::names;
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, IMMUTABLE, text};
use types::rules::SimpleStrategy;
use types::table::{self, TableColumn};

use super::common::{condition, conditions};

pub(crate) static MIGRATION: SimpleStrategy = SimpleStrategy {
    kept_by_status: &["spec", "metadata"],
    validate,
    validate_update: |root, old, errors| root.get("spec").immutable(errors, &old["spec"]),
    validate_status,
    columns: &[
        TableColumn::text("Name"),
        TableColumn::text("Resource"),
        TableColumn::text("Status"),
    ],
    row: |object, _| {
        let resource = &object["spec"]["resource"];
        let shown = api::GroupResource::new(text(resource, "/group"), text(resource, "/resource"));
        let state = ["Succeeded", "Failed", "Running"]
            .into_iter()
            .find(|kind| is(object, kind));
        vec![
            table::name(object),
            json!(shown.to_string()),
            json!(state.unwrap_or("Unknown")),
        ]
    },
    unconditional_update: false,
    ..SimpleStrategy::NONE
};

fn is(migration: &Value, kind: &str) -> bool {
    condition(migration, kind).is_some_and(|found| found["status"] == "True")
}

fn validate(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    let spec = root.get("spec");
    let target = spec.get("resource");
    let group = target.get("group");
    let resource = target.get("resource");
    if resource.is_empty() {
        resource.required(errors, "resource is required to be set");
    }
    for (field, faults) in [
        (resource, names::dns1035_label(resource.str())),
        (group, names::dns1123_subdomain(group.str())),
    ] {
        if !field.is_empty() && !faults.is_empty() {
            field.invalid(errors, faults.join(","));
        }
    }
}

fn validate_status(root: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    let status = root.get("status");
    let version = status.get("resourceVersion");
    let list = status.get("conditions");
    if version.str().starts_with('0') || !version.str().bytes().all(|byte| byte.is_ascii_digit()) {
        version.invalid(
            errors,
            format!("resource version is not well formed: {}", version.str()),
        );
    }
    conditions(&list, errors);
    let before = text(old, "/status/resourceVersion");
    if !before.is_empty() && version.str() != before {
        version.invalid(errors, IMMUTABLE);
    }
    if is(root.value, "Succeeded") && is(root.value, "Failed") {
        list.invalid(
            errors,
            "Both success and failed conditions cannot be true at the same time",
        );
    }
    for (kind, shown) in [("Succeeded", "Success"), ("Failed", "Failed")] {
        if is(old, kind) && !is(root.value, kind) {
            list.invalid(
                errors,
                format!("{shown} condition cannot be set to false once it is true"),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_and_resource_version_are_final() {
        let migration = |version: &str, kinds: &[&str]| {
            let condition = |kind| json!({"type": kind, "status": "True", "reason": "R", "lastTransitionTime": "2030-01-01T00:00:00Z"});
            json!({"status": {"resourceVersion": version, "conditions": Vec::from_iter(kinds.iter().map(condition))}})
        };
        let version = Some("status.resourceVersion");
        let conditions = Some("status.conditions");
        for (old, new, expected) in [
            (migration("", &[]), migration("7", &["Running"]), None),
            (migration("7", &["Running"]), migration("7", &["Succeeded"]), None),
            (migration("", &[]), migration("07", &[]), version),
            (migration("7", &[]), migration("8", &[]), version),
            (migration("", &[]), migration("", &["Succeeded", "Failed"]), conditions),
            (migration("", &["Failed"]), migration("", &["Running"]), conditions),
        ] {
            let mut errors = ErrorList::new();
            validate_status(&FieldCursor::root("", &new), &old, &mut errors);
            let fields = Vec::from_iter(errors.iter().map(|error| error.field.as_str()));
            assert_eq!(fields, expected.as_slice(), "{new}");
        }
    }
}
