//! The backup location, and the repositories of local volumes in it.

pub mod catalog_report;
pub mod claims;
mod destination;
pub mod kept;
pub mod maintenance;
pub mod objects;
pub mod passphrase;
pub mod repositories;
pub mod s3;
pub mod search_path;
pub mod verification;
pub mod volume_key;

pub use destination::check_destination;

/// The unit of the daily backup.
pub const SERVICE: &str = "keelson-backup.service";

/// Whether this process belongs to the systemd unit.
pub fn runs_in(unit: &str) -> bool {
    std::fs::read_to_string("/proc/self/cgroup").is_ok_and(|cgroups| cgroups.contains(unit))
}
