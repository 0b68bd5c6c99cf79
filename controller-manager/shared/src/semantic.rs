//! Semantic API equality: an absent field, an empty list and an empty struct are equal.
//!
//! The API server returns objects with empty fields added or dropped, so a plain comparison would see a change and
//! write forever. `false` and `0` are significant where the API distinguishes them from an absent field:
//! `automountServiceAccountToken: false` is not the default. Where it does not, as for `hostNetwork`, the zero value is
//! omitted from the JSON.

use std::collections::BTreeMap;

use api::Object;
use api::codec::wire::{self, Payload, WireReader};
use api::core::v1::{PodTemplate, PodTemplateSpec};
use api::schema::Message;
use serde_json::Value;

/// In these maps, a key with an empty value differs from an absent one.
const STRING_MAPS: [&str; 7] = [
    "annotations",
    "labels",
    "matchLabels",
    "nodeSelector",
    "options",
    "userAnnotations",
    "volumeAttributes",
];
/// Its protobuf field number in every kind.
const METADATA: u32 = 1;

pub fn equal<K: Object>(left: &K, right: &K) -> bool {
    left == right || equal_messages(K::schema(), &left.encode(), &right.encode())
}

/// JSON values take up to fifty times the memory of a message, so only the parts that differ are converted.
fn equal_messages(schema: &'static Message, left: &[u8], right: &[u8]) -> bool {
    let difference = |own: &[u8], other: &[u8]| {
        let metadata = |message: &[u8]| fields(message).remove(&METADATA).unwrap_or_default().concat();
        let mut message = wire::without(&without_shared_fields(own, other)?, METADATA).ok()?;
        wire::put_bytes(
            &mut message,
            METADATA,
            &without_shared_fields(&metadata(own), &metadata(other))?,
        );
        api::codec::proto_to_value(schema, &message).ok().map(pruned)
    };
    difference(left, right).is_some_and(|own| Some(own) == difference(right, left))
}

fn without_shared_fields(message: &[u8], other: &[u8]) -> Option<Vec<u8>> {
    let others = fields(other);
    let mut rest = message.to_vec();
    for (number, payloads) in fields(message) {
        if others.get(&number) == Some(&payloads) {
            rest = wire::without(&rest, number).ok()?;
        }
    }
    Some(rest)
}

/// The length-delimited fields of a message, by number.
fn fields(message: &[u8]) -> BTreeMap<u32, Vec<&[u8]>> {
    let mut fields: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let mut reader = WireReader::new(message);
    while let Ok(Some((number, payload))) = reader.field() {
        if let Payload::Bytes(bytes) = payload {
            fields.entry(number).or_default().push(bytes);
        }
    }
    fields
}

pub fn equal_templates(left: &PodTemplateSpec, right: &PodTemplateSpec) -> bool {
    let hold = |template: &PodTemplateSpec| PodTemplate {
        template: Some(template.clone()),
        ..Default::default()
    };
    left == right || equal(&hold(left), &hold(right))
}

/// The value without its empty fields; `Null` if nothing is left.
fn pruned(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            let fields = fields.into_iter().map(|(key, value)| match value {
                // An empty selector selects everything, an absent one nothing.
                Value::Object(selector) if selector.is_empty() && key.ends_with("elector") => (key, selector.into()),
                Value::Object(map) if !map.is_empty() && STRING_MAPS.contains(&key.as_str()) => (key, map.into()),
                // An empty name means no class, an absent one the default class.
                value if key == "storageClassName" => (key, value),
                value => (key, pruned(value)),
            });
            let fields: serde_json::Map<_, _> = fields.filter(|(_, value)| !value.is_null()).collect();
            if fields.is_empty() {
                Value::Null
            } else {
                Value::Object(fields)
            }
        }
        // List positions are significant, so empty items stay.
        Value::Array(items) if !items.is_empty() => Value::Array(items.into_iter().map(pruned).collect()),
        Value::Array(_) => Value::Null,
        Value::String(text) if text.is_empty() => Value::Null,
        value => value,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn absent_and_empty_are_equal() {
        let full =
            json!({"b": "", "c": [], "d": {"e": "", "f": null}, "g": [{"h": ""}, 2], "i": 1, "labelSelector": {}});
        assert_eq!(pruned(full), json!({"g": [null, 2], "i": 1, "labelSelector": {}}));
        assert_eq!(pruned(json!({"a": {}})), Value::Null);
        assert_ne!(pruned(json!([0, 1])), pruned(json!([1])));
    }

    #[test]
    fn differences_beside_shared_fields_are_found() {
        let base = json!({"metadata": {"name": "a", "generation": 1, "finalizers": ["a"]}, "spec": {"type": "A"}});
        let service = |value: &Value| api::core::v1::Service::from_value(value.clone()).unwrap();
        for (part, field, value, expected) in [
            ("metadata", "generation", json!(2), false),
            ("metadata", "finalizers", json!(["a", "a"]), false),
            ("metadata", "labels", json!({"a": "b"}), false),
            ("spec", "type", json!("B"), false),
            ("status", "loadBalancer", json!({"ingress": [{}]}), false),
            ("status", "loadBalancer", json!({}), true),
        ] {
            let mut changed = base.clone();
            changed[part][field] = value;
            assert_eq!(equal(&service(&base), &service(&changed)), expected, "{changed}");
        }
    }

    fn template(spec: Value) -> PodTemplateSpec {
        let holder = json!({"template": {"metadata": {"labels": {"a": "b"}}, "spec": spec}});
        PodTemplate::from_value(holder).unwrap().template.unwrap()
    }

    /// Only fields that are pointers upstream distinguish unset from zero.
    #[test]
    fn templates_distinguish_false_and_zero_from_absent() {
        let container = |fields: Value| {
            let mut container = json!({"name": "c", "image": "i"});
            container
                .as_object_mut()
                .unwrap()
                .extend(fields.as_object().unwrap().clone());
            json!({"containers": [container]})
        };
        let with = |fields: Value| {
            let mut spec = container(json!({}));
            spec.as_object_mut()
                .unwrap()
                .extend(fields.as_object().unwrap().clone());
            spec
        };
        let plain = template(container(json!({})));
        for (spec, differs) in [
            (with(json!({"automountServiceAccountToken": false})), true),
            (
                with(json!({"nodeSelector": {"node-role.kubernetes.io/control-plane": ""}})),
                true,
            ),
            (with(json!({"hostUsers": false})), true),
            (with(json!({"securityContext": {"fsGroup": 0}})), true),
            (with(json!({"securityContext": {"runAsNonRoot": false}})), true),
            (
                container(json!({"securityContext": {"allowPrivilegeEscalation": false}})),
                true,
            ),
            (container(json!({"securityContext": {"runAsUser": 0}})), true),
            (with(json!({"hostNetwork": false, "hostPID": false})), false),
            (
                with(json!({"securityContext": {}, "nodeSelector": {}, "volumes": [], "affinity": {}})),
                false,
            ),
            (
                container(json!({"stdin": false, "tty": false, "resources": {}, "env": []})),
                false,
            ),
        ] {
            let changed = template(spec.clone());
            assert_eq!(!equal_templates(&plain, &changed), differs, "{spec}");
            assert_eq!(!equal_templates(&changed, &plain), differs, "{spec}");
        }
    }
}
