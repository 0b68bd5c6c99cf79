//! Syncs the authorizers' indexes from the store.

use std::borrow::Cow;
use std::sync::Arc;

use async_trait::async_trait;
use daemon::Shutdown;
use serde_json::Value;
use store::reflector::{StoreConsumer, StoreReflector};
use store::{EntryChange, ListQuery, ListResult, ReadAt, Store, StoreEntry, StoreError, StoreEvent};
use types::raw_fields::{FieldProjection, project};
use types::wire::{self, SPEC, WireValue};

use super::graph::NodeGraph;
use super::node::NodeAuthorizer;
use super::rbac::{RbacAuthorizer, RbacIndex};

const RBAC: &str = "rbac.authorization.k8s.io/";
const PODS: &str = "core/pods/";
/// Key prefixes of the resources in the node graph.
const GRAPH: [&str; 5] = [
    PODS,
    "core/persistentvolumes/",
    "storage.k8s.io/volumeattachments/",
    "resource.k8s.io/resourceslices/",
    "certificates.k8s.io/podcertificaterequests/",
];

/// Protobuf field number of a pod's `status`, and of `resourceClaimStatuses` and `extendedResourceClaimStatus`
/// within it.
const STATUS: u32 = 3;
const CLAIM_STATUSES: &[u32] = &[15, 18];
/// Field numbers in a pod's spec.
const VOLUMES: u32 = 1;
const CONTAINERS: u32 = 2;
const TOLERATIONS: u32 = 22;
/// A container's `env` and `envFrom`, and a variable's `valueFrom`.
const ENV: u32 = 7;
const ENV_FROM: u32 = 19;
const VALUE_FROM: u32 = 3;
/// The path from a volume to its projected sources, and the `secret` and `configMap` of those.
const VOLUME_SOURCE: u32 = 2;
const PROJECTED: u32 = 26;
const PROJECTIONS: u32 = 1;
const PROJECTED_SECRET: u32 = 1;
const PROJECTED_CONFIG_MAP: u32 = 3;

/// A change to one object; `object` is `None` for a deletion.
struct IndexUpdate<'a> {
    resource: &'a str,
    namespace: &'a str,
    name: &'a str,
    object: Option<Value>,
}

/// True if the change does not affect the graph, which is the usual case.
fn is_irrelevant(change: &EntryChange) -> bool {
    let (Some(previous), Some(current)) = (change.previous(), change.current()) else {
        return false;
    };
    let claims =
        |entry: &StoreEntry| wire::select_fields(wire::bytes(&entry.value, STATUS).unwrap_or_default(), CLAIM_STATUSES);
    !change.key().starts_with(RBAC)
        && wire::bytes(&previous.value, SPEC) == wire::bytes(&current.value, SPEC)
        && (!change.key().starts_with(PODS) || claims(previous) == claims(current))
}

/// Strips a pod to the fields that the graph needs.
fn pod_graph_fields(pod: &[u8]) -> Vec<u8> {
    let (mut spec, mut part) = (Vec::new(), Vec::new());
    for field in wire::fields(wire::bytes(pod, SPEC).unwrap_or_default()) {
        match field {
            (CONTAINERS, WireValue::Bytes(container)) => {
                wire::put_bytes(&mut spec, CONTAINERS, &container_graph_fields(container))
            }
            (VOLUMES, WireValue::Bytes(volume)) => wire::put_bytes(&mut spec, VOLUMES, &volume_graph_fields(volume)),
            (tag, WireValue::Bytes(bytes)) if tag != TOLERATIONS && !bytes.is_empty() => {
                wire::put_bytes(&mut spec, tag, bytes)
            }
            _ => {}
        }
    }
    wire::put_bytes(&mut part, SPEC, &spec);
    for (tag, tags) in [(wire::METADATA, &[wire::ANNOTATIONS][..]), (STATUS, CLAIM_STATUSES)] {
        let field = wire::bytes(pod, tag).unwrap_or_default();
        wire::put_bytes(&mut part, tag, &wire::select_fields(field, tags));
    }
    part
}

fn container_graph_fields(container: &[u8]) -> Vec<u8> {
    let mut part = Vec::new();
    for field in wire::fields(container) {
        if let (tag, WireValue::Bytes(bytes)) = field
            && (tag == ENV_FROM || tag == ENV && wire::bytes(bytes, VALUE_FROM).is_some())
        {
            wire::put_bytes(&mut part, tag, bytes);
        }
    }
    part
}

