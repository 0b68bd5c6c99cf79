//! Custom resources whose `Ready` condition is not true.

use std::collections::HashSet;

use futures_util::{StreamExt, stream};

use crate::discovery::{self, Discovery, Resource};
use crate::fields::items;
use crate::findings::Findings;
use crate::object::{Unreadable, metadata_of};
use crate::source::{CONCURRENCY, Collection, Reader, Trimmed, parse_trimmed};
use crate::{FixAction, ObjectRef, Problem, ReadError};

/// An estimate for a problem whose texts have their maximum length.
const PROBLEM_BYTES: usize = 4 << 10;

pub(crate) fn is_custom(group: &str, version: &str, kind: &str) -> bool {
    let has_own_rules = matches!(
        group,
        "gateway.networking.k8s.io" | "apiextensions.k8s.io" | "apiregistration.k8s.io"
    );
    !has_own_rules && unstructured::schema::for_kind(group, version, kind).is_none()
}

pub(crate) async fn check(reader: &Reader<'_>, findings: &mut Findings) {
    // Discovery, unlike the list of CustomResourceDefinitions, is small and open to every user.
    let body = reader.json("/apis", discovery::ACCEPT).await;
    let discovery = match body.and_then(|body| Discovery::parse(&body).map_err(ReadError::other)) {
        Ok(discovery) => discovery,
        Err(error) => return reader.failed("custom resources", &error),
    };
    let mut scans = Vec::new();
    let mut seen = HashSet::new();
    for (group, version, resource) in discovery.resources() {
        let kind = resource.kind();
        let is_stored = items(&resource.verbs).iter().any(|verb| verb == "watch");
        let is_in_scope = match resource.is_namespaced() {
            // Keelson's namespaced kinds have no such condition, and the default roles may not list them.
            true => group != keelson_api::GROUP,
            false => reader.namespace.is_empty(),
        };
        if seen.insert((group, kind)) && is_stored && is_in_scope && is_custom(group, version, kind) {
            scans.push(scan(reader, format!("{group}/{version}"), resource));
        }
    }
    let problems: Vec<Problem> = stream::iter(scans).buffered(CONCURRENCY).concat().await;
    problems.into_iter().for_each(|problem| findings.add(problem));
}

async fn scan(reader: &Reader<'_>, api_version: String, resource: &Resource) -> Vec<Problem> {
    let kind = resource.kind();
    let collection = Collection::namespaced(&api_version, kind, &resource.plural);
    let mut problems = Vec::new();
    let mut visit = |text: &str| {
        if !text.contains("\"Ready\"") {
            return Ok(());
        }
        let Trimmed {
            object, is_too_large, ..
        } = parse_trimmed(text)?;
        // A status of any other shape is valid too, so it has no type.
        let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
        let ready = conditions.find(|condition| condition["type"] == "Ready");
        let field = |name: &str| ready.and_then(|ready| ready[name].as_str());
        let is_failing = matches!(field("status"), Some("False" | "Unknown"));
        let identity = Unreadable::of(&object);
        if is_too_large || (is_failing && !reader.keep(identity.namespace(), PROBLEM_BYTES)) {
            reader.too_large(collection, identity.namespace());
        } else if is_failing {
            let summary = field("reason").map_or("is not ready".into(), |reason| format!("is not ready: {reason}"));
            let reference = ObjectRef::new(&api_version, kind, identity.namespace(), identity.name());
            problems.push(
                Problem::warning(reference, "NotReady", summary)
                    .since(field("lastTransitionTime").unwrap_or_default())
                    .detail(field("message").unwrap_or_default())
                    .about(&metadata_of(&object)?)
                    .remedy("Check its events and the log of its operator.")
                    .fix(FixAction::Open),
            );
        }
        Ok(())
    };
    reader.scan(collection, &mut visit).await;
    problems
}
