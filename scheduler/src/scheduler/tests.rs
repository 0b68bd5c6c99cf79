use std::time::Duration;

use api::meta::LabelSelector;

use super::*;
use crate::cycle::NodePicker;
use crate::profile::SchedulingProfile;
use crate::queue::BACKOFF;
use crate::testing::{node, pod};

pub(super) fn scheduler() -> (Scheduler, Instant) {
    let profiles = ProfileMap::new(vec![(
        "default-scheduler".into(),
        NodePicker::new(SchedulingProfile::default(), 0),
    )]);
    (Scheduler::new(profiles, SchedulingQueue::new(BACKOFF)), Instant::now())
}

fn add(name: &str, cpu: &str) -> SchedulerInput {
    SchedulerInput::Pod(Event::Added(pod(name).cpu(cpu).info()))
}

#[test]
fn pods_are_bound_where_they_fit_or_stay_pending() {
    let (mut scheduler, now) = scheduler();
    scheduler.handle_input(add("a", "1"), now);
    assert!(
        matches!(scheduler.schedule_one(now), Some(SchedulingDecision::Explain { .. })),
        "no node yet"
    );
    scheduler.handle_input(SchedulerInput::Node(Event::Added(node("n").cpu("1").build())), now);
    let later = now + Duration::from_secs(1);
    assert!(matches!(scheduler.schedule_one(later), Some(SchedulingDecision::Bind { node, .. }) if node == "n"));
    scheduler.handle_input(add("b", "1"), later);
    assert!(
        matches!(scheduler.schedule_one(later), Some(SchedulingDecision::Explain { .. })),
        "an assumed pod takes its room"
    );
    scheduler.handle_input(
        SchedulerInput::Bound {
            key: pod("a").info().key.clone(),
            uid: pod("a").info().uid().to_owned(),
            outcome: Ok(()),
        },
        later,
    );
    scheduler.handle_input(SchedulerInput::Pod(Event::Deleted(pod("a").cpu("1").info())), later);
    let much_later = later + Duration::from_secs(2);
    assert!(
        matches!(scheduler.schedule_one(much_later), Some(SchedulingDecision::Bind { queued, .. }) if queued.pod.key.name == "b")
    );
}

#[test]
fn high_priority_pod_preempts_and_keeps_nomination() {
    let (mut scheduler, now) = scheduler();
    scheduler.handle_input(SchedulerInput::Node(Event::Added(node("n").cpu("1").build())), now);
    let running = || pod("old").cpu("1").on("n");
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(running().info())), now);
    let urgent = || pod("urgent").cpu("1").priority(10).info();
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(urgent())), now);
    let Some(SchedulingDecision::Explain {
        preemption: Some(preemption),
        ..
    }) = scheduler.schedule_one(now)
    else {
        panic!("nobody makes room");
    };
    assert_eq!(
        (preemption.node.as_str(), preemption.victims[0].key.name.as_str()),
        ("n", "old")
    );

    scheduler.handle_input(SchedulerInput::Pod(Event::Deleted(running().info())), now);
    scheduler.handle_input(add("late", "1"), now);
    let decision = scheduler.schedule_one(now);
    assert!(
        matches!(&decision, Some(SchedulingDecision::Explain { queued, .. }) if queued.pod.key.name == "late"),
        "the room is not for it: {decision:?}"
    );
    let later = now + Duration::from_secs(2);
    let decision = scheduler.schedule_one(later);
    assert!(matches!(&decision, Some(SchedulingDecision::Bind { queued, .. }) if queued.pod.key.name == "urgent"));
}

#[test]
fn nomination_by_another_scheduler_is_respected() {
    let (mut scheduler, now) = scheduler();
    scheduler.handle_input(SchedulerInput::Node(Event::Added(node("n").cpu("1").build())), now);
    let mut urgent = pod("urgent").cpu("1").priority(10).build();
    let old = Arc::new(PodInfo::new(&urgent));
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(old.clone())), now);
    urgent.status.get_or_insert_default().nominated_node_name = Some("n".into());
    let new = Arc::new(PodInfo::new(&urgent));
    scheduler.handle_input(SchedulerInput::Pod(Event::Updated { old, new }), now);
    let late = pod("late").cpu("1").info();
    scheduler.nominees.apply_for(&late, &mut scheduler.cluster);
    let outcome = scheduler
        .profiles
        .for_pod_mut(&late)
        .place(&late, &mut scheduler.cluster);
    assert_eq!(
        outcome.unwrap_err().to_string(),
        "0/1 nodes are available: 1 Insufficient cpu."
    );
}

