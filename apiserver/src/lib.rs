//! kube-apiserver: the API, over REST and gRPC, and the store behind it.
//!
//! [`run`] is the entry: it opens the store, puts authentication, authorization, admission and the registry in front of it, and serves.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use access::authn::AuthenticatorChain;
use access::authz::{self, Authorizers};
use admission::webhook::AdmissionWebhooks;
use admission::{AdmissionChain, PluginContext as AdmissionContext};
use anyhow::Context;
use bootstrap::retry;
use config_files::ConfigError;
use daemon::Shutdown;
use daemon::health::{DaemonStatus, HealthScope};
use daemon::tasks::spawn_critical;
use egress::Egress;
use egress::tls::{ClientIdentity, TrustRoots};
use endpoints::aggregation::{Aggregator, peers};
use endpoints::flowcontrol::FlowControl;
use endpoints::http::metrics::ServerMetrics;
use endpoints::http::stack::{serve, stack};
use endpoints::{grpc, http};
use http_server::ServerLimits;
use mutual_tls::{ClientAuth, ClientTls, ServerTls};
use raft::{ChannelFactory, RaftStore, tls_channels};
use registry::Registry;
use registry::catalog::CustomKindCatalog;
use store::vault::{PlaintextVault, Vault};

mod authn_setup;
#[cfg(test)]
mod authorization_tests;
mod backups;
mod bootstrap;
mod cluster_ip_metrics;
pub mod config;
pub mod encryption;
mod external_signer;
mod flow_schemas;
mod gateway_api;
mod health;
mod housekeeping;
pub mod migration;
mod own_api;
mod peer_refresh;
mod reviews;
mod server_leases;
mod storage_quota;
mod store_setup;
mod token_setup;
mod unix_channel;
mod virtual_address;

use config::Config;
use health::{StartupProgress, StartupStep};
use reviews::ReviewHandler;
use server_leases::ServerLeases;

/// How long a stopping server tries to remove itself from the endpoints.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Serves until shutdown.
///
/// # Errors
///
/// If a file or the store cannot be used; the message names it.
pub fn run(config: Config, listener: std::net::TcpListener, shutdown: Shutdown) -> daemon::cli::DaemonFuture {
    Box::pin(serve_until(config, listener, shutdown))
}

