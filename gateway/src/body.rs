//! Request bodies. A client's body can be retried on another endpoint as long as none of it has been read, and a
//! small one can be kept to send it again. Also a body wrapper that holds a guard until it is dropped.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::task::AtomicWaker;
use http::{HeaderMap, header};
use http_body::{Body, Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, BodyStream, Either, StreamBody};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::sync::mpsc;

/// Chunks buffered for a mirror backend.
const MIRROR_BUFFER_CHUNKS: usize = 64;

/// The largest body that is kept to send it again.
const MAX_KEPT_BYTES: u64 = 64 << 10;

pub(crate) type BodyError = Box<dyn std::error::Error + Send + Sync>;

/// How long the rest of an unread body is discarded, and the longest pause in it.
const DISCARD_TIMEOUTS: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(5));

/// The body of an incoming request.
///
/// If it is dropped early, the rest is read and discarded for a while: most clients read the response only after they
/// have sent everything, and would otherwise see a reset (RFC 9112 9.6).
#[derive(Debug, Default)]
pub(crate) struct IncomingBody {
    /// `None` after the end.
    source: Option<Either<Incoming, UnsyncBoxBody<Bytes, BodyError>>>,
    /// The remaining bytes of a buffered body.
    left: Option<u64>,
    discards_rest: bool,
    /// Whether the client sends nothing until it gets the 100 Continue that the first read triggers.
    awaits_continue: bool,
    /// What has been read, if the body is kept.
    kept: Option<Vec<u8>>,
}

impl IncomingBody {
    /// `Left` is for HTTP/1 and HTTP/2, `Right` for HTTP/3.
    pub(crate) fn new(source: Either<Incoming, UnsyncBoxBody<Bytes, BodyError>>, headers: &HeaderMap) -> Self {
        if source.is_end_stream() {
            return Self::default();
        }
        Self {
            source: Some(source),
            left: None,
            // gRPC clients read while they send, and their streams may never end.
            discards_rest: !crate::headers::is_grpc(headers),
            awaits_continue: headers.contains_key(header::EXPECT),
            kept: None,
        }
    }

    pub(crate) fn buffered(body: UnsyncBoxBody<Bytes, BodyError>, length: Option<u64>) -> Self {
        Self {
            source: Some(Either::Right(body)),
            left: length,
            discards_rest: false,
            awaits_continue: false,
            kept: None,
        }
    }

    /// Takes the place of a body that its reader must not get any more of.
    fn withdrawn(reason: &'static str) -> Self {
        let error = futures_util::stream::iter([Err(reason.into())]);
        Self::buffered(StreamBody::new(error).boxed_unsync(), None)
    }
}

impl Drop for IncomingBody {
    fn drop(&mut self) {
        if self.discards_rest
            && !self.awaits_continue
            && !self.is_end_stream()
            && let Some(mut source) = self.source.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(async move {
                let end = Instant::now() + DISCARD_TIMEOUTS.0;
                while Instant::now() < end
                    && matches!(
                        tokio::time::timeout(DISCARD_TIMEOUTS.1, source.frame()).await,
                        Ok(Some(Ok(_)))
                    )
                {}
            });
        }
    }
}

impl Body for IncomingBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        self.awaits_continue = false;
        let Some(source) = &mut self.source else {
            return Poll::Ready(None);
        };
        let frame = std::task::ready!(Pin::new(source).poll_frame(cx)).transpose()?;
        match frame.as_ref().and_then(Frame::data_ref) {
            Some(data) => {
                self.left = self.left.map(|left| left.saturating_sub(data.len() as u64));
                if let Some(kept) = &mut self.kept {
                    kept.extend_from_slice(data);
                }
                // A client may send more than it has announced.
                self.kept.take_if(|kept| kept.len() as u64 > MAX_KEPT_BYTES);
            }
            None => self.source = None,
        }
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.left == Some(0) || self.source.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        match (&self.source, self.left) {
            (Some(source), None) => source.size_hint(),
            (_, left) => SizeHint::with_exact(left.unwrap_or(0)),
        }
    }
}

/// The body of a request to a backend.
#[derive(Debug)]
pub(crate) enum BackendBody {
    Empty,
    /// The client's body.
    Offered(RetryableBody),
    /// A mirrored copy of the client's body.
    Copied(MirroredBody),
}

