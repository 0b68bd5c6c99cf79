//! Checks that a repository is intact, and records the result in the PersistentVolume.

use std::io::{self, BufRead as _, BufReader, Read};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use jiff::Timestamp;
use keelson_host::cluster::api::ApiClient;
use keelson_host::system::{block_on, output};
use local_volumes::JsonAnnotation as _;
use local_volumes::backup::{BackupStatus, Verification};
use volume_backup::{Restic, ResticError, TRANSFER_STALL_LIMIT, process};

use super::claims::{ClaimName, LocalVolume};
use super::format;
use super::repositories::Repositories;

/// The daily checks read all data within this many days.
const DATA_SUBSETS: i64 = 30;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Depth {
    AllData,
    /// The structure, and today's part of the data.
    Daily,
}

pub(super) fn run(api: &ApiClient, claim: &str) -> Result<()> {
    let claim = ClaimName::parse(claim, &api.namespace)?;
    let volume = block_on(LocalVolume::of_claim(api, &claim))??;
    let repositories = Repositories::of_cluster(api)?;
    repositories.check_can_unlock()?;
    let repository = repositories.open(&volume.repository)?;
    output::line(format_args!("{claim}: reading {}", repository.restic.url()));
    let has_backup = volume
        .annotation::<BackupStatus>()
        .is_some_and(|status| status.last_good.is_some());
    let outcome = match check(&repository.restic, Depth::AllData) {
        Err(ResticError::NoRepository) if has_backup => bail!(
            "the repository has disappeared with its backups; put it back, or start a new one with `keelson volume backup {claim}`"
        ),
        Err(ResticError::NoRepository) => {
            bail!("{claim} has no backups; take one with `keelson volume backup {claim}`")
        }
        // These say nothing about the repository.
        Err(error @ (ResticError::Locked(_) | ResticError::NotInstalled | ResticError::Io(_))) => {
            return Err(error.into());
        }
        outcome => outcome,
    };
    record(api, &volume, outcome.as_ref().err())?;
    outcome.with_context(|| format!("the backups of {claim} failed verification"))?;
    output::line(format_args!("{claim}: the backups are intact"));
    Ok(())
}

pub(super) fn check(restic: &Restic, depth: Depth) -> Result<(), ResticError> {
    let today = Timestamp::now().as_second() / 86_400;
    let data = match depth {
        Depth::AllData => "--read-data".to_owned(),
        Depth::Daily => format!("--read-data-subset={}/{DATA_SUBSETS}", today % DATA_SUBSETS + 1),
    };
    restic.without_stale_locks(|| {
        let command = restic.command(&["check", &data]);
        process::run(command, TRANSFER_STALL_LIMIT, &mut |_| Ok(()), print_progress)
    })
}

/// restic prints a line such as `[0:20] 40.00%  2 / 5 packs` every second.
fn print_progress(messages: impl Read) -> io::Result<()> {
    let mut last_printed = Instant::now();
    for line in BufReader::new(messages).split(b'\n') {
        let line = line?;
        if line.starts_with(b"[") && last_printed.elapsed() >= PROGRESS_INTERVAL {
            output::line(format::untrusted(&String::from_utf8_lossy(&line)));
            last_printed = Instant::now();
        }
    }
    Ok(())
}

pub(super) fn record(api: &ApiClient, volume: &LocalVolume, error: Option<&ResticError>) -> Result<()> {
    let verification = Verification {
        time: Timestamp::now(),
        error: error.map(ToString::to_string),
    };
    block_on(volume.annotate(api, Verification::KEY, &verification.to_text()))?
}
