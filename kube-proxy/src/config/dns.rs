//! The `nodeNetwork.dns` section of the configuration file.

use std::collections::HashSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use hickory_proto::rr::Name;
use serde::Deserialize;

use crate::DNS_PORT;

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct DnsConfig {
    pub(crate) forwarders: Vec<ZoneForwarder>,
    pub(crate) hosts: Vec<StaticHost>,
    pub(crate) rewrites: Vec<NameRewrite>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct ZoneForwarder {
    pub zone: NamePattern,
    pub servers: Vec<ResolverAddress>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct StaticHost {
    pub ip: IpAddr,
    pub hostnames: Vec<NamePattern>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct NameRewrite {
    pub from: NamePattern,
    pub to: NamePattern,
}

/// A DNS name, or with `*.` every name below it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct NamePattern {
    pub name: Name,
    pub is_wildcard: bool,
}

impl NamePattern {
    fn parse(text: &str) -> Option<Self> {
        let suffix = text.strip_prefix("*.");
        let rest = suffix.unwrap_or(text).to_ascii_lowercase();
        if !rest
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        {
            return None;
        }
        let labels = rest.strip_suffix('.').unwrap_or(&rest).split('.');
        let name = match text {
            "." => Name::root(),
            _ => Name::from_labels(labels.map(str::as_bytes)).ok()?,
        };
        Some(Self {
            name,
            is_wildcard: suffix.is_some(),
        })
    }
}

impl<'de> Deserialize<'de> for NamePattern {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::parse(&text).ok_or_else(|| {
            serde::de::Error::custom(format!("expected a DNS name such as corp.example, found {text:?}"))
        })
    }
}

impl fmt::Display for NamePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", if self.is_wildcard { "*." } else { "" }, self.name)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct ResolverAddress(pub SocketAddr);

impl TryFrom<String> for ResolverAddress {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text
            .parse()
            .or_else(|_| text.parse().map(|ip| SocketAddr::new(ip, DNS_PORT)))
        {
            Ok(address) if address.port() != 0 && !address.ip().is_unspecified() => Ok(Self(address)),
            _ => Err(format!("expected an IP address with or without a port, found {text:?}")),
        }
    }
}

impl DnsConfig {
    /// Rejects entries that would have no effect or would loop. The error starts with the key.
    pub(super) fn validate(&self, cluster_domain: &str, own_addresses: &[IpAddr]) -> Result<(), String> {
        let cluster_domain = NamePattern::parse(cluster_domain);
        let is_own = |server: &ResolverAddress| server.0.port() == DNS_PORT && own_addresses.contains(&server.0.ip());
        let mut zones = HashSet::new();
        for ZoneForwarder { zone, servers } in &self.forwarders {
            let problem = if zone.is_wildcard {
                "needs no wildcard: a zone includes its subdomains"
            } else if !zones.insert(zone) {
                "is listed twice"
            } else if servers.is_empty() {
                "has no servers"
            } else if servers.iter().any(is_own) {
                "is forwarded to cluster DNS itself"
            } else if cluster_domain
                .as_ref()
                .is_some_and(|domain| domain.name.zone_of(&zone.name))
            {
                "is in the cluster domain, which is never forwarded"
            } else {
                continue;
            };
            return Err(format!("forwarders: {zone} {problem}"));
        }
        if let Some(host) = self.hosts.iter().find(|host| host.hostnames.is_empty()) {
            return Err(format!("hosts: {} has no hostnames", host.ip));
        }
        let mut names: HashSet<_> = self.hosts.iter().flat_map(|host| &host.hostnames).collect();
        for NameRewrite { from, to } in &self.rewrites {
            let problem = if !names.insert(from) {
                "already has a host entry or a rewrite"
            } else if to.is_wildcard && !from.is_wildcard {
                "has no wildcard, so its target cannot have one"
            } else if from == to {
                "is rewritten to itself"
            } else {
                continue;
            };
            return Err(format!("rewrites: {from} {problem}"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_entries_are_rejected() {
        let zone = |zone: &str, servers: &[&str]| json!({"zone": zone, "servers": servers});
        let rewrite = |from: &str, to: &str| json!({"from": from, "to": to});
        for (key, entries, expected) in [
            ("forwarders", vec![zone("a..b", &["::1"])], "expected a DNS name"),
            ("forwarders", vec![zone("", &["::1"])], "expected a DNS name"),
            ("forwarders", vec![zone("a", &["ns.example"])], "expected an IP address"),
            ("forwarders", vec![zone("*.a", &["::1"])], "needs no wildcard"),
            (
                "forwarders",
                vec![zone("a", &["::1"]), zone("A.", &["[::1]:54"])],
                "listed twice",
            ),
            ("forwarders", vec![zone("a", &[])], "no servers"),
            ("forwarders", vec![zone(".", &["10.96.0.10"])], "cluster DNS itself"),
            (
                "forwarders",
                vec![zone("svc.cluster.local", &["::1"])],
                "in the cluster domain",
            ),
            ("hosts", vec![json!({"ip": "::1", "hostnames": []})], "no hostnames"),
            ("rewrites", vec![rewrite("a.*.b", "c")], "expected a DNS name"),
            ("rewrites", vec![rewrite("a", "*.b")], "no wildcard"),
            ("rewrites", vec![rewrite("a", "a.")], "to itself"),
            ("rewrites", vec![rewrite("a", "b"), rewrite("a", "c")], "already has"),
        ] {
            let error = serde_json::from_value::<DnsConfig>(json!({key: entries}))
                .map_err(|error| error.to_string())
                .and_then(|config| config.validate("cluster.local", &[[10, 96, 0, 10].into()]))
                .expect_err(expected);
            assert!(error.contains(expected), "{error}");
        }
    }

    proptest! {
        #[test]
        fn accepted_patterns_round_trip(text in r"(\*\.)?[aB1_.*]{0,8}") {
            if let Some(pattern) = NamePattern::parse(&text) {
                prop_assert_eq!(NamePattern::parse(&pattern.to_string()), Some(pattern));
            }
        }
    }
}