/// Nearly every pod has a projected volume, most of which refers to no object.
fn volume_graph_fields(volume: &[u8]) -> Cow<'_, [u8]> {
    const OBJECTS: &[FieldProjection] = &[
        FieldProjection(PROJECTED_SECRET, &[]),
        FieldProjection(PROJECTED_CONFIG_MAP, &[]),
    ];
    const KEPT: FieldProjection = FieldProjection(
        VOLUME_SOURCE,
        &[FieldProjection(PROJECTED, &[FieldProjection(PROJECTIONS, OBJECTS)])],
    );
    let projected = wire::bytes(volume, VOLUME_SOURCE).and_then(|source| wire::bytes(source, PROJECTED));
    projected
        .and_then(|_| project(volume, &[KEPT]))
        .map_or(volume.into(), Cow::Owned)
}

fn graph_fields<'v>(resource: &str, value: &'v [u8]) -> Cow<'v, [u8]> {
    match resource {
        "pods" => pod_graph_fields(value).into(),
        _ => value.into(),
    }
}

impl<'a> IndexUpdate<'a> {
    fn read(key: &'a str, entry: Option<&StoreEntry>) -> Option<IndexUpdate<'a>> {
        let mut parts = key.splitn(4, '/');
        let (group, resource, namespace, name) = (parts.next()?, parts.next()?, parts.next()?, parts.next()?);
        let info = api::resources::find(if group == "core" { "" } else { group }, "v1", resource)?;
        // Unscheduled pods are not in the graph.
        let entry = entry.filter(|entry| resource != "pods" || !wire::node_of(&entry.value).is_empty());
        let object = match entry {
            Some(entry) => Some(
                api::codec::proto_to_value(info.message, &graph_fields(resource, &entry.value))
                    .map_err(|error| tracing::error!(key, %error, "cannot read an object"))
                    .ok()?,
            ),
            None => None,
        };
        Some(IndexUpdate {
            resource,
            namespace,
            name,
            object,
        })
    }
}

/// Fills the indexes and updates them in the background until shutdown.
///
/// # Errors
///
/// The initial list fails.
pub(crate) async fn start(
    store: Arc<dyn Store>,
    rbac: Arc<RbacAuthorizer>,
    node: Arc<NodeAuthorizer>,
    shutdown: Shutdown,
) -> Result<(), StoreError> {
    let roles = StoreReflector::new(store.clone(), &[RBAC], RbacIndexUpdater(rbac))
        .with_initial_list()
        .await?;
    let nodes = StoreReflector::new(store, &GRAPH, NodeGraphUpdater(node))
        .with_initial_list()
        .await?;
    let until_shutdown = shutdown.clone();
    daemon::spawn(async move { shutdown.run_until(roles.run()).await });
    daemon::spawn(async move { until_shutdown.run_until(nodes.run()).await });
    Ok(())
}

struct RbacIndexUpdater(Arc<RbacAuthorizer>);

#[async_trait]
impl StoreConsumer for RbacIndexUpdater {
    fn subject(&self) -> &'static str {
        "roles and bindings"
    }

    async fn replace(&mut self, lists: Vec<ListResult>) {
        self.0.replace(index(&lists));
    }

    async fn apply(&mut self, events: Vec<Arc<StoreEvent>>) {
        for u in updates(&events) {
            self.0.apply(u.resource, u.namespace, u.name, u.object.as_ref());
        }
    }
}

struct NodeGraphUpdater(Arc<NodeAuthorizer>);

#[async_trait]
impl StoreConsumer for NodeGraphUpdater {
    fn subject(&self) -> &'static str {
        "pods and volumes for the Node authorizer"
    }

    async fn replace(&mut self, lists: Vec<ListResult>) {
        let mut graph = NodeGraph::default();
        for update in listed(&lists) {
            apply_to_graph(&mut graph, &update);
        }
        self.0.update(|current| *current = graph);
    }

    async fn apply(&mut self, events: Vec<Arc<StoreEvent>>) {
        for update in updates(&events) {
            self.0.update(|graph| apply_to_graph(graph, &update));
        }
    }
}

fn listed(lists: &[ListResult]) -> impl Iterator<Item = IndexUpdate<'_>> {
    let entries = lists.iter().flat_map(|list| &list.entries);
    entries.filter_map(|entry| IndexUpdate::read(&entry.key, Some(entry)))
}

fn updates(events: &[Arc<StoreEvent>]) -> impl Iterator<Item = IndexUpdate<'_>> {
    let changes = events.iter().map(|event| &event.change);
    let relevant = changes.filter(|change| !is_irrelevant(change));
    relevant.filter_map(|change| IndexUpdate::read(change.key(), change.current().map(|entry| &**entry)))
}

fn index(lists: &[ListResult]) -> RbacIndex {
    let mut index = RbacIndex::default();
    for u in listed(lists) {
        index.apply(u.resource, u.namespace, u.name, u.object.as_ref());
    }
    index
}

