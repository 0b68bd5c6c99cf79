//! kube-controller-manager: the control loops that drive a cluster towards its desired state.
//!
//! It talks only to kube-apiserver, over gRPC, and stores nothing: after a restart every controller relists.

mod aggregated;
pub mod config;
pub mod controllers;

use std::net::TcpListener;
use std::sync::Arc;

use anyhow::Context;
use client::Client;
use client::leader::{self, LeaderConfig, Leadership};
use daemon::Shutdown;
use daemon::cli::RestartRequired;
use daemon::health::HealthScope;
use daemon::metrics::RegistryExt;
use http_server::AdminServer;
use kube_controller_manager_shared::setup::ControllerSetup;
use kube_controller_manager_storage::{storage_metrics, volume_metrics};
use mutual_tls::{ClientAuth, ServerTls, TlsFiles};
use prometheus::Registry;

use config::{Config, LeaderElectionConfig};
use controllers::ControllerInputs;
use controllers::fast_failover::StandbyHeartbeats;
use controllers::node_heartbeats::NodeHeartbeats;

const NAME: &str = "kube-controller-manager";

/// Runs until shutdown. Fails if leadership is lost, because the controllers' in-memory state is invalid in a later
/// term.
pub fn run(config: Config, listener: TcpListener, shutdown: Shutdown) -> daemon::cli::DaemonFuture {
    Box::pin(serve_until(config, listener, shutdown))
}

async fn serve_until(config: Config, listener: TcpListener, shutdown: Shutdown) -> anyhow::Result<()> {
    let registry = daemon::metrics::registry();
    let metrics = controller::WorkqueueMetrics::new(&registry).context("register metrics")?;
    let target = client::Config::from_kubeconfig(&config.kubeconfig)?.user_agent(NAME);
    let client = Client::new(target.clone())?;
    target.keep_current(&client, shutdown.clone());
    let admin = daemon::tasks::spawn_critical(
        "pages",
        admin_server(&config, &registry, &target, &client)?.serve(listener, shutdown.clone()),
    );
    daemon::notify::ready(&shutdown);

    let outcome = match config.leader_election {
        Some(election) => run_with_leader_election(client, config, election, metrics, &registry, &shutdown).await,
        None => {
            controllers(client, config, metrics, &registry, Arc::default(), shutdown.clone())
                .start()
                .await
        }
    };
    if outcome.is_ok() {
        admin.await.context("serve health and metrics")??;
    }
    outcome
}

fn admin_server(
    config: &Config,
    registry: &Registry,
    target: &client::Config,
    client: &Client,
) -> anyhow::Result<AdminServer> {
    let serving = &config.serving;
    let files = TlsFiles {
        certificate: serving.tls_cert_file.clone(),
        key: serving.tls_private_key_file.clone(),
        ca: serving.client_ca_file.clone(),
    };
    let tls = ServerTls::load_with_options(files, ClientAuth::Requested, config.tls.clone())?;
    let status = target.daemon_status(client, Some(tls.clone()));
    status.register_metrics(registry);
    Ok(AdminServer {
        health: status.checks(HealthScope::Ready),
        metrics: registry.clone(),
        tls,
        access: client::reviews::delegated_access(client),
    })
}

fn controllers(
    client: Client,
    config: Config,
    metrics: controller::WorkqueueMetrics,
    registry: &Registry,
    heartbeats: Arc<NodeHeartbeats>,
    shutdown: Shutdown,
) -> ControllerSetup {
    let inputs = ControllerInputs {
        heartbeats,
        ..ControllerInputs::new(config)
    };
    let mut setup = controllers::register(client, &inputs, metrics, shutdown);
    storage_metrics::start(&mut setup, inputs.storage_counters, registry);
    volume_metrics::start(&mut setup, registry);
    setup
}

/// Competes for the Lease, runs the controllers while holding it and releases it after the last write.
async fn run_with_leader_election(
    client: Client,
    config: Config,
    election: LeaderElectionConfig,
    metrics: controller::WorkqueueMetrics,
    registry: &Registry,
    shutdown: &Shutdown,
) -> anyhow::Result<()> {
    let status = registry.int_gauge_vec(
        "leader_election_master_status",
        "1 if this process is the leader, otherwise 0",
        &["name"],
    )?;
    let status = status.with_label_values(&[NAME]);

    // The election outlives the controllers: another manager may start only after this one's last write.
    let term = Shutdown::new();
    let resigning = Shutdown::new();
    let periods = LeaderConfig {
        lease_duration: election.lease_duration,
        renew_deadline: election.renew_deadline,
        retry_period: election.retry_period,
        ..LeaderConfig::new(&config.lease.namespace, &config.lease.name, &identity())
    };
    let mut leadership: Leadership = leader::run(&client, periods, resigning.clone());
    let standby = config.fast_failover.then(|| StandbyHeartbeats::watch(&client));
    let acquired = shutdown.run_until(leadership.acquired()).await == Some(true);
    let heartbeats = standby.map(|standby| standby.take_over(config.node_monitor_grace_period));
    let mut lost = false;
    let mut worked = Ok(());
    if acquired {
        status.set(1);
        tracing::info!("leading");
        let work = async {
            worked = controllers(
                client,
                config,
                metrics,
                registry,
                heartbeats.unwrap_or_default(),
                term.clone(),
            )
            .start()
            .await;
            term.request();
        };
        let end = async {
            let until = shutdown.run_until(leadership.lost());
            lost = matches!(term.run_until(until).await, Some(Some(())));
            term.request();
        };
        tokio::join!(work, end);
        status.set(0);
    }
    resigning.request();
    leadership.released().await;
    anyhow::ensure!(!lost, RestartRequired("leadership was lost"));
    worked
}

/// The leader election identity: the host name and a random suffix.
fn identity() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("{}_{:032x}", host.trim(), rand::random::<u128>())
}
