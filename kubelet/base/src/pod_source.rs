//! A pod's source. Pods from files on the node are static, and appear in the API as mirror pods.

use api::core::v1::Pod;
use std::sync::Arc;

/// `api`, or `file`.
pub const SOURCE_ANNOTATION: &str = "kubernetes.io/config.source";
/// The hash of a static pod's manifest.
pub const HASH_ANNOTATION: &str = "kubernetes.io/config.hash";
/// On mirror pods: the hash of their static pod.
pub const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

fn annotation<'a>(pod: &'a Pod, key: &str) -> Option<&'a str> {
    pod.metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

pub fn is_static(pod: &Pod) -> bool {
    annotation(pod, SOURCE_ANNOTATION).is_some_and(|source| source != "api") && !is_mirror(pod)
}

pub fn is_mirror(pod: &Pod) -> bool {
    annotation(pod, MIRROR_ANNOTATION).is_some()
}

/// Ensures that a pod from the API is never treated as static, whatever its annotations claim.
pub fn from_api(pod: &Arc<Pod>) -> Arc<Pod> {
    if !is_static(pod) {
        return pod.clone();
    }
    let mut pod = pod.as_ref().clone();
    pod.metadata
        .annotations
        .get_or_insert_default()
        .remove(SOURCE_ANNOTATION);
    Arc::new(pod)
}

/// Whether a request for `uid` refers to this pod. Clients only know the UID of a static pod's mirror.
pub fn matches_uid(pod: &Pod, uid: &str) -> bool {
    uid.is_empty() || pod.metadata.uid.as_deref() == Some(uid) || is_static(pod)
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Object as _;

    #[test]
    fn a_static_pod_is_found_by_its_mirrors_uid() {
        let pod = |annotations: serde_json::Value| {
            let meta = serde_json::json!({"name": "p", "uid": "1", "annotations": annotations});
            Pod::from_value(serde_json::json!({"metadata": meta})).unwrap_or_default()
        };
        let (own, api) = (
            pod(serde_json::json!({SOURCE_ANNOTATION: "file"})),
            pod(serde_json::json!({SOURCE_ANNOTATION: "api"})),
        );
        assert!(is_static(&own) && !is_static(&api));
        assert!(!is_static(&from_api(&Arc::new(own.clone()))));
        assert!(matches_uid(&own, "2") && matches_uid(&api, "1") && matches_uid(&api, "") && !matches_uid(&api, "2"));
    }
}
