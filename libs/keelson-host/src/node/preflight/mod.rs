//! Preflight checks: errors that prevent installation, and warnings about later problems. All are reported at once,
//! each with a remedy.

mod facts;
mod listeners;

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Result, bail, ensure};

use super::agent;
use super::gateway::GATEWAY;
use super::host_state::HostState;
use crate::system::{host, output};
use facts::HostFacts;
use listeners::ListeningSocket;

/// The first systemd version that supports credentials.
pub const MIN_SYSTEMD_VERSION: u32 = 247;
/// With less, the daemons leave almost no memory for pods.
const MIN_MEMORY_BYTES: u64 = 512 << 20;
/// With less, the node reports disk pressure: the kubelet's eviction threshold for the image file system.
const MIN_FREE_DISK_PERCENT: u64 = 15;
const DNS_PORT: u16 = 53;
/// The cgroup controllers that the kubelet uses to limit pods.
const REQUIRED_CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];

/// Each port, its daemon, and whether that is a control plane daemon.
const DAEMON_PORTS: [(u16, &str, bool); 7] = [
    (6443, "kube-apiserver", true),
    (10257, "kube-controller-manager", true),
    (10259, "kube-scheduler", true),
    (10250, "kubelet", false),
    (10248, "kubelet", false),
    (10249, "kube-proxy", false),
    (10256, "kube-proxy", false),
];

/// The gateway's ports. It runs without those that are in use.
const GATEWAY_PORTS: [u16; 3] = [80, 443, 10254];
/// The executable that the agent runs in.
const AGENT_PROGRAM: &str = "keelson";

#[derive(Debug, PartialEq, Eq)]
enum PreflightFinding {
    /// An error: the host cannot be a node.
    Fatal(String),
    /// A warning: the host can be a node, but this will cause problems later.
    Warning(String),
}

use PreflightFinding::{Fatal, Warning};

pub fn run() -> Result<()> {
    let facts = HostFacts::gather()?;
    let control_plane = !facts.missing_daemons.contains(&"kube-apiserver");
    let mut findings = evaluate(&facts, control_plane);
    if !control_plane {
        findings.push(Warning(
            "kube-apiserver is not installed, so this host can only join as a worker node".into(),
        ));
    }
    // The firewall check needs the binaries.
    if facts.missing_programs.is_empty() && !facts.missing_daemons.contains(&"kube-proxy") {
        findings.extend(facts::firewalls().into_iter().map(Warning));
    }
    report(&findings)?;
    if findings.is_empty() {
        output::line("all checks passed; this host is ready for `keelson init` or `keelson join`");
    }
    Ok(())
}

/// Prints warnings, and fails if this host cannot be a node.
pub fn check(control_plane: bool) -> Result<()> {
    report(&evaluate(&HostFacts::gather()?, control_plane))
}

/// The warnings for an installed node, each with a remedy.
pub fn warnings(control_plane: bool) -> Result<Vec<String>> {
    let mut facts = HostFacts::gather()?;
    // An add-on that replaces a component is no conflict.
    let components = super::files::applied()?.unwrap_or_default().config.components;
    facts.other_networks.retain(|_| components.pod_network);
    facts.listeners.retain(|listener| {
        (components.gateway || !GATEWAY_PORTS.contains(&listener.port)) && (components.dns || listener.port != DNS_PORT)
    });
    // The agent reports this itself, and may have another port.
    facts.listeners.retain(|listener| listener.port != agent::PORT);
    let findings = evaluate(&facts, control_plane).into_iter();
    let texts = findings.filter_map(|finding| match finding {
        Warning(text) => Some(text),
        Fatal(_) => None,
    });
    Ok(texts.chain(facts::firewalls()).collect())
}

/// Fails if containerd would keep using another pod network, whose routes Keelson's would replace.
pub(crate) fn check_no_other_network() -> Result<()> {
    match facts::other_networks(Path::new(facts::CNI_CONFIG_DIR)).first() {
        Some(file) => bail!(
            "components.podNetwork: {} belongs to another pod network; uninstall it and remove the file first",
            file.display()
        ),
        None => Ok(()),
    }
}

fn report(findings: &[PreflightFinding]) -> Result<()> {
    for finding in findings {
        if let Warning(text) = finding {
            output::line(format_args!("warning: {text}"));
            crate::system::report::push("warnings", text);
        }
    }
    let stops = findings.iter().filter_map(|finding| match finding {
        Fatal(text) => Some(text.as_str()),
        Warning(_) => None,
    });
    let stops: Vec<&str> = stops.collect();
    crate::system::report::set("errors", &stops);
    ensure!(stops.is_empty(), "{}", stops.join("\n         "));
    Ok(())
}

