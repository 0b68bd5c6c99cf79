//! Gives each node a VolumeInventory, shows its items to their namespaces as SetAsideVolumes, and passes on the
//! owners' requests to delete them.

mod plan;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api::meta::ObjectMeta;
use api::{Object as _, ObjectKey};
use client::{Cache, Client, DeleteParams, Event, ListParams, TypedObject};
use controller::{Action, Error};
use keelson_api::names::LOCAL_PROVISIONER;
use keelson_api::set_aside_volume::{SetAsideVolumeSpec, SetAsideVolumeStatus};
use keelson_api::volume_inventory::VolumeInventorySpec;
use serde_json::json;

use kube_controller_manager_shared::setup::{Caches, ControllerSetup, NODE, SharedInformer};
use plan::{NodePlan, ObservedNode, SetAsideVolume};

const NAME: &str = "set_aside_volumes";
/// While a node has such data, its volumes are polled, because they can be on any node.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) fn start(setup: &mut ControllerSetup) {
    // The name of a key is that of a node.
    let queue = setup.queue::<ObjectKey>(NAME);
    let all = ListParams::default();
    let mut inventories = SharedInformer::from(setup.client.custom::<VolumeInventorySpec>().informer(&all));
    let waking = queue.clone();
    inventories.on_event(move |event| waking.add(event.object().key()));
    let informer = setup.client.custom::<SetAsideVolumeSpec>().informer(&all);
    let mut objects = SharedInformer::from(informer.index(NODE, |object| vec![object.status.node_name.clone()]));
    let waking = queue.clone();
    objects.on_event(move |event| {
        let node = &event.object().status.node_name;
        if !node.is_empty() {
            waking.add(ObjectKey::new("", node.as_str()));
        }
    });
    let waking = queue.clone();
    setup.informers.nodes.on_event(move |event| {
        if !matches!(event, Event::Updated { .. }) {
            waking.add(event.object().key());
        }
    });
    let (waking, cache) = (queue.clone(), inventories.lazy_cache());
    setup.informers.storage_classes.on_event(move |_| {
        for inventory in cache.list() {
            waking.add(inventory.key());
        }
    });

    let client = setup.client.clone();
    let shutdown = setup.shutdown.clone();
    setup.task(move |caches| async move {
        let (inventories, objects) = (inventories.start(&shutdown), objects.start(&shutdown));
        let synced = async { tokio::join!(inventories.synced(), objects.synced()) };
        if shutdown.run_until(synced).await.is_none() {
            return;
        }
        let controller = Arc::new(SetAsideController {
            client,
            caches,
            inventories,
            objects,
        });
        let reconcile = move |key: ObjectKey| {
            let controller = controller.clone();
            async move {
                let outcome = controller.reconcile(&key).await;
                outcome.map_err(Error::client(format!("list the set-aside data of {}", key.name)))
            }
        };
        controller::run(NAME, queue, 1, reconcile, shutdown.token()).await;
    });
}

struct SetAsideController {
    client: Client,
    caches: Caches,
    inventories: Cache<TypedObject<VolumeInventorySpec>>,
    objects: Cache<SetAsideVolume>,
}

impl SetAsideController {
    async fn reconcile(&self, node: &ObjectKey) -> client::Result<Action> {
        let api = self.client.custom::<VolumeInventorySpec>();
        let mut spec = VolumeInventorySpec {
            directories: self.directories(),
            delete: Vec::new(),
        };
        let mut plan = NodePlan::default();
        let mut action = Action::Done;
        match (self.caches.nodes.get(node), self.inventories.get(node)) {
            (Some(_), Some(inventory)) => {
                plan = plan::plan(&ObservedNode {
                    inventory: &inventory,
                    volume: &|name| self.caches.persistent_volumes.get(&ObjectKey::new("", name)),
                    object: &|key| self.objects.get(key),
                });
                spec.delete = std::mem::take(&mut plan.delete);
                if spec != inventory.spec {
                    let version = &inventory.metadata.resource_version;
                    let patch = json!({
                        "metadata": {"resourceVersion": version},
                        "spec": {"directories": spec.directories, "delete": spec.delete},
                    });
                    api.patch("", &node.name, &patch).await?;
                }
                if !inventory.status.items.is_empty() {
                    action = Action::RequeueAfter(POLL_INTERVAL);
                }
            }
            (Some(_), None) => match api.create(&metadata(node), &spec).await {
                Err(error) if error.is_already_exists() => return Ok(action),
                created => drop(created?),
            },
            (None, Some(_)) => ignore_missing(api.delete("", &node.name, &DeleteParams::default()).await)?,
            (None, None) => (),
        }

        // One namespace's quota must not hide the data of the others.
        let mut outcome = Ok(action);
        for object in self.objects.by_index(NODE, &node.name) {
            let key = object.key();
            if !plan.objects.contains_key(&key) {
                let api = self.client.custom::<SetAsideVolumeSpec>();
                let deleted = api.delete(&key.namespace, &key.name, &DeleteParams::default()).await;
                outcome = ignore_missing(deleted).and(outcome);
            }
        }
        for (key, status) in &plan.objects {
            outcome = self.publish(key, status).await.and(outcome);
        }
        outcome
    }

    async fn publish(&self, key: &ObjectKey, status: &SetAsideVolumeStatus) -> client::Result<()> {
        let api = self.client.custom::<SetAsideVolumeSpec>();
        let object = match self.objects.get(key) {
            Some(object) => object,
            None => match api.create(&metadata(key), &SetAsideVolumeSpec::default()).await {
                Err(error) if error.is_already_exists() => return Ok(()),
                created => Arc::new(created?),
            },
        };
        if object.spec.delete_data && object.status.data.is_none() {
            // A saved manifest was applied, and must not delete data.
            return ignore_missing(api.delete(&key.namespace, &key.name, &DeleteParams::default()).await);
        }
        if object.status != *status {
            api.update_status(&object, status).await?;
        }
        Ok(())
    }

    fn directories(&self) -> Vec<String> {
        let classes = self.caches.storage_classes.list();
        let own = classes.iter().filter(|class| class.provisioner == LOCAL_PROVISIONER);
        let paths = own.filter_map(|class| class.parameters.as_ref()?.get("path").cloned());
        Vec::from_iter(BTreeSet::from_iter(paths))
    }
}

fn metadata(key: &ObjectKey) -> ObjectMeta {
    ObjectMeta {
        namespace: Some(key.namespace.clone()).filter(|namespace| !namespace.is_empty()),
        name: Some(key.name.clone()),
        ..ObjectMeta::default()
    }
}

fn ignore_missing(deleted: client::Result<()>) -> client::Result<()> {
    deleted.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
}
