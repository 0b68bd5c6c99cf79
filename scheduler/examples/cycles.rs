//! Benchmarks scheduling without an API server: pods and nodes are fed directly to the scheduler, and every binding
//! succeeds.
//!
//! `cargo run --release -p kube-scheduler --example cycles [NODES] [PODS]`

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api::Object;
use api::core::v1::Node;
use client::Event;
use kube_scheduler::cycle::NodePicker;
use kube_scheduler::pod::PodInfo;
use kube_scheduler::profile::SchedulingProfile;
use kube_scheduler::profile_map::ProfileMap;
use kube_scheduler::queue::{BACKOFF, QueuedPod, SchedulingQueue};
use kube_scheduler::scheduler::{Scheduler, SchedulerInput, SchedulingDecision};
use serde_json::{Value, json};

/// Number of pods with constraints that run before the plain ones are scheduled.
const CONSTRAINED: usize = 6_000;
/// Pods in a large cluster.
const RUNNING: usize = 150_000;

/// Same allocator as the daemon.
#[global_allocator]
static ALLOCATOR: allocator::MiAllocator = allocator::MiAllocator;

fn main() {
    let mut arguments = std::env::args().skip(1).filter_map(|number| number.parse().ok());
    let nodes = arguments.next().unwrap_or(5_000);
    let pods = arguments.next().unwrap_or(3_000);
    line(&format!(
        "{nodes} nodes, {pods} pods: CPU us per pod to decode, handle the add event, schedule, handle the binding"
    ));
    let plain = |_: usize| json!({});
    let rows: [(&str, usize, &dyn Fn(usize) -> Value); 7] = [
        ("plain", 0, &plain),
        (
            "plain, of a ReplicaSet",
            0,
            &|_| json!({"metadata": {"ownerReferences": [owner()]}}),
        ),
        (
            "for one node in fifty",
            0,
            &|_| json!({"spec": {"nodeSelector": {"pool": "0"}}}),
        ),
        ("plain, others have rules", CONSTRAINED, &plain),
        ("anti-affinity by host", 0, &|_| anti_affinity()),
        ("spread over zones", 0, &|_| spread()),
        ("spread, others have rules", CONSTRAINED, &|_| spread()),
    ];
    // Runs first, because the kernel reports peak RSS over the process lifetime.
    memory(nodes, RUNNING);
    for (name, others, rules) in rows {
        let mut trial = Benchmark::new(nodes);
        for number in 0..others {
            let rules = if number % 2 == 0 { anti_affinity() } else { spread() };
            trial.run_on(&format!("other-{number}"), &rules, number % nodes, 0);
        }
        trial.schedule(name, pods, rules);
    }
    preempt(nodes, pods.min(500));
}

fn owner() -> Value {
    json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "web", "controller": true})
}

fn anti_affinity() -> Value {
    let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"group": "away"}}});
    json!({
        "metadata": {"labels": {"group": "away"}},
        "spec": {"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}},
    })
}

fn spread() -> Value {
    let constraint = json!({
        "topologyKey": "topology.kubernetes.io/zone", "maxSkew": 5, "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": {"group": "spread"}},
    });
    json!({"metadata": {"labels": {"group": "spread"}}, "spec": {"topologySpreadConstraints": [constraint]}})
}

fn pod(name: &str, rules: &Value, node: Option<usize>, priority: i32) -> api::core::v1::Pod {
    let mut pod = json!({
        "metadata": {"name": name, "namespace": "bench", "uid": name, "labels": {"app": "shop", "pod-template-hash": "5d9c7b8f6d"}},
        "spec": {
            "priority": priority,
            "schedulerName": "default-scheduler",
            "containers": [{
                "name": "web", "image": "registry.example.com/shop/web:1.4.2",
                "env": [{"name": "MODE", "value": "production"}],
                "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}, "limits": {"memory": "128Mi"}},
                "volumeMounts": [{"name": "settings", "mountPath": "/etc/shop"}],
            }],
            "volumes": [{"name": "settings", "configMap": {"name": "settings"}}],
        },
    });
    for part in ["metadata", "spec"] {
        for (key, value) in rules[part].as_object().into_iter().flatten() {
            match (&mut pod[part][key], value) {
                (Value::Object(labels), Value::Object(more)) => labels.extend(more.clone()),
                (slot, value) => *slot = value.clone(),
            }
        }
    }
    if let Some(node) = node {
        pod["spec"]["nodeName"] = format!("node-{node}").into();
    }
    api::core::v1::Pod::from_value(pod).expect("a pod")
}

