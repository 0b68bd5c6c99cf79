//! Records events for the changes in each NodeAgent's status. A control-plane agent does this, because a worker's agent
//! may not create events.

use std::net::IpAddr;

use api::discovery::v1::EndpointSlice;
use client::{Event, EventType, Informer, ListParams, TypedObject};
use keelson_api::ConditionStatus;
use keelson_api::node_agent::{CONFIGURED, NodeAgentSpec, NodeAgentStatus};
use keelson_host::system::output::single_line;

use crate::context::Context;

type NodeAgent = TypedObject<NodeAgentSpec>;

const MAX_MESSAGE_CHARS: usize = 1024;

/// Drops the largest part of the status, which [`handler`] does not read.
pub(super) fn trimmed(mut agent: NodeAgent) -> NodeAgent {
    agent.status.configuration = None;
    agent
}

/// For an informer of all NodeAgents.
pub(super) fn handler(context: &Context) -> impl Fn(&Event<NodeAgent>) + Send + Sync + use<> {
    let params = ListParams::namespace("default").fields("metadata.name=kubernetes");
    let servers = Informer::<EndpointSlice>::new(&context.client, &params)
        .best_effort()
        .start(&context.shutdown);
    let own_address = context.node.address;
    let recorder = context.events.clone();
    move |event: &Event<NodeAgent>| {
        let Event::Updated { old, new } = event else {
            return;
        };
        // Every control-plane agent sees the change. It is left to the one whose API server has the lowest address.
        if servers.list().iter().any(|slice| has_lower_address(slice, own_address)) {
            return;
        }
        for (kind, reason, message) in events(&old.status, &new.status) {
            // The node has written the text.
            let message = String::from_iter(single_line(&message).chars().take(MAX_MESSAGE_CHARS));
            recorder.event_about(new.reference(), kind, reason, message);
        }
    }
}

fn has_lower_address(servers: &EndpointSlice, own: IpAddr) -> bool {
    let endpoints = servers.endpoints.iter().flatten();
    let mut addresses = endpoints.flat_map(|endpoint| &endpoint.addresses);
    addresses.any(|address| address.parse::<IpAddr>().is_ok_and(|address| address < own))
}

/// A retry that only changes the text of an error causes none.
fn events(old: &NodeAgentStatus, new: &NodeAgentStatus) -> Vec<(EventType, &'static str, String)> {
    let mut events = Vec::new();
    if let Some(result) = &new.last_action
        && let Some(error) = &result.error
    {
        let previous = old.last_action.as_ref();
        if previous.is_none_or(|previous| previous.id != result.id || previous.error.is_none()) {
            events.push((EventType::Warning, "ActionFailed", error.clone()));
        }
    }
    let Some(condition) = new.conditions.get(CONFIGURED) else {
        return events;
    };
    let previous = old.conditions.get(CONFIGURED);
    if previous.is_some_and(|previous| previous.status == condition.status && previous.reason == condition.reason) {
        return events;
    }
    if condition.status == ConditionStatus::True {
        events.push((
            EventType::Normal,
            "Configured",
            "The node has applied its revision".into(),
        ));
    } else {
        events.push((EventType::Warning, "NotConfigured", condition.message.clone()));
    }
    events
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use keelson_api::node_agent::ActionResult;

    use super::*;

    fn action(id: &str, error: Option<&str>) -> NodeAgentStatus {
        let result = ActionResult {
            id: id.into(),
            error: error.map(String::from),
            ..ActionResult::default()
        };
        NodeAgentStatus {
            last_action: Some(result),
            ..NodeAgentStatus::default()
        }
    }

    fn configured(reason: &str, message: &str) -> NodeAgentStatus {
        let mut status = NodeAgentStatus::default();
        status
            .conditions
            .set(CONFIGURED, reason == "Applied", reason, message, Timestamp::UNIX_EPOCH);
        status
    }

    #[test]
    fn each_change_is_reported_once() {
        for (old, new, expected) in [
            (NodeAgentStatus::default(), action("1", None), ""),
            (NodeAgentStatus::default(), action("1", Some("a")), "ActionFailed"),
            (action("1", Some("a")), action("1", Some("b")), ""),
            (action("1", Some("a")), action("2", Some("a")), "ActionFailed"),
            (configured("Applied", ""), configured("Applied", ""), ""),
            (
                configured("Applied", ""),
                configured("ApplyFailed", "a"),
                "NotConfigured",
            ),
            (
                configured("NoRevision", "a"),
                configured("ApplyFailed", "a"),
                "NotConfigured",
            ),
            (configured("ApplyFailed", "a"), configured("ApplyFailed", "b"), ""),
            (configured("ApplyFailed", "a"), configured("Applied", ""), "Configured"),
        ] {
            let reasons = Vec::from_iter(events(&old, &new).into_iter().map(|(_, reason, _)| reason));
            assert_eq!(reasons.join(" "), expected, "{old:?} {new:?}");
        }
    }
}
