//! Authentication and authorization for a daemon's endpoints, by client certificate or bearer token, using the
//! cluster's RBAC.
//!
//! A [`AccessReviewer`] queries the cluster. Health endpoints are public and do not go through this.

mod cache;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use http::request::Parts;
use http::{HeaderMap, Method, StatusCode, header};

use mutual_tls::CertificateIdentity;

pub use cache::{CachingReviewer, ReviewCacheTtls};

/// The group in API server certificates.
pub const API_SERVERS_GROUP: &str = "keelson:apiservers";
/// The group that bypasses authorization.
const SUPERUSERS_GROUP: &str = "system:masters";
/// The monitoring group. Default RBAC lets it read metrics; it is also allowed locally, because metrics are needed most
/// when no API server responds.
const MONITORING_GROUP: &str = "system:monitoring";

/// An authenticated user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct UserInfo {
    pub name: String,
    /// Empty if the API server reports none.
    pub uid: String,
    pub groups: Vec<String>,
    pub extra: BTreeMap<String, Vec<String>>,
}

/// What a request accesses, in RBAC terms.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum AccessTarget {
    /// A non-resource path, such as `/metrics`.
    Path(String),
    /// A subresource of this node, such as `metrics`.
    OfNode(&'static str),
}

/// Why a review could not be performed.
pub type ReviewError = Box<dyn std::error::Error + Send + Sync>;

/// Delegates authentication and authorization to the cluster.
#[async_trait]
pub trait AccessReviewer: Send + Sync {
    /// The user of a token; `None` if the token is invalid.
    async fn authenticate(&self, token: &str) -> Result<Option<UserInfo>, ReviewError>;

    /// Whether a user may perform `verb` on `target`.
    async fn is_allowed(&self, user: &UserInfo, verb: &str, target: &AccessTarget) -> Result<bool, ReviewError>;
}

/// The response to a denied request.
#[derive(Debug, PartialEq, Eq)]
pub struct AccessDenied {
    pub status: StatusCode,
    pub message: String,
}

/// Authenticates and authorizes requests to a daemon's endpoints.
#[derive(Clone)]
pub struct EndpointAuthorizer {
    reviewer: Arc<dyn AccessReviewer>,
    tokens: bool,
    anonymous: bool,
    open: bool,
    own: Option<String>,
}

impl fmt::Debug for EndpointAuthorizer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Access").finish_non_exhaustive()
    }
}

impl EndpointAuthorizer {
    /// Accepts certificates and tokens, and authorizes with the cluster's RBAC.
    pub fn new(reviewer: Arc<dyn AccessReviewer>) -> Self {
        Self {
            reviewer,
            tokens: true,
            anonymous: false,
            open: false,
            own: None,
        }
    }

    /// Whether bearer tokens are accepted.
    pub fn with_tokens(self, tokens: bool) -> Self {
        Self { tokens, ..self }
    }

    /// Whether requests without credentials are authorized as `system:anonymous`.
    pub fn with_anonymous(self, anonymous: bool) -> Self {
        Self { anonymous, ..self }
    }

    /// Whether every authenticated user is allowed.
    pub fn with_always_allow(self, open: bool) -> Self {
        Self { open, ..self }
    }

    /// The node's own user, which is allowed without a review so that the node's administrator always has access.
    pub fn with_node_user(self, user: String) -> Self {
        Self {
            own: Some(user),
            ..self
        }
    }

    /// Allows a request that may access one of `targets`. `identity` is that of a verified client certificate.
    ///
    /// # Errors
    ///
    /// The response for a denied request.
    pub async fn check(
        &self,
        identity: Option<CertificateIdentity>,
        request: &Parts,
        targets: &[AccessTarget],
    ) -> Result<(), AccessDenied> {
        let user = self.authenticate_request(identity, &request.headers).await?;
        self.authorize(&user, verb(&request.method), targets).await
    }

    async fn authenticate_request(
        &self,
        identity: Option<CertificateIdentity>,
        headers: &HeaderMap,
    ) -> Result<UserInfo, AccessDenied> {
        if let Some(CertificateIdentity { user, groups }) = identity {
            return Ok(UserInfo {
                name: user,
                groups: groups.into_iter().chain(["system:authenticated".to_owned()]).collect(),
                ..Default::default()
            });
        }
        let unauthorized = || AccessDenied {
            status: StatusCode::UNAUTHORIZED,
            message: "Unauthorized".to_owned(),
        };
        if let Some(token) = bearer_token(headers).filter(|_| self.tokens) {
            return match self.reviewer.authenticate(token).await {
                Ok(Some(user)) => Ok(user),
                // A token that cannot be reviewed is rejected.
                Ok(None) | Err(_) => Err(unauthorized()),
            };
        }
        self.anonymous
            .then(|| UserInfo {
                name: "system:anonymous".into(),
                groups: vec!["system:unauthenticated".into()],
                ..Default::default()
            })
            .ok_or_else(unauthorized)
    }

    async fn authorize(&self, user: &UserInfo, verb: &str, targets: &[AccessTarget]) -> Result<(), AccessDenied> {
        let is_in = |group: &str| user.groups.iter().any(|own| own == group);
        let is_figures = |target: &AccessTarget| matches!(target, AccessTarget::Path(path) if path == "/metrics");
        let is_monitoring = verb == "get" && is_in(MONITORING_GROUP) && targets.iter().any(is_figures);
        let is_own = self.own.as_ref() == Some(&user.name);
        if self.open || is_own || is_in(API_SERVERS_GROUP) || is_in(SUPERUSERS_GROUP) || is_monitoring {
            return Ok(());
        }
        let whom = format!("(user={}, verb={verb}, {})", user.name, describe_targets(targets));
        for target in targets {
            match self.reviewer.is_allowed(user, verb, target).await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(_) => {
                    return Err(AccessDenied {
                        status: StatusCode::INTERNAL_SERVER_ERROR,
                        message: format!("Authorization error {whom}"),
                    });
                }
            }
        }
        Err(AccessDenied {
            status: StatusCode::FORBIDDEN,
            message: format!("Forbidden {whom}"),
        })
    }
}

/// The RBAC verb for an HTTP method.
pub(crate) fn verb(method: &Method) -> &'static str {
    match method.as_str() {
        "POST" => "create",
        "GET" => "get",
        "PUT" => "update",
        "PATCH" => "patch",
        "DELETE" => "delete",
        _ => "",
    }
}

/// Formats the targets as upstream's kubelet does.
fn describe_targets(targets: &[AccessTarget]) -> String {
    let of_node = targets.iter().filter_map(|target| match target {
        AccessTarget::OfNode(subresource) => Some(*subresource),
        AccessTarget::Path(_) => None,
    });
    let of_node: Vec<&str> = of_node.collect();
    let path = targets.iter().find_map(|target| match target {
        AccessTarget::Path(path) => Some(path),
        AccessTarget::OfNode(_) => None,
    });
    match path {
        Some(path) => format!("path={path}"),
        None => format!("resource=nodes, subresource(s)=[{}]", of_node.join(" ")),
    }
}

/// The token of an `Authorization: Bearer` header.
fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let token = token.trim();
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then_some(token)
}
