//! One pod can neither exhaust the scheduler nor keep it from scheduling others.

use api::core::v1::Pod;
use growth::{Growth, seeds};
use serde_json::{Value, json};

use super::tests::scheduler;
use super::*;
use crate::cycle::NodePicker;
use crate::framework::{ClusterEventKind, Filter, FilterVerdict, NodeCheck};
use crate::profile::SchedulingProfile;
use crate::queue::BACKOFF;
use crate::testing::{node, pod};

fn add_node(scheduler: &mut Scheduler, name: &str, now: Instant) {
    let node = node(name)
        .cpu("2")
        .label("zone", name)
        .taint("soft", "", "PreferNoSchedule");
    scheduler.handle_input(SchedulerInput::Node(Event::Added(node.build())), now);
}

/// Adds a pod, and returns its node or why it has none.
fn schedule(scheduler: &mut Scheduler, pod: Arc<PodInfo>, now: Instant) -> String {
    scheduler.handle_input(SchedulerInput::Pod(Event::Added(pod)), now);
    match scheduler.schedule_one(now) {
        Some(SchedulingDecision::Bind { node, .. }) => node,
        Some(SchedulingDecision::Explain { why, .. }) => why.to_string(),
        _ => String::new(),
    }
}

/// Schedules the pod beside a running replica with other host ports, and then deletes both.
fn check_growth(spec: Value) {
    let encode = |object| {
        let mut pod = Pod::from_value(object).unwrap();
        let pending = pod.encode();
        pod.metadata.name = Some("replica".into());
        let spec = pod.spec.as_mut().unwrap();
        spec.node_name = Some("a".into());
        for port in spec
            .containers
            .iter_mut()
            .flat_map(|container| container.ports.iter_mut().flatten())
        {
            port.protocol = Some("UDP".into());
        }
        [pod.encode(), pending]
    };
    Growth::new(seeds::pod(spec)).draws(4).check_with(encode, |messages| {
        let (mut scheduler, now) = scheduler();
        add_node(&mut scheduler, "a", now);
        add_node(&mut scheduler, "b", now);
        let pods = messages.map(|message| Arc::new(PodInfo::decode(&message).unwrap()));
        for pod in &pods {
            schedule(&mut scheduler, pod.clone(), now);
        }
        for pod in pods {
            scheduler.handle_input(SchedulerInput::Pod(Event::Deleted(pod)), now);
        }
    });
}

#[test]
fn topology_spread_growth_is_bounded() {
    check_growth(json!({
        "tolerations": [{"key": "k", "operator": "Exists"}],
        "topologySpreadConstraints": [
            {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule", "nodeTaintsPolicy": "Honor"},
        ],
    }));
}

#[test]
fn affinity_growth_is_bounded() {
    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
    let node_term = json!({"matchExpressions": [{"key": "zone", "operator": "In", "values": ["a"]}]});
    check_growth(json!({"affinity": {
        "nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [node_term]}},
        "podAffinity": {REQUIRED: [{"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "web"}}}]},
    }}));
}

#[test]
fn host_port_growth_is_bounded() {
    check_growth(json!({"containers": [{"name": "c", "image": "i", "ports": [{"containerPort": 1, "hostPort": 1}]}]}));
}

#[test]
fn resource_growth_is_bounded() {
    check_growth(json!({"containers": [{"name": "c", "image": "i", "resources": {"limits": {"a.example/r": "1"}}}]}));
}

#[test]
fn claim_growth_is_bounded() {
    check_growth(json!({
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}],
        "resourceClaims": [{"name": "d", "resourceClaimName": "c"}],
    }));
}

fn added<K: Object>(object: Value) -> Event<K> {
    Event::Added(Arc::new(K::from_value(object).unwrap()))
}

/// Schedules a pod with the fields of `spec` after `inputs`. The seed must fit, or its growth would go unmeasured.
fn check_referenced_growth(growth: Growth, spec: &Value, inputs: impl Fn(Value) -> Vec<SchedulerInput>) {
    let mut pod = Pod::from_value(seeds::pod(spec.clone())).unwrap();
    pod.metadata.namespace = Some("default".into());
    pod.metadata.name = Some("p".into());
    let pod = Arc::new(PodInfo::new(&pod));
    let mut is_seed = true;
    growth.draws(4).check_with(inputs, |inputs| {
        let (mut scheduler, now) = scheduler();
        add_node(&mut scheduler, "a", now);
        for input in inputs {
            scheduler.handle_input(input, now);
        }
        let outcome = schedule(&mut scheduler, pod.clone(), now);
        assert!(!std::mem::take(&mut is_seed) || outcome == "a", "{outcome}");
    });
}

#[test]
fn persistent_volume_claim_growth_is_bounded() {
    let growth = Growth::new(seeds::persistent_volume_claim()).keep("storageClassName");
    let spec = json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "seed"}}]});
    check_referenced_growth(growth, &spec, |claim| {
        let class = json!({"metadata": {"name": "fast"}, "provisioner": "a.example", "volumeBindingMode": "WaitForFirstConsumer"});
        let mut inputs = vec![SchedulerInput::Class(added(class)), SchedulerInput::Claim(added(claim))];
        inputs.extend(["v1", "v2"].map(|name| SchedulerInput::Volume(added(seeds::persistent_volume(name)))));
        inputs
    });
}

