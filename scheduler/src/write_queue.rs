//! Queues writes by namespace. A call never mixes namespaces, and one namespace gets only a few of the concurrent calls,
//! so an admission webhook that hangs for it does not delay the others.

use std::time::Duration;

use daemon::Shutdown;
use isolation::FairQueue;
use tokio::sync::mpsc;
use tokio::time::Instant;

#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteLimits {
    pub calls: usize,
    pub calls_per_namespace: usize,
    pub writes_per_call: usize,
    pub waiting_per_namespace: usize,
}

pub(crate) trait QueuedWrite: Send + 'static {
    fn namespace(&self) -> &str;
}

/// Decides which writes go into the next call.
#[derive(Debug)]
struct WriteQueue<T> {
    limits: WriteLimits,
    waiting: FairQueue<T>,
    tickets: u64,
    calls: usize,
}

impl<T: QueuedWrite> WriteQueue<T> {
    fn new(limits: WriteLimits) -> Self {
        Self {
            limits,
            waiting: FairQueue::default(),
            tickets: 0,
            calls: 0,
        }
    }

    /// Returns the write if its namespace's queue is full.
    fn push(&mut self, write: T) -> Option<T> {
        let namespace = write.namespace().to_owned();
        if self.waiting.len_of(&namespace) >= self.limits.waiting_per_namespace {
            return Some(write);
        }
        self.tickets += 1;
        self.waiting.push(&namespace, self.tickets, write);
        None
    }

    /// The namespace and the writes of a call that may start now.
    fn start(&mut self) -> Option<(String, Vec<T>)> {
        if self.calls == self.limits.calls {
            return None;
        }
        let first = self.waiting.start(self.limits.calls_per_namespace)?;
        let namespace = first.namespace().to_owned();
        let mut batch = vec![first];
        batch.extend(std::iter::from_fn(|| self.waiting.take(&namespace)).take(self.limits.writes_per_call - 1));
        self.calls += 1;
        Some((namespace, batch))
    }

    fn finish(&mut self, namespace: &str, elapsed: Duration) {
        self.waiting.charge(namespace, elapsed);
        self.waiting.finish(namespace);
        self.calls -= 1;
    }
}

/// Reports the end of a call when it is dropped, so that a panic also frees the slot.
struct CallSlot {
    namespace: String,
    started: Instant,
    finished: mpsc::UnboundedSender<(String, Duration)>,
}

impl Drop for CallSlot {
    fn drop(&mut self) {
        let namespace = std::mem::take(&mut self.namespace);
        // Fails only if the runtime is shutting down.
        let _ = self.finished.send((namespace, self.started.elapsed()));
    }
}

/// Passes batches to `call` until `stop`, and then waits for the calls in flight. `overflow` gets the writes that do
/// not fit in the queue.
pub(crate) async fn run<T: QueuedWrite, F: Future<Output = ()> + Send + 'static>(
    mut writes: mpsc::UnboundedReceiver<T>,
    limits: WriteLimits,
    stop: Shutdown,
    call: impl Fn(Vec<T>) -> F,
    overflow: impl Fn(T),
) {
    let mut queue = WriteQueue::new(limits);
    let (finished, mut finished_calls) = mpsc::unbounded_channel::<(String, Duration)>();
    loop {
        let mut received = Vec::new();
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some((namespace, elapsed)) = finished_calls.recv() => queue.finish(&namespace, elapsed),
            count = writes.recv_many(&mut received, usize::MAX) => {
                if count == 0 {
                    break;
                }
            }
        }
        received
            .into_iter()
            .filter_map(|write| queue.push(write))
            .for_each(&overflow);
        while let Some((namespace, batch)) = queue.start() {
            let slot = CallSlot {
                namespace,
                started: Instant::now(),
                finished: finished.clone(),
            };
            let call = call(batch);
            daemon::spawn(async move {
                call.await;
                drop(slot);
            });
        }
    }
    drop(finished);
    while finished_calls.recv().await.is_some() {}
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: WriteLimits = WriteLimits {
        calls: 3,
        calls_per_namespace: 2,
        writes_per_call: 2,
        waiting_per_namespace: 5,
    };

    /// The first letter is the namespace.
    impl QueuedWrite for &'static str {
        fn namespace(&self) -> &str {
            &self[..1]
        }
    }

    fn start_all(queue: &mut WriteQueue<&'static str>) -> Vec<String> {
        std::iter::from_fn(|| Some(queue.start()?.1.join(" "))).collect()
    }

    #[test]
    fn hung_namespace_keeps_only_its_own_writes_waiting() {
        let mut queue = WriteQueue::new(LIMITS);
        let rejected = ["a1", "a2", "a3", "a4", "a5", "a6"].map(|write| queue.push(write));
        assert_eq!(rejected, [None, None, None, None, None, Some("a6")]);
        assert_eq!(start_all(&mut queue), ["a1 a2", "a3 a4"]);
        for write in ["b1", "c1", "b2"] {
            assert_eq!(queue.push(write), None);
        }
        assert_eq!(start_all(&mut queue), ["b1 b2"]);
        queue.finish("b", Duration::ZERO);
        assert_eq!(start_all(&mut queue), ["c1"]);
        queue.finish("a", Duration::from_secs(30));
        assert_eq!(start_all(&mut queue), ["a5"]);
    }

    #[tokio::test]
    async fn panicking_call_frees_its_slot() {
        let (sender, writes) = mpsc::unbounded_channel();
        for write in ["a1", "a2", "a3", "a4", "a5"] {
            sender.send(write).unwrap();
        }
        let stop = Shutdown::new();
        let call = |batch: Vec<&'static str>| {
            let stop = stop.clone();
            async move {
                assert_eq!(batch, ["a5"], "a bug");
                stop.request();
            }
        };
        run(writes, LIMITS, stop.clone(), call, drop).await;
        assert!(stop.is_requested());
    }
}
