//! Deletes the files of the implementation that no longer runs on this host.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use keelson_commands::reset;
use keelson_core::fleet::remote::STAGE_DIR;
use keelson_host::config::daemons::UNITS;
use keelson_host::config::render::PKI_DIR;
use keelson_host::node::host_state::{MIGRATION_DIR, STORE_DIR};
use keelson_host::node::install::INSTALL_DIR;
use keelson_host::node::{self, CLUSTER_DIR, containerd, csr, files, units};
use keelson_host::system::containerd_config::{self, cni_links, edit};
use keelson_host::system::{block_on, host, output};
use nix::mount::{MntFlags, umount2};
use toml_edit::DocumentMut;

use super::super::kubeadm::static_pod::ETCD;
use super::{ControlPlaneState, KubeletState, MigrationState, etcd, static_pods, systemctl};

/// Of the paths that a reset removes, those that kubeadm uses too, and those that go last.
const KEPT_PATHS: [&str; 5] = [
    PKI_DIR,
    "/var/lib/kubelet",
    "/etc/systemd/system/kubelet.service",
    "/var/lib/keelson/apply",
    MIGRATION_DIR,
];
/// The administrators' kubeconfigs stay, because people and static pods use them.
const KUBEADM_PATHS: [&str; 16] = [
    "/etc/kubernetes/controller-manager.conf",
    "/etc/kubernetes/scheduler.conf",
    "/etc/kubernetes/kubelet.conf",
    "/etc/kubernetes/bootstrap-kubelet.conf",
    "/etc/kubernetes/pki/apiserver.crt",
    "/etc/kubernetes/pki/apiserver.key",
    "/etc/kubernetes/pki/apiserver-etcd-client.crt",
    "/etc/kubernetes/pki/apiserver-etcd-client.key",
    "/etc/kubernetes/pki/apiserver-kubelet-client.crt",
    "/etc/kubernetes/pki/apiserver-kubelet-client.key",
    "/etc/kubernetes/pki/etcd",
    containerd::KUBEADM_KUBELET_CONFIG,
    "/var/lib/kubelet/instance-config.yaml",
    "/var/lib/kubelet/kubeadm-flags.env",
    "/var/lib/kubelet/pki",
    static_pods::STOPPED_DIR,
];
const KUBEADM_BACKUPS: &str = "/etc/kubernetes/tmp";
/// With these, a token of `kubeadm join` could still become a node.
const KUBEADM_BINDINGS: [&str; 3] = [
    "kubeadm:get-nodes",
    "kubeadm:kubelet-bootstrap",
    "kubeadm:node-autoapprove-bootstrap",
];

/// What the way back deletes. None of it may exist before a migration.
pub fn keelson_paths() -> Vec<String> {
    let mut paths = Vec::from_iter(reset::own_paths().filter(|path| !KEPT_PATHS.contains(&path.as_str())));
    let stems = UNITS.iter().map(|(daemon, _)| *daemon);
    for stem in stems.chain([csr::KUBELET_CLIENT, "encryption"]) {
        paths.extend(["crt", "key", "kubeconfig"].map(|extension| format!("{PKI_DIR}/{stem}.{extension}")));
    }
    paths.extend(["pem", "key", "kubeconfig"].map(|extension| format!("{PKI_DIR}/keelson-agent.{extension}")));
    paths
}

pub fn remove(path: &Path) -> Result<()> {
    if path.symlink_metadata().is_ok() {
        reset::wipe(path, Path::new(reset::VOLUMES_DIR))?;
    }
    Ok(())
}

pub fn unmount_and_remove(path: &Path) -> Result<()> {
    // It fails if nothing is mounted there.
    let _ = umount2(path, MntFlags::MNT_DETACH);
    remove(path)
}

/// A store that is left over would start a second cluster.
pub fn remove_store() -> Result<()> {
    remove(Path::new(STORE_DIR))?;
    remove(Path::new(CLUSTER_DIR))
}

