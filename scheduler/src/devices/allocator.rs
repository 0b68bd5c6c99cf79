//! Allocates devices for all claims of a pod on one node by backtracking, preferring the earliest alternative of each
//! request.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use api::Object;
use api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use api::resource::v1::{
    AllocationResult, DeviceAllocationConfiguration, DeviceAllocationResult, DeviceAttribute, DeviceClass,
    DeviceConstraint, DeviceRequestAllocationResult, DeviceTaintRule,
};
use cel::device;
use placement_rules::device::{rule_selects, tolerates};
use tokio::time::Instant;

use super::capacity::{self, Capacities, is_shareable};
use super::pools::{AvailableDevice, AvailableDevices, Counters, DeviceId, ResourcePool, consumed_counters};
use super::requests::{CompiledClaim, RequestAlternative};
use super::selectors::SelectorCache;
use super::usage::DeviceUsage;

/// Maximum number of devices per ResourceClaim (the API's limit).
const MAX_DEVICES_PER_CLAIM: usize = 32;
/// Bounds the search for one pod and node, which can be exponential for conflicting claims.
const MAX_ATTEMPTS: usize = 50_000;
/// The search recurses for each claim and device of a pod, and a stack overflow cannot be caught.
const MAX_DEPTH: usize = 512;
const TIMED_OUT: &str = "timed out trying to allocate devices";

#[derive(Clone, Copy)]
pub(crate) struct AllocationInput<'a> {
    pub claims: &'a [&'a CompiledClaim],
    pub classes: &'a HashMap<String, Arc<DeviceClass>>,
    pub selectors: &'a SelectorCache,
    /// The devices available to the node.
    pub offers: &'a AvailableDevices<'a>,
    pub node: &'a str,
    pub usage: &'a DeviceUsage,
    pub taint_rules: &'a BTreeMap<String, Arc<DeviceTaintRule>>,
    pub deadline: Option<Instant>,
}

impl AllocationInput<'_> {
    fn check_deadline(&self) -> Result<(), String> {
        if self.deadline.is_some_and(|deadline| Instant::now() > deadline) {
            return Err(TIMED_OUT.into());
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug)]
struct PickedDevice<'a> {
    claim: usize,
    choice: &'a RequestAlternative,
    /// Index into the available devices.
    offer: usize,
}

struct DeviceAllocator<'a> {
    search: AllocationInput<'a>,
    picks: Vec<PickedDevice<'a>>,
    /// Caches what an alternative would consume of a device, if it accepts it; keyed by the alternative's address.
    accepted: HashMap<(*const RequestAlternative, usize), Option<Capacities>>,
    /// Caches the shared counters that other pods leave, keyed by the pool's address.
    free_counters: HashMap<*const ResourcePool, Counters<'a>>,
    tries: usize,
}

/// Returns one allocation per claim, in order; `None` if there are not enough devices.
///
/// # Errors
///
/// An invalid claim or class, or the search limit was reached.
pub(crate) fn allocate(search: AllocationInput<'_>) -> Result<Option<Vec<AllocationResult>>, String> {
    let mut trial = DeviceAllocator {
        search,
        picks: Vec::new(),
        accepted: HashMap::new(),
        free_counters: HashMap::new(),
        tries: 0,
    };
    if !trial.allocate_request(0, 0)? {
        return Ok(None);
    }
    let claims = search.claims.iter().enumerate();
    let results = claims.map(|(at, claim)| {
        let picks: Vec<&PickedDevice<'_>> = trial.picks.iter().filter(|pick| pick.claim == at).collect();
        result(search, claim, &picks)
    });
    Ok(Some(results.collect()))
}