fn evaluate(facts: &HostFacts, control_plane: bool) -> Vec<PreflightFinding> {
    if !facts.is_root {
        return vec![Fatal("this command must be run as root".into())];
    }
    if !facts.has_systemd {
        return vec![Fatal("this host is not running systemd, which Keelson requires".into())];
    }
    let mut findings = Vec::new();
    if !facts.missing_programs.is_empty() {
        let packages = facts.missing_programs.join(" ");
        let alternatives = String::from_iter(facts.missing_programs.iter().map(|package| match *package {
            "runc" => "; crun can replace runc",
            "containerd" => "; on RHEL, containerd is Docker's package containerd.io",
            "containernetworking-plugins" => {
                "; without that package, put the CNI plugins ptp, host-local, portmap and loopback in /opt/cni/bin"
            }
            _ => "",
        }));
        findings.push(Fatal(format!(
            "required software is missing: install the packages {packages}{alternatives}"
        )));
    }
    let is_needed = |daemon: &&&str| {
        DAEMON_PORTS
            .iter()
            .any(|(_, name, is_server)| name == *daemon && (control_plane || !is_server))
    };
    let missing: Vec<&str> = facts.missing_daemons.iter().filter(is_needed).copied().collect();
    if !missing.is_empty() {
        let missing = missing.join(", ");
        findings.push(Fatal(format!(
            "{missing}: not found; install the Keelson binaries in the same directory as keelson"
        )));
    }
    if let Some(version) = facts
        .systemd
        .filter(|version| control_plane && *version < MIN_SYSTEMD_VERSION)
    {
        let need =
            format!("the control plane requires systemd {MIN_SYSTEMD_VERSION} or later, but this host has {version}");
        findings.push(Fatal(need));
    }
    if let Some(file) = &facts.other_kubernetes {
        findings.push(Fatal(format!(
            "{} belongs to another Kubernetes installation: remove that first, for example with `kubeadm reset`, or keep its cluster with `keelson migrate`",
            file.display()
        )));
    }
    if let Some(file) = &facts.kubeadm_drop_in {
        findings.push(Fatal(format!(
            "{} would start kubeadm's kubelet instead of Keelson's: remove the package kubeadm, or mask the file with `install -D -m 644 /dev/null /etc/{}`",
            file.display(),
            facts::KUBEADM_DROP_IN
        )));
    }
    if let Some(error) = &facts.nftables {
        findings.push(Fatal(format!(
            "the kernel does not support nftables, which Services require: {error}"
        )));
    }
    findings.extend(check_ports(facts, control_plane));
    findings.extend(check_environment(facts));
    findings
}

/// Checks for port conflicts. The ports of units that are already running are skipped.
fn check_ports(facts: &HostFacts, control_plane: bool) -> Vec<PreflightFinding> {
    let needed = DAEMON_PORTS.iter().filter(|(_, daemon, is_server)| {
        (control_plane || !is_server) && !facts.running.iter().any(|running| running == daemon)
    });
    let taken = needed.filter_map(|(port, daemon, _)| {
        let holder = facts.listeners.iter().find(|l| l.port == *port && l.is_tcp)?;
        if holder.program.as_deref() == Some(*daemon) {
            let remedy = "find what started it, such as another Kubernetes or `keelson local up`";
            return Some(Fatal(format!(
                "{daemon} is already running, so this host is already in a cluster; {remedy}"
            )));
        }
        let owner = holder.owner_name();
        Some(Fatal(format!(
            "port {port}, needed by {daemon}, is in use by {owner}: stop it or change its port"
        )))
    });
    let mut findings: Vec<PreflightFinding> = taken.collect();
    // A daemon may have several ports.
    findings.dedup();
    let others = facts.listeners.iter().filter(|listener| {
        listener.is_tcp && GATEWAY_PORTS.contains(&listener.port) && listener.program.as_deref() != Some(GATEWAY)
    });
    findings.extend(others.map(|listener| {
        let (port, owner) = (listener.port, listener.owner_name());
        Warning(format!(
            "port {port} is in use by {owner}, so {GATEWAY} cannot listen on it: free the port, or use --without-gateway"
        ))
    }));
    // Only a warning, because the agent works without its port, and takes it once it is free.
    let blocks_agent =
        |l: &&ListeningSocket| l.port == agent::PORT && l.is_tcp && l.program.as_deref() != Some(AGENT_PROGRAM);
    if let Some(holder) = facts.listeners.iter().find(blocks_agent) {
        findings.push(Warning(format!(
            "port {} is in use by {}, so keelson-agent cannot serve its health checks and metrics: free the port",
            agent::PORT,
            holder.owner_name()
        )));
    }
    let is_resolver =
        |l: &&ListeningSocket| l.port == DNS_PORT && l.is_everywhere && l.program.as_deref() != Some("kube-proxy");
    if let Some(resolver) = facts.listeners.iter().find(is_resolver) {
        findings.push(Warning(format!(
            "port 53 is in use on all addresses by {}, so DNS will not work in pods: make it listen only on this host's own addresses (`bind-interfaces` for dnsmasq, `listen-on` for named, `interface` for unbound)",
            resolver.owner_name()
        )));
    }
    findings
}

