//! Server-side apply: field ownership (`metadata.managedFields`), the changes that an applied configuration makes, and
//! conflicts. Works on values and the schema, without storage or a clock. The resulting field sets are
//! [packed](codec::packed).

mod check;
mod compare;
mod last_applied;
mod managers;
mod merge;
mod set;
mod shape;
mod tree;

pub use check::validate;
pub use set::FieldSet;
pub use shape::{CustomSchema, KindSchema, ScalarType, VersionConverter};

use crate::At;
use crate::codec;
use compare::{Comparison, compare};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::StatusCause;
use managers::ManagedFields;
use serde_json::{Map, Value, json};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::LazyLock;
use tree::SchemaNode;

/// The manager that gets the fields of an object whose managers were not tracked before its first apply.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";

/// Fields that are never managed.
static UNMANAGED: LazyLock<FieldSet> = LazyLock::new(|| {
    FieldSet::of_fields(&[
        "apiVersion",
        "kind",
        "metadata",
        "metadata.name",
        "metadata.namespace",
        "metadata.creationTimestamp",
        "metadata.selfLink",
        "metadata.uid",
        "metadata.generation",
        "metadata.managedFields",
        "metadata.resourceVersion",
    ])
});

#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// The configuration is malformed: 400.
    #[error("{0}")]
    Malformed(String),
    /// The configuration changes fields owned by other managers: 409.
    #[error("{message}")]
    Conflict {
        /// Upstream's message.
        message: String,
        /// One per field.
        causes: Vec<StatusCause>,
    },
}

/// The identity and scope of a write.
#[derive(Clone, Copy, Debug)]
pub struct FieldManager<'a> {
    pub manager: &'a str,
    /// The API version of the write, such as `apps/v1`.
    pub api_version: &'a str,
    /// Empty for the object itself.
    pub subresource: &'a str,
    /// RFC 3339 to the second.
    pub now: &'a str,
    /// The fields that this endpoint may write.
    pub scope: WriteScope<'a>,
}

/// The fields that an endpoint writes. Its clients manage no others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteScope<'a> {
    /// Everything except these dotted paths and their descendants.
    AllBut(&'a [&'a str]),
    /// Only these paths and their descendants. A path lists field names from the root, with `*` for any list item.
    Only(&'a [&'a [&'a str]]),
}

impl WriteScope<'_> {
    fn restrict(self, set: FieldSet) -> FieldSet {
        match self {
            WriteScope::AllBut(&[]) => set,
            WriteScope::AllBut(paths) => set.outside(&FieldSet::of_fields(paths)),
            WriteScope::Only(patterns) => set.only(patterns),
        }
    }
}

/// Records in `new.metadata.managedFields` the changes made by a create (`old` is `None`) or an update. Both objects
/// must be in the same version.
pub fn update(
    versions: &dyn VersionConverter,
    old: Option<&Value>,
    new: &mut Value,
    writer: FieldManager<'_>,
) -> Result<(), Error> {
    let kept = || old.and_then(managers::read).unwrap_or_default();
    // An update of the main resource may supply managed fields: an empty list resets them, and a malformed one is
    // ignored.
    let (was_reset, mut managers) = match writer.subresource {
        "" => {
            let submitted = managers::read(new).filter(|submitted| !submitted.is_empty());
            (managers::is_reset(new), submitted.unwrap_or_else(kept))
        }
        _ => (false, kept()),
    };
    if was_reset {
        managers = ManagedFields::default();
    }
    // A new object is tracked from the start.
    let untracked = old.is_some() && managers.is_empty();
    managers::strip(new);
    if untracked {
        return Ok(());
    }
    reconcile(versions, &mut managers);
    // The old `managedFields` count as removed, which affects nobody because they have no manager.
    let mut found = changes(versions, old, new, &managers, writer)?;
    if !managers.is_empty() {
        managers.retain_versions(|version| versions.schema(version).is_some());
        managers.remove_fields(&by_version(&found, Comparison::all), None);
    }
    let taken = found.remove(writer.api_version).map(Comparison::into_changed);
    managers.add(writer, taken.unwrap_or_default().difference(&UNMANAGED));
    managers.cap();
    managers.write(new);
    Ok(())
}

