//! Decides which pod CIDRs of other nodes are used. A wrong one would divert the traffic of other pods, or cut this
//! node off from the API servers, so that it never sees the correction.

use std::collections::BTreeSet;

use ipnet::IpNet;

/// Accepts CIDRs that are in the cluster CIDR and overlap none that it accepted before.
pub(crate) struct PodCidrFilter<'a> {
    own: &'a [IpNet],
    cluster: &'a [IpNet],
    accepted: BTreeSet<IpNet>,
}

impl<'a> PodCidrFilter<'a> {
    pub(crate) fn new(own: &'a [IpNet], cluster: &'a [IpNet]) -> Self {
        Self {
            own,
            cluster,
            accepted: own.iter().map(IpNet::trunc).collect(),
        }
    }

    pub(crate) fn accept(&mut self, cidr: IpNet) -> Result<(), String> {
        let cidr = cidr.trunc();
        // A setting that does not cover this node's own pods is incomplete, and must not take the pod network down.
        let mut own = self
            .own
            .iter()
            .filter(|own| own.addr().is_ipv6() == cidr.addr().is_ipv6());
        if self.is_outside_cluster(&cidr) && !own.any(|own| self.is_outside_cluster(own)) {
            return Err(format!("{cidr} is outside clusterCIDR"));
        }
        // The accepted CIDRs are disjoint, so only the neighbors in their order can overlap.
        let before = self.accepted.range(..cidr).next_back();
        let after = self.accepted.range(cidr..).next();
        if let Some(other) = before
            .into_iter()
            .chain(after)
            .find(|other| other.contains(&cidr) || cidr.contains(*other))
        {
            return Err(format!("{cidr} overlaps {other} of another node"));
        }
        self.accepted.insert(cidr);
        Ok(())
    }

    fn is_outside_cluster(&self, cidr: &IpNet) -> bool {
        !self.cluster.is_empty() && !self.cluster.iter().any(|cluster| cluster.contains(cidr))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cidrs(text: &str) -> Vec<IpNet> {
        text.split_whitespace().map(|cidr| cidr.parse().unwrap()).collect()
    }

    #[test]
    fn foreign_and_overlapping_cidrs_are_rejected() {
        let own = cidrs("10.0.1.0/24");
        for (cluster, claimed, expected) in [
            ("10.0.0.0/16", "192.0.2.1/32 fd00::/64 10.0.2.0/24", "10.0.2.0/24"),
            ("", "10.0.1.0/25 0.0.0.0/0 10.9.0.0/24", "10.9.0.0/24"),
            (
                "",
                "10.0.3.0/24 10.0.3.0/24 10.0.3.0/25 10.0.3.128/25 10.0.2.0/23",
                "10.0.3.0/24",
            ),
            ("10.244.0.0/16", "10.0.2.0/24 fd00::/64", "10.0.2.0/24"),
        ] {
            let cluster = cidrs(cluster);
            let mut filter = PodCidrFilter::new(&own, &cluster);
            let mut accepted = cidrs(claimed);
            accepted.retain(|cidr| filter.accept(*cidr).is_ok());
            assert_eq!(accepted, cidrs(expected), "{claimed}");
        }
    }
}
