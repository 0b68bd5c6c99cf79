//! The hostnames that objects request.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use api::meta::ObjectMeta;
use api::networking::v1::Ingress;
use api::{Object as _, ObjectKey};
use jiff::Timestamp;
use tenant_isolation::{Limits, NamespaceBudgets, Rejection, contain_panic};

use crate::{SHARED_WITH_ANNOTATION, is_namespace, normalize, split_list};

const GATEWAY_API_GROUP: &str = "gateway.networking.k8s.io";
/// A host takes a few bytes to write, and about a kilobyte to track.
const HOST_LIMITS: Limits = Limits {
    object: 10_000,
    namespace: 50_000,
};
/// An Ingress above a limit keeps this many hosts of its rules, so that a mistake does not release them.
const HOSTS_KEPT_ABOVE_LIMIT: usize = 100;

/// One object's request for one hostname or wildcard.
#[derive(Clone, Debug, Default)]
pub struct HostClaim {
    pub(crate) host: String,
    pub(crate) namespace: String,
    pub(crate) created: Option<Timestamp>,
    /// The host may have been added after `created`.
    pub(crate) is_edited: bool,
    /// Set for a canary, a route or a `www.` redirect, which depend on a host that something else defines.
    pub(crate) is_secondary: bool,
    /// Namespaces that may also serve the host. Shared by all hosts of an object, because a tenant controls the length
    /// of both lists.
    pub(crate) guests: Arc<BTreeSet<String>>,
    /// Namespaces of the Gateways that the object attaches to. They terminate its TLS, so they may also get certificates.
    pub(crate) delegates: Vec<String>,
}

impl HostClaim {
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The fields common to all claims of an object.
    fn from_metadata(object: &ObjectMeta) -> Self {
        let shared = object
            .annotations
            .as_ref()
            .and_then(|all| all.get(SHARED_WITH_ANNOTATION));
        // The names go into the ledger, where other text could forge a line.
        let guests = split_list(shared.map_or("", String::as_str)).filter(|name| is_namespace(name));
        Self {
            namespace: object.namespace.clone().unwrap_or_default(),
            created: object.creation_timestamp.as_ref().map(|time| time.0),
            is_edited: object.generation.is_some_and(|generation| generation > 1),
            guests: Arc::new(guests.map(str::to_owned).collect()),
            ..Self::default()
        }
    }

    fn for_hosts<'a>(&self, hosts: impl IntoIterator<Item = &'a str>) -> Vec<Self> {
        let hosts: HashSet<String> = hosts.into_iter().filter_map(normalize).collect();
        hosts.into_iter().map(|host| Self { host, ..self.clone() }).collect()
    }
}

/// The host that `from-to-www-redirect` redirects to this one.
pub fn www_counterpart(host: &str) -> Option<String> {
    match host.strip_prefix("www.") {
        _ if host.is_empty() => None,
        Some(bare) => normalize(bare),
        None => normalize(&format!("www.{host}")),
    }
}

/// Sorts Ingresses by age, and says for each whether its hosts and aliases are within the limits.
pub fn admit_hosts<'a>(
    ingresses: impl IntoIterator<Item = &'a Arc<Ingress>>,
) -> Vec<(&'a Ingress, Result<(), Rejection>)> {
    let mut sorted: Vec<&Ingress> = ingresses.into_iter().map(Arc::as_ref).collect();
    sorted.sort_by_key(|&ingress| {
        (
            ingress.metadata.creation_timestamp.as_ref().map(|time| time.0),
            ingress.namespace(),
            ingress.name(),
        )
    });
    let budgets = NamespaceBudgets::new(HOST_LIMITS);
    let admit = |ingress: &Ingress| {
        let of_spec: HashSet<&str> = rule_hosts(ingress).chain(tls_hosts(ingress)).collect();
        budgets
            .for_object(ingress.namespace())
            .charge(of_spec.len() + aliases(ingress).count())
    };
    sorted.into_iter().map(|ingress| (ingress, admit(ingress))).collect()
}

/// The hosts of an Ingress's rules, and their aliases.
pub fn routed_hosts(ingress: &Ingress) -> impl Iterator<Item = String> {
    rule_hosts(ingress).chain(aliases(ingress)).filter_map(normalize)
}

