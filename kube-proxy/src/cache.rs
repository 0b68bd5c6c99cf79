//! The informer caches of kube-proxy, and lookups on them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use api::core::v1::{Node, Service};
use api::discovery::v1::EndpointSlice;
use api::{Object, ObjectKey};
use client::{Cache, Client, Event, Informer, ListParams};
use daemon::Shutdown;
use ipnet::IpNet;
use parking_lot::Mutex;
use reachability::UnreachableNodes;
use tokio::sync::{Notify, watch};

use crate::config::Config;
use crate::dns::ServiceLookup;
use crate::metrics::ProxyMetrics;
use crate::network::PodCidrFilter;
use crate::snapshot::ClusterSnapshot;
use crate::wireguard::{self, PublicKey};

const SERVICE_NAME: &str = "kubernetes.io/service-name";
const TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";
/// How long a rebooted node waits for an API server before it uses the snapshot.
const SNAPSHOT_DELAY: Duration = Duration::from_secs(3);

/// What has changed since the service rules were last planned.
#[derive(Debug, Default)]
pub struct ServiceChanges {
    pub has_services: bool,
    /// The Services whose EndpointSlices have changed.
    pub endpoints_of: BTreeSet<ObjectKey>,
}

/// Notifies the sync loops of pending work.
#[derive(Debug, Default)]
pub struct SyncSignals {
    /// The service rules may have changed.
    pub rules: Notify,
    pub changes: Mutex<ServiceChanges>,
    /// Nodes were added or removed, or changed their addresses or pod CIDRs.
    pub nodes: Notify,
    /// Trigger times of the endpoint changes that the next sync applies.
    pub triggers: Mutex<Vec<jiff::Timestamp>>,
    /// Like `nodes`, for the network policy loop.
    pub policies: Notify,
    /// Nodes, Services or endpoints have changed, and with them the probes.
    pub peers: Notify,
    /// The nodes that do not answer probes.
    pub unreachable: watch::Sender<UnreachableNodes>,
    /// The snapshot is out of date.
    pub snapshot: Notify,
    /// The API VIP and, while it is ready, the local API server behind it.
    pub api: Mutex<Option<(SocketAddr, SocketAddr)>>,
    /// The API VIP, also on nodes without an API server.
    pub api_address: Mutex<Option<IpAddr>>,
}

/// Informer caches, shared between clones.
#[derive(Clone, Debug)]
pub struct ProxyCaches {
    pub services: Cache<Service>,
    pub slices: Cache<EndpointSlice>,
    pub nodes: Cache<Node>,
    pub(crate) snapshot: Arc<ClusterSnapshot>,
}

impl ProxyCaches {
    /// Starts the informers. Relevant changes are signalled on `wakes`.
    pub(crate) fn start(
        client: &Client,
        snapshot: ClusterSnapshot,
        wakes: &Arc<SyncSignals>,
        metrics: &ProxyMetrics,
        shutdown: &Shutdown,
    ) -> Self {
        let everything = ListParams::default();
        let (woken, counted) = (Arc::clone(wakes), metrics.clone());
        let services = Informer::<Service>::new(client, &everything)
            .index("namespace", |service| vec![service.namespace().to_string()])
            .index("ip", |service| cluster_ips(service).map(String::clone).collect())
            .on_event(move |_| {
                woken.changes.lock().has_services = true;
                counted.service_changes.inc();
                counted.record_sync_queued();
                woken.peers.notify_one();
                woken.rules.notify_one();
                woken.snapshot.notify_one();
            })
            .start(shutdown);
        let (woken, counted, started) = (Arc::clone(wakes), metrics.clone(), jiff::Timestamp::now());
        let slices = Informer::<EndpointSlice>::new(client, &everything)
            .index("service", |slice| {
                owning_service(slice).map(|key| key.to_string()).into_iter().collect()
            })
            .index("ip", |slice| {
                slice
                    .endpoints
                    .iter()
                    .flatten()
                    .flat_map(|e| e.addresses.iter().cloned())
                    .collect()
            })
            .on_event(move |event| {
                let versions = event.previous().into_iter().chain([event.object()]);
                woken
                    .changes
                    .lock()
                    .endpoints_of
                    .extend(versions.filter_map(|slice| owning_service(slice)));
                counted.endpoint_changes.inc();
                counted.record_sync_queued();
                // Changes from before this process started do not count towards its latency.
                woken
                    .triggers
                    .lock()
                    .extend(trigger_time(event).filter(|at| *at > started));
                woken.peers.notify_one();
                woken.rules.notify_one();
                woken.snapshot.notify_one();
            })
            .start(shutdown);
        let woken = Arc::clone(wakes);
        let nodes = Informer::<Node>::new(client, &everything)
            .on_event(move |event| {
                // Ignore the frequent node condition updates.
                let before = event.previous().map(|node| node_network_info(node));
                if before.as_ref() != Some(&node_network_info(event.object())) || matches!(event, Event::Deleted(_)) {
                    woken.nodes.notify_one();
                    woken.policies.notify_one();
                    woken.peers.notify_one();
                    woken.rules.notify_one();
                    woken.snapshot.notify_one();
                }
            })
            .start(shutdown);
        Self {
            services,
            slices,
            nodes,
            snapshot: Arc::new(snapshot),
        }
    }

