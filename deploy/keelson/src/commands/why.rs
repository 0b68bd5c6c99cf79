//! `keelson why`: explains why a pod is not running, or how a request is routed. An unscheduled pod is explained by the
//! scheduler, a scheduled one by its container statuses and events, and a request by the gateways. Other objects and
//! the whole cluster get the console's diagnosis.

mod problems;

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result, anyhow, bail, ensure};
use hyper::Method;
use serde_json::Value;

use crate::cluster::api::{ApiClient, percent_encode, status_code};
use crate::cluster::kubeconfig::KubeconfigFlags;
use crate::cluster::nodes;
use crate::system::{block_on, output};

const SCHEDULER_PORT: u16 = 10259;
const GATEWAY_ADMIN_PORT: u16 = 10254;
const MAX_EVENTS: usize = 5;

#[derive(clap::Args)]
pub struct ObjectArguments {
    /// Name of the object.
    name: String,
    /// Namespace of the object [default: that of the kubeconfig's context].
    #[arg(long, short)]
    namespace: Option<String>,
}

impl ObjectArguments {
    /// The namespace and the name, which are safe to use in a path.
    fn key<'a>(&'a self, api: &'a ApiClient) -> Result<[&'a str; 2]> {
        let key = [self.namespace.as_deref().unwrap_or(&api.namespace), &self.name];
        for name in key {
            ensure!(
                !name.is_empty() && diagnosis::is_plain_name(name),
                "invalid name {name:?}"
            );
        }
        Ok(key)
    }
}

#[derive(clap::Args)]
pub struct WhyArguments {
    #[command(flatten)]
    kubeconfig: KubeconfigFlags,
    #[command(subcommand)]
    question: WhyCommand,
}

/// Explain what is wrong with the cluster or an object, or how a request is routed.
#[derive(clap::Subcommand)]
pub enum WhyCommand {
    /// List the root cause of each current problem, with what it affects and how to fix it.
    Cluster {
        /// Check only this namespace.
        #[arg(long, short)]
        namespace: Option<String>,
    },
    /// List the problems that affect a Deployment.
    #[command(name = "deployment", alias = "deploy")]
    Deployment(ObjectArguments),
    /// List the problems that affect a StatefulSet.
    #[command(name = "statefulset", alias = "sts")]
    StatefulSet(ObjectArguments),
    /// List the problems that affect a DaemonSet.
    #[command(name = "daemonset", alias = "ds")]
    DaemonSet(ObjectArguments),
    /// List the problems that affect a Service.
    #[command(name = "service", alias = "svc")]
    Service(ObjectArguments),
    /// List the problems that affect an Ingress.
    #[command(name = "ingress", alias = "ing")]
    Ingress(ObjectArguments),
    /// List the problems that affect a PersistentVolumeClaim.
    #[command(name = "pvc", alias = "persistentvolumeclaim")]
    PersistentVolumeClaim(ObjectArguments),
    /// Explain which nodes reject a pod, why, and what would help; or why its containers are not running.
    Pod(ObjectArguments),
    /// Explain which listener and route match an external request, and which pods receive it or why it is rejected.
    Request {
        /// URL of the request, such as https://shop.example.com/path.
        url: String,
    },
}

pub fn why(arguments: &WhyArguments) -> Result<()> {
    let api = arguments.kubeconfig.client()?;
    output::line(block_on(answer(&api, &arguments.question))??.trim_end());
    Ok(())
}

async fn answer(api: &ApiClient, question: &WhyCommand) -> Result<String> {
    let (object, kind, collection) = match question {
        WhyCommand::Cluster { namespace: None } if is_confined(api).await => {
            output::line(format_args!(
                "Checking only the namespace {}, because you may not list all pods.",
                api.namespace
            ));
            return problems::of_cluster(api, &api.namespace).await;
        }
        WhyCommand::Cluster { namespace } => {
            return problems::of_cluster(api, namespace.as_deref().unwrap_or_default()).await;
        }
        WhyCommand::Pod(object) => return explain_pod(api, object.key(api)?).await,
        WhyCommand::Request { url } => return query_gateways(api, url).await,
        WhyCommand::Deployment(object) => (object, "Deployment", ["apis/apps/v1", "deployments"]),
        WhyCommand::StatefulSet(object) => (object, "StatefulSet", ["apis/apps/v1", "statefulsets"]),
        WhyCommand::DaemonSet(object) => (object, "DaemonSet", ["apis/apps/v1", "daemonsets"]),
        WhyCommand::Service(object) => (object, "Service", ["api/v1", "services"]),
        WhyCommand::Ingress(object) => (object, "Ingress", ["apis/networking.k8s.io/v1", "ingresses"]),
        WhyCommand::PersistentVolumeClaim(object) => {
            (object, "PersistentVolumeClaim", ["api/v1", "persistentvolumeclaims"])
        }
    };
    problems::of_object(api, kind, collection, object.key(api)?).await
}

