//! Backups of local volumes with restic: the settings and passwords that the control plane hands to nodes, and the
//! calls of the program.
//!
//! Each PersistentVolumeClaim has a repository and a password of its own, so that a node can read only the backups of
//! volumes that it has held.
//!
//! One repository would not do, because a restic key opens all of it. The kubelet uploads, and a control plane node
//! verifies and prunes, so that nodes need no permission to delete.

mod error;
pub mod process;
mod repository;
mod restic;
pub mod secrets;
mod snapshot;

pub use error::ResticError;
pub use repository::{Destination, RepositoryPath, S3Destination};
pub use restic::{PROBE_STALL_LIMIT, Restic, TRANSFER_STALL_LIMIT};
pub use snapshot::{DATA_NAME, Origin, Snapshot, VolumeDescription};
