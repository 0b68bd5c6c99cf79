//! Upstream's kubelet runs on one node and ours on another. The same pods must reach the same status and have the same events. No difference is accepted.

use std::collections::BTreeSet;

use integration_tests::upstream::{Upstream, UpstreamKubelet};
use integration_tests::{Cluster, eventually, poll};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

use super::namespace;
use crate::diff::{self, describe, differences};

const IMAGE: &str = "keelson.dev/web:1";
const RUN_UNTIL_TERM: &str = "trap 'exit 0' TERM; while :; do sleep 0.2; done";

fn shell(name: &str, script: &str) -> Value {
    json!({"name": name, "image": IMAGE, "command": ["sh", "-c", script]})
}

fn with(mut container: Value, field: &str, value: Value) -> Value {
    container[field] = value;
    container
}

/// Pods, each with a string that its final status contains.
fn pods() -> Vec<(&'static str, Value, &'static str)> {
    let stay = || shell("c", RUN_UNTIL_TERM);
    let probe = |action: Value| json!({"periodSeconds": 1, "failureThreshold": 1, "exec": {"command": action}});
    vec![
        ("plain", json!({"containers": [stay()]}), "\"ready\":true"),
        (
            "loop",
            json!({"containers": [shell("c", "exit 3")]}),
            "CrashLoopBackOff",
        ),
        (
            "done",
            json!({"restartPolicy": "Never", "containers": [shell("d", "exit 0"), shell("c", "exit 0")]}),
            "Succeeded",
        ),
        (
            "message",
            json!({"restartPolicy": "Never", "containers": [shell("c", "printf why > /dev/termination-log; exit 1")]}),
            "Failed",
        ),
        (
            "initialization",
            json!({"restartPolicy": "Never", "initContainers": [shell("i", "exit 1")], "containers": [stay()]}),
            "Failed",
        ),
        (
            "sidecar",
            json!({"restartPolicy": "Never", "initContainers": [with(shell("s", RUN_UNTIL_TERM), "restartPolicy", json!("Always"))],
                "containers": [shell("c", "exit 0")]}),
            "Succeeded",
        ),
        (
            "unready",
            json!({"containers": [with(stay(), "readinessProbe", probe(json!(["false"])))]}),
            "\"started\":true",
        ),
        (
            "no-key",
            json!({"containers": [with(stay(), "envFrom", json!([{"configMapRef": {"name": "gone"}}]))]}),
            "CreateContainerConfigError",
        ),
        (
            "no-program",
            json!({"restartPolicy": "Never", "containers": [with(stay(), "command", json!(["/gone"]))]}),
            "StartError",
        ),
        (
            "unused-volume",
            json!({"containers": [stay()], "volumes": [{"name": "v", "secret": {"secretName": "gone"}}]}),
            "\"ready\":true",
        ),
        (
            "too-large",
            json!({"containers": [with(stay(), "resources", json!({"requests": {"cpu": "4000"}}))]}),
            "OutOfcpu",
        ),
        (
            "limited",
            json!({"containers": [with(stay(), "resources", json!({"limits": {"cpu": "100m", "memory": "32Mi"}}))]}),
            "\"ready\":true",
        ),
        (
            "elsewhere",
            json!({"nodeSelector": {"disk": "none"}, "containers": [stay()]}),
            "NodeAffinity",
        ),
    ]
}

