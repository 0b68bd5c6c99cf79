//! Parses manifests, orders them, and decides which to apply and which objects have left the folder.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::state::AppliedObject;

/// Annotation on an object from a manifest: the nodes whose folder has it, or `ClusterConfiguration`, separated by
/// commas.
pub(super) const NODES_ANNOTATION: &str = "keelson.dev/manifest-nodes";
/// Annotation that you set on an object in a manifest: `true` allows its deletion once it leaves the manifests, and
/// `false` forbids it.
pub(super) const PRUNE_ANNOTATION: &str = "keelson.dev/prune";
pub(super) const CRD: &str = "CustomResourceDefinition";
/// Deleting these destroys data or other objects.
const PROTECTED_KINDS: [&str; 7] = [
    "Namespace",
    "PersistentVolume",
    "PersistentVolumeClaim",
    "VolumeSnapshot",
    "VolumeSnapshotContent",
    "Node",
    CRD,
];

/// Has no version, so that a new `apiVersion` in a file names the same object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ObjectId {
    pub group: String,
    pub kind: String,
    pub namespace: Option<String>,
    pub name: String,
}

impl ObjectId {
    /// Objects are applied in ascending order, and pruned in descending order.
    pub(super) fn rank(&self) -> u8 {
        match (self.group.as_str(), self.kind.as_str()) {
            ("", "Namespace") | ("apiextensions.k8s.io", _) => 0,
            ("", "ServiceAccount" | "ResourceQuota" | "LimitRange") => 1,
            ("", "Pod" | "ReplicationController") | ("apps" | "batch", _) => 4,
            // Before their pods run, these would block other objects.
            ("admissionregistration.k8s.io" | "apiregistration.k8s.io", _) => 5,
            (_, kind) if kind.ends_with("Class") => 1,
            ("" | "rbac.authorization.k8s.io", _) => 2,
            _ => 3,
        }
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.namespace {
            Some(namespace) => write!(f, "{} {namespace}/{}", self.kind, self.name),
            None => write!(f, "{} {}", self.kind, self.name),
        }
    }
}

#[derive(Debug, PartialEq)]
pub(super) struct Manifest {
    pub file: String,
    pub id: ObjectId,
    pub version: String,
    pub object: Value,
    /// Its number in the file, from 1.
    pub position: usize,
    /// Its length as JSON.
    pub size: usize,
}

impl Manifest {
    /// Works before discovery has shown whether the kind is namespaced.
    fn defines(&self, applied: &ObjectId) -> bool {
        let namespace = self.id.namespace.as_deref().unwrap_or("default");
        self.id.name == applied.name
            && self.id.kind == applied.kind
            && self.id.group == applied.group
            && applied.namespace.as_deref().is_none_or(|applied| applied == namespace)
    }
}

pub(super) fn parse(file: &str, content: &[u8]) -> Result<Vec<Manifest>> {
    let mut objects = Vec::new();
    for document in unstructured::codec::parse_yaml_documents(&config_files::text::decode(content)?)? {
        let is_list = document["kind"].as_str().is_some_and(|kind| kind.ends_with("List"));
        match document["items"].as_array() {
            Some(items) if is_list => objects.extend(items.iter().cloned()),
            _ if document.is_null() => (),
            _ => objects.push(document),
        }
    }
    // This is what a failed `helm template > FILE` leaves behind.
    ensure!(
        !objects.is_empty(),
        "contains no objects; to remove its objects, delete the file"
    );
    let numbered = objects.into_iter().zip(1..);
    numbered
        .map(|(object, number)| identify(file, number, object).with_context(|| format!("object {number}")))
        .collect()
}

fn identify(file: &str, position: usize, object: Value) -> Result<Manifest> {
    let text = |value: &Value, key: &str| {
        let found = value.as_str().filter(|text| !text.is_empty());
        found
            .map(str::to_owned)
            .with_context(|| format!("{key} is missing or not a string"))
    };
    let metadata = &object["metadata"];
    let api_version = text(&object["apiVersion"], "apiVersion")?;
    let (group, version) = api_version.split_once('/').unwrap_or(("", &api_version));
    let annotations = &metadata["annotations"];
    let namespace = &metadata["namespace"];
    ensure!(
        annotations.is_null() || annotations.is_object(),
        "metadata.annotations is not a map"
    );
    let prune = &annotations[PRUNE_ANNOTATION];
    ensure!(
        prune.is_null() || prune == "true" || prune == "false",
        r#"{PRUNE_ANNOTATION} must be "true" or "false", in quotes"#
    );
    let id = ObjectId {
        group: group.to_owned(),
        kind: text(&object["kind"], "kind")?,
        namespace: (!namespace.is_null() && namespace != "")
            .then(|| text(namespace, "metadata.namespace"))
            .transpose()?,
        name: text(&metadata["name"], "metadata.name")?,
    };
    Ok(Manifest {
        file: file.to_owned(),
        id,
        version: version.to_owned(),
        position,
        size: object.to_string().len(),
        object,
    })
}

