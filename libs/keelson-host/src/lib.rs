//! What makes a host a node, for keelson-agent and the `keelson` command: its configuration, certificates, files and
//! units, and the records that the cluster keeps of them.
//!
//! Each layer uses only those after it: [`node`], [`cluster`], [`config`], [`pki`], [`system`].

pub mod cluster;
pub mod config;
pub mod node;
pub mod pki;
pub mod system;