#[test]
fn resource_claim_growth_is_bounded() {
    let growth = Growth::new(seeds::resource_claim()).keep("deviceClassName").dimension(
        "terms of a selector",
        |claim, terms| {
            let selector = &mut claim["spec"]["devices"]["requests"][0]["exactly"]["selectors"][0];
            selector["cel"]["expression"] =
                growth::join(terms, "&&", |index| format!("device.driver!='{index}'")).into();
        },
    );
    let spec = json!({"resourceClaims": [{"name": "d", "resourceClaimName": "seed"}]});
    check_referenced_growth(growth, &spec, |claim| {
        let device = |index| json!({"name": format!("d{index:02}"), "attributes": {"model": {"string": "a"}}});
        let slice = json!({"metadata": {"name": "a"}, "spec": {"driver": "gpu.example.com", "nodeName": "a",
            "pool": {"name": "a", "generation": 1, "resourceSliceCount": 1}, "devices": Vec::from_iter((0..32).map(device))}});
        vec![
            SchedulerInput::DeviceClass(added(json!({"metadata": {"name": "gpu"}, "spec": {}}))),
            SchedulerInput::DeviceSlice(added(slice)),
            SchedulerInput::DeviceClaim(added(claim)),
        ]
    });
}

#[test]
fn pod_with_too_many_terms_is_unschedulable() {
    let refusal = "0/1 nodes are available: the pod has 1001 topology spread constraints and pod affinity terms, and the limit is 1000.";
    for (terms, expected) in [(999, "a"), (1000, refusal)] {
        let (mut scheduler, now) = scheduler();
        add_node(&mut scheduler, "a", now);
        let pod = (0..terms).fold(pod("p").spread_with("web", "zone"), |pod, _| {
            pod.away_from("db", "zone")
        });
        assert_eq!(schedule(&mut scheduler, pod.info(), now), expected);
    }
}

#[test]
fn huge_request_of_a_bound_pod_does_not_corrupt_its_node() {
    let (mut scheduler, now) = scheduler();
    add_node(&mut scheduler, "a", now);
    assert_eq!(schedule(&mut scheduler, pod("first").cpu("2").info(), now), "a");
    let huge = pod("huge").cpu("9223372036854775807m").on("a").info();
    schedule(&mut scheduler, huge.clone(), now);
    scheduler.handle_input(SchedulerInput::Pod(Event::Deleted(huge)), now);
    let outcome = schedule(&mut scheduler, pod("second").cpu("1").info(), now);
    assert_eq!(outcome, "0/1 nodes are available: 1 Insufficient cpu.");
}

/// Panics while it filters the pod `filter`, and in the queueing hint for the pod `hint`.
struct FaultyPlugin;

impl Filter for FaultyPlugin {
    fn name(&self) -> &'static str {
        "Faulty"
    }

    fn prepare<'a>(&'a self, cycle: CycleContext<'a>) -> Option<Box<dyn NodeCheck + 'a>> {
        assert_ne!(cycle.pod.key.name, "filter");
        (cycle.pod.key.name == "hint").then(|| Box::new(Self) as Box<dyn NodeCheck>)
    }

    fn remedy(&self) -> &'static str {
        ""
    }

    fn retry_after(&self) -> &'static [ClusterEventKind] {
        &[ClusterEventKind::Node]
    }

    fn should_requeue(&self, _: &PodInfo, _: &ClusterEvent<'_>, _: &ClusterCache) -> bool {
        panic!("a bug");
    }
}

impl NodeCheck for FaultyPlugin {
    fn check(&self, _: &NodeInfo) -> FilterVerdict {
        FilterVerdict::Unresolvable("rejected".into())
    }
}

#[test]
fn panic_in_a_plugin_fails_only_its_pod() {
    let mut profile = SchedulingProfile::default();
    profile.filters.push(Box::new(FaultyPlugin));
    let profiles = ProfileMap::new(vec![("default-scheduler".into(), NodePicker::new(profile, 0))]);
    let mut scheduler = Scheduler::new(profiles, SchedulingQueue::new(BACKOFF));
    let now = Instant::now();
    add_node(&mut scheduler, "a", now);
    let faulty = pod("filter").info();
    assert!(schedule(&mut scheduler, faulty.clone(), now).contains("internal error"));
    assert!(
        scheduler
            .explain(&faulty.key, crate::verdicts::Detail::Nodes, now)
            .unwrap()
            .contains("internal error")
    );
    assert!(schedule(&mut scheduler, pod("hint").info(), now).contains("rejected"));
    add_node(&mut scheduler, "b", now);
    assert_eq!(
        schedule(&mut scheduler, pod("good").node_selector("zone", "b").info(), now),
        "b"
    );
}

