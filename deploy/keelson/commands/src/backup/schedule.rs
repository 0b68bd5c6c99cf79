//! Daily backups, run by a systemd timer and service.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use jiff::Timestamp;
use keelson_host::backups::passphrase::Passphrase;
use keelson_host::backups::{SERVICE, runs_in};
use keelson_host::config::arguments;
use keelson_host::node;
use keelson_host::node::services::{BACKUP_TIMER, BACKUP_TIMER_MARK};
use keelson_host::pki;
use keelson_host::system::{block_on, host, output};

use super::record::{self, BackupRecord};
use super::s3::S3Arguments;
use super::{configured, take};

/// About half an hour in all.
const RETRY_DELAY_SECONDS: [u64; 8] = [5, 15, 30, 60, 120, 300, 600, 600];
/// Environment file with extra flags for the service.
pub(super) const ENV_FILE: &str = "/etc/kubernetes/keelson-backup.env";
const ARGS_VARIABLE: &str = "KEELSON_BACKUP_ARGS";
/// A line in [`ENV_FILE`]. Backups contain that file but not the state of the timer.
const DISABLED_MARK: &str = "# Disabled by `keelson backup disable`.\n";

/// Settings for daily backups. Options that are not given keep their current values.
#[derive(clap::Args)]
pub struct EnableArguments {
    /// Directory to write backups to, ideally on storage outside this host [default: /var/backups/keelson].
    #[arg(long, value_name = "DIR")]
    folder: Option<PathBuf>,
    /// Number of backups to keep [default: 14].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    keep: Option<u16>,
    /// Encrypt the backups with the passphrase in this file. Keep a copy elsewhere: the backups cannot be restored
    /// without it.
    #[arg(long, alias = "encrypt", value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    #[command(flatten)]
    remote: S3Arguments,
    /// Stop uploading backups to S3.
    #[arg(long, conflicts_with = "s3")]
    no_s3: bool,
}

impl EnableArguments {
    fn service_flags(&self) -> Result<Vec<(&'static str, Option<String>)>> {
        let path = |flag: &'static str, path: &PathBuf| {
            let path = std::path::absolute(path)?.display().to_string();
            // systemd splits the flags at whitespace.
            ensure!(
                !path.contains(char::is_whitespace),
                "{flag}: the path must not contain spaces, found {path:?}"
            );
            Ok((flag, Some(path)))
        };
        let mut wanted = Vec::new();
        if let Some(folder) = &self.folder {
            let absolute = std::path::absolute(folder)?;
            ensure!(
                !absolute.starts_with("/tmp") && !absolute.starts_with("/var/tmp") || self.remote.s3.is_some(),
                "--folder: the service's /tmp and /var/tmp are deleted after each run; choose another directory"
            );
            wanted.push(path("--folder", folder)?);
        }
        if let Some(keep) = self.keep {
            wanted.push(("--keep", Some(keep.to_string())));
        }
        if let Some(file) = &self.passphrase_file {
            wanted.push(path("--passphrase-file", file)?);
        }
        if let (Some(url), Some(config)) = (&self.remote.s3, &self.remote.s3_config) {
            wanted.extend([("--s3", Some(url.to_string())), path("--s3-config", config)?]);
        }
        if self.no_s3 {
            wanted.extend([("--s3", None), ("--s3-config", None)]);
        }
        Ok(wanted)
    }
}

/// The flags, if this node takes daily backups by `keelson backup enable`.
pub fn own_settings() -> Option<String> {
    let flags = ["--folder", "--keep", "--passphrase-file", "--s3", "--s3-config"]
        .into_iter()
        .filter_map(|flag| Some(format!(" {flag} {}", setting(flag)?)));
    (BACKUP_TIMER.is_enabled() && !configured::is_set() && !configured::has_enabled_timer()).then(|| flags.collect())
}

/// The value of a flag of the daily backups.
pub fn setting(flag: &str) -> Option<String> {
    let settings = config_files::text::read(Path::new(ENV_FILE)).ok()?;
    arguments::get(&settings, ARGS_VARIABLE, flag)
}

