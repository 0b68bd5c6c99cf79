//! Restores several claims to one instant.

use anyhow::Result;
use jiff::Timestamp;
use keelson_api::volume_backup::StoredBackup;
use keelson_api::volume_restore::{RestoreGroup, VolumeRestoreSpec};
use keelson_host::backups::claims::ClaimName;
use keelson_host::cluster::config_store::random_hex;
use keelson_host::system::output;

pub(super) const NO_COMMON_BACKUP: &str =
    "the backup does not exist, or was not taken together with one of each other claim";

pub(super) fn warn_of_different_instants() {
    output::line("warning: these claims were never backed up together, so their backups are of different instants");
}

pub(super) fn print_if_passed_over(claim: &ClaimName, chosen: Timestamp, newest: Timestamp) {
    if let Some(text) = volume_planning::instant::passed_over(&claim.to_string(), chosen, newest) {
        output::line(format_args!("warning: {text}"));
    }
}

/// What the operator should know about a backup that is restored as one of `all`.
pub(super) fn print_caveats(backup: &StoredBackup, all: &[StoredBackup]) {
    let restored = all.iter().filter(|other| other.group == backup.group).count();
    for caveat in volume_planning::restore::caveats(backup, restored) {
        output::line(format_args!("  warning: {caveat}"));
    }
}

/// Makes the restores one group, if there are several.
pub(super) fn join(restores: &mut [(ClaimName, VolumeRestoreSpec)]) -> Result<()> {
    if restores.len() < 2 {
        return Ok(());
    }
    let group = RestoreGroup {
        name: random_hex::<8>()?,
        size: restores.len().try_into()?,
    };
    for (_, spec) in restores {
        spec.group = Some(group.clone());
    }
    Ok(())
}
