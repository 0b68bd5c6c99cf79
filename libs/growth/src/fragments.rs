//! Valid values for the fields whose generated example fails validation.

use std::sync::LazyLock;

use serde_json::{Map, Value};

use crate::shape::Property;

static FRAGMENTS: LazyLock<Vec<Map<String, Value>>> = LazyLock::new(|| {
    // Not embedded, so that an edit does not rebuild every daemon's tests.
    let yaml = std::fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/fragments.yaml")).expect("fragments.yaml exists");
    let mut file = api::codec::parse_yaml(&yaml).expect("fragments.yaml is valid");
    serde_json::from_value(file["fragments"].take()).expect("fragments are objects")
});

/// The fragments that use only these properties.
pub(crate) fn matching(properties: &[Property<'_>]) -> Vec<Value> {
    let is_known = |name: &String| properties.iter().any(|property| property.name == name);
    let fitting = FRAGMENTS.iter().filter(|fragment| fragment.keys().all(is_known));
    fitting.cloned().map(Value::Object).collect()
}

/// A JSON merge patch that appends to lists.
pub(crate) fn merge(target: &mut Value, fragment: &Value) {
    match (target, fragment) {
        (Value::Object(target), Value::Object(fields)) => {
            for (name, field) in fields {
                if field.is_null() {
                    target.remove(name);
                } else {
                    merge(target.entry(name).or_insert(Value::Null), field);
                }
            }
        }
        (Value::Array(target), Value::Array(items)) => target.extend_from_slice(items),
        (target, _) => target.clone_from(fragment),
    }
}
