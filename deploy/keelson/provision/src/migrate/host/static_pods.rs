//! Stops and starts kubeadm's control plane by moving its manifests. kubeadm's kubelet keeps running.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use keelson_host::cluster::rollout::retry;
use keelson_host::node::containerd::SOCKET;
use keelson_host::pki;
use keelson_host::system::{block_on, runtime};

use super::super::kubeadm::static_pod::{MANIFESTS_DIR, StaticPod};

/// On the same file system, so that a move is atomic.
pub const STOPPED_DIR: &str = "/etc/kubernetes/kubeadm-manifests";
pub const VOLATILE_DIR: &str = "/run/keelson-migrate";
/// Until the kubelet has seen that a manifest is gone, it restarts a stopped container.
const KUBELET_DELAY: Duration = Duration::from_millis(300);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

fn manifest_in(directory: &str, name: &str) -> PathBuf {
    Path::new(directory).join(format!("{name}.yaml"))
}

/// The manifest's present location.
pub fn manifest_path(name: &str) -> PathBuf {
    let (running, stopped) = (manifest_in(MANIFESTS_DIR, name), manifest_in(STOPPED_DIR, name));
    if stopped.exists() { stopped } else { running }
}

pub fn read(name: &str) -> Result<StaticPod> {
    let path = manifest_path(name);
    let parsed = config_files::text::read(&path)
        .map_err(Into::into)
        .and_then(|text| StaticPod::parse(&text));
    parsed.with_context(|| format!("cannot read {}", path.display()))
}

fn move_manifests(names: &[&str], from: &str, to: &str) -> Result<()> {
    fs::create_dir_all(to).with_context(|| format!("cannot create {to}"))?;
    for name in names {
        let source = manifest_in(from, name);
        if source.read_link().is_ok_and(|target| target.starts_with(VOLATILE_DIR)) {
            fs::remove_file(&source).with_context(|| format!("cannot remove {}", source.display()))?;
        } else if source.exists() {
            fs::rename(&source, manifest_in(to, name)).with_context(|| format!("cannot move {}", source.display()))?;
        }
    }
    Ok(())
}

/// Returns when their containers have ended. They are killed after `grace`.
pub fn stop(node: &str, names: &[&str], grace: Duration) -> Result<()> {
    move_manifests(names, MANIFESTS_DIR, STOPPED_DIR)?;
    std::thread::sleep(KUBELET_DELAY);
    for name in names {
        let pod = format!("{name}-{node}");
        // A call can fail because the kubelet stops the same container.
        let stop_containers = async || runtime::stop_containers(SOCKET.as_ref(), "kube-system", &pod, grace).await;
        while block_on(retry(STOP_TIMEOUT, stop_containers))?.with_context(|| format!("cannot stop {pod}"))? > 0 {}
    }
    Ok(())
}

pub fn start(names: &[&str]) -> Result<()> {
    move_manifests(names, STOPPED_DIR, MANIFESTS_DIR)
}

/// Starts stopped pods through links that a reboot breaks, since it also lifts the fence. [`start`] replaces the links
/// with the same text, which restarts nothing.
pub fn start_until_reboot(names: &[&str]) -> Result<()> {
    for name in names {
        let (copy, link) = (manifest_in(VOLATILE_DIR, name), manifest_in(MANIFESTS_DIR, name));
        pki::write_private(&copy, &fs::read(manifest_in(STOPPED_DIR, name))?)?;
        std::os::unix::fs::symlink(&copy, &link).with_context(|| format!("cannot create {}", link.display()))?;
    }
    Ok(())
}
