//! Common infrastructure of the Keelson daemons: flags and configuration files, logging, TLS with reloading, health and
//! metrics endpoints, systemd notification, signals and draining.
//!
//! It knows no Kubernetes objects and opens no connections to other daemons; callers pass in an
//! [`access::AccessReviewer`] that queries the cluster.

pub mod access;
pub mod address;
pub mod backoff;
mod bad_request;
pub mod cli;
pub mod coalesce;
pub mod config;
pub mod critical;
pub mod failure_log;
pub mod feature_gates;
pub mod file_watch;
pub mod files;
pub mod health;
pub mod hop_headers;
pub mod http;
pub mod http_client;
mod journal;
mod log_filter;
#[cfg(target_env = "gnu")]
pub mod malloc;
pub mod metrics;
pub mod notify;
pub mod pem;
pub mod request_first;
mod shutdown;
mod slis;
pub mod tables;
mod task;
pub mod tasks;
pub mod text;
pub mod tls;
pub mod watchdog;
mod weak_list;
pub mod zpages;

pub use shutdown::Shutdown;
pub use task::spawn;
