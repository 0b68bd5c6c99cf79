//! CustomResourceDefinition. Schema validation is in `apiextensions::validation`, status handling in
//! `apiextensions::status`.

use api::At;
use extensions::definition::{condition, list, texts};
use extensions::{status, validation};
use jiff::Timestamp;
use serde_json::{Value, json};
use types::field::ErrorList;
use types::field::{default, default_zero, ensure, text};
use types::meta;
use types::strategy::{Strategy, WriteContext, keep_all_but_status, remove, restore};
use types::table::TableColumn;

pub(crate) struct CustomResourceDefinition;

const COLUMNS: &[TableColumn] = &[
    TableColumn::NAME,
    TableColumn::text("Scope"),
    TableColumn::text("Versions"),
    TableColumn {
        kind: "date",
        ..TableColumn::text("Created At")
    },
    TableColumn::text("Group").wide(),
    TableColumn::text("Kind").wide(),
    TableColumn::text("ShortNames").wide(),
    TableColumn {
        kind: "boolean",
        ..TableColumn::text("Established").wide()
    },
];

impl Strategy for CustomResourceDefinition {
    fn default(&self, object: &mut Value) {
        if list(object, "/status/storedVersions").is_empty() {
            record_stored_version(object);
        }
        let Some(spec) = ensure(object, "spec") else { return };
        if let Some(conversion) = ensure(spec, "conversion") {
            default_zero(conversion, "strategy", "None");
            if let Some(service) = conversion.at_mut("/webhook/clientConfig/service") {
                default(service, "port", 443);
            }
        }
        if let Some(names) = ensure(spec, "names") {
            let kind = text(names, "/kind").to_owned();
            default_zero(names, "singular", kind.to_lowercase());
            if !kind.is_empty() {
                default_zero(names, "listKind", format!("{kind}List"));
            }
        }
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn prepare_create(&self, _cx: &WriteContext<'_>, object: &mut Value) {
        remove(object, "status");
        record_stored_version(object);
    }

    fn kept_by_status(&self) -> &'static [&'static str] {
        &["spec", "metadata"]
    }

    fn prepare_update(&self, cx: &WriteContext<'_>, new: &mut Value, old: &Value) {
        if cx.subresource == "status" {
            keep_all_but_status(new, old);
        } else {
            restore(new, old, "status");
            record_stored_version(new);
        }
    }

    fn validate(&self, _cx: &WriteContext<'_>, object: &Value) -> ErrorList {
        validation::validate(object, None)
    }

    fn validate_update(&self, cx: &WriteContext<'_>, new: &Value, old: &Value) -> ErrorList {
        match cx.subresource {
            "status" => validation::validate_status(new),
            _ => validation::validate(new, Some(old)),
        }
    }

    fn prepare_delete(&self, object: &mut Value, _grace: i64) {
        status::begin_deletion(object, Timestamp::now());
    }

    fn columns(&self) -> &'static [TableColumn] {
        COLUMNS
    }

    fn row(&self, object: &Value, _now: Timestamp) -> Vec<Value> {
        let served = list(object, "/spec/versions")
            .iter()
            .filter(|version| version["served"] == true);
        let mut versions = Vec::from_iter(served.map(|version| {
            let mark = if version["storage"] == true { "(storage)" } else { "" };
            format!("{}{mark}", text(version, "/name"))
        }));
        versions.sort();
        let cell = |path| json!(text(object, path));
        vec![
            cell("/metadata/name"),
            cell("/spec/scope"),
            json!(versions.join(",")),
            cell("/metadata/creationTimestamp"),
            cell("/spec/group"),
            cell("/spec/names/kind"),
            json!(texts(object, "/spec/names/shortNames").join(",")),
            json!(condition(object, "Established") == Some("True")),
        ]
    }

    fn unconditional_update(&self) -> bool {
        false
    }

    fn create_on_update(&self) -> bool {
        false
    }
}

/// Adds the storage version to `status.storedVersions`.
fn record_stored_version(crd: &mut Value) {
    let Some(storage) = list(crd, "/spec/versions")
        .iter()
        .find(|version| version.get("storage") == Some(&Value::Bool(true)))
        .and_then(|version| version.get("name")?.as_str())
        .map(str::to_owned)
    else {
        return;
    };
    let mut stored = texts(crd, "/status/storedVersions");
    if !stored.contains(&storage) {
        stored.push(storage);
        meta::child(meta::map(crd), "status").insert("storedVersions".into(), json!(stored));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_names_are_derived_from_kind() {
        let mut crd = json!({"spec": {"names": {"plural": "foos", "kind": "Foo"}}});
        CustomResourceDefinition.default(&mut crd);
        assert_eq!(
            crd["spec"]["names"],
            json!({"plural": "foos", "kind": "Foo", "singular": "foo", "listKind": "FooList"})
        );
        assert_eq!(crd["spec"]["conversion"]["strategy"], "None");
    }

    #[test]
    fn every_storage_version_is_recorded() {
        let mut crd = json!({"spec": {"versions": [{"name": "v1", "storage": false}, {"name": "v2", "storage": true}]}, "status": {"storedVersions": ["v1"]}});
        record_stored_version(&mut crd);
        assert_eq!(crd["status"]["storedVersions"], json!(["v1", "v2"]));
    }
}