/// Which of an object's definitions to apply. `owner` is the file that it was last applied from, and `is_owner_faulty`
/// says that this file cannot be parsed now.
pub(super) fn choose<'a>(
    definitions: &[&'a Manifest],
    owner: Option<&str>,
    is_owner_faulty: bool,
) -> Option<&'a Manifest> {
    if let Some(owned) = definitions
        .iter()
        .find(|manifest| Some(manifest.file.as_str()) == owner)
    {
        return Some(owned);
    }
    let first = *definitions.first()?;
    let is_unambiguous = definitions
        .iter()
        .all(|other| other.file == first.file || other.object == first.object);
    (is_unambiguous && !is_owner_faulty).then_some(first)
}

/// The files that seem to end in the middle of an object, and that object: it has shrunk, and those after it are gone.
/// `manifests` are in the order of their files.
pub(super) fn truncated(applied: &[AppliedObject], manifests: &[Manifest]) -> BTreeMap<String, AppliedObject> {
    let mut truncated = BTreeMap::new();
    for last in manifests
        .chunk_by(|a, b| a.file == b.file)
        .filter_map(<[Manifest]>::last)
    {
        let of_file = || applied.iter().filter(|object| object.file == last.file);
        // A cut inside the metadata can shorten the name or drop the namespace.
        let is_cut_identity = |object: &AppliedObject| {
            object.position == last.position
                && object.id.kind == last.id.kind
                && object.id.name.starts_with(&last.id.name)
        };
        let Some(before) =
            of_file().find(|object| (last.defines(&object.id) || is_cut_identity(object)) && last.size < object.size)
        else {
            continue;
        };
        let is_gone = |object: &AppliedObject| !manifests.iter().any(|manifest| manifest.defines(&object.id));
        if of_file().any(|object| object.position > before.position && is_gone(object)) {
            truncated.insert(last.file.clone(), last.into());
        }
    }
    truncated
}

/// The paths of the fields that differ, without their values, which may be secret.
pub(super) fn changed_fields(path: &str, old: &Value, new: &Value) -> Vec<String> {
    const BOOKKEEPING: [&str; 3] = [
        ".metadata.managedFields",
        ".metadata.generation",
        ".metadata.resourceVersion",
    ];
    if old == new || BOOKKEEPING.contains(&path) {
        return Vec::new();
    }
    let (Some(old_fields), Some(new_fields)) = (old.as_object(), new.as_object()) else {
        return vec![path.to_owned()];
    };
    let keys: BTreeSet<&String> = old_fields.keys().chain(new_fields.keys()).collect();
    keys.into_iter()
        .flat_map(|key| changed_fields(&format!("{path}.{key}"), &old[key], &new[key]))
        .collect()
}

/// The objects that have left the folder, in pruning order. `faulty` has the text of each file that failed. Such a file
/// keeps its earlier objects, and any that it names, because it may have been renamed and edited in one step.
pub(super) fn removed(
    applied: &[AppliedObject],
    present: &BTreeSet<ObjectId>,
    faulty: &BTreeMap<String, String>,
) -> Vec<AppliedObject> {
    let words = faulty
        .values()
        .flat_map(|text| text.split(|c: char| c.is_whitespace() || "\"',{}[]".contains(c)));
    let words: BTreeSet<&str> = words.collect();
    let is_kept = |AppliedObject { id, file, .. }: &AppliedObject| {
        // The faulty entry may be a link that has replaced a directory.
        let is_faulty = faulty.keys().any(|entry| Path::new(file).starts_with(entry));
        present.contains(id) || is_faulty || words.contains(id.name.as_str())
    };
    let mut removed = Vec::from_iter(applied.iter().filter(|object| !is_kept(object)).cloned());
    removed.sort_by_key(|object| std::cmp::Reverse(object.id.rank()));
    removed
}

pub(super) fn source_nodes(live: &Value) -> BTreeSet<&str> {
    let nodes = live["metadata"]["annotations"][NODES_ANNOTATION].as_str();
    nodes.unwrap_or_default().split_terminator(',').collect()
}

