//! Detects when kube-proxy's nftables tables are removed.
//!
//! They share the kernel with the host's other firewalls, and `flush ruleset`, with which most nftables configurations
//! start, removes all tables. The kernel reports every transaction. A table is identified by its kernel handle, so that
//! a saved and restored copy is not mistaken for the current one.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use daemon::Shutdown;
use netlink_packet_netfilter::nftables::{NfTablesMessage, TableAttribute, TableMessage};
use netlink_packet_netfilter::{NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily};
use parking_lot::Mutex;
use rtnetlink::sys::protocols::NETLINK_NETFILTER;
use tokio::sync::watch;

use crate::netfilter;
use crate::netlink_monitor::NetlinkMonitor;
use crate::rules::NftFamily;

/// The kernel's multicast group for changes of nftables.
const NFTABLES_GROUP: u32 = 7;
/// The message that ends a transaction, with the nftables subsystem ID in the upper byte.
const NEW_GENERATION: u16 = (10 << 8) | 15;
/// Fallback polling, because the kernel drops notifications that are not read in time.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// Avoids a busy loop if something keeps removing the tables.
const RELOAD_DELAY: Duration = Duration::from_millis(50);

/// The unique handle of each table.
type TableHandles = BTreeMap<(&'static str, String), u64>;

/// The tables of this network namespace, as of the last transaction. Clones share them.
#[derive(Clone, Debug)]
pub struct NftTableWatcher {
    /// None while the tables cannot be read.
    seen: watch::Sender<Option<TableHandles>>,
    /// Held while listing, so that an older list never replaces a newer one.
    looking: Arc<Mutex<()>>,
}

impl Default for NftTableWatcher {
    fn default() -> Self {
        Self {
            seen: watch::Sender::new(None),
            looking: Arc::default(),
        }
    }
}

impl NftTableWatcher {
    /// Watches the kernel's transactions until shutdown.
    pub async fn watch(self, shutdown: Shutdown) {
        let monitor = NetlinkMonitor::subscribe(NETLINK_NETFILTER, &[NFTABLES_GROUP], &[NEW_GENERATION]);
        loop {
            monitor.drain();
            self.refresh();
            if shutdown
                .run_until(monitor.wait_for_change(POLL_INTERVAL))
                .await
                .is_none()
            {
                return;
            }
        }
    }

    /// Completes after the next transaction by any process.
    pub async fn changed(&self) {
        // The sender lives as long as `self`.
        _ = self.seen.subscribe().changed().await;
    }

    /// Lists the tables synchronously; there are few and the kernel responds at once.
    fn refresh(&self) -> Option<TableHandles> {
        let _guard = self.looking.lock();
        let seen = list().ok();
        self.seen.send_replace(seen.clone());
        seen
    }
}

/// Tracks one of kube-proxy's tables in each of its families.
#[derive(Debug)]
pub struct LoadedTable {
    tables: NftTableWatcher,
    name: &'static str,
    families: Vec<NftFamily>,
    /// The handles at load time; `None` if unknown.
    handles: Option<TableHandles>,
}

impl LoadedTable {
    pub fn new(tables: NftTableWatcher, name: &'static str, families: Vec<NftFamily>) -> Self {
        Self {
            tables,
            name,
            families,
            handles: None,
        }
    }

    /// Call after writing the whole table.
    pub fn record_handles(&mut self) {
        self.handles = self.tables.refresh();
    }

    /// Completes when the table has been removed or replaced in one of its families.
    pub async fn wait_until_lost(&self) {
        let mut seen = self.tables.seen.subscribe();
        let stands = |seen: &Option<TableHandles>| match (seen, &self.handles) {
            (Some(seen), Some(ours)) => self.families.iter().all(|family| {
                let key = (family.name(), self.name.to_owned());
                seen.get(&key).is_some_and(|handle| ours.get(&key) == Some(handle))
            }),
            // Unknown; the periodic reload repairs any damage.
            _ => true,
        };
        if seen.wait_for(|seen| !stands(seen)).await.is_err() {
            std::future::pending().await
        }
        tokio::time::sleep(RELOAD_DELAY).await;
    }
}

fn list() -> io::Result<TableHandles> {
    let request = NfTablesMessage::GetTable(TableMessage { attributes: Vec::new() });
    let found = netfilter::dump(&netfilter::open()?, NetfilterProtoFamily::Unspec, request, parse_table)?;
    Ok(found.into_iter().collect())
}

/// Ignores families other than IPv4 and IPv6.
fn parse_table(message: NetfilterMessage) -> Option<((&'static str, String), u64)> {
    let family = match message.header.family {
        NetfilterProtoFamily::IPv4 => NftFamily::V4,
        NetfilterProtoFamily::IPv6 => NftFamily::V6,
        _ => return None,
    };
    let NetfilterMessageInner::NfTables(NfTablesMessage::NewTable(table)) = message.inner else {
        return None;
    };
    let (mut name, mut handle) = (None, 0);
    for attribute in table.attributes {
        match attribute {
            TableAttribute::Name(text) => name = Some(text),
            TableAttribute::Handle(number) => handle = number,
            _ => (),
        }
    }
    Some(((family.name(), name?), handle))
}
