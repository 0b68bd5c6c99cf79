//! Custom resources whose `Ready` condition is not true.

use std::collections::HashSet;

use futures_util::{StreamExt, stream};
use serde_json::Value;

use crate::findings::Findings;
use crate::json::Json;
use crate::source::{CONCURRENCY, Collection, Reader, TOO_LARGE, parse_trimmed};
use crate::{FixAction, ObjectRef, Problem};

/// Discovery, unlike the list of CustomResourceDefinitions, is small and open to every user.
const DISCOVERY: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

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
    let discovery = match reader.object_as("/apis", DISCOVERY).await {
        Ok(discovery) => discovery,
        Err(error) => return reader.failed("custom resources", &error),
    };
    let mut scans = Vec::new();
    for group in discovery["items"].items() {
        let mut seen = HashSet::new();
        for version in group["versions"].items() {
            for resource in version["resources"].items() {
                let (kind, version) = (resource["responseKind"]["kind"].text(), version["version"].text());
                let is_stored = resource["verbs"].items().iter().any(|verb| verb == "watch");
                let is_in_scope = match resource["scope"] == "Namespaced" {
                    // Keelson's namespaced kinds have no such condition, and the default roles may not list them.
                    true => group.name() != keelson_api::GROUP,
                    false => reader.namespace.is_empty(),
                };
                if seen.insert(kind) && is_stored && is_in_scope && is_custom(group.name(), version, kind) {
                    scans.push(scan(reader, format!("{}/{version}", group.name()), resource));
                }
            }
        }
    }
    let problems: Vec<Problem> = stream::iter(scans).buffered(CONCURRENCY).concat().await;
    problems.into_iter().for_each(|problem| findings.add(problem));
}

async fn scan(reader: &Reader<'_>, api_version: String, resource: &Value) -> Vec<Problem> {
    let kind = resource["responseKind"]["kind"].text();
    let collection = Collection::namespaced(&api_version, kind, resource["resource"].text());
    let mut problems = Vec::new();
    let mut visit = |text: &str| {
        if !text.contains("\"Ready\"") {
            return Ok(());
        }
        let object = parse_trimmed(text)?;
        let ready = object.condition("Ready");
        let is_failing = matches!(ready["status"].text(), "False" | "Unknown");
        if object[TOO_LARGE] == true || (is_failing && !reader.keep(object.namespace(), PROBLEM_BYTES)) {
            reader.too_large(collection, object.namespace());
        } else if is_failing {
            let summary = ready["reason"]
                .as_str()
                .map_or("is not ready".into(), |reason| format!("is not ready: {reason}"));
            let reference = ObjectRef::new(&api_version, kind, object.namespace(), object.name());
            problems.push(
                Problem::warning(reference, "NotReady", summary)
                    .condition(ready)
                    .about(&object)
                    .remedy("Check its events and the log of its operator.")
                    .fix(FixAction::Open),
            );
        }
        Ok(())
    };
    reader.scan(collection, &mut visit).await;
    problems
}