pub fn remove_keelson(state: &mut MigrationState) -> Result<()> {
    ensure!(
        state.kubelet == KubeletState::Kubeadm
            && state.control_plane.is_none_or(|own| own == ControlPlaneState::Kubeadm),
        "another `keelson migrate` has changed this host"
    );
    units::disable(&["keelson-renew.timer"])?;
    node::this_node().as_ref().map(files::uninstall).transpose()?;
    keelson_paths().iter().try_for_each(|path| remove(Path::new(path)))?;
    systemctl("daemon-reload", &[])?;
    reset::remove_users()?;
    // Last, because a repeated run needs it.
    let own_binary = Path::new(INSTALL_DIR).join("keelson");
    state.restore_files(|path| path != own_binary)?;
    state.restore_files(|_| true)?;
    remove(Path::new(static_pods::VOLATILE_DIR))?;
    remove(Path::new(MIGRATION_DIR))?;
    remove(Path::new(STAGE_DIR).parent().unwrap_or(Path::new(STAGE_DIR)))?;
    // These fail if a directory has other contents.
    for directory in [
        static_pods::STOPPED_DIR,
        keelson_commands::manifests::FOLDER,
        "/var/lib/keelson",
        "/etc/systemd/system/kube-apiserver.service.d",
    ] {
        let _ = fs::remove_dir(directory);
    }
    Ok(())
}

pub fn remove_kubeadm(state: &mut MigrationState) -> Result<()> {
    ensure!(state.is_migrated(), "another `keelson migrate` has changed this host");
    state.is_finishing = true;
    state.save()?;
    if state.control_plane.is_some() {
        let api = node::administrator_client()?;
        for name in KUBEADM_BINDINGS {
            let path = format!("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/{name}");
            block_on(api.delete(&path))?.with_context(|| format!("cannot delete {path}"))?;
        }
    }
    if static_pods::manifest_path(ETCD).exists() && state.control_plane.is_some() {
        remove_etcd_data(&etcd::data_dir()?)?;
    }
    if Path::new(KUBEADM_BACKUPS).exists() {
        output::line(format_args!(
            "kept {KUBEADM_BACKUPS}, where kubeadm's upgrades have left copies of etcd's data"
        ));
    }
    update_containerd()?;
    KUBEADM_PATHS.iter().try_for_each(|path| remove(Path::new(path)))?;
    remove(Path::new(MIGRATION_DIR))
}

/// Operators keep snapshots in this directory too, because etcd's container can write there.
fn remove_etcd_data(directory: &Path) -> Result<()> {
    for entry in fs::read_dir(directory).into_iter().flatten() {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name == "member" || name.starts_with(etcd::REPLACED_PREFIX) {
            fs::remove_dir_all(entry.path()).with_context(|| format!("cannot remove {}", entry.path().display()))?;
        }
    }
    // It fails if the directory has other contents, or is a mount point.
    let _ = fs::remove_dir(directory);
    Ok(())
}

fn update_containerd() -> Result<()> {
    if let Some(directory) = custom_cni_directory(&containerd_config::effective()?) {
        output::line(format_args!(
            "kept containerd's settings, because the pod network uses {directory}"
        ));
        return Ok(());
    }
    let cgroup_driver = files::host_environment().cgroup_driver;
    let registries = files::applied()?.unwrap_or_default().config.registries;
    let own = std::env::current_exe().context("cannot find the path of the keelson binary")?;
    block_on(async {
        // First, because a new pod needs it as soon as containerd has restarted.
        containerd::import_pause_image(own.parent().unwrap_or(&own)).await?;
        containerd::update(cgroup_driver, &registries).await
    })?
}

/// A directory of CNI plugins or their settings that containerd would no longer use with Keelson's settings.
fn custom_cni_directory(dump: &DocumentMut) -> Option<&str> {
    let packaged = host::cni_plugins();
    edit::cni_directories(dump).into_iter().find(|path| {
        ![cni_links::SHARED_DIR, "/etc/cni/net.d"].contains(path) && packaged.as_deref() != Some(Path::new(path))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn custom_cni_directories_are_found() {
        let version_2 = "version = 2\n[plugins.'io.containerd.grpc.v1.cri'.cni]";
        let version_3 = "version = 3\n[plugins.'io.containerd.cri.v1.runtime'.cni]";
        for (table, settings, expected) in [
            (version_2, "bin_dir = '/opt/cni/bin'\nconf_dir = '/etc/cni/net.d'", None),
            (version_2, "conf_dir = '/srv/net.d'", Some("/srv/net.d")),
            (
                version_3,
                "bin_dir = ''\nbin_dirs = [\n'/opt/cni/bin',\n'/srv/cni',\n]",
                Some("/srv/cni"),
            ),
        ] {
            let dump = format!("{table}\n{settings}").parse().expect("TOML");
            assert_eq!(custom_cni_directory(&dump), expected);
        }
    }
}
