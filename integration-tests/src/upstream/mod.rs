//! Upstream Kubernetes binaries, for differential tests.
//!
//! [`ApiServer`] starts either API server with the same PKI, so one certificate is the same user in both. Tests start
//! the other daemons themselves, see [`Upstream::program`].

mod api_server;
mod kubelet;
mod rest;

use std::path::{Path, PathBuf};

pub use api_server::{ApiServer, TestPki, api_server_flags, etcd_flags};
pub use kubelet::UpstreamKubelet;
pub use rest::{RestClient, RestRequest, RestResponse};

/// The upstream version that the differential tests compare with.
pub const VERSION: &str = "1.37.2";

#[derive(Debug, Clone)]
pub struct Upstream(PathBuf);

impl Upstream {
    /// # Panics
    /// When the binaries are not installed.
    pub fn find() -> Self {
        Self(testing::tool("kubernetes"))
    }

    /// One of `kube-apiserver`, `kube-controller-manager`, `kube-scheduler`, `kube-proxy`, `kubelet`,
    /// `kubectl` and `etcd`.
    pub fn program(&self, name: &str) -> PathBuf {
        let path = self.0.join("bin").join(name);
        assert!(path.exists(), "Kubernetes has no {}", path.display());
        path
    }
}

/// The tail of a log, for a failed test.
fn last_lines(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(25)..].join("\n")
}
