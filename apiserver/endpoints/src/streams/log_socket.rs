//! Logs over WebSocket, as browsers and upstream's conformance tests request them: the same bytes, framed as messages.

use std::future::ready;

use api::Error;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::once;
use http::StatusCode;
use http_body_util::BodyExt;
use streaming::upgrade::{AcceptedUpgrade, is_upgrade};
use streaming::websocket;

use super::accept;
use crate::http::body::{Request, Response, full};
use crate::revocation::ClientUpgrade;

/// With this subprotocol, messages are text.
const BASE64: &str = "base64.binary.k8s.io";
/// A client may omit the subprotocol.
const PROTOCOLS: &[&str] = &["binary.k8s.io", BASE64, ""];

pub(crate) struct LogSocket {
    accepted: AcceptedUpgrade,
    upgrade: ClientUpgrade,
}

impl LogSocket {
    /// `None` if the request is not an upgrade.
    ///
    /// # Errors
    ///
    /// 403 for unsupported protocols.
    pub(crate) fn from_request(request: &mut Request) -> Result<Option<Self>, Error> {
        if !is_upgrade(request.headers()) {
            return Ok(None);
        }
        let accepted = accept(request.headers(), &[], PROTOCOLS)?;
        let upgrade = ClientUpgrade::of(request);
        Ok(Some(Self { accepted, upgrade }))
    }

    /// Streams the response body over the WebSocket. Error responses are returned unchanged.
    pub(crate) fn answer(self, response: Response) -> Response {
        if response.status() != StatusCode::OK {
            return response;
        }
        let text = self.accepted.protocol == BASE64;
        // An empty first message signals that the connection is established. A broken stream ends like a complete one.
        let pieces = response.into_body().into_data_stream();
        let pieces = pieces
            .take_while(|piece| ready(piece.is_ok()))
            .filter_map(|piece| ready(piece.ok()));
        let messages = once(ready(Bytes::new())).chain(pieces).map(move |piece| match text {
            true => STANDARD.encode(piece).into(),
            false => piece,
        });
        let upgrade = self.upgrade;
        // The task ends with the body. A followed log ends at server shutdown.
        daemon::spawn(async move {
            match upgrade.connection().await {
                Ok(connection) => websocket::send_each(connection, text, messages).await,
                Err(error) => tracing::debug!(%error, "connection not upgraded"),
            }
        });
        self.accepted.response::<()>().map(|()| full(""))
    }
}