fn aliases(ingress: &Ingress) -> impl Iterator<Item = &str> {
    let annotation = ingress
        .annotations()
        .get(&format!("{}server-alias", ingress_nginx::PREFIX));
    split_list(annotation.map_or("", String::as_str))
}

fn rule_hosts(ingress: &Ingress) -> impl Iterator<Item = &str> {
    let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
    rules.filter_map(|rule| rule.host.as_deref())
}

fn tls_hosts(ingress: &Ingress) -> impl Iterator<Item = &str> {
    let entries = ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
    entries.flat_map(|tls| tls.hosts.iter().flatten()).map(String::as_str)
}

/// The claims of all Ingresses, within the limits.
pub fn of_ingresses<'a>(ingresses: impl IntoIterator<Item = &'a Arc<Ingress>>) -> Vec<HostClaim> {
    let mut claims = Vec::new();
    for (ingress, admitted) in admit_hosts(ingresses) {
        let kept =
            |_| HostClaim::from_metadata(&ingress.metadata).for_hosts(rule_hosts(ingress).take(HOSTS_KEPT_ABOVE_LIMIT));
        claims.extend(
            admitted
                .and_then(|()| contain_panic(|| of_ingress(ingress)))
                .unwrap_or_else(kept),
        );
    }
    claims
}

/// The claims of an Ingress: its rules, `tls.hosts`, `server-alias` and `from-to-www-redirect`.
pub fn of_ingress(ingress: &Ingress) -> Vec<HostClaim> {
    if ingress.spec.is_none() {
        return Vec::new();
    }
    let (annotations, _) = ingress_nginx::annotations::parse(ingress.annotations(), ingress.namespace());
    let claim = HostClaim {
        is_secondary: annotations.canary.is_some(),
        ..HostClaim::from_metadata(&ingress.metadata)
    };
    let mut claims = claim.for_hosts(rule_hosts(ingress).chain(tls_hosts(ingress)));
    // Editing an annotation does not raise the generation.
    let mut annotated = HostClaim {
        is_edited: true,
        ..claim
    };
    let aliases = annotations.aliases.iter().map(String::as_str);
    claims.extend(annotated.for_hosts(aliases.clone()));
    if annotations.is_with_www {
        annotated.is_secondary = true;
        let hosts = rule_hosts(ingress).chain(aliases).filter_map(normalize);
        let others: Vec<String> = hosts.filter_map(|host| www_counterpart(&host)).collect();
        claims.extend(annotated.for_hosts(others.iter().map(String::as_str)));
    }
    claims
}

/// The parent that a route or ListenerSet attaches to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ParentRef {
    Gateway(ObjectKey),
    ListenerSet(ObjectKey),
}

impl ParentRef {
    /// Parses a parent reference. `None` if it is to another kind.
    pub fn new(group: Option<&str>, kind: Option<&str>, key: ObjectKey) -> Option<Self> {
        match (group.unwrap_or(GATEWAY_API_GROUP), kind.unwrap_or("Gateway")) {
            (GATEWAY_API_GROUP, "Gateway") => Some(Self::Gateway(key)),
            (GATEWAY_API_GROUP, "ListenerSet") => Some(Self::ListenerSet(key)),
            _ => None,
        }
    }
}

/// A Gateway, ListenerSet or route.
#[derive(Clone, Debug)]
pub struct GatewayApiClaimant<'a> {
    pub metadata: &'a ObjectMeta,
    /// Its own hostnames, or those of its listeners.
    pub hostnames: Vec<&'a str>,
    pub parents: Vec<ParentRef>,
}

impl GatewayApiClaimant<'_> {
    fn key(&self) -> ObjectKey {
        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        ObjectKey::new(text(&self.metadata.namespace), text(&self.metadata.name))
    }
}

