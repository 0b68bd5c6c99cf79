//! The objects that the rules look at.

use std::collections::{BTreeMap, HashMap};

use futures_util::{StreamExt, stream};
use jiff::Timestamp;
use keelson_api::names::CONNECTION_DENIED_REASON;
use serde::Deserialize;
use serde_json::Value;

use crate::budget::{Budgets, StepBudget};
use crate::heartbeats::Heartbeats;
use crate::json::Json;
use crate::memory::{KeptList, text_bytes, value_bytes};
use crate::pod::Pod;
use crate::report::shortened;
use crate::source::{CONCURRENCY, Collection, Reader, TOO_LARGE};
use crate::{GATEWAY, ObjectRef};

const NETWORKING: &str = "networking.k8s.io/v1";
const GATEWAY_API: &str = "gateway.networking.k8s.io/v1";
const ADMISSION: &str = "admissionregistration.k8s.io/v1";

pub(crate) const NODES: Collection<'_> = Collection::cluster("v1", "Node", "nodes");
pub(crate) const INGRESSES: Collection<'_> = Collection::namespaced(NETWORKING, "Ingress", "ingresses");
const PODS: Collection<'_> = Collection::namespaced("v1", "Pod", "pods");
const CLAIMS: Collection<'_> = Collection::namespaced("v1", "PersistentVolumeClaim", "persistentvolumeclaims");
const VOLUMES: Collection<'_> = Collection::cluster("v1", "PersistentVolume", "persistentvolumes");
pub(crate) const WEBHOOKS: [Collection<'_>; 2] = [
    Collection::cluster(
        ADMISSION,
        "ValidatingWebhookConfiguration",
        "validatingwebhookconfigurations",
    ),
    Collection::cluster(
        ADMISSION,
        "MutatingWebhookConfiguration",
        "mutatingwebhookconfigurations",
    ),
];

/// The classes show whether the gateway is turned on.
const FOR_NODES: &[Collection<'_>] = &[
    NODES,
    Collection::cluster(NETWORKING, "IngressClass", "ingressclasses"),
    Collection::cluster(GATEWAY_API, "GatewayClass", "gatewayclasses"),
];

const ALWAYS: &[Collection<'_>] = &[
    INGRESSES,
    Collection::cluster("storage.k8s.io/v1", "StorageClass", "storageclasses"),
    Collection::namespaced("apps/v1", "Deployment", "deployments"),
    // A Deployment repeats the failures of its ReplicaSets.
    Collection::namespaced("apps/v1", "ReplicaSet", "replicasets").filtered("labelSelector=%21pod-template-hash"),
    Collection::namespaced("apps/v1", "StatefulSet", "statefulsets"),
    Collection::namespaced("apps/v1", "DaemonSet", "daemonsets"),
    Collection::namespaced("batch/v1", "Job", "jobs"),
    Collection::namespaced("batch/v1", "CronJob", "cronjobs"),
    Collection::namespaced("v1", "Service", "services"),
    // The endpoints of a Service with a selector follow from the pods.
    Collection::namespaced("discovery.k8s.io/v1", "EndpointSlice", "endpointslices")
        .filtered("labelSelector=endpointslice.kubernetes.io/managed-by%21%3Dendpointslice-controller.k8s.io"),
    CLAIMS,
    Collection::namespaced(NETWORKING, "NetworkPolicy", "networkpolicies"),
    Collection::namespaced(GATEWAY_API, "Gateway", "gateways"),
    Collection::namespaced(GATEWAY_API, "HTTPRoute", "httproutes"),
    Collection::namespaced(GATEWAY_API, "GRPCRoute", "grpcroutes"),
    Collection::namespaced("policy/v1", "PodDisruptionBudget", "poddisruptionbudgets"),
    Collection::namespaced("autoscaling/v2", "HorizontalPodAutoscaler", "horizontalpodautoscalers"),
];

const WHOLE_CLUSTER: &[Collection<'_>] = &[
    WEBHOOKS[0],
    WEBHOOKS[1],
    Collection::cluster("apiregistration.k8s.io/v1", "APIService", "apiservices"),
    Collection::cluster("v1", "Namespace", "namespaces").filtered("fieldSelector=status.phase%3DTerminating"),
    VOLUMES,
];

/// Repeated events are rate-limited, so a current failure may have been reported this long ago.
const MAX_EVENT_AGE_SECONDS: i64 = 20 * 60;
/// The gateway and kube-proxy repeat a rejection every 30 minutes.
const MAX_REJECTION_AGE_SECONDS: i64 = 35 * 60;
/// kube-proxy repeats a denial every 10 minutes.
const MAX_DENIAL_AGE_SECONDS: i64 = 12 * 60;