/// Generates a pod with probes, hooks and init containers, and a string that its final status contains.
fn generated(seed: u64) -> (String, Value, &'static str) {
    let mut rng = StdRng::seed_from_u64(seed);
    // It ignores SIGTERM, so its exit code does not depend on when the signal arrives.
    let mut container = shell("c", "touch /tmp/here; exec httpd -f -p 80 -h /tmp");
    let failing = ["", "", "readinessProbe", "livenessProbe", "startupProbe", "postStart"][rng.random_range(0..6)];
    let exec = |fails| json!({"exec": {"command": [if fails { "false" } else { "true" }]}});
    for name in ["readinessProbe", "livenessProbe", "startupProbe"] {
        let fails = name == failing;
        let probe = match rng.random_range(0..4) {
            0 => json!({"httpGet": {"port": 80, "path": if fails { "/gone" } else { "/here" }}}),
            1 => json!({"tcpSocket": {"port": if fails { 81 } else { 80 }}}),
            2 => exec(fails),
            _ if fails => json!({"grpc": {"port": 81}}),
            _ => continue,
        };
        container[name] = probe;
        for (field, value) in [
            ("periodSeconds", 3),
            ("timeoutSeconds", 20),
            ("failureThreshold", if fails { 2 } else { 10 }),
        ] {
            container[name][field] = json!(value);
        }
    }
    for name in ["postStart", "preStop"] {
        container["lifecycle"][name] = match rng.random_range(0..3) {
            _ if name == failing => exec(true),
            0 => exec(name == "preStop"),
            1 => json!({"sleep": {"seconds": 1}}),
            _ => continue,
        };
    }
    let others = [
        shell("i", "true"),
        with(shell("s", "exec sleep 9999"), "restartPolicy", json!("Always")),
    ];
    let others: Vec<_> = others.into_iter().filter(|_| rng.random_ratio(1, 3)).collect();
    let marker = match failing {
        "" => r#""status":"True","type":"Ready""#,
        "readinessProbe" => r#""phase":"Running""#,
        _ => r#""phase":"Failed""#,
    };
    (
        format!("seed-{seed}"),
        json!({"restartPolicy": "Never", "initContainers": others, "containers": [container]}),
        marker,
    )
}

/// Masks the values in a pod status that no two pods have in common. Whether each is set is still compared.
fn normalize(status: &Value) -> Value {
    match status {
        Value::Object(fields) => {
            let field = |(name, value): (&String, &Value)| {
                let value = match (name.as_str(), value) {
                    ("containerID" | "hostIP" | "podIP" | "ip", Value::String(_)) => json!("<set>"),
                    ("lastTransitionTime" | "startTime" | "startedAt" | "finishedAt", Value::String(_)) => {
                        json!("<time>")
                    }
                    // The two kubelets do not restart a crashing container at the same moment.
                    ("restartCount", count) if count != 0 => json!("<restarted>"),
                    // Pods that arrive together are admitted in any order.
                    ("message", Value::String(text)) => mask_back_off(text).replace("used: 100,", "used: 0,").into(),
                    ("name", Value::String(text)) if text.starts_with("kube-api-access-") => json!("kube-api-access"),
                    // On cgroup v1, upstream's kubelet reports the kernel's value for "no limit" as a pod's limit.
                    ("resources", limits) if *limits == json!({"limits": {"memory": "9007199254740988Ki"}}) => {
                        json!({})
                    }

                    (_, value) => normalize(value),
                };
                (name.clone(), value)
            };
            Value::Object(fields.iter().map(field).collect())
        }
        Value::Array(items) => {
            let mut items: Vec<Value> = items.iter().map(normalize).collect();
            // Conditions come in any order.
            items.sort_by_key(|item| item["type"].as_str().map(str::to_owned));
            Value::Array(items)
        }
        other => other.clone(),
    }
}

/// Masks the delay, namespace and UID in `back-off 10s restarting failed container=c pod=name_namespace(uid)`.
fn mask_back_off(message: &str) -> String {
    let rest = message.strip_prefix("back-off ").and_then(|rest| rest.split_once(' '));
    match rest.and_then(|(_, rest)| rest.rsplit_once('_')) {
        Some((text, _)) => format!("back-off <delay> {text}_<namespace>(<uid>)"),
        None => message.to_owned(),
    }
}