/// The claims of Keelson's Gateways, and of the ListenerSets and routes that reference one of them.
///
/// Whether the Gateway accepts them is ignored: a tenant could write that status, and could claim the same host with an
/// Ingress anyway.
pub fn of_gateway_api<'a>(
    gateways: impl IntoIterator<Item = GatewayApiClaimant<'a>>,
    sets: impl IntoIterator<Item = GatewayApiClaimant<'a>>,
    routes: impl IntoIterator<Item = GatewayApiClaimant<'a>>,
) -> Vec<HostClaim> {
    let mut claims = Vec::new();
    // For each parent, the namespaces that traffic passes through to reach the objects attached to it.
    let mut parents: HashMap<ParentRef, Vec<String>> = HashMap::new();
    let attached = |object: &GatewayApiClaimant<'_>, parents: &HashMap<ParentRef, Vec<String>>| {
        let found = object.parents.iter().filter_map(|parent| parents.get(parent));
        let delegates: Vec<String> = found.flatten().cloned().collect();
        (!delegates.is_empty()).then(|| HostClaim {
            delegates,
            ..HostClaim::from_metadata(object.metadata)
        })
    };
    for gateway in gateways {
        if gateway.metadata.deletion_timestamp.is_none() {
            let claim = HostClaim::from_metadata(gateway.metadata);
            parents.insert(ParentRef::Gateway(gateway.key()), vec![claim.namespace.clone()]);
            claims.extend(claim.for_hosts(gateway.hostnames));
        }
    }
    for mut set in sets {
        set.parents.retain(|parent| matches!(parent, ParentRef::Gateway(_)));
        let Some(claim) = attached(&set, &parents) else {
            continue;
        };
        let through = claim.delegates.iter().chain([&claim.namespace]).cloned().collect();
        parents.insert(ParentRef::ListenerSet(set.key()), through);
        claims.extend(claim.for_hosts(set.hostnames));
    }
    for route in routes {
        let Some(mut claim) = attached(&route, &parents) else {
            continue;
        };
        claim.is_secondary = true;
        claims.extend(claim.for_hosts(route.hostnames));
    }
    claims
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ingress_claims_every_name_it_serves() {
        let ingress = json!({
            "metadata": {"namespace": "shop", "annotations": {
                "nginx.ingress.kubernetes.io/server-alias": "Alias.test., bad name\nx.test other",
                "nginx.ingress.kubernetes.io/from-to-www-redirect": "true",
            }},
            "spec": {"rules": [{"host": "www.a.test"}, {"host": "*.b.test"}, {}], "tls": [{"hosts": ["tls.test"]}]},
        });
        let claims = of_ingress(&serde_json::from_value(ingress).unwrap());
        let mut hosts: Vec<&str> = claims.iter().map(|claim| claim.host.as_str()).collect();
        hosts.sort_unstable();
        assert_eq!(
            hosts,
            [
                "*.b.test",
                "a.test",
                "alias.test",
                "tls.test",
                "www.a.test",
                "www.alias.test"
            ]
        );
    }

    #[test]
    fn only_namespace_names_count_as_guests() {
        let ingress = json!({
            "metadata": {"annotations": {SHARED_WITH_ANNOTATION: "a, b\nshop.test other, c d, *"}},
            "spec": {"rules": [{"host": "a.test"}, {"host": "b.test"}]},
        });
        let claims = of_ingress(&serde_json::from_value(ingress).unwrap());
        assert_eq!(claims[0].guests.iter().collect::<Vec<_>>(), ["*", "a"]);
        assert!(Arc::ptr_eq(&claims[0].guests, &claims[1].guests));
    }

    #[test]
    fn routes_and_listener_sets_delegate_to_their_parents() {
        let meta = |namespace: &str| ObjectMeta {
            namespace: Some(namespace.to_owned()),
            name: Some("x".to_owned()),
            ..ObjectMeta::default()
        };
        let [infra, team, shop] = ["infra", "team", "shop"].map(meta);
        let object = |metadata, host, parents: &[ParentRef]| GatewayApiClaimant {
            metadata,
            hostnames: vec![host],
            parents: parents.to_vec(),
        };
        let key = |namespace: &str| ObjectKey::new(namespace, "x");
        let claims = of_gateway_api(
            [object(&infra, "gateway.test", &[])],
            [object(&team, "set.test", &[ParentRef::Gateway(key("infra"))])],
            [
                object(&shop, "route.test", &[ParentRef::ListenerSet(key("team"))]),
                object(&shop, "foreign.test", &[ParentRef::Gateway(key("other"))]),
            ],
        );
        let line = |claim: &HostClaim| format!("{} {} {}", claim.host, claim.namespace, claim.delegates.join(","));
        assert_eq!(
            claims.iter().map(line).collect::<Vec<_>>(),
            [
                "gateway.test infra ",
                "set.test team infra",
                "route.test shop infra,team"
            ]
        );
    }
}