pub(crate) fn has_kind(kind: &str) -> bool {
    let mut collections = FOR_NODES.iter().chain(ALWAYS).chain(WHOLE_CLUSTER);
    collections.any(|collection| collection.kind == kind)
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Warning {
    pub reason: String,
    pub message: String,
    pub reporting_component: String,
    metadata: Identity,
    involved_object: Identity,
    pub last_timestamp: Value,
    event_time: Value,
    series: Value,
    /// Seconds since it last occurred.
    #[serde(skip)]
    pub age: i64,
}

impl Warning {
    /// An estimate of its memory, with its entry in a map.
    fn bytes(&self) -> usize {
        let texts = [
            &self.reason,
            &self.message,
            &self.reporting_component,
            &self.involved_object.uid,
            &self.involved_object.namespace,
        ];
        let texts: usize = texts.iter().map(|text| text_bytes(text)).sum();
        2 * (size_of::<Self>() + texts) + value_bytes(&self.series)
    }

    pub fn is_from_data_plane(&self) -> bool {
        [GATEWAY, "kube-proxy"].contains(&&*self.reporting_component)
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Identity {
    uid: String,
    namespace: String,
}

type EventsByObject = HashMap<(String, String), Vec<Warning>>;
/// By kind. A kind that could not be read is absent.
type ObjectLists = HashMap<&'static str, KeptList<Value>>;
type Objects = HashMap<&'static str, BTreeMap<String, BTreeMap<String, Value>>>;

pub(crate) struct Snapshot {
    pub now: Timestamp,
    /// Empty for the whole cluster.
    namespace: String,
    /// By kind, namespace and name. A kind that could not be read is absent.
    objects: Objects,
    /// By namespace.
    pods: BTreeMap<String, Vec<Pod>>,
    pub has_all_pods: bool,
    /// `None` if the caller cannot read them.
    pub heartbeats: Option<Heartbeats>,
    pub budgets: Budgets,
    /// By their namespace and the UID of their object. Any tenant can write an event that names another's UID.
    warnings: EventsByObject,
    /// The connections of pods that a NetworkPolicy has denied.
    denials: EventsByObject,
}

impl Snapshot {
    /// Only the nodes and their daemons.
    pub async fn read_nodes(reader: &Reader<'_>, now: Timestamp) -> Self {
        let objects = take_objects(reader, &load_objects(reader, FOR_NODES.to_vec()).await);
        let heartbeats = if objects.contains_key("Node") {
            Heartbeats::read(reader, now).await
        } else {
            None
        };
        Self {
            heartbeats,
            ..Self::with_objects(objects, reader, now)
        }
    }

    /// Only the volumes, their claims and the nodes.
    pub async fn read_volumes(reader: &Reader<'_>, now: Timestamp) -> Self {
        let lists = load_objects(reader, vec![NODES, CLAIMS, VOLUMES.required()]).await;
        Self::with_objects(take_objects(reader, &lists), reader, now)
    }

    fn with_objects(objects: Objects, reader: &Reader<'_>, now: Timestamp) -> Self {
        Self {
            now,
            namespace: reader.namespace.into(),
            objects,
            pods: BTreeMap::new(),
            has_all_pods: false,
            heartbeats: None,
            budgets: Budgets(exhausted_budgets(reader).into()),
            warnings: HashMap::new(),
            denials: HashMap::new(),
        }
    }

    pub async fn read(reader: &Reader<'_>, now: Timestamp) -> Self {
        let Self {
            mut objects,
            heartbeats,
            ..
        } = Self::read_nodes(reader, now).await;
        let more = if reader.namespace.is_empty() {
            WHOLE_CLUSTER
        } else {
            &[]
        };
        let mut lists = load_objects(reader, [ALWAYS, more].concat()).await;
        let claims = lists.get(CLAIMS.kind);
        let has_claims = claims.is_some_and(|claims| reader.memory().has_items(claims));
        if has_claims && !reader.namespace.is_empty() {
            lists.extend(load_objects(reader, vec![VOLUMES]).await);
        }

        let pod_list = reader.memory().new_list();
        let mut has_unhealthy_pod = false;
        let mut keep = |text: &str| {
            let pod = Pod::parse(text)?;
            let namespace = pod.metadata.namespace.clone();
            if pod.full[TOO_LARGE] == true {
                reader.too_large(PODS, &namespace);
            } else {
                has_unhealthy_pod |= !pod.full.is_null();
                reader.memory().push(&pod_list, &namespace, pod.bytes(), pod);
            }
            Ok(())
        };
        let has_all_pods = reader.scan(PODS, &mut keep).await;

        let warnings = load_events(reader, "fieldSelector=type%3DWarning", now).await;
        // Only the card of an unhealthy pod shows them.
        let denials = if warnings.is_some() && has_unhealthy_pod {
            let query = format!("fieldSelector=reason%3D{CONNECTION_DENIED_REASON}");
            load_events(reader, &query, now).await
        } else {
            None
        };

        // Until here, a namespace that is given up returns its memory to the others.
        objects.extend(take_objects(reader, &lists));
        let mut pods: BTreeMap<String, Vec<Pod>> = BTreeMap::new();
        for pod in reader.memory().take(&pod_list) {
            pods.entry(pod.metadata.namespace.clone()).or_default().push(pod);
        }
        let all_objects = objects.values().flat_map(BTreeMap::values).flat_map(BTreeMap::values);
        Self {
            budgets: assign_budgets(exhausted_budgets(reader), all_objects, &mut pods),
            now,
            namespace: reader.namespace.into(),
            objects,
            pods,
            has_all_pods,
            heartbeats,
            warnings: take_events(reader, warnings.as_ref()),
            denials: take_events(reader, denials.as_ref()),
        }
    }

    pub fn is_whole_cluster(&self) -> bool {
        self.namespace.is_empty()
    }

    pub fn knows(&self, kind: &str) -> bool {
        self.objects.contains_key(kind)
    }

    /// The resource that is unknown although the state of bound claims depends on it. Nothing in a namespace shows a failed
    /// backup or missing data.
    pub fn missing_for_claims(&self) -> Option<&'static str> {
        let missing = [VOLUMES, NODES].into_iter().find(|needed| !self.knows(needed.kind))?;
        let mut claims = self.all(CLAIMS.kind);
        claims
            .any(|claim| !claim["spec"]["volumeName"].text().is_empty())
            .then_some(missing.plural)
    }

    pub fn all(&self, kind: &str) -> impl Iterator<Item = &Value> + use<'_> {
        self.objects
            .get(kind)
            .into_iter()
            .flat_map(BTreeMap::values)
            .flat_map(BTreeMap::values)
            .filter(|object| self.visit(object))
    }

    pub fn within(&self, kind: &str, namespace: &str) -> impl Iterator<Item = &Value> + use<'_> {
        self.objects
            .get(kind)
            .and_then(|namespaces| namespaces.get(namespace))
            .into_iter()
            .flat_map(BTreeMap::values)
            .take_while(|object| self.visit(object))
    }

    fn visit(&self, object: &Value) -> bool {
        self.budgets.spend(object.namespace(), 1)
    }

    pub fn get(&self, kind: &str, namespace: &str, name: &str) -> Option<&Value> {
        self.objects.get(kind)?.get(namespace)?.get(name)
    }

    pub fn find(&self, object: &ObjectRef) -> Option<&Value> {
        self.get(&object.kind, &object.namespace, &object.name)
    }

    /// Whether an object is known not to exist, as opposed to being out of sight.
    pub fn lacks(&self, kind: &str, namespace: &str, name: &str) -> bool {
        let is_in_scope = self.namespace.is_empty() || namespace.is_empty() || self.namespace == namespace;
        let is_known = self.knows(kind) && !self.budgets.is_exhausted(namespace);
        is_in_scope && is_known && self.get(kind, namespace, name).is_none()
    }

    pub fn pods(&self) -> impl Iterator<Item = &Pod> {
        self.pods.values().flatten().filter(|pod| pod.budget.spend(1))
    }

    pub fn active_pods(&self, namespace: &str) -> impl Iterator<Item = &Pod> + use<'_> {
        self.pods
            .get(namespace)
            .into_iter()
            .flatten()
            .take_while(|pod| pod.budget.spend(1))
            .filter(|pod| pod.is_active())
    }

    /// The workload that a user would edit to change a pod, or the pod itself.
    pub fn workload(&self, pod: &Pod) -> ObjectRef {
        let Some(owner) = pod.controller() else {
            return pod.reference();
        };
        let hash = pod
            .metadata
            .labels
            .get("pod-template-hash")
            .filter(|_| owner.kind == "ReplicaSet");
        let name = hash.and_then(|hash| owner.name.strip_suffix(hash)?.strip_suffix('-'));
        name.and_then(|name| self.get("Deployment", &owner.namespace, name))
            .map_or_else(|| owner.clone(), ObjectRef::of)
    }

    /// The newest warning about an object among those that are wanted.
    pub fn warning(&self, object: &Value, is_wanted: impl Fn(&Warning) -> bool) -> Option<&Warning> {
        self.newest(&self.warnings, object, is_wanted)
    }

    /// kube-proxy's newest event about a connection that the pod could not open. The list is already filtered by reason.
    pub fn denial(&self, pod: &Value) -> Option<&Warning> {
        self.newest(&self.denials, pod, |event| {
            event.reporting_component == "kube-proxy" && event.age < MAX_DENIAL_AGE_SECONDS
        })
    }

    fn newest<'a>(
        &self,
        events: &'a EventsByObject,
        object: &Value,
        is_wanted: impl Fn(&Warning) -> bool,
    ) -> Option<&'a Warning> {
        let key = (
            object.namespace().to_owned(),
            object["metadata"]["uid"].text().to_owned(),
        );
        let events = events.get(&key)?.iter();

        events
            .take_while(|_| self.visit(object))
            .filter(|event| is_wanted(event))
            .min_by_key(|event| event.age)
    }

    pub fn last_warning(&self, object: &Value) -> &str {
        self.warning(object, |_| true).map_or("", |event| &event.message)
    }

    pub fn age(&self, object: &Value) -> i64 {
        object["metadata"]["creationTimestamp"].age(self.now)
    }
}

