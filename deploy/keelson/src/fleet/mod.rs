//! Work on several hosts, over SSH.

pub mod ssh;
