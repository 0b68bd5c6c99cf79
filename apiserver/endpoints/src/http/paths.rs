//! Non-resource requests: discovery, documents, version, health, metrics.

use std::sync::Arc;

use api::{Error, schema};
use daemon::metrics::{CONTENT_TYPE, render as render_metrics};
use discovery::AggregatedVersion;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use serde::Serialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha512};
use types::text;

use super::body::{JSON, Request, Response, TEXT, build_response, full};
use super::negotiate::{PROTOBUF, ResponseFormat, SupportedFormats, is_served};
use super::router::{info, user};
use super::{ServerState, openapi, render};
use crate::aggregation::discovery as extensions;
use crate::usage;

const JWK_SET: HeaderValue = HeaderValue::from_static("application/jwk-set+json");

/// Serves a non-resource path.
///
/// # Errors
///
/// 404 for an unknown path, 405 for methods other than GET.
pub(crate) async fn handle(state: &Arc<ServerState>, request: &Request) -> Result<Response, Error> {
    let info = info(request);
    let path = info.attributes.path.as_str();
    if let Some((code, text)) = state.health.respond(path, request.uri().query().unwrap_or("")) {
        return Ok(plain(code, text));
    }
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return Err(Error::no_such_method());
    }
    let headers = request.headers();
    if let Some(page) = daemon::zpages::respond(path, http_server::accept(headers)) {
        return Ok(http_server::page_response::<Vec<u8>>(page).map(full));
    }
    let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
    let kinds = || state.registry.kinds();
    match parts.as_slice() {
        [""] => {
            let mut paths = discovery::root_paths(&kinds(), &state.health);
            extensions::add_paths(&state.aggregator.table(), &mut paths);
            indented(&json!({"paths": paths}))
        }
        ["metrics"] => Ok(metrics(render_metrics(&state.metrics.registry))),
        ["metrics", "slis"] => Ok(metrics(state.health.render_slis())),
        ["version"] => indented(&discovery::version()),
        ["keelson", "api-servers"] => match (state.members)() {
            Ok(servers) => indented(&json!({"servers": servers})),
            Err(reason) => Ok(build_response(StatusCode::SERVICE_UNAVAILABLE, TEXT, full(reason))),
        },
        ["keelson", "why", "pod"] => {
            let verdicts = state.explanations.pod(state, &user(request), &info.query).await?;
            Ok(plain(200, verdicts))
        }
        ["keelson", "why", "request"] => {
            let routing = state.explanations.request(state, &user(request), &info.query).await?;
            Ok(plain(200, routing))
        }
        ["api" | "apis"] => groups(state, headers, parts[0] == "api"),
        ["api", version] => listed(headers, discovery::resources(&kinds(), "", version)),
        ["apis", group] => {
            let own = discovery::group(&kinds(), group);
            listed(headers, extensions::group(&state.aggregator.table(), group, own))
        }
        ["apis", usage::GROUP, version] => listed(
            headers,
            usage::documents::discovery(version).map(|found| found.resources.clone()),
        ),
        ["apis", group, version] => listed(headers, discovery::resources(&kinds(), group, version)),
        [".well-known", "openid-configuration"] => Ok(document_of(JSON, &state.tokens.discovery_document())),
        ["openid", "v1", "jwks"] => Ok(document_of(JWK_SET, &state.tokens.key_set())),
        ["openapi", "v2"] => openapi::swagger(state, request).await,
        ["openapi", "v3"] => openapi::index(state).await,
        ["openapi", "v3", root @ ..] => openapi::version(state, request, root.join("/")).await,
        _ => Err(Error::no_such_path()),
    }
}

fn metrics(text: Vec<u8>) -> Response {
    build_response(StatusCode::OK, HeaderValue::from_static(CONTENT_TYPE), full(text))
}

/// Indented JSON, as upstream.
fn indented(value: &impl Serialize) -> Result<Response, Error> {
    let text = serde_json::to_vec_pretty(value).map_err(Error::internal)?;
    Ok(build_response(StatusCode::OK, JSON, full(text)))
}

