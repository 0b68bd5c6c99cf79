//! Keeps track of where a rehearsal restores volumes. A later real restore on the same host would take what is left
//! there for the current data.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use api::Object;
use api::core::v1::{Node, PersistentVolume};
use api::storage::v1::StorageClass;
use keelson_api::names::{LOCAL_PROVISIONER, VOLUME_NODE_LABEL, VOLUMES_DIRECTORY_ANNOTATION};

use super::files;
use super::node_volumes::local_path;
use crate::cluster::api::ApiClient;
use crate::cluster::nodes;

/// One directory per line.
pub const RECORD_FILE: &str = "/var/lib/keelson/rehearsal-volumes";

fn recorded() -> Result<BTreeSet<PathBuf>> {
    let text = files::read_file(RECORD_FILE)?.unwrap_or_default();
    Ok(text.lines().map(PathBuf::from).collect())
}

/// The directory may hold other things too.
fn volumes_in(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with("pvc-"))
        .map(|entry| entry.path())
}

fn directories(classes: &[StorageClass], volumes: &[PersistentVolume], node: &Node) -> BTreeSet<PathBuf> {
    let classes = classes.iter().filter(|class| class.provisioner == LOCAL_PROVISIONER);
    let named = classes
        .filter_map(|class| class.parameters.as_ref()?.get("path"))
        .chain(node.annotations().get(VOLUMES_DIRECTORY_ANNOTATION));
    let in_use = volumes
        .iter()
        .filter_map(|volume| Path::new(local_path(volume)?).parent());
    let all = named.map(Path::new).chain(in_use);
    all.filter(|path| path.is_absolute() && !path.to_string_lossy().contains('\n'))
        .map(Path::to_owned)
        .collect()
}

/// Records the directories that the copy's node `name` can use. Fails if one has volumes from before the rehearsal.
pub async fn claim_directories(api: &ApiClient, name: &str) -> Result<()> {
    let classes: Vec<StorageClass> = api.list_objects("/apis/storage.k8s.io/v1/storageclasses").await?;
    let volumes: Vec<PersistentVolume> = api.list_labeled("/api/v1/persistentvolumes", VOLUME_NODE_LABEL).await?;
    let node = nodes::get(api, name).await?.unwrap_or_default();
    let mut claimed = recorded()?;
    for directory in directories(&classes, &volumes, &node) {
        ensure!(
            claimed.contains(&directory) || volumes_in(&directory).next().is_none(),
            "{} has volumes, which the copy could overwrite; unmount or rename it",
            directory.display()
        );
        claimed.insert(directory);
    }
    let lines = String::from_iter(claimed.iter().map(|directory| format!("{}\n", directory.display())));
    files::write_file(RECORD_FILE, Some(&lines), true)
}

/// The volumes that the rehearsal has created.
pub fn list() -> Result<Vec<PathBuf>> {
    Ok(recorded()?.iter().flat_map(|directory| volumes_in(directory)).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn directories_come_from_classes_volumes_and_the_node() {
        let class = |provisioner: &str, path: &str| {
            StorageClass::from_value(json!({"provisioner": provisioner, "parameters": {"path": path}})).unwrap()
        };
        let classes = [
            class(LOCAL_PROVISIONER, "/srv/class"),
            class(LOCAL_PROVISIONER, "/srv/forged\n/etc"),
            class("example.com/other", "/srv/other"),
        ];
        let volumes =
            [PersistentVolume::from_value(json!({"spec": {"local": {"path": "/srv/earlier/pvc-1"}}})).unwrap()];
        let node = json!({"metadata": {"annotations": {VOLUMES_DIRECTORY_ANNOTATION: "/srv/node"}}});
        let node = Node::from_value(node).unwrap();
        let expected = ["/srv/class", "/srv/earlier", "/srv/node"].map(PathBuf::from);
        assert_eq!(directories(&classes, &volumes, &node), expected.into());
    }
}
