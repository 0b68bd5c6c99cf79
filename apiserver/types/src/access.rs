//! Authentication and authorization types shared by the front ends (REST and gRPC), the authenticators, the authorizers
//! and the registry. Contains no policy.

use std::collections::BTreeMap;

use async_trait::async_trait;
use rustls_pki_types::CertificateDer;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UserInfo {
    /// For example `kubernetes-admin` or `system:serviceaccount:default:web`.
    pub name: String,
    /// Unique over time if the authenticator provides one, otherwise empty.
    pub uid: String,
    /// With `system:authenticated` or `system:unauthenticated` already added.
    pub groups: Vec<String>,
    /// Further attributes, such as `authentication.kubernetes.io/pod-name`.
    pub extra: BTreeMap<String, Vec<String>>,
}

impl UserInfo {
    /// The user of a request without credentials.
    pub fn anonymous() -> Self {
        Self {
            name: "system:anonymous".into(),
            groups: vec!["system:unauthenticated".into()],
            ..Self::default()
        }
    }

    /// The API server's own identity, used at startup (default roles, namespaces). It has all permissions.
    pub fn apiserver() -> Self {
        Self {
            name: "system:apiserver".into(),
            groups: vec!["system:masters".into(), "system:authenticated".into()],
            ..Self::default()
        }
    }

    /// Whether this is [`UserInfo::apiserver`].
    pub fn is_apiserver(&self) -> bool {
        self.name == "system:apiserver" && *self == Self::apiserver()
    }

    pub fn in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|g| g == group)
    }
}

/// The credentials of a connection and a request.
#[derive(Debug, Clone, Copy)]
pub struct Credentials<'a> {
    /// The client's chain, leaf first; empty if it sent none. The handshake only proved possession of the key; the
    /// authenticator verifies the chain.
    pub certificates: &'a [CertificateDer<'static>],
    pub headers: &'a http::HeaderMap,
    pub path: &'a str,
}

#[async_trait]
pub trait Authenticator: Send + Sync + 'static {
    /// `Ok(None)` if there are no credentials that this authenticator recognizes; an error (401) if they are invalid.
    async fn authenticate(&self, credentials: Credentials<'_>) -> Result<Option<UserInfo>, api::Error>;
}

/// A request as seen by authorizers and admission.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequestAttributes {
    /// `get list watch create update patch delete deletecollection` for resources, the lower-case HTTP method otherwise.
    pub verb: String,
    /// False for a path outside of `/api/*` and `/apis/*/*`, such as `/healthz`.
    pub is_resource: bool,
    /// The request path; empty for a gRPC call on a resource.
    pub path: String,
    /// API group, empty for the core group.
    pub group: String,
    pub version: String,
    /// Lower-case plural.
    pub resource: String,
    /// Empty, `status`, `scale`, `log`, ...
    pub subresource: String,
    /// Empty for cluster-scoped resources and for all namespaces.
    pub namespace: String,
    /// Empty for collections and for creates without a known name.
    pub name: String,
    /// The raw field selector of a list, watch or deletecollection. Authorizers may use it.
    pub field_selector: String,
    /// The raw label selector of such a request.
    pub label_selector: String,
}

impl RequestAttributes {
    /// A verb on a resource, given as group, version and plural.
    pub fn for_resource(verb: &str, (group, version, resource): (&str, &str, &str)) -> Self {
        Self {
            verb: verb.into(),
            is_resource: true,
            group: group.into(),
            version: version.into(),
            resource: resource.into(),
            ..Self::default()
        }
    }

    /// Targets one object, or a whole namespace if the name is empty.
    #[must_use]
    pub fn named(self, namespace: &str, name: &str) -> Self {
        Self {
            namespace: namespace.into(),
            name: name.into(),
            ..self
        }
    }

    #[must_use]
    pub fn with_subresource(self, subresource: &str) -> Self {
        Self {
            subresource: subresource.into(),
            ..self
        }
    }

    /// True for requests without a timeout.
    pub fn is_long_running(&self) -> bool {
        let lasting = ["log", "exec", "attach", "portforward", "proxy"];
        self.is_resource && (self.verb == "watch" || lasting.contains(&self.subresource.as_str()))
    }

    /// The group and resource as they appear in messages.
    pub fn group_resource(&self) -> api::GroupResource {
        api::GroupResource {
            group: self.group.clone(),
            resource: self.resource.clone(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthorizationDecision {
    /// Allowed; no further authorizer is consulted. The reason goes to the audit log and access reviews.
    Allow(String),
    /// Denied, regardless of other authorizers. The reason is shown to the user.
    Deny(String),
    /// No decision. The reason is shown if no authorizer allows the request.
    NoOpinion(String),
}

impl AuthorizationDecision {
    pub fn is_allowed(&self) -> bool {
        matches!(self, Self::Allow(_))
    }
}

#[async_trait]
pub trait Authorizer: Send + Sync + 'static {
    /// Never fails: an authorizer that cannot decide returns `NoOpinion` with the reason.
    async fn authorize(&self, user: &UserInfo, attributes: &RequestAttributes) -> AuthorizationDecision;
}
