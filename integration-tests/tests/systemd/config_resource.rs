//! Changes of the configuration through the ClusterConfiguration, with kubectl and from a workstation.

use serde_json::{Value, json};

use crate::agent::wait_for_page;
use crate::cluster_apply::{boot, two_hosts_file};
use crate::cluster_config::{APPLY, assert_fails, examples, run, wait_for};
use crate::machine::Machine;
use crate::packages::MarkedBuilds;

pub const PAGE: &str = "docs/install/configure-with-kubectl.md";
const OBJECT: &str = "kubectl get clusterconfiguration cluster";

fn patch(host: &Machine, spec: &str) {
    run(
        host,
        &format!("kubectl patch clusterconfiguration cluster --type merge -p '{{\"spec\": {spec}}}'"),
    );
}

/// Returns the message.
fn wait_for_state(host: &Machine, reason: &str) -> String {
    let is_observed = "{{if eq .metadata.generation .status.observedGeneration}}";
    let template = "{{range .status.conditions}}{{.reason}}: {{.message}}{{end}}{{end}}";
    let state = format!("{OBJECT} -o go-template='{is_observed}{template}'");
    wait_for(host, &state, &format!("{reason}:"));
    run(host, &state)
}

#[test]
fn configuration_is_changed_with_kubectl_and_from_a_workstation() {
    let builds = MarkedBuilds::with_binaries(&["old"]);
    let (workstation, hosts) = boot("object", &builds, 2);
    let [one, two] = &hosts[..] else { unreachable!() };
    workstation.write("cluster.yaml", two_hosts_file("worker").as_bytes());
    run(
        &workstation,
        "keelson apply -f cluster.yaml --write-kubeconfig admin.kubeconfig",
    );
    let (manifests, commands) = examples(PAGE);
    wait_for_state(one, "Applied");
    assert!(run(one, &commands[0]).contains("10.0.0.2"));

    eprintln!("--- the manual's change reaches the worker, though the agent is killed");
    run(one, &commands[1]);
    wait_for_state(one, "Progressing");
    run(one, "systemctl kill --signal KILL keelson-config");
    run(one, &commands[2]);
    run(two, "grep 'maxPods.*150' /etc/kubernetes/kubelet.yaml");
    assert!(run(one, "keelson config history").contains("generation 2 of the ClusterConfiguration"));

    eprintln!("--- a mistake changes nothing, and can be discarded");
    patch(one, r#"{"network": {"domain": "other.internal"}}"#);
    assert!(wait_for_state(one, "Invalid").contains("network.domain: cannot change"));
    assert_fails(
        one,
        "keelson status",
        "ClusterConfiguration: not applied: network.domain",
    );
    wait_for_page(one, "10.0.0.1", "/metrics", "keelson_cluster_configuration_unapplied 1");
    assert!(run(one, "keelson config rollback").contains("discarded"));
    wait_for_state(one, "Applied");
    wait_for_page(one, "10.0.0.1", "/metrics", "keelson_cluster_configuration_unapplied 0");
    assert!(run(one, &commands[0]).contains("maxPods: 150"));

    eprintln!("--- a harmful change is rolled back, and a command's later change replaces it");
    patch(one, r#"{"extraArgs": {"kube-scheduler": {"no-such-flag": "1"}}}"#);
    assert!(wait_for_state(one, "Failed").contains("rolled back"));
    let file = two_hosts_file("worker") + "kubelet: {maxPods: 150}\n";
    let with_password = |password: &str| {
        format!(
            "{file}registries: {{configs: {{registry.example.com: {{auth: {{username: nodes, password: {password}}}}}}}}}\n"
        )
    };
    one.write("cluster.yaml", with_password("first-secret").as_bytes());
    run(one, APPLY);
    wait_for_state(one, "Applied");
    let exported = run(one, &commands[0]);
    assert!(exported.contains("/auth/password"), "{exported}");
    assert!(!exported.contains("first-secret") && !exported.contains("no-such-flag"));

    eprintln!("--- an edit during a command's change does not undo it");
    run(two, "systemctl stop keelson-config");
    one.write(
        "cluster.yaml",
        with_password("later-secret").replace("nodes,", "later,").as_bytes(),
    );
    std::thread::scope(|scope| {
        scope.spawn(|| run(one, APPLY));
        wait_for(one, "kubectl get nodeoperations", "Running");
        patch(one, r#"{"kubelet": {"maxPods": 151}}"#);
        run(two, "systemctl start keelson-config");
    });
    assert!(wait_for_state(one, "Failed").contains("a command has changed the configuration"));
    run(one, "kubectl delete clusterconfiguration cluster");
    wait_for_state(one, "Applied");
    assert!(run(one, &commands[0]).contains("username: later"));

    eprintln!("--- a Secret counts only with its digest");
    run(one, "echo second-secret >password");
    let digest = run(one, &commands[4]);
    one.write("object.yaml", manifests[0].replace("DIGEST", &digest[..64]).as_bytes());
    run(
        one,
        "kubectl create secret generic -n kube-system registry --from-literal password=forged",
    );
    run(one, "kubectl apply --validate=false -f object.yaml");
    assert!(wait_for_state(one, "Waiting").contains("does not have the sha256"));
    run(
        one,
        &format!("kubectl delete secret -n kube-system registry; {}", commands[3]),
    );
    wait_for_state(one, "Applied");
    assert!(run(one, "keelson config get").contains("password: second-secret\n"));
    run(one, "kubectl delete secret -n kube-system registry");
    patch(one, r#"{"rollout": {"ignoreWorkloads": true}}"#);
    wait_for_state(one, "Applied");

    eprintln!("--- a workstation needs only a kubeconfig");
    workstation.write(
        "admin.kubeconfig",
        run(one, "kubectl config view --raw --flatten").as_bytes(),
    );
    let remote = |command: &str| format!("keelson config {command} --kubeconfig admin.kubeconfig");
    let manifest = "manifests: {a.yaml: '{apiVersion: v1, kind: ConfigMap, metadata: {name: add-on}}'}\n";
    workstation.write("cluster.yaml", (with_password("third-secret") + manifest).as_bytes());
    assert!(run(&workstation, &remote("diff -f cluster.yaml")).contains("password: (secret) -> (secret)"));
    assert!(run(&workstation, &remote("get")).contains("second-secret"));
    assert!(run(&workstation, &remote("apply -f cluster.yaml")).contains("the configuration is applied"));
    wait_for(one, "kubectl get configmaps", "add-on");
    assert!(run(one, "keelson config get").contains("third-secret"));
    wait_for_state(one, "Applied");
    assert!(!run(one, &commands[0]).contains("sha256: "));
    assert!(!run(one, "kubectl get secrets -n kube-system").contains("keelson-config-values"));
    assert!(run(&workstation, &remote("apply -f cluster.yaml")).contains("has this configuration already"));
    // As a command leaves it whose Secret was deleted before the digests were.
    let pinned = run(one, "printf third-secret | sha256sum");
    let reference = json!({"name": "keelson-config-values-0-0", "key": "0", "sha256": pinned[..64]});
    let values = run(one, &format!("{OBJECT} -o jsonpath='{{.spec.secretValues}}'"));
    let mut values: Vec<Value> = serde_json::from_str(&values).unwrap();
    let is_password = |value: &&mut Value| value["path"].as_str().unwrap().ends_with("/password");
    values.iter_mut().find(is_password).unwrap()["secretKeyRef"] = reference;
    patch(one, &json!({"secretValues": values}).to_string());
    let digests = format!(
        "{} | awk '/sha256: / {{ n++ }} END {{ print \"digests:\", n + 0 }}'",
        commands[0]
    );
    wait_for(one, &digests, "digests: 0");
    wait_for_state(one, "Applied");
    patch(one, r#"{"kubelet": {"maxPods": 152}}"#);
    assert!(run(&workstation, &remote("rollback")).contains("discarded"));
    wait_for_state(one, "Applied");
    let kept = run(one, "keelson config get");
    assert!(kept.contains("maxPods: 150") && kept.contains("third-secret"), "{kept}");
    patch(one, r#"{"backup": {"keep": 3}}"#);
    wait_for(one, "ls /var/backups/keelson", "keelson");
    wait_for_state(one, "Applied");
    patch(one, r#"{"backup": {"folder": "/root/backups"}}"#);
    wait_for(one, "ls /root/backups", "keelson");
    assert!(run(&workstation, &remote("diff -f cluster.yaml")).contains("- backup\n"));
    assert_fails(&workstation, &remote("get"), "only control plane nodes can decrypt");
    let history = run(&workstation, &remote("history"));
    assert!(
        history.contains("~ backup: (changed)") && !history.contains("backup.keep"),
        "{history}"
    );
    run(
        &workstation,
        "echo 'extraArgs: {kube-scheduler: {no-such-flag: x}}' >>cluster.yaml",
    );
    assert_fails(&workstation, &remote("apply -f cluster.yaml"), "rolled back");
    wait_for_state(one, "Applied");

    assert_workstation_previews_manifests(&workstation, one);
    assert_workstation_manages_workers(&workstation, one, two);
}

fn with_kubeconfig(command: &str) -> String {
    format!("keelson {command} --kubeconfig admin.kubeconfig")
}

fn assert_workstation_previews_manifests(workstation: &Machine, one: &Machine) {
    eprintln!("--- a workstation previews manifests");
    let diff = with_kubeconfig("manifests diff -f cluster.yaml");
    assert!(!run(workstation, &diff).contains("add-on"));
    run(workstation, "sed -i 's/name: add-on}/&, data: {a: b}/' cluster.yaml");
    assert!(run(workstation, &diff).contains("add-on would change in .data"));
    run(workstation, "sed -i s/add-on/previewed/ cluster.yaml");
    assert!(run(workstation, &diff).contains("previewed would be created"));
    assert!(!run(one, "kubectl get configmaps").contains("previewed"));
    assert_fails(
        workstation,
        &with_kubeconfig("manifests diff"),
        "on its control plane node",
    );
}

fn assert_workstation_manages_workers(workstation: &Machine, one: &Machine, two: &Machine) {
    eprintln!("--- what needs a node says so");
    for command in ["virtual-address", "fencing check", "manifests apply", "member list"] {
        assert_fails(workstation, &format!("keelson {command}"), "control plane node");
    }
    for command in ["token create --control-plane", "node remove one --force"] {
        assert_fails(workstation, &with_kubeconfig(command), "without --kubeconfig");
    }

    eprintln!("--- a workstation removes a worker, and lets it join again");
    run(workstation, &with_kubeconfig("node remove two --dry-run"));
    run(one, "kubectl get node two");
    run(workstation, &with_kubeconfig("node remove two"));
    assert_fails(one, "kubectl get node two", "not found");
    run(two, "keelson reset --yes");
    let join = run(workstation, "KUBECONFIG=admin.kubeconfig keelson token create");
    run(two, &format!("{} --name two", join.trim()));
    wait_for(one, "kubectl get nodes", "two");

    let token = join.split(" --token ").nth(1).expect("a token");
    let (id, _) = token.split_once('.').expect("an ID");
    assert!(run(workstation, &with_kubeconfig("token list")).contains(id));
    run(workstation, &with_kubeconfig(&format!("token delete {id}")));
    assert!(!run(one, "keelson token list").contains(id));
}
