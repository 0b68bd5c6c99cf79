//! Label and field selectors, compiled once per request and evaluated on stored bytes.

use std::sync::Arc;

use api::resources::ResourceInfo;
use api::{Error, fields, labels};
use store::WatchTopic;
use types::wire::{self, WirePath};

use super::{AuthorizedRequest, ServedResource};

/// The pod field that kubelets select on.
const NODE_NAME_FIELD: &str = "spec.nodeName";

/// Selects the objects of a list, watch or collection deletion.
pub(crate) struct SelectionPredicate {
    labels: labels::Selector,
    /// Fast path for the common `a=b,c=d` form, which needs no label decoding.
    pairs: Option<Vec<(String, String)>>,
    fields: Vec<FieldRequirement>,
    kind: Arc<ServedResource>,
    /// Set for `metadata.name=x`, which selects at most one object.
    name: Option<String>,
    /// Set for `spec.nodeName=x`, which selects one node's pods.
    node: Option<String>,
}

struct FieldRequirement {
    source: FieldSource,
    value: String,
    equal: bool,
}

enum FieldSource {
    Name,
    Namespace,
    Path(WirePath),
    /// Computed by the kind's strategy.
    Strategy(String),
}

impl SelectionPredicate {
    /// Parses both selectors.
    ///
    /// # Errors
    /// 400 for bad syntax or a field that the kind does not support.
    pub(crate) fn parse(kind: &Arc<ServedResource>, label_selector: &str, field_selector: &str) -> Result<Self, Error> {
        let labels = labels::Selector::parse(label_selector).map_err(|error| Error::bad_request(error.to_string()))?;
        let parsed = fields::Selector::parse(field_selector).map_err(|error| Error::bad_request(error.to_string()))?;
        let mut filter = Self {
            labels,
            pairs: equality_pairs(label_selector),
            fields: Vec::new(),
            kind: kind.clone(),
            name: None,
            node: None,
        };
        for requirement in parsed.requirements() {
            let source = filter.source(&requirement.field)?;
            if let (FieldSource::Name, true) = (&source, requirement.equal) {
                filter.name = Some(requirement.value.clone());
            }
            let are_pods = kind.storage.group.is_empty() && kind.storage.resource == "pods";
            if are_pods && requirement.equal && stored_field(&kind.info, &requirement.field) == NODE_NAME_FIELD {
                filter.node = Some(requirement.value.clone());
            }
            filter.fields.push(FieldRequirement {
                source,
                value: requirement.value.clone(),
                equal: requirement.equal,
            });
        }
        Ok(filter)
    }

    fn source(&self, field: &str) -> Result<FieldSource, Error> {
        let path = match field {
            "metadata.name" => return Ok(FieldSource::Name),
            "metadata.namespace" if self.kind.info.namespaced || has_only_default_fields(&self.kind.info) => {
                return Ok(FieldSource::Namespace);
            }
            _ => stored_field(&self.kind.info, field),
        };
        if !self.kind.strategy.selects(path) {
            return Err(Error::bad_request(unsupported_field_message(&self.kind.info, field)));
        }
        Ok(WirePath::resolve(self.kind.message(), path)
            .map_or_else(|| FieldSource::Strategy(path.to_owned()), FieldSource::Path))
    }

    /// True if every object matches.
    pub(crate) fn is_empty(&self) -> bool {
        self.labels.is_empty() && self.fields.is_empty()
    }

    /// The key prefix of all possible matches: a single object's key if a name is selected and its namespace is known.
    pub(crate) fn prefix(&self, access: &AuthorizedRequest) -> String {
        match &self.name {
            Some(name) if !self.kind.info.namespaced || !access.namespace().is_empty() => {
                self.kind.key(access.namespace(), name)
            }
            _ => access.prefix(),
        }
    }

    /// The subset of objects that the store filters by itself, so that a pod change does not wake every kubelet.
    pub(crate) fn topic(&self) -> Option<WatchTopic<'_>> {
        let name = self.node.as_deref()?;
        Some(WatchTopic {
            topic_of: wire::node_of,
            name,
        })
    }

    pub(crate) fn matches(&self, object: &[u8]) -> bool {
        self.fields
            .iter()
            .all(|requirement| self.matches_requirement(requirement, object))
            && match &self.pairs {
                Some(pairs) => has_labels(object, pairs),
                None if self.labels.is_empty() => true,
                None => {
                    let labels = wire::labels(object);
                    self.labels.matches_by(&|key| labels.get(key).copied())
                }
            }
    }

    fn matches_requirement(&self, requirement: &FieldRequirement, object: &[u8]) -> bool {
        let metadata = |tag| wire::text(wire::bytes(object, wire::METADATA).unwrap_or_default(), tag);
        let equal = match &requirement.source {
            FieldSource::Name => metadata(wire::NAME) == requirement.value,
            FieldSource::Namespace => metadata(wire::NAMESPACE) == requirement.value,
            FieldSource::Path(path) => path.read(object) == requirement.value,
            FieldSource::Strategy(field) => self.computed_field(field, object) == requirement.value,
        };
        equal == requirement.equal
    }

    fn computed_field(&self, field: &str, object: &[u8]) -> String {
        self.kind
            .decode_stored(object)
            .ok()
            .and_then(|value| self.kind.strategy.selectable_field_value(&value, field))
            .unwrap_or_default()
    }
}