    /// Completes when all informers have their initial list.
    pub(crate) async fn synced(&self) {
        self.services.synced().await;
        self.slices.synced().await;
        self.nodes.synced().await;
    }

    /// Completes when the lookups below can be used for rules and routes.
    pub(crate) async fn usable(&self) {
        match self.fallback() {
            Some(_) => _ = tokio::time::timeout(SNAPSHOT_DELAY, self.synced()).await,
            None => self.synced().await,
        }
    }

    /// The snapshot, from a reboot until the informers have synced.
    pub(crate) fn fallback(&self) -> Option<&ClusterSnapshot> {
        let has_synced = || self.services.has_synced() && self.slices.has_synced() && self.nodes.has_synced();
        (self.snapshot.is_from_earlier_boot && !has_synced()).then_some(&self.snapshot)
    }

    pub(crate) fn all_services(&self) -> Vec<Arc<Service>> {
        self.fallback().map_or_else(
            || self.services.list(),
            |saved| saved.services.values().cloned().collect(),
        )
    }

    pub(crate) fn all_slices(&self) -> Vec<Arc<EndpointSlice>> {
        self.fallback().map_or_else(
            || self.slices.list(),
            |saved| saved.slices.values().flatten().cloned().collect(),
        )
    }

    fn all_nodes(&self) -> Vec<Arc<Node>> {
        self.fallback()
            .map_or_else(|| self.nodes.list(), |saved| saved.nodes.values().cloned().collect())
    }

    /// The InternalIP addresses of all nodes.
    pub(crate) fn node_addresses(&self) -> Vec<IpAddr> {
        self.all_nodes().iter().flat_map(|node| internal_ips(node)).collect()
    }

    /// All other nodes with their usable pod CIDRs, and why the rest is ignored. In a conflict, the older node wins.
    pub(crate) fn other_nodes(&self, config: &Config, own_cidrs: &[IpNet]) -> (Vec<NodeNetworkInfo>, Vec<String>) {
        let mut nodes = self.all_nodes();
        nodes.retain(|node| node.name() != config.node_name);
        let created = |node: &Node| node.metadata.creation_timestamp.as_ref().map(|time| time.0);
        nodes.sort_by(|a, b| (created(a), a.name()).cmp(&(created(b), b.name())));
        let mut filter = PodCidrFilter::new(own_cidrs, &config.cluster_cidrs);
        let mut others = Vec::new();
        let mut problems = Vec::new();
        for node in nodes {
            let mut info = node_network_info(&node);
            for cidr in std::mem::take(&mut info.pod_cidrs) {
                match filter.accept(cidr) {
                    Ok(()) => info.pod_cidrs.push(cidr.trunc()),
                    Err(reason) => problems.push(format!("node {}: {reason}", node.name())),
                }
            }
            others.push(info);
        }
        (others, problems)
    }

