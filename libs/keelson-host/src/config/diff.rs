//! The differences between two configurations, for people to read.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::check::child_key;
use super::volume_backup::backup_destination;
use super::{ClusterConfig, file, http_proxy};
use crate::system::fence_agent;

/// One line for each key that is added, removed or changed. Secrets are masked.
pub fn lines(old: &ClusterConfig, new: &ClusterConfig) -> Vec<String> {
    let [old, new] = [old, new].map(|config| {
        let mut leaves = BTreeMap::new();
        flatten(String::new(), file::to_value(config), &mut leaves);
        leaves
    });
    let keys = BTreeSet::from_iter(old.keys().chain(new.keys()));
    let line = |key: &String| match (old.get(key), new.get(key)) {
        (None, Some(new)) => Some(format!("+ {key}: {}", show(key, new))),
        (Some(old), None) => Some(format!("- {key}: {}", show(key, old))),
        (Some(old), Some(new)) if old != new => Some(format!("~ {key}: {} -> {}", show(key, old), show(key, new))),
        _ => None,
    };
    keys.into_iter().filter_map(line).collect()
}

/// What a change deletes or ends. A key is easily dropped by accident, as with an outdated copy of the file.
pub fn losses(old: &ClusterConfig, new: &ClusterConfig) -> Vec<String> {
    let (was, is) = (&old.components, &new.components);
    let loses_virtual_address = old.api.virtual_address.is_some() && old.api.virtual_address != new.api.virtual_address;
    let mut cases = vec![
        (
            !was.pod_network && is.pod_network,
            "new pods can get the addresses of the previous network's pods, until their node has rebooted",
        ),
        (
            was.dns && !is.dns,
            "the Service kube-dns is deleted, and pods cannot resolve names until you install another DNS server",
        ),
        (
            was.gateway && !is.gateway,
            "the IngressClass and GatewayClass keelson are deleted, and their routes are no longer served",
        ),
        (
            was.default_storage_class && !is.default_storage_class,
            "the StorageClass standard is deleted; its volumes stay",
        ),
        (
            old.acme.is_some() && new.acme.is_none(),
            "the ConfigMap kube-system/acme is deleted, and certificates are no longer renewed",
        ),
        (
            !old.load_balancer.pools.is_empty() && new.load_balancer.pools.is_empty(),
            "LoadBalancer Services lose their addresses from the pools",
        ),
        (
            loses_virtual_address,
            "kubeconfigs with the API's present virtual IP stop working",
        ),
        (
            old.fencing.is_some() && new.fencing.is_none(),
            "lost nodes are no longer fenced",
        ),
        (
            old.backup.is_some() && new.backup.is_none(),
            "the daily backups of the key `backup` end",
        ),
    ];
    match (old.volume_backups(), new.volume_backups()) {
        (Some(_), None) => cases.push((true, "volumes are no longer backed up")),
        (Some(was), Some(is)) => cases.extend([
            (
                is.retention().all < was.retention().all || is.retention().daily < was.retention().daily,
                "the next daily run deletes the backups of volumes that the shorter retention does not cover",
            ),
            (
                location_of(old) != location_of(new),
                "the existing backups of volumes stay in the old location, which becomes a read-only BackupLocation",
            ),
        ]),
        (None, _) => (),
    }
    if let (Some(old), Some(new)) = (&old.backup, &new.backup) {
        cases.extend([
            (
                new.keep < old.keep,
                "the next daily run deletes the backups beyond the lower backup.keep",
            ),
            (
                old.s3.is_some() && new.s3.is_none(),
                "backups are no longer uploaded to S3",
            ),
            (
                old.passphrase.is_some() && new.passphrase.is_none(),
                "backups are no longer encrypted",
            ),
        ]);
    }
    cases.retain(|(applies, _)| *applies);
    cases.into_iter().map(|(_, text)| text.to_owned()).collect()
}

fn location_of(config: &ClusterConfig) -> Option<String> {
    backup_destination(config).map(|destination| destination.base_url())
}

fn flatten(key: String, value: Value, leaves: &mut BTreeMap<String, Value>) {
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            for (name, value) in fields {
                flatten(child_key(&key, &name), value, leaves);
            }
        }
        Value::Array(items) if items.iter().any(Value::is_object) => {
            for (index, item) in items.into_iter().enumerate() {
                let name = item["name"].as_str().map_or(index.to_string(), String::from);
                flatten(format!("{key}[{name}]"), item, leaves);
            }
        }
        leaf => drop(leaves.insert(key, leaf)),
    }
}

fn is_fencing_secret(key: &str) -> bool {
    let option = key.strip_prefix("fencing.").and_then(|key| key.rsplit_once("options."));
    option.is_some_and(|(_, name)| fence_agent::is_secret(name))
}

fn show(key: &str, value: &Value) -> String {
    const SECRETS: [&str; 4] = [".auth.password", ".auth.auth", ".passphrase", ".secretAccessKey"];
    match value.as_str() {
        Some(text) if key.starts_with("manifests.") => format!("({} bytes)", text.len()),
        _ if SECRETS.iter().any(|suffix| key.ends_with(suffix)) => "(secret)".into(),
        _ if is_fencing_secret(key) => "(secret)".into(),
        Some(url) if key.ends_with("proxy.url") && url.contains('@') => {
            format!("http://(secret)@{}", http_proxy::address(url).unwrap_or_default())
        }
        Some(text) if text.contains("-----BEGIN") => "(PEM)".into(),
        _ => value.to_string(),
    }
}
