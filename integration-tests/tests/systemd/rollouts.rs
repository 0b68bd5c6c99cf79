//! The safeguards of configuration changes and upgrades.

use crate::cluster_apply::{boot, two_hosts_file};
use crate::cluster_config::{assert_fails, invocations, run, wait_for};
use crate::machine::Machine;
use crate::packages::{MarkedBuilds, check_daemons};
use crate::traffic;

const APPLY: &str = "keelson config apply -f cluster.yaml";
const EXTRAS: &str = "extraArgs: {keelson-gateway: {v: '1'}}
scheduler: {apiVersion: kubescheduler.config.k8s.io/v1, kind: KubeSchedulerConfiguration}";

fn interrupt_while_watching(host: &Machine, command: &str) {
    run(host, &format!("grep -q watching <(exec {command}); kill $!"));
}

#[test]
fn harmful_changes_stop_at_the_first_node_and_others_can_be_undone() {
    let builds = MarkedBuilds::with_binaries(&["old", "new"]);
    traffic::copy_sample(builds.directory.path());
    let (workstation, hosts) = boot("harm", &builds, 2);
    let [one, two] = &hosts[..] else { unreachable!() };
    workstation.write("cluster.yaml", two_hosts_file("worker").as_bytes());
    run(&workstation, "keelson apply -f cluster.yaml");
    let write = |keys: &str| one.write("cluster.yaml", (two_hosts_file("worker") + keys).as_bytes());

    eprintln!("--- a threshold that would evict every pod is rolled back without the command");
    let before = invocations(two);
    write("kubelet: {evictionHard: {memory.available: '99.9%'}}");
    interrupt_while_watching(one, APPLY);
    let operations = "kubectl get nodeoperations -o wide";
    wait_for(one, operations, "the change was rolled back");
    assert!(run(one, operations).contains("one now has MemoryPressure"));
    assert_eq!(invocations(two), before);
    run(one, "! grep 99.9% /etc/kubernetes/kubelet.yaml");

    eprintln!("--- a flag that cuts the node off from the only API server");
    write("extraArgs: {kube-apiserver: {bind-address: 127.0.0.1}}");
    assert_fails(one, APPLY, "no longer serves this node");

    eprintln!("--- a running rollout keeps others out");
    write(EXTRAS);
    run(two, "systemctl stop keelson-config");
    std::thread::scope(|scope| {
        scope.spawn(|| run(one, &format!("SUDO_USER=jane {APPLY}")));
        wait_for(one, "kubectl get lease -n kube-system keelson-rollout", "jane");
        assert_fails(
            one,
            "keelson config get | keelson config apply -f -",
            "is changing the cluster",
        );
        assert_fails(
            &workstation,
            "keelson apply -f cluster.yaml --release /keelson/new-programs",
            "`keelson config apply` of jane@",
        );
        run(two, "systemctl start keelson-config");
    });
    let gateway_flags = "cat /proc/$(systemctl show --value -p MainPID keelson-gateway)/cmdline";
    assert!(run(two, gateway_flags).contains("--v=1"));

    eprintln!("--- history, rollback and overrides");
    let history = run(one, "keelson config history");
    assert!(
        history.contains("by jane@") && history.contains("+ extraArgs.keelson-gateway.v") && !history.contains("99.9%")
    );
    run(one, "keelson config rollback --ignore-workloads");
    assert!(!run(two, gateway_flags).contains("--v=1"));
    run(
        one,
        r#"kubectl patch secret -n kube-system keelson-config-history-2 -p '{"stringData": {"config": "[{}, \"\"]"}}'"#,
    );
    assert_fails(one, "keelson config rollback 2", "was changed or deleted");
    assert!(!run(one, "keelson config get").contains('#'));
    run(
        two,
        "sed -i 's/$/ --max-pods=1/' /etc/kubernetes/kubelet.env; systemctl restart keelson-config",
    );
    wait_for(
        one,
        "keelson config get",
        "# Overridden on two:\n#   /etc/kubernetes/kubelet.env: --max-pods",
    );

    eprintln!("--- a rollout whose operation was deleted is reported, and a running one can be rolled back");
    write("kubelet: {maxPods: 33}");
    interrupt_while_watching(one, APPLY);
    run(
        one,
        "kubectl delete nodeoperations --field-selector status.phase=Running",
    );
    wait_for(one, "! keelson status", "a configuration change was interrupted");
    interrupt_while_watching(one, APPLY);
    assert!(run(one, "keelson config rollback").contains("one: rolled back"));
    run(one, "! grep maxPods /etc/kubernetes/kubelet.yaml");

    eprintln!("--- an upgrade after which a pod is no longer Ready");
    run(two, "keelson image load /keelson/web.tar; touch /srv/ready");
    one.write("pod.yaml", PROBED_POD.as_bytes());
    run(
        one,
        "kubectl create --validate=false -f pod.yaml; kubectl wait --for=condition=Ready --timeout=120s pod/probed",
    );
    run(
        two,
        r"d=/etc/systemd/system/kube-proxy.service.d; mkdir $d; printf '[Service]\nExecStartPre=+/bin/rm -f /srv/ready\n' >$d/harm.conf",
    );
    let upgrade = "keelson upgrade /keelson/new-programs --component kube-proxy";
    interrupt_while_watching(two, upgrade);
    wait_for(one, "kubectl get pod probed", "0/1");
    assert_fails(two, upgrade, "default/probed on two is no longer Ready");
    check_daemons(two, &["kube-proxy"], "old", "/usr/local/bin");
}

const PROBED_POD: &str = "apiVersion: v1
kind: Pod
metadata: {name: probed}
spec:
  nodeName: two
  volumes: [{name: srv, hostPath: {path: /srv}}]
  containers:
  - name: web
    image: keelson.dev/web:1
    volumeMounts: [{name: srv, mountPath: /host}]
    readinessProbe: {exec: {command: [cat, /host/ready]}, periodSeconds: 2, timeoutSeconds: 20, failureThreshold: 1}";
