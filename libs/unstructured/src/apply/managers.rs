//! `metadata.managedFields`: an entry for each manager, operation and subresource.

use super::{FieldManager, FieldSet};
use crate::At;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Updaters beyond this many are merged, oldest first.
const MAX_UPDATERS: usize = 10;
/// The manager that the oldest entries are merged into.
const ANCIENT: &str = "ancient-changes";
/// The only supported `fieldsType`.
const FIELDS_TYPE: &str = "FieldsV1";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Apply,
    Update,
}

impl Operation {
    fn name(self) -> &'static str {
        match self {
            Operation::Apply => "Apply",
            Operation::Update => "Update",
        }
    }
}

#[derive(Clone, Debug)]
struct ManagedFieldsEntry {
    manager: String,
    operation: Operation,
    api_version: String,
    subresource: String,
    time: Option<String>,
    fields: FieldSet,
}

#[derive(Clone, Debug, Default)]
pub(super) struct ManagedFields {
    entries: Vec<ManagedFieldsEntry>,
}

/// Parses an object's entries; `None` if there are none or one is malformed. Of duplicate entries for a manager, the
/// last wins.
pub(super) fn read(object: &Value) -> Option<ManagedFields> {
    let list = object.at("/metadata/managedFields")?.as_array()?;
    let mut entries: Vec<ManagedFieldsEntry> = Vec::with_capacity(list.len());
    for entry in list {
        entries.push(ManagedFieldsEntry::read(entry)?);
    }
    // Entries are sorted on write, so their order here does not matter.
    entries.reverse();
    entries.sort_by(|one, other| one.identity().cmp(&other.identity()));
    entries.dedup_by(|one, other| one.identity() == other.identity());
    Some(ManagedFields { entries })
}

/// Whether the object requests a reset of its managers: an empty list, or a list of one empty entry.
pub(super) fn is_reset(object: &Value) -> bool {
    let list = object.at("/metadata/managedFields").and_then(Value::as_array);
    let is_empty_entry = |entry: &Value| entry.as_object().is_some_and(|entry| entry.is_empty());
    list.is_some_and(|list| list.is_empty() || (list.len() == 1 && is_empty_entry(&list[0])))
}

/// Removes the entries from an object.
pub(super) fn strip(object: &mut Value) {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
}

impl ManagedFieldsEntry {
    fn read(value: &Value) -> Option<Self> {
        let text = |key: &str| value.get(key).and_then(Value::as_str).unwrap_or_default().to_string();
        let operation = match &*text("operation") {
            "Apply" => Operation::Apply,
            "Update" => Operation::Update,
            _ => return None,
        };
        let fields = match value.get("fieldsV1") {
            None | Some(Value::Null) => FieldSet::default(),
            Some(fields) => FieldSet::from_value(fields)?,
        };
        let time = Some(text("time")).filter(|time| !time.is_empty());
        let (manager, api_version, subresource) = (text("manager"), text("apiVersion"), text("subresource"));
        if api_version.is_empty() || text("fieldsType") != FIELDS_TYPE {
            return None;
        }
        Some(ManagedFieldsEntry {
            manager,
            operation,
            api_version,
            subresource,
            time,
            fields,
        })
    }

    fn into_value(self) -> Value {
        let mut value = json!({
            "manager": self.manager, "operation": self.operation.name(), "apiVersion": self.api_version,
            "fieldsType": FIELDS_TYPE,
        });
        // The macro would copy it.
        value["fieldsV1"] = self.fields.to_packed_value();
        if let Some(time) = &self.time {
            value["time"] = time.as_str().into();
        }
        if !self.subresource.is_empty() {
            value["subresource"] = self.subresource.as_str().into();
        }
        value
    }

    /// The key of an entry. An applier has one entry for all versions, an updater one per version.
    fn identity(&self) -> (&str, bool, &str, &str) {
        let is_update = self.operation == Operation::Update;
        let api_version = if is_update { self.api_version.as_str() } else { "" };
        (&self.manager, is_update, api_version, &self.subresource)
    }

    /// Whether this entry belongs to `writer` and `operation`.
    fn is_of(&self, operation: Operation, writer: FieldManager<'_>) -> bool {
        self.operation == operation
            && self.manager == writer.manager
            && self.subresource == writer.subresource
            && (operation == Operation::Apply || self.api_version == writer.api_version)
    }

    /// Describes the entry for a conflict message.
    fn described(&self) -> String {
        let mut text = format!("{:?}", self.manager);
        if !self.subresource.is_empty() {
            text.push_str(&format!(" with subresource {:?}", self.subresource));
        }
        if self.operation == Operation::Update {
            text.push_str(&format!(" using {}", self.api_version));
        }
        text
    }
}

impl ManagedFields {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The versions in which fields are managed.
    pub(super) fn versions(&self) -> BTreeSet<&str> {
        self.entries.iter().map(|entry| &*entry.api_version).collect()
    }

    /// The union of all managers' fields in a version.
    pub(super) fn all(&self, api_version: &str) -> FieldSet {
        let own = self.entries.iter().filter(|entry| entry.api_version == api_version);
        own.fold(FieldSet::default(), |all, entry| all.union(&entry.fields))
    }

    /// Drops the entries of versions that are no longer served.
    pub(super) fn retain_versions(&mut self, served: impl Fn(&str) -> bool) {
        self.entries.retain(|entry| served(&entry.api_version));
    }

