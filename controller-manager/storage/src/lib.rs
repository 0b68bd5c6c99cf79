//! The controllers that provision, bind, attach, expand, snapshot, back up and move volumes, and their metrics.

pub mod attach_detach;
pub mod ephemeral_volume;
pub mod local_snapshot;
mod operations;
pub mod persistent_volume;
mod set_aside;
pub mod storage_metrics;
pub mod storage_protection;
pub mod volume_attributes_class;
pub mod volume_backup;
pub mod volume_expander;
pub mod volume_metrics;
pub mod volume_move;
