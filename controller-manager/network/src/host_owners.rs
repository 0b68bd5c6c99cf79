//! Records which namespace owns each Ingress and Gateway host, in a ConfigMap that tenants cannot write.
//!
//! The ownership rule is in the `hostnames` crate. The role `kube-system/keelson:acme` grants write access to the
//! ConfigMap.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api::ObjectKey;
use api::core::v1::{ConfigMap, Namespace};
use api::ingress::{CONTROLLER, is_served};
use api::meta::ObjectMeta;
use client::{Client, CustomObject, Event, EventRecorder, EventType, Patch};
use controller::{Action, Error};
use daemon::Shutdown;
use daemon::failure_log::FailureLog;
use hostnames::claims::{self, GatewayApiClaimant, ParentRef};
use hostnames::{
    HoldContext, HostClaim, HostLedger, HostOwners, HostPolicy, LEDGER_CONFIG_MAP, NAMESPACE, OwnerRecord,
    OwnershipTracker, POLICY_CONFIG_MAP,
};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::json;

use kube_controller_manager_shared::ingress_informers::{GatewaySpec, IngressCaches, RouteSpec, parent};
use kube_controller_manager_shared::setup::{ControllerSetup, LazyCache};

/// Rate-limits writes: every node receives the whole ledger, and gateways do not wait for it.
const MIN_WRITE_INTERVAL: Duration = Duration::from_secs(2);

pub fn start(setup: &mut ControllerSetup) {
    let queue = setup.queue::<ObjectKey>("host-owners");
    let changed = queue.clone();
    let sources = watch(setup, move || changed.add(ObjectKey::new(NAMESPACE, LEDGER_CONFIG_MAP)));
    // Reconcile once even in an empty cluster, so that later hosts count as new.
    queue.add(ObjectKey::new(NAMESPACE, LEDGER_CONFIG_MAP));
    let client = setup.client.clone();
    let shutdown = setup.shutdown.clone();
    let events = setup.events("host-owners");
    setup.run("host-owners", queue, 1, move |_| {
        let recorder = Arc::new(HostOwnersController {
            client,
            sources,
            events,
            shutdown,
            state: Mutex::default(),
            overflow: FailureLog::new(
                "record the owners of all hosts",
                "remove hosts from the namespace that has the most in the ConfigMap kube-system/gateway-host-owners",
            ),
        });
        move |_| {
            let recorder = recorder.clone();
            async move { recorder.reconcile().await }
        }
    });
}

/// The caches used to determine ownership.
pub(crate) struct OwnershipCaches {
    /// Ingresses, Gateways and ListenerSets.
    pub routing: IngressCaches,
    routes: [LazyCache<CustomObject<RouteSpec>>; 3],
    policy: LazyCache<ConfigMap>,
    ledger: LazyCache<ConfigMap>,
    namespaces: LazyCache<Namespace>,
}

/// Calls `handler` after each change that may affect host ownership.
pub(crate) fn watch(
    setup: &mut ControllerSetup,
    handler: impl Fn() + Clone + Send + Sync + 'static,
) -> OwnershipCaches {
    let routes = setup.ingress_informers.routes.each_mut().map(|informer| {
        let handler = handler.clone();
        let on_event = move |event: &Event<CustomObject<RouteSpec>>| {
            // Most updates change only the status or rules, and each reconcile scans all hosts.
            let is_same = matches!(event, Event::Updated { old, new }
                if old.spec == new.spec && old.metadata.annotations == new.metadata.annotations);
            if !is_same {
                handler();
            }
        };
        informer.on_event(on_event);
        informer.lazy_cache()
    });
    let [policy, ledger] = setup.ingress_informers.config_maps.each_mut().map(|informer| {
        let handler = handler.clone();
        informer.on_event(move |_| handler());
        informer.lazy_cache()
    });
    setup.ingress_informers.on_change(handler.clone());
    setup.informers.namespaces.on_event(move |event| {
        if matches!(event, Event::Deleted(_)) || event.object().metadata.deletion_timestamp.is_some() {
            handler();
        }
    });
    OwnershipCaches {
        routing: setup.ingress_informers.caches(),
        routes,
        policy,
        ledger,
        namespaces: setup.informers.namespaces.lazy_cache(),
    }
}

