//! keelson-gateway: routes external traffic to the cluster's Services.
//!
//! The entry point is [`run`]. It watches Ingresses, Gateways and their routes ([`cluster`]), compiles them into one
//! routing plan ([`planner`], [`ingress`], [`gateways`]), opens the plan's sockets ([`frontend`]), and proxies
//! requests according to its rules ([`proxy`]). It writes only its own Leases and the status of the objects it serves
//! ([`status`]).

mod access_control;
mod access_log;
mod actions;
mod blocked_routes;
mod blocking;
mod body;
mod buffering;
pub mod certificates;
mod challenges;
pub mod checkpoint;
mod client_auth;
mod cluster;
pub mod cluster_view;
mod compression;
pub mod config;
mod costs;
mod endpoint_health;
pub mod endpoints;
mod explain;
pub mod frontend;
pub mod gateways;
mod headers;
mod hosts;
mod htpasswd;
pub mod ingress;
mod match_budget;
pub mod metrics;
mod object_watches;
pub mod ownership;
mod paths;
pub mod patterns;
pub mod plan;
pub mod planner;
mod pool;
pub mod proxy;
mod reconciler;
mod rule_groups;
mod rules;
pub mod services;
mod status;
mod status_budget;
mod tcp_write;
pub mod tls;
mod variables;
mod workers;

use std::net::TcpListener;
use std::sync::Arc;

use anyhow::Context as _;
use arc_swap::ArcSwap;
use client::{Client, EventRecorder};
use config_files::ConfigError;
use daemon::Shutdown;
use daemon::health::HealthScope;
use http::request::Parts;
use http_server::{AdminResponse, AdminServer};
use mutual_tls::{ClientAuth, ServerTls};

use tokio::sync::watch;

use access_log::AccessLog;

use cluster::{ChangeNotifier, GatewayCaches};
use config::Config;
use frontend::{BindFailures, InheritedSockets, SocketManager};
use object_watches::ObjectWatches;
use plan::RoutingPlan;
use planner::Planner;
use proxy::{HttpProxy, ProxySettings};
use reconciler::{GatewayReconciler, PlanSubscribers};
use status::GatewayStatusWriter;

/// Runs the daemon until shutdown; `admin` is the listener for the admin endpoints.
///
/// # Errors
///
/// Only for problems that an operator must fix, such as files and certificates. API requests are retried forever.
pub fn run(config: Config, admin: Option<TcpListener>, shutdown: Shutdown) -> daemon::cli::DaemonFuture {
    Box::pin(serve_until(config, admin, shutdown))
}