/// The key-value pairs of an already validated selector, if it has only equality requirements.
fn equality_pairs(selector: &str) -> Option<Vec<(String, String)>> {
    let is_plain = |text: &str| {
        text.bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte))
    };
    let pair = |requirement: &str| {
        let (key, value) = requirement.split_once('=')?;
        let plain = !key.is_empty() && is_plain(key) && is_plain(value);
        plain.then(|| (key.to_owned(), value.to_owned()))
    };
    selector.split(',').map(pair).collect()
}

fn has_labels(object: &[u8], pairs: &[(String, String)]) -> bool {
    let metadata = wire::bytes(object, wire::METADATA).unwrap_or_default();
    let labels = || {
        wire::fields(metadata).filter_map(|(tag, raw)| match raw {
            wire::WireValue::Bytes(label) if tag == wire::LABELS => Some(label),
            _ => None,
        })
    };
    let is = |label: &[u8], tag: u32, text: &str| wire::bytes(label, tag).unwrap_or_default() == text.as_bytes();
    pairs.iter().all(|(key, value)| {
        let mut labels = labels();
        labels.any(|label| is(label, 1, key) && is(label, 2, value))
    })
}

/// Whether the kind supports only the name and namespace selectors. Such kinds accept the namespace even if
/// cluster-scoped.
fn has_only_default_fields(info: &ResourceInfo) -> bool {
    own_field_message(info, "").is_none()
}

/// Upstream's message for an unsupported field, which varies by kind.
fn unsupported_field_message(info: &ResourceInfo, field: &str) -> String {
    own_field_message(info, field).unwrap_or_else(|| {
        format!("{field:?} is not a known field selector: only \"metadata.name\", \"metadata.namespace\"")
    })
}

/// `None` for a kind with upstream's default conversion of field selectors.
fn own_field_message(info: &ResourceInfo, field: &str) -> Option<String> {
    Some(match (&*info.group, &*info.resource) {
        ("", "pods" | "nodes" | "namespaces" | "secrets" | "services" | "replicationcontrollers" | "events")
        | ("events.k8s.io", _)
        | ("certificates.k8s.io", "certificatesigningrequests") => format!("field label not supported: {field}"),
        ("batch", "jobs") => format!("field label {field:?} not supported for Job"),
        ("resource.k8s.io", "resourceslices") => {
            let version = &info.version;
            format!("field label not supported for resource.k8s.io/{version}, Kind=ResourceSlice: {field}")
        }
        _ if info.is_custom() => format!("field label not supported: {field}"),
        _ => return None,
    })
}

/// The stored field behind a selectable field. events.k8s.io renames some fields of the stored Event.
fn stored_field<'a>(info: &ResourceInfo, field: &'a str) -> &'a str {
    // Legacy alias.
    if info.resource == "pods" && field == "spec.host" {
        return NODE_NAME_FIELD;
    }
    if info.group != "events.k8s.io" {
        return field;
    }
    match field {
        "regarding.kind" => "involvedObject.kind",
        "regarding.namespace" => "involvedObject.namespace",
        "regarding.name" => "involvedObject.name",
        "regarding.uid" => "involvedObject.uid",
        "regarding.apiVersion" => "involvedObject.apiVersion",
        "regarding.resourceVersion" => "involvedObject.resourceVersion",
        "regarding.fieldPath" => "involvedObject.fieldPath",
        "reportingController" => "reportingComponent",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn equality_fast_path_matches_full_selector() {
        let kind = crate::find("", "v1", "pods").unwrap();
        let labels = json!({"app": "web", "example.com/tier": "front", "empty": ""});
        let pod = kind
            .encode(&json!({"metadata": {"name": "p", "labels": labels}}))
            .unwrap();
        for (selector, is_plain, expected) in [
            ("", false, true),
            ("app=web", true, true),
            ("app=we", true, false),
            ("app=web,example.com/tier=front", true, true),
            ("app=web,example.com/tier=back", true, false),
            ("tier=front", true, false),
            ("empty=", true, true),
            ("app==web", false, true),
            ("app = web", false, true),
            ("app!=web", false, false),
            ("app in (web,db)", false, true),
            ("app,!tier", false, true),
        ] {
            let mut filter = SelectionPredicate::parse(kind, selector, "").unwrap();
            assert_eq!(filter.matches(&pod), expected, "{selector}");
            assert_eq!(filter.pairs.take().is_some(), is_plain, "{selector}");
            assert_eq!(filter.matches(&pod), expected, "{selector}");
        }
    }
}
