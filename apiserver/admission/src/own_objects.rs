//! Keelson's own records, which the policies and webhooks in the API do not see.
//!
//! Upgrades, restores, migrations and fencing write them, often while a webhook's pods are down, and a rule such as
//! "every Secret has an owner" would stop them halfway. Administrators gain nothing by it, because they can delete such
//! a rule. Policies and webhooks from static manifests still apply.

use access::authz::agent::{CONTROL_PLANE_AGENTS, node_of_agent};
use access::authz::{SUPERUSERS, gateway, kube_proxy};
use keelson_api::names::ADMINISTRATORS_GROUP;
use registry::admission::{AdmissionOptions, AdmissionRequest};
use types::access::{RequestAttributes, UserInfo};

const GATEWAY_USER: &str = "system:keelson-gateway";
/// The field manager with which `keelson` annotates the namespace `kube-system`.
const FIELD_MANAGER: &str = "keelson";
const OWN_GROUP: &str = "keelson.dev";
const RBAC: &str = "rbac.authorization.k8s.io";
const COORDINATION: &str = "coordination.k8s.io";

pub(crate) fn is_exempt(request: &AdmissionRequest<'_>) -> bool {
    let field_manager = match request.options {
        AdmissionOptions::Write(options) => options.field_manager.as_str(),
        _ => "",
    };
    is_own_write(request.attributes, request.user, field_manager)
}

fn is_own_write(request: &RequestAttributes, user: &UserInfo, field_manager: &str) -> bool {
    let is_administrator = user.in_group(ADMINISTRATORS_GROUP) || user.in_group(SUPERUSERS);
    if request.group == OWN_GROUP {
        return is_administrator || node_of_agent(user).is_some();
    }
    if !request.subresource.is_empty() {
        return false;
    }
    if is_administrator || user.in_group(CONTROL_PLANE_AGENTS) {
        return is_record_of_command(request, field_manager);
    }
    // Without these, the virtual IP and the LoadBalancer addresses that lead to a webhook would be given up.
    (request.group.as_str(), request.resource.as_str()) == (COORDINATION, "leases")
        && match request.namespace.as_str() {
            "kube-public" => kube_proxy::is_kube_proxy(user),
            "kube-system" if kube_proxy::is_kube_proxy(user) => kube_proxy::is_heartbeat(&request.name),
            "kube-system" => user.name == GATEWAY_USER && gateway::is_lease(&request.name),
            _ => false,
        }
}

fn is_record_of_command(request: &RequestAttributes, field_manager: &str) -> bool {
    let name = request.name.as_str();
    let has_own_name = name.starts_with("keelson-");
    let guards_config = matches!(name, "keelson:config" | "keelson:config-reader");
    let is_system = request.namespace == "kube-system";
    match (request.group.as_str(), request.resource.as_str()) {
        ("", "secrets") => is_system && (has_own_name || name.starts_with("bootstrap-token-")),
        ("", "configmaps") if is_system => has_own_name || matches!(name, "acme" | "api-names" | "load-balancing"),
        ("", "configmaps") => request.namespace == "kube-public" && name == "cluster-info",
        ("", "namespaces") => name == "kube-system" && field_manager == FIELD_MANAGER,
        (COORDINATION, "leases") => is_system && has_own_name,
        (RBAC, "roles" | "rolebindings") => is_system && (has_own_name || guards_config),
        (RBAC, "clusterroles" | "clusterrolebindings") => guards_config,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_keelsons_own_writes_are_exempt() {
        let administrator = ("jane", ADMINISTRATORS_GROUP);
        let proxy = ("system:kube-proxy", "");
        let gateway = (GATEWAY_USER, "");
        let agent = ("system:keelson-agent:one", CONTROL_PLANE_AGENTS);
        let worker_agent = ("system:keelson-agent:two", "keelson:agents");
        for ((name, group), target, expected) in [
            (administrator, "/secrets/kube-system/keelson-config", true),
            (("root", SUPERUSERS), "/secrets/kube-system/bootstrap-token-a", true),
            (("add-on", "tenants"), "/secrets/kube-system/keelson-config", false),
            (administrator, "/secrets/shop/keelson-config", false),
            (administrator, "/secrets/kube-system/other", false),
            (administrator, "/pods/kube-system/keelson-a", false),
            (administrator, "/configmaps/kube-system/load-balancing", true),
            (administrator, "/configmaps/kube-public/cluster-info", true),
            (administrator, "/namespaces//kube-system", false),
            (administrator, "RBAC/clusterroles//keelson:config", true),
            (administrator, "RBAC/clusterrolebindings//keelson:user:bob", false),
            (administrator, "LEASE/leases/kube-system/keelson-rollout", true),
            (administrator, "/namespaces//kube-system/status", false),
            (administrator, "keelson.dev/nodeoperations//reboot", true),
            (("add-on", "tenants"), "keelson.dev/nodeoperations//reboot", false),
            (agent, "keelson.dev/nodeoperations//reboot/status", true),
            (agent, "LEASE/leases/kube-system/keelson-rollout", true),
            (agent, "/configmaps/kube-system/keelson-fencing", true),
            (agent, "/nodes//one", false),
            (worker_agent, "keelson.dev/nodeagents//two/status", true),
            (worker_agent, "/secrets/kube-system/keelson-config", false),
            (proxy, "LEASE/leases/kube-public/address-10.0.0.1", true),
            (proxy, "LEASE/leases/kube-system/kube-proxy-one", true),
            (proxy, "LEASE/leases/kube-system/keelson-rollout", false),
            (gateway, "LEASE/leases/kube-system/keelson-gateway-one", true),
            (gateway, "LEASE/leases/kube-public/address-10.0.0.1", false),
        ] {
            let user = UserInfo {
                name: name.into(),
                groups: vec![group.into()],
                ..UserInfo::default()
            };
            let path = target.replace("RBAC", RBAC).replace("LEASE", COORDINATION);
            let parts = Vec::from_iter(path.split('/'));
            let request = RequestAttributes {
                subresource: parts.get(4).copied().unwrap_or_default().into(),
                ..RequestAttributes::for_resource("update", (parts[0], "v1", parts[1])).named(parts[2], parts[3])
            };
            assert_eq!(is_own_write(&request, &user, ""), expected, "{name}: {target}");
        }
    }
}
