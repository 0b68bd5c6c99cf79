//! Watch responses: a stream of frames in the negotiated format.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use api::Error;
use api::codec::{self, Encoding};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use daemon::Shutdown;
use discovery::columns;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt};
use http::{HeaderMap, StatusCode};
use jiff::Timestamp;
use rand::Rng;
use registry::ServedResource;
use registry::watch::{ResourceWatch, WatchEventType, WatcherEvent, entry_at_revision};
use serde_json::{Value, json};
use store::{EntryChange, FrameEncoding, StoreEntry};
use streaming::{upgrade, websocket};
use tokio::time::{Instant, Sleep};
use types::table::IncludeObject;
use types::wire;

use super::body::{BodyError, Response, build_response, full, stream};
use super::metrics::{GaugeGuard, WatchMeter};
use super::negotiate::{ResponseForm, ResponseFormat};
use super::{gzip_stream, render};
use crate::expiring::ExpiringStream;
use crate::revocation::ClientUpgrade;

/// Upstream sends a bookmark about every minute.
const BOOKMARK_EVERY: Duration = Duration::from_secs(60);
/// How long before the deadline the last bookmark is sent.
const LAST_BOOKMARK: Duration = Duration::from_secs(2);
/// Upstream's `--min-request-timeout`: a watch without a timeout lasts between one and two of these.
const MIN_TIMEOUT: u64 = 1800;

struct RestWatch {
    watch: ResourceWatch,
    encoder: WatchEncoder,
    deadline: Instant,
    /// This and `shutdown` stay registered between events, since registering takes locks that all watches share.
    timer: Pin<Box<Sleep>>,
    shutdown: BoxFuture<'static, ()>,
    finished: bool,
    meter: WatchMeter,
    _gauge: GaugeGuard,
}

pub(crate) struct WatchResponseOptions {
    /// Form and encoding of the events.
    pub format: ResponseFormat,
    pub include: IncludeObject,
    /// The client's `timeoutSeconds`.
    pub timeout: Option<i64>,
}

/// A running watch as frames; several events may be in one.
pub(crate) fn frames(
    watch: ResourceWatch,
    terms: &WatchResponseOptions,
    shutdown: Shutdown,
    (gauge, meter): (GaugeGuard, WatchMeter),
) -> impl Stream<Item = Bytes> + Send + 'static {
    let seconds = terms
        .timeout
        .and_then(|t| u64::try_from(t).ok())
        .filter(|t| *t > 0)
        .unwrap_or_else(|| rand::rng().random_range(MIN_TIMEOUT..2 * MIN_TIMEOUT));
    let timeout = Duration::from_secs(seconds.min(1 << 30));
    let now = Instant::now();
    let mut running = RestWatch {
        encoder: WatchEncoder {
            kind: watch.kind.clone(),
            format: terms.format,
            include: terms.include,
            headed: false,
        },
        watch,
        deadline: now + timeout,
        timer: Box::pin(tokio::time::sleep_until(now)),
        shutdown: Box::pin(shutdown.token().child_token().cancelled_owned()),
        finished: false,
        meter,
        _gauge: gauge,
    };
    running.schedule_bookmark(now);
    let frames = futures_util::stream::unfold(Box::new(running), |mut running| async move {
        let bytes = running.next().await?;
        Some((bytes, running))
    });
    ExpiringStream::new(frames, timeout, None)
}

pub(crate) fn watch_response(frames: impl Stream<Item = Bytes> + Send + 'static, format: ResponseFormat) -> Response {
    let frames = frames.map(Ok::<_, BodyError>);
    build_response(StatusCode::OK, format.watch_content_type(), stream(frames))
}

pub(crate) fn compressed_response(
    frames: impl Stream<Item = Bytes> + Send + 'static,
    format: ResponseFormat,
) -> Response {
    let chunks = gzip_stream::compress(frames).map(|chunk| chunk.map_err(BodyError::from));
    let mut response = build_response(StatusCode::OK, format.watch_content_type(), stream(chunks));
    render::mark_compressed(&mut response);
    response
}

/// Serves a watch over WebSocket, as browsers request it: one message per event.
///
/// # Errors
///
/// 400 if the request is not a WebSocket upgrade.
pub(crate) fn websocket_response(
    frames: impl Stream<Item = Bytes> + Send + 'static,
    format: ResponseFormat,
    headers: &HeaderMap,
    upgrade: ClientUpgrade,
) -> Result<Response, Error> {
    let response = upgrade::accept_plain_websocket(headers).map_err(|error| Error::bad_request(error.to_string()))?;
    let text = format.encoding != Encoding::Protobuf;
    let messages = frames.flat_map(move |frame| futures_util::stream::iter(split(frame, text)));
    daemon::spawn(async move {
        match upgrade.connection().await {
            Ok(connection) => websocket::send_each(connection, text, messages).await,
            Err(error) => tracing::debug!(%error, "connection not upgraded"),
        }
    });
    Ok(response.map(|()| full("")))
}

