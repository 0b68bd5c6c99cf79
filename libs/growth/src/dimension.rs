//! Finds the ways in which an object can grow, and applies them.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use api::At;
use serde_json::{Value, json};

use crate::kind::{Errors, Kind};
use crate::shape::{Property, Shape};
use crate::{fragments, vary};

/// A string grows by this per item. The length is a multiple of four, to keep base64 valid.
const TEXT_UNIT: &str = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";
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
    /// What the seed lacks on the way to `pointer`, outermost first.
    absent: Vec<Rc<Addition>>,
    change: Change,
    /// The largest size known to be valid.
    pub accepted: Cell<usize>,
    /// The smallest size known to be invalid.
    pub rejected: Cell<usize>,
}

struct Addition {
    parent: String,
    fragment: Value,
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
    fn new(name: String, pointer: &str, absent: &[Rc<Addition>], change: Change) -> Self {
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

    fn add_absent_fields(&self, object: &mut Value) {
        for addition in &self.absent {
            if let Some(parent) = object.at_mut(&addition.parent) {
                fragments::merge(parent, &addition.fragment);
            }
        }
    }

    /// Why this dimension cannot be tested. A valid string or number that validation keeps from growing needs no test.
    pub fn obstacle(&self, kind: &Kind, seed: &Value) -> Option<Errors> {
        let mut object = seed.clone();
        self.add_absent_fields(&mut object);
        if let Err(errors) = kind.create(&object) {
            return Some(errors);
        }
        let is_scalar = matches!(self.change, Change::Text | Change::Integer);
        let is_covered = is_scalar || !self.valid_forms(kind, seed, &[]).is_empty();
        (!is_covered).then(|| Errors::from(["a second item is invalid".to_owned()]))
    }

    pub fn grow(&self, object: &mut Value, size: usize) {
        self.add_absent_fields(object);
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
            kind.create(&object).err().unwrap_or_default()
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

/// The dimensions of a kind's schema, valid or not.
#[derive(Default)]
pub(crate) struct SchemaDimensions {
    /// Those that are set in the seed, outermost first.
    pub present: Vec<Dimension>,
    /// All ways to grow each field, by a path such as `.spec.containers[].args`.
    pub by_field: BTreeMap<String, Vec<Dimension>>,
}

pub(crate) fn of_schema(kind: &Kind, seed: &Value, kept: &[String]) -> SchemaDimensions {
    let mut walker = SchemaWalker {
        kept,
        absent: Vec::new(),
        found: SchemaDimensions::default(),
    };
    walker.walk(&kind.shape(), seed, "", "");
    walker.found
}

struct SchemaWalker<'a> {
    kept: &'a [String],
    absent: Vec<Rc<Addition>>,
    found: SchemaDimensions,
}

impl SchemaWalker<'_> {
    fn record(&mut self, field: &str, name: &str, pointer: &str, change: Change) {
        if is_kept(name, self.kept) {
            return;
        }
        let dimension = Dimension::new(name.to_owned(), pointer, &self.absent, change);
        if dimension.is_in_seed() {
            self.found.present.push(dimension.clone());
        }
        self.found.by_field.entry(field.to_owned()).or_default().push(dimension);
    }

    fn walk(&mut self, shape: &Shape<'_>, value: &Value, pointer: &str, field: &str) {
        if NEVER_GROWN.contains(&pointer) {
            return;
        }
        match shape {
            Shape::Text => self.record(field, pointer, pointer, Change::Text),
            Shape::Integer => self.record(field, pointer, pointer, Change::Integer),
            Shape::List(item_shape) => {
                for (index, item) in value.as_array().into_iter().flatten().enumerate() {
                    let item_pointer = format!("{pointer}/{index}");
                    let change = Change::List {
                        item: item.clone(),
                        varied: Vec::new(),
                    };
                    self.record(field, &item_pointer, pointer, change);
                    self.walk(item_shape, item, &item_pointer, &format!("{field}[]"));
                }
            }
            Shape::Map(value_shape) => {
                for (key, value) in value.as_object().into_iter().flatten() {
                    let change = Change::Map {
                        key: key.clone(),
                        value: value.clone(),
                    };
                    self.record(field, &format!("{pointer}/{key}*"), pointer, change);
                    self.walk(value_shape, value, &vary::child(pointer, key), &format!("{field}[]"));
                }
            }
            Shape::Message(_) | Shape::Properties(_) => self.walk_object(&shape.properties(), value, pointer, field),
            Shape::Fixed(_) => {}
        }
    }

    fn walk_object(&mut self, properties: &[Property<'_>], object: &Value, pointer: &str, field: &str) {
        let mut additions = fragments::matching(properties);
        for property in properties {
            if object.get(property.name).is_some() {
                self.walk_property(property, object, pointer, field);
            } else {
                additions.push(json!({property.name: property.shape.example()}));
            }
        }
        for fragment in additions {
            let mut completed = object.clone();
            fragments::merge(&mut completed, &fragment);
            let added = Vec::from_iter(properties.iter().filter(|property| !fragment[property.name].is_null()));
            self.absent.push(Rc::new(Addition {
                parent: pointer.to_owned(),
                fragment,
            }));
            for property in added {
                self.walk_property(property, &completed, pointer, field);
            }
            self.absent.pop();
        }
    }

    fn walk_property(&mut self, property: &Property<'_>, object: &Value, pointer: &str, field: &str) {
        let name = property.name;
        self.walk(
            &property.shape,
            &object[name],
            &vary::child(pointer, name),
            &format!("{field}.{name}"),
        );
    }
}
