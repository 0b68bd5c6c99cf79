//! Turns the ClusterConfiguration's spec into a configuration that the cluster can take.

use anyhow::{Context, Result, ensure};
use api::At;
use keelson_api::cluster_configuration::{ClusterConfigurationSpec, SecretValue};
use keelson_host::backups::check_destination;
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::config_store::{Revision, StoredConfig, digest};
use keelson_host::cluster::{backup_record, config_objects, config_resource, config_staging, volume_backups};
use keelson_host::config::resource::{self, SecretValues};
use keelson_host::config::{ClusterConfig, diff};
use serde_json::Value;

use crate::context::join;
use crate::manifests;

/// A mistake that only another spec corrects.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct InvalidSpec(String);

pub(super) struct Change {
    config: ClusterConfig,
    changes_backup: bool,
}

/// `None` if the cluster has this configuration.
pub(super) async fn change(
    api: &ApiClient,
    stored: &StoredConfig,
    spec: &ClusterConfigurationSpec,
) -> Result<Option<Change>> {
    let revision = &stored.current;
    let old = revision.sealed.load_into(api, revision.config.clone()).await?;
    let (_, present) = resource::split(&old);
    let mut values = SecretValues::new();
    let inline = Value::Object(spec.settings.clone());
    for entry in &spec.secret_values {
        let path = &entry.path;
        // A Git tool restores an inline value beside the entry that an export has put in its place.
        if entry.secret_key_ref.is_none() && inline.at(path).is_some() {
            continue;
        }
        let value = secret_value(api, entry, &present).await?;
        // The next export would write it into the spec.
        let message =
            format!("secretValues: {path:?} is not a secret key; check its spelling, and put other keys in the spec");
        ensure!(resource::is_secret(path, &value), InvalidSpec(message));
        values.insert(path.clone(), value);
    }
    let check = || {
        let new = resource::join(&spec.settings, &values)?.check(Some(&old))?;
        manifests::check(&new.manifests).map(|()| new)
    };
    let new = check().map_err(|error| InvalidSpec(format!("{error:#}").replace(":\n", ": ").replace('\n', "; ")))?;
    let live = config_objects::with_config_maps(api, &old).await?;
    let managed = config_staging::check_addresses(api, &old, &live, &new).await?;
    if [&managed, &old]
        .iter()
        .all(|config| diff::lines(config, &new).is_empty())
    {
        return Ok(None);
    }
    // The settings of `keelson backup enable` are on one node, where only the command can compare them.
    if let Some(backup) = new.backup.as_ref().filter(|_| old.backup.is_none())
        && (backup.s3.is_none() || backup.passphrase.is_none())
        && let Some(record) = backup_record::read(api).await?
    {
        anyhow::bail!(
            "backup: {} has settings from `keelson backup enable`; run `keelson config apply` there to have them compared, or first `keelson backup disable`",
            record.machine
        );
    }
    if (&old.backup, &old.proxy) != (&new.backup, &new.proxy) {
        let config = new.clone();
        join(tokio::task::spawn_blocking(move || check_destination(&config))).await?;
    }
    config_staging::check_nodes(api, &revision.config, &new).await?;
    Ok(Some(Change {
        changes_backup: new.backup != old.backup,
        config: new,
    }))
}

async fn secret_value(api: &ApiClient, entry: &SecretValue, present: &SecretValues) -> Result<String> {
    let path = &entry.path;
    let present = present.get(path);
    let Some(reference) = &entry.secret_key_ref else {
        let message = format!("secretValues: the cluster has no secret value for {path:?}; add a secretKeyRef");
        return Ok(present.ok_or(InvalidSpec(message))?.clone());
    };
    // A password is stored without the line break that its file ends with.
    let candidates = present
        .into_iter()
        .flat_map(|value| ["", "\n", "\r\n"].map(|end| format!("{value}{end}")));
    let is_pinned = |value: &String| digest(value.as_bytes()) == reference.sha256;
    if let Some(value) = present.filter(|_| candidates.into_iter().any(|value| is_pinned(&value))) {
        return Ok(value.clone());
    }
    let source = format!(
        "the key {:?} of the Secret kube-system/{}",
        reference.key, reference.name
    );
    let value = config_resource::read_value(api, reference).await?;
    let value = value.with_context(|| format!("secretValues: {path:?} needs {source}, with text in UTF-8"))?;
    ensure!(
        is_pinned(&value),
        "secretValues: {source} does not have the sha256 that {path:?} names; correct one of them"
    );
    let is_document = path.starts_with("/manifests/") || path.ends_with("/key_file");
    Ok(if is_document {
        value
    } else {
        value.trim_end_matches(['\r', '\n']).to_owned()
    })
}

/// Stores that generation's spec as the next revision, unless the spec has changed or needs no rollout. The caller holds
/// the rollout Lease.
pub(crate) async fn stage(api: &ApiClient, stored: &mut StoredConfig, generation: i64, revision: &str) -> Result<()> {
    let object = config_resource::get(api).await?;
    let Some(object) = object.filter(|object| object.metadata.generation == Some(generation) && object.fault.is_none())
    else {
        return Ok(());
    };
    let Some(change) = change(api, stored, &object.spec).await? else {
        return Ok(());
    };
    if change.changes_backup {
        volume_backups::create_directory(&change.config)?;
    }
    config_staging::stage(api, stored, &change.config, revision.to_owned()).await
}

/// What `next` deletes or ends. Call it before `next` is committed, which changes the ConfigMaps that it reads.
pub(crate) async fn losses(api: &ApiClient, current: &Revision, next: &Revision) -> Result<Vec<String>> {
    let old = current.sealed.load_into(api, current.config.clone()).await?;
    let new = next.sealed.load_into(api, next.config.clone()).await?;
    let live = config_objects::with_config_maps(api, &old).await?;
    let managed = config_objects::managed_part(live, [&old, &new]);
    let mut losses = diff::losses(&managed, &new);
    losses.extend(manifests::losses(&old.manifests, &new.manifests));
    Ok(losses)
}
