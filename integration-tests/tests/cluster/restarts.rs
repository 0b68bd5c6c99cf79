//! Tests that kill and restart daemons: containers keep running and connections stay open.

use std::io::Read;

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

pub fn streams(cluster: &Cluster) {
    // More than the buffers on the way hold, and less than the size at which the log is rotated.
    const LOG_BYTES: usize = 9_000_000;
    let kubectl = cluster.kubectl();
    let namespace = namespace(cluster, "interrupted");
    let script = format!("yes $(printf %04999d 0) | head -c {LOG_BYTES}; sleep 3600");
    kubectl.run(&format!(
        "-n {namespace} run writer --image=keelson.dev/web:1 --command -- sh -c '{script}'"
    ));
    let logs = format!("-n {namespace} logs writer");
    let exec = format!("-n {namespace} exec writer -- sh -c 'echo started; sleep 3600'");
    for daemon in ["kubelet", "kube-apiserver"] {
        poll("the whole log", || match kubectl.call(&logs).out.len() {
            LOG_BYTES => Ok(()),
            bytes => Err(format!("{bytes} bytes")),
        });
        let [logs, exec] = [&logs, &exec].map(|command| {
            let mut child = kubectl.start(command);
            let stdout = child.stdout.as_mut().expect("a pipe");
            stdout.read_exact(&mut [0]).expect("the first byte");
            child
        });
        cluster.stop_with("node-1", daemon, "-TERM", || {
            let exec = exec.wait_with_output().expect("kubectl exec");
            let logs = logs.wait_with_output().expect("kubectl logs");
            let bytes = 1 + logs.stdout.len();
            assert!(
                bytes == LOG_BYTES || !logs.status.success(),
                "{daemon}: logs succeeded with {bytes} bytes"
            );
            assert!(!exec.status.success(), "{daemon}: {exec:?}");
        });
        cluster.keelson(&["up"]);
    }
    kubectl.run(&format!("-n {namespace} delete pod writer --now"));
}
