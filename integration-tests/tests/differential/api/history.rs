//! What the rules about empty fields need to know of the requests since the last deletion.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// We store protobuf, in which an empty list or map is the same as none. Upstream tells them apart until it stores the object.
#[derive(Debug, Clone, Default)]
pub struct History {
    /// The names of the fields that requests sent empty.
    empty: BTreeSet<String>,
    /// Our latest version of each object, by kind and name.
    objects: BTreeMap<[String; 2], Value>,
    /// The object in our last response, before and after the request.
    change: Option<[Value; 2]>,
}

impl History {
    /// Records a request body and our response.
    pub fn record(&mut self, sent: &Value, response: &Value) {
        record_empty(sent, &mut self.empty);
        let key = [&response["kind"], &response["metadata"]["name"]].map(Value::to_string);
        let before = self.objects.insert(key, response.clone());
        self.change = before.map(|before| [before, response.clone()]);
    }

    /// Whether a request sent a field of this name empty.
    pub fn is_empty(&self, name: &str) -> bool {
        self.empty.contains(name)
    }

    /// Whether the field that a cause names is unchanged, or gained or lost an empty list or map.
    pub fn is_empty_change(&self, field: &str) -> bool {
        self.holds(|[mut before, mut after]| {
            let mut steps = field.split('[').next().unwrap_or_default().split('.');
            let first = steps.next().unwrap_or_default();
            (before, after) = (&before[first], &after[first]);
            // Some causes name a field of upstream's internal types.
            for step in steps {
                if before[step].is_null() && after[step].is_null() && !self.is_empty(step) {
                    break;
                }
                (before, after) = (&before[step], &after[step]);
            }
            before == after || differ_in_empty(before, after)
        })
    }

    /// Whether the fields that increment the generation changed in nothing but empty lists and maps.
    pub fn is_same_generation(&self) -> bool {
        self.holds(|objects| {
            let objects = objects.map(without_empty);
            let [before, after] = objects.each_ref().map(|object| {
                let fields = object.as_object().into_iter().flatten();
                Vec::from_iter(fields.filter(|(name, _)| !["metadata", "status"].contains(&name.as_str())))
            });
            before == after
        })
    }

    fn holds(&self, holds: impl Fn([&Value; 2]) -> bool) -> bool {
        !self.empty.is_empty() && self.change.as_ref().is_some_and(|change| holds(change.each_ref()))
    }
}

pub fn is_empty(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty),
        other => other.is_null(),
    }
}

/// Whether one has an empty list or map where the other has nothing.
fn differ_in_empty(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Array(one), Value::Array(other)) => one.iter().zip(other).any(|(a, b)| differ_in_empty(a, b)),
        (Value::Object(a), Value::Object(b)) => {
            (a.keys().chain(b.keys())).any(|name| differ_in_empty(&one[name], &other[name]))
        }
        _ => one != other && is_empty(one) && is_empty(other),
    }
}

fn without_empty(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(without_empty).collect(),
        Value::Object(fields) => {
            let kept = fields.iter().filter(|(_, part)| !is_empty(part));
            kept.map(|(name, part)| (name.clone(), without_empty(part))).collect()
        }
        other => other.clone(),
    }
}

fn record_empty(sent: &Value, names: &mut BTreeSet<String>) {
    match sent {
        Value::Array(items) => items.iter().for_each(|item| record_empty(item, names)),
        Value::Object(fields) => {
            if let (true, Some(path)) = (fields.contains_key("op"), sent["path"].as_str()) {
                // The removed element may be the last of its list.
                let steps = 1 + usize::from(sent["op"] == "remove");
                let emptied = path.rsplit('/').take(steps).filter(|_| is_empty(&sent["value"]));
                names.extend(emptied.map(str::to_owned));
            }
            for (name, value) in fields.iter().filter(|(name, _)| *name != "managedFields") {
                names.extend(is_empty(value).then(|| name.clone()));
                record_empty(value, names);
            }
        }
        _ => {}
    }
}

#[test]
fn empty_field_does_not_hide_another_change() {
    use serde_json::json;
    let object = |size: u8| json!({"kind": "K", "metadata": {"name": "a"}, "spec": {"size": size, "class": "x"}});
    let mut history = History::default();
    history.record(&json!({"spec": {"list": []}}), &object(1));
    history.record(&Value::Null, &object(1));
    assert!(history.is_empty_change("spec") && history.is_same_generation());
    history.record(&Value::Null, &object(2));
    let same =
        ["spec.list", "spec.class", "spec.size", "spec", "spec.source"].map(|field| history.is_empty_change(field));
    assert_eq!(same, [true, true, false, false, false]);
    assert!(!history.is_same_generation());
}
