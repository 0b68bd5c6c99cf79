//! Keeps containerd's own registry settings from hiding the key `registries`.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use toml_edit::DocumentMut;

use super::containerd::{back_up, rewrite, rewrite_drop_in};
use super::files;
use crate::config::Registries;
use crate::config::edit::SAVED_SUFFIX;
use crate::config::registries::{Endpoint, render};
use crate::config::render::NodeFiles;
use crate::system::containerd_config::registries::{HOSTS_DIR, add_hosts_dir, reads_hosts_dir, take_inline};
use crate::system::containerd_config::{self, CONFIG_FILE, edit};
use crate::system::output;

/// Starts the first line of a `hosts.toml` that has settings from containerd's own configuration.
const CONVERTED_MARKER: &str = "# Converted from";

fn hosts_files(registries: &Registries) -> NodeFiles {
    let mut rendered = NodeFiles::default();
    render(registries, &mut rendered);
    rendered
}

fn applied_files() -> Result<NodeFiles> {
    Ok(hosts_files(&files::applied()?.unwrap_or_default().config.registries))
}

pub enum RegistryProblem {
    /// The key `registries` has no effect.
    Ignored,
    InlineSettings,
}

pub fn problem(wanted: &Registries) -> Result<Option<RegistryProblem>> {
    let mut dump = containerd_config::effective()?;
    if !hosts_files(wanted).files.is_empty() && !reads_hosts_dir(&dump) {
        return Ok(Some(RegistryProblem::Ignored));
    }
    Ok(take_inline(&mut dump).map(|_| RegistryProblem::InlineSettings))
}

/// Returns whether containerd must restart. Pulls go where they went before, unless `wanted` says otherwise.
pub(super) fn repair(wanted: &Registries) -> Result<bool> {
    if problem(wanted)?.is_none() {
        return Ok(false);
    }
    let mut dump = containerd_config::effective()?;
    if let Some(inline) = take_inline(&mut dump) {
        write_converted(&serde_json::from_value(inline)?)?;
    }
    let read = |path: &Path| -> Result<DocumentMut> {
        config_files::text::read(path)?
            .parse()
            .with_context(|| path.display().to_string())
    };
    let update = |config: &mut DocumentMut| {
        take_inline(config);
        add_hosts_dir(config, &dump, |directory| Path::new(directory).exists());
    };
    let path = Path::new(CONFIG_FILE);
    let mut main = read(path)?;
    back_up(path, &path.with_extension("toml.before-registries"))?;
    update(&mut main);
    rewrite(path, &main.to_string())?;
    for file in containerd_config::drop_ins(&main, path) {
        let mut drop_in = read(&file)?;
        if edit::configures_cri(&drop_in) && problem(wanted)?.is_some() {
            update(&mut drop_in);
            rewrite_drop_in(&file, &drop_in)?;
        }
    }
    ensure!(
        problem(wanted)?.is_none(),
        "{CONFIG_FILE}: set registry.config_path to {HOSTS_DIR}, and remove inline mirrors"
    );
    Ok(true)
}

fn write_converted(inline: &Registries) -> Result<()> {
    for (name, mirror) in &inline.mirrors {
        ensure!(
            mirror.endpoint.iter().all(|url| Endpoint::parse(url).is_some()),
            "{CONFIG_FILE}: cannot convert the mirror of {name}; move it to `registries` in the cluster configuration"
        );
    }
    let generated = applied_files()?.files;
    for (mut path, file) in hosts_files(inline).files {
        let (_comment, body) = file.text.split_once('\n').unwrap_or_default();
        let text = format!("{CONVERTED_MARKER} {CONFIG_FILE}.\n{body}");
        // It takes effect when the configuration no longer has this registry.
        if generated.contains_key(&path) {
            path += SAVED_SUFFIX;
        }
        if files::read_file(&path)?.is_some_and(|unused| unused != text) {
            back_up(path.as_ref(), format!("{path}.unused").as_ref())?;
        }
        files::write_file(&path, Some(&text), true)?;
        output::line(format_args!("moved registry settings from {CONFIG_FILE} to {path}"));
    }
    Ok(())
}

/// Undoes [`write_converted`] on the host under `root`. The files may hold registry passwords.
pub(super) fn remove_converted(root: &Path) -> Result<()> {
    let marker = format!("{CONVERTED_MARKER} {CONFIG_FILE}");
    let is_converted = |path: &Path| config_files::text::read(path).is_ok_and(|text| text.starts_with(&marker));
    let registries = fs::read_dir(root.join(HOSTS_DIR.trim_start_matches('/')));
    for registry in registries.into_iter().flatten().flatten() {
        let path = registry.path().join("hosts.toml");
        if !is_converted(&path) {
            continue;
        }
        let replaced = path.with_extension("toml.unused");
        if replaced.exists() {
            fs::rename(&replaced, &path).with_context(|| format!("cannot restore {}", path.display()))?;
        }
        // After a second conversion, the replaced file is the result of the first.
        if is_converted(&path) {
            fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
            // An empty directory would hide the settings for all registries. This fails if it is not empty.
            let _ = fs::remove_dir(registry.path());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_converted_files_are_removed() {
        let root = tempfile::tempdir().unwrap();
        let hosts = root.path().join("etc/containerd/certs.d");
        let converted = "# Converted from /etc/containerd/config.toml.\n[host]\n";
        for (name, text) in [
            ("new/hosts.toml", converted),
            ("twice/hosts.toml", converted),
            ("twice/hosts.toml.unused", converted),
            ("replaced/hosts.toml", converted),
            ("replaced/hosts.toml.unused", "own"),
            ("handwritten/hosts.toml", "own"),
        ] {
            crate::node::install::write(&hosts.join(name), text).unwrap();
        }
        remove_converted(root.path()).unwrap();
        assert_eq!(fs::read_dir(&hosts).unwrap().count(), 2);
        for name in ["replaced", "handwritten"] {
            assert_eq!(fs::read_to_string(hosts.join(name).join("hosts.toml")).unwrap(), "own");
        }
    }
}
