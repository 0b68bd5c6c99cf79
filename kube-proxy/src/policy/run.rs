//! Watches policies, pods and namespaces, and keeps the kernel's policy tables in sync.

use std::sync::Arc;
use std::time::Duration;

use api::Object;
use api::core::v1::{Namespace, Node, Pod};
use api::networking::v1::NetworkPolicy;
use client::{Cache, Client, Event, EventRecorder, Informer, ListParams};
use daemon::Shutdown;
use daemon::backoff::Backoff;
use daemon::health::PlanLog;
use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::boot_rules::BootRules;
use super::{NodeTopology, PeerScope, PolicyPod, PolicySet, TABLE, create_if_absent, plan_policies, reload, update};
use crate::cache::{NodeNetworkInfo, SyncSignals, node_network_info};
use crate::config::{Config, NetworkMode};
use crate::rejections::RejectionReporter;
use crate::rules::run_nft;
use crate::sync::supported_families;
use crate::tables::{LoadedTable, NftTableWatcher};

const INITIAL_BACKOFF: Duration = Duration::from_secs(1);

/// Enforces policies until shutdown. The rules stay in the kernel on exit.
pub async fn run(
    config: Arc<Config>,
    client: Client,
    events: EventRecorder,
    nodes: Cache<Node>,
    wakes: Arc<SyncSignals>,
    tables: NftTableWatcher,
    shutdown: Shutdown,
) {
    let mut closed = BootRules::new(config.state.as_deref());
    if !config.network.network_policy {
        closed.save(None);
        match run_nft(&super::remove(&supported_families())).await {
            Ok(()) => tracing::info!("nodeNetwork.networkPolicy is false: kube-proxy does not enforce NetworkPolicy"),
            Err(error) => tracing::warn!(
                error = daemon::error_chain(&error),
                "cannot remove the network policy rules"
            ),
        }
        return;
    }
    closed.load().await;
    let changed = Arc::new(Notify::new());
    let policies = informer::<NetworkPolicy>(&client, &changed, |old, new| old.spec != new.spec)
        .fallback(Some)
        .start(&shutdown);
    // Caching every pod on every node is expensive, so it starts only once a policy exists.
    let mut selected: Option<(Cache<PolicyPod>, Cache<Namespace>)> = None;
    let reach = Arc::new(Mutex::new(PeerScope::All));
    let mut rejections = RejectionReporter::new(events.clone());
    let mut current: Option<PolicySet> = None;
    let mut loaded = LoadedTable::new(tables, TABLE, supported_families());
    let mut backoff = Backoff::new(INITIAL_BACKOFF, config.sync_period);
    let plan_log = PlanLog::new(
        "apply network policies",
        "check that the nftables package is installed, and see the kernel's error",
    );
    let synced = async { tokio::join!(policies.synced(), nodes.synced()) };
    if shutdown.run_until(synced).await.is_none() {
        return;
    }
    loop {
        let began = Instant::now();
        if selected.is_none() && !policies.is_empty() {
            let pods = pod_informer(&client, &changed, &reach, &config.node_name).start(&shutdown);
            let namespaces =
                informer(&client, &changed, |old: &Namespace, new| old.labels() != new.labels()).start(&shutdown);
            let synced = async { tokio::join!(pods.synced(), namespaces.synced()) };
            if shutdown.run_until(synced).await.is_none() {
                return;
            }
            let denials = super::denials::report(pods.clone(), events.clone(), supported_families());
            let shutdown = shutdown.clone();
            tokio::spawn(async move { shutdown.run_until(denials).await });
            selected = Some((pods, namespaces));
        }
        // Only from here on, because the wait above lasts as long as an API outage.
        let attempt = plan_log.attempt();
        let topology = node_topology(&config, &nodes.list());
        // Until the plan is computed, it may depend on any pod.
        *reach.lock() = PeerScope::All;
        let wanted = match &selected {
            Some((pods, namespaces)) => {
                let policies = policies.list();
                let pods = pods.list();
                let namespaces = namespaces.list();
                crate::plan_in_background(move || plan_policies(&policies, &pods, &namespaces, &topology)).await
            }
            None => PolicySet::default(),
        };
        reach.lock().clone_from(&wanted.reach);
        rejections.report(
            &wanted.rejected,
            &policies,
            "the NetworkPolicy isolates its pods but allows no traffic",
            "rules, peers and ports",
        );
        let text = match &current {
            Some(current) => update(current, &wanted, &supported_families()),
            None => reload(&wanted, &supported_families(), &config.network.dns_addresses),
        };
        let done = run_nft(&text).await;
        drop(attempt);
        match &done {
            Ok(()) => plan_log.succeeded(),
            Err(error) => plan_log.failed(&daemon::error_chain(error)),
        }
        if done.is_ok() && current.is_none() {
            loaded.record_handles();
        }
        let at_start = PolicySet {
            networks: wanted.networks.clone(),
            ..PolicySet::default()
        };
        let is_needed = !at_start.networks.is_empty();
        closed
            .save(is_needed.then(|| create_if_absent(&at_start, &supported_families(), &config.network.dns_addresses)));
        // After an error the kernel's state is unknown, so everything is reloaded.
        current = done.is_ok().then_some(wanted);
        let wait = async {
            match &done {
                Ok(()) => {
                    backoff.reset();
                    tokio::select! {
                        () = changed.notified() => (),
                        () = rejections.due() => (),
                        () = wakes.policies.notified() => (),
                        () = loaded.wait_until_lost() => {
                            tracing::warn!("the network policy rules were removed externally, for example by an nftables reload; reloading them");
                            current = None;
                            return;
                        }
                    }
                    // A new pod is blocked until the next sync, so only changes in quick succession are batched.
                    tokio::time::sleep_until(began + config.min_sync_period).await;
                }
                Err(_) => tokio::time::sleep(backoff.next_delay()).await,
            }
        };
        if shutdown.run_until(wait).await.is_none() {
            return;
        }
    }
}

