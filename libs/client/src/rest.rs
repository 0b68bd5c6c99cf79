//! REST calls for what gRPC does not carry: aggregated APIs, which kube-apiserver proxies, and custom resources.
//!
//! They share the gRPC connection and its certificates.

use api::GroupResource;
use http::{Method, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use serde::de::DeserializeOwned;
use tonic::body::Body;
use tower::ServiceExt;

use crate::{Channel, Client, Error, Result};

const MAX_RESPONSE_BYTES: usize = 64 << 20;
pub(crate) const JSON: &str = "application/json";
pub(crate) const MERGE: &str = "application/merge-patch+json";

/// The segments of a resource path; empty ones are omitted.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResourcePath<'a> {
    pub group: &'a str,
    /// Such as `v1beta1`.
    pub version: &'a str,
    pub namespace: &'a str,
    /// The lowercase plural, such as `pods`.
    pub resource: &'a str,
    pub name: &'a str,
    pub subresource: &'a str,
}

impl ResourcePath<'_> {
    fn uri(&self, query: &[(&str, &str)]) -> String {
        let namespaces = if self.namespace.is_empty() { "" } else { "namespaces" };
        let parts = [
            self.group,
            self.version,
            namespaces,
            self.namespace,
            self.resource,
            self.name,
        ];
        let is_core = self.group.is_empty() && self.version == "v1";
        // The core group's `proxy` is followed by a path. Elsewhere the subresource can be a user's metric name.
        let subresource = self.subresource.split(|character| is_core && character == '/');
        let mut uri = if is_core { "/api" } else { "/apis" }.to_owned();
        for part in parts.into_iter().chain(subresource).filter(|part| !part.is_empty()) {
            uri.push('/');
            escape(part, &mut uri);
        }
        for (index, (name, value)) in query.iter().filter(|(_, value)| !value.is_empty()).enumerate() {
            uri.push(if index == 0 { '?' } else { '&' });
            uri.push_str(name);
            uri.push('=');
            escape(value, &mut uri);
        }
        uri
    }

    /// The error for a response without a Status body, in client-go's wording, which users know and search for.
    fn generic_error(&self, code: StatusCode, body: &[u8]) -> api::Error {
        let (reason, message) = match code {
            StatusCode::UNAUTHORIZED => (
                "Unauthorized",
                "the server has asked for the client to provide credentials".to_owned(),
            ),
            StatusCode::FORBIDDEN => ("Forbidden", String::from_utf8_lossy(body).trim().to_owned()),
            StatusCode::NOT_FOUND => ("NotFound", "the server could not find the requested resource".to_owned()),
            StatusCode::TOO_MANY_REQUESTS => (
                "TooManyRequests",
                "the server has received too many requests and has asked us to try again later".to_owned(),
            ),
            StatusCode::SERVICE_UNAVAILABLE => (
                "ServiceUnavailable",
                "the server is currently unable to handle the request".to_owned(),
            ),
            StatusCode::GATEWAY_TIMEOUT => (
                "Timeout",
                "the server was unable to return a response in the time allotted, but may still be processing the request"
                    .to_owned(),
            ),
            code if code.is_server_error() => (
                "InternalError",
                format!(
                    "an error on the server ({:?}) has prevented the request from succeeding",
                    String::from_utf8_lossy(body).trim()
                ),
            ),
            code => (
                "",
                format!(
                    "the server responded with the status code {} but did not return more information",
                    code.as_u16()
                ),
            ),
        };
        let resource = GroupResource::new(self.group, self.resource);
        let about = match (self.resource, self.name) {
            ("", _) => String::new(),
            (_, "") => format!(" (get {resource})"),
            (_, name) => format!(" (get {resource} {name})"),
        };
        api::Error {
            code: code.as_u16(),
            reason: reason.to_owned(),
            message: message + &about,
            details: None,
        }
    }
}

/// Percent-encodes everything except letters, digits and unreserved marks.
fn escape(text: &str, uri: &mut String) {
    for byte in text.bytes() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' | b'*' => uri.push(char::from(byte)),
            _ => uri.push_str(&format!("%{byte:02X}")),
        }
    }
}

impl Client {
    pub async fn is_ready(&self) -> bool {
        let Ok(request) = http::Request::get("/readyz").body(Body::empty()) else {
            return false;
        };
        let response = self.channel().oneshot(request).await;
        response.is_ok_and(|response| response.status().is_success())
    }

    /// Gets JSON from an API, which may be aggregated. Parameters with an empty value are omitted.
    pub async fn read<T: DeserializeOwned>(&self, path: &ResourcePath<'_>, query: &[(&str, &str)]) -> Result<T> {
        self.send(Method::GET, path, query, JSON, Body::empty()).await
    }

