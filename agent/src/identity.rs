//! The agent's own credentials.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use daemon::backoff::Backoff;
use daemon::failure_log::FailureLog;
use keelson_host::cluster::api::ApiClient;
use keelson_host::config::render::PKI_DIR;
use keelson_host::node::bundle::NodeDescription;
use keelson_host::node::{agent_identity, client_as};
use keelson_host::pki::AGENT;
use time::OffsetDateTime;

use crate::context::blocking;

const CHECK_INTERVAL: Duration = Duration::from_secs(30);
const FIRST_RETRY: Duration = Duration::from_secs(2);
/// Each attempt that an older controller manager ignores leaves a pending CertificateSigningRequest for a day.
const LAST_RETRY: Duration = Duration::from_secs(600);
const LOAD_INTERVAL: Duration = Duration::from_millis(500);

/// Reads the files each time, because certificates are renewed.
pub(crate) fn rest_client() -> Result<ApiClient> {
    client_as(AGENT)
}

/// Keeps the certificate usable, and waits until there is one. It may have expired: clients reload it.
pub(crate) async fn start(node: NodeDescription) -> client::Config {
    daemon::tasks::spawn_critical("identity", maintain(node));
    let path = Path::new(PKI_DIR).join(format!("{AGENT}.kubeconfig"));
    let failures = FailureLog::new(
        "load the agent's kubeconfig",
        "delete the file, and the agent writes it again",
    );
    loop {
        match client::Config::from_kubeconfig(&path) {
            Ok(target) => return target,
            Err(error) if path.exists() => failures.failed(&error),
            // The other task reports why.
            Err(_) => (),
        }
        tokio::time::sleep(LOAD_INTERVAL).await;
    }
}

async fn maintain(node: NodeDescription) {
    let failures = FailureLog::new(
        "obtain the agent's certificate",
        "upgrade the control plane nodes, and check that kube-controller-manager runs",
    );
    let mut backoff = Backoff::new(FIRST_RETRY, LAST_RETRY);
    loop {
        let node = node.clone();
        let ensure = move || agent_identity::ensure(&node, OffsetDateTime::now_utc());
        let delay = match blocking("obtain the agent's certificate", ensure).await {
            Ok(None) => {
                failures.succeeded();
                backoff.reset();
                CHECK_INTERVAL
            }
            Ok(Some(defect)) => {
                failures.succeeded();
                tracing::info!("replaced the agent's certificate, which {defect}");
                // The new one may have the same defect, if the signer's settings differ from this node's.
                backoff.next_delay()
            }
            Err(error) => {
                failures.failed(&format_args!("{error:#}"));
                backoff.next_delay()
            }
        };
        tokio::time::sleep(delay).await;
    }
}
