//! Finds what an operator has changed in a node's files.

use std::collections::BTreeSet;

use anyhow::Result;
use serde_json::Value;

use super::arguments;
use super::check::child_key;
use super::daemons::{UNITS, environment};
use super::edit::ReadFile;
use super::render::{Document, NodeFiles};

/// One line per file that differs, with the names of its flags or keys. Values are left out, as they may be secret.
pub fn find(expected: &NodeFiles, read: ReadFile<'_>) -> Result<Vec<String>> {
    let mut files = Vec::new();
    for (daemon, _) in UNITS {
        let (path, variable) = environment(daemon);
        let text = read(&path)?.unwrap_or_default();
        let flags = expected.arguments(daemon);
        let mut names = BTreeSet::from_iter(
            flags
                .keys()
                .map(String::as_str)
                .chain(arguments::names(&text, &variable)),
        );
        // The peers follow the membership, not the configuration.
        names.retain(|name| {
            *name != "--raft-peers" && arguments::get(&text, &variable, name).as_ref() != flags.get(*name)
        });
        files.push((path, Vec::from_iter(names.into_iter().map(String::from))));
    }
    for document in [Document::Kubelet, Document::Proxy] {
        let keys = match serde_saphyr::from_str(&read(document.path())?.unwrap_or_default()) {
            Ok(present @ Value::Object(_)) => differing_keys("", &expected.document(document), &present),
            _ => vec!["missing or invalid".into()],
        };
        files.push((document.path().into(), keys));
    }
    for (path, file) in &expected.files {
        if read(path)?.as_ref() != Some(&file.text) {
            files.push((path.clone(), vec!["changed or missing".into()]));
        }
    }
    files.retain(|(_, names)| !names.is_empty());
    Ok(files
        .iter()
        .map(|(path, names)| format!("{path}: {}", names.join(", ")))
        .collect())
}

fn differing_keys(key: &str, expected: &Value, present: &Value) -> Vec<String> {
    match (expected, present) {
        _ if expected == present => Vec::new(),
        (Value::Object(ours), Value::Object(theirs)) => BTreeSet::from_iter(ours.keys().chain(theirs.keys()))
            .into_iter()
            .flat_map(|name| differing_keys(&child_key(key, name), &expected[name], &present[name]))
            .collect(),
        _ => vec![key.to_owned()],
    }
}
