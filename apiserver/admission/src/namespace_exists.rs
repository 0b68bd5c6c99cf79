//! NamespaceExists rejects requests in a missing namespace; NamespaceAutoProvision creates it instead.

use api::{Error, GroupResource};
use async_trait::async_trait;
use registry::admission::{AdmissionOperation, AdmissionRequest};
use serde_json::{Value, json};
use store::Txn;
use types::errors::store_error;
use types::meta;

use super::{AdmissionPlugin, PluginContext, key};

pub(super) struct NamespaceExists;
pub(super) struct NamespaceAutoProvision;

fn is_namespaced(request: &AdmissionRequest<'_>) -> bool {
    request.resource.namespaced && !request.attributes.namespace.is_empty()
}

#[async_trait]
impl AdmissionPlugin for NamespaceExists {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        is_namespaced(request) && request.operation != AdmissionOperation::Connect
    }

    async fn validate(&self, cx: &PluginContext, request: &AdmissionRequest<'_>, _object: &Value) -> Result<(), Error> {
        let name = &request.attributes.namespace;
        match cx.get("", "namespaces", "", name).await? {
            Some(_) => Ok(()),
            None => Err(Error::not_found(&GroupResource::new("", "namespaces"), name)),
        }
    }
}

#[async_trait]
impl AdmissionPlugin for NamespaceAutoProvision {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        is_namespaced(request) && request.operation == AdmissionOperation::Create && !request.dry_run()
    }

    async fn mutate(
        &self,
        cx: &PluginContext,
        request: &AdmissionRequest<'_>,
        _object: &mut Value,
    ) -> Result<(), Error> {
        let name = &request.attributes.namespace;
        if cx.get("", "namespaces", "", name).await?.is_some() {
            return Ok(());
        }
        let namespace = json!({
            "metadata": {
                "name": name, "uid": uuid::Uuid::new_v4().to_string(), "creationTimestamp": meta::time(jiff::Timestamp::now()),
                "labels": {"kubernetes.io/metadata.name": name},
            },
            "spec": {"finalizers": ["kubernetes"]}, "status": {"phase": "Active"},
        });
        let info = api::resources::find("", "v1", "namespaces").ok_or_else(|| Error::internal("no namespaces"))?;
        let value = api::codec::value_to_proto(info.message, &namespace).map_err(Error::internal)?;
        // Losing a race to create it is fine.
        let creation = Txn::create(key("", "namespaces", "", name), value.into());
        cx.store.transact(creation).await.map(drop).map_err(store_error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{LeaderlessStore, PluginFixture};

    #[tokio::test]
    async fn leader_election_yields_a_retryable_error() {
        let mut fixture = PluginFixture::default();
        fixture.cx.store = std::sync::Arc::new(LeaderlessStore);
        let pod = json!({});
        let refusals = [
            fixture
                .validate(&NamespaceExists, AdmissionOperation::Create, "", "pods", &pod, None)
                .await,
            fixture
                .mutate(
                    &NamespaceAutoProvision,
                    AdmissionOperation::Create,
                    "",
                    "pods",
                    pod,
                    None,
                )
                .await
                .map(drop),
            fixture.cx.list("", "pods", "dev").await.map(drop),
        ];
        for refusal in refusals {
            let error = refusal.unwrap_err();
            assert_eq!(
                (error.code, error.retry_after_seconds(), error.message.as_str()),
                (503, Some(1), "store: no leader")
            );
        }
    }

    #[tokio::test]
    async fn missing_namespaces_are_rejected_or_created() {
        let (fixture, object) = (PluginFixture::default(), json!({}));
        let check = async || {
            fixture
                .validate(&NamespaceExists, AdmissionOperation::Create, "", "pods", &object, None)
                .await
        };
        assert_eq!(check().await.unwrap_err().message, "namespaces \"dev\" not found");
        let result = fixture
            .mutate(
                &NamespaceAutoProvision,
                AdmissionOperation::Create,
                "",
                "pods",
                json!({}),
                None,
            )
            .await;
        assert!(result.is_ok() && check().await.is_ok());
    }
}
