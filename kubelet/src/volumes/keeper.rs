//! Keeps a pod's volumes as they should be, in a task of its own beside the pod's worker. Each volume is worked on for itself: a Secret that was deleted, a
//! driver that hangs or an API server that is away holds no other one up, and nothing else of the pod.

use super::schedule::Schedule;
use super::set_up::Standing;
use super::{SetUpError, Volumes, used};
use crate::cluster::EventKind;
use crate::env::field::PodFacts;
use crate::runtime::sandbox::pod_text;
use api::core::v1::Pod;
use daemon::repeated::Repeated;
use daemon::tasks;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

/// What is made on this machine takes no longer. Whoever waits for others is told when they are done.
const AT_ONCE: Duration = Duration::from_millis(100);
/// At the end of a pod: what is being written is written, and not into a folder that is gone by then.
const LAST_WORK: Duration = Duration::from_secs(1);

/// The task of one pod's volumes; it ends with this.
pub struct Keeper {
    volumes: Arc<Volumes>,
    pod: watch::Sender<Arc<Pod>>,
    /// Changes whenever a volume stands that did not.
    news: watch::Receiver<()>,
    stop: DropGuard,
    task: JoinHandle<()>,
}

impl Keeper {
    /// Begins at once. `changed` is told when a volume stands that did not.
    pub fn new(volumes: &Arc<Volumes>, pod: Arc<Pod>, facts: PodFacts, changed: Arc<Notify>) -> Self {
        let stop = CancellationToken::new();
        let about = pod_text(&pod);
        let (pod, pods) = watch::channel(pod);
        let (teller, news) = watch::channel(());
        let (shared, facts, ends) = (volumes.clone(), Arc::new(facts), stop.clone());
        let task = tasks::lasting("volumes of pods", about, move || {
            let work = Work {
                volumes: shared.clone(),
                pod: pods.clone(),
                facts: facts.clone(),
                schedule: Schedule::default(),
                troubles: HashMap::new(),
                news: teller.clone(),
                changed: changed.clone(),
            };
            work.run(ends.clone())
        });
        Self {
            volumes: volumes.clone(),
            pod,
            news,
            stop: stop.drop_guard(),
            task,
        }
    }

    /// The pod's newest object.
    pub fn follow(&self, pod: &Arc<Pod>) {
        self.pod.send_if_modified(|known| {
            let is_news = !Arc::ptr_eq(known, pod) && is_other(known, pod);
            known.clone_from(pod);
            is_news
        });
    }

    /// Whether all volumes stand that the pod uses. Waits a moment for them; who is told no will hear when they do.
    pub async fn is_done(&self, pod: &Pod) -> bool {
        let mut news = self.news.clone();
        let all = async {
            while !self.volumes.has_all(pod) {
                // The task outlives this.
                if news.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        tokio::time::timeout(AT_ONCE, all).await.is_ok()
    }

    /// Ends the work, so that the volumes can be taken down.
    pub async fn end(self) {
        drop(self.stop);
        // One that panicked has stopped working already, and is made anew later, only to end.
        let _ = tokio::time::timeout(LAST_WORK * 2, self.task).await;
    }
}

/// Whether a pod says something else than before, of what its volumes may show.
fn is_other(before: &Pod, now: &Pod) -> bool {
    before.metadata.labels != now.metadata.labels
        || before.metadata.annotations != now.metadata.annotations
        || before.spec != now.spec
}

type Outcome = (String, Result<Standing, SetUpError>);

struct Work {
    volumes: Arc<Volumes>,
    pod: watch::Receiver<Arc<Pod>>,
    facts: Arc<PodFacts>,
    schedule: Schedule,
    /// What the log was told of each volume.
    troubles: HashMap<String, Repeated>,
    news: watch::Sender<()>,
    changed: Arc<Notify>,
}

impl Work {
    async fn run(mut self, stop: CancellationToken) {
        let mut running: FuturesUnordered<BoxFuture<'static, Outcome>> = FuturesUnordered::new();
        let uid = self.pod.borrow_and_update().metadata.uid.clone().unwrap_or_default();
        if let Err(error) = self.volumes.adopt(&uid).await {
            tracing::warn!(%error, uid, "what an earlier kubelet set up is set up again");
        }
        // The worker may have asked before they were known, and none of them will be news later.
        if self.volumes.has_all(&self.pod.borrow()) {
            self.news.send_replace(());
            self.changed.notify_one();
        }
        loop {
            let (pod, now) = (self.pod.borrow().clone(), Instant::now());
            let places = self.volumes.places(&uid);
            for name in used(&pod) {
                self.schedule.want(name, places.contains_key(name), now);
            }
            let next = self.schedule.next(now);
            for name in next.due {
                self.schedule.begins(&name);
                running.push(self.one(&pod, name));
            }
            let until = next.wake_at.map(tokio::time::Instant::from_std);
            let time = async {
                match until {
                    Some(until) => tokio::time::sleep_until(until).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some((name, outcome)) = running.next() => self.note(&uid, &name, outcome).await,
                Ok(()) = self.pod.changed() => {
                    let newer = self.pod.borrow_and_update().clone();
                    if newer.metadata.annotations != pod.metadata.annotations {
                        // How people ask for the newest contents at once.
                        let namespace = newer.metadata.namespace.as_deref().unwrap_or_default();
                        self.volumes.cluster.forget(namespace);
                    }
                    self.schedule.pod_changes(Instant::now());
                }
                () = time => {}
            }
        }
        let rest = async { while running.next().await.is_some() {} };
        // Drivers and servers that do not answer are left to themselves.
        let _ = tokio::time::timeout(LAST_WORK, rest).await;
    }

    fn one(&self, pod: &Arc<Pod>, name: String) -> BoxFuture<'static, Outcome> {
        let (volumes, pod, facts) = (self.volumes.clone(), pod.clone(), self.facts.clone());
        let work = async move {
            let outcome = volumes.set_up(&pod, &facts, &name).await;
            (name, outcome)
        };
        work.boxed()
    }

    async fn note(&mut self, uid: &str, name: &str, outcome: Result<Standing, SetUpError>) {
        let pod = self.pod.borrow().clone();
        let trouble = self.troubles.entry(name.to_owned()).or_insert_with(|| {
            let remedy = "see the pod's events; what was there before stays as it was";
            Repeated::new("keep a pod's volume as it should be", remedy)
        });
        match outcome {
            Ok(standing) => {
                trouble.succeeded();
                self.schedule.stands(name, standing.lasts, Instant::now());
                if !self.volumes.note(uid, name, standing.place) {
                    return;
                }
                self.news.send_replace(());
                if self.volumes.has_all(&pod) {
                    self.changed.notify_one();
                    if let Err(error) = self.volumes.remember(uid).await {
                        tracing::warn!(%error, pod = pod_text(&pod), "the next kubelet will not know the pod's volumes");
                    }
                }
            }
            Err(error) => {
                self.schedule.fails(name, Instant::now());
                // With a pod go the objects that it was made with, and nobody has to hear of that.
                if pod.metadata.deletion_timestamp.is_none() {
                    let text = error.to_string();
                    let cluster = &self.volumes.cluster;
                    cluster.event(&pod, EventKind::Warning, "FailedMount", &text);
                    trouble.failed(&format!("{}: {text}", pod_text(&pod)));
                }
            }
        }
    }
}
