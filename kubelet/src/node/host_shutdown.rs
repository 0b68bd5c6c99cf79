//! Records on the Node that its host is shutting down in order, so that it is not fenced while it reboots.

use std::path::Path;
use std::time::Duration;

use api::Object as _;
use api::core::v1::Node;
use client::{Client, Patch};
use keelson_api::names::SHUTDOWN_ANNOTATION;
use serde_json::json;
use tokio::process::Command;

use super::machine_info::system_info;

/// The API may stay down, as when a whole cluster is switched off.
const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const WITHDRAW_RETRY_INTERVAL: Duration = Duration::from_secs(60);

async fn is_host_stopping() -> bool {
    if !Path::new("/run/systemd/system").exists() {
        return false;
    }
    let mut systemctl = Command::new("systemctl");
    let state = systemctl.arg("is-system-running").kill_on_drop(true).output().await;
    state.is_ok_and(|state| state.stdout.trim_ascii() == b"stopping")
}

async fn write(client: &Client, node: &str, boot_id: Option<String>, retry_interval: Duration) {
    let patch = Patch::Merge(json!({"metadata": {"annotations": {SHUTDOWN_ANNOTATION: boot_id}}}));
    let nodes = client.api::<Node>();
    while nodes.patch("", node, "", &patch).await.is_err() {
        tokio::time::sleep(retry_interval).await;
    }
}

/// Call when the kubelet starts, because `systemctl soft-reboot` keeps the boot ID.
pub(crate) async fn withdraw(client: Client, node: Node) {
    if node.annotations().contains_key(SHUTDOWN_ANNOTATION) {
        write(&client, node.name(), None, WITHDRAW_RETRY_INTERVAL).await;
    }
}

/// Call when the kubelet stops.
pub(crate) async fn announce(client: &Client, node: &str) {
    let work = async {
        if is_host_stopping().await {
            write(client, node, Some(system_info("", "").boot_id), RETRY_INTERVAL).await;
        }
    };
    if tokio::time::timeout(TIMEOUT, work).await.is_err() {
        tracing::info!("cannot report the host's shutdown to the API server");
    }
}