async fn serve_until(config: Config, admin: Option<TcpListener>, shutdown: Shutdown) -> anyhow::Result<()> {
    let inherited = InheritedSockets::receive();
    // Routes must stay up to date while connections drain, which continues after shutdown is requested.
    let served = Shutdown::new();
    let until_served = served.clone();
    let registry = daemon::metrics::registry();
    let metrics = metrics::Metrics::new(&registry).context("cannot register metrics")?;
    let target = client::Config::from_kubeconfig(&config.kubeconfig)?.user_agent("keelson-gateway");
    let client = Client::new(target.clone())?;
    target.keep_current(&client, served.clone());
    let budget =
        status_budget::StatusBudget::new(&client, &config.host, &registry).context("cannot register metrics")?;
    let notifier = ChangeNotifier::default();
    let caches = GatewayCaches::start(&client, &config.host, &notifier, &served);
    let plan = Arc::new(ArcSwap::default());
    let access_log = config
        .access_log
        .map(|format| AccessLog::start(format, std::io::stdout()));
    let settings = ProxySettings {
        trusted: config.trusted_proxies.clone(),
        https_port: config.ports[1],
        timeout: config.backend_timeout,
    };
    let access_log = access_log.transpose().context("cannot start the access log")?;
    let proxy = Arc::new(HttpProxy::new(settings, plan.clone(), metrics.clone(), access_log));
    let (plans, new_plans) = watch::channel(0);
    let (statuses, new_statuses) = watch::channel(Arc::default());
    let (leads, is_leading) = watch::channel(false);
    let taken = BindFailures::default();
    let addresses = Arc::default();

    let files = config.tls.clone().filter(|_| admin.is_some());
    let tls = files.map(|files| ServerTls::load(files, ClientAuth::Requested));
    let tls = tls.transpose().map_err(|error| ConfigError::Usage(error.to_string()))?;
    let status = target.daemon_status(&client, tls.clone());
    status.register_metrics(&registry);
    let mut health = status.checks(HealthScope::Advisory);
    let has_plan = new_plans.clone();
    health.add("routes", HealthScope::Ready, move || match *has_plan.borrow() {
        0 => Err("routes have not been loaded yet".to_owned()),
        _ => Ok(()),
    });
    let admin = match (tls, admin) {
        (Some(tls), Some(listener)) => {
            let admin = AdminServer {
                health,
                metrics: registry,
                tls,
                access: client::reviews::delegated_access(&client),
            };
            let plan = plan.clone();
            Some(admin.serve_with(listener, shutdown.clone(), move |admin, request| {
                Box::pin(serve_explain(admin, request, plan.clone()))
            }))
        }
        _ => None,
    };
    let admin = async {
        match admin {
            Some(admin) => admin.await,
            None => Ok(()),
        }
    };

    let follower = GatewayReconciler {
        caches: caches.clone(),
        maps: ObjectWatches::new(&client, &notifier, &served),
        passwords: ObjectWatches::new(&client, &notifier, &served),
        notifier: notifier.clone(),
        host: config.host.clone(),
        plan: plan.clone(),
        planner: Planner::new(
            config.ports,
            config.has_http3,
            config.default_certificate.clone(),
            Arc::clone(&addresses),
        )?,
        memory: config.memory,
        leads: is_leading,
        events: EventRecorder::new(&client, "keelson-gateway", &config.host),
        metrics,
    };
    let reporter = GatewayStatusWriter {
        client,
        caches,
        host: config.host,
        own: config.published,
        taken: taken.clone(),
        addresses,
        notifier,
        statuses: new_statuses,
        budget,
        leads,
        health: status,
    };
    let front = SocketManager {
        address: config.address,
        plan,
        proxy,
        taken,
        inherited,
        proxy_peers: if config.uses_proxy_protocol {
            config.trusted_proxies
        } else {
            Vec::new()
        },
        timeout: config.drain,
    };
    let mut first = new_plans.clone();
    let port_configs = async {
        // Do not accept connections before the first plan, or a restart would cause spurious 404s.
        let has_plan = async { first.wait_for(|number| *number > 0).await.is_ok() };
        if shutdown.run_until(has_plan).await == Some(true) {
            daemon::notify::ready(&shutdown);
            front.run(new_plans, shutdown.clone()).await;
        }
        served.request();
    };
    let backends = follower.planner.services.clone();
    let until_drained = until_served.clone();
    let avoid = until_drained.run_until(reachability::follow(move |nodes| backends.avoid(nodes)));
    let follow = follower.run(PlanSubscribers { plans, statuses }, until_served);
    let (admin_result, ..) = tokio::join!(admin, port_configs, follow, avoid, reporter.run(shutdown.clone()));
    admin_result
}

/// The admin endpoint that explains how a request is routed.
async fn serve_explain(
    admin: AdminServer,
    request: Arc<Parts>,
    plan: Arc<ArcSwap<RoutingPlan>>,
) -> Option<AdminResponse> {
    if request.uri.path() != explain::EXPLAIN_PATH {
        return None;
    }
    if let Err(refusal) = admin.authorize(&request).await {
        return Some(refusal);
    }
    let url = request.uri.query().and_then(|query| query.strip_prefix("url="));
    let parsed_url = url.and_then(|url| rules::url_decode(url).parse().ok());
    let routings = match parsed_url {
        Some(url) => explain::explain(&plan.load(), &url),
        None => vec![explain::Routing::without_route(
            "expected a URL such as https://shop.example.com/path\n".into(),
        )],
    };
    let text = if http_server::accept(&request.headers).starts_with("application/json") {
        serde_json::Value::from_iter(routings.iter().map(explain::Routing::to_json)).to_string()
    } else {
        String::from_iter(routings.into_iter().map(|routing| routing.text))
    };
    Some(http::Response::new(text.into()))
}
