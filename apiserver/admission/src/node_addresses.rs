//! A kubelet may not report another node's InternalIP. The other node would get no serving certificate for it, and
//! the claimant could pass for a control-plane node.

use std::collections::BTreeSet;
use std::net::IpAddr;

use api::Error;
use registry::admission::AdmissionRequest;
use serde_json::Value;
use store::ReadAt;
use types::field::{list, text};

use super::{PluginContext, forbidden};

/// Up to this many addresses are searched for in the encoded Nodes, so that a registration does not decode them all.
const MAX_SEARCHED_ADDRESSES: usize = 8;

pub(super) async fn check(
    cx: &PluginContext,
    node: &str,
    request: &AdmissionRequest<'_>,
    object: &Value,
) -> Result<(), Error> {
    let before = request.old.map(addresses).unwrap_or_default();
    let added = &addresses(object) - &before;
    if added.is_empty() {
        return Ok(());
    }
    let texts: Vec<String> = added.iter().map(IpAddr::to_string).collect();
    for entry in cx.entries("", "nodes", "", ReadAt::Any).await? {
        let encoded = String::from_utf8_lossy(&entry.value);
        if texts.len() <= MAX_SEARCHED_ADDRESSES && !texts.iter().any(|address| encoded.contains(address)) {
            continue;
        }
        let other = cx.decoded.read("", "nodes", &entry)?;
        let name = text(&other, "/metadata/name");
        // DHCP and clouds give the address of a dead host to another.
        if name == node || has_stopped_reporting(&other) {
            continue;
        }
        let internal = list(&other, "/status/addresses")
            .iter()
            .filter(|address| address["type"] == "InternalIP");
        if let Some(address) = internal.filter_map(parse).find(|address| added.contains(address)) {
            return Err(forbidden(
                request,
                format!("{address} is the InternalIP of node {name:?}: set another --node-ip, or remove that node"),
            ));
        }
    }
    Ok(())
}

fn addresses(node: &Value) -> BTreeSet<IpAddr> {
    list(node, "/status/addresses").iter().filter_map(parse).collect()
}

fn parse(address: &Value) -> Option<IpAddr> {
    let address = text(address, "/address").parse::<IpAddr>().ok()?.to_canonical();
    (!address.is_loopback()).then_some(address)
}

fn has_stopped_reporting(node: &Value) -> bool {
    list(node, "/status/conditions")
        .iter()
        .any(|condition| condition["type"] == "Ready" && condition["status"] == "Unknown")
}
