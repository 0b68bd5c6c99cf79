//! Which namespace owns a hostname. The gateways route by this rule and the ACME controller issues certificates by it.
//! No I/O.
//!
//! [`claims`] lists the hostnames that objects request, [`HostPolicy`] is what the administrator allows, [`HostLedger`]
//! is the record that kube-controller-manager keeps, and [`OwnershipTracker`] combines the three into [`HostOwners`].

pub mod claims;
mod grants;
mod holds;
mod ledger;
mod owners;
mod policy;

pub use claims::HostClaim;
pub use grants::{CertifiableHost, RoutableHost};
pub use holds::HoldContext;
pub use ledger::{HostLedger, LEDGER_CONFIG_MAP, OwnerEntry, OwnerRecord};
pub use owners::{HostOwners, OwnershipTracker};
pub use policy::{HostPolicy, POLICY_CONFIG_MAP};

/// The namespace of the ConfigMaps [`POLICY_CONFIG_MAP`] and [`LEDGER_CONFIG_MAP`], where tenants cannot write.
pub const NAMESPACE: &str = "kube-system";
/// Annotation that you set on an Ingress, Gateway or ListenerSet: other namespaces that may use its hosts, separated by
/// commas; `*` for all.
pub const SHARED_WITH_ANNOTATION: &str = "gateway.keelson.dev/shared-with";

/// Lowercases a hostname or wildcard and strips its trailing dot. `None` if the text is neither.
pub fn normalize(text: &str) -> Option<String> {
    let host = text.trim_end_matches('.').to_ascii_lowercase();
    let name = host.strip_prefix("*.").unwrap_or(&host);
    // Aliases may be IP addresses.
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._[]:".contains(&byte);
    (!name.is_empty() && host.len() <= 253 && name.bytes().all(is_allowed)).then_some(host)
}

/// The wildcard that covers a host. As in certificates, `*` stands for one label.
pub fn wildcard(host: &str) -> Option<String> {
    let (first, rest) = host.split_once('.')?;
    (first != "*").then(|| format!("*.{rest}"))
}

/// Whether a text is the name of a namespace, or `*` for all.
fn is_namespace(name: &str) -> bool {
    name == "*" || api::names::dns1123_label(name).is_empty()
}

fn split_list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|entry| !entry.is_empty())
}
