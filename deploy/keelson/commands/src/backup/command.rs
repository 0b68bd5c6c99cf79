//! The command line of `keelson backup`.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use keelson_host::backups::passphrase::Passphrase;
use keelson_host::node::rehearsal;
use keelson_host::system::output;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::archive::{self, BackupContents};
use super::configured;
use super::s3::{self, S3Arguments};
use super::schedule::{self, EnableArguments};
use super::take::{BackupJob, TakeArguments, default_folder, list_local, take_backup};

/// Back up the running cluster to a single file. Run on a control plane node.
///
/// Without options, it uses the key `backup` of the cluster configuration, if set.
#[derive(clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct BackupArguments {
    #[command(flatten)]
    take: TakeArguments,
    #[command(subcommand)]
    command: Option<BackupCommand>,
}

#[derive(clap::Subcommand)]
enum BackupCommand {
    /// Verify a backup and show its contents.
    Check(BackupSource),
    /// List the backups in S3, or else the daily backups.
    List(S3Arguments),
    /// Take a backup now and schedule daily backups.
    Enable(EnableArguments),
    /// Stop taking daily backups. Existing backups are kept.
    Disable,
}

/// The backup to read.
#[derive(clap::Args)]
pub struct BackupSource {
    /// The backup file, the s3:// URL of a backup, or s3://BUCKET/PREFIX for the newest one there.
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// File containing the passphrase of an encrypted backup.
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    /// YAML file with the S3 endpoint and credentials.
    #[arg(long, value_name = "FILE")]
    pub s3_config: Option<PathBuf>,
}

impl BackupSource {
    /// Calls `read` with the backup as a local file, which for S3 exists only during the call.
    pub fn with_file<T>(&self, read: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
        match (
            self.file.to_str().filter(|text| text.starts_with("s3://")),
            &self.s3_config,
        ) {
            (None, None) => read(&self.file),
            (Some(url), Some(config)) => read(rehearsal::on_host_network(|| s3::download(url, config))?.path()),
            (Some(_), None) => bail!("add --s3-config FILE, with the S3 endpoint and credentials"),
            (None, Some(_)) => bail!("--s3-config needs a backup URL that starts with s3://"),
        }
    }

    pub fn passphrase(&self) -> Result<Option<Passphrase>> {
        self.passphrase_file.as_deref().map(Passphrase::read).transpose()
    }
}

pub fn run(arguments: BackupArguments) -> Result<()> {
    match arguments.command {
        None => {
            // The run that applies new settings deletes nothing, and an operator waits for it.
            let is_daily_run = schedule::is_service() && !configured::is_first_run().unwrap_or(false);
            let attempt = || choose_job(arguments.take.clone())?.map(take_backup).transpose();
            let Some(outcome) = schedule::retry_while_api_is_down(attempt).transpose() else {
                return Ok(());
            };
            schedule::record_run(&outcome);
            outcome?;
            if is_daily_run && let Err(error) = configured::request_volume_maintenance() {
                let outcome = Err(error
                    .context("the cluster is backed up, but the backups of its volumes were not verified and pruned"));
                schedule::record_run(&outcome);
                return outcome.map(drop);
            }
            Ok(())
        }
        Some(BackupCommand::Check(source)) => {
            let contents = source.with_file(|file| archive::read(file, source.passphrase()?.as_ref(), |_| Ok(())))?;
            describe(&contents).into_iter().for_each(output::line);
            Ok(())
        }
        Some(BackupCommand::List(remote)) => list(&remote),
        Some(BackupCommand::Enable(arguments)) => schedule::enable(&arguments),
        Some(BackupCommand::Disable) => schedule::disable(),
    }
}

