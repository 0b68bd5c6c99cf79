//! Queries kubelets for usage on demand and caches the results briefly.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::Error;
use bytes::Bytes;
use egress::failure_latch::FailureLatch;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use proto::node::StatsRequest;
use registry::Registry;

use super::sample::{NodeUsage, StatsSummary};
use crate::http::kubelet_clients::KubeletClients;
use crate::http::logs::{node_address, node_error};
use crate::http::{ServerState, upstream_kubelet};

const CACHE_TTL: Duration = Duration::from_secs(10);
/// Minimum interval between two samples; shorter ones are noisy.
const MIN_WINDOW: Duration = Duration::from_secs(2);
/// Maximum interval between two samples; longer ones are stale.
const MAX_WINDOW: Duration = Duration::from_mins(2);
/// An overloaded node is slow, and autoscalers need its usage most.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a request waits for a node's two samples. The scrape then goes on in the background.
const MAX_WAIT: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_SCRAPES: usize = 64;
const IDLE_TIMEOUT: Duration = Duration::from_mins(10);

#[derive(Default)]
struct NodeSamples {
    usage: Option<Arc<NodeUsage>>,
    latest: Option<(Instant, StatsSummary)>,
    failed: Option<Instant>,
    failure_latch: FailureLatch,
}

#[derive(Debug, PartialEq, Eq)]
enum ScrapeStep {
    Answer,
    Wait(Duration),
    Ask,
}

impl NodeSamples {
    fn step(&self, now: Instant) -> ScrapeStep {
        let age = |then: Instant| now.duration_since(then);
        match (&self.latest, self.failed) {
            (_, Some(failed)) if age(failed) < CACHE_TTL => ScrapeStep::Answer,
            (Some((when, _)), _) if self.usage.is_some() && age(*when) < CACHE_TTL => ScrapeStep::Answer,
            (Some((when, _)), _) if age(*when) < MIN_WINDOW => ScrapeStep::Wait(MIN_WINDOW - age(*when)),
            _ => ScrapeStep::Ask,
        }
    }

    fn record_sample(&mut self, summary: StatsSummary, now: Instant) {
        let last = self
            .latest
            .take()
            .filter(|(when, _)| now.duration_since(*when) <= MAX_WINDOW);
        self.usage = last.map(|(_, last)| Arc::new(NodeUsage::between(&last, &summary)));
        self.latest = Some((now, summary));
        self.failed = None;
    }

    fn recent_usage(&self, now: Instant) -> Option<Arc<NodeUsage>> {
        let (sampled, _) = self.latest.as_ref()?;
        self.usage
            .clone()
            .filter(|_| now.duration_since(*sampled) <= MAX_WINDOW)
    }

    fn record_failure(&mut self, now: Instant) {
        (self.usage, self.failed) = (None, Some(now));
    }
}

#[derive(Default)]
struct NodeEntry {
    samples: Mutex<NodeSamples>,
    /// Concurrent requests for a node share one scrape.
    scraping: tokio::sync::Mutex<()>,
}

/// Recently queried nodes.
#[derive(Default)]
pub struct UsageCollector {
    nodes: Mutex<HashMap<String, (Instant, Arc<NodeEntry>)>>,
}

impl UsageCollector {
    fn entry(&self, node: &str, now: Instant) -> Arc<NodeEntry> {
        let mut nodes = self.nodes.lock();
        if !nodes.contains_key(node) {
            // Evict idle nodes whenever a new one is added.
            nodes.retain(|_, (used, _)| now.duration_since(*used) < IDLE_TIMEOUT);
        }
        let (used, entry) = nodes.entry(node.to_owned()).or_insert_with(|| (now, Arc::default()));
        *used = now;
        entry.clone()
    }
}

/// Usage by node. A slow node has its last usage, and one that does not respond is omitted.
pub(super) async fn collect(state: &Arc<ServerState>, nodes: Vec<String>) -> HashMap<String, Arc<NodeUsage>> {
    let requests = stream::iter(nodes).map(|node| async move {
        let entry = state.usage.entry(&node, Instant::now());
        let is_current = entry.samples.lock().step(Instant::now()) == ScrapeStep::Answer;
        if !is_current {
            let task = daemon::spawn(refresh(state.clone(), entry.clone(), node.clone()));
            let _ = tokio::time::timeout(MAX_WAIT, task).await;
        }
        let usage = entry.samples.lock().recent_usage(Instant::now());
        usage.map(|usage| (node, usage))
    });
    requests
        .buffer_unordered(MAX_CONCURRENT_SCRAPES)
        .filter_map(std::future::ready)
        .collect()
        .await
}

