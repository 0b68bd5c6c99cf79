//! Finds pods by selector, and Services by pod, without scanning a namespace.

use std::sync::Arc;

use api::Object;
use api::core::v1::Service;
use api::labels::Selector;
use client::Cache;

use crate::cached_pod::CachedPod;
use crate::setup::NAMESPACE;

pub const LABEL: &str = "label";

fn index_value(namespace: &str, key: &str, value: &str) -> String {
    [namespace, "/", key, "=", value].concat()
}

pub fn of_pod(pod: &CachedPod) -> Vec<String> {
    let labels = pod.labels().iter();
    labels
        .map(|(key, value)| index_value(pod.namespace(), key, value))
        .collect()
}

/// One label of the selector is enough, since a selected pod has all of them.
pub(crate) fn of_service(service: &Service) -> Vec<String> {
    let labels = service.spec.iter().flat_map(|spec| &spec.selector).flatten().take(1);
    labels
        .map(|(key, value)| index_value(service.namespace(), key, value))
        .collect()
}

pub fn select_pods(pods: &Cache<CachedPod>, namespace: &str, selector: &Selector) -> Vec<Arc<CachedPod>> {
    let required = selector
        .required_labels()
        .map(|(key, value)| index_value(namespace, key, value));
    let mut found = match required.min_by_key(|label| pods.count_by_index(LABEL, label)) {
        Some(rarest) => pods.by_index(LABEL, &rarest),
        None => pods.by_index(NAMESPACE, namespace),
    };
    found.retain(|pod| selector.matches(pod.labels()));
    found
}
