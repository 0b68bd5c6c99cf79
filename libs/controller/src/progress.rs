//! Distinguishes a reconcile that makes progress from one that repeats itself, by the write requests that it sent.
//!
//! The number of writes proves nothing: a large rollout writes one status hundreds of times a minute. But each of those
//! writes differs from the one before. A controller sends the same write twice only if the first was rejected, changed
//! by an admission webhook, or undone by another controller.

use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use api::resources;
use client::write_log::{LoggedWrite, Verb, WriteRequest};
use serde_json::Value;

use crate::budget::is_refusal_code;

/// Maximum number of targets tracked per key. A key that writes to more is working through a list.
const MAX_TARGETS: usize = 1024;

#[derive(Debug)]
pub(crate) enum WriteAssessment<'a> {
    /// Something new was written.
    Progress,
    /// Nothing was written, or only to targets that were not written before.
    Unknown,
    /// Every write was rejected or repeated an earlier one.
    Wasted(Vec<&'a LoggedWrite>),
}

/// The last accepted write of one key to each target.
#[derive(Debug, Default)]
pub(crate) struct WriteHistory(HashMap<u64, FieldHashes>);

/// The fields of a write, each as a hash of its path and value.
#[derive(Debug)]
struct FieldHashes {
    request: HashSet<u64>,
    response: HashSet<u64>,
}

impl FieldHashes {
    /// Whether `request` differs from this write only by the changes that admission made to this write.
    fn is_repeated_by(&self, request: &HashSet<u64>) -> bool {
        let is_known = |field| self.request.contains(field) || self.response.contains(field);
        let mut kept = self.request.intersection(&self.response);
        request.iter().all(is_known) && kept.all(|field| request.contains(field))
    }
}

impl WriteHistory {
    /// Compares the writes of a reconcile with earlier ones, and records them.
    pub(crate) fn assess<'a>(&mut self, writes: &'a [LoggedWrite]) -> WriteAssessment<'a> {
        let mut wasted = Vec::new();
        let mut has_new_target = false;
        for write in writes {
            let request = &write.request;
            let response = match &write.response {
                Ok(response) => response,
                Err(_) => {
                    wasted.extend(is_refused(write).then_some(write));
                    continue;
                }
            };
            // The replicas of a workload are identical by design.
            if is_pod_creation(request) || self.0.len() >= MAX_TARGETS {
                return WriteAssessment::Progress;
            }
            // Such a request may delete different objects each time.
            if matches!(request.verb, Verb::Delete | Verb::DeleteCollection) && request.body.is_empty() {
                continue;
            }
            let body = body(request);
            let target = target(request, &body);
            let stored = match request.verb {
                Verb::Create | Verb::Update => decode(request, response),
                _ => body.clone(),
            };
            let sent = FieldHashes {
                request: fields(request, body),
                response: fields(request, stored),
            };
            match self.0.get(&target) {
                None => has_new_target = true,
                Some(last) if last.is_repeated_by(&sent.request) => wasted.push(write),
                Some(_) => return WriteAssessment::Progress,
            }
            self.0.insert(target, sent);
        }
        if has_new_target || wasted.is_empty() {
            WriteAssessment::Unknown
        } else {
            WriteAssessment::Wasted(wasted)
        }
    }
}

/// Whether the API server rejected the write; see [`crate::budget::is_refusal`].
pub(crate) fn is_refused(write: &LoggedWrite) -> bool {
    matches!(&write.response, Err(error) if is_refusal_code(error.code.into()))
}

fn is_pod_creation(request: &WriteRequest) -> bool {
    request.verb == Verb::Create && request.resource.resource == "pods" && request.subresource.is_empty()
}

pub(crate) fn body(request: &WriteRequest) -> Value {
    match request.verb {
        Verb::Create | Verb::Update => decode(request, &request.body),
        Verb::Patch => serde_json::from_slice(&request.body).unwrap_or_default(),
        Verb::Delete | Verb::DeleteCollection => String::from_utf8_lossy(&request.body).into(),
    }
}

/// Decodes the object in a request or response. Undecodable data is compared byte for byte.
fn decode(request: &WriteRequest, bytes: &[u8]) -> Value {
    let named = &request.resource;
    let info = match request.subresource.as_str() {
        "" | "status" | "finalize" => resources::find(&named.group, &named.version, &named.resource),
        _ => None,
    };
    let decoded = info.and_then(|info| api::codec::proto_to_value(info.message, bytes).ok());
    decoded.unwrap_or_else(|| hash(bytes).into())
}

fn target(request: &WriteRequest, body: &Value) -> u64 {
    let names = match request.verb {
        Verb::Create => ["name", "generateName"].map(|field| body["metadata"][field].as_str()),
        _ => [None; 2],
    };
    let resource = (&request.resource.group, &request.resource.resource);
    let object = (&request.namespace, &request.name, names);
    hash((request.verb, resource, &request.subresource, object))
}

