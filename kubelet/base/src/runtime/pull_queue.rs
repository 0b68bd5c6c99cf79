//! Limits concurrent image pulls, without letting one namespace's slow registry hold up the others.

use crate::isolation::KeyedSemaphore;
use std::time::Duration;
use tokio::sync::Semaphore;

/// A pull that takes longer no longer counts toward the node's limit, only toward its namespace's.
const SLOW_PULL: Duration = Duration::from_secs(60);

pub(super) struct PullQueue {
    node: Semaphore,
    namespaces: KeyedSemaphore<String>,
}

impl PullQueue {
    pub(super) fn new(parallel: usize) -> Self {
        Self {
            node: Semaphore::new(parallel),
            namespaces: KeyedSemaphore::new(parallel),
        }
    }

    pub(super) async fn run<T>(&self, namespace: &str, pull: impl Future<Output = T>) -> T {
        let _namespace_permit = self.namespaces.acquire(namespace.to_owned()).await;
        let node_permit = self.node.acquire().await;
        let mut pull = Box::pin(pull);
        if let Ok(outcome) = tokio::time::timeout(SLOW_PULL, &mut pull).await {
            return outcome;
        }
        drop(node_permit);
        pull.await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stalled_pull_delays_other_namespaces_by_one_minute() {
        let queue = PullQueue::new(1);
        let start = tokio::time::Instant::now();
        let pull = |namespace, seconds| {
            queue.run(namespace, async move {
                let waited = start.elapsed().as_secs();
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                waited
            })
        };
        assert_eq!(
            tokio::join!(pull("a", 3600), pull("a", 1), pull("b", 5), pull("c", 1)),
            (0, 3600, 60, 65)
        );
    }
}
