//! The labels and annotations that upstream's kubelet puts on sandboxes and containers. A restarted kubelet finds its
//! containers by them.

use crate::pod_source::SOURCE_ANNOTATION;
use api::core::v1::{Container, Pod};
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, HashMap};

pub const POD_NAME: &str = "io.kubernetes.pod.name";
pub const POD_NAMESPACE: &str = "io.kubernetes.pod.namespace";
pub const POD_UID: &str = "io.kubernetes.pod.uid";
pub const CONTAINER_NAME: &str = "io.kubernetes.container.name";
/// Hash of the container's definition.
pub(crate) const HASH: &str = "io.kubernetes.container.hash";
pub(crate) const RESTART_COUNT: &str = "io.kubernetes.container.restartCount";
/// Path of the termination message inside the container.
pub(crate) const TERMINATION_PATH: &str = "io.kubernetes.container.terminationMessagePath";
/// `File` or `FallbackToLogsOnError`.
pub(crate) const TERMINATION_POLICY: &str = "io.kubernetes.container.terminationMessagePolicy";
const PORTS: &str = "io.kubernetes.container.ports";
const PRE_STOP: &str = "io.kubernetes.container.preStopHandler";
/// The pod's `terminationGracePeriodSeconds`.
pub(crate) const GRACE: &str = "io.kubernetes.pod.terminationGracePeriod";

/// Labels that identify the pod.
pub(crate) fn pod_identity(pod: &Pod) -> HashMap<String, String> {
    let meta = &pod.metadata;
    [
        (POD_NAME, meta.name.as_deref()),
        (POD_NAMESPACE, meta.namespace.as_deref()),
        (POD_UID, meta.uid.as_deref()),
    ]
    .into_iter()
    .map(|(key, value)| (key.to_owned(), value.unwrap_or_default().to_owned()))
    .collect()
}

/// Labels of a sandbox: the pod's own and those that identify it.
pub(crate) fn sandbox_labels(pod: &Pod) -> HashMap<String, String> {
    let mut labels = to_hash_map(pod.metadata.labels.as_ref());
    labels.extend(pod_identity(pod));
    labels
}

/// Annotations of a sandbox: the pod's own and its config source.
pub(crate) fn sandbox_annotations(pod: &Pod) -> HashMap<String, String> {
    let mut annotations = to_hash_map(pod.metadata.annotations.as_ref());
    annotations
        .entry(SOURCE_ANNOTATION.to_owned())
        .or_insert_with(|| "api".into());
    annotations
}

pub(crate) fn container_labels(pod: &Pod, container: &str) -> HashMap<String, String> {
    let mut labels = pod_identity(pod);
    labels.insert(CONTAINER_NAME.into(), container.to_owned());
    labels
}

pub fn container_annotations(pod: &Pod, container: &Container, attempt: u32) -> HashMap<String, String> {
    let mut annotations = HashMap::new();
    annotations.insert(HASH.to_owned(), format!("{:x}", hash(container)));
    annotations.insert(RESTART_COUNT.to_owned(), attempt.to_string());
    annotations.insert(TERMINATION_PATH.to_owned(), termination_path(container).to_owned());
    let policy = container.termination_message_policy.as_deref().unwrap_or("File");
    annotations.insert(TERMINATION_POLICY.to_owned(), policy.to_owned());
    if let Some(grace) = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds) {
        annotations.insert(GRACE.to_owned(), grace.to_string());
    }
    let hook = container
        .lifecycle
        .as_ref()
        .and_then(|lifecycle| lifecycle.pre_stop.as_ref());
    if let Some(text) = hook.and_then(|hook| serde_json::to_string(hook).ok()) {
        annotations.insert(PRE_STOP.to_owned(), text);
    }
    if let Some(text) = container
        .ports
        .as_ref()
        .and_then(|ports| serde_json::to_string(ports).ok())
    {
        annotations.insert(PORTS.to_owned(), text);
    }
    annotations
}

/// The path to which the container writes its termination message.
pub fn termination_path(container: &Container) -> &str {
    container
        .termination_message_path
        .as_deref()
        .unwrap_or("/dev/termination-log")
}

/// Hashes the fields that require a new container: name and image, as upstream since 1.31 (resources can change in
/// place, and everything else is immutable). The value equals upstream's, so that either kubelet can adopt the other's
/// containers: FNV-1a of Go's rendering of this JSON's bytes.
pub fn hash(container: &Container) -> u64 {
    let json = serde_json::json!({"image": container.image.as_deref().unwrap_or_default(), "name": container.name});
    let bytes: Vec<String> = json.to_string().bytes().map(|byte| byte.to_string()).collect();
    api::names::fnv1a(format!("([]uint8)[{}]", bytes.join(" ")).as_bytes()).into()
}

/// Whether `found` is this definition's hash, in the current or the legacy scheme.
pub fn is_hash_of(container: &Container, found: u64) -> bool {
    found == hash(container) || found == legacy_hash(container)
}

fn legacy_hash(container: &Container) -> u64 {
    let mut digest = Sha256::new();
    digest.update(container.name.as_bytes());
    digest.update([0]);
    digest.update(container.image.as_deref().unwrap_or_default().as_bytes());
    let bytes = digest.finalize();
    bytes.iter().take(8).fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

fn to_hash_map(map: Option<&BTreeMap<String, String>>) -> HashMap<String, String> {
    map.into_iter()
        .flatten()
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_with_legacy_hash_are_kept_until_the_image_changes() {
        let web = |image: &str| Container {
            name: "web".into(),
            image: Some(image.into()),
            ..Container::default()
        };
        for found in [hash(&web("nginx")), 0xa437_0b61_bbb8_6a37] {
            assert!(
                is_hash_of(&web("nginx"), found) && !is_hash_of(&web("nginx:2"), found),
                "{found:x}"
            );
        }
    }
}
