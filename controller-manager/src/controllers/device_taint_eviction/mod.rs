//! Device taint eviction (KEP-5055): deletes pods whose devices have a `NoExecute` taint, from a ResourceSlice or a
//! DeviceTaintRule, and reports the progress in the rule's status.

mod plan;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use api::features::Feature;
use api::resource::v1::{DeviceTaintRule, ResourceClaim, ResourceSlice};
use api::{Object, ObjectKey};
use client::{Client, DeleteParams, EventRecorder, EventType};
use controller::{Action, Error, Queue};
use jiff::Timestamp;
use parking_lot::Mutex;
use placement_rules::claim;
use placement_rules::device::{allocated, rule_selects};

use self::plan::{EVICTION_IN_PROGRESS, Eviction, NO_EFFECT, NO_EXECUTE, RuleImpact, TaintSource};
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::clock::{AnchoredClock, Now};
use kube_controller_manager_shared::disrupt::{self, Disruption};
use kube_controller_manager_shared::indexes::{POOL_INDEX, pool_name};
use kube_controller_manager_shared::setup::{Caches, ControllerSetup, LazyCache, is_new_spec};
use kube_controller_manager_shared::{conditions, pods};

/// The pods that a claim is reserved for, each with its UID.
fn consumers(claim: &ResourceClaim) -> impl Iterator<Item = (ObjectKey, &str)> {
    let all = claim
        .status
        .iter()
        .flat_map(|status| status.reserved_for.iter().flatten());
    let pods = all.filter(|consumer| consumer.resource == "pods");
    pods.map(|pod| (ObjectKey::new(claim.namespace(), pod.name.as_str()), pod.uid.as_str()))
}

/// A pod without a node is left to the scheduler.
fn is_evictable(pod: &CachedPod) -> bool {
    pod.claims_devices && pods::is_active(pod) && !pods::node(pod).is_empty()
}

pub(crate) fn start(setup: &mut ControllerSetup) {
    if !Feature::DRADeviceTaints.enabled() {
        return;
    }
    let queues = Queues {
        pods: setup.queue("device_taint_eviction"),
        rules: setup.queue("device_taint_rule_status"),
        known_rules: setup.informers.device_taint_rules.lazy_cache(),
    };
    let handler_queue = queues.clone();
    setup.informers.pods.on_event(move |event| {
        if event.object().claims_devices {
            handler_queue.pods.add(event.object().key());
            handler_queue.add_evicting_rules();
        }
    });
    let handler_queue = queues.clone();
    setup.informers.resource_claims.on_event(move |event| {
        handler_queue.add_consumers(event.object());
        handler_queue.add_evicting_rules();
    });
    let handler_queue = queues.clone();
    let claims = setup.informers.resource_claims.lazy_cache();
    setup.informers.resource_slices.on_event(move |event| {
        let spec = &event.object().spec;
        let claims = claims.by_index(POOL_INDEX, &pool_name(&spec.driver, &spec.pool.name));
        claims.iter().for_each(|claim| handler_queue.add_consumers(claim));
    });
    let handler_queue = queues.clone();
    let claims = setup.informers.resource_claims.lazy_cache();
    setup.informers.device_taint_rules.on_event(move |event| {
        if is_new_spec(event) {
            handler_queue.rules.add_urgent(event.object().key());
            claims
                .list()
                .iter()
                .for_each(|claim| handler_queue.add_consumers(claim));
        }
    });
    let client = setup.client.clone();
    let events = setup.events("device-taint-eviction-controller");
    let token = setup.shutdown.token();
    setup.task(move |caches| async move {
        let evictor = DeviceTaintEvictionController {
            client,
            events,
            caches,
            queues: queues.clone(),
            waiting: Mutex::default(),
            evicted: Mutex::default(),
        };
        tokio::join!(
            controller::run(
                "device_taint_eviction",
                queues.pods,
                8,
                |key| evictor.reconcile_pod(key),
                token.clone()
            ),
            controller::run(
                "device_taint_rule_status",
                queues.rules,
                1,
                |key| evictor.reconcile_rule(key),
                token
            ),
        );
    });
}

#[derive(Clone)]
struct Queues {
    pods: Queue<ObjectKey>,
    rules: Queue<ObjectKey>,
    known_rules: LazyCache<DeviceTaintRule>,
}