/// A pod whose weights overflow in the cache, after its anti-affinity to `db` has been indexed.
fn overflowing(pod: crate::testing::PodBuilder) -> Arc<PodInfo> {
    let mut pod = pod.away_from("db", "zone").info();
    let affinity = Arc::make_mut(Arc::make_mut(&mut pod).affinity.as_mut().unwrap());
    affinity.preferred = vec![(affinity.forbidden[0].clone(), i64::MAX); 2];
    pod
}

#[test]
fn pending_pod_that_panics_in_the_cache_leaves_it_unchanged() {
    let (mut scheduler, now) = scheduler();
    add_node(&mut scheduler, "a", now);
    assert_eq!(schedule(&mut scheduler, pod("assumed").cpu("1").info(), now), "a");
    assert!(schedule(&mut scheduler, overflowing(pod("faulty")), now).contains("internal error"));
    assert!(schedule(&mut scheduler, pod("large").cpu("2").info(), now).contains("Insufficient cpu"));
    assert_eq!(
        schedule(&mut scheduler, pod("small").label("app", "db").cpu("1").info(), now),
        "a"
    );
}

#[test]
fn bound_pod_that_panics_in_the_cache_still_counts_toward_its_node() {
    let (mut scheduler, now) = scheduler();
    add_node(&mut scheduler, "a", now);
    let faulty = overflowing(pod("faulty").cpu("2").on("a"));
    schedule(&mut scheduler, faulty.clone(), now);
    assert!(schedule(&mut scheduler, pod("early").cpu("1").info(), now).contains("Insufficient cpu"));
    scheduler.handle_input(SchedulerInput::Pod(Event::Deleted(faulty)), now);
    assert_eq!(
        schedule(&mut scheduler, pod("db").label("app", "db").cpu("2").info(), now),
        "a"
    );
}

#[test]
fn backlog_of_one_namespace_does_not_delay_another() {
    let (mut scheduler, now) = scheduler();
    for (namespace, name) in [
        ("busy", "a"),
        ("busy", "b"),
        ("busy", "c"),
        ("shop", "X"),
        ("shop", "Y"),
    ] {
        scheduler.handle_input(
            SchedulerInput::Pod(Event::Added(pod(name).namespace(namespace).info())),
            now,
        );
    }
    let order = std::iter::from_fn(|| Some(scheduler.queue.pop(now)?.pod.key.name.clone()));
    assert_eq!(order.collect::<String>(), "aXbYc");
}

#[test]
fn distinct_terms_are_limited_per_namespace() {
    let (mut scheduler, now) = scheduler();
    add_node(&mut scheduler, "a", now);
    let mut bound = Vec::new();
    for index in 0..11 {
        let named = pod(&format!("bound-{index}")).on("a");
        bound.push(
            (0..1000)
                .fold(named, |pod, term| pod.away_from(&format!("{index}-{term}"), "zone"))
                .info(),
        );
        schedule(&mut scheduler, bound[index].clone(), now);
    }
    for (pod, expected) in [
        (
            pod("new").away_from("db", "zone"),
            "more than 10000 different pod affinity terms.",
        ),
        (pod("replica").away_from("1-1", "zone"), "a"),
        (pod("elsewhere").namespace("shop").away_from("db", "zone"), "a"),
        (pod("ignored").label("app", "10-1"), "a"),
    ] {
        let outcome = schedule(&mut scheduler, pod.info(), now);
        assert!(outcome.ends_with(expected), "{outcome}");
    }
    scheduler.handle_input(SchedulerInput::Pod(Event::Deleted(bound[0].clone())), now);
    assert_eq!(
        schedule(&mut scheduler, pod("later").away_from("db", "zone").info(), now),
        "a"
    );
}

#[test]
fn mirror_pod_keeps_pods_only_off_its_own_node() {
    let (mut scheduler, now) = scheduler();
    for name in ["a", "b"] {
        scheduler.handle_input(
            SchedulerInput::Node(Event::Added(node(name).label("os", "linux").build())),
            now,
        );
    }
    let mut mirror = pod("mirror-a")
        .on("a")
        .away_from("web", "os")
        .away_from("web", crate::spread::HOSTNAME)
        .build();
    mirror.metadata.owner_references = Some(vec![node("a").build().owner_reference(true)]);
    schedule(
        &mut scheduler,
        Arc::new(PodInfo::decode(&mirror.encode()).unwrap()),
        now,
    );
    for name in ["one", "two", "three"] {
        assert_eq!(schedule(&mut scheduler, pod(name).label("app", "web").info(), now), "b");
    }
}

#[test]
fn sum_of_container_requests_is_linear() {
    let steps = |count: usize| {
        let containers = Vec::from_iter((0..count).map(|index| {
            json!({"name": format!("c{index:06}"), "restartPolicy": (index % 2 == 0).then_some("Always"),
                "resources": {"requests": {format!("a.example/r{index:06}"): "1"}}})
        }));
        let value = json!({"spec": {"initContainers": containers}, "status": {"initContainerStatuses": containers}});
        let pod = Pod::from_value(value.clone()).unwrap();
        let (_, cost) = growth::measure(|| (PodInfo::new(&pod), api::quota::pod_totals(&value, "requests")));
        cost.steps
    };
    let [small, large] = [200, 2000].map(steps);
    assert!(large < small * 25, "{small} and {large} steps");
}