/// Applies a configuration as `writer`: sets its fields, removes those that it set before and no longer names unless
/// others own them, and updates `managedFields`. For a create, `live` is `None`. The configuration and the result are
/// in the writer's version; the live object may be in another.
pub fn apply(
    versions: &dyn VersionConverter,
    live: Option<&Value>,
    config: &Value,
    writer: FieldManager<'_>,
    force: bool,
) -> Result<Value, Error> {
    check_config(config, writer)?;
    let schema = versions.schema(writer.api_version).ok_or_else(|| unserved(writer))?;

    let convert = |live| {
        versions
            .convert(live, writer.api_version)
            .ok_or_else(|| unserved(writer))
    };
    let converted = live.map(convert).transpose()?;
    let attempt = ApplyOperation {
        versions,
        node: SchemaNode::of_schema(schema),
        schema,
        writer,
        live: converted.as_deref(),
    };
    let read_managers = || {
        let mut managers = live.and_then(managers::read).unwrap_or_default();
        attempt.adopt(&mut managers)?;
        reconcile(versions, &mut managers);
        Ok::<_, Error>(managers)
    };
    let outcome = match attempt.run(read_managers()?, config, force)? {
        Err(conflicts) if writer.manager == last_applied::MANAGER => {
            let allowed = attempt.allowed().unwrap_or_default();
            let left = last_applied::remaining_conflicts(conflicts, &allowed);
            if left.is_empty() {
                attempt.run(read_managers()?, config, true)?
            } else {
                Err(left)
            }
        }
        outcome => outcome,
    };
    let mut merged = outcome.map_err(|conflicts| conflict(&conflicts))?;
    if writer.manager == last_applied::MANAGER {
        last_applied::update_annotation(&mut merged, config);
    }
    Ok(merged)
}

/// Merges a configuration into the live object as `apply` would, ignoring ownership. Atomic lists, maps and structs are
/// rejected, because their previous content would be lost.
pub fn merge(schema: KindSchema<'_>, live: &Value, config: &Value) -> Result<Value, Error> {
    let node = SchemaNode::of_schema(schema);
    let mut atomics = Vec::new();
    merge::atomics(node, config, "", &mut atomics)?;
    if !atomics.is_empty() {
        let paths = atomics.join(", ");
        return Err(Error::Malformed(format!(
            "may not mutate atomic arrays, maps or structs: {paths}"
        )));
    }
    Ok(merge::merge(node, Some(live), Some(config))?.unwrap_or_else(|| Value::Object(Map::new())))
}

struct ApplyOperation<'a> {
    versions: &'a dyn VersionConverter,
    schema: KindSchema<'a>,
    node: SchemaNode<'a>,
    writer: FieldManager<'a>,
    /// In the writer's version.
    live: Option<&'a Value>,
}

