//! The API client, and what `keelson` reads and stores through it.

pub mod api;
pub mod backup_record;
pub mod ca_rotation;
pub mod config_history;
pub mod config_objects;
pub mod config_sealed;
pub mod config_store;
mod custom;
mod diagnosis_source;
pub mod drain;
pub mod exec;
pub mod kubeconfig;
pub mod lease;
pub mod legacy;
pub mod load_balancing;
pub mod nodes;
pub mod reboot_mark;
mod reloading;
pub mod removal;
mod restart_wait;
pub mod rollout;
pub(crate) mod sealed;
pub mod token;
pub mod token_secrets;
mod transport;
pub mod volume_backups;
pub mod workloads;
