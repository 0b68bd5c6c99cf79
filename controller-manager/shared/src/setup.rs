//! Controller wiring: shared informers, queues, and the tasks to run once the caches have synced.
//!
//! Each controller registers its event handlers (`on_event`) and its work (`run`). The informers start only after all
//! controllers have registered, one per kind, however many controllers use it.

use std::future::Future;
use std::sync::{Arc, OnceLock};

use anyhow::Context;
use api::apiextensions::v1::CustomResourceDefinition;
use api::apps::v1::{ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet};
use api::autoscaling::v2::HorizontalPodAutoscaler;
use api::batch::v1::{CronJob, Job};
use api::certificates::v1::{CertificateSigningRequest, ClusterTrustBundle, PodCertificateRequest};
use api::coordination::v1::Lease;
use api::core::v1::{
    ConfigMap, Endpoints, Namespace, Node, PersistentVolume, PersistentVolumeClaim, ReplicationController,
    ResourceQuota, Secret, Service, ServiceAccount,
};
use api::discovery::v1::EndpointSlice;
use api::networking::v1::{IPAddress, ServiceCIDR};
use api::policy::v1::PodDisruptionBudget;
use api::rbac::v1::ClusterRole;
use api::resource::v1::{DeviceClass, DeviceTaintRule, ResourceClaim, ResourceClaimTemplate, ResourceSlice};
use api::storage::v1::{CSIDriver, StorageClass, VolumeAttachment};
use api::storagemigration::v1::StorageVersionMigration;
use api::{Object, ObjectKey};
use client::{Cache, Client, Event, EventRecorder, Informer, ListParams};
use controller::{Action, Error, Queue, QueueKey, WorkqueueMetrics};
use daemon::health::PlanLog;
use daemon::{Shutdown, watchdog};
use futures_util::TryFutureExt as _;
use futures_util::future::BoxFuture;
use tokio::task::JoinSet;

use crate::cached_pod::CachedPod;
use crate::indexes::{POOL_INDEX, VOLUME_INDEX, node_of, pool_name};
use crate::ingress_informers::IngressInformers;
use crate::label_index::{self, LABEL};
use crate::{custom_resources, ownership, pods};

/// The index by [`ownership::index`].
pub const OWNER: &str = "owner";
pub const NAMESPACE: &str = "namespace";
/// The index of pods and volumes by node.
pub const NODE: &str = "node";

pub const SERVING_SIGNER: &str = "kubernetes.io/kube-apiserver-serving";

/// A handle to a cache that exists once the informers have started. Event handlers use this; reconcilers get the caches
/// directly.
pub struct LazyCache<K>(Arc<OnceLock<Cache<K>>>);

impl<K> Clone for LazyCache<K> {
    fn clone(&self) -> Self {
        LazyCache(self.0.clone())
    }
}

impl<K> LazyCache<K> {
    /// Looks up an index value; empty before the informer starts.
    pub fn by_index(&self, index: &str, value: &str) -> Vec<Arc<K>> {
        self.0
            .get()
            .map(|cache| cache.by_index(index, value))
            .unwrap_or_default()
    }

    /// All objects; empty before the informer starts.
    pub fn list(&self) -> Vec<Arc<K>> {
        self.0.get().map(Cache::list).unwrap_or_default()
    }

    pub fn get(&self, key: &ObjectKey) -> Option<Arc<K>> {
        self.0.get()?.get(key)
    }

    /// Completes after the initial list; immediately if the informer has not started.
    pub async fn synced(&self) {
        if let Some(cache) = self.0.get() {
            cache.synced().await;
        }
    }
}

/// An informer shared by several controllers.
pub struct SharedInformer<K> {
    informer: Informer<K>,
    handlers: Vec<Box<dyn Fn(&Event<K>) + Send + Sync>>,
    late: Arc<OnceLock<Cache<K>>>,
}

impl<K: Object> SharedInformer<K> {
    fn new(client: &Client, params: &ListParams) -> SharedInformer<K> {
        Informer::new(client, params).into()
    }

