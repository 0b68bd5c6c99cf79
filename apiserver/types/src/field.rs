//! A cursor over a JSON object that tracks its path, so that validation is declarative and reports upstream's field
//! paths. Paths are formatted only when there is an error. Also has the helpers for defaulting.

use std::collections::HashMap;
use std::fmt;

use api::{At, FieldError, FieldErrorKind};
use serde_json::{Map, Value};

pub use crate::error_list::ErrorList;

static NULL: Value = Value::Null;
static EMPTY_STRING: Value = Value::String(String::new());

#[derive(Clone, Copy, Debug)]
enum PathSegment<'a> {
    Root(&'a str),
    Name(&'a str),
    Index(usize),
    Key(&'a str),
}

/// A value and its path. A missing field is a cursor on null, so reading never fails.
#[derive(Clone, Copy, Debug)]
pub struct FieldCursor<'a> {
    parent: Option<&'a FieldCursor<'a>>,
    step: PathSegment<'a>,
    /// Null if the field is missing.
    pub value: &'a Value,
}

impl fmt::Display for FieldCursor<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(parent) = self.parent {
            parent.fmt(f)?;
        }
        let dot = if self.parent.is_some_and(|p| !p.is_nameless()) {
            "."
        } else {
            ""
        };
        match self.step {
            PathSegment::Root(name) => f.write_str(name),
            PathSegment::Name(name) => write!(f, "{dot}{name}"),
            PathSegment::Index(index) => write!(f, "[{index}]"),
            PathSegment::Key(key) => write!(f, "[{key}]"),
        }
    }
}

