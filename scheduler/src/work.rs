//! The loop: tells the scheduler what is heard, has it decide, and hands its decisions to those that carry them out.

use std::sync::Arc;
use std::time::Duration;

use api::Object;
use api::core::v1::PersistentVolumeClaim;
use client::{Cache, Client, EventRecorder};
use daemon::Shutdown;
use daemon::repeated::Repeated;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::bind::{Binder, Order};
use crate::config::Config;
use crate::cycle::Placer;
use crate::device_binding;
use crate::explainer::{Explainer, Explanation};
use crate::extender::Consultant;
use crate::metrics::Metrics;
use crate::pages::Question;
use crate::placers::Placers;
use crate::preemptor::Preemptor;
use crate::profile::Profile;
use crate::queue::Queue;
use crate::scheduler::{Decision, Input, Scheduler};

/// Pods waiting to have explained why they wait; more go without, and are explained at their next try.
const EXPLANATIONS: usize = 1024;
/// Decisions that wait to be written; with more the scheduler waits for the API server, and decides by what is true then.
const ORDERS: usize = 4096;
const API_REMEDY: &str = "see that kube-apiserver runs and lets the scheduler write";
/// Cycles between two looks at what happened meanwhile.
const CYCLES: usize = 64;

/// What the scheduler hears, and what people ask.
#[derive(Debug)]
pub struct Heard {
    /// From informers and from the binder.
    pub inputs: mpsc::UnboundedReceiver<Input>,
    /// From the pages.
    pub questions: mpsc::Receiver<Question>,
}

/// The scheduler and what carries out its decisions.
pub struct Work {
    client: Client,
    scheduler: Scheduler,
    metrics: Metrics,
    orders: mpsc::Sender<Order>,
    explanations: mpsc::Sender<Explanation>,
    binder: tokio::task::JoinHandle<()>,
    preemptor: Arc<Preemptor>,
    extenders: Arc<Consultant>,
    inputs: mpsc::UnboundedSender<Input>,
}

impl Work {
    /// Starts those that carry out decisions.
    ///
    /// # Errors
    /// When the certificates for an extender cannot be used.
    pub fn start(
        client: &Client,
        config: &Config,
        inputs: mpsc::UnboundedSender<Input>,
        claims: Cache<PersistentVolumeClaim>,
        metrics: Metrics,
        shutdown: &Shutdown,
    ) -> anyhow::Result<Self> {
        let named = config.profiles.iter().map(|profile| {
            let (name, percentage) = (&profile.scheduler_name, profile.percentage_of_nodes_to_score);
            let placer = Placer::new(Profile::new(&profile.settings), percentage);
            tracing::info!(name, profile = ?placer.profile(), "scheduling");
            (name.clone(), placer)
        });
        let placers = Placers::new(named.collect());
        let component = config.scheduler_names().first().copied().unwrap_or("default-scheduler");
        let events = EventRecorder::new(client, component, "");
        let extenders = Arc::new(Consultant::new(client.clone(), &config.extenders)?);
        let (orders, ordered) = mpsc::channel(ORDERS);
        let (explanations, explained) = mpsc::channel(EXPLANATIONS);
        let binder = Binder {
            explanations: explanations.clone(),
            client: client.clone(),
            events: events.clone(),
            outcomes: inputs.clone(),
            metrics: metrics.clone(),
            claims,
            extenders: extenders.clone(),
            trouble: Repeated::new("bind pods to their nodes", API_REMEDY),
        };
        let binder = daemon::tasks::vital("binder", binder.run(ordered, shutdown.clone()));
        daemon::tasks::vital(
            "explainer",
            Explainer {
                client: client.clone(),
                events: events.clone(),
                trouble: Repeated::new("tell in a pod's status why it waits", API_REMEDY),
            }
            .run(explained),
        );
        let preemptor = Preemptor {
            client: client.clone(),
            events,
            outcomes: inputs.clone(),
            trouble: Repeated::new("have less important pods make room", API_REMEDY),
        };
        let scheduler = Scheduler::new(placers, Queue::new(config.backoff)).with_extenders(config.extenders.clone());
        Ok(Self {
            client: client.clone(),
            scheduler,
            metrics,
            orders,
            explanations,
            binder,
            preemptor: Arc::new(preemptor),
            extenders,
            inputs,
        })
    }

