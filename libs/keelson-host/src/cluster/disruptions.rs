//! The API servers that are down, or that an operation is about to take down.

use anyhow::Result;
use client::TypedObject;
use keelson_api::node_agent::{NodeActionType, NodeAgentSpec};

use super::api::ApiClient;
use super::legacy;
use super::nodes::{self, ServerProblems};

/// A node's reboot or upgrade goes on when its operation ends and releases the rollout Lease.
pub async fn server_problems(api: &ApiClient) -> Result<ServerProblems> {
    let mut problems = nodes::server_problems(api, &nodes::list(api).await?).await;
    for (name, problem) in problems.iter_mut().filter(|(_, problem)| problem.is_none()) {
        // Its operation may have been canceled, or have skipped it, a moment ago.
        let Some(agent) = api.get_custom::<NodeAgentSpec>("", name).await? else {
            continue;
        };
        let Some(node) = nodes::get(api, name).await? else {
            continue;
        };
        if is_about_to_reboot(&agent, nodes::boot_id(&node)) {
            *problem = Some("its host is about to reboot".into());
        } else if agent.status.upgrading && !legacy::lacks_node_agent(&node) {
            *problem = Some(
                "its host is being upgraded; if its agent has stopped instead, run `keelson upgrade` on that host"
                    .into(),
            );
        }
    }
    Ok(problems)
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

#[cfg(test)]
mod tests {
    use serde_json::json;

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
