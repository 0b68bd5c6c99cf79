//! Daily backups, run by a systemd timer and service.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};

use super::s3::S3Arguments;
use super::take::{self, DEFAULT_BACKUP_DIR};
use crate::machine::arguments::{self, FlagSetting};
use crate::timer::SystemdTimer;
use crate::{console, host, machine};

const UNITS: SystemdTimer = SystemdTimer {
    name: "keelson-backup",
    service: include_str!("../../../systemd/keelson-backup.service"),
    timer: include_str!("../../../systemd/keelson-backup.timer"),
};
const SERVICE: &str = "keelson-backup.service";
/// Environment file with extra flags for the service.
const ENV_FILE: &str = "/etc/kubernetes/keelson-backup.env";
const ARGS_VARIABLE: &str = "KEELSON_BACKUP_ARGS";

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
    fn service_flags(&self) -> Result<Vec<(&'static str, FlagSetting)>> {
        let path = |flag: &'static str, path: &PathBuf| {
            let path = std::path::absolute(path)?.display().to_string();
            // systemd splits the flags at whitespace.
            ensure!(
                !path.contains(char::is_whitespace),
                "{flag}: the path must not contain spaces, found {path:?}"
            );
            Ok((flag, FlagSetting::Is(path)))
        };
        let mut wanted = Vec::new();
        if let Some(folder) = &self.folder {
            wanted.push(path("--folder", folder)?);
        }
        if let Some(keep) = self.keep {
            wanted.push(("--keep", FlagSetting::Is(keep.to_string())));
        }
        if let Some(file) = &self.passphrase_file {
            wanted.push(path("--passphrase-file", file)?);
        }
        if let (Some(url), Some(config)) = (&self.remote.s3, &self.remote.s3_config) {
            wanted.extend([("--s3", FlagSetting::Is(url.to_string())), path("--s3-config", config)?]);
        }
        if self.no_s3 {
            wanted.extend([("--s3", FlagSetting::Not), ("--s3-config", FlagSetting::Not)]);
        }
        Ok(wanted)
    }
}

/// Whether daily backups are enabled on this node.
pub fn is_enabled() -> bool {
    host::run(
        "systemctl",
        &["is-enabled", "--quiet", &format!("{}.timer", UNITS.name)],
    )
    .is_ok()
}

/// The value of a flag of the daily backups.
pub fn setting(flag: &str) -> Option<String> {
    let settings = daemon::text::read(Path::new(ENV_FILE)).ok()?;
    arguments::get(&settings, ARGS_VARIABLE, flag)
}

pub fn enable(arguments: &EnableArguments) -> Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "this command must be run as root");
    ensure!(
        machine::this_node().is_some(),
        "this host is not part of a cluster; create one with `keelson init`"
    );
    // A typo must not replace settings that work.
    if let Some(remote) = arguments.remote.open()? {
        remote.list()?;
    }
    let settings = Path::new(ENV_FILE);
    let present = if settings.exists() {
        daemon::text::read(settings).with_context(|| format!("cannot read {ENV_FILE}"))?
    } else {
        String::new()
    };
    let merged = arguments::merge(&present, ARGS_VARIABLE, &arguments.service_flags()?);
    fs::write(settings, &merged).with_context(|| format!("cannot write {ENV_FILE}"))?;
    UNITS.install()?;
    // Run the service as the timer will, so that problems show up now.
    if host::run("systemctl", &["start", SERVICE]).is_err() {
        let said = host::run("journalctl", &["--output=cat", "--lines=20", "--unit", SERVICE]).unwrap_or_default();
        let cause = said.lines().rev().find_map(|line| line.strip_prefix("keelson: "));
        bail!(
            "the backup failed: {} (see `journalctl -u {SERVICE}`)",
            cause.unwrap_or("no error was logged")
        );
    }
    UNITS.enable()?;
    let folder = setting("--s3").or_else(|| setting("--folder"));
    let folder = folder.as_deref().unwrap_or(DEFAULT_BACKUP_DIR);
    take::update_backup_record(folder).context("the backup succeeded, but recording it in the cluster failed")?;
    console::line(format_args!(
        "backup written to {folder}; daily backups are enabled (see `systemctl list-timers keelson-backup.timer`)"
    ));
    if arguments::get(&merged, ARGS_VARIABLE, "--passphrase-file").is_none() {
        console::line(take::UNENCRYPTED_WARNING);
    }
    Ok(())
}

pub fn disable() -> Result<()> {
    UNITS.disable()?;
    take::clear_backup_record().context("daily backups are disabled, but recording that in the cluster failed")?;
    console::line("daily backups are disabled; existing backups are kept");
    Ok(())
}
