//! The daemons, their systemd units, and where their flags are.

pub const API_SERVER: &str = "kube-apiserver";
pub const CONTROLLER_MANAGER: &str = "kube-controller-manager";
pub const SCHEDULER: &str = "kube-scheduler";
pub const KUBELET: &str = "kubelet";
pub const PROXY: &str = "kube-proxy";
pub const GATEWAY: &str = "keelson-gateway";
pub(crate) const CONTAINERD: &str = "containerd";
/// Those that Kubernetes has too.
pub(crate) const DAEMONS: [&str; 5] = [API_SERVER, CONTROLLER_MANAGER, SCHEDULER, KUBELET, PROXY];

/// Each daemon and the text of its systemd unit, in the order in which they restart.
pub const UNITS: [(&str, &str); 6] = [
    (
        "kube-apiserver",
        include_str!("../../../../deploy/systemd/kube-apiserver.service"),
    ),
    (
        "kube-controller-manager",
        include_str!("../../../../deploy/systemd/kube-controller-manager.service"),
    ),
    (
        "kube-scheduler",
        include_str!("../../../../deploy/systemd/kube-scheduler.service"),
    ),
    ("kubelet", include_str!("../../../../deploy/systemd/kubelet.service")),
    (
        "kube-proxy",
        include_str!("../../../../deploy/systemd/kube-proxy.service"),
    ),
    (
        GATEWAY,
        include_str!("../../../../deploy/systemd/keelson-gateway.service"),
    ),
];

/// The file and the variable with a daemon's flags.
pub(crate) fn environment(daemon: &str) -> (String, String) {
    (
        format!("/etc/kubernetes/{daemon}.env"),
        format!("{}_ARGS", daemon.to_uppercase().replace('-', "_")),
    )
}

/// The flags that a daemon's unit passes before those of its environment file.
pub fn unit_flags(daemon: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    let unit = UNITS
        .iter()
        .find(|(name, _)| *name == daemon)
        .map_or("", |(_, text)| text);
    let flags = unit
        .lines()
        .map(|line| line.trim_matches([' ', '\\']))
        .filter(|line| line.starts_with("--"));
    flags.filter_map(|flag| flag.split_once('='))
}
