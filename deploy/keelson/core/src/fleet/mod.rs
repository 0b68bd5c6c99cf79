//! Work on several hosts over SSH, for `apply`, `upgrade`, `migrate`, `image load` and `pki rotate-ca`.

pub mod facts;
pub mod payload;
pub mod remote;
pub mod rolling;
pub mod ssh;

use anyhow::{Result, ensure};

/// sshd, also on a jump host, drops more than ten unauthenticated connections by default.
const PARALLEL_HOSTS: usize = 10;

#[derive(clap::Args)]
pub struct SkipFlag {
    /// Leave out this host, such as one that is being repaired. Can be repeated.
    #[arg(long = "skip", id = "skip", value_name = "NAME", value_parser = keelson_host::pki::node_name)]
    pub names: Vec<String>,
}

impl SkipFlag {
    /// The hosts that are not skipped.
    pub fn filter<T: Clone>(&self, hosts: &[T], name_of: impl Fn(&T) -> &String) -> Result<Vec<T>> {
        for name in &self.names {
            ensure!(
                hosts.iter().any(|host| name_of(host) == name),
                "--skip {name}: there is no such host"
            );
            keelson_host::system::output::line(format_args!("skipping {name}; run this command again when it is back"));
        }
        Ok(hosts
            .iter()
            .filter(|host| !self.names.contains(name_of(host)))
            .cloned()
            .collect())
    }
}

/// Reports the failures of all hosts together.
pub fn in_parallel<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> Result<R> + Sync) -> Result<Vec<R>> {
    let mut results = Vec::new();
    let mut errors = Vec::new();
    for batch in items.chunks(PARALLEL_HOSTS) {
        std::thread::scope(|scope| {
            for thread in Vec::from_iter(batch.iter().map(|item| scope.spawn(|| work(item)))) {
                match thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
                    Ok(result) => results.push(result),
                    Err(error) => errors.push(format!("{error:#}")),
                }
            }
        });
    }
    ensure!(errors.is_empty(), errors.join("\n"));
    Ok(results)
}
