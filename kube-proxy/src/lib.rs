//! kube-proxy: the node's network.
//!
//! Entry point: [`run`]. It watches the cluster and reconciles the Service rules ([`sync`], [`rules`], [`conntrack`]),
//! the pod network ([`pod_network`], [`cni`], [`network`]), NetworkPolicy ([`policy`]) and cluster DNS ([`dns`]). It
//! keeps the host's other firewalls open for that traffic ([`tables`], [`firewall`]), and announces virtual IPs
//! together with the other nodes ([`addresses`]). It probes those nodes, and avoids the unreachable ones ([`peers`]).
//!
//! It writes no API objects except events, the Leases of those IPs, its own Lease ([`heartbeat`]) and its Node's
//! WireGuard key, never reads back its nftables tables, and leaves everything in place when it stops.

pub mod addresses;
mod cache;
pub mod cni;
pub mod config;
pub mod conntrack;
pub mod dns;
pub mod firewall;
#[cfg(test)]
mod growth_tests;
mod health_check;
mod heartbeat;
mod metrics;
mod netfilter;
mod netlink;
mod netlink_monitor;
pub mod network;
mod node_health;
pub mod peers;
mod pod_network;
pub mod policy;
mod rejections;
pub mod rules;
mod snapshot;
mod state_file;
mod sync;
mod sysctl;
pub mod tables;
mod wireguard;

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use client::Client;
use config_files::ConfigError;
use daemon::Shutdown;
use daemon::health::{DaemonStatus, HealthChecks, HealthScope, PlanLog};
use http_server::AdminServer;
use mutual_tls::{ClientAuth, ServerTls};

use cache::{ProxyCaches, SyncSignals};
use config::Config;
use dns::{CacheSyncGate, ClusterZone, DnsForwarder, DnsServer, DnsSockets, StoredDnsSockets};
use network::NetlinkClient;
use snapshot::ClusterSnapshot;
use sync::{RuleSyncStatus, ServiceRuleSyncer};
use tables::NftTableWatcher;
use tokio::sync::watch;

const DNS_PORT: u16 = 53;
const DNS_RETRY: Duration = Duration::from_secs(2);

/// Runs the daemon until shutdown; `admin` serves its own endpoints.
///
/// # Errors
///
/// Only for problems that an administrator must fix, such as files and certificates. API and kernel errors are retried
/// forever.
pub fn run(config: Config, admin: TcpListener, shutdown: Shutdown) -> daemon::cli::DaemonFuture {
    Box::pin(serve_until(config, admin, shutdown))
}

async fn serve_until(config: Config, admin: TcpListener, shutdown: Shutdown) -> anyhow::Result<()> {
    let config = Arc::new(config);
    // Before any child process could inherit them.
    let dns_sockets = StoredDnsSockets::inherit(&config.network.dns_addresses);
    let registry = daemon::metrics::registry();
    let metrics = metrics::ProxyMetrics::new(&registry).context("register metrics")?;
    let dns_metrics = dns::DnsMetrics::new(&registry).context("register metrics")?;
    let peer_metrics = peers::PeerMetrics::new(&registry).context("register metrics")?;
    let status = RuleSyncStatus::default();
    let tls = ServerTls::load(config.tls.clone(), ClientAuth::Requested)
        .map_err(|error| ConfigError::Usage(error.to_string()))?;
    tls.reload_on_change(shutdown.clone());
    let target = client::Config::from_kubeconfig(&config.kubeconfig)?.user_agent("kube-proxy");
    let client = Client::new(target.clone())?;
    target.keep_current(&client, shutdown.clone());
    let daemon_status = target.daemon_status(&client, Some(tls.clone()));
    daemon_status.register_metrics(&registry);
    let health = health(&daemon_status, &status);
    let access = client::reviews::delegated_access(&client).with_node_user(format!("system:node:{}", config.node_name));
    let wakes = Arc::new(SyncSignals::default());
    let state = config.state.as_deref();
    let snapshot = state.and_then(|directory| ClusterSnapshot::read(directory, &config.node_name));
    let caches = ProxyCaches::start(&client, snapshot.unwrap_or_default(), &wakes, &metrics, &shutdown);
    let snapshots = async {
        if shutdown.run_until(caches.synced()).await.is_some() {
            // Replaces what was planned from the snapshot.
            wakes.rules.notify_one();
            wakes.nodes.notify_one();
            wakes.peers.notify_one();
            snapshot::run_writer(&caches, &wakes, state, &shutdown).await;
        }
    };
    let tables = NftTableWatcher::default();

    let heartbeat = heartbeat::Heartbeat {
        leases: client.api(),
        nodes: caches.nodes.clone(),
        node_name: config.node_name.clone(),
        health: daemon_status,
        rules: status.clone(),
    };
    // Its own task, so that it can report that the one with the sync loops is blocked.
    daemon::tasks::spawn_critical("heartbeat", heartbeat.run(shutdown.clone()));
    let answers = node_health::run(
        config.healthz_address,
        config.node_name.clone(),
        status.clone(),
        caches.clone(),
        shutdown.clone(),
    );
    let syncer = ServiceRuleSyncer::new(
        Arc::clone(&config),
        caches.clone(),
        Arc::clone(&wakes),
        NetlinkClient::open()?,
        tables.clone(),
        metrics,
        status,
    );
    let events = client::EventRecorder::new(&client, "kube-proxy", &config.node_name);
    let rules = syncer.run(events.clone(), shutdown.clone());
    let pods = pod_network::run(
        Arc::clone(&config),
        caches.clone(),
        Arc::clone(&wakes),
        NetlinkClient::open()?,
        shutdown.clone(),
    );
    let addresses = addresses::run(
        Arc::clone(&config),
        target,
        client.clone(),
        caches.clone(),
        Arc::clone(&wakes),
        NetlinkClient::open()?,
        shutdown.clone(),
    );
    let policies = policy::run(
        Arc::clone(&config),
        client,
        events,
        caches.nodes.clone(),
        Arc::clone(&wakes),
        tables.clone(),
        shutdown.clone(),
    );
    let probes = peers::run(
        Arc::clone(&config),
        caches.clone(),
        Arc::clone(&wakes),
        NetlinkClient::open()?,
        peer_metrics,
        shutdown.clone(),
    );
    let firewalls = firewall::run(Arc::clone(&config), caches.clone(), tables.clone(), shutdown.clone());
    let names = serve_dns(
        Arc::clone(&config),
        caches.clone(),
        NetlinkClient::open()?,
        dns_sockets,
        dns_metrics,
        shutdown.clone(),
    );
    let admin = AdminServer {
        health,
        metrics: registry,
        tls,
        access,
    }
    .serve(admin, shutdown.clone());
    daemon::notify::ready(&shutdown);
    let kernel_news = tables.watch(shutdown.clone());
    let service_tasks = async {
        // The proxy that replaces this one needs the health port.
        if config.network.service_proxy {
            tokio::join!(answers, addresses);
        }
    };
    let (served, ..) = tokio::join!(
        admin,
        rules,
        pods,
        service_tasks,
        policies,
        probes,
        names,
        firewalls,
        kernel_news,
        snapshots
    );
    served
}

