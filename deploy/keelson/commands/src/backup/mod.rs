//! Backups: everything needed to restore the cluster, in one file.
//!
//! The file is a gzip-compressed tar archive, optionally encrypted with age, so standard tools can read it without this
//! one. It holds a manifest, the first node's files under their paths ([`files`]), and the store snapshot in chunks
//! ([`store`]). The reader ([`archive`]) verifies all of it, and a new backup must pass that check before it gets its
//! final name.

mod archive;
mod command;
pub(crate) mod configured;
mod files;
pub(crate) mod record;
mod rehearse;
mod restore;
mod retention;
mod s3;
mod schedule;
mod store;
mod take;
mod volume_download;

pub use command::{BackupArguments, run};
pub use keelson_host::backups::SERVICE;
pub use restore::{RestoreArguments, restore};
pub(crate) use retention::timestamp;
pub(crate) use schedule::own_settings;