pub fn enable(arguments: &EnableArguments) -> Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "this command must be run as root");
    ensure!(node::this_node().is_some(), node::host_state::NOT_A_NODE);
    if configured::job()?.is_some() {
        ensure!(
            arguments.service_flags()?.is_empty(),
            "the cluster configuration sets these options; change its key `backup` with `keelson config apply`"
        );
        return configured::start();
    }
    node::files::write_file(BACKUP_TIMER_MARK, None, true)?;
    // A typo must not replace settings that work.
    if let Some(remote) = arguments.remote.open()? {
        remote.list()?;
    }
    arguments.passphrase_file.as_deref().map(Passphrase::read).transpose()?;
    let old_settings = read_settings()?;
    let old_record = read_record()?;
    let had_failed = has_failed();
    let present = old_settings.as_deref().unwrap_or_default().replace(DISABLED_MARK, "");
    write_settings(&arguments::merge(&present, ARGS_VARIABLE, &arguments.service_flags()?))?;
    if let Err(error) = run_service() {
        match old_settings {
            Some(settings) => write_settings(&settings)?,
            None => fs::remove_file(ENV_FILE).context(ENV_FILE)?,
        }
        // The failure says nothing about the old settings. If it stays on record, the next run clears it.
        let _ = old_record.as_ref().map(write_record);
        if !had_failed {
            let _ = host::run("systemctl", &["reset-failed", SERVICE]);
        }
        bail!("{error:#}; the settings were not changed");
    }
    BACKUP_TIMER.enable()?;
    let folder = destination();
    write_record(&own_record(&folder, Timestamp::now())?)
        .context("the backup succeeded, but recording it in the cluster failed")?;
    output::line(format_args!(
        "backup written to {folder}; daily backups are enabled (see `systemctl list-timers keelson-backup.timer`)"
    ));
    if setting("--passphrase-file").is_none() {
        output::line(take::UNENCRYPTED_WARNING);
    }
    Ok(())
}

/// Runs the service as the timer will, so that problems show up now.
pub(super) fn run_service() -> Result<()> {
    BACKUP_TIMER.install()?;
    if host::run("systemctl", &["start", SERVICE]).is_err() {
        let log = host::run("journalctl", &["--output=cat", "--lines=20", "--unit", SERVICE]).unwrap_or_default();
        let cause = log
            .lines()
            .rev()
            .find_map(|line| line.strip_prefix(output::ERROR_PREFIX));
        bail!(
            "the backup failed: {} (see `journalctl -u {SERVICE}`)",
            cause.unwrap_or("no error was logged")
        );
    }
    Ok(())
}

pub fn disable() -> Result<()> {
    ensure!(
        configured::job()?.is_none(),
        "the cluster configuration enables backups; remove its key `backup` with `keelson config apply`"
    );
    BACKUP_TIMER.disable()?;
    if let Some(settings) = read_settings()?.filter(|settings| !settings.contains(DISABLED_MARK)) {
        write_settings(&format!("{DISABLED_MARK}{settings}"))?;
    }
    let (nodes, name) = take::load_local_control_plane()?;
    block_on(record::clear(&nodes.api()?, &name))?
        .context("daily backups are disabled, but recording that in the cluster failed")?;
    output::line("daily backups are disabled; existing backups are kept");
    Ok(())
}

/// Continues the daily backups after the restore of a backup from `taken`, and returns what the operator must know.
/// Takes none now, because it would displace an older backup before the restore has been verified.
pub(super) fn resume(taken: Timestamp) -> Result<String> {
    if let Some(job) = configured::job()? {
        let location = job
            .remote?
            .map_or(job.folder.display().to_string(), |remote| remote.url.to_string());
        write_record(&own_record(&location, taken)?)?;
        return Ok(format!("daily backups to {location} are on"));
    }
    if !BACKUP_TIMER.is_enabled() && read_settings()?.is_none_or(|settings| settings.contains(DISABLED_MARK)) {
        let Some(mut record) = read_record()? else {
            return Ok("daily backups are off; run `keelson backup enable`".to_owned());
        };
        let remedy = "run `keelson backup enable` there, or with the same options on another control plane node";
        record.problem = Some(format!("none has run since the restore; {remedy}"));
        write_record(&record)?;
        return Ok(format!("{} took the daily backups; {remedy}", record.machine));
    }
    BACKUP_TIMER.enable()?;
    let paths = ["--passphrase-file", "--s3-config", "--folder"]
        .into_iter()
        .filter_map(setting);
    let missing = Vec::from_iter(paths.filter(|path| !Path::new(path).exists()));
    let mut record = own_record(&destination(), taken)?;
    if !missing.is_empty() {
        record.problem = Some(format!(
            "put back {}, then run `keelson backup enable`",
            missing.join(" and ")
        ));
    }
    write_record(&record)?;
    Ok(format!(
        "daily backups to {} are on{}",
        record.directory,
        record.problem.map(|problem| format!(": {problem}")).unwrap_or_default()
    ))
}