/// The receiving end of a mirrored body.
#[derive(Debug)]
pub(crate) struct MirroredBody {
    parts: mpsc::Receiver<Bytes>,
    is_complete: Arc<AtomicBool>,
}

/// The sending end of a mirrored body. The copy is complete only once `is_complete` is set.
#[derive(Debug)]
struct MirrorSender {
    parts: mpsc::Sender<Bytes>,
    is_complete: Arc<AtomicBool>,
}

/// A body that can be used for several attempts until one reads from it. Clones share the body; most requests have
/// none.
#[derive(Clone, Debug)]
pub(crate) struct RetryableBody(Option<Arc<SharedBodyState>>);

#[derive(Debug)]
struct SharedBodyState {
    body: Mutex<IncomingBody>,
    has_started: AtomicBool,
    is_too_large: AtomicBool,
    is_malformed: AtomicBool,
    /// The task that sends the body to the backend.
    sender: AtomicWaker,
    /// When it was last read from.
    read: Mutex<Instant>,
    /// The bytes remaining until the size limit.
    left: Mutex<u64>,
    copies: Mutex<Vec<MirrorSender>>,
}

/// The client exceeded the body size limit.
#[derive(Debug, thiserror::Error)]
#[error("the request body exceeds the size limit")]
pub(crate) struct BodyTooLarge;

/// The primary request stopped reading the body, or the mirror fell behind.
#[derive(Debug, thiserror::Error)]
#[error("the mirrored request body is incomplete")]
struct MirrorIncomplete;

/// A body with a guard that lives as long as it does.
#[derive(Debug)]
pub(crate) struct GuardedBody<B, T> {
    body: B,
    _held: T,
}

impl<B, T> GuardedBody<B, T> {
    pub(crate) fn new(body: B, held: T) -> Self {
        Self { body, _held: held }
    }
}

impl<B: Body + Unpin, T: Unpin> Body for GuardedBody<B, T> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl RetryableBody {
    /// Wraps an incoming body with a limit of `limit` bytes.
    pub(crate) fn new(body: IncomingBody, limit: u64) -> Self {
        Self((!body.is_end_stream()).then(|| {
            Arc::new(SharedBodyState {
                body: Mutex::new(body),
                has_started: AtomicBool::new(false),
                is_too_large: AtomicBool::new(false),
                is_malformed: AtomicBool::new(false),
                sender: AtomicWaker::new(),
                read: Mutex::new(Instant::now()),
                left: Mutex::new(limit),
                copies: Mutex::default(),
            })
        }))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Whether reading has started, after which it cannot be retried.
    pub(crate) fn has_started(&self) -> bool {
        let content = self.0.as_ref();
        content.is_some_and(|content| content.has_started.load(Ordering::Acquire))
    }

    /// Keeps what is read from now on, if the body is known to be small.
    pub(crate) fn keep_if_small(&self) {
        if let Some(content) = &self.0 {
            let mut body = content.body.lock();
            let is_small = body.size_hint().exact().is_some_and(|size| size <= MAX_KEPT_BYTES);
            body.kept = is_small.then(Vec::new);
        }
    }

    /// Whether it could be sent again after it has been read.
    pub(crate) fn can_rewind(&self) -> bool {
        self.0.as_ref().is_none_or(|content| content.body.lock().kept.is_some())
    }

    /// Starts a kept body over. The failed attempt may still be reading, so it is left with an error.
    pub(crate) fn rewind(&mut self) {
        let Some(content) = self.0.clone() else { return };
        let mut body = content.body.lock();
        let Some(kept) = body.kept.take() else { return };
        let rest = std::mem::replace(&mut *body, IncomingBody::withdrawn("the request is sent again"));
        drop(body);
        content.sender.wake();
        let length = kept.len() as u64 + rest.size_hint().lower();
        let start = (!kept.is_empty()).then(|| Ok(Frame::data(Bytes::from(kept))));
        let frames = futures_util::stream::iter(start).chain(BodyStream::new(rest));
        let whole = IncomingBody::buffered(StreamBody::new(frames).boxed_unsync(), Some(length));
        *self = Self::new(whole, length);
    }

    /// Whether the client exceeded the size limit.
    pub(crate) fn is_too_large(&self) -> bool {
        let content = self.0.as_ref();
        content.is_some_and(|content| content.is_too_large.load(Ordering::Acquire))
    }

    /// Whether reading from the client failed.
    pub(crate) fn is_malformed(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|content| content.is_malformed.load(Ordering::Acquire))
    }

