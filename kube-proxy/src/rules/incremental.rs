//! Keeps a plan up to date when only endpoints change, which is most of the time.
//!
//! The changed Service is planned alone, and its entries replace the old ones. That is equal to a full plan unless the
//! Service competes with others for a frontend or for its namespace's budget.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use api::core::v1::Service;
use api::discovery::v1::EndpointSlice;
use api::{Object, ObjectKey};

use super::plan::{ServiceSummary, plan_with_summaries};
use super::{AffinityKey, EndpointSlot, LocalNodeInfo, ServiceRuleSet};

/// The change may affect other Services. The plan is no longer usable.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NeedsFullPlan;

pub(crate) struct IncrementalPlan {
    pub rules: ServiceRuleSet,
    pub node: LocalNodeInfo,
    /// The Services that have rules, sorted by namespace and name.
    services: Vec<(Arc<Service>, ServiceSummary)>,
    namespace_costs: HashMap<String, usize>,
}

fn sort_key(service: &Service) -> (&str, &str) {
    (service.namespace(), service.name())
}

impl IncrementalPlan {
    pub(crate) fn new(mut services: Vec<Arc<Service>>, slices: &[Arc<EndpointSlice>], node: LocalNodeInfo) -> Self {
        services.sort_by(|a, b| sort_key(a).cmp(&sort_key(b)));
        let (rules, summaries) = plan_with_summaries(&services, slices, &node);
        let mut summaries = summaries.into_iter().peekable();
        let mut planned = Vec::with_capacity(summaries.len());
        let mut namespace_costs = HashMap::new();
        for service in &services {
            if let Some((_, summary)) = summaries.next_if(|(next, _)| std::ptr::eq(*next, &**service)) {
                *namespace_costs.entry(service.namespace().to_owned()).or_default() += summary.cost;
                planned.push((service.clone(), summary));
            }
        }
        Self {
            rules,
            node,
            services: planned,
            namespace_costs,
        }
    }

    /// Applies the new EndpointSlices of each of these Services.
    pub(crate) fn update(
        mut self,
        changes: impl IntoIterator<Item = (ObjectKey, Vec<Arc<EndpointSlice>>)>,
    ) -> Result<Self, NeedsFullPlan> {
        for (key, slices) in changes {
            self.update_service(&key, &slices)?;
        }
        self.rules.hairpin.clear();
        self.rules.avoided.clear();
        for (_, summary) in &self.services {
            self.rules.add_shared(summary);
        }
        Ok(self)
    }

    fn update_service(&mut self, key: &ObjectKey, slices: &[Arc<EndpointSlice>]) -> Result<(), NeedsFullPlan> {
        // Fewer endpoints may make room for a rejected Service.
        let first_rejected = self.rules.rejected.range(ObjectKey::new(&key.namespace, "")..).next();
        if first_rejected.is_some_and(|(rejected, _)| rejected.namespace == key.namespace) {
            return Err(NeedsFullPlan);
        }
        let wanted = (key.namespace.as_str(), key.name.as_str());
        let Ok(index) = self
            .services
            .binary_search_by(|(service, _)| sort_key(service).cmp(&wanted))
        else {
            // It is headless, or does not exist.
            return Ok(());
        };
        let (service, summary) = &mut self.services[index];
        let (rules, mut summaries) = plan_with_summaries(std::slice::from_ref(service), slices, &self.node);
        let (_, new_summary) = summaries.pop().ok_or(NeedsFullPlan)?;
        let cost = self.namespace_costs.entry(key.namespace.clone()).or_default();
        *cost = *cost - summary.cost + new_summary.cost;
        if summary.has_conflict || *cost > service_limits::LIMITS.namespace {
            return Err(NeedsFullPlan);
        }
        *summary = new_summary;
        replace_frontends(&mut self.rules, rules);
        Ok(())
    }
}

/// Replaces what depends on endpoints. Each of a Service's frontends is in either `services` or `refused`.
fn replace_frontends(rules: &mut ServiceRuleSet, new: ServiceRuleSet) {
    for &frontend in new.services.keys().chain(new.refused.keys()) {
        rules.services.remove(&frontend);
        rules.internal.remove(&frontend);
        rules.refused.remove(&frontend);
        let slots = [0, u32::MAX].map(|index| EndpointSlot { frontend, index });
        remove_between(&mut rules.endpoints, slots);
        remove_between(&mut rules.sticky_slots, slots);
        remove_between(
            &mut rules.sticky_endpoints,
            [0, u32::MAX].map(|id| AffinityKey { frontend, id }),
        );
    }
    rules.services.extend(new.services);
    rules.internal.extend(new.internal);
    rules.refused.extend(new.refused);
    rules.serving.extend(new.serving);
    rules.endpoints.extend(new.endpoints);
    rules.sticky_slots.extend(new.sticky_slots);
    rules.sticky_endpoints.extend(new.sticky_endpoints);
}

