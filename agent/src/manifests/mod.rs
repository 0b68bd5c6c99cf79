//! Applies the key `manifests` and the manifests folder, and prunes the objects that leave them.
//!
//! [`folder`] reads the files, [`plan`] and [`safeguards`] decide (pure), and [`sync`] and [`prune`] act through
//! [`cluster`]. What a node has applied is recorded on its own disk ([`state`]), so a reinstalled node with an empty
//! folder prunes nothing. Each object lists the nodes whose folder has it, and only the last of them deletes it.
//!
//! The agent's [`task`] runs the passes, and `keelson manifests` uses the public items.

mod cluster;
mod plan;
mod prune;
mod safeguards;
pub mod service;
mod sources;
pub mod state;
pub mod sync;
mod task;
mod watcher;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result, bail};
use keelson_host::config::manifest_folder as folder;
use keelson_host::node::{CLUSTER_DIR, NodeList, files};

use state::ManifestState;
pub(crate) use task::start;
pub use watcher::watch;

/// Not `/etc/kubernetes/manifests`, which by convention holds static pods.
pub const FOLDER: &str = "/etc/kubernetes/addons";
/// Exists while a restore has paused the folder. It is not in backups.
pub const PAUSED_FILE: &str = "/var/lib/keelson/manifests-paused";
pub const PAUSED_MESSAGE: &str = "manifests are paused, because the folder differs from the restored backup; check `keelson manifests diff`, then run `keelson manifests apply`";

/// Checks the key `manifests` as far as that is possible without a cluster.
pub fn check(files: &BTreeMap<String, String>) -> Result<()> {
    let mut defined_in = BTreeMap::new();
    for (file, text) in files {
        for mut manifest in plan::parse(file, text.as_bytes()).with_context(|| format!("manifests: {file}"))? {
            manifest.id.namespace.take_if(|namespace| namespace == "default");
            if let Some(other) = defined_in.insert(manifest.id.clone(), file) {
                bail!("manifests: {} is defined in {other} and {file}; keep one", manifest.id);
            }
        }
    }
    Ok(())
}

/// A line for each object that leaves the key `manifests`, unless its kind or annotation keeps it.
pub fn losses(old: &BTreeMap<String, String>, new: &BTreeMap<String, String>) -> Vec<String> {
    if old == new {
        return Vec::new();
    }
    let objects = |files: &BTreeMap<String, String>| {
        let parsed = files.iter().flat_map(|(file, text)| plan::parse(file, text.as_bytes()));
        let mut manifests = Vec::from_iter(parsed.flatten());
        for manifest in &mut manifests {
            manifest.id.namespace.take_if(|namespace| namespace == "default");
        }
        manifests
    };
    let remaining = BTreeSet::from_iter(objects(new).into_iter().map(|manifest| manifest.id));
    objects(old)
        .iter()
        .filter(|manifest| !remaining.contains(&manifest.id) && plan::may_delete(&manifest.id.kind, &manifest.object))
        .map(|manifest| {
            format!(
                "{} leaves the manifests, and will be deleted unless a node's folder has it",
                manifest.id
            )
        })
        .collect()
}

pub fn has_own_files() -> bool {
    folder::list(FOLDER.as_ref()).is_ok_and(|files| !files.is_empty())
}

/// Keeps files that are newer than a backup from undoing its restore. They stay, since the folder may be a mount or a
/// Git checkout.
pub fn pause_if_changed<'a>(backed_up: impl Fn(&Path) -> Option<&'a [u8]>) -> Result<bool> {
    let paths = folder::list(FOLDER.as_ref()).unwrap_or_default();
    let has_changed = paths
        .iter()
        .any(|path| folder::read(path).ok().as_deref() != backed_up(path));
    files::write_file(PAUSED_FILE, has_changed.then_some(""), true)?;
    Ok(has_changed)
}

/// Where the objects are defined, for messages.
pub fn location(state: &ManifestState) -> String {
    if state.objects.iter().any(|object| sources::is_configured(&object.file)) {
        format!("the cluster configuration and {FOLDER}")
    } else {
        FOLDER.to_owned()
    }
}

/// The cluster's nodes, and the name of this one.
pub fn local_control_plane() -> Result<(NodeList, String)> {
    let nodes = NodeList::load(CLUSTER_DIR.as_ref())?;
    let own = nodes
        .local_node()
        .context("only control plane nodes have a manifests folder")?;
    Ok((nodes, own.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_objects_that_would_be_pruned_are_losses() {
        let file = |name: &str, objects: &[(&str, &str)]| {
            let documents = objects
                .iter()
                .map(|(kind, metadata)| format!("---\napiVersion: v1\nkind: {kind}\nmetadata: {{{metadata}}}\n"));
            BTreeMap::from([(name.to_owned(), String::from_iter(documents))])
        };
        let old = file(
            "old.yaml",
            &[
                ("Secret", "name: moved"),
                ("Secret", "name: dropped, namespace: shop"),
                ("Secret", "name: marked, annotations: {keelson.dev/prune: 'false'}"),
                ("Namespace", "name: shop"),
            ],
        );
        let new = file("new.yaml", &[("Secret", "name: moved, namespace: default")]);
        assert_eq!(
            losses(&old, &new),
            ["Secret shop/dropped leaves the manifests, and will be deleted unless a node's folder has it"]
        );
    }
}
