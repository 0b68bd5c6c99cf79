//! How far the migration of this host has come, and the files that it has replaced.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use keelson_host::node::files;
use keelson_host::node::host_state::MIGRATION_DIR;
use keelson_host::system::host;
use migration_protocol::ApiResource;
use serde::{Deserialize, Serialize};

const STATE_FILE: &str = "/var/lib/keelson/migration/state.json";
/// Has a copy of each replaced file, under its own path.
const REPLACED_DIR: &str = "/var/lib/keelson/migration/replaced";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlPlaneState {
    Kubeadm,
    /// Another host has the cluster.
    Stopped,
    /// etcd still has the cluster.
    Importing,
    /// Keelson has the cluster, but is not fully started.
    Imported,
    Keelson,
    /// Keelson still has the cluster.
    Exporting,
    /// etcd has the cluster, but kubeadm's control plane is not fully started.
    Exported,
}

impl ControlPlaneState {
    pub fn is_switching(self) -> bool {
        !matches!(self, Self::Kubeadm | Self::Stopped | Self::Keelson)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum KubeletState {
    Kubeadm,
    Switching,
    Keelson,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MigrationState {
    pub node: String,
    /// `None` on a worker.
    pub control_plane: Option<ControlPlaneState>,
    pub kubelet: KubeletState,
    pub is_finishing: bool,
    /// What kubeadm's API server serves.
    pub resources: Vec<ApiResource>,
    /// The paths at which Keelson puts a file of its own. Those without a copy had none.
    replaced: Vec<PathBuf>,
}

impl MigrationState {
    pub fn new(node: &str, is_control_plane: bool) -> Self {
        Self {
            node: node.to_owned(),
            control_plane: is_control_plane.then_some(ControlPlaneState::Kubeadm),
            kubelet: KubeletState::Kubeadm,
            is_finishing: false,
            resources: Vec::new(),
            replaced: Vec::new(),
        }
    }

    pub fn parse(text: &str) -> Result<Self> {
        serde_json::from_str(text).with_context(|| format!("cannot parse {STATE_FILE}"))
    }

    pub fn load() -> Result<Option<Self>> {
        files::read_file(STATE_FILE)?.as_deref().map(Self::parse).transpose()
    }

    pub fn save(&self) -> Result<()> {
        // Volumes are in its parent, which must not be created private.
        fs::create_dir_all(MIGRATION_DIR).with_context(|| format!("cannot create {MIGRATION_DIR}"))?;
        files::write_file(STATE_FILE, Some(&serde_json::to_string(self)?), true)
    }

    pub fn is_migrated(&self) -> bool {
        self.kubelet == KubeletState::Keelson
            && self
                .control_plane
                .is_none_or(|state| state == ControlPlaneState::Keelson)
    }

    /// Fails if another command has changed this host since the plan was made.
    pub fn expect_control_plane(&self, expected: &[ControlPlaneState]) -> Result<()> {
        ensure!(
            self.control_plane.is_some_and(|state| expected.contains(&state)),
            "another `keelson migrate` has changed this host's control plane"
        );
        Ok(())
    }

    /// What the state says about other files must be on the disk before it is.
    pub fn set_control_plane(&mut self, state: ControlPlaneState) -> Result<()> {
        sync_settings()?;
        self.control_plane = Some(state);
        self.save()
    }

    pub fn set_kubelet(&mut self, state: KubeletState) -> Result<()> {
        sync_settings()?;
        self.kubelet = state;
        self.save()
    }

    /// Keeps a copy of each file that is about to be replaced, unless it already was.
    pub fn keep_copies(&mut self, paths: &[PathBuf]) -> Result<()> {
        for path in paths {
            if self.replaced.contains(path) {
                continue;
            }
            let copy = copy_of(path);
            if path.symlink_metadata().is_ok() {
                fs::create_dir_all(copy.parent().unwrap_or(&copy))?;
                copy_durably(path, &copy)?;
            } else if copy.symlink_metadata().is_ok() {
                fs::remove_file(&copy)?;
            }
            self.replaced.push(path.clone());
        }
        self.save()
    }

    /// Puts back the replaced files that match.
    pub fn restore_files(&mut self, matches: impl Fn(&Path) -> bool) -> Result<()> {
        for path in self.replaced.iter().filter(|path| matches(path)) {
            if copy_of(path).symlink_metadata().is_ok() {
                copy_durably(&copy_of(path), path)?;
            } else if path.symlink_metadata().is_ok() {
                fs::remove_file(path).with_context(|| format!("cannot remove {}", path.display()))?;
            }
        }
        self.replaced.retain(|path| !matches(path));
        self.save()
    }
}

fn copy_of(path: &Path) -> PathBuf {
    Path::new(REPLACED_DIR).join(path.strip_prefix("/").unwrap_or(path))
}

/// Keeps modes, labels and symbolic links, and can replace a running binary.
fn copy_durably(source: &Path, target: &Path) -> Result<()> {
    let [source, target] = [source, target].map(Path::to_string_lossy);
    host::run(
        "cp",
        &[
            "--archive",
            "--remove-destination",
            "--no-target-directory",
            &source,
            &target,
        ],
    )?;
    // The file of a symbolic link may be missing.
    let _ = host::run("sync", &[&target]);
    Ok(())
}

/// Units, their links and moved manifests. A full sync could keep the API closed while a database's file system flushes.
fn sync_settings() -> Result<()> {
    for directory in [
        super::super::kubeadm::static_pod::MANIFESTS_DIR,
        super::static_pods::STOPPED_DIR,
        "/etc/systemd/system/multi-user.target.wants",
    ] {
        if let Ok(file) = fs::File::open(directory) {
            file.sync_all().with_context(|| format!("cannot sync {directory}"))?;
        }
    }
    Ok(())
}
