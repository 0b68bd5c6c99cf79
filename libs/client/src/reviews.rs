//! Delegated authentication and authorization for a daemon's endpoints, by TokenReview and SubjectAccessReview.

use std::sync::Arc;

use api::authentication::v1::{TokenReview, TokenReviewSpec};
use api::authorization::v1::{NonResourceAttributes, ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec};
use http_server::access::{
    AccessReviewer, AccessTarget, CachingReviewer, EndpointAuthorizer, ReviewCacheTtls, ReviewError, UserInfo,
};
use tonic::async_trait;

use crate::Client;

#[derive(Clone, Debug)]
pub struct ApiReviewer {
    client: Client,
    node: Option<String>,
}

impl ApiReviewer {
    /// `node` is the node whose subresources are authorized, if any.
    pub fn new(client: &Client, node: Option<String>) -> Self {
        Self {
            client: client.clone(),
            node,
        }
    }
}

/// Access control for a daemon whose endpoints are non-resource URLs.
pub fn delegated_access(client: &Client) -> EndpointAuthorizer {
    let reviewer = CachingReviewer::new(ApiReviewer::new(client, None), ReviewCacheTtls::default());
    EndpointAuthorizer::new(Arc::new(reviewer))
}

#[async_trait]
impl AccessReviewer for ApiReviewer {
    async fn authenticate(&self, token: &str) -> Result<Option<UserInfo>, ReviewError> {
        let review = TokenReview {
            spec: TokenReviewSpec {
                token: token.to_owned(),
                ..Default::default()
            },
            ..Default::default()
        };
        let response = self.client.api::<TokenReview>().create(&review).await?;
        let status = response.status.unwrap_or_default();
        let user = status.user.filter(|_| status.authenticated == Some(true));
        Ok(user.map(|user| UserInfo {
            name: user.username.unwrap_or_default(),
            uid: user.uid.unwrap_or_default(),
            groups: user.groups.unwrap_or_default(),
            extra: user.extra.unwrap_or_default(),
        }))
    }

    async fn is_allowed(&self, user: &UserInfo, verb: &str, target: &AccessTarget) -> Result<bool, ReviewError> {
        let verb = Some(verb.to_owned());
        let mut spec = SubjectAccessReviewSpec {
            user: Some(user.name.clone()),
            uid: Some(user.uid.clone()).filter(|uid| !uid.is_empty()),
            groups: Some(user.groups.clone()),
            extra: Some(user.extra.clone()).filter(|extra| !extra.is_empty()),
            ..Default::default()
        };
        match target {
            AccessTarget::Path(path) => {
                spec.non_resource_attributes = Some(NonResourceAttributes {
                    path: Some(path.clone()),
                    verb,
                });
            }
            AccessTarget::OfNode(subresource) => {
                spec.resource_attributes = Some(ResourceAttributes {
                    version: Some("v1".into()),
                    resource: Some("nodes".into()),
                    subresource: Some((*subresource).to_owned()),
                    name: self.node.clone(),
                    verb,
                    ..Default::default()
                });
            }
        }
        let review = SubjectAccessReview {
            spec,
            ..Default::default()
        };
        let response = self.client.api::<SubjectAccessReview>().create(&review).await?;
        Ok(response.status.is_some_and(|status| status.allowed))
    }
}
