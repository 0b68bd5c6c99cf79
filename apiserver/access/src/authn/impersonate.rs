//! Impersonation headers, subject to authorization. Source: `k8s.io/apiserver/pkg/endpoints/filters/impersonation.go`.

use std::collections::BTreeMap;

use api::Error;
use api::features::Feature;
use http::{HeaderMap, HeaderName};
use types::access::{AuthorizationDecision, Authorizer, RequestAttributes, UserInfo};
use types::errors::forbidden;
use types::header_values::identity;

use super::constrained_impersonation;
use super::service_account::{USER_PREFIX, groups};

const USER: HeaderName = HeaderName::from_static("impersonate-user");
const GROUP: HeaderName = HeaderName::from_static("impersonate-group");
const UID: HeaderName = HeaderName::from_static("impersonate-uid");
const EXTRA: &str = "impersonate-extra-";

#[derive(Debug, PartialEq, Eq)]
pub struct Impersonation {
    pub user: UserInfo,
    /// The verb that allowed a constrained impersonation, such as `impersonate:user-info`.
    pub constraint: Option<String>,
}

/// The impersonated user, or `None` without impersonation headers. If the request's attributes are not known, only the
/// unconstrained permission counts.
///
/// # Errors
///
/// 403 if any attribute is not authorized. 400 for headers that are inconsistent, unreadable or lack a user: the
/// request must not fall back to the caller's identity.
pub async fn impersonate(
    headers: &HeaderMap,
    user: &UserInfo,
    request: Option<&RequestAttributes>,
    authorizer: &dyn Authorizer,
) -> Result<Option<Impersonation>, Error> {
    let is_impersonation_header =
        |name: &HeaderName| [USER, GROUP, UID].contains(name) || name.as_str().starts_with(EXTRA);
    if !headers.keys().any(is_impersonation_header) {
        return Ok(None);
    }
    let one = |name: HeaderName| match headers.get(&name) {
        Some(value) => identity(&name, value).map(str::to_owned),
        None => Ok(String::new()),
    };
    let (name, uid) = (one(USER)?, one(UID)?);
    let wanted = headers.get_all(GROUP).iter().map(|value| identity(&GROUP, value));
    let wanted: Vec<String> = wanted.map(|group| group.map(str::to_owned)).collect::<Result<_, _>>()?;
    let extra = extras(headers, &[EXTRA])?;
    if name.is_empty() {
        return Err(Error::bad_request(without_user(&wanted, &extra, &uid)));
    }
    let mut wanted = UserInfo {
        name,
        uid,
        groups: wanted,
        extra,
    };
    let mut first_refusal = None;
    if let Some(request) = request.filter(|_| Feature::ConstrainedImpersonation.enabled()) {
        for mode in constrained_impersonation::modes(user, &wanted) {
            if let Err(error) = mode.authorize(authorizer, user, &wanted, request).await {
                first_refusal.get_or_insert(error);
                continue;
            }
            let (constraint, is_node) = (Some(mode.verb()), mode.is_node());
            wanted.groups.extend(is_node.then(|| "system:nodes".to_owned()));
            let user = with_implied_groups(wanted);
            return Ok(Some(Impersonation { user, constraint }));
        }
    }
    let allowed = authorize_unconstrained(authorizer, user, &wanted).await;
    allowed.map_err(|error| first_refusal.unwrap_or(error))?;
    Ok(Some(Impersonation {
        user: with_implied_groups(wanted),
        constraint: None,
    }))
}

/// The namespace and name of a service account's user.
fn account(user: &UserInfo) -> Option<(&str, &str)> {
    let account = user.name.strip_prefix(USER_PREFIX)?.split_once(':');
    account.filter(|(_, name)| !name.contains(':'))
}

async fn authorize_unconstrained(authorizer: &dyn Authorizer, user: &UserInfo, wanted: &UserInfo) -> Result<(), Error> {
    match account(wanted) {
        Some((namespace, account)) => allow(authorizer, user, "serviceaccounts", namespace, account, "").await?,
        None => allow(authorizer, user, "users", "", &wanted.name, "").await?,
    }
    for group in &wanted.groups {
        allow(authorizer, user, "groups", "", group, "").await?;
    }
    if !wanted.uid.is_empty() {
        allow(authorizer, user, "uids", "", &wanted.uid, "").await?;
    }
    for (key, values) in &wanted.extra {
        for value in values {
            allow(authorizer, user, "userextras", "", value, key).await?;
        }
    }
    Ok(())
}

