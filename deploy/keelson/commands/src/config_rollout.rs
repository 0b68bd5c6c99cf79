//! Stores a configuration as the next revision, and has a NodeOperation roll it out.

use std::ops::ControlFlow;

use anyhow::{Context, Result};
use keelson_api::node_operation::{NodeOperationSpec, OperationType, Reconfigure};
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::config_staging;
use keelson_host::cluster::config_store::{self, StoredConfig};
use keelson_host::cluster::workloads::WorkloadsFlag;
use keelson_host::config::ClusterConfig;

use crate::operation::{self, Operation};

/// Whether the revision that is being rolled out is `config`.
pub async fn is_next(api: &ApiClient, stored: &StoredConfig, config: &ClusterConfig) -> bool {
    let Some(next) = &stored.next else { return false };
    let next = next.sealed.load_into(api, next.config.clone()).await;
    next.is_ok_and(|next| next == *config)
}

/// Makes `new` the next revision, unless there is one. The caller holds the rollout Lease.
pub async fn stage(api: &ApiClient, stored: &mut StoredConfig, new: &ClusterConfig) -> Result<()> {
    if stored.next.is_none() {
        config_staging::stage(api, stored, new, config_store::random_hex::<6>()?).await?;
    }
    config_store::grant_nodes(api).await
}

/// Creates the operation that rolls the next revision out, or with `cancel` back.
pub async fn start(
    api: &ApiClient,
    command: &str,
    stored: &StoredConfig,
    workloads: &WorkloadsFlag,
    cancel: bool,
) -> Result<Operation> {
    let settings = Reconfigure {
        revision: stored.next.as_ref().context("no change is in progress")?.id.clone(),
        generation: None,
        ignore_workloads: workloads.ignore_workloads,
        ignore_namespaces: workloads.ignore_namespace.clone(),
    };
    let spec = NodeOperationSpec {
        r#type: OperationType::Reconfigure,
        reconfigure: Some(settings),
        cancel,
        ..NodeOperationSpec::default()
    };
    operation::create(api, command, spec).await
}

pub async fn follow(api: &ApiClient, operation: Operation) -> Result<Operation> {
    operation::follow(api, operation, async |_| Ok(ControlFlow::Continue(()))).await
}
