//! Runs the fencer's passes and the tests of the fence devices, once the cluster has the key `fencing`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use api::ObjectKey;
use api::core::v1::Node;
use client::{Cache, EventRecorder, Informer, ListParams};
use controller::{Action, Queue};
use daemon::failure_log::FailureLog;
use keelson_host::cluster::api::{ApiClient, status_code};
use keelson_host::cluster::config_sealed::SealedValue;
use keelson_host::cluster::nodes;
use keelson_host::config::fencing::FencingSettings;
use keelson_host::system::block_on;
use keelson_host::system::fence_agent::FenceDevice;
use parking_lot::Mutex;

use super::devices;
use super::fencer::{Fencer, Pass, pause_after};
use super::host::ThisHost;
use super::metrics::FencingMetrics;
use super::state::{FENCED_LABEL, LOST};
use super::supervision::{Progress, supervised};
use crate::applied_keys::AppliedKeys;
use crate::context::Context;
use crate::legacy::fencing::Credentials;

const NAME: &str = "fencing";
const DEVICE_TASK: &str = "fence devices";
/// How often to look for new settings, which are tested at once.
const SETTINGS_INTERVAL: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_secs(6 * 3600);
const RECHECK_INTERVAL: Duration = Duration::from_secs(900);
/// The longest pause between passes while the informers cannot report a lost node.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) fn start(context: &Context) {
    if context.node.raft_id.is_none() {
        return;
    }
    let context = context.clone();
    daemon::tasks::spawn_critical(DEVICE_TASK, async move {
        context.shutdown.run_until(run(&context)).await;
    });
}

async fn run(context: &Context) {
    let mut keys = AppliedKeys::default();
    while !keys.get().fencing.is_set() {
        tokio::time::sleep(SETTINGS_INTERVAL).await;
    }
    let metrics = FencingMetrics::register(&context.registry).expect("the metrics are valid and registered once");
    start_controller(context, metrics.clone());
    check_devices_regularly(context, keys, &metrics).await;
}

/// All nodes share one key, because `fencing.maxNodes` ties their steps together.
fn start_controller(context: &Context, metrics: FencingMetrics) {
    let queue = context.queue(NAME);
    queue.add(cluster_key());
    let controller = Arc::new(Mutex::new(FencingController {
        context: context.clone(),
        watched: [LOST, FENCED_LABEL].map(|label| watch_nodes(context, label, queue.clone())),
        events: EventRecorder::new(&context.client, "keelson-fencing", &context.node.name),
        metrics,
        fencer: Fencer::new(context.node.name.clone()),
        credentials: Credentials::default(),
        failures: FailureLog::new("fence lost nodes", "run `keelson status` on this node"),
    }));
    let reconcile = move |_| {
        let controller = Arc::clone(&controller);
        async move {
            let pause = supervised(NAME, move |progress| controller.lock().reconcile(progress)).await;
            // Never an error, because the queue's backoff would delay fencing after an outage of the API.
            Ok(Action::RequeueAfter(pause))
        }
    };
    context.run(NAME, queue, std::future::ready(()), reconcile);
}

fn cluster_key() -> ObjectKey {
    ObjectKey::new("", "cluster")
}

/// The informer only triggers passes. They read from the API server, because a cached Node may have returned since.
fn watch_nodes(context: &Context, label: &str, queue: Queue<ObjectKey>) -> Cache<Node> {
    Informer::<Node>::new(&context.client, &ListParams::default().labels(label))
        .best_effort()
        .on_event(move |_| queue.add(cluster_key()))
        .start(&context.shutdown)
}

struct FencingController {
    context: Context,
    watched: [Cache<Node>; 2],
    events: EventRecorder,
    metrics: FencingMetrics,
    fencer: Fencer,
    credentials: Credentials,
    failures: FailureLog,
}

impl FencingController {
    /// Returns the time until the next pass.
    fn reconcile(&mut self, progress: &Progress) -> Duration {
        let outcome = self.credentials.with_client(self.context.rest(), |api| {
            let host = ThisHost {
                api,
                events: &self.events,
                metrics: &self.metrics,
                progress,
            };
            block_on(self.fencer.pass(&host))?
        });
        self.metrics.set_fenced_nodes(self.fencer.fenced_nodes());
        match &outcome {
            Ok(_) => self.failures.succeeded(),
            // Another control plane node was faster.
            Err(error) if status_code(error) == Some(409) => (),
            Err(error) => self.failures.failed(&format_args!("{error:#}")),
        }
        let is_watching = !self.credentials.is_refused() && self.watched.iter().all(Cache::has_synced);
        if matches!(outcome, Ok(Pass::Idle)) {
            // Not sooner, because each refusal restarts the fencer's timers.
            self.credentials.retry_own();
        }
        let pause = pause_after(&outcome);
        if is_watching { pause } else { pause.min(POLL_INTERVAL) }
    }
}

async fn check_devices_regularly(context: &Context, mut keys: AppliedKeys, metrics: &FencingMetrics) {
    let failures = FailureLog::new("test the fence devices", "run `keelson fencing check` on this node");
    let mut checked = None;
    let mut next = Instant::now();
    loop {
        let sealed = keys.get().fencing.clone();
        if checked.as_ref() != Some(&sealed) || Instant::now() >= next {
            let own = context.rest();
            let settings = sealed.clone();
            let check = move |progress: &Progress| {
                Credentials::default().with_client(own, |api| check_devices(api, &settings, progress))
            };
            match supervised(DEVICE_TASK, check).await {
                Ok(failed) => {
                    failures.succeeded();
                    next = Instant::now() + if failed == 0 { CHECK_INTERVAL } else { RECHECK_INTERVAL };
                    checked = Some(sealed);
                }
                Err(error) => failures.failed(&format_args!("{error:#}")),
            }
        }
        // Read back, because `keelson fencing check` also updates the result.
        metrics.set_device_failures(devices::problems().len());
        tokio::time::sleep(SETTINGS_INTERVAL).await;
    }
}

/// Returns the number of nodes that failed.
fn check_devices(api: &ApiClient, sealed: &SealedValue, progress: &Progress) -> Result<usize> {
    let settings: Option<FencingSettings> = block_on(sealed.load(api))??;
    let settings = settings.unwrap_or_default();
    let nodes = block_on(nodes::list(api))??;
    // A node's devices are tested one after another.
    let time_of_node = |name: &String| {
        FenceDevice::of_node(&settings, name)
            .iter()
            .map(|device| device.timeout)
            .sum()
    };
    let longest: Duration = settings.nodes.keys().map(time_of_node).max().unwrap_or_default();
    progress.allow(longest);
    devices::check(&settings, &nodes, |_, _| progress.allow(longest))
}
