//! BackupLocation: another bucket or directory with volume backups, or another key to them.

use api::CustomKind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::definition::Definition;
use crate::{Conditions, is_default};

/// The condition of a BackupLocation and of a BackupImport.
pub const READY: &str = "Ready";
pub const MAX_NAMESPACES: usize = 1000;

pub(crate) fn definition() -> Value {
    let definition = Definition {
        description: "BackupLocation names the volume backups of another cluster, or this cluster's from before a \
            change of its bucket or key. Keelson only reads there. A BackupImport offers them to a namespace.",
        columns: &[
            ("URL", "string", ".spec.url"),
            ("Ready", "string", ".status.conditions[?(@.type==\"Ready\")].status"),
        ],
        wide_columns: &[("Message", "string", ".status.conditions[?(@.type==\"Ready\")].message")],
        ..Definition::default()
    };
    definition.build::<BackupLocationSpec>()
}

impl CustomKind for BackupLocationSpec {
    type Status = BackupLocationStatus;

    const GROUP: &'static str = crate::GROUP;
    const VERSION: &'static str = crate::VERSION;
    const KIND: &'static str = "BackupLocation";
    const RESOURCE: &'static str = "backuplocations";
}

/// Where the backups are, and what opens them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(extend("x-kubernetes-validations" = [
    {"rule": "self.url.startsWith('s3://') == has(self.s3)", "message": "s3 is required for an s3:// URL, and only then"},
]))]
pub struct BackupLocationSpec {
    /// The `backup.s3` of the cluster that took the backups, or the path at which every node has mounted its
    /// `backup.folder`.
    #[schemars(length(max = 1024), regex(pattern = "^(s3://|/)"))]
    pub url: String,
    /// The server of an `s3://` URL.
    #[serde(default, skip_serializing_if = "is_default")]
    pub s3: Option<S3Server>,
    /// A Secret in `kube-system` with `passphrase` or `volumeKey`, and for S3 with `accessKeyId` and `secretAccessKey`.
    /// Its optional `proxyURL` and `noProxy` override the cluster's proxy.
    #[schemars(length(min = 1, max = 253))]
    pub secret_name: String,
    /// The backups are this cluster's own, so the namespaces that own them need no BackupImport.
    #[serde(default, skip_serializing_if = "is_default")]
    pub list_for_owners: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct S3Server {
    /// The URL of the server.
    #[schemars(length(min = 1, max = 1024))]
    pub endpoint: String,
    /// The bucket's region. The default is `us-east-1`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(min = 1, max = 128))]
    pub region: Option<String>,
    /// The server's CA, as PEM text.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(min = 1, max = 262_144))]
    pub ca: Option<String>,
    /// Puts the bucket in the hostname instead of the path.
    #[serde(default, skip_serializing_if = "is_default")]
    pub virtual_hosted_style: bool,
}

/// Whether the location can be read, and what it has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupLocationStatus {
    /// The generation that this status describes.
    #[serde(skip_serializing_if = "is_default")]
    pub observed_generation: Option<i64>,
    /// The first 1,000 namespaces that have backups there.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(extend("x-kubernetes-list-type" = "atomic"))]
    pub namespaces: Vec<String>,
    /// `Ready` is true if the location can be listed, and the key opens its backups.
    #[serde(skip_serializing_if = "is_default")]
    pub conditions: Conditions,
}
