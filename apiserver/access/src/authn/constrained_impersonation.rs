//! Constrained impersonation (KEP-5284): permission to impersonate an identity for some requests only. It takes
//! `impersonate:<mode>` on the identity and `impersonate-on:<mode>:<verb>` on the request.

use std::collections::BTreeMap;

use api::{Error, names};
use types::access::{Authorizer, RequestAttributes, UserInfo};
use types::errors::forbidden;

use super::impersonate::require;
use super::service_account::USER_PREFIX;
use crate::authz::{APISERVERS, SUPERUSERS};

const GROUP: &str = "authentication.k8s.io";
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";
const ASSOCIATED_NODE_KEYS: &str = "authentication.kubernetes.io/associated-node-keys";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode<'a> {
    /// The node that the caller's service account token is bound to.
    AssociatedNode,
    ArbitraryNode(&'a str),
    /// With its namespace and name.
    ServiceAccount(&'a str, &'a str),
    /// Any other user, with groups, UID and extra values.
    UserInfo,
}

fn node(user: &str) -> Option<&str> {
    let name = user.strip_prefix("system:node:")?;
    names::dns1123_subdomain(name).is_empty().then_some(name)
}

fn service_account(user: &str) -> Option<(&str, &str)> {
    let (namespace, name) = user.strip_prefix(USER_PREFIX)?.split_once(':')?;
    let is_valid = names::dns1123_label(namespace).is_empty() && names::dns1123_subdomain(name).is_empty();
    is_valid.then_some((namespace, name))
}

/// The modes under which the caller could impersonate `wanted`, narrowest first.
pub(super) fn modes<'a>(caller: &UserInfo, wanted: &'a UserInfo) -> Vec<Mode<'a>> {
    let name_only = wanted.groups.is_empty() && wanted.uid.is_empty() && wanted.extra.is_empty();
    match (node(&wanted.name), service_account(&wanted.name)) {
        (None, None) => vec![Mode::UserInfo],
        (Some(name), _) if name_only => {
            let is_bound = caller.extra.get(NODE_NAME).is_some_and(|nodes| *nodes == [name]);
            let own = (is_bound && service_account(&caller.name).is_some()).then_some(Mode::AssociatedNode);
            own.into_iter().chain([Mode::ArbitraryNode(name)]).collect()
        }
        (_, Some((namespace, name))) if name_only => vec![Mode::ServiceAccount(namespace, name)],
        _ => Vec::new(),
    }
}

impl Mode<'_> {
    fn name(self) -> &'static str {
        match self {
            Self::AssociatedNode => "associated-node",
            Self::ArbitraryNode(_) => "arbitrary-node",
            Self::ServiceAccount(..) => "serviceaccount",
            Self::UserInfo => "user-info",
        }
    }

    /// The verb on the identity.
    pub(super) fn verb(self) -> String {
        format!("impersonate:{}", self.name())
    }

    pub(super) fn is_node(self) -> bool {
        matches!(self, Self::AssociatedNode | Self::ArbitraryNode(_))
    }

    /// The permissions that the caller needs on the identity.
    fn permissions(self, wanted: &UserInfo) -> Vec<RequestAttributes> {
        let verb = self.verb();
        let on = |resource: &str, name: &str| {
            RequestAttributes::for_resource(&verb, (GROUP, "v1", resource)).named("", name)
        };
        let mut all = vec![match self {
            Self::AssociatedNode => on("nodes", "*"),
            Self::ArbitraryNode(name) => on("nodes", name),
            Self::ServiceAccount(namespace, name) => on("serviceaccounts", name).named(namespace, name),
            Self::UserInfo => on("users", &wanted.name),
        }];
        all.extend((!wanted.uid.is_empty()).then(|| on("uids", &wanted.uid)));
        all.extend(wanted.groups.iter().map(|group| on("groups", group)));
        for (key, values) in &wanted.extra {
            all.extend(values.iter().map(|value| on("userextras", value).with_subresource(key)));
        }
        all
    }

    /// # Errors
    /// 403 for the first permission that the caller lacks.
    pub(super) async fn authorize(
        self,
        authorizer: &dyn Authorizer,
        caller: &UserInfo,
        wanted: &UserInfo,
        request: &RequestAttributes,
    ) -> Result<(), Error> {
        let mut caller = caller.clone();
        if self == Self::AssociatedNode {
            // As upstream, the decision cannot depend on which node it is.
            let keys = std::mem::take(&mut caller.extra).into_keys().collect();
            caller.extra = BTreeMap::from([(ASSOCIATED_NODE_KEYS.to_owned(), keys)]);
        }
        let action = RequestAttributes {
            verb: format!("impersonate-on:{}:{}", self.name(), request.verb),
            ..request.clone()
        };
        require(authorizer, &caller, &action).await?;
        for permission in self.permissions(wanted) {
            if let Some(why) = never_allowed(&permission) {
                return Err(forbidden(&caller, &permission, &why));
            }
            require(authorizer, &caller, &permission).await?;
        }
        Ok(())
    }
}