    fn index(mut self, name: &'static str, values: impl Fn(&K) -> Vec<String> + Send + Sync + 'static) -> Self {
        self.informer = self.informer.index(name, values);
        self
    }

    /// See [`Informer::optional`].
    fn optional(mut self) -> Self {
        self.informer = self.informer.optional();
        self
    }

    fn by_namespace(self) -> Self {
        self.index(NAMESPACE, |object| vec![object.namespace().to_owned()])
    }

    fn by_owner(self) -> Self {
        self.index(OWNER, ownership::index)
    }
}

impl<K> From<Informer<K>> for SharedInformer<K> {
    fn from(informer: Informer<K>) -> Self {
        SharedInformer {
            informer,
            handlers: Vec::new(),
            late: Arc::default(),
        }
    }
}

impl<K: Send + Sync + 'static> SharedInformer<K> {
    /// Registers `handler`, which is called for each change, in order, after the cache is updated.
    pub fn on_event(&mut self, handler: impl Fn(&Event<K>) + Send + Sync + 'static) {
        self.handlers.push(Box::new(handler));
    }

    pub fn lazy_cache(&self) -> LazyCache<K> {
        LazyCache(self.late.clone())
    }

    pub(crate) fn has_handlers(&self) -> bool {
        !self.handlers.is_empty()
    }

    /// Starts watching the kind.
    pub fn start(self, shutdown: &Shutdown) -> Cache<K> {
        let informer = self.handlers.into_iter().fold(self.informer, Informer::on_event);
        let cache = informer.start(shutdown);
        // The informer is only started here, so the cell is empty.
        let _ = self.late.set(cache.clone());
        cache
    }
}

