//! The cost of planning for the largest workloads.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use api::batch::v1::{CronJob, Job};
use api::core::v1::{Pod, ReplicationController};
use api::policy::v1::PodDisruptionBudget;
use api::{At, Object};
use growth::{Growth, seeds};
use serde_json::{Value, json};

use crate::deployment::plan::{DeploymentChange, DeploymentState};
use crate::replicaset::Replicated;
use crate::{cronjob, daemonset, deployment, disruption, job, replicas, statefulset};
use crate::{history, pod_control};
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::pods;
use kube_controller_manager_shared::testing::{backend, cached, now, tainted_node};

fn growth(mut seed: Value) -> Growth {
    // The limit on a workload's decoded size does not cover its metadata.
    seed["metadata"]["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "Kind", "name": "name", "uid": "uid"}]);
    Growth::new(seed).draws(4)
}

/// A selector is valid only if the template's labels grow with it.
fn workload_growth(seed: Value) -> Growth {
    let selector = if seed["kind"] == "ReplicationController" {
        "/spec/selector"
    } else {
        "/spec/selector/matchLabels"
    };
    growth(seed).dimension("selector", move |workload, labels| {
        for key in (0..labels).map(|index| format!("k{index:06}")) {
            workload.at_mut(selector).unwrap()[&key] = "v".into();
            workload["spec"]["template"]["metadata"]["labels"][&key] = "v".into();
        }
    })
}

#[test]
fn stateful_set_growth_is_bounded() {
    let claim = json!({"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}}});
    let spec = json!({"replicas": 1, "podManagementPolicy": "Parallel", "volumeClaimTemplates": [claim]});
    workload_growth(seeds::workload("StatefulSet", spec)).check(|set: &StatefulSet| {
        let state = statefulset::StatefulSetState {
            set,
            pods: &[],
            update: "a",
            current: "a",
        };
        let revisions = history::plan(set, &set.spec.template, &[], |_| false, 10);
        let plan = statefulset::plan(&state, now());
        let first = statefulset::check_claim_labels(&set.spec)
            .map(|()| statefulset::pod_and_claims(set, &set.spec.template, 0, "a"));
        (revisions, plan, first)
    });
}

#[test]
fn deployment_growth_is_bounded() {
    let spec = json!({"replicas": 2, "minReadySeconds": 1, "progressDeadlineSeconds": 600,
        "strategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 1}}});
    workload_growth(seeds::workload("Deployment", spec)).check(|deployment: &Deployment| {
        let mut state = DeploymentState {
            deployment: Arc::new(deployment.clone()),
            replica_sets: Vec::new(),
            old_pods_running: false,
        };
        // Creation, the start of a rollout, its next step, and scaling during it.
        for (hostname, fewer_replicas) in [("a", 0), ("b", 0), ("b", 0), ("b", 1)] {
            let spec = &mut Arc::make_mut(&mut state.deployment).spec;
            spec.template.spec.as_mut().unwrap().hostname = Some(hostname.into());
            spec.replicas = spec.replicas.map(|replicas| replicas - fewer_replicas);
            for change in deployment::plan::plan(&state, now()) {
                if let DeploymentChange::Create(mut set) = change {
                    set.metadata.uid = Some(hostname.into());
                    // Otherwise the template's hash decides how many ReplicaSets are compared with it.
                    set.metadata.name = Some(hostname.into());
                    state.replica_sets.push(set.into());
                }
            }
        }
    });
}

#[test]
fn daemon_set_growth_is_bounded() {
    let spec = json!({"template": {"spec": {"tolerations": [{"key": "k", "operator": "Exists"}]}}});
    let nodes = vec![tainted_node(); 100];
    workload_growth(seeds::workload("DaemonSet", spec)).check(|set: &DaemonSet| {
        let state = daemonset::DaemonSetState {
            set,
            nodes: &nodes,
            pods: &[],
            hash: "a",
            failures: &Default::default(),
            at: Instant::now(),
        };
        (
            daemonset::plan(&state, now()),
            daemonset::new_daemon_pod(set, "n1", "a"),
        )
    });
}

#[test]
fn job_growth_is_bounded() {
    let spec = json!({"completionMode": "Indexed", "completions": 2, "parallelism": 2, "activeDeadlineSeconds": 1});
    workload_growth(seeds::workload("Job", spec)).check(|job: &Job| {
        let plan = job::plan(job, &[], &HashMap::new(), now());
        let spec = job.spec.as_ref().unwrap();
        job::new_pod(job, spec, &plan.create[0])
    });
}

#[test]
fn batch_of_large_pods_fits_in_memory() {
    for (spec, expected) in [
        (json!({}), 500..=500),
        (json!({"hostname": "x".repeat(1_400_000)}), 1..=1),
        (json!({"containers": vec![json!({}); 200]}), 2..=50),
        (json!({"volumes": vec![json!({}); 200]}), 2..=50),
        (json!({"containers": [{"env": vec![json!({}); 2_000]}]}), 2..=50),
    ] {
        let pod = Pod::from_value(seeds::pod(spec)).unwrap();
        let (pods, cost) = growth::measure(|| pod_control::batch(std::iter::repeat_n(pod, 1_000)));
        assert!(expected.contains(&pods.len()), "{}", pods.len());
        assert!(cost.peak_bytes < 16 << 20, "{cost:?}");
    }
}

#[test]
fn cron_job_growth_is_bounded() {
    let template = seeds::workload("Job", json!({}))["spec"]["template"].take();
    let spec = json!({"schedule": "* * * * *", "startingDeadlineSeconds": 100, "jobTemplate": {"spec": {"template": template}}});
    growth(json!({"apiVersion": "batch/v1", "kind": "CronJob", "spec": spec}))
        .dimension("schedule", |cron, minutes| {
            cron["spec"]["schedule"] = format!("{}0 * * * *", "1-59,".repeat(minutes)).into();
        })
        .check(|cron: &CronJob| {
            let schedule = time_formats::Schedule::parse(&cron.spec.schedule, jiff::tz::TimeZone::UTC).unwrap();
            cronjob::plan(cron, &[], Some(&schedule), "2026-01-01T00:00:30Z".parse().unwrap())
        });
}

#[test]
fn disruption_budget_growth_is_bounded() {
    let pods = [cached(&backend("a", "10.244.0.2", true))];
    growth(json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "spec": {"maxUnavailable": 1}}))
        .check(|budget: &PodDisruptionBudget| disruption::plan(budget, &pods, || Ok(i32::MAX), now()));
}

fn plan_replicas<K: Replicated>(object: &K) -> impl Sized + use<K> {
    let template = object.template().unwrap();
    let pod = pods::from_template(
        template,
        object.namespace(),
        object.name(),
        object.owner_reference(true),
    );
    let owned = [Arc::new(CachedPod::from(pod.clone()))];
    let is_selected = object.selector().is_some_and(|selector| selector.matches(pod.labels()));
    let changes = replicas::plan(&object.view(), &owned, &owned, now());
    let created = pod_control::batch(std::iter::repeat_n(pod, replicas::BURST));
    (is_selected, changes, created, object.with_status(Default::default()))
}

#[test]
fn replica_set_growth_is_bounded() {
    let mut seed = seeds::workload("ReplicaSet", json!({"replicas": 2, "minReadySeconds": 1}));
    seed["spec"]["selector"]["matchExpressions"] = json!([{"key": "tier", "operator": "NotIn", "values": ["a"]}]);
    workload_growth(seed).check(plan_replicas::<ReplicaSet>);
}

#[test]
fn replication_controller_growth_is_bounded() {
    let mut seed = seeds::workload("ReplicationController", json!({"replicas": 2}));
    seed["apiVersion"] = "v1".into();
    seed["spec"]["selector"] = json!({"app": "web"});
    workload_growth(seed).check(plan_replicas::<ReplicationController>);
}
