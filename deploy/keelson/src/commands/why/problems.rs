//! Prints the diagnosis that the console's overview shows.

use std::pin::Pin;

use anyhow::{Result, ensure};
use diagnosis::{Check, Get, LogRef, Problem, ReadError, Scope, Severity, Source};
use hyper::Method;
use jiff::Timestamp;

use crate::cluster::api::{ApiClient, ApiStatusError};

const LOG_LINES: usize = 5;

impl Source for ApiClient {
    fn get<'a>(&'a self, get: Get<'a>) -> Pin<Box<dyn Future<Output = Result<Vec<u8>, ReadError>> + Send + 'a>> {
        let mut api = self.clone();
        api.limits.size = get.max_bytes;
        Box::pin(async move {
            let body = api.send(Method::GET, get.path, &[("accept", get.accept)], None).await;
            body.map(Vec::from)
                .map_err(|error| match error.downcast_ref::<ApiStatusError>() {
                    Some(status) => ReadError::from_response(status.code, &status.body),
                    None => ReadError::other(format!("{error:#}")),
                })
        })
    }
}

pub async fn of_object(
    api: &ApiClient,
    kind: &str,
    [prefix, plural]: [&str; 2],
    [namespace, name]: [&str; 2],
) -> Result<String> {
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
    // With several servers, a proxied 503 would be repeated on each.
    let server = api.pinned("/api").await?;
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
            match server.read(&path).await {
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
