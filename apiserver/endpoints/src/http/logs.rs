//! `pods/log`: streams logs from the pod's kubelet over gRPC.

use api::{At, Error, FieldError, GroupKind};
use futures_util::StreamExt;
use http::StatusCode;
use proto::node::node_client::NodeClient;
use proto::node::{ContainerRef, LogsReply, LogsRequest};
use registry::{AuthorizedRequest, Registry, find};
use serde_json::Value;
use store::ReadAt;
use tonic::transport::Channel;
use types::errors::store_error;
use types::meta;

use super::ServerState;
use super::body::{BodyError, Response, TEXT, build_response, full, stream};
use super::kubelet_clients::StreamPermit;
use super::query::Query;
use super::request_info::RequestInfo;

/// The requested pod, in its storage version.
///
/// # Errors
///
/// 404.
pub(crate) async fn pod(state: &ServerState, access: &AuthorizedRequest) -> Result<Value, Error> {
    let entry = state.registry.get(access, "").await?;
    access.kind.stored_value(&entry)
}

/// The name of a pod's node, if it has one.
pub(crate) fn node(pod: &Value) -> Option<&str> {
    let name = pod.at("/spec/nodeName").and_then(Value::as_str);
    name.filter(|name| !name.is_empty())
}

/// A client for one stream to a pod's kubelet.
///
/// # Errors
/// 400 when it has no node yet; 429 for too many streams; 500 when the node has no address.
pub(crate) async fn kubelet(state: &ServerState, pod: &Value) -> Result<(NodeClient<Channel>, StreamPermit), Error> {
    let Some(node) = node(pod) else {
        let name = meta::text(pod, "name");
        return Err(Error::bad_request(format!("pod {name} does not have a host assigned")));
    };
    let address = node_address(&state.registry, node).await?;
    state.nodes.stream_client(&address, meta::text(pod, "namespace"))
}

/// `host:port` of a node's kubelet.
pub(crate) async fn node_address(registry: &Registry, name: &str) -> Result<String, Error> {
    kubelet_address(&find_node(registry, name).await?, name)
}

/// Reads a node from the local store.
pub(crate) async fn find_node(registry: &Registry, name: &str) -> Result<Value, Error> {
    let nodes = find("", "v1", "nodes").ok_or_else(Error::no_such_path)?;
    let entry = registry
        .store()
        .get(&nodes.key("", name), ReadAt::Any)
        .await
        .map_err(store_error)?;
    nodes.stored_value(&*entry.ok_or_else(|| Error::not_found(&nodes.group_resource(), name))?)
}

/// `host:port` of the given node's kubelet.
pub(crate) fn kubelet_address(node: &Value, name: &str) -> Result<String, Error> {
    let addresses = node
        .at("/status/addresses")
        .and_then(Value::as_array)
        .cloned()
        .unwrap_or_default();
    let of_type = |kind: &str| {
        addresses
            .iter()
            .find(|a| a.get("type").and_then(Value::as_str) == Some(kind))
            .and_then(|a| a.get("address")?.as_str())
    };
    let host = of_type("InternalIP")
        .or_else(|| of_type("Hostname"))
        .ok_or_else(|| Error::internal(format!("no preferred addresses found for node {name:?}")))?;
    let port = node
        .at("/status/daemonEndpoints/kubeletEndpoint/Port")
        .and_then(Value::as_i64)
        .unwrap_or(10250);
    Ok(if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    })
}

/// Selects the named container, or the only one.
///
/// # Errors
///
/// 400 if the choice is ambiguous or no container has that name.
pub(crate) fn container(pod: &Value, wanted: &str) -> Result<String, Error> {
    let name = meta::text(pod, "name");
    let names = |field: &str| -> Vec<String> {
        let list = pod.at(&format!("/spec/{field}")).and_then(Value::as_array);
        list.into_iter()
            .flatten()
            .filter_map(|c| c.get("name")?.as_str().map(str::to_owned))
            .collect()
    };
    let (main, init, ephemeral) = (
        names("containers"),
        names("initContainers"),
        names("ephemeralContainers"),
    );
    if wanted.is_empty() {
        let default = pod
            .at("/metadata/annotations/kubectl.kubernetes.io~1default-container")
            .and_then(Value::as_str);
        return match (main.as_slice(), default) {
            ([only], _) => Ok(only.clone()),
            (_, Some(default)) if main.iter().any(|n| n == default) => Ok(default.to_owned()),
            _ => {
                let mut why = format!(
                    "a container name must be specified for pod {name}, choose one of: [{}]",
                    main.join(" ")
                );
                if !init.is_empty() {
                    why = format!("{why} or one of the init containers: [{}]", init.join(" "));
                }
                Err(Error::bad_request(why))
            }
        };
    }
    if [&main, &init, &ephemeral].into_iter().flatten().any(|n| n == wanted) {
        return Ok(wanted.to_owned());
    }
    Err(Error::bad_request(format!(
        "container {wanted} is not valid for pod {name}"
    )))
}

