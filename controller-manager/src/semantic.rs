//! Semantic API equality: an absent field, an empty list and an empty struct are equal.
//!
//! The API server returns objects with empty fields added or dropped, so a plain comparison would see a change and
//! write forever. `false` and `0` are significant where the API distinguishes them from an absent field:
//! `automountServiceAccountToken: false` is not the default. Where it does not, as for `hostNetwork`, the zero value is
//! omitted from the JSON.

use api::Object;
use api::core::v1::{PodTemplate, PodTemplateSpec};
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

pub(crate) fn equal<K: Object>(left: &K, right: &K) -> bool {
    left == right || pruned(left.to_value()) == pruned(right.to_value())
}

pub(crate) fn equal_templates(left: &PodTemplateSpec, right: &PodTemplateSpec) -> bool {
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
