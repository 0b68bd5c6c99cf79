//! Scheduler extenders: external HTTP servers that influence placement, using upstream's protocol.
//!
//! [`settings`] has the configuration, [`messages`] the wire format, and [`call`] the transport. The scheduler decides
//! which pods need them ([`ExtenderConfig::is_interested`]), queries them for one pod at a time through
//! [`extender_client`], and keeps scheduling other pods meanwhile.
//!
//! Upstream's loop waits for the response. Here the cluster may have changed by then, so the response is checked
//! against its current state.

mod call;
mod extender_client;
mod messages;
mod settings;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use api::core::v1::Node;

pub use extender_client::ExtenderClient;
pub use settings::{ExtenderConfig, ExtenderEntry, validate_extenders};

use crate::pod::PodInfo;
use crate::preemption::PreemptionCandidate;

#[derive(Clone, Debug)]
pub enum ExtenderRequest {
    /// Filter and prioritize these nodes.
    Nodes(Vec<Arc<Node>>),
    /// Review these preemption candidates, each with all pods of its node.
    Victims(Vec<(PreemptionCandidate, Vec<Arc<PodInfo>>)>),
}

#[derive(Clone, Debug)]
pub enum ExtenderResponse {
    /// The response to [`ExtenderRequest::Nodes`].
    Nodes(ExtenderNodeResult),
    /// For [`ExtenderRequest::Victims`]: the victims on the remaining nodes.
    Victims(Vec<PreemptionCandidate>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExtenderNodeResult {
    /// The remaining nodes by name, each with its additional score.
    pub nodes: Vec<(String, i64)>,
    /// The nodes that were rejected.
    pub refusals: Vec<RejectedNode>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RejectedNode {
    pub node: String,
    pub why: String,
}