impl ApplyOperation<'_> {
    /// Assigns the fields of an untracked object to the `before-first-apply` manager.
    fn adopt(&self, managers: &mut ManagedFields) -> Result<(), Error> {
        let Some(live) = self.live.filter(|_| managers.is_empty()) else {
            return Ok(());
        };
        let all = compare(self.node, &empty(self.schema), live)?;
        let before = FieldManager {
            manager: BEFORE_FIRST_APPLY,
            ..self.writer
        };
        managers.add(before, self.writer.scope.restrict(all.changed()).difference(&UNMANAGED));
        Ok(())
    }

    /// Returns the merged object, or the conflicts that prevent the apply.
    fn run(&self, mut managers: ManagedFields, config: &Value, force: bool) -> Result<Result<Value, Conflicts>, Error> {
        let (node, writer) = (self.node, self.writer);
        let live = &*self.live.map_or_else(|| Cow::Owned(empty(self.schema)), Cow::Borrowed);
        let set = writer
            .scope
            .restrict(tree::field_set(node, config)?)
            .difference(&UNMANAGED);
        let last = managers.replace_applied(writer, set);
        let merged = merge::merge(node, Some(live), Some(config))?.unwrap_or_default();
        let mut merged = self.prune(merged, &managers, last)?;

        let found = changes(self.versions, self.live, &merged, &managers, writer)?;
        managers.retain_versions(|version| self.versions.schema(version).is_some());
        let conflicts = managers.conflicts(&by_version(&found, Comparison::changed), writer);
        if !force && !conflicts.is_empty() {
            return Ok(Err(conflicts));
        }
        managers.remove_fields(&by_version(&found, Comparison::all), Some(writer));
        if merged != *live {
            managers.touch_applied(writer);
        }
        managers::strip(&mut merged);
        managers.write(&mut merged);
        Ok(Ok(merged))
    }

    /// Removes the fields that the applier set last time and omits now, unless another manager owns them. Works in the
    /// version in which they were set.
    fn prune(&self, merged: Value, managers: &ManagedFields, last: Option<(String, FieldSet)>) -> Result<Value, Error> {
        let Some((version, last)) = last.filter(|(_, last)| !last.is_empty()) else {
            return Ok(merged);
        };
        let (Some(schema), Some(all)) = (self.versions.schema(&version), self.versions.convert(&merged, &version))
        else {
            return Ok(merged);
        };
        let node = SchemaNode::of_schema(schema);
        let last = tree::with_parents(node, &last);
        let mut left = tree::remove(node, &all, &last)?.unwrap_or_default();
        // Restore what other managers or this configuration own ...
        let others = managers.versions().into_iter().filter(|other| *other != version);
        for other in std::iter::once(version.as_str()).chain(others) {
            left = self.with_managed(&all, left, managers, other)?;
        }
        // ... and fields that the applier never owned.
        let Some(left) = self.versions.convert(&left, &version) else {
            return Ok(merged);
        };
        let fields = |value: &Value| Ok::<_, Error>(tree::with_parents(node, &tree::field_set(node, value)?));
        let gone = fields(&all)?.difference(&fields(&left)?).intersection(&last);
        // Removing the last label must not remove the name or server-set metadata.
        let gone = gone.difference(&UNMANAGED);
        let pruned = tree::remove(node, &all, &gone)?.unwrap_or_default();
        let pruned = self.versions.convert(&pruned, self.writer.api_version);
        Ok(pruned.map_or(merged, Cow::into_owned))
    }

    /// Adds back everything that is managed in this version.
    fn with_managed(&self, all: &Value, left: Value, managers: &ManagedFields, version: &str) -> Result<Value, Error> {
        let (Some(schema), Some(all), Some(kept)) = (
            self.versions.schema(version),
            self.versions.convert(all, version),
            self.versions.convert(&left, version),
        ) else {
            return Ok(left);
        };
        let node = SchemaNode::of_schema(schema);
        let fields = |value: &Value| Ok::<_, Error>(tree::with_parents(node, &tree::field_set(node, value)?));
        let managed = tree::with_parents(node, &managers.all(version));
        let gone = fields(&all)?.difference(&fields(&kept)?.union(&managed));
        Ok(tree::remove(node, &all, &gone)?.unwrap_or_default())
    }

    /// The fields unchanged since the last client-side apply, which may be taken over.
    fn allowed(&self) -> Option<FieldSet> {
        let live = self.live?;
        let last = last_applied::read(live)?;
        if last.get("apiVersion")?.as_str()? != self.writer.api_version {
            return None;
        }
        let fields = tree::field_set(self.node, &last).ok()?;
        let changed = compare(self.node, &last, live).ok()?;
        Some(fields.difference(&changed.all()))
    }
}

