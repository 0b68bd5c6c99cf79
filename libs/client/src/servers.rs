//! The addresses of the API servers, which follow the cluster's membership while a daemon runs.
//!
//! The kubeconfig is only the starting point: systemd gives most daemons a copy of it, which never changes.

use std::sync::Arc;
use std::time::Duration;

use daemon::Shutdown;
use http_body_util::{BodyExt, Limited};
use parking_lot::Mutex;
use tower::ServiceExt;

use crate::Client;

/// Where a healthy API server lists the voting members as [`ApiServerList`], including those that are down.
pub const API_SERVERS_PATH: &str = "/keelson/api-servers";
const POLL_INTERVAL: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: usize = 64 << 10;

#[derive(Debug, serde::Deserialize)]
pub struct ApiServerList {
    /// As `host:port`, sorted.
    pub servers: Vec<String>,
}

/// `host:port` of each API server. Clones share the list.
#[derive(Clone, Debug)]
pub struct ServerAddresses(Arc<Mutex<Vec<String>>>);

impl<T: IntoIterator<Item = String>> From<T> for ServerAddresses {
    fn from(addresses: T) -> Self {
        Self(Arc::new(Mutex::new(addresses.into_iter().collect())))
    }
}

impl ServerAddresses {
    pub fn current(&self) -> Vec<String> {
        self.0.lock().clone()
    }
}

/// The addresses after the membership has changed from `previous` to `members`. Other addresses, such as a load
/// balancer's, stay. A list with only those is left alone, because the members may not be reachable directly.
fn updated(addresses: &[String], previous: &[String], members: &[String]) -> Vec<String> {
    let mut updated = addresses.to_vec();
    if addresses
        .iter()
        .any(|address| members.contains(address) || previous.contains(address))
    {
        updated.retain(|address| members.contains(address) || !previous.contains(address));
        updated.extend(members.iter().filter(|member| !addresses.contains(member)).cloned());
    }
    updated
}

/// `None` if the server is unreachable, unhealthy or from an earlier release.
async fn fetch_members(client: &Client) -> Option<Vec<String>> {
    let request = http::Request::get(API_SERVERS_PATH).body(tonic::body::Body::empty());
    let response = client.channel().oneshot(request.ok()?).await.ok()?;
    let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
    let list: ApiServerList = serde_json::from_slice(&body.ok()?.to_bytes()).ok()?;
    Some(list.servers).filter(|servers| !servers.is_empty())
}

pub(crate) async fn follow(client: Client, addresses: ServerAddresses, shutdown: Shutdown) {
    let mut previous = Vec::new();
    let poll = async {
        loop {
            if let Ok(Some(members)) = tokio::time::timeout(POLL_INTERVAL, fetch_members(&client)).await {
                let mut addresses = addresses.0.lock();
                let servers = updated(&addresses, &previous, &members);
                if servers != *addresses {
                    tracing::info!(?servers, "the list of API servers changed");
                    *addresses = servers;
                }
                previous = members;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    shutdown.run_until(poll).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_follow_the_membership() {
        let list = |text: &str| Vec::from_iter(text.split_whitespace().map(String::from));
        for (addresses, previous, members, expected) in [
            ("b", "", "a b c", "b a c"),
            ("b a c", "a b c", "a c d", "a c d"),
            ("balancer a", "a", "b", "balancer b"),
            ("balancer", "a", "a b", "balancer"),
        ] {
            assert_eq!(
                updated(&list(addresses), &list(previous), &list(members)),
                list(expected)
            );
        }
    }
}