    /// Deletes an object of an aggregated API, or a namespace's whole collection if the path has no name. Dependents
    /// are deleted in the background.
    pub async fn delete(&self, path: &ResourcePath<'_>, options: &serde_json::Value) -> Result<()> {
        let body = Body::new(Full::from(options.to_string()));
        let response: Result<serde_json::Value> = self.send(Method::DELETE, path, &[], JSON, body).await;
        response.map(drop)
    }

    /// Applies a merge patch to an aggregated or custom resource, or to its subresource.
    pub async fn merge(&self, path: &ResourcePath<'_>, patch: &serde_json::Value) -> Result<()> {
        let body = Body::new(Full::from(patch.to_string()));
        let response: Result<serde_json::Value> = self.send(Method::PATCH, path, &[], MERGE, body).await;
        response.map(drop)
    }

    pub(crate) async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &ResourcePath<'_>,
        query: &[(&str, &str)],
        kind: &str,
        body: Body,
    ) -> Result<T> {
        let response = open(self.channel(), method, path, query, kind, body).await?;
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
        let body = body.map_err(transport_error)?.to_bytes();
        serde_json::from_slice(&body).map_err(|error| api::codec::Error::Json(error.to_string()).into())
    }
}

fn transport_error(error: Box<dyn std::error::Error + Send + Sync>) -> Error {
    Error::from(tonic::Status::from_error(error))
}

/// Sends a request and returns a successful response before its body is read.
pub(crate) async fn open(
    channel: Channel,
    method: Method,
    path: &ResourcePath<'_>,
    query: &[(&str, &str)],
    kind: &str,
    body: Body,
) -> Result<http::Response<Body>> {
    let request = http::Request::builder()
        .method(method)
        .uri(path.uri(query))
        .header(header::ACCEPT, JSON)
        .header(header::CONTENT_TYPE, kind)
        .body(body)
        .map_err(|error| api::Error::bad_request(error.to_string()))?;
    let response = channel
        .oneshot(request)
        .await
        .map_err(|error| transport_error(error.into()))?;
    let code = response.status();
    if code.is_success() {
        return Ok(response);
    }
    let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
    let body = body.map_err(transport_error)?.to_bytes();
    let status = serde_json::from_slice(&body).ok();
    let status = status.filter(|status: &serde_json::Value| status["kind"] == "Status");
    Err(match status.map(|status| api::Error::from_value(&status)) {
        Some(Ok(error)) => error,
        _ => path.generic_error(code, &body),
    }
    .into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PODS: ResourcePath<'static> = ResourcePath {
        group: "metrics.k8s.io",
        version: "v1beta1",
        namespace: "a",
        resource: "pods",
        name: "",
        subresource: "",
    };

    #[test]
    fn path_omits_empty_segments() {
        let group = ResourcePath {
            group: "custom.metrics.k8s.io",
            ..ResourcePath::default()
        };
        let metric = ResourcePath {
            name: "*",
            subresource: "hits/s",
            ..PODS
        };
        for (path, query, uri) in [
            (group, &[][..], "/apis/custom.metrics.k8s.io"),
            (
                PODS,
                &[("labelSelector", "a=b,c in (d,e)"), ("limit", "")],
                "/apis/metrics.k8s.io/v1beta1/namespaces/a/pods?labelSelector=a%3Db%2Cc%20in%20%28d%2Ce%29",
            ),
            (
                metric,
                &[("a", "1"), ("b", "ü")],
                "/apis/metrics.k8s.io/v1beta1/namespaces/a/pods/*/hits%2Fs?a=1&b=%C3%BC",
            ),
        ] {
            assert_eq!(path.uri(query), uri);
        }
    }

    #[test]
    fn bare_status_code_gets_client_go_wording() {
        for (code, body, message) in [
            (
                404,
                "404 page not found",
                "the server could not find the requested resource (get pods.metrics.k8s.io)",
            ),
            (
                503,
                "",
                "the server is currently unable to handle the request (get pods.metrics.k8s.io)",
            ),
            (
                502,
                "bad\n",
                "an error on the server (\"bad\") has prevented the request from succeeding (get pods.metrics.k8s.io)",
            ),
            (
                418,
                "",
                "the server responded with the status code 418 but did not return more information (get pods.metrics.k8s.io)",
            ),
        ] {
            let code = StatusCode::from_u16(code).unwrap();
            assert_eq!(PODS.generic_error(code, body.as_bytes()).message, message);
        }
        let one = ResourcePath { name: "web", ..PODS };
        assert!(
            one.generic_error(StatusCode::NOT_FOUND, b"")
                .message
                .ends_with("(get pods.metrics.k8s.io web)")
        );
    }
}