fn with_implied_groups(mut user: UserInfo) -> UserInfo {
    if user.groups.is_empty()
        && let Some((namespace, _)) = account(&user)
    {
        user.groups = groups(namespace);
    }
    let implied = match user.name.as_str() {
        "system:anonymous" => "system:unauthenticated",
        _ => "system:authenticated",
    };
    if !user.in_group(implied) && !user.in_group("system:unauthenticated") {
        user.groups.push(implied.to_owned());
    }
    user
}

/// The user's `extra` values, from headers with one of the prefixes.
///
/// # Errors
///
/// 400 for invalid UTF-8.
pub(super) fn extras(
    headers: &HeaderMap,
    prefixes: &[impl AsRef<str>],
) -> Result<BTreeMap<String, Vec<String>>, Error> {
    let mut out: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (header, value) in headers {
        let mut keys = prefixes
            .iter()
            .filter_map(|prefix| header.as_str().strip_prefix(prefix.as_ref()));
        if let Some(key) = keys.next() {
            out.entry(unescape(key))
                .or_default()
                .push(identity(header, value)?.to_owned());
        }
    }
    Ok(out)
}

/// Percent-decodes a key. A key with an invalid escape is treated as unencoded and returned unchanged.
fn unescape(text: &str) -> String {
    let digit = |byte: Option<&u8>| byte.and_then(|b| (*b as char).to_digit(16));
    let decode = || {
        let mut out = Vec::with_capacity(text.len());
        let mut bytes = text.as_bytes().iter();
        while let Some(&byte) = bytes.next() {
            out.push(match byte {
                b'%' => (digit(bytes.next())? * 16 + digit(bytes.next())?) as u8,
                byte => byte,
            });
        }
        String::from_utf8(out).ok()
    };
    decode().unwrap_or_else(|| text.to_owned())
}

async fn allow(
    authorizer: &dyn Authorizer,
    user: &UserInfo,
    resource: &str,
    namespace: &str,
    name: &str,
    subresource: &str,
) -> Result<(), Error> {
    let group = if matches!(resource, "uids" | "userextras") {
        "authentication.k8s.io"
    } else {
        ""
    };
    let attributes = RequestAttributes::for_resource("impersonate", (group, "v1", resource));
    let attributes = attributes.named(namespace, name).with_subresource(subresource);
    require(authorizer, user, &attributes).await
}

/// # Errors
///
/// 403 unless the user has the permission.
pub(super) async fn require(
    authorizer: &dyn Authorizer,
    user: &UserInfo,
    attributes: &RequestAttributes,
) -> Result<(), Error> {
    match authorizer.authorize(user, attributes).await {
        AuthorizationDecision::Allow(_) => Ok(()),
        AuthorizationDecision::Deny(reason) | AuthorizationDecision::NoOpinion(reason) => {
            Err(forbidden(user, attributes, &reason))
        }
    }
}

