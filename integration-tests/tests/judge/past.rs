//! What has been asked since the last deletion, as far as it explains a difference.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// In a message an empty list or map is none, so nobody here manages it, and from one to the other is no change.
#[derive(Debug, Default)]
pub struct Past {
    /// The fields that requests have left without content.
    hollow: BTreeSet<String>,
    /// As ours has shown them last, by kind and name.
    objects: BTreeMap<[String; 2], Value>,
    /// The object of ours' last answer, before and after.
    change: Option<[Value; 2]>,
}

impl Past {
    /// Notes a request's body and ours' answer to it.
    pub fn note(&mut self, sent: &Value, answer: &Value) {
        note_hollow(sent, &mut self.hollow);
        let key = [&answer["kind"], &answer["metadata"]["name"]].map(Value::to_string);
        let before = self.objects.insert(key, answer.clone());
        self.change = before.map(|before| [before, answer.clone()]);
    }

    /// Whether a request has left a field of this name without content.
    pub fn is_hollow(&self, name: &str) -> bool {
        self.hollow.contains(name)
    }

    /// Whether upstream's seeing a change in a field, as a cause names it, may be for empty parts alone: one has come or gone there, or nothing else has changed.
    pub fn is_hollow_change(&self, field: &str) -> bool {
        self.holds(|[mut before, mut after]| {
            let mut steps = field.split('[').next().unwrap_or_default().split('.');
            let first = steps.next().unwrap_or_default();
            (before, after) = (&before[first], &after[first]);
            // Some causes name a part that JSON does not have.
            for step in steps {
                if before[step].is_null() && after[step].is_null() && !self.is_hollow(step) {
                    break;
                }
                (before, after) = (&before[step], &after[step]);
            }
            before == after || differ_in_hollow(before, after)
        })
    }

    /// Whether nothing but empty parts has changed of what counts for a generation.
    pub fn is_same_generation(&self) -> bool {
        self.holds(|objects| {
            let objects = objects.map(filled);
            let [before, after] = objects.each_ref().map(|object| {
                let fields = object.as_object().into_iter().flatten();
                Vec::from_iter(fields.filter(|(name, _)| !["metadata", "status"].contains(&name.as_str())))
            });
            before == after
        })
    }

    fn holds(&self, holds: impl Fn([&Value; 2]) -> bool) -> bool {
        !self.hollow.is_empty() && self.change.as_ref().is_some_and(|change| holds(change.each_ref()))
    }
}

fn is_hollow(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_hollow),
        other => other.is_null(),
    }
}

/// Whether one has an empty part where the other has nothing.
fn differ_in_hollow(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Array(one), Value::Array(other)) => one.iter().zip(other).any(|(a, b)| differ_in_hollow(a, b)),
        (Value::Object(a), Value::Object(b)) => {
            (a.keys().chain(b.keys())).any(|name| differ_in_hollow(&one[name], &other[name]))
        }
        _ => one != other && is_hollow(one) && is_hollow(other),
    }
}

fn filled(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(filled).collect(),
        Value::Object(fields) => {
            let kept = fields.iter().filter(|(_, part)| !is_hollow(part));
            kept.map(|(name, part)| (name.clone(), filled(part))).collect()
        }
        other => other.clone(),
    }
}

fn note_hollow(sent: &Value, names: &mut BTreeSet<String>) {
    match sent {
        Value::Array(items) => items.iter().for_each(|item| note_hollow(item, names)),
        Value::Object(fields) => {
            if let (true, Some(path)) = (fields.contains_key("op"), sent["path"].as_str()) {
                // What is removed may be the last of its list.
                let steps = 1 + usize::from(sent["op"] == "remove");
                let emptied = path.rsplit('/').take(steps).filter(|_| is_hollow(&sent["value"]));
                names.extend(emptied.map(str::to_owned));
            }
            for (name, value) in fields.iter().filter(|(name, _)| *name != "managedFields") {
                names.extend(is_hollow(value).then(|| name.clone()));
                note_hollow(value, names);
            }
        }
        _ => {}
    }
}

#[test]
fn an_empty_part_excuses_no_change_of_another() {
    use serde_json::json;
    let object = |size: u8| json!({"kind": "K", "metadata": {"name": "a"}, "spec": {"size": size, "class": "x"}});
    let mut past = Past::default();
    past.note(&json!({"spec": {"list": []}}), &object(1));
    past.note(&Value::Null, &object(1));
    assert!(past.is_hollow_change("spec") && past.is_same_generation());
    past.note(&Value::Null, &object(2));
    let same =
        ["spec.list", "spec.class", "spec.size", "spec", "spec.source"].map(|field| past.is_hollow_change(field));
    assert_eq!(same, [true, true, false, false, false]);
    assert!(!past.is_same_generation());
}
