//! The audit layer. It wraps authentication, so that rejections are recorded too.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use access::audit::policy::AuditLevel;
use access::audit::{AuditRecord, MAX_OBJECT, RequestStart};
use api::{Error, codec};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use http::{HeaderName, StatusCode, header};
use http_body::Frame;
use http_body_util::BodyExt;
use http_server::TlsPeer;
use serde_json::Value;
use types::header_values::get_lossy;

use super::ServerState;
use super::body::{Body, BodyError, Request, Response};
use super::guard::AuditId;
use super::layer::Next;
use super::router::{info, is_grpc};

/// Makes the request's record the current one and completes it.
pub(crate) async fn record(state: Arc<ServerState>, request: Request, next: Next) -> Result<Response, Error> {
    let Some(auditor) = &state.auditor else {
        return next.run(request).await;
    };
    let (grpc, info) = (is_grpc(&request), info(&request));
    let attributes = (!grpc).then(|| info.attributes.clone());
    let record = AuditRecord::new(auditor, start(&request), attributes);
    let outcome = record.scope(AssertUnwindSafe(next.run(request)).catch_unwind()).await;
    match outcome {
        Ok(Ok(response)) if grpc || info.is_long_running() => Ok(record_streaming(record, response)),
        Ok(Ok(response)) => Ok(record_response(&record, response).await),
        Ok(Err(error)) => {
            record.rejected(&error);
            Err(error)
        }
        Err(panic) => {
            record.panicked();
            resume_unwind(panic)
        }
    }
}

fn start(request: &Request) -> RequestStart {
    let text = |name: HeaderName| get_lossy(request.headers(), &name);
    let mut source_ips: Vec<String> = Vec::new();
    let peer = request
        .extensions()
        .get::<TlsPeer>()
        .map(|p| p.address.ip().to_string());
    let forwarded = text(HeaderName::from_static("x-forwarded-for"));
    let real = text(HeaderName::from_static("x-real-ip"));
    let claimed = forwarded.split(',').chain([&*real]);
    let claimed = claimed.filter_map(|ip| ip.trim().parse::<std::net::IpAddr>().ok().map(|ip| ip.to_string()));
    for ip in claimed.chain(peer) {
        if !source_ips.contains(&ip) {
            source_ips.push(ip);
        }
    }
    RequestStart {
        id: request
            .extensions()
            .get::<AuditId>()
            .map(|id| id.0.clone())
            .unwrap_or_default(),
        uri: request
            .uri()
            .path_and_query()
            .map(ToString::to_string)
            .unwrap_or_default(),
        source_ips,
        user_agent: text(header::USER_AGENT).into_owned(),
    }
}

/// Completes the record of a short response, buffering its body if the policy needs it.
async fn record_response(record: &AuditRecord, response: Response) -> Response {
    let code = response.status().as_u16();
    if record.level() < AuditLevel::RequestResponse || response.status() == StatusCode::SWITCHING_PROTOCOLS {
        record.complete(code);
        return response;
    }
    let (parts, mut body) = response.into_parts();
    let (mut seen, mut size) = (Vec::new(), 0);
    let mut broken = None;
    while size <= MAX_OBJECT {
        match body.frame().await.map(|frame| frame.map(Frame::into_data)) {
            Some(Ok(Ok(data))) => {
                size += data.len();
                seen.push(data);
            }
            Some(Ok(Err(_trailers))) => {}
            Some(Err(error)) => {
                broken = Some(error);
                break;
            }
            None => break,
        }
    }
    let content_type = parts
        .headers
        .get(header::CONTENT_TYPE)
        .and_then(|v| v.to_str().ok())
        .unwrap_or("");
    if size > MAX_OBJECT {
        record.truncated();
    } else if let Some(object) = object(content_type, &seen.concat()) {
        record.response_object(object);
    }
    record.complete(code);
    let seen = stream::iter(seen.into_iter().map(Ok).chain(broken.map(Err)));
    let body = super::body::stream(seen.chain(body.into_data_stream()));
    Response::from_parts(parts, body)
}

/// Decodes a body; `None` if it is not an API object.
pub(crate) fn object(content_type: &str, body: &[u8]) -> Option<Value> {
    let media = content_type.split(';').next().unwrap_or("").trim();
    match media {
        "application/vnd.kubernetes.protobuf" => {
            let (api_version, kind, message) = codec::unwrap(body).ok()?;
            let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
            let schema = api::schema::for_kind(group, version, kind)?;
            let mut value = codec::proto_to_value(schema, message).ok()?;
            value["apiVersion"] = api_version.into();
            value["kind"] = kind.into();
            Some(value)
        }
        "application/yaml" | "application/apply-patch+yaml" => codec::parse_yaml(body).ok(),
        _ => serde_json::from_slice(body).ok(),
    }
}

/// Wraps a long-running response so that the record completes with its body.
fn record_streaming(record: Arc<AuditRecord>, response: Response) -> Response {
    let code = response.status().as_u16();
    let (parts, body) = response.into_parts();
    if record.is_long_running() {
        record.started(code);
    }
    Response::from_parts(parts, RecordedBody { body, record, code }.boxed_unsync())
}

/// Completes the record when the body has been sent or dropped.
struct RecordedBody {
    body: Body,
    record: Arc<AuditRecord>,
    code: u16,
}

impl http_body::Body for RecordedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> http_body::SizeHint {
        self.body.size_hint()
    }
}

impl Drop for RecordedBody {
    fn drop(&mut self) {
        self.record.complete(self.code);
    }
}
