//! The nodes that this node cannot reach. kube-proxy detects them and [`publish`]es them, the gateway [`follow`]s
//! them, and both apply the same rule to a Service's endpoints.

mod feed;

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

pub use feed::{follow, listen, publish};

/// Also the message of the feed, so a new field must be optional.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnreachableNodes {
    pub names: BTreeSet<String>,
    /// Their own addresses.
    pub addresses: BTreeSet<IpAddr>,
}

impl UnreachableNodes {
    /// Whether an endpoint is on one of these nodes. Some, such as those of the API servers, have no `nodeName`.
    pub fn hosts(&self, node_name: Option<&str>, address: IpAddr) -> bool {
        match node_name {
            Some(name) => self.names.contains(name),
            None => self.addresses.contains(&address),
        }
    }
}

/// Removes and returns the endpoints on unreachable nodes, unless no usable endpoint would remain: the verdict may be
/// wrong, and without endpoints every connection fails for certain.
pub fn remove_unreachable<T>(
    endpoints: &mut Vec<T>,
    is_unreachable: impl Fn(&T) -> bool,
    is_usable: impl Fn(&T) -> bool,
) -> Vec<T> {
    let has_alternative = endpoints
        .iter()
        .any(|endpoint| is_usable(endpoint) && !is_unreachable(endpoint));
    if !has_alternative {
        return Vec::new();
    }
    endpoints.extract_if(.., |endpoint| is_unreachable(endpoint)).collect()
}
