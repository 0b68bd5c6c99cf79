//! Table tests of `generate`.

use super::*;
use api::core::v1::PodCondition;
use api::meta::ObjectMeta;
use kubelet_base::runtime::model::ObservedSandbox;

fn pod(policy: &str, init: &[&str], main: &[&str]) -> Pod {
    let container = |name: &&str| Container {
        name: (*name).into(),
        image: Some("i".into()),
        ..Default::default()
    };
    let spec = PodSpec {
        restart_policy: Some(policy.into()),
        init_containers: (!init.is_empty()).then(|| init.iter().map(container).collect()),
        containers: main.iter().map(container).collect(),
        ..Default::default()
    };
    let metadata = ObjectMeta {
        generation: Some(3),
        ..Default::default()
    };
    Pod {
        metadata,
        spec: Some(spec),
        ..Default::default()
    }
}

fn seen(name: &str, state: ObservedContainerState, exit_code: i32, attempt: u32) -> Seen {
    let id = format!("{name}{attempt}");
    let reason = if state == ObservedContainerState::Exited {
        "Error"
    } else {
        ""
    };
    Seen {
        id,
        name: name.into(),
        state,
        exit_code,
        attempt,
        reason: reason.into(),
        started_at: 5,
        finished_at: 9,
        ..Default::default()
    }
}

fn status_of(pod: &Pod, containers: Vec<Seen>, waiting: &[(&str, &str)], over: bool) -> PodStatus {
    let sandbox = ObservedSandbox {
        id: "s".into(),
        ready: !over,
        ips: vec!["10.1.0.2".into()],
        ..Default::default()
    };
    let ids: BTreeSet<String> = containers.iter().map(|seen| seen.id.clone()).collect();
    let observed = ObservedPod {
        sandboxes: vec![sandbox],
        containers,
    };
    let waiting = waiting
        .iter()
        .map(|(name, reason)| {
            (
                (*name).to_owned(),
                WaitingState {
                    reason: (*reason).into(),
                    message: "m".into(),
                },
            )
        })
        .collect();
    generate(&PodStatusInputs {
        pod,
        observed: &observed,
        readiness: &ContainerReadiness {
            ready: ids.clone(),
            started: ids,
        },
        waiting: &waiting,
        host_ips: &["192.0.2.1".to_owned()],
        started: Timestamp::UNIX_EPOCH,
        failed: None,
        over,
        in_force: &AppliedResources::default(),
        resizing: &ResizeProgress::default(),
        now: Timestamp::UNIX_EPOCH,
    })
}

fn condition<'a>(status: &'a PodStatus, kind: &str) -> (&'a str, Option<&'a str>) {
    let found = status
        .conditions
        .iter()
        .flatten()
        .find(|condition: &&PodCondition| condition.type_ == kind);
    found.map_or(("", None), |found| (found.status.as_str(), found.reason.as_deref()))
}

#[test]
fn phase_is_derived_from_restart_policy_and_container_states() {
    use ObservedContainerState::{Exited, Running};
    for (policy, containers, over, phase) in [
        ("Always", vec![], false, "Pending"),
        ("Always", vec![seen("a", Running, 0, 0)], false, "Pending"),
        (
            "Always",
            vec![seen("a", Running, 0, 0), seen("b", Running, 0, 0)],
            false,
            "Running",
        ),
        (
            "Always",
            vec![seen("a", Exited, 1, 0), seen("b", Running, 0, 0)],
            false,
            "Running",
        ),
        (
            "Always",
            vec![seen("a", Exited, 0, 0), seen("b", Exited, 0, 0)],
            false,
            "Running",
        ),
        (
            "Always",
            vec![seen("a", Exited, 0, 0), seen("b", Exited, 0, 0)],
            true,
            "Succeeded",
        ),
        (
            "Always",
            vec![seen("a", Exited, 137, 0), seen("b", Exited, 0, 0)],
            true,
            "Failed",
        ),
        (
            "OnFailure",
            vec![seen("a", Exited, 0, 0), seen("b", Exited, 0, 0)],
            false,
            "Succeeded",
        ),
        (
            "OnFailure",
            vec![seen("a", Exited, 1, 0), seen("b", Exited, 0, 0)],
            false,
            "Running",
        ),
        (
            "Never",
            vec![seen("a", Exited, 1, 0), seen("b", Exited, 0, 0)],
            false,
            "Failed",
        ),
        (
            "Never",
            vec![seen("a", Exited, 1, 0), seen("b", Running, 0, 0)],
            false,
            "Running",
        ),
    ] {
        let status = status_of(&pod(policy, &[], &["a", "b"]), containers.clone(), &[], over);
        assert_eq!(status.phase.as_deref(), Some(phase), "{policy} {containers:?} {over}");
    }
}

