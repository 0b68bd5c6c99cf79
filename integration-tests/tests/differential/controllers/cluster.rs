//! A cluster without machines: our API server, our or upstream's controller manager and scheduler, fake kubelets, and a cache of all objects.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use integration_tests::program;
use integration_tests::upstream::{ApiServer, RestClient, RestRequest, RestResponse, TestPki, Upstream};
use parking_lot::Mutex;
use serde_json::{Value, json};
use testing::ReservedPort;

use super::kubelets::Kubelets;

/// A compared kind. `group` is the path of its API group and version.
pub struct Kind {
    pub resource: &'static str,
    pub kind: &'static str,
    pub group: &'static str,
    pub is_namespaced: bool,
}

const fn kind(resource: &'static str, kind: &'static str, group: &'static str) -> Kind {
    Kind {
        resource,
        kind,
        group,
        is_namespaced: true,
    }
}

const fn cluster_scoped(resource: &'static str, kind: &'static str, group: &'static str) -> Kind {
    Kind {
        resource,
        kind,
        group,
        is_namespaced: false,
    }
}

pub const KINDS: [Kind; 36] = [
    cluster_scoped("csidrivers", "CSIDriver", "/apis/storage.k8s.io/v1"),
    cluster_scoped("csinodes", "CSINode", "/apis/storage.k8s.io/v1"),
    kind("csistoragecapacities", "CSIStorageCapacity", "/apis/storage.k8s.io/v1"),
    cluster_scoped(
        "storageversionmigrations",
        "StorageVersionMigration",
        "/apis/storagemigration.k8s.io/v1",
    ),
    cluster_scoped("deviceclasses", "DeviceClass", "/apis/resource.k8s.io/v1"),
    cluster_scoped("devicetaintrules", "DeviceTaintRule", "/apis/resource.k8s.io/v1"),
    cluster_scoped("resourceslices", "ResourceSlice", "/apis/resource.k8s.io/v1"),
    kind("resourceclaims", "ResourceClaim", "/apis/resource.k8s.io/v1"),
    cluster_scoped("namespaces", "Namespace", "/api/v1"),
    cluster_scoped("nodes", "Node", "/api/v1"),
    cluster_scoped("persistentvolumes", "PersistentVolume", "/api/v1"),
    cluster_scoped("priorityclasses", "PriorityClass", "/apis/scheduling.k8s.io/v1"),
    cluster_scoped("storageclasses", "StorageClass", "/apis/storage.k8s.io/v1"),
    kind("pods", "Pod", "/api/v1"),
    kind("services", "Service", "/api/v1"),
    kind("endpoints", "Endpoints", "/api/v1"),
    kind("configmaps", "ConfigMap", "/api/v1"),
    kind("secrets", "Secret", "/api/v1"),
    kind("serviceaccounts", "ServiceAccount", "/api/v1"),
    kind("resourcequotas", "ResourceQuota", "/api/v1"),
    kind("limitranges", "LimitRange", "/api/v1"),
    kind("persistentvolumeclaims", "PersistentVolumeClaim", "/api/v1"),
    kind("replicationcontrollers", "ReplicationController", "/api/v1"),
    kind("events", "Event", "/api/v1"),
    kind("deployments", "Deployment", "/apis/apps/v1"),
    kind("replicasets", "ReplicaSet", "/apis/apps/v1"),
    kind("statefulsets", "StatefulSet", "/apis/apps/v1"),
    kind("daemonsets", "DaemonSet", "/apis/apps/v1"),
    kind("controllerrevisions", "ControllerRevision", "/apis/apps/v1"),
    kind("jobs", "Job", "/apis/batch/v1"),
    kind("cronjobs", "CronJob", "/apis/batch/v1"),
    kind("poddisruptionbudgets", "PodDisruptionBudget", "/apis/policy/v1"),
    kind("endpointslices", "EndpointSlice", "/apis/discovery.k8s.io/v1"),
    kind(
        "horizontalpodautoscalers",
        "HorizontalPodAutoscaler",
        "/apis/autoscaling/v2",
    ),
    kind("roles", "Role", "/apis/rbac.authorization.k8s.io/v1"),
    kind("rolebindings", "RoleBinding", "/apis/rbac.authorization.k8s.io/v1"),
];

