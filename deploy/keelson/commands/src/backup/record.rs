//! The cluster's record of its daily backups, as this node sees it.

pub use keelson_host::cluster::backup_record::{BackupRecord, clear, read, restart, write};

/// On the backup node, adds what the service could not record, such as being killed.
pub fn with_unit_state(mut record: BackupRecord) -> BackupRecord {
    if record.problem.is_none() && keelson_host::node::this_node().is_some_and(|node| node.name == record.machine) {
        record.problem = super::schedule::unit_problem().map(str::to_owned);
    }
    record
}
