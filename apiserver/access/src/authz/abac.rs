//! Attribute-based access control: a file of allow policies, one JSON object per line. Read at startup, as upstream
//! does. Source: `pkg/auth/authorizer/abac`.

use std::path::Path;

use config_files::ConfigError;
use serde::Deserialize;
use serde_json::Value;
use types::access::{AuthorizationDecision, RequestAttributes, UserInfo};

use super::rules::RbacRule;

const AUTHENTICATED: &str = "system:authenticated";
const ANY: &str = "*";

/// One line of the file. An empty string matches only an empty string.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
struct AbacPolicy {
    user: String,
    group: String,
    readonly: bool,
    api_group: String,
    resource: String,
    namespace: String,
    non_resource_path: String,
}

fn matches(pattern: &str, value: &str) -> bool {
    pattern == ANY || pattern == value
}

impl AbacPolicy {
    fn read(line: &str) -> Result<AbacPolicy, String> {
        let mut value: Value = serde_json::from_str(line).map_err(|error| error.to_string())?;
        let versioned = value.get("apiVersion").is_some();
        if versioned {
            let kind = (value["apiVersion"].as_str(), value["kind"].as_str());
            if kind != (Some("abac.authorization.kubernetes.io/v1beta1"), Some("Policy")) {
                return Err("expected a Policy of abac.authorization.kubernetes.io/v1beta1".into());
            }
            value = value["spec"].take();
        }
        let mut policy: AbacPolicy = serde_json::from_value(value).map_err(|error| error.to_string())?;
        let nobody = policy.user.is_empty() && policy.group.is_empty();
        if policy.user == ANY || policy.group == ANY || !versioned && nobody {
            (policy.user, policy.group) = (String::new(), AUTHENTICATED.into());
        }
        // In unversioned policies, an omitted field matches everything.
        if !versioned {
            if policy.namespace.is_empty() && policy.resource.is_empty() {
                policy.non_resource_path = ANY.into();
            }
            policy.api_group = ANY.into();
            for field in [&mut policy.namespace, &mut policy.resource] {
                if field.is_empty() {
                    *field = ANY.into();
                }
            }
        }
        Ok(policy)
    }

    fn is_for(&self, user: &UserInfo) -> bool {
        let named = !self.user.is_empty() || !self.group.is_empty();
        named
            && (self.user.is_empty() || self.user == user.name)
            && (self.group.is_empty() || user.in_group(&self.group))
    }

    fn allows(&self, user: &UserInfo, a: &RequestAttributes) -> bool {
        let reads = matches!(a.verb.as_str(), "get" | "list" | "watch");
        if !self.is_for(user) || self.readonly && !reads {
            return false;
        }
        if a.is_resource {
            return matches(&self.namespace, &a.namespace)
                && matches(&self.resource, &a.resource)
                && matches(&self.api_group, &a.group);
        }
        match self.non_resource_path.strip_suffix('*') {
            Some(prefix) => a.path.starts_with(prefix),
            None => self.non_resource_path == a.path,
        }
    }

    fn rules(&self, namespace: &str) -> impl Iterator<Item = RbacRule> {
        let verbs: Vec<String> = match self.readonly {
            true => ["get", "list", "watch"].map(str::to_owned).into(),
            false => vec![ANY.into()],
        };
        let here = !self.resource.is_empty() && matches(&self.namespace, namespace);
        let resource = here.then(|| RbacRule {
            verbs: verbs.clone(),
            groups: vec![self.api_group.clone()],
            resources: vec![self.resource.clone()],
            ..RbacRule::default()
        });
        let path = (!self.non_resource_path.is_empty()).then(|| RbacRule {
            verbs: verbs.clone(),
            urls: vec![self.non_resource_path.clone()],
            ..RbacRule::default()
        });
        resource.into_iter().chain(path)
    }
}

#[derive(Debug, Default)]
pub(crate) struct AbacAuthorizer(Vec<AbacPolicy>);

