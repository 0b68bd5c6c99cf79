//! Permissions of keelson-gateway that RBAC cannot express. Every node has its certificate, so root on a node must not
//! gain the cluster through it. It may read only TLS Secrets, and write only gateway Leases in `kube-system`, which
//! also holds the control plane's.

pub(crate) use keelson_api::names::GATEWAYS_GROUP as GATEWAYS;
use types::access::{RequestAttributes, UserInfo};

/// The Secret type for host certificates.
const TLS: &str = "kubernetes.io/tls";
const LEASES: &str = "keelson-gateway-";
/// The leader election Lease of the route status writer.
const LEADER: &str = "keelson-gateway";

pub fn is_gateway(user: &UserInfo) -> bool {
    user.in_group(GATEWAYS)
}

/// Whether the name is that of a gateway's own Lease or of their leader Lease.
pub fn is_lease(name: &str) -> bool {
    name == LEADER || (name.len() > LEASES.len() && name.starts_with(LEASES))
}

/// Whether a gateway may make this request in addition to what its role grants.
pub(crate) fn allows(a: &RequestAttributes) -> bool {
    if !a.is_resource || !a.subresource.is_empty() {
        return false;
    }
    match (a.group.as_str(), a.resource.as_str(), a.verb.as_str()) {
        ("", "secrets", "list" | "watch") => {
            let selector = api::fields::Selector::parse(&a.field_selector).unwrap_or_default();
            selector.exact("type") == Some(TLS)
        }
        // Admission checks the name on create.
        ("coordination.k8s.io", "leases", "create") => a.namespace == "kube-system",
        ("coordination.k8s.io", "leases", "update" | "patch") => a.namespace == "kube-system" && is_lease(&a.name),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tls_secrets_may_be_listed() {
        let tls = "type=kubernetes.io/tls";
        for (verb, resource, selector, allowed) in [
            ("list", "secrets", tls, true),
            ("watch", "secrets", tls, true),
            ("watch", "secrets", "type==kubernetes.io/tls,metadata.name=shop", true),
            ("list", "secrets", "", false),
            ("list", "secrets", "type!=kubernetes.io/tls", false),
            ("list", "secrets", "type=Opaque", false),
            ("list", "secrets", "type=kubernetes.io/service-account-token", false),
            ("list", "secrets", "metadata.name=kubernetes.io/tls", false),
            ("list", "secrets", "type=kubernetes.io/tls,(", false),
            ("get", "secrets", "", false),
            ("get", "secrets", tls, false),
            ("update", "secrets", tls, false),
            ("deletecollection", "secrets", tls, false),
            ("list", "pods", tls, false),
        ] {
            let attributes = RequestAttributes {
                field_selector: selector.into(),
                ..RequestAttributes::for_resource(verb, ("", "v1", resource)).named("dev", "")
            };
            assert_eq!(allows(&attributes), allowed, "{verb} {resource} {selector}");
        }
    }

    #[test]
    fn gateway_cannot_write_control_plane_leases() {
        for (verb, namespace, name, allowed) in [
            ("create", "kube-system", "", true),
            ("update", "kube-system", "keelson-gateway-one", true),
            ("patch", "kube-system", "keelson-gateway-one", true),
            ("update", "kube-system", "keelson-gateway", true),
            ("update", "kube-system", "keelson-gateway-", false),
            ("update", "kube-system", "kube-scheduler", false),
            ("update", "kube-system", "apiserver-10-0-0-1-6443", false),
            ("delete", "kube-system", "keelson-gateway-one", false),
            ("update", "kube-node-lease", "keelson-gateway-one", false),
            ("create", "kube-node-lease", "", false),
        ] {
            let attributes =
                RequestAttributes::for_resource(verb, ("coordination.k8s.io", "v1", "leases")).named(namespace, name);
            assert_eq!(allows(&attributes), allowed, "{verb} {namespace}/{name}");
        }
    }
}
