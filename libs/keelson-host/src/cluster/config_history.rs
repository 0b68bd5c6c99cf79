//! Earlier configurations, one per Secret. The approved state has their digests, so that a rollback is as
//! trustworthy as the configuration itself.

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::api::ApiClient;
use super::config_sealed::SealedKeys;
use super::config_store::{Revision, SECRET, SECRETS, digest, random_hex};
use crate::config::ClusterConfig;

const KEPT: usize = 10;
/// Secrets are reused in turn. The spare ones keep an interrupted rollout from overwriting a listed entry.
const SLOTS: usize = KEPT + 2;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HistoryEntry {
    pub number: usize,
    pub revision: String,
    /// When and by whom it was applied.
    pub origin: String,
    #[serde(default)]
    pub sealed: SealedKeys,
    digest: String,
}

fn secret_name(number: usize) -> String {
    format!("{SECRET}-history-{}", number % SLOTS)
}

impl HistoryEntry {
    pub async fn load(&self, api: &ApiClient) -> Result<ClusterConfig> {
        let config = self.load_without_sealed_keys(api).await?;
        self.sealed.load_into(api, config).await
    }

    /// Needs no encryption key.
    pub async fn load_without_sealed_keys(&self, api: &ApiClient) -> Result<ClusterConfig> {
        let name = secret_name(self.number);
        let bytes = api.get_secret_value(&format!("{SECRETS}/{name}"), "config").await?;
        ensure!(
            digest(&bytes) == self.digest,
            "revision {} is lost, because the Secret kube-system/{name} was changed or deleted",
            self.number
        );
        let (config, _salt): (_, String) =
            serde_json::from_slice(&bytes).context("the revision is from a newer release")?;
        Ok(config)
    }
}

/// Adds a revision, unless it is the latest already.
pub async fn record(api: &ApiClient, history: &mut Vec<HistoryEntry>, revision: &Revision, origin: &str) -> Result<()> {
    if history.last().is_some_and(|last| last.revision == revision.id) {
        return Ok(());
    }
    let number = history.last().map_or(1, |last| last.number + 1);
    let bytes = serde_json::to_vec(&(&revision.config, random_hex::<16>()?))?;
    api.upsert(
        SECRETS,
        &secret_name(number),
        json!({"data": {"config": STANDARD.encode(&bytes)}}),
    )
    .await?;
    history.push(HistoryEntry {
        number,
        revision: revision.id.clone(),
        origin: origin.to_owned(),
        sealed: revision.sealed.clone(),
        digest: digest(&bytes),
    });
    history.drain(..history.len().saturating_sub(KEPT));
    Ok(())
}