impl AbacAuthorizer {
    /// Reads the policy file.
    ///
    /// # Errors
    ///
    /// A one-line message with the file, the line and the problem.
    pub(crate) fn load(path: &Path) -> Result<AbacAuthorizer, ConfigError> {
        let text = config_files::text::read(path).map_err(|source| ConfigError::Read {
            path: path.to_owned(),
            source,
        })?;
        Self::parse(&text).map_err(|what| ConfigError::Content {
            path: path.to_owned(),
            what,
        })
    }

    fn parse(text: &str) -> Result<AbacAuthorizer, String> {
        let lines = text.lines().map(str::trim).enumerate();
        let policies = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
        let read = |(at, line)| AbacPolicy::read(line).map_err(|why| format!("line {}: {why}", at + 1));
        policies.map(read).collect::<Result<_, _>>().map(AbacAuthorizer)
    }

    pub(crate) fn decide(&self, user: &UserInfo, attributes: &RequestAttributes) -> AuthorizationDecision {
        match self.0.iter().any(|policy| policy.allows(user, attributes)) {
            true => AuthorizationDecision::Allow(String::new()),
            false => AuthorizationDecision::NoOpinion("No policy matched.".into()),
        }
    }

    /// The rules that the policies grant the user in the namespace.
    pub(crate) fn rules_for(&self, user: &UserInfo, namespace: &str) -> Vec<RbacRule> {
        let policies = self.0.iter().filter(|policy| policy.is_for(user));
        policies.flat_map(|policy| policy.rules(namespace)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policies() {
        let v1 = |spec: &str| {
            format!(r#"{{"apiVersion": "abac.authorization.kubernetes.io/v1beta1", "kind": "Policy", "spec": {spec}}}"#)
        };
        let text = [
            "# who may",
            &v1(r#"{"user": "amy", "namespace": "dev", "resource": "pods", "apiGroup": ""}"#),
            "",
            &v1(r#"{"group": "ops", "readonly": true, "namespace": "*", "resource": "*", "apiGroup": "*"}"#),
            &v1(r#"{"user": "*", "readonly": true, "nonResourcePath": "/health*"}"#),
            r#"{"user": "old", "namespace": "dev"}"#,
        ]
        .join("\n");
        let abac = AbacAuthorizer::parse(&text).unwrap();
        let user = |name: &str, group: &str| UserInfo {
            name: name.into(),
            groups: vec![group.into(), AUTHENTICATED.into()],
            ..UserInfo::default()
        };
        let on = |verb: &str, group: &str, resource: &str, namespace: &str| RequestAttributes {
            verb: verb.into(),
            is_resource: !resource.starts_with('/'),
            path: resource.into(),
            group: group.into(),
            resource: resource.into(),
            namespace: namespace.into(),
            ..RequestAttributes::default()
        };
        for (who, what, want) in [
            (user("amy", ""), on("delete", "", "pods", "dev"), true),
            (user("amy", ""), on("delete", "", "pods", "prod"), false),
            (user("amy", ""), on("get", "apps", "deployments", "dev"), false),
            (user("bob", "ops"), on("list", "apps", "deployments", ""), true),
            (user("bob", "ops"), on("create", "apps", "deployments", "dev"), false),
            (user("bob", ""), on("get", "", "/healthz", ""), true),
            (user("bob", ""), on("get", "", "/metrics", ""), false),
            (user("old", ""), on("create", "apps", "deployments", "dev"), true),
            (user("old", ""), on("get", "", "/metrics", ""), false),
            (UserInfo::anonymous(), on("get", "", "/healthz", ""), false),
        ] {
            assert_eq!(abac.decide(&who, &what).is_allowed(), want, "{} {what:?}", who.name);
        }
        assert_eq!(abac.rules_for(&user("amy", ""), "dev").len(), 2);
        let broken = format!("\n{}", v1(r#"{"users": "amy"}"#));
        assert!(
            AbacAuthorizer::parse(&broken)
                .unwrap_err()
                .starts_with("line 2: unknown field `users`")
        );
    }
}
