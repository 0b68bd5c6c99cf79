//! The restrictions in a kubelet's configuration file.

use std::process::{Child, Stdio};

use integration_tests::{Cluster, eventually};

use crate::node_access::ask;
use crate::{has, namespace};

/// A kubelet in place of the cluster's own, with more configuration keys.
struct RestrictedKubelet(Child);

impl RestrictedKubelet {
    fn start(cluster: &Cluster, command_line: &str, keys: &str) -> Self {
        let directory = cluster.dir().join("drop-ins");
        std::fs::create_dir_all(&directory).expect("create the directory");
        let file = format!("{{apiVersion: kubelet.config.k8s.io/v1beta1, kind: KubeletConfiguration, {keys}}}");
        std::fs::write(directory.join("keys.conf"), file).expect("write the file");
        let mut command = cluster.command_on("node-1");
        command
            .args(command_line.split_terminator('\0'))
            .arg("--config-dir")
            .arg(directory);
        Self(
            command
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .expect("start the kubelet"),
        )
    }
}

impl Drop for RestrictedKubelet {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn kubelet_honors_its_restrictions() {
    let cluster = Cluster::start(1, 1);
    let kubectl = cluster.kubectl();
    let namespace = namespace(&cluster, "restricted");
    kubectl.run(&format!("-n {namespace} run web --image=keelson.dev/web:1"));
    kubectl.run(&format!(
        "-n {namespace} wait pod/web --for=condition=Ready --timeout=90s"
    ));
    let node = |field: &str| kubectl.run(&format!("get node node-1 -o jsonpath={{.status.{field}}}"));
    let address = node("addresses[0].address");
    let [certificate, key] = ["crt", "key"].map(|kind| format!("{}/pki/admin.{kind}", cluster.dir().display()));
    let status = |path: &str, more: &[&str]| {
        ask(
            &address,
            path,
            &[&["--cert", &certificate, "--key", &key], more].concat(),
        )
        .0
    };
    let pid = cluster.pid("node-1", "kubelet");
    let command_line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).expect("the command line");
    cluster.kill("node-1", "kubelet");

    let keys = "enableDebuggingHandlers: false, podsPerCore: 1, tlsMinVersion: TLS1.3, tlsCurvePreferences: [24]";
    let kubelet = RestrictedKubelet::start(&cluster, &command_line, keys);
    let proxy = "get --raw /api/v1/nodes/node-1/proxy";
    eventually("the kubelet has its pod", || {
        kubectl.call(&format!("{proxy}/pods")).out.contains("web")
    });
    for line in ["exec web -- true", "attach web", "logs web"] {
        has(
            &kubectl.fail(&format!("-n {namespace} {line}")),
            &["enableDebuggingHandlers"],
        );
    }
    for path in ["/logs/", "/runningpods/", "/configz"] {
        assert_eq!(status(path, &[]), "405", "{path}");
        has(&kubectl.fail(&format!("{proxy}{path}")), &["MethodNotAllowed"]);
    }
    assert_eq!(status("/checkpoint/restricted/web/web", &["-XPOST"]), "405");
    assert_eq!(status("/metrics", &[]), "200");
    assert_eq!(status("/metrics", &["--tls-max", "1.2"]), "000");
    assert_eq!(status("/metrics", &["--curves", "X25519:P-256"]), "000");
    eventually("one pod per core", || node("allocatable.pods") == node("capacity.cpu"));
    drop(kubelet);

    let _kubelet = RestrictedKubelet::start(&cluster, &command_line, "enableServer: false");
    eventually("the kubelet is ready", || status("/readyz", &[]) == "200");
    assert_eq!(status("/pods", &[]), "404");
    has(&kubectl.fail(&format!("-n {namespace} logs web")), &["enableServer"]);
}