    /// Adds fields to an updater's entry, creating the entry if needed.
    pub(super) fn add(&mut self, writer: FieldManager<'_>, fields: FieldSet) {
        if fields.is_empty() {
            return;
        }
        let is_own = |entry: &ManagedFieldsEntry| entry.is_of(Operation::Update, writer);
        let fields = match self.entries.iter().position(is_own) {
            Some(index) => self.entries.remove(index).fields.union(&fields),
            None => fields,
        };
        self.entries.push(ManagedFieldsEntry {
            manager: writer.manager.to_string(),
            operation: Operation::Update,
            api_version: writer.api_version.to_string(),
            subresource: writer.subresource.to_string(),
            time: Some(writer.now.to_string()),
            fields,
        });
    }

    /// Reconciles all field sets with the current schema of their version.
    pub(super) fn reconcile(&mut self, reconcile: impl Fn(&str, &mut FieldSet)) {
        for entry in &mut self.entries {
            reconcile(&entry.api_version, &mut entry.fields);
        }
    }

    /// Replaces an applier's fields and returns the previous ones with their version, unless they are the same. The
    /// timestamp is kept until the object changes.
    pub(super) fn replace_applied(&mut self, writer: FieldManager<'_>, fields: FieldSet) -> Option<(String, FieldSet)> {
        let is_own = |entry: &ManagedFieldsEntry| entry.is_of(Operation::Apply, writer);
        let last = self
            .entries
            .iter()
            .position(is_own)
            .map(|index| self.entries.remove(index));
        let is_same = last
            .as_ref()
            .is_some_and(|last| last.api_version == writer.api_version && last.fields == fields);
        if !fields.is_empty() {
            self.entries.push(ManagedFieldsEntry {
                manager: writer.manager.to_string(),
                operation: Operation::Apply,
                api_version: writer.api_version.to_string(),
                subresource: writer.subresource.to_string(),
                time: last.as_ref().and_then(|last| last.time.clone()),
                fields,
            });
        }
        last.filter(|_| !is_same).map(|entry| (entry.api_version, entry.fields))
    }

    /// Sets an applier's timestamp to now, after it changed the object.
    pub(super) fn touch_applied(&mut self, writer: FieldManager<'_>) {
        for entry in self
            .entries
            .iter_mut()
            .filter(|entry| entry.is_of(Operation::Apply, writer))
        {
            entry.time = Some(writer.now.to_string());
        }
    }

    /// The given fields (by version) that other managers own, with each manager's description; sorted.
    pub(super) fn conflicts(
        &self,
        fields: &BTreeMap<String, FieldSet>,
        applier: FieldManager<'_>,
    ) -> Vec<(String, FieldSet)> {
        let others = self.entries.iter();
        let mut others: Vec<&ManagedFieldsEntry> =
            others.filter(|entry| !entry.is_of(Operation::Apply, applier)).collect();
        others.sort_by_key(|entry| entry.identity());
        let conflicts = others.into_iter().filter_map(|entry| {
            let fields = entry.fields.intersection(fields.get(&entry.api_version)?);
            (!fields.is_empty()).then(|| (entry.described(), fields))
        });
        conflicts.collect()
    }

    /// Removes these fields (by version) from all managers except one applier, and drops empty entries.
    pub(super) fn remove_fields(&mut self, fields: &BTreeMap<String, FieldSet>, but: Option<FieldManager<'_>>) {
        for entry in &mut self.entries {
            let Some(fields) = fields.get(&entry.api_version) else {
                continue;
            };
            if !but.is_some_and(|applier| entry.is_of(Operation::Apply, applier)) {
                entry.fields = std::mem::take(&mut entry.fields).difference(fields);
            }
        }
        self.entries.retain(|entry| !entry.fields.is_empty());
    }

    /// If there are too many updaters, merges the oldest ones by version.
    pub(super) fn cap(&mut self) {
        let is_updater = |entry: &ManagedFieldsEntry| entry.operation == Operation::Update;
        let updaters = self.entries.iter().filter(|entry| is_updater(entry)).count();
        let mut too_many = updaters.saturating_sub(MAX_UPDATERS);
        if too_many == 0 {
            return;
        }
        self.sort();
        // Previously merged entries count as the oldest.
        self.entries.sort_by_key(|entry| entry.manager != ANCIENT);
        let mut kept: Vec<ManagedFieldsEntry> = Vec::with_capacity(self.entries.len());
        for entry in self.entries.drain(..) {
            let mut older = kept.iter_mut().filter(|older| is_updater(older));
            match older.find(|older| older.api_version == entry.api_version) {
                Some(older) if too_many > 0 && is_updater(&entry) => {
                    older.fields = std::mem::take(&mut older.fields).union(&entry.fields);
                    older.time = entry.time;
                    older.manager = ANCIENT.into();
                    older.subresource.clear();
                    too_many -= 1;
                }
                _ => kept.push(entry),
            }
        }
        self.entries = kept;
    }

    /// Appliers first, then by time and name, as upstream lists them.
    fn sort(&mut self) {
        fn rank(entry: &ManagedFieldsEntry) -> impl Ord {
            let is_update = entry.operation == Operation::Update;
            (
                is_update,
                &entry.time,
                &entry.manager,
                &entry.api_version,
                &entry.subresource,
            )
        }
        self.entries.sort_by(|one, other| rank(one).cmp(&rank(other)));
    }

    /// Writes the entries to an object.
    pub(super) fn write(mut self, object: &mut Value) {
        self.sort();
        if !self.entries.is_empty() {
            object["metadata"]["managedFields"] =
                self.entries.into_iter().map(ManagedFieldsEntry::into_value).collect();
        }
    }
}
