//! The keys of the configuration that only control plane nodes may read.
//!
//! Every worker reads the rest, and a backup has the CA key. Their services read these from the cluster on each run, so no
//! node has a copy that could be out of date.
//!
//! Each is compressed, encrypted with their shared key, and split across Secrets. The approved revision has only the
//! digests of the parts.

use std::collections::BTreeSet;
use std::io::{BufReader, Write};

use anyhow::{Context, Result, ensure};
use api::Object;
use api::core::v1::Secret;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::api::ApiClient;
use super::ca_rotation::sealing_key;
use super::config_store::{SECRET, SECRETS, StoredConfig, digest};
use super::sealed;
use crate::config::ClusterConfig;
use crate::config::render::PKI_DIR;

const PART_BYTES: usize = 768 << 10;
/// Label on a Secret: it holds a part of the encrypted keys of the cluster configuration.
const PART_LABEL: &str = "keelson.dev/config-part";

#[derive(Debug, thiserror::Error)]
#[error("the Secret kube-system/{0} was changed or deleted; restore it with `keelson config apply` and your own file")]
pub struct LostPart(String);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct SealedKeys {
    pub backup: SealedValue,
    #[serde(default)]
    pub fencing: SealedValue,
    pub manifests: SealedValue,
}

impl SealedKeys {
    /// `config` with these keys.
    pub async fn load_into(&self, api: &ApiClient, config: ClusterConfig) -> Result<ClusterConfig> {
        Ok(ClusterConfig {
            backup: self.backup.load(api).await?,
            fencing: self.fencing.load(api).await?,
            manifests: self.manifests.load(api).await?,
            ..config
        })
    }

    /// The keys that differ from `earlier`. The digests tell, because an unchanged value keeps its parts.
    pub fn changed_since(&self, earlier: &Self) -> Vec<&'static str> {
        let keys = [
            ("backup", self.backup != earlier.backup),
            ("fencing", self.fencing != earlier.fencing),
            ("manifests", self.manifests != earlier.manifests),
        ];
        keys.into_iter()
            .filter_map(|(key, has_changed)| has_changed.then_some(key))
            .collect()
    }

    /// Stores those of `config`, reusing what is unchanged.
    pub async fn updated(&self, api: &ApiClient, config: &ClusterConfig) -> Result<Self> {
        Ok(Self {
            backup: self.backup.updated(api, &config.backup).await?,
            fencing: self.fencing.updated(api, &config.fencing).await?,
            manifests: self.manifests.updated(api, &config.manifests).await?,
        })
    }
}

/// The digests of the parts, in order.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct SealedValue(Vec<String>);

impl SealedValue {
    pub fn is_set(&self) -> bool {
        !self.0.is_empty()
    }

    pub async fn load<T: DeserializeOwned + Default>(&self, api: &ApiClient) -> Result<T> {
        if !self.is_set() {
            return Ok(T::default());
        }
        let key = sealing_key(PKI_DIR.as_ref()).context(
            "only control plane nodes can decrypt backup, fencing and manifests; run this on one, or see `kubectl get clusterconfiguration -o yaml`",
        )?;
        let mut encrypted = Vec::new();
        for expected in &self.0 {
            let name = secret_name(expected);
            let part = api.get_secret_value(&format!("{SECRETS}/{name}"), "part").await?;
            ensure!(digest(&part) == *expected, LostPart(name));
            encrypted.extend(part);
        }
        let compressed = sealed::open_bytes(&encrypted, &key)
            .with_context(|| format!("{PKI_DIR}/encryption.key cannot decrypt the cluster configuration; copy it from another control plane node or a backup"))?;
        serde_json::from_reader(BufReader::new(GzDecoder::new(&*compressed)))
            .context("the cluster configuration is from a newer release; upgrade this node")
    }

    async fn updated<T: Serialize + DeserializeOwned + Default + PartialEq>(
        &self,
        api: &ApiClient,
        value: &T,
    ) -> Result<Self> {
        if *value == T::default() {
            return Ok(Self::default());
        }
        if self.load::<T>(api).await.is_ok_and(|stored| stored == *value) {
            return Ok(self.clone());
        }
        let mut compressor = GzEncoder::new(Vec::new(), Compression::default());
        compressor.write_all(&serde_json::to_vec(value)?)?;
        let encrypted = sealed::seal_bytes(&compressor.finish()?, &sealing_key(PKI_DIR.as_ref())?)?;
        let mut digests = Vec::new();
        for part in encrypted.chunks(PART_BYTES) {
            let digest = digest(part);
            let secret = json!({"metadata": {"labels": {PART_LABEL: "true"}}, "data": {"part": STANDARD.encode(part)}});
            api.upsert(SECRETS, &secret_name(&digest), secret).await?;
            digests.push(digest);
        }
        Ok(Self(digests))
    }
}

fn secret_name(digest: &str) -> String {
    format!("{SECRET}-part-{digest:.16}")
}

/// Deletes the parts that no revision uses. The caller holds the rollout Lease.
pub async fn collect_garbage(api: &ApiClient, stored: &StoredConfig) -> Result<()> {
    let revisions = stored
        .next
        .iter()
        .chain([&stored.current])
        .map(|revision| &revision.sealed);
    let all = revisions.chain(stored.history.iter().map(|entry| &entry.sealed));
    let digests = all
        .flat_map(|keys| [&keys.backup, &keys.fencing, &keys.manifests])
        .flat_map(|value| &value.0);
    let used = BTreeSet::from_iter(digests.map(|digest| secret_name(digest)));
    for secret in api.list_labeled::<Secret>(SECRETS, PART_LABEL).await? {
        let name = secret.name();
        if !used.contains(name) {
            api.delete(&format!("{SECRETS}/{name}")).await?;
        }
    }
    Ok(())
}
