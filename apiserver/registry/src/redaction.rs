//! The redacted view of pods that kube-proxy gets: identity and addresses, but no contents.
//!
//! Every node has a kube-proxy certificate, and network policies need the pods of all nodes. With full pods,
//! compromising one node would expose the environment of every container in the cluster, which the kubelet's own
//! certificate does not allow.
//!
//! The redaction applies by user instead of by role, so that the roles of existing clusters keep their permissions.

use std::sync::{Arc, LazyLock};

use access::authz::kube_proxy::is_kube_proxy;
use store::{EntryView, StoreEntry};
use types::access::UserInfo;
use types::raw_fields::{FieldProjection, project};

use crate::AuthorizedRequest;

/// The container's name, ports and restart policy.
const CONTAINER_FIELDS: &[FieldProjection] = &[
    FieldProjection(1, &[]),
    FieldProjection(6, &[]),
    FieldProjection(24, &[]),
];
const POD_FIELDS: &[FieldProjection] = &[
    // All metadata except annotations, owner references, finalizers and managed fields.
    FieldProjection(
        1,
        &[
            FieldProjection(1, &[]),
            FieldProjection(3, &[]),
            FieldProjection(5, &[]),
            FieldProjection(6, &[]),
            FieldProjection(7, &[]),
            FieldProjection(8, &[]),
            FieldProjection(9, &[]),
            FieldProjection(11, &[]),
        ],
    ),
    // Containers, node name, `hostNetwork` and init containers.
    FieldProjection(
        2,
        &[
            FieldProjection(2, CONTAINER_FIELDS),
            FieldProjection(10, &[]),
            FieldProjection(11, &[]),
            FieldProjection(20, CONTAINER_FIELDS),
        ],
    ),
    // The phase and the IP addresses.
    FieldProjection(
        3,
        &[
            FieldProjection(1, &[]),
            FieldProjection(6, &[]),
            FieldProjection(12, &[]),
        ],
    ),
];

pub fn gets_redacted_pods(user: &UserInfo) -> bool {
    is_kube_proxy(user)
}

/// Whether this request gets redacted pods.
pub(crate) fn applies_to(access: &AuthorizedRequest) -> bool {
    let attributes = &access.attributes;
    gets_redacted_pods(&access.user) && attributes.group.is_empty() && attributes.resource == "pods"
}

/// Like [`redact_pod`], for lists. A list holds all its pods at once, so the lists of all nodes share one copy.
pub(crate) fn shared_redacted_pod(pod: &StoreEntry) -> Arc<StoreEntry> {
    static REDACTED: LazyLock<EntryView> = LazyLock::new(EntryView::default);
    REDACTED.get(pod).unwrap_or_else(|| {
        let redacted = redact_pod(pod);
        REDACTED.insert(pod, redacted.clone());
        redacted
    })
}

/// The pod as kube-proxy sees it. Malformed bytes yield an empty pod.
pub(crate) fn redact_pod(pod: &StoreEntry) -> Arc<StoreEntry> {
    let value = project(&pod.value, POD_FIELDS).unwrap_or_default();
    Arc::new(StoreEntry::new(
        pod.key.clone(),
        pod.create_revision,
        pod.revision,
        value.into(),
        pod.expires_at,
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn kube_proxy_sees_pod_addresses_but_not_contents() {
        let pod = json!({
            "metadata": {"name": "web", "namespace": "a", "uid": "u", "labels": {"app": "web"}, "annotations": {"token": "secret"}},
            "spec": {
                "nodeName": "n1",
                "hostNetwork": true,
                "volumes": [{"name": "v", "hostPath": {"path": "/secret"}}],
                "containers": [{"name": "c", "image": "i", "args": ["secret"], "env": [{"name": "A", "value": "secret"}],
                    "ports": [{"name": "http", "containerPort": 80, "protocol": "TCP"}]}],
                "initContainers": [{"name": "s", "command": ["secret"], "restartPolicy": "Always"}],
            },
            "status": {"phase": "Running", "message": "secret", "podIP": "10.0.0.1", "podIPs": [{"ip": "10.0.0.1"}]},
        });
        let kind = crate::find("", "v1", "pods").unwrap();
        let entry = |value: Vec<u8>| StoreEntry::new("core/pods/a/web".into(), 1, 2, value.into(), None);
        let whole = api::codec::value_to_proto(kind.info.message, &pod).unwrap();
        let seen = kind.value(&redact_pod(&entry(whole))).unwrap();
        assert!(!seen.to_string().contains("secret"), "{seen}");
        assert_eq!(seen["metadata"]["labels"], pod["metadata"]["labels"]);
        assert_eq!(
            seen["spec"]["containers"][0]["ports"],
            pod["spec"]["containers"][0]["ports"]
        );
        assert_eq!(seen["spec"]["initContainers"][0]["restartPolicy"], "Always");
        assert_eq!(
            (&seen["spec"]["nodeName"], &seen["spec"]["hostNetwork"]),
            (&json!("n1"), &json!(true))
        );
        assert_eq!(seen["status"]["podIPs"], pod["status"]["podIPs"]);
        assert!(redact_pod(&entry(vec![0x0a])).value.is_empty());
    }
}
