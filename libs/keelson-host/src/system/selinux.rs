//! What the host's SELinux policy means for pods.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::{Context, Result};

use super::host;

const CONTAINER_FILES: &str = "system_u:object_r:container_file_t:s0";
const VOLUMES_DIR: &str = "/var/lib/keelson/volumes";

/// Asks the kernel about the loaded policy. It refuses a question with an unknown context.
fn query(file: &str, question: &str) -> io::Result<String> {
    let mut file = File::options()
        .read(true)
        .write(true)
        .open(Path::new("/sys/fs/selinux").join(file))?;
    file.write_all(question.as_bytes())?;
    let mut response = String::new();
    file.read_to_string(&mut response)?;
    Ok(response)
}

/// Whether SELinux is enabled and its policy has types for containers.
pub fn has_container_policy() -> bool {
    query("context", CONTAINER_FILES).is_ok()
}

/// `None` if the policy has no such domain.
fn is_permissive(domain: &str) -> Option<bool> {
    let context = format!("system_u:system_r:{domain}:s0");
    // The decision for any object class ends with the domain's flags.
    let decision = query("access", &format!("{context} {context} 1")).ok()?;
    let flags = u32::from_str_radix(decision.split_whitespace().nth(5)?, 16).ok()?;
    Some(flags & 1 == 1)
}

/// What is wrong with the policy, and the remedy.
pub fn warning() -> Option<&'static str> {
    let is_enforcing = fs::read("/sys/fs/selinux/enforce").ok()? == b"1";
    if !has_container_policy() {
        return Some(
            "the SELinux policy has no types for containers, so it will not confine pods: install container-selinux first",
        );
    }
    // Only the reference policy, which Debian uses, has `dockerd_t`.
    (is_enforcing && !(is_permissive("dockerd_t")? && is_permissive("kubelet_t")?)).then_some(
        "the SELinux policy does not let the kubelet and containerd start pods: run `semanage permissive -a` for kubelet_t and for dockerd_t",
    )
}

/// New local volumes inherit this label. The runtime does not relabel them, because pods may share one.
pub fn label_volumes() -> Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o711)
        .create(VOLUMES_DIR)
        .context(VOLUMES_DIR)?;
    host::run("chcon", &["--recursive", CONTAINER_FILES, &format!("{VOLUMES_DIR}/")]).map(drop)
}
