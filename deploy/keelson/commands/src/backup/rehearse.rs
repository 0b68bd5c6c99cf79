//! `keelson restore --rehearse`: what differs from a real restore.
//!
//! [`keelson_host::node::rehearsal`] keeps the copy away from the network. This module makes the copy usable there, as a
//! cluster of one node with a backup location of its own.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use keelson_api::cluster_configuration::{self, ClusterConfigurationSpec};
use keelson_api::node_operation::NodeOperationSpec;
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::config_store::{Revision, StoredConfig};
use keelson_host::cluster::{config_objects, nodes, volume_backups};
use keelson_host::config::ClusterConfig;
use keelson_host::config::volume_backup::backup_destination;
use keelson_host::node::bundle::{JoinBundle, NodeDescription};
use keelson_host::node::{
    ADMIN_KUBECONFIG, CLUSTER_DIR, NodeList, agent, bootstrap, files, preflight, rehearsal, rehearsal_volumes, units,
};
use keelson_host::system::{block_on, host, output};
use serde_json::json;
use volume_backup::Destination;

use super::volume_download::{self, VolumeSource};
use super::{configured, record};
use crate::{operation, reset, setup};

#[derive(clap::Args)]
pub(super) struct RehearsalArguments {
    /// Test the backup on a spare host, cut off from the network, while the cluster keeps running. `keelson reset` ends
    /// the rehearsal.
    #[arg(long, conflicts_with = "address")]
    pub rehearse: bool,
    /// Download only the volume backups of these namespaces or claims, comma-separated [default: all].
    #[arg(long, value_name = "NAMESPACE[/CLAIM]", value_delimiter = ',', requires = "rehearse")]
    volumes: Vec<String>,
    /// Download no volume backups.
    #[arg(long, requires = "rehearse", conflicts_with = "volumes")]
    without_volumes: bool,
}

/// Fails unless the end of the rehearsal could delete nothing but the copy.
pub(super) fn check_spare_host(has_cluster: bool) -> Result<()> {
    const REMEDY: &str = "rehearse on a spare host";
    ensure!(
        !has_cluster && keelson_host::node::this_node().is_none(),
        "this host has a cluster's keys or data; {REMEDY}"
    );
    if let Some(path) = reset::find_data_at_risk(Path::new("/"))? {
        bail!(
            "{} exists, and the end of the rehearsal would delete it; move it elsewhere, or {REMEDY}",
            path.display()
        );
    }
    ensure!(
        !host::systemctl_check("is-active", "docker"),
        "Docker runs on this host, and its containerd would be cut off from the network; {REMEDY}"
    );
    preflight::check(true)
}

/// Starts the restored node `name` at `address`, in place of `keelson init`.
pub(super) fn start(
    name: &str,
    address: IpAddr,
    arguments: &RehearsalArguments,
    s3_config: Option<&Path>,
) -> Result<()> {
    let mut node_list = NodeList::load(Path::new(CLUSTER_DIR))?;
    for other in node_list.others().to_vec() {
        node_list.remove(&other.name)?;
    }
    // The kubeconfigs must not lead to the live cluster if they are used outside the namespace.
    node_list.merge_cluster_nodes(&[]);
    node_list.set_virtual_address(None)?;
    let bundle = JoinBundle {
        revision: files::applied()?,
        ..node_list.add(name, address, true)?
    };
    let _agent = bootstrap::permit_during(|| setup::install_bundle(&bundle, false))?;

    let api = node_list.api()?;
    block_on(delete_unfinished_operations(&api))??;
    let (stored, original) = block_on(read_config(&api))??;
    let copy = config_of_copy(&original, &bundle.machine);
    block_on(rehearsal_volumes::claim_directories(&api, name))??;
    download_volumes(&original, &copy, arguments, s3_config)?;
    if let Some(revision) = block_on(replace_config(&api, stored, &original, &copy))?? {
        files::install(&bundle.machine, &revision)?;
    }
    if let Err(error) = block_on(keep_only_node(&api, name))? {
        output::line(format_args!("warning: cannot make {name} the only node: {error:#}"));
    }
    rehearsal::mark_ready()?;
    units::restart_node()?;
    agent::enable()?;
    if copy.backup.is_some() {
        configured::start()?;
    }
    output::line(format_args!(
        "the copy is running on this host, cut off from the network; to use it, run:
  {} env KUBECONFIG={ADMIN_KUBECONFIG} bash
to delete it, run `keelson reset` on this host",
        rehearsal::ENTER_COMMAND
    ));
    Ok(())
}

/// They are meant for the live cluster's hosts. A recent one would be resumed, and could reboot the spare host.
async fn delete_unfinished_operations(api: &ApiClient) -> Result<()> {
    for unfinished in operation::list(api).await?.iter().filter(|it| !it.status.has_ended()) {
        api.delete_custom::<NodeOperationSpec>("", unfinished.name()).await?;
    }
    Ok(())
}

