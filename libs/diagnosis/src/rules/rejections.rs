//! Objects that the gateway or kube-proxy cannot use. An Ingress or NetworkPolicy has no condition for that, so these
//! daemons say it in events.

use api::core::v1::Service;
use keelson_api::names::TRAFFIC_LOSS_REASONS;

use crate::conditions::HasConditions;
use crate::fields::{age, text};
use crate::findings::Findings;
use crate::object::{AnyObject, downcast};
use crate::snapshot::{Snapshot, Warning};
use crate::{ObjectRef, Problem};

const KINDS: [&str; 6] = [
    "Ingress",
    "Gateway",
    "HTTPRoute",
    "GRPCRoute",
    "NetworkPolicy",
    "Service",
];
/// Other rules find these in the state, and so also see when they end.
const SHOWN_BY_STATE: [&str; 3] = ["NoSuchBackend", "NoCertificate", super::services::BACKEND_UNREACHABLE];

pub(super) fn check(snapshot: &Snapshot, findings: &mut Findings) {
    for object in KINDS.iter().flat_map(|kind| snapshot.any_of(kind)) {
        if let Some(problem) = from_condition(object).or_else(|| from_events(snapshot, object)) {
            findings.add(problem.remedy("Correct what the message names.").edit("spec"));
        }
    }
}

fn from_condition(object: &dyn AnyObject) -> Option<Problem> {
    let service = downcast::<Service>(object)?;
    let condition = service.condition("ProxyRulesRejected");
    (condition.status == "True").then(|| {
        Problem::critical(ObjectRef::of(service), "Rejected", "is rejected by kube-proxy").condition(condition)
    })
}

fn from_events(snapshot: &Snapshot, object: &dyn AnyObject) -> Option<Problem> {
    let reference = ObjectRef::of(object);
    let edited = snapshot.last_edit(&reference);
    // No event says that a problem has ended, so one from before the last edit is about another version of the object.
    let is_current = |event: &Warning| {
        let is_outdated = edited.is_some() && event.age > age(edited, snapshot.now);
        let has_condition = reference.kind == "Service" && event.reason == "LimitExceeded";
        event.is_from_data_plane() && !is_outdated && !has_condition && !SHOWN_BY_STATE.contains(&&*event.reason)
    };
    let is_rejection = |event: &Warning| TRAFFIC_LOSS_REASONS.contains(&&*event.reason);
    let event = snapshot
        .warning(object, |event| is_current(event) && is_rejection(event))
        .or_else(|| snapshot.warning(object, is_current))?;
    let cause = format!("{}: {}", event.reporting_component, event.reason);
    let problem = if is_rejection(event) {
        Problem::critical(reference, "Rejected", format!("is rejected by {cause}"))
    } else {
        Problem::warning(reference, "Misconfigured", format!("has a warning from {cause}"))
    };
    Some(problem.detail(&event.message).since(text(&event.last_timestamp)))
}
