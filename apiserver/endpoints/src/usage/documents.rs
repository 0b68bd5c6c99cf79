//! Discovery and OpenAPI documents for `metrics.k8s.io`.

use std::io;
use std::sync::{Arc, LazyLock};

use discovery::openapi::OpenApiDocument;
use serde_json::{Map, Value, json};

use super::{GROUP, versions};
use crate::aggregation::available::RemoteDiscovery;

/// Resource, kind, and whether it is namespaced.
const RESOURCES: [(&str, &str, bool); 2] = [("nodes", "NodeMetrics", false), ("pods", "PodMetrics", true)];

pub(crate) fn discovery(version: &str) -> Option<Arc<RemoteDiscovery>> {
    static ALL: LazyLock<Vec<Arc<RemoteDiscovery>>> =
        LazyLock::new(|| versions().iter().map(|version| build_discovery(version)).collect());
    let index = versions().iter().position(|served| *served == version)?;
    ALL.get(index).cloned()
}

fn build_discovery(version: &str) -> Arc<RemoteDiscovery> {
    let resource = |(name, kind, namespaced): (&str, &str, bool)| json!({"name": name, "singularName": "", "namespaced": namespaced, "kind": kind, "verbs": ["get", "list"]});
    let resources = json!({
        "kind": "APIResourceList", "apiVersion": "v1", "groupVersion": format!("{GROUP}/{version}"), "resources": RESOURCES.map(resource),
    });
    let line = |document: OpenApiDocument| json!({"serverRelativeURL": format!("/openapi/v3/apis/{GROUP}/{version}?hash={}", document.etag)});
    Arc::new(RemoteDiscovery {
        resources,
        openapi: openapi(version).map(line).unwrap_or_default(),
    })
}

/// The group's OpenAPI 3.0 document.
///
/// # Errors
///
/// If compression fails, which only happens when out of memory.
pub(crate) fn openapi(version: &str) -> io::Result<OpenApiDocument> {
    let (mut schemas, mut paths) = (schemas(version), Map::new());
    paths.insert(format!("/apis/{GROUP}/{version}/"), json!({}));
    for (resource, kind, namespaced) in RESOURCES {
        let list = format!("{kind}List");
        schemas.insert(
            name(version, &list),
            object(
                version,
                &list,
                "Current usage, without the nodes that do not respond.",
                json!({"items": {"type": "array", "items": reference(version, kind)}}),
            ),
        );
        let collection = format!("/apis/{GROUP}/{version}/{resource}");
        let inside = match namespaced {
            true => format!("/apis/{GROUP}/{version}/namespaces/{{namespace}}/{resource}"),
            false => collection.clone(),
        };
        paths.insert(format!("{inside}/{{name}}"), path(version, kind, "get", kind));
        paths.insert(inside, path(version, &list, "list", kind));
        paths.insert(collection, path(version, &list, "list", kind));
    }
    OpenApiDocument::from_json(&json!({
        "openapi": "3.0.0", "info": {"title": "Keelson", "version": version}, "paths": paths, "components": {"schemas": schemas},
    }))
}

fn name(version: &str, kind: &str) -> String {
    format!("io.k8s.metrics.pkg.apis.metrics.{version}.{kind}")
}

fn reference(version: &str, kind: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{}", name(version, kind))})
}

fn path(version: &str, response_kind: &str, action: &str, kind: &str) -> Value {
    json!({"get": {
        "x-kubernetes-action": action, "x-kubernetes-group-version-kind": {"group": GROUP, "version": version, "kind": kind},
        "responses": {"200": {"description": "OK", "content": {"application/json": {"schema": reference(version, response_kind)}}}},
    }})
}

/// A root kind with these properties beside its type and metadata.
fn object(version: &str, kind: &str, description: &str, properties: Value) -> Value {
    let mut all = json!({"apiVersion": {"type": "string"}, "kind": {"type": "string"}, "metadata": {"type": "object"}});
    if let (Some(all), Value::Object(properties)) = (all.as_object_mut(), properties) {
        all.extend(properties);
    }
    json!({
        "type": "object", "description": description, "properties": all,
        "x-kubernetes-group-version-kind": [{"group": GROUP, "version": version, "kind": kind}],
    })
}

fn schemas(version: &str) -> Map<String, Value> {
    let usage = json!({
        "type": "object", "additionalProperties": {"type": "string"},
        "description": "CPU usage (cpu) and working set (memory), as quantities.",
    });
    let moment = json!({
        "timestamp": {"type": "string", "format": "date-time", "description": "End of the measurement window."},
        "window": {"type": "string", "description": "Length of the measurement window."},
    });
    let with = |field: &str, value: Value| {
        let mut properties = moment.clone();
        properties[field] = value;
        properties
    };
    let container = json!({"type": "object", "properties": {"name": {"type": "string"}, "usage": usage}});
    let containers = json!({"type": "array", "items": reference(version, "ContainerMetrics")});
    Map::from_iter([
        (name(version, "ContainerMetrics"), container),
        (
            name(version, "NodeMetrics"),
            object(version, "NodeMetrics", "What a node uses.", with("usage", usage)),
        ),
        (
            name(version, "PodMetrics"),
            object(
                version,
                "PodMetrics",
                "What the containers of a pod use.",
                with("containers", containers),
            ),
        ),
    ])
}
