//! Priority and fairness: a request is classified by FlowSchema, queues at its priority level for a seat, and releases
//! it when the response is done. [`dispatch`], [`shares`], [`schema`] and [`shuffle`] are pure; this file and [`level`]
//! do the waiting.

pub(crate) mod call;
pub mod defaults;
pub(crate) mod dispatch;
mod estimate;
pub mod level;
mod metrics;
pub mod schema;
pub(crate) mod shares;
pub(crate) mod shuffle;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use daemon::metrics::RegistryExt;
use parking_lot::Mutex;
use prometheus::IntGauge;
use types::access::{RequestAttributes, UserInfo};

use dispatch::LimitResponse;
use level::{PriorityLevel, Seat};
use metrics::{FlowControlMetrics, FlowSchemaMetrics, QueuedGuard};
use schema::{FlowSchema, PriorityLevelConfig};
use shares::{LevelShare, SeatBounds};

pub use estimate::width;

/// The group whose requests never wait.
const MASTERS: &str = "system:masters";

pub(crate) const TOO_MANY_REQUESTS: &str = "Too many requests, please try again later.";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InflightLimits {
    /// Maximum concurrent reads. Added to the writes, it is the total of seats.
    pub reads: u32,
    /// Maximum number of concurrent writes.
    pub writes: u32,
    /// Whether priority and fairness is on; otherwise the two limits apply directly.
    pub fair: bool,
}

impl Default for InflightLimits {
    fn default() -> Self {
        Self {
            reads: 400,
            writes: 200,
            fair: true,
        }
    }
}

pub struct FlowControl {
    limits: InflightLimits,
    table: ArcSwap<FlowTable>,
    levels: Mutex<HashMap<String, Arc<PriorityLevel>>>,
    metrics: FlowControlMetrics,
    /// Queued writes and reads.
    queued: [IntGauge; 2],
}

#[derive(Default)]
struct FlowTable {
    /// In matching order.
    entries: Vec<FlowEntry>,
}

struct FlowEntry {
    schema: FlowSchema,
    config: Arc<PriorityLevelConfig>,
    level: Arc<PriorityLevel>,
    flow: FlowSchemaMetrics,
}

/// Admission to execute; released on drop.
pub(crate) struct FlowPermit {
    /// Released before the metrics are updated.
    seat: Option<Seat>,
    flow: Option<(FlowSchemaMetrics, u32, Instant)>,
    /// UIDs of the FlowSchema and the PriorityLevelConfiguration.
    pub uids: ClassificationUids,
    /// Time spent waiting for the seat.
    pub waited: Duration,
}

/// UIDs for response headers; empty without priority and fairness.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ClassificationUids {
    /// UID of the FlowSchema.
    pub schema: String,
    /// UID of the PriorityLevelConfiguration.
    pub level: String,
}

impl Drop for FlowPermit {
    fn drop(&mut self) {
        drop(self.seat.take());
        if let Some((flow, width, since)) = self.flow.take() {
            flow.record_finished(width, since.elapsed());
        }
    }
}

/// A rejected request: over the limit, or timed out in the queue.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TooManyRequests(pub ClassificationUids);

impl FlowControl {
    /// Uses the default configuration until the objects are read.
    ///
    /// # Errors
    ///
    /// If a metric is registered twice.
    pub fn new(limits: InflightLimits, registry: &prometheus::Registry) -> Result<Self, prometheus::Error> {
        let queued = registry.int_gauge_vec(
            "apiserver_current_inqueue_requests",
            "Requests currently waiting in any queue.",
            &["request_kind"],
        )?;
        let control = Self {
            queued: ["mutating", "readOnly"].map(|kind| queued.with_label_values(&[kind])),
            limits,
            table: ArcSwap::default(),
            levels: Mutex::default(),
            metrics: FlowControlMetrics::new(registry)?,
        };
        if limits.fair {
            let read =
                |objects: Vec<serde_json::Value>| objects.iter().map(PriorityLevelConfig::read).collect::<Vec<_>>();
            let schemas = defaults::flow_schemas().iter().map(FlowSchema::read).collect();
            control.configure(schemas, read(defaults::levels()));
        } else {
            control.configure_max_inflight(&[("reads", limits.reads), ("writes", limits.writes)]);
        }
        Ok(control)
    }

    /// Whether levels and queues are used.
    pub fn is_fair(&self) -> bool {
        self.limits.fair
    }

    /// Configures two levels without queues.
    fn configure_max_inflight(&self, bounds: &[(&str, u32)]) {
        for (name, limit) in bounds {
            // A flag value of 0 means no limit, as upstream.
            let limit = if *limit == 0 { u32::MAX } else { *limit };
            let level = Arc::new(PriorityLevel::default());
            level.configure(
                LimitResponse::Reject,
                SeatBounds {
                    nominal: limit,
                    lower: limit,
                    upper: limit,
                },
            );
            self.levels.lock().insert((*name).to_owned(), level);
        }
    }

