//! Names the volumes whose data stays on a host that leaves the cluster.

use std::path::Path;

use anyhow::Result;
use api::Object;
use api::core::v1::PersistentVolume;
use keelson_api::names::VOLUME_NODE_LABEL;

use crate::system::{block_on, output};

const VOLUMES_PATH: &str = "/api/v1/persistentvolumes";

/// Prints this host's volumes: those that the cluster knows, and whatever else is in `directory`.
pub fn print_local(name: Option<&str>, directory: &Path) {
    for line in describe_local(name.map(|name| (name, list_own(name))), directory) {
        output::line(line);
    }
}

/// `answer` is the node's name, and what the cluster has said about its volumes.
fn describe_local(answer: Option<(&str, Result<Vec<PersistentVolume>>)>, directory: &Path) -> Vec<String> {
    let mut lines = Vec::new();
    let volumes = match answer {
        Some((_, Ok(volumes))) => volumes,
        // This is the usual case, because the API refuses a node once it has been removed.
        Some((name, Err(error))) => {
            lines.push(format!("cannot ask the cluster for this node's volumes: {error:#}"));
            lines.push(format!(
                "this host does not record their claims, or volumes outside {}, whose data stays too; an administrator can list them with `kubectl get pv -l {VOLUME_NODE_LABEL}={name}`",
                directory.display()
            ));
            Vec::new()
        }
        None => Vec::new(),
    };
    let mut kept = Vec::from_iter(volumes.iter().map(describe));
    for entry in directory.read_dir().into_iter().flatten().flatten() {
        let path = entry.path().display().to_string();
        // A move leaves its record as a symlink to nothing.
        let is_backup_index = entry.path().extension().is_some_and(|extension| extension == "index");
        let has_data = entry.file_name() != "lost+found" && !is_backup_index && entry.path().exists();
        if has_data && !volumes.iter().any(|volume| local_path(volume) == Some(path.as_str())) {
            kept.push(output::single_line(&path));
        }
    }
    if !kept.is_empty() {
        lines.push("the data of these volumes stays on this host, where the cluster can no longer use it:".to_owned());
        lines.extend(kept.iter().map(|volume| format!("  {volume}")));
    }
    lines
}

pub(super) fn list_own(name: &str) -> Result<Vec<PersistentVolume>> {
    let api = super::client_as("kubelet")?;
    // The only list that a kubelet may read.
    let mut volumes: Vec<PersistentVolume> =
        block_on(api.list_labeled(VOLUMES_PATH, &format!("{VOLUME_NODE_LABEL}={name}")))??;
    // An NFS volume has the label while this node deletes it.
    volumes.retain(|volume| volume.spec.as_ref().is_none_or(|spec| spec.nfs.is_none()));
    Ok(volumes)
}

pub(super) fn local_path(volume: &PersistentVolume) -> Option<&str> {
    Some(volume.spec.as_ref()?.local.as_ref()?.path.as_str())
}

pub fn describe(volume: &PersistentVolume) -> String {
    let location = match local_path(volume) {
        // An earlier release took it from the node unchecked.
        Some(path) => output::single_line(path),
        None => format!("PersistentVolume {}", volume.name()),
    };
    let spec = volume.spec.as_ref();
    let claim = spec.and_then(|spec| spec.claim_ref.as_ref());
    let Some(namespace) = claim.and_then(|claim| claim.namespace.as_deref()) else {
        return format!("a volume snapshot in {location}");
    };
    let name = claim.and_then(|claim| claim.name.as_deref()).unwrap_or("-");
    let capacity = spec.and_then(|spec| spec.capacity.as_ref()?.get("storage"));
    let capacity = capacity.map_or("-", |quantity| quantity.0.as_str());
    format!("PersistentVolumeClaim {namespace}/{name} ({capacity}) in {location}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn removed_node_lists_its_directories_and_says_what_it_cannot_know() {
        let directory = tempfile::tempdir().unwrap();
        let volume = directory.path().join("pvc-1");
        std::fs::create_dir(&volume).unwrap();
        let refusal = anyhow::anyhow!("two was removed from the cluster");
        let text = describe_local(Some(("two", Err(refusal))), directory.path()).join("\n");
        for expected in [
            "two was removed from the cluster",
            "does not record their claims, or volumes outside",
            "`kubectl get pv -l keelson.dev/node=two`",
            &format!("\n  {}", volume.display()),
        ] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
    }

    #[test]
    fn path_of_a_volume_stays_on_its_line() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join("pvc-1\nforged")).unwrap();
        let volumes =
            vec![PersistentVolume::from_value(json!({"spec": {"local": {"path": "/srv/pvc-2\nforged"}}})).unwrap()];
        let lines = describe_local(Some(("two", Ok(volumes))), directory.path());
        assert_eq!(lines.len(), 3, "{lines:?}");
        assert!(lines[1..].iter().all(|line| line.ends_with(" forged")), "{lines:?}");
    }
}
