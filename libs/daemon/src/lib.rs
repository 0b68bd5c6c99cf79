//! What a process needs to run as a Keelson daemon: its start ([`cli`], [`feature_gates`]), its supervised [`tasks`]
//! ([`backoff`], [`failure_log`], the [`watchdog`], [`Shutdown`]), and its state for others to read ([`notify`],
//! [`health`], [`metrics`], [`zpages`]).
//!
//! It knows no Kubernetes objects and opens no connections. A change here recompiles every program, so code for only
//! some of them belongs elsewhere.

pub mod address;
pub mod backoff;
pub mod cli;
mod error_chain;
pub mod failure_log;
pub mod feature_gates;
pub mod file_watch;
pub mod health;
mod journal;
mod log_filter;
#[cfg(target_env = "gnu")]
pub mod malloc;
pub mod metrics;
pub mod notify;
pub mod open_files;
mod shutdown;
mod slis;
pub mod tables;
pub mod tasks;
pub mod watchdog;
mod weak_list;
pub mod zpages;

pub use error_chain::error_chain;
pub use shutdown::Shutdown;
pub use tasks::spawn;