fn check_environment(facts: &HostFacts) -> Vec<PreflightFinding> {
    let mut findings = Vec::new();
    if facts.is_clock_right == Some(false) {
        findings.push(Warning(
            "the system clock is not synchronized, and certificates depend on it: install systemd-timesyncd or chrony"
                .into(),
        ));
    }
    let missing: Vec<&str> = REQUIRED_CONTROLLERS
        .into_iter()
        .filter(|wanted| !facts.controllers.iter().any(|found| found == wanted))
        .collect();
    if !missing.is_empty() {
        findings.push(Warning(format!(
            "the kernel lacks the cgroup controller for {}, so pod limits cannot be enforced: add cgroup_enable={} to the kernel command line",
            missing.join(" and "),
            missing[0]
        )));
    }
    findings.extend(facts.selinux.map(|text| Warning(text.into())));
    for file in &facts.other_networks {
        findings.push(Warning(format!(
            "{} overrides Keelson's pod network: remove it if it is left over from an earlier cluster",
            file.display()
        )));
    }
    if let Some(memory) = facts.memory.filter(|memory| *memory < MIN_MEMORY_BYTES) {
        findings.push(Warning(format!(
            "{} MiB of memory leaves almost none for pods: at least 1 GiB is recommended",
            memory >> 20
        )));
    }
    if let Some(free) = facts.free_disk.filter(|free| *free < MIN_FREE_DISK_PERCENT) {
        findings.push(Warning(format!(
            "the file system of /var/lib has {free}% free, and below {MIN_FREE_DISK_PERCENT}% the node accepts no pods: free up disk space, unless you have lowered `evictionHard`"
        )));
    }
    findings
}

/// Fails if the address is not on this host. The address that the node already uses is accepted, because it may belong
/// to a NAT router.
pub fn check_address(address: IpAddr) -> Result<()> {
    let found = HostState::read(Path::new("/"));
    if found.machine.is_some_and(|machine| machine.address == address) {
        return Ok(());
    }
    let own = host::addresses()?;
    ensure!(own.contains(&address), "{}", not_local_message(address, &own));
    Ok(())
}

