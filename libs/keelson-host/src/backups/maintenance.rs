//! How the daily backup asks this node's agent to verify and prune the backups of volumes.
//!
//! The request is a file, so that a restored cluster does not repeat it.

use anyhow::Result;
use jiff::Timestamp;

use crate::node::files;

/// The transient unit that does the work.
pub const UNIT: &str = "keelson-volume-maintenance.service";
pub const REQUEST_FILE: &str = "/var/lib/keelson/volume-maintenance";

/// `backup_time` is that of the cluster's backup which the maintenance follows.
pub fn request(backup_time: Timestamp) -> Result<()> {
    files::write_file(REQUEST_FILE, Some(&backup_time.to_string()), true)
}

/// The `backup_time` of an unfinished request.
pub fn pending() -> Result<Option<Timestamp>> {
    Ok(files::read_file(REQUEST_FILE)?.and_then(|text| text.trim().parse().ok()))
}

/// Leaves a later request in place.
pub fn finish(backup_time: Timestamp) -> Result<()> {
    if pending()? == Some(backup_time) {
        files::write_file(REQUEST_FILE, None, true)?;
    }
    Ok(())
}
