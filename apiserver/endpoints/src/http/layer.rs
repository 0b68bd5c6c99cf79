//! A middleware layer: an async function of the server state, the request and the rest of the stack.

use std::sync::Arc;

use api::Error;
use futures_util::future::BoxFuture;
use tower::Layer;

use super::ServerState;
use super::body::{Request, Response};

type HandlerFuture = BoxFuture<'static, Result<Response, Error>>;

/// The rest of the stack. An `Arc`, because every layer clones it per request and tower's boxes would copy all inner
/// layers.
#[derive(Clone)]
pub struct Next(Arc<dyn Fn(Request) -> HandlerFuture + Send + Sync>);

impl Next {
    pub(crate) fn new<R>(function: impl Fn(Request) -> R + Send + Sync + 'static) -> Self
    where
        R: Future<Output = Result<Response, Error>> + Send + 'static,
    {
        Self(Arc::new(move |request| Box::pin(function(request))))
    }

    /// Not a `Service`, whose `oneshot` would put a second copy of the request into the caller's future. There is no
    /// readiness to poll: load is shed by rejecting requests.
    pub(crate) fn run(&self, request: Request) -> HandlerFuture {
        (self.0)(request)
    }
}

#[derive(Clone)]
pub(crate) struct Middleware<F> {
    state: Arc<ServerState>,
    function: F,
}

pub(crate) fn layer<F, R>(state: &Arc<ServerState>, function: F) -> Middleware<F>
where
    F: Fn(Arc<ServerState>, Request, Next) -> R,
{
    Middleware {
        state: state.clone(),
        function,
    }
}

impl<F, R> Layer<Next> for Middleware<F>
where
    F: Fn(Arc<ServerState>, Request, Next) -> R + Clone + Send + Sync + 'static,
    R: Future<Output = Result<Response, Error>> + Send + 'static,
{
    type Service = Next;

    fn layer(&self, inner: Next) -> Next {
        let Self { state, function } = self.clone();
        Next::new(move |request| function(state.clone(), request, inner.clone()))
    }
}
