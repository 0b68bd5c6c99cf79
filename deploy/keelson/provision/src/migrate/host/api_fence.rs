//! Closes the API's port to everyone but this command, so that no write is acknowledged that the copy lacks.

use std::net::Ipv6Addr;
use std::path::Path;
use std::time::Instant;

use anyhow::Result;
use keelson_host::cluster::api::ApiClient;
use keelson_host::node::CLUSTER_DIR;
use keelson_host::system::{host, output};

const TABLE: &str = "keelson-migrate";
/// No other client uses this address, whereas some on the same host use 127.0.0.1.
const OWN_ADDRESS: &str = "127.64.43.1";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Loopback {
    Closed,
    /// Upstream's API server calls itself while it starts, over IPv6 if the host has it.
    Open,
}

/// Lifts no fence when it is dropped: after a failure, only the recovery knows which API server may be opened.
pub struct ClosedApi {
    since: Instant,
}

pub fn close(loopback: Loopback) -> Result<ClosedApi> {
    let (ipv4, ipv6) = match loopback {
        Loopback::Closed => (OWN_ADDRESS.to_owned(), None),
        Loopback::Open if host::addresses()?.contains(&Ipv6Addr::LOCALHOST.into()) => {
            (OWN_ADDRESS.to_owned(), Some("::1"))
        }
        Loopback::Open => (format!("{OWN_ADDRESS}, 127.0.0.1"), None),
    };
    let exceptions = |field: &str| {
        let ipv6 = ipv6.map(|address| format!("ip6 {field} {address} accept"));
        format!("ip {field} {{ {ipv4} }} accept\n{}", ipv6.unwrap_or_default())
    };
    // A dropped response would be sent again once the fence is gone. A reset also tells watchers to reconnect.
    let rules = format!(
        "table inet {TABLE}
delete table inet {TABLE}
table inet {TABLE} {{
    chain input {{
        type filter hook input priority -300
        {}
        tcp dport 6443 reject with tcp reset
    }}
    chain output {{
        type filter hook output priority -300
        {}
        tcp sport 6443 tcp flags & rst == 0 tcp flags set rst
    }}
}}
",
        exceptions("daddr"),
        exceptions("saddr")
    );
    host::run_with_input("nft", &["-f", "-"], &rules)?;
    Ok(ClosedApi { since: Instant::now() })
}

impl ClosedApi {
    pub fn report(&self, text: impl std::fmt::Display) {
        output::line(format_args!(
            "          API closed for {:.1} s: {text}",
            self.since.elapsed().as_secs_f64()
        ));
    }
}

pub fn open() -> Result<()> {
    let rules = format!("table inet {TABLE}\ndelete table inet {TABLE}\n");
    host::run_with_input("nft", &["-f", "-"], &rules).map(drop)
}

/// An administrator's client that passes the fence, for either API server.
pub fn client() -> Result<ApiClient> {
    let keys = Path::new(CLUSTER_DIR).join("pki");
    ApiClient::administrator(vec![format!("{OWN_ADDRESS}:6443")], &keys)?.with_server_name("kubernetes")
}
