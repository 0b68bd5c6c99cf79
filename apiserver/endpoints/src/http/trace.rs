//! Records an OpenTelemetry span for each sampled request.

use std::sync::Arc;

use api::Error;
use traces::{Span, SpanContext, SpanKind};
use types::access::UserInfo;

use super::ServerState;
use super::body::{Request, Response};
use super::layer::Next;
use super::router::info;

/// Only these groups may ask for their requests to be traced, or any tenant could flood the collector.
const TRUSTED_GROUPS: [&str; 2] = ["system:masters", "system:monitoring"];

pub(crate) async fn record(_: Arc<ServerState>, request: Request, next: Next) -> Result<Response, Error> {
    let user = request.extensions().get::<Arc<UserInfo>>();
    let is_trusted = || user.is_some_and(|user| user.groups.iter().any(|group| TRUSTED_GROUPS.contains(&&**group)));
    let header = request.headers().get("traceparent").filter(|_| is_trusted());
    let parent = header.and_then(|header| SpanContext::parse(header.to_str().ok()?));
    let name = || match &info(&request).attributes {
        request_attributes if request_attributes.is_resource => {
            format!("{} {}", request_attributes.verb, request_attributes.resource)
        }
        request_attributes => format!("{} {}", request.method(), request_attributes.path),
    };
    let Some(mut span) = Span::start(SpanKind::Server, parent, name) else {
        return next.run(request).await;
    };
    span.set_text("http.request.method", request.method().as_str());
    span.set_text("url.path", request.uri().path());
    span.set_text("user.name", user.map_or("", |user| &user.name));
    let outcome = next.run(request).await;
    let code = outcome
        .as_ref()
        .map_or_else(|error| error.code, |response| response.status().as_u16());
    span.set_number("http.response.status_code", code.into());
    if let Some(error) = outcome.as_ref().err().filter(|error| error.code >= 500) {
        span.set_error(&error.message);
    }
    outcome
}
