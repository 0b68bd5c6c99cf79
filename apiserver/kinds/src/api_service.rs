//! APIService.

use api::At;
use async_trait::async_trait;
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, default, text};
use types::meta;
use types::strategy::{Strategy, WriteContext, remove};
use types::table::{self, TableColumn};

use super::common::condition;
use crate::api_service_condition::{AvailableCondition, with_condition};

const COLUMNS: &[TableColumn] = &[
    TableColumn::NAME,
    TableColumn::text("Service"),
    TableColumn::text("Available"),
    TableColumn::AGE,
];

pub(crate) struct ApiService;

#[async_trait]
impl Strategy for ApiService {
    fn kept_by_status(&self) -> &'static [&'static str] {
        &["spec", "metadata"]
    }

    fn default(&self, object: &mut Value) {
        if let Some(service) = object.at_mut("/spec/service").filter(|service| service.is_object()) {
            default(service, "port", 443);
        }
    }

    /// A local APIService is available immediately.
    fn prepare_create(&self, _cx: &WriteContext<'_>, object: &mut Value) {
        remove(object, "status");
        if !object.at("/spec/service").is_some_and(Value::is_object) {
            let now = meta::time(jiff::Timestamp::now());
            if let Some(new) = with_condition(object, &AvailableCondition::local(), &now) {
                *object = new;
            }
        }
    }

    fn validate(&self, _cx: &WriteContext<'_>, object: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        validate(&FieldCursor::root("", object), &mut errors);
        errors
    }

    fn validate_update(&self, cx: &WriteContext<'_>, new: &Value, old: &Value) -> ErrorList {
        if cx.subresource != "status" {
            return self.validate(cx, new);
        }
        let mut errors = ErrorList::new();
        let status = FieldCursor::root("status", &new["status"]);
        let stored = types::field::list(old, "/status/conditions");
        // A condition that was stored without this check must not block updates of the others.
        for condition in status
            .get("conditions")
            .items()
            .filter(|item| !stored.contains(item.value))
        {
            condition
                .get("status")
                .one_of(&mut errors, &["True", "False", "Unknown"]);
        }
        errors
    }

    fn validate_name(&self, _name: &str, _prefix: bool) -> Vec<String> {
        // The name rules depend on the spec; see `validate`.
        Vec::new()
    }

    fn unconditional_update(&self) -> bool {
        false
    }

    fn columns(&self) -> &'static [TableColumn] {
        COLUMNS
    }

    fn row(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let service = object.at("/spec/service").filter(|s| s.is_object());
        let shown = service.map_or_else(
            || "Local".to_owned(),
            |s| format!("{}/{}", text(s, "/namespace"), text(s, "/name")),
        );
        let available = condition(object, "Available").map_or("Unknown".to_owned(), |c| {
            match (text(c, "/status"), text(c, "/reason")) {
                (status, _) if status == "True" => status.to_owned(),
                (status, "") => status.to_owned(),
                (status, reason) => format!("{status} ({reason})"),
            }
        });
        vec![
            table::name(object),
            json!(shown),
            json!(available),
            table::age(object, now),
        ]
    }
}

fn validate(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    let spec = root.get("spec");
    let metadata = root.get("metadata");
    let group = spec.get("group");
    let version = spec.get("version");
    let name = metadata.get("name");
    let wanted = format!("{}.{}", version.str(), group.str());
    if !name.is_empty() && name.str() != wanted {
        name.invalid(errors, format!("must be `spec.version+\".\"+spec.group`: {wanted:?}"));
    }
    if group.is_empty() && version.str() != "v1" {
        group.required(errors, "only v1 may have an empty group and it better be legacy kube");
    }
    if !group.is_empty() {
        group.invalid_all(errors, api::names::dns1123_subdomain(group.str()));
    }
    version.invalid_all(errors, api::names::dns1035_label(version.str()));
    for (field, max) in [("groupPriorityMinimum", 20000), ("versionPriority", 1000)] {
        let field = spec.get(field);
        let zero = Value::from(0);
        if !(1..=max).contains(&field.int().unwrap_or(0)) {
            let shown = if field.exists() { field } else { field.with_value(&zero) };
            shown.invalid(errors, format!("must be positive and less than {max}"));
        }
    }
    let service = spec.get("service");
    let bundle = spec.get("caBundle");
    let insecure = spec.get("insecureSkipTLSVerify");
    if !service.exists() {
        if !bundle.is_empty() {
            bundle.invalid(errors, "local APIServices may not have a caBundle");
        }
        if insecure.bool() {
            insecure.invalid(errors, "local APIServices may not have insecureSkipTLSVerify");
        }
        return;
    }
    for field in ["namespace", "name"] {
        let field = service.get(field);
        if field.is_empty() {
            field.required(errors, "");
        }
    }
    let port = service.get("port");
    if port.int().is_some_and(|n| !(1..=65535).contains(&n)) {
        port.invalid(errors, "port is not valid: must be between 1 and 65535, inclusive");
    }
    if insecure.bool() && !bundle.is_empty() {
        insecure.invalid(errors, "may not be true if caBundle is present");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_errors() {
        let of = |object: Value| -> Vec<String> {
            let mut errors = ErrorList::new();
            validate(&FieldCursor::root("", &object), &mut errors);
            errors.iter().map(ToString::to_string).collect()
        };
        let good = json!({"metadata": {"name": "v1.x.io"}, "spec": {"group": "x.io", "version": "v1", "groupPriorityMinimum": 100,
            "versionPriority": 10, "service": {"name": "s", "namespace": "n"}}});
        assert!(of(good.clone()).is_empty());
        let mut bad = good.clone();
        bad["metadata"]["name"] = json!("v2.x.io");
        assert_eq!(
            of(bad),
            ["metadata.name: Invalid value: \"v2.x.io\": must be `spec.version+\".\"+spec.group`: \"v1.x.io\""]
        );
        let mut bad = good;
        bad["spec"]["groupPriorityMinimum"] = json!(0);
        assert_eq!(
            of(bad),
            ["spec.groupPriorityMinimum: Invalid value: 0: must be positive and less than 20000"]
        );
    }
}
