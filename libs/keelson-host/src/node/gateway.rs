//! The node's gateway: enabled by default, and the only optional daemon. A failure to manage it never stops other work.

use std::path::Path;

use super::install::CONFIG_DIR;
use super::units;
pub use crate::config::daemons::GATEWAY;
use crate::system::{host, output};

/// Seconds to wait for it to sync its routes before warning the operator. It keeps starting afterwards.
const START_TIMEOUT_SECONDS: &str = "30";

/// What to do with the gateway when a node is set up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GatewayAction {
    /// Start and enable it.
    Start,
    /// The operator disabled it, so leave it off.
    StayOff,
    /// Stop and disable it.
    End,
}

/// A gateway that the operator disabled stays off; one that is new to the node is started.
fn choose_action(is_left_out: bool, was_there: bool, is_enabled: bool) -> GatewayAction {
    match (is_left_out, was_there, is_enabled) {
        (true, ..) => GatewayAction::End,
        (false, true, false) => GatewayAction::StayOff,
        _ => GatewayAction::Start,
    }
}

impl GatewayAction {
    /// Decides from the node's state before setup.
    pub fn detect(is_left_out: bool) -> Self {
        // The kubelet and gateway are enabled together, so an interrupted setup is unambiguous.
        let was_there = has_credentials() && host::systemctl_check("is-enabled", "kubelet");
        choose_action(is_left_out, was_there, is_enabled())
    }

    /// The unit to enable with the others, if this node is to run a gateway.
    pub(crate) fn unit(self) -> Option<&'static str> {
        Some(GATEWAY).filter(|_| self == Self::Start && is_installed())
    }

    /// Applies the action. The other daemons are running by then.
    pub(crate) fn apply(self) {
        match self {
            Self::End => drop(host::run("systemctl", &["disable", "--quiet", "--now", GATEWAY])),
            _ if !is_installed() => output::line(format_args!(
                "{GATEWAY} is not installed, so this node will not serve Ingresses or Gateways"
            )),
            Self::Start => restart(),
            Self::StayOff => output::line(format_args!(
                "{GATEWAY} remains disabled; start it with `systemctl enable {GATEWAY} --now`"
            )),
        }
    }
}

/// Whether its binary is installed next to this one.
pub(crate) fn is_installed() -> bool {
    host::sibling_binary(GATEWAY).is_ok()
}

/// Whether this node has gateway credentials. A node set up by an earlier release has none yet.
pub fn has_credentials() -> bool {
    Path::new(CONFIG_DIR).join(format!("pki/{GATEWAY}.kubeconfig")).exists()
}

pub fn is_enabled() -> bool {
    host::systemctl_check("is-enabled", GATEWAY)
}

/// Whether it is running and ready.
pub fn is_active() -> bool {
    host::systemctl_check("is-active", GATEWAY)
}

/// Restarts a gateway that has not loaded the credentials in `pki`, or that is enabled but stopped.
pub fn reload_credentials(pki: &Path) {
    if units::have_stale_credentials(&[GATEWAY], pki) || (is_enabled() && !is_active()) {
        restart();
    }
}

fn restart() {
    if host::run("timeout", &[START_TIMEOUT_SECONDS, "systemctl", "restart", GATEWAY]).is_err() {
        output::line(format_args!("{GATEWAY} is not ready; see `journalctl -u {GATEWAY}`"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_starts_unless_excluded_or_disabled() {
        for (is_left_out, was_there, is_enabled, expected) in [
            (false, false, false, GatewayAction::Start),
            (false, true, true, GatewayAction::Start),
            (false, true, false, GatewayAction::StayOff),
            (true, false, false, GatewayAction::End),
            (true, true, true, GatewayAction::End),
        ] {
            assert_eq!(choose_action(is_left_out, was_there, is_enabled), expected);
        }
    }
}
