//! Reads a kubeadm installation, and translates its settings.

pub mod facts;
mod flags;
mod kubelet_config;
pub mod static_pod;
pub mod translate;

pub use flags::CREDENTIALS_DIR;
