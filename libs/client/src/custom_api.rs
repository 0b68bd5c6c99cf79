//! Typed calls for a custom kind.

use std::marker::PhantomData;

use api::CustomKind;
use api::core::v1::ObjectReference;
use api::meta::ObjectMeta;
use http::Method;
use http_body_util::Full;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tonic::body::Body;

use crate::rest::{JSON, MERGE};
use crate::watch::ListWatch;
use crate::{Client, CustomObject, DeleteParams, Informer, ListParams, ResourcePath, Result, custom};

/// An object of the custom kind with the spec `K`.
pub type TypedObject<K> = CustomObject<K, <K as CustomKind>::Status>;

impl<K: CustomKind> CustomObject<K, K::Status> {
    /// For events.
    pub fn reference(&self) -> ObjectReference {
        ObjectReference {
            api_version: Some(K::api_version()),
            kind: Some(K::KIND.to_owned()),
            namespace: self.metadata.namespace.clone(),
            name: self.metadata.name.clone(),
            uid: self.metadata.uid.clone(),
            ..ObjectReference::default()
        }
    }
}

/// The body of a request that creates an object.
pub fn new_object<K: CustomKind>(metadata: &ObjectMeta, spec: &K) -> Value {
    json!({"apiVersion": K::api_version(), "kind": K::KIND, "metadata": metadata_json(metadata), "spec": spec})
}

/// Not generic, so that the serializer of the metadata is compiled once.
fn metadata_json(metadata: &ObjectMeta) -> Value {
    json!(metadata)
}

/// A client for the custom kind with the spec `K`. The namespace is empty for a cluster-scoped kind.
#[derive(Clone, Debug)]
pub struct CustomApi<K> {
    client: Client,
    kind: PhantomData<fn() -> K>,
}

impl Client {
    pub fn custom<K: CustomKind>(&self) -> CustomApi<K> {
        CustomApi {
            client: self.clone(),
            kind: PhantomData,
        }
    }
}

impl<K: CustomKind> CustomApi<K> {
    /// While the CRD is missing, the cache is empty.
    pub fn informer(&self, params: &ListParams) -> Informer<TypedObject<K>> {
        Informer::custom(&self.client, &K::resource(), params)
    }

    pub async fn get(&self, namespace: &str, name: &str) -> Result<TypedObject<K>> {
        let json: Box<RawValue> = self.client.read(&path::<K>(namespace, name, ""), &[]).await?;
        Ok(CustomObject::read(json.get().as_bytes())?)
    }

    pub async fn list(&self, params: &ListParams) -> Result<Vec<TypedObject<K>>> {
        let source = ListWatch::new(&self.client, custom::resource_message(&K::resource()), params);
        let listed = custom::list(&source).await?;
        let objects = listed.objects.iter().map(|json| Ok(CustomObject::read(json)?));
        objects.collect()
    }

    pub async fn create(&self, metadata: &ObjectMeta, spec: &K) -> Result<TypedObject<K>> {
        let path = path::<K>(metadata.namespace.as_deref().unwrap_or_default(), "", "");
        self.write(Method::POST, &path, JSON, &new_object(metadata, spec)).await
    }

    /// Applies a merge patch.
    pub async fn patch(&self, namespace: &str, name: &str, patch: &Value) -> Result<TypedObject<K>> {
        self.write(Method::PATCH, &path::<K>(namespace, name, ""), MERGE, patch)
            .await
    }

    /// Replaces the status. Fails with a conflict if the object has changed since it was read.
    pub async fn update_status(&self, object: &TypedObject<K>, status: &K::Status) -> Result<TypedObject<K>> {
        let key = object.key();
        let mut body = new_object(&object.metadata, &object.spec);
        body["status"] = json!(status);
        self.write(
            Method::PUT,
            &path::<K>(&key.namespace, &key.name, "status"),
            JSON,
            &body,
        )
        .await
    }

    pub async fn delete(&self, namespace: &str, name: &str, params: &DeleteParams) -> Result<()> {
        self.client
            .dynamic(&K::resource())
            .delete(namespace, name, params)
            .await
    }

    async fn write(&self, method: Method, path: &ResourcePath<'_>, kind: &str, body: &Value) -> Result<TypedObject<K>> {
        let body = Body::new(Full::from(body.to_string()));
        let json: Box<RawValue> = self.client.send(method, path, &[], kind, body).await?;
        Ok(CustomObject::read(json.get().as_bytes())?)
    }
}

fn path<'a, K: CustomKind>(namespace: &'a str, name: &'a str, subresource: &'a str) -> ResourcePath<'a> {
    ResourcePath {
        group: K::GROUP,
        version: K::VERSION,
        namespace,
        resource: K::RESOURCE,
        name,
        subresource,
    }
}
