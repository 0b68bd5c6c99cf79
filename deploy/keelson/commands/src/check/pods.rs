//! Starts a pod on each node, and checks logs and exec.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Result, ensure};
use api::Object as _;
use api::core::v1::{ContainerState, Event, Pod};
use check_pod::{Outcome, Probe, Task};
use futures_util::{StreamExt, stream};
use keelson_host::cluster::exec;
use serde_json::{Value, json};

use super::namespace::MAX_RUN_TIME;
use super::results::{Check, Verdict};
use super::{CONCURRENCY, CheckRun, poll};

/// Label on a pod of `keelson check`: the pod's name.
pub const NAME_LABEL: &str = "keelson.dev/check-pod";
const USER: u16 = 65535;
const KUBELET_ADVICE: &str = "The control-plane nodes must reach TCP port 10250 of the node.";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckPod {
    pub name: String,
    pub node: String,
    /// One per IP family.
    pub addresses: Vec<IpAddr>,
}

/// A pod that the Pod Security level `restricted` admits. The scheduler puts it on one of `nodes`.
pub fn manifest(name: &str, nodes: &[&str], task: &Task) -> Value {
    let term = |node| json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
    let terms = Vec::from_iter(nodes.iter().map(term));
    json!({
        "metadata": {"name": name, "labels": {NAME_LABEL: name}},
        "spec": {
            "affinity": {"nodeAffinity": {
                "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms},
            }},
            "tolerations": [{"operator": "Exists"}],
            "restartPolicy": "Never",
            "activeDeadlineSeconds": MAX_RUN_TIME.as_secs(),
            // Otherwise a node that fails meanwhile would keep the namespace.
            "terminationGracePeriodSeconds": 0,
            "automountServiceAccountToken": false,
            "dnsConfig": {"options": [{"name": "timeout", "value": "1"}, {"name": "attempts", "value": "1"}]},
            "securityContext": {
                "runAsNonRoot": true,
                "runAsUser": USER,
                "fsGroup": USER,
                "seccompProfile": {"type": "RuntimeDefault"},
            },
            "containers": [{
                "name": "check",
                "image": check_pod::IMAGE,
                "imagePullPolicy": "Never",
                "command": task.command_line(),
                "terminationMessagePolicy": "FallbackToLogsOnError",
                "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
            }],
        },
    })
}

/// Returns the pods that run.
pub async fn start(run: &CheckRun<'_>) -> Result<Vec<CheckPod>> {
    let account = run.path("v1", "serviceaccounts/default");
    let account = poll(run.probe_timeout, async || run.api.get(&account).await, Result::is_ok).await;
    if let Err(error) = account {
        let cause = format!("{error:#}. Check that kube-controller-manager is running.");
        run.results.record(Check::Pods, "", Verdict::failed(cause));
        return Ok(Vec::new());
    }

    let mut ready = Vec::new();
    for node in run.nodes {
        let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let condition = conditions.find(|condition| condition.type_ == "Ready");
        if condition.is_some_and(|condition| condition.status == "True") {
            ready.push(node.name());
        } else {
            let message = condition.and_then(|condition| condition.message.as_deref());
            let cause = format!("the node is not Ready. {}", message.unwrap_or_default());
            run.results.record(Check::Pods, node.name(), Verdict::failed(cause));
        }
    }
    // The network checks need two pods.
    if let [only] = ready[..] {
        ready.push(only);
    }
    let path = run.path("v1", "pods");
    let create = async |(index, node): (usize, &str)| {
        let name = format!("check-{index}");
        match run.api.create(&path, &manifest(&name, &[node], &Task::Serve)).await {
            Ok(_) => return Some((name, node.to_owned())),
            Err(error) => run.results.record(Check::Pods, node, Verdict::failed(error)),
        }
        None
    };
    let created = stream::iter(ready.into_iter().enumerate()).map(create);
    let created: Vec<_> = created.buffer_unordered(CONCURRENCY).collect().await;
    let nodes_by_pod = BTreeMap::from_iter(created.into_iter().flatten());

    let have_settled = |pods: &Result<Vec<Pod>>| pods.as_ref().is_ok_and(|pods| pods.iter().all(has_settled));
    let listed = poll(
        run.start_timeout(),
        async || run.api.list_objects::<Pod>(&path).await,
        have_settled,
    )
    .await?;
    let listed = BTreeMap::from_iter(listed.iter().map(|pod| (pod.name(), pod)));
    let events = warning_events(run).await;
    let mut running = Vec::new();
    for (name, node) in nodes_by_pod {
        let pod = listed.get(name.as_str()).copied();
        let verdict = judge_start(pod, &events);
        let is_running = verdict == Verdict::Passed;
        run.results.record(Check::Pods, &node, verdict);
        if is_running {
            let addresses = pod.and_then(|pod| pod.status.as_ref()?.pod_ips.as_ref());
            let addresses = addresses.into_iter().flatten();
            let addresses = addresses.filter_map(|entry| entry.ip.parse().ok()).collect();
            running.push(CheckPod { name, node, addresses });
        }
    }
    Ok(running)
}

