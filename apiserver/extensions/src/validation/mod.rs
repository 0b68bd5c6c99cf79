//! Validates a CustomResourceDefinition with upstream's messages. Errors in parts that all versions share (schema,
//! subresources, columns) are reported once, at upstream's internal path (`spec.validation`).

use std::collections::HashSet;

use api::{At, FieldError, names};
use serde_json::Value;
use types::field::{ErrorList, FieldCursor};

use super::definition::{condition, list};
use super::expressions;
use super::status::{approval_state, is_protected};

mod openapi;
mod parts;
mod structural;

const MAX_VERSIONS: usize = 100;

/// Validates a CRD; `old` is its value before an update.
pub fn validate(crd: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = ErrorList::new();
    let root = FieldCursor::root("", crd);
    let (spec, metadata) = (root.get("spec"), root.get("metadata"));
    // The name and its parts are immutable, which is all that an update is told.
    if old.is_none() {
        check_name(&metadata.get("name"), &spec, &mut errors);
    }
    check_group(&spec.get("group"), &mut errors);
    spec.get("scope")
        .required_one_of(&mut errors, &["Cluster", "Namespaced"]);
    check_versions(&spec, &mut errors);
    check_shared(&spec, &mut errors);
    check_names(&spec.get("names"), true, &mut errors);
    parts::conversion(&spec.get("conversion"), old, &mut errors);
    if let Some(old) = old {
        check_update(&spec, old, &mut errors);
    }
    errors.extend(validate_status(crd));
    check_stored_versions(&root, &mut errors);
    check_approval(crd, old, &mut errors);
    let preserve = spec.get("preserveUnknownFields");
    if preserve.bool() && !old.is_some_and(|old| old.at("/spec/preserveUnknownFields") == Some(&Value::Bool(true))) {
        preserve.invalid(
            &mut errors,
            "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead",
        );
        let conversion = spec.get("conversion");
        let strategy = conversion.get("strategy");
        if conversion.exists() && strategy.str() != "None" {
            strategy.invalid_as(
                &mut errors,
                strategy.str(),
                "must be None if spec.preserveUnknownFields is true",
            );
        }
    }
    errors
}

pub fn validate_status(crd: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let root = FieldCursor::root("", crd);
    let status = root.get("status");
    check_names(&status.get("acceptedNames"), false, &mut errors);
    errors
}

fn check_name(name: &FieldCursor<'_>, spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let text = |pointer: &str| spec.value.at(pointer).and_then(Value::as_str).unwrap_or("");
    if !name.is_empty() && name.str() != format!("{}.{}", text("/names/plural"), text("/group")) {
        name.invalid(errors, "must be spec.names.plural+\".\"+spec.group");
    }
}

fn check_group(group: &FieldCursor<'_>, errors: &mut ErrorList) {
    if group.is_empty() {
        return group.required(errors, "");
    }
    let faults = names::dns1123_subdomain(group.str());
    if !faults.is_empty() {
        group.invalid(errors, faults.join(","));
    } else if !group.str().contains('.') {
        group.invalid(errors, "should be a domain with at least one dot");
    }
}

fn check_versions(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let versions = spec.get("versions");
    if versions.len() > MAX_VERSIONS {
        errors.push(FieldError::too_many("spec.versions", versions.len(), MAX_VERSIONS));
        return;
    }
    for version in versions.items() {
        let name = version.get("name");
        let faults = names::dns1035_label(name.str());
        if !faults.is_empty() {
            name.invalid(errors, faults.join(","));
        }
        if !version
            .value
            .at("/schema/openAPIV3Schema")
            .is_some_and(Value::is_object)
        {
            let schema = version.get("schema");
            schema.get("openAPIV3Schema").required(errors, "schemas are required");
        }
        parts::deprecation(&version, errors);
    }
    let mut seen = HashSet::new();
    if !versions
        .items()
        .all(|version| seen.insert(version.get("name").str().to_owned()))
    {
        versions.invalid(errors, "must contain unique version names");
    }
    if versions.items().filter(|version| version.get("storage").bool()).count() != 1 {
        versions.invalid(errors, "must have exactly one version marked as storage version");
    }
}

