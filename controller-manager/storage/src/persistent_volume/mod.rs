//! PersistentVolume binder: binds PVCs to PVs and keeps them bound.
//!
//! A PVC gets the smallest matching volume, or a new one. With a `WaitForFirstConsumer` class the scheduler chooses: it
//! reserves a volume for the PVC or selects the node on which to provision one. The volume is written first, so that
//! two PVCs never get the same one.

mod claim;
pub(crate) mod copy;
pub(crate) mod from_backup;
pub(crate) mod local_provisioner;
mod nfs_deletion;
mod nfs_provisioner;
mod recycle;
mod volume;

use std::sync::Arc;
use std::time::Duration;

use api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, PersistentVolumeStatus, Pod};
use api::storage::v1::StorageClass;
use api::{Object, ObjectKey};
use client::{Cache, Client, DeleteParams, Event, EventRecorder, EventType};
use controller::{Action, Error};
use jiff::Timestamp;
use prometheus::IntCounterVec;

use self::claim::{ClaimAction, ClaimEvent, ClaimState};
use self::copy::DataSource;
use self::local_provisioner::claim_reference;
use self::volume::ReclaimAction;
use super::local_snapshot;
use super::storage_protection::claims_of;
use crate::storage_metrics::StorageCounters;
use crate::storage_metrics::{plugin_name, provisioner_plugin_name};
use crate::volume_backup::source;
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::indexes::node_of;
use kube_controller_manager_shared::pods;
use kube_controller_manager_shared::setup::{ControllerSetup, NAMESPACE, enqueue};

const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// The provisioner that created a volume.
pub(crate) const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// The beta and current annotations that tell an external provisioner to act on a PVC.
const PROVISIONER_ANNOTATIONS: [&str; 2] = [
    "volume.beta.kubernetes.io/storage-provisioner",
    "volume.kubernetes.io/storage-provisioner",
];
/// Retry interval for recycling a volume that pods still use.
const VOLUME_IN_USE_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Retry interval for a PVC whose data source is not ready.
const DATA_SOURCE_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Retry interval for a PVC that the NFS provisioner refused, which an upgrade of a node can change.
const NFS_RETRY_INTERVAL: Duration = Duration::from_secs(30);
const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";

