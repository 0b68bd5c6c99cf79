//! Checks that a request is served: the verbs, scope and names of each resource and subresource. Applies to both REST
//! and gRPC.
//!
//! It is the only such check, so a request cannot be authorized for a cluster-scoped kind through a namespace, or for a
//! subresource with a verb that it does not have.

use api::Error;
use types::access::RequestAttributes;

use super::ServedResource;

/// Whether a subresource responds with a byte stream or a connection instead of an object, and so is HTTP only.
pub fn is_stream(subresource: &str) -> bool {
    matches!(subresource, "attach" | "exec" | "log" | "portforward" | "proxy")
}

/// Checks that the kind supports this request, regardless of the user.
///
/// # Errors
/// 404 for an unknown path, 405 for an unsupported verb.
pub(super) fn check(kind: &ServedResource, a: &RequestAttributes) -> Result<(), Error> {
    let info = &kind.info;
    let verbs = match a.subresource.as_str() {
        "" => info.verbs,
        name => match info.subresource(name) {
            Some(subresource) => subresource.verbs,
            // Upstream has no route for it, but has a catch-all handler for custom resources.
            None if kind.custom().is_some() => return Err(Error::not_found(&kind.group_resource(), &a.name)),
            None => return Err(Error::no_such_path()),
        },
    };
    // OPTIONS is not an API verb, but a proxy passes it to its target.
    let passed_on = a.subresource == "proxy" && a.verb.is_empty();
    let of_one = !a.subresource.is_empty() || matches!(a.verb.as_str(), "get" | "update" | "patch" | "delete");
    // Objects are created on their collection; the name comes from the body.
    let misplaced = a.verb == "create" && a.subresource.is_empty() && !a.name.is_empty();
    if (of_one && a.name.is_empty()) || misplaced || !(passed_on || verbs.contains(&a.verb.as_str())) {
        return Err(Error::no_such_method());
    }
    let is_within = info.namespaced || (of_one && is_namespace_itself(a));
    if !a.namespace.is_empty() && !is_within {
        return Err(Error::no_such_path());
    }
    let whole = matches!(a.verb.as_str(), "list" | "watch");
    if info.namespaced && a.namespace.is_empty() && !whole {
        // Upstream routes only a built-in collection across namespaces.
        let has_route = a.name.is_empty() && kind.custom().is_none();
        return Err(if has_route {
            Error::no_such_method()
        } else {
            Error::no_such_path()
        });
    }
    Ok(())
}

/// A request on a namespace is authorized in that namespace: permissions in `dev` apply to `dev` itself and to no
/// other.
fn is_namespace_itself(a: &RequestAttributes) -> bool {
    a.group.is_empty() && a.resource == "namespaces" && a.namespace == a.name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_scopes_names_and_verbs_are_rejected() {
        const RBAC: &str = "rbac.authorization.k8s.io";
        // verb, group, resource, namespace, name, subresource -> code
        for (verb, group, resource, namespace, name, subresource, code) in [
            ("list", "", "pods", "", "", "", 200),
            ("list", "", "pods", "a", "", "", 200),
            ("watch", "", "pods", "", "p", "", 200),
            ("get", "", "pods", "a", "p", "", 200),
            ("get", "", "pods", "", "p", "", 404),
            ("get", "", "pods", "a", "", "", 405),
            ("deletecollection", "", "pods", "a", "", "", 200),
            ("deletecollection", "", "pods", "", "", "", 405),
            ("create", "", "pods", "a", "", "", 200),
            ("create", "", "pods", "", "", "", 405),
            ("create", "", "pods", "a", "p", "", 405),
            ("create", "", "pods", "a", "p", "binding", 200),
            ("create", "", "pods", "a", "", "binding", 405),
            ("patch", "", "pods", "a", "p", "exec", 405),
            ("patch", "", "pods", "a", "p", "log", 405),
            ("get", "", "pods", "a", "p", "log", 200),
            ("get", "", "pods", "a", "p", "scale", 404),
            ("", "", "pods", "a", "p", "proxy", 200),
            ("", "", "pods", "a", "p", "exec", 405),
            ("", "", "pods", "a", "p", "", 405),
            // Cluster-scoped kinds have no namespace.
            ("create", RBAC, "clusterrolebindings", "", "", "", 200),
            ("create", RBAC, "clusterrolebindings", "dev", "", "", 404),
            ("list", RBAC, "clusterrolebindings", "dev", "", "", 404),
            ("get", "", "nodes", "n", "n", "", 404),
            // A namespace belongs to itself and to no other.
            ("get", "", "namespaces", "", "dev", "", 200),
            ("delete", "", "namespaces", "dev", "dev", "", 200),
            ("update", "", "namespaces", "dev", "dev", "finalize", 200),
            ("delete", "", "namespaces", "dev", "prod", "", 404),
            ("patch", "", "namespaces", "dev", "prod", "status", 404),
            ("list", "", "namespaces", "dev", "", "", 404),
            ("watch", "", "namespaces", "dev", "dev", "", 404),
            ("create", "", "namespaces", "dev", "", "", 404),
            // Review and read-only kinds.
            ("create", "", "bindings", "a", "", "", 200),
            ("get", "", "bindings", "a", "b", "", 405),
            ("create", "", "componentstatuses", "", "", "", 405),
            ("list", "authentication.k8s.io", "tokenreviews", "", "", "", 405),
        ] {
            let attributes = RequestAttributes::for_resource(verb, (group, "v1", resource)).named(namespace, name);
            let kind = crate::find(group, "v1", resource).unwrap();
            let judged = check(kind, &attributes.with_subresource(subresource));
            let found = judged.err().map_or(200, |error| error.code);
            assert_eq!(found, code, "{verb} {resource}/{subresource} {name:?} in {namespace:?}");
        }
    }
}
