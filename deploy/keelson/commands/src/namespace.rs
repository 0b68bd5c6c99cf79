//! `keelson namespace`: creates and follows the NamespaceBackups and NamespaceRestores that keelson-agent carries out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use api::CustomKind as _;
use api::labels::Selector;
use api::meta::ObjectMeta;
use client::TypedObject;
use jiff::Timestamp;
use keelson_api::backup_import::BackupImportSpec;
use keelson_api::namespace_backup::{NamespaceBackupSpec, NamespaceOperation};
use keelson_api::namespace_restore::{MAX_WARNINGS, NamespaceRestoreSpec, NamespaceRestoreStatus};
use keelson_api::volume_operation::{Phase, Summary};
use keelson_host::backups::repositories::Repositories;
use keelson_host::backups::search_path::SearchPath;
use keelson_host::cluster::api::{ApiClient, is_not_found, percent_encode, status_code};
use keelson_host::cluster::kubeconfig::KubeconfigFlags;
use keelson_host::system::{block_on, output, report};
use serde_json::json;

const TTL_SECONDS: i32 = 24 * 3600;
const DRY_RUN_TTL_SECONDS: i32 = 600;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// How long the API may be unreachable, or the agent silent, before the command gives up or says so.
const API_TIMEOUT: Duration = Duration::from_secs(300);
const AGENT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
pub struct NamespaceArguments {
    #[command(subcommand)]
    command: NamespaceCommand,
    #[command(flatten)]
    kubeconfig: KubeconfigFlags,
}

#[derive(clap::Subcommand)]
enum NamespaceCommand {
    /// Back up the volumes and objects of a namespace now, and wait for the result.
    Backup {
        /// The namespace.
        namespace: String,
    },
    /// List the backups of the objects of a namespace, or else the last of each namespace, deleted ones included.
    Backups {
        /// The namespace.
        namespace: Option<String>,
        /// The BackupLocation [default: the cluster's own and previous locations].
        #[arg(long, value_name = "NAME")]
        location: Option<String>,
    },
    /// Create the objects of a namespace from a backup, with the data of its volumes. Nothing is overwritten.
    Restore(RestoreArguments),
}

#[derive(clap::Args)]
struct RestoreArguments {
    /// The namespace that was backed up.
    namespace: String,
    /// Restore into the namespace with this name.
    #[arg(long = "as", value_name = "NAME", value_parser = parse_target)]
    target: Option<String>,
    /// Use the last backups that are not later than this time, such as 2026-03-01T09:00:00Z.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    before: Option<Timestamp>,
    /// The BackupLocation [default: the cluster's own and previous locations].
    #[arg(long, value_name = "NAME")]
    location: Option<String>,
    /// Restore only these resources, such as deployments,secrets, and the claims that the selected workloads use.
    #[arg(long, value_name = "RESOURCES", value_delimiter = ',')]
    include_resources: Vec<String>,
    /// Do not restore these resources.
    #[arg(long, value_name = "RESOURCES", value_delimiter = ',')]
    exclude_resources: Vec<String>,
    /// Restore only the objects with these labels, such as app=db, and the claims that the selected workloads use.
    #[arg(short = 'l', long, value_name = "SELECTOR", value_parser = parse_selector)]
    selector: Option<String>,
    /// Give claims and their templates the StorageClass NEW instead of OLD. Can be repeated.
    #[arg(long, value_name = "OLD=NEW", value_delimiter = ',', value_parser = parse_class_pair)]
    storage_class: Vec<(String, String)>,
    /// Only show what would be restored.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask before restoring into a namespace that exists.
    #[arg(long)]
    yes: bool,
}

fn parse_time(text: &str) -> Result<Timestamp, &'static str> {
    text.parse()
        .map_err(|_| "expected a time with a zone, such as 2026-03-01T09:00:00Z")
}

