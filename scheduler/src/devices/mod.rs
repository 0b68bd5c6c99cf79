//! Dynamic resource allocation: tracks available and allocated devices, and allocates devices to a pod's
//! ResourceClaims.
//!
//! The API server does not detect two claims for the same device, so the scheduler is the only source of truth. It
//! remembers an allocation until the claim reflects it, whatever happens to the pod.

mod allocator;
mod capacity;
mod extended;
mod pools;
mod requests;
mod selectors;
mod usage;

pub use self::extended::ExtendedRequest;
pub(crate) use self::extended::{extended_claim_owner, extended_requests};

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use api::core::v1::ContainerExtendedResourceRequest;
use api::features::Feature;
use api::quota::DEVICE_CLASS_RESOURCE_PREFIX;
use api::resource::v1::{AllocationResult, DeviceClass, DeviceTaintRule, ResourceClaim, ResourceSlice};
use api::{Object, ObjectKey};
use client::Event;
use placement_rules::claim::{self, PodClaimRef};
use placement_rules::device::{allocated, results};
use placement_rules::node::{NodeLabelsRef, any_matches};
use tokio::time::Instant;

use self::allocator::AllocationInput;
use self::pools::ResourcePools;
use self::requests::CompiledClaim;
use self::selectors::SelectorCache;
use self::usage::DeviceUsage;
use crate::binding_conditions;
use crate::node::NodeInfo;
use crate::pod::PodInfo;

/// Maximum number of alternatives of a request (the API's limit).
const MAX_ALTERNATIVES: i64 = 8;
/// Maximum number of pods that can share a ResourceClaim (the API's limit).
const MAX_CONSUMERS: usize = 256;
/// For one pod on all nodes. Each selector has a cost limit, but there can be thousands for each device.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The ResourceClaim updates required before a pod can be bound.
#[derive(Clone, Debug, PartialEq)]
pub struct ClaimBinding {
    /// The claim at the time of the decision.
    pub claim: Arc<ResourceClaim>,
    /// The new allocation, unless the claim already has one.
    pub allocation: Option<AllocationResult>,
    /// Not empty if the claim is for the pod's extended resources, and so has to be created.
    pub mappings: Vec<ContainerExtendedResourceRequest>,
}

impl ClaimBinding {
    /// Higher the earlier the alternatives that its new allocation satisfies.
    pub(crate) fn preference(&self) -> i64 {
        let chosen = self.allocation.as_ref().map(results).unwrap_or_default();
        let requests = self
            .claim
            .spec
            .iter()
            .flat_map(|spec| &spec.devices)
            .flat_map(|it| it.requests.iter().flatten());
        let ranks = requests.filter_map(|request| {
            let mut names = request
                .first_available
                .iter()
                .flatten()
                .map(|it| format!("{}/{}", request.name, it.name));
            names.position(|name| chosen.iter().any(|device| device.request == name))
        });
        ranks.map(|rank| MAX_ALTERNATIVES - rank as i64).sum()
    }
}

#[derive(Debug, Default)]
pub(crate) struct DeviceCache {
    claims: HashMap<ObjectKey, CompiledClaim>,
    classes: HashMap<String, Arc<DeviceClass>>,
    selectors: SelectorCache,
    pools: ResourcePools,
    /// The name of the DeviceClass that provides each explicitly named extended resource.
    extended_resources: HashMap<String, String>,
    taint_rules: BTreeMap<String, Arc<DeviceTaintRule>>,
    /// Includes the in-flight allocations.
    usage: DeviceUsage,
    /// In-flight allocations, by claim.
    promised: HashMap<ObjectKey, AllocationResult>,
    deadline: Option<Instant>,
}

/// The requirements that a pod's ResourceClaims place on its node.
#[derive(Debug)]
pub(crate) struct PodResourceClaims<'a> {
    pod: &'a PodInfo,
    /// Claims that are already allocated.
    allocated: Vec<&'a CompiledClaim>,
    /// Claims that still need an allocation.
    open: Vec<&'a CompiledClaim>,
}

impl PodResourceClaims<'_> {
    /// Whether the choice among a request's alternatives may depend on the node.
    pub(crate) fn has_alternatives(&self) -> bool {
        let mut requests = self.open.iter().flat_map(|claim| &claim.requests);
        requests.any(|alternatives| alternatives.len() > 1)
    }
}

impl DeviceCache {
    /// Limits the time of the following calls of [`Self::plan_bindings`] together.
    pub(crate) fn start_deadline(&mut self) {
        self.deadline = Some(Instant::now() + SEARCH_TIMEOUT);
    }

    pub(crate) fn clear_deadline(&mut self) {
        self.deadline = None;
    }

