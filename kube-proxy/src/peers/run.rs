//! Runs the detector, and publishes its verdicts to the rest of kube-proxy and to the gateway.

use std::sync::Arc;
use std::time::Duration;

use daemon::Shutdown;
use daemon::failure_log::FailureLog;
use daemon::metrics::RegistryExt;
use prometheus::{IntCounter, IntGauge, Registry};
use reachability::UnreachableNodes;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use super::detector::{SavedPeer, TICK};
use super::plan::plan_peers;
use super::{NodeDetector, Peer, Prober, saved};
use crate::cache::{ProxyCaches, SyncSignals, node_network_info};
use crate::config::Config;
use crate::network::NetlinkClient;

/// Planning reads every endpoint, and only the fallback probes depend on them.
const MIN_PLAN_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// A change of the unreachable nodes is saved at once.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub(crate) struct PeerMetrics {
    unreachable: IntGauge,
    unknown: IntGauge,
    failures: IntCounter,
    probes: IntCounter,
}

impl PeerMetrics {
    pub(crate) fn new(registry: &Registry) -> prometheus::Result<Self> {
        Ok(Self {
            unreachable: registry.int_gauge(
                "kubeproxy_unreachable_nodes",
                "Nodes that have stopped answering this node's probes.",
            )?,
            unknown: registry.int_gauge(
                "kubeproxy_unmonitored_nodes",
                "Nodes that have never answered this node's probes.",
            )?,
            failures: registry.int_counter(
                "kubeproxy_node_failures_total",
                "Times that a node has become unreachable from this node.",
            )?,
            probes: registry.int_counter("kubeproxy_node_probes_total", "Probes sent to other nodes.")?,
        })
    }
}

/// Probes the other nodes until shutdown.
pub(crate) async fn run(
    config: Arc<Config>,
    caches: ProxyCaches,
    wakes: Arc<SyncSignals>,
    kernel: NetlinkClient,
    metrics: PeerMetrics,
    shutdown: Shutdown,
) {
    if !config.network.avoid_unreachable_nodes {
        if let Some(directory) = &config.state {
            saved::remove(directory);
        }
        return;
    }
    let (peers, planned) = watch::channel(Vec::new());
    let directory = config.state.as_deref();
    let detector = NodeDetector::restore(directory.and_then(saved::read).unwrap_or_default());
    // Before the first sync of the rules, which would send traffic to these nodes again.
    publish(detector.unreachable(), &wakes, &metrics);
    let (to_save, unsaved) = watch::channel(detector.save());
    let probing = probe_peers(detector, planned, to_save, Arc::clone(&wakes), metrics);
    let stop = shutdown.clone();
    // Its own task, so that the sync loops do not delay it.
    daemon::tasks::spawn_critical("node probes", async move { stop.run_until(probing).await });
    let planning = async {
        caches.usable().await;
        loop {
            peers.send_replace(plan(&config, &caches, &kernel).await);
            tokio::time::sleep(MIN_PLAN_INTERVAL).await;
            wakes.peers.notified().await;
        }
    };
    let work = async { tokio::join!(planning, serve_feed(&wakes), saved::run_writer(directory, unsaved)) };
    shutdown.run_until(work).await;
}

async fn plan(config: &Arc<Config>, caches: &ProxyCaches, kernel: &NetlinkClient) -> Vec<Arc<Peer>> {
    // The pod network reports a failure to list them.
    let links = kernel.links().await.unwrap_or_default();
    let config = Arc::clone(config);
    let caches = caches.clone();
    crate::plan_in_background(move || {
        let own = caches.node(&config.node_name).map(|node| node_network_info(&node));
        let (nodes, _) = caches.other_nodes(&config, &own.unwrap_or_default().pod_cidrs);
        plan_peers(nodes, &caches.all_services(), &caches.all_slices(), &links)
    })
    .await
}

async fn serve_feed(wakes: &SyncSignals) {
    let failure_log = FailureLog::new(
        "tell the gateway about unreachable nodes",
        "find the process that has the socket with `ss -xlp | grep keelson`",
    );
    let listener = open_with_retries(reachability::listen, &failure_log).await;
    reachability::publish(listener, wakes.unreachable.subscribe()).await;
}

async fn open_with_retries<T>(open: fn() -> std::io::Result<T>, failure_log: &FailureLog) -> T {
    loop {
        match open() {
            Ok(opened) => {
                failure_log.succeeded();
                return opened;
            }
            Err(error) => failure_log.failed(&error),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn probe_peers(
    mut detector: NodeDetector,
    mut peers: watch::Receiver<Vec<Arc<Peer>>>,
    to_save: watch::Sender<Vec<SavedPeer>>,
    wakes: Arc<SyncSignals>,
    metrics: PeerMetrics,
) {
    let failure_log = FailureLog::new("probe the other nodes", "kube-proxy needs CAP_NET_RAW");
    let mut prober = open_with_retries(Prober::open, &failure_log).await;
    let mut ticks = tokio::time::interval(TICK);
    // Catching up after a pause would leave no time for answers.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut saves = tokio::time::interval(SAVE_INTERVAL);
    saves.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            changed = peers.changed() => {
                if changed.is_err() {
                    return;
                }
                let planned = peers.borrow_and_update().clone();
                detector.set_peers(&planned);
                publish(detector.unreachable(), &wakes, &metrics);
            }
            _ = saves.tick() => {
                let latest = detector.save();
                if *to_save.borrow() != latest {
                    to_save.send_replace(latest);
                }
            }
            _ = ticks.tick(), if detector.has_peers() => {
                let step = detector.tick(&prober.collect());
                if step.has_changed {
                    saves.reset_immediately();
                    publish(detector.unreachable(), &wakes, &metrics);
                }
                metrics.probes.inc_by(step.probes.len() as u64);
                for probe in step.probes {
                    if prober.send(&probe).is_err() {
                        detector.record_unsent(&probe);
                    }
                }
            }
        }
        metrics.unknown.set(gauge_value(detector.unknown_count()));
    }
}

fn publish(nodes: UnreachableNodes, wakes: &SyncSignals, metrics: &PeerMetrics) {
    let before = wakes.unreachable.borrow().clone();
    if before == nodes {
        return;
    }
    for node in nodes.names.difference(&before.names) {
        metrics.failures.inc();
        tracing::warn!(node, "node is unreachable; avoiding its endpoints");
    }
    for node in before.names.difference(&nodes.names) {
        tracing::info!(node, "node is no longer avoided");
    }
    metrics.unreachable.set(gauge_value(nodes.names.len()));
    wakes.unreachable.send_replace(nodes);
    wakes.rules.notify_one();
}

fn gauge_value(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