/// An empty one, as from an unset variable, would select everything.
fn parse_selector(text: &str) -> Result<String, String> {
    match Selector::parse(text) {
        Ok(selector) if selector.is_empty() => Err("expected labels, such as app=db".to_owned()),
        Ok(_) => Ok(text.to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

fn parse_target(text: &str) -> Result<String, &'static str> {
    if api::names::dns1123_label(text).is_empty() {
        Ok(text.to_owned())
    } else {
        Err("expected up to 63 lowercase letters, digits and inner hyphens, such as shop-copy")
    }
}

/// A list without a name, as from an unset variable, would filter nothing.
fn resource_list(flag: &str, entries: &[String]) -> Result<Vec<String>> {
    let names = entries.iter().map(|entry| entry.trim()).filter(|name| !name.is_empty());
    let names = Vec::from_iter(names.map(String::from));
    ensure!(
        entries.is_empty() || !names.is_empty(),
        "{flag} names no resource; expected a list such as deployments,secrets"
    );
    Ok(names)
}

fn parse_class_pair(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once('=').map(|(old, new)| (old.trim(), new.trim())) {
        Some((old, new)) if !old.is_empty() && !new.is_empty() => Ok((old.to_owned(), new.to_owned())),
        _ => Err("expected OLD=NEW, such as fast=standard"),
    }
}

fn class_mapping(pairs: &[(String, String)]) -> Result<BTreeMap<String, String>> {
    let mut mapping = BTreeMap::new();
    for (old, new) in pairs {
        let earlier = mapping.insert(old.clone(), new.clone());
        ensure!(earlier.is_none(), "--storage-class names {old:?} twice");
    }
    Ok(mapping)
}

pub fn run(arguments: &NamespaceArguments) -> Result<()> {
    let api = &arguments.kubeconfig.client()?;
    match &arguments.command {
        NamespaceCommand::Backup { namespace } => back_up(api, namespace),
        NamespaceCommand::Backups { namespace, location } => list(api, namespace.as_deref(), location.as_deref()),
        NamespaceCommand::Restore(arguments) => restore(api, arguments),
    }
}

fn back_up(api: &ApiClient, namespace: &str) -> Result<()> {
    let spec = NamespaceBackupSpec {
        namespace: namespace.to_owned(),
        ttl_seconds_after_finished: Some(TTL_SECONDS),
    };
    let status = block_on(carry_out(api, namespace, &spec, false))??.status;
    conclude(&status.summary)?;
    let time = status.objects.context("the NamespaceBackup names no backup")?.time.0;
    output::line(format_args!(
        "to restore it, run `keelson namespace restore {namespace} --before {time:.0}`"
    ));
    Ok(())
}

fn list(api: &ApiClient, namespace: Option<&str>, location: Option<&str>) -> Result<()> {
    let search_path = SearchPath::of_cluster(api, location)?;
    let names = match namespace {
        Some(name) => BTreeSet::from([name.to_owned()]),
        None => BTreeSet::from_iter(search_path.search(Repositories::namespaces)?),
    };
    let mut rows = Vec::new();
    for name in &names {
        let backups = search_path.object_backups(name)?;
        let skipped = namespace.map_or(backups.len().saturating_sub(1), |_| 0);
        rows.extend(backups.into_iter().skip(skipped).map(|backup| (name, backup)));
    }
    if rows.is_empty() {
        output::line("no backups of objects; take one with `keelson namespace backup NAMESPACE`");
        return Ok(());
    }
    let width = rows.iter().map(|(name, _)| name.len()).fold(9, usize::max);
    output::line(format_args!(
        "{:width$}  {:20}  {:8}  OBJECTS  NAMESPACE UID",
        "NAMESPACE", "TIME", "ID"
    ));
    for (name, backup) in rows {
        output::line(format_args!(
            "{name:width$}  {:.0}  {:.8}  {:>7}  {}",
            backup.time.0, backup.id, backup.count, backup.namespace_uid
        ));
        let mut item = json!(backup);
        item["namespace"] = json!(name);
        report::push("backups", item);
    }
    Ok(())
}

fn restore(api: &ApiClient, arguments: &RestoreArguments) -> Result<()> {
    let mut spec = NamespaceRestoreSpec {
        source_namespace: arguments.namespace.clone(),
        target_namespace: arguments.target.clone(),
        before: arguments.before.map(Into::into),
        location_name: arguments.location.clone(),
        included_resources: resource_list("--include-resources", &arguments.include_resources)?,
        excluded_resources: resource_list("--exclude-resources", &arguments.exclude_resources)?,
        label_selector: arguments.selector.clone(),
        storage_class_mapping: class_mapping(&arguments.storage_class)?,
        dry_run: false,
        ttl_seconds_after_finished: Some(TTL_SECONDS),
    };
    let target = spec.target().to_owned();
    let path = format!("/api/v1/namespaces/{}", percent_encode(&target));
    let namespace = block_on(api.get_object::<api::core::v1::Namespace>(&path))??;
    let is_in_use = namespace.is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_none());
    if arguments.dry_run || (is_in_use && !arguments.yes) {
        let trial = NamespaceRestoreSpec {
            dry_run: true,
            ttl_seconds_after_finished: Some(DRY_RUN_TTL_SECONDS),
            ..spec.clone()
        };
        let trial = block_on(carry_out(api, &target, &trial, true))??;
        describe(&trial.status).into_iter().for_each(output::line);
        conclude(&trial.status.summary)?;
        if arguments.dry_run {
            output::line("dry run: nothing was changed");
            return Ok(());
        }
        output::line(format_args!(
            "the namespace {target} exists; the restored pods can use its Secrets and ServiceAccounts"
        ));
        output::confirm()?;
        // A backup that is taken meanwhile must not replace those that were confirmed.
        let planned = trial.metadata.creation_timestamp.map(|time| time.0.into());
        spec.before = spec.before.or(planned);
    }
    let status = block_on(carry_out(api, &target, &spec, false))??.status;
    describe(&status).into_iter().for_each(output::line);
    conclude(&status.summary)?;
    history_advice(&spec, &status).into_iter().for_each(output::line);
    Ok(())
}

/// A namespace that returns under its name has a new UID, so it does not own its earlier backups.
fn history_advice(spec: &NamespaceRestoreSpec, status: &NamespaceRestoreStatus) -> Vec<String> {
    let target = spec.target();
    let mut imports = spec.imports(&status.claims);
    imports.retain(|import| import.source_namespace_uid.as_ref() != Some(&status.target_namespace_uid));
    if target != spec.source_namespace || imports.is_empty() {
        return Vec::new();
    }
    let mut lines = vec![format!(
        "note: {target} is a new namespace, so it has no VolumeBackups of the earlier backups; to list them there, run:"
    )];
    for import in imports {
        let object = json!({
            "apiVersion": BackupImportSpec::api_version(),
            "kind": BackupImportSpec::KIND,
            "metadata": {"generateName": format!("{target}-history-")},
            "spec": import,
        });
        let quoted = object.to_string().replace('\'', r"'\''");
        lines.push(format!("  echo '{quoted}' | kubectl create -f -"));
    }
    lines
}

fn describe(status: &NamespaceRestoreStatus) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(objects) = &status.objects {
        lines.push(format!("objects: backup {:.8} of {:.0}", objects.id, objects.time.0));
    }
    if !status.selected.is_empty() {
        let counts = Vec::from_iter(status.selected.iter().map(|(kind, count)| format!("{count} {kind}")));
        lines.push(format!("the filter selects: {}", counts.join(", ")));
    }
    for claim in &status.claims {
        let backup = &claim.backup;
        let class = claim.storage_class_name.as_ref();
        let class = class
            .map(|name| format!(", with the StorageClass {name}"))
            .unwrap_or_default();
        lines.push(format!(
            "{}: backup {:.8} of {:.0}{class}",
            claim.name, backup.id, backup.time.0
        ));
    }
    lines.extend(status.warnings.iter().map(|text| format!("warning: {text}")));
    if status.warnings.len() >= MAX_WARNINGS {
        lines.push("further warnings are left out".to_owned());
    }
    lines
}

