//! Data that a restore or a move has replaced, or that a volume has left behind on this node.
//!
//! `files` has the renames, and `scan` finds, measures and deletes the data. This module reports the result in the
//! node's VolumeInventory.

mod files;
mod scan;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use api::core::v1::PersistentVolume;
use api::{Object as _, ObjectKey};
use client::{Cache, Client, ListParams, TypedObject};
use daemon::Shutdown;
use daemon::backoff::Backoff;
use daemon::failure_log::FailureLog;
use jiff::Timestamp;
use keelson_api::names::VOLUME_NODE_LABEL;
use keelson_api::volume_inventory::{VolumeInventorySpec, VolumeInventoryStatus};
use local_volumes::restore::RestoreRequest;

use crate::NodeVolumes;
use crate::provisioned::{ProvisionedVolume, node_annotation};
pub(crate) use files::{finish_exchange, install, remove_expiring};
use kubelet_base::isolation::on_own_thread;
use scan::{Orders, Scanner};

/// A pass without news only lists the volume directories.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
const MAX_BACKOFF: Duration = Duration::from_secs(300);

struct Reporter {
    client: Client,
    node: String,
    mounted: Arc<NodeVolumes>,
    volumes: Cache<PersistentVolume>,
    inventories: Cache<TypedObject<VolumeInventorySpec>>,
    scanner: Scanner,
}

pub(crate) fn start(
    client: &Client,
    node: &str,
    mounted: &Arc<NodeVolumes>,
    volumes: &Cache<PersistentVolume>,
    shutdown: &Shutdown,
) {
    let own = ListParams::default().fields(&format!("metadata.name={node}"));
    // An API server of release 0.3.0 refuses it.
    let informer = client.custom::<VolumeInventorySpec>().informer(&own).optional();
    let reporter = Reporter {
        client: client.clone(),
        node: node.to_owned(),
        mounted: mounted.clone(),
        volumes: volumes.clone(),
        inventories: informer.start(shutdown),
        scanner: Scanner::default(),
    };
    let stop = shutdown.token();
    daemon::tasks::spawn_critical("set-aside volume data", async move {
        stop.run_until_cancelled(reporter.run()).await;
    });
}

impl Reporter {
    async fn run(mut self) {
        // Before that, every volume would look abandoned.
        self.volumes.synced().await;
        let failures = FailureLog::new("list or delete set-aside volume data", "check the volumes' file system");
        let mut backoff = Backoff::new(SCAN_INTERVAL, MAX_BACKOFF);
        loop {
            let delay = match self.pass().await {
                Ok(()) => {
                    failures.succeeded();
                    backoff.reset();
                    SCAN_INTERVAL
                }
                Err(error) => {
                    failures.failed(&format!("{error:#}"));
                    backoff.next_delay()
                }
            };
            tokio::time::sleep(delay).await;
        }
    }

    async fn pass(&mut self) -> anyhow::Result<()> {
        let key = ObjectKey::new("", self.node.as_str());
        let inventory = self.inventories.get(&key);
        let orders = self
            .orders(inventory.map(|it| it.spec.clone()).unwrap_or_default())
            .await?;
        let (mut scanner, mounted) = (std::mem::take(&mut self.scanner), self.mounted.clone());
        let (scanner, outcome) = on_own_thread(move || {
            let outcome = scanner.scan(&orders, |found| mounted.is_used(&found.path), Timestamp::now());
            (scanner, outcome)
        })
        .await?;
        let status = VolumeInventoryStatus { items: scanner.items() };
        self.scanner = scanner;
        if let Some(inventory) = self.inventories.get(&key).filter(|it| it.status != status) {
            let api = self.client.custom::<VolumeInventorySpec>();
            match api.update_status(&inventory, &status).await {
                Err(error) if error.is_conflict() || error.is_not_found() => (),
                updated => drop(updated.context("update the VolumeInventory")?),
            }
        }
        outcome
    }

    async fn orders(&self, spec: VolumeInventorySpec) -> anyhow::Result<Orders> {
        let mut volumes = self.volumes.list();
        if !spec.delete.is_empty() {
            // The cache may not know yet that a volume has returned to the data.
            let of_node = ListParams::default().labels(&format!("{VOLUME_NODE_LABEL}={}", self.node));
            let listed = self.client.api::<PersistentVolume>().list(&of_node).await;
            volumes.extend(
                listed
                    .context("list the node's volumes")?
                    .items
                    .into_iter()
                    .map(Arc::new),
            );
        }
        let mut orders = Orders {
            directories: spec.directories.iter().map(PathBuf::from).collect(),
            delete: spec.delete,
            ..Orders::default()
        };
        orders.directories.insert(node_annotation(&self.mounted.root).1.into());
        for volume in &volumes {
            orders.assigned.insert(volume.name().to_owned());
            let own = ProvisionedVolume::from_volume(volume);
            orders
                .directories
                .extend(own.and_then(|own| own.path.parent().map(Path::to_owned)));
            let request = RestoreRequest::pending(volume.annotations());
            orders.needed.extend(request.and_then(|request| request.set_aside));
        }
        Ok(orders)
    }
}
