//! Limits how often the status of one Ingress, Gateway or route is written when the write is rejected or overwritten.

use std::collections::HashMap;
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use api::ObjectKey;
use api::core::v1::ObjectReference;
use api::meta::ObjectMeta;
use client::{Client, EventRecorder, EventType};
use controller::WRITE_BUDGET_EXHAUSTED;
use controller::budget::{BudgetLimits, WriteBudget, is_refusal};
use daemon::metrics::RegistryExt;
use parking_lot::Mutex;
use prometheus::{IntCounter, Registry};
use tokio::time::Instant;

/// How often the budgets of objects that are no longer written are dropped.
const PRUNE_PERIOD: Duration = Duration::from_secs(60);
/// Only writes of the same status count, so the burst can be small.
const LIMITS: BudgetLimits = BudgetLimits {
    burst: 10,
    ..BudgetLimits::DEFAULT
};

/// A pending status write for an object.
#[derive(Clone, Debug)]
pub(crate) struct StatusWrite {
    about: ObjectReference,
    key: (&'static str, ObjectKey),
    content: u64,
}

impl StatusWrite {
    /// `wanted` is the gateway's part of the status.
    pub(crate) fn new(api_version: String, resource: &'static str, object: &ObjectMeta, wanted: &impl Debug) -> Self {
        let mut hasher = DefaultHasher::new();
        (&object.uid, object.generation, format!("{wanted:?}")).hash(&mut hasher);
        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        StatusWrite {
            about: ObjectReference {
                api_version: Some(api_version),
                kind: Some(kind_of(resource).to_owned()),
                namespace: object.namespace.clone().filter(|namespace| !namespace.is_empty()),
                name: object.name.clone(),
                uid: object.uid.clone(),
                ..ObjectReference::default()
            },
            key: (resource, ObjectKey::new(text(&object.namespace), text(&object.name))),
            content: hasher.finish(),
        }
    }
}

fn kind_of(resource: &str) -> &str {
    match resource {
        "ingresses" => "Ingress",
        "gatewayclasses" => "GatewayClass",
        "gateways" => "Gateway",
        "listenersets" => "ListenerSet",
        "httproutes" => "HTTPRoute",
        "grpcroutes" => "GRPCRoute",
        "tlsroutes" => "TLSRoute",
        "tcproutes" => "TCPRoute",
        "udproutes" => "UDPRoute",
        "backendtlspolicies" => "BackendTLSPolicy",
        other => other,
    }
}

/// The budget of each object, for its last desired status. A different status or spec starts with a full budget.
#[derive(Debug, Default)]
struct StatusBudgets {
    budgets: HashMap<(&'static str, ObjectKey), (u64, WriteBudget)>,
    pruned_at: Option<Instant>,
}

impl StatusBudgets {
    fn is_paused(&self, write: &StatusWrite, now: Instant) -> bool {
        let budget = self.budgets.get(&write.key);
        budget.is_some_and(|(content, budget)| *content == write.content && budget.wait(now).is_some())
    }

    /// Records an outcome. Returns a warning the first time there is a problem.
    fn record(
        &mut self,
        write: &StatusWrite,
        outcome: &client::Result<()>,
        now: Instant,
    ) -> Option<(&'static str, String)> {
        if self.pruned_at.is_none_or(|at| now >= at + PRUNE_PERIOD) {
            self.pruned_at = Some(now);
            self.budgets.retain(|_, (_, budget)| !budget.is_idle(now));
        }
        let fresh = || (write.content, WriteBudget::new(LIMITS));
        let budget = self.budgets.entry(write.key.clone()).or_insert_with(fresh);
        if budget.0 != write.content {
            *budget = fresh();
        }
        match outcome {
            Ok(()) if budget.1.written(now) => {
                let message = "Another controller or a mutating admission webhook keeps overwriting this status, so the gateway has slowed \
                               down its updates. Give the object a class that only one controller serves";
                Some((WRITE_BUDGET_EXHAUSTED, message.to_owned()))
            }
            Err(error) if is_refusal(error) && budget.1.refused(now).first => {
                let message =
                    format!("The API server rejected the status update, which is retried with back-off: {error}");
                Some(("FailedStatusUpdate", message))
            }
            _ => None,
        }
    }
}

pub(crate) struct StatusBudget {
    ledger: Mutex<StatusBudgets>,
    events: EventRecorder,
    pauses: IntCounter,
}

impl StatusBudget {
    /// Registers the metric.
    ///
    /// # Errors
    ///
    /// If its name is already registered.
    pub(crate) fn new(client: &Client, host: &str, registry: &Registry) -> prometheus::Result<Self> {
        let pauses = registry.int_counter(
            "gateway_status_write_pauses_total",
            "Number of times the status updates of an object were paused because they were rejected or overwritten.",
        )?;
        Ok(StatusBudget {
            ledger: Mutex::default(),
            events: EventRecorder::new(client, "keelson-gateway", host),
            pauses,
        })
    }

    /// Awaits `request` unless the object is paused. The caller tries again at its next periodic pass.
    pub(crate) async fn write(&self, write: StatusWrite, request: impl Future<Output = client::Result<()>>) {
        if self.ledger.lock().is_paused(&write, Instant::now()) {
            return;
        }
        let outcome = request.await;
        let ((resource, key), now) = (&write.key, Instant::now());
        if let Err(error) = &outcome {
            tracing::debug!(resource, %key, %error, "cannot write the status");
        }
        let mut ledger = self.ledger.lock();
        if let Some((reason, message)) = ledger.record(&write, &outcome, now) {
            tracing::warn!(resource, %key, "{message}");
            self.events
                .event_about(write.about.clone(), EventType::Warning, reason, message);
        }
        if ledger.is_paused(&write, now) {
            self.pauses.inc();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(address: &str) -> StatusWrite {
        StatusWrite::new(
            "networking.k8s.io/v1".into(),
            "ingresses",
            &ObjectMeta::default(),
            &address,
        )
    }

    /// Tries 20 times a second for ten minutes. Returns the requests of the last minute and the reasons of all warnings.
    fn retry_for_ten_minutes(outcome: &client::Result<()>) -> (usize, Vec<&'static str>) {
        let (mut ledger, start, same) = (StatusBudgets::default(), Instant::now(), write("192.0.2.1"));
        let (mut requests, mut warnings) = (0, Vec::new());
        for tick in 0..12_000 {
            let now = start + Duration::from_millis(50 * tick);
            if !ledger.is_paused(&same, now) {
                requests += usize::from(tick >= 10_800);
                warnings.extend(ledger.record(&same, outcome, now).map(|(reason, _)| reason));
            }
            assert!(
                !ledger.is_paused(&write("192.0.2.2"), now),
                "a new status is never delayed"
            );
        }
        (requests, warnings)
    }

    #[test]
    fn overwritten_status_is_written_six_times_a_minute() {
        assert_eq!(retry_for_ten_minutes(&Ok(())), (6, vec![WRITE_BUDGET_EXHAUSTED]));
    }

    #[test]
    fn rejected_status_is_retried_once_a_minute() {
        let refused = Err(api::Error::bad_request("denied").into());
        assert_eq!(retry_for_ten_minutes(&refused), (1, vec!["FailedStatusUpdate"]));
    }
}
