//! The objects that the rules look at.

use std::collections::{BTreeMap, HashMap, HashSet};

use api::Object;
use api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use api::autoscaling::v2::HorizontalPodAutoscaler;
use api::batch::v1::{CronJob, Job};
use api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Service};
use api::discovery::v1::EndpointSlice;
use api::networking::v1::{Ingress, IngressClass, NetworkPolicy};
use api::policy::v1::PodDisruptionBudget;
use api::storage::v1::StorageClass;
use futures_util::{StreamExt, stream};
use jiff::Timestamp;
use keelson_api::names::CONNECTION_DENIED_REASON;
use serde::Deserialize;

use crate::budget::{Budgets, StepBudget};
use crate::fields::{HasSpec, age, text, time};
use crate::heartbeats::Heartbeats;
use crate::memory::{KeptList, text_bytes};
use crate::object::{AnyObject, View, downcast};
use crate::pod::Pod;
use crate::report::shortened;
use crate::source::{CONCURRENCY, Collection, Loaded, Reader, parse_trimmed};
use crate::views::{ApiService, Gateway, GatewayClass, Route, WebhookConfiguration};
use crate::{GATEWAY, ObjectRef};

const GATEWAY_API: &str = "gateway.networking.k8s.io/v1";
const ADMISSION: &str = "admissionregistration.k8s.io/v1";

pub(crate) const NODES: Collection<'_> = Collection::of::<Node>();
pub(crate) const INGRESSES: Collection<'_> = Collection::of::<Ingress>();
const PODS: Collection<'_> = Collection::namespaced("v1", "Pod", "pods");
const CLAIMS: Collection<'_> = Collection::of::<PersistentVolumeClaim>();
const VOLUMES: Collection<'_> = Collection::of::<PersistentVolume>();
pub(crate) const WEBHOOKS: [Collection<'_>; 2] = [
    Collection::cluster(
        ADMISSION,
        "ValidatingWebhookConfiguration",
        "validatingwebhookconfigurations",
    )
    .viewed_as::<WebhookConfiguration>(),
    Collection::cluster(
        ADMISSION,
        "MutatingWebhookConfiguration",
        "mutatingwebhookconfigurations",
    )
    .viewed_as::<WebhookConfiguration>(),
];

/// The classes show whether the gateway is turned on.
const FOR_NODES: &[Collection<'_>] = &[
    NODES,
    Collection::of::<IngressClass>(),
    Collection::cluster(GATEWAY_API, "GatewayClass", "gatewayclasses").viewed_as::<GatewayClass>(),
];

const ALWAYS: &[Collection<'_>] = &[
    INGRESSES,
    Collection::of::<StorageClass>(),
    Collection::of::<Deployment>(),
    // A Deployment repeats the failures of its ReplicaSets.
    Collection::of::<ReplicaSet>().filtered("labelSelector=%21pod-template-hash"),
    Collection::of::<StatefulSet>(),
    Collection::of::<DaemonSet>(),
    Collection::of::<Job>(),
    Collection::of::<CronJob>(),
    Collection::of::<Service>(),
    // The endpoints of a Service with a selector follow from the pods.
    Collection::of::<EndpointSlice>()
        .filtered("labelSelector=endpointslice.kubernetes.io/managed-by%21%3Dendpointslice-controller.k8s.io"),
    CLAIMS,
    Collection::of::<NetworkPolicy>(),
    Collection::namespaced(GATEWAY_API, "Gateway", "gateways").viewed_as::<Gateway>(),
    Collection::namespaced(GATEWAY_API, "HTTPRoute", "httproutes").viewed_as::<Route>(),
    Collection::namespaced(GATEWAY_API, "GRPCRoute", "grpcroutes").viewed_as::<Route>(),
    Collection::of::<PodDisruptionBudget>(),
    Collection::of::<HorizontalPodAutoscaler>(),
];

