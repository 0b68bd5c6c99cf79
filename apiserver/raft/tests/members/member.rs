//! A simulated node: its disk and, while running, its API server store.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raft::{PeerTransport, RaftConfig, RaftMember, RaftStore};
use store::{HistoryWindow, ListQuery, ReadAt, Store};
use tokio::runtime::Runtime;
use tower::Service;

use super::determinism;
use super::disk::{self, CrashKind};
use super::history_checker::{HistoryChecker, state_from_entries};
use super::network::{IncomingCall, SimNetwork};

pub const DATA_DIR: &str = "/var/lib/kube-apiserver";
pub const LIST_ALL: ListQuery<'_> = ListQuery {
    prefix: "",
    start_after: None,
    limit: 0,
    at: ReadAt::Any,
};

pub fn address(number: usize) -> String {
    format!("m{number}:6443")
}

/// Startup progress.
#[derive(Clone)]
pub enum StartupStage {
    Starting,
    Running(Arc<RaftStore>),
    /// Startup failed with this error.
    Refused(String),
}

pub struct SimProcess {
    runtime: Runtime,
    pub is_alive: Arc<AtomicBool>,
    stage: Arc<Mutex<StartupStage>>,
    /// Remaining hang time in milliseconds.
    hangs: u64,
    /// Elapsed hang time in milliseconds.
    missed: u64,
    /// A graceful shutdown is in progress.
    pub is_leaving: bool,
}

impl SimProcess {
    pub fn stage(&self) -> StartupStage {
        self.stage.lock().clone()
    }

    pub fn store(&self) -> Option<Arc<RaftStore>> {
        match self.stage() {
            StartupStage::Running(store) => Some(store),
            _ => None,
        }
    }

    /// Runs a task in this process.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) -> tokio::task::AbortHandle {
        self.runtime.spawn(work).abort_handle()
    }

    pub fn is_awake(&self) -> bool {
        self.hangs == 0 && self.missed == 0
    }

    pub fn hang(&mut self, millis: u64) {
        self.hangs = millis;
    }
}

/// Cluster flags, as the `keelson` commands write them.
#[derive(Debug, Clone, Default)]
pub struct ClusterFlags {
    pub founders: Vec<usize>,
    pub peers: Vec<usize>,
    pub recover: Option<String>,
}

pub struct SimNode {
    pub number: usize,
    pub disk: disk::SimDisk,
    pub process: Option<SimProcess>,
    pub flags: ClusterFlags,
    /// Clock skew in milliseconds.
    pub skew: i64,
    /// When its process restarts automatically.
    pub back_at: Option<u64>,
    /// When its process last started.
    pub started: u64,
    /// Since when it has been isolated.
    pub alone: Option<u64>,
}

impl SimNode {
    pub fn new(number: usize, seed: u64) -> Self {
        Self {
            number,
            disk: disk::SimDisk::new(seed),
            process: None,
            flags: ClusterFlags::default(),
            skew: 0,
            back_at: None,
            started: 0,
            alone: None,
        }
    }

    pub fn store(&self) -> Option<Arc<RaftStore>> {
        self.process.as_ref().and_then(SimProcess::store)
    }

    fn config(&self, network: &SimNetwork, boot: &Arc<disk::ProcessDisk>) -> RaftConfig {
        let unused: raft::ChannelFactory = Arc::new(|address| Ok(raft::endpoint(address)?.connect_lazy()));
        let member = RaftMember {
            name: format!("m{}", self.number),
            address: address(self.number),
        };
        let (network, from, lives) = (network.clone(), self.number, boot.is_alive.clone());
        let addresses = |numbers: &[usize]| numbers.iter().map(|number| address(*number)).collect();
        RaftConfig {
            founders: addresses(&self.flags.founders),
            peers: addresses(&self.flags.peers),
            recover: self.flags.recover.clone(),
            transports: Arc::new(move |address| {
                let to = address
                    .trim_start_matches('m')
                    .split(':')
                    .next()
                    .and_then(|number| number.parse().ok());
                let to = to.ok_or("no such machine")?;
                Ok::<PeerTransport, tower::BoxError>(network.transport(from, to, lives.clone()))
            }),
            disk: boot.clone(),
            // Small, so that every boundary is crossed often.
            segment_bytes: 96 << 10,
            snapshot_entries: 300,
            snapshot_bytes: 64 << 10,
            keep_entries: 20,
            window: HistoryWindow {
                events: 400,
                bytes: 1 << 20,
            },
            ..RaftConfig::single(DATA_DIR, member, unused, |value, _| value.to_vec())
        }
    }

