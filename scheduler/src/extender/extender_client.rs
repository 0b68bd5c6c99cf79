//! Calls the extenders interested in a pod in order, and merges their responses.

use std::collections::HashMap;
use std::sync::Arc;

use api::Object;
use api::core::v1::{Node, Pod};
use client::Client;
use daemon::failure_log::FailureLog;
use serde_json::Value;

use super::call::ExtenderTransport;
use super::{ExtenderConfig, ExtenderNodeResult, ExtenderRequest, ExtenderResponse, messages};
use crate::framework::MAX_SCORE;
use crate::pod::PodInfo;
use crate::preemption::PreemptionCandidate;

/// The highest extender score (upstream's value); plugins score up to [`MAX_SCORE`].
const MAX_EXTENDER_PRIORITY: i64 = 10;

#[derive(Debug)]
pub struct ExtenderClient {
    client: Client,
    extenders: Vec<Extender>,
}

#[derive(Debug)]
struct Extender {
    settings: ExtenderConfig,
    caller: ExtenderTransport,
    failure_log: FailureLog,
}

impl Extender {
    async fn call(&self, verb: &str, question: &Value) -> Result<Value, String> {
        let response = self.caller.call(verb, question).await;
        match &response {
            Ok(_) => self.failure_log.succeeded(),
            Err(error) => self.failure_log.failed(error),
        }
        response
    }

    fn format_error(&self, why: &str) -> String {
        format!("extender {}: {why}", self.settings.url)
    }

    /// Turns the failure of an ignorable extender into `None`.
    fn ignore_if_optional<T>(&self, outcome: Result<T, String>) -> Result<Option<T>, String> {
        match outcome {
            Ok(outcome) => Ok(Some(outcome)),
            Err(_) if self.settings.is_optional => Ok(None),
            Err(why) => Err(why),
        }
    }
}

impl ExtenderClient {
    /// Loads the extenders' certificates.
    ///
    /// # Errors
    ///
    /// If they are unusable. The message names the extender.
    pub(crate) fn new(client: Client, extenders: &[ExtenderConfig]) -> anyhow::Result<Self> {
        let extender = |settings: &ExtenderConfig| {
            Ok(Extender {
                settings: settings.clone(),
                caller: ExtenderTransport::new(settings)?,
                failure_log: FailureLog::new(
                    "call an extender",
                    "check that it is running and that its urlPrefix is correct",
                ),
            })
        };
        let extenders = extenders.iter().map(extender).collect::<anyhow::Result<_>>()?;
        Ok(Self { client, extenders })
    }

    /// Queries the extenders.
    ///
    /// # Errors
    ///
    /// When a non-ignorable extender fails.
    pub(crate) async fn query(&self, pod: &PodInfo, question: ExtenderRequest) -> Result<ExtenderResponse, String> {
        let whole = self.fetch_pod(pod).await?;
        match question {
            ExtenderRequest::Nodes(nodes) => self
                .filter_and_prioritize(pod, &whole, nodes)
                .await
                .map(ExtenderResponse::Nodes),
            ExtenderRequest::Victims(candidates) => self
                .process_preemption(pod, &whole, candidates)
                .await
                .map(ExtenderResponse::Victims),
        }
    }

    /// Fetches the full pod; the scheduler caches only the fields that it needs.
    async fn fetch_pod(&self, pod: &PodInfo) -> Result<Value, String> {
        let found = self.client.api::<Pod>().get(&pod.key.namespace, &pod.key.name).await;
        let found = found.map_err(|error| format!("read {} for extenders: {error}", pod.key))?;
        if found.uid() == pod.uid() {
            Ok(found.to_value())
        } else {
            Err(format!("read {} for extenders: the pod was replaced", pod.key))
        }
    }

