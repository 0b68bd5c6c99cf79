//! The health and metrics endpoints. The agent works without them, so a port that is taken only makes this task fail.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use daemon::backoff::Backoff;
use daemon::failure_log::FailureLog;
use daemon::health::HealthScope;
use http_server::AdminServer;
use mutual_tls::{ClientAuth, ServerTls, TlsFiles};

use crate::Flags;
use crate::context::Context;

const FIRST_RETRY: Duration = Duration::from_secs(1);
const LAST_RETRY: Duration = Duration::from_secs(30);

pub(crate) fn start(context: &Context, target: &client::Config, flags: &Flags) {
    if flags.secure_port != 0 {
        daemon::tasks::spawn_critical("pages", serve(context.clone(), target.clone(), flags.clone()));
    }
}

async fn serve(context: Context, target: client::Config, flags: Flags) {
    let failures = FailureLog::new(
        "serve health and metrics",
        "free the port, or give the agent another with --secure-port",
    );
    let mut backoff = Backoff::new(FIRST_RETRY, LAST_RETRY);
    let (listener, tls) = loop {
        match open(&flags, context.node.address) {
            Ok(opened) => break opened,
            Err(error) => failures.failed(&format_args!("{error:#}")),
        }
        tokio::time::sleep(backoff.next_delay()).await;
    };
    failures.succeeded();
    let status = target.daemon_status(&context.client, Some(tls.clone()));
    status.register_metrics(&context.registry);
    let server = AdminServer {
        health: status.checks(HealthScope::Ready),
        metrics: context.registry.clone(),
        tls,
        access: client::reviews::delegated_access(&context.client),
    };
    if let Err(error) = server.serve(listener, context.shutdown.clone()).await {
        failures.failed(&format_args!("{error:#}"));
        // The failure is shown for as long as its log exists.
        context.shutdown.cancelled().await;
    }
}

fn open(flags: &Flags, node_address: IpAddr) -> Result<(TcpListener, Arc<ServerTls>)> {
    let files = TlsFiles {
        certificate: flags.tls_cert_file.clone(),
        key: flags.tls_private_key_file.clone(),
        ca: flags.client_ca_file.clone(),
    };
    let tls = ServerTls::load(files, ClientAuth::Requested)?;
    let address = flags.bind_address.unwrap_or(match node_address {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    });
    let listener = daemon::cli::listen(SocketAddr::new(address, flags.secure_port))?;
    Ok((listener, tls))
}