/// Each conflicting manager with the fields it owns that the configuration changes.
type Conflicts = Vec<(String, FieldSet)>;

fn unserved(writer: FieldManager<'_>) -> Error {
    Error::Malformed(format!("{} is not served", writer.api_version))
}

/// Go's zero value of the object, in which non-pointer structs are present.
fn empty(schema: KindSchema<'_>) -> Value {
    match schema {
        // Decoding an empty message cannot fail.
        KindSchema::Message(message) => codec::proto_to_value(message, &[]).unwrap_or_else(|_| json!({})),
        KindSchema::Shape(_) => json!({}),
    }
}

/// A manager of part of a now atomic value owns the whole value.
fn reconcile(versions: &dyn VersionConverter, managers: &mut ManagedFields) {
    managers.reconcile(|version, fields| {
        if let Some(schema) = versions.schema(version) {
            tree::reconcile(SchemaNode::of_schema(schema), fields);
        }
    });
}

/// The differences between two objects, in the writer's version and in every convertible version with managed fields.
fn changes(
    versions: &dyn VersionConverter,
    live: Option<&Value>,
    new: &Value,
    managers: &ManagedFields,
    writer: FieldManager<'_>,
) -> Result<BTreeMap<String, Comparison>, Error> {
    let mut found = BTreeMap::new();
    let mut wanted = managers.versions();
    wanted.insert(writer.api_version);
    for version in wanted {
        let (Some(schema), Some(new)) = (versions.schema(version), versions.convert(new, version)) else {
            continue;
        };
        let live = match live {
            Some(live) => versions.convert(live, version),
            None => Some(Cow::Owned(empty(schema))),
        };
        let Some(live) = live else { continue };
        let one = compare(SchemaNode::of_schema(schema), &live, &new)?;
        let one = Comparison {
            added: writer.scope.restrict(one.added),
            modified: writer.scope.restrict(one.modified),
            removed: writer.scope.restrict(one.removed),
        };
        found.insert(version.to_string(), one);
    }
    Ok(found)
}

fn by_version(
    found: &BTreeMap<String, Comparison>,
    fields: impl Fn(&Comparison) -> FieldSet,
) -> BTreeMap<String, FieldSet> {
    found
        .iter()
        .map(|(version, one)| (version.clone(), fields(one)))
        .collect()
}

fn check_config(config: &Value, writer: FieldManager<'_>) -> Result<(), Error> {
    let malformed = |text: String| Err(Error::Malformed(text));
    if !config.is_object() {
        return malformed("an applied configuration must be an object".into());
    }
    let version = config.get("apiVersion").and_then(Value::as_str).unwrap_or_default();
    if version != writer.api_version {
        return malformed(format!(
            "Incorrect version specified in apply patch. Specified patch version: {version}, expected: {}",
            writer.api_version
        ));
    }
    if config.at("/metadata/managedFields").is_some_and(Value::is_array) {
        return malformed("metadata.managedFields must be nil".into());
    }
    Ok(())
}

/// Formats the conflicts with upstream's wording, grouped and ordered by manager.
fn conflict(conflicts: &[(String, FieldSet)]) -> Error {
    let mut causes = Vec::new();
    let mut lines = Vec::new();
    for (manager, set) in conflicts {
        lines.push(format!("conflicts with {manager}:"));
        for path in set.paths() {
            lines.push(format!("- {path}"));
            causes.push(StatusCause {
                reason: Some("FieldManagerConflict".into()),
                message: Some(format!("conflict with {manager}")),
                field: Some(path),
            });
        }
    }
    let message = match &*causes {
        [
            StatusCause {
                message: Some(message),
                field: Some(path),
                ..
            },
        ] => {
            format!("Apply failed with 1 conflict: {message}: {path}")
        }
        many => format!("Apply failed with {} conflicts: {}", many.len(), lines.join("\n")),
    };
    Error::Conflict { message, causes }
}

#[cfg(test)]
mod operations;
#[cfg(test)]
mod tests;