#[test]
fn capacity_is_nominated_only_once() {
    let (mut scheduler, now) = scheduler();
    scheduler.handle_input(SchedulerInput::Node(Event::Added(node("n").cpu("1").build())), now);
    let running = || pod("old").cpu("1").on("n");
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(running().info())), now);
    for name in ["first", "second"] {
        scheduler.handle_input(
            SchedulerInput::Pod(Event::Added(pod(name).cpu("1").priority(10).info())),
            now,
        );
    }
    let mut promised = 0;
    while let Some(decision) = scheduler.schedule_one(now) {
        promised += usize::from(matches!(
            decision,
            SchedulingDecision::Explain {
                preemption: Some(_),
                ..
            }
        ));
    }
    assert_eq!(promised, 1);

    let (old, new) = (running().info(), running().terminating().info());
    scheduler.handle_input(SchedulerInput::Pod(Event::Updated { old, new: new.clone() }), now);
    let node = scheduler.cluster.node("n").unwrap();
    assert!(node.pods.iter().any(|pod| pod.is_terminating()));
    scheduler.handle_input(SchedulerInput::Pod(Event::Deleted(new)), now);
    let later = now + Duration::from_secs(2);
    let mut bound = 0;
    while let Some(decision) = scheduler.schedule_one(later) {
        bound += usize::from(matches!(decision, SchedulingDecision::Bind { .. }));
    }
    assert_eq!(bound, 1, "one of them has the room");
}

#[test]
fn failed_binding_frees_capacity_and_is_retried() {
    let (mut scheduler, now) = scheduler();
    scheduler.handle_input(SchedulerInput::Node(Event::Added(node("n").cpu("1").build())), now);
    scheduler.handle_input(add("a", "1"), now);
    assert!(matches!(
        scheduler.schedule_one(now),
        Some(SchedulingDecision::Bind { .. })
    ));
    let key = pod("a").info().key.clone();
    scheduler.handle_input(
        SchedulerInput::Bound {
            key: key.clone(),
            uid: pod("a").info().uid().to_owned(),
            outcome: Err(BindError::Failed),
        },
        now,
    );
    assert_eq!(scheduler.depth().backoff, 1);
    assert_eq!(scheduler.cluster.node("n").unwrap().pods.len(), 0);
    let later = now + Duration::from_secs(1);
    assert!(
        matches!(scheduler.schedule_one(later), Some(SchedulingDecision::Bind { queued, .. }) if queued.attempts == 2)
    );
    scheduler.handle_input(
        SchedulerInput::Bound {
            key,
            uid: pod("a").info().uid().to_owned(),
            outcome: Err(BindError::Obsolete),
        },
        later,
    );
    assert_eq!(scheduler.depth(), QueueDepth::default());
}

#[test]
fn a_bound_pod_is_not_scheduled_again_by_an_old_event() {
    let (mut scheduler, now) = scheduler();
    scheduler.handle_input(SchedulerInput::Node(Event::Added(node("n").cpu("4").build())), now);
    scheduler.handle_input(add("a", "1"), now);
    assert!(matches!(
        scheduler.schedule_one(now),
        Some(SchedulingDecision::Bind { .. })
    ));
    let info = || pod("a").cpu("1").info();
    scheduler.handle_input(
        SchedulerInput::Bound {
            key: info().key.clone(),
            uid: info().uid().to_owned(),
            outcome: Ok(()),
        },
        now,
    );
    let (old, new) = (info(), info());
    scheduler.handle_input(SchedulerInput::Pod(Event::Updated { old, new }), now);
    assert!(scheduler.schedule_one(now).is_none());
    let another = pod("a").cpu("1").uid("another").info();
    scheduler.handle_input(SchedulerInput::Pod(Event::Deleted(info())), now);
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(another)), now);
    assert!(matches!(
        scheduler.schedule_one(now),
        Some(SchedulingDecision::Bind { .. })
    ));
}