macro_rules! informers {
    ($($(#[$doc:meta])* $field:ident: $kind:ty = $make:expr;)*) => {
        /// The informers, before they are started.
        pub struct Informers {
            $($(#[$doc])* pub $field: SharedInformer<$kind>,)*
        }

        /// The caches of the started informers.
        #[derive(Clone)]
        pub struct Caches {
            $($(#[$doc])* pub $field: Cache<$kind>,)*
        }

        impl Informers {
            fn new(client: &Client) -> Informers {
                let all = ListParams::default();
                Informers { $($field: $make(SharedInformer::<$kind>::new(client, &all), client),)* }
            }

            fn start(self, shutdown: &Shutdown) -> Caches {
                Caches { $($field: self.$field.start(shutdown),)* }
            }
        }

        impl Caches {
            /// Completes once every cache has synced.
            pub async fn synced(&self) {
                tokio::join!($(self.$field.synced()),*);
            }
        }
    };
}

informers! {
    pods: CachedPod = |shared: SharedInformer<CachedPod>, _: &Client| {
        shared.by_owner().by_namespace().index(NODE, |pod| vec![pods::node(pod).to_owned()]).index(LABEL, label_index::of_pod)
    };
    nodes: Node = |shared: SharedInformer<Node>, _: &Client| shared;
    /// The Leases of nodes.
    leases: Lease = |_, client: &Client| SharedInformer::new(client, &ListParams::namespace("kube-node-lease"));
    namespaces: Namespace = |shared: SharedInformer<Namespace>, _: &Client| shared;
    services: Service = |shared: SharedInformer<Service>, _: &Client| shared.by_namespace().index(LABEL, label_index::of_service);
    endpoints: Endpoints = |shared: SharedInformer<Endpoints>, _: &Client| shared;
    endpoint_slices: EndpointSlice = |shared: SharedInformer<EndpointSlice>, _: &Client| shared.by_owner().by_namespace();
    replica_sets: ReplicaSet = |shared: SharedInformer<ReplicaSet>, _: &Client| shared.by_owner().by_namespace();
    replication_controllers: ReplicationController = |shared: SharedInformer<ReplicationController>, _: &Client| shared.by_owner().by_namespace();
    deployments: Deployment = |shared: SharedInformer<Deployment>, _: &Client| shared.by_namespace();
    stateful_sets: StatefulSet = |shared: SharedInformer<StatefulSet>, _: &Client| shared.by_namespace();
    daemon_sets: DaemonSet = |shared: SharedInformer<DaemonSet>, _: &Client| shared.by_namespace();
    revisions: ControllerRevision = |shared: SharedInformer<ControllerRevision>, _: &Client| shared.by_owner();
    jobs: Job = |shared: SharedInformer<Job>, _: &Client| shared.by_owner().by_namespace();
    cron_jobs: CronJob = |shared: SharedInformer<CronJob>, _: &Client| shared;
    budgets: PodDisruptionBudget = |shared: SharedInformer<PodDisruptionBudget>, _: &Client| shared.by_namespace();
    autoscalers: HorizontalPodAutoscaler = |shared: SharedInformer<HorizontalPodAutoscaler>, _: &Client| shared;
    service_accounts: ServiceAccount = |shared: SharedInformer<ServiceAccount>, _: &Client| shared;
    /// The ConfigMaps called `kube-root-ca.crt`.
    root_cas: ConfigMap = |_, client: &Client| {
        SharedInformer::new(client, &ListParams::default().fields("metadata.name=kube-root-ca.crt"))
    };
    /// The ConfigMap that nodes read before they join.
    cluster_info: ConfigMap = |_, client: &Client| {
        SharedInformer::new(client, &ListParams::namespace("kube-public").fields("metadata.name=cluster-info"))
    };
    /// The ConfigMap with the load balancer address pools.
    load_balancing: ConfigMap = |_, client: &Client| {
        SharedInformer::new(client, &ListParams::namespace("kube-system").fields("metadata.name=load-balancing"))
    };
    /// The ConfigMap with the extra names in the API's certificate.
    api_names: ConfigMap = |_, client: &Client| {
        SharedInformer::new(client, &ListParams::namespace("kube-system").fields("metadata.name=api-names"))
    };
    /// The ConfigMaps with further ports for the Ingress address.
    tcp_services: ConfigMap = |_, client: &Client| {
        SharedInformer::new(client, &ListParams::namespace("kube-system").fields("metadata.name=gateway-tcp-services"))
    };
    udp_services: ConfigMap = |_, client: &Client| {
        SharedInformer::new(client, &ListParams::namespace("kube-system").fields("metadata.name=gateway-udp-services"))
    };
    /// Only their metadata.
    tls_secrets: Secret = |_, client: &Client| {
        let metadata = |secret: Secret| Secret { metadata: secret.metadata, ..Default::default() };
        SharedInformer::from(Informer::new(client, &ListParams::default().fields("type=kubernetes.io/tls")).transform(metadata))
    };
    /// The ConfigMap with the ACME settings.
    acme: ConfigMap = |_, client: &Client| {
        SharedInformer::new(client, &ListParams::namespace("kube-system").fields("metadata.name=acme"))
    };
    /// The Secret with the confidential ACME settings.
    acme_credentials: Secret = |_, client: &Client| {
        SharedInformer::new(client, &ListParams::namespace("kube-system").fields("metadata.name=acme-credentials"))
    };
    /// Without their schemas.
    definitions: CustomResourceDefinition = |_, client: &Client| {
        SharedInformer::from(Informer::new(client, &ListParams::default()).transform(custom_resources::without_schemas))
    };
    resource_quotas: ResourceQuota = |shared: SharedInformer<ResourceQuota>, _: &Client| shared.by_namespace();
    resource_claims: ResourceClaim = |shared: SharedInformer<ResourceClaim>, _: &Client| {
        shared.by_owner().index(POOL_INDEX, |claim| {
            let devices = placement_rules::device::allocated(claim).iter();
            devices.map(|device| pool_name(&device.driver, &device.pool)).collect()
        })
    };
    resource_slices: ResourceSlice = |shared: SharedInformer<ResourceSlice>, _: &Client| {
        shared.index(POOL_INDEX, |slice| vec![pool_name(&slice.spec.driver, &slice.spec.pool.name)])
    };
    device_classes: DeviceClass = |shared: SharedInformer<DeviceClass>, _: &Client| shared;
    device_taint_rules: DeviceTaintRule = |shared: SharedInformer<DeviceTaintRule>, _: &Client| shared.optional();
    migrations: StorageVersionMigration = |shared: SharedInformer<StorageVersionMigration>, _: &Client| shared.optional();
    /// Only their metadata.
    pod_certificate_requests: PodCertificateRequest = |_, client: &Client| {
        let metadata = |request: PodCertificateRequest| PodCertificateRequest { metadata: request.metadata, ..Default::default() };
        SharedInformer::from(Informer::new(client, &ListParams::default()).transform(metadata).optional())
    };
    /// The ClusterTrustBundles with the API server's CA.
    serving_trust_bundles: ClusterTrustBundle = |_, client: &Client| {
        let signer = format!("spec.signerName={SERVING_SIGNER}");
        SharedInformer::new(client, &ListParams::default().fields(&signer)).optional()
    };
    resource_claim_templates: ResourceClaimTemplate = |shared: SharedInformer<ResourceClaimTemplate>, _: &Client| shared;
    persistent_volume_claims: PersistentVolumeClaim = |shared: SharedInformer<PersistentVolumeClaim>, _: &Client| shared.by_namespace();
    storage_classes: StorageClass = |shared: SharedInformer<StorageClass>, _: &Client| shared;
    persistent_volumes: PersistentVolume = |shared: SharedInformer<PersistentVolume>, _: &Client| {
        shared.index(NODE, |volume| Vec::from_iter(node_of(volume).map(String::from)))
    };
    /// The settings of volume backups, and the nodes' credentials.
    volume_backup_secrets: Secret = |_, client: &Client| {
        let of_type = format!("type={}", volume_backup::secrets::TYPE);
        SharedInformer::new(client, &ListParams::namespace(volume_backup::secrets::NAMESPACE).fields(&of_type))
    };
    csi_drivers: CSIDriver = |shared: SharedInformer<CSIDriver>, _: &Client| shared;
    volume_attachments: VolumeAttachment = |shared: SharedInformer<VolumeAttachment>, _: &Client| {
        let volume = |attachment: &VolumeAttachment| attachment.spec.source.persistent_volume_name.clone();
        shared
            .index(NODE, |attachment| vec![attachment.spec.node_name.clone()])
            .index(VOLUME_INDEX, move |attachment| Vec::from_iter(volume(attachment)))
    };
    service_cidrs: ServiceCIDR = |shared: SharedInformer<ServiceCIDR>, _: &Client| shared;
    ip_addresses: IPAddress = |shared: SharedInformer<IPAddress>, _: &Client| shared;
    signing_requests: CertificateSigningRequest = |shared: SharedInformer<CertificateSigningRequest>, _: &Client| shared;
    /// Bootstrap token Secrets.
    bootstrap_tokens: Secret = |_, client: &Client| {
        SharedInformer::new(client, &ListParams::namespace("kube-system").fields("type=bootstrap.kubernetes.io/token"))
    };
    /// Service account token Secrets.
    token_secrets: Secret = |_, client: &Client| {
        SharedInformer::new(client, &ListParams::default().fields("type=kubernetes.io/service-account-token")).by_namespace()
    };
    cluster_roles: ClusterRole = |shared: SharedInformer<ClusterRole>, _: &Client| shared;
}

type ControllerTask = Box<dyn FnOnce(Caches) -> BoxFuture<'static, ()> + Send>;

/// Collects the controllers' handlers and tasks before they are started.
pub struct ControllerSetup {
    pub client: Client,
    pub informers: Informers,
    /// The informers for ingress resources.
    pub ingress_informers: IngressInformers,
    pub shutdown: Shutdown,
    metrics: WorkqueueMetrics,
    /// Reports exhausted write budgets. A separate recorder, because a stuck object has exhausted its event rate limit
    /// with its controller.
    budget_events: EventRecorder,
    reconciled: Arc<PlanLog>,
    tasks: Vec<ControllerTask>,
}

impl ControllerSetup {
    pub fn new(client: Client, metrics: WorkqueueMetrics, shutdown: Shutdown) -> ControllerSetup {
        ControllerSetup {
            informers: Informers::new(&client),
            ingress_informers: IngressInformers::new(&client),
            budget_events: EventRecorder::new(&client, "kube-controller-manager", ""),
            client,
            shutdown,
            metrics,
            reconciled: Arc::new(PlanLog::for_successes("reconcile objects")),
            tasks: Vec::new(),
        }
    }

    /// A queue whose metrics are labelled with `name`.
    pub fn queue<Q: QueueKey>(&self, name: &str) -> Queue<Q> {
        Queue::with_events(name, &self.metrics, self.budget_events.clone())
    }

    /// An event recorder for the controller `component`.
    pub fn events(&self, component: &str) -> EventRecorder {
        EventRecorder::new(&self.client, component, "")
    }

    /// Reconciles the keys of `queue` with the function that `make` builds from the caches.
    pub fn run<Q, F, R>(
        &mut self,
        name: &'static str,
        queue: Queue<Q>,
        workers: usize,
        make: impl FnOnce(Caches) -> F + Send + 'static,
    ) where
        Q: QueueKey,
        F: Fn(Q) -> R + Send + Sync + 'static,
        R: Future<Output = Result<Action, Error>> + Send + 'static,
    {
        let token = self.shutdown.token();
        let reconciled = self.reconciled.clone();
        self.task(move |caches| {
            let reconcile = make(caches);
            let reconcile = move |key| {
                let reconciled = reconciled.clone();
                reconcile(key).inspect_ok(move |_| reconciled.succeeded())
            };
            controller::run(name, queue, workers, reconcile, token)
        });
    }

    /// Runs the future from `make` once the caches have synced.
    pub fn task<R>(&mut self, make: impl FnOnce(Caches) -> R + Send + 'static)
    where
        R: Future<Output = ()> + Send + 'static,
    {
        self.tasks.push(Box::new(move |caches| Box::pin(make(caches))));
    }

    /// Starts everything; completes after shutdown, when in-flight work has finished.
    ///
    /// # Errors
    ///
    /// If a controller panics. Its work would stay undone for the life of the process, so all controllers stop.
    pub async fn start(self) -> anyhow::Result<()> {
        self.ingress_informers.start(&self.shutdown);
        let caches = self.informers.start(&self.shutdown);
        if self.shutdown.run_until(caches.synced()).await.is_none() {
            return Ok(());
        }
        tracing::info!(controllers = self.tasks.len(), "caches synced, starting controllers");
        let supervised = |task: ControllerTask| watchdog::supervise("controller", task(caches.clone()));
        let mut tasks: JoinSet<()> = self.tasks.into_iter().map(supervised).collect();
        let mut failure = None;
        while let Some(outcome) = tasks.join_next().await {
            if let Err(error) = outcome {
                failure.get_or_insert(error);
                self.shutdown.request();
            }
        }
        failure.map_or(Ok(()), |error| Err(error).context("a controller failed"))
    }
}

/// A handler that enqueues the changed object. A new object or spec bypasses the key's write budget.
pub fn enqueue<K: Object>(queue: &Queue<ObjectKey>) -> impl Fn(&Event<K>) + Send + Sync + 'static {
    let queue = queue.clone();
    move |event| match is_new_spec(event) {
        true => queue.add_urgent(event.object().key()),
        false => queue.add(event.object().key()),
    }
}

/// Whether an object was created, deleted or given a new generation.
pub fn is_new_spec<K: Object>(event: &Event<K>) -> bool {
    let Event::Updated { old, new } = event else {
        return true;
    };
    old.uid() != new.uid()
        || old.metadata().generation != new.metadata().generation
        || old.is_deleting() != new.is_deleting()
}

/// A handler that enqueues an object's controller, if it is an `O`.
pub fn enqueue_owner<K: Object, O: Object>(queue: &Queue<ObjectKey>) -> impl Fn(&Event<K>) + Send + Sync + 'static {
    let queue = queue.clone();
    move |event| {
        let object = event.object();
        if let Some(owner) = object.controller().filter(|owner| owner.kind == O::KIND) {
            queue.add(ObjectKey::new(object.namespace(), &*owner.name));
        }
    }
}
