//! Test helpers: a registry that allows everything.

use std::sync::Arc;

use api::Error;
use api::resources::ResourceInfo;
use async_trait::async_trait;
use egress::Egress;
use serde_json::Value;
use store::Store;
use types::access::{AuthorizationDecision, Authorizer, RequestAttributes, UserInfo};

use super::{AuthorizedRequest, Registry};
use crate::admission::{Admission, AdmissionRequest, AdmissionReservation, Reviewer};
use crate::catalog::{CustomKindCatalog, CustomKindTable};

/// Authorizes and admits everything, and performs no reviews.
pub struct AllowAll;

#[async_trait]
impl Authorizer for AllowAll {
    async fn authorize(&self, _: &UserInfo, _: &RequestAttributes) -> AuthorizationDecision {
        AuthorizationDecision::Allow(String::new())
    }
}

#[async_trait]
impl Admission for AllowAll {
    async fn mutate(&self, _: &AdmissionRequest<'_>, _: &mut Value) -> Result<(), Error> {
        Ok(())
    }

    async fn validate(&self, _: &AdmissionRequest<'_>, _: &Value) -> Result<(), Error> {
        Ok(())
    }

    async fn reserve(&self, _: &AdmissionRequest<'_>, _: &Value, _: bool) -> Result<AdmissionReservation, Error> {
        Ok(AdmissionReservation::default())
    }
}

#[async_trait]
impl Reviewer for AllowAll {
    async fn review(&self, _: &UserInfo, _: &ResourceInfo, _: &str, _: Value) -> Result<Value, Error> {
        Err(Error::no_such_path())
    }

    async fn token(&self, _: &str, _: &str, _: Value) -> Result<(Value, Vec<String>), Error> {
        Err(Error::no_such_path())
    }
}

pub fn registry(store: Arc<dyn Store>, admission: Arc<dyn Admission>) -> Arc<Registry> {
    let catalog = Arc::new(CustomKindCatalog::new(Egress::new(store.clone())));
    Arc::new(Registry::new(
        store,
        Arc::new(AllowAll),
        admission,
        Arc::new(AllowAll),
        catalog,
    ))
}

/// Serves these custom kinds and no others.
pub fn serve_custom_kinds(registry: &Registry, kinds: Vec<Arc<crate::ServedResource>>) {
    registry.catalog().replace(CustomKindTable::new(kinds));
}

/// A request on a `v1` resource.
///
/// # Panics
/// If there is no such resource.
pub async fn access(
    registry: &Registry,
    verb: &str,
    (group, resource): (&str, &str),
    namespace: &str,
    name: &str,
) -> AuthorizedRequest {
    let attributes = RequestAttributes::for_resource(verb, (group, "v1", resource)).named(namespace, name);
    registry.authorize_loopback(attributes).await.expect("a resource")
}
