//! What a process needs to run as a Keelson daemon:
//!
//! * Starting: [`cli`], [`config`], [`feature_gates`], and the files that operators write ([`text`], [`pem`]).
//! * Running: supervised [`tasks`], [`backoff`], [`failure_log`], the [`watchdog`], [`notify`] and [`Shutdown`].
//! * Serving: [`http`], [`tls`], [`access`], [`health`], [`metrics`] and [`zpages`].
//!
//! It knows no Kubernetes objects and sends no requests; callers pass in an [`access::AccessReviewer`] that queries the
//! cluster. A change here recompiles every program, so code for only some of them belongs elsewhere.

pub mod access;
pub mod address;
pub mod backoff;
mod bad_request;
pub mod cli;
pub mod coalesce;
pub mod config;
pub mod failure_log;
pub mod feature_gates;
pub mod file_watch;
pub mod health;
pub mod http;
mod journal;
mod log_filter;
#[cfg(target_env = "gnu")]
pub mod malloc;
pub mod metrics;
pub mod notify;
pub mod open_files;
pub mod pem;
mod shutdown;
mod slis;
pub mod tables;
pub mod tasks;
pub mod text;
pub mod tls;
pub mod watchdog;
mod weak_list;
pub mod zpages;

pub use shutdown::Shutdown;
pub use tasks::spawn;
