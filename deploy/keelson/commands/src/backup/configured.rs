//! Backups by the key `backup`. Every control plane node has the timer, and one of them takes the backup.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
pub use keelson_host::backups::check_destination;
use keelson_host::backups::maintenance;
use keelson_host::backups::passphrase::Passphrase;
use keelson_host::backups::s3::read_settings;
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::{nodes, volume_backups};
use keelson_host::config::ClusterConfig;
use keelson_host::config::backup::BackupSettings;
use keelson_host::node::{rehearsal, services};
use keelson_host::system::{block_on, output};

use super::record;
use super::s3::S3Folder;
use super::schedule;
use super::take::{self, BackupJob};

fn job_for(settings: BackupSettings, config: &ClusterConfig) -> BackupJob {
    let open =
        |(url, s3): (String, _)| S3Folder::new(url.parse().map_err(anyhow::Error::msg)?, s3, config.effective_proxy());
    BackupJob {
        output: None,
        folder: settings.folder.into(),
        keep: Some(settings.keep),
        passphrase: settings.passphrase.map(Passphrase::new),
        kubeconfig: None,
        remote: settings.s3.zip(settings.s3_config).map(open).transpose(),
    }
}

/// `None` if the configuration has no such key, or this is no control plane node.
pub(super) fn job() -> Result<Option<BackupJob>> {
    let job = |(_, config): (_, ClusterConfig)| Some(job_for(config.backup.clone()?, &config));
    Ok(load()?.and_then(job))
}

/// The configuration with its key `backup`. `None` if this is no control plane node.
fn load() -> Result<Option<(ApiClient, ClusterConfig)>> {
    let Ok((nodes, _)) = take::load_local_control_plane() else {
        return Ok(None);
    };
    let api = nodes.api()?;
    let config = block_on(async {
        let revision = services::current_revision(&api, is_set()).await?;
        anyhow::Ok(ClusterConfig {
            backup: revision.sealed.backup.load(&api).await?,
            ..revision.config
        })
    })??;
    Ok(Some((api, config)))
}

/// Like [`job`], for a backup that is about to be taken. Repairs the Secret of the volume backups, and saves their key
/// on this node, so that the backup contains it.
pub(super) fn prepare_job() -> Result<Option<BackupJob>> {
    let Some((api, config)) = load()? else {
        return Ok(None);
    };
    let Some(settings) = config.backup.clone() else {
        return Ok(None);
    };
    if config.volume_backups().is_some() {
        block_on(volume_backups::publish(
            &api,
            &config,
            volume_backups::KEY_FILE.as_ref(),
        ))??;
    }
    Ok(Some(job_for(settings, &config)))
}

/// Leaves the verification and pruning to the agent.
pub(super) fn request_volume_maintenance() -> Result<()> {
    let has_volume_backups = load()?.is_some_and(|(_, config)| config.volume_backups().is_some());
    // The work runs in a unit that cannot enter a rehearsal's network namespace.
    if !has_volume_backups || rehearsal::is_active() {
        return Ok(());
    }
    let taken = schedule::read_record()?.and_then(|record| record.taken);
    maintenance::request(taken.context("the backup is not recorded in the cluster")?)?;
    output::line(format_args!(
        "keelson-agent now verifies and prunes the backups of volumes; see `journalctl -u {}`",
        maintenance::UNIT
    ));
    Ok(())
}

/// As far as this node knows without the API.
pub fn is_set() -> bool {
    services::known_keys().backup.is_set()
}

pub(super) fn has_enabled_timer() -> bool {
    Path::new(services::BACKUP_TIMER_MARK).exists()
}

