//! Prints the diagnosis that the console's overview shows.

use anyhow::{Result, ensure};
use diagnosis::{Check, Component, Health, LogRef, Problem, Report, Scope, Severity, Unchecked};
use jiff::Timestamp;
use keelson_host::cluster::api::{ApiClient, percent_encode};
use keelson_host::system::output;

use super::kinds::ApiKind;

const LOG_LINES: usize = 5;

pub(super) async fn of_object(api: &ApiClient, kind: &ApiKind, namespace: &str, name: &str) -> Result<Report> {
    let scope = Scope {
        namespace,
        checks: Check::for_kind(&kind.group, &kind.version, &kind.kind),
        object: Some((&kind.kind, name)),
    };
    let mut report = diagnose(api, &scope).await?;
    if scope.checks.is_empty() {
        report.unchecked.push(Unchecked {
            what: kind.plural.clone(),
            why: "there are no checks for this kind".into(),
            is_failure: false,
        });
    }
    keelson_host::system::report::set("diagnosis", &report);
    Ok(report)
}

pub async fn of_cluster(api: &ApiClient, namespace: &str) -> Result<String> {
    ensure!(diagnosis::is_plain_name(namespace), "invalid namespace {namespace:?}");
    if !namespace.is_empty()
        && let Err(error) = api.get(&format!("/api/v1/namespaces/{namespace}")).await
    {
        ensure!(!keelson_host::cluster::api::is_not_found(&error), error);
    }
    let scope = Scope {
        namespace,
        checks: &Check::ALL,
        object: None,
    };
    let report = diagnose(api, &scope).await?;
    keelson_host::system::report::set("diagnosis", &report);
    Ok(describe(api, &report).await)
}

pub async fn diagnose(api: &ApiClient, scope: &Scope<'_>) -> Result<Report> {
    // With several servers, a proxied 503 would be repeated on each.
    let server = api.pinned("/api").await?;
    Ok(diagnosis::diagnose(&server, scope, Timestamp::now()).await)
}

pub async fn describe(api: &ApiClient, report: &Report) -> String {
    let mut lines: Vec<String> = report.components.iter().map(component_line).collect();
    if !lines.is_empty() {
        lines.push(String::new());
    }
    for problem in &report.problems {
        lines.extend(problem_lines(problem));
        if let Some(log) = &problem.log {
            lines.push(format!("  Log: {}", log_command(log)));
            match api.read(&log_path(log)).await {
                Ok(log) => lines.extend(
                    String::from_utf8_lossy(&log)
                        .lines()
                        .map(|line| format!("    | {line}")),
                ),
                Err(error) => lines.push(format!("    cannot read it: {error:#}")),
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
    if report.acknowledged > 0 {
        lines.push(format!("Acknowledged warnings: {}.", report.acknowledged));
    }
    lines.extend(
        report
            .unchecked
            .iter()
            .map(|gap| format!("Not checked: {} ({})", gap.what, gap.why)),
    );
    printable(&lines)
}

fn log_command(log: &LogRef) -> String {
    let mut arguments = vec![log.pod.as_str(), "-n", &log.namespace, "-c", &log.container];
    arguments.extend(log.previous.then_some("--previous"));
    diagnosis::command("kubectl logs", &arguments)
}

fn log_path(log: &LogRef) -> String {
    format!(
        "/api/v1/namespaces/{}/pods/{}/log?container={}&previous={}&tailLines={LOG_LINES}&limitBytes=4096",
        percent_encode(&log.namespace),
        percent_encode(&log.pod),
        percent_encode(&log.container),
        log.previous
    )
}

/// Tenants and nodes write these texts, and must not control the administrator's terminal.
pub fn printable(lines: &[String]) -> String {
    lines.iter().map(|line| output::single_line(line) + "\n").collect()
}

fn component_line(component: &Component) -> String {
    let health = match component.health {
        Health::Healthy => "healthy",
        Health::Failing => "failing",
        Health::Unknown => "not verified",
        Health::Off => "off",
    };
    let line = format!("{:<24} {health:<13} {}", component.name, component.detail);
    line.trim_end().to_owned()
}

pub fn problem_lines(problem: &Problem) -> Vec<String> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_name_is_quoted_and_escaped() {
        let log = LogRef {
            namespace: "shop".into(),
            pod: "web".into(),
            container: "c; d&e #".into(),
            previous: true,
        };
        assert_eq!(log_command(&log), "kubectl logs web -n shop -c 'c; d&e #' --previous");
        assert_eq!(
            log_path(&log),
            "/api/v1/namespaces/shop/pods/web/log?container=c%3B%20d%26e%20%23&previous=true&tailLines=5&limitBytes=4096"
        );
    }
}
