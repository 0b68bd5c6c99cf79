//! Rebuilds the routing plan on every change in the cluster, and reports invalid objects through events and statuses.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api::ObjectKey;
use api::core::v1::{ConfigMap, Namespace, Secret, Service};
use api::discovery::v1::EndpointSlice;
use api::networking::v1::Ingress;
use arc_swap::ArcSwap;
use client::{EventRecorder, EventType};
use daemon::Shutdown;
use daemon::health::PlanLog;
use ingress_nginx::settings;

use futures_util::FutureExt as _;
use tokio::sync::watch;
use tokio::task::JoinError;
use tokio::time::Instant;

use crate::checkpoint::CheckpointStore;
use crate::cluster::{ChangeNotifier, GatewayCaches};
use crate::cluster_view::{ClusterSnapshot, ClusterView, index_by_key};
use crate::endpoints;
use crate::gateways::GatewayApiObjects;
use crate::gateways::conditions::StatusReport;
use crate::ingress::{INGRESS_SERVICE, INVALID_SETTING, IngressProblem};
use crate::metrics::Metrics;
use crate::object_watches::{self, ObjectWatches};
use crate::ownership;
use crate::plan::RoutingPlan;
use crate::planner::{POOL_CONFIG_MAP, Planner, PlannerOutput};

/// Changes come in bursts; this delay batches them without being noticeable.
const DEBOUNCE: Duration = Duration::from_millis(10);
/// How often idle backend connections are pruned.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// A node that reaches no pod must not report every Service at once.
const MAX_BACKEND_EVENTS_PER_SWEEP: usize = 3;
/// Events expire after an hour by default, and an Ingress has no conditions.
const REJECTION_EVENT_INTERVAL: Duration = Duration::from_secs(30 * 60);
/// How long to wait for the initial lists before serving from the checkpoint.
const CHECKPOINT_FALLBACK_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a plan is held back for objects that it is the first to refer to. Until they arrive, they count as missing.
const NEW_OBJECTS_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for the first plan, which starts all watches, in batches.
const FIRST_OBJECTS_TIMEOUT: Duration = Duration::from_secs(10);

/// The statuses to write.
pub(crate) type DesiredStatuses = Arc<Vec<StatusReport>>;

pub(crate) struct GatewayReconciler {
    pub caches: GatewayCaches,
    /// Individually watched ConfigMaps.
    pub maps: ObjectWatches<ConfigMap>,
    /// Individually watched non-TLS Secrets, as far as RBAC lets gateways read them.
    pub passwords: ObjectWatches<Secret>,
    pub notifier: ChangeNotifier,
    /// This node's name.
    pub host: String,
    /// The active plan, which requests read.
    pub plan: Arc<ArcSwap<RoutingPlan>>,
    pub planner: Planner,
    /// Where the cluster state is checkpointed.
    pub memory: Option<CheckpointStore>,
    /// Whether this gateway is the leader, which writes events and statuses.
    pub leads: watch::Receiver<bool>,
    pub events: EventRecorder,
    pub metrics: Metrics,
}

/// The channels that announce a new plan.
pub(crate) struct PlanSubscribers {
    /// The plan's sequence number, for the socket manager.
    pub plans: watch::Sender<u64>,
    /// The statuses, for the status writer.
    pub statuses: watch::Sender<DesiredStatuses>,
}

impl ClusterView for GatewayReconciler {
    fn objects(&self) -> GatewayApiObjects {
        self.caches.gateway_api_objects()
    }

    fn service(&self, key: &ObjectKey) -> Option<Arc<Service>> {
        self.caches.services.get(key)
    }

    fn secret(&self, key: &ObjectKey) -> Option<Arc<Secret>> {
        self.caches.secrets.get(key)
    }

    fn config_map(&self, key: &ObjectKey) -> Option<Arc<ConfigMap>> {
        self.maps.get(key)
    }

    fn namespace(&self, name: &str) -> Option<Arc<Namespace>> {
        self.caches.namespaces.get(&ObjectKey::new("", name))
    }

    fn ingresses(&self) -> Vec<Arc<Ingress>> {
        self.caches.served_ingresses()
    }

    fn slices(&self, service: &ObjectKey) -> Vec<Arc<EndpointSlice>> {
        self.caches.slices.by_index("service", &service.to_string())
    }

    fn auth_secret(&self, key: &ObjectKey) -> Option<Arc<Secret>> {
        self.passwords.get(key)
    }

    fn gateway_service(&self, gateway: &ObjectKey) -> Option<Arc<Service>> {
        self.caches.services.by_index("gateway", &gateway.to_string()).pop()
    }

    fn topology(&self) -> endpoints::NodeTopology {
        self.caches.topology(&self.host)
    }
}

