//! Upstream's kubelet on a node of a local cluster.

use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use serde_json::Value;

use crate::{Cluster, eventually};

/// Upstream's kubelet, replacing ours on a node. Dropping it stops the kubelet.
pub struct UpstreamKubelet {
    kubelet: Child,
    /// Cgroups that only it needs.
    cgroups: Vec<PathBuf>,
}

impl UpstreamKubelet {
    pub fn replace(cluster: &Cluster, node: &str, program: &Path, flags: &[&str]) -> Self {
        // The same directory as ours, so that it finds the pods' volumes.
        let arguments = std::fs::read_to_string(format!("/proc/{}/cmdline", cluster.pid(node, "kubelet")));
        let arguments = arguments.expect("read the kubelet's arguments");
        let root_directory = arguments.split('\0').filter(|flag| flag.starts_with("--root-dir="));
        cluster.kill(node, "kubelet");
        let directory = cluster.dir().join("nodes").join(node);
        let configuration = directory.join("etc/kubelet.yaml");
        let text = std::fs::read_to_string(&configuration).expect("read the kubelet's configuration");
        let root = serde_json::from_str::<Value>(&text).expect("JSON")["cgroupRoot"].clone();
        let root = root.as_str().unwrap_or_default().trim_start_matches('/').to_owned();
        // It requires its cgroup in every v1 hierarchy, even in those without limits.
        let hierarchies = std::fs::read_dir("/sys/fs/cgroup").expect("list cgroups").flatten();
        let wanted = hierarchies.filter(|entry| entry.path().join("cgroup.procs").exists());
        let mut cgroups: Vec<PathBuf> = wanted.map(|entry| entry.path().join(&root)).collect();
        cgroups.retain(|path| !path.exists() && std::fs::create_dir_all(path).is_ok());
        let address = cluster.node_address(node);
        let kubeconfig = cluster.dir().join("pki").join(node).join("kubelet.kubeconfig");
        let log = std::fs::File::create(directory.join("log/upstream-kubelet.log")).expect("a log");
        let kubelet = cluster
            .command_on(node)
            .arg(program)
            .arg(format!("--config={}", configuration.display()))
            .arg(format!("--kubeconfig={}", kubeconfig.display()))
            .args(root_directory)
            .arg(format!("--hostname-override={node}"))
            .arg(format!("--node-ip={address}"))
            .args(["--fail-swap-on=false", "--fail-cgroupv1=false"])
            .args(flags)
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("start upstream's kubelet");
        let theirs = Self { kubelet, cgroups };
        let version = format!("get node {node} -o 'jsonpath={{.status.nodeInfo.kubeletVersion}}'");
        eventually("upstream's kubelet reports its version", || {
            !cluster.kubectl().call(&version).out.contains("keelson")
        });
        theirs
    }

    pub fn pid(&self) -> u32 {
        self.kubelet.id()
    }
}

impl Drop for UpstreamKubelet {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.kubelet.kill().and_then(|()| self.kubelet.wait());
        self.cgroups.iter().for_each(|path| remove(path));
    }
}

/// Removes a cgroup, children first.
fn remove(cgroup: &Path) {
    let inner = std::fs::read_dir(cgroup).into_iter().flatten().flatten();
    for entry in inner.filter(|entry| entry.path().is_dir()) {
        remove(&entry.path());
    }
    // A cgroup that is still in use stays until the next reboot.
    let _ = std::fs::remove_dir(cgroup);
}