impl Queues {
    fn add_consumers(&self, claim: &ResourceClaim) {
        consumers(claim).for_each(|(pod, _)| self.pods.add(pod));
    }

    fn add_evicting_rules(&self) {
        let rules = self.known_rules.list().into_iter();
        let evicting = rules.filter(|rule| rule.spec.taint.effect == NO_EXECUTE);
        evicting.for_each(|rule| self.rules.add(rule.key()));
    }
}

struct DeviceTaintEvictionController {
    client: Client,
    events: EventRecorder,
    caches: Caches,
    queues: Queues,
    /// Pods whose eviction is scheduled, so that its cancellation can be reported.
    waiting: Mutex<HashMap<ObjectKey, AnchoredClock>>,
    /// By rule: its UID and the UIDs of the pods evicted for it.
    evicted: Mutex<HashMap<ObjectKey, (String, BTreeSet<String>)>>,
}

impl DeviceTaintEvictionController {
    fn evictions(&self, pod: &CachedPod) -> Vec<Eviction> {
        let mut rules = self.caches.device_taint_rules.list();
        rules.retain(|_| Feature::DRADeviceTaintRules.enabled());
        let mut evictions = Vec::new();
        for name in claim::names(&pod.to_pod()) {
            let found = self.caches.resource_claims.get(&ObjectKey::new(pod.namespace(), name));
            let found = found.filter(|found| claim::is_reserved_for(found, pod.uid()));
            for device in found.iter().flat_map(|found| allocated(found)) {
                let pool = pool_name(&device.driver, &device.pool);
                let pool = self.caches.resource_slices.by_index(POOL_INDEX, &pool);
                evictions.extend(plan::evictions(device, &pool, &rules));
            }
        }
        evictions
    }

    async fn reconcile_pod(&self, key: ObjectKey) -> Result<Action, Error> {
        let waiting = self.waiting.lock().remove(&key);
        let Some(pod) = self.caches.pods.get(&key).filter(|pod| is_evictable(pod)) else {
            return Ok(Action::Done);
        };
        let record = |message| {
            self.events
                .event(&*pod, EventType::Normal, "DeviceTaintManagerEviction", message)
        };
        let evictions = self.evictions(&pod);
        let Some(first) = evictions.iter().min_by_key(|eviction| eviction.at) else {
            if waiting.is_some() {
                record("Cancelling deletion");
            }
            return Ok(Action::Done);
        };
        let mut clock = waiting.unwrap_or_default();
        let left = time_left(&mut clock, first.at, Now::read());
        if !left.is_zero() {
            self.waiting.lock().insert(key, clock);
            return Ok(Action::RequeueAfter(left));
        }
        let is_current = match &first.source {
            TaintSource::Slice(slice) => self.is_current::<ResourceSlice>(slice).await?,
            TaintSource::Rule(rule) => self.is_current::<DeviceTaintRule>(rule).await?,
        };
        // Otherwise the event of that change requeues the pod.
        if is_current {
            record("Marking for deletion");
            let disruption = Disruption {
                reason: "DeletionByDeviceTaintManager",
                message: "Device Taint manager: deleting due to NoExecute taint",
                ended: false,
            };
            disrupt::delete(&self.client, &pod, Some(disruption), &DeleteParams::default()).await?;
            self.count_eviction(&pod, &evictions);
        }
        Ok(Action::Done)
    }

    /// Whether the API server has the cached spec: a stale cache must never be the reason to evict.
    async fn is_current<K: Object>(&self, cached: &K) -> Result<bool, Error> {
        match self.client.api::<K>().get("", cached.name()).await {
            Ok(live) => Ok(live.uid() == cached.uid() && live.metadata().generation == cached.metadata().generation),
            Err(error) if error.is_object_not_found() => Ok(false),
            Err(error) => Err(Error::client(format!("read {} {}", K::KIND, cached.name()))(error)),
        }
    }

    fn count_eviction(&self, pod: &CachedPod, evictions: &[Eviction]) {
        for eviction in evictions {
            if let TaintSource::Rule(rule) = &eviction.source {
                let mut evicted = self.evicted.lock();
                let (_, pods) = evicted
                    .entry(rule.key())
                    .or_insert_with(|| (rule.uid().to_owned(), BTreeSet::new()));
                pods.insert(pod.uid().to_owned());
                self.queues.rules.add(rule.key());
            }
        }
    }