/// Whether this process is the daily service. A flag would be missing from the units that older releases installed.
pub(super) fn is_service() -> bool {
    runs_in(SERVICE)
}

/// Lets the service outlast an API outage, such as when the timer catches up on a backup at boot.
///
/// `Restart=` would also repeat a backup whose upload failed, and each repetition would displace an older one. With
/// systemd 252, it would also block `systemctl start` until the next restart.
pub(super) fn retry_while_api_is_down<T>(attempt: impl Fn() -> Result<T>) -> Result<T> {
    for seconds in RETRY_DELAY_SECONDS {
        match attempt() {
            Err(error) if is_service() && is_outage(&error) => {
                output::line(format_args!("{error:#}; trying again in {seconds} s"));
                std::thread::sleep(std::time::Duration::from_secs(seconds));
            }
            outcome => return outcome,
        }
    }
    attempt()
}

fn is_outage(error: &anyhow::Error) -> bool {
    // The API may be back already after an election or a restart has ended the snapshot's stream.
    let is_interrupted = error
        .downcast_ref::<client::Error>()
        .is_some_and(client::Error::is_transient);
    is_interrupted || (take::load_local_control_plane().is_ok() && read_record().is_err())
}

/// Records a run of the service in the cluster. A manual backup does not count, or it would hide that they fail.
pub(super) fn record_run(outcome: &Result<String>) {
    if !is_service() || !BACKUP_TIMER.is_enabled() {
        return;
    }
    let recorded = match outcome {
        Ok(folder) => own_record(folder, Timestamp::now()).and_then(|record| write_record(&record)),
        Err(error) => record_failure(error),
    };
    if let Err(error) = recorded {
        output::line(format_args!("cannot record this run in the cluster: {error:#}"));
    }
}

fn record_failure(error: &anyhow::Error) -> Result<()> {
    let (_, name) = take::load_local_control_plane()?;
    let mut record = read_record()?.unwrap_or_default();
    if !record.machine.is_empty() && record.machine != name && !configured::is_set() {
        return Ok(());
    }
    record.machine = name;
    record.problem = Some(format!(
        "the last run failed: {error:#}; fix that, then run `keelson backup enable` there"
    ));
    write_record(&record)
}

/// What is wrong with the units on the node that should take the daily backups.
pub(super) fn unit_problem() -> Option<&'static str> {
    if !BACKUP_TIMER.is_enabled() || !host::systemctl_check("is-active", "keelson-backup.timer") {
        return Some("the timer is off; run `keelson backup enable`");
    }
    has_failed().then_some("the last run failed; see `journalctl -u keelson-backup`")
}

fn has_failed() -> bool {
    host::systemctl_check("is-failed", SERVICE)
}

fn destination() -> String {
    setting("--s3")
        .or_else(|| setting("--folder"))
        .unwrap_or_else(|| take::default_folder().to_owned())
}

fn read_settings() -> Result<Option<String>> {
    let path = Path::new(ENV_FILE);
    path.exists()
        .then(|| config_files::text::read(path))
        .transpose()
        .with_context(|| format!("cannot read {ENV_FILE}"))
}

fn write_settings(settings: &str) -> Result<()> {
    Ok(pki::write_private(Path::new(ENV_FILE), settings.as_bytes())?)
}

fn own_record(directory: &str, taken: Timestamp) -> Result<BackupRecord> {
    let (_, machine) = take::load_local_control_plane()?;
    Ok(BackupRecord {
        machine,
        directory: directory.to_owned(),
        taken: Some(taken),
        problem: None,
    })
}

pub(super) fn read_record() -> Result<Option<BackupRecord>> {
    let (nodes, _) = take::load_local_control_plane()?;
    block_on(record::read(&nodes.api()?))?
}

pub(super) fn write_record(record: &BackupRecord) -> Result<()> {
    let (nodes, _) = take::load_local_control_plane()?;
    block_on(record::write(&nodes.api()?, record))?
}
