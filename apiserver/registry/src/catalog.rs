//! The custom kinds currently served. Readers load one pointer; the CRD watcher replaces the whole table.

use std::collections::HashMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use egress::Egress;
use extensions::convert::{ConversionWebhooks, SharedConversionWebhooks};
use tokio::sync::watch;

use crate::ServedResource;

/// An immutable snapshot of the served custom kinds.
#[derive(Default)]
pub struct CustomKindTable {
    /// Ordered by CRD name, preferred version first.
    kinds: Vec<Arc<ServedResource>>,
    /// Maps group and plural name to the indices of its versions in `kinds`.
    index: HashMap<String, HashMap<String, Vec<usize>>>,
}

impl CustomKindTable {
    pub(crate) fn new(kinds: Vec<Arc<ServedResource>>) -> Self {
        let mut index: HashMap<String, HashMap<String, Vec<usize>>> = HashMap::new();
        for (position, kind) in kinds.iter().enumerate() {
            let group = index.entry(kind.info.group.to_string()).or_default();
            group.entry(kind.info.resource.to_string()).or_default().push(position);
        }
        Self { kinds, index }
    }

    pub fn kinds(&self) -> &[Arc<ServedResource>] {
        &self.kinds
    }

    /// The kind by group, version and plural.
    pub(crate) fn find(&self, group: &str, version: &str, resource: &str) -> Option<Arc<ServedResource>> {
        let positions = self.index.get(group)?.get(resource)?;
        let mut found = positions.iter().filter_map(|position| self.kinds.get(*position));
        found.find(|kind| kind.info.version == version).cloned()
    }
}

/// The current table and the conversion webhook client.
pub struct CustomKindCatalog {
    table: ArcSwap<CustomKindTable>,
    replaced: watch::Sender<()>,
    webhooks: SharedConversionWebhooks,
}

impl CustomKindCatalog {
    /// An empty catalog. `outgoing` is used to reach conversion webhooks.
    pub fn new(outgoing: Egress) -> Self {
        Self {
            table: ArcSwap::default(),
            replaced: watch::Sender::default(),
            webhooks: Arc::new(ConversionWebhooks::new(outgoing)),
        }
    }

    pub fn webhooks(&self) -> &SharedConversionWebhooks {
        &self.webhooks
    }

    pub fn load(&self) -> Arc<CustomKindTable> {
        self.table.load_full()
    }

    /// Notifies when the table is replaced.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.replaced.subscribe()
    }

    /// Waits until the kind is served.
    pub(crate) async fn wait(&self, group: &str, version: &str, resource: &str) -> Arc<ServedResource> {
        let mut replaced = self.subscribe();
        loop {
            replaced.mark_unchanged();
            if let Some(kind) = self.find(group, version, resource) {
                return kind;
            }
            if replaced.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// A served custom kind by group, version and plural.
    pub fn find(&self, group: &str, version: &str, resource: &str) -> Option<Arc<ServedResource>> {
        self.table.load().find(group, version, resource)
    }

    pub(crate) fn replace(&self, table: CustomKindTable) {
        self.table.store(Arc::new(table));
        self.replaced.send_replace(());
    }
}
