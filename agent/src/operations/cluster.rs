//! The real cluster, as the steps of an operation see it.

use anyhow::{Context, Result, bail};
use api::Object;
use api::core::v1::Node;
use api::meta::ObjectMeta;
use client::TypedObject;
use keelson_api::node_agent::{NodeAction, NodeActionType, NodeAgentSpec, NodeUpgrade};
use keelson_api::node_operation::{Baseline, CurrentNode, NodeProgress, NodeState};
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::nodes::{self, ClusterNode, ServerProblems};
use keelson_host::cluster::reboot_mark::RebootMark;
use keelson_host::cluster::workloads::{self, Harm, ReadyReplicas};
use keelson_host::cluster::{drain, legacy};
use serde_json::json;

use super::Operation;
use super::step::{Cluster, Fatal, ObservedNode};

pub(super) struct LiveCluster<'a> {
    pub api: &'a ApiClient,
    pub operation: &'a Operation,
}

pub(super) fn pending(node: &ClusterNode) -> NodeProgress {
    NodeProgress {
        name: node.name.clone(),
        control_plane: node.control_plane,
        state: NodeState::Pending,
    }
}

fn is_about_to_reboot(agent: &TypedObject<NodeAgentSpec>, boot_id: &str) -> bool {
    let requested = agent
        .spec
        .action
        .iter()
        .filter(|action| action.r#type == NodeActionType::Reboot);
    let accepted = agent.status.last_action.iter().map(|result| &result.boot_id);
    let mut ending = requested.map(|action| &action.boot_id).chain(accepted);
    !boot_id.is_empty() && ending.any(|ending| ending == boot_id)
}

impl LiveCluster<'_> {
    pub fn is_control_plane(&self, name: &str) -> bool {
        let mut nodes = self.operation.status.nodes.iter();
        nodes.any(|node| node.name == name && node.control_plane)
    }

    /// One of the operation's nodes, without listing all.
    pub async fn listed(&self, name: &str) -> Result<ClusterNode> {
        let list = json!({"items": [self.existing_node(name).await?.to_value()]});
        let node = nodes::parse_nodes(&list, &json!({}))
            .pop()
            .context("the node has no address")?;
        Ok(ClusterNode {
            control_plane: self.is_control_plane(name),
            ..node
        })
    }

    pub async fn existing_node(&self, name: &str) -> Result<Node> {
        let node = nodes::get(self.api, name).await?;
        node.context("the node is no longer in the cluster")
    }

    /// Differs for each stage.
    fn action_id(&self) -> String {
        let ObjectMeta { uid, .. } = &self.operation.metadata;
        let stage = self.operation.status.stage.map(|stage| format!("/{stage:?}"));
        uid.clone().unwrap_or_default() + &stage.unwrap_or_default()
    }

    /// Asks a node's agent for an action, or with `None` takes the request back.
    pub async fn set_action(&self, node: &CurrentNode, r#type: Option<NodeActionType>) -> Result<()> {
        self.write_action(node, r#type.map(|r#type| self.action(node, r#type)))
            .await
    }

    pub async fn request_upgrade(
        &self,
        node: &CurrentNode,
        r#type: NodeActionType,
        upgrade: NodeUpgrade,
    ) -> Result<()> {
        let action = NodeAction {
            upgrade: Some(upgrade),
            ..self.action(node, r#type)
        };
        self.write_action(node, Some(action)).await
    }

    fn action(&self, node: &CurrentNode, r#type: NodeActionType) -> NodeAction {
        NodeAction {
            id: self.action_id(),
            r#type,
            operation: self.operation.name().to_owned(),
            boot_id: node.boot_id.clone(),
            upgrade: None,
        }
    }

    async fn write_action(&self, node: &CurrentNode, action: Option<NodeAction>) -> Result<()> {
        let agent = self.api.get_custom::<NodeAgentSpec>("", &node.name).await?;
        let present = agent.context("its NodeAgent does not exist yet")?.spec.action;
        if present != action {
            // A merge patch would keep the fields of an earlier action, so that one is removed first.
            let patch = json!({"spec": {"action": action.filter(|_| present.is_none())}});
            self.api.patch_custom::<NodeAgentSpec>("", &node.name, &patch).await?;
        }
        Ok(())
    }

    /// Fails until the node's agent has carried out the action. `by_hand` is what an operator can do instead.
    pub async fn check_action(&self, name: &str, by_hand: &str) -> Result<()> {
        if legacy::lacks_node_agent(&self.existing_node(name).await?) {
            bail!("its release takes no requests through the API; {by_hand}");
        }
        let agent = self.api.get_custom::<NodeAgentSpec>("", name).await?;
        let status = agent.map(|agent| agent.status).unwrap_or_default();
        let result = status.last_action.filter(|result| result.id == self.action_id());
        if result.is_none() && status.upgrading {
            bail!("its upgrade is running; see `journalctl -u keelson-upgrade` on it");
        }
        let result = result.context("its agent has not responded; see `journalctl -u keelson-config` on it")?;
        result.error.map_or(Ok(()), |error| Err(Fatal(error).into()))
    }
}

impl Cluster for LiveCluster<'_> {
    async fn node(&self, name: &str) -> Result<Option<ObservedNode>> {
        Ok(nodes::get(self.api, name).await?.map(|node| ObservedNode {
            is_ready: nodes::condition(&node, "Ready") == Some("True"),
            is_silent: nodes::condition(&node, "Ready") == Some("Unknown"),
            boot_id: nodes::boot_id(&node).to_owned(),
        }))
    }

    async fn server_problems(&self) -> Result<ServerProblems> {
        let mut problems = nodes::server_problems(self.api, &nodes::list(self.api).await?).await;
        for (name, problem) in problems.iter_mut().filter(|(_, problem)| problem.is_none()) {
            // Its operation may have been canceled, or have skipped it, a moment ago.
            let Some(agent) = self.api.get_custom::<NodeAgentSpec>("", name).await? else {
                continue;
            };
            let node = self.existing_node(name).await?;
            if is_about_to_reboot(&agent, nodes::boot_id(&node)) {
                *problem = Some("its host is about to reboot".into());
            } else if agent.status.upgrading && !legacy::lacks_node_agent(&node) {
                *problem = Some("its host is being upgraded".into());
            }
        }
        Ok(problems)
    }

    async fn cordon(&self, name: &str) -> Result<()> {
        let node = self.existing_node(name).await?;
        RebootMark::set(self.api, &node, self.operation.name()).await
    }

    async fn uncordon(&self, name: &str) -> Result<()> {
        match RebootMark::of(self.existing_node(name).await?.annotations()) {
            Some(mark) => mark.clear(self.api, name).await,
            None => Ok(()),
        }
    }

    async fn drainable_pods(&self, node: &str) -> Result<Vec<String>> {
        drain::select(self.api, node, drain::is_evicted_for_reboot).await
    }

    async fn evict(&self, node: &str, uids: &[String]) -> Result<()> {
        match drain::evict_once(self.api, node, uids).await? {
            Some(obstacle) => bail!("{obstacle}"),
            None => Ok(()),
        }
    }

    async fn check_workloads(&self, node: &CurrentNode, baselines: &[Baseline]) -> Result<()> {
        let settings = self.operation.spec.reconfigure.as_ref();
        let ignored = settings.map_or(&[][..], |settings| &settings.ignore_namespaces);
        for baseline in baselines.iter().rev() {
            match workloads::find_harm(self.api, baseline, ignored).await? {
                Some(harm @ Harm::Pressure { .. }) => bail!(Fatal(harm.to_string())),
                Some(harm) => bail!(harm),
                None => {}
            }
        }
        let restored = ReadyReplicas(node.ready_replicas.clone()).check(self.api).await;
        match settings {
            Some(_) => restored.map_err(|error| anyhow::anyhow!("{error:#} ({})", workloads::OVERRIDE_ADVICE)),
            None => restored,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reboot_counts_from_its_request_until_the_next_boot() {
        let action = |kind| json!({"spec": {"action": {"id": "1", "type": kind, "operation": "o", "bootID": "a"}}});
        let accepted = json!({"status": {"lastAction": {"id": "1", "bootID": "a"}}});
        for (agent, boot_id, expected) in [
            (action("Reboot"), "a", true),
            (action("RenewCertificates"), "a", false),
            (accepted.clone(), "a", true),
            (accepted, "b", false),
            (json!({"status": {"lastAction": {"id": "1"}}}), "", false),
        ] {
            let object = client::CustomObject::read(agent.to_string().as_bytes()).unwrap();
            assert_eq!(is_about_to_reboot(&object, boot_id), expected, "{agent}");
        }
    }
}