async fn serve_until(config: Config, listener: std::net::TcpListener, shutdown: Shutdown) -> anyhow::Result<()> {
    if let Some(path) = &config.tracing_file {
        let versions = ["v1", "v1beta1", "v1alpha1"].map(|version| format!("apiserver.config.k8s.io/{version}"));
        let tracing: traces::TracingConfiguration =
            config_files::load_any_version(path, &versions.each_ref().map(String::as_str), "TracingConfiguration")?;
        tracing
            .start("apiserver", &config.advertise.to_string())
            .map_err(|why| invalid_content(path, why))?;
    }
    let tls = ServerTls::load_with_options(config.serving.clone(), ClientAuth::Requested, config.offer.clone())?;
    let peer = ClientTls::load(config.peer.clone())?;
    tls.reload_on_change(shutdown.clone());
    peer.reload_on_change(shutdown.clone());
    let connect = tls_channels(peer.api_server_config(&["h2"])?);
    let metrics = ServerMetrics::new(daemon::metrics::registry())?;
    let status = DaemonStatus {
        api: None,
        client_tls: peer.clone(),
        serving_tls: Some(tls.clone()),
    };
    status.register_metrics(&metrics.registry);
    let encryption = store_setup::load_encryption(&config, &metrics).await?;
    let keys = encryption.as_ref().map(|(keys, _)| keys.clone());
    let vault: Arc<dyn Vault> = match &keys {
        Some(keys) => keys.clone(),
        None => Arc::new(PlaintextVault),
    };
    let (store, raft) = store_setup::open_store(&config, connect, &metrics, keys).await?;
    let (store, bounded) = store_setup::with_quota(&config, store, raft.as_ref());
    let kms = Arc::new(parking_lot::Mutex::new(Ok(())));
    if let (Some((keys, source)), Some(raft)) = (encryption, raft.clone()) {
        let rewrite = move || {
            let raft = raft.clone();
            async move { raft.rewrite().await.map_err(|error| error.to_string()) }
        };
        daemon::spawn(encryption::run_key_maintenance(
            keys,
            source,
            kms.clone(),
            shutdown.clone(),
            rewrite,
        ));
    }

    let tokens = Arc::new(token_setup::service_account_tokens(&config, store.clone(), &shutdown).await?);
    let authorizers = Authorizers::default();
    let outgoing = Egress::new(store.clone()).with_selector(config.egress_selector.clone());
    let catalog = Arc::new(CustomKindCatalog::new(outgoing.clone()));
    authz::config::start(&config.authorization, &authorizers, &outgoing, &shutdown)?;
    let chain = authn_setup::token_chain(&config, &outgoing, tokens.clone(), &store, &shutdown)?;
    let console = authn_setup::console(&config, &chain)?;
    let admission = AdmissionContext {
        store: store.clone(),
        catalog: catalog.clone(),
        authorizers: authorizers.clone(),
        webhooks: AdmissionWebhooks::new(outgoing.clone(), &metrics.registry)?,
        decoded: admission::decoded::DecodedObjectCache::default(),
        checks: admission::policy::metrics::PolicyMetrics::new(&metrics.registry)?,
        manifests: admission::manifest_metrics::ManifestMetrics::new(&metrics.registry, &config.advertise.to_string())?,
    };
    let registry = Registry::new(
        store.clone(),
        Arc::new(authorizers.clone()),
        Arc::new(AdmissionChain::new(
            admission,
            &config.admission,
            &admission::metrics::Metrics::new(&metrics.registry)?,
        )?),
        Arc::new(ReviewHandler {
            tokens: tokens.clone(),
            authorizers: authorizers.clone(),
            chain: chain.clone(),
        }),
        catalog,
    )
    .with_runtime_config(config.runtime_config.clone())
    .with_event_ttl(config.event_ttl)
    .with_memory(storage_quota::available_memory());
    let registry = Arc::new(registry);
    // Requested after `shutdown`: the server first becomes unready, then connections are drained.
    let leaving = Shutdown::new();
    let flow = Arc::new(FlowControl::new(config.flow, &metrics.registry)?);
    let mut services = grpc::GrpcServices::default()
        .with(grpc::service(registry.clone(), leaving.clone()))
        .with(grpc::backup::service(registry.clone(), vault));
    if let Some(raft) = &raft {
        services = services.with(raft.service());
    }
    let progress = StartupProgress::default();
    let aggregator =
        Arc::new(Aggregator::new(config.aggregation.clone(), outgoing.clone())?.with_metrics(&metrics.registry)?);
    if config.aggregation.peer_ca.is_some() {
        // Refuse an unusable CA file now, rather than when another server appears.
        peers::client(&aggregator, config.advertise).map_err(ConfigError::Usage)?;
    }
    // As upstream: the serving certificates of upstream kubelets are verified only if there is a CA for them, and this
    // server presents its client certificate.
    let kubelet_roots = match config.kubelet_ca.clone() {
        Some(path) => {
            TrustRoots::Bundle(egress::tls::read_pem(&path).map_err(|source| ConfigError::Read { path, source })?)
        }
        None => TrustRoots::Unchecked,
    };
    let identity = ClientIdentity::from_files(&config.peer.certificate, &config.peer.key)?;
    let stock = outgoing.proxied(egress::tls::config(&kubelet_roots, Some(identity))?);
    let kubelet_tls = peer.config(&["h2"])?;
    let nodes = http::kubelet_clients::KubeletClients::new(
        |endpoint| -> ChannelFactory {
            match outgoing.kubelet_tunnel(kubelet_tls.clone()) {
                Some(tunnel) => {
                    Arc::new(move |address| Ok(endpoint(address)?.connect_with_connector_lazy(tunnel.clone())))
                }
                None => raft::tls_channels_to(endpoint, kubelet_tls.clone()),
            }
        },
        stock,
    );
    let mut checks = health::checks(raft.clone(), &progress, kms);
    // The servers' certificates expire together, and a load balancer must not remove them all.
    status.add_checks(&mut checks, HealthScope::Advisory, HealthScope::Advisory);
    let state = Arc::new(http::ServerState {
        registry: registry.clone(),
        authenticator: Arc::new(
            AuthenticatorChain::new(tls.clone(), chain, config.aggregation.request_header.as_ref())?
                .with_metrics(&metrics.registry)?,
        ),
        streams: endpoints::revocation::StreamMonitors::default(),
        auditor: config.audit.start(&outgoing, &metrics.registry, &shutdown)?,
        started: Arc::new(AtomicBool::new(false)),
        health: checks,
        peers: peers::PeerProxy::new(&metrics.registry)?,
        metrics,
        flow: flow.clone(),
        documents: discovery::openapi::OpenApiCache::default(),
        grpc: services,
        shutdown: leaving.clone(),
        address: config.advertise.to_string(),
        members: {
            let raft = raft.clone();
            let own = config.advertise;
            Box::new(move || match &raft {
                // A member that is cut off or was removed has an outdated list.
                Some(raft) => raft.health().map(|()| raft.voter_addresses()),
                None => Ok(vec![own.to_string()]),
            })
        },
        proxied: outgoing.proxied(egress::tls::config(&TrustRoots::Unchecked, None)?),
        outgoing,
        aggregator,
        nodes,
        explanations: endpoints::explanations::Explanations::new(peer.config(&["http/1.1"])?),
        usage: endpoints::usage::UsageCollector::default(),
        tokens,
        console,
    });
    let limits = ServerLimits {
        drain: config.drain,
        refusal: http::errors::unreadable,
        ..ServerLimits::default()
    };
    let chain = stack(&state);
    let mut serving = daemon::spawn(http_server::serve(
        listener,
        tls.config(&["h2", "http/1.1"])?,
        limits,
        leaving.clone(),
        move |request| serve(chain.clone(), request),
    ));

    let leases = Arc::new(ServerLeases::default());
    tokio::select! {
        () = start(&state, &config, &authorizers, &leases, raft.as_deref(), &progress, &shutdown) => {}
        why = wait_for_store_failure(raft.as_deref()) => anyhow::bail!("the store has stopped: {why}"),
    }
    if let Some(raft) = raft.clone() {
        spawn_critical("Raft probe", health::probe_raft(raft, shutdown.clone()));
    }
    if let Some(bounded) = bounded {
        bounded.enforce();
        let follow = storage_quota::monitor(bounded, &state.metrics.registry, shutdown.clone())?;
        spawn_critical("size of the store", follow);
    }
    let follow = backups::export_metric(registry.clone(), &state.metrics.registry, shutdown.clone())?;
    spawn_critical("time of the last backup", follow);
    let follow = cluster_ip_metrics::export(store.clone(), &state.metrics.registry, shutdown.clone())?;
    spawn_critical("usage of cluster IPs", follow);
    tokio::select! {
        ended = &mut serving => return ended.context("serve")?.context("serve"),
        why = wait_for_store_failure(raft.as_deref()) => anyhow::bail!("the store has stopped: {why}"),
        () = shutdown.cancelled() => state.health.drain(),
    }
    if let Some(raft) = &raft {
        // Transfer leadership while still serving, so that no request meets a leaderless cluster.
        raft.hand_over().await;
    }
    if state.started.load(Ordering::Relaxed) {
        let left = tokio::time::timeout(LEAVE_TIMEOUT, bootstrap::leave(&registry, &config, &leases)).await;
        tracing::info!(
            done = matches!(left, Ok(Ok(()))),
            "left the endpoints of the kubernetes service"
        );
        virtual_address::wait_for_handover(&registry, &config).await;
    }
    tokio::time::sleep(config.delay).await;
    leaving.request();
    serving.await.context("serve")??;
    if let Some(raft) = raft {
        raft.shutdown().await;
    }
    Ok(())
}

