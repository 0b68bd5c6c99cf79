//! `metrics.k8s.io`: resource usage of nodes and pods, for `kubectl top` and autoscalers. Kubelets are queried on
//! demand. An APIService for the group, such as metrics-server, takes precedence.

mod collector;
pub(crate) mod documents;
mod sample;

use std::collections::BTreeSet;
use std::sync::Arc;

use api::codec::Encoding;
use api::{Error, GroupResource};
use discovery::columns;
use http::{HeaderMap, StatusCode};
use jiff::{SignedDuration, Timestamp};
use registry::ListPage;
use serde_json::{Value, json};
use types::access::RequestAttributes;
use types::options::ListOptions;
use types::table::{self, IncludeObject, TableColumn};
use types::text;
use types::wire::{self, WirePath};

use crate::http::body::Response;
use crate::http::list_encoder::ListEncoder;
use crate::http::negotiate::{ResponseForm, ResponseFormat, SupportedFormats, include_object};
use crate::http::request_info::RequestInfo;
use crate::http::{ServerState, list, render};
pub use collector::UsageCollector;
use sample::ResourceUsage;

pub(crate) const GROUP: &str = "metrics.k8s.io";

/// The served versions, the preferred one first. They have the same content.
pub(crate) fn versions() -> &'static [&'static str] {
    match api::features::emulated_level() {
        37.. => &["v1", "v1beta1"],
        _ => &["v1beta1"],
    }
}

/// Metrics objects, built as they are sent.
type MetricsItems = Box<dyn Iterator<Item = Value> + Send>;

const COLUMNS: &[TableColumn] = &[
    TableColumn::NAME,
    TableColumn::text("CPU"),
    TableColumn::text("Memory"),
    TableColumn::text("Window"),
];

/// Whether a request is for this group and no other server serves it.
pub(crate) fn is_metrics_request(state: &ServerState, attributes: &RequestAttributes) -> bool {
    let version = attributes.version.as_str();
    let own = attributes.group == GROUP && versions().contains(&version);
    attributes.is_resource && own && state.aggregator.remote(GROUP, version).is_none()
}

/// Handles an authorized request.
///
/// # Errors
///
/// 404 for other resources or missing data, 405 for verbs other than get and list, 400 for bad selectors.
pub(crate) async fn handle(
    state: &Arc<ServerState>,
    info: &RequestInfo,
    headers: &HeaderMap,
) -> Result<Response, Error> {
    let attributes = &info.attributes;
    let of_pods = attributes.resource == "pods";
    let is_served = (of_pods || attributes.resource == "nodes" && attributes.namespace.is_empty())
        && attributes.subresource.is_empty();
    if !is_served || !info.rest.is_empty() {
        return Err(Error::no_such_path());
    }
    let resource = GroupResource::new(GROUP, &attributes.resource);
    if !matches!(attributes.verb.as_str(), "get" | "list") {
        return Err(Error::method_not_allowed(&resource, &attributes.verb));
    }
    let format = ResponseFormat::from_request(headers, info.query.get("pretty"), SupportedFormats::ALL)?;
    let include = include_object(format.form, info.query.get("includeObject"))?;
    let objects = objects(state, attributes).await?;
    let items = match of_pods {
        true => pod_metrics(state, objects).await,
        false => node_metrics(state, objects).await,
    };
    let api_version = format!("{GROUP}/{}", attributes.version);
    let item_version = json!(api_version);
    let mut items = items.map(move |mut item| {
        item["apiVersion"] = item_version.clone();
        item
    });
    if attributes.verb == "list" {
        let kind = if of_pods { "PodMetricsList" } else { "NodeMetricsList" };
        return list_response(Box::new(items), &api_version, kind, format, include);
    }
    let name = match of_pods {
        true => format!("{}/{}", attributes.namespace, attributes.name),
        false => attributes.name.clone(),
    };
    match items.next() {
        Some(item) => item_response(item, format, include),
        None => Err(Error::not_found(&resource, &name)),
    }
}

