//! Kind-independent API for any resource, limited to metadata and scale.

use api::Object;
use api::autoscaling::v1::Scale;
use api::meta::ObjectMeta;
use proto::cluster as pb;

use crate::typed::{DeleteParams, ListParams, Patch, patch_request};
use crate::watch::{self, ListWatch};
use crate::{Client, ObjectList, Result};

/// An object of which only the metadata was read.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PartialObject {
    pub metadata: ObjectMeta,
}

impl PartialObject {
    pub(crate) fn decode(bytes: &[u8]) -> std::result::Result<Self, api::codec::Error> {
        Ok(Self {
            metadata: api::codec::object_meta(bytes)?,
        })
    }

    pub fn key(&self) -> api::ObjectKey {
        api::ObjectKey::new(
            self.metadata.namespace.clone().unwrap_or_default(),
            self.metadata.name.clone().unwrap_or_default(),
        )
    }
}

/// A metadata-only client for one resource.
#[derive(Clone, Debug)]
pub struct DynamicApi {
    client: Client,
    resource: pb::Resource,
}

impl Client {
    pub(crate) fn dynamic_of(&self, resource: pb::Resource) -> DynamicApi {
        DynamicApi {
            client: self.clone(),
            resource,
        }
    }
}

impl DynamicApi {
    pub(crate) fn new(client: Client, resource: &api::GroupVersionResource) -> Self {
        let resource = crate::custom::resource_message(resource);
        Self { client, resource }
    }

    pub(crate) fn source(&self, params: &ListParams) -> ListWatch {
        ListWatch::new(&self.client, self.resource.clone(), params)
    }

    /// Reads one object's metadata, linearizably.
    pub async fn get(&self, namespace: &str, name: &str) -> Result<PartialObject> {
        let request = pb::GetRequest {
            resource: Some(self.resource.clone()),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            ..pb::GetRequest::default()
        };
        Ok(PartialObject::decode(&self.client.calls().get(request).await?.object)?)
    }

    /// Lists objects' metadata.
    pub async fn list(&self, params: &ListParams) -> Result<ObjectList<PartialObject>> {
        let listed = watch::list(self.source(params), &params.resource_version).await?;
        let items = listed
            .objects
            .iter()
            .map(|b| PartialObject::decode(b))
            .collect::<std::result::Result<_, _>>()?;
        Ok(ObjectList {
            items,
            resource_version: listed.resource_version,
        })
    }

    pub async fn patch(&self, namespace: &str, name: &str, patch: &Patch) -> Result<PartialObject> {
        let request = patch_request(self.resource.clone(), namespace, name, "", patch);
        Ok(PartialObject::decode(
            &self.client.calls().patch(request).await?.object,
        )?)
    }

    /// Reads the `scale` subresource.
    pub async fn scale(&self, namespace: &str, name: &str) -> Result<Scale> {
        let request = pb::GetRequest {
            resource: Some(self.resource.clone()),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            subresource: "scale".to_owned(),
            ..pb::GetRequest::default()
        };
        Ok(Scale::decode(&self.client.calls().get(request).await?.object)?)
    }

    /// Sets the desired replica count, provided that the object's resourceVersion still matches the scale's.
    pub async fn update_scale(&self, scale: &Scale) -> Result<Scale> {
        let request = pb::UpdateRequest {
            resource: Some(self.resource.clone()),
            namespace: scale.namespace().to_owned(),
            name: scale.name().to_owned(),
            subresource: "scale".to_owned(),
            object: scale.encode().into(),
            ..pb::UpdateRequest::default()
        };
        Ok(Scale::decode(&self.client.calls().update(request).await?.object)?)
    }

    /// Deletes an object, or marks it for deletion.
    pub async fn delete(&self, namespace: &str, name: &str, params: &DeleteParams) -> Result<()> {
        self.client
            .calls()
            .delete(params.request(self.resource.clone(), namespace, name))
            .await?;
        Ok(())
    }

    /// Deletes the objects that match `params`.
    pub async fn delete_collection(&self, params: &ListParams, how: &DeleteParams) -> Result<()> {
        let single = how.request(self.resource.clone(), "", "");
        let request = pb::DeleteCollectionRequest {
            resource: single.resource,
            namespace: params.namespace.clone(),
            label_selector: params.label_selector.clone(),
            field_selector: params.field_selector.clone(),
            propagation_policy: single.propagation_policy,
            grace_period_seconds: single.grace_period_seconds,
        };
        self.client.calls().delete_collection(request).await?;
        Ok(())
    }
}
