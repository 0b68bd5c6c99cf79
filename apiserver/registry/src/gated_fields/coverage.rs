//! Checks that no field is accepted and silently ignored: code that acts on objects names it, or its gate is off, or
//! the manual lists it. Names are matched as text, so this finds the fields that a new Kubernetes version adds, and not
//! a field whose name another field also has.

use std::collections::{BTreeSet, HashSet};
use std::path::Path;

use api::schema::{FieldType, Message};

use super::gate_of;

const PAGE: &str = "docs/reference/ignored-fields.md";
/// Not `apiserver/kinds`, which names every field to validate it.
const ACTING_CODE: &[&str] = &[
    "apiserver/access/src",
    "apiserver/admission/src",
    "apiserver/egress/src",
    "apiserver/endpoints/src",
    "apiserver/extensions/src",
    "apiserver/registry/src",
    "apiserver/src",
    "apiserver/types/src",
    "controller-manager/network/src",
    "controller-manager/shared/src",
    "controller-manager/src",
    "controller-manager/storage/src",
    "controller-manager/workloads/src",
    "gateway/src",
    "kube-proxy/src",
    "kubelet/base/src",
    "kubelet/pods/src",
    "kubelet/src",
    "kubelet/volumes/src",
    "libs/api/src",
    "libs/client/src",
    "libs/placement-rules/src",
    "libs/service-limits/src",
    "scheduler/src",
];
/// Files in those directories that only list fields.
const NOT_ACTING: &[&str] = &["libs/api/src/enums.rs", "kubelet/pods/src/fields.rs"];
/// Fields whose whole effect is in the strategy of their kind.
const HANDLED_BY_STRATEGY: &[&str] = &["JobSpec.manualSelector", "Secret.stringData"];

/// The same for `hostIPC` and `host_ipc`.
fn fold(name: &str) -> String {
    name.replace(['_', '-'], "").to_lowercase()
}

fn collect_words(path: &Path, words: &mut HashSet<String>) {
    let name = path.file_name().unwrap().to_string_lossy();
    if name.contains("test") || name.starts_with("gated_fields") || NOT_ACTING.iter().any(|file| path.ends_with(file)) {
        return;
    }
    if path.is_dir() {
        path.read_dir()
            .unwrap()
            .for_each(|entry| collect_words(&entry.unwrap().path(), words));
    } else if name.ends_with(".rs") {
        let text = std::fs::read_to_string(path).unwrap();
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        for line in code.lines().filter(|line| !line.trim_start().starts_with("//")) {
            words.extend(
                line.split(|c: char| !c.is_alphanumeric() && !"_-".contains(c))
                    .map(fold),
            );
        }
    }
}

fn collect_unused(message: &'static Message, words: &HashSet<String>, page: &str, unused: &mut BTreeSet<String>) {
    // A status is written by whoever acts on the object.
    for field in message.json_fields().filter(|field| field.json != "status") {
        let value = match field.ty {
            FieldType::Map(value) => *value,
            value => value,
        };
        let name = match message.short_name() {
            // Both have the same volume types, which the page lists once.
            "Volume" | "PersistentVolumeSpec" => field.json.to_owned(),
            message => format!("{message}.{}", field.json),
        };
        if page.contains(&format!("`{name}`"))
            || HANDLED_BY_STRATEGY.contains(&name.as_str())
            || gate_of(message, field.json).is_some_and(|gate| !gate.enabled())
        {
            continue;
        }
        if !words.contains(&fold(field.json.trim_start_matches('$'))) {
            unused.insert(name);
        } else if let Some(inner) = value.message().filter(|inner| *inner != message) {
            collect_unused(inner, words, page, unused);
        }
    }
}

#[test]
fn every_served_field_is_acted_on_or_listed_as_ignored() {
    let root = std::env::current_dir().unwrap().join("../..");
    let (mut words, mut unused) = (HashSet::new(), BTreeSet::new());
    for directory in ACTING_CODE {
        collect_words(&root.join(directory), &mut words);
    }
    let page = std::fs::read_to_string(root.join(PAGE)).unwrap();
    for resource in api::resources::all() {
        collect_unused(resource.message, &words, &page, &mut unused);
    }
    assert!(
        unused.is_empty(),
        "implement these fields, or list them in {PAGE}: {unused:#?}"
    );
}
