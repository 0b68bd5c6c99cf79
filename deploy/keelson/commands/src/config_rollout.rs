//! Stores a configuration as the next revision, and has a NodeOperation roll it out.

use std::ops::ControlFlow;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use keelson_api::node_operation::{NodeOperationSpec, OperationType, Reconfigure};
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::config_store::{self, NodeReport, Revision, StoredConfig};
use keelson_host::cluster::rollout::{affects, describe, retry};
use keelson_host::cluster::workloads::WorkloadsFlag;
use keelson_host::cluster::{legacy, nodes};
use keelson_host::config::ClusterConfig;

use crate::operation::{self, Operation};

/// How long the API may be unavailable, such as during a leader election.
const API_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a new agent may take to report.
const AGENT_TIMEOUT: Duration = Duration::from_secs(15);

/// Whether the revision that is being rolled out is `config`.
pub async fn is_next(api: &ApiClient, stored: &StoredConfig, config: &ClusterConfig) -> bool {
    let Some(next) = &stored.next else { return false };
    let next = next.sealed.load_into(api, next.config.clone()).await;
    next.is_ok_and(|next| next == *config)
}

/// Fails unless every node can read `new`, and those that it affects can apply it.
pub async fn check_nodes(api: &ApiClient, old: &ClusterConfig, new: &ClusterConfig) -> Result<()> {
    for node in nodes::list(api)
        .await?
        .iter()
        .filter(|node| affects(old, new, &describe(node)))
    {
        let name = &node.name;
        if node.is_silent {
            ensure!(
                !node.control_plane,
                "the control plane node {name} is unreachable; repair or remove it first"
            );
            continue;
        }
        retry(AGENT_TIMEOUT, async || {
            let report = nodes::get(api, name).await?.as_ref().and_then(legacy::configuration);
            report.with_context(|| {
                format!(
                    "{name} does not follow the cluster configuration; upgrade it and run `keelson config enable` on it"
                )
            })
        })
        .await?;
    }
    for (name, report) in NodeReport::list(api).await? {
        ensure!(
            report.schema_level >= new.schema_level(),
            "{name} has a release that lacks some of these keys; upgrade it first"
        );
    }
    Ok(())
}

/// Makes `new` the next revision, unless there is one. The caller holds the rollout Lease.
pub async fn stage(api: &ApiClient, stored: &mut StoredConfig, new: &ClusterConfig) -> Result<()> {
    if stored.next.is_none() {
        stored.next = Some(Revision {
            sealed: stored.current.sealed.updated(api, new).await?,
            ..Revision::new(new)?
        });
        retry(API_TIMEOUT, async || stored.write(api).await).await?;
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
