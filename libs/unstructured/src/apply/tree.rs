//! Server-side apply's view of an object: a tree whose inner nodes are structs, maps and keyed lists, and whose leaves
//! are scalars and atomic values.

use super::Error;
use super::set::{self, FieldSet};
use super::shape::{CustomSchema, KindSchema};
use crate::schema::{AbsentEncoding, Field, FieldType, ListType, Message};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// The schema at one position in the tree.
#[derive(Clone, Copy)]
pub(super) enum SchemaNode<'s> {
    Leaf,
    Struct(&'static Message),
    /// A map of scalars. Maps of messages occur in the API only as leaves.
    Map(FieldType),
    Set,
    Keyed(&'static [&'static str], &'static Message),
    /// This and the following variants are for custom resources.
    Fields(&'s BTreeMap<String, CustomSchema>, bool),
    Entries(&'s CustomSchema),
    Items(&'s [(String, Option<Value>)], &'s CustomSchema),
    Deduced,
}

impl<'s> SchemaNode<'s> {
    pub(super) fn of_schema(schema: KindSchema<'s>) -> Self {
        match schema {
            KindSchema::Message(message) => SchemaNode::Struct(message),
            KindSchema::Shape(shape) => SchemaNode::of_shape(shape),
        }
    }

    pub(super) fn of_shape(shape: &'s CustomSchema) -> Self {
        match shape {
            CustomSchema::Scalar(_) | CustomSchema::Atomic(_) | CustomSchema::List(_) => SchemaNode::Leaf,
            CustomSchema::Fields { fields, open } => SchemaNode::Fields(fields, *open),
            CustomSchema::Entries(inner) => SchemaNode::Entries(inner),
            CustomSchema::Set => SchemaNode::Set,
            CustomSchema::Keyed { keys, item } => SchemaNode::Items(keys, item),
            CustomSchema::Deduced => SchemaNode::Deduced,
            CustomSchema::Message(message) => SchemaNode::Struct(message),
        }
    }

    pub(super) fn of_field(field: &'static Field) -> Self {
        if field.repeated {
            return match (field.merge.list_type, field.ty) {
                (ListType::Set, _) => SchemaNode::Set,
                (ListType::Map { keys }, FieldType::Message(message)) => SchemaNode::Keyed(keys, message),
                _ => SchemaNode::Leaf,
            };
        }
        match field.ty {
            _ if field.merge.atomic => SchemaNode::Leaf,
            // A field may be granular although its type is atomic elsewhere.
            FieldType::Message(message) => SchemaNode::Struct(message),
            ty => SchemaNode::of_type(ty),
        }
    }

    /// A keyed list item may itself be atomic, as an owner reference is.
    fn of_item(message: &'static Message) -> Self {
        match message.atomic {
            true => SchemaNode::Leaf,
            false => SchemaNode::Struct(message),
        }
    }

    fn of_type(ty: FieldType) -> Self {
        match ty {
            FieldType::Message(message) if !message.atomic => SchemaNode::Struct(message),
            FieldType::Map(value) => SchemaNode::Map(*value),
            _ => SchemaNode::Leaf,
        }
    }

    pub(super) fn child(self, key: &str) -> Self {
        match self {
            SchemaNode::Struct(message) => message.field(key).map_or(SchemaNode::Leaf, SchemaNode::of_field),
            SchemaNode::Map(ty) => SchemaNode::of_type(ty),
            SchemaNode::Fields(fields, open) => match fields.get(key) {
                Some(shape) => SchemaNode::of_shape(shape),
                None if open => SchemaNode::Deduced,
                None => SchemaNode::Leaf,
            },
            SchemaNode::Entries(shape) => SchemaNode::of_shape(shape),
            SchemaNode::Deduced => SchemaNode::Deduced,
            _ => SchemaNode::Leaf,
        }
    }

    /// The schema of the child at `step`.
    fn below(self, step: &str) -> Self {
        match (self, step.strip_prefix("f:")) {
            (SchemaNode::Keyed(_, message), None) => SchemaNode::of_item(message),
            (SchemaNode::Items(_, shape), None) => SchemaNode::of_shape(shape),
            (node, Some(name)) if !node.is_list() => node.child(name),
            _ => SchemaNode::Leaf,
        }
    }

    /// Resolves the node for a concrete value: a deduced node is a leaf unless the value is an object.
    fn holding(self, value: &Value) -> Self {
        match self {
            SchemaNode::Deduced if !value.is_object() => SchemaNode::Leaf,
            node => node,
        }
    }

    /// Whether the keys at this node are struct fields rather than map keys.
    fn has_fields(self, key: &str) -> bool {
        match self {
            SchemaNode::Struct(message) => message.field(key).is_some(),
            SchemaNode::Fields(fields, _) => fields.contains_key(key),
            _ => false,
        }
    }

    /// Whether the schema defines this key.
    fn knows(self, key: &str) -> bool {
        match self {
            SchemaNode::Struct(message) => message.field(key).is_some(),
            SchemaNode::Fields(fields, open) => open || fields.contains_key(key),
            _ => true,
        }
    }

    pub(super) fn is_leaf(self) -> bool {
        matches!(self, SchemaNode::Leaf)
    }

    pub(super) fn is_list(self) -> bool {
        matches!(self, SchemaNode::Set | SchemaNode::Keyed(..) | SchemaNode::Items(..))
    }
}

/// An item of a list: the step that leads to it, its node and its value.
pub(super) type Item<'s, 'v> = (String, SchemaNode<'s>, &'v Value);

pub(super) fn items<'s, 'v>(node: SchemaNode<'s>, list: &'v [Value]) -> Result<Vec<Item<'s, 'v>>, Error> {
    let item = |(index, item)| {
        let wrong = |why| Error::Malformed(format!("element {index}: {why}"));
        self::item(node, item).map_err(wrong)
    };
    list.iter().enumerate().map(item).collect()
}

/// Computes the key of a list item, or why it has none.
pub(super) fn item<'s, 'v>(node: SchemaNode<'s>, item: &'v Value) -> Result<Item<'s, 'v>, String> {
    match node {
        SchemaNode::Keyed(keys, message) => {
            if let [key] = keys
                && let Some(text) = item.get(key).and_then(Value::as_str).filter(|text| set::is_plain(text))
            {
                let step = ["k:{\"", key, "\":\"", text, "\"}"].concat();
                return Ok((step, SchemaNode::of_item(message), item));
            }
            let keys = keys.iter().map(|key| (*key, message.field(key).and_then(default)));
            Ok((keyed_step(keys, item)?, SchemaNode::of_item(message), item))
        }
        SchemaNode::Items(keys, shape) => {
            let keys = keys.iter().map(|(key, default)| (key.as_str(), default.clone()));
            Ok((keyed_step(keys, item)?, SchemaNode::of_shape(shape), item))
        }
        _ => match item {
            Value::Object(_) => Err("associative list without keys has an element that's a map type".into()),
            Value::Array(_) => Err("not supported: associative list with lists as elements".into()),
            Value::Null => Err("associative list without keys has an element that's an explicit null".into()),
            _ => Ok((set::item(item), SchemaNode::Leaf, item)),
        },
    }
}

/// The default of a key field that an item omits. A field that Go always serializes defaults to zero.
fn default(key: &Field) -> Option<Value> {
    match (key.merge.default, key.absent, key.ty) {
        (Some(json), ..) => serde_json::from_str(json).ok(),
        (None, AbsentEncoding::Zero, FieldType::String) => Some("".into()),
        (None, AbsentEncoding::Zero, FieldType::Int32 | FieldType::Int64) => Some(0.into()),
        _ => None,
    }
}

fn keyed_step<'k>(
    keys: impl Iterator<Item = (&'k str, Option<Value>)> + Clone,
    item: &Value,
) -> Result<String, String> {
    let members = match item {
        Value::Object(members) => members,
        Value::Null => return Err("associative list with keys may not have a null element".into()),
        _ => return Err("associative list with keys may not have non-map elements".into()),
    };
    let mut found = Map::new();
    for (key, default) in keys.clone() {
        let value = members.get(key).cloned().or(default);
        found.extend(value.map(|value| (key.to_string(), value)));
    }
    if found.is_empty() {
        let names: Vec<_> = keys.map(|(key, _)| format!("{key:?}")).collect();
        return Err(format!(
            "associative list with keys has an element that omits all key fields [{}] (and doesn't have default values for any key fields)",
            names.join(" ")
        ));
    }
    Ok(set::keyed(found))
}

fn members(value: &Value) -> Option<&Map<String, Value>> {
    value.as_object()
}

/// The members of an object, `Some(None)` for null, or `None` for other values.
pub(super) fn parts(value: Option<&Value>) -> Option<Option<&Map<String, Value>>> {
    match value {
        None | Some(Value::Null) => Some(None),
        Some(Value::Object(members)) => Some(Some(members).filter(|members| !members.is_empty())),
        Some(_) => None,
    }
}

/// The items of a list, none for null; `None` for other values.
pub(super) fn list(value: Option<&Value>) -> Option<&[Value]> {
    match value {
        None | Some(Value::Null) => Some(&[]),
        Some(Value::Array(list)) => Some(list),
        Some(_) => None,
    }
}

/// The fields that a configuration sets.
pub(super) fn field_set(node: SchemaNode<'_>, value: &Value) -> Result<FieldSet, Error> {
    let mut found = FieldSet::default();
    match (node.holding(value), value) {
        (SchemaNode::Leaf, _) => {}
        (node, Value::Object(fields)) if !node.is_list() => {
            for (key, child) in fields {
                let below = node.child(key);
                let is_empty = child.is_null() || members(child).is_some_and(Map::is_empty);
                let member = below.holding(child).is_leaf() || is_empty || !node.has_fields(key);
                let children = field_set(below, child)?;
                found.put(|| set::field(key), set::FieldSetNode { member, children });
            }
        }
        (node, Value::Array(list)) if node.is_list() => {
            let mut items = items(node, list)?;
            items.sort_by(|one, other| one.0.cmp(&other.0));
            for alike in items.chunk_by(|one, other| one.0 == other.0) {
                let children = match alike {
                    [(_, node, item)] => field_set(*node, item)?,
                    // Items with duplicate keys are treated as one atomic value.
                    _ => FieldSet::default(),
                };
                found.put(|| alike[0].0.clone(), set::FieldSetNode { member: true, children });
            }
        }
        // A null or wrongly typed value where a struct or list is expected.
        _ => {}
    }
    Ok(found)
}

/// Adds the parent fields of each path: owning a struct's field implies owning the struct. Map keys and list items are
/// owned only when named.
pub(super) fn with_parents(node: SchemaNode<'_>, set: &FieldSet) -> FieldSet {
    let mut out = FieldSet::default();
    for (step, below) in set.nodes() {
        let children = with_parents(node.below(step), &below.children);
        let is_field = step.strip_prefix("f:").is_some_and(|name| node.has_fields(name));
        let member = below.member || (is_field && !below.children.is_empty());
        out.put(|| step.to_owned(), set::FieldSetNode { member, children });
    }
    out
}

/// Reconciles the set with the current schema: a manager of part of a now atomic value owns the whole value.
pub(super) fn reconcile(node: SchemaNode<'_>, set: &mut FieldSet) {
    for (step, below) in set.nodes_mut().filter(|(_, below)| !below.children.is_empty()) {
        let is_known = || step.strip_prefix("f:").is_none_or(|name| node.knows(name));
        match node.below(step) {
            SchemaNode::Leaf if is_known() => *below = set::FieldSetNode::leaf(),
            SchemaNode::Leaf | SchemaNode::Deduced => {}
            inner => reconcile(inner, &mut below.children),
        }
    }
}

/// Builds an object or list from its children; `None` if there are none.
pub(super) fn rebuilt(node: SchemaNode<'_>, children: Vec<(String, Value)>) -> Option<Value> {
    if children.is_empty() {
        return None;
    }
    Some(if node.is_list() {
        children.into_iter().map(|(_, value)| value).collect()
    } else {
        let named = |(step, value): (String, Value)| (step.strip_prefix("f:").unwrap_or(&step).to_string(), value);
        children.into_iter().map(named).collect()
    })
}

/// Removes the paths in the set, and any container that becomes empty as a result.
pub(super) fn remove(node: SchemaNode<'_>, value: &Value, removed: &FieldSet) -> Result<Option<Value>, Error> {
    let steps: Vec<(String, SchemaNode<'_>, &Value)> = match (node.holding(value), value) {
        (SchemaNode::Leaf, _) => return Ok(Some(value.clone())),
        (node, Value::Object(children)) if !node.is_list() => children
            .iter()
            .map(|(key, value)| (set::field(key), node.child(key), value))
            .collect(),
        (node, Value::Array(list)) if node.is_list() => items(node, list)?,
        _ => return Ok(Some(value.clone())),
    };
    let mut kept = Vec::with_capacity(steps.len());
    for (step, node, value) in steps.into_iter().filter(|(step, _, _)| !removed.has(step)) {
        let rest = match removed.below(&step) {
            Some(below) => remove(node, value, below)?,
            None => Some(value.clone()),
        };
        kept.extend(rest.map(|value| (step, value)));
    }
    Ok(rebuilt(node, kept))
}
