//! Generates the reference of labels and annotations from the comments of the constants that name them.

use std::collections::BTreeMap;
use std::fmt::Write;

use crate::source::product_files;
use crate::{check_generated, escape};

const SET_BY_USERS: &str = " that you set";
const TYPES: [&str; 5] = ["Annotation", "Label", "Taint and label", "Condition", "Finalizer"];
/// Constants that name something else, such as a provisioner, an image or a key of the datastore.
const OTHER_NAMES: [&str; 11] = [
    "apiserver.config.keelson.dev/v1",
    "config.keelson.dev/v1",
    "gateway.keelson.dev/undecodable",
    "keelson.dev/load-balancer",
    "keelson.dev/nfs",
    "keelson.dev/node-folder",
    "keelson.dev/nodeportrange//current",
    "keelson.dev/nodeports//",
    "keelson.dev/pause:1",
    "keelson.dev/servers",
    "keelson.dev/volume-backup",
];
/// The console defines these, in JavaScript.
const CONSOLE_NAMES: [(&str, &str); 2] = [
    (
        "keelson.dev/node-shell",
        "Label on a pod: the console has started it for a node shell.",
    ),
    (
        "keelson.dev/prometheus",
        "Label that you set on a Service: `true` offers it to the console as the source of history.",
    ),
];

/// The constants under `keelson.dev/`, each with the first paragraph of its comment.
fn constants(source: &str) -> Vec<(&str, String)> {
    let mut found = Vec::new();
    let mut comment = Vec::new();
    for line in source.lines().map(str::trim) {
        if let Some(text) = line.strip_prefix("///") {
            comment.push(text.trim());
            continue;
        }
        let value = line.split_once("const ").and_then(|(_, rest)| rest.split('"').nth(1));
        if let Some(name) = value.filter(|name| name.contains("keelson.dev/")) {
            let paragraph = comment.split(|text| text.is_empty()).next().unwrap_or_default();
            found.push((name, paragraph.join(" ")));
        }
        comment.clear();
    }
    found
}

/// Reads `TYPE on OBJECT: MEANING`. Returns whether users set it, and the cells after the name.
fn row(comment: &str) -> Option<(bool, String)> {
    let (subject, meaning) = comment.split_once(": ")?;
    let (kind, object) = subject.split_once(" on ")?;
    let (kind, is_set_by_users) = kind
        .strip_suffix(SET_BY_USERS)
        .map_or((kind, false), |kind| (kind, true));
    let [object, meaning] = [object, meaning].map(|text| {
        let (first, rest) = text.split_at(1);
        escape(&(first.to_uppercase() + rest))
    });
    TYPES
        .contains(&kind)
        .then(|| (is_set_by_users, format!("{kind} | {object} | {meaning}")))
}

#[test]
fn reference_of_labels_and_annotations_is_current() {
    let sources = product_files("");
    let sources = sources
        .iter()
        .filter(|(path, _)| !path.starts_with("integration-tests/"));
    let named = sources.flat_map(|(_, source)| constants(source));
    let mut rows = BTreeMap::new();
    for (name, comment) in named.chain(CONSOLE_NAMES.map(|(name, comment)| (name, comment.to_owned()))) {
        let described = rows.entry(name).or_insert(None);
        *described = row(&comment).or(described.take());
    }
    rows.retain(|name, _| !OTHER_NAMES.contains(name));
    let missing = Vec::from_iter(rows.iter().filter(|(_, row)| row.is_none()).map(|(name, _)| name));
    assert!(
        missing.is_empty(),
        "begin the comments of {missing:?} with `Annotation on OBJECT: ` or the like, or add them to OTHER_NAMES"
    );
    let mut page = "# Labels and annotations\n\n\
        These are Keelson's own names. Those of Kubernetes have their usual meaning.\n"
        .to_owned();
    for (wanted, heading) in [
        (true, "## Set by you\n"),
        (
            false,
            "## Set by Keelson\n\nChange these only where the manual says so. Keelson keeps its state in them.\n",
        ),
    ] {
        write!(page, "\n{heading}\n| Name | Type | On | Meaning |\n|---|---|---|---|\n").unwrap();
        for (name, (is_set_by_users, cells)) in rows.iter().filter_map(|(name, row)| Some((name, row.as_ref()?))) {
            if *is_set_by_users == wanted {
                writeln!(page, "| `{name}` | {cells} |").unwrap();
            }
        }
    }
    check_generated("docs/reference/labels-and-annotations.md", &page);
}