fn not_local_message(address: IpAddr, own: &[IpAddr]) -> String {
    let others: Vec<String> = own
        .iter()
        .filter(|ip| !ip.is_loopback() && !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()))
        .map(IpAddr::to_string)
        .collect();
    match others.as_slice() {
        [] => format!("{address} is not an address of this host, which has no usable address yet"),
        others => format!(
            "{address} is not an address of this host, which has {}",
            others.join(", ")
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listener(port: u16, is_tcp: bool, is_everywhere: bool, program: &str) -> ListeningSocket {
        ListeningSocket {
            port,
            is_tcp,
            is_everywhere,
            program: Some(program.into()),
        }
    }

    fn healthy_facts() -> HostFacts {
        HostFacts {
            is_root: true,
            has_systemd: true,
            systemd: Some(252),
            controllers: REQUIRED_CONTROLLERS.map(str::to_owned).into(),
            ..HostFacts::default()
        }
    }

    #[test]
    fn kubeadm_drop_in_is_an_error_unless_it_is_masked() {
        let root = tempfile::tempdir().unwrap();
        for (directory, text, is_error) in [("usr/lib", "[Service]\nExecStart=\n", true), ("etc", "", false)] {
            let path = root.path().join(directory).join(facts::KUBEADM_DROP_IN);
            crate::pki::write_private(&path, text.as_bytes()).unwrap();
            let facts = HostFacts {
                is_root: true,
                has_systemd: true,
                kubeadm_drop_in: facts::kubeadm_drop_in(root.path()),
                ..HostFacts::default()
            };
            let names_it =
                |finding: &PreflightFinding| matches!(finding, Fatal(text) if text.contains("10-kubeadm.conf"));
            assert_eq!(evaluate(&facts, false).iter().any(names_it), is_error);
        }
    }

    #[test]
    fn each_problem_is_reported_with_a_remedy() {
        let nothing: fn(&mut HostFacts) = |_| ();
        let cases: [(fn(&mut HostFacts), bool, &str); _] = [
            (nothing, true, ""),
            (|f| f.selinux = Some("no types"), false, "LATER no types"),
            (|f| f.is_root = false, true, "STOP this command must be run as root"),
            (|f| f.has_systemd = false, true, "STOP this host is not running systemd"),
            (
                |f| f.missing_programs = vec!["runc", "nftables"],
                true,
                "STOP required software is missing: install the packages runc nftables",
            ),
            (
                |f| f.missing_daemons = vec!["kubelet"],
                false,
                "STOP kubelet: not found",
            ),
            (|f| f.missing_daemons = vec!["kube-apiserver"], false, ""),
            (
                |f| f.systemd = Some(245),
                true,
                "STOP the control plane requires systemd 247",
            ),
            (|f| f.systemd = Some(245), false, ""),
            (
                |f| f.listeners = vec![listener(6443, true, true, "haproxy")],
                true,
                "STOP port 6443, needed by kube-apiserver, is in use by haproxy",
            ),
            (|f| f.listeners = vec![listener(6443, true, true, "haproxy")], false, ""),
            (
                |f| {
                    f.listeners = vec![listener(10250, true, true, "kubelet")];
                    f.running = vec!["kubelet"];
                },
                true,
                "",
            ),
            (
                |f| f.listeners = vec![listener(443, true, false, "nginx")],
                false,
                "LATER port 443 is in use by nginx",
            ),
            (|f| f.listeners = vec![listener(80, true, true, GATEWAY)], true, ""),
            (
                |f| f.listeners = vec![listener(10261, true, true, "nginx")],
                false,
                "LATER port 10261 is in use by nginx",
            ),
            (|f| f.listeners = vec![listener(10261, true, true, "keelson")], true, ""),
            (|f| f.listeners = vec![listener(10261, false, true, "nginx")], true, ""),
            (|f| f.missing_daemons = vec![GATEWAY], true, ""),
            (
                |f| f.listeners = vec![listener(53, false, true, "dnsmasq")],
                true,
                "LATER port 53 is in use on all addresses by dnsmasq",
            ),
            (
                |f| f.listeners = vec![listener(53, false, false, "systemd-resolved")],
                true,
                "",
            ),
            (
                |f| f.is_clock_right = Some(false),
                true,
                "LATER the system clock is not synchronized",
            ),
            (
                |f| f.controllers = vec!["cpu".into(), "pids".into()],
                true,
                "LATER the kernel lacks the cgroup controller for memory",
            ),
        ];
        for (change, control_plane, expected) in cases {
            let mut facts = healthy_facts();
            change(&mut facts);
            let messages: Vec<String> = evaluate(&facts, control_plane)
                .into_iter()
                .map(|finding| match finding {
                    Fatal(text) => format!("STOP {text}"),
                    Warning(text) => format!("LATER {text}"),
                })
                .collect();
            assert_eq!(messages.is_empty(), expected.is_empty(), "{expected:?}: {messages:?}");
            assert!(messages.join("\n").contains(expected), "{expected:?}: {messages:?}");
        }
    }

    #[test]
    fn all_errors_are_reported_at_once() {
        let findings = [Fatal("one".into()), Warning("two".into()), Fatal("three".into())];
        let message = report(&findings).expect_err("it stops").to_string();
        assert!(
            message.contains("one") && message.contains("three") && !message.contains("two"),
            "{message}"
        );
        assert!(report(&findings[1..2]).is_ok());
    }

    #[test]
    fn non_local_address_error_lists_local_addresses() {
        let own = ["127.0.0.1", "::1", "fe80::1", "10.0.0.4", "fd00::4"].map(|ip| ip.parse().expect("an address"));
        assert_eq!(
            not_local_message([10, 0, 0, 9].into(), &own),
            "10.0.0.9 is not an address of this host, which has 10.0.0.4, fd00::4"
        );
        assert!(check_address([127, 0, 0, 1].into()).is_ok());
        assert!(check_address([192, 0, 2, 77].into()).is_err());
    }
}