/// The configuration with its sealed keys, and with the settings that are only in ConfigMaps.
async fn read_config(api: &ApiClient) -> Result<(Option<StoredConfig>, ClusterConfig)> {
    let stored = StoredConfig::read(api).await?;
    let config = match stored.as_ref().map(|stored| &stored.current) {
        Some(revision) => revision.sealed.load_into(api, revision.config.clone()).await?,
        None => ClusterConfig::default(),
    };
    Ok((stored, config_objects::with_config_maps(api, &config).await?))
}

fn config_of_copy(original: &ClusterConfig, node: &NodeDescription) -> ClusterConfig {
    let mut copy = original.clone();
    copy.api.virtual_address = None;
    copy.acme = None;
    copy.fencing = None;
    copy.control_plane.run_workloads = true;
    copy.hosts.retain(|host| host.name == node.name);
    for host in &mut copy.hosts {
        host.address = node.address;
        host.secondary_address = None;
        host.ssh_host = None;
    }
    if let Some(backup) = &mut copy.backup {
        backup.folder = rehearsal::BACKUP_DIR.into();
        backup.s3 = None;
        backup.s3_config = None;
        if let Some(volumes) = &mut backup.volumes {
            volumes.s3_key = None;
        }
    }
    copy
}

fn download_volumes(
    original: &ClusterConfig,
    copy: &ClusterConfig,
    arguments: &RehearsalArguments,
    s3_config: Option<&Path>,
) -> Result<()> {
    let Some(Destination::Directory(target)) = backup_destination(copy) else {
        ensure!(
            arguments.volumes.is_empty(),
            "--volumes: the backed-up cluster had no volume backups"
        );
        output::line("the backed-up cluster had no volume backups, so the data of its volumes cannot be restored");
        return Ok(());
    };
    volume_backups::create_directory(copy)?;
    if arguments.without_volumes {
        return Ok(());
    }
    rehearsal::on_host_network(|| {
        let source = VolumeSource::of(original, s3_config)?.context("backup.volumes has no location")?;
        volume_download::download(&source, &arguments.volumes, Path::new(&target))
    })
}

/// Drops the history too, so that `keelson config rollback` cannot bring back the live cluster's backup location.
async fn replace_config(
    api: &ApiClient,
    stored: Option<StoredConfig>,
    original: &ClusterConfig,
    copy: &ClusterConfig,
) -> Result<Option<Revision>> {
    config_objects::update(api, original, copy).await?;
    volume_backups::publish(api, copy, volume_backups::KEY_FILE.as_ref()).await?;
    if let Some(record) = record::read(api).await? {
        record::clear(api, &record.machine).await?;
    }
    let Some(stored) = stored else { return Ok(None) };
    let revision = Revision {
        sealed: stored.current.sealed.updated(api, copy).await?,
        ..Revision::new(copy)?
    };
    StoredConfig::new(revision.clone(), stored.digests).write(api).await?;
    // Its spec may hold a change of the live cluster that was never imported. An agent creates it again.
    api.delete_custom::<ClusterConfigurationSpec>("", cluster_configuration::NAME)
        .await?;
    Ok(Some(revision))
}

/// The volumes of the other nodes then count as lost at once, and all pods may run here.
async fn keep_only_node(api: &ApiClient, name: &str) -> Result<()> {
    for node in nodes::list(api).await?.iter().filter(|node| node.name != name) {
        api.delete(&format!("/api/v1/nodes/{}", node.name)).await?;
    }
    let patch = json!({"spec": {"taints": null, "unschedulable": null}});
    api.patch(&format!("/api/v1/nodes/{name}"), &patch).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_has_no_address_or_credential_of_the_live_cluster() {
        let key = json!({"accessKeyId": "live", "secretAccessKey": "live"});
        let mut s3 = key.clone();
        s3["endpoint"] = "https://live.example".into();
        let original = json!({
            "api": {"virtualAddress": "10.0.0.100"},
            "acme": {"email": "live@example.com"},
            "fencing": {},
            "backup": {"folder": "/srv/live", "s3": "s3://live", "s3Config": s3, "volumes": {"s3Key": key}},
            "hosts": [
                {"name": "one", "address": "10.0.0.1", "secondaryAddress": "fd00::1", "sshHost": "live", "role": "control-plane"},
                {"name": "two", "address": "10.0.0.2", "role": "worker"},
            ],
        });
        let node = NodeDescription::new("one", rehearsal::address_like([10, 0, 0, 1].into()), Some(1));
        let copy = config_of_copy(&serde_json::from_value(original).unwrap(), &node);
        let text = json!(copy).to_string();
        for trace in ["live", "10.0.0.", "fd00", "fencing"] {
            assert!(!text.contains(trace), "{trace}: {text}");
        }
        let local = Destination::Directory(format!("{}/volumes", rehearsal::BACKUP_DIR));
        assert!(backup_destination(&copy) == Some(local));
    }
}