impl<'a> FieldCursor<'a> {
    /// A cursor on the object itself (empty path), or on a part of it at a known path (`spec.template`).
    pub fn root(path: &'a str, value: &'a Value) -> FieldCursor<'a> {
        FieldCursor {
            parent: None,
            step: PathSegment::Root(path),
            value,
        }
    }

    /// The same path with a different value to report, such as an entry's key or a placeholder for a secret.
    pub fn with_value(self, value: &'a Value) -> FieldCursor<'a> {
        FieldCursor { value, ..self }
    }

    fn is_nameless(&self) -> bool {
        matches!(self.step, PathSegment::Root(""))
    }

    pub fn get(&'a self, name: &'a str) -> FieldCursor<'a> {
        FieldCursor {
            parent: Some(self),
            step: PathSegment::Name(name),
            value: self.value.get(name).unwrap_or(&NULL),
        }
    }

    pub fn items(&'a self) -> impl Iterator<Item = FieldCursor<'a>> {
        let list = self.value.as_array().map(Vec::as_slice).unwrap_or_default();
        list.iter().enumerate().map(|(i, value)| FieldCursor {
            parent: Some(self),
            step: PathSegment::Index(i),
            value,
        })
    }

    pub fn entries(&'a self) -> impl Iterator<Item = (&'a str, FieldCursor<'a>)> {
        let map = self.value.as_object();
        map.into_iter().flatten().map(|(key, value)| {
            (
                key.as_str(),
                FieldCursor {
                    parent: Some(self),
                    step: PathSegment::Key(key),
                    value,
                },
            )
        })
    }

    /// The entry of a map, printed as `[key]`.
    pub fn key(&'a self, key: &'a str) -> FieldCursor<'a> {
        FieldCursor {
            parent: Some(self),
            step: PathSegment::Key(key),
            value: self.value.get(key).unwrap_or(&NULL),
        }
    }

    pub fn exists(&self) -> bool {
        !self.value.is_null()
    }

    /// Missing, or an empty string, list or map.
    pub fn is_empty(&self) -> bool {
        match self.value {
            Value::Null => true,
            Value::String(s) => s.is_empty(),
            Value::Array(a) => a.is_empty(),
            Value::Object(o) => o.is_empty(),
            _ => false,
        }
    }

    /// The string, or empty.
    pub fn str(&self) -> &'a str {
        self.value.as_str().unwrap_or_default()
    }

    pub fn int(&self) -> Option<i64> {
        self.value.as_i64()
    }

    /// False if missing.
    pub fn bool(&self) -> bool {
        self.value.as_bool().unwrap_or(false)
    }

    /// The number, or 0.
    pub fn number(&self) -> i64 {
        self.int().unwrap_or(0)
    }

    pub fn len(&self) -> usize {
        match self.value {
            Value::Array(a) => a.len(),
            Value::Object(o) => o.len(),
            _ => 0,
        }
    }

    /// The value to report; a missing one is shown as an empty string.
    fn reported_value(&self) -> &'a Value {
        if self.exists() { self.value } else { &EMPTY_STRING }
    }

    fn report(&self, errors: &mut ErrorList, kind: FieldErrorKind, bad: Option<&Value>, detail: String) {
        errors.push_with(|| FieldError {
            kind,
            field: self.to_string(),
            bad_value: bad.cloned(),
            detail,
            rule: None,
        });
    }

    /// `Required value[: detail]`
    pub fn required(&self, errors: &mut ErrorList, detail: &str) {
        self.report(errors, FieldErrorKind::Required, None, detail.to_owned());
    }

    /// `Invalid value: <value>: detail`
    pub fn invalid(&self, errors: &mut ErrorList, detail: impl Into<String>) {
        self.report(
            errors,
            FieldErrorKind::Invalid,
            Some(self.reported_value()),
            detail.into(),
        );
    }

    /// One `Invalid value` error per message.
    pub fn invalid_all(&self, errors: &mut ErrorList, details: Vec<String>) {
        for detail in details {
            self.invalid(errors, detail);
        }
    }

    /// `Forbidden: detail`
    pub fn forbidden(&self, errors: &mut ErrorList, detail: &str) {
        self.report(errors, FieldErrorKind::Forbidden, None, detail.to_owned());
    }

    /// `Duplicate value: <value>`
    pub fn duplicate(&self, errors: &mut ErrorList) {
        self.report(errors, FieldErrorKind::Duplicate, Some(self.value), String::new());
    }

    /// `Duplicate value: <value>: detail`, with a value that identifies the item.
    pub fn duplicate_of(&self, errors: &mut ErrorList, value: impl Into<Value>, detail: &str) {
        self.report(
            errors,
            FieldErrorKind::Duplicate,
            Some(&value.into()),
            detail.to_owned(),
        );
    }

    /// Like `duplicate_of`, with a preformatted value, because upstream prints its Go types in field order.
    pub fn duplicate_formatted(&self, errors: &mut ErrorList, value: &str, detail: &str) {
        let colon = if detail.is_empty() { "" } else { ": " };
        self.report(
            errors,
            FieldErrorKind::Duplicate,
            None,
            format!("{value}{colon}{detail}"),
        );
    }

    /// `Invalid value: <value>: detail`, reporting `value` instead of this field's value.
    pub fn invalid_as(&self, errors: &mut ErrorList, value: impl Into<Value>, detail: impl Into<String>) {
        self.report(errors, FieldErrorKind::Invalid, Some(&value.into()), detail.into());
    }

    /// `Invalid value: detail`, for a value that is too large to show.
    pub fn invalid_without_value(&self, errors: &mut ErrorList, detail: &str) {
        self.report(errors, FieldErrorKind::Invalid, None, detail.to_owned());
    }

    /// `Not found: <value>`
    pub fn not_found(&self, errors: &mut ErrorList) {
        self.report(errors, FieldErrorKind::NotFound, Some(self.value), String::new());
    }

    /// `Too long: may not be more than <n> bytes`
    pub fn too_long(&self, errors: &mut ErrorList, max: usize) {
        self.report(
            errors,
            FieldErrorKind::TooLong,
            Some(&EMPTY_STRING),
            format!("may not be more than {max} bytes"),
        );
    }

    /// `Unsupported value: <value>: supported values: "A", "B"`
    pub fn not_supported(&self, errors: &mut ErrorList, supported: &[&str]) {
        let list: Vec<String> = supported.iter().map(|s| format!("{s:?}")).collect();
        self.report(
            errors,
            FieldErrorKind::NotSupported,
            Some(self.reported_value()),
            format!("supported values: {}", list.join(", ")),
        );
    }

    /// Reports each of the fields that is missing or empty.
    pub fn require(&self, errors: &mut ErrorList, names: &[&str]) {
        for name in names {
            let field = self.get(name);
            if field.is_empty() {
                field.required(errors, "");
            }
        }
    }

    /// Validates the string with `check`.
    pub fn check(&self, errors: &mut ErrorList, check: fn(&str) -> Vec<String>) {
        for detail in check(self.str()) {
            self.invalid_as(errors, self.str(), detail);
        }
    }

    /// Like `check`, but skips an empty string.
    pub fn check_if_set(&self, errors: &mut ErrorList, check: fn(&str) -> Vec<String>) {
        if !self.is_empty() {
            self.check(errors, check);
        }
    }

    /// Requires a non-empty string and validates it with `check`.
    pub fn required_check(&self, errors: &mut ErrorList, check: fn(&str) -> Vec<String>) {
        if self.is_empty() {
            self.required(errors, "");
        } else {
            self.check(errors, check);
        }
    }

    /// Reports a number outside of a range; missing counts as 0.
    pub fn in_range(&self, errors: &mut ErrorList, low: i64, high: i64) {
        let number = self.number();
        for detail in api::names::in_range(number, low, high) {
            self.invalid_as(errors, number, detail);
        }
    }

    /// Like `in_range`, but skips a missing number.
    pub fn in_range_if_set(&self, errors: &mut ErrorList, low: i64, high: i64) {
        if self.exists() {
            self.in_range(errors, low, high);
        }
    }

    /// Reports a list or map with more than `max` entries.
    pub fn too_many(&self, errors: &mut ErrorList, max: usize) {
        if self.len() > max {
            errors.push(FieldError::too_many(self.to_string(), self.len(), max));
        }
    }

    /// Like `one_of`, but skips a missing value.
    pub fn one_of_if_set(&self, errors: &mut ErrorList, supported: &[&str]) {
        if self.exists() {
            self.one_of(errors, supported);
        }
    }

    /// Reports a string that is not one of the supported values.
    pub fn one_of(&self, errors: &mut ErrorList, supported: &[&str]) {
        if !supported.contains(&self.str()) {
            self.not_supported(errors, supported);
        }
    }

    /// Requires a non-empty string that is one of the supported values.
    pub fn required_one_of(&self, errors: &mut ErrorList, supported: &[&str]) {
        if self.is_empty() {
            self.required(errors, "")
        } else {
            self.one_of(errors, supported)
        }
    }

    /// Reports a negative number; missing is fine.
    pub fn non_negative(&self, errors: &mut ErrorList) {
        if self.int().is_some_and(|n| n < 0) {
            self.invalid(errors, "must be greater than or equal to 0");
        }
    }

    /// Reports a value that differs from `old`.
    pub fn immutable(&self, errors: &mut ErrorList, old: &Value) {
        if !semantically_equal(self.value, old) {
            let shown = match (self.value, old) {
                // How Go prints a nil pointer.
                (Value::Null, Value::String(_) | Value::Number(_) | Value::Bool(_)) => "null".into(),
                (value, _) => value.clone(),
            };
            self.invalid_as(errors, shown, IMMUTABLE);
        }
    }

    /// Like [`Self::immutable`], for the fields whose value upstream shows as `null`.
    pub fn immutable_without_value(&self, errors: &mut ErrorList, old: &Value) {
        if !semantically_equal(self.value, old) {
            self.invalid_as(errors, Value::Null, IMMUTABLE);
        }
    }

    /// Reports each element, or its field `name`, that equals an earlier one. An absent value counts as `""`.
    pub fn no_duplicates(&self, errors: &mut ErrorList, name: &str) {
        self.for_each_duplicate(name, |_| true, |_, field, value| field.duplicate_of(errors, value, ""));
    }

    /// Like [`Self::no_duplicates`], but empty values may repeat.
    pub fn no_duplicates_unless_empty(&self, errors: &mut ErrorList, name: &str) {
        self.for_each_duplicate(
            name,
            |field| !field.is_empty(),
            |_, field, value| field.duplicate_of(errors, value, ""),
        );
    }

    /// Like [`Self::no_duplicates`], but the error has the element's path, as for the key of a list map.
    pub fn no_duplicate_keys(&self, errors: &mut ErrorList, name: &str) {
        self.for_each_duplicate(name, |_| true, |item, _, value| item.duplicate_of(errors, value, ""));
    }

    /// `report` gets the element, its field `name` and that field's value.
    fn for_each_duplicate(
        &self,
        name: &str,
        is_compared: fn(&FieldCursor<'_>) -> bool,
        mut report: impl FnMut(&FieldCursor<'_>, &FieldCursor<'_>, Value),
    ) {
        let mut seen = std::collections::HashSet::new();
        let missing = Value::from("");
        for item in self.items() {
            let field = if name.is_empty() { item } else { item.get(name) };
            let value = if field.exists() { field.value } else { &missing };
            if is_compared(&field) && !seen.insert(value.to_string()) {
                report(&item, &field, value.clone());
            }
        }
    }
}

