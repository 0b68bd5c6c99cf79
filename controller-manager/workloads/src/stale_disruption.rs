//! Resets a stale `DisruptionTarget` condition on a pod that was not deleted after all, because a webhook rejected the
//! deletion or its initiator exited. Otherwise a Job could later ignore a real failure because of it.

use std::time::Duration;

use api::core::v1::Pod;
use api::{Object, ObjectKey};
use client::{Cache, Client, Patch};
use controller::{Action, Error};
use jiff::Timestamp;
use serde_json::json;

use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::pods::{self, elapsed};
use kube_controller_manager_shared::setup::ControllerSetup;

/// How long a deletion may take to follow the condition.
const STALE_CONDITION_TIMEOUT: Duration = Duration::from_secs(120);
const CONDITION: &str = "DisruptionTarget";
/// The kubelet's reason. A pod that it terminates may be deleted arbitrarily late.
const BY_KUBELET: &str = "TerminationByKubelet";

/// Time until the pod's condition becomes stale; `None` if it has none that could be reset.
pub(crate) fn time_until_stale(pod: &CachedPod, now: Timestamp) -> Option<Duration> {
    if pod.is_deleting() || pods::is_terminated(pod) {
        return None;
    }
    let announced = pod
        .disruption
        .as_ref()
        .filter(|it| it.status == "True" && it.reason.as_deref() != Some(BY_KUBELET))?;
    let since = announced.last_transition_time.as_ref().map_or(now, |time| time.0);
    Some(STALE_CONDITION_TIMEOUT.saturating_sub(elapsed(since, now)))
}

pub(crate) fn start(setup: &mut ControllerSetup) {
    let queue = setup.queue("stale_disruption");
    let handler_queue = queue.clone();
    setup.informers.pods.on_event(move |event| {
        if time_until_stale(event.object(), Timestamp::now()).is_some() {
            handler_queue.add(event.object().key());
        }
    });
    let client = setup.client.clone();
    setup.run("stale_disruption", queue, 1, move |caches| {
        let pods = caches.pods;
        move |key| {
            let client = client.clone();
            let pods = pods.clone();
            async move { reset_condition(&client, &pods, key).await }
        }
    });
}

async fn reset_condition(client: &Client, pods: &Cache<CachedPod>, key: ObjectKey) -> Result<Action, Error> {
    let now = Timestamp::now();
    let Some((pod, left)) = pods
        .get(&key)
        .and_then(|pod| time_until_stale(&pod, now).map(|left| (pod, left)))
    else {
        return Ok(Action::Done);
    };
    if !left.is_zero() {
        return Ok(Action::RequeueAfter(left));
    }
    let patch = json!({
        // The pod may be being deleted concurrently.
        "metadata": {"uid": pod.uid(), "resourceVersion": pod.resource_version()},
        "status": {"conditions": [{
            "type": CONDITION, "status": "False", "reason": null, "message": null,
            "lastTransitionTime": format!("{now:.0}"),
        }]},
    });
    let api = client.api::<Pod>();
    match api
        .patch(&key.namespace, &key.name, "status", &Patch::Strategic(patch))
        .await
    {
        Err(error) if !error.is_not_found() => Err(Error::client(format!(
            "reset the DisruptionTarget condition of pod {key}"
        ))(error)),
        _ => Ok(Action::Done),
    }
}

#[cfg(test)]
mod tests {
    use api::core::v1::PodCondition;

    use super::*;
    use kube_controller_manager_shared::testing::{ago, cached, deleting, now, pod};

    fn disruption_target(phase: &str, reason: &str, seconds: i64) -> Pod {
        let mut pod = pod("a", phase);
        pod.status.get_or_insert_default().conditions = Some(vec![PodCondition {
            type_: CONDITION.into(),
            status: "True".into(),
            reason: Some(reason.into()),
            last_transition_time: Some(ago(seconds)),
            ..Default::default()
        }]);
        pod
    }

    #[test]
    fn condition_becomes_stale_after_two_minutes() {
        let seconds = |seconds| Some(Duration::from_secs(seconds));
        for (case, pod, expected) in [
            ("nothing announced", pod("a", "Running"), None),
            (
                "fresh",
                disruption_target("Running", "PreemptionByScheduler", 30),
                seconds(90),
            ),
            (
                "stale",
                disruption_target("Running", "DeletionByTaintManager", 130),
                seconds(0),
            ),
            ("the kubelet's", disruption_target("Running", BY_KUBELET, 130), None),
            ("ended", disruption_target("Failed", "DeletionByPodGC", 130), None),
            (
                "on its way",
                deleting(disruption_target("Running", "EvictionByEvictionAPI", 130)),
                None,
            ),
        ] {
            assert_eq!(time_until_stale(&cached(&pod), now()), expected, "{case}");
        }
    }
}
