//! Runs the diagnosis for the console, so that a browser need not download every pod.
//!
//! Each read is a request by the caller that passes the rest of the stack: impersonation, fairness, authorization and
//! audit.

use std::sync::Arc;
use std::time::Duration;

use api::Error;
use diagnosis::{Check, Get, Permit, ReadError, Scope, Source};
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use http_body_util::BodyExt;
use http_server::TlsPeer;
use jiff::Timestamp;
use tokio::sync::Semaphore;
use types::access::UserInfo;

use super::page::PageUser;
use crate::http::body::{self, Request, RequestBody, Response, full};
use crate::http::layer::Next;
use crate::http::query::Query;
use crate::http::{ServerState, guard, router};
use crate::tenant_turns::TenantTurns;

/// Not under `/console/`, which `keelson console` forwards with its certificate before anybody has logged in.
pub(super) const PATH: &str = "/console-api/problems";
/// Each diagnosis holds a snapshot in memory.
const MAX_RUNNING: usize = 8;
/// The snapshots together may take a quarter of the server's memory.
const MEMORY_DIVISOR: usize = 4;
const MIN_MEMORY_BYTES: usize = 32 << 20;
const MAX_WAIT: Duration = Duration::from_secs(10);
const MAX_DURATION: Duration = Duration::from_secs(60);

pub(super) struct Diagnoses {
    running: Arc<Semaphore>,
    /// One permit for each tenant and check, so that no tenant takes all of `running`.
    turns: TenantTurns,
}

impl Diagnoses {
    pub(super) fn new() -> Self {
        Self {
            running: Arc::new(Semaphore::new(MAX_RUNNING)),
            turns: TenantTurns::default(),
        }
    }

    /// Handles an authenticated `GET PATH?check=C[&namespace=N][&kind=K&name=O]`.
    pub(super) async fn serve(&self, state: Arc<ServerState>, request: Request, next: Next) -> Result<Response, Error> {
        let user = router::user(&request);
        if *user == UserInfo::anonymous() {
            return Err(Error::unauthorized("Unauthorized"));
        }
        let (head, _) = request.into_parts();
        let query = Query::parse(head.uri.query().unwrap_or_default());
        let check = Check::parse(query.get("check")).ok_or_else(|| Error::bad_request("check: unknown name"))?;
        let object = Some((query.get("kind"), query.get("name"))).filter(|(kind, _)| !kind.is_empty());
        let scope = Scope {
            namespace: query.get("namespace"),
            checks: &[check],
            object,
        };
        if !diagnosis::is_plain_name(scope.namespace) {
            return Err(Error::bad_request("namespace: invalid name"));
        }
        let turn = self.turns.of(&user, query.get("check"));
        let permits = tokio::time::timeout(MAX_WAIT, async {
            (turn.acquire_owned().await, self.running.clone().acquire_owned().await)
        });
        let permits = permits
            .await
            .map_err(|_| Error::too_many_requests("too many diagnoses are running", 5))?;

        let impersonation = head
            .headers
            .iter()
            .filter(|(name, _)| name.as_str().starts_with("impersonate-"));
        let impersonation = impersonation
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect();
        let peer = head.extensions.get::<TlsPeer>().cloned();
        let caller = Caller {
            state,
            next,
            user,
            impersonation,
            peer,
            permits: Arc::new(permits),
        };
        let report = tokio::time::timeout(MAX_DURATION, diagnosis::diagnose(&caller, &scope, Timestamp::now())).await;
        let report = report.map_err(|_| Error::timeout("the diagnosis took too long; select a namespace", 0))?;
        let json = serde_json::to_vec(&report).map_err(Error::internal)?;
        if !super::lists(&head.headers, header::ACCEPT_ENCODING, "gzip") {
            return Ok(body::build_response(StatusCode::OK, body::JSON, full(json)));
        }
        let mut response = body::build_response(StatusCode::OK, body::JSON, full(super::gzip(&json)));
        response
            .headers_mut()
            .insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        Ok(response)
    }
}

struct Caller {
    state: Arc<ServerState>,
    next: Next,
    user: Arc<UserInfo>,
    impersonation: HeaderMap,
    /// For the source address in the audit log.
    peer: Option<TlsPeer>,
    permits: Permit,
}

impl Source for Caller {
    fn permit(&self) -> Option<Permit> {
        Some(self.permits.clone())
    }

    fn memory_limit(&self) -> usize {
        (self.state.registry.memory_limit() / MEMORY_DIVISOR / MAX_RUNNING).max(MIN_MEMORY_BYTES)
    }

    fn get<'a>(&'a self, get: Get<'a>) -> BoxFuture<'a, Result<Vec<u8>, ReadError>> {
        Box::pin(async move {
            let mut request = Request::new(RequestBody::empty());
            *request.uri_mut() = get.path.parse().map_err(ReadError::other)?;
            let headers = request.headers_mut();
            headers.clone_from(&self.impersonation);
            headers.insert(header::ACCEPT, HeaderValue::from_static(get.accept));
            headers.insert(
                header::USER_AGENT,
                HeaderValue::from_static("keelson-console-diagnosis"),
            );
            request.extensions_mut().insert(PageUser(self.user.clone()));
            if let Some(peer) = &self.peer {
                request.extensions_mut().insert(peer.clone());
            }
            let response = guard::identify(self.state.clone(), request, self.next.clone()).await;
            let (head, mut body) = response
                .map_err(|error| ReadError::from_status(error.code, error.message.clone()))?
                .into_parts();
            let mut bytes = Vec::new();
            while let Some(frame) = body.frame().await {
                let data = frame.map_err(ReadError::other)?.into_data().unwrap_or_default();
                if bytes.len() + data.len() > get.max_bytes {
                    return Err(ReadError::too_large());
                }
                bytes.extend_from_slice(&data);
            }
            match head.status.is_success() {
                true => Ok(bytes),
                false => Err(ReadError::from_response(head.status.as_u16(), &bytes)),
            }
        })
    }
}
