//! Writes the objects of another cluster as a backup, which the server restores at its next start.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use migration_protocol::{Collection, ImportIssue, ImportProblem};
use prost::Message;
use registry::import::{ImportedObject, Importer};
use registry::runtime_config::RuntimeConfig;
use store::{ListResult, StoreEntry};
use types::meta;

use crate::config::ServerSettings;
use crate::encryption::EncryptionKeys;
use crate::encryption::config::EncryptionSource;

pub(super) fn run(
    collections: &mut dyn Iterator<Item = Result<Collection>>,
    settings: &ServerSettings,
    dry_run: bool,
    output: &mut dyn Write,
) -> Result<()> {
    let runtime_config = RuntimeConfig::parse(settings.runtime_config.as_deref().unwrap_or_default())
        .map_err(|reason| anyhow!("--runtime-config: {reason}"))?;
    let mut importer = Importer::new(runtime_config, dry_run);
    let mut entries = Vec::new();
    for collection in collections {
        let Collection { resource, items } = collection?;
        let kind = importer.find(&resource);
        for item in items {
            let object = api::codec::parse_json(item.get().as_bytes())?;
            let name = format!("{}/{}", meta::text(&object, "namespace"), meta::text(&object, "name"));
            let imported = match &kind {
                Some(kind) => importer.import(kind, object),
                None => ImportedObject {
                    entry: None,
                    problems: vec![ImportProblem::Lost(format!(
                        "Keelson does not serve {} {}",
                        resource.api_version(),
                        resource.kind
                    ))],
                },
            };
            for problem in imported.problems {
                let issue = ImportIssue {
                    resource: resource.name(),
                    object: name.trim_start_matches('/').to_owned(),
                    problem,
                };
                serde_json::to_writer(&mut *output, &issue)?;
            }
            entries.extend(imported.entry.filter(|_| !dry_run).map(Arc::new));
        }
    }
    if dry_run {
        return Ok(());
    }
    let key_file = settings.encryption.encryption_key_file.clone();
    let source = EncryptionSource::read(
        settings.encryption.encryption_provider_config.clone(),
        false,
        key_file.context("import needs --encryption-key-file")?,
    )?;
    let keys = EncryptionKeys::new(&source.config, &prometheus::Registry::new())?;
    let directory = settings.data_dir.as_deref().context("import needs --data-dir")?;
    write_backup(directory, entries, keys).with_context(|| format!("cannot write to {}", directory.display()))
}

fn write_backup(directory: &Path, mut entries: Vec<Arc<StoreEntry>>, keys: Arc<EncryptionKeys>) -> Result<()> {
    entries.sort_by(|a, b| a.key.cmp(&b.key));
    let listing = ListResult {
        revision: entries.iter().map(|entry| entry.revision).max().unwrap_or_default(),
        entries,
        more: false,
        remaining: 0,
    };
    let partial = directory.join("restore.part");
    let mut options = File::options();
    let mut file = BufWriter::new(
        options
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&partial)?,
    );
    let now = jiff::Timestamp::now().as_second();
    for part in raft::backup::parts(listing, now, api::features::GIT_VERSION, keys) {
        file.write_all(&part.encode_length_delimited_to_vec())?;
    }
    file.into_inner()?.sync_all()?;
    Ok(std::fs::rename(partial, directory.join("restore"))?)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Imports one object for each `group/version/plural`.
    fn import(objects: &[(&str, Value)], settings: &ServerSettings, dry_run: bool) -> Vec<ImportProblem> {
        let mut collections = objects.iter().map(|(path, object)| {
            let [group, version, plural] = Vec::from_iter(path.split('/'))[..] else {
                panic!("{path}")
            };
            let mut object = object.clone();
            object["metadata"]["resourceVersion"] = "7".into();
            let resource = json!({"group": group, "version": version, "plural": plural, "kind": "Thing"});
            Ok(serde_json::from_str(
                &json!({"resource": resource, "items": [object]}).to_string(),
            )?)
        });
        let mut output = Vec::new();
        run(&mut collections, settings, dry_run, &mut output).expect("a valid stream");
        let issues = serde_json::Deserializer::from_slice(&output).into_iter::<ImportIssue>();
        issues.map(|issue| issue.expect("JSON").problem).collect()
    }

    #[test]
    fn what_would_be_lost_or_changed_is_reported() {
        let metadata = json!({"namespace": "a", "name": "b"});
        let template =
            json!({"spec": {"containers": [{"name": "c", "image": "i", "lifecycle": {"stopSignal": "SIGINT"}}]}});
        for (path, mut object, expected) in [
            ("/v1/configmaps", json!({"data": {"a": "b"}}), None),
            (
                "/v1/configmaps",
                json!({"future": 1}),
                Some(ImportProblem::Lost("unknown field \"future\"".into())),
            ),
            (
                "example.com/v1/things",
                json!({}),
                Some(ImportProblem::Lost(
                    "Keelson does not serve example.com/v1 Thing".into(),
                )),
            ),
            (
                "apps/v1/daemonsets",
                json!({"spec": {"template": template}}),
                Some(ImportProblem::TemplateChanged),
            ),
            (
                "apps/v1/daemonsets",
                json!({"spec": {"template": template}}),
                Some(ImportProblem::DisabledFeature("ContainerStopSignals".into())),
            ),
        ] {
            object["metadata"] = metadata.clone();
            let problems = import(&[(path, object)], &ServerSettings::default(), true);
            match expected {
                Some(problem) => assert!(problems.contains(&problem), "{problems:?}"),
                None => assert_eq!(problems, []),
            }
        }
    }

    #[test]
    fn secrets_are_encrypted_in_the_restore_file() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut settings = ServerSettings {
            data_dir: Some(directory.path().to_owned()),
            ..ServerSettings::default()
        };
        settings.encryption.encryption_key_file = Some(directory.path().join("key"));
        let object = |text: &str| json!({"metadata": {"namespace": "a", "name": "b", "annotations": {"a": text}}});
        let objects = [("/v1/secrets", object("hidden")), ("/v1/configmaps", object("visible"))];
        assert_eq!(import(&objects, &settings, false), []);
        let file = std::fs::read(directory.path().join("restore")).expect("the file");
        let text = String::from_utf8_lossy(&file);
        assert!(text.contains("core/secrets/a/b") && text.contains("visible") && !text.contains("hidden"));
    }
}
