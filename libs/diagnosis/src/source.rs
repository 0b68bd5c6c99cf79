//! Reads the API in pages, and records what could not be read.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::Unchecked;
use crate::json::Json;
use crate::report::shortened;

const PAGE_SIZE: usize = 1000;
const MAX_PAGE_BYTES: usize = 64 << 20;
/// Each JSON object takes about 700 bytes once parsed.
const MAX_NESTED_OBJECTS: usize = 50_000;
/// Marks an object of which only the name and namespace were parsed.
pub(crate) const TOO_LARGE: &str = "$tooLarge";
/// Added to an object that was edited after its creation: the time of the last edit.
pub(crate) const EDITED: &str = "$edited";
const TIMEOUT: Duration = Duration::from_secs(20);
const NO_RESPONSE: &str = "no response";
/// How many requests of one diagnosis run at once.
pub(crate) const CONCURRENCY: usize = 6;

/// A GET request.
pub struct Get<'a> {
    pub path: &'a str,
    pub accept: &'static str,
    /// A longer response is an error.
    pub max_bytes: usize,
}

#[derive(Debug)]
pub struct ReadError {
    /// The HTTP status, or 0 if there was no usable response.
    pub code: u16,
    pub message: String,
}

impl ReadError {
    pub fn other(message: impl ToString) -> Self {
        Self {
            code: 0,
            message: message.to_string(),
        }
    }

    pub(crate) fn is_timeout(&self) -> bool {
        self.code == 0 && self.message.starts_with(NO_RESPONSE)
    }

    /// Whether the API server's proxy found no listener on the port.
    pub(crate) fn is_connection_refused(&self) -> bool {
        self.message.starts_with("error trying to reach service") && self.message.contains("refused")
    }

    pub fn from_response(code: u16, body: &[u8]) -> Self {
        let status: Value = serde_json::from_slice(body).unwrap_or_default();
        let message = status["message"]
            .as_str()
            .map_or_else(|| String::from_utf8_lossy(body), Into::into);
        Self {
            code,
            message: message.into_owned(),
        }
    }
}

/// The caller's share of a concurrency limit.
pub type Permit = Arc<dyn Send + Sync>;

/// The Kubernetes API, with the permissions of the user who asked.
pub trait Source: Sync {
    fn get<'a>(&'a self, request: Get<'a>) -> BoxFuture<'a, Result<Vec<u8>, ReadError>>;

    /// Held until the rules have stopped, which is shortly after an abandoned diagnosis is dropped.
    fn permit(&self) -> Option<Permit> {
        None
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Collection<'a> {
    pub api_version: &'a str,
    pub kind: &'a str,
    pub plural: &'a str,
    pub is_namespaced: bool,
    /// A URL-encoded selector parameter.
    pub filter: &'a str,
    /// If not empty, the only namespace to read, whatever the scope.
    namespace: &'a str,
    /// Whether a failure to read it is reported even if the scope is a namespace.
    is_required: bool,
}

impl<'a> Collection<'a> {
    pub const fn namespaced(api_version: &'a str, kind: &'a str, plural: &'a str) -> Self {
        Self {
            api_version,
            kind,
            plural,
            is_namespaced: true,
            filter: "",
            namespace: "",
            is_required: false,
        }
    }

    pub const fn cluster(api_version: &'a str, kind: &'a str, plural: &'a str) -> Self {
        Self {
            is_namespaced: false,
            ..Self::namespaced(api_version, kind, plural)
        }
    }

    pub const fn always_in(self, namespace: &'a str) -> Self {
        Self { namespace, ..self }
    }

    pub const fn required(self) -> Self {
        Self {
            is_required: true,
            ..self
        }
    }

    pub const fn filtered(self, filter: &'a str) -> Self {
        Self { filter, ..self }
    }
}

#[derive(Deserialize)]
struct Page<'a> {
    #[serde(default)]
    metadata: Value,
    #[serde(borrow)]
    items: Option<Vec<&'a RawValue>>,
}

type Visitor<'a> = &'a mut (dyn FnMut(&str) -> serde_json::Result<()> + Send);

pub(crate) struct Reader<'a> {
    source: &'a dyn Source,
    pub namespace: &'a str,
    unchecked: Mutex<BTreeSet<Unchecked>>,
}

impl<'a> Reader<'a> {
    pub fn new(source: &'a dyn Source, namespace: &'a str) -> Self {
        Self {
            source,
            namespace,
            unchecked: Mutex::default(),
        }
    }

    pub fn unchecked(&self, what: &str, why: &str) {
        let entry = Unchecked {
            what: what.into(),
            why: shortened(why),
        };
        self.unchecked
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(entry);
    }

    pub fn failed(&self, what: &str, error: &ReadError) {
        self.unchecked(
            what,
            if error.code == 403 {
                "permission denied"
            } else {
                &error.message
            },
        );
    }

    pub fn into_unchecked(self) -> Vec<Unchecked> {
        self.unchecked
            .into_inner()
            .unwrap_or_else(PoisonError::into_inner)
            .into_iter()
            .collect()
    }

    async fn send(&self, request: Get<'_>, timeout: Duration) -> Result<Vec<u8>, ReadError> {
        let response = tokio::time::timeout(timeout, self.source.get(request)).await;
        response.unwrap_or_else(|_| {
            Err(ReadError::other(format!(
                "{NO_RESPONSE} in {} seconds",
                timeout.as_secs()
            )))
        })
    }