pub fn start(setup: &mut ControllerSetup, counters: &StorageCounters) {
    let (claims, volumes) = (setup.queue::<ObjectKey>("claims"), setup.queue::<ObjectKey>("volumes"));
    setup.informers.persistent_volume_claims.on_event(enqueue(&claims));
    setup.informers.persistent_volumes.on_event(enqueue(&volumes));
    let waking = volumes.clone();
    setup.informers.persistent_volume_claims.on_event(move |event| {
        let spec = event.object().spec.as_ref();
        if let Some(name) = spec
            .and_then(|spec| spec.volume_name.as_deref())
            .filter(|name| !name.is_empty())
        {
            waking.add(ObjectKey::new("", name));
        }
        // A PVC does not name its volume until that is copied.
        if DataSource::of(event.object()).is_some() {
            waking.add(ObjectKey::new("", copy::clone_name(event.object())));
        }
    });
    // A new volume or class may unblock pending PVCs, and so may a pod that uses them.
    let (waking, all) = (claims.clone(), setup.informers.persistent_volume_claims.lazy_cache());
    let wake_waiting = move || {
        let waiting = all
            .list()
            .into_iter()
            .filter(|claim| !claim.annotations().contains_key(BIND_COMPLETED));
        waiting.for_each(|claim| waking.add(claim.key()));
    };
    let wake = wake_waiting.clone();
    setup.informers.persistent_volumes.on_event(move |event| {
        let phase = |volume: &PersistentVolume| volume.status.as_ref().and_then(|status| status.phase.clone());
        let was = event.previous().and_then(|volume| phase(volume));
        let is_copied = event.previous().is_some_and(|old| copy::is_pending(old)) && !copy::is_pending(event.object());
        if matches!(event, Event::Deleted(_)) || is_copied || phase(event.object()) != was {
            wake();
        }
    });
    setup.informers.storage_classes.on_event(move |_| wake_waiting());
    let waking = claims.clone();
    setup.informers.pods.on_event(move |event| {
        let pod = event.object();
        let is_news = event
            .previous()
            .is_none_or(|before| pods::node(before) != pods::node(pod));
        if is_news {
            let used = claims_of(pod).into_iter();
            used.for_each(|claim| waking.add(ObjectKey::new(pod.namespace(), claim)));
        }
    });
    let waking = volumes.clone();
    setup.informers.pods.on_event(move |event| {
        if let Some(volume) = recycle::volume_of(event.object()) {
            waking.add(ObjectKey::new("", volume));
        }
    });
    let (client, events) = (setup.client.clone(), setup.events("persistentvolume-controller"));
    let (recorder, waking) = (events.clone(), claims.clone());
    let errors = counters.operation_errors.clone();
    setup.run("persistent_volume_claims", claims, 4, move |caches| {
        let binder = Arc::new(ClaimController {
            client,
            events,
            errors,
            claims: caches.persistent_volume_claims,
            volumes: caches.persistent_volumes,
            classes: caches.storage_classes,
            namespaces: caches.namespaces,
            nodes: caches.nodes,
            pods: caches.pods,
        });
        move |key| {
            let binder = binder.clone();
            async move { binder.reconcile(key).await }
        }
    });
    let client = setup.client.clone();
    let errors = counters.operation_errors.clone();
    setup.run("persistent_volumes", volumes, 4, move |caches| {
        let volume_manager = Arc::new(VolumeController {
            client,
            events: recorder,
            errors,
            claims: caches.persistent_volume_claims,
            volumes: caches.persistent_volumes,
            nodes: caches.nodes,
            pods: caches.pods,
        });
        move |key: ObjectKey| {
            let (volume_manager, waking) = (volume_manager.clone(), waking.clone());
            async move { volume_manager.reconcile(&key.name, |claim| waking.add(claim)).await }
        }
    });
}

/// The newest class that is marked as default.
fn default_class(classes: &[Arc<StorageClass>]) -> Option<&str> {
    let says_so = |class: &&Arc<StorageClass>| class.annotations().get(DEFAULT_CLASS).is_some_and(|is| is == "true");
    let created = |class: &Arc<StorageClass>| class.metadata.creation_timestamp.as_ref().map(|time| time.0);
    let newest_first = |a: &&Arc<StorageClass>, b: &&Arc<StorageClass>| {
        created(a).cmp(&created(b)).then_with(|| b.name().cmp(a.name()))
    };
    classes
        .iter()
        .filter(says_so)
        .max_by(newest_first)
        .map(|class| class.name())
}

/// The volume that a PVC is bound to.
pub(crate) fn bound_volume(
    claims: &Cache<PersistentVolumeClaim>,
    volumes: &Cache<PersistentVolume>,
    claim: &ObjectKey,
) -> Option<Arc<PersistentVolume>> {
    let claim = claims.get(claim)?;
    let volume = volumes.get(&ObjectKey::new("", claim.spec.as_ref()?.volume_name.as_deref()?))?;
    copy::is_bound_to(&volume, &claim).then_some(volume)
}

struct ClaimController {
    client: Client,
    events: EventRecorder,
    errors: IntCounterVec,
    claims: Cache<PersistentVolumeClaim>,
    volumes: Cache<PersistentVolume>,
    classes: Cache<StorageClass>,
    namespaces: Cache<Namespace>,
    nodes: Cache<Node>,
    pods: Cache<CachedPod>,
}

