//! Merges and subtracts ranges of addresses and ports, because nft rejects a set whose elements overlap.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use ipnet::IpNet;

/// An address or a port.
pub(super) trait Discrete: Copy + Ord {
    /// The value this far away, if it exists in the same family.
    fn offset(self, distance: i8) -> Option<Self>;
}

impl Discrete for u16 {
    fn offset(self, distance: i8) -> Option<Self> {
        self.checked_add_signed(distance.into())
    }
}

impl Discrete for IpAddr {
    fn offset(self, distance: i8) -> Option<Self> {
        Some(match self {
            Self::V4(ip) => Ipv4Addr::from_bits(ip.to_bits().checked_add_signed(distance.into())?).into(),
            Self::V6(ip) => Ipv6Addr::from_bits(ip.to_bits().checked_add_signed(distance.into())?).into(),
        })
    }
}

pub(super) fn parse_cidr(text: &str) -> Option<RangeInclusive<IpAddr>> {
    let network: IpNet = text.parse().ok()?;
    Some(network.network()..=network.broadcast())
}

/// The same values as sorted ranges that neither overlap nor touch.
pub(super) fn merge<T: Discrete>(mut ranges: Vec<RangeInclusive<T>>) -> Vec<RangeInclusive<T>> {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_unstable_by_key(|range| *range.start());
    ranges.dedup_by(|next, kept| {
        let touches = next.start() <= kept.end() || kept.end().offset(1) == Some(*next.start());
        if touches {
            *kept = *kept.start()..=*kept.end().max(next.end());
        }
        touches
    });
    ranges
}

/// Whether a result of [`merge`] includes a value.
pub(super) fn contains<T: Discrete>(ranges: &[RangeInclusive<T>], value: T) -> bool {
    let index = ranges.partition_point(|range| *range.end() < value);
    ranges.get(index).is_some_and(|range| range.contains(&value))
}

pub(super) fn subtract<T: Discrete>(
    whole: &RangeInclusive<T>,
    mut holes: Vec<RangeInclusive<T>>,
) -> Vec<RangeInclusive<T>> {
    holes.retain(|hole| hole.start() <= whole.end() && hole.end() >= whole.start());
    let mut remaining = Vec::new();
    let mut next = Some(*whole.start());
    for hole in merge(holes) {
        remaining.extend(next.zip(hole.start().offset(-1)).map(|(first, last)| first..=last));
        next = hole.end().offset(1);
    }
    remaining.extend(next.map(|first| first..=*whole.end()));
    remaining.retain(|range| !range.is_empty());
    remaining
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn range() -> impl Strategy<Value = RangeInclusive<u16>> {
        let port = || prop_oneof![0..10_u16, 65_526..=u16::MAX];
        (port(), port()).prop_map(|(first, last)| first..=last)
    }

    proptest! {
        #[test]
        fn subtraction_keeps_the_values_outside_the_holes(whole in range(), holes in prop::collection::vec(range(), 0..5)) {
            let remaining = subtract(&whole, holes.clone());
            for port in (0..12).chain(65_524..=u16::MAX) {
                let expected = whole.contains(&port) && !holes.iter().any(|hole| hole.contains(&port));
                prop_assert_eq!(contains(&remaining, port), expected);
            }
        }
    }
}