#[test]
fn foreign_gated_and_finished_pods_are_ignored() {
    let (mut scheduler, now) = scheduler();
    scheduler.handle_input(SchedulerInput::Node(Event::Added(node("n").cpu("1").build())), now);
    let other = pod("other")
        .spec(|spec| spec.scheduler_name = Some("mine".into()))
        .info();
    let gate = api::core::v1::PodSchedulingGate { name: "wait".into() };
    let gated = pod("gated")
        .spec(|spec| spec.scheduling_gates = Some(vec![gate]))
        .info();
    for pod in [other, gated.clone()] {
        scheduler.handle_input(SchedulerInput::Pod(Event::Added(pod)), now);
    }
    assert!(scheduler.schedule_one(now).is_none());
    assert_eq!(scheduler.depth().gated, 1);
    assert_eq!(
        scheduler
            .explain(&gated.key, crate::verdicts::Detail::Nodes, now)
            .as_deref(),
        Some("default/gated is blocked by its scheduling gates: wait.\n")
    );
    scheduler.handle_input(
        SchedulerInput::Pod(Event::Updated {
            old: gated,
            new: pod("gated").info(),
        }),
        now,
    );
    assert!(
        matches!(scheduler.schedule_one(now), Some(SchedulingDecision::Bind { .. })),
        "the gate is gone"
    );
}

#[test]
fn pod_is_not_attempted_before_its_claims_are_created() {
    let (mut scheduler, now) = scheduler();
    scheduler.handle_input(SchedulerInput::Node(Event::Added(node("n").cpu("1").build())), now);
    let claim = api::core::v1::PodResourceClaim {
        name: "gpu".into(),
        resource_claim_template_name: Some("one".into()),
        ..Default::default()
    };
    let waiting = pod("p").spec(|spec| spec.resource_claims = Some(vec![claim])).info();
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(waiting.clone())), now);
    assert!(scheduler.schedule_one(now).is_none());
    assert_eq!(scheduler.depth().gated, 1, "no failure is told, and no back-off begins");
    let explanation = scheduler
        .explain(&waiting.key, crate::verdicts::Detail::Nodes, now)
        .unwrap();
    assert!(explanation.contains("resource claim gpu"), "{explanation}");
}

const SECOND: Duration = Duration::from_secs(1);

fn bound(pod: &PodInfo, outcome: Result<(), BindError>) -> SchedulerInput {
    let (key, uid) = (pod.key.clone(), pod.uid().to_owned());
    SchedulerInput::Bound { key, uid, outcome }
}

fn updated(old: Arc<PodInfo>, new: Arc<PodInfo>) -> SchedulerInput {
    SchedulerInput::Pod(Event::Updated { old, new })
}

/// The pods that are bound now, with their nodes.
fn placements(scheduler: &mut Scheduler, now: Instant) -> Vec<String> {
    let decisions = std::iter::from_fn(|| scheduler.schedule_one(now));
    let placements = decisions.filter_map(|decision| match decision {
        SchedulingDecision::Bind { queued, node, .. } => Some(format!("{} on {node}", queued.pod.key.name)),
        SchedulingDecision::Explain { .. } | SchedulingDecision::Consult { .. } => None,
    });
    placements.collect()
}

#[test]
fn pod_recreated_during_watch_gap_frees_old_capacity() {
    let (mut scheduler, now) = scheduler();
    scheduler.handle_input(SchedulerInput::Node(Event::Added(node("n").cpu("1").build())), now);
    let old = pod("db-0").cpu("1").on("n").info();
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(old.clone())), now);
    scheduler.handle_input(updated(old, pod("db-0").cpu("1").uid("new").info()), now);
    assert_eq!(placements(&mut scheduler, now), ["db-0 on n"]);
}

#[test]
fn pod_recreated_during_binding_is_scheduled() {
    let (mut scheduler, now) = scheduler();
    scheduler.handle_input(SchedulerInput::Node(Event::Added(node("n").cpu("1").build())), now);
    let (old, new) = (pod("db-0").cpu("1").info(), pod("db-0").cpu("1").uid("new").info());
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(old.clone())), now);
    assert_eq!(placements(&mut scheduler, now), ["db-0 on n"]);
    scheduler.handle_input(updated(old.clone(), new.clone()), now);
    scheduler.handle_input(bound(&old, Err(BindError::Obsolete)), now);
    assert_eq!(placements(&mut scheduler, now), ["db-0 on n"]);
    scheduler.handle_input(bound(&old, Err(BindError::Failed)), now);
    scheduler.handle_input(bound(&new, Ok(())), now);
    assert_eq!(
        scheduler.cluster.node_of(&new.key),
        Some("n"),
        "only its own outcome counts"
    );
}

#[test]
fn pod_unbound_by_store_restore_is_rescheduled() {
    let (mut scheduler, now) = scheduler();
    scheduler.handle_input(SchedulerInput::Node(Event::Added(node("n").cpu("1").build())), now);
    let (pending, running) = (pod("a").cpu("1").info(), pod("a").cpu("1").on("n").info());
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(pending.clone())), now);
    assert_eq!(placements(&mut scheduler, now), ["a on n"]);
    scheduler.handle_input(bound(&pending, Ok(())), now);
    scheduler.handle_input(updated(pending.clone(), running.clone()), now);
    scheduler.handle_input(updated(running, pending), now);
    assert_eq!(placements(&mut scheduler, now), ["a on n"]);
}