/// Upstream prints the requested user in Go syntax.
fn without_user(groups: &[String], extra: &BTreeMap<String, Vec<String>>, uid: &str) -> String {
    let literal = |kind: &str, items: Vec<String>| match items.is_empty() {
        true => format!("{kind}(nil)"),
        false => format!("{kind}{{{}}}", items.join(", ")),
    };
    let strings = |items: &[String]| literal("[]string", items.iter().map(|item| format!("{item:?}")).collect());
    let entries = extra.iter().map(|(key, values)| format!("{key:?}:{}", strings(values)));
    let (groups, extra) = (strings(groups), literal("map[string][]string", entries.collect()));
    format!(
        "requested &user.DefaultInfo{{Name:\"\", UID:{uid:?}, Groups:{groups}, Extra:{extra}}} without impersonating a user name"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authz::rbac::RbacAuthorizer;
    use http::HeaderValue;
    use serde_json::json;

    #[tokio::test]
    async fn impersonation_requires_permission() {
        let rbac = RbacAuthorizer::default();
        rbac.apply("clusterroles", "", "imp", Some(&json!({"rules": [{"verbs": ["impersonate"], "apiGroups": [""], "resources": ["users", "groups"], "resourceNames": ["bob", "devs"]}]})));
        rbac.apply("clusterrolebindings", "", "b", Some(&json!({"roleRef": {"kind": "ClusterRole", "name": "imp"}, "subjects": [{"kind": "User", "name": "amy"}]})));
        let amy = UserInfo {
            name: "amy".into(),
            ..UserInfo::default()
        };
        let headers = |pairs: &[(HeaderName, &str)]| -> HeaderMap {
            let value = |text: &str| HeaderValue::from_bytes(text.as_bytes()).unwrap();
            pairs.iter().map(|(name, text)| (name.clone(), value(text))).collect()
        };
        let run = |pairs: &[(HeaderName, &str)]| {
            let (map, amy, rbac) = (headers(pairs), amy.clone(), &rbac);
            async move {
                impersonate(&map, &amy, None, rbac)
                    .await
                    .map(|found| found.map(|found| found.user))
            }
        };
        assert_eq!(run(&[]).await.ok(), Some(None));
        let bob = run(&[(USER, "bob"), (GROUP, "devs")])
            .await
            .ok()
            .flatten()
            .unwrap_or_default();
        assert_eq!(
            (bob.name.as_str(), bob.groups),
            ("bob", vec!["devs".to_owned(), "system:authenticated".to_owned()])
        );
        let refused = run(&[(USER, "eve")]).await.err().map(|e| e.message);
        assert_eq!(
            refused.as_deref(),
            Some(
                "users \"eve\" is forbidden: User \"amy\" cannot impersonate resource \"users\" in API group \"\" at the cluster scope"
            )
        );
        assert!(run(&[(USER, "bob"), (GROUP, "system:masters")]).await.is_err());
        assert_eq!(
            run(&[(GROUP, "devs")]).await.err().map(|e| e.message).as_deref(),
            Some(
                r#"requested &user.DefaultInfo{Name:"", UID:"", Groups:[]string{"devs"}, Extra:map[string][]string(nil)} without impersonating a user name"#
            )
        );
    }

    #[test]
    fn keys_are_percent_decoded_unless_invalid() {
        for (key, expected) in [
            ("example.com%2fscope", "example.com/scope"),
            ("gr%c3%b6%c3%9fe", "größe"),
            ("example.com%2fscope%", "example.com%2fscope%"),
            ("a%+1b", "a%+1b"),
            ("%ff", "%ff"),
        ] {
            assert_eq!(unescape(key), expected);
        }
    }

    #[tokio::test]
    async fn non_ascii_name_is_impersonated_and_invalid_utf8_is_rejected() {
        struct AllowAny;
        #[async_trait::async_trait]
        impl Authorizer for AllowAny {
            async fn authorize(&self, _: &UserInfo, _: &RequestAttributes) -> AuthorizationDecision {
                AuthorizationDecision::Allow(String::new())
            }
        }
        let run = |pairs: &[(&'static str, &[u8])]| {
            let value = |bytes: &[u8]| HeaderValue::from_bytes(bytes).unwrap();
            let headers: HeaderMap = pairs
                .iter()
                .map(|(name, bytes)| (HeaderName::from_static(name), value(bytes)))
                .collect();
            async move { impersonate(&headers, &UserInfo::apiserver(), None, &AllowAny).await }
        };
        let all = [
            ("impersonate-user", "jürgen".as_bytes()),
            ("impersonate-group", "Büro".as_bytes()),
            ("impersonate-uid", "№1".as_bytes()),
            ("impersonate-extra-ort", "Köln".as_bytes()),
        ];
        let user = run(&all).await.unwrap().unwrap().user;
        assert_eq!((user.name.as_str(), user.uid.as_str()), ("jürgen", "№1"));
        assert_eq!(user.groups, ["Büro", "system:authenticated"]);
        assert_eq!(user.extra["ort"], ["Köln"]);
        for bad in 0..all.len() {
            let mut pairs = all;
            pairs[bad].1 = b"K\xf6ln";
            let refused = run(&pairs).await.unwrap_err();
            assert_eq!(
                (refused.code, refused.message),
                (400, format!("header {}: not UTF-8", pairs[bad].0))
            );
        }
        let nobody = run(&[("impersonate-user", b"")]).await.unwrap_err();
        assert_eq!(nobody.code, 400);
    }
}
