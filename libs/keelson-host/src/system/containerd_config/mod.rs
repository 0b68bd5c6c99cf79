//! Reads and converts containerd's configuration with the help of the installed containerd.

pub mod cni_links;
pub mod edit;
pub(crate) mod registries;
pub mod template;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
pub use keelson_api::names::PAUSE_IMAGE;
use toml_edit::{DocumentMut, Item};

use super::host;

pub(crate) const CONFIG_FILE: &str = "/etc/containerd/config.toml";

fn config_command(file: &Path, command: &str) -> Result<DocumentMut> {
    let output = host::run("containerd", &["--config", &file.to_string_lossy(), "config", command])?;
    output
        .parse()
        .with_context(|| format!("cannot parse the output of `containerd config {command}`"))
}

/// The defaults, in the newest version that this containerd reads.
pub(crate) fn defaults() -> Result<DocumentMut> {
    config_command(CONFIG_FILE.as_ref(), "default")
}

/// The configuration with its drop-ins and defaults.
pub fn effective() -> Result<DocumentMut> {
    config_command(CONFIG_FILE.as_ref(), "dump")
}

/// The snapshotter for which images must be unpacked.
pub fn snapshotter() -> Result<String> {
    Ok(edit::snapshotter(&effective()?).unwrap_or("overlayfs").to_owned())
}

/// Parses a file's text and converts it to the version of `defaults`. Tools write drop-ins in that version, and
/// containerd ignores or refuses a main file that is older than a drop-in.
pub(crate) fn migrate(text: &str, defaults: &DocumentMut) -> Result<DocumentMut> {
    let mut config: DocumentMut = text.parse()?;
    if edit::version(&config) < 2 {
        edit::qualify_plugin_names(&mut config, defaults);
    }
    if edit::version(&config) >= edit::version(defaults) {
        return Ok(config);
    }
    // containerd would copy the drop-ins into the result.
    let imports = config.remove("imports");
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, format!("imports = []\n{config}"))?;
    let mut migrated = config_command(file.path(), "migrate")?;
    edit::remove_defaults(&mut migrated, defaults);
    migrated.remove("imports");
    migrated.extend(imports.map(|imports| ("imports", imports)));
    Ok(migrated)
}

/// The files that the configuration at `path` imports.
pub(crate) fn drop_ins(config: &DocumentMut, path: &Path) -> Vec<PathBuf> {
    let patterns = config.get("imports").and_then(Item::as_array).into_iter().flatten();
    let matches = patterns.filter_map(|pattern| glob::glob(path.parent()?.join(pattern.as_str()?).to_str()?).ok());
    matches.flatten().flatten().filter(|file| file != path).collect()
}

/// What creates the cgroups of pods and containers. The kubelet and containerd must agree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum CgroupDriver {
    /// They write to the cgroup file system directly.
    #[default]
    Cgroupfs,
    /// They delegate to systemd.
    Systemd,
}
