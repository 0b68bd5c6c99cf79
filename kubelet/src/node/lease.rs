//! The node's Lease, which is its heartbeat for the node lifecycle controller.

use api::Object as _;
use api::coordination::v1::{Lease, LeaseSpec};
use api::core::v1::Node;
use api::meta::{MicroTime, ObjectMeta};
use client::Client;
use daemon::failure_log::FailureLog;
use jiff::Timestamp;
use kubelet_base::cluster::API_REMEDY;
use kubelet_base::pacing::WritePacer;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const NAMESPACE: &str = "kube-node-lease";
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Renews the Lease of `node` until `stop`, every quarter of its duration, as upstream.
pub(crate) async fn run(client: Client, node: Node, duration_seconds: i32, stop: CancellationToken) {
    let api = client.api::<Lease>();
    let period = Duration::from_secs(duration_seconds.max(4) as u64 / 4);
    let name = node.name().to_owned();
    let mut last_lease: Option<Lease> = None;
    let failure_log = FailureLog::new("renew the node's lease", API_REMEDY);
    let mut pacer = WritePacer::default();
    loop {
        let outcome = match last_lease.take() {
            Some(lease) => api.update(&renewed(lease, &node, duration_seconds)).await,
            None => match api.get(NAMESPACE, &name).await {
                Ok(lease) => api.update(&renewed(lease, &node, duration_seconds)).await,
                Err(error) if error.is_not_found() => {
                    api.create(&renewed(new_lease(&name), &node, duration_seconds)).await
                }
                Err(error) => Err(error),
            },
        };
        let pause = match outcome {
            Ok(lease) => {
                failure_log.succeeded();
                pacer.reset_backoff();
                last_lease = Some(lease);
                period
            }
            Err(error) => {
                failure_log.failed(&error);
                pacer.record(Err(&(&error).into()), Instant::now());
                pacer.wait(Instant::now()).unwrap_or(RETRY_INTERVAL)
            }
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = stop.cancelled() => return,
        }
    }
}

fn new_lease(name: &str) -> Lease {
    let metadata = ObjectMeta {
        name: Some(name.to_owned()),
        namespace: Some(NAMESPACE.to_owned()),
        ..Default::default()
    };
    Lease {
        metadata,
        ..Default::default()
    }
}

fn renewed(mut lease: Lease, node: &Node, duration_seconds: i32) -> Lease {
    // The Lease is garbage collected with the Node.
    if !node.uid().is_empty() {
        let mut owner = node.owner_reference(false);
        owner.controller = None;
        lease.metadata.owner_references = Some(vec![owner]);
    }
    let spec = lease.spec.take().unwrap_or_default();
    lease.spec = Some(LeaseSpec {
        holder_identity: Some(node.name().to_owned()),
        lease_duration_seconds: Some(duration_seconds),
        renew_time: Some(MicroTime(Timestamp::now())),
        ..spec
    });
    lease
}
