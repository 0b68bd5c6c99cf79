//! Sends spans to a collector over OTLP/gRPC, in batches.

use std::sync::OnceLock;
use std::time::Duration;

use daemon::failure_log::FailureLog;
use proto::otlp::trace_service_client::TraceServiceClient;
use proto::otlp::{ExportTraceServiceRequest, Resource, ResourceSpans, ScopeSpans, Span};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tonic::transport::{Channel, Endpoint};

use crate::text_attribute;

const MILLION: u32 = 1_000_000;
/// Further spans are dropped, so that a slow collector delays no request.
const MAX_QUEUED_SPANS: usize = 2048;
const MAX_BATCH: usize = 512;
const BATCH_DELAY: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) static EXPORTER: OnceLock<Exporter> = OnceLock::new();

pub(crate) struct Exporter {
    queue: mpsc::Sender<Span>,
    rate_per_million: u32,
}

impl Exporter {
    pub(crate) fn samples(&self) -> bool {
        rand::random_ratio(self.rate_per_million, MILLION)
    }

    pub(crate) fn send(&self, span: Span) {
        let _ = self.queue.try_send(span);
    }
}

/// The settings of upstream's TracingConfiguration.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TracingConfiguration {
    endpoint: String,
    sampling_rate_per_million: u32,
}

impl Default for TracingConfiguration {
    fn default() -> Self {
        Self {
            endpoint: "localhost:4317".into(),
            sampling_rate_per_million: 0,
        }
    }
}

impl TracingConfiguration {
    /// Starts exporting the spans of this process. `service` and `instance` identify it.
    ///
    /// # Errors
    /// The key that is invalid, and what it expects.
    pub fn start(&self, service: &str, instance: &str) -> Result<(), String> {
        let channel = self
            .validate()?
            .timeout(TIMEOUT)
            .connect_timeout(TIMEOUT)
            .connect_lazy();
        let (queue, spans) = mpsc::channel(MAX_QUEUED_SPANS);
        let rate_per_million = self.sampling_rate_per_million;
        if EXPORTER
            .set(Exporter {
                queue,
                rate_per_million,
            })
            .is_ok()
        {
            let attributes = vec![
                text_attribute("service.name", service),
                text_attribute("service.instance.id", instance),
            ];
            daemon::spawn(export(channel, Resource { attributes }, spans));
        }
        Ok(())
    }

    fn validate(&self) -> Result<Endpoint, String> {
        let rate = self.sampling_rate_per_million;
        if rate > MILLION {
            return Err(format!("samplingRatePerMillion: expected 0 to {MILLION}, found {rate}"));
        }
        let address = self.endpoint.trim_start_matches("dns:///");
        let endpoint = match address.starts_with("unix:") {
            true => Endpoint::from_shared(address.to_owned()).ok(),
            false => Endpoint::from_shared(format!("http://{address}"))
                .ok()
                .filter(|found| found.uri().port().is_some()),
        };
        endpoint.ok_or_else(|| {
            format!(
                "endpoint: expected host:port or unix:///path, found {:?}",
                self.endpoint
            )
        })
    }
}

async fn export(channel: Channel, resource: Resource, mut queue: mpsc::Receiver<Span>) {
    let mut client = TraceServiceClient::new(channel);
    let log = FailureLog::new(
        "export traces",
        "check the collector and the endpoint in the tracing configuration",
    );
    let mut backoff = daemon::backoff::Backoff::new(BATCH_DELAY, TIMEOUT);
    let mut spans = Vec::new();
    while queue.recv_many(&mut spans, MAX_BATCH).await > 0 {
        let is_full = spans.len() == MAX_BATCH;
        let resource_spans = vec![ResourceSpans {
            resource: Some(resource.clone()),
            scope_spans: vec![ScopeSpans {
                spans: std::mem::take(&mut spans),
            }],
        }];
        match client.export(ExportTraceServiceRequest { resource_spans }).await {
            Ok(_) => {
                log.succeeded();
                backoff.reset();
                if !is_full {
                    tokio::time::sleep(BATCH_DELAY).await;
                }
            }
            Err(status) => {
                log.failed(&status.message());
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_settings_name_their_key() {
        for (endpoint, rate, key) in [
            ("localhost:4317", MILLION, ""),
            ("dns:///[::1]:4317", 0, ""),
            ("unix:///run/collector.sock", 0, ""),
            ("https://collector:4317", 0, "endpoint"),
            ("collector", 0, "endpoint"),
            ("localhost:4317", MILLION + 1, "samplingRatePerMillion"),
        ] {
            let configuration = TracingConfiguration {
                endpoint: endpoint.into(),
                sampling_rate_per_million: rate,
            };
            let error = configuration.validate().err().unwrap_or_default();
            assert_eq!(error.split(':').next(), Some(key), "{endpoint}");
        }
    }
}
