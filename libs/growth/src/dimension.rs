//! Finds the ways in which an object can grow, and applies them.

use std::cell::Cell;
use std::rc::Rc;

use api::At;
use serde_json::Value;

use crate::kind::Kind;
use crate::shape::Shape;
use crate::vary;

/// A string grows by this per item. The length is a multiple of four, to keep base64 valid.
const TEXT_UNIT: &str = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";
/// Ends the walk of recursive schemas.
const MAX_ABSENT_DEPTH: usize = 7;
/// Fields that the server sets, or that identify the object.
const NEVER_GROWN: [&str; 11] = [
    "/apiVersion",
    "/kind",
    "/status",
    "/metadata/name",
    "/metadata/namespace",
    "/metadata/uid",
    "/metadata/generation",
    "/metadata/resourceVersion",
    "/metadata/selfLink",
    "/metadata/managedFields",
    "/metadata/deletionGracePeriodSeconds",
];

#[derive(Clone)]
pub(crate) struct Dimension {
    pub name: String,
    pub pointer: String,
    /// The fields on the way to `pointer` that the seed lacks, outermost first.
    absent: Vec<AbsentField>,
    change: Change,
    /// The largest size known to be valid.
    pub accepted: Cell<usize>,
    /// The smallest size known to be invalid.
    pub rejected: Cell<usize>,
}

#[derive(Clone)]
struct AbsentField {
    parent: String,
    name: String,
    example: Value,
}

#[derive(Clone)]
enum Change {
    /// Appends copies of `item` that differ at the pointers in `varied`.
    List {
        item: Value,
        varied: Vec<String>,
    },
    Map {
        key: String,
        value: Value,
    },
    Text,
    Integer,
    Custom(Rc<dyn Fn(&mut Value, usize)>),
}

impl Dimension {
    fn new(name: String, pointer: &str, absent: &[AbsentField], change: Change) -> Self {
        Self {
            name,
            pointer: pointer.to_owned(),
            absent: absent.to_vec(),
            change,
            accepted: Cell::new(0),
            rejected: Cell::new(usize::MAX),
        }
    }

    pub fn custom(name: &str, grow: Rc<dyn Fn(&mut Value, usize)>) -> Self {
        Self::new(name.to_owned(), "", &[], Change::Custom(grow))
    }

    pub fn is_in_seed(&self) -> bool {
        self.absent.is_empty()
    }

    pub fn is_integer(&self) -> bool {
        matches!(self.change, Change::Integer)
    }

    pub fn is_custom(&self) -> bool {
        matches!(self.change, Change::Custom(_))
    }

    pub fn grow(&self, object: &mut Value, size: usize) {
        for field in &self.absent {
            if let Some(Value::Object(parent)) = object.at_mut(&field.parent) {
                parent.entry(&field.name).or_insert_with(|| field.example.clone());
            }
        }
        match (&self.change, object.at_mut(&self.pointer)) {
            (Change::List { item, varied }, Some(Value::Array(items))) => {
                for _ in 0..size {
                    let mut copy = item.clone();
                    for leaf in varied {
                        vary::value(copy.at_mut(leaf).expect("a leaf of the item"), items.len());
                    }
                    items.push(copy);
                }
            }
            (Change::Map { key, value }, Some(Value::Object(entries))) => {
                entries.extend((0..size).map(|index| (vary::text(key, index), value.clone())));
            }
            (Change::Text, Some(Value::String(text))) => text.push_str(&TEXT_UNIT.repeat(size)),
            (Change::Integer, Some(number)) => *number = size.into(),
            (Change::Custom(grow), Some(object)) => grow(object, size),
            _ => {}
        }
    }

