//! The components of a node, in upgrade order.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A Keelson binary. The order is upstream's: servers before their clients, and the control plane before the node
/// daemons.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum UpgradeComponent {
    /// The API server and its store.
    KubeApiserver,
    /// The controller manager.
    KubeControllerManager,
    /// The scheduler.
    KubeScheduler,
    /// The daemon that runs the node's pods.
    Kubelet,
    /// The node's networking and Service proxy.
    KubeProxy,
    /// The gateway for Ingress and Gateway API.
    KeelsonGateway,
    /// The `keelson` command and keelson-agent.
    Keelson,
}

/// All components, in upgrade order.
pub const COMPONENTS: [UpgradeComponent; 7] = [
    UpgradeComponent::KubeApiserver,
    UpgradeComponent::KubeControllerManager,
    UpgradeComponent::KubeScheduler,
    UpgradeComponent::Kubelet,
    UpgradeComponent::KubeProxy,
    UpgradeComponent::KeelsonGateway,
    UpgradeComponent::Keelson,
];

impl UpgradeComponent {
    /// The name of the binary and of its unit.
    pub const fn name(self) -> &'static str {
        match self {
            Self::KubeApiserver => "kube-apiserver",
            Self::KubeControllerManager => "kube-controller-manager",
            Self::KubeScheduler => "kube-scheduler",
            Self::Kubelet => "kubelet",
            Self::KubeProxy => "kube-proxy",
            Self::KeelsonGateway => "keelson-gateway",
            Self::Keelson => "keelson",
        }
    }

    /// The name of its package.
    pub fn package(self) -> String {
        match self {
            Self::Keelson | Self::KeelsonGateway => self.name().to_owned(),
            daemon => format!("keelson-{}", daemon.name()),
        }
    }

    /// Whether it has a systemd unit.
    pub fn is_daemon(self) -> bool {
        self != Self::Keelson
    }
}

impl fmt::Display for UpgradeComponent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
