//! The kube-controller-manager binary: parses flags, loads the configuration, binds the listener and calls
//! [`kube_controller_manager::run`].

use std::process::ExitCode;

use kube_controller_manager::config::{Config, Flags};

/// Caches are many small, short-lived objects, and glibc rarely returns their memory.
#[global_allocator]
static ALLOCATOR: allocator::MiAllocator = allocator::MiAllocator;

fn main() -> ExitCode {
    let flags: Flags = daemon::cli::parse();
    let log = flags.log.clone();
    daemon::cli::run("kube-controller-manager", &log, |shutdown| async move {
        flags.features.install()?;
        allocator::purge_periodically()?;
        let listener = flags.listen()?;
        let config = Config::load(flags)?;
        kube_controller_manager::run(config, listener, shutdown).await
    })
}
