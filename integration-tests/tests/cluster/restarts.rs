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
    let unfinished_response = r#"(printf "HTTP/1.0 200 OK\r\n\r\nstarted"; sleep 3600) | nc -l -p 8080 >/dev/null"#;
    let script = format!("yes $(printf %04999d 0) | head -c {LOG_BYTES}; {unfinished_response}");
    kubectl.run(&format!(
        "-n {namespace} run writer --image=keelson.dev/web:1 --command -- sh -c '{script}'"
    ));
    let logs = format!("-n {namespace} logs writer");
    let exec = format!("-n {namespace} exec writer -- sh -c 'echo started; sleep 3600'");
    let proxy = format!("get --raw /api/v1/namespaces/{namespace}/pods/writer:8080/proxy/");
    let start = |command: &str| {
        let mut child = kubectl.start(command);
        let stdout = child.stdout.as_mut().expect("a pipe");
        let has_output = stdout.read_exact(&mut [0]).is_ok();
        assert!(has_output, "{command}: {:?}", child.wait_with_output());
        child
    };
    let wait_for_log = || {
        poll("the whole log", || match kubectl.call(&logs).out.len() {
            LOG_BYTES => Ok(()),
            bytes => Err(format!("{bytes} bytes")),
        });
    };
    for daemon in ["kubelet", "kube-apiserver"] {
        wait_for_log();
        let (logs, exec) = (start(&logs), start(&exec));
        let proxied = (daemon == "kube-apiserver").then(|| start(&proxy));
        cluster.stop_with("node-1", daemon, "-TERM", || {
            let exec = exec.wait_with_output().expect("kubectl exec");
            let logs = logs.wait_with_output().expect("kubectl logs");
            let bytes = 1 + logs.stdout.len();
            assert!(
                bytes == LOG_BYTES || !logs.status.success(),
                "{daemon}: logs succeeded with {bytes} bytes"
            );
            assert!(!exec.status.success(), "{daemon}: {exec:?}");
            if let Some(mut proxied) = proxied {
                assert!(!proxied.wait().expect("kubectl get").success(), "the proxied response");
            }
        });
        cluster.keelson(&["up"]);
    }
    let uid = kubectl.run(&format!("-n {namespace} get pod writer -o jsonpath={{.metadata.uid}}"));
    let file = cluster.dir().join(format!(
        "nodes/node-1/var/log/pods/{namespace}_writer_{uid}/writer/0.log"
    ));
    wait_for_log();
    // Even root cannot read a directory as a file.
    std::fs::remove_file(&file).expect("remove the log");
    std::fs::create_dir(&file).expect("replace the log");
    kubectl.fail(&logs);
    std::fs::remove_dir(&file).expect("remove the directory");
    kubectl.run(&format!("-n {namespace} delete pod writer --now"));
}
