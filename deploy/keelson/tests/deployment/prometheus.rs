//! Checks that the alerts and the dashboard use metrics that the daemons export. integration-tests/tests/clients checks
//! that Prometheus accepts its configuration.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

fn workspace() -> PathBuf {
    // Use the test's runtime directory; it may have been compiled in another clone.
    let package = std::env::current_dir().expect("the package's folder");
    package.ancestors().nth(2).expect("the workspace").to_owned()
}

fn file(name: &str) -> String {
    fs::read_to_string(workspace().join("deploy/prometheus").join(name)).unwrap_or_else(|e| panic!("{name}: {e}"))
}

/// The identifiers in the expressions that have a Keelson metric prefix.
fn metrics_in_use() -> BTreeSet<String> {
    let rules = file("alerts.yaml") + &file("../grafana/keelson.json");
    let words = rules.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let prefixes = [
        "keelson_",
        "apiserver_",
        "workqueue_",
        "scheduler_",
        "kubelet_",
        "kubeproxy_",
        "gateway_",
        "process_",
        "container_",
    ];
    words
        .filter(|word| prefixes.iter().any(|prefix| word.starts_with(prefix)))
        .map(str::to_owned)
        .collect()
}

#[test]
fn every_metric_in_use_is_exported_by_a_daemon() {
    let metrics = metrics_in_use();
    assert!(metrics.len() > 20, "{metrics:?}");
    let mut sources = String::new();
    for directory in [
        "libs",
        "apiserver",
        "scheduler",
        "controller-manager",
        "kubelet",
        "kube-proxy",
        "gateway",
        "agent",
    ] {
        collect(&workspace().join(directory), &mut sources);
    }
    let missing: Vec<&String> = metrics
        .iter()
        .filter(|metric| {
            let family = metric.trim_end_matches("_bucket");
            !sources.contains(&format!("\"{family}\""))
        })
        .collect();
    assert_eq!(missing, Vec::<&String>::new());
}

#[test]
fn every_alert_has_a_remedy() {
    let manual = fs::read_to_string(workspace().join("docs/operate/alerts.md")).expect("the manual");
    let rules = file("alerts.yaml");
    let alerts: Vec<&str> = rules
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: "))
        .collect();
    let sections: Vec<&str> = manual.lines().filter_map(|line| line.strip_prefix("### ")).collect();
    assert_eq!(sections, alerts);
}

/// Appends the text of every Rust file under `directory`.
fn collect(directory: &Path, sources: &mut String) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            collect(&path, sources);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            sources.push_str(&fs::read_to_string(&path).expect("a source file"));
        }
    }
}
