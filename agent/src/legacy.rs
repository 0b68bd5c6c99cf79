//! What only nodes, commands and API servers of release 0.3.0 and earlier need.

pub(crate) mod fencing;

use anyhow::Result;
use api::Object;
use api::core::v1::Node;
use keelson_host::cluster::api::{ApiClient, status_code};
use keelson_host::cluster::reboot_mark::RebootMark;
use keelson_host::node::agent::{UNIT, UNIT_TEXT};
use keelson_host::node::{administrator_client, files};
use keelson_host::system::{block_on, host};
use serde_json::Value;

use crate::identity;

/// Replaces a unit that an earlier release installed without a package, because its `keelson upgrade` does not. Returns
/// whether the agent must end, so that systemd starts it with the new settings.
pub(crate) fn update_unit() -> bool {
    let update = || {
        let path = format!("/etc/systemd/system/{UNIT}");
        let Some(text) = files::read_file(&path)?.and_then(|installed| updated_unit(&installed)) else {
            return Ok(false);
        };
        files::write_file(&path, Some(&text), false)?;
        host::run("systemctl", &["daemon-reload"])?;
        tracing::info!("updated {path}; restarting");
        anyhow::Ok(true)
    };
    update().unwrap_or_else(|error| {
        tracing::warn!("cannot update {UNIT}, so the agent has no watchdog: {error:#}");
        false
    })
}

/// `None` if the unit is new enough, or the operator has changed how it starts the agent.
fn updated_unit(installed: &str) -> Option<String> {
    if installed.contains("\nNotifyAccess=") {
        return None;
    }
    let program = installed
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart=")?.strip_suffix(" config agent"))?;
    Some(UNIT_TEXT.replace("/usr/bin/keelson", program))
}

/// Whether the API server rejected the credentials, as an earlier release does with the agent's.
pub(crate) fn is_refusal(error: &anyhow::Error) -> bool {
    matches!(status_code(error), Some(401 | 403))
}

/// Does `work` as the agent, or as the administrator while the agent lacks its certificate or its roles.
pub(crate) fn as_agent_or_administrator<T>(mut work: impl FnMut(&ApiClient) -> Result<T>) -> Result<T> {
    match identity::rest_client().map(|api| work(&api)) {
        Ok(outcome) if !outcome.as_ref().is_err_and(is_refusal) => outcome,
        _ => work(&administrator_client()?),
    }
}

/// Uncordons this node after a `keelson node reboot` that ran on it. Returns whether that is still to come.
pub(crate) fn finish_unattended_reboot(api: &ApiClient, name: &str, node: Value) -> Result<bool> {
    let node = Node::from_value(node)?;
    let Some(mark) = RebootMark::of(node.annotations()).filter(|mark| mark.unattended) else {
        return Ok(false);
    };
    if !mark.is_back(&node) {
        return Ok(true);
    }
    block_on(mark.clear(api, name))??;
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_unit_is_replaced_once_and_keeps_its_program() {
        let updated = updated_unit("[Service]\nExecStart=/usr/local/bin/keelson config agent\n").unwrap();
        assert!(updated.contains("\nExecStart=/usr/local/bin/keelson config agent\n"));
        assert_eq!(updated_unit(&updated), None);
        assert_eq!(updated_unit("[Service]\nExecStart=/opt/wrapper\n"), None);
        assert_eq!(updated_unit(""), None);
    }
}