impl<'a> DeviceAllocator<'a> {
    /// Tries to satisfy a request of a ResourceClaim and all subsequent requests.
    fn allocate_request(&mut self, claim: usize, request: usize) -> Result<bool, String> {
        self.search.check_deadline()?;
        if claim.max(self.picks.len()) > MAX_DEPTH {
            return Err(format!("the pod needs more than {MAX_DEPTH} ResourceClaims or devices"));
        }
        let Some(compiled) = self.search.claims.get(claim) else {
            return Ok(true);
        };
        let Some(choices) = compiled.requests.get(request) else {
            return self.allocate_request(claim + 1, 0);
        };
        for choice in choices {
            let is_met = match choice.count {
                Some(count) => self.allocate_count(claim, request, choice, 0, count)?,
                None => self.allocate_all(claim, request, choice)?,
            };
            if is_met {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Tries `count` devices starting at index `from`; the order within a request does not matter.
    fn allocate_count(
        &mut self,
        claim: usize,
        request: usize,
        choice: &'a RequestAlternative,
        from: usize,
        count: usize,
    ) -> Result<bool, String> {
        if count == 0 {
            return self.allocate_request(claim, request + 1);
        }
        let devices = self.search.offers.devices.len();
        if count > devices.saturating_sub(from) || self.picked(claim).count() + count > MAX_DEVICES_PER_CLAIM {
            return Ok(false);
        }
        for offer in from..devices {
            self.tries += 1;
            if self.tries > MAX_ATTEMPTS {
                return Err(TIMED_OUT.into());
            }
            if self.is_free(claim, choice, offer)
                && self.accepts(claim, choice, offer)?
                && self.has_room(choice, offer)
                && self.satisfies_constraints(claim, choice, offer)
            {
                self.picks.push(PickedDevice { claim, choice, offer });
                if self.allocate_count(claim, request, choice, offer + 1, count - 1)? {
                    return Ok(true);
                }
                self.picks.pop();
            }
        }
        Ok(false)
    }

    /// Tries to allocate all devices that the alternative accepts.
    fn allocate_all(&mut self, claim: usize, request: usize, choice: &'a RequestAlternative) -> Result<bool, String> {
        if let Some(why) = &self.search.offers.left_out {
            let (claim, name) = (self.search.claims[claim].claim.key(), &choice.name);
            return Err(format!(
                "claim {claim}, request {name}: asks for all devices, but {why}"
            ));
        }
        let before = self.picks.len();
        for offer in 0..self.search.offers.devices.len() {
            if !self.accepts(claim, choice, offer)? {
                continue;
            }
            if !self.is_free(claim, choice, offer)
                || !self.has_room(choice, offer)
                || !self.satisfies_constraints(claim, choice, offer)
                || self.picked(claim).count() == MAX_DEVICES_PER_CLAIM
            {
                self.picks.truncate(before);
                return Ok(false);
            }
            self.picks.push(PickedDevice { claim, choice, offer });
        }
        if self.picks.len() > before && self.allocate_request(claim, request + 1)? {
            return Ok(true);
        }
        self.picks.truncate(before);
        Ok(false)
    }

    fn picked(&self, claim: usize) -> impl Iterator<Item = &PickedDevice<'a>> {
        self.picks.iter().filter(move |pick| pick.claim == claim)
    }

    /// Admin access may use an allocated device, once per claim.
    fn is_free(&self, claim: usize, choice: &RequestAlternative, offer: usize) -> bool {
        if choice.is_admin {
            return self.picked(claim).all(|pick| pick.offer != offer);
        }
        let AvailableDevice { id, device, .. } = &self.search.offers.devices[offer];
        if is_shareable(device) {
            return !self.search.usage.is_exclusive(id);
        }
        self.picks.iter().all(|pick| pick.offer != offer) && !self.search.usage.is_used(id)
    }

    /// Whether capacity and shared counters are left for an accepted device. Admin access consumes neither.
    fn has_room(&mut self, choice: &RequestAlternative, offer: usize) -> bool {
        choice.is_admin || (self.has_capacity(choice, offer) && self.has_counters(offer))
    }

    fn has_capacity(&self, choice: &RequestAlternative, offer: usize) -> bool {
        let AvailableDevice { id, device, .. } = &self.search.offers.devices[offer];
        let shares = self
            .picks
            .iter()
            .filter(|pick| pick.offer == offer && !pick.choice.is_admin);
        let shares = shares.map(|pick| pick.choice).chain([choice]);
        let consumed = shares.filter_map(|choice| self.accepted.get(&(std::ptr::from_ref(choice), offer))?.as_ref());
        device.capacity.iter().flatten().all(|(name, capacity)| {
            let wanted = consumed.clone().filter_map(|consumed| consumed.get(name));
            wanted.fold(self.search.usage.consumed(id, name), |sum, one| sum + *one)
                <= capacity::amount(&capacity.value)
        })
    }

    /// A device consumes its counters once, however many requests share it.
    fn has_counters(&mut self, offer: usize) -> bool {
        let AllocationInput { offers, usage, .. } = self.search;
        let AvailableDevice { id, device, pool, .. } = &offers.devices[offer];
        if device.consumes_counters.is_none() || usage.is_used(id) {
            return true;
        }
        let picked = self.picks.iter().filter(|pick| !pick.choice.is_admin);
        let picked: HashSet<usize> = picked.map(|pick| pick.offer).chain([offer]).collect();
        let picked = picked.iter().map(|at| &offers.devices[*at]);
        let added = picked.filter(|other| std::ptr::eq(other.pool, *pool) && !usage.is_used(&other.id));
        let free = self.free_counters.entry(std::ptr::from_ref(*pool));
        let mut free = free.or_insert_with(|| pool.free_counters(usage)).clone();
        for (counter, consumed) in added.flat_map(|other| consumed_counters(other.device)) {
            *free.entry(counter).or_default() -= consumed;
        }
        consumed_counters(device).all(|(counter, _)| free.get(&counter).is_some_and(|left| !left.is_negative()))
    }

    fn is_tolerated(&self, choice: &RequestAlternative, offer: usize) -> bool {
        let AvailableDevice { id, device, .. } = &self.search.offers.devices[offer];
        let rules = self.search.taint_rules.values();
        let by_rule = rules.filter(|rule| rule_selects(rule, &id.driver, &id.pool, &id.device));
        let taints = device
            .taints
            .iter()
            .flatten()
            .chain(by_rule.map(|rule| &rule.spec.taint));
        let mut keeping = taints.filter(|taint| matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute"));
        keeping.all(|taint| choice.tolerations.iter().flatten().any(|one| tolerates(one, taint)))
    }

    /// Whether both the device class and the alternative select a device.
    fn accepts(&mut self, claim: usize, choice: &'a RequestAlternative, offer: usize) -> Result<bool, String> {
        let key = (std::ptr::from_ref(choice), offer);
        if let Some(cached) = self.accepted.get(&key) {
            return Ok(cached.is_some());
        }
        let class = self.search.classes.get(&choice.class);
        let class = class.ok_or_else(|| missing_class(choice))?;
        let AvailableDevice { id, device, .. } = &self.search.offers.devices[offer];
        let claim = self.search.claims[claim].claim.key();
        let of_class = class
            .spec
            .iter()
            .flat_map(|spec| spec.selectors.iter().flatten())
            .enumerate()
            .map(|one| (format!("class {}", choice.class), one));
        let of_claim = choice
            .selectors
            .iter()
            .enumerate()
            .map(|one| (format!("claim {claim}"), one));
        let consumed = capacity::consumption(&choice.capacity, &id.driver, device);
        let mut accepts = consumed.is_some() && self.is_tolerated(choice, offer);
        for (owner, (number, selector)) in of_class.chain(of_claim) {
            self.search.check_deadline()?;
            let program = self
                .search
                .selectors
                .get(selector)
                .map_err(|why| format!("{owner}: selector #{number}: {why}"))?;
            accepts = accepts
                && device::selects(&program, &id.driver, device)
                    .map_err(|why| format!("{owner}: selector #{number} on device {id}: CEL runtime error: {why}"))?;
            if !accepts {
                break;
            }
        }
        self.accepted.insert(key, consumed.filter(|_| accepts));
        Ok(accepts)
    }

    /// Checks the claim's constraints against the devices picked so far.
    fn satisfies_constraints(&self, claim: usize, choice: &RequestAlternative, offer: usize) -> bool {
        let devices = self.search.claims[claim]
            .claim
            .spec
            .as_ref()
            .and_then(|spec| spec.devices.as_ref());
        let constraints = devices
            .into_iter()
            .flat_map(|devices| devices.constraints.iter().flatten());
        let value = |offer: usize, name: &str| attribute(&self.search.offers.devices[offer], name);
        constraints.into_iter().all(|constraint| {
            if !constraint_applies(constraint, choice) {
                return true;
            }
            let others = || {
                self.picked(claim)
                    .filter(|pick| constraint_applies(constraint, pick.choice))
            };
            if let Some(name) = &constraint.match_attribute {
                let own = value(offer, name);
                return own.is_some() && others().next().is_none_or(|other| value(other.offer, name) == own);
            }
            constraint.distinct_attribute.as_ref().is_some_and(|name| {
                let own = value(offer, name);
                own.is_some() && others().all(|other| value(other.offer, name) != own)
            })
        })
    }
}

pub(crate) fn missing_class(choice: &RequestAlternative) -> String {
    format!("request {}: device class {} does not exist", choice.name, choice.class)
}

/// A constraint names requests or individual alternatives; if it names none, it applies to all.
fn constraint_applies(constraint: &DeviceConstraint, choice: &RequestAlternative) -> bool {
    let requests = constraint.requests.as_deref().unwrap_or_default();
    requests.is_empty() || requests.iter().any(|name| is_named(choice, name))
}

fn is_named(choice: &RequestAlternative, name: &str) -> bool {
    choice.name == name || choice.name.split_once('/').is_some_and(|(request, _)| request == name)
}

/// An attribute by its full name; those of the driver's own domain may be written without it.
fn attribute<'a>(offer: &AvailableDevice<'a>, name: &str) -> Option<&'a DeviceAttribute> {
    let attributes = offer.device.attributes.as_ref()?;
    attributes.get(name).or_else(|| {
        let (domain, short) = name.split_once('/')?;
        attributes.get(short).filter(|_| domain == offer.id.driver)
    })
}

fn result(search: AllocationInput<'_>, compiled: &CompiledClaim, picks: &[&PickedDevice<'_>]) -> AllocationResult {
    let results = picks.iter().map(|pick| {
        let offer = &search.offers.devices[pick.offer];
        let DeviceId { driver, pool, device } = offer.id.clone();
        let is_share = is_shareable(offer.device) && !pick.choice.is_admin;
        let consumed =
            capacity::consumption(&pick.choice.capacity, &driver, offer.device).filter(|it| is_share && !it.is_empty());
        DeviceRequestAllocationResult {
            request: pick.choice.name.clone(),
            driver,
            pool,
            device,
            admin_access: pick.choice.is_admin.then_some(true),
            tolerations: pick.choice.tolerations.clone(),
            share_id: is_share.then(|| uuid::Uuid::new_v4().to_string()),
            consumed_capacity: consumed.map(|all| all.into_iter().map(|(name, it)| (name, it.to_meta())).collect()),
            binding_conditions: offer.device.binding_conditions.clone(),
            binding_failure_conditions: offer.device.binding_failure_conditions.clone(),
            ..DeviceRequestAllocationResult::default()
        }
    });
    let config = configuration(search, compiled, picks);
    AllocationResult {
        allocation_timestamp: None,
        devices: Some(DeviceAllocationResult {
            results: Some(results.collect()),
            config: Some(config).filter(|config| !config.is_empty()),
        }),
        node_selector: node_selector_for(search.node, picks.iter().map(|pick| &search.offers.devices[pick.offer])),
    }
}