pub const IMMUTABLE: &str = "field is immutable";

/// Semantic equality: an empty list, an empty map and null are equal.
pub fn semantically_equal(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Object(a), Value::Object(b)) if a.keys().eq(b.keys()) => {
            a.values().zip(b.values()).all(|(a, b)| semantically_equal(a, b))
        }
        (Value::Object(a), Value::Object(b)) => {
            // Compare shared keys only once; twice per level would be exponential in the depth.
            a.iter()
                .all(|(key, value)| semantically_equal(value, b.get(key).unwrap_or(&NULL)))
                && b.iter().all(|(key, value)| a.contains_key(key) || is_unset(value))
        }
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| semantically_equal(a, b))
        }
        (a, b) => a == b || (is_unset(a) && is_unset(b)),
    }
}

pub fn port_number(field: &FieldCursor<'_>, errors: &mut ErrorList) {
    field.in_range(errors, 1, 65535);
}

/// Validates a port number or name.
pub fn port_number_or_name(field: &FieldCursor<'_>, errors: &mut ErrorList) {
    match field.value {
        Value::String(_) => field.check(errors, api::names::port_name),
        _ => port_number(field, errors),
    }
}

/// Validates a percentage or a non-negative integer (`maxSurge`, `minAvailable`).
pub fn int_or_percent(field: &FieldCursor<'_>, errors: &mut ErrorList) {
    match field.value {
        Value::Null => {}
        Value::Number(_) => field.non_negative(errors),
        _ if percent(field.value).is_none() => {
            field.invalid(errors, "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', regex used for validation is '[0-9]+%')");
        }
        _ => {}
    }
}

