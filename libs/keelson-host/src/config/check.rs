//! Checks a document against the schema, so that `keelson` and editors accept the same keys.
//!
//! Only the keywords that the schema uses are implemented. Messages never quote a free-form value, which may be a
//! password.

use serde_json::{Map, Value};

use super::formats;
use super::schema::{SCHEMA, strings};

/// A mistake at a key such as `hosts[1].address`.
#[derive(Debug, PartialEq)]
pub struct Problem {
    pub key: String,
    pub message: String,
}

impl Problem {
    pub(crate) fn new(key: impl ToString, message: impl ToString) -> Self {
        Self {
            key: key.to_string(),
            message: message.to_string(),
        }
    }
}

pub fn child_key(parent: &str, name: &str) -> String {
    match parent {
        "" => name.to_owned(),
        _ => format!("{parent}.{name}"),
    }
}

/// Reads the files that a document names.
pub trait Includes {
    fn text(&mut self, key: &str, path: &str) -> Result<String, String>;
    fn yaml(&mut self, key: &str, path: &str) -> Result<Value, String>;
    fn manifests(&mut self, key: &str, path: &str) -> Result<Value, String>;
}

/// Checks `document`, replacing each file name with the file's contents.
pub fn check(document: &mut Value, includes: &mut dyn Includes) -> Vec<Problem> {
    let mut checker = Checker {
        includes,
        problems: Vec::new(),
    };
    checker.check("", document, &SCHEMA);
    checker.problems
}

struct Checker<'a> {
    includes: &'a mut dyn Includes,
    problems: Vec<Problem>,
}

impl Checker<'_> {
    fn check(&mut self, key: &str, value: &mut Value, schema: &Value) {
        if let Err(message) = self
            .include(key, value, schema)
            .and_then(|()| check_value(value, schema))
        {
            return self.problems.push(Problem::new(key, message));
        }
        match value {
            Value::Object(fields) => self.check_fields(key, fields, schema),
            Value::Array(items) => {
                for (index, item) in items.iter_mut().enumerate() {
                    self.check(&format!("{key}[{index}]"), item, &schema["items"]);
                }
            }
            _ => (),
        }
    }

    fn include(&mut self, key: &str, value: &mut Value, schema: &Value) -> Result<(), String> {
        match (schema["format"].as_str(), value.as_str()) {
            (Some("yaml-file"), Some(path)) => *value = self.includes.yaml(key, path)?,
            (Some("manifest-directory"), Some(path)) => *value = self.includes.manifests(key, path)?,
            (Some("text-file"), Some(path)) => *value = self.includes.text(key, path)?.into(),
            (Some("pem"), Some(path)) if !path.contains('\n') && !path.contains("-----") => {
                *value = self.includes.text(key, path)?.into();
            }
            _ => (),
        }
        Ok(())
    }

    fn check_fields(&mut self, key: &str, fields: &mut Map<String, Value>, schema: &Value) {
        let others = &schema["additionalProperties"];
        if others.is_null() {
            return;
        }
        for (name, value) in fields.iter_mut() {
            let key = child_key(key, name);
            if let Some(property) = schema["properties"].get(name) {
                if !value.is_null() {
                    self.check(&key, value, property);
                } else if key.starts_with("backup") || key == "manifests" {
                    // An unset variable in a template must not turn off backups or their encryption.
                    self.problems
                        .push(Problem::new(key, "has no value; give it one, or delete the key"));
                }
            } else if others.is_object() {
                if let Some(names) = schema.get("propertyNames") {
                    self.check(&key, &mut name.as_str().into(), names);
                }
                if value.is_null() && others["type"] == "object" {
                    *value = Map::new().into();
                }
                self.check(&key, value, others);
            } else {
                let property = schema["properties"].as_object().into_iter().flat_map(Map::keys);
                let advice = suggest(name, &Vec::from_iter(property.map(String::as_str)));
                self.problems.push(Problem::new(key, format!("unknown key; {advice}")));
            }
        }
        fields.retain(|_, value| !value.is_null());
        for name in strings(&schema["required"]).filter(|name| !fields.contains_key(*name)) {
            let message = match schema["properties"][name]["enum"][0].as_str() {
                Some(only) => format!("missing; add `{name}: {only}`"),
                None => "missing; this key is required".to_owned(),
            };
            self.problems.push(Problem::new(child_key(key, name), message));
        }
    }
}

fn check_value(value: &Value, schema: &Value) -> Result<(), String> {
    let (fits, expected) = match schema["type"].as_str() {
        Some("string") if value.is_array() || value.is_object() => (false, "a single string"),
        Some("string") => (value.is_string(), "a string; put the value in quotes"),
        Some("boolean") => (value.is_boolean(), "true or false"),
        Some("integer") => (value.is_i64(), "a whole number"),
        Some("number") => (value.is_number(), "a number"),
        Some("array") => (value.is_array(), "a list, such as [a, b]"),
        _ => (value.is_object(), "a map of `key: value` lines"),
    };
    if !fits {
        return Err(format!("expected {expected}"));
    }
    if let (Some(number), Some(low), Some(high)) =
        (value.as_i64(), schema["minimum"].as_i64(), schema["maximum"].as_i64())
        && !(low..=high).contains(&number)
    {
        return Err(format!("expected a number from {low} to {high}"));
    }
    if schema["minItems"] == 1 && value.get(0).is_none() {
        return Err("expected at least one entry".into());
    }
    let Some(text) = value.as_str() else { return Ok(()) };
    let allowed = Vec::from_iter(strings(&schema["enum"]));
    if !allowed.is_empty() && !allowed.contains(&text) {
        return Err(format!("unknown value {text:?}; {}", suggest(text, &allowed)));
    }
    schema["format"]
        .as_str()
        .map_or(Ok(()), |format| formats::check(format, text))
}

fn suggest(typed: &str, candidates: &[&str]) -> String {
    let score = |name: &str| strsim::jaro(&typed.to_lowercase(), &name.to_lowercase());
    match candidates.iter().max_by(|a, b| score(a).total_cmp(&score(b))) {
        Some(name) if score(name) > 0.8 => format!("did you mean {name}?"),
        _ if candidates.len() > 20 => "see `keelson config schema`".to_owned(),
        _ => format!("expected one of {}", candidates.join(", ")),
    }
}
