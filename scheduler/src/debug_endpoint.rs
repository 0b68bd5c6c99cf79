//! The scheduler's extra HTTP endpoint: `/debug/pods/NAMESPACE/NAME` explains why a pod is pending, and
//! `/debug/pod-summaries/NAMESPACE/NAME` does so without naming nodes.

use std::net::TcpListener;
use std::sync::Arc;

use api::ObjectKey;
use daemon::Shutdown;
use http::StatusCode;
use http::request::Parts;
use http_server::{AdminResponse, AdminServer, ExtraEndpointFuture, text_response};
use tokio::sync::{mpsc, oneshot};

use crate::verdicts::Detail;

const PATHS: [(&str, Detail); 2] = [
    ("/debug/pods/", Detail::Nodes),
    ("/debug/pod-summaries/", Detail::Counts),
];

#[derive(Debug)]
pub(crate) struct DebugQuery {
    pub pod: ObjectKey,
    pub detail: Detail,
    /// Receives `None` for an unknown pod.
    pub answer: oneshot::Sender<Option<String>>,
}

/// Serves until shutdown.
///
/// # Errors
/// When the listener or the TLS configuration cannot be used.
pub(crate) async fn serve(
    admin: AdminServer,
    questions: mpsc::Sender<DebugQuery>,
    listener: TcpListener,
    shutdown: Shutdown,
) -> anyhow::Result<()> {
    let more = move |admin: AdminServer, request: Arc<Parts>| -> ExtraEndpointFuture {
        let questions = questions.clone();
        Box::pin(async move { answer(&admin, &questions, &request).await })
    };
    admin.serve_with(listener, shutdown, more).await
}

async fn answer(admin: &AdminServer, questions: &mpsc::Sender<DebugQuery>, request: &Parts) -> Option<AdminResponse> {
    let (pod, detail) = pod_of(request.uri.path())?;
    if let Err(refusal) = admin.authorize(request).await {
        return Some(refusal);
    }
    let (sender, receiver) = oneshot::channel();
    let unknown = format!("pod {pod} is not pending in this scheduler\n");
    let question = DebugQuery {
        pod,
        detail,
        answer: sender,
    };
    // Fails only if the scheduler is shutting down or the queue is full.
    if questions.try_send(question).is_err() {
        return Some(text_response(StatusCode::SERVICE_UNAVAILABLE, "busy, try again\n"));
    }
    Some(match receiver.await {
        Ok(Some(verdicts)) => text_response(StatusCode::OK, verdicts),
        Ok(None) => text_response(StatusCode::NOT_FOUND, unknown),
        Err(_) => text_response(StatusCode::SERVICE_UNAVAILABLE, "shutting down\n"),
    })
}

fn pod_of(path: &str) -> Option<(ObjectKey, Detail)> {
    let (rest, detail) = PATHS
        .iter()
        .find_map(|(prefix, detail)| Some((path.strip_prefix(prefix)?, *detail)))?;
    let (namespace, name) = rest.split_once('/')?;
    let is_name = |part: &str| !part.is_empty() && !part.contains('/');
    (is_name(namespace) && is_name(name)).then(|| (ObjectKey::new(namespace, name), detail))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pod_paths_are_parsed() {
        for (path, expected) in [
            (
                "/debug/pods/team/web",
                Some((ObjectKey::new("team", "web"), Detail::Nodes)),
            ),
            (
                "/debug/pod-summaries/team/web",
                Some((ObjectKey::new("team", "web"), Detail::Counts)),
            ),
            ("/debug/pods/team", None),
            ("/debug/pods//web", None),
            ("/debug/pods/team/web/x", None),
            ("/metrics", None),
        ] {
            assert_eq!(pod_of(path), expected, "{path}");
        }
    }
}