/// Validates the parts that may differ between versions: per version, or once if all versions are identical.
fn check_shared(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let versions = list(spec.value, "/versions");
    let any_status = versions
        .iter()
        .any(|version| version.at("/subresources/status").is_some());
    each(versions, "schema", "validation", |path, part, index| {
        let status = match index {
            Some(index) => versions[index].at("/subresources/status").is_some(),
            None => any_status,
        };
        if let Some(schema) = part.get("openAPIV3Schema") {
            check_schema(
                &FieldCursor::root(&format!("{path}.openAPIV3Schema"), schema),
                status,
                errors,
            );
        }
    });
    each(versions, "subresources", "subresources", |path, part, _| {
        parts::subresources(&FieldCursor::root(path, part), errors);
    });
    each(
        versions,
        "additionalPrinterColumns",
        "additionalPrinterColumns",
        |path, part, _| {
            for column in FieldCursor::root(path, part).items() {
                parts::column(&column, errors);
            }
        },
    );
    each(versions, "selectableFields", "selectableFields", |path, part, index| {
        let version = &versions[index.unwrap_or(0)];
        let schema = version.at("/schema/openAPIV3Schema").unwrap_or(&Value::Null);
        parts::selectable_fields(&FieldCursor::root(path, part), schema, errors);
    });
}

/// Calls `check` for each version that has the part, or once with the shared path if all are identical.
fn each(versions: &[Value], part: &str, shared: &str, mut check: impl FnMut(&str, &Value, Option<usize>)) {
    let parts: Vec<Option<&Value>> = versions.iter().map(|version| version.get(part)).collect();
    let Some(first) = parts.first() else { return };
    if let (Some(first), true) = (first, parts.iter().all(|part| part == first)) {
        return check(&format!("spec.{shared}"), first, None);
    }
    for (index, value) in parts.iter().enumerate() {
        if let Some(value) = value {
            check(&format!("spec.versions[{index}].{part}"), value, Some(index));
        }
    }
}

fn check_schema(schema: &FieldCursor<'_>, status: bool, errors: &mut ErrorList) {
    if structural::is_too_deep(schema.value) {
        return schema
            .with_value(&Value::Null)
            .invalid(errors, "must not be nested so deeply");
    }
    if status {
        openapi::check_root(schema, errors);
    }
    if schema.get("nullable").bool() {
        schema
            .get("nullable")
            .forbidden(errors, "nullable cannot be true at the root");
    }
    let mut found = structural::validate(schema);
    if found.is_empty() {
        found = structural::validate_defaults(schema);
    }
    let structural = found.is_empty();
    errors.extend(found);
    let (mut schema_errors, path) = (ErrorList::new(), schema.to_string());
    openapi::check(schema, &openapi::SchemaContext::ROOT, &mut schema_errors);
    schema_errors.extend(expressions::check::texts(schema.value, &path));
    // Rules can only be type-checked against a structural schema.
    let compiled = structural.then(|| expressions::check::check(schema.value, &path, &schema_errors));
    errors.extend(schema_errors);
    errors.extend(compiled.into_iter().flatten());
}

fn check_names(names: &FieldCursor<'_>, required: bool, errors: &mut ErrorList) {
    if required {
        for name in ["plural", "singular", "kind", "listKind"] {
            if names.get(name).is_empty() {
                names.get(name).required(errors, "");
            }
        }
    }
    for (name, mixed) in [
        ("plural", false),
        ("singular", false),
        ("kind", true),
        ("listKind", true),
    ] {
        let field = names.get(name);
        if field.is_empty() {
            continue;
        }
        let faults = api::names::dns1035_label(&if mixed {
            field.str().to_lowercase()
        } else {
            field.str().to_owned()
        });
        if !faults.is_empty() {
            let hint = if mixed {
                "may have mixed case, but should otherwise match: "
            } else {
                ""
            };
            field.invalid(errors, format!("{hint}{}", faults.join(",")));
        }
    }
    for list in ["shortNames", "categories"] {
        for name in names.get(list).items() {
            let faults = api::names::dns1035_label(name.str());
            if !faults.is_empty() {
                name.invalid(errors, faults.join(","));
            }
        }
    }
    let (kind, list_kind) = (names.get("kind"), names.get("listKind"));
    if !kind.is_empty() && kind.str() == list_kind.str() {
        list_kind.invalid(errors, "kind and listKind may not be the same");
    }
}

