//! Checks that this node can reach the cluster's HTTP proxy.

use std::time::Duration;

use anyhow::{Context, Result};
use tokio::net::TcpStream;

use crate::config::{ClusterConfig, http_proxy};
use crate::system::block_on;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// No daemon fails with a wrong proxy until the next image pull.
pub fn check(config: &ClusterConfig) -> Result<()> {
    let Some(address) = config.proxy.as_ref().and_then(|proxy| http_proxy::address(&proxy.url)) else {
        return Ok(());
    };
    block_on(async { tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await? })?
        .map(drop)
        .with_context(|| format!("proxy.url: cannot connect to {address}"))
}
