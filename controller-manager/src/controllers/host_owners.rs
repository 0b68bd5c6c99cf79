//! Records which namespace owns each host of Ingresses and Gateways, in a ConfigMap that tenants cannot write.
//!
//! The rule is in the crate `hostnames`. The right to write the ConfigMap comes with the role `kube-system/keelson:acme`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api::core::v1::{ConfigMap, Namespace};
use api::ingress::{CONTROLLER, is_served};
use api::meta::ObjectMeta;
use api::{GroupVersionResource, ObjectKey};
use client::{Cache, Client, Custom, Event, EventRecorder, EventType, Informer, ListParams, Patch};
use controller::{Action, Error};
use daemon::Shutdown;
use daemon::repeated::Repeated;
use hostnames::claims::{self, GatewayObject, Parent};
use hostnames::{Claim, LEDGER, Ledger, NAMESPACE, Owners, POLICY, Policy, Present, Record, Tracker};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;

use super::entrances::{DoorSpec, GROUP, Known, Reference, parent};
use crate::setup::{Late, Setup};

/// The least time between two writes: every node receives the whole ledger, and gateways do not wait for it.
const PAUSE: Duration = Duration::from_secs(2);

/// Adds the controller.
pub fn start(setup: &mut Setup) {
    let queue = setup.queue::<ObjectKey>("host-owners");
    let changed = queue.clone();
    let sources = watch(setup, move || changed.add(ObjectKey::new(NAMESPACE, LEDGER)));
    // The first look counts even in an empty cluster: hosts that come after it are new.
    queue.add(ObjectKey::new(NAMESPACE, LEDGER));
    let (client, shutdown, events) = (
        setup.client.clone(),
        setup.shutdown.clone(),
        setup.events("host-owners"),
    );
    setup.run("host-owners", queue, 1, move |_| {
        let recorder = Arc::new(Recorder {
            client,
            sources,
            events,
            shutdown,
            state: Mutex::default(),
            overflow: Repeated::new(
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

/// Of an HTTPRoute, GRPCRoute or TLSRoute, the hosts that it claims and where.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RouteSpec {
    parent_refs: Vec<Reference>,
    hostnames: Vec<String>,
}

/// The caches that ownership is decided from.
pub struct Sources {
    /// Ingresses, Gateways and ListenerSets.
    pub known: Known,
    routes: [Cache<Custom<RouteSpec>>; 3],
    policy: Cache<ConfigMap>,
    ledger: Cache<ConfigMap>,
    namespaces: Late<Namespace>,
}

/// Has `handler` called after each change that may give a host another owner.
pub fn watch(setup: &mut Setup, handler: impl Fn() + Clone + Send + Sync + 'static) -> Sources {
    let routes = ["httproutes", "grpcroutes", "tlsroutes"].map(|name| {
        let (resource, handler) = (GroupVersionResource::new(GROUP, "v1", name), handler.clone());
        let informer = Informer::custom(&setup.client, &resource, &ListParams::default());
        let on_event = move |event: &Event<Custom<RouteSpec>>| {
            // Most updates are of the status or the rules, and each look goes through all hosts.
            let is_same = matches!(event, Event::Updated { old, new }
                if old.spec == new.spec && old.metadata.annotations == new.metadata.annotations);
            if !is_same {
                handler();
            }
        };
        informer.on_event(on_event).start(&setup.shutdown)
    });
    let [policy, ledger] = [POLICY, LEDGER].map(|name| {
        let params = ListParams::namespace(NAMESPACE).fields(&format!("metadata.name={name}"));
        let (informer, handler) = (Informer::<ConfigMap>::new(&setup.client, &params), handler.clone());
        informer.on_event(move |_| handler()).start(&setup.shutdown)
    });
    setup.entrances.on_change(handler.clone());
    setup.informers.namespaces.on_event(move |event| {
        if matches!(event, Event::Deleted(_)) || event.object().metadata.deletion_timestamp.is_some() {
            handler();
        }
    });
    Sources {
        known: setup.entrances.known(),
        routes,
        policy,
        ledger,
        namespaces: setup.informers.namespaces.late(),
    }
}

/// Everything that decides who owns a host.
pub struct Snapshot {
    /// Those of Ingresses come first.
    claims: Vec<Claim>,
    ingress_claims: usize,
    policy: Policy,
    ledger: Option<Ledger>,
    namespaces: Late<Namespace>,
    now: Timestamp,
}

impl Snapshot {
    /// Reads the caches once they are complete: a missing claim would release its host.
    pub async fn take(sources: &Sources) -> Self {
        let known = &sources.known;
        tokio::join!(known.synced(), sources.policy.synced(), sources.ledger.synced());
        sources.namespaces.synced().await;
        for routes in &sources.routes {
            routes.synced().await;
        }
        let (ingresses, classes) = (known.ingresses.list(), known.ingress_classes.list());
        let served = ingresses.iter().filter(|ingress| is_served(ingress, &classes));
        let mut claims: Vec<Claim> = served.flat_map(|ingress| claims::of_ingress(ingress)).collect();
        let ingress_claims = claims.len();
        claims.extend(gateway_claims(sources));
        let policy = sources.policy.get(&ObjectKey::new(NAMESPACE, POLICY));
        let ledger = sources.ledger.get(&ObjectKey::new(NAMESPACE, LEDGER));
        Self {
            claims,
            ingress_claims,
            policy: Policy::read(policy.as_deref()),
            ledger: ledger.as_deref().map(Ledger::read),
            namespaces: sources.namespaces.clone(),
            now: Timestamp::now(),
        }
    }

    fn decide(&self, tracker: &mut Tracker, claims: &[Claim], recorded: Option<&Record>) -> Owners {
        let present = Present {
            now: self.now,
            is_active: &|name| {
                let namespace = self.namespaces.get(&ObjectKey::new("", name));
                namespace.is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_none())
            },
        };
        tracker.decide(claims, self.policy.clone(), recorded, present)
    }

    /// The owners among Ingresses and Gateways, whatever their addresses.
    pub fn owners(&self, tracker: &mut Tracker) -> Owners {
        let recorded = self.ledger.as_ref().map(|ledger| &ledger.all);
        self.decide(tracker, &self.claims, recorded)
    }

    fn next_ledger(&self, [all, ingresses]: &mut [Tracker; 2]) -> Ledger {
        let recorded = self.ledger.as_ref().map(|ledger| &ledger.ingresses);
        let claims = &self.claims[..self.ingress_claims];
        Ledger {
            all: self.owners(all).record(),
            ingresses: self.decide(ingresses, claims, recorded).record(),
        }
    }
}

fn gateway_claims(sources: &Sources) -> Vec<Claim> {
    fn listeners(object: &Custom<DoorSpec>, parents: Vec<Parent>) -> GatewayObject<'_> {
        let hostnames = object.spec.listeners.iter().filter_map(|one| one.hostname.as_deref());
        GatewayObject {
            metadata: &object.metadata,
            hostnames: hostnames.collect(),
            parents,
        }
    }
    fn route(object: &Custom<RouteSpec>) -> GatewayObject<'_> {
        let own = object.metadata.namespace.as_deref().unwrap_or_default();
        let parents = object.spec.parent_refs.iter().filter_map(|to| {
            let key = ObjectKey::new(to.namespace.as_deref().unwrap_or(own), to.name.clone());
            Parent::new(to.group.as_deref(), to.kind.as_deref(), key)
        });
        GatewayObject {
            metadata: &object.metadata,
            hostnames: object.spec.hostnames.iter().map(String::as_str).collect(),
            parents: parents.collect(),
        }
    }
    let known = &sources.known;
    let classes = known.classes.list();
    let classes = classes.iter().filter(|class| class.spec.controller_name == CONTROLLER);
    let classes: BTreeSet<&str> = classes.filter_map(|class| class.metadata.name.as_deref()).collect();
    let (mut gateways, sets) = (known.gateways.list(), known.sets.list());
    gateways.retain(|gateway| classes.contains(gateway.spec.gateway_class_name.as_str()));
    let routes: Vec<_> = sources.routes.iter().flat_map(Cache::list).collect();
    claims::of_gateway_api(
        gateways.iter().map(|gateway| listeners(gateway, Vec::new())),
        sets.iter()
            .map(|set| listeners(set, vec![Parent::Gateway(parent(set))])),
        routes.iter().map(|one| route(one)),
    )
}

#[derive(Default)]
struct State {
    trackers: [Tracker; 2],
    /// The policy's errors that have an event.
    reported: Vec<String>,
}

struct Recorder {
    client: Client,
    sources: Sources,
    events: EventRecorder,
    shutdown: Shutdown,
    state: Mutex<State>,
    overflow: Repeated,
}

impl Recorder {
    async fn reconcile(&self) -> Result<Action, Error> {
        let snapshot = Snapshot::take(&self.sources);
        let Some(snapshot) = self.shutdown.run_until(snapshot).await else {
            return Ok(Action::Done);
        };
        self.report(&snapshot.policy);
        let ledger = snapshot.next_ledger(&mut self.state.lock().trackers);
        let expiry = self.state.lock().trackers.iter().filter_map(Tracker::next_expiry).min();
        let next = || {
            let wait = expiry.map(|expiry| Timestamp::now().duration_until(expiry).try_into().unwrap_or_default());
            wait.map_or(Action::Done, Action::RequeueAfter)
        };
        let (data, dropped) = ledger.write();
        match dropped {
            0 => self.overflow.succeeded(),
            _ => self.overflow.failed(&"the ConfigMap is full"),
        }
        let maps = self.client.api::<ConfigMap>();
        let written = match self.sources.ledger.get(&ObjectKey::new(NAMESPACE, LEDGER)) {
            None if ledger == Ledger::default() => return Ok(Action::Done),
            None => {
                let map = ConfigMap {
                    metadata: ObjectMeta {
                        name: Some(LEDGER.to_owned()),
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
                // The version keeps a former leader from overwriting newer decisions.
                let patch = json!({"metadata": {"resourceVersion": map.metadata.resource_version}, "data": data});
                maps.patch(NAMESPACE, LEDGER, "", &Patch::Merge(patch)).await
            }
        };
        written.map_err(Error::client(format!("write the ConfigMap {NAMESPACE}/{LEDGER}")))?;
        self.shutdown.run_until(tokio::time::sleep(PAUSE)).await;
        Ok(next())
    }

    fn report(&self, policy: &Policy) {
        let before = std::mem::replace(&mut self.state.lock().reported, policy.errors.clone());
        let Some(map) = self.sources.policy.get(&ObjectKey::new(NAMESPACE, POLICY)) else {
            return;
        };
        for error in policy.errors.iter().filter(|error| !before.contains(error)) {
            let message = format!("{error}. No host gets a new owner until this is corrected");
            self.events
                .event(&*map, EventType::Warning, "InvalidHostPolicy", message);
        }
    }
}
