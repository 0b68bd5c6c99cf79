//! Hostname patterns and their precedence.

use std::collections::BTreeMap;

/// A hostname pattern, in lower case.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum HostPattern {
    /// Any host.
    #[default]
    All,
    /// Subdomains at any depth, stored as `.example.com`.
    Below(String),
    /// Exactly this host.
    One(String),
}

impl HostPattern {
    /// Parses `*.example.com`, `example.com` or an empty string.
    pub(crate) fn parse(text: &str) -> Self {
        let text = text.to_ascii_lowercase();
        match text.strip_prefix('*') {
            _ if text.is_empty() => Self::All,
            Some("") => Self::All,
            Some(below) => Self::Below(below.to_owned()),
            None => Self::One(text),
        }
    }

    pub(crate) fn matches(&self, host: &str) -> bool {
        match self {
            Self::All => true,
            Self::Below(below) => host.len() > below.len() && host.ends_with(below.as_str()),
            Self::One(one) => one == host,
        }
    }

    /// The host, the suffix with its leading dot, or an empty string.
    pub(crate) fn key(&self) -> &str {
        match self {
            Self::All => "",
            Self::Below(name) | Self::One(name) => name,
        }
    }

    /// Greater for more specific patterns: exact before wildcard, then the longer name.
    pub(crate) fn specificity(&self) -> (bool, usize) {
        match self {
            Self::All => (false, 0),
            Self::Below(below) => (false, below.len()),
            Self::One(one) => (true, one.len()),
        }
    }

    /// The hosts that both patterns match.
    pub(crate) fn intersection<'a>(&'a self, other: &'a Self) -> Option<&'a Self> {
        match (self, other) {
            (Self::All, _) => Some(other),
            (_, Self::All) => Some(self),
            (Self::One(one), many) => many.matches(one).then_some(self),
            (many, Self::One(one)) => many.matches(one).then_some(other),
            (Self::Below(a), Self::Below(b)) => match (a.ends_with(b.as_str()), b.ends_with(a.as_str())) {
                (true, _) => Some(self),
                (_, true) => Some(other),
                _ => None,
            },
        }
    }
}

/// The [keys](HostPattern::key) of the patterns that cover a host or another key, most specific first.
pub(crate) fn covering_keys(host: &str) -> impl Iterator<Item = &str> {
    /// A client can send a much longer host, and hashing each of its suffixes would take quadratic time.
    const MAX_HOSTNAME_LENGTH: usize = 253;
    let dots = host.match_indices('.').map(|(at, _)| at);
    let starts = dots.chain([host.len()]).filter(|at| *at > 0);
    std::iter::once(0)
        .chain(starts)
        .map(|at| &host[at..])
        .filter(|key| key.len() <= MAX_HOSTNAME_LENGTH)
}

/// Patterns by their reversed key, so that those under one wildcard are adjacent.
#[derive(Debug, Default)]
pub(crate) struct HostSet(BTreeMap<Vec<u8>, HostPattern>);

impl HostSet {
    pub(crate) fn insert(&mut self, pattern: &HostPattern) {
        self.0.insert(pattern.key().bytes().rev().collect(), pattern.clone());
    }

    /// A member that has a host in common with `pattern`.
    pub(crate) fn overlapping(&self, pattern: &HostPattern) -> Option<&HostPattern> {
        let key: Vec<u8> = pattern.key().bytes().rev().collect();
        let narrower = self.0.range(key.clone()..).next().map(|(_, member)| member);
        let label_ends = (0..key.len()).filter(|end| *end == 0 || key[end - 1] == b'.');
        let wider = label_ends.filter_map(|end| self.0.get(&key[..end]));
        wider
            .chain(narrower)
            .find(|member| member.intersection(pattern).is_some())
    }
}

impl std::fmt::Display for HostPattern {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::All => f.write_str("*"),
            Self::Below(below) => write!(f, "*{below}"),
            Self::One(one) => f.write_str(one),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_matches_any_depth_but_not_the_apex() {
        let hosts = HostPattern::parse("*.Example.com");
        for (host, expected) in [
            ("a.example.com", true),
            ("a.b.example.com", true),
            ("example.com", false),
            ("badexample.com", false),
        ] {
            assert_eq!(hosts.matches(host), expected, "{host}");
        }
    }

    /// The specification's examples, and similar cases.
    #[test]
    fn intersection_is_the_narrower_pattern() {
        for (a, b, expected) in [
            ("", "a.test", Some("a.test")),
            ("*.test", "a.test", Some("a.test")),
            ("*.test", "*.a.test", Some("*.a.test")),
            ("*.a.test", "*.b.test", None),
            ("*.a.test", "a.test", None),
            ("a.test", "b.test", None),
            ("a.test", "a.test", Some("a.test")),
        ] {
            let (a, b) = (HostPattern::parse(a), HostPattern::parse(b));
            for both in [a.intersection(&b), b.intersection(&a)] {
                assert_eq!(both.map(|hosts| hosts.to_string()).as_deref(), expected, "{a} {b}");
            }
        }
    }

    #[test]
    fn set_finds_the_same_overlaps_as_a_scan() {
        let patterns = ["", "*.test", "a.test", "aa.test", "*.a.test", "b.a.test", "b.org"].map(HostPattern::parse);
        for mask in 0..1 << patterns.len() {
            let members = || {
                (0..patterns.len())
                    .filter(|bit| (mask >> bit) & 1 == 1)
                    .map(|bit| &patterns[bit])
            };
            let mut set = HostSet::default();
            members().for_each(|member| set.insert(member));
            for pattern in &patterns {
                let expected = members().any(|member| member.intersection(pattern).is_some());
                assert_eq!(set.overlapping(pattern).is_some(), expected, "{pattern} in {set:?}");
            }
        }
    }
}
