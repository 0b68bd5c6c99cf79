//! Routes authorized requests to their handlers.

use std::sync::Arc;

use api::Error;
use http::header;
use http_body_util::BodyExt;
use registry::AuthorizedRequest;
use types::access::UserInfo;

use super::body::{BodyError, Request, Response};
use super::request_info::RequestInfo;
use super::{ServerState, paths, rest};
use crate::{aggregation, grpc, usage};

pub(crate) fn info(request: &Request) -> Arc<RequestInfo> {
    request
        .extensions()
        .get::<Arc<RequestInfo>>()
        .cloned()
        .unwrap_or_default()
}

/// The request's user; anonymous if authentication has not run.
pub(crate) fn user(request: &Request) -> Arc<UserInfo> {
    request
        .extensions()
        .get::<Arc<UserInfo>>()
        .cloned()
        .unwrap_or_else(|| Arc::new(UserInfo::anonymous()))
}

pub(crate) fn is_grpc(request: &Request) -> bool {
    request
        .headers()
        .get(header::CONTENT_TYPE)
        .is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// Hands the request to gRPC, the resource handlers or the path handlers. Rare branches are boxed here and below,
/// because every request allocates and copies a future as large as the largest branch.
pub(crate) async fn route(state: Arc<ServerState>, mut request: Request) -> Result<Response, Error> {
    if is_grpc(&request) {
        let response = Box::pin(grpc::receive::call(&state, request)).await?;
        return Ok(response.map(|body| body.map_err(BodyError::from).boxed_unsync()));
    }
    if let Some(peer) = request.extensions_mut().remove::<aggregation::peers::PeerRoute>() {
        return Box::pin(peer.forward(&state, &info(&request).attributes, request)).await;
    }
    match request.extensions_mut().remove::<AuthorizedRequest>() {
        Some(access) => rest::handle(state, access, request).await,
        None => match state.aggregator.remote_for_path(request.uri().path()) {
            Some(remote) => Ok(Box::pin(aggregation::serve(&state, &remote, request)).await),
            None => {
                let info = info(&request);
                match usage::is_metrics_request(&state, &info.attributes) {
                    true => Box::pin(usage::handle(&state, &info, request.headers())).await,
                    false => Box::pin(paths::handle(&state, &request)).await,
                }
            }
        },
    }
}
