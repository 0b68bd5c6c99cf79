//! The kube-proxy entry point: parses flags, loads the configuration, binds the listener and calls [`kube_proxy::run`].

use std::net::SocketAddr;
use std::process::ExitCode;

use daemon::cli;
use kube_proxy::config::{Config, Flags, dns_addresses, pod_networks};

fn main() -> ExitCode {
    let flags: Flags = cli::parse();
    cli::run("kube-proxy", &flags.log.clone(), |shutdown| async move {
        if flags.check_config {
            return Ok(kube_proxy::config::check(&flags)?);
        }
        if flags.cleanup {
            return kube_proxy::cleanup(&dns_addresses(&flags)?).await;
        }
        if flags.check_firewalls {
            return Ok(kube_proxy::check_firewalls(&pod_networks(&flags)?).await?);
        }
        let config = Config::load(&flags)?;
        let listener = cli::listen(SocketAddr::new(config.bind_address, flags.secure_port))?;
        #[cfg(target_env = "gnu")]
        daemon::malloc::trim_periodically()?;
        kube_proxy::run(config, listener, shutdown).await
    })
}
