//! iSCSI sessions, through open-iscsi's `iscsiadm`. A PersistentVolume names its target and portals, so there is no
//! discovery. All functions block.

use super::scsi::{self, attribute, entries};
use crate::VolumeError;
use crate::device::run;
use api::core::v1::ISCSIPersistentVolumeSource;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::process::Command;

const DEFAULT_PORT: u16 = 3260;
const DEFAULT_INTERFACE: &str = "default";
const SESSIONS: &str = "/sys/class/iscsi_session";
const TCP_TRANSPORT: &str = "/sys/class/iscsi_transport/tcp";
const NODE_SETTINGS: [(&str, &str); 3] = [
    // After a reboot, the volume may belong to another node.
    ("node.startup", "manual"),
    // The target's other LUNs stay invisible.
    ("node.session.scan", "manual"),
    // An unreachable portal must not delay the others for minutes.
    ("node.session.initial_login_retry_max", "1"),
];

/// Settings of a node record. Not `Debug`, because they include passwords.
#[derive(Default)]
pub(super) struct ChapSettings(Vec<(String, String)>);

impl ChapSettings {
    /// The Secret may be a tenant's, so it cannot set anything but credentials.
    pub(super) fn parse(secret: &BTreeMap<String, String>) -> Result<Self, VolumeError> {
        let mut settings = vec![("node.session.auth.authmethod".to_owned(), "CHAP".to_owned())];
        for name in ["username", "password", "username_in", "password_in"] {
            let key = format!("node.session.auth.{name}");
            let value = secret
                .get(&key)
                .map_or("", |value| value.trim_end_matches(['\r', '\n']));
            if value.contains(char::is_control) || (value.is_empty() && !name.ends_with("_in")) {
                return Err(VolumeError::Mount(format!(
                    "the CHAP Secret must have one line of text in {key}"
                )));
            }
            settings.extend((!value.is_empty()).then(|| (key, value.to_owned())));
        }
        Ok(Self(settings))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct IscsiLun {
    pub iqn: String,
    lun: i32,
    portals: BTreeSet<SocketAddr>,
    interface: String,
    initiator: Option<String>,
}

/// A session's directory in `/sys/devices`, below that of its SCSI host.
struct Session(PathBuf);

impl Session {
    fn host(&self) -> String {
        self.0
            .parent()
            .and_then(Path::file_name)
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned()
    }

    /// The disks of one LUN, or of all.
    fn disks(&self, lun: Option<i32>) -> Vec<String> {
        let suffix = lun.map(|lun| format!(":{lun}")).unwrap_or_default();
        let mut disks = Vec::new();
        for target in entries(&self.0)
            .iter()
            .filter(|it| it.starts_with("target"))
            .map(|it| self.0.join(it))
        {
            for unit in entries(&target).iter().filter(|it| it.ends_with(&suffix)) {
                disks.extend(entries(target.join(unit).join("block")));
            }
        }
        disks
    }
}

fn resolve_portal(portal: &str) -> Result<SocketAddr, VolumeError> {
    let without_port = |_| (portal.trim_matches(['[', ']']), DEFAULT_PORT).to_socket_addrs();
    let first = portal
        .to_socket_addrs()
        .or_else(without_port)
        .ok()
        .and_then(Iterator::min);
    first.ok_or_else(|| VolumeError::Mount(format!("cannot resolve the iSCSI portal {portal:?}")))
}

/// iscsiadm would load the module itself, but the kubelet's unit lacks CAP_SYS_MODULE. If this fails, iscsiadm reports it.
fn load_tcp_transport() {
    if !Path::new(TCP_TRANSPORT).exists() {
        let _ = run(Command::new("systemctl").args(["start", "modprobe@iscsi_tcp.service"]));
    }
}

fn iscsiadm(selector: &[&str], arguments: &[&str]) -> Result<(), VolumeError> {
    run(Command::new("iscsiadm").args(selector).args(arguments)).map_err(|error| match error {
        VolumeError::Io { .. } => VolumeError::Mount(format!(
            "{error}: install open-iscsi (Debian, Ubuntu) or iscsi-initiator-utils (Fedora, RHEL) on this node"
        )),
        other => other,
    })
}

impl IscsiLun {
    pub(super) fn resolve(source: &ISCSIPersistentVolumeSource) -> Result<Self, VolumeError> {
        let portals = source.portals.iter().flatten().chain([&source.target_portal]);
        let interface = match (
            source.iscsi_interface.as_deref().unwrap_or(DEFAULT_INTERFACE),
            &source.initiator_name,
        ) {
            (interface, None) => interface.to_owned(),
            (DEFAULT_INTERFACE, Some(name)) => {
                format!("keelson-{}", &placement_rules::attachment::hashed_name(&[name])[4..20])
            }
            (interface, Some(_)) => {
                return Err(VolumeError::Mount(format!(
                    "initiatorName cannot be combined with iscsiInterface: set iface.initiatorname in the interface {interface} instead"
                )));
            }
        };
        Ok(Self {
            iqn: source.iqn.clone(),
            lun: source.lun,
            portals: portals.map(|portal| resolve_portal(portal)).collect::<Result<_, _>>()?,
            interface,
            initiator: source.initiator_name.clone(),
        })
    }

    /// One reachable portal is enough.
    pub(super) fn connect(&self, chap: &ChapSettings) -> Result<PathBuf, VolumeError> {
        let mut failures = Vec::new();
        for portal in &self.portals {
            if let Err(error) = self.connect_path(*portal, chap) {
                failures.push(format!("portal {portal}: {error}"));
            }
        }
        let (name, errors) = (format!("LUN {} of {}", self.lun, self.iqn), failures.join("; "));
        if failures.len() == self.portals.len() {
            return Err(VolumeError::Mount(format!("cannot connect {name}: {errors}")));
        } else if !failures.is_empty() {
            tracing::warn!(
                lun = name,
                errors,
                "some iSCSI portals are not connected; check the network and the target"
            );
        }
        scsi::wait_for_device(&name, self.portals.len(), || self.disks())
    }

    fn connect_path(&self, portal: SocketAddr, chap: &ChapSettings) -> Result<(), VolumeError> {
        if self.session(portal).is_none() {
            // The record has the password.
            self.log_in(portal, chap)
                .inspect_err(|_| drop(self.node(portal, &["--op=delete"])))?;
        }
        let unscanned = self.session(portal).filter(|it| it.disks(Some(self.lun)).is_empty());
        unscanned.map_or(Ok(()), |session| scsi::scan(&session.host(), Some(self.lun)))
    }

    fn log_in(&self, portal: SocketAddr, chap: &ChapSettings) -> Result<(), VolumeError> {
        load_tcp_transport();
        if let Some(initiator) = &self.initiator {
            let interface = ["--mode=iface", "--interface", &self.interface];
            iscsiadm(&interface, &[]).or_else(|_| iscsiadm(&interface, &["--op=new"]))?;
            iscsiadm(
                &interface,
                &["--op=update", "--name=iface.initiatorname", "--value", initiator],
            )?;
        }
        self.node(portal, &["--op=new"])?;
        let credentials = chap.0.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        for (name, value) in NODE_SETTINGS.into_iter().chain(credentials) {
            self.node(portal, &["--op=update", "--name", name, "--value", value])?;
        }
        self.node(portal, &["--login"])
    }

    /// Sessions end with their last LUN.
    pub(super) fn disconnect(&self) -> Result<(), VolumeError> {
        scsi::remove(&self.disks())?;
        for portal in self.portals.iter().copied() {
            match self.session(portal) {
                Some(session) if !session.disks(None).is_empty() => continue,
                Some(_) => self.node(portal, &["--logout"])?,
                None => {}
            }
            // There is no record if the login never succeeded.
            let _ = self.node(portal, &["--op=delete"]);
        }
        Ok(())
    }

    fn node(&self, portal: SocketAddr, arguments: &[&str]) -> Result<(), VolumeError> {
        let (portal, interface) = (portal.to_string(), &self.interface);
        iscsiadm(
            &[
                "--mode=node",
                "--targetname",
                &self.iqn,
                "--portal",
                &portal,
                "--interface",
                interface,
            ],
            arguments,
        )
    }

    fn session(&self, portal: SocketAddr) -> Option<Session> {
        let name = entries(SESSIONS).into_iter().find(|name| {
            let connection = format!(
                "/sys/class/iscsi_connection/connection{}:0",
                name.trim_start_matches("session")
            );
            attribute(format!("{SESSIONS}/{name}/targetname")) == self.iqn
                && attribute(format!("{SESSIONS}/{name}/ifacename")) == self.interface
                && attribute(format!("{connection}/persistent_address")).parse() == Ok(portal.ip())
                && attribute(format!("{connection}/persistent_port")).parse() == Ok(portal.port())
        })?;
        std::fs::canonicalize(format!("{SESSIONS}/{name}/device"))
            .ok()
            .map(Session)
    }

    fn disks(&self) -> Vec<String> {
        let sessions = self.portals.iter().filter_map(|portal| self.session(*portal));
        sessions.flat_map(|session| session.disks(Some(self.lun))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn portals_have_a_default_port() {
        for (portal, expected) in [
            ("192.0.2.1", "192.0.2.1:3260"),
            ("192.0.2.1:860", "192.0.2.1:860"),
            ("[2001:db8::1]", "[2001:db8::1]:3260"),
            ("[2001:db8::1]:860", "[2001:db8::1]:860"),
        ] {
            assert_eq!(resolve_portal(portal).unwrap().to_string(), expected);
        }
    }

    #[test]
    fn chap_secret_sets_only_credentials() {
        for (password, expected) in [
            ("p", Some("CHAP u p")),
            ("p\r\n", Some("CHAP u p")),
            ("p\nnode.startup = automatic", None),
            ("", None),
        ] {
            let secret = [
                ("node.session.auth.username", "u"),
                ("node.session.auth.password", password),
                ("node.startup", "automatic"),
            ];
            let settings = ChapSettings::parse(&secret.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
            let values = settings
                .ok()
                .map(|it| it.0.into_iter().map(|(_, value)| value).collect::<Vec<_>>().join(" "));
            assert_eq!(values.as_deref(), expected, "{password:?}");
        }
    }
}