/// The kind of a resource.
pub fn kind_of(resource: &str) -> &'static Kind {
    let found = KINDS.iter().find(|kind| kind.resource == resource);
    found.unwrap_or_else(|| panic!("{resource} are not compared"))
}

impl Kind {
    /// The path of an object, or of the collection if the name is empty.
    pub fn path(&self, namespace: &str, name: &str) -> String {
        let Self { resource, group, .. } = self;
        let mut path = match self.is_namespaced && !namespace.is_empty() {
            true => format!("{group}/namespaces/{namespace}/{resource}"),
            false => format!("{group}/{resource}"),
        };
        if !name.is_empty() {
            path = format!("{path}/{name}");
        }
        path
    }
}

/// An object's resource, namespace and name.
pub type Key = (&'static str, String, String);

/// All objects, kept current by watches.
#[derive(Default)]
pub struct Cache {
    pub objects: BTreeMap<Key, Arc<Value>>,
    /// The last state of deleted objects, which events still refer to.
    deleted: Vec<(Key, Arc<Value>)>,
    /// When something last changed for a scenario.
    changed: HashMap<String, Instant>,
    /// Why a watch ended.
    error: Option<String>,
}

/// The scenario that an object belongs to.
pub fn scenario_of(object: &Value) -> &str {
    let metadata = &object["metadata"];
    let candidates = [
        &metadata["namespace"],
        &metadata["labels"]["pool"],
        &object["spec"]["claimRef"]["namespace"],
        &metadata["name"],
    ];
    candidates.into_iter().find_map(Value::as_str).unwrap_or_default()
}

impl Cache {
    fn apply(&mut self, kind: &'static Kind, mut event: Value) {
        let object = event["object"].take();
        if event["type"] == "ERROR" {
            self.error = Some(object.to_string());
            return;
        }
        if kind.resource != "events" {
            self.changed.insert(scenario_of(&object).to_owned(), Instant::now());
        }
        let part = |name: &str| object["metadata"][name].as_str().unwrap_or_default().to_owned();
        let key = (kind.resource, part("namespace"), part("name"));
        match event["type"] == "DELETED" {
            true => {
                self.objects.remove(&key);
                if kind.resource != "events" {
                    self.deleted.push((key, Arc::new(object)));
                }
            }
            false => drop(self.objects.insert(key, Arc::new(object))),
        }
    }

    /// Objects of a resource, in all namespaces.
    pub fn all(&self, resource: &'static str) -> impl Iterator<Item = &Arc<Value>> {
        let from = (resource, String::new(), String::new());
        let all = self.objects.range(from..);
        all.take_while(move |(key, _)| key.0 == resource)
            .map(|(_, object)| object)
    }

    /// A scenario's objects.
    pub fn of(&self, scenario: &str) -> Vec<(Key, Arc<Value>)> {
        let all = self
            .objects
            .iter()
            .filter(|(_, object)| scenario_of(object) == scenario);
        all.map(|(key, object)| (key.clone(), object.clone())).collect()
    }

    /// A scenario's deleted objects, then its current ones, and all nodes.
    pub fn all_seen(&self, scenario: &str) -> Vec<(Key, Arc<Value>)> {
        let deleted = self.deleted.iter().map(|(key, object)| (key, object));
        let all = deleted.chain(&self.objects);
        let of = all.filter(|(key, object)| key.0 == "nodes" || scenario_of(object) == scenario);
        of.map(|(key, object)| (key.clone(), object.clone())).collect()
    }

    /// A scenario is about to change.
    pub fn expect(&mut self, scenario: &str) {
        self.changed.insert(scenario.to_owned(), Instant::now());
    }

    /// For how long a scenario has not changed.
    pub fn quiet(&self, scenario: &str) -> Duration {
        assert!(self.error.is_none(), "{:?}", self.error);
        self.changed.get(scenario).map_or(Duration::ZERO, Instant::elapsed)
    }
}

/// See the module. Dropping it stops the daemons.
pub struct Cluster {
    pub rest: RestClient,
    pub cache: Arc<Mutex<Cache>>,
    _kubelets: Kubelets,
    server: Mutex<ApiServer>,
    /// How the manager is started.
    manager: (PathBuf, Vec<String>),
    /// How often it was killed.
    restarts: AtomicUsize,
    /// Of the manager and the scheduler.
    _ports: [ReservedPort; 2],
}

impl Cluster {
    /// Starts the daemons: upstream's controller manager and scheduler if `theirs` is given, else ours.
    pub fn start(keys: &TestPki, theirs: Option<&Upstream>, seed: u64) -> Self {
        let mut server = ApiServer::ours(keys, &[]);
        let rest = server.rest();
        let cache = Arc::<Mutex<Cache>>::default();
        for kind in &KINDS {
            let (rest, cache) = (rest.clone(), cache.clone());
            let call = RestRequest::new("GET", &format!("{}?watch=true", kind.path("", "")));
            std::thread::spawn(move || {
                let ended = rest.follow(&call, |event| {
                    cache.lock().apply(kind, event);
                    false
                });
                cache.lock().error = ended.err().map(|error| format!("{}: {error:#}", kind.resource));
            });
        }
        let ports = [ReservedPort::reserve(), ReservedPort::reserve()];
        let file = |name: &str| server.file(name).display().to_string();
        let daemons = ["kube-controller-manager", "kube-scheduler"].into_iter().zip(&ports);
        let daemons: Vec<(PathBuf, Vec<String>)> = daemons
            .map(|(name, port)| {
                let mut flags = vec![
                    format!("--secure-port={}", port.number()),
                    "--bind-address=127.0.0.1".to_owned(),
                    "--leader-elect=false".to_owned(),
                    format!("--tls-cert-file={}", file(&format!("{name}.crt"))),
                    format!("--tls-private-key-file={}", file(&format!("{name}.key"))),
                    format!("--client-ca-file={}", file("ca.crt")),
                ];
                if name == "kube-controller-manager" {
                    flags.push("--node-monitor-grace-period=40s".to_owned());
                    // Not 1: upstream does not notice a change from a stopped limiter to that rate.
                    flags.push("--node-eviction-rate=2".to_owned());
                    flags.push("--horizontal-pod-autoscaler-sync-period=2s".to_owned());
                    flags.push(format!("--root-ca-file={}", file("ca.crt")));
                }
                let user = match theirs {
                    // It needs the per-controller roles that only upstream's API server creates.
                    Some(_) => file("../emergency.kubeconfig"),
                    None => file(&format!("{name}.kubeconfig")),
                };
                flags.push(format!("--kubeconfig={user}"));
                if theirs.is_some() && name == "kube-controller-manager" {
                    flags.push(format!("--service-account-private-key-file={}", file("sa.key")));
                    // The default client rate limit is too low for all scenarios at once.
                    flags.extend(["--kube-api-qps=500", "--kube-api-burst=1000"].map(str::to_owned));
                }
                (
                    theirs.map_or_else(|| program(name), |theirs| theirs.program(name)),
                    flags,
                )
            })
            .collect();
        for (program, flags) in &daemons {
            server.start(program, flags);
        }
        Self {
            _kubelets: Kubelets::start(&rest, &cache, seed),
            rest,
            cache,
            server: Mutex::new(server),
            manager: daemons.into_iter().next().expect("the manager is the first"),
            restarts: AtomicUsize::new(0),
            _ports: ports,
        }
    }

    /// See [`write`].
    pub fn write(&self, method: &str, path: &str, body: &Value) -> RestResponse {
        write(&self.rest, method, path, body)
    }

    /// Creates a [`node`].
    pub fn node(&self, name: &str, pool: &str, fields: &Value) {
        let reply = self.write("POST", "/api/v1/nodes", &node(name, pool, fields));
        assert!(reply.status < 300, "{}", reply.json());
    }

    /// The number of nodes without the not-ready taint.
    pub fn ready_nodes(&self) -> usize {
        let is_ready = |node: &&Arc<Value>| !node["spec"]["taints"].to_string().contains("not-ready");
        self.cache.lock().all("nodes").filter(is_ready).count()
    }

    /// What a daemon has logged.
    pub fn logged(&self, daemon: &str) -> String {
        self.server.lock().logged(daemon)
    }

    /// Kills the controller manager and starts it again.
    pub fn restart(&self) {
        let mut server = self.server.lock();
        server.end("kube-controller-manager");
        let number = self.restarts.fetch_add(1, Ordering::Relaxed) + 1;
        server.start(&self.manager.0, &self.manager.1);
        drop(server);
        // It is running again once it has created this namespace's ServiceAccount.
        let namespace = json!({"metadata": {"name": marker_namespace(number)}});
        self.write("POST", "/api/v1/namespaces", &namespace);
    }

    /// Whether the controller manager was ever killed, which loses its queued events.
    pub fn was_restarted(&self) -> bool {
        self.restarts.load(Ordering::Relaxed) > 0
    }

    /// For how long a scenario has not changed while the controller manager was running.
    pub fn quiet(&self, scenario: &str) -> Duration {
        let cache = self.cache.lock();
        let quiet = cache.quiet(scenario);
        match self.restarts.load(Ordering::Relaxed) {
            0 => quiet,
            number => {
                let account = ("serviceaccounts", marker_namespace(number), "default".to_owned());
                let works = cache.objects.contains_key(&account);
                quiet.min(if works { cache.quiet(&account.1) } else { Duration::ZERO })
            }
        }
    }
}

/// The namespace that shows whether a restarted controller manager is running.
fn marker_namespace(number: usize) -> String {
    format!("restart-{number}")
}

/// Sends an object or a strategic merge patch.
pub fn write(rest: &RestClient, method: &str, path: &str, body: &Value) -> RestResponse {
    let call = RestRequest::new(method, path);
    let reply = rest.call(&match method {
        "PATCH" => call.body("application/strategic-merge-patch+json", body.to_string()),
        _ => call.json(body),
    });
    if reply.status >= 500 {
        eprintln!("{method} {path}: {}", reply.json());
    }
    reply
}

/// The options to delete exactly this object without a grace period.
pub fn deletion(object: &Value) -> Value {
    json!({"gracePeriodSeconds": 0, "preconditions": {"uid": object["metadata"]["uid"]}})
}

/// A node with ample capacity, merged with `fields`.
pub fn node(name: &str, pool: &str, fields: &Value) -> Value {
    let amounts = json!({"cpu": "64", "memory": "256Gi", "pods": "500", "ephemeral-storage": "1Ti"});
    let mut node = json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "labels": {"pool": pool, "kubernetes.io/hostname": name, "kubernetes.io/os": "linux", "beta.kubernetes.io/os": "linux"}},
        "spec": {}, "status": {"capacity": amounts, "allocatable": amounts},
    });
    merge(&mut node, fields);
    node
}

fn merge(value: &mut Value, more: &Value) {
    match (value, more) {
        (Value::Object(value), Value::Object(more)) => {
            for (name, more) in more {
                merge(value.entry(name.clone()).or_insert(Value::Null), more);
            }
        }
        (value, more) => *value = more.clone(),
    }
}
