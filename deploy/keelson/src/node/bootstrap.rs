//! Lets an API server create a cluster only when `keelson init` asks for it.
//!
//! An empty data directory may also be an unmounted disk, or one that was wiped for a restore on another node. A new
//! cluster there would have the same CA as the real one, and workers that reach it would stop their pods.

use std::path::Path;

use anyhow::Result;

use crate::pki;

/// kube-apiserver deletes it at its next start, whether or not it has data.
const REQUEST_FILE: &str = "/var/lib/kube-apiserver/bootstrap";

/// Lets the API server that `start` starts create a cluster, and no later one.
pub fn permit_during(start: impl FnOnce() -> Result<()>) -> Result<()> {
    pki::write_private(Path::new(REQUEST_FILE), b"")?;
    let started = start();
    started.and(super::files::write_file(REQUEST_FILE, None, true))
}
