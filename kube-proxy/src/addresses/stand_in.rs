//! Decides which node announces a virtual IP while the Leases cannot be read, without I/O or a clock.
//!
//! The last known holder keeps it, or if that node is unreachable, the best reachable candidate stands in. This node may
//! be the one that is cut off, so it must first ask on the link whether another still answers for the IP. The Lease
//! applies again as soon as it can be read.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::candidates::VipCandidates;

#[derive(Debug, Default)]
pub(super) struct StandIns {
    /// As of the last list.
    holders: BTreeMap<IpAddr, String>,
    /// The IPs that another node turned out to announce. Repeated probes would eventually meet packet loss.
    declined: BTreeSet<IpAddr>,
    /// The nodes that were unreachable at the last decision.
    unreachable: BTreeSet<String>,
}

impl StandIns {
    pub(super) fn record_holders(&mut self, holders: &BTreeMap<IpAddr, String>) {
        self.holders.clone_from(holders);
        self.declined.clear();
    }

    pub(super) fn holders(&self) -> BTreeSet<String> {
        self.holders.values().cloned().collect()
    }

    /// Leaves an IP to another node, until the unreachable nodes change.
    pub(super) fn decline(&mut self, address: IpAddr) {
        self.declined.insert(address);
    }

    /// Leaves an IP to another node that claims it, unless `own` is its holder. That node keeps asking, because the other
    /// may have given way at the same moment.
    pub(super) fn give_way(&mut self, own: &str, address: IpAddr) {
        if self.holders.get(&address).is_none_or(|holder| holder != own) {
            self.decline(address);
        }
    }

    /// The IPs that the node `own` should announce, unless another does. The cluster has `node_count` nodes.
    pub(super) fn decide(
        &mut self,
        own: &str,
        node_count: usize,
        vip_candidates: &VipCandidates,
        unreachable: &BTreeSet<String>,
    ) -> BTreeSet<IpAddr> {
        if self.unreachable != *unreachable {
            self.unreachable.clone_from(unreachable);
            self.declined.clear();
        }
        // A node that has lost most of the others is probably the one that is cut off. It would hear no answers, take every
        // address, and compete with their holders when it returns.
        let is_cut_off = unreachable.len() * 2 > node_count;
        let mut addresses = BTreeSet::new();
        for (address, holder) in self.holders.iter().filter(|(_, holder)| !is_cut_off || *holder == own) {
            let candidates = vip_candidates
                .get(address)
                .into_iter()
                .flatten()
                .map(|candidate| &candidate.node);
            let mut succession = std::iter::once(holder).chain(candidates.clone());
            let is_first = succession
                .find(|node| !unreachable.contains(*node))
                .is_some_and(|node| node == own);
            if is_first && candidates.clone().any(|node| node == own) && !self.declined.contains(address) {
                addresses.insert(*address);
            }
        }
        addresses
    }
}

#[cfg(test)]
mod tests {
    use super::super::election::tests::{ADDRESS, places};
    use super::*;

    #[test]
    fn first_reachable_candidate_stands_in_for_the_holder() {
        let candidates = places("abc", "");
        let [first, second, holder] = [0, 1, 2].map(|rank| candidates[&ADDRESS][rank].node.clone());
        let mut stand_ins = StandIns::default();
        stand_ins.record_holders(&[(ADDRESS, holder.clone())].into());
        let announcers = |stand_ins: &mut StandIns, unreachable: &[&String]| {
            let unreachable = unreachable.iter().copied().cloned().collect();
            let mut nodes = vec![&first, &second, &holder];
            nodes.retain(|node| !stand_ins.decide(node, 5, &candidates, &unreachable).is_empty());
            nodes
        };
        assert_eq!(announcers(&mut stand_ins, &[&first]), [&holder]);
        assert_eq!(announcers(&mut stand_ins, &[&holder]), [&first]);
        stand_ins.decline(ADDRESS);
        assert!(announcers(&mut stand_ins, &[&holder]).is_empty());
        assert_eq!(announcers(&mut stand_ins, &[&holder, &first]), [&second]);
        let ineligible = stand_ins.decide(&holder, 5, &VipCandidates::new(), &BTreeSet::new());
        assert!(ineligible.is_empty());
    }

    #[test]
    fn node_that_is_cut_off_stands_in_for_none_and_a_holder_keeps_asking() {
        let candidates = places("abc", "");
        let [first, second, holder] = [0, 1, 2].map(|rank| candidates[&ADDRESS][rank].node.clone());
        let mut stand_ins = StandIns::default();
        stand_ins.record_holders(&[(ADDRESS, holder.clone())].into());
        let others = [second.clone(), holder.clone()].into();
        assert!(stand_ins.decide(&first, 3, &candidates, &others).is_empty());
        let others = [first, second].into();
        assert_eq!(stand_ins.decide(&holder, 3, &candidates, &others), [ADDRESS].into());
        stand_ins.give_way(&holder, ADDRESS);
        assert_eq!(stand_ins.decide(&holder, 3, &candidates, &others), [ADDRESS].into());
    }
}