/// A document for verifiers of service-account tokens; cacheable for an hour, as upstream.
fn document_of(content_type: HeaderValue, value: &Value) -> Response {
    let mut response = build_response(StatusCode::OK, content_type, full(value.to_string()));
    let caching = HeaderValue::from_static("public, max-age=3600");
    response.headers_mut().insert(header::CACHE_CONTROL, caching);
    response
}

/// A plain text response with `nosniff`.
pub(crate) fn plain(code: u16, text: String) -> Response {
    let status = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = build_response(status, TEXT, full(text));
    let sniffing = HeaderValue::from_static("nosniff");
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, sniffing);
    response
}

/// A legacy discovery object in the requested encoding.
fn listed(headers: &HeaderMap, value: Option<Value>) -> Result<Response, Error> {
    let value = value.ok_or_else(Error::no_such_path)?;
    let kind = value.get("kind").and_then(Value::as_str).unwrap_or_default();
    let message = schema::for_kind("", "v1", kind);
    render::value(
        &value,
        message,
        ResponseFormat::from_accept(headers, SupportedFormats::NO_TABLES)?,
        StatusCode::OK,
    )
}

/// Serves `/api` and `/apis` in the form of the first supported `Accept` clause.
fn groups(state: &ServerState, headers: &HeaderMap, core: bool) -> Result<Response, Error> {
    let kinds = state.registry.kinds();
    let accept = headers
        .get_all(header::ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok());
    for clause in accept.flat_map(|value| value.split(',')).map(str::trim) {
        if let Some((form, protobuf)) = AggregatedVersion::parse(clause) {
            let mut list = discovery::aggregated(&kinds, core, form);
            if !clause.split(';').any(|parameter| parameter.trim() == "profile=nopeer") {
                state.peers.add_to_discovery(&mut list, core);
            }
            if !core {
                extensions::add_aggregated(&state.aggregator.table(), &mut list);
            }
            return aggregated(headers, &list, form, protobuf);
        }
        if is_served(clause) {
            break;
        }
    }
    let mut response = match core {
        true => listed(headers, Some(discovery::core_versions(&state.address))),
        false => {
            let mut groups = discovery::groups(&kinds);
            extensions::add_groups(&state.aggregator.table(), &mut groups);
            listed(headers, Some(groups))
        }
    }?;
    response
        .headers_mut()
        .insert(header::VARY, HeaderValue::from_static("Accept"));
    Ok(response)
}

fn aggregated(headers: &HeaderMap, list: &Value, form: AggregatedVersion, protobuf: bool) -> Result<Response, Error> {
    let version = form.version();
    let schema = schema::for_kind("apidiscovery.k8s.io", version, "APIGroupDiscoveryList");
    let message = schema.filter(|_| protobuf);
    let text = text::to_ordered_json(list, schema);
    let hash: String = Sha512::digest(&text).iter().map(|byte| format!("{byte:02X}")).collect();
    let etag = format!("\"{hash}\"");
    let mut response = Response::new(full(""));
    if openapi::etag_matches(headers, &etag) {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    } else if let Some(message) = message {
        let raw = api::codec::value_to_proto(message, list).map_err(Error::internal)?;
        let api_version = format!("apidiscovery.k8s.io/{version}");
        *response.body_mut() = full(api::codec::wrap(&api_version, "APIGroupDiscoveryList", &raw));
    } else {
        *response.body_mut() = full(text);
    }
    let media = if message.is_some() {
        PROTOBUF
    } else {
        "application/json"
    };
    let content_type = format!("{media};g=apidiscovery.k8s.io;v={version};as=APIGroupDiscoveryList");
    for (name, value) in [
        (header::CONTENT_TYPE, content_type.as_str()),
        (header::ETAG, &etag),
        (header::VARY, "Accept"),
    ] {
        if let Ok(value) = HeaderValue::from_str(value) {
            response.headers_mut().insert(name, value);
        }
    }
    Ok(response)
}