const WHOLE_CLUSTER: &[Collection<'_>] = &[
    WEBHOOKS[0],
    WEBHOOKS[1],
    Collection::cluster("apiregistration.k8s.io/v1", "APIService", "apiservices").viewed_as::<ApiService>(),
    Collection::of::<Namespace>().filtered("fieldSelector=status.phase%3DTerminating"),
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
    pub last_timestamp: Option<String>,
    event_time: Option<String>,
    series: Option<Series>,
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
        2 * (size_of::<Self>() + texts) + self.last_occurrence().map_or(0, text_bytes)
    }

    fn last_occurrence(&self) -> Option<&str> {
        let in_series = self
            .series
            .as_ref()
            .and_then(|series| series.last_observed_time.as_deref());
        in_series
            .or(self.last_timestamp.as_deref())
            .or(self.event_time.as_deref())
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

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Series {
    last_observed_time: Option<String>,
}

type EventsByObject = HashMap<(String, String), Vec<Warning>>;
/// By kind. A kind that could not be read is absent.
type ObjectLists = HashMap<&'static str, KeptList<Loaded>>;
type Objects = HashMap<&'static str, BTreeMap<String, BTreeMap<String, Loaded>>>;

pub(crate) struct Snapshot {
    pub now: Timestamp,
    /// Empty for the whole cluster.
    namespace: String,
    /// By kind, namespace and name. A kind that could not be read is absent.
    objects: Objects,
    /// The kinds of which some object is unreadable.
    partial_kinds: HashSet<&'static str>,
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
            partial_kinds: partial_kinds(&objects),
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
            let mut pod: Pod = serde_json::from_str(text)?;
            let namespace = pod.metadata.namespace.clone();
            let mut result = Ok(());
            if pod.may_be_unhealthy() {
                let trimmed = parse_trimmed(text)?;
                if trimmed.is_too_large {
                    reader.too_large(PODS, &namespace);
                    return Ok(());
                }
                has_unhealthy_pod = true;
                // If this fails, the pod still counts for its workload and its Services.
                result = pod.keep_full(trimmed.object);
            }
            reader.memory().push(&pod_list, &namespace, pod.bytes(), pod);
            result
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
        let namespaces = objects.values().flat_map(BTreeMap::keys);
        Self {
            budgets: assign_budgets(exhausted_budgets(reader), namespaces, &mut pods),
            now,
            namespace: reader.namespace.into(),
            partial_kinds: partial_kinds(&objects),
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

    /// Whether the rules see every object of this kind.
    pub fn knows_all(&self, kind: &str) -> bool {
        self.knows(kind) && !self.partial_kinds.contains(kind)
    }

    /// The resource that is unknown although the state of bound claims depends on it. Nothing in a namespace shows a failed
    /// backup or missing data.
    pub fn missing_for_claims(&self) -> Option<&'static str> {
        let missing = [VOLUMES, NODES].into_iter().find(|needed| !self.knows(needed.kind))?;
        let mut claims = self.all::<PersistentVolumeClaim>();
        claims
            .any(|claim| !text(&claim.spec().volume_name).is_empty())
            .then_some(missing.plural)
    }

    pub fn all<K: Object>(&self) -> impl Iterator<Item = &K> {
        self.any_of(K::KIND).filter_map(downcast::<K>)
    }

    pub fn views<T: Send + Sync + 'static>(&self, kind: &str) -> impl Iterator<Item = &View<T>> + use<'_, T> {
        self.any_of(kind).filter_map(downcast::<View<T>>)
    }

    /// The HTTPRoutes and GRPCRoutes.
    pub fn routes(&self) -> impl Iterator<Item = &View<Route>> {
        self.views::<Route>("HTTPRoute").chain(self.views::<Route>("GRPCRoute"))
    }

    /// Like [`Self::all`], for a rule about several kinds.
    pub fn any_of(&self, kind: &str) -> impl Iterator<Item = &dyn AnyObject> + use<'_> {
        self.objects
            .get(kind)
            .into_iter()
            .flat_map(BTreeMap::values)
            .flat_map(BTreeMap::values)
            .filter_map(Loaded::readable)
            .filter(|object| self.visit(*object))
    }

    pub fn within<K: Object>(&self, namespace: &str) -> impl Iterator<Item = &K> + use<'_, K> {
        self.any_within(K::KIND, namespace).filter_map(downcast::<K>)
    }

    pub fn any_within(&self, kind: &str, namespace: &str) -> impl Iterator<Item = &dyn AnyObject> + use<'_> {
        self.objects
            .get(kind)
            .and_then(|namespaces| namespaces.get(namespace))
            .into_iter()
            .flat_map(BTreeMap::values)
            .filter_map(Loaded::readable)
            .take_while(|object| self.visit(*object))
    }

    fn visit(&self, object: &dyn AnyObject) -> bool {
        self.budgets.spend(text(&object.meta().namespace), 1)
    }

    fn loaded(&self, kind: &str, namespace: &str, name: &str) -> Option<&Loaded> {
        self.objects.get(kind)?.get(namespace)?.get(name)
    }

    pub fn get<K: Object>(&self, namespace: &str, name: &str) -> Option<&K> {
        downcast(self.loaded(K::KIND, namespace, name)?.readable()?)
    }

    pub fn find(&self, object: &ObjectRef) -> Option<&dyn AnyObject> {
        self.loaded(&object.kind, &object.namespace, &object.name)?.readable()
    }

    /// `None` unless the object was edited after its creation.
    pub fn last_edit(&self, object: &ObjectRef) -> Option<Timestamp> {
        self.loaded(&object.kind, &object.namespace, &object.name)?.edited
    }

    /// Whether an object is known not to exist, as opposed to being out of sight.
    pub fn lacks(&self, kind: &str, namespace: &str, name: &str) -> bool {
        let is_in_scope = self.namespace.is_empty() || namespace.is_empty() || self.namespace == namespace;
        let is_known = self.knows(kind) && !self.budgets.is_exhausted(namespace);
        is_in_scope && is_known && self.loaded(kind, namespace, name).is_none()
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
        name.and_then(|name| self.get::<Deployment>(&owner.namespace, name))
            .map_or_else(|| owner.clone(), ObjectRef::of)
    }

    /// The newest warning about an object among those that are wanted.
    pub fn warning(&self, object: &dyn AnyObject, is_wanted: impl Fn(&Warning) -> bool) -> Option<&Warning> {
        self.newest(&self.warnings, object, is_wanted)
    }

    /// kube-proxy's newest event about a connection that the pod could not open. The list is already filtered by reason.
    pub fn denial(&self, pod: &dyn AnyObject) -> Option<&Warning> {
        self.newest(&self.denials, pod, |event| {
            event.reporting_component == "kube-proxy" && event.age < MAX_DENIAL_AGE_SECONDS
        })
    }

    fn newest<'a>(
        &self,
        events: &'a EventsByObject,
        object: &dyn AnyObject,
        is_wanted: impl Fn(&Warning) -> bool,
    ) -> Option<&'a Warning> {
        let metadata = object.meta();
        let key = (text(&metadata.namespace).to_owned(), text(&metadata.uid).to_owned());
        let events = events.get(&key)?.iter();

        events
            .take_while(|_| self.visit(object))
            .filter(|event| is_wanted(event))
            .min_by_key(|event| event.age)
    }

    pub fn last_warning(&self, object: &dyn AnyObject) -> &str {
        self.warning(object, |_| true).map_or("", |event| &event.message)
    }

    pub fn age(&self, object: &dyn AnyObject) -> i64 {
        age(time(&object.meta().creation_timestamp), self.now)
    }
}

