//! Other programs in the place of a local cluster's daemons.

use std::fs::File;

use anyhow::{Context, Result};
use integration_tests::Cluster;

use crate::process::ChildProcess;
use crate::server::Implementation;

/// Killed on drop.
#[derive(Default)]
pub struct Replacements(Vec<ChildProcess>);

impl Replacements {
    /// Returns its PID.
    pub fn start(&mut self, cluster: &Cluster, node: &str, daemon: &str, line: &[String]) -> Result<u32> {
        let log = File::create(cluster.dir().join(format!("nodes/{node}/log/{daemon}-replacement.log")))?;
        let mut command = cluster.command_on(node);
        let child = command.args(line).stdout(log.try_clone()?).stderr(log).spawn()?;
        let pid = child.id();
        self.0.push(ChildProcess(child));
        Ok(pid)
    }

    /// Starts upstream's kube-proxy without Keelson's rules, and returns its PID.
    pub fn replace_proxy(&mut self, cluster: &Cluster, node: &str) -> Result<u32> {
        cluster.kill(node, "kube-proxy");
        cluster
            .on_node(node, &["nft", "flush", "ruleset"])
            .context("cannot remove the rules")?;
        self.start(cluster, node, "kube-proxy", &upstream_line(cluster, node, "kube-proxy"))
    }
}

/// Upstream's daemon with its default timers, on the API server of its own node as with kubeadm.
pub fn upstream_line(cluster: &Cluster, node: &str, daemon: &str) -> Vec<String> {
    let kubeconfig = cluster.dir().join("pki/emergency.kubeconfig");
    let mut line = vec![
        Implementation::Upstream.program(daemon).display().to_string(),
        format!("--kubeconfig={}", kubeconfig.display()),
        format!("--master=https://{}:6443", cluster.node_address(node)),
    ];
    if daemon == "kube-proxy" {
        let flags = [
            "--proxy-mode=nftables",
            "--cluster-cidr=10.244.0.0/16",
            "--conntrack-max-per-core=0",
        ];
        line.extend(flags.map(String::from));
        line.push(format!("--hostname-override={node}"));
    }
    line
}
