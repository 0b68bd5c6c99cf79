//! What the keys of the configuration are called elsewhere, and the values that follow from several of them.

use std::net::IpAddr;

use super::ClusterConfig;
use crate::pki::{self, ApiNames, Lifetime};

/// The keys of `api.oidc` that are flags of kube-apiserver.
pub(crate) const OIDC_FLAGS: [(&str, &str); 7] = [
    ("issuerURL", "--oidc-issuer-url"),
    ("clientID", "--oidc-client-id"),
    ("usernameClaim", "--oidc-username-claim"),
    ("usernamePrefix", "--oidc-username-prefix"),
    ("groupsClaim", "--oidc-groups-claim"),
    ("groupsPrefix", "--oidc-groups-prefix"),
    ("consoleClientID", "--console-client-id"),
];

/// Each key of `acme`, and its key in the ConfigMap.
pub(crate) const ACME_KEYS: [(&str, &str); 6] = [
    ("email", "email"),
    ("server", "server"),
    ("profile", "profile"),
    ("ca", "ca.crt"),
    ("dnsURL", "dns-url"),
    ("dnsWait", "dns-wait"),
];

pub(crate) fn dns_address(config: &ClusterConfig) -> IpAddr {
    let derived = || pki::nth_address(config.primary_service_cidr(), 10);
    config.dns.address.unwrap_or_else(derived)
}

impl ApiNames {
    pub fn configured(config: &ClusterConfig) -> Self {
        let virtual_address = config.api.virtual_address.map(|address| address.to_string());
        Self {
            domain: config.network.domain.clone(),
            kubernetes_address: pki::first_address(config.primary_service_cidr()),
            extra: config.api.extra_names.iter().cloned().chain(virtual_address).collect(),
        }
    }
}

impl Lifetime {
    pub(crate) fn configured(config: &ClusterConfig) -> Self {
        Self::new(
            config
                .certificate_lifetime
                .as_deref()
                .and_then(time_formats::duration::parse),
        )
    }
}