/// Why no role can grant a permission.
fn never_allowed(permission: &RequestAttributes) -> Option<String> {
    let (name, key) = (permission.name.as_str(), &permission.subresource);
    let is_valid_key = |(domain, path): (&str, &str)| {
        let is_path_byte =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"/-._~%!$&'()*+,;=:".contains(&byte);
        names::dns1123_subdomain(domain).is_empty() && !path.is_empty() && path.bytes().all(is_path_byte)
    };
    match (permission.resource.as_str(), name) {
        ("groups", "") => Some("impersonating the empty string group is not allowed".to_owned()),
        ("groups", SUPERUSERS | APISERVERS) => Some(format!("impersonating the {name} group is not allowed")),
        ("userextras", "") => Some("impersonating the empty string value in extra is not allowed".to_owned()),
        ("userextras", _) if !key.split_once('/').is_some_and(is_valid_key) => Some(format!(
            "impersonating an invalid key in extra is not allowed: {key:?} must be a lowercase, domain-prefixed path (such as \"acme.io/foo\")"
        )),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use api::features::Feature;
    use http::{HeaderMap, HeaderName};
    use serde_json::{Value, json};

    use super::super::impersonate::impersonate;
    use super::*;
    use crate::authz::rbac::RbacAuthorizer;

    const AGENT: &str = "system:serviceaccount:ops:agent";

    /// The groups that the agent on the node `n1` gets for a request on pods; `None` if it is refused.
    async fn groups(mode: &str, headers: &[(&'static str, &str)], verb: Option<&str>) -> Option<String> {
        let rule = |verb: String, group: &str, resource: &str| json!({"verbs": [verb], "apiGroups": [group], "resources": [resource]});
        let rules: Vec<Value> = vec![
            rule(format!("impersonate:{mode}"), GROUP, "*"),
            rule(format!("impersonate-on:{mode}:list"), "", "pods"),
        ];
        let binding =
            json!({"roleRef": {"kind": "ClusterRole", "name": "r"}, "subjects": [{"kind": "User", "name": AGENT}]});
        let rbac = RbacAuthorizer::default();
        rbac.apply("clusterroles", "", "r", Some(&json!({"rules": rules})));
        rbac.apply("clusterrolebindings", "", "b", Some(&binding));
        let caller = UserInfo {
            name: AGENT.into(),
            extra: BTreeMap::from([(NODE_NAME.to_owned(), vec!["n1".to_owned()])]),
            ..UserInfo::default()
        };
        let header = |(name, value): &(&'static str, &str)| (HeaderName::from_static(name), value.parse().unwrap());
        let headers: HeaderMap = headers.iter().map(header).collect();
        let request = verb.map(|verb| RequestAttributes::for_resource(verb, ("", "v1", "pods")));
        match impersonate(&headers, &caller, request.as_ref(), &rbac).await {
            Ok(found) => Some(found.unwrap().user.groups.join(" ").replace("system:", "")),
            Err(error) => {
                assert_eq!(error.code, 403);
                None
            }
        }
    }

    #[tokio::test]
    async fn each_mode_covers_only_its_identities() {
        let user = |name| ("impersonate-user", name);
        let group = |name| ("impersonate-group", name);
        let (bob, account) = (user("bob"), user("system:serviceaccount:a:b"));
        let (own, other) = (user("system:node:n1"), user("system:node:n2"));
        let (node, plain) = (Some("nodes authenticated"), Some("authenticated"));
        for (mode, headers, expected) in [
            ("associated-node", vec![own], node),
            ("associated-node", vec![other], None),
            ("associated-node", vec![own, group("devs")], None),
            ("arbitrary-node", vec![other], node),
            ("arbitrary-node", vec![bob], None),
            (
                "serviceaccount",
                vec![account],
                Some("serviceaccounts serviceaccounts:a authenticated"),
            ),
            ("serviceaccount", vec![account, ("impersonate-uid", "1")], None),
            ("user-info", vec![bob, group("devs")], Some("devs authenticated")),
            ("user-info", vec![bob, ("impersonate-extra-a.example%2fb", "c")], plain),
            ("user-info", vec![bob, ("impersonate-extra-b", "c")], None),
            ("user-info", vec![bob, group(SUPERUSERS)], None),
            ("user-info", vec![bob, group(APISERVERS)], None),
            ("user-info", vec![own], None),
            ("user-info", vec![account], None),
        ] {
            let found = groups(mode, &headers, Some("list")).await;
            assert_eq!(found.as_deref(), expected, "{mode} {headers:?}");
        }
    }

    #[tokio::test]
    async fn permission_is_limited_to_known_requests_with_its_verb() {
        let bob = [("impersonate-user", "bob")];
        assert_eq!(groups("user-info", &bob, Some("delete")).await, None);
        assert_eq!(groups("user-info", &bob, None).await, None);
        let _gate = Feature::ConstrainedImpersonation.set_for_test(false);
        assert_eq!(groups("user-info", &bob, Some("list")).await, None);
    }
}
