//! Computes the differences between two objects as field sets.

use super::Error;
use super::set::{self, FieldSet};
use super::tree::{SchemaNode, items, list, parts};
use serde_json::Value;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct Comparison {
    pub(super) added: FieldSet,
    pub(super) modified: FieldSet,
    pub(super) removed: FieldSet,
}

impl Comparison {
    /// Added and modified fields.
    pub(super) fn changed(&self) -> FieldSet {
        self.added.clone().union(&self.modified)
    }

    /// Consuming variant of [`Comparison::changed`].
    pub(super) fn into_changed(self) -> FieldSet {
        self.added.union(&self.modified)
    }

    pub(super) fn all(&self) -> FieldSet {
        self.changed().union(&self.removed)
    }
}

pub(super) fn compare(node: SchemaNode<'_>, old: &Value, new: &Value) -> Result<Comparison, Error> {
    let found = compare_at(node, Some(old), Some(new))?;
    Ok(Comparison {
        added: found.added.children,
        modified: found.modified.children,
        removed: found.removed.children,
    })
}

/// The differences at and below one path.
#[derive(Default)]
struct Differences {
    added: set::FieldSetNode,
    modified: set::FieldSetNode,
    removed: set::FieldSetNode,
}

impl Differences {
    fn put(&mut self, step: impl Fn() -> String, below: Differences) {
        self.added.children.put(&step, below.added);
        self.modified.children.put(&step, below.modified);
        self.removed.children.put(&step, below.removed);
    }
}

fn compare_at(node: SchemaNode<'_>, old: Option<&Value>, new: Option<&Value>) -> Result<Differences, Error> {
    let mut found = Differences::default();
    let (old, new) = match (old, new) {
        (None, None) => return Ok(found),
        (None, Some(new)) => {
            found.added = all_fields(node, new)?;
            return Ok(found);
        }
        (Some(old), None) => {
            found.removed = all_fields(node, old)?;
            return Ok(found);
        }
        (Some(old), Some(new)) if old == new => return Ok(found),
        (Some(old), Some(new)) => (old, new),
    };
    let has_parts = if node.is_list() {
        compare_items(node, old, new, &mut found)?
    } else {
        compare_members(node, old, new, &mut found)?
    };
    found.modified.member = !has_parts;
    Ok(found)
}

/// All fields at and below a path that only one of the objects has.
fn all_fields(node: SchemaNode<'_>, value: &Value) -> Result<set::FieldSetNode, Error> {
    let mut children = FieldSet::default();
    if node.is_list() {
        let mut items = items(node, list(Some(value)).unwrap_or_default())?;
        items.sort_by(|one, other| one.0.cmp(&other.0));
        for alike in items.chunk_by_mut(|one, other| one.0 == other.0) {
            let below = match alike {
                [(_, node, value)] => all_fields(*node, value)?,
                _ => set::FieldSetNode::leaf(),
            };
            children.put(|| std::mem::take(&mut alike[0].0), below);
        }
    } else if !node.is_leaf() {
        for (key, value) in parts(Some(value)).flatten().into_iter().flatten() {
            let below = match value {
                Value::Object(_) | Value::Array(_) => all_fields(node.child(key), value)?,
                _ => set::FieldSetNode::leaf(),
            };
            children.put(|| set::field(key), below);
        }
    }
    Ok(set::FieldSetNode { member: true, children })
}

/// Compares member by member; returns false for a leaf. Two empty values count as a leaf, so that empty and absent
/// remain distinct.
fn compare_members(node: SchemaNode<'_>, old: &Value, new: &Value, found: &mut Differences) -> Result<bool, Error> {
    let (false, Some(old), Some(new)) = (node.is_leaf(), parts(Some(old)), parts(Some(new))) else {
        return Ok(false);
    };
    for (key, value) in old.into_iter().flatten() {
        let after = new.and_then(|new| new.get(key));
        found.put(|| set::field(key), compare_at(node.child(key), Some(value), after)?);
    }
    for (key, value) in new.into_iter().flatten() {
        if old.is_none_or(|old| !old.contains_key(key)) {
            found.put(|| set::field(key), compare_at(node.child(key), None, Some(value))?);
        }
    }
    Ok(old.is_some() || new.is_some())
}

/// The items of a list that have the same key.
#[derive(Default)]
struct ItemsWithKey<'v> {
    all: Vec<&'v Value>,
}

impl<'v> ItemsWithKey<'v> {
    fn single(&self) -> Option<&'v Value> {
        self.all.first().copied()
    }

    fn has_duplicates(&self) -> bool {
        self.all.len() > 1
    }
}

/// Compares item by item. Items with duplicate keys count as one value.
fn compare_items(node: SchemaNode<'_>, old: &Value, new: &Value, found: &mut Differences) -> Result<bool, Error> {
    let (Some(old), Some(new)) = (list(Some(old)), list(Some(new))) else {
        return Ok(false);
    };
    let mut by_key: BTreeMap<String, (SchemaNode<'_>, [ItemsWithKey<'_>; 2])> = BTreeMap::new();
    for (side, list) in [old, new].into_iter().enumerate() {
        for (step, node, value) in items(node, list)? {
            let (_, sides) = by_key.entry(step).or_insert_with(|| (node, Default::default()));
            sides[side].all.push(value);
        }
    }
    for (step, (node, [old, new])) in &by_key {
        let mut below = match (old.has_duplicates(), new.has_duplicates()) {
            (false, false) => compare_at(*node, old.single(), new.single())?,
            (true, false) if !new.all.is_empty() => compare_at(*node, None, new.single())?,
            (false, true) if !old.all.is_empty() => compare_at(*node, old.single(), None)?,
            _ => Differences::default(),
        };
        match (old.has_duplicates(), new.has_duplicates()) {
            (false, false) => {}
            (true, true) => below.modified.member = old.all != new.all,
            (true, false) => below.removed.member = true,
            (false, true) => below.added.member = true,
        }
        found.put(|| step.clone(), below);
    }
    Ok(!by_key.is_empty())
}
