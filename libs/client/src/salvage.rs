//! Recovers the readable parts of an object that cannot be decoded. They tell a daemon which traffic to block.

use api::Object;
use api::codec::{self, wire};
use api::meta::{ObjectMeta, Time};
use serde_json::{Value, json};

use crate::identity::{ObjectIdentity, occurrences};
use crate::store::run_callback;

/// An object with the metadata and the spec of `message`, each only if it can be decoded.
pub(crate) fn object<K: Object>(message: &[u8], identity: &ObjectIdentity) -> Option<K> {
    let with_spec = run_callback("decoder", || K::decode(&only_spec(message)?).ok());
    let mut object = with_spec.flatten().or_else(|| K::decode(&[]).ok())?;
    let metadata = run_callback("decoder", || codec::meta_without_managed_fields(message).ok());
    *object.metadata_mut() = metadata.flatten().unwrap_or_else(|| ObjectMeta {
        namespace: Some(identity.key.namespace.clone()),
        name: Some(identity.key.name.clone()),
        uid: Some(identity.uid.clone()),
        resource_version: Some(identity.resource_version.clone()),
        // Without one, it would take precedence as the oldest object.
        creation_timestamp: Some(Time(jiff::Timestamp::now())),
        ..ObjectMeta::default()
    });
    Some(object)
}

fn only_spec(message: &[u8]) -> Option<Vec<u8>> {
    /// Its protobuf field number in every kind that has one.
    const SPEC: u32 = 2;
    let mut spec = Vec::new();
    for part in occurrences(message, SPEC).ok()? {
        wire::put_bytes(&mut spec, SPEC, part);
    }
    Some(spec)
}

/// `value` without the fields and items that `parses` refuses. It must accept missing ones.
pub(crate) fn json(value: &Value, parses: &dyn Fn(&Value) -> bool) -> Option<Value> {
    match value {
        _ if parses(value) => Some(value.clone()),
        Value::Object(fields) if parses(&json!({})) => {
            let readable = fields.iter().filter_map(|(name, field)| {
                let field = json(field, &|field| parses(&json!({name: field})))?;
                Some((name.clone(), field))
            });
            Some(readable.collect())
        }
        Value::Array(items) if parses(&json!([])) => {
            let readable = items
                .iter()
                .filter_map(|item| json(item, &|item| parses(&json!([item]))));
            Some(readable.collect())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use api::networking::v1::Ingress;

    use super::*;

    #[test]
    fn metadata_and_spec_are_recovered_separately() {
        let ingress = json!({"metadata": {"name": "a", "labels": {"a": "b"}}, "spec": {"ingressClassName": "c"}});
        // Each has a number in place of a message.
        for (part, damage, has_labels, has_spec) in [
            ("metadata", b"\x0a\x02\x58\x01", false, true),
            ("spec", b"\x12\x02\x18\x01", true, false),
            ("status", b"\x1a\x02\x08\x01", true, true),
        ] {
            let mut message = Ingress::from_value(ingress.clone()).unwrap().encode();
            message.extend(damage);
            assert!(Ingress::decode(&message).is_err(), "{part}");
            let recovered: Ingress = object(&message, &ObjectIdentity::from_message(&message).unwrap()).unwrap();
            assert_eq!(recovered.name(), "a");
            assert_eq!(recovered.labels().contains_key("a"), has_labels, "{part}");
            assert_eq!(recovered.spec.is_some(), has_spec, "{part}");
        }
    }
}
