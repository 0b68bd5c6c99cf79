//! Permanently stuck objects: none may cause more than [`LIMIT`] writes or rejected requests per minute, a fix takes
//! effect immediately, and healthy workloads are never slowed down.

use std::sync::Arc;
use std::time::Duration;

use api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use api::batch::v1::Job;
use api::core::v1::{ConfigMap, Endpoints, Event, Namespace, Node, Pod, ResourceQuota, Secret, Service};
use api::discovery::v1::EndpointSlice;
use api::{Error, GroupResource, Object};
use controller::WRITE_BUDGET_EXHAUSTED;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use crate::kubelet::{self, SimulatedKubelets};
use crate::server::{NetworkFaults, SimulatedConnection};
use crate::store::{
    DeleteOptions, ModelStore, PatchType, SharedStore, StoreKey, Subresource, items, resource_of, text,
};
use crate::{CONTROLLERS, SimulatedProcess, determinism, start_manager, start_scheduler};

/// The maximum write requests per minute that one stuck object may cause, across all controllers and including events.
pub const LIMIT: usize = 30;
const NAMESPACE: &str = "shop";

struct SimulatedCluster {
    store: SharedStore,
    _daemons: [SimulatedProcess; 2],
}

fn place<K: Object>(name: &str) -> StoreKey {
    StoreKey {
        resource: resource_of::<K>(),
        namespace: if K::NAMESPACED { NAMESPACE } else { "" }.to_owned(),
        name: name.to_owned(),
    }
}

async fn seconds(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

impl SimulatedCluster {
    fn start() -> SimulatedCluster {
        determinism::use_simulated_clock();
        let (store, weather) = (
            Arc::new(Mutex::new(ModelStore::new(0))),
            Arc::new(NetworkFaults::default()),
        );
        let rng = || StdRng::seed_from_u64(0);
        let link = |name: &str| SimulatedConnection::new(name.to_owned(), &store, &weather, rng());
        let controllers = format!("{CONTROLLERS},endpoint,endpointslice,service,resourcequota");
        let daemons = [
            start_manager(link("manager"), &controllers),
            start_scheduler(link("scheduler")),
        ];
        tokio::spawn(SimulatedKubelets::new(&store, rng()).run());
        let cluster = SimulatedCluster {
            store,
            _daemons: daemons,
        };
        for name in [NAMESPACE, "default", "kube-system"] {
            cluster.create::<Namespace>(json!({"metadata": {"name": name}}));
        }
        cluster.create::<Node>(kubelet::node("n"));
        cluster
    }

    fn create<K: Object>(&self, object: Value) {
        self.store
            .lock()
            .create(resource_of::<K>(), NAMESPACE, object)
            .expect("create");
    }

    fn patch<K: Object>(&self, name: &str, part: Subresource, change: &Value) {
        let mut store = self.store.lock();
        store
            .patch(&place::<K>(name), part, PatchType::Merge, change.to_string().as_bytes())
            .expect("patch");
    }

    fn delete<K: Object>(&self, name: &str) {
        self.store
            .lock()
            .delete(&place::<K>(name), &DeleteOptions::default())
            .expect("delete");
    }

    fn get<K: Object>(&self, name: &str) -> Value {
        self.store.lock().get(&place::<K>(name)).expect("get").value.clone()
    }

    fn all<K: Object>(&self) -> Vec<Value> {
        let store = self.store.lock();
        store
            .all(resource_of::<K>())
            .map(|(_, stored)| stored.value.clone())
            .collect()
    }

    /// Installs a webhook that rejects a verb, with a request ID in its message.
    fn reject<K: Object>(&self, refused: &'static str) {
        let mut request = 0;
        self.store.lock().webhook = Some(Box::new(move |verb, resource, _| {
            request += 1;
            match verb == refused && resource == resource_of::<K>() {
                true => Err(Error::forbidden(
                    &GroupResource::new("", K::KIND),
                    "",
                    format!("request {request}"),
                )),
                false => Ok(()),
            }
        }));
    }

    /// Installs a webhook that mutates these resources and sets a changing annotation.
    fn mutate(&self, resources: Vec<usize>, change: fn(&mut Value)) {
        let mut request = 0;
        self.store.lock().webhook = Some(Box::new(move |verb, resource, object| {
            if ["create", "update"].contains(&verb) && resources.contains(&resource) {
                request += 1;
                object["metadata"]["annotations"]["checked"] = request.to_string().into();
                change(object);
            }
            Ok(())
        }));
    }

    /// Starts another controller that applies `change` to every object of a kind after each write.
    fn compete<K: Object>(&self, part: Subresource, change: fn(&mut Value)) {
        let store = self.store.clone();
        let mut news = store.lock().subscribe(resource_of::<K>());
        tokio::spawn(async move {
            while news.changed().await.is_ok() {
                tokio::time::sleep(Duration::from_millis(50)).await;
                let mut store = store.lock();
                store.actor = "competitor".into();
                let all = store.all(resource_of::<K>());
                let all: Vec<_> = all.map(|(key, stored)| (key.clone(), stored.value.clone())).collect();
                for (key, mut object) in all {
                    change(&mut object);
                    store.update(&key, part, object).expect("update");
                }
            }
        });
    }

    /// Lets the state settle, then checks each of the next ten minutes. Returns the number of requests in that time.
    async fn assert_quiet(&self) -> usize {
        seconds(600).await;
        let mut total = 0;
        for _ in 0..10 {
            let before = self.store.lock().requests;
            seconds(60).await;
            let store = self.store.lock();
            let (requests, last) = (store.requests - before, store.journal.len().saturating_sub(10));
            assert!(
                requests <= LIMIT,
                "{requests} write requests in a minute:\n{}",
                store.journal[last..].join("\n")
            );
            total += requests;
        }
        total
    }

    /// The kinds of the objects that have an event with this reason, once for each time it was recorded.
    fn warned(&self, reason: &str) -> Vec<String> {
        let events = self
            .all::<Event>()
            .into_iter()
            .filter(|event| event["reason"] == reason);
        let each = |event: Value| {
            let count = event["count"].as_u64().map_or(1, |count| count as usize);
            vec![text(&event, "/involvedObject/kind").to_owned(); count]
        };
        events.flat_map(each).collect()
    }

    /// Waits until a status field has a value. The limit is in simulated time, and far below the back-off of a stuck
    /// object.
    async fn await_status<K: Object>(&self, field: &str, value: i32, limit: u64) {
        for _ in 0..limit {
            if self.get::<K>("web")["status"][field] == value {
                return;
            }
            seconds(1).await;
        }
        panic!("{field} is not {value} after {limit} s: {}", self.get::<K>("web"));
    }
}

fn workload(replicas: i32) -> Value {
    let pod = json!({"restartPolicy": "Always", "schedulerName": "default-scheduler", "containers": [{"name": "main", "image": "app:1"}]});
    json!({"metadata": {"name": "web"}, "spec": {
        "replicas": replicas, "selector": {"matchLabels": {"app": "web"}}, "template": {"metadata": {"labels": {"app": "web"}}, "spec": pod},
    }})
}

fn deployment(replicas: i32) -> Value {
    let mut deployment = workload(replicas);
    deployment["spec"]["progressDeadlineSeconds"] = 600.into();
    deployment["spec"]["strategy"] =
        json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 1}});
    deployment
}