#[test]
fn running_pod_is_ready_with_all_fields_set() {
    let status = status_of(
        &pod("Always", &["i"], &["a"]),
        vec![
            seen("a", ObservedContainerState::Running, 0, 2),
            seen("i", ObservedContainerState::Exited, 0, 0),
        ],
        &[],
        false,
    );
    for kind in [
        "PodReadyToStartContainers",
        "Initialized",
        "Ready",
        "ContainersReady",
        "PodScheduled",
    ] {
        assert_eq!(condition(&status, kind), ("True", None), "{kind}");
    }
    assert_eq!(status.pod_ip.as_deref(), Some("10.1.0.2"));
    assert_eq!(status.observed_generation, Some(3));
    assert_eq!(status.qos_class.as_deref(), Some("BestEffort"));
    let container = status
        .container_statuses
        .as_ref()
        .and_then(|all| all.first())
        .cloned()
        .unwrap_or_default();
    assert!(container.ready);
    assert_eq!(
        (container.restart_count, container.container_id.as_deref()),
        (2, Some("containerd://a2"))
    );
}

#[test]
fn pod_is_pending_until_init_containers_finish() {
    let status = status_of(
        &pod("Always", &["i"], &["a"]),
        vec![seen("i", ObservedContainerState::Running, 0, 0)],
        &[],
        false,
    );
    assert_eq!(status.phase.as_deref(), Some("Pending"));
    assert_eq!(
        condition(&status, "Initialized"),
        ("False", Some("ContainersNotInitialized"))
    );
    assert_eq!(condition(&status, "Ready"), ("False", Some("ContainersNotReady")));
    let reason = |status: &PodStatus| {
        status
            .container_statuses
            .as_ref()?
            .first()?
            .state
            .as_ref()?
            .waiting
            .as_ref()?
            .reason
            .clone()
    };
    assert_eq!(reason(&status).as_deref(), Some("PodInitializing"));
    let failed = status_of(
        &pod("Never", &["i"], &["a"]),
        vec![seen("i", ObservedContainerState::Exited, 1, 0)],
        &[],
        false,
    );
    assert_eq!(failed.phase.as_deref(), Some("Failed"));
}

#[test]
fn crash_loop_shows_waiting_and_last_termination() {
    let containers = vec![
        seen("a", ObservedContainerState::Exited, 1, 1),
        seen("a", ObservedContainerState::Exited, 2, 0),
    ];
    let status = status_of(
        &pod("Always", &[], &["a"]),
        containers,
        &[("a", "CrashLoopBackOff")],
        false,
    );
    let container = status
        .container_statuses
        .as_ref()
        .and_then(|all| all.first())
        .cloned()
        .unwrap_or_default();
    let state = container.state.unwrap_or_default();
    assert_eq!(
        state.waiting.and_then(|waiting| waiting.reason).as_deref(),
        Some("CrashLoopBackOff")
    );
    assert_eq!(
        container
            .last_state
            .and_then(|last| last.terminated)
            .map(|ended| ended.exit_code),
        Some(1)
    );
    assert_eq!(status.phase.as_deref(), Some("Running"));
}

#[test]
fn unfinished_pod_without_a_sandbox_has_no_ip() {
    use ObservedContainerState::{Exited, Running};
    let stopped = ObservedSandbox {
        ips: vec!["10.1.0.2".into()],
        ..Default::default()
    };
    for (policy, sandboxes, containers) in [
        ("Always", vec![], vec![]),
        ("Always", vec![stopped.clone()], vec![seen("a", Exited, 255, 0)]),
        // Its terminal phase is not reported before it is over.
        ("Never", vec![stopped], vec![seen("a", Exited, 0, 0)]),
    ] {
        let mut pod = pod(policy, &[], &["a"]);
        pod.status = Some(status_of(&pod, vec![seen("a", Running, 0, 0)], &[], false));
        let status = generate(&PodStatusInputs {
            pod: &pod,
            observed: &ObservedPod { sandboxes, containers },
            readiness: &ContainerReadiness::default(),
            waiting: &BTreeMap::new(),
            host_ips: &[],
            started: Timestamp::UNIX_EPOCH,
            failed: None,
            over: false,
            in_force: &AppliedResources::default(),
            resizing: &ResizeProgress::default(),
            now: Timestamp::UNIX_EPOCH,
        });
        assert_eq!((status.pod_ip, status.pod_ips), (None, None), "{policy}");
    }
}

#[test]
fn finished_pod_keeps_its_ip_and_reports_completed() {
    let mut pod = pod("Never", &[], &["a"]);
    pod.status = Some(status_of(
        &pod,
        vec![seen("a", ObservedContainerState::Running, 0, 0)],
        &[],
        false,
    ));
    let status = status_of(&pod, vec![seen("a", ObservedContainerState::Exited, 0, 0)], &[], true);
    assert_eq!(status.phase.as_deref(), Some("Succeeded"));
    assert_eq!(status.pod_ip.as_deref(), Some("10.1.0.2"));
    assert_eq!(condition(&status, "Ready"), ("False", Some("PodCompleted")));
    assert_eq!(condition(&status, "Initialized"), ("True", Some("PodCompleted")));
}