    async fn reconcile_rule(&self, key: ObjectKey) -> Result<Action, Error> {
        let rule = self.caches.device_taint_rules.get(&key);
        let is_same = |uid: &str| rule.as_ref().is_some_and(|rule| rule.uid() == uid);
        self.evicted
            .lock()
            .retain(|name, (uid, _)| *name != key || is_same(uid));
        let Some(rule) = rule.filter(|_| Feature::DRADeviceTaintRules.enabled()) else {
            return Ok(Action::Done);
        };
        let mut written = DeviceTaintRule::clone(&rule);
        let all = written
            .status
            .get_or_insert_default()
            .conditions
            .get_or_insert_default();
        let old = conditions::find(all, EVICTION_IN_PROGRESS);
        // A dry run is reported once for each generation.
        if rule.spec.taint.effect == NO_EFFECT
            && old.is_some_and(|old| old.observed_generation == rule.metadata.generation)
        {
            return Ok(Action::Done);
        }
        conditions::set(all, plan::rule_condition(&rule, &self.impact(&rule), Timestamp::now()));
        if written.status != rule.status {
            let written = self.client.api::<DeviceTaintRule>().update_status(&written).await;
            written.map_err(Error::client(format!("write the status of DeviceTaintRule {key}")))?;
        }
        Ok(Action::Done)
    }

    fn impact(&self, rule: &DeviceTaintRule) -> RuleImpact {
        let mut impact = RuleImpact {
            evicted: self.evicted.lock().get(&rule.key()).map_or(0, |(_, pods)| pods.len()),
            ..RuleImpact::default()
        };
        let mut evicting = rule.clone();
        NO_EXECUTE.clone_into(&mut evicting.spec.taint.effect);
        let evicting = [Arc::new(evicting)];
        for claim in self.caches.resource_claims.list() {
            let devices = allocated(&claim).iter();
            let selected = devices
                .clone()
                .filter(|it| rule_selects(rule, &it.driver, &it.pool, &it.device));
            impact.allocated_devices += selected.count();
            if devices
                .into_iter()
                .any(|device| !plan::evictions(device, &[], &evicting).is_empty())
            {
                let runs = |(key, uid): &(ObjectKey, &str)| {
                    self.caches
                        .pods
                        .get(key)
                        .is_some_and(|pod| pod.uid() == *uid && is_evictable(&pod))
                };
                impact
                    .pending
                    .extend(consumers(&claim).filter(runs).map(|(key, _)| key));
            }
        }
        if rule.spec.taint.effect == NO_EFFECT {
            let slices = &self.caches.resource_slices;
            let pools: BTreeSet<String> = slices
                .list()
                .iter()
                .map(|it| pool_name(&it.spec.driver, &it.spec.pool.name))
                .collect();
            for pool in pools {
                for ResourceSlice { spec, .. } in
                    plan::newest(&slices.by_index(POOL_INDEX, &pool)).map(|slice| &**slice)
                {
                    let devices = spec.devices.iter().flatten();
                    impact.published_devices += devices
                        .filter(|it| rule_selects(rule, &spec.driver, &spec.pool.name, &it.name))
                        .count();
                }
            }
        }
        impact
    }
}

/// The time until an eviction that is due `at`.
fn time_left(clock: &mut AnchoredClock, at: Timestamp, now: Now) -> Duration {
    pods::elapsed(clock.now_for(at, now), at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wall_clock_step_does_not_move_a_scheduled_eviction() {
        for (seconds, step, expected) in [(10, 0, 50), (10, 3600, 50), (10, -3600, 50), (60, -3600, 0)] {
            let start = Now::read();
            let due = start.wall + Duration::from_secs(60);
            let mut clock = AnchoredClock::default();
            assert_eq!(time_left(&mut clock, due, start).as_secs(), 60);
            let left = time_left(&mut clock, due, start.after_step(seconds, step));
            assert_eq!(left.as_secs(), expected, "after {seconds} s and a step of {step} s");
        }
    }
}
