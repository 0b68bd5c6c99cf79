//! HorizontalPodAutoscaler controller: scales a target so that its metrics reach their target values.
//!
//! [`plan`] decides; this module reads the target's scale, pods and metrics, updates the scale and writes the status.
//! Every autoscaler is reconciled once per period, regardless of the last result.

pub(crate) mod kinds;
mod limits;
mod plan;
mod pod_groups;
mod proposal;
mod replicas;
mod requests;
mod samples;
mod selection;
mod sources;
mod status;

pub use plan::AutoscalerSettings;
pub use pod_groups::StartupPeriods;

use std::collections::BTreeMap;
use std::sync::Arc;

use api::autoscaling::v1::Scale;
use api::autoscaling::v2::HorizontalPodAutoscaler;
use api::labels::Selector;
use api::{Object, ObjectKey};
use client::{Client, DynamicApi, Event, EventRecorder, EventType};
use controller::{Action, Error};
use jiff::Timestamp;
use parking_lot::Mutex;

use self::limits::ScalingHistory;
use self::plan::{AutoscalerState, Measurement, Rescale, ScalingMode, current_replicas, plan, scaling_mode, spec};
use self::selection::SelectorError;
use self::sources::MetricsClient;
use self::status::StatusBuilder;
use kube_controller_manager_shared::clock::Now;
use kube_controller_manager_shared::label_index::select_pods;
use kube_controller_manager_shared::semantic;
use kube_controller_manager_shared::setup::{Caches, ControllerSetup};

/// Attempts for a scale update that conflicts.
const MAX_SCALE_ATTEMPTS: usize = 5;

pub fn start(setup: &mut ControllerSetup, settings: AutoscalerSettings, workers: usize) {
    let queue = setup.queue("horizontalpodautoscaler");
    let handler_queue = queue.clone();
    setup.informers.autoscalers.on_event(move |event| {
        // Status writes must not trigger an early reconcile.
        if !matches!(event, Event::Updated { old, new } if old.spec == new.spec) {
            handler_queue.add(event.object().key());
        }
    });
    let client = setup.client.clone();
    let events = setup.events("horizontal-pod-autoscaler");
    setup.run("horizontalpodautoscaler", queue, workers, move |caches| {
        let autoscalers = Arc::new(HorizontalController {
            sources: MetricsClient::new(client.clone(), caches.definitions.clone()),
            client,
            events,
            caches,
            settings,
            cache: Mutex::default(),
        });
        move |key| {
            let autoscalers = autoscalers.clone();
            async move { autoscalers.reconcile(key).await }
        }
    });
}

struct HorizontalController {
    client: Client,
    events: EventRecorder,
    caches: Caches,
    sources: MetricsClient,
    settings: AutoscalerSettings,
    cache: Mutex<AutoscalerCache>,
}

/// State kept between reconciles.
#[derive(Default)]
struct AutoscalerCache {
    histories: BTreeMap<ObjectKey, ScalingHistory>,
    /// The targets' pod selectors.
    selectors: BTreeMap<ObjectKey, Selector>,
}

