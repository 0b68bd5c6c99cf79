//! Static hosts and rewrites, which take precedence over cluster records and resolvers.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use hickory_proto::rr::rdata::{CNAME, PTR};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use super::{TTL, ZoneAnswer};
use crate::config::dns::{DnsConfig, NamePattern};

#[derive(Clone, Debug, Default)]
pub(super) struct NameOverrides {
    hosts: HashMap<NamePattern, BTreeSet<IpAddr>>,
    rewrites: HashMap<NamePattern, NamePattern>,
    /// The first hostname of each address, by its reverse name.
    pointers: HashMap<Name, Name>,
}

impl NameOverrides {
    pub(super) fn new(config: &DnsConfig) -> Self {
        let rewrites = config.rewrites.iter().cloned();
        let mut overrides = Self {
            rewrites: rewrites.map(|rewrite| (rewrite.from, rewrite.to)).collect(),
            ..Self::default()
        };
        for host in &config.hosts {
            for pattern in &host.hostnames {
                overrides.hosts.entry(pattern.clone()).or_default().insert(host.ip);
                if !pattern.is_wildcard {
                    overrides
                        .pointers
                        .entry(host.ip.into())
                        .or_insert_with(|| pattern.name.clone());
                }
            }
        }
        overrides
    }

    /// The answer of the most specific entry for `name`. A rewrite is answered as a CNAME.
    pub(super) fn answer(
        &self,
        name: &Name,
        kind: RecordType,
        cluster_domain: &Name,
        may_rewrite: bool,
    ) -> Option<ZoneAnswer> {
        if self.hosts.is_empty() && self.rewrites.is_empty() {
            return None;
        }
        let record = |data| Record::from_rdata(name.clone(), TTL, data);
        if kind == RecordType::PTR
            && let Some(host) = self.pointers.get(name)
        {
            return Some(ZoneAnswer::records(vec![record(RData::PTR(PTR(host.clone())))]));
        }
        let labels = name.iter().len();
        for skipped in 0..labels {
            let pattern = NamePattern {
                name: name.trim_to(labels - skipped),
                is_wildcard: skipped > 0,
            };
            if let Some(addresses) = self.hosts.get(&pattern) {
                let data = addresses.iter().map(|ip| RData::from(*ip));
                return Some(ZoneAnswer::records(
                    data.filter(|data| data.record_type() == kind).map(record).collect(),
                ));
            }
            if may_rewrite && let Some(to) = self.rewrites.get(&pattern) {
                let prefix = name.iter().take(if to.is_wildcard { skipped } else { 0 });
                return match Name::from_labels(prefix.chain(to.name.iter())) {
                    // The target of `*.example -> www.example` matches the wildcard too.
                    Ok(target) if target == *name => None,
                    Ok(target) => {
                        let record = Box::new(record(RData::CNAME(CNAME(target.clone()))));
                        Some(ZoneAnswer::Alias { record, target })
                    }
                    Err(_too_long) => Some(ZoneAnswer::NameError),
                };
            }
            // `*.corp.example` must not hide the cluster domain `k8s.corp.example`.
            if pattern.name == *cluster_domain {
                break;
            }
        }
        None
    }
}