    /// Hears and decides nothing, for as long as another scheduler leads: it is ready when it is its turn, and nothing piles up.
    pub async fn follow(&mut self, heard: &mut Heard) {
        loop {
            tokio::select! {
                Some(question) = heard.questions.recv() => answer(&mut self.scheduler, question),
                Some(input) = heard.inputs.recv() => self.scheduler.hear(input, Instant::now()),
                else => return,
            }
        }
    }

    /// Hears and decides until shutdown.
    pub async fn schedule(&mut self, heard: &mut Heard, shutdown: &Shutdown) {
        loop {
            while let Ok(input) = heard.inputs.try_recv() {
                self.scheduler.hear(input, Instant::now());
            }
            while let Ok(question) = heard.questions.try_recv() {
                answer(&mut self.scheduler, question);
            }
            let mut cycles = 0;
            while cycles < CYCLES && self.orders.capacity() > 0 && self.cycle() {
                cycles += 1;
            }
            self.metrics.depth(self.scheduler.depth());
            if cycles == CYCLES {
                tokio::task::yield_now().await;
                if shutdown.is_requested() {
                    return;
                }
                continue;
            }
            let due = self
                .scheduler
                .next_due()
                .unwrap_or_else(|| Instant::now() + Duration::from_secs(60));
            let is_behind = self.orders.capacity() == 0;
            tokio::select! {
                () = shutdown.cancelled() => return,
                // Completes when there is room again, and takes none.
                _ = self.orders.reserve(), if is_behind => {}
                () = tokio::time::sleep_until(due), if !is_behind => {}
                Some(question) = heard.questions.recv() => answer(&mut self.scheduler, question),
                input = heard.inputs.recv() => match input {
                    Some(input) => self.scheduler.hear(input, Instant::now()),
                    None => return,
                },
            }
        }
    }

    /// One scheduling cycle; answers whether there was a pod to try.
    fn cycle(&mut self) -> bool {
        let begun = Instant::now();
        let Some(decision) = self.scheduler.decide(begun) else {
            return false;
        };
        self.metrics.attempt(begun.elapsed());
        match decision {
            Decision::Bind { queued, node, reserved } => {
                // There is room for it; only a binder that has stopped, at shutdown, misses it.
                let _ = self.orders.try_send(Order { queued, node, reserved });
            }
            Decision::Consult { pod, question, number } => {
                let (extenders, inputs) = (self.extenders.clone(), self.inputs.clone());
                daemon::spawn(async move {
                    let answer = extenders.ask(&pod, question).await;
                    // Only a scheduler that has stopped hears nothing.
                    let _ = inputs.send(Input::Answered { number, answer });
                });
            }
            Decision::Explain {
                queued,
                why,
                preemption,
                is_promised,
                returns,
            } => {
                if let Some(claim) = returns {
                    tracing::info!(pod = %queued.pod.key, claim = claim.name(), "a claim gives its devices back, to get some elsewhere");
                    let client = self.client.clone();
                    daemon::spawn(async move { device_binding::give_back(&client, &claim).await });
                }
                if let Some(preemption) = preemption {
                    tracing::info!(pod = %queued.pod.key, node = preemption.node, pods = preemption.victims.len(), "less important pods make room");
                    let (preemptor, pod) = (self.preemptor.clone(), queued.pod.clone());
                    daemon::spawn(async move { preemptor.preempt(&pod, &preemption).await });
                }
                self.metrics.unschedulable();
                tracing::debug!(pod = %queued.pod.key, %why, "pod fits nowhere");
                let _ = self.explanations.try_send(Explanation {
                    pod: queued.pod,
                    why: why.to_string(),
                    is_promised,
                    is_error: false,
                });
            }
        }
        true
    }

    /// Waits until bindings under way are written.
    pub async fn finish(self) {
        drop(self.orders);
        if let Err(error) = self.binder.await {
            tracing::error!(%error, "binder failed");
        }
    }
}

fn answer(scheduler: &mut Scheduler, question: Question) {
    // Who asked may have left.
    let _ = question.answer.send(scheduler.explain(&question.pod, Instant::now()));
}
