//! kube-scheduler.

use std::process::ExitCode;

use daemon::cli;
use kube_scheduler::config::{Config, Flags};

/// Pods consist of many small allocations, made on one thread and freed on another.
#[global_allocator]
static ALLOCATOR: allocator::MiAllocator = allocator::MiAllocator;

fn main() -> ExitCode {
    let flags: Flags = cli::parse();
    cli::run("kube-scheduler", &flags.log, |shutdown| async {
        flags.features.install()?;
        allocator::purge_periodically()?;
        let config = Config::load(&flags)?;
        let listener = config.serving.listen(flags.secure_port)?;
        kube_scheduler::run(config, listener, shutdown).await
    })
}