async fn refresh(state: Arc<ServerState>, entry: Arc<NodeEntry>, node: String) {
    let Ok(_scraping) = tokio::time::timeout(MAX_WAIT, entry.scraping.lock()).await else {
        return;
    };
    loop {
        let step = entry.samples.lock().step(Instant::now());
        match step {
            ScrapeStep::Answer => return,
            ScrapeStep::Wait(time) => tokio::time::sleep(time).await,
            ScrapeStep::Ask => {
                let outcome = scrape(&state.registry, &state.nodes, &node).await;
                record(&mut entry.samples.lock(), &node, outcome);
            }
        }
    }
}

fn record(samples: &mut NodeSamples, node: &str, outcome: Result<StatsSummary, Error>) {
    match outcome {
        Ok(summary) => {
            samples.record_sample(summary, Instant::now());
            if samples.failure_latch.record_success() {
                tracing::info!(node, "the kubelet reports resource usage again");
            }
        }
        Err(error) => {
            samples.record_failure(Instant::now());
            if samples.failure_latch.record_failure() {
                tracing::warn!(node, %error, "cannot get resource usage from the kubelet: `kubectl top` omits the node until it responds");
            }
        }
    }
}

async fn scrape(registry: &Registry, connections: &KubeletClients, node: &str) -> Result<StatsSummary, Error> {
    let scrape = async {
        if let Some(kubelet) = upstream_kubelet::kubelet(registry, node).await? {
            return upstream_kubelet::summary(connections.upstream_client(), &kubelet).await;
        }
        let mut client = connections.client(&node_address(registry, node).await?)?;
        let request = StatsRequest {
            only_cpu_and_memory: true,
        };
        let reply = client
            .stats(request)
            .await
            .map_err(|status| node_error(node, &status))?;
        Ok(reply.into_inner().summary)
    };
    let late = |_| Error::internal(format!("no response within {SCRAPE_TIMEOUT:?}"));
    let reply: Bytes = tokio::time::timeout(SCRAPE_TIMEOUT, scrape).await.map_err(late)??;
    serde_json::from_slice(&reply).map_err(Error::internal)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn summary(second: i64) -> StatsSummary {
        let time = jiff::Timestamp::from_second(second).unwrap().to_string();
        let node = json!({"startTime": "1970-01-01T00:00:00Z", "cpu": {"time": time, "usageCoreNanoSeconds": 0}, "memory": {"workingSetBytes": 1}});
        serde_json::from_value(json!({"node": node})).unwrap()
    }

    #[test]
    fn kubelet_is_scraped_twice_then_when_stale() {
        let start = Instant::now();
        let at = |second: u64| start + Duration::from_secs(second);
        let mut samples = NodeSamples::default();
        assert_eq!(samples.step(at(0)), ScrapeStep::Ask);
        samples.record_sample(summary(100), at(0));
        assert_eq!(samples.step(at(1)), ScrapeStep::Wait(Duration::from_secs(1)));
        assert_eq!(samples.step(at(2)), ScrapeStep::Ask);
        samples.record_sample(summary(102), at(2));
        assert!(samples.usage.as_ref().is_some_and(|usage| usage.node.is_some()));
        assert_eq!(
            (samples.step(at(11)), samples.step(at(12))),
            (ScrapeStep::Answer, ScrapeStep::Ask)
        );

        // While a slow scrape runs, the last usage is served.
        assert!(samples.recent_usage(at(40)).is_some() && samples.recent_usage(at(200)).is_none());

        samples.record_failure(at(12));
        assert_eq!(
            (samples.step(at(13)), samples.usage.is_some()),
            (ScrapeStep::Answer, false)
        );
        assert_eq!(samples.step(at(22)), ScrapeStep::Ask);
        samples.record_sample(summary(122), at(22));
        assert!(
            samples.usage.is_some(),
            "the answer from before the failure still serves"
        );

        // After a long pause the last sample is too old to use.
        samples.record_sample(summary(400), at(300));
        assert_eq!(
            (samples.usage.is_some(), samples.step(at(300))),
            (false, ScrapeStep::Wait(MIN_WINDOW))
        );
    }
}
