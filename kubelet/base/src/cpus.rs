//! CPU lists such as `0-1,4`.

pub type CpuSet = std::collections::BTreeSet<u16>;

pub fn format(cpus: &CpuSet) -> String {
    cpus.iter().map(u16::to_string).collect::<Vec<_>>().join(",")
}

/// `None` if the list is invalid.
pub fn parse(text: &str) -> Option<CpuSet> {
    let mut named = CpuSet::new();
    for part in text.split(',').filter(|_| !text.is_empty()) {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (first, last): (u16, u16) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
        if last < first {
            return None;
        }
        named.extend(first..=last);
    }
    Some(named)
}

#[cfg(test)]
mod tests {
    #[test]
    fn duplicate_cpus_are_counted_once() {
        for (text, expected) in [
            ("", Some(0)),
            ("3", Some(1)),
            ("0-1,4", Some(3)),
            ("0-3,2-4", Some(5)),
            ("1-0", None),
            ("0,", None),
            ("a", None),
        ] {
            assert_eq!(super::parse(text).map(|cpus| cpus.len()), expected, "{text}");
        }
    }
}