/// Serves `pods/log`.
///
/// # Errors
///
/// 422 for invalid options, those of [`pod`] and [`container`], and kubelet errors.
pub(crate) async fn logs(
    state: &ServerState,
    access: &AuthorizedRequest,
    info: &RequestInfo,
) -> Result<Response, Error> {
    let query = &info.query;
    let faults = validate_log_options(query);
    if !faults.is_empty() {
        let kind = GroupKind::new("", "PodLogOptions");
        return Err(Error::invalid(&kind, &access.attributes.name, faults));
    }
    let pod = pod(state, access).await?;
    let container = container(&pod, query.get("container"))?;
    let Some(node) = node(&pod).map(str::to_owned) else {
        // An unscheduled pod has no logs.
        let mut response = Response::new(full(""));
        *response.status_mut() = StatusCode::NO_CONTENT;
        return Ok(response);
    };
    let (mut client, permit) = kubelet(state, &pod).await?;
    let flag = |name: &str| query.flag(name) == Some(true);
    let request = LogsRequest {
        container: Some(ContainerRef {
            namespace: access.attributes.namespace.clone(),
            pod: access.attributes.name.clone(),
            pod_uid: meta::text(&pod, "uid").to_owned(),
            container,
        }),
        follow: flag("follow"),
        previous: flag("previous"),
        timestamps: flag("timestamps"),
        since_seconds: query.number("sinceSeconds"),
        since_time: query.get("sinceTime").to_owned(),
        tail_lines: query.number("tailLines"),
        limit_bytes: query.number("limitBytes"),
        stream: query.get("stream").to_owned(),
    };
    let replies = client
        .logs(request)
        .await
        .map_err(|status| node_error(&node, &status))?
        .into_inner();
    let gauge = state.metrics.long_running(&state.registry, info);
    let chunks = replies.map(move |reply| {
        let _counted = (&gauge, &permit);
        reply.map(|LogsReply { data }| data).map_err(BodyError::from)
    });
    let body = if info.ends_at_shutdown() {
        stream(chunks.take_until(state.shutdown.token().cancelled_owned()))
    } else {
        stream(chunks)
    };
    Ok(build_response(StatusCode::OK, TEXT, body))
}

fn validate_log_options(query: &Query) -> Vec<FieldError> {
    let mut faults = Vec::new();
    let mut at_least = |name: &str, least: i64, why: &str| {
        if let Some(number) = query.number(name).filter(|number| *number < least) {
            faults.push(FieldError::invalid(name, number, why));
        }
    };
    at_least("tailLines", 0, "must be greater than or equal to 0");
    at_least("limitBytes", 1, "must be greater than 0");
    if query.number("sinceSeconds").is_some() && !query.get("sinceTime").is_empty() {
        let why = "at most one of `sinceTime` or `sinceSeconds` may be specified";
        faults.push(FieldError::forbidden("[]", why));
    } else {
        at_least("sinceSeconds", 1, "must be greater than 0");
    }
    faults
}

/// Converts a kubelet's gRPC status to an API error.
pub(crate) fn node_error(node: &str, status: &tonic::Status) -> Error {
    if !status.details().is_empty()
        && let Ok(error) = Error::decode(status.details())
    {
        return error;
    }
    match status.code() {
        tonic::Code::NotFound => Error {
            code: 404,
            reason: "NotFound".into(),
            message: status.message().to_owned(),
            details: None,
        },
        tonic::Code::InvalidArgument | tonic::Code::FailedPrecondition => Error::bad_request(status.message()),
        _ => Error::internal(format!("kubelet of node {node:?}: {}", status.message())),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn log_options_are_validated() {
        let faults = |query: &str| {
            validate_log_options(&Query::parse(query))
                .into_iter()
                .map(|fault| fault.to_string())
                .collect::<Vec<_>>()
        };
        assert_eq!(faults("tailLines=0&limitBytes=1&sinceSeconds=1"), [""; 0]);
        assert_eq!(
            faults("tailLines=-1&limitBytes=0&sinceSeconds=0"),
            [
                "tailLines: Invalid value: -1: must be greater than or equal to 0",
                "limitBytes: Invalid value: 0: must be greater than 0",
                "sinceSeconds: Invalid value: 0: must be greater than 0",
            ]
        );
        let both = "[]: Forbidden: at most one of `sinceTime` or `sinceSeconds` may be specified";
        assert_eq!(faults("sinceSeconds=0&sinceTime=2031-01-01T00:00:00Z"), [both]);
    }

    #[test]
    fn container_is_defaulted_only_when_unambiguous() {
        let one = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}]}});
        let two = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}, {"name": "b"}], "initContainers": [{"name": "i"}]}});
        assert_eq!(container(&one, "").unwrap(), "a");
        assert_eq!(container(&two, "i").unwrap(), "i");
        assert_eq!(
            container(&two, "").unwrap_err().message,
            "a container name must be specified for pod p, choose one of: [a b] or one of the init containers: [i]"
        );
        assert_eq!(
            container(&two, "x").unwrap_err().message,
            "container x is not valid for pod p"
        );
    }
}