    /// Events older than the cached claim are dropped, because the scheduler caches its own writes before the watch
    /// delivers them.
    pub(crate) fn on_claim_event(&mut self, event: &Event<ResourceClaim>) {
        let claim = event.object();
        let key = claim.key();
        let cached = self.claims.get(&key).map(|cached| &cached.claim);
        let is_old = |cached: &Arc<ResourceClaim>| cached.uid() == claim.uid() && revision(cached) > revision(claim);
        if cached.is_some_and(is_old) && !matches!(event, Event::Deleted(_)) {
            return;
        }
        if matches!(event, Event::Deleted(_)) && cached.is_some_and(|cached| cached.uid() != claim.uid()) {
            return;
        }
        if let Some(old) = self.claims.remove(&key) {
            self.usage.remove(allocated(&old.claim));
        }
        if !matches!(event, Event::Deleted(_)) {
            self.usage.add(allocated(claim));
            self.claims.insert(key, CompiledClaim::new(claim.clone()));
        }
    }

    pub(crate) fn on_class_event(&mut self, event: &Event<DeviceClass>) {
        let class = event.object();
        match event {
            Event::Deleted(_) => self.classes.remove(class.name()),
            _ => self.classes.insert(class.name().to_owned(), class.clone()),
        };
        // Of several classes for one resource the newest wins, and then the first by name.
        let mut classes: Vec<&DeviceClass> = self.classes.values().map(Arc::as_ref).collect();
        classes.sort_by_key(|class| (&class.metadata.creation_timestamp, Reverse(class.name())));
        let named = classes.iter().filter_map(|class| {
            Some((
                class.spec.as_ref()?.extended_resource_name.clone()?,
                class.name().to_owned(),
            ))
        });
        self.extended_resources = named.collect();
    }

    pub(crate) fn on_taint_rule_event(&mut self, event: &Event<DeviceTaintRule>) {
        let rule = event.object();
        match matches!(event, Event::Deleted(_)) || !Feature::DRADeviceTaintRules.enabled() {
            true => self.taint_rules.remove(rule.name()),
            false => self.taint_rules.insert(rule.name().to_owned(), rule.clone()),
        };
    }

    /// The DeviceClass that provides an extended resource.
    fn class_of(&self, resource: &str) -> Option<&str> {
        let class = match resource.strip_prefix(DEVICE_CLASS_RESOURCE_PREFIX) {
            Some(class) => self.classes.get_key_value(class)?.0,
            None => self.extended_resources.get(resource)?,
        };
        Feature::DRAExtendedResource.enabled().then_some(class)
    }

    /// The DeviceClass that provides an extended resource on a node; none if a device plugin does.
    pub(crate) fn class_on(&self, node: &NodeInfo, resource: &str) -> Option<&str> {
        self.class_of(resource).filter(|_| node.allocatable.get(resource) == 0)
    }

    pub(crate) fn provides_any(&self, requests: &[ExtendedRequest]) -> bool {
        requests
            .iter()
            .any(|request| self.class_of(&request.resource).is_some())
    }

    /// The claim for the pod's extended resources that an earlier, failed attempt left behind.
    fn leftover_claim(&self, pod: &PodInfo) -> Option<&Arc<ResourceClaim>> {
        if pod.extended_requests().is_empty() {
            return None;
        }
        let cached = self.claims.get(&extended::claim_key(&pod.key, pod.uid()))?;
        claim::is_generated_for(&cached.claim, pod.uid()).then_some(&cached.claim)
    }

    pub(crate) fn on_slice_event(&mut self, event: &Event<ResourceSlice>) {
        self.pools.on_slice_event(event);
    }

    /// Resolves a pod's claims; `None` if it has none.
    ///
    /// # Errors
    ///
    /// Why the pod is unschedulable on every node, in upstream's wording.
    pub(crate) fn pod_claims<'a>(&'a self, info: &'a PodInfo) -> Result<Option<PodResourceClaims<'a>>, String> {
        if self.leftover_claim(info).is_some() {
            return Err("cannot schedule extended resource claim".to_owned());
        }
        let (pod, uid) = (&info.key, info.uid());
        let mut needs = PodResourceClaims {
            pod: info,
            allocated: Vec::new(),
            open: Vec::new(),
        };
        for named in info.devices() {
            let name = match named {
                PodClaimRef::None => continue,
                PodClaimRef::Pending => return Err(format!("pod \"{pod}\": ResourceClaim not created yet")),
                PodClaimRef::Named(name) | PodClaimRef::Generated(name) => name,
            };
            let key = ObjectKey::new(pod.namespace.as_str(), name.as_str());
            let cached = self.claims.get(&key);
            let cached = cached.ok_or_else(|| format!("resourceclaim.resource.k8s.io {name:?} not found"))?;
            let claim = &cached.claim;
            if claim.is_deleting() {
                return Err(format!("resourceclaim {name:?} is being deleted"));
            }
            if matches!(named, PodClaimRef::Generated(_)) && !claim::is_generated_for(claim, uid) {
                return Err(format!(
                    "ResourceClaim {key} was not created for pod {pod} (pod is not owner)"
                ));
            }
            let status = claim.status.as_ref();
            let consumers = status
                .and_then(|status| status.reserved_for.as_ref())
                .map_or(0, Vec::len);
            if consumers >= MAX_CONSUMERS && !claim::is_reserved_for(claim, uid) {
                return Err("resourceclaim in use".to_owned());
            }
            if status.is_some_and(|status| status.allocation.is_some()) {
                needs.allocated.push(cached);
                continue;
            }
            if self.promised.contains_key(&key) {
                return Err(format!("resource claim {key} is in the process of being allocated"));
            }
            let mut choices = cached.requests.iter().flatten();
            if let Some(choice) = choices.find(|choice| !self.classes.contains_key(&choice.class)) {
                return Err(allocator::missing_class(choice));
            }
            // A pod may name one claim twice.
            if !needs.open.iter().any(|open| std::ptr::eq(*open, cached)) {
                needs.open.push(cached);
            }
        }
        let is_empty =
            needs.allocated.is_empty() && needs.open.is_empty() && !self.provides_any(info.extended_requests());
        Ok((!is_empty).then_some(needs))
    }

