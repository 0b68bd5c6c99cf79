//! The rules. Causes run before their symptoms, so that a symptom joins its cause instead of becoming a problem.

mod cluster;
mod containers;
mod network_policies;
mod pods;
mod routes;
mod scheduling;
mod services;
mod storage;
mod workloads;

use crate::findings::Findings;
use crate::ports::SuspectPort;
use crate::snapshot::Snapshot;
use crate::{ObjectRef, Tally};

/// Seconds for a controller to react, before its silence is a problem.
const REACTION_SECONDS: i64 = 5;
/// Seconds for work that shows no error, such as starting a pod, before it counts as stuck.
const PROGRESS_SECONDS: i64 = 60;

pub(crate) fn evaluate(snapshot: &Snapshot) -> (Findings, Vec<SuspectPort>) {
    let mut findings = Findings::new(snapshot.budgets.clone());
    cluster::nodes(snapshot, &mut findings);
    storage::check(snapshot, &mut findings);
    pods::check(snapshot, &mut findings);
    workloads::check(snapshot, &mut findings);
    let backends = routes::check(snapshot, &mut findings);
    let mut suspects = services::check(snapshot, &backends, &mut findings);
    cluster::extensions(snapshot, &mut findings);
    cluster::deletions(snapshot, &mut findings);
    tally(snapshot, &mut findings);
    suspects.retain(|suspect| !snapshot.budgets.is_exhausted(&suspect.pod.namespace));
    (findings.without_incomplete(), suspects)
}

fn tally(snapshot: &Snapshot, findings: &mut Findings) {
    let count = |states: Vec<bool>| Tally {
        healthy: states.iter().filter(|is_healthy| **is_healthy).count(),
        total: states.len(),
    };
    for kind in ["Node", "Deployment", "PersistentVolumeClaim"]
        .into_iter()
        .filter(|kind| snapshot.knows(kind))
    {
        let tally = count(
            snapshot
                .all(kind)
                .map(|object| !findings.involves(&ObjectRef::of(object)))
                .collect(),
        );
        findings.tallies.insert(kind, tally);
    }
    if snapshot.has_all_pods {
        let active = snapshot.pods().filter(|pod| pod.is_active());
        findings
            .tallies
            .insert("Pod", count(active.map(|pod| pod.is_ready()).collect()));
    }
}
