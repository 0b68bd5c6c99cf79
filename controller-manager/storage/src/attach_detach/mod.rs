//! Attaches CSI, iSCSI and Fibre Channel volumes to the nodes whose pods need them, and detaches them afterwards.
//!
//! It creates and deletes VolumeAttachments; the driver's attacher acts on them and the kubelet waits for the result. A
//! node lists the volumes in use in its status, and they stay attached until it releases them.

mod pending;
mod plan;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::core::v1::{Node, NodeStatus, PersistentVolume, PersistentVolumeClaim};
use api::storage::v1::{CSIDriver, VolumeAttachment};
use api::{Object, ObjectKey};
use client::{Cache, Client, DeleteParams, Event, EventRecorder, EventType, Patch};
use controller::{Action, Error, Queue};
use parking_lot::Mutex;
use serde_json::json;

use self::pending::PendingAttachments;
use self::plan::{DesiredVolume, NodeVolumeState, StorageLookup, volume_of};
use crate::storage_metrics::StorageCounters;
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::indexes::VOLUME_INDEX;
use kube_controller_manager_shared::setup::{Caches, ControllerSetup, NODE};
use kube_controller_manager_shared::{disrupt, pods};

/// Retry interval for a volume that is attached to another node.
const VOLUME_BUSY_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Registers the controller. Keys are node names.
pub fn start(setup: &mut ControllerSetup, metrics: StorageCounters) {
    let queue = setup.queue::<ObjectKey>("attach_detach");
    enqueue_node(&queue, &mut setup.informers.pods, |pod: &CachedPod| {
        if !pod.claims.is_empty() {
            pods::node(pod).to_owned()
        } else {
            String::new()
        }
    });
    enqueue_node(&queue, &mut setup.informers.nodes, |node: &Node| node.name().to_owned());
    enqueue_node(
        &queue,
        &mut setup.informers.volume_attachments,
        |attachment: &VolumeAttachment| attachment.spec.node_name.clone(),
    );
    let gone = Arc::new(Mutex::new(HashMap::<String, Arc<Node>>::new()));
    let last = gone.clone();
    setup.informers.nodes.on_event(move |event| {
        let node = event.object();
        match event {
            Event::Deleted(_) => last.lock().insert(node.name().to_owned(), node.clone()),
            _ => last.lock().remove(node.name()),
        };
    });
    let client = setup.client.clone();
    let events = setup.events("attachdetach-controller");
    setup.run("attach_detach", queue, 4, move |caches| {
        let attacher = Arc::new(AttachDetachController {
            client,
            events,
            metrics,
            caches: StorageCaches {
                claims: caches.persistent_volume_claims,
                volumes: caches.persistent_volumes,
                drivers: caches.csi_drivers,
            },
            pods: caches.pods,
            nodes: caches.nodes,
            attachments: caches.volume_attachments,
            unused: Mutex::default(),
            pending: Mutex::default(),
            gone,
        });
        move |key| {
            let attacher = attacher.clone();
            async move { attacher.reconcile(&key.name).await }
        }
    });
}

/// The volumes that are attached, once for each node.
pub(crate) fn attached_volumes(caches: &Caches) -> impl Iterator<Item = Arc<PersistentVolume>> {
    let attachments = caches.volume_attachments.list().into_iter();
    attachments
        .filter(|attachment| attachment.status.as_ref().is_some_and(|status| status.attached))
        .filter_map(|attachment| {
            caches
                .persistent_volumes
                .get(&ObjectKey::new("", volume_of(&attachment)?))
        })
}

fn enqueue_node<K: Object>(
    queue: &Queue<ObjectKey>,
    informer: &mut kube_controller_manager_shared::setup::SharedInformer<K>,
    node: fn(&K) -> String,
) {
    let queue = queue.clone();
    informer.on_event(move |event: &Event<K>| {
        let node = node(event.object());
        if !node.is_empty() {
            queue.add(ObjectKey::new("", node));
        }
    });
}

struct StorageCaches {
    claims: Cache<PersistentVolumeClaim>,
    volumes: Cache<PersistentVolume>,
    drivers: Cache<CSIDriver>,
}

impl StorageLookup for StorageCaches {
    fn claim(&self, namespace: &str, name: &str) -> Option<Arc<PersistentVolumeClaim>> {
        self.claims.get(&ObjectKey::new(namespace, name))
    }

    fn volume(&self, name: &str) -> Option<Arc<PersistentVolume>> {
        self.volumes.get(&ObjectKey::new("", name))
    }