/// Driver configuration: from each class once, then from the claim.
fn configuration(
    search: AllocationInput<'_>,
    compiled: &CompiledClaim,
    picks: &[&PickedDevice<'_>],
) -> Vec<DeviceAllocationConfiguration> {
    let mut seen = HashSet::new();
    let chosen: Vec<&RequestAlternative> = picks
        .iter()
        .map(|pick| pick.choice)
        .filter(|choice| seen.insert(choice.name.as_str()))
        .collect();
    let mut all = Vec::new();
    let mut classes = HashSet::new();
    for choice in &chosen {
        let class = search
            .classes
            .get(&choice.class)
            .filter(|_| classes.insert(choice.class.as_str()));
        let requests = chosen.iter().filter(|other| other.class == choice.class);
        let requests: Vec<String> = requests.map(|other| other.name.clone()).collect();
        for config in class
            .iter()
            .flat_map(|class| &class.spec)
            .flat_map(|spec| spec.config.iter().flatten())
        {
            all.push(DeviceAllocationConfiguration {
                source: "FromClass".to_owned(),
                requests: Some(requests.clone()).filter(|some| some.len() != compiled.requests.len()),
                opaque: config.opaque.clone(),
            });
        }
    }
    let devices = compiled.claim.spec.as_ref().and_then(|spec| spec.devices.as_ref());
    for config in devices.into_iter().flat_map(|devices| devices.config.iter().flatten()) {
        let requests = config.requests.as_deref().unwrap_or_default();
        let is_for = |choice: &&&RequestAlternative| requests.iter().any(|name| is_named(choice, name));
        if requests.is_empty() || chosen.iter().find(is_for).is_some() {
            all.push(DeviceAllocationConfiguration {
                source: "FromClaim".to_owned(),
                // `None` means all requests. A request's name and the names of its alternatives refer to the same
                // request.
                requests: config.requests.clone().filter(|some| !some.is_empty()),
                opaque: config.opaque.clone(),
            });
        }
    }
    all
}

/// Selects the nodes that can use all the devices; `None` means all nodes.
fn node_selector_for<'a>(
    chosen: &'a str,
    offers: impl Iterator<Item = &'a AvailableDevice<'a>>,
) -> Option<NodeSelector> {
    let mut together = NodeSelectorTerm::default();
    for offer in offers {
        if let Some(node) = offer
            .node
            .or((offer.device.binds_to_node == Some(true)).then_some(chosen))
        {
            let name = NodeSelectorRequirement {
                key: "metadata.name".to_owned(),
                operator: "In".to_owned(),
                values: Some(vec![node.to_owned()]),
            };
            return Some(selector(NodeSelectorTerm {
                match_fields: Some(vec![name]),
                match_expressions: None,
            }));
        }
        // The API allows just one term.
        for term in offer
            .nodes
            .iter()
            .flat_map(|nodes| nodes.node_selector_terms.iter().take(1))
        {
            add(&mut together.match_expressions, &term.match_expressions);
            add(&mut together.match_fields, &term.match_fields);
        }
    }
    (together != NodeSelectorTerm::default()).then(|| selector(together))
}

fn selector(term: NodeSelectorTerm) -> NodeSelector {
    NodeSelector {
        node_selector_terms: vec![term],
    }
}

fn add(all: &mut Option<Vec<NodeSelectorRequirement>>, more: &Option<Vec<NodeSelectorRequirement>>) {
    for requirement in more.iter().flatten() {
        let requirements = all.get_or_insert_default();
        if !requirements.contains(requirement) {
            requirements.push(requirement.clone());
        }
    }
}