/// Runs the comparison.
/// A pod on node-2 with an `fsGroup`, and a file with mode 0600 in an `emptyDir` and in a local volume.
fn start_pod_with_private_files(cluster: &Cluster, namespace: &str) {
    let path = cluster.dir().join(format!("volume-{namespace}"));
    std::fs::create_dir(&path).expect("create the volume");
    let metadata = json!({"name": "private", "namespace": namespace});
    let on_node =
        json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["node-2"]}]});
    let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": namespace}, "spec": {
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Mi"}, "local": {"path": path},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}}}},
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": {
            "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}},
            "storageClassName": "", "volumeName": namespace}},
        {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {
            "nodeName": "node-2", "securityContext": {"fsGroup": 2000},
            "containers": [{"name": "main", "image": IMAGE, "volumeMounts": [
                {"name": "data", "mountPath": "/data"}, {"name": "scratch", "mountPath": "/scratch"},
                {"name": "labels", "mountPath": "/labels"}]}],
            "volumes": [
                {"name": "data", "persistentVolumeClaim": {"claimName": "private"}},
                {"name": "scratch", "emptyDir": {}},
                {"name": "labels", "projected": {"sources": [
                    {"downwardAPI": {"items": [{"path": "all", "fieldRef": {"fieldPath": "metadata.labels"}}]}}]}}]}},
    ]});
    let kubectl = cluster.kubectl();
    kubectl.run_with("create -f -", &objects.to_string());
    kubectl.run(&format!(
        "wait pod/private -n {namespace} --for=condition=Ready --timeout=90s"
    ));
    for command in ["touch", "chmod 600"] {
        kubectl.run(&format!(
            "exec private -n {namespace} -- {command} /data/key /scratch/key"
        ));
    }
}

fn assert_files_stay_private(cluster: &Cluster, namespace: &str) {
    let kubectl = cluster.kubectl();
    let exec = format!("exec private -n {namespace} --");
    // The second update of the volumes proves that the first is complete.
    for value in ["first", "second"] {
        kubectl.run(&format!("label --overwrite pod private -n {namespace} sync={value}"));
        eventually("the new kubelet updates the pod's volumes", || {
            kubectl.call(&format!("{exec} grep {value} /labels/all")).code == 0
        });
    }
    let modes = kubectl.run(&format!("{exec} stat -c %a /data/key /scratch/key"));
    assert_eq!(Vec::from_iter(modes.lines()), ["600", "600"], "{namespace}");
}

