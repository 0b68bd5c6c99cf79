//! Full custom resources. They have no protobuf form, so gRPC carries only their metadata; these are read over REST as
//! JSON.

use api::codec;
use api::meta::{ObjectMeta, Time};
use api::{GroupVersionResource, ObjectKey};
use bytes::{Buf, Bytes, BytesMut};
use http::Method;
use http_body_util::BodyExt;
use proto::cluster as pb;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::RawValue;
use tonic::body::Body;

use crate::identity::ObjectIdentity;
use crate::informer::{Informer, ObjectDecoder};
use crate::lanes::WatchSlot;
use crate::rest::{JSON, ResourcePath};
use crate::typed::ListParams;
use crate::watch::{ListWatch, RawList};
use crate::{Client, Error, Result, salvage};

const PAGE_SIZE: &str = "500";
/// Maximum object size accepted from a watch; over twice the largest that the API server stores.
const MAX_OBJECT_SIZE: usize = 8 << 20;

/// A custom object whose spec is read as an `S`, and its status as a `T`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CustomObject<S, T = Value> {
    /// Metadata without owner references and managed fields.
    pub metadata: ObjectMeta,
    /// If `fault` is set, only the fields that can be parsed. Such a spec must not grant access.
    pub spec: S,
    pub status: T,
    /// Why the spec or the status cannot be parsed, with the position. One invalid object does not hide the others.
    pub fault: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct PlainMetadata {
    name: Option<String>,
    namespace: Option<String>,
    uid: Option<String>,
    resource_version: Option<String>,
    generation: Option<i64>,
    creation_timestamp: Option<jiff::Timestamp>,
    deletion_timestamp: Option<jiff::Timestamp>,
    labels: Option<std::collections::BTreeMap<String, String>>,
    annotations: Option<std::collections::BTreeMap<String, String>>,
    finalizers: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct RawCustomObject<'a> {
    #[serde(default)]
    metadata: PlainMetadata,
    #[serde(borrow, default)]
    spec: Option<&'a RawValue>,
    #[serde(borrow, default)]
    status: Option<&'a RawValue>,
}

fn json_error(error: impl std::fmt::Display) -> codec::Error {
    codec::Error::Json(error.to_string())
}

fn parse_part<S: DeserializeOwned + Default>(name: &str, part: Option<&RawValue>) -> (S, Option<String>) {
    let Some(text) = part.map(RawValue::get) else {
        return Default::default();
    };
    let error = match serde_json::from_str(text) {
        Ok(spec) => return (spec, None),
        Err(error) => error,
    };
    // Through text, so that the parser of `S` is compiled only once.
    let parse = |value: &Value| serde_json::from_str::<S>(&value.to_string()).ok();
    let value = serde_json::from_str(text).unwrap_or_default();
    let readable = salvage::json(&value, &|part| parse(part).is_some());
    let spec = readable.as_ref().and_then(parse).unwrap_or_default();
    (spec, Some(format!("{name}: {error}")))
}

impl<S: DeserializeOwned + Default, T: DeserializeOwned + Default> CustomObject<S, T> {
    /// Parses an object from JSON.
    ///
    /// # Errors
    ///
    /// If the JSON is not an object.
    pub fn read(json: &[u8]) -> std::result::Result<Self, codec::Error> {
        let RawCustomObject { metadata, spec, status } = serde_json::from_slice(json).map_err(json_error)?;
        let (spec, fault) = parse_part("spec", spec);
        let (status, status_fault) = parse_part("status", status);
        let metadata = ObjectMeta {
            name: metadata.name,
            namespace: metadata.namespace,
            uid: metadata.uid,
            resource_version: metadata.resource_version,
            generation: metadata.generation,
            creation_timestamp: metadata.creation_timestamp.map(Time),
            deletion_timestamp: metadata.deletion_timestamp.map(Time),
            labels: metadata.labels,
            annotations: metadata.annotations,
            finalizers: metadata.finalizers,
            ..ObjectMeta::default()
        };
        Ok(Self {
            metadata,
            spec,
            status,
            fault: fault.or(status_fault),
        })
    }
}

impl<S, T> CustomObject<S, T> {
    pub fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    pub fn annotation(&self, key: &str) -> Option<&str> {
        self.metadata.annotations.as_ref()?.get(key).map(String::as_str)
    }

    pub fn key(&self) -> ObjectKey {
        ObjectKey::new(
            self.metadata.namespace.clone().unwrap_or_default(),
            self.metadata.name.clone().unwrap_or_default(),
        )
    }
}

pub(crate) fn resource_message(resource: &GroupVersionResource) -> pb::Resource {
    pb::Resource {
        group: resource.group.to_string(),
        version: resource.version.to_string(),
        resource: resource.resource.to_string(),
    }
}

impl<S, T> Informer<CustomObject<S, T>>
where
    S: DeserializeOwned + Default + Send + Sync + 'static,
    T: DeserializeOwned + Default + Send + Sync + 'static,
{
    /// Watches a custom resource. While its CRD is missing, the cache is empty.
    pub fn custom(client: &Client, resource: &GroupVersionResource, params: &ListParams) -> Self {
        let resource = resource_message(resource);
        let reading = ObjectDecoder {
            decode: CustomObject::read,
            meta: |object| &object.metadata,
            identify: ObjectIdentity::from_json,
            keep: None,
        };
        Self::from_source(ListWatch::new(client, resource, params).json(), reading)
    }
}