    /// The forms of this dimension that validation accepts: none, one, or two for a list.
    pub fn valid_forms(&self, kind: &Kind, seed: &Value, kept: &[String]) -> Vec<Self> {
        let errors_of = |dimension: &Self, size| {
            let mut object = seed.clone();
            dimension.grow(&mut object, size);
            kind.create(object).err().unwrap_or_default()
        };
        let Change::List { item, .. } = &self.change else {
            // Strings that are limited to the length of a name are too short to matter.
            let size = if matches!(self.change, Change::Text) { 10 } else { 2 };
            let errors = errors_of(self, size);
            assert!(errors.is_empty() || !self.is_custom(), "{}: {errors:?}", self.name);
            return Vec::from_iter(errors.is_empty().then(|| self.clone()));
        };
        let form = |varied: &[String], label: &str| {
            let change = Change::List {
                item: item.clone(),
                varied: varied.to_vec(),
            };
            Self::new(format!("{}{label}", self.name), &self.pointer, &self.absent, change)
        };
        let mut errors = errors_of(self, 1);
        let mut required = Vec::new();
        let mut allowed = Vec::new();
        for leaf in vary::leaves(item, "") {
            if is_kept(&format!("{}{leaf}", self.name), kept) {
                continue;
            }
            allowed.push(leaf.clone());
            // A large index shows whether a number has a narrow range, like a weight.
            let mut probe = form(&allowed, "");
            if let Change::List { item, .. } = &mut probe.change
                && let Some(number @ Value::Number(_)) = item.at_mut(&leaf)
            {
                vary::value(number, 1_000);
            }
            let remaining = errors_of(&probe, 1);
            if !remaining.is_subset(&errors) {
                allowed.pop();
            } else if remaining.len() < errors.len() {
                required.push(leaf);
                errors = remaining;
            }
        }
        let mut forms = Vec::new();
        if errors.is_empty() {
            forms.push(form(&allowed, " (distinct)"));
            if required != allowed {
                forms.push(form(&required, " (copies)"));
            }
        }
        forms
    }
}

fn is_kept(pointer: &str, kept: &[String]) -> bool {
    let pointer = format!("{pointer}/");
    kept.iter().any(|suffix| pointer.contains(&format!("{suffix}/")))
}

/// Every dimension of the kind's schema, valid or not.
pub(crate) fn of_schema(kind: &Kind, seed: &Value, kept: &[String]) -> Vec<Dimension> {
    let mut found = Vec::new();
    walk(&kind.shape(), seed, "", &mut Vec::new(), &mut found);
    found.retain(|dimension| !is_kept(&dimension.name, kept));
    found
}

fn walk(shape: &Shape<'_>, value: &Value, pointer: &str, absent: &mut Vec<AbsentField>, found: &mut Vec<Dimension>) {
    if NEVER_GROWN.contains(&pointer) || absent.len() > MAX_ABSENT_DEPTH {
        return;
    }
    match shape {
        Shape::Text => found.push(Dimension::new(pointer.to_owned(), pointer, absent, Change::Text)),
        Shape::Integer => found.push(Dimension::new(pointer.to_owned(), pointer, absent, Change::Integer)),
        Shape::List(item_shape) => {
            for (index, item) in value.as_array().into_iter().flatten().enumerate() {
                let item_pointer = format!("{pointer}/{index}");
                let change = Change::List {
                    item: item.clone(),
                    varied: Vec::new(),
                };
                found.push(Dimension::new(item_pointer.clone(), pointer, absent, change));
                walk(item_shape, item, &item_pointer, absent, found);
            }
        }
        Shape::Map(value_shape) => {
            for (key, value) in value.as_object().into_iter().flatten() {
                let change = Change::Map {
                    key: key.clone(),
                    value: value.clone(),
                };
                found.push(Dimension::new(format!("{pointer}/{key}*"), pointer, absent, change));
                walk(value_shape, value, &vary::child(pointer, key), absent, found);
            }
        }
        Shape::Message(_) | Shape::Properties(_) => {
            for property in shape.properties() {
                let child = vary::child(pointer, property.name);
                if let Some(value) = value.get(property.name) {
                    walk(&property.shape, value, &child, absent, found);
                    continue;
                }
                let example = property.shape.example();
                absent.push(AbsentField {
                    parent: pointer.to_owned(),
                    name: property.name.to_owned(),
                    example: example.clone(),
                });
                walk(&property.shape, &example, &child, absent, found);
                absent.pop();
            }
        }
        Shape::Fixed(_) => {}
    }
}