/// All inputs for deciding host ownership.
pub(crate) struct OwnershipSnapshot {
    /// Ingress claims come first.
    claims: Vec<HostClaim>,
    ingress_claims: usize,
    policy: HostPolicy,
    ledger: Option<HostLedger>,
    namespaces: LazyCache<Namespace>,
    now: Timestamp,
}

impl OwnershipSnapshot {
    /// Reads the caches once they have synced, since a missing claim would release its host.
    pub(crate) async fn take(sources: &OwnershipCaches) -> Self {
        let caches = &sources.routing;
        tokio::join!(caches.synced(), sources.policy.synced(), sources.ledger.synced());
        sources.namespaces.synced().await;
        for routes in &sources.routes {
            routes.synced().await;
        }
        let ingresses = caches.ingresses.list();
        let classes = caches.ingress_classes.list();
        let served = ingresses.iter().filter(|ingress| is_served(ingress, &classes));
        let mut claims = claims::of_ingresses(served);
        let ingress_claims = claims.len();
        claims.extend(gateway_claims(sources));
        let policy = sources.policy.get(&ObjectKey::new(NAMESPACE, POLICY_CONFIG_MAP));
        let ledger = sources.ledger.get(&ObjectKey::new(NAMESPACE, LEDGER_CONFIG_MAP));
        Self {
            claims,
            ingress_claims,
            policy: HostPolicy::read(policy.as_deref()),
            ledger: ledger.as_deref().map(HostLedger::from_config_map),
            namespaces: sources.namespaces.clone(),
            now: Timestamp::now(),
        }
    }

    fn decide(
        &self,
        tracker: &mut OwnershipTracker,
        claims: &[HostClaim],
        recorded: Option<&OwnerRecord>,
    ) -> HostOwners {
        let present = HoldContext {
            now: self.now,
            is_active: &|name| {
                let namespace = self.namespaces.get(&ObjectKey::new("", name));
                namespace.is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_none())
            },
        };
        tracker.decide(claims, self.policy.clone(), recorded, present)
    }

    /// Host owners across Ingresses and Gateways, regardless of their addresses.
    pub(crate) fn owners(&self, tracker: &mut OwnershipTracker) -> HostOwners {
        let recorded = self.ledger.as_ref().map(|ledger| &ledger.all);
        self.decide(tracker, &self.claims, recorded)
    }

    fn next_ledger(&self, [all, ingresses]: &mut [OwnershipTracker; 2]) -> HostLedger {
        let recorded = self.ledger.as_ref().map(|ledger| &ledger.ingresses);
        let claims = &self.claims[..self.ingress_claims];
        HostLedger {
            all: self.owners(all).record(),
            ingresses: self.decide(ingresses, claims, recorded).record(),
        }
    }
}

fn gateway_claims(sources: &OwnershipCaches) -> Vec<HostClaim> {
    fn listeners(object: &CustomObject<GatewaySpec>, parents: Vec<ParentRef>) -> GatewayApiClaimant<'_> {
        let hostnames = object.spec.listeners.iter().filter_map(|one| one.hostname.as_deref());
        GatewayApiClaimant {
            metadata: &object.metadata,
            hostnames: hostnames.collect(),
            parents,
        }
    }
    fn route(object: &CustomObject<RouteSpec>) -> GatewayApiClaimant<'_> {
        let own = object.metadata.namespace.as_deref().unwrap_or_default();
        let parents = object.spec.parent_refs.iter().filter_map(|to| {
            let key = ObjectKey::new(to.namespace.as_deref().unwrap_or(own), to.name.clone());
            ParentRef::new(to.group.as_deref(), to.kind.as_deref(), key)
        });
        GatewayApiClaimant {
            metadata: &object.metadata,
            hostnames: object.spec.hostnames.iter().map(String::as_str).collect(),
            parents: parents.collect(),
        }
    }
    let caches = &sources.routing;
    let classes = caches.classes.list();
    let classes = classes.iter().filter(|class| class.spec.controller_name == CONTROLLER);
    let classes: BTreeSet<&str> = classes.filter_map(|class| class.metadata.name.as_deref()).collect();
    let mut gateways = caches.gateways.list();
    let sets = caches.sets.list();
    gateways.retain(|gateway| classes.contains(gateway.spec.gateway_class_name.as_str()));
    let routes: Vec<_> = sources.routes.iter().flat_map(LazyCache::list).collect();
    claims::of_gateway_api(
        gateways.iter().map(|gateway| listeners(gateway, Vec::new())),
        sets.iter()
            .map(|set| listeners(set, vec![ParentRef::Gateway(parent(set))])),
        routes.iter().map(|one| route(one)),
    )
}

