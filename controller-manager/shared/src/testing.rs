//! Pods and nodes for the table tests of all of the controller manager's crates.

use std::sync::Arc;

use api::Object;
use api::core::v1::{ContainerPort, Node, Pod, PodCondition, PodIP, PodSpec, PodStatus};
use api::meta::{ObjectMeta, OwnerReference, Time};
use jiff::Timestamp;
use serde_json::json;

use crate::cached_pod::CachedPod;

/// The fixed current time of the tests.
pub fn now() -> Timestamp {
    Timestamp::from_second(1_700_000_000).unwrap()
}

/// `seconds` before now.
pub fn ago(seconds: i64) -> Time {
    Time(Timestamp::from_second(1_700_000_000 - seconds).unwrap())
}

/// A pod `default/<name>`, labelled `app=web`, in this phase.
pub fn pod(name: &str, phase: &str) -> Pod {
    Pod {
        metadata: ObjectMeta {
            name: Some(name.into()),
            namespace: Some("default".into()),
            uid: Some(format!("{name}-uid")),
            labels: Some([("app".to_owned(), "web".to_owned())].into()),
            creation_timestamp: Some(ago(1000)),
            ..Default::default()
        },
        spec: Some(PodSpec::default()),
        status: Some(PodStatus {
            phase: Some(phase.into()),
            ..Default::default()
        }),
    }
}

pub fn cached(pod: &Pod) -> Arc<CachedPod> {
    Arc::new(pod.clone().into())
}

pub fn on_node(mut pod: Pod, node: &str) -> Pod {
    pod.spec.get_or_insert_default().node_name = Some(node.into());
    pod
}

/// The pod with its Ready condition, as of `seconds` before now.
pub fn with_ready(mut pod: Pod, ready: bool, seconds: i64) -> Pod {
    let status = if ready { "True" } else { "False" };
    pod.status.get_or_insert_default().conditions = Some(vec![PodCondition {
        type_: "Ready".into(),
        status: status.into(),
        last_transition_time: Some(ago(seconds)),
        ..Default::default()
    }]);
    pod
}

pub fn owned_by(mut pod: Pod, kind: &str, uid: &str) -> Pod {
    pod.metadata.owner_references = Some(vec![OwnerReference {
        api_version: "apps/v1".into(),
        kind: kind.into(),
        name: "web".into(),
        uid: uid.into(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }]);
    pod
}

pub fn deleting(mut pod: Pod) -> Pod {
    pod.metadata.deletion_timestamp = Some(ago(1));
    pod
}

/// A running pod on node `n1` that serves `http` on 8080.
pub fn backend(name: &str, ip: &str, ready: bool) -> Pod {
    let mut pod = on_node(with_ready(pod(name, "Running"), ready, 10), "n1");
    let port = ContainerPort {
        name: Some("http".into()),
        container_port: 8080,
        ..Default::default()
    };
    pod.spec.as_mut().unwrap().containers = vec![api::core::v1::Container {
        ports: Some(vec![port]),
        ..Default::default()
    }];
    pod.status.as_mut().unwrap().pod_ips = Some(vec![PodIP { ip: ip.into() }]);
    pod
}

/// Node `n1` with the taint `k:NoExecute`.
pub fn tainted_node() -> Arc<Node> {
    let node = json!({"metadata": {"name": "n1"}, "spec": {"taints": [{"key": "k", "effect": "NoExecute"}]}});
    Arc::new(Node::from_value(node).unwrap())
}
