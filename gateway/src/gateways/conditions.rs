//! Conditions, and how they are merged into a status that other controllers write too.

use api::ObjectKey;
use api::ingress::CONTROLLER;
use api::meta::ObjectMeta;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::objects::Reference;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredCondition {
    /// The type, such as `Accepted`.
    pub name: &'static str,
    /// `True`, `False` or `Unknown`.
    pub status: &'static str,
    pub reason: &'static str,
    pub message: String,
}

impl DesiredCondition {
    /// A condition with status `True`.
    pub(crate) fn satisfied(name: &'static str, reason: &'static str) -> Self {
        Self {
            name,
            status: "True",
            reason,
            message: String::new(),
        }
    }

    /// `Accepted` for an object that is left out of the plan.
    pub(crate) fn rejected(rejection: tenant_isolation::Rejection, counted: &str) -> Self {
        Self::unsatisfied("Accepted", rejection.reason(), rejection.describe(counted))
    }

    /// A condition with status `False`.
    pub(crate) fn unsatisfied(name: &'static str, reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            name,
            status: "False",
            reason,
            message: message.into(),
        }
    }
}

/// What is read of a stored condition. Statuses are merged as JSON, to keep all that other controllers wrote.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredCondition<'a> {
    r#type: Option<&'a str>,
    status: Option<&'a str>,
    last_transition_time: Option<&'a str>,
}

/// What identifies the stored entry for a listener, a parent or an ancestor.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredEntry<'a> {
    name: Option<&'a str>,
    controller_name: Option<&'a str>,
}

fn is_own_entry(entry: &Value) -> bool {
    StoredEntry::deserialize(entry).unwrap_or_default().controller_name == Some(CONTROLLER)
}