    pub fn start(&mut self, network: &SimNetwork, checker: &Arc<Mutex<HistoryChecker>>) {
        determinism::set_current_node(self.number, self.skew);
        self.back_at = None;
        self.started = determinism::now();
        let boot = self.disk.boot();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("a runtime");
        let stage = Arc::new(Mutex::new(StartupStage::Starting));
        let config = self.config(network, &boot);
        tracing::info!(flags = ?self.flags, "starts");
        let (now, number, checker, network) = (stage.clone(), self.number, checker.clone(), network.clone());
        let lives = boot.is_alive.clone();
        runtime.spawn(async move {
            match RaftStore::start(config).await {
                Ok(store) => {
                    let store = Arc::new(store);
                    *now.lock() = StartupStage::Running(store.clone());
                    network.listen(number, true);
                    observe(number, store, checker, lives).await;
                }
                Err(error) => {
                    let mut text = error.to_string();
                    let mut cause = std::error::Error::source(&error);
                    while let Some(error) = cause {
                        text = format!("{text}: {error}");
                        cause = error.source();
                    }
                    text.extend(error.remedy());
                    *now.lock() = StartupStage::Refused(text);
                }
            }
        });
        self.process = Some(SimProcess {
            runtime,
            is_alive: boot.is_alive.clone(),
            stage,
            hangs: 0,
            missed: 0,
            is_leaving: false,
        });
        determinism::set_current_node(0, 0);
    }

    /// Kills the process or cuts the node's power.
    pub fn terminate_process(&mut self, network: &SimNetwork, how: CrashKind) {
        let Some(process) = self.process.take() else { return };
        tracing::info!(machine = self.number, ?how, "ends");
        network.listen(self.number, false);
        self.disk.end_process(how);
        *process.stage.lock() = StartupStage::Starting;
        drop(process);
    }

    pub fn handle_call(&self, call: IncomingCall) {
        let Some(process) = &self.process else { return };
        let Some(store) = process.store() else { return };
        let (lives, IncomingCall { request, owed }) = (process.is_alive.clone(), call);
        let (sender, begin) = tokio::sync::oneshot::channel();
        let work = process.spawn(async move {
            let Ok(owed) = begin.await else { return };
            let answered: super::network::Responder = owed;
            let Ok(response) = store.service().call(request).await;
            if lives.load(Ordering::Relaxed) {
                answered.respond(response).await;
            }
        });
        owed.register_task(work);
        // The task has not started, since the runtime is not running now.
        let _ = sender.send(owed);
    }

    /// Advances time on this node.
    pub fn tick(&mut self) {
        let Some(process) = &mut self.process else { return };
        determinism::set_current_node(self.number, self.skew);
        let step = Duration::from_millis(determinism::TICK_MS + process.missed);
        if process.hangs > 0 {
            process.hangs = process.hangs.saturating_sub(determinism::TICK_MS);
            process.missed += determinism::TICK_MS;
        } else if process.missed > 0 {
            process.missed = 0;
            process.runtime.block_on(async { tokio::time::advance(step).await });
        } else {
            process.runtime.block_on(async { tokio::time::sleep(step).await });
        }
        determinism::set_current_node(0, 0);
    }
}

/// Reports this replica's changes to the history checker.
async fn observe(number: usize, store: Arc<RaftStore>, checker: Arc<Mutex<HistoryChecker>>, lives: Arc<AtomicBool>) {
    let mut last = 0;
    loop {
        if let Ok(list) = store.list(LIST_ALL).await
            && lives.load(Ordering::Relaxed)
        {
            {
                let mut history = checker.lock();
                if list.revision < last {
                    history.report_violation(format!("m{number} went back from {last} to {}", list.revision));
                }
                let what = format!("the state of m{number}");
                history.record_list(list.revision, "", state_from_entries(&list.entries), what);
            }
            last = list.revision;
            if let Ok(mut watcher) = store.watch("", list.revision) {
                while let Some(Ok(events)) = watcher.next().await {
                    if !lives.load(Ordering::Relaxed) {
                        return;
                    }
                    let mut history = checker.lock();
                    events.iter().for_each(|event| history.observe(event));
                    last = events.last().map_or(last, |event| event.revision);
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
