//! `keelson why`: explains why a pod is not running, or how a request is routed. An unscheduled pod is explained by the
//! scheduler, a scheduled one by its container statuses and events, and a request by the gateways. Other objects and
//! the whole cluster get the console's diagnosis.

mod kinds;
pub(super) mod problems;
mod request;

use anyhow::{Result, anyhow, bail, ensure};
use api::core::v1::{ContainerStatus, Event, Pod, PodCondition};
use api::{Object as _, codec};
use keelson_host::cluster::api::{ApiClient, advise_if_unreachable, status_code};
use keelson_host::cluster::kubeconfig::KubeconfigFlags;
use keelson_host::system::{block_on, output};

use kinds::ApiKind;

const MAX_EVENTS: usize = 5;

#[derive(clap::Args)]
pub struct WhyArguments {
    /// `cluster` for all current problems, `request` for the route of a URL, or an object as `KIND/NAME` or
    /// `KIND NAME`, with any kind that kubectl accepts.
    subject: String,
    /// Name of the object, or URL of the request, such as https://shop.example.com/path.
    name: Option<String>,
    /// Namespace of the object [default: that of the kubeconfig's context], or the only one to check.
    #[arg(long, short)]
    namespace: Option<String>,
    #[command(flatten)]
    kubeconfig: KubeconfigFlags,
}