fn stateful_set(replicas: i32) -> Value {
    let mut set = workload(replicas);
    set["spec"]["podManagementPolicy"] = "Parallel".into();
    set
}

fn service(kind: &str) -> Value {
    json!({"metadata": {"name": "web"}, "spec": {
        "type": kind, "selector": {"app": "web"}, "clusterIP": "10.0.0.9", "ipFamilies": ["IPv4"], "ports": [{"port": 80, "protocol": "TCP"}],
    }})
}

fn pod_spec(change: &Value) -> Value {
    json!({"spec": {"template": {"spec": change}}})
}

fn condition(object: &Value, kind: &str) -> Value {
    let found = items(object, "/status/conditions").iter().find(|it| it["type"] == kind);
    found.cloned().unwrap_or_default()
}

#[tokio::test(start_paused = true)]
async fn rejected_pods_back_off_and_are_retried_immediately_after_a_policy_change() {
    let cluster = SimulatedCluster::start();
    cluster.reject::<Pod>("create");
    cluster.create::<Deployment>(deployment(3));
    assert!(cluster.assert_quiet().await <= 25);
    assert_eq!(
        condition(&cluster.get::<Deployment>("web"), "ReplicaFailure")["reason"],
        "FailedCreate"
    );
    cluster.store.lock().webhook = None;
    cluster.patch::<Namespace>(
        NAMESPACE,
        Subresource::All,
        &json!({"metadata": {"labels": {"enforce": "baseline"}}}),
    );
    cluster.await_status::<Deployment>("replicas", 3, 10).await;
}

#[tokio::test(start_paused = true)]
async fn large_stateful_set_with_rejected_pods_stays_within_the_write_limit() {
    let cluster = SimulatedCluster::start();
    cluster.reject::<Pod>("create");
    cluster.create::<StatefulSet>(stateful_set(100));
    assert!(cluster.assert_quiet().await <= 25);
}

