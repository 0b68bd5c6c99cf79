//! Gives the node a CSINode even if it has no CSI driver, as upstream does.

use std::time::Duration;

use api::Object as _;
use api::core::v1::Node;
use api::meta::ObjectMeta;
use api::storage::v1::CSINode;
use client::Client;
use daemon::backoff::Backoff;
use daemon::failure_log::FailureLog;

use kubelet_base::cluster::API_REMEDY;

const INITIAL_BACKOFF: Duration = Duration::from_secs(5);
const MAX_BACKOFF: Duration = Duration::from_secs(300);

/// Leaves an existing one alone, because its drivers may not have registered again yet.
pub(crate) async fn ensure(client: Client, node: Node) {
    let empty = CSINode {
        metadata: ObjectMeta {
            name: node.metadata.name.clone(),
            owner_references: Some(vec![node.owner_reference(false)]),
            ..ObjectMeta::default()
        },
        ..CSINode::default()
    };
    let failure = FailureLog::new("create the CSINode", API_REMEDY);
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    loop {
        match client.api().create(&empty).await {
            Err(error) if !error.is_already_exists() => failure.failed(&error),
            _ => return failure.succeeded(),
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}
