//! What the nodes report about their state of the configuration.

use std::collections::BTreeMap;

use anyhow::Result;
use api::Object;
use api::core::v1::Node;
use client::TypedObject;
use keelson_api::node_agent::{NodeAgentSpec, NodeConfiguration};

use super::api::{ApiClient, status_code};
use super::{legacy, nodes};

/// A node's reports, the preferred one first: its NodeAgent's status, then the annotation that older releases write.
pub fn of(node: &Node, agent: Option<TypedObject<NodeAgentSpec>>) -> Vec<NodeConfiguration> {
    // After a rollback to an older release, the NodeAgent's status is out of date.
    let agent = agent.filter(|_| !legacy::lacks_node_agent(node));
    let status = agent.and_then(|agent| agent.status.configuration);
    status.into_iter().chain(legacy::configuration(node)).collect()
}

/// `None` if the node does not exist, or has not reported.
pub async fn get(api: &ApiClient, name: &str) -> Result<Option<NodeConfiguration>> {
    let Some(node) = nodes::get(api, name).await? else {
        return Ok(None);
    };
    let agent = unless_forbidden(api.get_custom::<NodeAgentSpec>("", name).await)?;
    Ok(of(&node, agent).into_iter().next())
}

/// By the node's name.
pub async fn list(api: &ApiClient) -> Result<BTreeMap<String, NodeConfiguration>> {
    let nodes: Vec<Node> = api.list_objects("/api/v1/nodes").await?;
    let agents = unless_forbidden(api.list_custom::<NodeAgentSpec>("").await)?;
    let mut agents = BTreeMap::from_iter(agents.into_iter().map(|agent| (agent.name().to_owned(), agent)));
    let mut reports = BTreeMap::new();
    for node in &nodes {
        if let Some(report) = of(node, agents.remove(node.name())).into_iter().next() {
            reports.insert(node.name().to_owned(), report);
        }
    }
    Ok(reports)
}

/// The roles of an older API server do not cover NodeAgents.
fn unless_forbidden<T: Default>(response: Result<T>) -> Result<T> {
    match response {
        Err(error) if status_code(&error) == Some(403) => Ok(T::default()),
        response => response,
    }
}

#[cfg(test)]
mod tests {
    use keelson_api::names::NODE_REPORT_ANNOTATION;
    use serde_json::json;

    use super::*;

    #[test]
    fn node_agent_is_preferred_unless_the_node_was_rolled_back() {
        for (is_current_release, has_agent, expected) in [
            (true, true, "status"),
            (true, false, "annotation"),
            (false, true, "annotation"),
            (false, false, "annotation"),
        ] {
            let annotation = json!({"revision": "annotation", "nodeAgent": is_current_release}).to_string();
            let node = json!({"metadata": {"annotations": {NODE_REPORT_ANNOTATION: annotation}}});
            let agent = json!({"status": {"configuration": {"revision": "status"}}});
            let agent = crate::cluster::custom::parse::<NodeAgentSpec>(&agent).unwrap();
            let reports = of(&Node::from_value(node).unwrap(), has_agent.then_some(agent));
            assert_eq!(reports[0].revision, expected, "{is_current_release} {has_agent}");
        }
    }
}
