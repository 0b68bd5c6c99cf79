//! Tests of pods from the node's side.

use std::process::Stdio;

use integration_tests::{Cluster, poll};

use crate::{has, namespace};

fn web(name: &str, rest: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec:\n  terminationGracePeriodSeconds: 1\n{rest}\n"
    )
}

pub fn placement(cluster: &Cluster) {
    let kubectl = cluster.kubectl();
    let n = namespace(cluster, "placement");
    let ready = |name: &str| kubectl.run(&format!("wait pod/{name} -n {n} --for=condition=Ready --timeout=90s"));
    // The label is as new as the pod that selects it.
    kubectl.run("label node node-1 disk=ssd");
    let container = "containers: [{name: c, image: 'keelson.dev/web:1'}]";
    let spec = format!("  nodeSelector: {{disk: ssd}}\n  {container}");
    kubectl.run_with(&format!("apply -n {n} -f -"), &web("labeled", &spec));
    ready("labeled");
    kubectl.run("label node node-1 disk-");

    for (name, ip) in [("here", "127.0.0.1"), ("there", "127.0.0.2")] {
        let port = format!("{{containerPort: 8080, hostPort: 18080, hostIP: {ip}}}");
        let spec = format!("  containers: [{{name: c, image: 'keelson.dev/web:1', ports: [{port}]}}]");
        kubectl.run_with(&format!("apply -n {n} -f -"), &web(name, &spec));
        ready(name);
    }
    kubectl.run(&format!("delete pods --all -n {n}"));
}

pub fn rejections(cluster: &Cluster) {
    let kubectl = cluster.kubectl();
    let n = namespace(cluster, "refusals");
    let apply = |name: &str, spec: &str| kubectl.run_with(&format!("apply -n {n} -f -"), &web(name, spec));
    apply(
        "large",
        "  nodeName: node-1\n  containers: [{name: c, image: 'keelson.dev/web:1', resources: {requests: {cpu: '500'}}}]",
    );
    poll("the reason of the refusal", || {
        let shown = kubectl.run(&format!("get pod large -n {n}"));
        if shown.contains("OutOfcpu") { Ok(()) } else { Err(shown) }
    });
    apply(
        "users",
        "  hostUsers: false\n  containers: [{name: c, image: 'keelson.dev/web:1'}]",
    );
    poll("the event of the refusal", || {
        let described = kubectl.run(&format!("describe pod users -n {n}"));
        let refused = described.contains("can't set `spec.hostUsers: false`");
        if refused { Ok(()) } else { Err(described) }
    });
    let phase = kubectl.run(&format!("get pod users -n {n} -o jsonpath={{.status.phase}}"));
    assert_eq!(phase, "Pending");
    kubectl.run(&format!("delete pods --all -n {n}"));
}

/// `kubectl run` with an attached terminal.
pub fn interactive_pods(cluster: &Cluster) {
    let kubectl = cluster.kubectl();
    let n = namespace(cluster, "dialogs");
    for (round, script) in ["echo hello", "echo hello; sleep 2; echo again", "cat"]
        .iter()
        .enumerate()
    {
        let line = format!(
            "run talk-{round} -n {n} -i --rm --quiet --restart=Never --image=keelson.dev/web:1 --command -- sh -c '{script}'"
        );
        let mut command = kubectl.command(&line);
        let mut child = command.stdin(Stdio::piped()).spawn().expect("start kubectl");
        if let Some(mut stdin) = child.stdin.take() {
            // A command that has exited reads no input.
            let _ = std::io::Write::write_all(&mut stdin, b"hello\n");
        }
        let output = child.wait_with_output().expect("wait for kubectl");
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        let expected = if script.contains("again") {
            "hello\nagain\n"
        } else {
            "hello\n"
        };
        assert_eq!(
            printed,
            expected,
            "{script}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
    has(&kubectl.call(&format!("get pods -n {n}")).err, &["No resources found"]);
}
