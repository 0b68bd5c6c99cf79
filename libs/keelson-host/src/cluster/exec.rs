//! Runs a command in a pod, as `kubectl exec` does without a terminal or standard input.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures_util::StreamExt;
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::client::generate_key;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::api::{ApiClient, Body, StatusTexts, percent_encode};

const STDOUT_CHANNEL: u8 = 1;
const STDERR_CHANNEL: u8 = 2;
const STATUS_CHANNEL: u8 = 3;
const MAX_OUTPUT_BYTES: usize = 1 << 20;

/// Returns the standard output of a command that exits with 0. `pod_path` is the pod's path in the API.
pub async fn run(api: &ApiClient, pod_path: &str, command: &[String], timeout: Duration) -> Result<Vec<u8>> {
    let outcome = tokio::time::timeout(timeout, stream(api, pod_path, command)).await;
    outcome
        .ok()
        .with_context(|| format!("no response within {timeout:?}"))?
}

async fn stream(api: &ApiClient, pod_path: &str, command: &[String]) -> Result<Vec<u8>> {
    let words = String::from_iter(command.iter().map(|word| format!("&command={}", percent_encode(word))));
    let request = Request::get(format!("{pod_path}/exec?stdout=true&stderr=true{words}"))
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_VERSION, "13")
        .header(header::SEC_WEBSOCKET_KEY, generate_key())
        .header(header::SEC_WEBSOCKET_PROTOCOL, "v4.channel.k8s.io")
        .body(Body::default())?;
    let response = api.forward(request).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        api.read_body(response).await?;
        bail!("the server did not switch to WebSocket");
    }
    let connection = TokioIo::new(hyper::upgrade::on(response).await?);
    let mut socket = WebSocketStream::from_raw_socket(connection, Role::Client, None).await;

    let mut stdout = Vec::new();
    let mut stderr = Vec::new();
    while let Some(message) = socket.next().await {
        let Message::Binary(message) = message? else {
            continue;
        };
        match message.split_first() {
            Some((&STDOUT_CHANNEL, data)) => stdout.extend(data),
            Some((&STDERR_CHANNEL, data)) => stderr.extend(data),
            Some((&STATUS_CHANNEL, data)) if !data.is_empty() => {
                let status: StatusTexts = serde_json::from_slice(data)?;
                let cause = format!(
                    "{} {}",
                    status.message.unwrap_or_default(),
                    String::from_utf8_lossy(&stderr)
                );
                ensure!(status.status == "Success", "{}", cause.trim());
                return Ok(stdout);
            }
            _ => {}
        }
        ensure!(
            stdout.len() + stderr.len() <= MAX_OUTPUT_BYTES,
            "the output is too long"
        );
    }
    bail!("the connection closed before the command ended")
}
