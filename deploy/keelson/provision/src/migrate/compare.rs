//! Compares the objects that one API server served with those that the other serves after the copy. No I/O.

use std::collections::{BTreeMap, HashMap};

use anyhow::{Result, bail};
use keelson_host::system::output;
use serde_json::Value;

use super::json::Json;
use super::objects::{Snapshot, parse, qualified_name};
use super::report::abbreviated;

/// The differences that a direction of the migration expects.
#[derive(Clone, Copy)]
pub enum CopyTarget {
    /// Keelson keeps each object's revision.
    Keelson,
    /// An older Kubernetes version drops the fields that it does not know. Its copies end at this revision.
    Kubeadm { last_revision: u64 },
}

/// The objects that have each difference. It names a field, but no value, because that may be secret.
#[derive(Debug, Default, PartialEq)]
pub struct Differences {
    pub changed: BTreeMap<String, Vec<String>>,
    pub dropped_fields: BTreeMap<String, Vec<String>>,
}

#[derive(Debug, PartialEq)]
enum FieldDifference {
    Changed(String),
    Dropped(String),
}

pub fn compare(original: &Snapshot, copy: &Snapshot, target: CopyTarget) -> Result<Differences> {
    let mut differences = Differences::default();
    for (original, copy) in original.collections.iter().zip(&copy.collections) {
        let resource = original.resource.name();
        let mut copies = HashMap::new();
        for item in &copy.items {
            let object = parse(item)?;
            copies.insert(qualified_name(&object), object);
        }
        for item in &original.items {
            let object = parse(item)?;
            let name = qualified_name(&object);
            for difference in compare_object(object, copies.remove(&name), target) {
                let (list, path) = match difference {
                    FieldDifference::Changed(path) => (&mut differences.changed, path),
                    FieldDifference::Dropped(path) => (&mut differences.dropped_fields, path),
                };
                list.entry(format!("{resource}{path}")).or_default().push(name.clone());
            }
        }
    }
    Ok(differences)
}

fn compare_object(mut original: Value, copy: Option<Value>, target: CopyTarget) -> Vec<FieldDifference> {
    let Some(copy) = copy.filter(|copy| copy["metadata"]["uid"] == original["metadata"]["uid"]) else {
        return vec![FieldDifference::Changed(" (missing)".into())];
    };
    // No client is let in yet, so only the server can have written it, as it does with its default roles.
    let revision = &copy["metadata"]["resourceVersion"];
    let was_updated_at_startup = match target {
        CopyTarget::Keelson => *revision != original["metadata"]["resourceVersion"],
        CopyTarget::Kubeadm { last_revision } => revision.text().parse().is_ok_and(|own: u64| own > last_revision),
    };
    if was_updated_at_startup {
        return Vec::new();
    }
    original["metadata"]["resourceVersion"] = revision.clone();
    if let Some(fields) = original.as_object_mut() {
        // Lists of built-in kinds may omit them.
        fields.retain(|name, _| name != "apiVersion" && name != "kind");
    }
    let mut found = Vec::new();
    find_differences(&original, &copy, &mut String::new(), &mut found);
    if matches!(target, CopyTarget::Kubeadm { .. }) {
        // Controllers write the status again.
        found.retain(|difference| !matches!(difference, FieldDifference::Dropped(path) if path.split('.').nth(1) == Some("status")));
    }
    found.dedup();
    found
}

/// Fields that only the copy has are defaults.
fn find_differences(original: &Value, copy: &Value, path: &mut String, found: &mut Vec<FieldDifference>) {
    if original == copy {
        return;
    }
    let length = path.len();
    match (original, copy) {
        (Value::Object(fields), Value::Object(_)) => {
            for (name, value) in fields {
                path.extend([".", name]);
                find_differences(value, &copy[name], path, found);
                path.truncate(length);
            }
        }
        (Value::Array(items), Value::Array(copies)) if items.len() == copies.len() => {
            path.push_str("[]");
            for (item, copy) in items.iter().zip(copies) {
                find_differences(item, copy, path, found);
            }
            path.truncate(length);
        }
        // Go writes 1.0 as 1.
        (Value::Number(a), Value::Number(b)) if (a.is_f64() || b.is_f64()) && a.as_f64() == b.as_f64() => (),
        (Value::Null, _) => (),
        (Value::Array(items), Value::Null) if items.is_empty() => (),
        (_, Value::Null) => found.push(FieldDifference::Dropped(path.clone())),
        _ => found.push(FieldDifference::Changed(path.clone())),
    }
}

/// One line for each kind of difference.
pub fn describe(differences: &BTreeMap<String, Vec<String>>) -> Vec<String> {
    let line =
        |(path, objects): (&String, &Vec<String>)| output::single_line(&format!("  {path}: {}", abbreviated(objects)));
    differences.iter().map(line).collect()
}

impl Differences {
    pub fn ensure_none(&self) -> Result<()> {
        let lines = [describe(&self.changed), describe(&self.dropped_fields)].concat();
        if !lines.is_empty() {
            bail!("the copies of these objects differ:\n{}", lines.join("\n"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn object(revision: &str, mut fields: Value) -> Value {
        fields["metadata"] = json!({"name": "a", "uid": "1", "resourceVersion": revision});
        fields
    }

    #[test]
    fn losses_and_changes_are_found() {
        use FieldDifference::{Changed, Dropped};
        let back = CopyTarget::Kubeadm { last_revision: 9 };
        let full = json!({"spec": {"list": [{"a": 1}], "ratio": 1.0, "empty": {}}, "status": {"new": true}});
        let with = |change: fn(&mut Value)| {
            let mut fields = full.clone();
            change(&mut fields);
            fields
        };
        let cases = [
            (with(|it| it["spec"]["default"] = 1.into()), CopyTarget::Keelson, vec![]),
            (with(|it| it["spec"]["ratio"] = 1.into()), CopyTarget::Keelson, vec![]),
            (
                with(|it| it["spec"]["list"][0]["a"] = 2.into()),
                back,
                vec![Changed(".spec.list[].a".into())],
            ),
            (
                with(|it| it["spec"]["list"] = json!([])),
                back,
                vec![Changed(".spec.list".into())],
            ),
            (
                with(|it| it["spec"]["empty"] = Value::Null),
                back,
                vec![Dropped(".spec.empty".into())],
            ),
            (with(|it| it["status"] = json!({})), back, vec![]),
            (with(|it| it["status"] = Value::Null), back, vec![]),
            (
                with(|it| it["status"] = json!({})),
                CopyTarget::Keelson,
                vec![Dropped(".status.new".into())],
            ),
        ];
        for (copy, target, expected) in cases {
            let found = compare_object(object("5", full.clone()), Some(object("5", copy.clone())), target);
            assert_eq!(found, expected, "{copy}");
        }
    }

    #[test]
    fn only_an_object_with_the_same_uid_may_have_been_updated() {
        let original = Snapshot::of(&[("secrets", json!([object("5", json!({"data": {"a": "b"}}))]))]);
        let mut replaced = object("10", json!({}));
        replaced["metadata"]["uid"] = "2".into();
        for (copies, is_accepted) in [
            (json!([object("10", json!({}))]), true),
            (json!([replaced]), false),
            (json!([]), false),
        ] {
            for target in [CopyTarget::Keelson, CopyTarget::Kubeadm { last_revision: 9 }] {
                let copy = Snapshot::of(&[("secrets", copies.clone())]);
                let differences = compare(&original, &copy, target).expect("valid objects");
                assert_eq!(differences.ensure_none().is_ok(), is_accepted, "{copies}");
            }
        }
    }
}