/// Reloads roles and bindings with a linearizable read.
pub(super) async fn catch_up(store: &dyn Store, rbac: &RbacAuthorizer) -> Result<(), StoreError> {
    let query = ListQuery {
        prefix: RBAC,
        start_after: None,
        limit: 0,
        at: ReadAt::Latest,
    };
    rbac.replace(index(&[store.list(query).await?]));
    Ok(())
}

fn apply_to_graph(graph: &mut NodeGraph, update: &IndexUpdate<'_>) {
    match update.resource {
        "pods" => graph.set_pod(update.namespace, update.name, update.object.as_ref()),
        "persistentvolumes" => graph.set_volume(update.name, update.object.as_ref()),
        "volumeattachments" => graph.set_attachment(update.name, update.object.as_ref()),
        "podcertificaterequests" => {
            graph.set_certificate_request(update.namespace, update.name, update.object.as_ref())
        }
        _ => graph.set_slice(update.name, update.object.as_ref()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_scheduled_pods_are_read() {
        let info = api::resources::find("", "v1", "pods").expect("pods");
        let read = |pod: Value| {
            let message = api::codec::value_to_proto(info.message, &pod).expect("a pod");
            let entry = StoreEntry::new("core/pods/a/p".into(), 1, 1, message.into(), None);
            IndexUpdate::read("core/pods/a/p", Some(&entry))
                .expect("an update")
                .object
                .is_some()
        };
        assert!(!read(
            json!({"metadata": {"name": "p"}, "spec": {"serviceAccountName": "default"}})
        ));
        assert!(read(json!({"metadata": {"name": "p"}, "spec": {"nodeName": "n"}})));
    }

    #[test]
    fn only_graph_fields_of_a_pod_are_decoded() {
        let info = api::resources::find("", "v1", "pods").expect("pods");
        let graph_fields = json!({
            "metadata": {"annotations": {"kubernetes.io/config.mirror": "x"}},
            "spec": {"nodeName": "n", "containers": [{"name": "c"}]},
            "status": {"resourceClaimStatuses": [{"name": "a", "resourceClaimName": "p-a"}]},
        });
        let mut pod = graph_fields.clone();
        pod["metadata"]["name"] = "p".into();
        pod["metadata"]["labels"] = json!({"app": "p"});
        pod["status"]["phase"] = "Running".into();
        pod["status"]["podIPs"] = json!([{"ip": "10.0.0.1"}]);
        let read = |pod: &Value| {
            let message = api::codec::value_to_proto(info.message, pod).expect("a pod");
            let entry = StoreEntry::new("core/pods/a/p".into(), 1, 1, message.into(), None);
            IndexUpdate::read("core/pods/a/p", Some(&entry))
                .expect("an update")
                .object
        };
        assert!(read(&graph_fields).is_some());
        assert_eq!(read(&pod), read(&graph_fields));
    }

    #[test]
    fn status_update_does_not_change_graph() {
        let info = api::resources::find("", "v1", "pods").expect("pods");
        let entry = |pod: Value| {
            let message = api::codec::value_to_proto(info.message, &pod).expect("a pod");
            Arc::new(StoreEntry::new("core/pods/a/p".into(), 1, 1, message.into(), None))
        };
        let change = |old: Value, new: Value| EntryChange::Put {
            entry: entry(new),
            previous: Some(entry(old)),
        };
        let pod = |node: &str, phase: &str| json!({"spec": {"nodeName": node}, "status": {"phase": phase}});
        assert!(is_irrelevant(&change(pod("n", "Pending"), pod("n", "Running"))));
        assert!(!is_irrelevant(&change(pod("", "Pending"), pod("n", "Pending"))));
    }

    #[test]
    fn stripped_pod_keeps_its_references() {
        let info = api::resources::find("", "v1", "pods").expect("pods");
        let pod = json!({"spec": {
            "nodeName": "n",
            "containers": [{
                "env": [{"name": "A", "value": "plain"}, {"name": "B", "valueFrom": {"secretKeyRef": {"name": "a"}}}],
                "envFrom": [{"configMapRef": {"name": "a"}}],
            }],
            "volumes": [
                {"projected": {"sources": [{"downwardAPI": {}}, {"secret": {"name": "b"}}, {"configMap": {"name": "b"}}]}},
                {"secret": {"secretName": "c"}},
                {"configMap": {"name": "c"}},
            ],
        }});
        let message = api::codec::value_to_proto(info.message, &pod).expect("a pod");
        let entry = StoreEntry::new("core/pods/ns/p".into(), 1, 1, message.into(), None);
        let mut graph = NodeGraph::default();
        apply_to_graph(
            &mut graph,
            &IndexUpdate::read(&entry.key, Some(&entry)).expect("an update"),
        );
        for resource in ["secrets", "configmaps"] {
            let reached = ["a", "b", "c", "plain"].map(|name| graph.reaches("n", resource, "ns", name));
            assert_eq!(reached, [true, true, true, false], "{resource}");
        }
    }
}