pub(super) fn may_delete(kind: &str, live: &Value) -> bool {
    match live["metadata"]["annotations"][PRUNE_ANNOTATION].as_str() {
        Some(mark) => mark == "true",
        None => !PROTECTED_KINDS.contains(&kind),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const CONFIG_MAP: &str =
        "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: a\ndata:\n  script: |\n    one\n    two\n";

    #[test]
    fn encoding_and_wrapping_do_not_matter() -> Result<()> {
        let expected = parse("f", CONFIG_MAP.as_bytes())?;
        let windows = format!("\u{feff}{}", CONFIG_MAP.replace('\n', "\r\n"));
        for content in [
            windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            windows.into_bytes(),
            format!("---\n# nothing\n---\n{CONFIG_MAP}---\n").into_bytes(),
            format!("{:#}", json!({"kind": "List", "items": [expected[0].object]}))
                .replace("  ", "\t")
                .into_bytes(),
        ] {
            assert_eq!(parse("f", &content)?, expected);
        }
        Ok(())
    }

    #[test]
    fn invalid_files_are_explained() {
        let with = |line: &str| CONFIG_MAP.replace("name: a", &format!("name: a\n  {line}"));
        for (text, expected) in [
            (String::new(), "contains no objects"),
            ("404 Not Found".to_owned(), "object 1: apiVersion"),
            (CONFIG_MAP.replace("  name", "\tname"), "line 4"),
            (
                format!("{CONFIG_MAP}---\napiVersion: v1\nkind: Pod"),
                "object 2: metadata.name",
            ),
            (with("namespace: 12"), "metadata.namespace"),
            (with("annotations: []"), "not a map"),
            (with("annotations: {keelson.dev/prune: true}"), "in quotes"),
        ] {
            let error = format!("{:#}", parse("f", text.as_bytes()).expect_err(expected));
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn moved_objects_and_those_of_faulty_files_are_not_pruned() {
        let applied = [
            ("Secret", "moved", "a"),
            ("Secret", "own", "bad"),
            ("Secret", "below", "bad/a"),
            ("Secret", "named", "a"),
            ("Namespace", "n", "a"),
            ("Pod", "p", "a"),
        ]
        .map(|(kind, name, file)| AppliedObject {
            id: ObjectId {
                group: String::new(),
                kind: kind.into(),
                namespace: None,
                name: name.into(),
            },
            file: file.into(),
            position: 0,
            size: 0,
            removal: None,
        });
        let present = [applied[0].id.clone()].into();
        let faulty = [("bad".into(), "metadata: {name: 'named'".into())].into();
        let names = removed(&applied, &present, &faulty)
            .into_iter()
            .map(|object| object.id.name);
        assert_eq!(Vec::from_iter(names), ["p", "n"]);
    }

    #[test]
    fn copy_never_replaces_the_original() -> Result<()> {
        let copy = &parse("copy", CONFIG_MAP.replace("two", "old").as_bytes())?[0];
        let real = &parse("real", CONFIG_MAP.as_bytes())?[0];
        let same = &parse("same", CONFIG_MAP.as_bytes())?[0];
        for (definitions, owner, is_owner_faulty, expected) in [
            (vec![copy, real], Some("real"), false, Some(real)),
            (vec![copy, real], Some("deleted"), false, None),
            (vec![copy, real], None, false, None),
            (vec![real, same], None, false, Some(real)),
            (vec![copy], Some("real"), true, None),
            (vec![copy], Some("real"), false, Some(copy)),
        ] {
            assert_eq!(choose(&definitions, owner, is_owner_faulty), expected);
        }
        Ok(())
    }

    #[test]
    fn truncation_is_distinguished_from_edits() -> Result<()> {
        let whole = |name: &str| CONFIG_MAP.replace("name: a", &format!("name: {name}"));
        let cut = |name: &str| whole(name).replace("    two\n", "");
        let file = |objects: &[String]| parse("f", objects.join("---\n").as_bytes());
        let applied = Vec::from_iter(file(&[whole("a"), whole("b")])?.iter().map(AppliedObject::from));
        for (objects, expected) in [
            (vec![cut("a")], true),
            (vec![whole("a")], false),
            (vec![cut("b")], false),
            (vec![whole("b"), cut("a")], false),
            (vec![cut("a"), whole("c")], false),
        ] {
            assert_eq!(
                truncated(&applied, &file(&objects)?).contains_key("f"),
                expected,
                "{objects:?}"
            );
        }
        let applied = Vec::from_iter(file(&[whole("abc"), whole("b")])?.iter().map(AppliedObject::from));
        assert!(truncated(&applied, &file(&[cut("ab")])?).contains_key("f"));
        Ok(())
    }

    #[test]
    fn data_is_deleted_only_with_a_mark() {
        for (kind, mark, expected) in [
            ("Deployment", None, true),
            ("Deployment", Some("false"), false),
            ("Namespace", None, false),
            ("Namespace", Some("yes"), false),
            ("Namespace", Some("true"), true),
            ("PersistentVolume", None, false),
            ("PersistentVolumeClaim", None, false),
            (CRD, None, false),
        ] {
            let live = json!({"metadata": {"annotations": {PRUNE_ANNOTATION: mark}}});
            assert_eq!(may_delete(kind, &live), expected, "{kind} {mark:?}");
        }
    }
}
