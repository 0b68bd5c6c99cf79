//! Rejected routes, which keep their traffic from reaching wider ones.
//!
//! Their number has no limit, so a request must not visit those of other hosts. An entry for each listener and host may
//! be what a route could not afford, so all listeners share one index.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use crate::hosts::{HostPattern, covering_keys};
use crate::rule_groups::RuleGroup;

#[derive(Clone, Debug)]
pub(crate) struct BlockedRoute {
    /// Its position among all routes, by age.
    pub position: usize,
    /// They return 503. Empty for a TLSRoute.
    pub rules: RuleGroup,
}

/// By namespace and host key, oldest first.
#[derive(Debug, Default)]
pub(crate) struct BlockedRouteIndex(HashMap<String, HashMap<String, Vec<BlockedRoute>>>);

impl BlockedRouteIndex {
    pub(crate) fn insert(&mut self, namespace: &str, hosts: &[HostPattern], route: &BlockedRoute) {
        let by_host = self.0.entry(namespace.to_owned()).or_default();
        for host in hosts {
            by_host.entry(host.key().to_owned()).or_default().push(route.clone());
        }
    }
}

/// The rejected routes of one listener.
#[derive(Debug, Default)]
pub(crate) struct BlockedRoutes {
    pub index: Arc<BlockedRouteIndex>,
    /// By namespace, in ascending order.
    positions: BTreeMap<String, Vec<usize>>,
}

impl BlockedRoutes {
    /// Routes must be attached from oldest to newest.
    pub(crate) fn attach(&mut self, namespace: &str, position: usize) {
        self.positions.entry(namespace.to_owned()).or_default().push(position);
    }

    /// The routes that have a hostname with this key, once it is narrowed to the listener's `scope`.
    pub(crate) fn find(&self, key: &str, scope: &HostPattern, is_allowed: impl Fn(&str) -> bool) -> Vec<&BlockedRoute> {
        let mut found = Vec::new();
        for (namespace, positions) in &self.positions {
            let Some(by_host) = self.index.0.get(namespace) else {
                continue;
            };
            let keys = covering_keys(key).filter(|wider| *wider == key || key == scope.key());
            let routes = keys
                .filter_map(|key| by_host.get(key))
                .filter(|_| is_allowed(namespace))
                .flatten();
            found.extend(routes.filter(|route| positions.binary_search(&route.position).is_ok()));
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_attached_routes_of_the_host_are_found() {
        let mut index = BlockedRouteIndex::default();
        let mut listener = BlockedRoutes::default();
        let routes = [
            ("shop", "a.b.test"),
            ("shop", "*.test"),
            ("shop", ""),
            ("denied", "a.b.test"),
            ("shop", "a.b.test"),
        ];
        for (position, (namespace, host)) in routes.into_iter().enumerate() {
            let rules = RuleGroup::new(Vec::new());
            index.insert(
                namespace,
                &[HostPattern::parse(host)],
                &BlockedRoute { position, rules },
            );
            if position < 4 {
                listener.attach(namespace, position);
            }
        }
        listener.index = Arc::new(index);
        for (key, scope, expected) in [
            ("a.b.test", "", &[0][..]),
            ("c.b.test", "", &[]),
            (".b.test", "", &[]),
            (".b.test", "*.b.test", &[1, 2]),
            ("a.b.test", "a.b.test", &[0, 1, 2]),
            ("", "", &[2]),
        ] {
            let found = listener.find(key, &HostPattern::parse(scope), |namespace| namespace == "shop");
            assert_eq!(
                Vec::from_iter(found.iter().map(|route| route.position)),
                expected,
                "{key} on {scope}"
            );
        }
    }
}
