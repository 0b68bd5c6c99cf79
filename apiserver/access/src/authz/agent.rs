//! Permissions of keelson-agent on every node. They are not in a role, because RBAC cannot name the requester's own
//! node, and because a role would outlast a rollback to API servers that do not refuse the agents of removed nodes.

pub use keelson_api::names::CONTROL_PLANE_AGENTS_GROUP as CONTROL_PLANE_AGENTS;
use keelson_api::names::{AGENT_USER_PREFIX, AGENTS_GROUP};
use types::access::{RequestAttributes, UserInfo};

/// The node name, if the user is an agent.
pub fn node_of_agent(user: &UserInfo) -> Option<&str> {
    let node = user.name.strip_prefix(AGENT_USER_PREFIX)?;
    let is_agent = user.in_group(AGENTS_GROUP) || user.in_group(CONTROL_PLANE_AGENTS);
    (is_agent && !node.is_empty()).then_some(node)
}

/// Whether the user is an agent that may make this request. A list or watch has a name if it selects `metadata.name`.
pub(crate) fn allows(user: &UserInfo, request: &RequestAttributes) -> bool {
    let Some(node) = node_of_agent(user).filter(|_| request.is_resource) else {
        return false;
    };
    let verb = request.verb.as_str();
    let is_named = |namespace: &str, name: &str| request.namespace == namespace && request.name == name;
    let reads = |namespace: &str, name: &str| matches!(verb, "get" | "list" | "watch") && is_named(namespace, name);
    match (
        request.group.as_str(),
        request.resource.as_str(),
        request.subresource.as_str(),
    ) {
        ("keelson.dev", "nodeagents", "") => reads("", node),
        ("keelson.dev", "nodeagents", "status") => verb == "update" && is_named("", node),
        // The cluster configuration, and its digest.
        ("", "secrets", "") => verb == "get" && is_named("kube-system", "keelson-config"),
        ("rbac.authorization.k8s.io", "clusterroles", "") => reads("", "keelson:config"),
        // It changes when an API server starts or stops.
        ("discovery.k8s.io", "endpointslices", "") => reads("default", "kubernetes"),
        // For the clients of the agent's own endpoints.
        ("authentication.k8s.io", "tokenreviews", "") | ("authorization.k8s.io", "subjectaccessreviews", "") => {
            verb == "create"
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(name: &str, group: &str) -> UserInfo {
        UserInfo {
            name: name.into(),
            groups: vec![group.into()],
            ..UserInfo::default()
        }
    }

    #[test]
    fn agent_needs_both_its_name_and_its_group() {
        for (name, group, expected) in [
            ("system:keelson-agent:one", AGENTS_GROUP, Some("one")),
            ("system:keelson-agent:one", CONTROL_PLANE_AGENTS, Some("one")),
            ("system:keelson-agent:one", "system:nodes", None),
            ("system:keelson-agent:", AGENTS_GROUP, None),
            ("system:node:one", AGENTS_GROUP, None),
        ] {
            assert_eq!(node_of_agent(&user(name, group)), expected, "{name} in {group}");
        }
    }

    #[test]
    fn agent_reaches_only_its_own_node_and_the_configuration() {
        let agent = user("system:keelson-agent:one", AGENTS_GROUP);
        for (verb, target, expected) in [
            ("watch", "keelson.dev/nodeagents//one/", true),
            ("update", "keelson.dev/nodeagents//one/status", true),
            ("update", "keelson.dev/nodeagents//one/", false),
            ("delete", "keelson.dev/nodeagents//one/", false),
            ("list", "keelson.dev/nodeagents///", false),
            ("get", "keelson.dev/nodeagents//two/", false),
            ("update", "keelson.dev/nodeagents//two/status", false),
            ("get", "keelson.dev/nodeoperations//one/", false),
            ("get", "/secrets/kube-system/keelson-config/", true),
            ("update", "/secrets/kube-system/keelson-config/", false),
            ("get", "/secrets/shop/keelson-config/", false),
            ("get", "/secrets/kube-system/keelson-config-part-1/", false),
            ("list", "rbac.authorization.k8s.io/clusterroles//keelson:config/", true),
            ("list", "rbac.authorization.k8s.io/clusterroles///", false),
            ("watch", "discovery.k8s.io/endpointslices/default/kubernetes/", true),
            ("watch", "discovery.k8s.io/endpointslices/default//", false),
            ("create", "authentication.k8s.io/tokenreviews///", true),
            ("get", "/nodes//one/", false),
        ] {
            let parts = Vec::from_iter(target.split('/'));
            let request = RequestAttributes {
                subresource: parts[4].into(),
                ..RequestAttributes::for_resource(verb, (parts[0], "v1", parts[1])).named(parts[2], parts[3])
            };
            assert_eq!(allows(&agent, &request), expected, "{verb} {target}");
            assert!(!allows(&user("jane", AGENTS_GROUP), &request), "{verb} {target}");
        }
    }
}