#[derive(Default)]
struct HostOwnersState {
    trackers: [OwnershipTracker; 2],
    /// Policy errors already reported as events.
    reported: Vec<String>,
}

struct HostOwnersController {
    client: Client,
    sources: OwnershipCaches,
    events: EventRecorder,
    shutdown: Shutdown,
    state: Mutex<HostOwnersState>,
    overflow: FailureLog,
}

impl HostOwnersController {
    async fn reconcile(&self) -> Result<Action, Error> {
        let snapshot = OwnershipSnapshot::take(&self.sources);
        let Some(snapshot) = self.shutdown.run_until(snapshot).await else {
            return Ok(Action::Done);
        };
        self.report_policy_errors(&snapshot.policy);
        let ledger = snapshot.next_ledger(&mut self.state.lock().trackers);
        let expiry = self
            .state
            .lock()
            .trackers
            .iter()
            .filter_map(OwnershipTracker::next_expiry)
            .min();
        let next = || {
            let wait = expiry.map(|expiry| Timestamp::now().duration_until(expiry).try_into().unwrap_or_default());
            wait.map_or(Action::Done, Action::RequeueAfter)
        };
        let (data, dropped) = ledger.to_data();
        match dropped {
            0 => self.overflow.succeeded(),
            _ => self.overflow.failed(&"the ConfigMap is full"),
        }
        let maps = self.client.api::<ConfigMap>();
        let written = match self.sources.ledger.get(&ObjectKey::new(NAMESPACE, LEDGER_CONFIG_MAP)) {
            None if ledger == HostLedger::default() => return Ok(Action::Done),
            None => {
                let map = ConfigMap {
                    metadata: ObjectMeta {
                        name: Some(LEDGER_CONFIG_MAP.to_owned()),
                        namespace: Some(NAMESPACE.to_owned()),
                        ..ObjectMeta::default()
                    },
                    data: Some(data),
                    ..ConfigMap::default()
                };
                maps.create(&map).await
            }
            Some(map) => {
                let stored = |key: &String| map.data.as_ref().and_then(|data| data.get(key));
                if data
                    .iter()
                    .all(|(key, text)| stored(key).map_or("", String::as_str) == text)
                {
                    return Ok(next());
                }
                // The resource version keeps a former leader from overwriting newer decisions.
                let patch = json!({"metadata": {"resourceVersion": map.metadata.resource_version}, "data": data});
                maps.patch(NAMESPACE, LEDGER_CONFIG_MAP, "", &Patch::Merge(patch)).await
            }
        };
        written.map_err(Error::client(format!(
            "write the ConfigMap {NAMESPACE}/{LEDGER_CONFIG_MAP}"
        )))?;
        self.shutdown.run_until(tokio::time::sleep(MIN_WRITE_INTERVAL)).await;
        Ok(next())
    }

    fn report_policy_errors(&self, policy: &HostPolicy) {
        let before = std::mem::replace(&mut self.state.lock().reported, policy.errors.clone());
        let Some(map) = self.sources.policy.get(&ObjectKey::new(NAMESPACE, POLICY_CONFIG_MAP)) else {
            return;
        };
        for error in policy.errors.iter().filter(|error| !before.contains(error)) {
            let message = format!("{error}. No host gets a new owner until this is corrected");
            self.events
                .event(&*map, EventType::Warning, "InvalidHostPolicy", message);
        }
    }
}
