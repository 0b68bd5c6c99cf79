//! Opens the store that the flags describe, with its encryption keys and quota.

use std::sync::Arc;

use anyhow::Context;
use endpoints::http::metrics::ServerMetrics;
use raft::{ChannelFactory, RaftConfig, RaftMember, RaftStore};
use store::quota::QuotaStore;
use store::{MemoryStore, RevisionStamper, Store};

use crate::config::{self, Config, StorageBackend};
use crate::encryption::EncryptionKeys;
use crate::encryption::config::EncryptionSource;
use crate::storage_quota;

/// Writes the store revision into an object's `resourceVersion`.
const STAMP: RevisionStamper = api::codec::set_resource_version;
/// The file in the data directory with which `keelson init` lets one start create a cluster.
const BOOTSTRAP_REQUEST_FILE: &str = "bootstrap";

/// Loads the encryption keys and their source. `None` for an in-memory store.
pub(crate) async fn load_encryption(
    config: &Config,
    metrics: &ServerMetrics,
) -> anyhow::Result<Option<(Arc<EncryptionKeys>, EncryptionSource)>> {
    if config.storage == StorageBackend::Memory {
        return Ok(None);
    }
    let settings = config.encryption.clone();
    let registry = metrics.registry.clone();
    let loading = tokio::task::spawn_blocking(move || {
        let source = EncryptionSource::read(
            settings.encryption_provider_config,
            settings.encryption_provider_config_automatic_reload == Some(true),
            settings.encryption_key_file.unwrap_or_default(),
        )?;
        let keys = EncryptionKeys::new(&source.config, &registry)?;
        anyhow::Ok((keys, source))
    });
    loading.await.context("read the encryption configuration")?.map(Some)
}

/// Opens the store. Also returns the concrete Raft store, for its gRPC service, health checks and shutdown.
pub(crate) async fn open_store(
    config: &Config,
    connect: ChannelFactory,
    metrics: &ServerMetrics,
    keys: Option<Arc<EncryptionKeys>>,
) -> anyhow::Result<(Arc<dyn Store>, Option<Arc<RaftStore>>)> {
    let StorageBackend::Raft {
        data_dir,
        this,
        members,
        join,
        peers,
        recover,
        bootstrap_on_request,
    } = &config.storage
    else {
        return Ok((Arc::new(MemoryStore::new(STAMP)), None));
    };
    let member = |m: &config::RaftMemberConfig| RaftMember {
        name: m.name.clone(),
        address: m.address.clone(),
    };
    let mut raft = RaftConfig::single(data_dir, member(this), connect, STAMP);
    raft.node_id = this.id;
    raft.founders = members.iter().map(|m| m.address.clone()).collect();
    raft.peers = peers.clone();
    let bootstrap_request = data_dir.join(BOOTSTRAP_REQUEST_FILE);
    let is_bootstrap_requested = bootstrap_request.exists();
    if join.is_some() || *bootstrap_on_request && !is_bootstrap_requested {
        raft.peers.append(&mut raft.founders);
        raft.peers.extend(join.clone());
    }
    raft.recover = recover.clone();
    if let Some(keys) = keys {
        raft.vault = keys;
    }
    raft.registry = metrics.registry.clone();
    let store = RaftStore::start(raft).await.map_err(|error| match error.remedy() {
        Some(remedy) => anyhow::anyhow!("{error}; {remedy}"),
        None => error.into(),
    })?;
    if is_bootstrap_requested {
        std::fs::remove_file(&bootstrap_request)
            .with_context(|| format!("cannot remove {}", bootstrap_request.display()))?;
    }
    let store = Arc::new(store);
    Ok((store.clone(), Some(store)))
}

/// Wraps the store to enforce the storage quota.
pub(crate) fn with_quota(
    config: &Config,
    store: Arc<dyn Store>,
    raft: Option<&Arc<RaftStore>>,
) -> (Arc<dyn Store>, Option<Arc<QuotaStore>>) {
    let Some(raft) = raft.cloned() else {
        return (store, None);
    };
    let quota = config.quota.unwrap_or_else(storage_quota::default_quota);
    let bounded = Arc::new(QuotaStore::new(store, Box::new(move || raft.bytes()), quota));
    (bounded.clone(), Some(bounded))
}
