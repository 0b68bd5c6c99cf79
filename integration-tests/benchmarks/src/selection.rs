//! Every benchmark, and which of them a command line selects.

use anyhow::{Context, Result};
use tokio::runtime::Runtime;

use crate::server::Implementation::{Keelson, Upstream};
use crate::{
    baseline, comparison, daemons, dns, endpoint_change, failover, gateway, large_store, load_test, members, node_cost,
    pod_startup, restart, volume_backup, volume_move,
};

#[derive(Clone, Copy, Debug)]
pub enum Needs {
    Nothing,
    Root,
    /// A process in a network namespace of its own.
    Namespace,
}

pub type Benchmark = (&'static str, Needs, fn(&Runtime) -> Result<()>);

#[rustfmt::skip]
const BY_DEFAULT: &[Benchmark] = &[
    ("comparison", Needs::Namespace, |runtime| runtime.block_on(comparison::run())),
    ("one-member", Needs::Namespace, |runtime| runtime.block_on(members::run(1))),
    ("three-members", Needs::Namespace, |runtime| runtime.block_on(members::run(3))),
    ("restart", Needs::Namespace, |runtime| runtime.block_on(restart::run())),
    ("large-store", Needs::Nothing, |runtime| runtime.block_on(large_store::run())),
    ("daemons", Needs::Nothing, daemons::measure),
    ("pods", Needs::Root, |runtime| runtime.block_on(pod_startup::run())),
    ("node-cost", Needs::Root, |runtime| runtime.block_on(node_cost::run())),
    ("dns", Needs::Root, |runtime| runtime.block_on(dns::run())),
    ("endpoint-change", Needs::Root, |runtime| runtime.block_on(endpoint_change::run())),
    ("gateway", Needs::Namespace, |runtime| runtime.block_on(gateway::measure(gateway::requests))),
    ("gateway-transfers", Needs::Namespace, |runtime| runtime.block_on(gateway::measure(gateway::transfers))),
];
/// These need a second build, much disk space or much time, or repeat a part of another.
#[rustfmt::skip]
const ON_REQUEST: &[Benchmark] = &[
    ("apiserver", Needs::Namespace, |runtime| runtime.block_on(comparison::keelson_only())),
    ("baseline", Needs::Namespace, |runtime| runtime.block_on(baseline::run())),
    ("load", Needs::Namespace, |runtime| runtime.block_on(load_test::run(Keelson))),
    ("load-upstream", Needs::Namespace, |runtime| runtime.block_on(load_test::run(Upstream))),
    ("failover", Needs::Nothing, |_| failover::measure()),
    ("volume-move", Needs::Nothing, |_| volume_move::measure()),
    ("volume-backup", Needs::Nothing, |_| volume_backup::measure()),
];

pub fn find(wanted: &str) -> Result<Benchmark> {
    let all = || BY_DEFAULT.iter().chain(ON_REQUEST).copied();
    all().find(|(name, ..)| *name == wanted).with_context(|| {
        let names = Vec::from_iter(all().map(|(name, ..)| name));
        format!("unknown benchmark {wanted:?}; choose from {}", names.join(", "))
    })
}

/// An argument may hold several names, separated by commas.
pub fn select(arguments: &[&str]) -> Result<Vec<Benchmark>> {
    if arguments.is_empty() {
        return Ok(BY_DEFAULT.to_vec());
    }
    let names = arguments.iter().flat_map(|argument| argument.split_terminator(','));
    names.map(find).collect()
}

#[cfg(test)]
mod tests {
    use super::select;

    #[test]
    fn names_are_split_and_checked() {
        let names = |arguments: &[&str]| Vec::from_iter(select(arguments).unwrap().into_iter().map(|(name, ..)| name));
        assert_eq!(names(&["dns,pods,", "load"]), ["dns", "pods", "load"]);
        let error = select(&["dns", "pod"]).unwrap_err().to_string();
        assert!(error.starts_with("unknown benchmark \"pod\"; choose from comparison, "));
        let by_default = names(&[]);
        assert!(by_default.contains(&"gateway") && !by_default.contains(&"load"));
    }
}
