//! The metrics reference.
//!
//! Names and descriptions come from the sources. Types and labels are declared in too many ways to extract, so they
//! are maintained in the page and kept when it is regenerated. A new metric gets the type `?`, which fails the test.

use std::collections::BTreeMap;

use crate::source::{Literal, literals, product_files};
use crate::{check_generated, escape, read};

const PAGE: &str = "docs/reference/metrics.md";

const INTRODUCTION: &str = "# Metrics

This page lists every Prometheus metric that the daemons export. Each daemon serves `/metrics` on
[its HTTPS port](ports.md). A metric with labels appears once it has a value. To scrape the metrics, see
[Monitoring](../operate/monitoring.md).
";

const KUBELET_ENDPOINTS: &str = "Besides `/metrics`, the kubelet has these endpoints:

| Endpoint | Metrics | Labels in addition to those listed below |
|---|---|---|
| `/metrics/cadvisor` | `container_*` except `container_swap_*`, `machine_*`, `cadvisor_version_info` | `container`, `id`, `image`, `name`, `namespace` and `pod` on per-container metrics |
| `/metrics/resource` | `node_*`, `pod_*`, `resource_scrape_error`, and the CPU usage, working set, swap and start time of containers | `container`, `namespace` and `pod` on container metrics |
| `/metrics/probes` | `prober_*` | |
| `/metrics/slis` | `kubernetes_healthcheck*` | |

";

/// Each section's heading, introduction and source directories.
const SECTIONS: [(&str, &str, &[&str]); 8] = [
    ("All daemons", "", &["libs/daemon/"]),
    ("kube-apiserver", "", &["apiserver/"]),
    (
        "kube-controller-manager",
        "",
        &["controller-manager/", "libs/controller/"],
    ),
    ("kube-scheduler", "", &["scheduler/"]),
    ("kubelet", KUBELET_ENDPOINTS, &["kubelet/"]),
    ("kube-proxy", "", &["kube-proxy/"]),
    ("keelson-gateway", "", &["gateway/"]),
    ("keelson-agent", "", &["agent/"]),
];

fn may_declare_metrics(source: &str) -> bool {
    source.contains("RegistryExt") || source.contains("prometheus::") || source.contains("MetricDefinition<")
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_lowercase() || c == '_')
}

fn is_sentence(text: &str) -> bool {
    text.contains(' ') && text.starts_with(|c: char| c.is_ascii_uppercase() || c.is_ascii_digit())
}

/// The name and description of each metric in a file: a name that is followed by a sentence in the same call.
fn declared(literals: &[Literal]) -> Vec<(String, String)> {
    // Some files build their names with `format!("prefix_{name}")`.
    let prefix = literals.iter().find_map(|literal| {
        let (prefix, rest) = literal.text.split_once("_{")?;
        (is_name(prefix) && is_name(rest.strip_suffix('}')?)).then(|| format!("{prefix}_"))
    });
    let prefix = prefix.unwrap_or_default();
    let mut found = Vec::new();
    for (at, literal) in literals.iter().enumerate() {
        let name = &literal.text;
        let Some(help) = literals[at + 1..].iter().find(|next| is_sentence(&next.text)) else {
            break;
        };
        let is_argument = |c: char| c.is_ascii_alphabetic() || ",):".contains(c);
        let between = &help.code_before;
        let is_adjacent = *help == literals[at + 1] && between.contains(',') && between.chars().all(is_argument);
        // The two `*_scrape_error` metrics are declared in a loop.
        if is_name(name) && (is_adjacent || name.ends_with("_scrape_error")) {
            let name = name.strip_prefix(&prefix).unwrap_or(name);
            found.push((format!("{prefix}{name}"), help.text.clone()));
        } else if let Some((_, suffix)) = name.split_once('}').filter(|_| is_adjacent && name.starts_with('{')) {
            // The admission policy metrics are declared once for two subsystems.
            let subsystems = literals
                .iter()
                .filter(|other| other.text.ends_with("_admission_policy"));
            found.extend(subsystems.map(|subsystem| (format!("{}{suffix}", subsystem.text), help.text.clone())));
        }
    }
    found
}

#[test]
fn metrics_reference_is_current() {
    let committed = read(PAGE);
    let rows = committed.lines().filter_map(|line| {
        let mut cells = line.strip_prefix("| `")?.split('|').map(str::trim);
        Some((cells.next()?.strip_suffix('`')?, (cells.next()?, cells.next()?)))
    });
    let rows: BTreeMap<&str, (&str, &str)> = rows.collect();
    let (mut page, mut errors) = (INTRODUCTION.to_owned(), Vec::new());
    for (heading, introduction, directories) in SECTIONS {
        let mut metrics = BTreeMap::new();
        let sources = directories.iter().flat_map(|directory| product_files(directory));
        for (path, source) in sources.filter(|(_, text)| may_declare_metrics(text)) {
            let literals = literals(&source);
            for (name, help) in declared(&literals) {
                let (kind, labels) = rows.get(name.as_str()).copied().unwrap_or(("?", ""));
                if !["counter", "gauge", "histogram"].contains(&kind) {
                    errors.push(format!("{name} ({path}): add its type and labels to {PAGE}"));
                }
                let row = format!("| `{name}` | {kind} | {labels} | {} |\n", escape(&help));
                if metrics.contains_key(&name) {
                    continue;
                }
                for label in labels.split('`').skip(1).step_by(2) {
                    if !literals.iter().any(|literal| literal.text == label) {
                        errors.push(format!("{name}: {path} has no label {label}"));
                    }
                }
                metrics.insert(name, row);
            }
        }
        assert!(!metrics.is_empty(), "no metrics were found for {heading}");
        page +=
            &format!("\n## {heading}\n\n{introduction}| Metric | Type | Labels | Description |\n|---|---|---|---|\n");
        page.extend(metrics.into_values());
    }
    check_generated(PAGE, &page);
    assert!(errors.is_empty(), "{errors:#?}");
}