    /// Applies a configuration. Queued requests keep their positions.
    pub fn configure(&self, mut schemas: Vec<FlowSchema>, levels: Vec<PriorityLevelConfig>) {
        schemas.sort_by(|a, b| (a.precedence, &a.name).cmp(&(b.precedence, &b.name)));
        let total = self.limits.reads.saturating_add(self.limits.writes);
        let shares: Vec<LevelShare> = levels.iter().map(|level| level.share).collect();
        let mut kept = self.levels.lock();
        let mut by_name = HashMap::new();
        for (config, bounds) in levels.into_iter().zip(shares::bounds(&shares, total)) {
            let level = kept.entry(config.name.clone()).or_default().clone();
            level.configure(config.policy, bounds);
            self.metrics.bounds(&config.name, &bounds);
            self.metrics.current(&config.name, level.limit());
            by_name.insert(config.name.clone(), (Arc::new(config), level));
        }
        kept.retain(|name, _| by_name.contains_key(name));
        let entries = schemas.into_iter().filter_map(|schema| {
            let (config, level) = by_name.get(&schema.level)?.clone();
            let flow = self.metrics.flow(&schema.name, &config.name);
            Some(FlowEntry {
                schema,
                config,
                level,
                flow,
            })
        });
        self.table.store(Arc::new(FlowTable {
            entries: entries.collect(),
        }));
    }

    /// Redivides the seats by recent demand. Call it every [`level::PERIOD`].
    pub fn adjust(&self) {
        let levels: Vec<(String, Arc<PriorityLevel>)> = self
            .levels
            .lock()
            .iter()
            .map(|(name, level)| (name.clone(), level.clone()))
            .collect();
        let wanted: Vec<_> = levels.iter().map(|(_, level)| level.take_demand()).collect();
        let total = self.limits.reads.saturating_add(self.limits.writes);
        for ((name, level), seats) in levels.iter().zip(shares::fair(&wanted, total)) {
            level.set_limit(seats);
            self.metrics.current(name, seats);
        }
    }

    /// Waits for seats. `width` maps the level's nominal seats to the seats needed.
    ///
    /// # Errors
    ///
    /// The request is rejected or times out.
    pub(crate) async fn admit(
        &self,
        user: &UserInfo,
        attributes: &RequestAttributes,
        width: impl Fn(u32) -> u32,
    ) -> Result<FlowPermit, TooManyRequests> {
        if !self.limits.fair {
            return self.admit_bounded(user, attributes);
        }
        let table = self.table.load_full();
        let Some(entry) = table
            .entries
            .iter()
            .find(|entry| entry.schema.matches(user, attributes))
        else {
            // The catch-all schemas were deleted; the controller restores them.
            return Ok(FlowPermit {
                seat: None,
                flow: None,
                uids: ClassificationUids::default(),
                waited: Duration::ZERO,
            });
        };
        let uids = ClassificationUids {
            schema: entry.schema.uid.clone(),
            level: entry.config.uid.clone(),
        };
        let arrived = Instant::now();
        let (width, seat) = if entry.config.exempt {
            (1, None)
        } else {
            let width = width(entry.level.nominal());
            let hash = shuffle::hash(&entry.schema.name, entry.schema.distinguisher(user, attributes));
            let of_kind = &self.queued[usize::from(is_read(&attributes.verb))];
            let queued = (entry.flow.queued(), QueuedGuard::new(of_kind));
            let seat = entry.level.seat(hash, width).await;
            drop(queued);
            match seat {
                Ok(seat) => (width, Some(seat)),
                Err(refusal) => {
                    entry.flow.record_rejected(refusal, arrived.elapsed());
                    return Err(TooManyRequests(uids));
                }
            }
        };
        let waited = arrived.elapsed();
        entry.flow.record_started(width, waited);
        Ok(FlowPermit {
            seat,
            flow: Some((entry.flow.clone(), width, Instant::now())),
            uids,
            waited,
        })
    }

    fn admit_bounded(&self, user: &UserInfo, attributes: &RequestAttributes) -> Result<FlowPermit, TooManyRequests> {
        let permit = |seat| FlowPermit {
            seat,
            flow: None,
            uids: ClassificationUids::default(),
            waited: Duration::ZERO,
        };
        if user.in_group(MASTERS) {
            return Ok(permit(None));
        }
        let name = if is_read(&attributes.verb) { "reads" } else { "writes" };
        let level = self.levels.lock().get(name).cloned();
        match level.map(|level| level.seat_now()) {
            Some(Ok(seat)) => Ok(permit(Some(seat))),
            Some(Err(_)) => Err(TooManyRequests(ClassificationUids::default())),
            None => Ok(permit(None)),
        }
    }
}

/// True for verbs that change nothing.
fn is_read(verb: &str) -> bool {
    matches!(verb, "get" | "list" | "watch" | "head")
}

#[cfg(test)]
mod tests;