fn remove_between<K: Ord, V>(map: &mut BTreeMap<K, V>, [first, last]: [K; 2]) {
    map.extract_if(first..=last, |_, _| true).for_each(drop);
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};
    use serde_json::{Value, json};

    use super::*;
    use crate::rules::plan_rules;

    const SERVICE_COUNT: usize = 6;

    fn node() -> LocalNodeInfo {
        let mut node = LocalNodeInfo {
            name: "n1".into(),
            addresses: vec!["192.0.2.1".parse().unwrap()],
            ..LocalNodeInfo::default()
        };
        node.unreachable.names.insert("n2".into());
        node
    }

    fn key(number: usize) -> ObjectKey {
        ObjectKey::new("shop", format!("web-{number}"))
    }

    fn service(number: usize, mut spec: Value) -> Arc<Service> {
        if spec["clusterIP"].is_null() {
            spec["clusterIP"] = format!("10.96.1.{number}").into();
        }
        let metadata = json!({"namespace": "shop", "name": key(number).name});
        Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
    }

    fn slice(number: usize, endpoints: Vec<Value>) -> Arc<EndpointSlice> {
        let metadata = json!({"namespace": "shop", "labels": {"kubernetes.io/service-name": key(number).name}});
        let ports = json!([{"name": "http", "port": 8080}, {"name": "dns", "port": 5353, "protocol": "UDP"}]);
        let slice = json!({"metadata": metadata, "addressType": "IPv4", "ports": ports, "endpoints": endpoints});
        Arc::new(serde_json::from_value(slice).unwrap())
    }

    fn random_service(number: usize, random: &mut StdRng) -> Arc<Service> {
        let mut spec = json!({"type": "NodePort", "ports": [
            {"name": "http", "port": 80, "nodePort": 30_000 + number},
            {"name": "dns", "port": 53, "protocol": "UDP"},
        ]});
        for (field, value) in [
            ("clusterIP", json!("None")),
            ("externalIPs", json!(["198.51.100.1"])),
            ("sessionAffinity", json!("ClientIP")),
            ("externalTrafficPolicy", json!("Local")),
            ("internalTrafficPolicy", json!("Local")),
        ] {
            if random.random_bool(0.3) {
                spec[field] = value;
            }
        }
        service(number, spec)
    }

    /// Services share addresses, as they do when their selectors overlap.
    fn random_slice(number: usize, random: &mut StdRng) -> Arc<EndpointSlice> {
        let endpoints = (0..random.random_range(0..4)).map(|_| {
            let (node, host) = (random.random_range(1..4), random.random_range(1..4));
            let conditions = json!({"ready": random.random_bool(0.7), "serving": true, "terminating": random.random_bool(0.2)});
            json!({"addresses": [format!("10.244.{node}.{host}")], "nodeName": format!("n{node}"), "conditions": conditions})
        });
        slice(number, endpoints.collect())
    }

    #[test]
    fn updates_give_the_rules_of_a_full_plan() {
        let (mut incremental, mut full) = (0, 0);
        for seed in testing::seeds(100) {
            let random = &mut StdRng::seed_from_u64(seed);
            let services = Vec::from_iter((0..SERVICE_COUNT).map(|number| random_service(number, random)));
            let mut slices = Vec::from_iter((0..SERVICE_COUNT).map(|number| random_slice(number, random)));
            let mut plan = IncrementalPlan::new(services.clone(), &slices, node());
            for _ in 0..20 {
                let number = random.random_range(0..SERVICE_COUNT);
                slices[number] = random_slice(number, random);
                let updated = plan.update([(key(number), vec![slices[number].clone()])]);
                *(if updated.is_ok() { &mut incremental } else { &mut full }) += 1;
                plan = updated.unwrap_or_else(|_| IncrementalPlan::new(services.clone(), &slices, node()));
                assert_eq!(plan.rules, plan_rules(&services, &slices, &node()), "seed {seed}");
            }
        }
        assert!(incremental > full, "{incremental} {full}");
    }

    #[test]
    fn change_across_a_limit_needs_a_full_plan() {
        // With 100 addresses, each endpoint costs 100. The limits are 100,000 and 300,000.
        let spec = |number| {
            let external = Vec::from_iter((0..99).map(|host| format!("198.51.{number}.{host}")));
            json!({"ports": [{"name": "http", "port": 80}], "externalIPs": external})
        };
        let services = Vec::from_iter((0..4).map(|number| service(number, spec(number))));
        let sized = |number, count| slice(number, vec![json!({"addresses": ["10.244.3.1"]}); count]);
        for (before, after, is_incremental) in [
            ([900, 900, 900, 1], 200, true),
            ([900, 900, 900, 1], 400, false),
            ([900, 900, 900, 400], 1, false),
            ([1, 1, 1, 1], 1100, false),
            ([1, 1, 1, 1100], 1, false),
        ] {
            let slices = [0, 1, 2, 3].map(|number| sized(number, before[number]));
            let plan = IncrementalPlan::new(services.clone(), &slices, node());
            let updated = plan.update([(key(3), vec![sized(3, after)])]);
            assert_eq!(updated.is_ok(), is_incremental, "{before:?} {after}");
        }
    }
}