/// Parses a percentage such as `25%`.
pub fn percent(value: &Value) -> Option<i64> {
    let digits = value.as_str()?.strip_suffix('%')?;
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    digits.parse().ok()
}

/// Whether a value counts as unset for a non-pointer field of upstream's Go types.
fn is_zero(value: &Value) -> bool {
    matches!(value, Value::Null) || value.as_str() == Some("") || value.as_i64() == Some(0)
}

/// Null, an empty list or an empty map.
pub fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.is_empty(),
        _ => false,
    }
}

/// Sets a field that is missing.
pub fn default(object: &mut Value, field: &str, value: impl Into<Value>) {
    if let Some(map) = object.as_object_mut()
        && map.get(field).is_none_or(Value::is_null)
    {
        map.insert(field.to_owned(), value.into());
    }
}

/// Sets a field that is missing, empty or zero: upstream's defaulting rule for non-pointer fields.
pub fn default_zero(object: &mut Value, field: &str, value: impl Into<Value>) {
    if let Some(map) = object.as_object_mut()
        && map.get(field).is_none_or(is_zero)
    {
        map.insert(field.to_owned(), value.into());
    }
}

/// Mutable iterator over a list field.
pub fn each<'a>(object: &'a mut Value, field: &str) -> impl Iterator<Item = &'a mut Value> {
    object
        .get_mut(field)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
}

/// The object at a field, created if missing. `None` only if the parent is not an object.
pub fn ensure<'a>(object: &'a mut Value, field: &str) -> Option<&'a mut Value> {
    let entry = object.as_object_mut()?.entry(field).or_insert(Value::Null);
    if entry.is_null() {
        *entry = Value::Object(Map::new());
    }
    Some(entry)
}

pub fn set(object: &mut Value, field: &str, value: impl Into<Value>) {
    if let Some(map) = object.as_object_mut() {
        map.insert(field.to_owned(), value.into());
    }
}

/// The string at a JSON pointer, or empty.
pub fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.at(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// Number at a JSON pointer, or 0.
pub fn number(object: &Value, pointer: &str) -> i64 {
    object.at(pointer).and_then(Value::as_i64).unwrap_or_default()
}

/// Indexes a list's items by `name`. The first of two duplicates wins.
pub fn by_name(items: &[Value]) -> HashMap<&str, &Value> {
    items.iter().rev().map(|item| (text(item, "/name"), item)).collect()
}

/// The list at a JSON pointer, or an empty one.
pub fn list<'a>(object: &'a Value, pointer: &str) -> &'a [Value] {
    object
        .at(pointer)
        .and_then(Value::as_array)
        .map(Vec::as_slice)
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn errors_report_field_paths() {
        let object = json!({"spec": {"containers": [{"env": [{"name": "A"}]}], "labels": {"a.b/c": "x"}}});
        let root = FieldCursor::root("", &object);
        let spec = root.get("spec");
        let containers = spec.get("containers");
        let first = containers.items().next().unwrap_or(root);
        assert_eq!(first.get("env").to_string(), "spec.containers[0].env");
        let labels = spec.get("labels");
        assert_eq!(labels.key("a.b/c").to_string(), "spec.labels[a.b/c]");
        assert_eq!(
            FieldCursor::root("spec.template", &object).get("spec").to_string(),
            "spec.template.spec"
        );
        assert!(!spec.get("missing").get("deeper").exists());
    }

    #[test]
    fn deep_values_are_compared_once() {
        let deep = |inner: Value| (0..100).fold(inner, |inner, _| json!({"a": inner}));
        let one = deep(json!({"b": 1, "c": []}));
        assert!(semantically_equal(&one, &deep(json!({"b": 1, "d": {}}))));
        assert!(!semantically_equal(&one, &deep(json!({"b": 1, "d": 0}))));
        assert!(!semantically_equal(&one, &deep(json!({}))));
    }

    #[test]
    fn defaults_keep_existing_values() {
        let mut object = json!({"a": "", "b": 0, "c": null, "d": "x"});
        default(&mut object, "a", "set");
        default_zero(&mut object, "b", 5);
        default(&mut object, "c", true);
        default_zero(&mut object, "d", "y");
        default_zero(&mut object, "e", "new");
        assert_eq!(object, json!({"a": "", "b": 5, "c": true, "d": "x", "e": "new"}));
    }
}