/// `None` if the daily service has nothing to do on this node.
fn choose_job(arguments: TakeArguments) -> Result<Option<BackupJob>> {
    let is_service = schedule::is_service();
    if !is_service && arguments != TakeArguments::default() {
        return arguments.into_job().map(Some);
    }
    let Some(job) = configured::prepare_job()? else {
        // The key was removed while this node was down.
        let is_obsolete = is_service && configured::has_enabled_timer();
        return (!is_obsolete).then(|| arguments.into_job()).transpose();
    };
    if !is_service || configured::is_first_run()? {
        return Ok(Some(BackupJob { keep: None, ..job }));
    }
    if let Some(peer) = configured::responsible_peer()? {
        output::line(format_args!("{peer} takes the daily backups"));
        return Ok(None);
    }
    Ok(Some(job))
}

fn list(arguments: &S3Arguments) -> Result<()> {
    let mut remote = arguments.open()?;
    let mut folder = schedule::setting("--folder").unwrap_or_else(|| default_folder().to_owned());
    if remote.is_none() && configured::is_set() {
        match configured::job() {
            Ok(Some(job)) => {
                remote = job.remote?;
                folder = job.folder.display().to_string();
            }
            Ok(None) => (),
            Err(error) => output::line(format_args!(
                "warning: cannot read the backup settings ({error:#}); listing {folder}. For a bucket, give --s3 and --s3-config"
            )),
        }
    }
    let (location, backups) = match remote {
        Some(remote) => (remote.url.to_string(), remote.list()?),
        None => (
            format!("{}/", folder.trim_end_matches('/')),
            list_local(folder.as_ref())?,
        ),
    };
    if backups.is_empty() {
        output::line(format_args!("no backups in {location}"));
    }
    for (name, size) in backups {
        output::line(format_args!("{location}{name}  {} kB", size.div_ceil(1000)));
    }
    Ok(())
}

/// The time of the store snapshot, in RFC 3339.
pub(super) fn taken_at(contents: &BackupContents) -> String {
    let time = OffsetDateTime::from_unix_timestamp(contents.store.head.taken_at);
    time.ok()
        .and_then(|time| time.format(&Rfc3339).ok())
        .unwrap_or_default()
}

fn describe(contents: &BackupContents) -> Vec<String> {
    let machine = match &contents.manifest.machine {
        Some(name) => format!("keys and configuration of {name}, {} files", contents.files),
        None => "none (API objects only)".to_owned(),
    };
    let store = &contents.store;
    keelson_host::system::report::set("taken", taken_at(contents));
    keelson_host::system::report::set("revision", store.head.revision);
    keelson_host::system::report::set("objects", &store.kinds);
    let mut lines = vec![
        format!("taken     {}", taken_at(contents)),
        format!("version   {}", store.head.version),
        format!("revision  {}", store.head.revision),
        format!("node      {machine}"),
        format!("objects   {}", store.object_count()),
    ];
    let kinds = store.kinds.iter();
    lines.extend(kinds.map(|(kind, count)| format!("{count:>9} {kind}")));
    lines
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(clap::Parser)]
    struct TestCli {
        #[command(flatten)]
        backup: BackupArguments,
    }

    #[test]
    fn backup_target_is_a_file_or_a_directory() {
        for (line, good) in [
            ("backup", true),
            ("backup --output a.tar.gz", true),
            ("backup --folder /srv --keep 7 --encrypt key", true),
            ("backup --folder /srv --keep 7 --keep 3", true),
            ("backup --output a --folder /srv", false),
            ("backup --output a --keep 3", false),
            ("backup --keep 0", false),
            ("backup --s3 s3://b/p --s3-config f --keep 3", true),
            ("backup --s3 s3://b/p", false),
            ("backup --s3 s3://b/p --s3-config f --output a", false),
            ("backup check", false),
            ("backup check a --passphrase-file b", true),
            ("backup --keep 3 check a", false),
            ("backup enable --keep 3", true),
        ] {
            assert_eq!(TestCli::try_parse_from(line.split(' ')).is_ok(), good, "{line}");
        }
    }
}
