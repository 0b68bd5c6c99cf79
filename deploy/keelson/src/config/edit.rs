//! Plans the edits that take a node's files from one configuration to another.
//!
//! Only the flags and keys that either configuration sets are touched, so that the operator's own survive.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::ClusterConfig;
use super::arguments::{self, FlagSetting};
use super::render::{API_SERVER, DAEMONS, Document, FlagValue, GENERATED_DIR, KUBELET, NodeFiles, NodeIdentity, PROXY};

/// Appended to the name of an operator's file that had to be replaced.
const SAVED_SUFFIX: &str = ".before-keelson";

/// A file's text before and after; `None` if it does not exist.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct FileEdit {
    pub path: String,
    pub before: Option<String>,
    pub after: Option<String>,
    pub is_private: bool,
}

impl FileEdit {
    /// The daemon that must restart to read the file.
    pub fn daemon(&self) -> Option<&'static str> {
        match self.path.as_str() {
            path if path.starts_with(GENERATED_DIR) => Some(API_SERVER),
            path if path == Document::Kubelet.path() => Some(KUBELET),
            path if path == Document::Proxy.path() => Some(PROXY),
            path => DAEMONS.into_iter().find(|daemon| environment(daemon).0 == path),
        }
    }
}

/// The file and the variable with a daemon's flags.
pub fn environment(daemon: &str) -> (String, String) {
    (
        format!("/etc/kubernetes/{daemon}.env"),
        format!("{}_ARGS", daemon.to_uppercase().replace('-', "_")),
    )
}

pub type ReadFile<'a> = &'a dyn Fn(&str) -> Result<Option<String>>;

pub fn plan(
    old: &ClusterConfig,
    new: &ClusterConfig,
    node: NodeIdentity<'_>,
    read: ReadFile<'_>,
) -> Result<Vec<FileEdit>> {
    let [default, old, new] = [&ClusterConfig::default(), old, new].map(|config| NodeFiles::new(config, node));
    let mut editor = Editor {
        read,
        edits: Vec::new(),
    };
    for (&(daemon, flag), old, new) in managed(&default.flags, &old.flags, &new.flags) {
        let (path, variable) = environment(daemon);
        let edit = editor.open(&path, false)?;
        let text = edit.after.as_deref().unwrap_or_default();
        let present = arguments::get(text, &variable, flag);
        let wanted = flag_value(flag, present.as_deref(), old, new);
        if wanted != present {
            let setting = wanted.map_or(FlagSetting::Not, FlagSetting::Is);
            edit.after = Some(arguments::merge(text, &variable, &[(flag, setting)]));
        }
    }
    for ((document, key), _, new) in managed(&default.keys, &old.keys, &new.keys) {
        editor.set_key(*document, key, new)?;
    }
    for (path, old, new) in managed(&default.files, &old.files, &new.files) {
        let is_private = new.or(old).is_some_and(|file| file.is_private);
        let (present, text) = (read(path)?, new.map(|file| file.text.clone()));
        let saved = &mut editor.open(&format!("{path}{SAVED_SUFFIX}"), is_private)?.after;
        if old.is_none() && present != text && saved.is_none() {
            *saved = present;
        }
        let after = text.or_else(|| saved.take());
        editor.open(path, is_private)?.after = after;
    }
    editor.edits.retain(|edit| edit.before != edit.after);
    Ok(editor.edits)
}

/// The entries in which either configuration differs from the default, with their old and new values.
fn managed<'a, K: Ord, V: PartialEq>(
    default: &'a BTreeMap<K, V>,
    old: &'a BTreeMap<K, V>,
    new: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = (&'a K, Option<&'a V>, Option<&'a V>)> {
    let keys = BTreeSet::from_iter(old.keys().chain(new.keys())).into_iter();
    keys.map(|key| (key, old.get(key), new.get(key)))
        .filter(|(key, old, new)| old != new || *new != default.get(key))
}

fn flag_value(flag: &str, present: Option<&str>, old: Option<&FlagValue>, new: Option<&FlagValue>) -> Option<String> {
    // Without the star, a list of exclusions would run no controller at all.
    let implied = if flag == "--controllers" { "*" } else { "" };
    let without = |list: &str, entries: &[String]| {
        let is_listed = |entry: &&str| {
            entries
                .iter()
                .any(|own| own.split('=').next() == entry.split('=').next())
        };
        Vec::from_iter(
            list.split(',')
                .filter(|entry| !entry.is_empty() && !is_listed(entry))
                .map(String::from),
        )
    };
    let operators = present.and_then(|present| match old {
        Some(FlagValue::Exactly(_)) => None,
        Some(FlagValue::Fallback(own)) if own == present => None,
        Some(FlagValue::Entries(own)) => Some(without(present, own).join(",")).filter(|rest| rest != implied),
        _ => Some(present.to_owned()),
    });
    match new {
        None => operators,
        Some(FlagValue::Exactly(value)) => Some(value.clone()),
        Some(FlagValue::Fallback(value)) => operators.or_else(|| Some(value.clone())),
        Some(FlagValue::Entries(own)) => Some(
            [without(operators.as_deref().unwrap_or(implied), own), own.clone()]
                .concat()
                .join(","),
        ),
    }
}

struct Editor<'a> {
    read: ReadFile<'a>,
    edits: Vec<FileEdit>,
}

impl Editor<'_> {
    fn open(&mut self, path: &str, is_private: bool) -> Result<&mut FileEdit> {
        let index = self
            .edits
            .iter()
            .position(|edit| edit.path == path)
            .unwrap_or(self.edits.len());
        if index == self.edits.len() {
            let before = (self.read)(path)?;
            self.edits.push(FileEdit {
                path: path.to_owned(),
                after: before.clone(),
                before,
                is_private,
            });
        }
        Ok(&mut self.edits[index])
    }

    fn set_key(&mut self, document: Document, key: &[String], value: Option<&Value>) -> Result<()> {
        let path = document.path();
        let edit = self.open(path, document == Document::Credentials)?;
        let text = edit.after.clone().unwrap_or_else(|| "{}".into());
        // The parser's message would quote the file, and errors are published on the Node.
        let present: Value = serde_saphyr::from_str(&text)
            .ok()
            .with_context(|| format!("{path} is not valid YAML or JSON"))?;
        let mut wanted = present.clone();
        set(&mut wanted, key, value);
        if wanted != present {
            edit.after = Some(format!("{wanted:#}\n"));
            // Handwritten YAML loses its comments.
            if serde_json::from_str::<Value>(&text).is_err() {
                self.open(&format!("{path}{SAVED_SUFFIX}"), true)?.after = Some(text);
            }
        }
        Ok(())
    }
}

/// Sets or removes a nested key, along with the sections that its removal leaves empty.
fn set(section: &mut Value, key: &[String], value: Option<&Value>) {
    let Some((name, rest)) = key.split_first() else {
        *section = value.cloned().unwrap_or_else(|| json!({}));
        return;
    };
    let mut fields = section.as_object_mut().map(std::mem::take).unwrap_or_default();
    let inner = fields.entry(name).or_insert(Value::Null);
    set(inner, rest, value);
    if value.is_none() && *inner == json!({}) {
        fields.remove(name);
    }
    *section = fields.into();
}
