//! Gives each Node a NodeAgent, and takes back the request and the cordon of an operation that has left the node, however
//! it ended. Every control-plane agent does this, because each write is conditional.

use std::time::Duration;

use api::core::v1::Node;
use api::meta::{ObjectMeta, OwnerReference};
use api::{GroupVersionResource, ObjectKey};
use client::{Cache, Client, Event, Informer, ListParams, PartialObject, Patch, TypedObject};
use controller::{Action, Error, Queue};
use keelson_api::node_agent::NodeAgentSpec;
use keelson_api::node_operation::{NodeOperationSpec, Phase, Step};
use keelson_host::cluster::nodes;
use keelson_host::cluster::reboot_mark::{self, RebootMark};
use serde_json::json;

use super::{Operation, agent_events};
use crate::context::Context;

const NAME: &str = "node-agents";
/// While a node stays cordoned, and while the API servers do not serve NodeAgents.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Cleanup(Queue<ObjectKey>);

impl Cleanup {
    pub fn operation_changed(&self, event: &Event<Operation>) {
        let operations = event.previous().into_iter().chain([event.object()]);
        for node in operations.filter_map(|operation| operation.status.current.as_ref()) {
            self.0.add(ObjectKey::new("", &node.name));
        }
    }
}

pub(super) fn start(context: &Context) -> Cleanup {
    let queue = context.queue(NAME);
    let client = context.client.clone();
    let waker = queue.clone();
    let nodes = client.dynamic(&GroupVersionResource::new("", "v1", "nodes"));
    let nodes = Informer::partial(&nodes, &ListParams::default())
        .transform(trimmed_node)
        .on_event(move |event| waker.add(event.object().key()))
        .start(&context.shutdown);
    let waker = queue.clone();
    let agents = client.custom::<NodeAgentSpec>().informer(&ListParams::default());
    let agents = agents
        .best_effort()
        .transform(agent_events::trimmed)
        .on_event(agent_events::handler(context))
        .on_event(move |event| waker.add(event.object().key()))
        .start(&context.shutdown);
    let caches = (nodes.clone(), agents.clone());
    let synced = async move {
        caches.0.synced().await;
        caches.1.synced().await;
    };
    context.run(NAME, queue.clone(), synced, move |key| {
        let (client, nodes, agents) = (client.clone(), nodes.clone(), agents.clone());
        async move {
            match reconcile(&client, &nodes, &agents, &key).await {
                // Without a back-off, because operations restart API servers.
                Err(error) if error.is_not_found() || error.is_transient() => {
                    Ok(Action::RequeueAfter(RECHECK_INTERVAL))
                }
                outcome => outcome.map_err(Error::client(format!("update the NodeAgent {key}"))),
            }
        }
    });
    Cleanup(queue)
}

fn trimmed_node(PartialObject { metadata }: PartialObject) -> PartialObject {
    let mut annotations = metadata.annotations.unwrap_or_default();
    annotations.retain(|key, _| key == reboot_mark::ANNOTATION);
    let metadata = ObjectMeta {
        name: metadata.name,
        uid: metadata.uid,
        resource_version: metadata.resource_version,
        annotations: Some(annotations),
        ..ObjectMeta::default()
    };
    PartialObject { metadata }
}

async fn reconcile(
    client: &Client,
    nodes: &Cache<PartialObject>,
    agents: &Cache<TypedObject<NodeAgentSpec>>,
    key: &ObjectKey,
) -> client::Result<Action> {
    // The garbage collector deletes the NodeAgent of a deleted Node.
    let Some(node) = nodes.get(key) else {
        return Ok(Action::Done);
    };
    match agents.get(key) {
        Some(agent) => withdraw_action(client, &agent).await?,
        None => create_agent(client, &node).await?,
    }
    let mark = node.metadata.annotations.as_ref().and_then(RebootMark::of);
    match mark.and_then(|mark| mark.operation) {
        Some(_) => uncordon(client, &key.name).await,
        None => Ok(Action::Done),
    }
}

async fn create_agent(client: &Client, node: &PartialObject) -> client::Result<()> {
    let owner = OwnerReference {
        api_version: "v1".into(),
        kind: "Node".into(),
        name: node.key().name,
        uid: node.metadata.uid.clone().unwrap_or_default(),
        ..OwnerReference::default()
    };
    let metadata = ObjectMeta {
        name: node.metadata.name.clone(),
        owner_references: Some(vec![owner]),
        ..ObjectMeta::default()
    };
    match client.custom().create(&metadata, &NodeAgentSpec::default()).await {
        Err(error) if error.is_already_exists() => Ok(()),
        created => created.map(drop),
    }
}

/// From the API server, because this agent's cache may not have seen an operation that another has started.
async fn read_operation(client: &Client, operation: &str) -> client::Result<Option<Operation>> {
    // A node can write the name in its mark.
    if !diagnosis::is_plain_name(operation) {
        return Ok(None);
    }
    match client.custom::<NodeOperationSpec>().get("", operation).await {
        Err(error) if error.is_not_found() => Ok(None),
        operation => operation.map(Some),
    }
}

fn is_at(Operation { status, .. }: &Operation, node: &str) -> bool {
    status.is_running() && status.current.as_ref().is_some_and(|current| current.name == node)
}

async fn withdraw_action(client: &Client, agent: &TypedObject<NodeAgentSpec>) -> client::Result<()> {
    let Some(action) = &agent.spec.action else {
        return Ok(());
    };
    // What a newer release has written is left to its agents.
    let is_applying = |operation: Operation| {
        operation.fault.is_some() || (is_at(&operation, agent.name()) && operation.status.step == Some(Step::Applying))
    };
    if read_operation(client, &action.operation)
        .await?
        .is_some_and(is_applying)
    {
        return Ok(());
    }
    let patch = json!({"metadata": {"resourceVersion": agent.metadata.resource_version}, "spec": {"action": null}});
    client.custom::<NodeAgentSpec>().patch("", agent.name(), &patch).await?;
    Ok(())
}

/// A node that has not come back stays cordoned until it is Ready, unless the operation was canceled or deleted.
async fn uncordon(client: &Client, name: &str) -> client::Result<Action> {
    let node = client.api::<Node>().get("", name).await?;
    let mark = node.metadata.annotations.as_ref().and_then(RebootMark::of);
    let Some((mark, operation)) = mark.and_then(|mark| Some((mark.clone(), mark.operation?))) else {
        return Ok(Action::Done);
    };
    let is_ready = nodes::condition(&node, "Ready") == Some("True");
    let stays = read_operation(client, &operation).await?.is_some_and(|operation| {
        operation.fault.is_some()
            || is_at(&operation, name)
            || (!is_ready && operation.status.phase != Some(Phase::Canceled))
    });
    if stays {
        return Ok(Action::RequeueAfter(RECHECK_INTERVAL));
    }
    let mut patch = mark.removal();
    patch["metadata"]["resourceVersion"] = json!(node.metadata.resource_version);
    client.api::<Node>().patch("", name, "", &Patch::Merge(patch)).await?;
    Ok(Action::Done)
}