#[tokio::test(start_paused = true)]
async fn rejected_deletions_back_off() {
    let cluster = SimulatedCluster::start();
    cluster.create::<Deployment>(deployment(10));
    cluster.await_status::<Deployment>("readyReplicas", 10, 60).await;
    cluster.reject::<Pod>("delete");
    cluster.patch::<Deployment>("web", Subresource::All, &json!({"spec": {"replicas": 0}}));
    assert!(cluster.assert_quiet().await > 0);
}

async fn rejected_pods<K: Object>(mut workload: Value, owner: &str) {
    let cluster = SimulatedCluster::start();
    workload["spec"]["template"]["spec"]["securityContext"] =
        json!({"sysctls": [{"name": "net.core.somaxconn", "value": "1024"}]});
    cluster.create::<K>(workload);
    assert!(cluster.assert_quiet().await > 0);
    assert_eq!(
        cluster.warned("FailedPodBackOff").first().map(String::as_str),
        Some(owner)
    );
    cluster.patch::<K>("web", Subresource::All, &pod_spec(&json!({"securityContext": null})));
    cluster.await_status::<K>("readyReplicas", 10, 60).await;
}

#[tokio::test(start_paused = true)]
async fn a_deployment_backs_off_while_the_kubelet_rejects_its_pods() {
    rejected_pods::<Deployment>(deployment(10), "ReplicaSet").await;
}

#[tokio::test(start_paused = true)]
async fn a_stateful_set_backs_off_while_the_kubelet_rejects_its_pods() {
    rejected_pods::<StatefulSet>(stateful_set(10), "StatefulSet").await;
}

#[tokio::test(start_paused = true)]
async fn a_namespace_held_by_a_finalizer_is_swept_slowly_and_keeps_foreign_conditions() {
    let cluster = SimulatedCluster::start();
    cluster.create::<ConfigMap>(json!({"metadata": {"name": "held", "finalizers": ["example.com/hold"]}}));
    let foreign = json!({"type": "example.com/Checked", "status": "True"});
    cluster.patch::<Namespace>(
        NAMESPACE,
        Subresource::Status,
        &json!({"status": {"conditions": [foreign]}}),
    );
    cluster.delete::<Namespace>(NAMESPACE);
    assert!(cluster.assert_quiet().await <= 10);
    assert_eq!(
        condition(&cluster.get::<Namespace>(NAMESPACE), "example.com/Checked")["status"],
        "True"
    );
    cluster.patch::<ConfigMap>("held", Subresource::All, &json!({"metadata": {"finalizers": null}}));
    seconds(65).await;
    assert!(cluster.store.lock().get(&place::<Namespace>(NAMESPACE)).is_err());
}

#[tokio::test(start_paused = true)]
async fn namespace_with_a_rejected_deletion_is_swept_slowly() {
    let cluster = SimulatedCluster::start();
    cluster.create::<Secret>(json!({"metadata": {"name": "kept"}}));
    cluster.reject::<Secret>("delete");
    cluster.delete::<Namespace>(NAMESPACE);
    assert!((1..=20).contains(&cluster.assert_quiet().await));
}

#[tokio::test(start_paused = true)]
async fn endpoint_labels_added_by_a_webhook_are_preserved() {
    let cluster = SimulatedCluster::start();
    let resources = vec![resource_of::<Endpoints>(), resource_of::<EndpointSlice>()];
    cluster.mutate(resources, |object| object["metadata"]["labels"]["team"] = "a".into());
    cluster.create::<Service>(service("ClusterIP"));
    assert_eq!(cluster.assert_quiet().await, 0);
    cluster.patch::<Service>(
        "web",
        Subresource::All,
        &json!({"metadata": {"labels": {"tier": "front"}}}),
    );
    seconds(8).await;
    for object in [&cluster.all::<Endpoints>()[0], &cluster.all::<EndpointSlice>()[0]] {
        assert_eq!(object["metadata"]["labels"]["tier"], "front");
    }
}

#[tokio::test(start_paused = true)]
async fn conflicting_slice_label_writes_exhaust_the_service_budget() {
    let cluster = SimulatedCluster::start();
    cluster.compete::<EndpointSlice>(Subresource::All, |slice| {
        slice["metadata"]["labels"]["team"] = "a".into()
    });
    cluster.create::<Service>(service("ClusterIP"));
    assert!(cluster.assert_quiet().await > 0);
    assert_eq!(cluster.warned(WRITE_BUDGET_EXHAUSTED), ["Service"]);
}