fn container_state(pod: &Pod) -> Option<&ContainerState> {
    pod.status
        .as_ref()?
        .container_statuses
        .as_ref()?
        .first()?
        .state
        .as_ref()
}

fn lacks_image(pod: &Pod) -> bool {
    let reason = container_state(pod).and_then(|state| state.waiting.as_ref()?.reason.as_deref());
    reason == Some("ErrImageNeverPull")
}

pub fn phase(pod: &Pod) -> Option<&str> {
    pod.status.as_ref()?.phase.as_deref()
}

fn is_running(pod: &Pod) -> bool {
    phase(pod) == Some("Running") && pod.status.as_ref().is_some_and(|status| status.pod_ip.is_some())
}

fn has_settled(pod: &Pod) -> bool {
    is_running(pod) || lacks_image(pod) || phase(pod) == Some("Failed")
}

fn judge_start(pod: Option<&Pod>, events: &[Event]) -> Verdict {
    let Some(pod) = pod else {
        return Verdict::failed("the pod is not running: it was deleted.");
    };
    let container = pod.spec.as_ref().and_then(|spec| spec.containers.first());
    let image = container
        .and_then(|container| container.image.as_deref())
        .unwrap_or_default();
    if is_running(pod) {
        Verdict::Passed
    } else if image != check_pod::IMAGE {
        Verdict::failed(format_args!(
            "admission changed the pod's image to {image}; exempt {}",
            check_pod::IMAGE
        ))
    } else if lacks_image(pod) {
        Verdict::skipped("the kubelet has no test image, because it is upstream's or older than 0.3.0")
    } else {
        Verdict::failed(format_args!("the pod is not running: {}", explain(pod, events)))
    }
}

pub async fn warning_events(run: &CheckRun<'_>) -> Vec<Event> {
    let path = run.path("v1", "events?fieldSelector=type%3DWarning");
    run.api.list_objects(&path).await.unwrap_or_default()
}

/// Why a pod has not started, or has failed.
pub fn explain(pod: &Pod, events: &[Event]) -> String {
    let state = container_state(pod);
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let scheduled = conditions.find(|condition| condition.type_ == "PodScheduled");
    let event = events
        .iter()
        .rfind(|event| event.involved_object.name.as_deref() == Some(pod.name()));
    let messages = [
        pod.status.as_ref().and_then(|status| status.message.as_ref()),
        state.and_then(|state| state.terminated.as_ref()?.message.as_ref()),
        state.and_then(|state| state.waiting.as_ref()?.message.as_ref()),
        scheduled.and_then(|condition| condition.message.as_ref()),
        event.and_then(|event| event.message.as_ref()),
    ];
    if let Some(message) = messages.into_iter().flatten().find(|message| !message.is_empty()) {
        return message.clone();
    }
    let cause = if pod.spec.as_ref().is_none_or(|spec| spec.node_name.is_none()) {
        "it was not scheduled. Check that kube-scheduler is running."
    } else if state.is_none() {
        "the kubelet has not reported on it. See `journalctl -u kubelet` on the node."
    } else {
        "it did not start in time. See `journalctl -u kubelet` on the node, or raise --timeout."
    };
    cause.to_owned()
}

pub async fn check_logs(run: &CheckRun<'_>, pods: &[CheckPod]) {
    let has_greeting = |log: &[u8]| String::from_utf8_lossy(log).contains(check_pod::GREETING);
    let check = async |pod: &CheckPod| {
        let path = run.path("v1", &format!("pods/{}/log", pod.name));
        let read = async || {
            let log = tokio::time::timeout(run.probe_timeout, run.api.read(&path)).await;
            log.unwrap_or_else(|_| Err(anyhow::anyhow!("no response within {:?}", run.probe_timeout)))
        };
        // The program may not have written its line yet.
        let is_final = |log: &Result<bytes::Bytes>| log.as_ref().map_or(true, |log| has_greeting(log));
        let verdict = match poll(run.probe_timeout, read, is_final).await {
            Ok(log) if has_greeting(&log) => Verdict::Passed,
            Ok(_) => Verdict::failed("the pod's output is not in its log. Check that /var/log/pods has free space."),
            Err(error) => kubelet_failure(&error),
        };
        run.results.record(Check::Logs, &pod.node, verdict);
    };
    stream::iter(pods).for_each_concurrent(CONCURRENCY, check).await;
}