/// The fields that show whether a write is new. Left out are those that change in a loop too: versions, annotations (where webhooks and other controllers
/// leave timestamps), and the times and messages in a status.
fn fields(request: &WriteRequest, mut body: Value) -> HashSet<u64> {
    let mut fields = HashSet::new();
    if request.subresource == "status" && body.get("status").is_some() {
        let is_volatile = |name: &str| name == "message" || name.ends_with("Time");
        collect(&body["status"], 0, &is_volatile, &mut fields);
        return fields;
    }
    if let Some(object) = body.as_object_mut() {
        object.remove("status");
    }
    if let Some(metadata) = body.get_mut("metadata").and_then(Value::as_object_mut) {
        for name in ["resourceVersion", "generation", "managedFields", "annotations"] {
            metadata.remove(name);
        }
    }
    collect(&body, 0, &|_| false, &mut fields);
    fields
}

fn collect(value: &Value, path: u64, skip: &dyn Fn(&str) -> bool, fields: &mut HashSet<u64>) {
    match value {
        Value::Object(members) => {
            for (name, member) in members.iter().filter(|(name, _)| !skip(name)) {
                collect(member, hash((path, name)), skip, fields);
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                // Controllers may list the same conditions in another order.
                let position = item["type"].as_str().filter(|_| item["status"].is_string());
                collect(item, hash((path, position.ok_or(index))), skip, fields);
            }
        }
        leaf => drop(fields.insert(hash((path, leaf)))),
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
pub(crate) mod tests {
    use api::Object;
    use api::apps::v1::ReplicaSet;
    use serde_json::json;

    use super::*;

    fn encoded(mut object: Value) -> Vec<u8> {
        object["metadata"]["name"] = "web".into();
        ReplicaSet::from_value(object).unwrap().encode()
    }

    /// An accepted update of a ReplicaSet.
    pub(crate) fn update(subresource: &str, sent: Value, stored: Value) -> LoggedWrite {
        let mut request = WriteRequest {
            verb: Verb::Update,
            name: "web".into(),
            subresource: subresource.into(),
            body: encoded(sent).into(),
            ..WriteRequest::default()
        };
        let resource = &mut request.resource;
        (resource.group, resource.version, resource.resource) = ("apps".into(), "v1".into(), "replicasets".into());
        LoggedWrite {
            request,
            response: Ok(encoded(stored).into()),
        }
    }

    pub(crate) fn status(status: Value) -> LoggedWrite {
        update("status", json!({"status": status}), json!({"status": status}))
    }

    fn failed(error: api::Error) -> LoggedWrite {
        LoggedWrite {
            response: Err(error),
            ..status(json!({"replicas": 0}))
        }
    }

    #[test]
    fn only_rejected_and_repeated_writes_are_wasted() {
        let set = |replicas: i32, stamp: &str| {
            let metadata = json!({"resourceVersion": stamp, "labels": {"checked": stamp}});
            json!({"metadata": metadata, "spec": {"replicas": replicas, "selector": {}}})
        };
        let count = |replicas: i32| status(json!({"replicas": replicas}));
        let failure = |message: &str| {
            status(json!({"replicas": 0, "conditions": [{"type": "Failure", "status": "True", "message": message}]}))
        };
        let refused = || failed(api::Error::bad_request("denied"));
        let conflict = api::Error::conflict(&api::GroupResource::new("apps", "replicasets"), "web", "stale");
        let reverted = update("", set(3, "1"), set(1, "2"));
        let scaled = update("", set(3, "1"), set(3, "2"));
        let cases = [
            ("another count", count(1), vec![count(2)], "progress"),
            ("a removed field", failure("a"), vec![count(0)], "progress"),
            (
                "a refusal beside progress",
                count(1),
                vec![refused(), count(2)],
                "progress",
            ),
            (
                "a real change",
                scaled.clone(),
                vec![update("", set(2, "2"), set(2, "3"))],
                "progress",
            ),
            ("an overwritten status", count(1), vec![count(1)], "wasted"),
            (
                "a changing message",
                failure("a"),
                vec![refused(), failure("b")],
                "wasted",
            ),
            (
                "a reverted field",
                reverted,
                vec![update("", set(3, "2"), set(1, "3"))],
                "wasted",
            ),
            ("a conflict", count(1), vec![failed(conflict)], "unknown"),
            ("another target", count(1), vec![count(1), scaled], "unknown"),
            ("no write", count(1), vec![], "unknown"),
        ];
        for (name, first, then, expected) in cases {
            let mut history = WriteHistory::default();
            history.assess(&[first]);
            let verdict = match history.assess(&then) {
                WriteAssessment::Progress => "progress",
                WriteAssessment::Unknown => "unknown",
                WriteAssessment::Wasted(_) => "wasted",
            };
            assert_eq!(verdict, expected, "{name}");
        }
    }
}
