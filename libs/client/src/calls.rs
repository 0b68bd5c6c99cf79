//! Calls on raw bytes, wrapped by the typed and dynamic APIs.
//!
//! The futures are boxed because the body of a plain `async fn` is compiled in every crate that awaits it, and these
//! bodies pull in all of tonic.

use std::pin::Pin;
use std::time::Duration;

use proto::cluster as pb;
use proto::cluster::cluster_client::ClusterClient;
use tonic::Streaming;

use crate::{Channel, Error, Result, write_log};

/// Timeout for a response, or for the start of a stream. The API server times out after a minute; this covers requests
/// that it never received or never answered.
const CALL_TIMEOUT: Duration = Duration::from_secs(75);

fn timeout_error() -> Error {
    Error::Transport(format!("no answer within {} seconds", CALL_TIMEOUT.as_secs()))
}

pub(crate) type CallFuture<T> = Pin<Box<dyn Future<Output = Result<T>> + Send>>;

/// The generated client, for one call.
pub(crate) struct RawClient(pub(crate) ClusterClient<Channel>);

async fn with_timeout<T>(
    call: impl Future<Output = std::result::Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T> {
    let response = tokio::time::timeout(CALL_TIMEOUT, call).await;
    Ok(response.map_err(|_| timeout_error())??.into_inner())
}

/// `write_log` records the calls that are marked with it.
macro_rules! calls {
    ($($method:ident($request:ty) -> $reply:ty $(, $log:ident)?;)*) => {
        impl RawClient {
            $(
                pub(crate) fn $method(mut self, request: $request) -> CallFuture<$reply> {
                    Box::pin(async move {
                        $(let logged = $log::begin(&request);)?
                        let outcome = with_timeout(self.0.$method(request)).await;
                        $($log::end(logged, &outcome);)?
                        outcome
                    })
                }
            )*
        }
    };
}

calls! {
    get(pb::GetRequest) -> pb::ObjectReply;
    list(pb::ListRequest) -> Streaming<pb::ListReply>;
    watch(pb::WatchRequest) -> Streaming<pb::WatchReply>;
    update_statuses(pb::UpdateStatusesRequest) -> pb::UpdateStatusesReply;
    bind(pb::BindRequest) -> pb::BindReply;
    create(pb::CreateRequest) -> pb::ObjectReply, write_log;
    update(pb::UpdateRequest) -> pb::ObjectReply, write_log;
    patch(pb::PatchRequest) -> pb::ObjectReply, write_log;
    delete(pb::DeleteRequest) -> pb::DeleteReply, write_log;
    delete_collection(pb::DeleteCollectionRequest) -> pb::DeleteCollectionReply, write_log;
}