#[test]
fn a_lost_container_counts_as_a_restart() {
    let mut pod = pod("Always", &[], &["a"]);
    pod.status = Some(status_of(
        &pod,
        vec![seen("a", ObservedContainerState::Running, 0, 0)],
        &[],
        false,
    ));
    let status = status_of(&pod, vec![], &[], false);
    let container = status
        .container_statuses
        .as_ref()
        .and_then(|all| all.first())
        .cloned()
        .unwrap_or_default();
    assert_eq!(container.restart_count, 1);
    let last = container
        .last_state
        .and_then(|last| last.terminated)
        .and_then(|ended| ended.reason);
    assert_eq!(last.as_deref(), Some("ContainerStatusUnknown"));
}

#[test]
fn foreign_conditions_are_kept_and_readiness_gates_apply() {
    let mut pod = pod("Always", &[], &["a"]);
    if let Some(spec) = pod.spec.as_mut() {
        spec.readiness_gates = Some(vec![api::core::v1::PodReadinessGate {
            condition_type: "x/y".into(),
        }]);
    }
    let status = status_of(&pod, vec![seen("a", ObservedContainerState::Running, 0, 0)], &[], false);
    assert_eq!(condition(&status, "Ready"), ("False", Some("ReadinessGatesNotReady")));
    let gate = PodCondition {
        type_: "x/y".into(),
        status: "True".into(),
        ..Default::default()
    };
    pod.status = Some(PodStatus {
        conditions: Some(vec![gate]),
        ..Default::default()
    });
    let status = status_of(&pod, vec![seen("a", ObservedContainerState::Running, 0, 0)], &[], false);
    assert_eq!(condition(&status, "Ready"), ("True", None));
    assert_eq!(condition(&status, "x/y"), ("True", None));
}

#[test]
fn pod_is_not_finished_while_a_sidecar_runs() {
    let mut pod = pod("Never", &["side"], &["task"]);
    let sidecar = pod
        .spec
        .as_mut()
        .and_then(|spec| spec.init_containers.as_mut()?.first_mut());
    if let Some(sidecar) = sidecar {
        sidecar.restart_policy = Some("Always".into());
    }
    let phase = |side: ObservedContainerState, over: bool| {
        let containers = vec![
            seen("task", ObservedContainerState::Exited, 0, 0),
            seen("side", side, 0, 0),
        ];
        status_of(&pod, containers, &[], over).phase.unwrap_or_default()
    };
    assert_eq!(phase(ObservedContainerState::Running, false), "Running");
    assert_eq!(phase(ObservedContainerState::Exited, true), "Succeeded");
}

#[test]
fn container_restarted_by_rule_keeps_the_pod_running() {
    let mut pod = pod("Never", &[], &["task"]);
    let container = pod.spec.as_mut().and_then(|spec| spec.containers.first_mut());
    if let Some(container) = container {
        container.restart_policy = Some("OnFailure".into());
    }
    let phase = |code: i32| {
        let containers = vec![seen("task", ObservedContainerState::Exited, code, 0)];
        status_of(&pod, containers, &[], false).phase.unwrap_or_default()
    };
    assert_eq!(phase(1), "Running");
    assert_eq!(phase(0), "Succeeded");
}

#[test]
fn a_rejected_pod_shows_its_reason_only() {
    let old = PodStatus {
        conditions: Some(vec![PodCondition {
            type_: "PodScheduled".into(),
            ..Default::default()
        }]),
        ..Default::default()
    };
    let status = rejected(
        old,
        Some(3),
        QosClass::Burstable,
        Timestamp::UNIX_EPOCH,
        ("OutOfcpu", "Pod was rejected: too much"),
    );
    assert_eq!(status.phase.as_deref(), Some("Failed"));
    assert_eq!(status.reason.as_deref(), Some("OutOfcpu"));
    assert_eq!(
        (status.container_statuses, status.conditions.map(|list| list.len())),
        (None, Some(1))
    );
}

#[test]
fn pod_evicted_before_it_started_has_no_waiting_containers() {
    let mut pod = pod("Always", &["setup"], &["app"]);
    pod.status = Some(PodStatus {
        reason: Some("Evicted".into()),
        ..Default::default()
    });
    let status = status_of(&pod, Vec::new(), &[], true);
    assert_eq!(status.init_container_statuses, None);
    assert_eq!(status.container_statuses, None);
    let started = vec![seen("setup", ObservedContainerState::Exited, 137, 0)];
    assert!(status_of(&pod, started, &[], true).init_container_statuses.is_some());
}
