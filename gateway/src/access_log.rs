//! The access log: one line per request on standard output, which is the journal under systemd.
//!
//! Requests never wait for it. A dedicated thread writes the lines; if it falls behind, lines are dropped and counted.

use std::io::Write;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use http_body::{Body, Frame, SizeHint};
use serde::Serialize;

use crate::actions::RouteOwner;

/// The capacity of the line queue.
const QUEUE_CAPACITY: usize = 10_000;

/// The format of the access log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum AccessLogFormat {
    /// The combined log format of nginx and Apache.
    Common,
    /// One JSON object per line.
    Json,
}

/// One request and its response.
#[derive(Debug)]
pub(crate) struct AccessLogEntry {
    /// When the request arrived.
    pub at: jiff::Timestamp,
    pub client: IpAddr,
    pub method: http::Method,
    pub host: String,
    /// Path and query.
    pub target: String,
    pub version: http::Version,
    /// The `Referer` header.
    pub referrer: Option<String>,
    pub agent: Option<String>,
    /// The route that matched.
    pub route: Option<Arc<RouteOwner>>,
    /// The pod that responded.
    pub endpoint: Option<std::net::SocketAddr>,
    pub status: StatusCode,
    /// The start time, for the duration.
    pub started: Instant,
}

impl AccessLogEntry {
    /// A header's value as text, if present.
    pub(crate) fn header_text(headers: &HeaderMap, name: &http::HeaderName) -> Option<String> {
        let value = headers.get(name)?;
        Some(String::from_utf8_lossy(value.as_bytes()).into_owned())
    }

    fn line(&self, format: AccessLogFormat, bytes: u64) -> String {
        let version = format!("{:?}", self.version);
        let seconds = self.started.elapsed().as_secs_f64();
        match format {
            AccessLogFormat::Common => {
                // Escape quotes and control characters, so that a client cannot forge fields or lines.
                let quoted = |text: &str| {
                    let mut escaped = String::with_capacity(text.len() + 2);
                    for sign in text.chars() {
                        match sign {
                            '"' | '\\' => escaped.extend(['\\', sign]),
                            sign if sign.is_control() => escaped.push_str(&sign.escape_default().to_string()),
                            sign => escaped.push(sign),
                        }
                    }
                    escaped
                };
                let at = self.at.strftime("%d/%b/%Y:%H:%M:%S +0000");
                format!(
                    "{} - - [{at}] \"{} {} {version}\" {} {bytes} \"{}\" \"{}\"",
                    self.client,
                    self.method,
                    quoted(&self.target),
                    self.status.as_u16(),
                    quoted(self.referrer.as_deref().unwrap_or("-")),
                    quoted(self.agent.as_deref().unwrap_or("-")),
                )
            }
            AccessLogFormat::Json => {
                #[derive(Serialize)]
                struct JsonLogLine<'a> {
                    time: String,
                    client: IpAddr,
                    method: &'a str,
                    host: &'a str,
                    path: &'a str,
                    protocol: &'a str,
                    status: u16,
                    bytes: u64,
                    seconds: f64,
                    #[serde(skip_serializing_if = "Option::is_none")]
                    route: Option<String>,
                    #[serde(skip_serializing_if = "Option::is_none")]
                    endpoint: Option<std::net::SocketAddr>,
                    #[serde(skip_serializing_if = "Option::is_none")]
                    referrer: Option<&'a str>,
                    #[serde(skip_serializing_if = "Option::is_none")]
                    agent: Option<&'a str>,
                }
                let line = JsonLogLine {
                    time: self.at.to_string(),
                    client: self.client,
                    method: self.method.as_str(),
                    host: &self.host,
                    path: &self.target,
                    protocol: &version,
                    status: self.status.as_u16(),
                    bytes,
                    seconds: (seconds * 1e6).round() / 1e6,
                    route: self.route.as_ref().map(ToString::to_string),
                    endpoint: self.endpoint,
                    referrer: self.referrer.as_deref(),
                    agent: self.agent.as_deref(),
                };
                serde_json::to_string(&line).unwrap_or_default()
            }
        }
    }
}

/// A handle to the access log. Clones write to the same log.
#[derive(Clone, Debug)]
pub struct AccessLog {
    format: AccessLogFormat,
    lines: SyncSender<String>,
    left_out: Arc<AtomicU64>,
}

impl AccessLog {
    /// Starts the writer thread.
    ///
    /// # Errors
    ///
    /// If the thread cannot be spawned.
    pub(crate) fn start(format: AccessLogFormat, out: impl Write + Send + 'static) -> std::io::Result<Self> {
        let (lines, receiver) = sync_channel(QUEUE_CAPACITY);
        let left_out = Arc::new(AtomicU64::new(0));
        let dropped = left_out.clone();
        std::thread::Builder::new()
            .name("journal".to_owned())
            .spawn(move || write_lines(&receiver, out, &dropped))?;
        Ok(Self {
            format,
            lines,
            left_out,
        })
    }

    fn add(&self, entry: &AccessLogEntry, bytes: u64) {
        if self.lines.try_send(entry.line(self.format, bytes)).is_err() {
            self.left_out.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Wraps a response body, so that the entry is logged when the body is dropped.
    pub(crate) fn log_on_drop<B>(&self, entry: AccessLogEntry, body: B) -> LoggedBody<B> {
        LoggedBody {
            body,
            note: PendingLogEntry {
                log: self.clone(),
                entry,
                bytes: 0,
            },
        }
    }
}

fn write_lines(lines: &Receiver<String>, mut out: impl Write, left_out: &AtomicU64) {
    while let Ok(first) = lines.recv() {
        let mut text = first + "\n";
        for more in lines.try_iter().take(1000) {
            text += &more;
            text.push('\n');
        }
        // There is nowhere to report a failed write.
        let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
        let missing = left_out.swap(0, Ordering::Relaxed);
        if missing > 0 {
            tracing::warn!(missing, "dropped access log lines because the output is too slow");
        }
    }
}

/// Logs its entry when dropped.
#[derive(Debug)]
struct PendingLogEntry {
    log: AccessLog,
    entry: AccessLogEntry,
    bytes: u64,
}

impl Drop for PendingLogEntry {
    fn drop(&mut self) {
        self.log.add(&self.entry, self.bytes);
    }
}

/// A response body that counts its bytes for the access log.
#[derive(Debug)]
pub(crate) struct LoggedBody<B> {
    body: B,
    note: PendingLogEntry,
}

impl<B: Body<Data = Bytes> + Unpin> Body for LoggedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(data) = frame.data_ref()
        {
            self.note.bytes += data.len() as u64;
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_input_is_escaped() {
        let entry = AccessLogEntry {
            at: "2026-01-02T03:04:05Z".parse().unwrap(),
            client: "192.0.2.1".parse().unwrap(),
            method: http::Method::GET,
            host: "a.test".to_owned(),
            target: "/x\"y".to_owned(),
            version: http::Version::HTTP_11,
            referrer: None,
            agent: Some("a\" 200\n\u{1b}[2J".to_owned()),
            route: None,
            endpoint: None,
            status: StatusCode::OK,
            started: Instant::now(),
        };
        assert_eq!(
            entry.line(AccessLogFormat::Common, 7),
            r#"192.0.2.1 - - [02/Jan/2026:03:04:05 +0000] "GET /x\"y HTTP/1.1" 200 7 "-" "a\" 200\n\u{1b}[2J""#
        );
        let json = entry.line(AccessLogFormat::Json, 7);
        let read: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!(read["agent"], "a\" 200\n\u{1b}[2J");
        assert!(!json.contains('\n'));
    }
}