/// Returns the pods in which probes can run.
pub async fn check_exec<'a>(run: &CheckRun<'_>, pods: &'a [CheckPod]) -> Vec<&'a CheckPod> {
    let check = async |pod: &'a CheckPod| {
        let task = Task::Probe {
            probes: Vec::new(),
            timeout: run.probe_timeout,
        };
        let outcome = exec::run(run.api, &pod_path(run, pod), &task.command_line(), run.probe_timeout).await;
        let verdict = outcome.as_ref().map_or_else(kubelet_failure, |_| Verdict::Passed);
        run.results.record(Check::Exec, &pod.node, verdict);
        outcome.is_ok().then_some(pod)
    };
    let checked: Vec<_> = stream::iter(pods).map(check).buffered(CONCURRENCY).collect().await;
    checked.into_iter().flatten().collect()
}

fn kubelet_failure(error: &anyhow::Error) -> Verdict {
    match keelson_host::cluster::api::status_code(error) {
        Some(400..500) => Verdict::failed(error),
        _ => Verdict::failed(format_args!("{error:#}. {KUBELET_ADVICE}")),
    }
}

fn pod_path(run: &CheckRun<'_>, pod: &CheckPod) -> String {
    run.path("v1", &format!("pods/{}", pod.name))
}

/// Returns one outcome for each probe.
pub async fn run_probes(run: &CheckRun<'_>, pod: &CheckPod, probes: Vec<Probe>) -> Result<Vec<Outcome>> {
    /// The last attempt can begin just before the timeout, and search for the MTU.
    const MAX_ATTEMPT_TIME: std::time::Duration = std::time::Duration::from_secs(20);
    let count = probes.len();
    let timeout = run.probe_timeout;
    let command = Task::Probe { probes, timeout }.command_line();
    let output = exec::run(run.api, &pod_path(run, pod), &command, timeout + MAX_ATTEMPT_TIME).await?;
    let outcomes: Vec<Outcome> = serde_json::from_slice(&output)?;
    ensure!(outcomes.len() == count, "the pod returned an incomplete result");
    Ok(outcomes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_that_does_not_start_is_explained() {
        let pod = |node: Option<&str>, status: Value| {
            let spec = json!({"containers": [{"image": check_pod::IMAGE}]});
            let mut pod = Pod::from_value(json!({"metadata": {"name": "p"}, "spec": spec, "status": status})).unwrap();
            pod.spec.as_mut().unwrap().node_name = node.map(String::from);
            Some(pod)
        };
        let waiting = |state| json!({"containerStatuses": [{"state": {"waiting": state}}]});
        let creating = || waiting(json!({"reason": "ContainerCreating"}));
        let event = |pod: &str| {
            let event = json!({"involvedObject": {"name": pod}, "message": "no CNI plugin"});
            vec![Event::from_value(event).unwrap()]
        };
        let unschedulable = json!({"conditions": [{"type": "PodScheduled", "message": "Too many pods"}]});
        for (pod, events, expected) in [
            (None, vec![], "it was deleted"),
            (pod(None, json!({})), vec![], "kube-scheduler"),
            (pod(None, unschedulable), vec![], "Too many pods"),
            (pod(Some("a"), json!({})), vec![], "has not reported"),
            (pod(Some("a"), creating()), event("p"), "no CNI plugin"),
            (pod(Some("a"), creating()), event("other"), "did not start in time"),
        ] {
            let verdict = judge_start(pod.as_ref(), &events);
            assert!(
                matches!(&verdict, Verdict::Failed(cause) if cause.contains(expected)),
                "{expected}: {verdict:?}"
            );
        }
        let mut on_old_node = pod(Some("a"), waiting(json!({"reason": "ErrImageNeverPull"}))).unwrap();
        assert!(matches!(judge_start(Some(&on_old_node), &[]), Verdict::Skipped(_)));
        on_old_node.spec.as_mut().unwrap().containers[0].image = Some("mirror.example/check:1".into());
        assert!(matches!(judge_start(Some(&on_old_node), &[]), Verdict::Failed(_)));
    }
}
