//! Queues writes by namespace. A call never mixes namespaces, and one namespace gets only a few of the concurrent calls,
//! so an admission webhook that hangs for it does not delay the others. Namespaces whose last call was slow share half
//! of the calls, however many they are.

use std::collections::HashMap;
use std::time::Duration;

use daemon::Shutdown;
use tenant_isolation::FairQueue;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// The shortest timeout that a webhook can have.
const SLOW_CALL: Duration = Duration::from_secs(1);
/// Longer than a pod waits between attempts.
const SLOW_NAMESPACE_RETENTION: Duration = Duration::from_secs(600);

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
    /// The namespaces whose last call was slow, and when it ended.
    slow_namespaces: HashMap<String, Instant>,
    /// The calls in flight that started for such a namespace.
    slow_calls: usize,
}

#[derive(Clone, Debug)]
struct StartedCall {
    namespace: String,
    started: Instant,
    is_slow: bool,
}

impl<T: QueuedWrite> WriteQueue<T> {
    fn new(limits: WriteLimits) -> Self {
        Self {
            limits,
            waiting: FairQueue::default(),
            tickets: 0,
            calls: 0,
            slow_namespaces: HashMap::new(),
            slow_calls: 0,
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

    /// A call that may start now, and its writes.
    fn start(&mut self, now: Instant) -> Option<(StartedCall, Vec<T>)> {
        if self.calls == self.limits.calls {
            return None;
        }
        let admits_slow = self.slow_calls < self.limits.calls.div_ceil(2);
        let is_eligible = |namespace: &str| admits_slow || !self.slow_namespaces.contains_key(namespace);
        let first = self.waiting.start_if(self.limits.calls_per_namespace, is_eligible)?;
        let namespace = first.namespace().to_owned();
        let mut batch = vec![first];
        batch.extend(std::iter::from_fn(|| self.waiting.take(&namespace)).take(self.limits.writes_per_call - 1));
        self.calls += 1;
        let is_slow = self.slow_namespaces.contains_key(&namespace);
        self.slow_calls += usize::from(is_slow);
        let call = StartedCall {
            namespace,
            started: now,
            is_slow,
        };
        Some((call, batch))
    }

    fn finish(&mut self, call: StartedCall, now: Instant) {
        let elapsed = now - call.started;
        self.waiting.charge(&call.namespace, elapsed);
        self.waiting.finish(&call.namespace);
        self.calls -= 1;
        self.slow_calls -= usize::from(call.is_slow);
        if elapsed < SLOW_CALL {
            self.slow_namespaces.remove(&call.namespace);
        } else {
            self.slow_namespaces.retain(|namespace, ended| {
                now - *ended < SLOW_NAMESPACE_RETENTION || self.waiting.len_of(namespace) > 0
            });
            self.slow_namespaces.insert(call.namespace, now);
        }
    }
}

/// Reports the end of a call when it is dropped, so that a panic also frees the slot.
struct CallSlot {
    call: StartedCall,
    finished: mpsc::UnboundedSender<StartedCall>,
}

impl Drop for CallSlot {
    fn drop(&mut self) {
        // Fails only if the runtime is shutting down.
        let _ = self.finished.send(self.call.clone());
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
    let (finished, mut finished_calls) = mpsc::unbounded_channel();
    loop {
        let mut received = Vec::new();
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some(ended) = finished_calls.recv() => queue.finish(ended, Instant::now()),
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
        while let Some((started, batch)) = queue.start(Instant::now()) {
            let slot = CallSlot {
                call: started,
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
        std::iter::from_fn(|| Some(queue.start(Instant::now())?.1.join(" "))).collect()
    }

    fn finish(queue: &mut WriteQueue<&'static str>, namespace: &str, elapsed: Duration) {
        let started = Instant::now();
        let call = StartedCall {
            namespace: namespace.to_owned(),
            started,
            is_slow: queue.slow_namespaces.contains_key(namespace),
        };
        queue.finish(call, started + elapsed);
    }

    #[test]
    fn slow_namespaces_leave_calls_for_the_others() {
        let mut queue = WriteQueue::new(LIMITS);
        let writes = ["a", "b", "c", "d"];
        for write in writes {
            queue.push(write);
            assert_eq!(start_all(&mut queue), [write]);
            finish(&mut queue, write, SLOW_CALL);
        }
        assert_eq!(writes.map(|write| queue.push(write)), [None; 4]);
        assert_eq!(start_all(&mut queue), ["a", "b"]);
        queue.push("e");
        assert_eq!(start_all(&mut queue), ["e"]);

        finish(&mut queue, "e", Duration::ZERO);
        finish(&mut queue, "a", Duration::ZERO);
        assert_eq!(start_all(&mut queue), ["c"]);
        queue.push("a");
        assert_eq!(start_all(&mut queue), ["a"], "it has recovered");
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
        finish(&mut queue, "b", Duration::ZERO);
        assert_eq!(start_all(&mut queue), ["c1"]);
        finish(&mut queue, "a", Duration::from_secs(30));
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