impl HorizontalController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(autoscaler) = self.caches.autoscalers.get(&key) else {
            let mut state = self.cache.lock();
            state.histories.remove(&key);
            state.selectors.remove(&key);
            return Ok(Action::Done);
        };
        let mut report = StatusBuilder::new(&autoscaler, Timestamp::now());
        match self.target(&autoscaler).await {
            Ok((resource, scale)) => self.scale(&autoscaler, &resource, scale, &mut report).await,
            Err(why) => report.get_scale_failed(&why),
        }
        for notice in &report.events {
            self.events
                .event(&*autoscaler, notice.kind, notice.reason, &*notice.message);
        }
        self.write_status(&autoscaler, &report).await;
        Ok(Action::RequeueAfter(self.settings.sync_period))
    }

    /// The target's resource and its scale.
    async fn target(&self, autoscaler: &HorizontalPodAutoscaler) -> Result<(DynamicApi, Scale), String> {
        let target = &spec(autoscaler).scale_target_ref;
        let version = target.api_version.as_deref().unwrap_or_default();
        let resource = kinds::resource(version, &target.kind, &self.caches.definitions.list())?;
        let resource = self.client.dynamic(&resource);
        let scale = resource.scale(autoscaler.namespace(), &target.name).await;
        scale.map(|scale| (resource, scale)).map_err(|error| error.to_string())
    }

    /// Scales the target to its desired replicas.
    async fn scale(
        &self,
        autoscaler: &HorizontalPodAutoscaler,
        resource: &DynamicApi,
        scale: Scale,
        report: &mut StatusBuilder,
    ) {
        let key = autoscaler.key();
        let before = current_replicas(&scale);
        let measurement = match scaling_mode(spec(autoscaler), before, report) {
            ScalingMode::Measured => self.measure(autoscaler, &scale).await,
            ScalingMode::Paused | ScalingMode::Bounded { .. } => Ok(Measurement::default()),
        };
        let seen = AutoscalerState {
            autoscaler,
            scale: &scale,
            measurement: &measurement,
        };
        let now = Now::read();
        let change = {
            let mut state = self.cache.lock();
            let history = state.histories.entry(key.clone()).or_default();
            plan(&seen, self.settings, history, report, now)
        };
        let Some(Rescale { replicas, why }) = change else {
            return;
        };
        // Recorded first: without the condition, a target at zero counts as stopped by a user and is never scaled up.
        if replicas == 0 {
            report.set_scaled_to_zero(true);
            if !self.write_status(autoscaler, report).await {
                return;
            }
        }
        match rescale(resource, scale, replicas).await {
            Ok(()) => {
                tracing::info!(from = before, to = replicas, why, "scaled");
                report.scaled(replicas, &why);
                if let (Some(behavior), Some(history)) =
                    (&spec(autoscaler).behavior, self.cache.lock().histories.get_mut(&key))
                {
                    history.record_scale_event(behavior, before, replicas, now.monotonic);
                }
            }
            Err(error) => report.rescale_failed(replicas, &why, &error.to_string()),
        }
    }

    /// Fetches the target's pods and metrics.
    async fn measure(&self, autoscaler: &HorizontalPodAutoscaler, scale: &Scale) -> Result<Measurement, SelectorError> {
        let key = autoscaler.key();
        let text = scale.status.as_ref().and_then(|status| status.selector.as_deref());
        let text = text.unwrap_or_default();
        let selector = selection::parse(text)?;
        selection::check_metric_count(spec(autoscaler).metrics.as_ref().map_or(0, Vec::len))?;
        let pods = select_pods(&self.caches.pods, &key.namespace, &selector);
        {
            let mut state = self.cache.lock();
            state.selectors.insert(key.clone(), selector.clone());
            let other_selectors = state
                .selectors
                .iter()
                .filter(|(other, _)| other.namespace == key.namespace);
            selection::check_unambiguous(text, &pods, other_selectors)?;
        }
        let metrics = spec(autoscaler).metrics.as_deref().unwrap_or_default();
        let answers = self.sources.fetch_all(metrics, &key.namespace, &selector).await;
        Ok(Measurement { pods, answers })
    }

    /// Returns whether the API server has the status.
    async fn write_status(&self, autoscaler: &HorizontalPodAutoscaler, report: &StatusBuilder) -> bool {
        let mut written = HorizontalPodAutoscaler {
            status: Some(report.status.clone()),
            ..autoscaler.clone()
        };
        if semantic::equal(autoscaler, &written) {
            return true;
        }
        let api = self.client.api::<HorizontalPodAutoscaler>();
        let mut outcome = api.update_status(&written).await;
        if outcome.as_ref().is_err_and(client::Error::is_conflict) {
            // Another field changed. Only this controller writes the status, and the last scale time never goes
            // backwards.
            outcome = match api.get(autoscaler.namespace(), autoscaler.name()).await {
                Ok(latest) => {
                    let mut status = written.status.take().unwrap_or_default();
                    let last = latest.status.as_ref().and_then(|status| status.last_scale_time.clone());
                    status.last_scale_time = status.last_scale_time.max(last);
                    written = latest;
                    written.status = Some(status);
                    api.update_status(&written).await
                }
                Err(error) => Err(error),
            };
        }
        if let Err(error) = &outcome
            && !error.is_not_found()
        {
            tracing::debug!(%error, "cannot write status");
            self.events
                .event(autoscaler, EventType::Warning, "FailedUpdateStatus", error.to_string());
        }
        outcome.is_ok()
    }
}

/// Sets the replicas, retrying on conflicts.
async fn rescale(resource: &DynamicApi, mut scale: Scale, replicas: i32) -> client::Result<()> {
    let mut tries = 1;
    loop {
        scale.spec.get_or_insert_default().replicas = Some(replicas);
        match resource.update_scale(&scale).await {
            Err(error) if error.is_conflict() && tries < MAX_SCALE_ATTEMPTS => {
                tries += 1;
                scale = resource.scale(scale.namespace(), scale.name()).await?;
            }
            outcome => return outcome.map(drop),
        }
    }
}
