//! The daemon: flags, log, listener, [`kube_apiserver::run`].

use std::process::ExitCode;

use kube_apiserver::config::{Config, Options};

/// Objects are many small allocations, made on one thread and freed on another. With glibc's allocator they took a
/// third of a write's CPU time.
#[global_allocator]
static ALLOCATOR: allocator::LazyZeroAllocator = allocator::LazyZeroAllocator;

fn main() -> ExitCode {
    let options: Options = daemon::cli::parse();
    let log = options.log.clone();
    daemon::cli::run("kube-apiserver", &log, |shutdown| async move {
        options.features.install()?;
        if let Some(command) = &options.command {
            return kube_apiserver::migration::run(command, &options.settings);
        }
        allocator::purge_periodically()?;
        let config = Config::load(&options)?;
        let listener = daemon::cli::listen(config.listen)?;
        kube_apiserver::run(config, listener, shutdown).await
    })
}
