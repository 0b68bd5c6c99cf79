//! Time limits for streamed responses.
//!
//! A response is not polled while its client does not read, so a timer inside the stream would never fire.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

/// A stream that is dropped after a time limit, with everything that it holds, whether or not it is being read.
pub(crate) struct ExpiringStream<T> {
    state: Arc<Mutex<StreamState<T>>>,
    _timer: AbortOnDropHandle<()>,
}

struct StreamState<T> {
    items: BoxStream<'static, T>,
    /// The task waiting for the next item.
    reader: Option<Waker>,
}

impl<T: Send + 'static> ExpiringStream<T> {
    /// After `limit`, the stream yields `last` instead of its remaining items, and ends.
    pub(crate) fn new(items: impl Stream<Item = T> + Send + 'static, limit: Duration, last: Option<T>) -> Self {
        Self::until(items, tokio::time::sleep(limit), last)
    }

    /// Once `end` completes, the stream yields `last` instead of its remaining items, and ends.
    pub(crate) fn until(
        items: impl Stream<Item = T> + Send + 'static,
        end: impl Future<Output = ()> + Send + 'static,
        last: Option<T>,
    ) -> Self {
        let state = Arc::new(Mutex::new(StreamState {
            items: items.boxed(),
            reader: None,
        }));
        let weak = Arc::downgrade(&state);
        let timer = daemon::spawn(async move {
            end.await;
            if let Some(state) = weak.upgrade() {
                let mut state = state.lock();
                state.items = stream::iter(last).boxed();
                if let Some(reader) = state.reader.take() {
                    reader.wake();
                }
            }
        });
        Self {
            state,
            _timer: AbortOnDropHandle::new(timer),
        }
    }
}

impl<T> Stream for ExpiringStream<T> {
    type Item = T;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let mut state = self.state.lock();
        let polled = state.items.poll_next_unpin(cx);
        state.reader = polled.is_pending().then(|| cx.waker().clone());
        polled
    }
}
