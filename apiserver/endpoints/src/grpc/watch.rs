//! A watch as a stream of replies: one message per batch of events.

use std::time::Duration;

use api::Error;
use daemon::Shutdown;
use futures_util::Stream;
use proto::cluster::{EventType, WatchEvent, WatchReply};
use registry::watch::{self, ResourceWatch, WatcherEvent, entry_at_revision};
use serde_json::json;
use tokio::time::Instant;
use tonic::Status;

use super::{encode_status, status};
use crate::expiring::ExpiringStream;

const BOOKMARK_EVERY: Duration = Duration::from_secs(60);
/// Maximum watch duration in seconds, so that load rebalances to restarted servers.
const MAX_WATCH_SECONDS: i64 = 3600;

struct GrpcWatch {
    watch: ResourceWatch,
    bookmark: Instant,
    shutdown: Shutdown,
    finished: bool,
}

pub(crate) fn replies(
    watch: ResourceWatch,
    timeout_seconds: i64,
    shutdown: Shutdown,
) -> impl Stream<Item = Result<WatchReply, Status>> + Send + 'static {
    let seconds = if timeout_seconds > 0 {
        timeout_seconds.min(MAX_WATCH_SECONDS)
    } else {
        MAX_WATCH_SECONDS
    };
    let running = GrpcWatch {
        watch,
        bookmark: Instant::now() + BOOKMARK_EVERY,
        shutdown,
        finished: false,
    };
    let replies = futures_util::stream::unfold(running, |mut running| async move {
        let reply = running.next().await?;
        Some((reply, running))
    });
    ExpiringStream::new(replies, Duration::from_secs(seconds.unsigned_abs()), None)
}

impl GrpcWatch {
    async fn next(&mut self) -> Option<Result<WatchReply, Status>> {
        if self.finished {
            return None;
        }
        let outcome = loop {
            break tokio::select! {
                events = self.watch.next() => events?,
                () = tokio::time::sleep_until(self.bookmark) => {
                    self.bookmark = Instant::now() + BOOKMARK_EVERY;
                    match self.watch.bookmark() {
                        Some(bookmark) => Ok(vec![bookmark]),
                        None => continue,
                    }
                }
                () = self.shutdown.cancelled() => {
                    // With a current revision, the client can resume after the restart instead of relisting.
                    self.finished = true;
                    Ok(vec![self.watch.bookmark()?])
                }
            };
        };
        let reply = outcome.and_then(|events| events.iter().map(|event| self.encode(event)).collect::<Result<_, _>>());
        match reply {
            Ok(events) => Some(Ok(WatchReply { events })),
            Err(error) => {
                self.finished = true;
                let event = WatchEvent {
                    r#type: EventType::Error.into(),
                    object: encode_status(&error),
                    initial_events_end: false,
                };
                Some(if error.code == 500 {
                    Err(status(&error))
                } else {
                    Ok(WatchReply { events: vec![event] })
                })
            }
        }
    }

    fn encode(&self, event: &WatcherEvent) -> Result<WatchEvent, Error> {
        if let WatcherEvent::Bookmark { revision, initial } = event {
            let object = json!({"metadata": {"resourceVersion": revision.to_string()}});
            let object = api::codec::value_to_proto(self.watch.kind.info.message, &object).map_err(Error::internal)?;
            return Ok(WatchEvent {
                r#type: EventType::Bookmark.into(),
                object: object.into(),
                initial_events_end: *initial,
            });
        }
        let Some((kind, entry, revision)) = event.parts() else {
            return Ok(WatchEvent::default());
        };
        let kind = match kind {
            watch::WatchEventType::Added => EventType::Added,
            watch::WatchEventType::Modified => EventType::Modified,
            watch::WatchEventType::Deleted => EventType::Deleted,
        };
        let object = self.watch.kind.proto(&entry_at_revision(entry, revision))?;
        Ok(WatchEvent {
            r#type: kind.into(),
            object,
            initial_events_end: false,
        })
    }
}
