//! OpenAPI documents over HTTP: encoding negotiation, ETag, caching, compression.

use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use api::Error;
use discovery::openapi::{DocumentEncoding, OpenApiDocument};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use jiff::Timestamp;

use super::ServerState;
use super::body::{Request, Response, build_response, full, json};
use super::negotiate::accepts_gzip;
use super::router::info;
use crate::aggregation::discovery as extensions;
use crate::usage;

const V2_JSON: &str = "application/json";
const V2_PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";
/// The spelling of older clients. `@` is invalid in a media type, so it is never sent back.
const V2_PROTOBUF_OLD: &str = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";
const V3_PROTOBUF: &str = "application/com.github.proto-openapi.spec.v3.v1.0+protobuf";
const V3_PROTOBUF_OLD: &str = "application/com.github.proto-openapi.spec.v3@v1.0+protobuf";
/// Cache lifetime of a document addressed by its hash.
const A_YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// Serves `/openapi/v2`.
///
/// # Errors
///
/// 500 if the document cannot be built.
pub(crate) async fn swagger(state: &Arc<ServerState>, request: &Request) -> Result<Response, Error> {
    let Some((encoding, content_type)) = negotiate(request.headers(), &[V2_PROTOBUF, V2_PROTOBUF_OLD]) else {
        return Ok(not_acceptable());
    };
    let document = run_blocking(state, move |state| {
        state.documents.swagger(&state.registry.kinds(), encoding)
    })
    .await?;
    deliver(request.headers(), document, content_type)
}

/// Serves `/openapi/v3`.
///
/// # Errors
///
/// 500 if the documents cannot be built.
pub(crate) async fn index(state: &Arc<ServerState>) -> Result<Response, Error> {
    let mut index = run_blocking(state, |state| state.documents.index(&state.registry.kinds())).await?;
    extensions::add_openapi(&state.aggregator.table(), &mut index);
    Ok(json(StatusCode::OK, &index))
}

/// Serves `/openapi/v3/<root>`.
///
/// # Errors
///
/// 404 for an unknown root, 500 if the document cannot be built.
pub(crate) async fn version(state: &Arc<ServerState>, request: &Request, root: String) -> Result<Response, Error> {
    let Some((encoding, content_type)) = negotiate(request.headers(), &[V3_PROTOBUF, V3_PROTOBUF_OLD]) else {
        return Ok(not_acceptable());
    };
    let path = root.clone();
    let found = run_blocking(state, move |state| {
        let metrics = usage::versions()
            .iter()
            .find(|version| path == format!("apis/{}/{version}", usage::GROUP));
        if let (DocumentEncoding::Json, Some(version)) = (encoding, metrics) {
            return usage::documents::openapi(version).map(Some);
        }
        state.documents.version(&state.registry.kinds(), &path, encoding)
    })
    .await?;
    let document = found.ok_or_else(Error::no_such_path)?;
    let info = info(request);
    let hash = info.query.get("hash");
    if !hash.is_empty() && hash != document.etag {
        let mut moved = build_response(
            StatusCode::MOVED_PERMANENTLY,
            HeaderValue::from_static("text/html; charset=utf-8"),
            full(""),
        );
        set(
            &mut moved,
            header::LOCATION,
            &format!("/openapi/v3/{root}?hash={}", document.etag),
        );
        return Ok(moved);
    }
    let mut response = deliver(request.headers(), document, content_type)?;
    if !hash.is_empty() {
        // A document addressed by its hash never changes.
        set(&mut response, header::CACHE_CONTROL, "public, immutable");
        let expires = Timestamp::now().saturating_add(A_YEAR).map_err(Error::internal)?;
        set(
            &mut response,
            header::EXPIRES,
            &expires.strftime("%a, %d %b %Y %H:%M:%S GMT").to_string(),
        );
    }
    Ok(response)
}

/// Runs slow work on the blocking pool.
async fn run_blocking<T: Send + 'static>(
    state: &Arc<ServerState>,
    make: impl FnOnce(&ServerState) -> std::io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let state = state.clone();
    let result = tokio::task::spawn_blocking(move || make(&state)).await;
    result.map_err(Error::internal)?.map_err(Error::internal)
}

/// The first supported `Accept` clause, with the response content type; `None` if there is none. The first element of
/// `protobuf` is the response type.
fn negotiate(headers: &HeaderMap, protobuf: &[&'static str; 2]) -> Option<(DocumentEncoding, &'static str)> {
    let accept = headers
        .get(header::ACCEPT)
        .and_then(|value| value.to_str().ok())
        .unwrap_or("*/*");
    accept
        .split(',')
        .find_map(|clause| match clause.split(';').next()?.trim() {
            "" | "*/*" | "application/*" | V2_JSON => Some((DocumentEncoding::Json, V2_JSON)),
            ty if protobuf.contains(&ty) => Some((DocumentEncoding::Protobuf, protobuf[0])),
            _ => None,
        })
}

fn not_acceptable() -> Response {
    build_response(StatusCode::NOT_ACCEPTABLE, super::body::TEXT, full(""))
}

fn set(response: &mut Response, name: header::HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        response.headers_mut().insert(name, value);
    }
}

/// Whether `If-None-Match` matches the ETag.
pub(crate) fn etag_matches(headers: &HeaderMap, etag: &str) -> bool {
    let etags = headers
        .get(header::IF_NONE_MATCH)
        .and_then(|value| value.to_str().ok())
        .unwrap_or("");
    etags
        .split(',')
        .map(|tag| tag.trim().trim_start_matches("W/"))
        .any(|tag| tag == "*" || tag == etag)
}

fn deliver(headers: &HeaderMap, document: OpenApiDocument, content_type: &'static str) -> Result<Response, Error> {
    let etag = format!("\"{}\"", document.etag);
    let zipped = accepts_gzip(headers);
    let mut response = if etag_matches(headers, &etag) {
        let mut response = Response::new(full(""));
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else if zipped {
        let mut response = build_response(
            StatusCode::OK,
            HeaderValue::from_static(content_type),
            full(document.packed),
        );
        set(&mut response, header::CONTENT_ENCODING, "gzip");
        response
    } else {
        let mut plain = Vec::new();
        let mut unpacked = flate2::read::GzDecoder::new(&document.packed[..]);
        unpacked.read_to_end(&mut plain).map_err(Error::internal)?;
        build_response(StatusCode::OK, HeaderValue::from_static(content_type), full(plain))
    };
    set(&mut response, header::ETAG, &etag);
    set(&mut response, header::VARY, "Accept, Accept-Encoding");
    Ok(response)
}