    pub(crate) fn node(&self, name: &str) -> Option<Arc<Node>> {
        if let Some(saved) = self.fallback() {
            return saved.nodes.get(name).cloned();
        }
        self.nodes.get(&ObjectKey {
            namespace: String::new(),
            name: name.to_string(),
        })
    }

    /// The cluster's pod CIDRs: the configured ones, otherwise those of the cached nodes.
    pub(crate) fn pod_networks(&self, configured: &[IpNet]) -> Vec<IpNet> {
        match configured {
            [] => IpNet::aggregate(
                &self
                    .all_nodes()
                    .iter()
                    .flat_map(|node| node_network_info(node).pod_cidrs)
                    .collect(),
            ),
            configured => configured.to_vec(),
        }
    }
}

/// The fields of a Node that kube-proxy uses.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeNetworkInfo {
    pub name: String,
    /// Its InternalIP addresses.
    pub addresses: Vec<IpAddr>,
    pub pod_cidrs: Vec<IpNet>,
    /// Label `topology.kubernetes.io/zone`.
    pub zone: String,
    pub wireguard_key: Option<PublicKey>,
}

fn internal_ips(node: &Node) -> impl Iterator<Item = IpAddr> {
    let internal = node
        .status
        .iter()
        .flat_map(|s| s.addresses.iter().flatten())
        .filter(|a| a.type_ == "InternalIP");
    internal.filter_map(|a| a.address.parse().ok())
}

/// Skips values that do not parse.
pub(crate) fn node_network_info(node: &Node) -> NodeNetworkInfo {
    let mut addresses: Vec<IpAddr> = internal_ips(node).collect();
    addresses.dedup();
    let spec = node.spec.as_ref();
    let cidrs = spec.and_then(|s| s.pod_cidrs.as_deref()).unwrap_or_default();
    let first = spec
        .and_then(|s| s.pod_cidr.as_ref())
        .filter(|first| !cidrs.contains(first));
    NodeNetworkInfo {
        name: node.name().to_owned(),
        addresses,
        pod_cidrs: first.into_iter().chain(cidrs).filter_map(|c| c.parse().ok()).collect(),
        wireguard_key: node
            .annotations()
            .get(wireguard::KEY_ANNOTATION)
            .and_then(|key| PublicKey::parse(key)),
        zone: node
            .labels()
            .get("topology.kubernetes.io/zone")
            .cloned()
            .unwrap_or_default(),
    }
}

fn cluster_ips(service: &Service) -> impl Iterator<Item = &String> {
    let spec = service.spec.iter();
    spec.flat_map(|s| s.cluster_ips.iter().flatten().chain(&s.cluster_ip))
        .filter(|ip| *ip != "None")
}

pub(crate) fn owning_service(slice: &EndpointSlice) -> Option<ObjectKey> {
    let name = slice.labels().get(SERVICE_NAME)?.clone();
    Some(ObjectKey {
        namespace: slice.namespace().to_string(),
        name,
    })
}

fn trigger_time(event: &Event<EndpointSlice>) -> Option<jiff::Timestamp> {
    event.object().annotations().get(TRIGGER_TIME)?.parse().ok()
}

impl ServiceLookup for ProxyCaches {
    fn service(&self, namespace: &str, name: &str) -> Option<Arc<Service>> {
        self.services.get(&ObjectKey {
            namespace: namespace.to_string(),
            name: name.to_string(),
        })
    }

    fn slices(&self, namespace: &str, service: &str) -> Vec<Arc<EndpointSlice>> {
        let key = ObjectKey {
            namespace: namespace.to_string(),
            name: service.to_string(),
        };
        self.slices.by_index("service", &key.to_string())
    }

    fn has_namespace(&self, namespace: &str) -> bool {
        self.services.count_by_index("namespace", namespace) > 0
    }

    fn service_with_ip(&self, ip: IpAddr) -> Option<Arc<Service>> {
        self.services.by_index("ip", &ip.to_string()).into_iter().next()
    }

    fn slices_with_ip(&self, ip: IpAddr) -> Vec<Arc<EndpointSlice>> {
        self.slices.by_index("ip", &ip.to_string())
    }
}
