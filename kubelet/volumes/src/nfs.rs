//! NFS volumes, mounted with mount(8) for each pod, as upstream does. Teardown unmounts everything under the pod's
//! directory.

use super::local::{create_dir, is_mount_point};
use super::{VolumeError, blocking};
use api::core::v1::{NFSVolumeSource, PersistentVolume};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::process::Command;

/// The directory of a pod's NFS volumes, under its volumes directory.
pub(super) const PLUGIN_DIR: &str = "kubernetes.io~nfs";
/// Where mount(8) looks for its NFS helper.
const HELPERS: [&str; 2] = ["/sbin/mount.nfs", "/usr/sbin/mount.nfs"];
/// Longer than mount.nfs retries by default, because its error says more.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NfsMountSpec {
    source: String,
    options: Vec<String>,
    writes_mtab: bool,
}

impl NfsMountSpec {
    pub(super) fn new(source: &NFSVolumeSource, read_only: bool, options: Vec<String>) -> Self {
        let is_ipv6 = source.server.parse::<std::net::Ipv6Addr>().is_ok();
        let server = match is_ipv6 {
            true => format!("[{}]", source.server),
            false => source.server.clone(),
        };
        let mut options = options;
        // The last option wins.
        if read_only || source.read_only == Some(true) {
            options.push("ro".into());
        }
        Self {
            source: format!("{server}:{}", source.path),
            options,
            writes_mtab: true,
        }
    }

    /// For a mount that umount(8) will never see, whose entry in /run/mount/utab would stay.
    pub(super) fn without_mtab(mut self) -> Self {
        self.writes_mtab = false;
        self
    }

    /// `None` if it is not an NFS volume.
    pub(super) fn persistent(volume: &PersistentVolume, read_only: bool) -> Option<Self> {
        let spec = volume.spec.as_ref()?;
        Some(Self::new(
            spec.nfs.as_ref()?,
            read_only,
            super::source::mount_options(volume),
        ))
    }

    fn arguments(&self, target: &Path) -> Vec<String> {
        let mut arguments = vec!["-t".to_owned(), "nfs".to_owned()];
        if !self.writes_mtab {
            arguments.push("-n".to_owned());
        }
        if !self.options.is_empty() {
            arguments.extend(["-o".to_owned(), self.options.join(",")]);
        }
        arguments.extend([self.source.clone(), target.display().to_string()]);
        arguments
    }

    /// Mounts the volume, unless the target is already mounted.
    pub(super) async fn mount(&self, target: PathBuf) -> Result<PathBuf, VolumeError> {
        let path = target.clone();
        let is_there = blocking(move || {
            // Use the mount table: accessing the directory would block if the server is unresponsive.
            let is_there = is_mount_point(&path)?;
            if !is_there {
                create_dir(&path, 0o750)?;
            }
            Ok(is_there)
        });
        if !is_there.await? {
            self.run_mount(&target).await?;
        }
        Ok(target)
    }

    /// Runs mount(8) in the mount namespace of the thread that first polls the future.
    pub(super) async fn run_mount(&self, target: &Path) -> Result<(), VolumeError> {
        let arguments = self.arguments(target);
        let mut command = Command::new("mount");
        command.args(&arguments).stdin(Stdio::null()).kill_on_drop(true);
        let output = tokio::time::timeout(MOUNT_TIMEOUT, command.output())
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .map_err(super::io_error("run mount for", target))?;
        if output.status.success() {
            return Ok(());
        }
        let printed = [output.stdout, output.stderr].concat();
        let has_helper = HELPERS.iter().any(|helper| Path::new(helper).exists());
        Err(VolumeError::Mount(mount_error_message(
            &arguments,
            output.status,
            &String::from_utf8_lossy(&printed),
            has_helper,
        )))
    }
}

/// Upstream's error format, plus a hint if the NFS helper is missing.
fn mount_error_message(arguments: &[String], status: ExitStatus, output: &str, has_helper: bool) -> String {
    let status = match status.code() {
        Some(code) => format!("exit status {code}"),
        None => status.to_string(),
    };
    let mut text = format!(
        "mount failed: {status}\nMounting command: mount\nMounting arguments: {}\nOutput: {}\n",
        arguments.join(" "),
        output.trim_end()
    );
    if !has_helper {
        text.push_str(
            "mount.nfs is missing on this node: install the package nfs-common (Debian, Ubuntu), nfs-utils (Fedora, RHEL) or nfs-client (SUSE)\n",
        );
    }
    text
}

pub(super) fn is_nfs_volume_path(path: &Path) -> bool {
    path.parent()
        .and_then(Path::file_name)
        .is_some_and(|name| name == PLUGIN_DIR)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::MOUNT_OPTIONS_ANNOTATION;
    use api::Object as _;
    use serde_json::json;
    use std::os::unix::process::ExitStatusExt as _;

    #[test]
    fn mount_arguments_follow_the_volume_spec() -> anyhow::Result<()> {
        let nfs = json!({"server": "nas", "path": "/data"});
        let only_read = json!({"server": "fd00::1", "path": "/", "readOnly": true});
        for (spec, annotations, read_only, expected) in [
            (json!({"nfs": nfs}), json!({}), false, "-t nfs nas:/data /p"),
            (json!({"nfs": nfs}), json!({}), true, "-t nfs -o ro nas:/data /p"),
            (
                json!({"nfs": only_read}),
                json!({}),
                false,
                "-t nfs -o ro [fd00::1]:/ /p",
            ),
            (
                json!({"nfs": nfs, "mountOptions": ["hard", "nfsvers=4.1"]}),
                json!({}),
                true,
                "-t nfs -o hard,nfsvers=4.1,ro nas:/data /p",
            ),
            (
                json!({"nfs": nfs, "mountOptions": ["hard"]}),
                json!({MOUNT_OPTIONS_ANNOTATION: "soft, nolock"}),
                false,
                "-t nfs -o soft,nolock nas:/data /p",
            ),
        ] {
            let volume = json!({"metadata": {"annotations": annotations}, "spec": spec});
            let export = NfsMountSpec::persistent(&PersistentVolume::from_value(volume)?, read_only);
            let arguments = export.map(|export| export.arguments(Path::new("/p")).join(" "));
            assert_eq!(arguments.as_deref(), Some(expected));
        }
        let other = PersistentVolume::from_value(json!({"spec": {"hostPath": {"path": "/"}}}))?;
        assert_eq!(NfsMountSpec::persistent(&other, false), None);
        Ok(())
    }

    #[test]
    fn mount_error_names_the_package_to_install() {
        let arguments = ["-t", "nfs", "nas:/data", "/p"].map(str::to_owned);
        let message = |has_helper| {
            mount_error_message(
                &arguments,
                ExitStatus::from_raw(32 << 8),
                "mount: /p: bad option.\n",
                has_helper,
            )
        };
        assert_eq!(
            message(true),
            "mount failed: exit status 32\nMounting command: mount\nMounting arguments: -t nfs nas:/data /p\nOutput: mount: /p: bad option.\n"
        );
        assert!(message(false).contains("install the package nfs-common"));
    }
}
