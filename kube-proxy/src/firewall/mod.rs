//! Coexistence with the host's other firewalls.
//!
//! The kernel evaluates all of them, so a packet that one accepts may still be dropped by another. Docker drops all
//! unknown forwarded packets by default and offers a chain for user rules, where [`docker`] allows pod traffic. An
//! operator's own firewall is left unchanged: [`verdict`] detects whether it drops pod traffic, which is logged
//! together with the remedy.

mod chains;
mod docker;
mod host_port_drift;
mod host_ports;
mod portmap_backend;
mod run;
mod verdict;

pub use docker::{allow_pods_script, cleanup_script};
pub use host_ports::repair_iptables;
pub use portmap_backend::PortmapBackend;
pub use run::{check, cleanup, run};
pub use verdict::{BlockingChain, blocking_chains};