    async fn filter_and_prioritize(
        &self,
        pod: &PodInfo,
        whole: &Value,
        mut nodes: Vec<Arc<Node>>,
    ) -> Result<ExtenderNodeResult, String> {
        let mut advice = ExtenderNodeResult::default();
        for extender in self.extenders.iter().filter(|it| it.settings.is_interested(pod)) {
            let settings = &extender.settings;
            let Some(verb) = settings.filter.as_ref().filter(|_| !nodes.is_empty()) else {
                continue;
            };
            let question = messages::extender_args(whole, &nodes, settings.knows_cluster);
            let response = extender.call(verb, &question).await.and_then(|response| {
                let (left, refusals) = messages::parse_filter_result(&response, settings.knows_cluster)
                    .map_err(|why| extender.format_error(&why))?;
                let find = |name: String| {
                    let existing = nodes.iter().find(|node| node.name() == name).cloned();
                    existing.ok_or_else(|| {
                        extender.format_error(&format!("response names node {name:?}, which was not in the request"))
                    })
                };
                Ok((left.into_iter().map(find).collect::<Result<Vec<_>, _>>()?, refusals))
            });
            if let Some((left, refusals)) = extender.ignore_if_optional(response)? {
                nodes = left;
                advice.refusals.extend(refusals);
            }
        }
        let mut scores: HashMap<String, i64> = HashMap::new();
        // A single node needs no scoring.
        let raters = self
            .extenders
            .iter()
            .filter(|it| nodes.len() > 1 && it.settings.is_interested(pod));
        for extender in raters {
            let settings = &extender.settings;
            let Some(verb) = &settings.prioritize else { continue };
            let question = messages::extender_args(whole, &nodes, settings.knows_cluster);
            let rated = extender
                .call(verb, &question)
                .await
                .and_then(|response| messages::parse_priorities(&response));
            // Prioritize errors do not block scheduling.
            for (node, score) in rated.into_iter().flatten() {
                let added = score
                    .saturating_mul(settings.weight)
                    .saturating_mul(MAX_SCORE / MAX_EXTENDER_PRIORITY);
                let sum = scores.entry(node).or_default();
                *sum = sum.saturating_add(added);
            }
        }
        let scored = nodes.iter().map(|node| {
            let name = node.name().to_owned();
            let score = scores.get(&name).copied().unwrap_or(0);
            (name, score)
        });
        advice.nodes = scored.collect();
        Ok(advice)
    }

    async fn process_preemption(
        &self,
        pod: &PodInfo,
        whole: &Value,
        candidates: Vec<(PreemptionCandidate, Vec<Arc<PodInfo>>)>,
    ) -> Result<Vec<PreemptionCandidate>, String> {
        let (mut candidates, pods): (Vec<_>, Vec<_>) = candidates
            .into_iter()
            .map(|(candidate, pods)| {
                let node = candidate.preemption.node.clone();
                (candidate, (node, pods))
            })
            .unzip();
        for extender in self.extenders.iter().filter(|it| it.settings.preempts_for(pod)) {
            let Some(verb) = extender.settings.preempt.as_ref().filter(|_| !candidates.is_empty()) else {
                continue;
            };
            let question = if extender.settings.knows_cluster {
                messages::preemption_args(whole, &candidates, None)
            } else {
                messages::preemption_args(whole, &candidates, Some(&self.read_victims(&candidates).await))
            };
            let response = extender.call(verb, &question).await;
            let response = response.and_then(|it| {
                messages::parse_preemption_result(&it, &pods).map_err(|why| extender.format_error(&why))
            });
            let Some(mut left) = extender.ignore_if_optional(response)? else {
                continue;
            };
            let nobody_goes = |candidate: &PreemptionCandidate| candidate.preemption.victims.is_empty();
            if let Some(empty) = left.iter().find(|candidate| nobody_goes(candidate))
                && !extender.settings.is_optional
            {
                let node = &empty.preemption.node;
                return Err(extender.format_error(&format!("expected at least one victim pod on node {node:?}")));
            }
            left.retain(|candidate| !nobody_goes(candidate));
            candidates = left;
        }
        Ok(candidates)
    }

    /// Fetches the victims, by UID. Deleted pods are skipped.
    async fn read_victims(&self, candidates: &[PreemptionCandidate]) -> HashMap<String, Value> {
        let mut by_uid = HashMap::new();
        for victim in candidates.iter().flat_map(|candidate| &candidate.preemption.victims) {
            if let Ok(whole) = self.fetch_pod(victim).await {
                by_uid.insert(victim.uid().to_owned(), whole);
            }
        }
        by_uid
    }

    /// Binds through an extender; `None` if the scheduler must bind the pod itself.
    pub(crate) async fn bind(&self, pod: &PodInfo, node: &str) -> Option<Result<(), String>> {
        let extender = self.extenders.iter().find(|it| it.settings.binds(pod))?;
        let verb = extender.settings.bind.as_ref()?;
        let response = extender.call(verb, &messages::binding_args(pod, node)).await;
        let response =
            response.and_then(|response| messages::check_error(&response).map_err(|why| extender.format_error(&why)));
        extender.ignore_if_optional(response).transpose()
    }

    pub(crate) fn binds(&self, pod: &PodInfo) -> bool {
        self.extenders.iter().any(|it| it.settings.binds(pod))
    }
}