fn path(source: &ListWatch) -> ResourcePath<'_> {
    ResourcePath {
        group: &source.resource.group,
        version: &source.resource.version,
        namespace: &source.namespace,
        resource: &source.resource.resource,
        ..ResourcePath::default()
    }
}

/// Lists everything that the source selects.
pub(crate) async fn list(source: &ListWatch) -> Result<RawList> {
    #[derive(Default, Deserialize)]
    #[serde(rename_all = "camelCase", default)]
    struct ListMeta {
        resource_version: String,
        r#continue: String,
    }
    #[derive(Deserialize)]
    struct ListPage {
        metadata: ListMeta,
        items: Vec<Box<RawValue>>,
    }
    let mut listed = RawList {
        objects: Vec::new(),
        resource_version: String::new(),
    };
    let mut next = String::new();
    loop {
        let query = [
            ("labelSelector", source.label_selector.as_str()),
            ("fieldSelector", source.field_selector.as_str()),
            ("limit", PAGE_SIZE),
            ("continue", next.as_str()),
        ];
        let page: ListPage = source.client.read(&path(source), &query).await?;
        let objects = page.items.into_iter();
        listed
            .objects
            .extend(objects.map(|raw| Bytes::from(Box::<str>::from(raw).into_string())));
        listed.resource_version = page.metadata.resource_version;
        next = page.metadata.r#continue;
        if next.is_empty() {
            return Ok(listed);
        }
    }
}

/// A watch whose events are lines of JSON.
pub(crate) struct JsonWatch {
    body: Body,
    read: BytesMut,
    /// Length of the prefix known to contain no newline.
    searched: usize,
    pub(crate) _slot: WatchSlot,
}

impl JsonWatch {
    pub(crate) async fn open(source: &ListWatch, revision: &str) -> Result<Self> {
        let query = [
            ("watch", "true"),
            ("allowWatchBookmarks", "true"),
            ("resourceVersion", revision),
            ("labelSelector", &source.label_selector),
            ("fieldSelector", &source.field_selector),
        ];
        let (channel, slot) = source.client.watch_channel();
        let response = crate::rest::open(channel, Method::GET, &path(source), &query, JSON, Body::empty()).await?;
        Ok(Self {
            body: response.into_body(),
            read: BytesMut::new(),
            searched: 0,
            _slot: slot,
        })
    }

    /// The next events; `None` when the watch has ended.
    pub(crate) async fn message(&mut self) -> Result<Option<pb::WatchReply>> {
        loop {
            if let Some(end) = self.read[self.searched..].iter().position(|byte| *byte == b'\n') {
                let line = self.read.split_to(self.searched + end).freeze();
                self.read.advance(1);
                self.searched = 0;
                return Ok(Some(pb::WatchReply {
                    events: vec![event(&line)?],
                }));
            }
            self.searched = self.read.len();
            if self.searched > MAX_OBJECT_SIZE {
                return Err(json_error(format!("an object of more than {MAX_OBJECT_SIZE} bytes")).into());
            }
            match self.body.frame().await {
                None => return Ok(None),
                Some(frame) => {
                    if let Ok(data) = frame?.into_data() {
                        self.read.extend_from_slice(&data);
                    }
                }
            }
        }
    }
}

fn event(line: &[u8]) -> Result<pb::WatchEvent> {
    #[derive(Deserialize)]
    struct WatchLine<'a> {
        r#type: &'a str,
        #[serde(borrow)]
        object: &'a RawValue,
    }
    let WatchLine { r#type, object } = serde_json::from_slice(line).map_err(json_error)?;
    let r#type = match r#type {
        "ADDED" => pb::EventType::Added,
        "MODIFIED" => pb::EventType::Modified,
        "DELETED" => pb::EventType::Deleted,
        "BOOKMARK" => pb::EventType::Bookmark,
        "ERROR" => {
            let status: Value = serde_json::from_str(object.get()).map_err(json_error)?;
            return Err(Error::Api(api::Error::from_value(&status)?));
        }
        _ => pb::EventType::Unspecified,
    };
    Ok(pb::WatchEvent {
        r#type: r#type.into(),
        object: Bytes::copy_from_slice(object.get().as_bytes()),
        initial_events_end: false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Debug, Default, PartialEq, Deserialize)]
    struct Spec {
        size: u8,
    }

    #[test]
    fn invalid_spec_keeps_metadata_and_status() {
        let read = |spec: &str| {
            let json = format!(
                r#"{{"kind": "Thing", "metadata": {{"name": "a", "resourceVersion": "7", "ownerReferences": []}}, "spec": {spec}}}"#
            );
            CustomObject::<Spec>::read(json.as_bytes()).unwrap()
        };
        let good = read(r#"{"size": 3, "new": true}"#);
        assert_eq!((good.spec, good.fault), (Spec { size: 3 }, None));
        let bad = read(r#"{"size": "large"}"#);
        assert_eq!(bad.key().name, "a");
        assert!(bad.fault.unwrap().contains("expected u8"));
    }

    #[test]
    fn watch_lines_are_parsed_as_events() {
        let added = event(br#"{"type":"ADDED","object":{"metadata":{"name":"a"}}}"#).unwrap();
        assert_eq!(added.r#type(), pb::EventType::Added);
        assert_eq!(CustomObject::<Spec>::read(&added.object).unwrap().key().name, "a");
        let gone = br#"{"type":"ERROR","object":{"kind":"Status","apiVersion":"v1","status":"Failure","reason":"Expired","code":410}}"#;
        assert!(event(gone).unwrap_err().is_expired());
    }
}