/// The recent events, or `None` if they cannot be read.
async fn load_events(reader: &Reader<'_>, filter: &str, now: Timestamp) -> Option<KeptList<Warning>> {
    let found = reader.memory().new_list();
    let mut keep = |text: &str| {
        let mut event: Warning = serde_json::from_str(text)?;
        let times = [
            &event.series["lastObservedTime"],
            &event.last_timestamp,
            &event.event_time,
        ];
        event.age = times
            .iter()
            .find(|time| time.is_string())
            .map_or(i64::MAX, |time| time.age(now));
        let max_age = if event.is_from_data_plane() {
            MAX_REJECTION_AGE_SECONDS
        } else {
            MAX_EVENT_AGE_SECONDS
        };
        event.message = shortened(&event.message);
        if event.age < max_age {
            let namespace = event.metadata.namespace.clone();
            reader.memory().push(&found, &namespace, event.bytes(), event);
        }
        Ok(())
    };
    let events = Collection::namespaced("v1", "Event", "events").filtered(filter);
    reader.scan(events, &mut keep).await.then_some(found)
}

fn take_events(reader: &Reader<'_>, list: Option<&KeptList<Warning>>) -> EventsByObject {
    let mut events = EventsByObject::new();
    for event in list.map(|list| reader.memory().take(list)).unwrap_or_default() {
        let key = (event.metadata.namespace.clone(), event.involved_object.uid.clone());
        events.entry(key).or_default().push(event);
    }
    events
}