pub fn compare() {
    let programs = Upstream::find();
    let cluster = Cluster::start(2, 1);
    let kubectl = cluster.kubectl();
    let before = namespace(&cluster, "before");
    kubectl.run(&format!(
        r#"run plain -n {before} --image={IMAGE} --overrides={{"spec":{{"nodeName":"node-2"}}}}"#
    ));
    kubectl.run(&format!(
        "wait pod/plain -n {before} --for=condition=Ready --timeout=90s"
    ));
    let container = |namespace: &str| {
        kubectl.run(&format!(
            "get pod plain -n {namespace} -o jsonpath={{.status.containerStatuses[0].containerID}}"
        ))
    };
    let of_ours = container(&before);
    start_pod_with_private_files(&cluster, &before);
    // It reports CrashLoopBackOff only at a periodic sync.
    let flags = ["--event-qps=0", "--sync-frequency=5s"];
    let upstream_kubelet = UpstreamKubelet::replace(&cluster, "node-2", &programs.program("kubelet"), &flags);
    let written = pods()
        .into_iter()
        .map(|(name, spec, marker)| (name.to_owned(), spec, marker));
    let pods: Vec<_> = written.chain(testing::seeds(6).map(generated)).collect();
    let sides = [
        ("node-1", namespace(&cluster, "ours")),
        ("node-2", namespace(&cluster, "theirs")),
    ];
    for (node, namespace) in &sides {
        let pod = |(name, spec, _): &(String, Value, &str)| {
            let mut spec = spec.clone();
            spec["nodeName"] = json!(node);
            spec["terminationGracePeriodSeconds"] = json!(1);
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": namespace}, "spec": spec})
        };
        let all: Vec<Value> = pods.iter().map(pod).collect();
        let list = json!({"apiVersion": "v1", "kind": "List", "items": all});
        kubectl.run_with("create -f -", &list.to_string());
    }
    let read = |what: &str| serde_json::from_str::<Value>(&kubectl.run(&format!("{what} -o json"))).unwrap_or_default();
    let statuses_match = || {
        for (name, _, marker) in &pods {
            poll(&format!("{name} has the same status on both nodes"), || {
                let [ours, theirs] = sides
                    .each_ref()
                    .map(|(_, namespace)| read(&format!("get pod {name} -n {namespace}"))["status"].clone());
                let has_settled = [&ours, &theirs]
                    .iter()
                    .all(|status| status.to_string().contains(marker));
                let found = differences(&diff::Path::parse("status"), &normalize(&ours), &normalize(&theirs));
                match has_settled && found.is_empty() {
                    true => Ok(()),
                    false => Err(format!("waiting for {marker} in {ours}\n{}", describe(&found))),
                }
            });
        }
    };
    statuses_match();
    poll("a pod has the same events on both nodes", || {
        let [ours, theirs] = sides.each_ref().map(|(_, namespace)| {
            let events = read(&format!(
                "get events -n {namespace} --field-selector involvedObject.name=plain"
            ));
            let summary = |event: &Value| format!("{} {}", event["reason"], event["involvedObject"]["fieldPath"]);
            events["items"]
                .as_array()
                .into_iter()
                .flatten()
                .map(summary)
                .collect::<BTreeSet<String>>()
        });
        match ours.len() == 3 && ours == theirs {
            true => Ok(()),
            false => Err(format!("ours: {ours:?}, theirs: {theirs:?}")),
        }
    });

    let of_theirs = container("theirs");
    let paused = [
        ("node-1", "kube-apiserver"),
        ("node-1", "containerd"),
        ("node-2", "containerd"),
    ];
    let paused = paused.map(|(node, daemon)| Pid::from_raw(cluster.pid(node, daemon).cast_signed()));
    let send = |signal| paused.iter().for_each(|pid| kill(*pid, signal).expect("it runs"));
    send(Signal::SIGSTOP);
    // Longer than the period of every probe.
    std::thread::sleep(std::time::Duration::from_secs(4));
    send(Signal::SIGCONT);
    statuses_match();
    for (node, namespace) in &sides {
        let id = kubectl.run(&format!(
            "get pod limited -n {namespace} -o jsonpath={{.status.containerStatuses[0].containerID}}"
        ));
        kubectl.run(&format!("delete pod limited -n {namespace} --force --grace-period=0"));
        eventually("the container of a force-deleted pod stops", || {
            let tasks = cluster.on_node(node, &["ctr", "-n", "k8s.io", "tasks", "ls", "-q"]);
            tasks.is_some_and(|tasks| !tasks.contains(id.trim_start_matches("containerd://")))
        });
    }

    assert_eq!(container(&before), of_ours, "upstream's kubelet adopts our containers");
    assert_files_stay_private(&cluster, &before);
    start_pod_with_private_files(&cluster, "theirs");
    drop(upstream_kubelet);
    cluster.keelson(&["up"]);
    assert_files_stay_private(&cluster, "theirs");
    // This change makes the kubelet sync the pod.
    kubectl.run(r#"patch pod plain -n theirs -p {"spec":{"activeDeadlineSeconds":9999}}"#);
    kubectl.run("wait pod/plain -n theirs --for=jsonpath={.status.observedGeneration}=2 --timeout=90s");
    kubectl.run("exec plain -n theirs -- true");
    assert_eq!(
        container("theirs"),
        of_theirs,
        "our kubelet adopts upstream's containers"
    );
}