fn check_update(spec: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    let mut immutable: Vec<&[&str]> = vec![&["group"], &["names", "plural"]];
    if condition(old, "Established") == Some("True") {
        immutable.extend([&["scope"] as &[&str], &["names", "kind"]]);
    }
    for path in immutable {
        let pointer = format!("/{}", path.join("/"));
        let (is, was) = (spec.value.at(&pointer), old.at(&format!("/spec{pointer}")));
        if is != was {
            let field = format!("spec.{}", path.join("."));
            errors.push(FieldError::invalid(
                field,
                is.cloned().unwrap_or_default(),
                "field is immutable",
            ));
        }
    }
}

fn check_stored_versions(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    let (status, versions) = (root.get("status"), list(root.value, "/spec/versions"));
    let stored = status.get("storedVersions");
    if stored.is_empty() {
        return stored
            .with_value(&Value::Array(Vec::new()))
            .invalid(errors, "must have at least one stored version");
    }
    let name = |version: &Value| version.get("name").and_then(Value::as_str).unwrap_or("").to_owned();
    let version_names: HashSet<String> = versions.iter().map(name).collect();
    let mut were_stored: HashSet<&str> = stored.items().map(|version| version.str()).collect();
    for version in versions {
        // As upstream, only the first of two versions with one name counts as stored.
        if !were_stored.remove(name(version).as_str()) && version["storage"] == true {
            stored.invalid(errors, format!("must have the storage version {}", name(version)));
        }
    }
    for version in stored.items() {
        let v = version.str();
        if !version_names.contains(v) {
            version.invalid(errors, format!("missing from spec.versions; {v} was previously a storage version, and must remain in spec.versions until a storage migration ensures no data remains persisted in {v} and removes {v} from status.storedVersions"));
        }
    }
}