#[test]
fn pod_bound_elsewhere_frees_assumed_capacity() {
    let (mut scheduler, now) = scheduler();
    scheduler.handle_input(SchedulerInput::Node(Event::Added(node("n").cpu("1").build())), now);
    scheduler.handle_input(add("a", "1"), now);
    scheduler.handle_input(add("b", "1"), now);
    assert_eq!(placements(&mut scheduler, now), ["a on n"]);
    scheduler.handle_input(
        updated(pod("a").cpu("1").info(), pod("a").cpu("1").on("other").info()),
        now,
    );
    assert_eq!(placements(&mut scheduler, now + SECOND), ["b on n"]);
}

#[test]
fn node_removal_requeues_pods_blocked_by_its_domain() {
    let (mut scheduler, now) = scheduler();
    let (last, drained) = (
        node("c").label("zone", "c").taint("drained", "", "NoSchedule").build(),
        node("a").label("zone", "a").build(),
    );
    for node in [last.clone(), drained] {
        scheduler.handle_input(SchedulerInput::Node(Event::Added(node)), now);
    }
    let web = |name: &str| pod(name).label("app", "web").spread_with("web", "zone");
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(web("first").on("a").info())), now);
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(web("second").info())), now);
    assert_eq!(
        placements(&mut scheduler, now),
        [""; 0],
        "zone c has none, and lets none in"
    );
    scheduler.handle_input(SchedulerInput::Node(Event::Deleted(last)), now);
    assert_eq!(placements(&mut scheduler, now + SECOND), ["second on a"]);
}

#[test]
fn namespace_label_change_makes_pods_schedulable() {
    let (mut scheduler, now) = scheduler();
    let team = |label: &str| {
        let mut team = Namespace::default();
        team.metadata.name = Some("team".into());
        team.metadata.labels = Some([("tier".to_owned(), label.to_owned())].into());
        Arc::new(team)
    };
    scheduler.handle_input(SchedulerInput::Namespace(Event::Added(team("front"))), now);
    scheduler.handle_input(SchedulerInput::Node(Event::Added(node("n").build())), now);
    let other = pod("other").namespace("team").label("app", "db").on("n");
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(other.info())), now);
    let exclusive = pod("hermit").away_from("db", "kubernetes.io/hostname").spec(|spec| {
        let affinity = spec
            .affinity
            .as_mut()
            .and_then(|it| it.pod_anti_affinity.as_mut())
            .unwrap();
        let terms = &mut affinity.required_during_scheduling_ignored_during_execution;
        terms.as_mut().unwrap()[0].namespace_selector = Some(LabelSelector {
            match_labels: Some([("tier".to_owned(), "front".to_owned())].into()),
            ..LabelSelector::default()
        });
    });
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(exclusive.info())), now);
    assert_eq!(placements(&mut scheduler, now), [""; 0]);
    let (old, new) = (team("front"), team("back"));
    scheduler.handle_input(SchedulerInput::Namespace(Event::Updated { old, new }), now);
    assert_eq!(placements(&mut scheduler, now + SECOND), ["hermit on n"]);
}

/// A full node, a pod nominated to it, and a pod blocked by the nomination.
fn with_nominated_pod() -> (Scheduler, Instant, Arc<PodInfo>) {
    let (mut scheduler, now) = scheduler();
    scheduler.handle_input(SchedulerInput::Node(Event::Added(node("n").cpu("1").build())), now);
    let old = pod("old").cpu("1").on("n").info();
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(old.clone())), now);
    let urgent = pod("urgent").cpu("1").priority(10).info();
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(urgent.clone())), now);
    assert_eq!(placements(&mut scheduler, now), [""; 0]);
    scheduler.handle_input(SchedulerInput::Pod(Event::Deleted(old)), now);
    scheduler.handle_input(add("late", "1"), now);
    assert_eq!(placements(&mut scheduler, now), [""; 0], "the room is not for it");
    (scheduler, now, urgent)
}

