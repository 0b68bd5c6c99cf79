//! Nodes with an upstream kubelet, which serves logs, exec, port forwarding, stats and pages over HTTPS instead of
//! gRPC.

use std::sync::Arc;

use api::Error;
use bytes::Bytes;
use egress::EgressClient;
use http::{HeaderMap, Uri};
use http_body_util::{BodyExt, Limited};
use registry::{AuthorizedRequest, Registry};
use serde_json::Value;
use types::field::text;

use super::ServerState;
use super::body::{self, Request};
use super::logs::{self, container, kubelet_address};
use super::query::Query;
use super::request_info::RequestInfo;
use crate::proxy::{LinkRewriter, ProxyTarget};

/// Maximum size of a stats summary.
const MAX_SUMMARY_SIZE: usize = 16 << 20;

/// `host:port` of a node's kubelet, if it is an upstream one.
///
/// # Errors
///
/// The node does not exist or has no address.
pub(crate) async fn kubelet(registry: &Registry, node: &str) -> Result<Option<String>, Error> {
    let found = logs::find_node(registry, node).await?;
    match is_keelson_kubelet(&found) {
        true => Ok(None),
        false => kubelet_address(&found, node).map(Some),
    }
}

/// Keelson's kubelet has `keelson` in its version. A node without a version has just been created.
fn is_keelson_kubelet(node: &Value) -> bool {
    let version = text(node, "/status/nodeInfo/kubeletVersion");
    version.is_empty() || version.contains("keelson")
}

/// The proxy target for a pod's logs, exec or port forwarding, if its kubelet is an upstream one.
///
/// # Errors
///
/// 404 for a missing pod, 400 for an ambiguous container.
pub(crate) async fn proxy_target(
    state: &ServerState,
    access: &AuthorizedRequest,
    info: &RequestInfo,
    request: &Request,
) -> Result<Option<ProxyTarget>, Error> {
    let pod = logs::pod(state, access).await?;
    let Some(node) = logs::node(&pod) else { return Ok(None) };
    let Some(kubelet) = kubelet(&state.registry, node).await? else {
        return Ok(None);
    };
    let container = match access.attributes.subresource.as_str() {
        "portforward" => String::new(),
        _ => container(&pod, info.query.get("container"))?,
    };
    let raw = request.uri().query().unwrap_or_default();
    let attributes = &access.attributes;
    let path = path(
        &attributes.subresource,
        [&attributes.namespace, &attributes.name, &container],
        &info.query,
        raw,
    );
    Ok(Some(ProxyTarget {
        caller: state.nodes.upstream_client().clone(),
        uri: uri(&kubelet, &path)?,
        headers: HeaderMap::new(),
        rewrite: None,
    }))
}

/// The path and query for an upstream kubelet; `raw` is the request's original query.
fn path(subresource: &str, [namespace, pod, container]: [&str; 3], query: &Query, raw: &str) -> String {
    let kept = |name: &'static str| {
        let pairs = raw.split('&');
        pairs
            .filter(move |pair| pair.split('=').next() == Some(name))
            .map(str::to_owned)
    };
    let (endpoint, parts): (String, Vec<String>) = match subresource {
        "log" => (
            format!("containerLogs/{namespace}/{pod}/{container}"),
            raw.split('&')
                .filter(|pair| !pair.is_empty())
                .map(str::to_owned)
                .collect(),
        ),
        "portforward" => {
            let ports = query.all("ports").flat_map(|ports| ports.split(','));
            let ports = ports.filter(|port| port.parse::<u16>().is_ok());
            (
                format!("portForward/{namespace}/{pod}"),
                ports.map(|port| format!("port={port}")).collect(),
            )
        }
        _ => {
            let names = [
                ("stdin", "input"),
                ("stdout", "output"),
                ("stderr", "error"),
                ("tty", "tty"),
            ];
            let flags = names.into_iter().filter(|(ours, _)| query.flag(ours) == Some(true));
            let flags = flags.map(|(_, theirs)| format!("{theirs}=1"));
            (
                format!("{subresource}/{namespace}/{pod}/{container}"),
                kept("command").chain(flags).collect(),
            )
        }
    };
    match parts.is_empty() {
        true => format!("/{endpoint}"),
        false => format!("/{endpoint}?{}", parts.join("&")),
    }
}

/// A page of an upstream kubelet, below the path at which clients see it.
///
/// # Errors
///
/// If the path cannot be sent.
pub(crate) fn page(
    state: &Arc<ServerState>,
    kubelet: &str,
    rest: &str,
    query: Option<&str>,
    prefix: String,
) -> Result<ProxyTarget, Error> {
    let path = if rest.is_empty() { "/" } else { rest };
    let path = query.map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    Ok(ProxyTarget {
        caller: state.nodes.upstream_client().clone(),
        uri: uri(kubelet, &path)?,
        headers: HeaderMap::new(),
        rewrite: Some(LinkRewriter { prefix }),
    })
}

/// Fetches the kubelet's stats summary.
///
/// # Errors
///
/// The request fails.
pub(crate) async fn summary(caller: &EgressClient, kubelet: &str) -> Result<Bytes, Error> {
    let request = http::Request::get(uri(kubelet, "/stats/summary?only_cpu_and_memory=true")?);
    let request = request.body(body::full("")).map_err(Error::internal)?;
    let response = caller
        .send(request)
        .await
        .map_err(|error| Error::internal(error.to_string()))?;
    if !response.status().is_success() {
        return Err(Error::internal(format!(
            "the kubelet responded with {}",
            response.status()
        )));
    }
    let body = Limited::new(response.into_body(), MAX_SUMMARY_SIZE).collect().await;
    Ok(body.map_err(Error::internal)?.to_bytes())
}

fn uri(kubelet: &str, path: &str) -> Result<Uri, Error> {
    let uri = format!("https://{kubelet}{path}");
    uri.parse()
        .map_err(|error: http::uri::InvalidUri| Error::bad_request(error.to_string()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn paths_match_the_upstream_kubelet() {
        for (subresource, raw, expected) in [
            ("log", "", "/containerLogs/a/p/c"),
            (
                "log",
                "follow=true&tailLines=5",
                "/containerLogs/a/p/c?follow=true&tailLines=5",
            ),
            (
                "exec",
                "command=sh&command=-c&command=a%20%26b&container=c&stdin=true&stdout=1&stderr=false&tty=true",
                "/exec/a/p/c?command=sh&command=-c&command=a%20%26b&input=1&output=1&tty=1",
            ),
            ("attach", "stdout=true", "/attach/a/p/c?output=1"),
            ("portforward", "", "/portForward/a/p"),
            ("portforward", "ports=80,81&ports=x", "/portForward/a/p?port=80&port=81"),
        ] {
            assert_eq!(path(subresource, ["a", "p", "c"], &Query::parse(raw), raw), expected);
        }
    }

    #[test]
    fn kubelet_type_is_detected_by_version() {
        for (version, ours) in [("v1.35.0+keelson-0.1.0", true), ("v1.34.3", false), ("", true)] {
            let node = json!({"status": {"nodeInfo": {"kubeletVersion": version}}});
            assert_eq!(is_keelson_kubelet(&node), ours, "{version}");
        }
    }
}