    fn driver(&self, name: &str) -> Option<Arc<CSIDriver>> {
        self.drivers.get(&ObjectKey::new("", name))
    }
}

struct AttachDetachController {
    client: Client,
    events: EventRecorder,
    metrics: StorageCounters,
    pods: Cache<CachedPod>,
    nodes: Cache<Node>,
    attachments: Cache<VolumeAttachment>,
    caches: StorageCaches,
    /// Since when each attachment has been unneeded. A new leader restarts the clock, which errs on the safe side.
    unused: Mutex<HashMap<String, Instant>>,
    pending: Mutex<PendingAttachments>,
    /// The last state of deleted Nodes: the host may still be running and writing to its volumes.
    gone: Arc<Mutex<HashMap<String, Arc<Node>>>>,
}

impl AttachDetachController {
    async fn reconcile(&self, name: &str) -> Result<Action, Error> {
        let open = self.pending.lock().unresolved(name);
        for (volume, attachment) in open {
            self.resolve_pending(&volume, &attachment).await?;
        }
        let node = self.nodes.get(&ObjectKey::new("", name));
        let attachments = self.attachments.by_index(NODE, name);
        let wanted = plan::desired_volumes(&self.pods.by_index(NODE, name), &self.caches);
        self.record_desired_volumes(name, &wanted);
        if wanted.is_empty() && attachments.is_empty() {
            self.gone.lock().remove(name);
            return self.update_node_status(node.as_deref(), &attachments).await;
        }
        let last = self.gone.lock().get(name).cloned();
        let seen = NodeVolumeState {
            name,
            node: node.as_deref(),
            last: last.as_deref(),
            wanted: &wanted,
            attachments: &attachments,
        };
        let plan = {
            let mut unused = self.unused.lock();
            let mut pending = self.pending.lock();
            let is_wanted = |it: &VolumeAttachment| volume_of(it).is_some_and(|volume| wanted.contains_key(volume));
            for attachment in attachments.iter().filter(|it| is_wanted(it)) {
                unused.remove(attachment.name());
            }
            let plan = plan::plan(
                &seen,
                |volume| self.other_nodes(volume, name, &mut pending),
                |attachment| {
                    unused
                        .entry(attachment.to_owned())
                        .or_insert_with(Instant::now)
                        .elapsed()
                },
            );
            for (volume, attachment) in plan.attach.iter().filter_map(|it| Some((volume_of(it)?, it.name()))) {
                pending.insert(volume, name, attachment);
            }
            plan
        };
        self.record_pod_events(&wanted, &attachments, &plan.taken);
        for attachment in &plan.attach {
            let volume = volume_of(attachment).unwrap_or_default();
            match self.client.api::<VolumeAttachment>().create(attachment).await {
                Ok(created) => self
                    .pending
                    .lock()
                    .resolve(volume, created.resource_version().parse().ok()),
                Err(error) if error.is_already_exists() => self.resolve_pending(volume, attachment.name()).await?,
                Err(error) => {
                    // After a transport error or timeout it may have been created; the next pass checks.
                    if !error.is_transient() {
                        self.pending.lock().resolve(volume, None);
                    }
                    return Err(Error::client(format!("attach a volume to node {name}"))(error));
                }
            }
        }
        self.complete_san_attachments(&attachments).await?;
        if !plan.detach.is_empty() {
            // The node may have started using a volume, or come back.
            let now = disrupt::get_live_node(&self.client, name).await?;
            if now.as_ref().map(Node::resource_version) != node.as_deref().map(Node::resource_version) {
                return Ok(Action::RequeueAfter(VOLUME_BUSY_RETRY_INTERVAL));
            }
        }
        for (attachment, force_reason) in &plan.detach {
            let api = self.client.api::<VolumeAttachment>();
            let how = DeleteParams::default();
            if let Err(error) = api.delete("", attachment, &how).await
                && !error.is_not_found()
            {
                return Err(Error::client(format!("detach a volume from node {name}"))(error));
            }
            self.unused.lock().remove(attachment);
            if let Some(reason) = force_reason {
                self.metrics.forced_detaches.with_label_values(&[reason]).inc();
            }
        }
        self.update_node_status(node.as_deref(), &attachments).await?;
        let again = if plan.taken.is_empty() {
            plan.again
        } else {
            Some(VOLUME_BUSY_RETRY_INTERVAL)
        };
        Ok(again.map_or(Action::Done, Action::RequeueAfter))
    }

