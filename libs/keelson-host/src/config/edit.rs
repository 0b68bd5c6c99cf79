//! Plans the edits that bring a node's files to what [`NodeFiles`] says.
//!
//! Only the flags and keys that it has, or had, are touched, so that the operator's own survive.
//!
//! Generated files with drop-ins would save about 650 lines, here and in `arguments`, `overrides`, `flag_value` and
//! `adopt`. But released nodes have operators' edits in these files, and an earlier release reads them after a rollback.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::ClusterConfig;
use super::daemons::{API_SERVER, KUBELET, PROXY, SCHEDULER, UNITS, environment};
use super::render::{Document, FlagValue, GENERATED_DIR, HostEnvironment, NodeDescription, NodeFiles, SCHEDULER_FILE};
use super::{arguments, http_proxy};

/// Appended to the name of an operator's file that had to be replaced.
pub(crate) const SAVED_SUFFIX: &str = ".before-keelson";
/// With this in its environment, kube-apiserver creates a cluster only when `keelson init` asks for it.
const BOOTSTRAP_GUARD: &str = "KEELSON_BOOTSTRAP_ON_REQUEST";

/// A file's text before and after; `None` if it does not exist.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct FileEdit {
    pub path: String,
    pub before: Option<String>,
    pub after: Option<String>,
    pub is_private: bool,
}

impl FileEdit {
    /// The daemon that must restart to read the file.
    pub fn daemon(&self) -> Option<&'static str> {
        match self.path.as_str() {
            SCHEDULER_FILE => Some(SCHEDULER),
            path if path.starts_with(GENERATED_DIR) => Some(API_SERVER),
            path if path == Document::Kubelet.path() => Some(KUBELET),
            path if path == Document::Proxy.path() => Some(PROXY),
            path => UNITS
                .map(|(daemon, _)| daemon)
                .into_iter()
                .find(|daemon| environment(daemon).0 == path)
                .or_else(|| http_proxy::unit_of(path)),
        }
    }
}

pub type ReadFile<'a> = &'a dyn Fn(&str) -> Result<Option<String>>;

/// Writes the node's identity, and whatever every node has that its files lack.
pub(crate) fn set_up(
    config: &ClusterConfig,
    node: &NodeDescription,
    host: &HostEnvironment,
    read: ReadFile<'_>,
) -> Result<Vec<FileEdit>> {
    let [default, files] = [&ClusterConfig::default(), config].map(|config| NodeFiles::new(config, node, host));
    let mut editor = Editor::new(read);
    for (flag, value) in &default.flags {
        let value = match (value, files.flags.get(flag)) {
            (FlagValue::Fallback(_), Some(FlagValue::Exactly(configured))) => &FlagValue::Fallback(configured.clone()),
            _ => value,
        };
        editor.set_flag(flag, None, Some(value))?;
    }
    for (document, path) in default.keys.keys() {
        editor.add_missing_key(*document, &path[0], files.document(*document)[&path[0]].take())?;
    }
    if node.raft_id.is_some() {
        editor.add_bootstrap_guard()?;
    }
    Ok(editor.finish())
}

/// Keeps an API server that has lost its data from creating a second cluster. `None` leaves its peers as they are.
pub(crate) fn follow_membership(
    node: &NodeDescription,
    peers: Option<Vec<String>>,
    read: ReadFile<'_>,
) -> Result<Vec<FileEdit>> {
    let mut editor = Editor::new(read);
    editor.add_bootstrap_guard()?;
    if let Some(raft_peers) = peers {
        let node = NodeDescription {
            raft_peers,
            ..node.clone()
        };
        let files = NodeFiles::new(&ClusterConfig::default(), &node, &HostEnvironment::default());
        let flag = (API_SERVER, "--raft-peers".to_owned());
        editor.set_flag(&flag, None, files.flags.get(&flag))?;
    }
    Ok(editor.finish())
}

/// Takes the files from one configuration to another.
pub(crate) fn change(
    [old, new]: [&ClusterConfig; 2],
    node: &NodeDescription,
    host: &HostEnvironment,
    read: ReadFile<'_>,
) -> Result<Vec<FileEdit>> {
    let [default, old, new] = [&ClusterConfig::default(), old, new].map(|config| NodeFiles::new(config, node, host));
    let mut editor = Editor::new(read);
    for (flag, old, new) in managed(&default.flags, &old.flags, &new.flags) {
        editor.set_flag(flag, old, new)?;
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
    Ok(editor.finish())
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

struct Editor<'a> {
    read: ReadFile<'a>,
    edits: Vec<FileEdit>,
}

impl<'a> Editor<'a> {
    fn new(read: ReadFile<'a>) -> Self {
        Self {
            read,
            edits: Vec::new(),
        }
    }

    fn finish(mut self) -> Vec<FileEdit> {
        self.edits.retain(|edit| edit.before != edit.after);
        self.edits
    }

    fn set_flag(
        &mut self,
        (daemon, flag): &(&str, String),
        old: Option<&FlagValue>,
        new: Option<&FlagValue>,
    ) -> Result<()> {
        let (path, variable) = environment(daemon);
        let edit = self.open(&path, false)?;
        let text = edit.after.as_deref().unwrap_or_default();
        let present = arguments::get(text, &variable, flag);
        let mut wanted = present.clone();
        if let Some(old) = old {
            wanted = wanted.and_then(|present| old.manual_part(flag, present));
        }
        if let Some(new) = new {
            wanted = new.resolve(flag, wanted);
        }
        if wanted != present {
            edit.after = Some(arguments::merge(text, &variable, &[(flag, wanted)]));
        }
        Ok(())
    }

    fn add_bootstrap_guard(&mut self) -> Result<()> {
        let text = self
            .open(&environment(API_SERVER).0, false)?
            .after
            .get_or_insert_default();
        if !text.lines().any(|line| line.starts_with(BOOTSTRAP_GUARD)) {
            text.insert_str(0, &format!("{BOOTSTRAP_GUARD}=1\n"));
        }
        Ok(())
    }

    /// A file that is not JSON was written by the operator, and is left as it is with its comments.
    fn add_missing_key(&mut self, document: Document, name: &str, value: Value) -> Result<()> {
        let edit = self.open(document.path(), false)?;
        let text = edit
            .after
            .as_deref()
            .filter(|text| !text.trim().is_empty())
            .unwrap_or("{}");
        if let Ok(mut content @ Value::Object(_)) = serde_json::from_str(text)
            && content.get(name).is_none()
        {
            content[name] = value;
            edit.after = Some(format!("{content:#}\n"));
        }
        Ok(())
    }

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
