//! `ClusterApi` backed by the real API server: typed gRPC calls, a Service informer, and a short-lived cache of
//! ConfigMaps and Secrets.

use crate::checkpoint::ObjectCheckpoint;
use crate::freshness::{Freshness, PodFreshness};
use crate::lazy_cache::LazyCache;
use crate::object_cache::{InsertOutcome, ObjectCache};
use api::authentication::v1::TokenRequest;
use api::certificates::v1::{ClusterTrustBundle, PodCertificateRequest};
use api::core::v1::{ConfigMap, Node, PersistentVolume, PersistentVolumeClaim, Pod, Secret, Service, ServiceAccount};
use api::meta::{ObjectMeta, Quantity};
use api::node::v1::RuntimeClass;
use api::resource::v1::{ResourceClaim, ResourceSlice};
use api::storage::v1::{CSIDriver, CSINode, CSINodeDriver, CSINodeSpec, VolumeAttachment};
use api::{Object, ObjectKey};
use async_trait::async_trait;
use client::events::reference;
use client::{Cache, Client, DeleteParams, EventRecorder, EventType, ListParams, Patch};
use kubelet_base::cluster::{ClusterApi, ClusterApiError, EventKind};
use kubelet_pods::references::PodReferences;
use kubelet_volumes::tokens::account_name;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

pub(crate) struct ApiServerClient {
    client: Client,
    services: Cache<Service>,
    node: watch::Receiver<Arc<Node>>,
    volumes: watch::Sender<BTreeSet<String>>,
    recorder: EventRecorder,
    config_maps: ObjectCache<ConfigMap>,
    secrets: ObjectCache<Secret>,
    classes: ObjectCache<RuntimeClass>,
    accounts: ObjectCache<ServiceAccount>,
    freshness: PodFreshness,
    trust_bundles: LazyCache<ClusterTrustBundle>,
    certificate_requests: LazyCache<PodCertificateRequest>,
    certificate_changes: watch::Sender<()>,
    /// The same objects, persisted across kubelet restarts.
    checkpoint: Arc<ObjectCheckpoint>,
    /// The checkpointed Services, tracked so that only changed ones are rewritten.
    remembered_services: Mutex<HashMap<ObjectKey, Arc<Service>>>,
}

impl ApiServerClient {
    /// `services` covers all namespaces, `node` is the last observed Node, and `volumes` feeds its
    /// `status.volumesInUse`.
    pub(crate) fn new(
        client: Client,
        services: Cache<Service>,
        node: watch::Receiver<Arc<Node>>,
        volumes: watch::Sender<BTreeSet<String>>,
        recorder: EventRecorder,
        checkpoint: Arc<ObjectCheckpoint>,
        shutdown: &daemon::Shutdown,
    ) -> Arc<Self> {
        let certificate_changes = watch::Sender::default();
        Arc::new(Self {
            trust_bundles: LazyCache::new(&client, shutdown, &certificate_changes),
            certificate_requests: LazyCache::new(&client, shutdown, &certificate_changes),
            certificate_changes,
            client,
            services,
            node,
            volumes,
            recorder,
            config_maps: ObjectCache::default(),
            secrets: ObjectCache::default(),
            classes: ObjectCache::default(),
            accounts: ObjectCache::default(),
            freshness: PodFreshness::default(),
            checkpoint,
            remembered_services: Mutex::default(),
        })
    }

