//! The audit policy (`audit.k8s.io/v1 Policy`): which requests are recorded, how much of them, and at which stages. Pure.
//! Source: `k8s.io/apiserver/pkg/audit/policy`.

use std::path::Path;

use config_files::ConfigError;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use types::access::{RequestAttributes, UserInfo};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AuditLevel {
    /// Nothing.
    #[default]
    None,
    /// User, request attributes and response status.
    Metadata,
    /// Also records the request object.
    Request,
    /// The response object too.
    RequestResponse,
}

/// When a record is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AuditStage {
    /// After authentication, before any further decision.
    RequestReceived,
    /// The headers of a long-running response have been sent.
    ResponseStarted,
    /// The response is complete.
    ResponseComplete,
    /// The handler panicked.
    Panic,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct GroupResources {
    group: String,
    resources: Vec<String>,
    resource_names: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct AuditRule {
    level: AuditLevel,
    users: Vec<String>,
    user_groups: Vec<String>,
    verbs: Vec<String>,
    resources: Vec<GroupResources>,
    namespaces: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    omit_stages: Vec<AuditStage>,
    omit_managed_fields: Option<bool>,
}

/// The first matching rule applies.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AuditPolicy {
    #[serde(rename = "metadata")]
    _metadata: Value,
    rules: Vec<AuditRule>,
    omit_stages: Vec<AuditStage>,
    omit_managed_fields: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestAuditConfig {
    pub level: AuditLevel,
    /// Stages at which nothing is written.
    pub omitted: Vec<AuditStage>,
    /// Objects are recorded without `metadata.managedFields`.
    pub omit_managed_fields: bool,
}

impl AuditPolicy {
    /// Reads and validates a policy file.
    ///
    /// # Errors
    ///
    /// A one-line message with the file name and the problem.
    pub(crate) fn load(path: &Path) -> Result<AuditPolicy, ConfigError> {
        let policy: AuditPolicy = config_files::load(path, "audit.k8s.io/v1", "Policy")?;
        policy.check().map_err(|what| ConfigError::Content {
            path: path.to_owned(),
            what,
        })?;
        Ok(policy)
    }

    fn check(&self) -> Result<(), String> {
        if self.rules.is_empty() {
            return Err("rules: expected at least one rule".into());
        }
        for (i, rule) in self.rules.iter().enumerate() {
            rule.check().map_err(|what| format!("rules[{i}].{what}"))?;
        }
        Ok(())
    }

    /// Evaluates the policy. Requests with credentials in the body are capped at `Metadata`.
    pub(crate) fn evaluate(&self, user: &UserInfo, attributes: &RequestAttributes) -> RequestAuditConfig {
        let Some(rule) = self.rules.iter().find(|rule| rule.matches(user, attributes)) else {
            return RequestAuditConfig::default();
        };
        let level = if carries_credentials(attributes) {
            rule.level.min(AuditLevel::Metadata)
        } else {
            rule.level
        };
        let mut omitted = self.omit_stages.clone();
        omitted.extend(&rule.omit_stages);
        RequestAuditConfig {
            level,
            omitted,
            omit_managed_fields: rule.omit_managed_fields.unwrap_or(self.omit_managed_fields),
        }
    }
}

fn carries_credentials(a: &RequestAttributes) -> bool {
    matches!(
        (a.group.as_str(), a.resource.as_str(), a.subresource.as_str()),
        ("", "secrets", _) | ("", "serviceaccounts", "token") | ("authentication.k8s.io", "tokenreviews", _)
    )
}

fn any_or_has(list: &[String], wanted: &str) -> bool {
    list.is_empty() || list.iter().any(|item| item == "*" || item == wanted)
}

impl AuditRule {
    fn check(&self) -> Result<(), String> {
        if !self.resources.is_empty() && !self.non_resource_urls.is_empty() {
            return Err("nonResourceURLs: rules cannot apply to both regular resources and non-resource URLs".into());
        }
        if !self.namespaces.is_empty() && !self.non_resource_urls.is_empty() {
            return Err("nonResourceURLs: rules cannot apply to both namespaces and non-resource URLs".into());
        }
        for url in &self.non_resource_urls {
            if url != "*" && (!url.starts_with('/') || url.trim_end_matches('*').contains('*')) {
                return Err(format!(
                    "nonResourceURLs: expected \"*\" or a path that begins with '/' and may end with '*', found {url:?}"
                ));
            }
        }
        for resource in &self.resources {
            if !resource.resource_names.is_empty() && resource.resources.is_empty() {
                return Err("resources: using resourceNames requires at least one resource".into());
            }
        }
        Ok(())
    }

    fn matches(&self, user: &UserInfo, a: &RequestAttributes) -> bool {
        let who = any_or_has(&self.users, &user.name)
            && (self.user_groups.is_empty() || user.groups.iter().any(|g| any_or_has(&self.user_groups, g)));
        if !who || !any_or_has(&self.verbs, &a.verb) {
            return false;
        }
        if self.resources.is_empty() && self.non_resource_urls.is_empty() && self.namespaces.is_empty() {
            return true;
        }
        if a.is_resource {
            self.matches_resource(a)
        } else {
            self.non_resource_urls.iter().any(|spec| url_matches(spec, &a.path))
        }
    }

    fn matches_resource(&self, a: &RequestAttributes) -> bool {
        if !self.namespaces.is_empty() && !self.namespaces.contains(&a.namespace) {
            return false;
        }
        if self.resources.is_empty() {
            return self.non_resource_urls.is_empty();
        }
        self.resources
            .iter()
            .filter(|group| group.group == a.group)
            .any(|group| {
                let named = group.resource_names.is_empty() || group.resource_names.contains(&a.name);
                group.resources.is_empty()
                    || named && group.resources.iter().any(|pattern| resource_matches(pattern, a))
            })
    }
}

/// `pods`, `pods/log`, `pods/*`, `*/scale` or `*`.
fn resource_matches(pattern: &str, a: &RequestAttributes) -> bool {
    match pattern.split_once('/') {
        None => pattern == "*" || (a.subresource.is_empty() && pattern == a.resource),
        Some(("*", subresource)) => !a.subresource.is_empty() && subresource == a.subresource,
        Some((resource, "*")) => resource == a.resource,
        Some((resource, subresource)) => resource == a.resource && subresource == a.subresource,
    }
}

fn url_matches(spec: &str, path: &str) -> bool {
    match spec.strip_suffix('*') {
        Some(prefix) => path.starts_with(prefix),
        None => spec == path,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::audit) fn policy(text: &str) -> Result<AuditPolicy, String> {
        let dir = tempfile::tempdir().map_err(|e| e.to_string())?;
        let path = dir.path().join("policy.yaml");
        std::fs::write(&path, format!("apiVersion: audit.k8s.io/v1\nkind: Policy\n{text}"))
            .map_err(|e| e.to_string())?;
        AuditPolicy::load(&path).map_err(|e| e.to_string().replace(&path.display().to_string(), "F"))
    }

    fn on(verb: &str, group: &str, resource: &str, namespace: &str, name: &str) -> RequestAttributes {
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        RequestAttributes {
            verb: verb.into(),
            is_resource: true,
            group: group.into(),
            resource: resource.into(),
            subresource: subresource.into(),
            namespace: namespace.into(),
            name: name.into(),
            ..RequestAttributes::default()
        }
    }

    #[test]
    fn first_matching_rule_applies() {
        let policy = policy(
            r#"
omitStages: [RequestReceived]
omitManagedFields: true
rules:
- {level: None, users: ["system:kube-proxy"], verbs: [watch]}
- {level: None, nonResourceURLs: ["/healthz*", "/version"]}
- {level: RequestResponse, resources: [{group: "", resources: [pods, "services/*"], resourceNames: [a]}], omitManagedFields: false}
- {level: RequestResponse, resources: [{resources: [secrets]}, {group: authentication.k8s.io}]}
- {level: Request, namespaces: [kube-system], resources: [{group: apps}]}
- {level: Metadata, userGroups: [dev], resources: [{group: "", resources: ["*/scale", "*"]}], omitStages: [ResponseStarted]}
"#,
        )
        .unwrap_or_else(|e| panic!("{e}"));
        let user = |name: &str, groups: &[&str]| UserInfo {
            name: name.into(),
            groups: groups.iter().map(|g| (*g).to_owned()).collect(),
            ..UserInfo::default()
        };
        let level = |u: &UserInfo, a: RequestAttributes| policy.evaluate(u, &a).level;
        let amy = user("amy", &["dev"]);
        let proxy = user("system:kube-proxy", &["dev"]);
        for (user, attributes, expected) in [
            (&proxy, on("watch", "", "pods", "", ""), AuditLevel::None),
            (&proxy, on("get", "", "pods", "d", "a"), AuditLevel::RequestResponse),
            (&amy, on("get", "", "pods", "d", "a"), AuditLevel::RequestResponse),
            (&amy, on("get", "", "pods", "d", "b"), AuditLevel::Metadata),
            (
                &amy,
                on("get", "", "services/status", "d", "a"),
                AuditLevel::RequestResponse,
            ),
            (&amy, on("get", "", "secrets", "d", "a"), AuditLevel::Metadata),
            (
                &amy,
                on("create", "authentication.k8s.io", "tokenreviews", "", ""),
                AuditLevel::Metadata,
            ),
            (
                &amy,
                on("get", "apps", "deployments", "kube-system", "a"),
                AuditLevel::Request,
            ),
            (&amy, on("get", "apps", "deployments", "d", "a"), AuditLevel::None),
            (&user("bob", &[]), on("get", "", "nodes", "", "a"), AuditLevel::None),
        ] {
            assert_eq!(
                level(user, attributes.clone()),
                expected,
                "{} {attributes:?}",
                user.name
            );
        }
        let path = |p: &str| RequestAttributes {
            verb: "get".into(),
            path: p.into(),
            ..RequestAttributes::default()
        };
        assert_eq!(level(&amy, path("/healthz/etcd")), AuditLevel::None);
        let verdict = policy.evaluate(&amy, &on("get", "", "pods", "d", "b"));
        assert_eq!(
            verdict.omitted,
            [AuditStage::RequestReceived, AuditStage::ResponseStarted]
        );
        assert!(verdict.omit_managed_fields);
        assert!(
            !policy
                .evaluate(&amy, &on("get", "", "pods", "d", "a"))
                .omit_managed_fields
        );
    }

    #[test]
    fn invalid_policy_is_rejected() {
        for (text, expected) in [
            ("rules: []", "F: rules: expected at least one rule"),
            (
                "rules: [{level: Everything}]",
                "F: rules[0].level: unknown variant `Everything`, expected one of `None`, `Metadata`, `Request`, `RequestResponse`",
            ),
            (
                "rules: [{level: None, nonResourceURLs: [healthz]}]",
                "F: rules[0].nonResourceURLs: expected \"*\" or a path that begins with '/' and may end with '*', found \"healthz\"",
            ),
            ("rules: [{level: None, user: [a]}]", "F: rules.0.user: unknown key"),
        ] {
            assert_eq!(policy(text).err().as_deref(), Some(expected));
        }
    }
}
