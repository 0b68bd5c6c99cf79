//! Lets an API server create a cluster only when `keelson init` asks for it.
//!
//! An empty data directory may also be an unmounted disk, or one that was wiped for a restore on another node. A new
//! cluster there would have the same CA as the real one, and workers that reach it would stop their pods.

use std::path::Path;

use anyhow::Result;

use super::host_state::{self, RESTORE_FILE, STORE_DIR};
use crate::config::arguments;
use crate::config::daemons::{API_SERVER, environment};
use crate::pki;

/// kube-apiserver deletes it at its next start, whether or not it has data.
const REQUEST_FILE: &str = "bootstrap";

/// Whether this host was set up as a control plane node, but has no data to start from.
pub fn is_data_missing() -> bool {
    let (path, variable) = environment(API_SERVER);
    let flags = config_files::text::read(Path::new(&path)).unwrap_or_default();
    let flag = |name| arguments::get(&flags, &variable, name);
    flag("--raft-id").is_some()
        && flag("--data-dir").is_none()
        && !host_state::has_data(Path::new("/"))
        && !Path::new(STORE_DIR).join(RESTORE_FILE).exists()
}

/// Lets the API server that `start` starts create a cluster, and no later one.
pub fn permit_during<T>(start: impl FnOnce() -> Result<T>) -> Result<T> {
    let request = format!("{STORE_DIR}/{REQUEST_FILE}");
    pki::write_private(Path::new(&request), b"")?;
    let started = start();
    let removed = super::files::write_file(&request, None, true);
    started.and_then(|result| removed.map(|()| result))
}