/// Whether the user may list the pods of their context's namespace, but not of the cluster.
async fn is_confined(api: &ApiClient) -> bool {
    api.get("/api/v1/pods?limit=1")
        .await
        .is_err_and(|error| status_code(&error) == Some(403))
        && api
            .get(&format!("/api/v1/namespaces/{}/pods?limit=1", api.namespace))
            .await
            .is_ok()
}

async fn explain_pod(api: &ApiClient, [namespace, name]: [&str; 2]) -> Result<String> {
    let pod = api.get(&format!("/api/v1/namespaces/{namespace}/pods/{name}")).await?;
    if pod["spec"]["nodeName"].as_str().is_none_or(str::is_empty) {
        return match query_schedulers(api, namespace, name, &pod).await {
            Err(error) if !api.has_certificate() || status_code(&error) == Some(403) => {
                Ok(describe_unscheduled_pod(&pod))
            }
            verdicts => verdicts,
        };
    }
    let uid = pod["metadata"]["uid"].as_str().unwrap_or_default();
    let events = format!("/api/v1/namespaces/{namespace}/events?fieldSelector=involvedObject.uid={uid},type=Warning");
    Ok(describe_scheduled_pod(&pod, &api.get(&events).await?))
}

/// Queries the scheduler on each control plane node; only the leader knows the pending pods.
async fn query_schedulers(api: &ApiClient, namespace: &str, name: &str, pod: &Value) -> Result<String> {
    let endpoints = api.get("/api/v1/namespaces/default/endpoints/kubernetes").await?;
    let mut last_error = anyhow!("the cluster lists no control plane nodes");
    for address in nodes::servers(&endpoints) {
        match query_daemon(
            api,
            (address, SCHEDULER_PORT).into(),
            &format!("/debug/pods/{namespace}/{name}"),
        )
        .await
        {
            Ok(verdicts) => return Ok(verdicts),
            Err(error) if status_code(&error) == Some(404) => {
                let scheduler = pod["spec"]["schedulerName"].as_str().unwrap_or_default();
                last_error = anyhow!(
                    "no scheduler has seen the pod yet; check that its scheduler {scheduler:?} is running and that it has no spec.schedulingGates"
                );
            }
            Err(error) if status_code(&error).is_some() => {
                return Err(error.context(format!("the scheduler at {address} returned an error")));
            }
            Err(error) => last_error = error.context(format!("cannot query the scheduler at {address}")),
        }
    }
    Err(last_error)
}

async fn query_daemon(api: &ApiClient, address: SocketAddr, path: &str) -> Result<String> {
    ensure!(
        api.has_certificate(),
        "this needs a kubeconfig with a client certificate, because tokens are never sent to nodes"
    );
    let body = api.at_daemon(address).send(Method::GET, path, &[], None).await?;
    String::from_utf8(body.into()).context("the response is not valid UTF-8")
}

/// The scheduler's summary, for a user who may not ask it about each node.
fn describe_unscheduled_pod(pod: &Value) -> String {
    let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    let message = conditions
        .find(|condition| condition["type"] == "PodScheduled")
        .and_then(|condition| condition["message"].as_str());
    format!(
        "The pod is not scheduled: {}",
        message
            .unwrap_or("no scheduler has seen it yet")
            .replace(char::is_control, " ")
    )
}