impl GatewayReconciler {
    /// Reconciles until shutdown.
    pub(crate) async fn run(self, subscribers: PlanSubscribers, shutdown: Shutdown) {
        let reconciler = Arc::new(self);
        let is_checkpoint_stale = AtomicBool::new(false);
        let work = async {
            reconciler.wait_for_initial_sync(&subscribers).await;
            reconciler.notifier.rules_changed();
            tokio::join!(
                reconciler.follow_rules(&subscribers, &is_checkpoint_stale),
                reconciler.follow_endpoints(&is_checkpoint_stale)
            );
        };
        shutdown.run_until(work).await;
    }

    /// Independent of the rules, so that a rollout never waits for another namespace's objects to be compiled.
    async fn follow_endpoints(&self, is_checkpoint_stale: &AtomicBool) {
        loop {
            let changed = self.notifier.changed_endpoints(DEBOUNCE).await;
            let topology = self.topology();
            self.planner.services.refresh(Some(&changed), |port, unreachable| {
                self.endpoints(port, &topology, unreachable)
            });
            is_checkpoint_stale.store(true, Ordering::Relaxed);
        }
    }

    async fn follow_rules(self: &Arc<Self>, subscribers: &PlanSubscribers, is_checkpoint_stale: &AtomicBool) {
        let mut reported: HashSet<IngressProblem> = HashSet::new();
        let mut objects_timeout = FIRST_OBJECTS_TIMEOUT;
        let mut reminders = tokio::time::interval(REJECTION_EVENT_INTERVAL);
        let mut sweeps = tokio::time::interval(SWEEP_INTERVAL);
        let failures = PlanLog::new(
            "update the routes",
            "the previous ones stay active; report this bug with the log",
        );
        loop {
            tokio::select! {
                () = self.notifier.wait_for_rules() => {}
                _ = reminders.tick() => reported.retain(|problem| !problem.loses_traffic()),
                _ = sweeps.tick() => {
                    self.sweep(is_checkpoint_stale);
                    continue;
                }
            }
            tokio::time::sleep(DEBOUNCE).await;
            // This rebuild includes the changes of the delay.
            self.notifier.wait_for_rules().now_or_never();
            let _attempt = failures.attempt();
            match self.rebuild(subscribers, &mut reported, objects_timeout).await {
                Ok(()) => failures.succeeded(),
                Err(error) => failures.failed(&error),
            }
            objects_timeout = NEW_OBJECTS_TIMEOUT;
            is_checkpoint_stale.store(true, Ordering::Relaxed);
        }
    }

    fn sweep(&self, is_checkpoint_stale: &AtomicBool) {
        for (service, endpoint, error) in self.planner.services.sweep(MAX_BACKEND_EVENTS_PER_SWEEP) {
            self.report_unreachable_backend(&service, endpoint, &error);
        }
        // A hostname hold must expire even if kube-controller-manager is down.
        let expiry = self.planner.state.lock().tracker.next_expiry();
        if expiry.is_some_and(|end| end <= jiff::Timestamp::now()) {
            self.notifier.rules_changed();
        }
        if is_checkpoint_stale.swap(false, Ordering::Relaxed) {
            self.metrics.retain_series(self.plan.load().actions());
            self.save_checkpoint();
        }
    }

    /// Each gateway reports its own failures, because the cause may be its node's network.
    fn report_unreachable_backend(&self, service: &api::ObjectKey, endpoint: std::net::SocketAddr, error: &str) {
        if let Some(service) = self.caches.services.get(service) {
            let message = format!(
                "Cannot {} {endpoint} from node {}: {error}",
                api::messages::CONNECT_TO,
                self.host
            );
            self.events
                .event(&*service, EventType::Warning, "BackendUnreachable", message);
        }
    }

    async fn rebuild(
        self: &Arc<Self>,
        subscribers: &PlanSubscribers,
        reported: &mut HashSet<IngressProblem>,
        objects_timeout: Duration,
    ) -> Result<(), JoinError> {
        let mut output = self.plan_in_background(self.clone()).await?;
        // Objects requested for the first time have not synced yet.
        let deadline = Instant::now() + objects_timeout;
        while Instant::now() < deadline {
            let (new_maps, new_secrets) = tokio::join!(
                self.maps.await_new_watches(deadline),
                self.passwords.await_new_watches(deadline)
            );
            if !new_maps && !new_secrets {
                break;
            }
            drop(output);
            output = self.plan_in_background(self.clone()).await?;
        }
        self.activate(output.plan, subscribers);
        subscribers.statuses.send_replace(Arc::new(output.statuses));
        if *self.leads.borrow() {
            self.explain_refused_watches(&mut output.problems);
            self.record_problem_events(&output.problems, reported);
            *reported = output.problems;
        }
        self.planner.prune();
        self.maps.prune();
        self.passwords.prune();
        Ok(())
    }

    /// Leaves this task to endpoints, sockets and Leases.
    async fn plan_in_background(
        self: &Arc<Self>,
        view: Arc<dyn ClusterView + Send + Sync>,
    ) -> Result<PlannerOutput, JoinError> {
        let reconciler = self.clone();
        tokio::task::spawn_blocking(move || reconciler.planner.plan(&*view)).await
    }

