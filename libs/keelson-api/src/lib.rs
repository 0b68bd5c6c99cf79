//! The API group `keelson.dev`. Its CustomResourceDefinitions, their validation and the reference page derive from these
//! types and their comments.
//!
//! A released field keeps its name and meaning. New fields are optional, because older daemons read the same objects. A
//! request with a field that a daemon does not know is left to a newer one, so the specs of requests deny unknown fields.

pub mod backup_import;
pub mod backup_location;
pub mod backup_report;
pub mod backup_schedule;
pub mod cluster_configuration;
pub mod component;
mod conditions;
pub mod configuration;
mod definition;
pub mod names;
pub mod namespace_backup;
pub mod namespace_restore;
pub mod node_agent;
pub mod node_operation;
mod operation_state;
mod schema;
pub mod set_aside_volume;
pub mod volume_backup;
pub mod volume_inventory;
pub mod volume_move;
pub mod volume_operation;
pub mod volume_restore;
pub mod volume_task;

pub use conditions::{Condition, ConditionStatus, Conditions, Time};
use serde_json::Value;

pub const GROUP: &str = "keelson.dev";
pub const VERSION: &str = "v1";

/// The CustomResourceDefinitions of the group.
pub fn definitions() -> Vec<Value> {
    vec![
        backup_import::definition(),
        backup_location::definition(),
        backup_schedule::definition(),
        cluster_configuration::definition(),
        namespace_backup::definition(),
        namespace_restore::definition(),
        node_agent::definition(),
        node_operation::definition(),
        set_aside_volume::definition(),
        volume_backup::definition(),
        volume_inventory::definition(),
        volume_move::definition(),
        volume_restore::definition(),
        volume_task::definition(),
    ]
}

/// A node can report a number that the API would refuse.
pub fn within_int64(number: u64) -> u64 {
    number.min(i64::MAX.unsigned_abs())
}

/// For `skip_serializing_if`.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