/// Queries the gateways in turn until one responds; all have the same routes.
async fn query_gateways(api: &ApiClient, url: &str) -> Result<String> {
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases?labelSelector=keelson.dev/gateway=true";
    let leases = api.get(leases).await?;
    let holders = leases["items"].as_array().into_iter().flatten();
    let holders = holders.filter_map(|lease| lease["spec"]["holderIdentity"].as_str());
    let addresses = holders
        .flat_map(|holder| holder.split(','))
        .filter_map(|address| address.parse().ok());
    let mut last_error = anyhow!("no gateway is running; check `systemctl status keelson-gateway` on a node");
    // Certificates name the nodes' own addresses, which may differ from the published ones. A user who cannot list
    // nodes can only try the published ones.
    let published: Vec<IpAddr> = addresses.collect();
    let nodes = if published.is_empty() {
        Vec::new()
    } else {
        nodes::list(api).await.unwrap_or_default()
    };
    let own = nodes
        .iter()
        .map(|node| node.address)
        .filter(|address| !published.contains(address));
    for address in published.iter().copied().chain(own) {
        let path = format!("/debug/request?url={}", percent_encode(url));
        match query_daemon(api, (address, GATEWAY_ADMIN_PORT).into(), &path).await {
            Ok(explanation) => return Ok(explanation),
            Err(error) if status_code(&error).is_some() => bail!("the gateway at {address} returned an error: {error}"),
            Err(error) => last_error = error.context(format!("cannot query the gateway at {address}")),
        }
    }
    Err(last_error)
}

fn describe_scheduled_pod(pod: &Value, events: &Value) -> String {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let (meta, status) = (&pod["metadata"], &pod["status"]);
    let mut lines = vec![format!(
        "{}/{} is on {}, {}.",
        text(&meta["namespace"]),
        text(&meta["name"]),
        text(&pod["spec"]["nodeName"]),
        match meta["deletionTimestamp"].is_string() {
            true => "Terminating".to_owned(),
            false => text(&status["phase"]),
        }
    )];
    let reason = [&status["reason"], &status["message"]].map(text).join(": ");
    if reason.len() > 2 {
        lines.push(format!("  {reason}"));
    }
    for list in ["initContainerStatuses", "containerStatuses"] {
        for container in status[list].as_array().into_iter().flatten() {
            let name = text(&container["name"]);
            let (waits, ended) = (&container["state"]["waiting"], &container["state"]["terminated"]);
            if waits.is_object() {
                lines.push(format!(
                    "  {name} is waiting: {} {}",
                    text(&waits["reason"]),
                    text(&waits["message"])
                ));
            } else if ended["exitCode"].as_i64().is_some_and(|code| code != 0) {
                lines.push(format!(
                    "  {name} exited with code {}: {}",
                    ended["exitCode"],
                    text(&ended["reason"])
                ));
            } else if container["ready"] == false && container["state"]["running"].is_object() {
                lines.push(format!("  {name} is running but not ready"));
            }
        }
    }
    let mut events: Vec<&Value> = events["items"].as_array().into_iter().flatten().collect();
    let time = |event: &Value| text(&event["lastTimestamp"]).max(text(&event["eventTime"]));
    events.sort_by_key(|event| time(event));
    for event in events.iter().rev().take(MAX_EVENTS).rev() {
        lines.push(format!(
            "  {} {}: {}",
            time(event),
            text(&event["reason"]),
            text(&event["message"])
        ));
    }
    lines.iter().map(|line| line.trim_end()).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn scheduled_pod_report_explains_its_containers() {
        let pod = json!({
            "metadata": {"namespace": "team", "name": "web"},
            "spec": {"nodeName": "one"},
            "status": {
                "phase": "Pending",
                "initContainerStatuses": [{"name": "first", "state": {"terminated": {"exitCode": 0, "reason": "Completed"}}}],
                "containerStatuses": [
                    {"name": "a", "state": {"waiting": {"reason": "ImagePullBackOff", "message": "not found"}}},
                    {"name": "b", "state": {"terminated": {"exitCode": 137, "reason": "OOMKilled"}}},
                    {"name": "c", "ready": false, "state": {"running": {}}},
                    {"name": "d", "ready": true, "state": {"running": {}}},
                ],
            },
        });
        let event = |minute: u8| json!({"reason": "Failed", "message": minute.to_string(), "lastTimestamp": format!("2026-01-01T10:0{minute}:00Z")});
        let events = json!({"items": [event(6), event(1), event(2), event(3), event(4), event(5)]});
        let expected = "team/web is on one, Pending.\n  a is waiting: ImagePullBackOff not found\n  b exited with code 137: OOMKilled\n  c is running but not ready\n  2026-01-01T10:02:00Z Failed: 2\n  2026-01-01T10:03:00Z Failed: 3\n  2026-01-01T10:04:00Z Failed: 4\n  2026-01-01T10:05:00Z Failed: 5\n  2026-01-01T10:06:00Z Failed: 6";
        assert_eq!(describe_scheduled_pod(&pod, &events), expected);
    }
}
