//! The cluster's objects, without the fields that may contain secrets.

use serde_json::Value;

/// The name and API path of each collected list.
pub const LISTS: [(&str, &str); 14] = [
    ("nodes", "/api/v1/nodes"),
    ("pods", "/api/v1/pods"),
    ("events", "/api/v1/events"),
    ("services", "/api/v1/services"),
    ("endpointslices", "/apis/discovery.k8s.io/v1/endpointslices"),
    ("volumes", "/api/v1/persistentvolumes"),
    ("claims", "/api/v1/persistentvolumeclaims"),
    ("deployments", "/apis/apps/v1/deployments"),
    ("leases", "/apis/coordination.k8s.io/v1/leases"),
    ("networkpolicies", "/apis/networking.k8s.io/v1/networkpolicies"),
    (
        "webhooks",
        "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations",
    ),
    ("apiservices", "/apis/apiregistration.k8s.io/v1/apiservices"),
    ("nodeagents", "/apis/keelson.dev/v1/nodeagents"),
    ("nodeoperations", "/apis/keelson.dev/v1/nodeoperations"),
];
/// The maximum number of objects per list.
pub const LIST_LIMIT: u32 = 500;

/// Fields with arbitrary program input, which may include passwords.
const SENSITIVE_FIELDS: [&str; 5] = ["args", "command", "value", "httpHeaders", "volumeAttributes"];
/// Fields that may duplicate those values.
const DUPLICATING_FIELDS: [&str; 2] = ["managedFields", "annotations"];

/// Removes potentially secret and redundant fields.
pub fn redact(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| !DUPLICATING_FIELDS.contains(&name.as_str()));
            for (name, field) in fields {
                if SENSITIVE_FIELDS.contains(&name.as_str()) {
                    *field = "<removed>".into()
                } else {
                    redact(field)
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(redact),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn arguments_and_environment_values_are_redacted() {
        let mut pod = json!({
            "metadata": { "name": "a", "annotations": { "last-applied": "PASSWORD=x" } },
            "spec": { "containers": [{ "image": "i", "args": ["--pw", "x"], "env": [{ "name": "P", "value": "x" }] }] },
        });
        redact(&mut pod);
        let expected = json!({
            "metadata": { "name": "a" },
            "spec": { "containers": [{ "image": "i", "args": "<removed>", "env": [{ "name": "P", "value": "<removed>" }] }] },
        });
        assert_eq!(pod, expected);
    }
}
