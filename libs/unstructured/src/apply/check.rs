//! Validates an applied configuration against the schema, including inside atomic values: undeclared fields could not
//! be managed.

use super::set;
use super::shape::{CustomSchema, KindSchema, ScalarType};
use super::tree::{self, SchemaNode};
use crate::codec;
use crate::go;
use crate::schema::{Field, FieldType, Message};
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use std::fmt::Display;

const MAX_ERRORS: usize = 100;

pub fn validate(schema: KindSchema<'_>, config: &Value) -> Vec<String> {
    let mut found = SchemaErrors::default();
    match schema {
        KindSchema::Message(message) => found.message(message, config, &""),
        KindSchema::Shape(shape) => found.shape(shape, config, &""),
    }
    found.0
}

#[derive(Default)]
struct SchemaErrors(Vec<String>);

impl SchemaErrors {
    fn add(&mut self, path: &dyn Display, why: impl Display) {
        if self.0.len() == MAX_ERRORS {
            return;
        }
        let path = path.to_string();
        self.0.push(if path.is_empty() {
            why.to_string()
        } else {
            format!("{path}: {why}")
        });
    }

    /// The members of an object; null has none.
    fn members<'v>(&mut self, value: &'v Value, path: &dyn Display) -> Option<&'v Map<String, Value>> {
        match value {
            Value::Null => None,
            Value::Object(members) => Some(members),
            other => {
                self.add(path, format!("expected map, got &{{{}}}", go::plain(other)));
                None
            }
        }
    }

    /// Checks every list item. Items of sets and keyed lists must be unique.
    fn list(
        &mut self,
        node: SchemaNode<'_>,
        value: &Value,
        path: &dyn Display,
        check: impl Fn(&mut Self, &Value, &dyn Display),
    ) {
        let list = match value {
            Value::Null => return,
            Value::Array(list) => list,
            other => return self.add(path, format!("expected list, got &{{{}}}", go::plain(other))),
        };
        let mut seen = BTreeSet::new();
        for (index, item) in list.iter().enumerate() {
            if !node.is_list() {
                check(self, item, &format_args!("{path}[{index}]"));
                continue;
            }
            let key = match tree::item(node, item) {
                Ok((key, _, _)) => key,
                Err(why) => return self.add(path, format!("element {index}: {why}")),
            };
            let step = set::format_step(&key);
            if !seen.insert(key.clone()) {
                self.add(path, format!("duplicate entries for key {step}"));
            }
            check(self, item, &format_args!("{path}{step}"));
        }
    }

    fn message(&mut self, message: &'static Message, value: &Value, path: &dyn Display) {
        for (key, value) in self.members(value, path).into_iter().flatten() {
            let path = format_args!("{path}.{key}");
            match message.field(key) {
                Some(field) => self.field(field, value, &path),
                None if codec::is_known(message, key) => self.scalar(ScalarType::Text, value, &path),
                // As upstream, stop checking the object at the first undeclared field.
                None => return self.add(&path, "field not declared in schema"),
            }
        }
    }

    fn field(&mut self, field: &'static Field, value: &Value, path: &dyn Display) {
        if field.repeated {
            let node = SchemaNode::of_field(field);
            return self.list(node, value, path, |faults, item, path| {
                faults.value(field.ty, item, path)
            });
        }
        self.value(field.ty, value, path);
    }

    fn value(&mut self, ty: FieldType, value: &Value, path: &dyn Display) {
        match ty {
            FieldType::Message(message) => self.message(message, value, path),
            FieldType::Map(inner) => {
                for (key, value) in self.members(value, path).into_iter().flatten() {
                    self.value(*inner, value, &format_args!("{path}.{key}"));
                }
            }
            FieldType::StringList => self.list(SchemaNode::Leaf, value, path, |faults, item, path| {
                faults.scalar(ScalarType::Text, item, path);
            }),
            FieldType::String | FieldType::Bytes => self.scalar(ScalarType::Text, value, path),
            FieldType::Bool => self.scalar(ScalarType::Bool, value, path),
            FieldType::Int32 | FieldType::Int64 | FieldType::Double => self.scalar(ScalarType::Number, value, path),
            FieldType::Quantity | FieldType::IntOrString | FieldType::Time | FieldType::MicroTime => {
                self.scalar(ScalarType::Any, value, path);
            }
            FieldType::RawJson
            | FieldType::SchemaOrBool(_)
            | FieldType::SchemaOrArray(_)
            | FieldType::SchemaOrStrings(_) => {}
        }
    }

    fn shape(&mut self, shape: &CustomSchema, value: &Value, path: &dyn Display) {
        match shape {
            CustomSchema::Scalar(scalar) => self.scalar(*scalar, value, path),
            CustomSchema::Atomic(inner) => self.shape(inner, value, path),
            CustomSchema::List(item) | CustomSchema::Keyed { item, .. } => {
                self.list(SchemaNode::of_shape(shape), value, path, |faults, value, path| {
                    faults.shape(item, value, path);
                });
            }
            CustomSchema::Set => self.list(SchemaNode::Set, value, path, |_, _, _| {}),
            CustomSchema::Fields { fields, open } => {
                for (key, value) in self.members(value, path).into_iter().flatten() {
                    let path = format_args!("{path}.{key}");
                    match fields.get(key) {
                        Some(shape) => self.shape(shape, value, &path),
                        None if *open => {}
                        None => return self.add(&path, "field not declared in schema"),
                    }
                }
            }
            CustomSchema::Entries(inner) => {
                for (key, value) in self.members(value, path).into_iter().flatten() {
                    self.shape(inner, value, &format_args!("{path}.{key}"));
                }
            }
            CustomSchema::Deduced => {}
            CustomSchema::Message(message) => self.message(message, value, path),
        }
    }

    fn scalar(&mut self, scalar: ScalarType, value: &Value, path: &dyn Display) {
        let got = || format!("got &{{{}}}", go::plain(value));
        let why = match (scalar, value) {
            (_, Value::Null)
            | (ScalarType::Text | ScalarType::Any, Value::String(_))
            | (ScalarType::Number | ScalarType::Any, Value::Number(_))
            | (ScalarType::Bool | ScalarType::Any, Value::Bool(_)) => return,
            (ScalarType::Text, _) => format!(
                "expected string, got &value.valueUnstructured{{Value:{}}}",
                go::syntax(value)
            ),
            (ScalarType::Number, _) => format!("expected numeric (int or float), got {}", go::type_name(value)),
            (ScalarType::Bool, _) => format!("expected boolean, {}", got()),
            (ScalarType::Any, _) => format!("expected any scalar, {}", got()),
        };
        self.add(path, why);
    }
}