    /// Gets an object, falling back to the last cached version if the API server is unreachable, because containers
    /// must still be restarted.
    async fn get_cached<K: Object>(
        &self,
        answers: &ObjectCache<K>,
        freshness: Freshness,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<K>>, ClusterApiError> {
        let key = ObjectKey::new(namespace, name);
        let read_at = Instant::now();
        if let Some(object) = answers.get_fresh(&key, freshness, read_at) {
            return Ok(object);
        }
        let object = match self.client.api::<K>().get(namespace, name).await {
            Ok(object) => Some(Arc::new(object)),
            Err(error) if error.is_not_found() => None,
            Err(error) if is_unavailable(&error) => {
                if !answers.contains(&key)
                    && let Some(object) = self.checkpoint.find(&key)
                {
                    answers.insert_stale(key.clone(), object);
                }
                return answers
                    .record_failure(&key, freshness, Instant::now())
                    .ok_or_else(|| to_cluster_error(&error));
            }
            Err(error) => return Err(to_cluster_error(&error)),
        };
        let size = object.as_ref().map_or(0, |object| object.encode().len());
        match answers.insert(key.clone(), object.clone(), size, read_at) {
            InsertOutcome::Cached => self.checkpoint.store(&key, object.as_deref()),
            InsertOutcome::NoRoom => self.checkpoint.remove::<K>(&key),
            InsertOutcome::Superseded => {}
        }
        Ok(object)
    }

    /// Checkpoints the Services that these pods get environment variables for.
    fn checkpoint_services(&self, pods: &[Arc<Pod>]) {
        let mut namespaces: HashSet<&str> = pods.iter().map(|pod| pod.namespace()).collect();
        // Every container gets the API server's address.
        namespaces.insert("default");
        let services = self.services.list();
        let services = services
            .iter()
            .filter(|service| namespaces.contains(service.namespace()));
        let by_key: HashMap<_, _> = services.map(|service| (service.key(), service.clone())).collect();
        let mut before = self.remembered_services.lock();
        for (key, service) in &by_key {
            if before.get(key).is_none_or(|before| !Arc::ptr_eq(before, service)) {
                self.checkpoint.store(key, Some(service.as_ref()));
            }
        }
        self.checkpoint.retain::<Service>(|key| by_key.contains_key(key));
        *before = by_key;
    }
}

/// Whether the error means that the API server is unreachable, failing or overloaded.
fn is_unavailable(error: &client::Error) -> bool {
    matches!(error, client::Error::Api(error) if error.code >= 500 || error.code == 429) || error.is_transport()
}

/// Nearly every pod checks its ServiceAccount each minute, so the pods of one account share a read.
const SERVICE_ACCOUNT_MAX_AGE: Duration = Duration::from_secs(55);
/// How long to wait for the node status to be written.
const STATUS_REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Holds each CSI driver's ID for the node, for external attachers.
const CSI_NODE_ID_ANNOTATION: &str = "csi.volume.kubernetes.io/nodeid";

/// Gets a cluster-scoped object; `None` if it does not exist.
async fn get_optional<K: Object>(client: &Client, name: &str) -> Result<Option<K>, ClusterApiError> {
    match client.api::<K>().get("", name).await {
        Ok(object) => Ok(Some(object)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(to_cluster_error(&error)),
    }
}

fn to_cluster_error(error: &client::Error) -> ClusterApiError {
    error.into()
}

#[async_trait]
impl ClusterApi for ApiServerClient {
    async fn config_map(&self, pod: &Pod, name: &str) -> Result<Option<Arc<ConfigMap>>, ClusterApiError> {
        let freshness = self.freshness.get(pod);
        self.get_cached(&self.config_maps, freshness, pod.namespace(), name)
            .await
    }

    async fn secret(&self, pod: &Pod, name: &str) -> Result<Option<Arc<Secret>>, ClusterApiError> {
        let freshness = self.freshness.get(pod);
        self.get_cached(&self.secrets, freshness, pod.namespace(), name).await
    }

    async fn volume_secret(&self, namespace: &str, name: &str) -> Result<Option<Arc<Secret>>, ClusterApiError> {
        let freshness = Freshness {
            max_age: Duration::ZERO,
            ..Freshness::default()
        };
        self.get_cached(&self.secrets, freshness, namespace, name).await
    }

    async fn token(
        &self,
        namespace: &str,
        account: &str,
        request: &TokenRequest,
    ) -> Result<TokenRequest, ClusterApiError> {
        let accounts = self.client.api::<ServiceAccount>();
        accounts
            .create_subresource(namespace, account, "token", request)
            .await
            .map_err(|error| to_cluster_error(&error))
    }

    async fn service_account(&self, namespace: &str, name: &str) -> Result<ServiceAccount, ClusterApiError> {
        let found = self.client.api::<ServiceAccount>().get(namespace, name).await;
        found.map_err(|error| to_cluster_error(&error))
    }

    async fn service_account_uid(&self, pod: &Pod) -> Option<String> {
        let freshness = Freshness {
            max_age: SERVICE_ACCOUNT_MAX_AGE,
            ..self.freshness.get(pod)
        };
        let found = self.get_cached(&self.accounts, freshness, pod.namespace(), account_name(pod));
        found.await.ok()??.metadata.uid.clone()
    }

    async fn trust_bundles(&self) -> Result<Vec<Arc<ClusterTrustBundle>>, ClusterApiError> {
        Ok(self.trust_bundles.get(&ListParams::default()).await?.list())
    }

    async fn create_certificate_request(&self, request: &PodCertificateRequest) -> Result<String, ClusterApiError> {
        let created = self.client.api::<PodCertificateRequest>().create(request).await;
        Ok(created.map_err(|error| to_cluster_error(&error))?.name().to_owned())
    }

    async fn certificate_request(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<PodCertificateRequest>>, ClusterApiError> {
        let own = ListParams::default().fields(&format!("spec.nodeName={}", self.node().name()));
        let cache = self.certificate_requests.get(&own).await?;
        Ok(cache.get(&ObjectKey::new(namespace, name)))
    }

    fn certificate_changes(&self) -> watch::Receiver<()> {
        self.certificate_changes.subscribe()
    }

    async fn pvc_with_volume(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<(PersistentVolumeClaim, Option<PersistentVolume>)>, ClusterApiError> {
        let claim = match self.client.api::<PersistentVolumeClaim>().get(namespace, name).await {
            Ok(claim) => claim,
            Err(error) if error.is_not_found() => return Ok(None),
            Err(error) => return Err(to_cluster_error(&error)),
        };
        let volume = match claim
            .spec
            .as_ref()
            .and_then(|spec| spec.volume_name.as_deref())
            .filter(|name| !name.is_empty())
        {
            Some(volume) => Some(
                self.client
                    .api::<PersistentVolume>()
                    .get("", volume)
                    .await
                    .map_err(|error| to_cluster_error(&error))?,
            ),
            None => None,
        };
        Ok(Some((claim, volume)))
    }

    async fn resource_claim(&self, namespace: &str, name: &str) -> Result<Option<ResourceClaim>, ClusterApiError> {
        match self.client.api::<ResourceClaim>().get(namespace, name).await {
            Ok(claim) => Ok(Some(claim)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(to_cluster_error(&error)),
        }
    }

    async fn delete_stale_resource_slices(&self, drivers: &BTreeSet<String>) -> Result<(), ClusterApiError> {
        let api = self.client.api::<ResourceSlice>();
        let own = format!("spec.nodeName={}", self.node().name());
        let slices = api.list(&ListParams::default().fields(&own)).await;
        let slices = slices.map_err(|error| to_cluster_error(&error))?;
        let publishers: BTreeSet<&String> = slices.items.iter().map(|slice| &slice.spec.driver).collect();
        for driver in publishers.into_iter().filter(|driver| !drivers.contains(*driver)) {
            tracing::warn!(
                driver,
                "DRA driver is no longer registered; deleting its ResourceSlices for this node"
            );
            let params = ListParams::default().fields(&format!("{own},spec.driver={driver}"));
            let gone = api.delete_collection(&params, &DeleteParams::default()).await;
            gone.map_err(|error| to_cluster_error(&error))?;
        }
        Ok(())
    }

    async fn runtime_handler(&self, pod: &Pod, class: &str) -> Result<Option<String>, ClusterApiError> {
        let class = self
            .get_cached(&self.classes, self.freshness.get(pod), "", class)
            .await?;
        Ok(class.map(|class| class.handler.clone()))
    }

    async fn csi_driver(&self, name: &str) -> Result<Option<CSIDriver>, ClusterApiError> {
        get_optional(&self.client, name).await
    }

    async fn volume_attachment(&self, name: &str) -> Result<Option<VolumeAttachment>, ClusterApiError> {
        match self.client.api::<VolumeAttachment>().get("", name).await {
            Ok(attachment) => Ok(Some(attachment)),
            // A node may only read attachments that exist and are its own.
            Err(error) if error.is_not_found() || error.is_forbidden() => Ok(None),
            Err(error) => Err(to_cluster_error(&error)),
        }
    }

    async fn publish_csi_drivers(
        &self,
        drivers: Vec<CSINodeDriver>,
        labels: BTreeMap<String, String>,
    ) -> Result<(), ClusterApiError> {
        let (api, node) = (self.client.api::<CSINode>(), self.node());
        let ids = drivers
            .iter()
            .map(|driver| (driver.name.clone(), driver.node_id.clone()));
        let ids = serde_json::Value::Object(ids.map(|(name, id)| (name, id.into())).collect()).to_string();
        let written = match get_optional::<CSINode>(&self.client, node.name()).await? {
            Some(mut csi_node) => {
                csi_node.spec.drivers = drivers;
                api.update(&csi_node).await
            }
            None => {
                let metadata = ObjectMeta {
                    name: node.metadata.name.clone(),
                    // Garbage collected with the Node.
                    owner_references: Some(vec![node.owner_reference(false)]),
                    ..Default::default()
                };
                let spec = CSINodeSpec { drivers };
                api.create(&CSINode {
                    metadata,
                    spec,
                    status: None,
                })
                .await
            }
        };
        written.map_err(|error| to_cluster_error(&error))?;
        let metadata =
            serde_json::json!({"metadata": {"annotations": {CSI_NODE_ID_ANNOTATION: ids}, "labels": labels}});
        let nodes = self.client.api::<Node>();
        let patched = nodes.patch("", node.name(), "", &Patch::Merge(metadata)).await;
        patched.map(drop).map_err(|error| to_cluster_error(&error))
    }

    async fn report_volumes_in_use(&self, names: BTreeSet<String>) -> Result<(), ClusterApiError> {
        self.volumes.send_if_modified(|current| {
            let has_changed = *current != names;
            current.clone_from(&names);
            has_changed
        });
        let mut node = self.node.clone();
        let is_reported = |node: &Arc<Node>| {
            let reported = node
                .status
                .iter()
                .flat_map(|status| status.volumes_in_use.iter().flatten());
            let reported: BTreeSet<&String> = reported.collect();
            names.iter().all(|name| reported.contains(name))
        };
        let reported = tokio::time::timeout(STATUS_REPORT_TIMEOUT, node.wait_for(is_reported)).await;
        match reported {
            Ok(Ok(_)) => Ok(()),
            _ => Err(ClusterApiError::Failed(
                "the volume is not yet reported as in use in the node's status".into(),
            )),
        }
    }

    async fn mark_pvc_resized(&self, claim: &PersistentVolumeClaim, size: &Quantity) -> Result<(), ClusterApiError> {
        let mut claim = claim.clone();
        let status = claim.status.get_or_insert_default();
        status
            .capacity
            .get_or_insert_default()
            .insert("storage".into(), size.clone());
        let is_over = |kind: &str| matches!(kind, "FileSystemResizePending" | "Resizing");
        status
            .conditions
            .iter_mut()
            .for_each(|all| all.retain(|it| !is_over(&it.type_)));
        status
            .allocated_resource_statuses
            .iter_mut()
            .for_each(|all| drop(all.remove("storage")));
        let written = self.client.api::<PersistentVolumeClaim>().update_status(&claim).await;
        written.map(drop).map_err(|error| to_cluster_error(&error))
    }

    async fn record_volume_created(&self, claim: &PersistentVolumeClaim) -> Result<(), ClusterApiError> {
        let condition = serde_json::json!({
            "type": keelson_api::names::VOLUME_CREATED_CONDITION,
            "status": "True",
            "reason": "Created",
            "message": format!("The volume was created on node {}.", self.node().name()),
            "lastTransitionTime": format!("{:.0}", jiff::Timestamp::now()),
        });
        let patch = serde_json::json!({"metadata": {"uid": claim.uid()}, "status": {"conditions": [condition]}});
        let (claims, patch) = (self.client.api::<PersistentVolumeClaim>(), Patch::Strategic(patch));
        let patched = claims.patch(claim.namespace(), claim.name(), "status", &patch).await;
        patched.map(drop).map_err(|error| to_cluster_error(&error))
    }

    async fn current_pod(&self, pod: &Pod) -> Result<Pod, ClusterApiError> {
        let api = self.client.api::<Pod>();
        let found = match api.get(pod.namespace(), pod.name()).await {
            // A node is forbidden to get a deleted pod, but it may list its own pods.
            Err(error) if error.is_forbidden() => {
                let own = format!("spec.nodeName={},metadata.name={}", self.node().name(), pod.name());
                let listed = api.list(&ListParams::namespace(pod.namespace()).fields(&own)).await;
                listed.map(|list| list.items.into_iter().next())
            }
            found => found.map(Some),
        };
        let found = found
            .map_err(|error| to_cluster_error(&error))?
            .filter(|found| found.uid() == pod.uid());
        found.ok_or_else(|| ClusterApiError::NotFound(format!("pod {} is gone", pod.key())))
    }

    async fn update_statuses(&self, pods: Vec<Pod>) -> Vec<Result<(), ClusterApiError>> {
        let count = pods.len();
        match self.client.api::<Pod>().update_statuses(&pods).await {
            Ok(answers) => answers
                .into_iter()
                .map(|result| result.map_err(|error| to_cluster_error(&error.into())))
                .collect(),
            Err(error) => (0..count).map(|_| Err(to_cluster_error(&error))).collect(),
        }
    }

    async fn create_pod(&self, pod: &Pod) -> Result<Option<Pod>, ClusterApiError> {
        match self.client.api::<Pod>().create(pod).await {
            Err(error) if error.is_already_exists() => Ok(None),
            created => created.map(Some).map_err(|error| to_cluster_error(&error)),
        }
    }

    async fn delete_pod(&self, namespace: &str, name: &str, uid: &str) -> Result<(), ClusterApiError> {
        let how = DeleteParams::now().uid(uid);
        self.client
            .api::<Pod>()
            .delete(namespace, name, &how)
            .await
            .map_err(|error| to_cluster_error(&error))
    }

    fn services(&self) -> Vec<Arc<Service>> {
        match self.services.has_synced() {
            true => self.services.list(),
            false => self.checkpoint.all(),
        }
    }

    fn node(&self) -> Arc<Node> {
        self.node.borrow().clone()
    }

    async fn fresh_node(&self) -> Result<Arc<Node>, ClusterApiError> {
        let name = self.node().name().to_owned();
        let node = self.client.api::<Node>().get("", &name).await;
        node.map(Arc::new).map_err(|error| to_cluster_error(&error))
    }

    fn record_new_pod(&self, pod: &Pod) {
        self.freshness.record_new_pod(pod, Instant::now());
    }

    fn expire_cache(&self, pod: &Pod) {
        self.freshness.expire(pod, Instant::now());
    }

    fn retain_for_pods(&self, pods: &[Arc<Pod>]) {
        let (mut config_maps, mut secrets) = (HashSet::new(), HashSet::new());
        for pod in pods {
            let (references, namespace) = (PodReferences::from_pod(pod), pod.namespace());
            let key = |name: String| ObjectKey::new(namespace, &name);
            config_maps.extend(references.config_maps.into_iter().map(key));
            secrets.extend(references.secrets.into_iter().map(key));
        }
        let now = Instant::now();
        let account = |pod: &Arc<Pod>| ObjectKey::new(pod.namespace(), account_name(pod));
        let accounts: HashSet<ObjectKey> = pods.iter().map(account).collect();
        self.freshness.retain(pods, now);
        self.accounts.retain(|key| accounts.contains(key), now);
        self.config_maps.retain(|key| config_maps.contains(key), now);
        self.secrets.retain(|key| secrets.contains(key), now);
        if pods.is_empty() {
            self.remembered_services.lock().clear();
            if let Err(error) = self.checkpoint.clear() {
                tracing::warn!(%error, "cannot clear the checkpointed objects of deleted pods");
            }
            return;
        }
        // The checkpoint may hold objects that have not been requested since the restart.
        let checkpoint = &self.checkpoint;
        checkpoint.retain::<ConfigMap>(|key| config_maps.contains(key) || self.config_maps.contains(key));
        checkpoint.retain::<Secret>(|key| secrets.contains(key) || self.secrets.contains(key));
        checkpoint.retain::<ServiceAccount>(|key| accounts.contains(key));
        self.checkpoint_services(pods);
    }

    fn event(&self, pod: &Pod, kind: EventKind, reason: &str, message: &str) {
        self.recorder.event(pod, event_type(kind), reason, message);
    }

    fn container_event(&self, pod: &Pod, container: &str, kind: EventKind, reason: &str, message: &str) {
        let mut about = reference(pod);
        about.field_path = field_path(pod, container);
        self.recorder.event_about(about, event_type(kind), reason, message);
    }

    fn node_event(&self, kind: EventKind, reason: &str, message: &str) {
        self.recorder
            .event(self.node().as_ref(), event_type(kind), reason, message);
    }
}

/// The container's field path within its pod, in upstream's format.
fn field_path(pod: &Pod, container: &str) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let initial = spec.init_containers.iter().flatten();
    let debugging = spec.ephemeral_containers.iter().flatten();
    let list = match () {
        () if spec.containers.iter().any(|own| own.name == container) => "containers",
        () if initial.into_iter().any(|own| own.name == container) => "initContainers",
        () if debugging.into_iter().any(|own| own.name == container) => "ephemeralContainers",
        () => return None,
    };
    Some(format!("spec.{list}{{{container}}}"))
}

fn event_type(kind: EventKind) -> EventType {
    match kind {
        EventKind::Normal => EventType::Normal,
        EventKind::Warning => EventType::Warning,
    }
}
