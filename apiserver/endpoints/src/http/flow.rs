//! Priority and fairness layer: a request waits for a seat and holds it until the response is sent.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::Error;
use futures_util::StreamExt;
use http::{HeaderName, HeaderValue, StatusCode, header};
use http_body::Body as _;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use types::access::RequestAttributes;

use super::ServerState;
use super::body::{Body, BodyError, Request, Response, TEXT, build_response, full};
use super::layer::Next;
use super::metrics::QueueWait;
use super::router::{info, is_grpc, user};
use super::timeout::REQUEST_TIMEOUT;
use crate::expiring::ExpiringStream;
use crate::flowcontrol::{self, ClassificationUids, TooManyRequests, call};

/// The Raft service between API servers is never queued behind client requests.
const RAFT: &str = "/keelson.raft.";
const SCHEMA_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-flowschema-uid");
const LEVEL_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid");

/// Responds with 429 if the request is rejected.
pub(crate) async fn queue(state: Arc<ServerState>, request: Request, next: Next) -> Result<Response, Error> {
    if request.uri().path().starts_with(RAFT) {
        return next.run(request).await;
    }
    if is_grpc(&request) {
        return call::scope(state.flow.clone(), next.run(request)).await;
    }
    let (info, user) = (info(&request), user(&request));
    let watch = info.attributes.verb == "watch";
    if info.is_long_running() && !watch {
        return next.run(request).await;
    }
    let count = count(&state, &info.attributes);
    let width = |nominal| flowcontrol::width(&info, count, nominal);
    let permit = match state.flow.admit(&user, &info.attributes, width).await {
        Ok(permit) => permit,
        Err(TooManyRequests(uids)) => {
            record_uids(&request, &uids);
            return Ok(too_many());
        }
    };
    record_uids(&request, &permit.uids);
    let mut response = next.run(request).await?;
    response.extensions_mut().insert(QueueWait(permit.waited));
    // A watch releases its seat once established; other responses hold it until fully sent or timed out.
    if watch || response.body().size_hint().exact().is_some() {
        return Ok(response);
    }
    Ok(response.map(|body| seated_body(body, permit, REQUEST_TIMEOUT)))
}

/// Number of objects of the resource that a list or watch scans.
fn count(state: &ServerState, a: &RequestAttributes) -> u64 {
    let lists = matches!(a.verb.as_str(), "list" | "watch");
    let kind = lists
        .then(|| state.registry.find(&a.group, &a.version, &a.resource))
        .flatten();
    kind.map_or(0, |kind| state.metrics.count(&kind.group_resource()))
}

/// The request's classification, for the headers of any response, including errors.
#[derive(Clone)]
pub(crate) struct FlowUids(pub Arc<OnceLock<ClassificationUids>>);

fn record_uids(request: &Request, uids: &ClassificationUids) {
    if let Some(FlowUids(slot)) = request.extensions().get::<FlowUids>() {
        // Each request passes here only once.
        let _ = slot.set(uids.clone());
    }
}

/// Adds the FlowSchema and priority level UIDs, not their names, to the response.
pub(crate) fn add_uid_headers(response: &mut Response, uids: &ClassificationUids) {
    for (name, uid) in [(SCHEMA_UID, &uids.schema), (LEVEL_UID, &uids.level)] {
        if let Ok(value) = HeaderValue::from_str(uid)
            && !uid.is_empty()
        {
            response.headers_mut().insert(name, value);
        }
    }
}

fn too_many() -> Response {
    let mut response = build_response(
        StatusCode::TOO_MANY_REQUESTS,
        TEXT,
        full(format!("{}\n", flowcontrol::TOO_MANY_REQUESTS)),
    );
    let headers = response.headers_mut();
    headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// A response body that holds its request's seat.
///
/// After the request timeout both are dropped, so a client that does not read holds no resources and gets a truncated
/// response.
fn seated_body(body: Body, seat: impl Send + 'static, limit: Duration) -> Body {
    let frames = BodyStream::new(body).inspect(move |_| {
        let _held = &seat;
    });
    let timeout = Err(BodyError::from("the response was not read in time"));
    StreamBody::new(ExpiringStream::new(frames, limit, Some(timeout))).boxed_unsync()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::http::body::stream;

    #[tokio::test]
    async fn unread_response_is_dropped_with_its_seat() {
        let (seat, given_up) = tokio::sync::oneshot::channel::<()>();
        let (kept, dropped) = tokio::sync::oneshot::channel::<()>();
        let endless = futures_util::stream::once(async move {
            let _kept = kept;
            std::future::pending::<Result<Bytes, BodyError>>().await
        });
        let mut body = seated_body(stream(endless), seat, Duration::from_millis(20));
        // This also applies to a reader that is waiting for more data.
        assert!(body.frame().await.is_some_and(|frame| frame.is_err()));
        assert!(given_up.await.is_err() && dropped.await.is_err());
    }
}
