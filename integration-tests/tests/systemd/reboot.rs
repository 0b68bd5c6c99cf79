//! `keelson node reboot` on five hosts, under requests to a LoadBalancer Service.

use std::time::Duration;

use crate::cluster_apply::{self, boot_with};
use crate::cluster_config::{assert_fails, examples, run, wait_for};
use crate::machine::Machine;
use crate::packages::MarkedBuilds;
use crate::{ADDRESS, machine_with_kubectl, traffic};

pub const PAGE: &str = "docs/operate/maintenance.md";

/// The hosts' disks are directories on the real one, which may be nearly full.
const SETTINGS: &str = "loadBalancer: {pools: [10.0.0.200]}
kubelet: {evictionHard: {nodefs.available: 1Gi}, imageGCHighThresholdPercent: 100}";
const DEPLOY: &str = r#"sed 's/NodePort/LoadBalancer/; s/^\( *\)imagePullPolicy.*/&\n\1lifecycle: {preStop: {exec: {command: [sleep, "8"]}}}/; s/periodSeconds: 1/timeoutSeconds: 9/' /keelson/web.yaml | kubectl create --validate=false -f -
echo '{"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "web"}, "spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "web"}}}}' | kubectl create --validate=false -f -
kubectl rollout status deployment/web --timeout=180s || ! kubectl describe pods || exit
kubectl run alone --image=keelson.dev/web:1 --overrides='{"spec": {"nodeName": "worker-1"}}'
kubectl cordon cp-3"#;
/// One attempt per request.
const REQUEST: &str =
    r#"timeout 20 bash -c 'exec 3<>/dev/tcp/10.0.0.200/80 && printf "GET / HTTP/1.0\r\n\r\n" >&3 && grep Hello <&3'"#;
/// After the next boot, the kubelet needs [`START_KUBELET`].
const DELAY_KUBELET: &str = r"mkdir -p /etc/systemd/system/kubelet.service.d
printf '[Unit]\nConditionPathExists=/run/start-kubelet\n' >/etc/systemd/system/kubelet.service.d/delay.conf";
const START_KUBELET: &str = "touch /run/start-kubelet; systemctl start kubelet";

/// Boots each host again that shuts down, until `is_done`. Returns their indexes in order.
pub fn serve_reboots(switch: &Machine, hosts: &mut [Machine], is_done: impl Fn(&[usize]) -> bool) -> Vec<usize> {
    let mut rebooted = Vec::new();
    while !is_done(&rebooted) {
        for (index, host) in hosts.iter_mut().enumerate() {
            if host.has_shut_down() {
                host.power_on();
                switch.connect_port(index, host, &format!("10.0.0.{}", index + 1));
                host.wait_for_boot();
                rebooted.push(index);
            }
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    rebooted
}

#[test]
fn five_hosts_reboot_without_a_failed_request() {
    let builds = MarkedBuilds::with_binaries(&["old"]);
    traffic::copy_sample(builds.directory.path());
    let (workstation, mut hosts) = boot_with(Machine::with_disk, "reboot", &builds, 5);
    let file = examples(cluster_apply::PAGE).0.remove(0) + SETTINGS;
    workstation.write("cluster.yaml", file.as_bytes());
    run(
        &workstation,
        "keelson apply -f cluster.yaml --write-kubeconfig $KUBECONFIG",
    );
    for worker in &hosts[3..] {
        run(worker, "keelson image load /keelson/web.tar");
    }
    run(&workstation, DEPLOY);
    wait_for(&workstation, REQUEST, "Hello");
    workstation.write(
        "requests",
        format!("while sleep 0.2; do {REQUEST} >>/root/served || date >>/root/failed; done").as_bytes(),
    );
    run(&workstation, "touch failed; systemd-run --quiet sh /root/requests");

    let commands = examples(PAGE).1;
    assert!(run(&workstation, &commands[0]).contains("no node needs a reboot"));
    for host in &hosts[1..] {
        run(host, "touch /run/reboot-required");
    }
    assert!(run(&workstation, &commands[0]).contains("default/alone cannot move"));
    run(&hosts[0], "systemctl stop kube-apiserver");
    wait_for(
        &hosts[1],
        "! keelson node reboot cp-2 --dry-run --skip cp-1",
        "would lose quorum",
    );
    run(&hosts[0], "systemctl start kube-apiserver");
    wait_for(&workstation, &commands[0], "cp-3: drain");

    eprintln!("--- a drain that times out is undone");
    assert_fails(
        &workstation,
        &format!("{} --timeout 1s", commands[1]),
        "again to resume",
    );
    wait_for(&workstation, "kubectl get node worker-1", " Ready ");
    run(&hosts[3], DELAY_KUBELET);

    eprintln!("--- the operation needs neither SSH nor the command");
    hosts.iter().for_each(|host| drop(run(host, "systemctl stop ssh")));
    run(
        &workstation,
        &format!("{} --timeout 4m >killed 2>&1 </dev/null & echo $! >pid", commands[1]),
    );
    wait_for(&workstation, "cat killed", "worker-1: draining");
    run(&workstation, "kill -9 $(cat pid)");
    assert_fails(
        &workstation,
        "keelson node reboot cp-1 --yes",
        "is changing the cluster",
    );

    eprintln!("--- a host that is up before its kubelet is not rebooted twice");
    serve_reboots(&workstation, &mut hosts, |rebooted| rebooted == [3]);
    std::thread::scope(|scope| {
        let command = scope.spawn(|| run(&workstation, &format!("{} 2>&1 | tee resumed", commands[1])));
        wait_for(&workstation, "cat resumed", "still waiting: worker-1");
        run(&hosts[3], START_KUBELET);
        assert_eq!(
            serve_reboots(&workstation, &mut hosts, |_| command.is_finished()),
            [4, 1, 2]
        );
    });

    eprintln!("--- a node that reboots itself is uncordoned afterwards");
    run(&hosts[0], "keelson node reboot cp-1 --yes");
    serve_reboots(&workstation, &mut hosts, |rebooted| rebooted == [0]);
    wait_for(&workstation, "kubectl get nodes | grep -c ' Ready '", "4");
    assert!(run(&workstation, "kubectl get node cp-3").contains("SchedulingDisabled"));
    wait_for(&workstation, "kubectl get pod alone", "Running");
    eprintln!("requests: {}", run(&workstation, "grep -c Hello served"));
    assert_eq!(run(&workstation, "cat failed"), "");
}

#[test]
fn own_reboot_is_planned_without_ssh() {
    let (_programs, host) = machine_with_kubectl("nossh");
    run(&host, &format!("keelson init --name one --address {ADDRESS}"));
    wait_for(&host, "kubectl get node one", " Ready ");
    assert_fails(&host, "ssh -V", "not found");
    let plan = "keelson node reboot one --dry-run";
    assert_fails(&host, plan, "add --allow-downtime");
    assert!(run(&host, &format!("{plan} --allow-downtime")).contains("one: drain and reboot"));
}
