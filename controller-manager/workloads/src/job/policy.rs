//! Evaluates a Job's pod failure policy and success policy.

use api::Object;
use api::batch::v1::{PodFailurePolicy, PodFailurePolicyRule, SuccessPolicy};
use api::core::v1::ContainerStatus;

use super::indexes::IndexSet;
use kube_controller_manager_shared::cached_pod::CachedPod;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FailureAction {
    /// The failure counts towards the limits.
    Counts,
    /// It is not counted.
    Ignored,
    /// It counts, and its index is not retried.
    EndsIndex,
    /// The Job fails, with this message.
    EndsJob(String),
}

/// The first matching rule decides; without one the failure counts.
pub(crate) fn failure_action(policy: Option<&PodFailurePolicy>, pod: &CachedPod) -> FailureAction {
    let rules = policy.iter().flat_map(|policy| &policy.rules).enumerate();
    for (index, rule) in rules {
        let Some(why) = match_rule(rule, pod) else { continue };
        return match rule.action.as_str() {
            "Ignore" => FailureAction::Ignored,
            "FailIndex" => FailureAction::EndsIndex,
            "FailJob" => FailureAction::EndsJob(format!("{why} matching FailJob rule at index {index}")),
            _ => FailureAction::Counts,
        };
    }
    FailureAction::Counts
}

/// A message if the rule matches.
fn match_rule(rule: &PodFailurePolicyRule, pod: &CachedPod) -> Option<String> {
    let status = pod.to_pod().status?;
    let namespace = pod.namespace();
    let name = pod.name();
    if let Some(codes) = &rule.on_exit_codes {
        let fits = |container: &&ContainerStatus| {
            let named = codes.container_name.as_ref().is_none_or(|name| *name == container.name);
            let inside = exit_code(container).map(|code| codes.values.contains(&code));
            named && inside.is_some_and(|inside| inside == (codes.operator == "In"))
        };
        let main = status.container_statuses.iter().flatten();
        let container = main.chain(status.init_container_statuses.iter().flatten()).find(fits)?;
        let (container, code) = (&container.name, exit_code(container)?);
        return Some(format!(
            "Container {container} for pod {namespace}/{name} failed with exit code {code}"
        ));
    }
    let patterns = rule.on_pod_conditions.as_deref().unwrap_or_default();
    let condition = status.conditions.iter().flatten().find(|condition| {
        let mut patterns = patterns.iter();
        patterns.any(|it| it.type_ == condition.type_ && it.status.as_deref().unwrap_or("True") == condition.status)
    })?;
    Some(format!("Pod {namespace}/{name} has condition {}", condition.type_))
}

/// The exit code of a failed container.
fn exit_code(container: &ContainerStatus) -> Option<i32> {
    let ended = container.state.as_ref()?.terminated.as_ref()?;
    Some(ended.exit_code).filter(|code| *code != 0)
}

/// A message if a success policy rule is met.
pub(crate) fn match_success_policy(
    policy: Option<&SuccessPolicy>,
    done: &IndexSet,
    completions: i32,
) -> Option<String> {
    let mut rules = policy?.rules.iter();
    let index = rules.position(|rule| match &rule.succeeded_indexes {
        Some(text) => {
            let wanted = IndexSet::parse(text, completions);
            let common = wanted.intersection_size(done);
            let all = wanted.total() > 0 && common == wanted.total();
            all || rule
                .succeeded_count
                .is_some_and(|count| wanted.total() > 0 && common >= count)
        }
        None => rule.succeeded_count.is_some_and(|count| done.total() >= count),
    })?;
    (done.total() > 0).then(|| format!("Matched rules at index {index}"))
}

#[cfg(test)]
mod tests {
    use api::batch::v1::{Job, JobSpec};
    use api::core::v1::Pod;
    use serde_json::{Value, json};

    use super::*;
    use kube_controller_manager_shared::testing::cached;

    fn spec(spec: Value) -> JobSpec {
        let job = json!({"apiVersion": "batch/v1", "kind": "Job", "spec": spec});
        Job::from_value(job).unwrap().spec.unwrap()
    }

    fn failed(code: i32, conditions: Value) -> Pod {
        let ended = json!({"name": "main", "image": "i", "imageID": "i", "ready": false, "restartCount": 0,
            "state": {"terminated": {"exitCode": code}}});
        let status = json!({"phase": "Failed", "containerStatuses": [ended], "conditions": conditions});
        let metadata = json!({"namespace": "default", "name": "p"});
        Pod::from_value(json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "status": status})).unwrap()
    }

    #[test]
    fn first_matching_rule_decides() {
        let spec = spec(json!({"podFailurePolicy": {"rules": [
            {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
            {"action": "FailJob", "onExitCodes": {"containerName": "main", "operator": "In", "values": [42]}},
            {"action": "FailIndex", "onExitCodes": {"operator": "NotIn", "values": [1]}}]}}));
        let policy = spec.pod_failure_policy.as_ref();
        let message = "Container main for pod default/p failed with exit code 42 matching FailJob rule at index 1";
        for (code, expected) in [
            (42, FailureAction::EndsJob(message.into())),
            (7, FailureAction::EndsIndex),
            (1, FailureAction::Counts),
        ] {
            assert_eq!(
                failure_action(policy, &cached(&failed(code, json!([])))),
                expected,
                "{code}"
            );
        }
        let evicted = failed(42, json!([{"type": "DisruptionTarget", "status": "True"}]));
        assert_eq!(failure_action(policy, &cached(&evicted)), FailureAction::Ignored);
        assert_eq!(failure_action(None, &cached(&evicted)), FailureAction::Counts);
    }

    #[test]
    fn success_policy_matches_subset_of_indexes() {
        let spec = spec(json!({"successPolicy": {"rules": [
            {"succeededIndexes": "0-2", "succeededCount": 2}, {"succeededIndexes": "4"}, {"succeededCount": 4}]}}));
        for (done, expected) in [
            ("", None),
            ("0,5-6", None),
            ("0,2", Some(0)),
            ("4", Some(1)),
            ("0,5-7", Some(2)),
        ] {
            let matched = match_success_policy(spec.success_policy.as_ref(), &IndexSet::parse(done, 10), 10);
            assert_eq!(
                matched,
                expected.map(|index| format!("Matched rules at index {index}")),
                "{done}"
            );
        }
    }
}