/// Splits a frame into events: lines of text, or length-prefixed messages.
fn split(mut frame: Bytes, text: bool) -> Vec<Bytes> {
    let mut events = Vec::new();
    while !frame.is_empty() {
        let end = match frame.first_chunk() {
            _ if text => frame.iter().position(|b| *b == b'\n').map_or(frame.len(), |at| at + 1),
            Some(length) => {
                let length = u32::from_be_bytes(*length) as usize;
                frame = frame.split_off(4);
                length.min(frame.len())
            }
            None => frame.len(),
        };
        events.push(frame.split_to(end));
    }
    events
}

impl RestWatch {
    /// A bookmark is due about every minute, and shortly before the end.
    fn schedule_bookmark(&mut self, now: Instant) {
        let last = self.deadline.checked_sub(LAST_BOOKMARK).unwrap_or(now);
        let due = match now + BOOKMARK_EVERY {
            regular if last > now => regular.min(last),
            regular => regular,
        };
        self.timer.as_mut().reset(due);
    }

    async fn next(&mut self) -> Option<Bytes> {
        while !self.finished {
            let outcome = tokio::select! {
                events = self.watch.next() => events?,
                () = &mut self.timer => {
                    self.schedule_bookmark(Instant::now());
                    Ok(self.watch.bookmark().into_iter().collect())
                }
                () = &mut self.shutdown => {
                    // A restart keeps little history. Without a current revision, most clients would have to relist.
                    self.finished = true;
                    Ok(self.watch.bookmark().into_iter().collect())
                }
            };
            let encoded = outcome.and_then(|events| {
                let bytes = self.encoder.encode(&events)?;
                self.meter.sent(events.len(), bytes.len());
                Ok(bytes)
            });
            let bytes = encoded.unwrap_or_else(|error| {
                self.finished = true;
                error_frame(&error, self.encoder.format.encoding)
            });
            if !bytes.is_empty() {
                return Some(bytes);
            }
        }
        None
    }
}

struct WatchEncoder {
    kind: Arc<ServedResource>,
    format: ResponseFormat,
    include: IncludeObject,
    /// Whether the table's columns have been sent.
    headed: bool,
}

impl WatchEncoder {
    fn encode(&mut self, events: &[WatcherEvent]) -> Result<Bytes, Error> {
        // Enough for typical JSON, so that the buffer need not grow. A single event reserves its exact size later.
        let sizes = events
            .iter()
            .filter_map(WatcherEvent::parts)
            .map(|(_, entry, _)| entry.value.len());
        let is_batch = events.len() > 1 && matches!(self.format.form, ResponseForm::Object);
        let mut out = Vec::with_capacity(if is_batch {
            sizes.map(|size| size + size / 2 + 128).sum()
        } else {
            0
        });
        for event in events {
            match (event, event.parts()) {
                (WatcherEvent::Bookmark { revision, initial }, _) => self.bookmark(*revision, *initial, &mut out)?,
                (_, Some((kind, entry, revision))) => match self.shared(event)? {
                    Some(frame) => out.extend_from_slice(&frame),
                    None => self.put(kind, &entry_at_revision(entry, revision), &mut out)?,
                },
                _ => {}
            }
        }
        Ok(out.into())
    }

    /// The frame shared by all watchers for a deletion, whose object needs a new revision stamp. Other events already
    /// have cached JSON.
    fn shared(&mut self, event: &WatcherEvent) -> Result<Option<Bytes>, Error> {
        let WatcherEvent::Shared(change) = event else {
            return Ok(None);
        };
        let (EntryChange::Delete { previous }, ResponseForm::Object, true) =
            (&change.change, self.format.form, self.shares_frames())
        else {
            return Ok(None);
        };
        let frame = if self.format.encoding == Encoding::Protobuf {
            FrameEncoding::Protobuf
        } else {
            FrameEncoding::Json
        };
        let mut failure = None;
        let bytes = change.frame(frame, || {
            let mut out = Vec::new();
            failure = self
                .put(
                    WatchEventType::Deleted,
                    &entry_at_revision(previous, Some(change.revision)),
                    &mut out,
                )
                .err();
            out.into()
        });
        let bytes = bytes.clone();
        failure.map_or(Ok(Some(bytes)), Err)
    }

    /// Whether the object is sent in its storage version, and so is the same for all watchers.
    fn shares_frames(&self) -> bool {
        self.kind.is_storage_version() && self.kind.custom().is_none()
    }

    fn put(&mut self, kind: WatchEventType, entry: &StoreEntry, out: &mut Vec<u8>) -> Result<(), Error> {
        if self.format.encoding == Encoding::Protobuf {
            let object = match self.format.form {
                ResponseForm::Metadata(api_version) => render::metadata(entry, api_version, Encoding::Protobuf)?,
                _ => self.kind.envelope(entry)?.into(),
            };
            proto_frame(kind.as_str(), &object, out);
            return Ok(());
        }
        let object = match self.format.form {
            ResponseForm::Object => self.kind.json(entry)?,
            ResponseForm::Metadata(api_version) => render::metadata(entry, api_version, Encoding::Json)?,
            ResponseForm::Table(api_version) => {
                let row = render::row(&self.kind, entry, self.include, api_version, Timestamp::now())?;
                self.table(api_version, entry.revision, &[row]).to_string().into()
            }
        };
        json_frame(kind.as_str(), &object, out);
        Ok(())
    }

