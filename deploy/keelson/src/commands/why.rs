//! `keelson why`: explains why a pod is not running, or how a request is routed. An unscheduled pod is explained by the
//! scheduler, a scheduled one by its container statuses and events, and a request by the gateways. Other objects and
//! the whole cluster get the console's diagnosis.

mod problems;

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use hyper::{Request, StatusCode};
use serde_json::Value;

use crate::cluster::api::ApiClient;
use crate::cluster::{https, nodes};
use crate::node::ADMIN_KUBECONFIG;
use crate::system::output;

const SCHEDULER_PORT: u16 = 10259;
const GATEWAY_ADMIN_PORT: u16 = 10254;
const MAX_EVENTS: usize = 5;

#[derive(clap::Args)]
pub struct ObjectArguments {
    /// Name of the object.
    name: String,
    /// Namespace of the object.
    #[arg(long, short, default_value = "default")]
    namespace: String,
    /// Kubeconfig to use [default: the same as kubectl, or else this control plane node's admin kubeconfig].
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
}

/// Explain what is wrong with the cluster or an object, or how a request is routed.
#[derive(clap::Subcommand)]
pub enum WhyCommand {
    /// List the root cause of each current problem, with what it affects and how to fix it.
    Cluster {
        /// Check only this namespace.
        #[arg(long, short)]
        namespace: Option<String>,
        /// Kubeconfig to use [default: the same as kubectl, or else this control plane node's admin kubeconfig].
        #[arg(long, value_name = "FILE")]
        kubeconfig: Option<PathBuf>,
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
    Pod {
        /// Name of the pod.
        name: String,
        /// Namespace of the pod.
        #[arg(long, short, default_value = "default")]
        namespace: String,
        /// Kubeconfig to use [default: the same as kubectl, or else this control plane node's admin kubeconfig].
        #[arg(long, value_name = "FILE")]
        kubeconfig: Option<PathBuf>,
    },
    /// Explain which listener and route match an external request, and which pods receive it or why it is rejected.
    Request {
        /// URL of the request, such as https://shop.example.com/path.
        url: String,
        /// Kubeconfig to use [default: the same as kubectl, or else this control plane node's admin kubeconfig].
        #[arg(long, value_name = "FILE")]
        kubeconfig: Option<PathBuf>,
    },
}

pub fn why(question: WhyCommand) -> Result<()> {
    let kubeconfig = match &question {
        WhyCommand::Cluster { kubeconfig, .. }
        | WhyCommand::Pod { kubeconfig, .. }
        | WhyCommand::Request { kubeconfig, .. } => kubeconfig,
        WhyCommand::Deployment(object)
        | WhyCommand::StatefulSet(object)
        | WhyCommand::DaemonSet(object)
        | WhyCommand::Service(object)
        | WhyCommand::Ingress(object)
        | WhyCommand::PersistentVolumeClaim(object) => &object.kubeconfig,
    };
    let paths = kubeconfig.clone().map_or_else(default_kubeconfigs, |path| vec![path]);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let api = ApiClient::from_kubeconfigs(&paths)?;
    let told = runtime.block_on(async {
        match &question {
            WhyCommand::Cluster { namespace, .. } => {
                problems::of_cluster(&api, namespace.as_deref().unwrap_or_default()).await
            }
            WhyCommand::Deployment(object) => {
                problems::of_object(&api, "Deployment", ["apis/apps/v1", "deployments"], object).await
            }
            WhyCommand::StatefulSet(object) => {
                problems::of_object(&api, "StatefulSet", ["apis/apps/v1", "statefulsets"], object).await
            }
            WhyCommand::DaemonSet(object) => {
                problems::of_object(&api, "DaemonSet", ["apis/apps/v1", "daemonsets"], object).await
            }
            WhyCommand::Service(object) => problems::of_object(&api, "Service", ["api/v1", "services"], object).await,
            WhyCommand::Ingress(object) => {
                problems::of_object(&api, "Ingress", ["apis/networking.k8s.io/v1", "ingresses"], object).await
            }
            WhyCommand::PersistentVolumeClaim(object) => {
                problems::of_object(
                    &api,
                    "PersistentVolumeClaim",
                    ["api/v1", "persistentvolumeclaims"],
                    object,
                )
                .await
            }
            WhyCommand::Pod { name, namespace, .. } => explain_pod(&api, namespace, name).await,
            WhyCommand::Request { url, .. } => query_gateways(&api, url).await,
        }
    })?;
    output::line(told.trim_end());
    Ok(())
}

/// The kubeconfigs that kubectl would use, or else the admin kubeconfig.
pub fn default_kubeconfigs() -> Vec<PathBuf> {
    let named = std::env::var_os("KUBECONFIG").unwrap_or_default();
    let named: Vec<PathBuf> = std::env::split_paths(&named)
        .filter(|path| !path.as_os_str().is_empty())
        .collect();
    if !named.is_empty() {
        return named;
    }
    let home = std::env::var_os("HOME").map(|home| Path::new(&home).join(".kube/config"));
    vec![
        home.filter(|path| path.exists())
            .unwrap_or_else(|| ADMIN_KUBECONFIG.into()),
    ]
}

async fn explain_pod(api: &ApiClient, namespace: &str, name: &str) -> Result<String> {
    let pod = api.get(&format!("/api/v1/namespaces/{namespace}/pods/{name}")).await?;
    if pod["spec"]["nodeName"].as_str().is_none_or(str::is_empty) {
        return query_schedulers(api, namespace, name, &pod).await;
    }
    let uid = pod["metadata"]["uid"].as_str().unwrap_or_default();
    let events = format!("/api/v1/namespaces/{namespace}/events?fieldSelector=involvedObject.uid={uid},type=Warning");
    Ok(describe_scheduled_pod(&pod, &api.get(&events).await?))
}

/// Queries the scheduler on each control plane node; only the leader knows the pending pods.
async fn query_schedulers(api: &ApiClient, namespace: &str, name: &str, pod: &Value) -> Result<String> {
    let endpoints = api.get("/api/v1/namespaces/default/endpoints/kubernetes").await?;
    let mut trouble = anyhow!("the cluster lists no control plane nodes");
    for address in nodes::servers(&endpoints) {
        match query_scheduler(api, address, namespace, name).await {
            Ok((StatusCode::OK, verdicts)) => return Ok(verdicts),
            Ok((StatusCode::NOT_FOUND, _)) => {
                let scheduler = pod["spec"]["schedulerName"].as_str().unwrap_or_default();
                trouble = anyhow!(
                    "no scheduler has seen the pod yet; check that its scheduler {scheduler:?} is running and that it has no spec.schedulingGates"
                );
            }
            Ok((_, answer)) => bail!("the scheduler at {address} returned an error: {}", answer.trim()),
            Err(error) => trouble = error.context(format!("cannot query the scheduler at {address}")),
        }
    }
    Err(trouble)
}

async fn query_scheduler(
    api: &ApiClient,
    address: IpAddr,
    namespace: &str,
    name: &str,
) -> Result<(StatusCode, String)> {
    let request = Request::get(format!("/debug/pods/{namespace}/{name}")).body(Default::default())?;
    let server = std::net::SocketAddr::new(address, SCHEDULER_PORT).to_string();
    let (status, body) = https::send(api.daemon_tls(), &server, request).await?;
    Ok((
        status,
        String::from_utf8(body.to_vec()).context("the response is not valid UTF-8")?,
    ))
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
    let coded: String = url.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let mut trouble = anyhow!("no gateway is running; check `systemctl status keelson-gateway` on a node");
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
        let request = Request::get(format!("/debug/request?url={coded}")).body(Default::default())?;
        let server = std::net::SocketAddr::new(address, GATEWAY_ADMIN_PORT).to_string();
        match https::send(api.daemon_tls(), &server, request).await {
            Ok((StatusCode::OK, body)) => {
                return String::from_utf8(body.to_vec()).context("the response is not valid UTF-8");
            }
            Ok((_, body)) => bail!(
                "the gateway at {address} returned an error: {}",
                String::from_utf8_lossy(&body).trim()
            ),
            Err(error) => trouble = error.context(format!("cannot query the gateway at {address}")),
        }
    }
    Err(trouble)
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
