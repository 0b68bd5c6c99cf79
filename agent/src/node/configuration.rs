//! Reads the cluster configuration, and applies the revision that it has for this node.

use anyhow::Result;
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::config_store::{self, Revision, StoredConfig};
use keelson_host::cluster::rollout;
use keelson_host::node::bundle::NodeDescription;
use keelson_host::node::{client_as, files, http_proxy};
use keelson_host::system::block_on;

use crate::{identity, legacy};

#[derive(Default)]
pub(super) struct ConfigFollower {
    /// `None` if the cluster has no configuration.
    pub stored: Option<StoredConfig>,
    /// The revision that was last tried, and why it failed.
    pub revision: String,
    pub error: Option<String>,
    /// Whether the agent's own credentials do not show the configuration, so that its informer may be silent too.
    pub must_poll: bool,
}

impl ConfigFollower {
    pub(super) fn follow(&mut self, node: &NodeDescription) -> Result<()> {
        self.read()?;
        let Some(stored) = &self.stored else {
            return Ok(());
        };
        if stored.current.adopted && files::applied()?.is_none() {
            files::record(&stored.current)?;
        }
        // Each revision is tried once, because every attempt restarts daemons.
        let wanted = stored.revision_for(&node.name);
        if wanted.id != self.revision {
            self.error = apply(node, stored, wanted).err().map(|error| format!("{error:#}"));
            self.revision.clone_from(&wanted.id);
            match &self.error {
                Some(error) => tracing::warn!("revision {}: {error}", wanted.id),
                None => tracing::info!("revision {}: applied", wanted.id),
            }
        }
        Ok(())
    }

    /// Falls back on the kubelet's credentials, because a change may be what repairs the agent's own.
    fn read(&mut self) -> Result<()> {
        self.must_poll = match identity::rest_client().map(|api| self.read_with(&api)) {
            Ok(Ok(is_found)) => !is_found,
            Ok(Err(error)) if !legacy::is_refusal(&error) => return Err(error),
            _ => true,
        };
        if self.must_poll && !self.read_with(&client_as("kubelet")?)? {
            self.stored = None;
        }
        Ok(())
    }

    /// Returns false if there is no configuration, or the client may not read it.
    fn read_with(&mut self, api: &ApiClient) -> Result<bool> {
        let digests = block_on(config_store::approved_digests(api))??;
        if digests.is_empty() {
            return Ok(false);
        }
        if self.stored.as_ref().is_none_or(|stored| stored.digests != digests) {
            self.stored = block_on(StoredConfig::read(api))??;
        }
        Ok(self.stored.is_some())
    }
}

fn apply(node: &NodeDescription, stored: &StoredConfig, wanted: &Revision) -> Result<()> {
    match files::applied()? {
        Some(applied) if applied.id == wanted.id => Ok(()),
        // Nodes that a change does not affect get it all at once, so they must restart nothing.
        Some(applied) if !rollout::affects(&applied.config, &wanted.config, node) => files::record(wanted),
        _ => {
            // Only during the rollout of a new proxy, so that its outage blocks neither a rollback nor other changes.
            if stored.current.config.proxy != wanted.config.proxy {
                http_proxy::check(&wanted.config)?;
            }
            files::change(node, wanted)
        }
    }
}