impl ClaimController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(claim) = self.claims.get(&key) else {
            return Ok(Action::Done);
        };
        let (volumes, classes) = (self.volumes.list(), self.classes.list());
        let class = placement_rules::volume::class_of_claim(&claim);
        let class = classes.iter().find(|candidate| candidate.name() == class);
        let pods = self.pods.by_index(NAMESPACE, claim.namespace()).into_iter();
        let waiting = pods.filter(|pod| {
            pods::node(pod).is_empty() && !pods::is_terminated(pod) && claims_of(pod).contains(&key.name)
        });
        let waiting: Vec<String> = waiting.map(|pod| pod.name().to_owned()).collect();
        let step = claim::plan(&ClaimState {
            claim: &claim,
            volumes: &volumes,
            class: class.map(|class| &**class),
            default_class: default_class(&classes),
            waiting: &waiting,
        });
        match (step, class) {
            (ClaimAction::Bind(volume), _) => self.bind(&volume, &claim).await?,
            (ClaimAction::SetClass(name), _) => {
                let mut written = PersistentVolumeClaim::clone(&claim);
                written.spec.get_or_insert_default().storage_class_name = Some(name);
                self.write(&written, "set the default class on").await?;
            }
            (ClaimAction::Ask(provisioner), _) => self.request_external_provisioning(&claim, &provisioner).await?,
            (ClaimAction::Provision, Some(class)) => match DataSource::of(&claim) {
                Some(source) => return self.provision_copy(&claim, class, source).await,
                None => return self.provision(&claim, class).await,
            },
            (ClaimAction::ProvisionNfs, Some(class)) => return self.provision_nfs(&claim, class).await,
            (ClaimAction::Provision | ClaimAction::ProvisionNfs, None) => {}
            (ClaimAction::Wait(notice), _) => {
                self.set_phase(&claim, "Pending", None).await?;
                self.record_event(&claim, notice);
            }
            (ClaimAction::Lost(notice), _) => {
                if self.set_phase(&claim, "Lost", None).await? {
                    self.record_event(&claim, Some(notice));
                }
            }
        }
        Ok(Action::Done)
    }

    fn record_event(&self, claim: &PersistentVolumeClaim, notice: Option<ClaimEvent>) {
        let Some(ClaimEvent { kind, reason, message }) = notice else {
            return;
        };
        if reason == "ProvisioningFailed" {
            self.report_provisioning_failure(claim, message);
        } else {
            self.events.event(claim, kind, reason, message);
        }
    }

    async fn write(&self, claim: &PersistentVolumeClaim, verb: &str) -> Result<PersistentVolumeClaim, Error> {
        let doing = format!("{verb} PersistentVolumeClaim {}", claim.key());
        let api = self.client.api::<PersistentVolumeClaim>();
        api.update(claim).await.map_err(Error::client(doing))
    }

    /// Writes both sides of the binding, the volume first, skipping what is already correct.
    async fn bind(&self, volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Result<(), Error> {
        let api = self.client.api::<PersistentVolume>();
        let doing = || Error::client(format!("bind PersistentVolume {} to {}", volume.name(), claim.key()));
        let mut held = volume.clone();
        let spec = held.spec.get_or_insert_default();
        let uid = spec.claim_ref.as_ref().and_then(|holder| holder.uid.as_deref());
        if uid != Some(claim.uid()) {
            let is_ours = spec.claim_ref.replace(claim_reference(claim)).is_none();
            if is_ours {
                let annotations = held.metadata.annotations.get_or_insert_default();
                annotations.insert(BOUND_BY_CONTROLLER.into(), "yes".into());
            }
            held = api.update(&held).await.map_err(doing())?;
        }
        let phase = held.status.as_ref().and_then(|status| status.phase.as_deref());
        if phase != Some("Bound") {
            held.status = Some(PersistentVolumeStatus {
                phase: Some("Bound".into()),
                ..Default::default()
            });
            api.update_status(&held).await.map_err(doing())?;
        }
        let mut having = claim.clone();
        let spec = having.spec.get_or_insert_default();
        let chosen = spec.volume_name.replace(volume.name().to_owned());
        let is_ours = chosen.as_deref() != Some(volume.name());
        let annotations = having.metadata.annotations.get_or_insert_default();
        if is_ours {
            annotations.insert(BOUND_BY_CONTROLLER.into(), "yes".into());
        }
        let is_complete = annotations.insert(BIND_COMPLETED.into(), "yes".into()).is_some();
        if is_ours || !is_complete {
            having = self.write(&having, "bind").await?;
        }
        self.set_phase(&having, "Bound", Some(volume)).await?;
        Ok(())
    }

    /// Writes the PVC's phase and the bound volume's attributes. Returns whether the phase changed.
    async fn set_phase(
        &self,
        claim: &PersistentVolumeClaim,
        phase: &str,
        volume: Option<&PersistentVolume>,
    ) -> Result<bool, Error> {
        let mut written = claim.clone();
        let status = written.status.get_or_insert_default();
        if status.phase.as_deref() == Some(phase) {
            return Ok(false);
        }
        let spec = volume.and_then(|volume| volume.spec.clone()).unwrap_or_default();
        status.phase = Some(phase.into());
        status.access_modes = spec.access_modes;
        status.capacity = spec.capacity;
        status.current_volume_attributes_class_name = spec.volume_attributes_class_name;
        let doing = format!("write the status of PersistentVolumeClaim {}", claim.key());
        let api = self.client.api::<PersistentVolumeClaim>();
        api.update_status(&written).await.map_err(Error::client(doing))?;
        Ok(true)
    }

    /// Hands the PVC to an external provisioner.
    async fn request_external_provisioning(
        &self,
        claim: &PersistentVolumeClaim,
        provisioner: &str,
    ) -> Result<(), Error> {
        let mut written = claim.clone();
        let annotations = written.metadata.annotations.get_or_insert_default();
        let before = annotations.clone();
        for key in PROVISIONER_ANNOTATIONS {
            annotations.insert(key.into(), provisioner.to_owned());
        }
        if *annotations != before {
            self.write(&written, "set the provisioner on").await?;
        }
        let message = format!(
            "Waiting for a volume to be created either by the external provisioner '{provisioner}' or manually by the system administrator. \
             If volume creation is delayed, please verify that the provisioner is running and correctly registered."
        );
        self.events
            .event(claim, EventType::Normal, "ExternalProvisioning", message);
        Ok(())
    }

    /// Creates a volume on the node of the PVC's data source.
    async fn provision_copy(
        &self,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
        source: DataSource<'_>,
    ) -> Result<Action, Error> {
        let source = match source {
            DataSource::Claim(name) => {
                bound_volume(&self.claims, &self.volumes, &ObjectKey::new(claim.namespace(), name))
                    .ok_or_else(|| format!("the source PersistentVolumeClaim {name} is missing or not bound"))
            }
            DataSource::Snapshot(name) => local_snapshot::volume_of(&self.client, claim.namespace(), name)
                .await?
                .and_then(|volume| self.volumes.get(&ObjectKey::new("", volume)))
                .filter(|it| copy::content_of(it).is_some() && !copy::is_pending(it) && !copy::is_discarded(it))
                .ok_or_else(|| format!("VolumeSnapshot {name} is missing, not ready, or not of a local volume")),
        };
        let volume = source.and_then(|source| {
            let node = node_of(&source).and_then(|node| self.nodes.get(&ObjectKey::new("", node)));
            copy::clone_volume(claim, class, &source, node.as_deref())
        });
        match volume {
            Ok(volume) => match self.client.api::<PersistentVolume>().create(&volume).await {
                Err(error) if !error.is_already_exists() => Err(Error::client(format!(
                    "create PersistentVolume {}",
                    volume.name()
                ))(error)),
                _ => Ok(Action::Done),
            },
            Err(why) => {
                self.report_provisioning_failure(claim, why);
                Ok(Action::RequeueAfter(DATA_SOURCE_RETRY_INTERVAL))
            }
        }
    }

    /// Creates a volume on the selected node. Its event requeues the PVC, which is then bound.
    async fn provision(&self, claim: &PersistentVolumeClaim, class: &StorageClass) -> Result<Action, Error> {
        let chosen = claim.annotations().get(SELECTED_NODE);
        let node = chosen.and_then(|name| self.nodes.get(&ObjectKey::new("", name.as_str())));
        let refused = |message: String| self.report_provisioning_failure(claim, message);
        let Some(node) = node else {
            if chosen.is_none() {
                refused(format!(
                    "StorageClass {} provisions node-local directories: volumeBindingMode must be WaitForFirstConsumer so that the scheduler selects a node",
                    class.name()
                ));
                return Ok(Action::Done);
            }
            // The node is gone, so let the scheduler choose again.
            let mut written = claim.clone();
            written
                .metadata
                .annotations
                .get_or_insert_default()
                .remove(SELECTED_NODE);
            self.write(&written, "clear the selected node of").await?;
            return Ok(Action::Done);
        };
        let (volume, retry) = match from_backup::backup_name(claim) {
            Some(name) => {
                let key = ObjectKey::new(claim.namespace(), name);
                let backup = source::read(&self.client, &self.namespaces, &key).await;
                let backup = backup.map_err(Error::client(format!("read the VolumeBackup {key}")))?;
                let volume = backup.and_then(|backup| from_backup::volume(claim, class, &node, &backup));
                (volume, Action::RequeueAfter(DATA_SOURCE_RETRY_INTERVAL))
            }
            None => (local_provisioner::volume(claim, class, &node), Action::Done),
        };
        match volume {
            Ok(volume) => self.create_volume(claim, &volume).await.map(|()| Action::Done),
            Err(why) => {
                refused(why);
                Ok(retry)
            }
        }
    }

    async fn provision_nfs(&self, claim: &PersistentVolumeClaim, class: &StorageClass) -> Result<Action, Error> {
        match nfs_provisioner::volume(claim, class, &self.nodes.list()) {
            Ok(volume) => {
                self.create_volume(claim, &volume).await?;
                Ok(Action::Done)
            }
            Err(message) => {
                self.report_provisioning_failure(claim, message);
                Ok(Action::RequeueAfter(NFS_RETRY_INTERVAL))
            }
        }
    }

    fn report_provisioning_failure(&self, claim: &PersistentVolumeClaim, message: String) {
        let class = self
            .classes
            .get(&ObjectKey::new("", placement_rules::volume::class_of_claim(claim)));
        let plugin = provisioner_plugin_name(class.as_deref());
        self.errors.with_label_values(&[plugin, "provision"]).inc();
        self.events
            .event(claim, EventType::Warning, "ProvisioningFailed", message);
    }

    async fn create_volume(&self, claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Result<(), Error> {
        match self.client.api::<PersistentVolume>().create(volume).await {
            Ok(_) => {
                let message = format!("Successfully provisioned volume {}", volume.name());
                self.events
                    .event(claim, EventType::Normal, "ProvisioningSucceeded", message);
                Ok(())
            }
            Err(error) if error.is_already_exists() => Ok(()),
            Err(error) => Err(Error::client(format!("create PersistentVolume {}", volume.name()))(
                error,
            )),
        }
    }
}

struct VolumeController {
    client: Client,
    events: EventRecorder,
    errors: IntCounterVec,
    claims: Cache<PersistentVolumeClaim>,
    volumes: Cache<PersistentVolume>,
    nodes: Cache<Node>,
    pods: Cache<CachedPod>,
}

impl VolumeController {
    async fn reconcile(&self, name: &str, wake_claim: impl Fn(ObjectKey)) -> Result<Action, Error> {
        let Some(volume) = self.volumes.get(&ObjectKey::new("", name)) else {
            return Ok(Action::Done);
        };
        let mut action = Action::Done;
        if nfs_deletion::is_nfs_directory(&volume) {
            if self.assign_nfs_deletion(&volume).await? {
                // The write requeues the volume.
                return Ok(Action::Done);
            }
            if nfs_deletion::is_due(&volume) {
                action = Action::RequeueAfter(nfs_deletion::CHECK_INTERVAL);
            }
        }
        let claim = self.bound_claim(&volume).await?;
        match volume::plan(&volume, claim.as_deref()) {
            volume::VolumeAction::Phase(phase) => drop(self.set_phase(&volume, phase, "").await?),
            volume::VolumeAction::WakeClaim => claim.iter().for_each(|claim| wake_claim(claim.key())),
            volume::VolumeAction::Unbind => self.unbind(&volume).await?,
            volume::VolumeAction::Release(ReclaimAction::Leave) => drop(self.set_phase(&volume, "Released", "").await?),
            volume::VolumeAction::Release(ReclaimAction::Recycle) => return self.recycle(&volume).await,
            volume::VolumeAction::Release(ReclaimAction::Fail { reason, message }) => {
                if self.set_phase(&volume, "Failed", &message).await? {
                    self.report_reclaim_failure(&volume, reason, &message);
                }
            }
        }
        Ok(action)
    }

    fn report_reclaim_failure(&self, volume: &PersistentVolume, reason: &str, message: &str) {
        self.errors.with_label_values(&[&plugin_name(volume), "delete"]).inc();
        self.events.event(volume, EventType::Warning, reason, message);
    }

    /// Labels the volume with the node that is to delete it, if any. Returns whether that changed.
    async fn assign_nfs_deletion(&self, volume: &PersistentVolume) -> Result<bool, Error> {
        let nodes;
        let mut node = None;
        if nfs_deletion::is_due(volume) {
            nodes = self.nodes.list();
            node = nfs_deletion::choose_node(volume, &nodes, Timestamp::now());
            if node.is_none() {
                let message =
                    "no ready node can remove the NFS directory: start or upgrade a node that can use this volume";
                self.report_reclaim_failure(volume, "VolumeFailedDelete", message);
            }
        }
        let Some(assigned) = nfs_deletion::assigned_to(volume, node) else {
            return Ok(false);
        };
        let doing = format!("assign the deletion of PersistentVolume {}", volume.name());
        let api = self.client.api::<PersistentVolume>();
        api.update(&assigned).await.map_err(Error::client(doing))?;
        Ok(true)
    }

    /// The PVC that the volume is bound to. A volume is released only once the API server confirms that the PVC is
    /// gone, since the cache may lag.
    async fn bound_claim(&self, volume: &PersistentVolume) -> Result<Option<Arc<PersistentVolumeClaim>>, Error> {
        let Some(holder) = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) else {
            return Ok(None);
        };
        let uid = holder.uid.as_deref().unwrap_or_default();
        let key = ObjectKey::new(
            holder.namespace.clone().unwrap_or_default(),
            holder.name.clone().unwrap_or_default(),
        );
        let is_it = |claim: &PersistentVolumeClaim| claim.uid() == uid;
        let cached = self.claims.get(&key).filter(|claim| is_it(claim));
        let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
        if cached.is_some() || uid.is_empty() || matches!(phase, Some("Released" | "Failed")) {
            return Ok(cached);
        }
        match self
            .client
            .api::<PersistentVolumeClaim>()
            .get(&key.namespace, &key.name)
            .await
        {
            Ok(claim) => Ok(Some(Arc::new(claim)).filter(|claim| is_it(claim))),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(Error::client(format!("read PersistentVolumeClaim {key}"))(error)),
        }
    }

    /// Recycles a released volume and then makes it available.
    async fn recycle(&self, volume: &PersistentVolume) -> Result<Action, Error> {
        let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
        if !matches!(phase, Some("Released" | "Failed")) {
            // The phase change requeues the volume.
            self.set_phase(volume, "Released", "").await?;
            return Ok(Action::Done);
        }
        let users = self.pods_using(volume);
        if !users.is_empty() {
            let message = format!("Volume is used by pods: {}", users.join(","));
            self.events
                .event(volume, EventType::Normal, "VolumeFailedRecycle", message);
            return Ok(Action::RequeueAfter(VOLUME_IN_USE_RETRY_INTERVAL));
        }
        let api = self.client.api::<Pod>();
        let key = ObjectKey::new(recycle::NAMESPACE, recycle::pod_name(volume.name()));
        let remove = async || match api.delete(&key.namespace, &key.name, &DeleteParams::default()).await {
            Err(error) if !error.is_not_found() => Err(Error::client(format!("delete Pod {key}"))(error)),
            _ => Ok(()),
        };
        match recycle::plan(volume, self.pods.get(&key).as_deref(), Timestamp::now()) {
            recycle::RecycleAction::Wait => {}
            recycle::RecycleAction::Start(pod) => match api.create(&pod).await {
                Err(error) if !error.is_already_exists() => {
                    return Err(Error::client(format!("create Pod {key}"))(error));
                }
                _ => {}
            },
            recycle::RecycleAction::Remove => remove().await?,
            recycle::RecycleAction::Done => {
                remove().await?;
                self.unbind(volume).await?;
                self.events
                    .event(volume, EventType::Normal, "VolumeRecycled", "Volume recycled");
            }
            recycle::RecycleAction::Failed(why) => {
                let message = format!("Recycle failed: {why}");
                if self.set_phase(volume, "Failed", &message).await? {
                    self.events
                        .event(volume, EventType::Warning, "VolumeFailedRecycle", message);
                }
                let again = u64::try_from(recycle::RETRY_SECONDS).unwrap_or(0);
                return Ok(Action::RequeueAfter(Duration::from_secs(again)));
            }
        }
        Ok(Action::Done)
    }

    /// Pods that still use a volume whose PVC is gone.
    fn pods_using(&self, volume: &PersistentVolume) -> Vec<String> {
        let holder = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        let text = |text: Option<&String>| text.cloned().unwrap_or_default();
        let key = ObjectKey::new(
            text(holder.and_then(|holder| holder.namespace.as_ref())),
            text(holder.and_then(|holder| holder.name.as_ref())),
        );
        // A new PVC has the same name, and the pods use its volume.
        if self.claims.get(&key).is_some() {
            return Vec::new();
        }
        let pods = self.pods.by_index(NAMESPACE, &key.namespace).into_iter();
        let users = pods.filter(|pod| !pods::is_terminated(pod) && claims_of(pod).contains(&key.name));
        users.map(|pod| pod.key().to_string()).collect()
    }

    async fn unbind(&self, volume: &PersistentVolume) -> Result<(), Error> {
        let mut free = volume.clone();
        let annotations = free.metadata.annotations.get_or_insert_default();
        let is_ours = annotations.remove(BOUND_BY_CONTROLLER).is_some();
        if let Some(spec) = &mut free.spec {
            // A volume that a user pre-bound stays reserved.
            spec.claim_ref = spec.claim_ref.take().filter(|_| !is_ours).map(|mut holder| {
                holder.uid = None;
                holder
            });
        }
        let doing = format!("unbind PersistentVolume {}", volume.name());
        let api = self.client.api::<PersistentVolume>();
        let free = api.update(&free).await.map_err(Error::client(doing))?;
        self.set_phase(&free, "Available", "").await?;
        Ok(())
    }

    async fn set_phase(&self, volume: &PersistentVolume, phase: &str, message: &str) -> Result<bool, Error> {
        let before = volume.status.as_ref().and_then(|status| status.phase.as_deref());
        if before == Some(phase) {
            return Ok(false);
        }
        let mut written = volume.clone();
        written.status = Some(PersistentVolumeStatus {
            phase: Some(phase.into()),
            message: Some(message.to_owned()).filter(|message| !message.is_empty()),
            ..Default::default()
        });
        let doing = format!("write the status of PersistentVolume {}", volume.name());
        let api = self.client.api::<PersistentVolume>();
        api.update_status(&written).await.map_err(Error::client(doing))?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_controller_manager_shared::testing::ago;

    #[test]
    fn newest_default_class_wins() {
        let class = |name: &str, default: &str, age: i64| {
            let mut class = StorageClass::default();
            class.metadata.name = Some(name.into());
            class.metadata.creation_timestamp = Some(ago(age));
            class.metadata.annotations = Some([(DEFAULT_CLASS.to_owned(), default.to_owned())].into());
            Arc::new(class)
        };
        let classes = [
            class("old", "true", 9),
            class("new", "true", 5),
            class("newer", "false", 1),
        ];
        assert_eq!(default_class(&classes), Some("new"));
        assert_eq!(
            default_class(&[class("b", "true", 5), class("a", "true", 5)]),
            Some("a")
        );
        assert_eq!(default_class(&classes[2..]), None);
    }
}
