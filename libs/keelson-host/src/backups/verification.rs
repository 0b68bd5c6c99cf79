//! Checks that a repository is intact, and records the result in the PersistentVolume.

use std::io::{self, BufRead as _, BufReader, Read};
use std::time::{Duration, Instant};

use anyhow::Result;
use jiff::Timestamp;
use local_volumes::JsonAnnotation as _;
use local_volumes::backup::Verification;
use local_volumes::moves::printable;
use volume_backup::{Restic, ResticError, TRANSFER_STALL_LIMIT, process};

use super::claims::LocalVolume;
use crate::cluster::api::ApiClient;
use crate::system::{block_on, output};

/// The daily checks read all data within this many days.
const DATA_SUBSETS: i64 = 30;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    AllData,
    /// The structure, and today's part of the data.
    Daily,
}

pub fn check(restic: &Restic, depth: Depth) -> Result<(), ResticError> {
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
            output::line(printable(&String::from_utf8_lossy(&line)));
            last_printed = Instant::now();
        }
    }
    Ok(())
}

pub fn record(api: &ApiClient, volume: &LocalVolume, error: Option<&ResticError>) -> Result<()> {
    let verification = Verification {
        time: Timestamp::now(),
        error: error.map(ToString::to_string),
    };
    block_on(volume.annotate(api, Verification::KEY, &verification.to_text()))?
}
