//! The problems of Ingresses, for their events.

use std::collections::BTreeMap;

use api::ObjectKey;
use keelson_api::names::TRAFFIC_LOSS_REASONS;
use tenant_isolation::Rejection;

use super::INVALID_SETTING;

/// The event recorder drops what exceeds such a burst anyway.
const MAX_PER_REASON: usize = 25;
/// Messages quote a tenant's text.
const MAX_MESSAGE_BYTES: usize = 2048;

/// A problem with an Ingress, reported as an event.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct IngressProblem {
    pub ingress: ObjectKey,
    pub reason: &'static str,
    pub message: String,
}

impl IngressProblem {
    pub(crate) fn is_rejection(&self) -> bool {
        [Rejection::ObjectLimit.reason(), Rejection::Panic.reason()].contains(&self.reason)
    }

    /// These events are repeated, because the diagnosis has no other sign of the problem.
    pub(crate) fn loses_traffic(&self) -> bool {
        TRAFFIC_LOSS_REASONS.contains(&self.reason)
    }

    pub(crate) fn in_config_map(name: &str, message: String) -> Self {
        Self {
            ingress: ObjectKey::new(hostnames::NAMESPACE, name),
            reason: INVALID_SETTING,
            message,
        }
    }
}

/// The first few distinct messages for each Ingress and reason.
#[derive(Debug, Default)]
pub struct IngressProblems(BTreeMap<(ObjectKey, &'static str), Vec<String>>);

impl IngressProblems {
    pub(crate) fn record(&mut self, ingress: &ObjectKey, reason: &'static str, message: &str) {
        let message = &message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)];
        let messages = self.0.entry((ingress.clone(), reason)).or_default();
        if messages.len() < MAX_PER_REASON && !messages.iter().any(|recorded| recorded == message) {
            messages.push(message.to_owned());
        }
    }

    pub fn into_vec(self) -> Vec<IngressProblem> {
        let mut problems = Vec::new();
        for ((ingress, reason), messages) in self.0 {
            problems.extend(messages.into_iter().map(|message| IngressProblem {
                ingress: ingress.clone(),
                reason,
                message,
            }));
        }
        problems
    }
}