#[test]
fn clearing_a_nomination_requeues_other_pods() {
    let urgent = || pod("urgent").cpu("1").priority(10);
    for (why, change) in [
        ("it leaves", urgent().terminating()),
        ("it is bound elsewhere", urgent().on("elsewhere")),
        (
            "it is another scheduler's",
            urgent().spec(|spec| spec.scheduler_name = Some("mine".into())),
        ),
        ("it was made again, and wants more", urgent().uid("new").cpu("2")),
    ] {
        let (mut scheduler, now, old) = with_nominated_pod();
        // A higher-priority pod ignores the nomination.
        scheduler.handle_input(
            SchedulerInput::Pod(Event::Added(pod("first").cpu("2").priority(20).info())),
            now,
        );
        assert_eq!(placements(&mut scheduler, now), [""; 0]);
        scheduler.handle_input(updated(old, change.info()), now);
        assert_eq!(placements(&mut scheduler, now + SECOND), ["late on n"], "{why}");
    }
}

/// The node and victims of the next decision.
fn preempted(scheduler: &mut Scheduler, now: Instant) -> Option<(String, Vec<String>)> {
    let Some(SchedulingDecision::Explain { preemption, .. }) = scheduler.schedule_one(now) else {
        panic!("no pod is refused");
    };
    let Preemption { node, victims } = preemption?;
    Some((node, victims.iter().map(|victim| victim.key.name.clone()).collect()))
}

#[test]
fn a_pod_does_not_wait_for_victims_on_a_dead_node() {
    let (mut scheduler, now) = scheduler();
    let running = |name: &str, node: &str, priority| pod(name).cpu("1").priority(priority).on(node);
    for name in ["a", "b"] {
        scheduler.handle_input(SchedulerInput::Node(Event::Added(node(name).cpu("1").build())), now);
    }
    let old = running("old", "a", 0);
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(old.info())), now);
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(running("older", "b", 5).info())), now);
    scheduler.handle_input(
        SchedulerInput::Pod(Event::Added(pod("urgent").cpu("1").priority(10).info())),
        now,
    );
    assert_eq!(preempted(&mut scheduler, now), Some(("a".into(), vec!["old".into()])));

    let try_again = |scheduler: &mut Scheduler, now| {
        let other = running("other", "elsewhere", 0).info();
        scheduler.handle_input(SchedulerInput::Pod(Event::Added(other.clone())), now);
        scheduler.handle_input(SchedulerInput::Pod(Event::Deleted(other)), now);
    };
    let (mut later, pause) = (now + SECOND, 10 * SECOND);
    try_again(&mut scheduler, later);
    assert_eq!(
        preempted(&mut scheduler, later),
        None,
        "nobody else has to go before it is gone"
    );
    let leaving = running("old", "a", 0).terminating().preempted().info();
    scheduler.handle_input(updated(running("old", "a", 0).info(), leaving), later);
    later += pause;
    try_again(&mut scheduler, later);
    assert_eq!(preempted(&mut scheduler, later), None);

    let dead = node("a")
        .cpu("1")
        .taint("node.kubernetes.io/unreachable", "", "NoSchedule")
        .build();
    let alive = node("a").cpu("1").build();
    scheduler.handle_input(SchedulerInput::Node(Event::Updated { old: alive, new: dead }), later);
    later += pause;
    assert_eq!(
        preempted(&mut scheduler, later),
        Some(("b".into(), vec!["older".into()]))
    );
}

#[test]
fn pod_does_not_wait_for_other_terminating_pods_on_its_node() {
    let (mut scheduler, now) = scheduler();
    scheduler.handle_input(SchedulerInput::Node(Event::Added(node("n").cpu("2").build())), now);
    let running = |name: &str| pod(name).cpu("1").on("n");
    for name in ["stuck", "old"] {
        scheduler.handle_input(SchedulerInput::Pod(Event::Added(running(name).info())), now);
    }
    let mut urgent = pod("urgent").cpu("2").priority(10).build();
    urgent.status.get_or_insert_default().nominated_node_name = Some("n".into());
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(Arc::new(PodInfo::new(&urgent)))), now);
    let stuck = running("stuck").terminating().info();
    scheduler.handle_input(updated(running("stuck").info(), stuck), now);
    let (node, victims) = preempted(&mut scheduler, now).expect("it preempts");
    assert_eq!((node.as_str(), victims.len()), ("n", 2));
}