/// The recent events, or `None` if they cannot be read.
async fn load_events(reader: &Reader<'_>, filter: &str, now: Timestamp) -> Option<KeptList<Warning>> {
    let found = reader.memory().new_list();
    let mut keep = |text: &str| {
        let mut event: Warning = serde_json::from_str(text)?;
        event.age = event
            .last_occurrence()
            .map_or(i64::MAX, |time| age(time.parse().ok(), now));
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
        for loaded in reader.memory().take(list) {
            let metadata = loaded.object.meta();
            let (namespace, name) = (text(&metadata.namespace).to_owned(), text(&metadata.name).to_owned());
            namespaces.entry(namespace).or_default().insert(name, loaded);
        }
    }
    objects
}

fn partial_kinds(objects: &Objects) -> HashSet<&'static str> {
    let mut kinds = HashSet::new();
    for (kind, namespaces) in objects {
        let mut all = namespaces.values().flat_map(BTreeMap::values);
        if all.any(|loaded| loaded.readable().is_none()) {
            kinds.insert(*kind);
        }
    }
    kinds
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
    namespaces: impl Iterator<Item = &'a String>,
    pods: &mut BTreeMap<String, Vec<Pod>>,
) -> Budgets {
    for (namespace, pods) in pods {
        let budget = budgets.entry(namespace.clone()).or_default();
        for pod in pods {
            budget.add_pod();
            pod.budget = budget.clone();
        }
    }
    for namespace in namespaces.filter(|namespace| !namespace.is_empty()) {
        budgets.entry(namespace.clone()).or_default();
    }
    Budgets(budgets.into())
}
