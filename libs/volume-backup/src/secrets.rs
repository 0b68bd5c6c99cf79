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

/// keelson-agent writes a Secret with this prefix and the name of each usable BackupLocation. It has [`MASTER_KEY`] and
/// [`DESTINATION_KEY`].
pub const LOCATION_SECRET_PREFIX: &str = "keelson-backup-location-";
/// In a location's Secret: [`Destination`] as JSON.
pub const DESTINATION_KEY: &str = "destination";

/// The Node authorizer lets each node get the Secret with this prefix and its name.
pub const NODE_SECRET_PREFIX: &str = "keelson-volume-backup-";
/// In a node's Secret: [`NodeCredentials`] as JSON.
pub const CREDENTIALS_KEY: &str = "credentials";

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Settings {
    pub destination: Destination,
    pub interval_seconds: u64,
    /// The backup times, as in a CronJob. They replace the interval.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// The IANA time zone of `schedule`. The default is UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// Of all uploads of one node together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upload_bytes_per_second: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeCredentials {
    /// `None` if the cluster has no volume backups of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination: Option<Destination>,
    /// By the UID of the repository's claim.
    pub passwords: BTreeMap<String, String>,
    /// Of all uploads of the node together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upload_bytes_per_second: Option<u64>,
    /// By name, the BackupLocations that the node's unfinished restores read.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub locations: BTreeMap<String, LocationCredentials>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LocationCredentials {
    pub destination: Destination,
    /// By the UID of the repository's claim.
    pub passwords: BTreeMap<String, String>,
}
