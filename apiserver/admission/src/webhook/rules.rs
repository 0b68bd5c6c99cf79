//! Matches requests against rules: operations, groups, versions, resources, subresources and scope. Shared with
//! admission policies.

use serde_json::Value;
use types::field::{list, text};

#[derive(Debug, Clone, Copy)]
pub(crate) struct RuleAttributes<'a> {
    /// `CREATE`, ...
    pub operation: &'a str,
    /// API group.
    pub group: &'a str,
    pub version: &'a str,
    /// Plural.
    pub resource: &'a str,
    /// Empty, `status`, ...
    pub subresource: &'a str,
    /// The request's namespace: for a Namespace object its own name, empty at cluster scope.
    pub namespace: &'a str,
}

/// A `RuleWithOperations`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RuleWithOperations {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    resources: Vec<String>,
    scope: String,
}

impl RuleWithOperations {
    /// Parses a rule; a missing field matches nothing.
    pub(crate) fn from_value(rule: &Value) -> Self {
        let texts = |field: &str| {
            let items = list(rule, field).iter().filter_map(Value::as_str);
            items.map(str::to_owned).collect()
        };
        Self {
            operations: texts("/operations"),
            groups: texts("/apiGroups"),
            versions: texts("/apiVersions"),
            resources: texts("/resources"),
            scope: text(rule, "/scope").to_owned(),
        }
    }

    pub(crate) fn matches(&self, attributes: &RuleAttributes<'_>) -> bool {
        self.scope(attributes)
            && one_of(&self.operations, attributes.operation)
            && one_of(&self.groups, attributes.group)
            && one_of(&self.versions, attributes.version)
            && self.resource(attributes)
    }

    /// A namespace counts as cluster-scoped, although a request for one has it as its namespace.
    fn scope(&self, attributes: &RuleAttributes<'_>) -> bool {
        let is_namespace = (attributes.group, attributes.resource) == ("", "namespaces");
        match self.scope.as_str() {
            "Namespaced" => !is_namespace && !attributes.namespace.is_empty(),
            "Cluster" => is_namespace || attributes.namespace.is_empty(),
            _ => true,
        }
    }

    fn resource(&self, attributes: &RuleAttributes<'_>) -> bool {
        self.resources.iter().any(|wanted| {
            let (resource, subresource) = wanted.split_once('/').unwrap_or((wanted, ""));
            (resource == "*" || resource == attributes.resource)
                && (subresource == "*" || subresource == attributes.subresource)
        })
    }
}

fn one_of(wanted: &[String], is: &str) -> bool {
    wanted.iter().any(|wanted| wanted == "*" || wanted == is)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rules_match_as_upstream() {
        let rule = |resources: &[&str], scope: &str| {
            RuleWithOperations::from_value(
                &json!({"operations": ["CREATE", "UPDATE"], "apiGroups": ["", "apps"], "apiVersions": ["v1"],
                "resources": resources, "scope": scope}),
            )
        };
        let attributes = |resource, subresource, namespace| RuleAttributes {
            operation: "CREATE",
            group: "",
            version: "v1",
            resource,
            subresource,
            namespace,
        };
        // resources, scope, (resource, subresource, namespace) -> matches
        for (resources, scope, (resource, subresource, namespace), expected) in [
            (&["pods"][..], "*", ("pods", "", "a"), true),
            (&["pods"], "*", ("pods", "status", "a"), false),
            (&["pods/*"], "*", ("pods", "status", "a"), true),
            (&["pods/*"], "*", ("pods", "", "a"), true),
            (&["*/status"], "*", ("pods", "status", "a"), true),
            (&["*"], "*", ("pods", "", "a"), true),
            (&["*"], "*", ("pods", "exec", "a"), false),
            (&["*/*"], "*", ("pods", "exec", "a"), true),
            (&["services", "pods"], "*", ("pods", "", "a"), true),
            (&["*"], "Cluster", ("pods", "", "a"), false),
            (&["*"], "Cluster", ("nodes", "", ""), true),
            (&["*"], "Cluster", ("namespaces", "", "a"), true),
            (&["*"], "Namespaced", ("namespaces", "", "a"), false),
            (&["*"], "Namespaced", ("pods", "", "a"), true),
            (&["*"], "Namespaced", ("nodes", "", ""), false),
            (&["*"], "", ("nodes", "", ""), true),
        ] {
            let outcome = rule(resources, scope).matches(&attributes(resource, subresource, namespace));
            assert_eq!(outcome, expected, "{resources:?} {scope} {resource}/{subresource}");
        }
        let pods = rule(&["pods"], "*");
        for (operation, group, version, expected) in [
            ("UPDATE", "", "v1", true),
            ("DELETE", "", "v1", false),
            ("CREATE", "batch", "v1", false),
            ("CREATE", "", "v2", false),
        ] {
            let other = RuleAttributes {
                operation,
                group,
                version,
                ..attributes("pods", "", "a")
            };
            assert_eq!(pods.matches(&other), expected, "{operation} {group} {version}");
        }
        let all = json!({"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*/*"]});
        assert!(RuleWithOperations::from_value(&all).matches(&attributes("pods", "", "")));
        assert!(!RuleWithOperations::default().matches(&attributes("pods", "", "")));
    }
}