    fn record_desired_volumes(&self, node: &str, wanted: &BTreeMap<String, DesiredVolume>) {
        let mut by_node = self.metrics.desired_attachments.lock();
        if wanted.is_empty() {
            by_node.remove(node);
        } else {
            let volumes = wanted.values().map(|desired| desired.volume.clone());
            by_node.insert(node.to_owned(), volumes.collect());
        }
    }

    /// iSCSI and Fibre Channel volumes have no attacher: the attachment only reserves them for a node.
    async fn complete_san_attachments(&self, attachments: &[Arc<VolumeAttachment>]) -> Result<(), Error> {
        let own = attachments
            .iter()
            .filter(|it| it.spec.attacher == placement_rules::attachment::SAN_ATTACHER);
        for attachment in own.filter(|it| !it.status.as_ref().is_some_and(|status| status.attached)) {
            let api = self.client.api::<VolumeAttachment>();
            let patch = Patch::Merge(json!({"status": {"attached": true}}));
            if let Err(error) = api.patch("", attachment.name(), "status", &patch).await
                && !error.is_not_found()
            {
                return Err(Error::client(format!("update VolumeAttachment {}", attachment.name()))(
                    error,
                ));
            }
        }
        Ok(())
    }

    /// Determines whether a pending attachment was created.
    async fn resolve_pending(&self, volume: &str, attachment: &str) -> Result<(), Error> {
        let revision = match self.client.api::<VolumeAttachment>().get("", attachment).await {
            Ok(created) => created.resource_version().parse().ok(),
            Err(error) if error.is_not_found() => None,
            Err(error) => return Err(Error::client(format!("read VolumeAttachment {attachment}"))(error)),
        };
        self.pending.lock().resolve(volume, revision);
        Ok(())
    }

    /// The other nodes that have a volume attached or pending.
    fn other_nodes(&self, volume: &str, node: &str, pending: &mut PendingAttachments) -> Vec<String> {
        // Read first, so that the attachments are at least this recent.
        let cached = self.attachments.revision();
        let attachments = self.attachments.by_index(VOLUME_INDEX, volume);
        let nodes = attachments.iter().map(|attachment| attachment.spec.node_name.clone());
        let pending = pending.node(volume, cached).map(str::to_owned);
        nodes.chain(pending).filter(|other| other != node).collect()
    }

    /// Records attach failures as events on the pods.
    fn record_pod_events(
        &self,
        wanted: &std::collections::BTreeMap<String, DesiredVolume>,
        attachments: &[Arc<VolumeAttachment>],
        taken: &[String],
    ) {
        let record_event = |volume: &str, kind, reason: &str, text: &str| {
            for pod in wanted.get(volume).iter().flat_map(|wanted| &wanted.pods) {
                self.events.event(&**pod, kind, reason, text);
            }
        };
        for volume in taken {
            let text = format!(
                "Multi-Attach error for volume \"{volume}\" Volume is already exclusively attached to one node and can't be attached to another"
            );
            record_event(volume, EventType::Warning, "FailedAttachVolume", &text);
        }
        for attachment in attachments {
            let error = attachment
                .status
                .as_ref()
                .and_then(|status| status.attach_error.as_ref());
            let message = error.and_then(|error| error.message.as_deref());
            if let (Some(volume), Some(message)) = (volume_of(attachment), message) {
                let text = format!("AttachVolume.Attach failed for volume \"{volume}\" : {message}");
                record_event(volume, EventType::Warning, "FailedAttachVolume", &text);
            }
        }
    }

    async fn update_node_status(
        &self,
        node: Option<&Node>,
        attachments: &[Arc<VolumeAttachment>],
    ) -> Result<Action, Error> {
        let attached = plan::attached_volumes(attachments, &self.caches);
        let attached_volumes = |status: &NodeStatus| status.volumes_attached.clone().unwrap_or_default();
        if let Some(node) = node
            && node.status.as_ref().map(attached_volumes).unwrap_or_default() != attached
        {
            let patch = Patch::Merge(json!({"status": {"volumesAttached": attached}}));
            let patched = self.client.api::<Node>().patch("", node.name(), "status", &patch).await;
            if let Err(error) = patched
                && !error.is_not_found()
            {
                return Err(Error::client(format!(
                    "update the attached volumes of node {}",
                    node.name()
                ))(error));
            }
        }
        Ok(Action::Done)
    }
}
