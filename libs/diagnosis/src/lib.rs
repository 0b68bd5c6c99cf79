//! Finds the root causes of a cluster's problems, for the console and for `keelson why`.
//!
//! Everything is read through a [`Source`], which has the caller's permissions. The rules are pure functions of a
//! snapshot. They decide from the state of objects; an event only explains a problem that the state shows.

mod budget;
mod certificates;
mod control_plane;
mod custom;
mod findings;
#[cfg(test)]
mod growth_tests;
mod json;
mod pod;
mod ports;
mod report;
mod rules;
mod selector;
mod snapshot;
mod source;

use jiff::Timestamp;

use budget::CancelOnDrop;
use findings::Findings;
pub use report::{Fix, FixAction, LogRef, ObjectRef, Problem, Report, Severity, Tally, Unchecked};
pub use selector::volume_fits_node;
use snapshot::Snapshot;
use source::Reader;
pub use source::{Get, Permit, ReadError, Source};

/// A group of checks. They differ in cost, so the console repeats them at different intervals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// Nodes, workloads, Services, routes, volumes and webhooks.
    Resources,
    CustomResources,
    ControlPlane,
    Certificates,
}

impl Check {
    pub const ALL: [Self; 4] = [
        Self::Resources,
        Self::CustomResources,
        Self::ControlPlane,
        Self::Certificates,
    ];

    pub fn parse(name: &str) -> Option<Self> {
        match name {
            "resources" => Some(Self::Resources),
            "custom-resources" => Some(Self::CustomResources),
            "control-plane" => Some(Self::ControlPlane),
            "certificates" => Some(Self::Certificates),
            _ => None,
        }
    }
}

/// What to diagnose.
pub struct Scope<'a> {
    /// Empty for the whole cluster.
    pub namespace: &'a str,
    pub checks: &'a [Check],
    /// Keeps only the problems that the object with this kind and name causes or suffers from.
    pub object: Option<(&'a str, &'a str)>,
}

/// Whether a namespace or object name can be put in a URL as it is.
pub fn is_plain_name(name: &str) -> bool {
    name.len() <= 253
        && !name.starts_with('.')
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
}

/// Runs the checks. Whatever could not be read is listed in [`Report::unchecked`].
pub async fn diagnose(source: &dyn Source, scope: &Scope<'_>, now: Timestamp) -> Report {
    let reader = Reader::new(source, scope.namespace);
    let mut findings = Findings::default();
    if scope.checks.contains(&Check::Resources) {
        let snapshot = Snapshot::read(&reader, now).await;
        match evaluate(snapshot, &reader, source.permit()).await {
            Ok((found, suspects)) => {
                findings = found;
                ports::verify(&reader, suspects, &mut findings).await;
            }
            Err(error) => reader.unchecked("resources", &error.to_string()),
        }
    }
    if scope.checks.contains(&Check::CustomResources) {
        custom::check(&reader, &mut findings).await;
    }
    if scope.checks.contains(&Check::ControlPlane) && scope.namespace.is_empty() {
        control_plane::check(&reader, now, &mut findings).await;
    }
    if scope.checks.contains(&Check::Certificates) {
        certificates::check(&reader, now, &mut findings).await;
    }
    findings.into_report(scope, reader.into_unchecked())
}

/// Runs the rules on another thread. Dropping the future stops them.
async fn evaluate(
    snapshot: Snapshot,
    reader: &Reader<'_>,
    permit: Option<Permit>,
) -> Result<(Findings, Vec<ports::SuspectPort>), tokio::task::JoinError> {
    let budgets = snapshot.budgets.clone();
    let _cancel = CancelOnDrop(budgets.clone());
    let task = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        rules::evaluate(&snapshot)
    });
    let result = task.await;
    for namespace in budgets.exhausted() {
        reader.unchecked(
            &format!("namespace {namespace}"),
            "its objects are too many or too large to compare",
        );
    }
    result
}