fn node_topology(config: &Config, nodes: &[Arc<Node>]) -> NodeTopology {
    let mut topology = NodeTopology {
        node: config.node_name.clone(),
        ..NodeTopology::default()
    };
    // With another cluster network, the source addresses of node traffic are unknown.
    let has_own_network = config.network.mode != NetworkMode::None;
    for node in nodes {
        let NodeNetworkInfo {
            addresses, pod_cidrs, ..
        } = node_network_info(node);
        if node.name() == config.node_name {
            topology.networks = pod_cidrs.iter().map(IpNet::trunc).collect();
        }
        let tunnels = pod_cidrs.iter().filter(|_| has_own_network).map(IpNet::network);
        topology.tunnels.extend(tunnels.map(|inner| (inner, addresses.clone())));
    }
    topology
}

/// An informer that notifies `changed` on additions, deletions and the updates for which `counts` is true.
fn informer<K: Object>(
    client: &Client,
    changed: &Arc<Notify>,
    counts: impl Fn(&K, &K) -> bool + Send + Sync + 'static,
) -> Informer<K> {
    let changed = Arc::clone(changed);
    let handler = move |event: &Event<K>| match event {
        Event::Updated { old, new } if !counts(old, new) => {}
        _ => changed.notify_one(),
    };
    Informer::<K>::new(client, &ListParams::default()).on_event(handler)
}

/// Notifies only for pods that the last plan depends on, so that changes elsewhere in the cluster cause no replanning.
fn pod_informer(
    client: &Client,
    changed: &Arc<Notify>,
    reach: &Arc<Mutex<PeerScope>>,
    node: &str,
) -> Informer<PolicyPod> {
    let changed = changed.clone();
    let reach = reach.clone();
    let node = node.to_owned();
    Informer::<PolicyPod>::converted::<Pod>(client, &ListParams::default()).on_event(move |event| {
        let is_same = matches!(event, Event::Updated { old, new } if old.is_equivalent(new));
        let mut versions = event.previous().into_iter().chain([event.object()]);
        if !is_same && versions.any(|pod| reach.lock().includes(pod, &node)) {
            changed.notify_one();
        }
    })
}
