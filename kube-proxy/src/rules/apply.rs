//! Applies rule sets through `run_nft` and tracks what the kernel has.

use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncWriteExt;

use super::ServiceRuleSet;
use super::render::{NftFamily, reload, remove, update};

/// A healthy kernel needs well under a second for 10,000 services.
const NFT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub enum NftError {
    /// `run_nft` could not be started or given its input.
    #[error("cannot run nft (from the nftables package)")]
    Run(#[source] std::io::Error),
    /// The whole transaction was rejected.
    #[error("nft rejected the rules: {0}")]
    Refused(String),
    /// It is unknown whether the transaction was applied.
    #[error("nft did not finish within {} s", NFT_TIMEOUT.as_secs())]
    Timeout,
}

/// Owns the proxy's tables and must be their only writer.
#[derive(Debug)]
pub struct RuleApplier {
    families: Vec<NftFamily>,
    /// `None` if another proxy serves the Services.
    mark: Option<u32>,
    /// The applied rules; `None` if unknown (at startup, after an error).
    current: Option<ServiceRuleSet>,
}

impl RuleApplier {
    /// `mark` is the packet mark bit that requests masquerading.
    pub fn new(families: Vec<NftFamily>, mark: u32) -> Self {
        Self {
            families,
            mark: Some(mark),
            current: None,
        }
    }

    /// Writes only the rules of the pod network.
    pub(crate) fn without_services(families: Vec<NftFamily>) -> Self {
        Self {
            families,
            mark: None,
            current: None,
        }
    }

    /// Applies `rules` incrementally if the current state is known, otherwise with a full reload.
    pub async fn apply(&mut self, rules: ServiceRuleSet) -> Result<(), NftError> {
        // Taken, so that an error or a dropped future leaves the state unknown.
        let done = match self.current.take() {
            Some(current) => run_nft(&update(&current, &rules, &self.families)).await,
            None => self.reload(&rules).await,
        };
        done.map(|()| self.current = Some(rules))
    }

    /// Whether the tables' contents are known. If not, the next apply is a full reload.
    pub(crate) fn is_current(&self) -> bool {
        self.current.is_some()
    }

    /// Forces a full reload on the next apply.
    pub fn invalidate(&mut self) {
        self.current = None;
    }

    async fn reload(&self, rules: &ServiceRuleSet) -> Result<(), NftError> {
        match run_nft(&reload(rules, &self.families, self.mark, true)).await {
            Err(NftError::Refused(why)) => {
                tracing::info!(%why, "replacing incompatible tables of another version");
                run_nft(&reload(rules, &self.families, self.mark, false)).await
            }
            done => done,
        }
    }

    pub async fn remove(&mut self) -> Result<(), NftError> {
        self.invalidate();
        run_nft(&remove(&self.families)).await
    }
}

/// Runs one transaction.
pub async fn run_nft(text: &str) -> Result<(), NftError> {
    if text.is_empty() {
        return Ok(());
    }
    let run = async {
        let mut child = tokio::process::Command::new("nft")
            .args(["-f", "-"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        if let Some(mut stdin) = child.stdin.take() {
            // If nft exits early, its stderr is more useful than the broken pipe error.
            _ = stdin.write_all(text.as_bytes()).await;
        }
        child.wait_with_output().await
    };
    let output = tokio::time::timeout(NFT_TIMEOUT, run)
        .await
        .map_err(|_| NftError::Timeout)?
        .map_err(NftError::Run)?;
    if output.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr);
    Err(NftError::Refused(
        message
            .lines()
            .take(4)
            .collect::<Vec<_>>()
            .join(" | ")
            .chars()
            .take(600)
            .collect(),
    ))
}
