//! ReferenceGrant checks for cross-namespace references.

use super::GatewayApiObject;
use super::objects::{GROUP, ReferenceGrantSpec};

/// The referring object.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReferenceSource<'a> {
    /// A Gateway API kind, such as `HTTPRoute`.
    pub kind: &'a str,
    pub namespace: &'a str,
}

/// The referenced object.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReferenceTarget<'a> {
    /// A core kind, such as `Secret`.
    pub kind: &'a str,
    pub namespace: &'a str,
    pub name: &'a str,
}

/// Whether the reference is within one namespace or allowed by a ReferenceGrant. `grants` is sorted by namespace.
pub(crate) fn is_granted(
    grants: &[GatewayApiObject<ReferenceGrantSpec>],
    from: ReferenceSource<'_>,
    to: ReferenceTarget<'_>,
) -> bool {
    if from.namespace == to.namespace {
        return true;
    }
    let first = grants.partition_point(|grant| grant.metadata.namespace.as_deref() < Some(to.namespace));
    let of_namespace = grants[first..]
        .iter()
        .take_while(|grant| grant.metadata.namespace.as_deref() == Some(to.namespace));
    of_namespace.into_iter().any(|grant| {
        let is_from = grant
            .spec
            .from
            .iter()
            .any(|one| one.group == GROUP && one.kind == from.kind && one.namespace == from.namespace);
        let is_to = grant.spec.to.iter().any(|one| {
            let name = one.name.as_deref().filter(|name| !name.is_empty());
            one.group.is_empty() && one.kind == to.kind && name.is_none_or(|name| name == to.name)
        });
        is_from && is_to
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn grant_applies_only_to_what_it_names() {
        let grant = br#"{"metadata": {"name": "a", "namespace": "certs"}, "spec": {
            "from": [{"group": "gateway.networking.k8s.io", "kind": "Gateway", "namespace": "front"}],
            "to": [{"group": "", "kind": "Secret", "name": "shop"}]}}"#;
        let grants = [Arc::new(client::CustomObject::read(grant).unwrap())];
        let gateway = ReferenceSource {
            kind: "Gateway",
            namespace: "front",
        };
        let secret = ReferenceTarget {
            kind: "Secret",
            namespace: "certs",
            name: "shop",
        };
        for (from, to, expected) in [
            (gateway, secret, true),
            (
                gateway,
                ReferenceTarget {
                    name: "other",
                    ..secret
                },
                false,
            ),
            (
                gateway,
                ReferenceTarget {
                    kind: "Service",
                    ..secret
                },
                false,
            ),
            (
                gateway,
                ReferenceTarget {
                    namespace: "third",
                    ..secret
                },
                false,
            ),
            (
                ReferenceSource {
                    kind: "HTTPRoute",
                    ..gateway
                },
                secret,
                false,
            ),
            (
                ReferenceSource {
                    namespace: "back",
                    ..gateway
                },
                secret,
                false,
            ),
            (
                ReferenceSource {
                    kind: "HTTPRoute",
                    namespace: "certs",
                },
                secret,
                true,
            ),
        ] {
            assert_eq!(is_granted(&grants, from, to), expected, "{from:?} {to:?}");
        }
    }
}
