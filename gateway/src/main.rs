//! Parses flags, opens the admin listener and calls [`gateway::run`].

use std::process::ExitCode;

use daemon::cli;
use gateway::config::{Config, Flags};

/// Request handling makes many small allocations.
#[global_allocator]
static ALLOCATOR: allocator::MiAllocator = allocator::MiAllocator;

fn main() -> ExitCode {
    let flags: Flags = cli::parse();
    cli::run("keelson-gateway", &flags.log.clone(), |shutdown| async move {
        flags.features.install()?;
        allocator::purge_periodically()?;
        let config = Config::load(&flags)?;
        let admin = match flags.tls_cert_file {
            Some(_) => Some(cli::listen(flags.admin_address)?),
            None => None,
        };
        gateway::run(config, admin, shutdown).await
    })
}