    /// Whether all of its data has been read.
    pub(crate) fn is_sent(&self) -> bool {
        self.size_hint().exact() == Some(0)
    }

    /// Stops the upload to a backend that has rejected it and may never read the rest.
    pub(crate) fn abort(&self) {
        if let Some(content) = self.0.as_ref().filter(|_| !self.is_sent()) {
            *content.body.lock() = IncomingBody::withdrawn("the backend rejected the upload");
            content.sender.wake();
        }
    }

    /// Whether any of it was read within `time`.
    pub(crate) fn was_read_within(&self, time: Duration) -> bool {
        let content = self.0.as_ref().filter(|_| self.has_started());
        content.is_some_and(|content| content.read.lock().elapsed() < time)
    }

    /// A copy of the body as it is read. A mirror that falls behind is dropped, so it never slows the primary request.
    pub(crate) fn mirror(&self) -> BackendBody {
        let Some(content) = self.0.as_ref().filter(|_| !self.is_end_stream()) else {
            return BackendBody::Empty;
        };
        let (sender, receiver) = mpsc::channel(MIRROR_BUFFER_CHUNKS);
        let is_complete = Arc::new(AtomicBool::new(false));
        content.copies.lock().push(MirrorSender {
            parts: sender,
            is_complete: is_complete.clone(),
        });
        BackendBody::Copied(MirroredBody {
            parts: receiver,
            is_complete,
        })
    }
}

impl SharedBodyState {
    fn poll(&self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        self.has_started.store(true, Ordering::Release);
        self.sender.register(cx.waker());
        let polled = Pin::new(&mut *self.body.lock()).poll_frame(cx);
        let Poll::Ready(frame) = polled else {
            return Poll::Pending;
        };
        *self.read.lock() = Instant::now();
        let mut copies = self.copies.lock();
        match frame.as_ref().map(|frame| frame.as_ref().map(Frame::data_ref)) {
            Some(Err(_)) => {
                self.is_malformed.store(true, Ordering::Release);
                copies.clear();
            }
            Some(Ok(Some(data))) => {
                copies.retain(|copy| copy.parts.try_send(data.clone()).is_ok());
                let mut left = self.left.lock();
                match left.checked_sub(data.len() as u64) {
                    Some(rest) => *left = rest,
                    None => {
                        self.is_too_large.store(true, Ordering::Release);
                        copies.clear();
                        return Poll::Ready(Some(Err(BodyTooLarge.into())));
                    }
                }
            }
            None | Some(Ok(None)) => {}
        }
        // A body of unknown length does not report its end in `is_end_stream`.
        let is_last = frame
            .as_ref()
            .is_none_or(|frame| frame.as_ref().is_ok_and(Frame::is_trailers));
        if is_last || self.body.lock().is_end_stream() {
            copies
                .drain(..)
                .for_each(|copy| copy.is_complete.store(true, Ordering::Release));
        }
        Poll::Ready(frame)
    }
}

impl Body for RetryableBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match &self.0 {
            None => Poll::Ready(None),
            Some(content) => content.poll(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        let content = self.0.as_ref();
        content.is_none_or(|content| content.body.lock().is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            None => SizeHint::with_exact(0),
            Some(content) => content.body.lock().size_hint(),
        }
    }
}

impl Body for BackendBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match self.get_mut() {
            Self::Empty => Poll::Ready(None),
            Self::Offered(body) => Pin::new(body).poll_frame(cx),
            Self::Copied(copied) => copied.parts.poll_recv(cx).map(|part| match part {
                Some(part) => Some(Ok(Frame::data(part))),
                None if copied.is_complete.load(Ordering::Acquire) => None,
                None => Some(Err(MirrorIncomplete.into())),
            }),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Empty => true,
            Self::Offered(body) => body.is_end_stream(),
            Self::Copied(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Empty => SizeHint::with_exact(0),
            Self::Offered(body) => body.size_hint(),
            Self::Copied(_) => SizeHint::default(),
        }
    }
}