    /// An object that cannot be watched is reported as missing, which alone would mislead.
    fn explain_refused_watches(&self, problems: &mut HashSet<IngressProblem>) {
        let mut affected = HashSet::new();
        for problem in problems
            .iter()
            .filter(|problem| ["Annotation", "NoCertificate"].contains(&problem.reason))
        {
            let namespace = &problem.ingress.namespace;
            if self.maps.has_refused(namespace) || self.passwords.has_refused(namespace) {
                affected.insert(problem.ingress.clone());
            }
        }
        problems.extend(affected.into_iter().map(|ingress| IngressProblem {
            ingress,
            reason: "LimitExceeded",
            message: object_watches::limit_message(),
        }));
    }

    /// Waits for the caches to sync. If that is slow, serves from the checkpoint in the meantime.
    async fn wait_for_initial_sync(self: &Arc<Self>, subscribers: &PlanSubscribers) {
        let mut synced = std::pin::pin!(async {
            let [policy, ledger] = ownership::config_maps();
            // The settings may restrict access to all Ingresses.
            let settings = ObjectKey::new(hostnames::NAMESPACE, settings::CONFIG_MAP);
            let keys = [
                policy,
                ledger,
                settings,
                ObjectKey::new(POOL_CONFIG_MAP.0, POOL_CONFIG_MAP.1),
            ];
            let maps = futures_util::future::join_all(keys.iter().map(|key| self.maps.synced(key)));
            tokio::join!(self.caches.synced(), maps);
        });
        if tokio::time::timeout(CHECKPOINT_FALLBACK_TIMEOUT, &mut synced)
            .await
            .is_ok()
        {
            return;
        }
        match self.memory.as_ref().map(CheckpointStore::load) {
            None | Some(Ok(None)) => {}
            Some(Ok(Some(seen))) => {
                tracing::warn!("no API server is responding; serving routes from the last checkpoint");
                match self.plan_in_background(Arc::new(seen)).await {
                    Ok(output) => self.activate(output.plan, subscribers),
                    Err(error) => tracing::warn!(%error, "cannot use the checkpoint"),
                }
            }
            Some(Err(error)) => tracing::warn!(%error, "cannot read the checkpoint"),
        }
        synced.await;
    }

    /// Makes a plan the active one.
    fn activate(&self, plan: RoutingPlan, subscribers: &PlanSubscribers) {
        self.plan.store(Arc::new(plan));
        self.metrics
            .update_gauges(&self.plan.load(), &self.planner.state.lock().read);
        subscribers.plans.send_modify(|number| *number += 1);
    }

    /// Checkpoints the objects that the active plan was built from.
    fn save_checkpoint(&self) {
        let state = self.planner.state.lock();
        let Some(memory) = self.memory.clone() else { return };
        let objects = self.objects();
        let own = objects
            .gateways
            .iter()
            .filter_map(|gateway| self.gateway_service(&gateway.key()));
        let used = self.planner.services.keys();
        let used_services = used.iter().filter_map(|key| self.service(key));
        let mut indirect = self.caches.services.list();
        indirect.retain(|service| service.spec.as_ref().is_some_and(|spec| spec.external_name.is_some()));
        indirect.extend(self.service(&ObjectKey::new(INGRESS_SERVICE.0, INGRESS_SERVICE.1)));
        let seen = ClusterSnapshot {
            ingresses: self.ingresses(),
            services: index_by_key(own.chain(used_services).chain(indirect)),
            slices: used.iter().flat_map(|key| self.slices(key)).collect(),
            secrets: index_by_key(
                state
                    .read
                    .keys()
                    .chain(&*state.annotated_secrets.lock())
                    .filter_map(|key| self.secret(key)),
            ),
            passwords: index_by_key(self.passwords.cached_objects()),
            config_maps: index_by_key(self.maps.cached_objects()),
            namespaces: index_by_key(self.caches.namespaces.list()),
            topology: self.topology(),
            objects,
        };
        tokio::task::spawn_blocking(move || {
            if let Err(error) = memory.save(&seen) {
                tracing::warn!(%error, "cannot write the checkpoint; a restart without an API server would serve nothing");
            }
        });
    }

    fn record_problem_events(&self, problems: &HashSet<IngressProblem>, reported: &HashSet<IngressProblem>) {
        let mut new: Vec<_> = problems.difference(reported).collect();
        // The recorder drops the end of a burst, and a limit explains the other problems.
        new.sort_by_key(|problem| !problem.is_rejection());
        for problem in new {
            let message = problem.message.clone();
            if problem.reason == INVALID_SETTING {
                if let Some(map) = self.maps.get(&problem.ingress) {
                    self.events.event(&*map, EventType::Warning, problem.reason, message);
                }
            } else if let Some(ingress) = self.caches.ingresses.get(&problem.ingress) {
                self.events
                    .event(&*ingress, EventType::Warning, problem.reason, message);
            }
        }
    }
}
