//! A log target begins with the name of its crate, but released `RUST_LOG` filters name modules by their program.

/// A prefix of targets in a filter, and the prefixes that those modules can have in other crates.
const PREFIXES: [(&str, &[&str]); 9] = [
    ("daemon=", &["config_files=", "http_server=", "mutual_tls="]),
    ("daemon::access", &["http_server::access"]),
    ("daemon::config", &["config_files"]),
    ("daemon::http", &["http_server"]),
    ("daemon::tls", &["mutual_tls"]),
    ("webproxy", &["http_client::proxy"]),
    ("kubelet::", &["kubelet_", "kubelet_base::", "kubelet_pods::"]),
    (
        "kube_controller_manager::controllers",
        &[
            "kube_controller_manager_network",
            "kube_controller_manager_storage",
            "kube_controller_manager_workloads",
        ],
    ),
    (
        "kube_controller_manager::",
        &[
            "kube_controller_manager_shared::",
            "kube_controller_manager_storage::",
            "kube_controller_manager_workloads::",
        ],
    ),
];

/// Repeats a directive such as `kubelet::runtime=debug` for each crate that may hold the module.
pub(crate) fn for_all_crates(filter: &str) -> String {
    let mut directives = vec![filter.to_owned()];
    for directive in filter.split(',') {
        for (prefix, crates) in PREFIXES {
            if let Some(rest) = directive.trim().strip_prefix(prefix) {
                directives.extend(crates.iter().map(|name| format!("{name}{rest}")));
            }
        }
    }
    directives.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    #[test]
    fn module_is_selected_in_whichever_crate_holds_it() {
        for (module, selected, other) in [
            ("daemon", "http_server::access", "client"),
            ("daemon::tls", "mutual_tls", "http_server"),
            ("webproxy", "http_client::proxy", "http_client::system_cas"),
            ("kubelet", "kubelet_volumes::csi", "client"),
            ("kubelet::gc", "kubelet::gc", "kubelet_pods"),
            ("kubelet::volumes::csi", "kubelet_volumes::csi", "kubelet_volumes::nfs"),
            ("kubelet::runtime", "kubelet_base::runtime::images", "kubelet_base::dra"),
            ("kubelet::shutdown", "kubelet_pods::shutdown", "kubelet_pods::worker"),
            (
                "kube_controller_manager::controllers::job",
                "kube_controller_manager_workloads::job",
                "kube_controller_manager_workloads::cronjob",
            ),
            (
                "kube_controller_manager::setup",
                "kube_controller_manager_shared::setup",
                "kube_controller_manager_network::acme",
            ),
        ] {
            let filter: Targets = for_all_crates(&format!("warn,{module}=debug")).parse().unwrap();
            assert!(filter.would_enable(selected, &Level::DEBUG), "{module}");
            assert!(!filter.would_enable(other, &Level::DEBUG), "{module}");
        }
    }
}
