//! Prints the diagnosis that the console's overview shows.

use std::pin::Pin;
use std::time::Duration;

use anyhow::{Result, ensure};
use daemon::http_client::{PooledHttpClient, ResponseLimits};
use diagnosis::{Check, Get, LogRef, Problem, ReadError, Scope, Severity, Source};
use hyper::Request;
use jiff::Timestamp;
use rustls::ClientConfig;

use crate::cluster::api::ApiClient;

const LOG_LINES: usize = 5;

/// One API server. [`ApiClient`] would repeat a proxied 503 on the others, and its limits suit only small responses.
struct Server {
    address: String,
    tls: ClientConfig,
}

impl Source for Server {
    fn get<'a>(&'a self, get: Get<'a>) -> Pin<Box<dyn Future<Output = Result<Vec<u8>, ReadError>> + Send + 'a>> {
        Box::pin(async move {
            let request = Request::get(format!("https://{}{}", self.address, get.path)).header("accept", get.accept);
            let request = request.body(Default::default()).map_err(ReadError::other)?;
            let limits = ResponseLimits {
                time: Duration::from_secs(60),
                size: get.max_bytes,
            };
            let response = PooledHttpClient::new(self.tls.clone(), limits)
                .send(request)
                .await
                .map_err(ReadError::other)?;
            match response.status().is_success() {
                true => Ok(response.into_body().into()),
                false => Err(ReadError::from_response(response.status().as_u16(), response.body())),
            }
        })
    }
}

async fn reachable_server(api: &ApiClient) -> Result<Server> {
    let mut tls = ClientConfig::clone(api.tls());
    tls.alpn_protocols.clear();
    let mut last = anyhow::anyhow!("the kubeconfig names no API server");
    for address in api.servers() {
        match api.at(address).read("/api").await {
            Ok(_) => {
                return Ok(Server {
                    address: address.clone(),
                    tls,
                });
            }
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// `collection` is the object's API prefix and plural.
pub async fn of_object(
    api: &ApiClient,
    kind: &str,
    collection: [&str; 2],
    object: &super::ObjectArguments,
) -> Result<String> {
    let ([prefix, plural], super::ObjectArguments { name, namespace, .. }) = (collection, object);
    for name in [name, namespace] {
        ensure!(
            !name.is_empty() && diagnosis::is_plain_name(name),
            "invalid name {name:?}"
        );
    }
    // A misspelled name must not look healthy.
    api.get(&format!("/{prefix}/namespaces/{namespace}/{plural}/{name}"))
        .await?;
    let checks: &[Check] = if kind == "Ingress" {
        &[Check::Resources, Check::Certificates]
    } else {
        &[Check::Resources]
    };
    describe(
        api,
        &Scope {
            namespace,
            checks,
            object: Some((kind, name)),
        },
    )
    .await
}

pub async fn of_cluster(api: &ApiClient, namespace: &str) -> Result<String> {
    ensure!(diagnosis::is_plain_name(namespace), "invalid namespace {namespace:?}");
    if !namespace.is_empty()
        && let Err(error) = api.get(&format!("/api/v1/namespaces/{namespace}")).await
    {
        ensure!(!crate::cluster::api::is_not_found(&error), error);
    }
    describe(
        api,
        &Scope {
            namespace,
            checks: &Check::ALL,
            object: None,
        },
    )
    .await
}

async fn describe(api: &ApiClient, scope: &Scope<'_>) -> Result<String> {
    let server = reachable_server(api).await?;
    let report = diagnosis::diagnose(&server, scope, Timestamp::now()).await;
    crate::system::report::set("diagnosis", &report);
    let mut lines = Vec::new();
    for problem in &report.problems {
        lines.extend(problem_lines(problem));
        if let Some(LogRef {
            namespace,
            pod,
            container,
            previous,
        }) = &problem.log
        {
            let flag = if *previous { " --previous" } else { "" };
            lines.push(format!("  Log: kubectl logs {pod} -n {namespace} -c {container}{flag}"));
            let path = format!(
                "/api/v1/namespaces/{namespace}/pods/{pod}/log?container={container}&previous={previous}&tailLines={LOG_LINES}&limitBytes=4096"
            );
            match api.at(&server.address).read(&path).await {
                Ok(log) => lines.extend(
                    String::from_utf8_lossy(&log)
                        .lines()
                        .map(|line| format!("    | {line}")),
                ),
                Err(error) => lines.push(format!("    cannot read it: {error}")),
            }
        }
        lines.push(String::new());
    }
    if report.omitted > 0 {
        lines.push(format!(
            "{} more problems are not shown. Use --namespace.",
            report.omitted
        ));
    }
    if report.problems.is_empty() {
        let caveat = if report.unchecked.is_empty() {
            ""
        } else {
            " in what could be checked"
        };
        lines.push(format!("No problems found{caveat}."));
    }
    lines.extend(
        report
            .unchecked
            .iter()
            .map(|gap| format!("Not checked: {} ({})", gap.what, gap.why)),
    );
    // Tenants write these texts, and must not control the administrator's terminal.
    Ok(lines
        .iter()
        .map(|line| line.replace(char::is_control, " ") + "\n")
        .collect())
}

fn problem_lines(problem: &Problem) -> Vec<String> {
    let severity = if problem.severity == Severity::Critical {
        "CRITICAL"
    } else {
        "WARNING"
    };
    let mut affects: Vec<String> = problem.affects.iter().map(ToString::to_string).collect();
    for (count, noun) in [
        (problem.affected_others, "other object"),
        (problem.affected_pods, "pod"),
    ] {
        if count > 0 {
            affects.push(format!("{count} {noun}{}", if count == 1 { "" } else { "s" }));
        }
    }
    let mut lines = vec![format!(
        "{severity} {}: {} {}",
        problem.reason, problem.object, problem.summary
    )];
    for (label, text) in [
        ("", &problem.detail),
        ("Affects: ", &affects.join(", ")),
        ("Fix: ", &problem.remedy),
    ] {
        if !text.is_empty() {
            lines.push(format!("  {label}{text}"));
        }
    }
    lines
}
