//! The files of `--config-dir`, each merged into the configuration before it.

use config_files::{ConfigError, load_document};
use serde_json::{Map, Value};
use std::path::Path;

/// Applies the `*.conf` files in and below `directory` in lexical order, as JSON merge patches.
pub(super) fn apply(document: &mut Map<String, Value>, directory: &Path) -> Result<(), ConfigError> {
    let entries = std::fs::read_dir(directory).and_then(|all| all.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<std::path::PathBuf> = entries.map_err(|source| ConfigError::Read {
        path: directory.to_owned(),
        source,
    })?;
    paths.sort();
    for path in paths {
        if path.is_dir() && !path.is_symlink() {
            apply(document, &path)?;
        } else if path.extension().is_some_and(|extension| extension == "conf") {
            let drop_in = load_document(&path, super::file::API_VERSION, super::file::KIND)?;
            // Checked alone too, so that an error names this file.
            let mut alone = Map::new();
            merge(&mut alone, drop_in.clone());
            super::KubeletConfiguration::from_document(alone, &path)?;
            merge(document, drop_in);
        }
    }
    Ok(())
}

fn merge(document: &mut Map<String, Value>, patch: Map<String, Value>) {
    for (key, value) in patch {
        match value {
            Value::Null => drop(document.remove(&key)),
            Value::Object(patch) => {
                let mut inner = document
                    .get(&key)
                    .and_then(Value::as_object)
                    .cloned()
                    .unwrap_or_default();
                merge(&mut inner, patch);
                document.insert(key, inner.into());
            }
            value => drop(document.insert(key, value)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn later_files_override_earlier_ones() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let head = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";
        let write = |name: &str, text: &str| std::fs::write(directory.path().join(name), format!("{head}{text}"));
        std::fs::create_dir(directory.path().join("20"))?;
        write(
            "10.conf",
            "maxPods: 1\nclusterDNS: [b]\nkubeReserved: {memory: 1Gi, pid: null}",
        )?;
        write("20/a.conf", "maxPods: 2")?;
        write("30.conf.bak", "maxPods: 3")?;
        let mut document =
            serde_json::from_value(json!({"clusterDNS": ["a"], "kubeReserved": {"cpu": "1", "pid": "9"}}))?;
        apply(&mut document, directory.path())?;
        let found = ["maxPods", "clusterDNS", "kubeReserved"].map(|key| document[key].clone());
        assert_eq!(found, [json!(2), json!(["b"]), json!({"cpu": "1", "memory": "1Gi"})]);
        write("40.conf", "maxPod: 4")?;
        assert!(apply(&mut document, directory.path()).is_err_and(|error| error.to_string().contains("40.conf")));
        Ok(())
    }
}