    fn table(&mut self, api_version: &str, revision: u64, rows: &[Value]) -> Value {
        let mut table = json!({"kind": "Table", "apiVersion": api_version, "metadata": {"resourceVersion": revision.to_string()}, "rows": rows});
        table["columnDefinitions"] = if self.headed {
            Value::Null
        } else {
            columns::of_kind(&self.kind)
        };
        self.headed = true;
        table
    }

    fn bookmark(&mut self, revision: u64, initial: bool, out: &mut Vec<u8>) -> Result<(), Error> {
        let mut metadata = json!({"resourceVersion": revision.to_string()});
        if initial {
            metadata["annotations"] = json!({
                "k8s.io/initial-events-end": "true",
                "kubernetes.io/initial-events-list-blueprint": STANDARD.encode(self.empty_list()),
            });
        }
        let (api_version, kind) = match self.format.form {
            ResponseForm::Metadata(api_version) => (api_version.to_owned(), "PartialObjectMetadata"),
            ResponseForm::Table(api_version) if self.include != IncludeObject::Object => {
                (api_version.to_owned(), "PartialObjectMetadata")
            }
            _ => (self.kind.api_version(), &*self.kind.info.kind),
        };
        let object = json!({"kind": kind, "apiVersion": api_version, "metadata": metadata});
        if self.format.encoding == Encoding::Protobuf {
            let message = codec::value_to_proto(self.kind.info.message, &json!({"metadata": metadata}))
                .map_err(Error::internal)?;
            proto_frame("BOOKMARK", &codec::wrap(&api_version, kind, &message), out);
            return Ok(());
        }
        let object = match self.format.form {
            ResponseForm::Table(api_version) => {
                let row = json!({"cells": [], "object": object});
                self.table(api_version, revision, &[row])
            }
            _ => object,
        };
        json_frame("BOOKMARK", object.to_string().as_bytes(), out);
        Ok(())
    }
}

impl WatchEncoder {
    /// The empty list from which a watch-list client rebuilds the list response.
    fn empty_list(&self) -> Vec<u8> {
        let (api_version, kind) = match self.format.form {
            ResponseForm::Metadata(api_version) => (api_version.to_owned(), "PartialObjectMetadataList"),
            _ => (self.kind.api_version(), &*self.kind.info.list_kind),
        };
        if self.format.encoding == Encoding::Protobuf {
            let mut message = Vec::new();
            wire::put_bytes(&mut message, wire::METADATA, b"");
            return codec::wrap(&api_version, kind, &message);
        }
        format!("{{\"kind\":\"{kind}\",\"apiVersion\":\"{api_version}\",\"metadata\":{{}},\"items\":[]}}\n")
            .into_bytes()
    }
}

pub(crate) fn error_frame(error: &Error, encoding: codec::Encoding) -> Bytes {
    let mut out = Vec::new();
    match encoding {
        codec::Encoding::Protobuf => proto_frame("ERROR", &codec::wrap("v1", "Status", &error.encode()), &mut out),
        _ => json_frame("ERROR", error.to_value().to_string().as_bytes(), &mut out),
    }
    out.into()
}

fn json_frame(kind: &str, object: &[u8], out: &mut Vec<u8>) {
    let parts: [&[u8]; 5] = [b"{\"type\":\"", kind.as_bytes(), b"\",\"object\":", object, b"}\n"];
    // Reserve exactly: most frames hold one event, and a full `Vec` converts to `Bytes` without another allocation.
    out.reserve(parts.iter().map(|part| part.len()).sum());
    parts.iter().for_each(|part| out.extend_from_slice(part));
}

/// A length and a `WatchEvent {type = 1, object = 2 RawExtension {raw = 1}}`.
fn proto_frame(kind: &str, object: &[u8], out: &mut Vec<u8>) {
    let mut raw = Vec::with_capacity(object.len() + 8);
    wire::put_bytes(&mut raw, 1, object);
    let mut event = Vec::with_capacity(raw.len() + 16);
    wire::put_bytes(&mut event, 1, kind.as_bytes());
    wire::put_bytes(&mut event, 2, &raw);
    out.extend_from_slice(&(event.len() as u32).to_be_bytes());
    out.extend_from_slice(&event);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_split_into_events() {
        let text = split(Bytes::from_static(b"{\"a\":1}\n{}\n"), true);
        assert_eq!(text, [&b"{\"a\":1}\n"[..], b"{}\n"]);
        let mut frame = Vec::new();
        proto_frame("ADDED", b"x", &mut frame);
        proto_frame("DELETED", b"yz", &mut frame);
        let messages = split(frame.into(), false);
        let kinds: Vec<_> = messages.iter().map(|message| wire::text(message, 1)).collect();
        assert_eq!(kinds, ["ADDED", "DELETED"]);
    }
}