/// Runs the startup steps up to readiness, then spawns the background tasks.
async fn start(
    state: &Arc<http::ServerState>,
    config: &Config,
    authorizers: &Authorizers,
    leases: &Arc<ServerLeases>,
    raft: Option<&RaftStore>,
    progress: &StartupProgress,
    shutdown: &Shutdown,
) {
    let registry = &state.registry;
    let ready = async {
        if let Some(raft) = raft {
            retry("waiting for the store", || raft.ready()).await;
        }
        progress.finish(StartupStep::Store);
        retry("waiting for roles", || {
            authorizers.start(registry.store().clone(), shutdown.clone())
        })
        .await;
        progress.finish(StartupStep::AuthorizerCaches);
        retry("waiting for CRDs", || {
            registry::crd_controller::start(registry.clone(), shutdown.clone())
        })
        .await;
        progress.finish(StartupStep::CustomResources);
        bootstrap::run(registry, config, leases, progress).await;
        retry("waiting for the default roles", || {
            authorizers.catch_up(&**registry.store())
        })
        .await;
    };
    if shutdown.run_until(ready).await.is_none() {
        return;
    }
    state.started.store(true, Ordering::Relaxed);
    progress.finish(StartupStep::Complete);
    daemon::notify::ready(shutdown);
    tracing::info!(address = %config.advertise, "serving");
    spawn_critical(
        "endpoints of the kubernetes service",
        bootstrap::run_endpoint_reconciler(registry.clone(), config.clone(), leases.clone(), shutdown.child()),
    );
    spawn_critical(
        "API services",
        state
            .aggregator
            .clone()
            .run(registry.clone(), config.serving.ca.clone(), shutdown.clone()),
    );
    spawn_critical(
        "Gateway API",
        gateway_api::install(registry.clone(), config.clone(), shutdown.child()),
    );
    spawn_critical(
        "keelson.dev",
        own_api::keep_installed(registry.clone(), config.clone(), shutdown.child()),
    );
    spawn_critical(
        "allocations",
        bootstrap::run_allocation_repair(registry.clone(), config.clone(), shutdown.child()),
    );
    spawn_critical(
        "type checks of policies",
        admission::policy::type_check::run(registry.clone(), shutdown.clone()),
    );
    if !config.compaction.is_zero() {
        let compaction = housekeeping::compact(registry.store().clone(), config.compaction);
        let shutdown = shutdown.clone();
        spawn_critical("compaction", async move {
            shutdown.run_until(compaction).await;
        });
    }
    spawn_critical(
        "counts of objects",
        housekeeping::count_objects(state.clone(), shutdown.clone()),
    );
    spawn_critical(
        "metrics cleanup",
        housekeeping::forget_removed_kinds(state.clone(), shutdown.clone()),
    );
    if config.aggregation.peer_ca.is_some() {
        let refresh = peer_refresh::run(state.clone(), leases.clone(), config.advertise, shutdown.clone());
        spawn_critical("resources of other API servers", refresh);
    }
    if state.flow.is_fair() {
        let flow = state.flow.clone();
        let registry = registry.clone();
        spawn_critical(
            "flow schemas",
            flow_schemas::run(flow, registry, config.clone(), shutdown.clone()),
        );
    }
}

/// Waits for the store to stop by itself.
async fn wait_for_store_failure(raft: Option<&RaftStore>) -> String {
    match raft {
        Some(raft) => raft.failed().await,
        None => std::future::pending().await,
    }
}

/// Reads a text file, detecting its encoding.
fn read(path: &Path) -> Result<String, ConfigError> {
    config_files::text::read(path).map_err(|source| ConfigError::Read {
        path: path.into(),
        source,
    })
}

fn invalid_content(path: &Path, what: String) -> ConfigError {
    ConfigError::Content {
        path: path.into(),
        what,
    }
}