#[tokio::test(start_paused = true)]
async fn a_mutated_template_stops_the_rollout() {
    let cluster = SimulatedCluster::start();
    cluster.mutate(vec![resource_of::<ReplicaSet>()], |set| {
        set["spec"]["template"]["spec"]["containers"][0]["env"] = json!([{"name": "INJECTED", "value": "1"}]);
    });
    cluster.create::<Deployment>(deployment(2));
    assert_eq!(cluster.assert_quiet().await, 0);
    assert_eq!(cluster.all::<ReplicaSet>().len(), 1);
    assert_eq!(
        condition(&cluster.get::<Deployment>("web"), "Progressing")["reason"],
        "ReplicaSetTemplateMutated"
    );
    cluster.store.lock().webhook = None;
    cluster.patch::<Deployment>("web", Subresource::All, &pod_spec(&json!({"hostname": "restarted"})));
    cluster.await_status::<Deployment>("updatedReplicas", 2, 60).await;
}

#[tokio::test(start_paused = true)]
async fn reverted_field_exhausts_the_deployment_budget() {
    let cluster = SimulatedCluster::start();
    cluster.mutate(vec![resource_of::<ReplicaSet>()], |set| {
        set["spec"]["replicas"] = 1.into()
    });
    cluster.create::<Deployment>(deployment(3));
    assert!(cluster.assert_quiet().await > 0);
    assert_eq!(cluster.warned(WRITE_BUDGET_EXHAUSTED), ["Deployment"]);
}

#[tokio::test(start_paused = true)]
async fn conflicting_load_balancer_status_writes_exhaust_the_service_budget() {
    let cluster = SimulatedCluster::start();
    let pool = json!({"metadata": {"name": "load-balancing"}, "data": {"services": "192.0.2.0/28"}});
    cluster
        .store
        .lock()
        .create(resource_of::<ConfigMap>(), "kube-system", pool)
        .expect("create");
    cluster.compete::<Service>(Subresource::Status, |service| {
        service["status"] = json!({"loadBalancer": {}})
    });
    cluster.create::<Service>(service("LoadBalancer"));
    assert!(cluster.assert_quiet().await > 0);
    assert_eq!(cluster.warned(WRITE_BUDGET_EXHAUSTED), ["Service"]);
}

#[tokio::test(start_paused = true)]
async fn rejected_binding_is_reported_in_the_pod_status() {
    let cluster = SimulatedCluster::start();
    cluster.reject::<Pod>("bind");
    cluster.create::<ReplicaSet>(workload(1));
    assert!(cluster.assert_quiet().await > 0);
    let scheduled = condition(&cluster.all::<Pod>()[0], "PodScheduled");
    assert_eq!(
        [&scheduled["status"], &scheduled["reason"]],
        ["False", "SchedulerError"]
    );
}

#[tokio::test(start_paused = true)]
async fn long_rollout_and_long_job_do_not_exhaust_a_budget() {
    let cluster = SimulatedCluster::start();
    cluster.create::<Service>(service("ClusterIP"));
    cluster.create::<Deployment>(deployment(25));
    cluster.await_status::<Deployment>("readyReplicas", 25, 60).await;
    cluster.patch::<Deployment>("web", Subresource::All, &pod_spec(&json!({"hostname": "new"})));
    let mut template = workload(0)["spec"]["template"].take();
    (template["metadata"], template["spec"]["restartPolicy"]) = (json!({}), "Never".into());
    let spec = json!({"completions": 40, "parallelism": 4, "backoffLimit": 100, "template": template});
    cluster.create::<Job>(json!({"metadata": {"name": "web"}, "spec": spec}));
    cluster.await_status::<Job>("succeeded", 40, 3600).await;
    cluster.await_status::<Deployment>("updatedReplicas", 25, 600).await;
    assert_eq!(cluster.warned(WRITE_BUDGET_EXHAUSTED), [""; 0]);
    assert_eq!(cluster.warned("FailedPodBackOff"), [""; 0]);
}

/// Admission raises the usage and the controller lowers it, to the same number each time.
#[tokio::test(start_paused = true)]
async fn busy_resource_quota_does_not_exhaust_its_budget() {
    let cluster = SimulatedCluster::start();
    cluster.create::<ResourceQuota>(json!({"metadata": {"name": "web"}, "spec": {"hard": {"pods": "1"}}}));
    seconds(5).await;
    for _ in 0..80 {
        cluster.patch::<ResourceQuota>("web", Subresource::Status, &json!({"status": {"used": {"pods": "1"}}}));
        cluster.create::<Pod>(
            json!({"metadata": {"name": "web"}, "spec": {"schedulerName": "none", "containers": [{"name": "main"}]}}),
        );
        seconds(1).await;
        cluster.delete::<Pod>("web");
        seconds(2).await;
    }
    seconds(10).await;
    assert_eq!(cluster.get::<ResourceQuota>("web")["status"]["used"]["pods"], "0");
    assert_eq!(cluster.warned(WRITE_BUDGET_EXHAUSTED), [""; 0]);
}
