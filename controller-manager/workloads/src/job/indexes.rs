//! Sets of completion indexes in the format of a Job's status: `0,2-4`.

use std::fmt;

/// Sorted, non-adjacent intervals.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct IndexSet(Vec<(i32, i32)>);

impl IndexSet {
    /// Parses a set, dropping invalid parts and indexes at or above `completions`.
    pub(crate) fn parse(text: &str, completions: i32) -> IndexSet {
        let interval = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let first = first.parse().ok()?;
            let last = last.parse::<i32>().ok()?;
            Some((first, last.min(completions - 1))).filter(|(first, last)| first <= last)
        };
        IndexSet::from_intervals(text.split(',').filter_map(interval).collect())
    }

    fn from_intervals(mut intervals: Vec<(i32, i32)>) -> IndexSet {
        intervals.sort_unstable();
        let mut merged: Vec<(i32, i32)> = Vec::new();
        for (first, last) in intervals {
            match merged.last_mut().filter(|before| first <= before.1.saturating_add(1)) {
                Some(before) => before.1 = before.1.max(last),
                None => merged.push((first, last)),
            }
        }
        IndexSet(merged)
    }

    /// A copy with these indexes added.
    pub(crate) fn with(&self, indexes: impl IntoIterator<Item = i32>) -> IndexSet {
        let new = indexes.into_iter().map(|index| (index, index));
        IndexSet::from_intervals(self.0.iter().copied().chain(new).collect())
    }

    pub(crate) fn union(&self, other: &IndexSet) -> IndexSet {
        IndexSet::from_intervals(self.0.iter().chain(&other.0).copied().collect())
    }

    pub(crate) fn contains(&self, index: i32) -> bool {
        let after = self.0.partition_point(|(first, _)| *first <= index);
        after > 0 && self.0[after - 1].1 >= index
    }

    pub(crate) fn total(&self) -> i32 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    /// How many indexes two sets have in common.
    pub(crate) fn intersection_size(&self, other: &IndexSet) -> i32 {
        self.total() + other.total() - self.union(other).total()
    }

    /// The first `count` indexes below `completions` that are not in the set.
    pub(crate) fn missing(&self, count: usize, completions: i32) -> Vec<i32> {
        let end = std::iter::once((completions, completions));
        let mut from = 0;
        let gaps = self.0.iter().copied().chain(end).flat_map(|(first, last)| {
            let gap = from..first.min(completions);
            from = last.saturating_add(1);
            gap
        });
        gaps.take(count).collect()
    }
}

impl fmt::Display for IndexSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, (first, last)) in self.0.iter().enumerate() {
            let comma = if position > 0 { "," } else { "" };
            match last - first {
                0 => write!(f, "{comma}{first}")?,
                1 => write!(f, "{comma}{first},{last}")?,
                _ => write!(f, "{comma}{first}-{last}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_sets_parse_merge_and_format() {
        let set = IndexSet::parse("0,2-4,x,9-12", 11);
        assert_eq!((set.to_string().as_str(), set.total()), ("0,2-4,9,10", 6));
        assert_eq!(
            [0, 1, 4, 5, 10, 11].map(|index| set.contains(index)),
            [true, false, true, false, true, false]
        );
        assert_eq!(set.with([1, 6]).to_string(), "0-4,6,9,10");
        assert_eq!(set.missing(10, 11), [1, 5, 6, 7, 8]);
        assert_eq!(set.missing(2, 11), [1, 5]);
        assert_eq!(IndexSet::default().missing(3, 2), [0, 1]);
        assert_eq!(set.intersection_size(&IndexSet::parse("3-9", 11)), 3);
    }
}
