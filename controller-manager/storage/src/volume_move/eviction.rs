//! The Eviction API, which only this controller calls.

use api::codec;
use api::core::v1::Pod;
use api::k8s_openapi::NamespaceResourceScope;
use api::meta::ObjectMeta;
use api::schema::{self, Message};
use api::{Metadata, Object, Resource};
use client::Client;
use serde_json::json;

use kube_controller_manager_shared::cached_pod::CachedPod;

/// Evicts the pod, but not a replacement with its name.
pub(super) async fn evict(client: &Client, pod: &CachedPod) -> client::Result<()> {
    let eviction = Eviction {
        metadata: ObjectMeta {
            name: pod.metadata.name.clone(),
            namespace: pod.metadata.namespace.clone(),
            ..ObjectMeta::default()
        },
        uid: pod.uid().to_owned(),
    };
    let pods = client.api::<Pod>();
    let created = pods.create_subresource::<_, Eviction>(pod.namespace(), pod.name(), "eviction", &eviction);
    created.await.map(drop)
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Eviction {
    metadata: ObjectMeta,
    /// The precondition.
    uid: String,
}

impl Resource for Eviction {
    const API_VERSION: &'static str = "policy/v1";
    const GROUP: &'static str = "policy";
    const KIND: &'static str = "Eviction";
    const VERSION: &'static str = "v1";
    const URL_PATH_SEGMENT: &'static str = "eviction";
    type Scope = NamespaceResourceScope;
}

impl Metadata for Eviction {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl Object for Eviction {
    const NAMESPACED: bool = true;

    fn schema() -> &'static Message {
        schema::message("k8s.io.api.policy.v1.Eviction").expect("the schema table has every served kind")
    }

    /// The response has no body.
    fn decode(_: &[u8]) -> Result<Self, codec::Error> {
        Ok(Self::default())
    }

    fn encode(&self) -> Vec<u8> {
        let value = json!({
            "metadata": {"name": self.name(), "namespace": self.namespace()},
            "deleteOptions": {"preconditions": {"uid": self.uid}},
        });
        // The value matches the schema.
        codec::value_to_proto(Self::schema(), &value).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_names_the_pods_uid() {
        let eviction = Eviction {
            uid: "1".into(),
            ..Eviction::default()
        };
        assert_eq!(eviction.to_value()["deleteOptions"]["preconditions"]["uid"], "1");
    }
}
