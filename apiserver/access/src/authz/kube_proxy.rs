//! The permission of kube-proxy that RBAC cannot express: it may write its heartbeats in `kube-system`, but not the
//! control plane's Leases beside them.

use keelson_api::names::PROXY_HEARTBEAT_PREFIX;
use types::access::{RequestAttributes, UserInfo};

const USER: &str = "system:kube-proxy";

pub fn is_kube_proxy(user: &UserInfo) -> bool {
    user.name == USER
}

pub fn is_heartbeat(lease_name: &str) -> bool {
    lease_name
        .strip_prefix(PROXY_HEARTBEAT_PREFIX)
        .is_some_and(|node| !node.is_empty())
}

/// Whether kube-proxy may make this request in addition to what its roles grant.
pub(crate) fn allows(request: &RequestAttributes) -> bool {
    let is_lease = request.group == "coordination.k8s.io" && request.resource == "leases";
    if !request.is_resource || !is_lease || !request.subresource.is_empty() || request.namespace != "kube-system" {
        return false;
    }
    match request.verb.as_str() {
        // Admission checks the name.
        "create" => true,
        "patch" => is_heartbeat(&request.name),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kube_proxy_cannot_change_other_leases() {
        for (verb, namespace, name, allowed) in [
            ("create", "kube-system", "", true),
            ("patch", "kube-system", "kube-proxy-one", true),
            ("patch", "kube-system", "kube-proxy-", false),
            ("patch", "kube-system", "kube-scheduler", false),
            ("delete", "kube-system", "kube-proxy-one", false),
            ("list", "kube-system", "", false),
            ("create", "kube-node-lease", "", false),
            ("patch", "kube-node-lease", "kube-proxy-one", false),
        ] {
            let request =
                RequestAttributes::for_resource(verb, ("coordination.k8s.io", "v1", "leases")).named(namespace, name);
            assert_eq!(allows(&request), allowed, "{verb} {namespace}/{name}");
        }
    }
}
