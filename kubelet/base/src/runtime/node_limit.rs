//! Limits the memory of all pods together. After reservations were raised, running pods may use more; the limit is set
//! once enough of them are gone.

use super::cgroups::CgroupManager;
use daemon::failure_log::FailureLog;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The same as the eviction manager, which evicts pods that exceed the limit.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Retries until the kernel accepts the limit, or until `stop`.
pub async fn enforce(cgroups: CgroupManager, memory: i64, stop: CancellationToken) {
    let failure_log = FailureLog::new(
        "limit the memory of all pods",
        "stop some pods, or lower systemReserved and kubeReserved",
    );
    loop {
        let pods = cgroups.clone();
        let limited = tokio::task::spawn_blocking(move || pods.set_pods_memory_limit(memory)).await;
        match limited.map_err(anyhow::Error::from) {
            Ok(Ok(())) => return failure_log.succeeded(),
            Ok(Err(error)) => failure_log.failed(&error),
            Err(error) => failure_log.failed(&error),
        }
        let pause = tokio::time::sleep(RETRY_INTERVAL);
        if stop.run_until_cancelled(pause).await.is_none() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    #[tokio::test(start_paused = true)]
    async fn rejected_limit_is_retried() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let line = format!(
            "30 25 0:26 / {} rw - cgroup cgroup rw,memory",
            directory.path().display()
        );
        let cgroups = CgroupManager::from_mounts(&line, Path::new("/"));
        // A directory in the file's place makes the write fail, as the kernel does while pods use more.
        let limit = directory.path().join("kubepods/memory.limit_in_bytes");
        std::fs::create_dir_all(&limit)?;
        cgroups.prepare_node(2000)?;
        let holding = tokio::spawn(enforce(cgroups, 1 << 30, CancellationToken::new()));
        tokio::task::yield_now().await;
        assert!(!holding.is_finished());
        std::fs::remove_dir(&limit)?;
        holding.await?;
        assert_eq!(std::fs::read_to_string(&limit)?, (1 << 30).to_string());
        Ok(())
    }
}