fn conclude(summary: &Summary) -> Result<()> {
    ensure!(summary.phase == Some(Phase::Succeeded), "{}", summary.message);
    output::line(&summary.message);
    Ok(())
}

/// Creates the object, and prints its progress until it has ended. A trial is not announced, and is deleted at its end,
/// because it would look like a real restore.
async fn carry_out<K: NamespaceOperation>(
    api: &ApiClient,
    namespace: &str,
    spec: &K,
    is_trial: bool,
) -> Result<TypedObject<K>> {
    let kind = K::KIND;
    let prefix = format!("{namespace}-");
    let mut object = match api.create_custom_once(&prefix, &ObjectMeta::default(), spec).await {
        Err(error) if is_not_found(&error) => bail!("cannot create a {kind}: {error}; upgrade the control plane"),
        created => created?,
    };
    let name = object.name().to_owned();
    if !is_trial {
        output::line(format_args!(
            "created the {kind} {name}, which continues if you interrupt this command"
        ));
    }
    let mut warning_time = Some(Instant::now() + AGENT_TIMEOUT);
    let mut last_response = Instant::now();
    let mut last_line = Instant::now();
    let mut last_message = String::new();
    loop {
        let summary = K::summary(&object.status);
        if summary.has_ended() {
            if is_trial {
                // If this fails, its TTL removes it.
                api.delete_custom::<K>("", &name).await.ok();
            }
            return Ok(object);
        }
        if summary.phase.is_none() && warning_time.take_if(|time| *time < Instant::now()).is_some() {
            output::line("waiting for keelson-agent; if this lasts, check `keelson status`");
        }
        let progress = summary.progress.filter(|progress| progress.total_bytes > 0);
        if summary.message != last_message || (progress.is_some() && last_line.elapsed() >= PROGRESS_INTERVAL) {
            let percent = progress.map(|it| u128::from(it.bytes_done) * 100 / u128::from(it.total_bytes));
            let percent = percent.map(|percent| format!(" ({percent}%)")).unwrap_or_default();
            output::line(format_args!("{}{percent}", summary.message));
            last_message.clone_from(&summary.message);
            last_line = Instant::now();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        match api.get_custom::<K>("", &name).await {
            Ok(found) => {
                object = found.with_context(|| format!("the {kind} {name} was deleted"))?;
                last_response = Instant::now();
            }
            Err(error) if last_response.elapsed() > API_TIMEOUT || matches!(status_code(&error), Some(401 | 403)) => {
                bail!("{error:#}; the {kind} {name} continues without this command")
            }
            Err(_) => (),
        }
    }
}

#[cfg(test)]
mod tests {
    use keelson_api::namespace_restore::ClaimRestore;

    use super::*;

    #[test]
    fn ambiguous_selector_or_class_mapping_is_refused() {
        for (text, is_valid) in [("app=db,!old", true), ("", false), ("app in (", false)] {
            assert_eq!(parse_selector(text).is_ok(), is_valid, "{text}");
        }
        for (flags, expected) in [
            ("a=b c=b", Some(2)),
            ("a=b a=c", None),
            ("a", None),
            ("a=", None),
            ("=b", None),
        ] {
            let pairs: Result<Vec<_>, _> = flags.split(' ').map(parse_class_pair).collect();
            let mapping = pairs.ok().and_then(|pairs| class_mapping(&pairs).ok());
            assert_eq!(mapping.map(|mapping| mapping.len()), expected, "{flags}");
        }
    }

    #[test]
    fn namespace_that_returns_is_told_how_to_list_its_backups() {
        for (target, uids, commands) in [
            (None, "old old", 1),
            (None, "old older", 2),
            (None, "new", 0),
            (Some("copy"), "old", 0),
        ] {
            let spec = NamespaceRestoreSpec {
                source_namespace: "shop".into(),
                target_namespace: target.map(String::from),
                ..NamespaceRestoreSpec::default()
            };
            let claim = |uid: &str| ClaimRestore {
                namespace_uid: uid.into(),
                ..ClaimRestore::default()
            };
            let status = NamespaceRestoreStatus {
                target_namespace_uid: "new".into(),
                claims: uids.split(' ').map(claim).collect(),
                ..NamespaceRestoreStatus::default()
            };
            let advice = history_advice(&spec, &status).concat();
            assert_eq!(
                advice.matches(r#""sourceNamespaceUID":"old"#).count(),
                commands,
                "{advice}"
            );
        }
    }

    #[test]
    fn result_names_each_backup_and_says_when_warnings_are_missing() {
        for (warnings, expected) in [
            (0, "data: backup 01234567 of 1970-01-01T00:00:00Z"),
            (1, "warning: a"),
            (MAX_WARNINGS, "further warnings are left out"),
        ] {
            let mut claim = ClaimRestore {
                name: "data".into(),
                ..ClaimRestore::default()
            };
            claim.backup.id = "0123456789".into();
            let status = NamespaceRestoreStatus {
                claims: vec![claim],
                warnings: vec!["a".into(); warnings],
                ..NamespaceRestoreStatus::default()
            };
            assert_eq!(describe(&status).last().unwrap(), expected);
        }
    }

    #[test]
    fn flags_are_split_trimmed_and_checked() {
        #[derive(clap::Parser)]
        struct Command {
            #[command(flatten)]
            arguments: RestoreArguments,
        }
        let parse = |flag: &str| -> Result<String> {
            let arguments = <Command as clap::Parser>::try_parse_from(["restore", "shop", flag])?.arguments;
            let resources = resource_list("--include-resources", &arguments.include_resources)?;
            Ok(format!(
                "{:?} {resources:?} {:?}",
                arguments.target, arguments.storage_class
            ))
        };
        for (flag, is_valid, expected) in [
            ("--as=copy", true, r#"Some("copy")"#),
            ("--as=Copy", false, "--as"),
            ("--as=", false, "--as"),
            ("--include-resources=sts, pvc,", true, r#"["sts", "pvc"]"#),
            ("--include-resources= ,", false, "--include-resources"),
            ("--include-resources=", false, "--include-resources"),
            ("--storage-class=a=b, c=d", true, r#"[("a", "b"), ("c", "d")]"#),
            ("--storage-class==fast", false, "OLD=NEW"),
        ] {
            let outcome = parse(flag);
            assert_eq!(outcome.is_ok(), is_valid, "{flag}");
            let text = outcome.unwrap_or_else(|error| error.to_string());
            assert!(text.contains(expected), "{text}");
        }
    }
}