async fn load_objects(reader: &Reader<'_>, collections: Vec<Collection<'static>>) -> ObjectLists {
    let mut requests = Vec::new();
    for collection in collections {
        requests.push(async move { Some((collection.kind, reader.load(collection).await?)) });
    }
    let lists: Vec<_> = stream::iter(requests).buffer_unordered(CONCURRENCY).collect().await;
    lists.into_iter().flatten().collect()
}

fn take_objects(reader: &Reader<'_>, lists: &ObjectLists) -> Objects {
    let mut objects = Objects::new();
    for (kind, list) in lists {
        let namespaces = objects.entry(kind).or_default();
        for object in reader.memory().take(list) {
            namespaces
                .entry(object.namespace().into())
                .or_default()
                .insert(object.name().into(), object);
        }
    }
    objects
}

/// The rules must not conclude anything from a part of a namespace.
fn exhausted_budgets(reader: &Reader<'_>) -> BTreeMap<String, StepBudget> {
    let mut budgets: BTreeMap<String, StepBudget> = BTreeMap::new();
    for namespace in reader.incomplete_namespaces() {
        budgets.entry(namespace).or_default().exhaust();
    }
    budgets
}

/// Adds a budget for each namespace that has none.
fn assign_budgets<'a>(
    mut budgets: BTreeMap<String, StepBudget>,
    objects: impl Iterator<Item = &'a Value>,
    pods: &mut BTreeMap<String, Vec<Pod>>,
) -> Budgets {
    for (namespace, pods) in pods {
        let budget = budgets.entry(namespace.clone()).or_default();
        for pod in pods {
            budget.add_pod();
            pod.budget = budget.clone();
        }
    }
    for object in objects.filter(|object| !object.namespace().is_empty()) {
        budgets.entry(object.namespace().to_owned()).or_default();
    }
    Budgets(budgets.into())
}