fn check_approval(crd: &Value, old: Option<&Value>, errors: &mut ErrorList) {
    let group = crd.at("/spec/group").and_then(Value::as_str).unwrap_or("");
    let (state, reason, why) = approval_state(crd);
    if !is_protected(group) || old.is_some_and(|old| approval_state(old).1 == reason) {
        return;
    }
    let path = format!("metadata.annotations[{}]", super::status::APPROVED);
    match state {
        None => errors.push(FieldError::required(path, why)),
        Some(false) => {
            let annotations = crd.at("/metadata/annotations");
            let is = annotations.and_then(|annotations| annotations.get(super::status::APPROVED));
            errors.push(FieldError::invalid(path, is.cloned().unwrap_or_default(), why));
        }
        Some(true) => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A valid CRD.
    fn crd() -> Value {
        json!({
            "metadata": {"name": "foos.a.example"},
            "spec": {
                "group": "a.example", "scope": "Namespaced", "conversion": {"strategy": "None"},
                "names": {"plural": "foos", "singular": "foo", "kind": "Foo", "listKind": "FooList"},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object", "properties": {
                    "spec": {"type": "object", "properties": {"a": {"type": "string"}}}}}}}],
            },
            "status": {"storedVersions": ["v1"]},
        })
    }

    fn with(pointer: &str, value: Value) -> Value {
        let mut crd = crd();
        let (parent, key) = pointer.rsplit_once('/').unwrap();
        crd.at_mut(parent).unwrap()[key] = value;
        crd
    }

    fn texts(crd: &Value, old: Option<&Value>) -> Vec<String> {
        validate(crd, old).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn errors_match_upstream() {
        assert_eq!(texts(&crd(), None), [""; 0]);
        let schema = "/spec/versions/0/schema/openAPIV3Schema";
        for (crd, expected) in [
            (
                with("/metadata/name", json!("x")),
                r#"metadata.name: Invalid value: "x": must be spec.names.plural+"."+spec.group"#,
            ),
            (with("/spec/scope", json!("")), "spec.scope: Required value"),
            (
                with("/spec/scope", json!("World")),
                r#"spec.scope: Unsupported value: "World": supported values: "Cluster", "Namespaced""#,
            ),
            (
                with("/spec/names/listKind", json!("Foo")),
                r#"spec.names.listKind: Invalid value: "Foo": kind and listKind may not be the same"#,
            ),
            (
                with("/spec/preserveUnknownFields", json!(true)),
                "spec.preserveUnknownFields: Invalid value: true: cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead",
            ),
            (
                with("/status/storedVersions", json!(["v0", "v1"])),
                "status.storedVersions[0]: Invalid value: \"v0\": missing from spec.versions; v0 was previously a storage version, and must remain in spec.versions until a storage migration ensures no data remains persisted in v0 and removes v0 from status.storedVersions",
            ),
            (
                with(&format!("{schema}/properties/spec/properties"), json!({"a": {}})),
                "spec.validation.openAPIV3Schema.properties[spec].properties[a].type: Required value: must not be empty for specified object fields",
            ),
            (
                with(schema, json!({})),
                "spec.validation.openAPIV3Schema.type: Required value: must not be empty at the root",
            ),
            (
                with(
                    "/spec/versions/0/subresources",
                    json!({"scale": {"specReplicasPath": ".status.x", "statusReplicasPath": ".status.x"}}),
                ),
                r#"spec.subresources.scale.specReplicasPath: Invalid value: ".status.x": should be a json path under .spec"#,
            ),
            (
                with(
                    "/spec/versions/0/additionalPrinterColumns",
                    json!([{"name": "A", "type": "text", "jsonPath": ".a"}]),
                ),
                r#"spec.additionalPrinterColumns[0].type: Invalid value: "text": must be one of boolean,date,integer,number,string"#,
            ),
            (
                with("/spec/conversion", json!({"strategy": "Webhook"})),
                "spec.conversion.webhookClientConfig: Required value: required when strategy is set to Webhook",
            ),
            (
                with("/spec/versions/0/selectableFields", json!([{"jsonPath": ".spec"}])),
                r#"spec.selectableFields[0].jsonPath: Invalid value: ".spec": must point to a field of type string, boolean or integer. Enum string fields and strings with formats are allowed."#,
            ),
        ] {
            assert!(
                texts(&crd, None).contains(&expected.to_owned()),
                "{expected}\n{:#?}",
                texts(&crd, None)
            );
        }
    }

    #[test]
    fn identifying_fields_are_immutable() {
        let mut old = crd();
        old["status"]["conditions"] = json!([{"type": "Established", "status": "True"}]);
        let mut new = old.clone();
        new["spec"]["scope"] = json!("Cluster");
        new["spec"]["names"]["kind"] = json!("Bar");
        assert_eq!(
            texts(&new, Some(&old)),
            [
                r#"spec.scope: Invalid value: "Cluster": field is immutable"#,
                r#"spec.names.kind: Invalid value: "Bar": field is immutable"#
            ]
        );
    }

    #[test]
    fn protected_group_requires_approval() {
        let mut crd = with("/spec/group", json!("x.k8s.io"));
        crd["metadata"]["name"] = json!("foos.x.k8s.io");
        assert!(texts(&crd, None)[0].starts_with("metadata.annotations[api-approved.kubernetes.io]: Required value"));
        crd["metadata"]["annotations"] = json!({"api-approved.kubernetes.io": "https://example.com/1"});
        assert_eq!(texts(&crd, None), [""; 0]);
    }

    #[test]
    fn differing_versions_are_reported_separately() {
        let mut crd = crd();
        let mut second = crd["spec"]["versions"][0].clone();
        second["name"] = json!("v2");
        second["storage"] = json!(false);
        second["schema"]["openAPIV3Schema"]["properties"]["spec"] = json!({"type": "array"});
        crd["spec"]["versions"].as_array_mut().unwrap().push(second);
        assert_eq!(
            texts(&crd, None),
            ["spec.versions[1].schema.openAPIV3Schema.properties[spec].items: Required value: must be specified"]
        );
    }
}