    /// Reads from a pod or node, which may be slow or hostile.
    pub async fn proxied(&self, path: &str, seconds: u64) -> Result<String, ReadError> {
        let body = self
            .send(
                Get {
                    path,
                    accept: "*/*",
                    max_bytes: 2 << 20,
                },
                Duration::from_secs(seconds),
            )
            .await?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }

    pub async fn text(&self, path: &str) -> Result<String, ReadError> {
        let request = Get {
            path,
            accept: "*/*",
            max_bytes: MAX_PAGE_BYTES,
        };
        Ok(String::from_utf8_lossy(&self.send(request, TIMEOUT).await?).into_owned())
    }

    pub async fn object(&self, path: &str) -> Result<Value, ReadError> {
        self.object_as(path, "application/json").await
    }

    pub async fn object_as(&self, path: &str, accept: &'static str) -> Result<Value, ReadError> {
        let body = self
            .send(
                Get {
                    path,
                    accept,
                    max_bytes: MAX_PAGE_BYTES,
                },
                TIMEOUT,
            )
            .await?;
        serde_json::from_slice(&body).map_err(ReadError::other)
    }

    /// Passes the JSON of each object to `visit`. Returns whether the whole collection was read.
    pub async fn scan(&self, collection: Collection<'_>, visit: Visitor<'_>) -> bool {
        let Err(error) = self.read_pages(collection, visit).await else {
            return true;
        };
        // The cluster does not serve this kind, so there are no such objects.
        if error.code == 404 {
            return true;
        }
        // For a namespace, cluster-scoped objects only refine a cause: the symptom shows without them.
        if collection.is_namespaced || collection.is_required || self.namespace.is_empty() {
            self.failed(collection.plural, &error);
        }
        false
    }

    async fn read_pages(&self, collection: Collection<'_>, visit: Visitor<'_>) -> Result<(), ReadError> {
        let Collection {
            api_version,
            plural,
            filter,
            ..
        } = collection;
        let root = if api_version.contains('/') { "apis" } else { "api" };
        let namespace = if collection.is_namespaced {
            self.namespace
        } else {
            collection.namespace
        };
        let namespace = if namespace.is_empty() {
            String::new()
        } else {
            format!("namespaces/{namespace}/")
        };
        let mut next = String::new();
        loop {
            let path = format!("/{root}/{api_version}/{namespace}{plural}?limit={PAGE_SIZE}&continue={next}&{filter}");
            let body = self
                .send(
                    Get {
                        path: &path,
                        accept: "application/json",
                        max_bytes: MAX_PAGE_BYTES,
                    },
                    TIMEOUT,
                )
                .await?;
            let page: Page<'_> = serde_json::from_slice(&body).map_err(ReadError::other)?;
            for item in page.items.unwrap_or_default() {
                // One unreadable object must not hide the others.
                if visit(item.get()).is_err() {
                    self.unchecked(plural, "some objects could not be parsed");
                }
            }
            let token = page.metadata["continue"].as_str().unwrap_or_default();
            if token.is_empty() {
                return Ok(());
            }
            next = token.bytes().map(|byte| format!("%{byte:02X}")).collect();
            tokio::task::yield_now().await;
        }
    }

    /// All objects of a collection, without their bulky parts. `None` if they are unknown.
    pub async fn list(&self, collection: Collection<'_>) -> Option<Vec<Value>> {
        let mut objects = Vec::new();
        let mut keep = |text: &str| {
            let mut object = parse_trimmed(text)?;
            if object[TOO_LARGE] == true {
                self.unchecked(collection.plural, "some objects are too large");
            }
            object["apiVersion"] = collection.api_version.into();
            object["kind"] = collection.kind.into();
            objects.push(object);
            Ok(())
        };
        self.scan(collection, &mut keep).await.then_some(objects)
    }
}

pub(crate) fn parse_trimmed(text: &str) -> serde_json::Result<Value> {
    use unstructured::At;
    if text.len() > MAX_NESTED_OBJECTS && text.matches('{').count() > MAX_NESTED_OBJECTS {
        return parse_identity(text);
    }
    let mut object = Value::Object(serde_json::from_str(text)?);
    if let Some(time) = last_edit(&object["metadata"]) {
        object[EDITED] = time.into();
    }
    for (parent, key) in [
        ("/metadata", "managedFields"),
        (
            "/metadata/annotations",
            "kubectl.kubernetes.io/last-applied-configuration",
        ),
        ("/spec/template", "spec"),
        ("/spec", "jobTemplate"),
        ("/status", "images"),
        ("/data", "tls.key"),
    ] {
        if let Some(Value::Object(fields)) = object.at_mut(parent) {
            fields.remove(key);
        }
    }
    Ok(object)
}

/// Writes to the status are no edits. These times all have one format, so they sort as text.
fn last_edit(metadata: &Value) -> Option<String> {
    let managers = metadata["managedFields"].items().iter();
    let edits = managers.filter(|manager| manager["subresource"].is_null());
    let time = edits.map(|manager| manager["time"].text()).max()?;
    (time > metadata["creationTimestamp"].text()).then(|| time.to_owned())
}

fn parse_identity(text: &str) -> serde_json::Result<Value> {
    #[derive(Deserialize)]
    struct Object {
        metadata: Metadata,
    }
    #[derive(Deserialize)]
    struct Metadata {
        name: String,
        namespace: Option<String>,
    }
    let Object { metadata } = serde_json::from_str(text)?;
    Ok(serde_json::json!({"metadata": {"name": metadata.name, "namespace": metadata.namespace}, TOO_LARGE: true}))
}
