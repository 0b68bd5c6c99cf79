//! Switches kubelet.service between kubeadm's kubelet and Keelson's. Each adopts the other's containers.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use keelson_commands::reset;
use keelson_core::fleet::remote::STAGE_DIR;
use keelson_host::config::daemons::{GATEWAY, KUBELET, PROXY};
use keelson_host::config::render::PKI_DIR;
use keelson_host::node::bundle::JoinBundle;
use keelson_host::node::install::{self, INSTALL_DIR};
use keelson_host::node::{agent, files, renewal, units};
use keelson_host::pki::CertificateInfo;
use keelson_host::system::unit_properties;
use time::OffsetDateTime;

use super::{KubeletState, MigrationState, clean_up, systemctl};

const UNIT_FILE: &str = "/etc/systemd/system/kubelet.service";
const DROP_IN_DIR: &str = "/etc/systemd/system/kubelet.service.d";
const KUBEADM_CERTIFICATE: &str = "/var/lib/kubelet/pki/kubelet-client-current.pem";
/// What Keelson's kubelet remembers about the pods. It would be out of date in a second migration.
const CHECKPOINTS: [&str; 2] = [
    "/var/lib/kubelet/remembered",
    "/var/lib/kubelet/device-plugins/given.json",
];
const NODE_DAEMONS: [&str; 3] = [KUBELET, PROXY, GATEWAY];

/// A control plane node has its credentials already.
pub fn switch(state: &mut MigrationState, bundle: Option<&JoinBundle>) -> Result<()> {
    let masks = drop_in_masks()?;
    let programs = NODE_DAEMONS.map(|name| Path::new(INSTALL_DIR).join(name));
    state.keep_copies(&[&programs[..], &masks, &[UNIT_FILE.into()]].concat())?;
    state.set_kubelet(KubeletState::Switching)?;
    bundle.map(install::install_files).transpose()?;
    install::install_daemons(&NODE_DAEMONS)?;
    for mask in masks {
        install::write(&mask, "")?;
    }
    systemctl("daemon-reload", &[])?;
    systemctl("reenable", units::NODE_UNITS)?;
    if let Err(error) = units::restart_node() {
        restore(state)?;
        return Err(anyhow!("{error:#}; kubeadm's kubelet runs again"));
    }
    renewal::TIMER.enable()?;
    agent::enable()?;
    state.set_kubelet(KubeletState::Keelson)?;
    clean_up::remove(Path::new(STAGE_DIR))
}

/// An empty file in `/etc` hides a drop-in of the same name, also after an upgrade of its package.
fn drop_in_masks() -> Result<Vec<PathBuf>> {
    let [paths] = unit_properties::read(KUBELET, ["DropInPaths"])?;
    let replaces_command = |path: &&Path| {
        let text = config_files::text::read(path).unwrap_or_default();
        text.lines().any(|line| line.trim_start().starts_with("ExecStart="))
    };
    let drop_ins = paths.split_whitespace().map(Path::new).filter(replaces_command);
    Ok(drop_ins
        .filter_map(|path| Some(Path::new(DROP_IN_DIR).join(path.file_name()?)))
        .collect())
}

pub fn restore(state: &mut MigrationState) -> Result<()> {
    state.set_kubelet(KubeletState::Switching)?;
    units::disable(&[agent::UNIT, GATEWAY, PROXY])?;
    // Without it, the switch was interrupted before it started anything.
    if Path::new(INSTALL_DIR).join(PROXY).exists() {
        reset::clean_kernel()?;
    }
    replace_expired_certificate()?;
    systemctl("stop", &[KUBELET])?;
    reset::restore_runtime(Path::new("/"))?;
    CHECKPOINTS
        .iter()
        .try_for_each(|path| clean_up::unmount_and_remove(Path::new(path)))?;
    let program = Path::new(INSTALL_DIR).join(KUBELET);
    state.restore_files(|path| path == program || path == Path::new(UNIT_FILE) || path.starts_with(DROP_IN_DIR))?;
    systemctl("daemon-reload", &[])?;
    systemctl("reenable", &[KUBELET])?;
    systemctl("restart", &[KUBELET])?;
    state.set_kubelet(KubeletState::Kubeadm)
}

/// kubeadm's kubelet could not renew its certificate while it was stopped. Keelson's is for the same user.
fn replace_expired_certificate() -> Result<()> {
    let present = files::read_file(KUBEADM_CERTIFICATE)?.unwrap_or_default();
    let soon = OffsetDateTime::now_utc() + time::Duration::HOUR;
    if CertificateInfo::from_pem(&present).is_none_or(|certificate| certificate.not_after > soon) {
        return Ok(());
    }
    let stem = Path::new(PKI_DIR).join(renewal::client_file(Path::new(PKI_DIR)));
    let read = |extension: &str| {
        let path = stem.with_extension(extension);
        fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
    };
    files::write_file(KUBEADM_CERTIFICATE, Some(&(read("crt")? + &read("key")?)), true)
}