fn node(number: usize) -> Arc<Node> {
    let name = format!("node-{number}");
    let node = json!({
        "metadata": {"name": name, "labels": {
            "kubernetes.io/hostname": name, "topology.kubernetes.io/zone": format!("zone-{}", number % 10), "kubernetes.io/os": "linux",
            "pool": (number % 50).to_string(),
        }},
        "status": {"allocatable": {"cpu": "4", "memory": "32Gi", "pods": "110"}},
    });
    Arc::new(Node::from_value(node).expect("a node"))
}

struct Benchmark(Scheduler);

impl Benchmark {
    fn new(nodes: usize) -> Self {
        let profiles = ProfileMap::new(vec![(
            "default-scheduler".into(),
            NodePicker::new(SchedulingProfile::default(), 0),
        )]);
        let queue = SchedulingQueue::new(BACKOFF);
        let mut trial = Self(Scheduler::new(profiles, queue));
        for number in 0..nodes {
            trial.handle_input(SchedulerInput::Node(Event::Added(node(number))));
        }
        trial
    }

    fn handle_input(&mut self, input: SchedulerInput) {
        self.0.handle_input(input, tokio::time::Instant::now());
    }

    fn run_on(&mut self, name: &str, rules: &Value, node: usize, priority: i32) {
        let running = PodInfo::new(&pod(name, rules, Some(node), priority));
        self.handle_input(SchedulerInput::Pod(Event::Added(Arc::new(running))));
    }

    fn schedule(&mut self, name: &str, pods: usize, rules: &dyn Fn(usize) -> Value) {
        let make = |number: usize| pod(&format!("pod-{number}"), &rules(number), None, 0);
        let messages: Vec<Vec<u8>> = (0..pods).map(|number| make(number).encode()).collect();
        let started = cpu();
        let read: Vec<_> = messages
            .iter()
            .map(|it| Arc::new(PodInfo::decode(it).expect("a pod")))
            .collect();
        let reading = cpu() - started;
        let started = cpu();
        for pod in &read {
            self.handle_input(SchedulerInput::Pod(Event::Added(pod.clone())));
        }
        let hearing = cpu() - started;
        let started = cpu();
        let mut decisions = Vec::with_capacity(pods);
        while let Some(SchedulingDecision::Bind { queued, node, .. }) = self.0.schedule_one(tokio::time::Instant::now())
        {
            decisions.push((queued, node));
        }
        let deciding = cpu() - started;
        let bound = |(queued, node): &(QueuedPod, String)| {
            let number = queued
                .pod
                .key
                .name
                .trim_start_matches("pod-")
                .parse()
                .expect("a number");
            let on = node.trim_start_matches("node-").parse().expect("a number");
            Arc::new(PodInfo::new(&pod(&queued.pod.key.name, &rules(number), Some(on), 0)))
        };
        let placed: Vec<_> = decisions.iter().map(bound).collect();
        let started = cpu();
        for ((queued, _), new) in decisions.iter().zip(placed) {
            let (key, uid, old) = (new.key.clone(), new.uid().to_owned(), queued.pod.clone());
            self.handle_input(SchedulerInput::Pod(Event::Updated { old, new }));
            self.handle_input(SchedulerInput::Bound {
                key,
                uid,
                outcome: Ok(()),
            });
        }
        let (settling, bound) = (cpu() - started, decisions.len());
        let each = |time: Duration| time.as_secs_f64() * 1e6 / pods as f64;
        line(&format!(
            "{name:<28}{:>8.1}{:>8.1}{:>8.1}{:>8.1}   {bound} bound",
            each(reading),
            each(hearing),
            each(deciding),
            each(settling)
        ));
    }
}