/// Also protects the backups that `keelson backup enable` has set up.
pub fn check_change(old: &ClusterConfig, new: &ClusterConfig) -> Result<()> {
    if (&old.backup, &old.proxy) == (&new.backup, &new.proxy) {
        return Ok(());
    }
    let own = |flag| schedule::own_settings().and(schedule::setting(flag));
    match &new.backup {
        Some(settings) if old.backup.is_none() && !is_set() => {
            let record = schedule::read_record()?.unwrap_or_default();
            let (list, name) = take::load_local_control_plane()?;
            let has_peer = block_on(nodes::list(&list.api()?))??
                .iter()
                .any(|node| node.name == record.machine && node.name != name && node.is_ready);
            ensure!(
                !has_peer || (settings.s3.is_some() && settings.passphrase.is_some()),
                "backup: {} has settings from `keelson backup enable`; apply the file there to have them compared, or first run `keelson backup disable` there",
                record.machine
            );
            for (flag, key, is_kept) in [
                ("--s3", "s3", settings.s3.is_some()),
                ("--passphrase-file", "passphraseFile", settings.passphrase.is_some()),
            ] {
                ensure!(
                    is_kept || own(flag).is_none(),
                    "backup.{key}: missing, but the present backups use {flag}; add it, or first run `keelson backup disable`"
                );
            }
        }
        Some(_) => (),
        None => {
            if let (Some(url), Some(file)) = (own("--s3"), own("--s3-config")) {
                let remote = S3Folder::new(
                    url.parse().map_err(anyhow::Error::msg)?,
                    read_settings(file.as_ref())?,
                    new.effective_proxy(),
                )?;
                remote
                    .list()
                    .context("proxy: the daily backups would fail; check proxy.noProxy")?;
            }
        }
    }
    check_destination(new)
}

/// The run that [`start`] triggers deletes nothing, which leaves a day to notice a wrong `keep`.
pub(super) fn is_first_run() -> Result<bool> {
    Ok(schedule::read_record()?.is_some_and(|record| record.directory.is_empty() && record.problem.is_none()))
}

/// The other node that takes the backups, if it still does.
pub(super) fn responsible_peer() -> Result<Option<String>> {
    let (list, own) = take::load_local_control_plane()?;
    let nodes = block_on(nodes::list(&list.api()?))??;
    let is_ready_peer = |name: &String| {
        *name != own
            && nodes
                .iter()
                .any(|node| node.name == *name && node.control_plane && node.is_ready)
    };
    let record = schedule::read_record()?.filter(|record| record.is_on_schedule(Timestamp::now()));
    Ok(record.map(|record| record.machine).filter(is_ready_peer))
}

/// Makes this the node that takes the backups, and takes one as its timer will.
pub fn start() -> Result<()> {
    let (nodes, machine) = take::load_local_control_plane()?;
    services::reconcile(&block_on(services::current_revision(&nodes.api()?, true))??.sealed)?;
    block_on(record::restart(&nodes.api()?, machine))??;
    let (_, config) = load()?.context("this is no control plane node")?;
    let settings = config
        .backup
        .clone()
        .context("the key `backup` has just been removed")?;
    output::note("taking a backup");
    schedule::run_service()?;
    let directory = schedule::read_record()?.unwrap_or_default().directory;
    output::line(format_args!("backup written to {directory}; daily backups are enabled"));
    let job = job_for(settings, &config);
    if let Some(keep) = job.keep {
        output::line(format_args!(
            "from the next daily run on, all but the newest {keep} backups are deleted"
        ));
    }
    if job.passphrase.is_none() {
        output::line(
            "warning: the backups contain the cluster's private keys and are not encrypted; set backup.passphraseFile",
        );
    }
    if let Some(volumes) = config.volume_backups() {
        output::line(format_args!(
            "volumes are backed up every {}, the first time within 10 minutes; see `keelson volume list`",
            volumes.interval
        ));
        if job.remote.is_ok_and(|remote| remote.is_some()) && volumes.s3_key.is_none() {
            output::line(
                "warning: nodes with volumes get the S3 key, and can delete all backups with it; set backup.volumes.s3Key",
            );
        }
    }
    Ok(())
}
