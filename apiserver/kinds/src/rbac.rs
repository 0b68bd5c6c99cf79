//! Roles and bindings of RBAC.

use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, default_zero, each, list, text};
use types::rules::SimpleStrategy;
use types::table::{self, TableColumn};

const GROUP: &str = "rbac.authorization.k8s.io";
const ROLE_COLUMNS: &[TableColumn] = &[
    TableColumn::NAME,
    TableColumn {
        kind: "date",
        ..TableColumn::text("Created At")
    },
];
const BINDING_COLUMNS: &[TableColumn] = &[
    TableColumn::NAME,
    TableColumn::text("Role"),
    TableColumn::AGE,
    TableColumn::text("Users").wide(),
    TableColumn::text("Groups").wide(),
    TableColumn::text("ServiceAccounts").wide(),
];

pub(crate) static ROLE: SimpleStrategy = SimpleStrategy {
    validate: |root, errors| rules(&root.get("rules"), false, errors),
    ..ROLE_TABLE
};

pub(crate) static CLUSTER_ROLE: SimpleStrategy = SimpleStrategy {
    validate: |root, errors| {
        rules(&root.get("rules"), true, errors);
        let aggregation = root.get("aggregationRule");
        let selectors = aggregation.get("clusterRoleSelectors");
        if aggregation.exists() && selectors.is_empty() {
            selectors.required(
                errors,
                "at least one clusterRoleSelector required if aggregationRule is non-nil",
            );
        }
        for selector in selectors.items() {
            super::common::label_selector(&selector, errors);
            if !super::workload::is_valid_selector(&selector) {
                selector.invalid_as(errors, Value::Null, "invalid label selector.");
            }
        }
    },
    ..ROLE_TABLE
};

const ROLE_TABLE: SimpleStrategy = SimpleStrategy {
    create_on_update: true,
    columns: ROLE_COLUMNS,
    row: created_row,
    name: api::names::path_segment,
    ..SimpleStrategy::NONE
};

pub(crate) static ROLE_BINDING: SimpleStrategy = SimpleStrategy {
    validate: |root, errors| binding(root, true, errors),
    ..BINDING
};

pub(crate) static CLUSTER_ROLE_BINDING: SimpleStrategy = SimpleStrategy {
    validate: |root, errors| binding(root, false, errors),
    ..BINDING
};

const BINDING: SimpleStrategy = SimpleStrategy {
    create_on_update: true,
    default: |object| {
        if let Some(role) = object.get_mut("roleRef") {
            default_zero(role, "apiGroup", GROUP);
        }
        for subject in each(object, "subjects") {
            if matches!(text(subject, "/kind"), "User" | "Group") {
                default_zero(subject, "apiGroup", GROUP);
            }
        }
    },
    validate_update: |root, old, errors| {
        let role = root.get("roleRef");
        if role.value != &old["roleRef"] {
            role.invalid(errors, "cannot change roleRef");
        }
    },
    columns: BINDING_COLUMNS,
    row: |object, now| {
        let of = |kind: &str| {
            list(object, "/subjects")
                .iter()
                .filter(|s| text(s, "/kind") == kind)
                .map(|s| match kind {
                    "ServiceAccount" => format!("{}/{}", text(s, "/namespace"), text(s, "/name")),
                    _ => text(s, "/name").to_owned(),
                })
                .collect::<Vec<_>>()
                .join(", ")
        };
        vec![
            table::name(object),
            json!(format!(
                "{}/{}",
                text(object, "/roleRef/kind"),
                text(object, "/roleRef/name")
            )),
            table::age(object, now),
            json!(of("User")),
            json!(of("Group")),
            json!(of("ServiceAccount")),
        ]
    },
    name: api::names::path_segment,
    ..SimpleStrategy::NONE
};

/// Name and creation timestamp, which a few kinds show instead of an age.
pub(crate) fn created_row(object: &Value, _now: jiff::Timestamp) -> Vec<Value> {
    vec![table::name(object), json!(text(object, "/metadata/creationTimestamp"))]
}

fn rules(rules: &FieldCursor<'_>, cluster: bool, errors: &mut ErrorList) {
    for rule in rules.items() {
        let verbs = rule.get("verbs");
        let urls = rule.get("nonResourceURLs");
        let groups = rule.get("apiGroups");
        let resources = rule.get("resources");
        if verbs.is_empty() {
            verbs.required(errors, "verbs must contain at least one value");
        }
        if !urls.is_empty() {
            if !cluster {
                urls.invalid(errors, "namespaced rules cannot apply to non-resource URLs");
            }
            if !groups.is_empty() || !resources.is_empty() || !rule.get("resourceNames").is_empty() {
                urls.invalid(
                    errors,
                    "rules cannot apply to both regular resources and non-resource URLs",
                );
            }
            continue;
        }
        if groups.is_empty() {
            groups.required(errors, "resource rules must supply at least one api group");
        }
        if resources.is_empty() {
            resources.required(errors, "resource rules must supply at least one resource");
        }
    }
}

fn binding(root: &FieldCursor<'_>, namespaced: bool, errors: &mut ErrorList) {
    let role = root.get("roleRef");
    let group = role.get("apiGroup");
    let kind = role.get("kind");
    let name = role.get("name");
    if group.str() != GROUP {
        group.not_supported(errors, &[GROUP]);
    }
    kind.one_of(
        errors,
        if namespaced {
            &["Role", "ClusterRole"]
        } else {
            &["ClusterRole"]
        },
    );
    if name.is_empty() {
        name.required(errors, "")
    } else {
        name.invalid_all(errors, api::names::path_segment(name.str()))
    }
    for subject in root.get("subjects").items() {
        let kind = subject.get("kind");
        let group = subject.get("apiGroup");
        let name = subject.get("name");
        let namespace = subject.get("namespace");
        if name.is_empty() {
            name.required(errors, "");
        }
        match kind.str() {
            "ServiceAccount" => {
                if !name.is_empty() {
                    name.invalid_all(errors, api::names::dns1123_subdomain(name.str()));
                }
                if !group.is_empty() {
                    group.not_supported(errors, &[""]);
                }
                if !namespaced && namespace.is_empty() {
                    namespace.required(errors, "");
                }
            }
            "User" | "Group" if group.str() != GROUP => group.not_supported(errors, &[GROUP]),
            "User" | "Group" => {}
            _ => kind.not_supported(errors, &["ServiceAccount", "User", "Group"]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_errors() {
        let check = |rules: &SimpleStrategy, mut object: Value| {
            (rules.default)(&mut object);
            let mut errors = ErrorList::new();
            (rules.validate)(&FieldCursor::root("", &object), &mut errors);
            errors.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(
            check(&ROLE, json!({"rules": [{"verbs": ["get"], "resources": ["pods"]}]})),
            ["rules[0].apiGroups: Required value: resource rules must supply at least one api group"]
        );
        let good =
            json!({"roleRef": {"kind": "ClusterRole", "name": "view"}, "subjects": [{"kind": "User", "name": "amy"}]});
        assert_eq!(check(&CLUSTER_ROLE_BINDING, good), Vec::<String>::new());
        let bad = json!({"roleRef": {"kind": "Role", "name": "view"}, "subjects": [{"kind": "ServiceAccount", "name": "amy"}]});
        assert_eq!(
            check(&CLUSTER_ROLE_BINDING, bad),
            [
                "roleRef.kind: Unsupported value: \"Role\": supported values: \"ClusterRole\"",
                "subjects[0].namespace: Required value"
            ]
        );
    }
}
