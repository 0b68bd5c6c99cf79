//! Tests that kill and restart daemons: containers keep running and connections stay open.

use integration_tests::{Cluster, poll};

use crate::namespace;

pub fn daemons(cluster: &Cluster) {
    let kubectl = cluster.kubectl();
    let n = namespace(cluster, "restarts");
    let k = |line: &str| kubectl.run(&format!("-n {n} {line}"));
    k("create deployment web --image=keelson.dev/web:1 --replicas=2");
    k("run orphan --image=keelson.dev/web:1");
    k("wait --for=condition=Ready pod/orphan --timeout=90s");
    let pods = cluster.dir().join("nodes/node-1/var/lib/kubelet/pods");
    let orphan = pods.join(k("get pod orphan -o jsonpath={.metadata.uid}"));
    k("rollout status deployment/web --timeout=90s");
    let range = "{range .items[*]}{.status.containerStatuses[0].containerID} {.status.containerStatuses[0].restartCount}\n{end}";
    let containers = || {
        kubectl.run(&format!(
            "get pods -n {n} --sort-by=.metadata.name -o 'jsonpath={range}'"
        ))
    };
    cluster.kill("node-1", "kubelet");
    k("delete pod orphan --force --grace-period=0");
    assert!(orphan.exists(), "{}", orphan.display());
    let before = containers();
    for daemon in [
        "kube-apiserver",
        "kube-scheduler",
        "kube-controller-manager",
        "kube-proxy",
        "keelson-gateway",
    ] {
        cluster.kill("node-1", daemon);
    }
    cluster.keelson(&["up"]);
    poll("the API answers with everything that it had", || {
        let output = kubectl.call(&format!("get deployment web -n {n}"));
        if output.code == 0 { Ok(()) } else { Err(output.err) }
    });
    poll("a pod that was force-deleted meanwhile is cleaned up", || {
        if orphan.exists() {
            Err(orphan.display().to_string())
        } else {
            Ok(())
        }
    });
    assert_eq!(containers(), before, "the same containers run on");
    k("scale deployment/web --replicas=3");
    k("wait --for=jsonpath={.status.readyReplicas}=3 deployment/web --timeout=90s");
}