#[test]
fn failed_preemption_is_retried_soon() {
    let (mut scheduler, now) = scheduler();
    scheduler.handle_input(SchedulerInput::Node(Event::Added(node("n").cpu("1").build())), now);
    scheduler.handle_input(
        SchedulerInput::Pod(Event::Added(pod("old").cpu("1").on("n").info())),
        now,
    );
    let urgent = pod("urgent").cpu("1").priority(10).info();
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(urgent.clone())), now);
    let expected = Some(("n".to_owned(), vec!["old".to_owned()]));
    assert_eq!(preempted(&mut scheduler, now), expected);
    let failure = |uid: &str| SchedulerInput::NotPreempted {
        key: urgent.key.clone(),
        uid: uid.to_owned(),
    };
    scheduler.handle_input(failure("another pod's"), now);
    assert_eq!(scheduler.depth().unschedulable, 1);
    scheduler.handle_input(failure(urgent.uid()), now);
    assert_eq!(preempted(&mut scheduler, now + SECOND), expected);
}

#[test]
fn nominated_pod_does_not_satisfy_affinity() {
    let (mut scheduler, now) = scheduler();
    for (name, zone) in [("a", "a"), ("b", "b")] {
        let node = node(name).cpu("1").label("zone", zone).build();
        scheduler.handle_input(SchedulerInput::Node(Event::Added(node)), now);
        let old = pod(&format!("old-{name}")).cpu("1").on(name);
        scheduler.handle_input(SchedulerInput::Pod(Event::Added(old.info())), now);
    }
    let db = pod("db").label("app", "db").cpu("1").priority(10).info();
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(db)), now);
    let (promised, _) = preempted(&mut scheduler, now).unwrap();
    scheduler.handle_input(
        SchedulerInput::Pod(Event::Added(pod("web").near("db", "zone").info())),
        now,
    );
    assert_eq!(placements(&mut scheduler, now), [""; 0]);
    let old = pod(&format!("old-{promised}")).cpu("1").on(&promised).info();
    scheduler.handle_input(SchedulerInput::Pod(Event::Deleted(old)), now);
    let later = now + SECOND;
    assert_eq!(placements(&mut scheduler, later), [format!("db on {promised}")]);
    let db = || pod("db").label("app", "db").cpu("1").priority(10);
    scheduler.handle_input(updated(db().info(), db().on(&promised).info()), later);
    assert_eq!(placements(&mut scheduler, later), [format!("web on {promised}")]);
}

#[test]
fn preemptor_is_bound_to_its_nominated_node() {
    let (mut scheduler, now, _) = with_nominated_pod();
    scheduler.handle_input(SchedulerInput::Node(Event::Added(node("large").cpu("64").build())), now);
    assert_eq!(
        placements(&mut scheduler, now + SECOND),
        ["urgent on n", "late on large"]
    );
}

#[test]
fn released_volume_goes_to_the_next_pod() {
    let (mut scheduler, now) = scheduler();
    scheduler.handle_input(SchedulerInput::Node(Event::Added(node("n").build())), now);
    let mut class = StorageClass::default();
    class.metadata.name = Some("local".into());
    class.provisioner = "kubernetes.io/no-provisioner".into();
    class.volume_binding_mode = Some("WaitForFirstConsumer".into());
    scheduler.handle_input(SchedulerInput::Class(Event::Added(Arc::new(class))), now);
    let mut volume = PersistentVolume::default();
    volume.metadata.name = Some("disk".into());
    volume.spec.get_or_insert_default().storage_class_name = Some("local".into());
    volume.status.get_or_insert_default().phase = Some("Available".into());
    scheduler.handle_input(SchedulerInput::Volume(Event::Added(Arc::new(volume))), now);
    for name in ["first", "second"] {
        let mut claim = PersistentVolumeClaim::default();
        (claim.metadata.name, claim.metadata.namespace) = (Some(name.into()), Some("default".into()));
        claim.spec.get_or_insert_default().storage_class_name = Some("local".into());
        scheduler.handle_input(SchedulerInput::Claim(Event::Added(Arc::new(claim))), now);
        scheduler.handle_input(SchedulerInput::Pod(Event::Added(pod(name).claim(name).info())), now);
    }
    assert_eq!(placements(&mut scheduler, now), ["first on n"]);
    scheduler.handle_input(
        SchedulerInput::Pod(Event::Deleted(pod("first").claim("first").info())),
        now,
    );
    assert_eq!(placements(&mut scheduler, now + SECOND), ["second on n"]);
}

#[test]
fn failed_binding_requeues_the_latest_pod_version() {
    for (change, expected) in [
        (pod("a").node_selector("kubernetes.io/hostname", "b"), vec!["a on b"]),
        (pod("a").terminating(), vec![]),
    ] {
        let (mut scheduler, now) = scheduler();
        scheduler.handle_input(SchedulerInput::Node(Event::Added(node("a").build())), now);
        let old = pod("a").info();
        scheduler.handle_input(SchedulerInput::Pod(Event::Added(old.clone())), now);
        assert_eq!(placements(&mut scheduler, now), ["a on a"]);
        scheduler.handle_input(SchedulerInput::Node(Event::Added(node("b").build())), now);
        scheduler.handle_input(updated(old.clone(), change.info()), now);
        scheduler.handle_input(bound(&old, Err(BindError::Failed)), now);
        assert_eq!(placements(&mut scheduler, now + SECOND), expected);
    }
}

