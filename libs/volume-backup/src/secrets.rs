//! The Secrets in `kube-system` that carry the settings from the cluster configuration to the nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::Destination;

pub const NAMESPACE: &str = "kube-system";
pub const TYPE: &str = "keelson.dev/volume-backup";

/// Written by `keelson`, and read by kube-controller-manager.
pub const CLUSTER_SECRET: &str = "keelson-volume-backups";
/// In the cluster's Secret: the text from which the repositories' passwords are derived. It outlasts the settings.
pub const MASTER_KEY: &str = "key";
/// In the cluster's Secret: [`Settings`] as JSON, while volume backups are enabled.
pub const SETTINGS_KEY: &str = "settings";

/// The Node authorizer lets each node get the Secret with this prefix and its name.
pub const NODE_SECRET_PREFIX: &str = "keelson-volume-backup-";
/// In a node's Secret: [`NodeCredentials`] as JSON.
pub const CREDENTIALS_KEY: &str = "credentials";

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Settings {
    pub destination: Destination,
    pub interval_seconds: u64,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeCredentials {
    pub destination: Destination,
    /// By the UID of the repository's claim.
    pub passwords: BTreeMap<String, String>,
}
