//! Sets the node annotation that tells upstream kubelets how many seconds they may cache a Secret or ConfigMap. The
//! larger the cluster, the longer.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use api::core::v1::Node;
use api::{Object, ObjectKey};
use client::{Cache, Client, Patch};
use controller::{Action, Error};
use serde_json::json;

use kube_controller_manager_shared::setup::{ControllerSetup, enqueue};

const ANNOTATION: &str = "node.alpha.kubernetes.io/ttl";

/// Minimum nodes, maximum nodes and TTL. The ranges overlap for hysteresis.
const STEPS: [(usize, usize, u32); 5] = [
    (0, 100, 0),
    (90, 500, 15),
    (450, 1000, 30),
    (900, 2000, 60),
    (1800, usize::MAX, 300),
];

/// The step for `nodes` nodes, starting from the step `before`.
fn step(before: usize, nodes: usize) -> usize {
    let mut at = before;
    while nodes > STEPS[at].1 {
        at += 1;
    }
    while nodes < STEPS[at].0 {
        at -= 1;
    }
    at
}

/// The annotation's new value, if it must change.
fn plan(node: &Node, seconds: u32) -> Option<String> {
    let wanted = seconds.to_string();
    (node.annotations().get(ANNOTATION) != Some(&wanted)).then_some(wanted)
}

pub(crate) fn start(setup: &mut ControllerSetup) {
    let queue = setup.queue("ttlcontroller");
    setup.informers.nodes.on_event(enqueue(&queue));
    let client = setup.client.clone();
    setup.run("ttlcontroller", queue, 5, move |caches| {
        let nodes = caches.nodes;
        let at = Arc::new(AtomicUsize::new(0));
        move |key| {
            let client = client.clone();
            let nodes = nodes.clone();
            let at = at.clone();
            async move { reconcile(&client, &nodes, &at, key).await }
        }
    });
}

async fn reconcile(client: &Client, nodes: &Cache<Node>, at: &AtomicUsize, key: ObjectKey) -> Result<Action, Error> {
    let now = step(at.load(Ordering::Relaxed), nodes.len());
    at.store(now, Ordering::Relaxed);
    let Some(node) = nodes.get(&key) else {
        return Ok(Action::Done);
    };
    if let Some(seconds) = plan(&node, STEPS[now].2) {
        let patch = Patch::Merge(json!({"metadata": {"annotations": {ANNOTATION: seconds}}}));
        match client.api::<Node>().patch("", &key.name, "", &patch).await {
            Err(error) if !error.is_not_found() => return Err(Error::client(format!("annotate node {key}"))(error)),
            _ => {}
        }
    }
    Ok(Action::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_changes_with_hysteresis() {
        let mut at = 0;
        let seconds = [100, 101, 95, 89, 600, 460, 449, 5000, 1800, 1799, 10].map(|nodes| {
            at = step(at, nodes);
            STEPS[at].2
        });
        assert_eq!(seconds, [0, 15, 15, 0, 30, 30, 15, 300, 300, 60, 0]);
    }

    #[test]
    fn a_node_is_annotated_once() {
        let mut node = Node::default();
        assert_eq!(plan(&node, 0).as_deref(), Some("0"));
        node.metadata.annotations = Some([(ANNOTATION.to_owned(), "0".to_owned())].into());
        assert_eq!(plan(&node, 0), None);
        assert_eq!(plan(&node, 15).as_deref(), Some("15"));
    }
}