#[test]
fn apparently_bound_pod_keeps_its_capacity() {
    let (mut scheduler, now) = scheduler();
    scheduler.handle_input(SchedulerInput::Node(Event::Added(node("n").cpu("1").build())), now);
    let first = pod("first").cpu("1").info();
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(first.clone())), now);
    assert_eq!(placements(&mut scheduler, now), ["first on n"]);
    scheduler.handle_input(add("second", "1"), now);
    scheduler.handle_input(bound(&first, Err(BindError::Obsolete)), now);
    assert_eq!(placements(&mut scheduler, now), [""; 0]);
    let leaving = pod("first").cpu("1").terminating().info();
    scheduler.handle_input(updated(first, leaving), now);
    let why = "it was refused since it is to be deleted";
    assert_eq!(placements(&mut scheduler, now + SECOND), ["second on n"], "{why}");
}

#[test]
fn higher_priority_pod_takes_over_a_nomination() {
    let (mut scheduler, now) = scheduler();
    for name in ["a", "b"] {
        scheduler.handle_input(SchedulerInput::Node(Event::Added(node(name).cpu("1").build())), now);
    }
    let running = |name: &str, node: &str, priority| pod(name).cpu("1").priority(priority).on(node);
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(running("old", "a", 0).info())), now);
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(running("older", "b", 3).info())), now);
    let expected = |node: &str, victim: &str| Some((node.to_owned(), vec![victim.to_owned()]));
    scheduler.handle_input(
        SchedulerInput::Pod(Event::Added(pod("first").cpu("1").priority(5).info())),
        now,
    );
    assert_eq!(preempted(&mut scheduler, now), expected("a", "old"));
    scheduler.handle_input(
        SchedulerInput::Pod(Event::Added(pod("urgent").cpu("1").priority(10).info())),
        now,
    );
    assert_eq!(preempted(&mut scheduler, now), expected("a", "old"));
    assert_eq!(
        preempted(&mut scheduler, now + SECOND),
        expected("b", "older"),
        "the first goes elsewhere"
    );
}

#[test]
fn binding_lost_by_store_restore_is_repeated() {
    let (mut scheduler, now) = scheduler();
    scheduler.handle_input(SchedulerInput::Node(Event::Added(node("n").cpu("1").build())), now);
    let at = |revision: &str| {
        let mut pod = pod("a").cpu("1").build();
        pod.metadata.resource_version = Some(revision.to_owned());
        Arc::new(PodInfo::new(&pod))
    };
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(at("7"))), now);
    assert_eq!(placements(&mut scheduler, now), ["a on n"]);
    scheduler.handle_input(bound(&at("7"), Ok(())), now);
    scheduler.handle_input(updated(at("7"), at("8")), now);
    assert_eq!(
        placements(&mut scheduler, now),
        [""; 0],
        "an event from before the binding"
    );
    scheduler.handle_input(updated(at("8"), at("8")), now);
    assert_eq!(
        placements(&mut scheduler, now),
        ["a on n"],
        "an older copy, where the pod is as it was"
    );
}

fn with_extender(entries: serde_json::Value) -> (Scheduler, Instant) {
    let (scheduler, now) = scheduler();
    let entries: Vec<crate::extender::ExtenderEntry> = serde_json::from_value(serde_json::json!([entries])).unwrap();
    let (extenders, _) = crate::extender::validate_extenders(&entries).unwrap();
    (scheduler.with_extenders(extenders), now)
}

/// The extender request of the next decision, with its number.
fn question(scheduler: &mut Scheduler, now: Instant) -> (String, ExtenderRequest, u64) {
    match scheduler.schedule_one(now) {
        Some(SchedulingDecision::Consult { pod, question, number }) => (pod.key.name.clone(), question, number),
        other => panic!("extenders are not asked: {other:?}"),
    }
}

fn left(nodes: &[(&str, i64)]) -> Result<ExtenderResponse, String> {
    let nodes = nodes.iter().map(|(name, score)| ((*name).to_owned(), *score)).collect();
    let refusals = vec![crate::extender::RejectedNode {
        node: "c".into(),
        why: "no GPU is free".into(),
    }];
    Ok(ExtenderResponse::Nodes(crate::extender::ExtenderNodeResult {
        nodes,
        refusals,
    }))
}

