//! Checks a configuration against the nodes, and stores it as the next revision.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::api::ApiClient;
use super::config_store::{Revision, StoredConfig};
use super::rollout::{affects, describe, retry};
use super::{config_objects, config_reports, nodes};
use crate::config::ClusterConfig;

/// How long the API may be unavailable, such as during a leader election.
const API_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a new agent may take to report.
const AGENT_TIMEOUT: Duration = Duration::from_secs(15);

/// The part of `live` that `new` replaces, if `new` can have its virtual IP. `live` is `old` with the contents of the
/// ConfigMaps.
pub async fn check_addresses(
    api: &ApiClient,
    old: &ClusterConfig,
    live: &ClusterConfig,
    new: &ClusterConfig,
) -> Result<ClusterConfig> {
    let managed = config_objects::managed_part(live.clone(), [old, new]);
    ensure!(
        new.components.service_proxy || managed.api.virtual_address == live.api.virtual_address,
        "the API's virtual IP needs components.serviceProxy; remove it from the ConfigMap kube-system/load-balancing first"
    );
    if let Some(address) = new.api.virtual_address {
        ensure!(
            nodes::list(api).await?.iter().all(|node| node.address != address),
            "api.virtualAddress: {address} is the address of a node; choose an unused one"
        );
    }
    Ok(managed)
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
            let report = config_reports::get(api, name).await?;
            report.with_context(|| {
                format!(
                    "{name} does not follow the cluster configuration; upgrade it and run `keelson config enable` on it"
                )
            })
        })
        .await?;
    }
    for (name, report) in config_reports::list(api).await? {
        ensure!(
            report.schema_level >= new.schema_level(),
            "{name} has a release that lacks some of these keys; upgrade it first"
        );
    }
    Ok(())
}

/// The caller holds the rollout Lease.
pub async fn stage(api: &ApiClient, stored: &mut StoredConfig, new: &ClusterConfig, id: String) -> Result<()> {
    stored.next = Some(Revision {
        id,
        sealed: stored.current.sealed.updated(api, new).await?,
        ..Revision::new(new)?
    });
    retry(API_TIMEOUT, async || stored.write(api).await).await
}
