//! A connection and a pod watch for each node. kwok has one watch for all of its nodes, which costs a server far less
//! than kubelets do.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Result, ensure};
use http_body_util::BodyExt;
use tokio::task::JoinSet;

use crate::connection::{ApiConnection, ClientCredentials};
use crate::load::{BenchRequest, PROTOBUF};
use crate::pki::BenchPki;

/// The watches end on drop.
pub struct NodeWatches {
    open: Arc<AtomicUsize>,
    tasks: JoinSet<()>,
}

impl NodeWatches {
    pub fn start(nodes: usize, server: SocketAddr, certificates: &BenchPki) -> Result<Self> {
        let mut watches = Self {
            open: Arc::default(),
            tasks: JoinSet::new(),
        };
        for node in 0..nodes {
            let open = watches.open.clone();
            let credentials = certificates.issue(&format!("system:node:node-{node}"), "system:nodes")?;
            watches.tasks.spawn(async move {
                loop {
                    // client-go's first backoff with its jitter.
                    tokio::time::sleep(Duration::from_millis(800 + node as u64 % 800)).await;
                    // Refusals are expected during a restart, and `are_all_open` shows those that last.
                    let _ = watch(node, server, &credentials, &open).await;
                }
            });
        }
        Ok(watches)
    }

    pub fn are_all_open(&self) -> bool {
        self.open.load(Relaxed) == self.tasks.len()
    }
}

/// Starts with the node's current pods, which is the most that a kubelet needs after a restart.
async fn watch(node: usize, server: SocketAddr, credentials: &ClientCredentials, open: &AtomicUsize) -> Result<()> {
    let path = format!("/api/v1/pods?watch=1&resourceVersion=0&fieldSelector=spec.nodeName%3Dnode-{node}");
    let connection = ApiConnection::open(server, credentials).await?;
    let (status, mut body) = connection.stream(BenchRequest::get(&path, PROTOBUF)).await?;
    ensure!(status.is_success(), "{status}");
    open.fetch_add(1, Relaxed);
    while let Some(Ok(_)) = body.frame().await {}
    open.fetch_sub(1, Relaxed);
    Ok(())
}