/// Lists the requested nodes or pods from the local store.
async fn objects(state: &ServerState, request_attributes: &RequestAttributes) -> Result<ListPage, Error> {
    let attributes = RequestAttributes::for_resource("list", ("", "v1", &request_attributes.resource))
        .named(&request_attributes.namespace, "");
    let access = state.registry.authorize_loopback(attributes).await?;
    let options = ListOptions {
        label_selector: request_attributes.label_selector.clone(),
        field_selector: match request_attributes.verb.as_str() {
            "get" => format!("metadata.name={}", request_attributes.name),
            _ => request_attributes.field_selector.clone(),
        },
        resource_version: "0".into(),
        ..ListOptions::default()
    };
    state.registry.list(&access, &options).await
}

fn name(object: &[u8]) -> (&str, &str) {
    let metadata = wire::bytes(object, wire::METADATA).unwrap_or_default();
    (wire::text(metadata, wire::NAMESPACE), wire::text(metadata, wire::NAME))
}

async fn node_metrics(state: &Arc<ServerState>, nodes: ListPage) -> MetricsItems {
    let names = nodes
        .entries
        .iter()
        .map(|node| name(&node.value).1.to_owned())
        .collect();
    let usage = collector::collect(state, names).await;
    let of_node = move |object: &[u8]| {
        let usage = usage.get(name(object).1)?.node.as_ref()?;
        let mut item = item("NodeMetrics", object, usage);
        item["usage"] = amounts(usage);
        Some(item)
    };
    Box::new(nodes.entries.into_iter().filter_map(move |node| of_node(&node.value)))
}

async fn pod_metrics(state: &Arc<ServerState>, pods: ListPage) -> MetricsItems {
    let message = api::schema::for_kind("", "v1", "Pod");
    let Some(node) = message.and_then(|message| WirePath::resolve(message, "spec.nodeName")) else {
        return Box::new(std::iter::empty());
    };
    let nodes: BTreeSet<String> = pods.entries.iter().map(|pod| node.read(&pod.value)).collect();
    let nodes = nodes.into_iter().filter(|name| !name.is_empty()).collect();
    let usage = collector::collect(state, nodes).await;
    let of_pod = move |object: &[u8]| {
        let (namespace, name) = name(object);
        let containers = usage.get(&node.read(object))?.pod(namespace, name)?;
        let longest = containers
            .iter()
            .map(|(_, usage)| usage)
            .max_by_key(|usage| usage.window)?;
        let mut item = item("PodMetrics", object, longest);
        let container_metrics = containers
            .iter()
            .map(|(name, usage)| json!({"name": name, "usage": amounts(usage)}));
        item["containers"] = container_metrics.collect();
        Some(item)
    };
    Box::new(pods.entries.into_iter().filter_map(move |pod| of_pod(&pod.value)))
}

fn item(kind: &str, object: &[u8], usage: &ResourceUsage) -> Value {
    let (namespace, name) = name(object);
    let mut metadata = json!({"name": name, "creationTimestamp": types::meta::time(Timestamp::now())});
    if !namespace.is_empty() {
        metadata["namespace"] = json!(namespace);
    }
    let labels = wire::labels(object);
    if !labels.is_empty() {
        metadata["labels"] = json!(labels);
    }
    json!({
        "kind": kind, "metadata": metadata,
        "timestamp": types::meta::time(usage.at), "window": seconds(usage.window),
    })
}

/// Formats a duration in a form that Go parses.
fn seconds(time: SignedDuration) -> String {
    format!("{:.3}s", time.as_secs_f64())
}

/// Quantities in the units that metrics-server uses.
fn amounts(usage: &ResourceUsage) -> Value {
    let cpu = match usage.cpu {
        0 => "0".to_owned(),
        nanos => format!("{nanos}n"),
    };
    let memory = match usage.memory {
        bytes if bytes > 0 && bytes.is_multiple_of(1024) => format!("{}Ki", bytes / 1024),
        bytes => bytes.to_string(),
    };
    json!({"cpu": cpu, "memory": memory})
}

