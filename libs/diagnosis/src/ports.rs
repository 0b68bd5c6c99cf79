//! Tests the backend ports that no readiness probe tests. Objects cannot show whether an application listens on a port,
//! or only on loopback.

use api::messages::{ADDRESS_NOT_ALLOWED, DEADLINE_EXCEEDED, DIAL_TCP, PROXY_FAILED};
use futures_util::future::join_all;

use crate::findings::Findings;
use crate::source::Reader;
use crate::{ObjectRef, Problem, ReadError, Scope};

const MAX_PROBES: usize = 32;
const UNCHECKED: &str = "backend ports without a readiness probe";

pub(crate) struct SuspectPort {
    pub pod: ObjectRef,
    pub port: i32,
    /// The pod declares ports, but not this one.
    pub is_likely_wrong: bool,
    /// What to report if the pod refuses the connection.
    pub problem: Problem,
}

pub(crate) async fn verify(
    reader: &Reader<'_>,
    scope: &Scope<'_>,
    mut suspects: Vec<SuspectPort>,
    findings: &mut Findings,
) {
    suspects.retain(|suspect| scope.covers(&suspect.problem));
    suspects.sort_by_key(|suspect| !suspect.is_likely_wrong);
    if suspects.len() > MAX_PROBES {
        suspects.truncate(MAX_PROBES);
        reader.unchecked(UNCHECKED, &format!("only {MAX_PROBES} are tested at once"));
    }
    let mut probes = Vec::new();
    for SuspectPort { pod, port, .. } in &suspects {
        let path = format!(
            "/api/v1/namespaces/{}/pods/{}:{port}/proxy/.well-known/keelson-port-check",
            pod.namespace, pod.name
        );
        probes.push(async move { reader.proxied(&path, 2).await.map(drop) });
    }
    for (result, suspect) in join_all(probes).await.into_iter().zip(suspects) {
        let Err(error) = result else { continue };
        if error.is_connection_refused() {
            findings.add(suspect.problem);
        } else if !has_connected(&error) {
            reader.failed(UNCHECKED, &error);
        }
    }
}

/// Any status of the application shows that it listens, and so does a reply that is not HTTP.
fn has_connected(error: &ReadError) -> bool {
    let failures = [
        DIAL_TCP,
        PROXY_FAILED,
        DEADLINE_EXCEEDED,
        "pods/proxy",
        ADDRESS_NOT_ALLOWED,
    ];
    !matches!(error.code, 0 | 429) && !failures.iter().any(|failure| error.message.contains(failure))
}