    /// The writes needed to run the pod on this node.
    ///
    /// # Errors
    ///
    /// Why its claims cannot be satisfied there, in upstream's wording.
    pub(crate) fn plan_bindings(
        &self,
        needs: &PodResourceClaims<'_>,
        node: &NodeInfo,
    ) -> Result<Vec<ClaimBinding>, String> {
        let (pod, site) = (needs.pod, node.site());
        if !needs
            .allocated
            .iter()
            .all(|cached| is_available_on(&cached.claim, site))
        {
            return Err("resourceclaim not available on the node".into());
        }
        let unready = needs.allocated.iter().filter(|cached| {
            !claim::is_reserved_for(&cached.claim, pod.uid()) || binding_conditions::is_ready(&cached.claim) != Ok(true)
        });
        let mut steps: Vec<ClaimBinding> = unready
            .map(|cached| ClaimBinding {
                claim: cached.claim.clone(),
                allocation: None,
                mappings: Vec::new(),
            })
            .collect();
        let extended = extended::claim(&pod.key, pod.uid(), pod.extended_requests(), |it| {
            self.class_on(node, it)
        });
        let (extended, mappings) = extended
            .map(|(claim, mappings)| (CompiledClaim::new(Arc::new(claim)), mappings))
            .unzip();
        let open: Vec<&CompiledClaim> = needs.open.iter().copied().chain(&extended).collect();
        if open.is_empty() {
            return Ok(steps);
        }
        let search = AllocationInput {
            claims: &open,
            classes: &self.classes,
            selectors: &self.selectors,
            offers: &self.pools.available_on(site),
            node: site.name,
            usage: &self.usage,
            taint_rules: &self.taint_rules,
            deadline: self.deadline,
        };
        let allocations = allocator::allocate(search)?.ok_or("cannot allocate all claims")?;
        steps.extend(open.iter().zip(allocations).map(|(cached, allocation)| ClaimBinding {
            claim: cached.claim.clone(),
            allocation: Some(allocation),
            mappings: Vec::new(),
        }));
        if let (Some(last), Some(mappings)) = (steps.last_mut(), mappings) {
            last.mappings = mappings;
        }
        Ok(steps)
    }

    /// Reserves the devices until the outcome of the writes is known.
    pub(crate) fn assume(&mut self, steps: &[ClaimBinding]) {
        for step in steps {
            if let Some(allocation) = &step.allocation {
                self.usage.add(results(allocation));
                if let Some(earlier) = self.promised.insert(step.claim.key(), allocation.clone()) {
                    self.usage.remove(results(&earlier));
                }
            }
        }
    }

    /// Ends an in-flight allocation. `written` is the updated claim, if it was changed.
    pub(crate) fn finish_binding(&mut self, claim: &ObjectKey, written: Option<Arc<ResourceClaim>>) {
        if let Some(written) = written {
            self.on_claim_event(&Event::Added(written));
        }
        if let Some(promised) = self.promised.remove(claim) {
            self.usage.remove(results(&promised));
        }
    }

    /// For an unschedulable pod, an allocated claim that no other pod uses; it may get different devices elsewhere.
    pub(crate) fn claim_to_deallocate(&self, info: &PodInfo) -> Option<Arc<ResourceClaim>> {
        let (pod, uid) = (&info.key, info.uid());
        let keys = info
            .devices()
            .iter()
            .filter_map(|named| Some(ObjectKey::new(pod.namespace.as_str(), named.name()?)));
        let mut cached = keys.filter_map(|key| self.claims.get(&key)).map(|cached| &cached.claim);
        let found = cached.find(|claim| {
            let status = claim.status.as_ref().filter(|status| status.allocation.is_some());
            status.is_some_and(|status| status.reserved_for.iter().flatten().all(|consumer| consumer.uid == uid))
        });
        self.leftover_claim(info).or(found).cloned()
    }
}

pub(crate) fn revision(claim: &ResourceClaim) -> u64 {
    claim.resource_version().parse().unwrap_or(0)
}

fn is_available_on(claim: &ResourceClaim, site: NodeLabelsRef<'_>) -> bool {
    let allocation = claim.status.as_ref().and_then(|status| status.allocation.as_ref());
    let selector = allocation.and_then(|allocation| allocation.node_selector.as_ref());
    selector.is_none_or(|selector| any_matches(&selector.node_selector_terms, site))
}

#[cfg(test)]
mod tests;