fn health(daemon: &DaemonStatus, status: &RuleSyncStatus) -> HealthChecks {
    let mut health = daemon.checks(HealthScope::Advisory);
    let once = status.clone();
    let last = status.clone();
    health.add("rules", HealthScope::Ready, move || once.ready());
    health.add("sync", HealthScope::Live, move || last.last_sync_result());
    health
}

/// Serves DNS. Names outside the cluster domain resolve even while the API is unreachable.
async fn serve_dns(
    config: Arc<Config>,
    caches: ProxyCaches,
    kernel: NetlinkClient,
    mut sockets: StoredDnsSockets,
    metrics: dns::DnsMetrics,
    shutdown: Shutdown,
) {
    let network = &config.network;
    if network.dns_addresses.is_empty() {
        return;
    }
    let (synced, is_synced) = watch::channel(false);
    let waiting = caches.clone();
    let stop = shutdown.clone();
    daemon::tasks::spawn_critical("initial cache sync", async move {
        if stop.run_until(waiting.synced()).await.is_some() {
            synced.send_replace(true);
            // Keep the sender alive for later readers.
            synced.closed().await;
        }
    });
    let plan_log = PlanLog::new("serve DNS", "check what else listens on port 53 of this node");
    while !shutdown.is_requested() {
        let serve = async {
            kernel.add_loopback_addresses(&network.dns_addresses).await?;
            let bound = DnsSockets::bind(&network.dns_addresses, DNS_PORT, &mut sockets).context(
                "cannot listen on port 53 of the cluster DNS address; bind other DNS servers on this node to their own addresses (dnsmasq: bind-interfaces, named: listen-on, unbound: interface)",
            )?;
            let serial = u32::try_from(jiff::Timestamp::now().as_second()).unwrap_or(u32::MAX);
            let zone = ClusterZone::new(&network.cluster_domain, network.dns_addresses.clone(), serial)
                .context("nodeNetwork.clusterDomain")?
                .with_overrides(&network.dns);
            let own = network.dns_addresses.clone();
            let forwarder = DnsForwarder::new(network.resolv_conf.clone(), DNS_PORT, own).with_zones(&network.dns);
            let server = DnsServer {
                zone,
                directory: Arc::new(caches.clone()),
                synced: CacheSyncGate::new(is_synced.clone()),
                earlier: Some(caches.snapshot.clone()),
                forwarder,
                metrics: metrics.clone(),
            };
            tracing::info!(addresses = ?network.dns_addresses, domain = network.cluster_domain, "serving DNS");
            plan_log.succeeded();
            server.run(bound, shutdown.clone()).await.context("serve")
        };
        if let Err(error) = serve.await {
            plan_log.failed(&format!("{error:#}"));
            shutdown.run_until(tokio::time::sleep(DNS_RETRY)).await;
        }
    }
}

/// Computes a plan on another thread. The sync loops share one task, and a large plan must not delay the others.
async fn plan_in_background<T: Send + 'static>(plan: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(plan).await {
        Ok(planned) => planned,
        // Planners contain the panics that an object causes.
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

/// Prints one line for each firewall chain that drops the traffic of `pods`.
pub async fn check_firewalls(pods: &[ipnet::IpNet]) -> std::io::Result<()> {
    use std::io::Write;
    for line in firewall::check(pods).await? {
        writeln!(std::io::stdout(), "{line}")?;
    }
    Ok(())
}

/// Removes the daemon's rules, routes, tunnel and DNS addresses from the kernel.
pub async fn cleanup(dns_addresses: &[std::net::IpAddr]) -> anyhow::Result<()> {
    rules::RuleApplier::new(sync::supported_families(), 0).remove().await?;
    rules::run_nft(&policy::remove(&sync::supported_families())).await?;
    firewall::cleanup().await;
    let kernel = NetlinkClient::open()?;
    kernel.remove_routes().await?;
    kernel.remove_loopback_addresses(dns_addresses).await?;
    Ok(())
}