/// The cells of a table's row; a pod's are the sums of its containers'.
fn cells(item: &Value) -> Vec<Value> {
    let containers = item.get("containers").and_then(Value::as_array);
    let sum = |resource: &str| {
        let of = |value: &Value| {
            value["usage"][resource]
                .as_str()?
                .parse::<api::quantity::Quantity>()
                .ok()
        };
        let all = match containers {
            Some(containers) => containers.iter().filter_map(of).collect::<Vec<_>>(),
            None => of(item).into_iter().collect(),
        };
        let total = all.into_iter().reduce(|a, b| a + b);
        json!(total.map(|total| total.to_string()))
    };
    vec![table::name(item), sum("cpu"), sum("memory"), item["window"].clone()]
}

/// The item itself, its metadata or its table row.
fn in_form(item: Value, form: ResponseForm, include: IncludeObject) -> Value {
    match form {
        ResponseForm::Object => item,
        ResponseForm::Metadata(version) => table::partial_metadata(&item, version),
        ResponseForm::Table(version) => table::row(cells(&item), &item, include, version),
    }
}

fn table_of(version: &str, rows: &[Value]) -> Value {
    let columns = columns::definitions("", COLUMNS);
    json!({"kind": "Table", "apiVersion": version, "metadata": {}, "columnDefinitions": columns, "rows": rows})
}

fn item_response(item: Value, format: ResponseFormat, include: IncludeObject) -> Result<Response, Error> {
    let mut value = in_form(item, format.form, include);
    if let ResponseForm::Table(version) = format.form {
        value = table_of(version, &[value]);
    }
    render::value(&value, None, format, StatusCode::OK)
}

fn list_response(
    items: MetricsItems,
    api_version: &str,
    kind: &str,
    mut format: ResponseFormat,
    include: IncludeObject,
) -> Result<Response, Error> {
    // These kinds have no protobuf schema.
    if format.encoding == Encoding::Protobuf {
        format.encoding = Encoding::Json;
    }
    let empty_list = |version, kind| json!({"kind": kind, "apiVersion": version, "metadata": {}, "items": []});
    let envelope = match format.form {
        ResponseForm::Object => empty_list(api_version, kind),
        ResponseForm::Metadata(version) => empty_list(version, "PartialObjectMetadataList"),
        ResponseForm::Table(version) => table_of(version, &[]),
    };
    let envelope = text::to_ordered_json(&envelope, None);
    let chunks = ListEncoder::new(format, envelope, items, move |item, out| {
        out.extend(text::to_ordered_json(&in_form(item, format.form, include), None));
        Ok(())
    })?;
    list::response(chunks, format, false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_formatted_as_quantities() {
        let usage = |cpu, memory| ResourceUsage {
            cpu,
            memory,
            at: Timestamp::UNIX_EPOCH,
            window: SignedDuration::from_millis(15_048),
        };
        for (cpu, memory, expected) in [
            (0, 0, json!({"cpu": "0", "memory": "0"})),
            (5_113_421, 45_461_504, json!({"cpu": "5113421n", "memory": "44396Ki"})),
            (1, 1025, json!({"cpu": "1n", "memory": "1025"})),
        ] {
            assert_eq!(amounts(&usage(cpu, memory)), expected);
        }
        assert_eq!(seconds(usage(0, 0).window), "15.048s");
    }

    #[test]
    fn pod_row_sums_its_containers() {
        let container = |cpu: &str, memory: &str| json!({"usage": {"cpu": cpu, "memory": memory}});
        let pod = json!({"metadata": {"name": "p"}, "window": "10s", "containers": [container("100n", "1Ki"), container("200n", "3Ki")]});
        assert_eq!(cells(&pod), ["p", "300n", "4Ki", "10s"]);
    }
}