#[test]
fn extenders_do_not_block_other_pods() {
    let gpu = "example.com/gpu";
    let entries =
        serde_json::json!({"urlPrefix": "http://gpu", "filterVerb": "f", "managedResources": [{"name": gpu}]});
    let (mut scheduler, now) = with_extender(entries);
    for name in ["a", "b", "c"] {
        let node = node(name).cpu("1").allocatable(gpu, "8").build();
        scheduler.handle_input(SchedulerInput::Node(Event::Added(node)), now);
    }
    let special = |name: &str| pod(name).cpu("1").request(gpu, "1").info();
    for pod in [special("first"), special("second"), pod("plain").info()] {
        scheduler.handle_input(SchedulerInput::Pod(Event::Added(pod)), now);
    }
    let (name, request, number) = question(&mut scheduler, now);
    assert!(matches!(request, ExtenderRequest::Nodes(nodes) if nodes.len() == 3) && name == "first");
    assert_eq!(placements(&mut scheduler, now).len(), 1, "the plain one does not wait");
    scheduler.handle_input(
        SchedulerInput::Answered {
            number: 7,
            answer: left(&[]),
        },
        now,
    );
    assert!(scheduler.schedule_one(now).is_none(), "that was another question");
    let response = left(&[("a", 0), ("b", 1000)]);
    scheduler.handle_input(
        SchedulerInput::Answered {
            number,
            answer: response,
        },
        now,
    );
    assert!(matches!(scheduler.schedule_one(now), Some(SchedulingDecision::Bind { node, .. }) if node == "b"));

    let (name, request, number) = question(&mut scheduler, now);
    assert!(matches!(request, ExtenderRequest::Nodes(nodes) if nodes.len() == 2) && name == "second");
    let response = left(&[]);
    scheduler.handle_input(
        SchedulerInput::Answered {
            number,
            answer: response,
        },
        now,
    );
    let Some(SchedulingDecision::Explain { why, .. }) = scheduler.schedule_one(now) else {
        panic!("it has a node");
    };
    assert_eq!(
        why.to_string(),
        "0/3 nodes are available: 1 Insufficient cpu, 1 no GPU is free."
    );

    // Any event may change the extender's response.
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(pod("other").on("a").info())), now);
    let (_, _, number) = question(&mut scheduler, now + SECOND);
    let response = Err("extender http://gpu/f: no answer".to_owned());
    scheduler.handle_input(
        SchedulerInput::Answered {
            number,
            answer: response,
        },
        now + SECOND,
    );
    let Some(SchedulingDecision::Explain { why, .. }) = scheduler.schedule_one(now + SECOND) else {
        panic!("it has a node");
    };
    assert_eq!(
        why.to_string(),
        "0/3 nodes are available: extender http://gpu/f: no answer."
    );
    question(&mut scheduler, now + 10 * SECOND);
    scheduler.handle_input(
        SchedulerInput::Pod(Event::Deleted(special("second"))),
        now + 10 * SECOND,
    );
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(special("third"))), now + 10 * SECOND);
    assert_eq!(
        question(&mut scheduler, now + 10 * SECOND).0,
        "third",
        "nobody waits for the dead"
    );
}

#[test]
fn extenders_choose_preemption_victims() {
    let (mut scheduler, now) = with_extender(serde_json::json!({"urlPrefix": "http://gpu", "preemptVerb": "p"}));
    for name in ["a", "b"] {
        scheduler.handle_input(SchedulerInput::Node(Event::Added(node(name).cpu("1").build())), now);
        let old = pod(&format!("old-{name}")).cpu("1").on(name).info();
        scheduler.handle_input(SchedulerInput::Pod(Event::Added(old)), now);
    }
    let urgent = pod("urgent").cpu("1").priority(10).info();
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(urgent)), now);
    let (_, ExtenderRequest::Victims(mut candidates), number) = question(&mut scheduler, now) else {
        panic!("they are asked something else");
    };
    assert_eq!(candidates.len(), 2);
    candidates.retain(|(candidate, _)| candidate.preemption.node == "b");
    let response = candidates.into_iter().map(|(candidate, _)| candidate).collect();
    let response = Ok(ExtenderResponse::Victims(response));
    scheduler.handle_input(
        SchedulerInput::Answered {
            number,
            answer: response,
        },
        now,
    );
    assert_eq!(preempted(&mut scheduler, now), Some(("b".into(), vec!["old-b".into()])));
}