/// Schedules high-priority pods onto nodes full of low-priority pods.
fn preempt(nodes: usize, pods: usize) {
    let mut trial = Benchmark::new(nodes);
    for number in 0..nodes * 8 {
        let half = json!({"spec": {"containers": [{"name": "web", "resources": {"requests": {"cpu": "500m"}}}]}});
        trial.run_on(&format!("old-{number}"), &half, number % nodes, 0);
    }
    for number in 0..pods {
        let large = json!({"spec": {"containers": [{"name": "web", "resources": {"requests": {"cpu": "1"}}}]}});
        let urgent = PodInfo::new(&pod(&format!("urgent-{number}"), &large, None, 10));
        trial.handle_input(SchedulerInput::Pod(Event::Added(Arc::new(urgent))));
    }
    let (started, mut preemptions, mut victims) = (cpu(), 0, 0);
    while let Some(decision) = trial.0.schedule_one(tokio::time::Instant::now()) {
        if let SchedulingDecision::Explain {
            preemption: Some(preemption),
            ..
        } = decision
        {
            preemptions += 1;
            victims += preemption.victims.len();
        }
    }
    let each = (cpu() - started).as_secs_f64() * 1e6 / pods as f64;
    line(&format!(
        "{:<44}{each:>8.1}           {preemptions} of {pods} nominated, {victims} victims",
        "preemption"
    ));
}

/// Measures startup memory with this many running pods: the list response, decoded pods, informer cache and scheduler
/// state.
fn memory(nodes: usize, pods: usize) {
    let mut trial = Benchmark::new(nodes);
    let mut running = pod("", &json!({"metadata": {"ownerReferences": [owner()]}}), Some(0), 0);
    let container = running.spec.as_mut().expect("a spec").containers[0].clone();
    running.spec.as_mut().expect("a spec").containers.push(container);
    let fields = json!({"f:metadata": {"f:labels": {"f:app": {}}}, "f:spec": {"f:containers": {"k:{\"name\":\"web\"}": {"f:image": {}, "f:env": {}}}}});
    let manager = json!({"manager": "kube-controller-manager", "operation": "Update", "fieldsType": "FieldsV1", "fieldsV1": fields});
    let mut value = running.to_value();
    value["metadata"]["managedFields"] = json!([manager, manager]);
    let mut running = api::core::v1::Pod::from_value(value).expect("a pod");
    let make = |number: usize| {
        running.metadata.name = Some(format!("shop-5d9c7b8f6d-{number}"));
        running.metadata.uid = Some(format!("8a5c1f0e-4a53-4a39-9d6e-{number:012}"));
        let app = format!("shop-{}", number / 30);
        running
            .metadata
            .labels
            .get_or_insert_default()
            .insert("app".into(), app);
        running.spec.as_mut().expect("a spec").node_name = Some(format!("node-{}", number % nodes));
        running.encode()
    };
    let listed: Vec<Vec<u8>> = (0..pods).map(make).collect();
    let size = listed.iter().map(Vec::len).sum::<usize>() / pods;
    let read = listed.iter().map(|message| PodInfo::decode(message).expect("a pod"));
    let read: Vec<(api::ObjectKey, PodInfo)> = read.map(|pod| (pod.key.clone(), pod)).collect();
    let cache: HashMap<_, _> = read.into_iter().map(|(key, pod)| (key, Arc::new(pod))).collect();
    for pod in cache.values() {
        trial.handle_input(SchedulerInput::Pod(Event::Added(pod.clone())));
    }
    drop(listed);
    line(&format!(
        "{nodes} nodes and {pods} running pods of {size} bytes: {} MB, at most {} MB during the start",
        status("VmRSS:") / 1000,
        status("VmHWM:") / 1000
    ));
}

/// CPU time of this thread, which is meaningful on a shared host.
fn cpu() -> Duration {
    let times = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanoseconds = times.split(' ').next().and_then(|time| time.parse().ok());
    Duration::from_nanos(nanoseconds.unwrap_or(0))
}

/// A value from /proc/self/status, in kB.
fn status(name: &str) -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    let number = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    number.unwrap_or(0)
}

/// Ignores a closed stdout.
fn line(text: &str) {
    use std::io::Write;
    let _ = writeln!(std::io::stdout(), "{text}");
}
