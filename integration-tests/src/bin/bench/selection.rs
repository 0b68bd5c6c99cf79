//! Which benchmarks a command line selects.

use anyhow::{Result, bail};

use crate::gateway;

const BY_DEFAULT: &[&str] = &[
    "comparison",
    "three-members",
    "restart",
    "nodes",
    "extensions",
    "scheduling",
    "large-cluster",
    "large-store",
    "daemons",
    "pods",
    "node-cost",
    "dns",
    "endpoint-change",
];
/// These need a second build, much disk space or much time, or repeat a part of another.
const ON_REQUEST: &[&str] = &[
    "apiserver",
    "baseline",
    "load",
    "load-upstream",
    "failover",
    "volume-move",
    "volume-backup",
];

/// An argument may hold several names, separated by commas.
pub fn select<'a>(arguments: &[&'a str]) -> Result<Vec<&'a str>> {
    let by_default = [BY_DEFAULT, &gateway::BENCHMARKS].concat();
    if arguments.is_empty() {
        return Ok(by_default);
    }
    let known = [&by_default, ON_REQUEST].concat();
    let names = Vec::from_iter(arguments.iter().flat_map(|argument| argument.split_terminator(',')));
    if let Some(unknown) = names.iter().find(|name| !known.contains(name)) {
        bail!("unknown benchmark {unknown:?}; choose from {}", known.join(", "));
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::select;

    #[test]
    fn names_are_split_and_checked() {
        assert_eq!(select(&["dns,pods,", "load"]).unwrap(), ["dns", "pods", "load"]);
        let error = select(&["dns", "pod"]).unwrap_err().to_string();
        assert!(error.starts_with("unknown benchmark \"pod\"; choose from comparison, "));
        let by_default = select(&[]).unwrap();
        assert!(by_default.contains(&"gateway") && !by_default.contains(&"load"));
    }
}