impl WhyArguments {
    /// Release 0.2.0 had subcommands, and so this one.
    pub fn is_help(&self) -> bool {
        self.subject == "help"
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Question<'a> {
    Cluster,
    Request { url: &'a str },
    Object { kind: &'a str, name: &'a str },
}

impl<'a> Question<'a> {
    fn parse(subject: &'a str, name: Option<&'a str>) -> Result<Self> {
        let (kind, name) = match (subject, subject.split_once('/'), name) {
            ("cluster", _, None) => return Ok(Self::Cluster),
            ("request", _, Some(url)) => return Ok(Self::Request { url }),
            (_, Some(object), None) => object,
            (kind, None, Some(name)) => (kind, name),
            _ => bail!("expected `cluster`, `request URL`, `KIND/NAME` or `KIND NAME`"),
        };
        ensure!(!matches!(name, "" | "." | ".."), "invalid name {name:?}");
        Ok(Self::Object { kind, name })
    }
}

pub fn why(arguments: &WhyArguments) -> Result<()> {
    let question = Question::parse(&arguments.subject, arguments.name.as_deref())?;
    let api = arguments.kubeconfig.client()?;
    output::line(block_on(answer(&api, &question, arguments.namespace.as_deref()))??.trim_end());
    Ok(())
}

async fn answer(api: &ApiClient, question: &Question<'_>, namespace: Option<&str>) -> Result<String> {
    let own_namespace = namespace.unwrap_or(&api.namespace);
    ensure!(
        diagnosis::is_plain_name(own_namespace),
        "invalid namespace {own_namespace:?}"
    );
    api.pinned("/api").await.map_err(advise_if_unreachable)?;
    let search_scope = async || {
        if namespace.is_some() || is_confined(api).await {
            own_namespace
        } else {
            ""
        }
    };
    match question {
        Question::Cluster => {
            let scope = search_scope().await;
            if namespace.is_none() && !scope.is_empty() {
                output::line(format_args!(
                    "Checking only the namespace {scope}, because you may not list all pods."
                ));
            }
            problems::of_cluster(api, scope).await
        }
        Question::Request { url } => request::explain(api, url, search_scope().await).await,
        Question::Object { kind, name } => {
            explain_object(api, &ApiKind::discover(api, kind).await?, own_namespace, name).await
        }
    }
}

async fn explain_object(api: &ApiClient, kind: &ApiKind, namespace: &str, name: &str) -> Result<String> {
    if kind.is_core("Namespace") {
        return problems::of_cluster(api, name).await;
    }
    ensure!(!kind.is_namespaced || !namespace.is_empty(), "the namespace is empty");
    let namespace = if kind.is_namespaced { namespace } else { "" };
    // A misspelled name must not look healthy.
    let object = api.get(&kind.path(namespace, name)).await?;
    if kind.is_core("Pod") {
        return explain_pod(api, kind, namespace, name, Pod::from_value(object)).await;
    }
    let report = problems::of_object(api, kind, namespace, name).await?;
    Ok(problems::describe(api, &report).await)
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

async fn explain_pod(
    api: &ApiClient,
    kind: &ApiKind,
    namespace: &str,
    name: &str,
    pod: Result<Pod, codec::Error>,
) -> Result<String> {
    let mut report = problems::of_object(api, kind, namespace, name).await?;
    let pod = match &pod {
        Ok(pod) => pod,
        Err(error) => {
            let found = problems::describe(api, &report).await;
            return Ok(format!(
                "{}\n\n{found}",
                describe_undecodable("the pod's status", error)
            ));
        }
    };
    let state = if node_name(pod).is_empty() {
        match read_explanation(api, &format!("pod?namespace={namespace}&name={name}")).await {
            Ok(verdicts) => {
                // It would repeat the verdicts, and advise running this command. They omit a failed binding.
                if scheduling_condition(pod).is_none_or(|condition| text(&condition.reason) != "SchedulerError") {
                    report.problems.retain(|problem| problem.reason != "Unschedulable");
                }
                verdicts.trim_end().to_owned()
            }
            Err(error) => describe_unscheduled_pod(pod, &error),
        }
    } else {
        let uid = pod.uid();
        let path = format!("/api/v1/namespaces/{namespace}/events?fieldSelector=involvedObject.uid={uid}");
        let mut events = Vec::new();
        let mut gap = String::new();
        for event in api.list(&path, "").await? {
            match Event::from_value(event) {
                Ok(event) => events.push(event),
                Err(error) => gap = format!("\n{}", describe_undecodable("some events", &error)),
            }
        }
        events.retain(|event| text(&event.type_) == "Warning" || text(&event.reporting_component) == "kube-proxy");
        describe_scheduled_pod(pod, events) + &gap
    };
    if report.problems.is_empty() {
        return Ok(state);
    }
    Ok(format!("{state}\n\n{}", problems::describe(api, &report).await))
}

/// The API server relays the explanations of the scheduler and the gateway.
async fn read_explanation(api: &ApiClient, subject_and_query: &str) -> Result<String> {
    let server = api.pinned("/api").await?;
    let body = server.read(&format!("/keelson/why/{subject_and_query}")).await;
    // An error can quote a node.
    let body = body.map_err(|error| anyhow!("{}", problems::printable(&[format!("{error:#}")]).trim_end()))?;
    let lines = Vec::from_iter(String::from_utf8_lossy(&body).lines().map(str::to_owned));
    Ok(problems::printable(&lines))
}

fn describe_undecodable(what: &str, error: &dyn std::error::Error) -> String {
    format!("Not checked: {what} ({})", output::single_line(&error.to_string()))
}

fn text(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or_default()
}

fn node_name(pod: &Pod) -> &str {
    pod.spec.as_ref().map_or("", |spec| text(&spec.node_name))
}

fn scheduling_condition(pod: &Pod) -> Option<&PodCondition> {
    let conditions = pod.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == "PodScheduled")
}

/// Without the scheduler's verdicts, its summary in the pod's status has to do.
fn describe_unscheduled_pod(pod: &Pod, error: &anyhow::Error) -> String {
    let message = scheduling_condition(pod).and_then(|condition| condition.message.as_deref());
    format!(
        "The pod is not scheduled: {}\nNot checked: each node's reason ({error:#})",
        output::single_line(message.unwrap_or("no scheduler has seen it yet"))
    )
}

fn describe_scheduled_pod(pod: &Pod, mut events: Vec<Event>) -> String {
    let status = pod.status.clone().unwrap_or_default();
    let phase = if pod.is_deleting() {
        "Terminating"
    } else {
        text(&status.phase)
    };
    let mut lines = vec![format!(
        "{}/{} is on {}, {phase}.",
        pod.namespace(),
        pod.name(),
        node_name(pod)
    )];
    let reason = [&status.reason, &status.message].map(text).join(": ");
    if reason.len() > 2 {
        lines.push(format!("  {reason}"));
    }
    let lists = status.init_container_statuses.iter().chain(&status.container_statuses);
    lines.extend(lists.flatten().filter_map(describe_container));
    events.sort_by_cached_key(event_time);
    for event in events.iter().rev().take(MAX_EVENTS).rev() {
        lines.push(format!(
            "  {} {}: {}",
            event_time(event),
            text(&event.reason),
            text(&event.message)
        ));
    }
    let lines = Vec::from_iter(lines.iter().map(|line| line.trim_end().to_owned()));
    problems::printable(&lines).trim_end().to_owned()
}

/// `None` if nothing is wrong with it.
fn describe_container(container: &ContainerStatus) -> Option<String> {
    let (name, state) = (&container.name, container.state.as_ref()?);
    if let Some(waiting) = &state.waiting {
        let (reason, message) = (text(&waiting.reason), text(&waiting.message));
        return Some(format!("  {name} is waiting: {reason} {message}"));
    }
    if let Some(exit) = state.terminated.as_ref().filter(|exit| exit.exit_code != 0) {
        let (code, reason) = (exit.exit_code, text(&exit.reason));
        return Some(format!("  {name} exited with code {code}: {reason}"));
    }
    (!container.ready && state.running.is_some()).then(|| format!("  {name} is running but not ready"))
}

/// The later of an event's two times, as the API writes it.
fn event_time(event: &Event) -> String {
    let last = event.last_timestamp.as_ref().map(|time| time.0.to_string());
    let first = event.event_time.as_ref().map(|time| format!("{:.6}", time.0));
    last.max(first).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn object_is_named_as_for_kubectl() {
        let object = |kind, name| Some(Question::Object { kind, name });
        for (subject, name, expected) in [
            ("cluster", None, Some(Question::Cluster)),
            (
                "request",
                Some("http://a/b"),
                Some(Question::Request { url: "http://a/b" }),
            ),
            ("deploy/web", None, object("deploy", "web")),
            ("svc", Some("cluster"), object("svc", "cluster")),
            ("cluster", Some("main"), object("cluster", "main")),
            ("deploy", None, None),
            ("deploy/", None, None),
            ("deploy/..", None, None),
            ("deploy/web", Some("web"), None),
        ] {
            assert_eq!(Question::parse(subject, name).ok(), expected, "{subject} {name:?}");
        }
    }

    #[test]
    fn unscheduled_pod_report_falls_back_to_its_condition() {
        let pod = json!({"status": {"conditions": [{"type": "PodScheduled", "message": "0/2 nodes are available"}]}});
        assert_eq!(
            describe_unscheduled_pod(&Pod::from_value(pod).unwrap(), &anyhow!("timeout")),
            "The pod is not scheduled: 0/2 nodes are available\nNot checked: each node's reason (timeout)"
        );
    }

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
        let events = [6, 1, 2, 3, 4, 5]
            .map(|minute| Event::from_value(event(minute)).unwrap())
            .to_vec();
        let expected = "team/web is on one, Pending.\n  a is waiting: ImagePullBackOff not found\n  b exited with code 137: OOMKilled\n  c is running but not ready\n  2026-01-01T10:02:00Z Failed: 2\n  2026-01-01T10:03:00Z Failed: 3\n  2026-01-01T10:04:00Z Failed: 4\n  2026-01-01T10:05:00Z Failed: 5\n  2026-01-01T10:06:00Z Failed: 6";
        assert_eq!(describe_scheduled_pod(&Pod::from_value(pod).unwrap(), events), expected);
    }
}