/// Merges conditions into a list, keeping other controllers' conditions, the order, and the transition times of
/// unchanged ones.
pub(crate) fn merge(
    before: &Value,
    own: &[DesiredCondition],
    own_types: &[&str],
    generation: i64,
    now: Timestamp,
) -> Value {
    let before = before.as_array().map(Vec::as_slice).unwrap_or_default();
    let own = own.iter().map(|condition| {
        let mut stored = before.iter().filter_map(|one| StoredCondition::deserialize(one).ok());
        let same = stored.find(|one| one.r#type == Some(condition.name) && one.status == Some(condition.status));
        let since = same.and_then(|one| one.last_transition_time);
        json!({
            "type": condition.name,
            "status": condition.status,
            "reason": condition.reason,
            "message": condition.message,
            "observedGeneration": generation,
            "lastTransitionTime": since.map_or_else(|| format!("{now:.0}"), str::to_owned),
        })
    });
    merge_in_place(before, own, "type", |one| {
        let stored = StoredCondition::deserialize(one).unwrap_or_default();
        own_types.iter().any(|name| stored.r#type == Some(*name))
    })
}

/// Replaces the gateway's entries in a list in place, matching them by field `key`, and appends new ones. Reordering
/// would cause a write loop with any controller that insists on another order.
fn merge_in_place(
    before: &[Value],
    own: impl Iterator<Item = Value>,
    key: &str,
    is_own: impl Fn(&Value) -> bool,
) -> Value {
    let mut own: Vec<Value> = own.collect();
    let mut after = Vec::new();
    for entry in before {
        if !is_own(entry) {
            after.push(entry.clone());
        } else if let Some(index) = own.iter().position(|new| new[key] == entry[key]) {
            after.push(own.remove(index));
        }
    }
    after.extend(own);
    after.into()
}

/// The desired status of an object.
#[derive(Clone, Debug, PartialEq)]
pub enum DesiredStatus {
    /// The status of a GatewayClass.
    Class(Vec<DesiredCondition>),
    /// The status of a Gateway.
    Gateway {
        addresses: Vec<String>,
        /// The Gateway's own conditions.
        conditions: Vec<DesiredCondition>,
        /// The status of each listener.
        listeners: Vec<DesiredListenerStatus>,
        /// The number of attached ListenerSets.
        sets: usize,
    },
    /// The status of a ListenerSet.
    Set(Vec<DesiredCondition>, Vec<DesiredListenerStatus>),
    /// Of a route: the conditions for each parent that this controller manages.
    Route(Vec<(Reference, Vec<DesiredCondition>)>),
    /// Of a policy: the conditions for each Gateway that uses it.
    Policy(Vec<(ObjectKey, Vec<DesiredCondition>)>),
}

/// A desired status and the object it belongs to.
#[derive(Clone, Debug, PartialEq)]
pub struct StatusReport {
    /// The plural resource name.
    pub resource: &'static str,
    pub key: ObjectKey,
    /// The UID and generation that the status was computed from.
    seen: (Option<String>, Option<i64>),
    pub status: DesiredStatus,
}

impl StatusReport {
    pub(crate) fn new(resource: &'static str, about: &ObjectMeta, status: DesiredStatus) -> Self {
        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        Self {
            resource,
            key: ObjectKey::new(text(&about.namespace), text(&about.name)),
            seen: (about.uid.clone(), about.generation),
            status,
        }
    }

    /// The object's new status; `None` if it is unchanged, or if the object has changed since, because
    /// `observedGeneration` must refer to the spec that was evaluated.
    pub(crate) fn updated_status(&self, object: &ObjectMeta, before: &Value, now: Timestamp) -> Option<Value> {
        let is_same = self.seen.0 == object.uid && self.seen.1 == object.generation;
        let after = is_same.then(|| self.status.merge_into(before, object.generation.unwrap_or(0), now));
        after.filter(|after| after != before)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct DesiredListenerStatus {
    pub name: String,
    /// The supported route kinds.
    pub kinds: Vec<&'static str>,
    /// The number of attached routes.
    pub routes: usize,
    pub conditions: Vec<DesiredCondition>,
}

const CLASS_CONDITIONS: &[&str] = &["Accepted", "SupportedVersion"];
const GATEWAY_CONDITIONS: &[&str] = &[
    "Accepted",
    "Programmed",
    "ResolvedRefs",
    "InsecureFrontendValidationMode",
];
const LISTENER_CONDITIONS: &[&str] = &[
    "Accepted",
    "Programmed",
    "ResolvedRefs",
    "Conflicted",
    "OverlappingTLSConfig",
];
const LISTENER_SET_CONDITIONS: &[&str] = &["Accepted", "Programmed"];
const ROUTE_CONDITIONS: &[&str] = &["Accepted", "ResolvedRefs", "PartiallyInvalid"];

impl DesiredStatus {
    /// Merges this controller's part into the existing status.
    fn merge_into(&self, before: &Value, generation: i64, now: Timestamp) -> Value {
        let mut status = match before {
            Value::Object(_) => before.clone(),
            _ => json!({}),
        };
        let merged = |entry: &Value, own: &[DesiredCondition], own_types| {
            merge(&entry["conditions"], own, own_types, generation, now)
        };
        match self {
            Self::Class(conditions) => {
                status["conditions"] = merged(before, conditions, CLASS_CONDITIONS);
                status["supportedFeatures"] = super::features::SUPPORTED_FEATURES
                    .iter()
                    .map(|name| json!({"name": name}))
                    .collect();
            }
            Self::Gateway {
                addresses,
                conditions,
                listeners,
                sets,
            } => {
                status["conditions"] = merged(before, conditions, GATEWAY_CONDITIONS);
                status["addresses"] = addresses
                    .iter()
                    .map(|address| json!({"type": "IPAddress", "value": address}))
                    .collect();
                status["attachedListenerSets"] = json!(sets);
                status["listeners"] = listener_statuses(&before["listeners"], listeners, generation, now);
            }
            Self::Set(conditions, listeners) => {
                status["conditions"] = merged(before, conditions, LISTENER_SET_CONDITIONS);
                status["listeners"] = listener_statuses(&before["listeners"], listeners, generation, now);
            }
            Self::Route(parents) => {
                let own = parents.iter().map(|(parent, conditions)| {
                    let parent = defaulted_parent_ref(parent);
                    let existing = find_own_entry(&before["parents"], "parentRef", &parent);
                    json!({"parentRef": parent, "controllerName": CONTROLLER, "conditions": merged(&existing, conditions, ROUTE_CONDITIONS)})
                });
                status["parents"] = merge_per_controller(&before["parents"], own, "parentRef");
            }
            Self::Policy(gateways) => {
                let own = gateways.iter().map(|(gateway, conditions)| {
                    let ancestor = json!({"group": super::objects::GROUP, "kind": "Gateway", "namespace": gateway.namespace, "name": gateway.name});
                    let existing = find_own_entry(&before["ancestors"], "ancestorRef", &ancestor);
                    json!({"ancestorRef": ancestor, "controllerName": CONTROLLER, "conditions": merged(&existing, conditions, ROUTE_CONDITIONS)})
                });
                status["ancestors"] = merge_per_controller(&before["ancestors"], own, "ancestorRef");
            }
        }
        status
    }
}

/// [`merge_in_place`] for a list whose entries name their controller.
fn merge_per_controller(before: &Value, own: impl Iterator<Item = Value>, key: &str) -> Value {
    let before = before.as_array().map(Vec::as_slice).unwrap_or_default();
    merge_in_place(before, own, key, is_own_entry)
}

fn find_own_entry(all: &Value, name: &str, reference: &Value) -> Value {
    let mut all = all.as_array().into_iter().flatten();
    let existing = all.find(|one| is_own_entry(one) && one[name] == *reference);
    existing.cloned().unwrap_or(Value::Null)
}

fn listener_statuses(before: &Value, listeners: &[DesiredListenerStatus], generation: i64, now: Timestamp) -> Value {
    let of = |listener: &DesiredListenerStatus| {
        let mut all = before.as_array().into_iter().flatten();
        let existing =
            all.find(|one| StoredEntry::deserialize(*one).unwrap_or_default().name == Some(listener.name.as_str()));
        let conditions = existing.and_then(|one| one.get("conditions")).unwrap_or(&Value::Null);
        let kinds = listener.kinds.iter();
        json!({
            "name": listener.name,
            "attachedRoutes": listener.routes,
            "supportedKinds": kinds.map(|kind| json!({"group": super::objects::GROUP, "kind": kind})).collect::<Value>(),
            "conditions": merge(conditions, &listener.conditions, LISTENER_CONDITIONS, generation, now),
        })
    };
    listeners.iter().map(of).collect()
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ParentRef<'a> {
    group: &'a str,
    kind: &'a str,
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    namespace: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    section_name: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    port: Option<u16>,
}

/// Fills in the CRD's defaults, so that the result equals the stored value.
fn defaulted_parent_ref(parent: &Reference) -> Value {
    let reference = ParentRef {
        group: parent.group.as_deref().unwrap_or(super::objects::GROUP),
        kind: parent.kind.as_deref().unwrap_or("Gateway"),
        name: &parent.name,
        namespace: parent.namespace.as_deref(),
        section_name: parent.section_name.as_deref(),
        port: parent.port,
    };
    json!(reference)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_is_not_written_for_a_changed_spec() {
        let object = |uid: &str, generation| ObjectMeta {
            uid: Some(uid.to_owned()),
            generation: Some(generation),
            ..ObjectMeta::default()
        };
        let status = DesiredStatus::Class(vec![DesiredCondition::satisfied("Accepted", "Accepted")]);
        let report = StatusReport::new("gatewayclasses", &object("a", 2), status);
        let change = |object: ObjectMeta, before: &Value| report.updated_status(&object, before, Timestamp::UNIX_EPOCH);
        let after = change(object("a", 2), &Value::Null).unwrap();
        assert_eq!(after["conditions"][0]["observedGeneration"], 2);
        assert_eq!(change(object("a", 2), &after), None);
        assert_eq!(change(object("a", 3), &after), None);
        assert_eq!(change(object("b", 2), &Value::Null), None);
    }

    #[test]
    fn other_controllers_entries_keep_their_position() {
        let accepted = || vec![DesiredCondition::satisfied("Accepted", "Accepted")];
        let foreign = json!({"type": "example.net/Own", "controllerName": "example.net/own"});
        for (status, list) in [
            (DesiredStatus::Class(accepted()), "conditions"),
            (
                DesiredStatus::Route(vec![(Reference::default(), accepted())]),
                "parents",
            ),
            (
                DesiredStatus::Policy(vec![(ObjectKey::new("shop", "front"), accepted())]),
                "ancestors",
            ),
        ] {
            let mut stored = status.merge_into(&Value::Null, 1, Timestamp::UNIX_EPOCH);
            stored[list].as_array_mut().unwrap().insert(0, foreign.clone());
            assert_eq!(status.merge_into(&stored, 1, Timestamp::UNIX_EPOCH), stored, "{list}");
        }
    }

    #[test]
    fn foreign_conditions_and_unchanged_transition_times_are_kept() {
        let then = "2026-01-01T00:00:00Z";
        let now = "2026-02-02T00:00:00Z";
        let parent = Reference {
            name: "front".to_owned(),
            ..Reference::default()
        };
        let before = json!({"parents": [
            {"parentRef": {"name": "other"}, "controllerName": "example.net/own", "conditions": []},
            {"parentRef": defaulted_parent_ref(&parent), "controllerName": CONTROLLER, "conditions": [
                {"type": "Accepted", "status": "True", "reason": "Old", "message": "", "lastTransitionTime": then},
                {"type": "ResolvedRefs", "status": "True", "reason": "ResolvedRefs", "message": "", "lastTransitionTime": then},
                {"type": "example.net/Own", "status": "True"},
            ]},
            {"parentRef": {"name": "gone"}, "controllerName": CONTROLLER, "conditions": []},
        ]});
        let status = DesiredStatus::Route(vec![(
            parent,
            vec![
                DesiredCondition::satisfied("Accepted", "Accepted"),
                DesiredCondition::unsatisfied("ResolvedRefs", "BackendNotFound", "no such service"),
            ],
        )]);
        let after = status.merge_into(&before, 3, now.parse().unwrap());
        let parents = after["parents"].as_array().unwrap();
        assert_eq!(parents.len(), 2);
        assert_eq!(parents[0]["controllerName"], "example.net/own");
        let conditions = parents[1]["conditions"].as_array().unwrap();
        let seen: Vec<_> = conditions
            .iter()
            .map(|one| (one["type"].as_str().unwrap(), one["lastTransitionTime"].as_str()))
            .collect();
        assert_eq!(
            seen,
            [
                ("Accepted", Some(then)),
                ("ResolvedRefs", Some(now)),
                ("example.net/Own", None)
            ]
        );
        // Merging again changes nothing.
        assert_eq!(
            status.merge_into(&after, 3, "2027-01-01T00:00:00Z".parse().unwrap()),
            after
        );
    }
}
