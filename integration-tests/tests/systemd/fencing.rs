//! Fast failover and fencing on five hosts, with Debian's fence_ipmilan and simulated BMCs.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use testing::Wait;

use crate::cluster_apply::{self, boot_with, two_hosts_file};
use crate::cluster_config::{assert_fails, examples, run, wait_for};
use crate::machine::Machine;
use crate::packages::{MarkedBuilds, check_daemons};
use crate::{DAEMONS, faults, releases, traffic};

pub const PAGE: &str = "docs/operate/node-failure.md";
const APPLY: &str = "keelson apply -f cluster.yaml --write-kubeconfig $KUBECONFIG";
const PASSWORD: &str = "bmc-password";
/// The hosts' disks are directories on the real one, which may be nearly full.
const SETTINGS: &str = "kubelet: {evictionHard: {nodefs.available: 1Gi}, imageGCHighThresholdPercent: 100}\n";
/// `MARK` makes the StatefulSet's process recognizable from outside the hosts.
const WORKLOADS: &str = "apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: db, image: 'keelson.dev/web:1', command: [sleep, 'MARK']}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers: [{name: web, image: 'keelson.dev/web:1'}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: patient}
spec:
  selector: {matchLabels: {app: patient}}
  template:
    metadata: {labels: {app: patient}}
    spec:
      tolerations: [{key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 300}]
      containers: [{name: web, image: 'keelson.dev/web:1'}]
";
const EVENTS: &str = "kubectl get events --field-selector=involvedObject.kind=Node";

/// The address of the BMC of the host with this index, as in the manual.
fn bmc(index: usize) -> String {
    format!("10.0.0.{}", 101 + index)
}

fn start_bmc(switch: &Machine, index: usize) {
    let address = bmc(index);
    run(
        switch,
        &format!(
            "ip address add {address}/24 dev host0; echo on | tee {address}.power >{address}.wanted
            systemd-run --quiet --unit=bmc{index} python3 /root/bmc.py {address} keelson {PASSWORD}"
        ),
    );
}

/// Waits for a command to the BMC, carries it out, and only then lets the BMC report it.
fn obey(switch: &Machine, index: usize, command: &str, action: impl FnOnce()) {
    wait_for(switch, &format!("cat {}.wanted", bmc(index)), command);
    action();
    run(switch, &format!("echo {command} >power; mv power {}.power", bmc(index)));
}

fn wait_for_pod(workstation: &Machine, app: &str, node: &str) {
    let pods = format!("kubectl get pods -l app={app} --field-selector=spec.nodeName={node}");
    wait_for(workstation, &pods, "1/1");
}

/// Returns the time at which the node's kubelet renewed its Lease.
fn wait_for_heartbeat(workstation: &Machine, node: &str) -> String {
    let renewed = format!("kubectl get lease {node} -n kube-node-lease -o jsonpath={{.spec.renewTime}}");
    let read = || crate::manual::typed(workstation, &renewed);
    let before = integration_tests::poll("the Lease", read);
    integration_tests::poll("a heartbeat", || {
        read().and_then(|time| if time == before { Err(time) } else { Ok(time) })
    })
}

/// The most processes with this command line that existed at once, on all hosts.
fn most_copies(command_line: &str, stop: &AtomicBool) -> usize {
    let mut max_copies = 0;
    while !stop.load(Ordering::Relaxed) {
        let processes = fs::read_dir("/proc").expect("processes").flatten();
        let lines = processes.filter_map(|process| fs::read_to_string(process.path().join("cmdline")).ok());
        max_copies = max_copies.max(lines.filter(|line| line == command_line).count());
        std::thread::sleep(Duration::from_millis(100));
    }
    max_copies
}

/// Stops a thread also when the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn stateful_pod_moves_off_a_fenced_host_and_never_runs_twice() {
    let builds = MarkedBuilds::with_binaries(&["old", "new"]);
    traffic::copy_sample(builds.directory.path());
    let (workstation, mut hosts) = boot_with(Machine::with_fence_agents, "fencing", &builds, 5);
    workstation.write("bmc.py", include_bytes!("bmc.py"));
    start_bmc(&workstation, 3);
    start_bmc(&workstation, 4);
    let (files, commands) = examples(PAGE);
    let file = examples(cluster_apply::PAGE).0.remove(0) + SETTINGS + &files[0] + &files[1];
    workstation.write("cluster.yaml", file.replace("lanplus", "lanplsu").as_bytes());
    run(&workstation, APPLY);

    eprintln!("--- a mistake in the settings is found before a node fails");
    assert_fails(&hosts[0], &commands[0], "has no option `lanplsu`");
    wait_for(&hosts[1], "! keelson status", "has no option `lanplsu`");
    workstation.write("cluster.yaml", file.as_bytes());
    assert!(!run(&workstation, APPLY).contains(PASSWORD));
    run(&workstation, &format!("echo off >{}.power", bmc(4)));
    assert_fails(&hosts[0], &commands[0], "belongs to another host");
    let findings = "/var/lib/keelson/fencing/wrong-devices.json";
    run(&hosts[0], &format!("grep ip= {findings}"));
    run(&workstation, &format!("echo on >{}.power", bmc(4)));
    run(&hosts[0], &format!("{}; test ! -e {findings}", commands[0]));
    for host in &hosts[1..3] {
        run(host, &commands[0]);
    }
    assert_eq!(run(&hosts[0], &commands[0]).matches("power is on").count(), 2);
    wait_for(&hosts[1], "keelson status", "worker-2");
    let readable =
        "kubectl --kubeconfig=/etc/kubernetes/pki/kubelet.kubeconfig get secret keelson-config -n kube-system";
    let everything = format!("{readable} -o jsonpath='{{.data.*}}' | base64 -d; grep -rh '' /etc/kubernetes");
    let everything = run(&hosts[3], &everything);
    assert!(everything.contains("fastFailover") && !everything.contains(PASSWORD));

    for worker in &hosts[3..] {
        run(worker, "keelson image load /keelson/web.tar");
    }
    let mark = format!("9{}", std::process::id());
    workstation.write("workloads.yaml", WORKLOADS.replace("MARK", &mark).as_bytes());
    run(
        &workstation,
        "kubectl cordon worker-2; kubectl create --validate=false -f workloads.yaml",
    );
    for app in ["db", "web", "patient"] {
        wait_for_pod(&workstation, app, "worker-1");
    }
    run(&workstation, "kubectl uncordon worker-2");

    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let copies = scope.spawn(|| most_copies(&format!("sleep\0{mark}\0"), &stop));
        let guard = StopOnDrop(&stop);
        maintenance_raises_no_alarm(&workstation, &hosts);
        dns_query_waits_for_a_restarting_kube_proxy(&hosts[4]);
        node_that_its_peers_reach_is_left_alone(&workstation, &hosts[3]);
        for host in &hosts {
            run(host, "! journalctl -u kube-proxy | grep 'node is unreachable'");
        }
        let before = credential_fallbacks(&hosts);
        unplugged_node_is_fenced_and_returns(&workstation, &mut hosts);
        assert_eq!(
            credential_fallbacks(&hosts),
            before,
            "the agent's role lacks a permission"
        );
        drop(guard);
        assert_eq!(copies.join().expect("no panic"), 1);
    });

    power_test_notices_a_bmc_of_another_host(&workstation, &hosts[0]);

    eprintln!("--- a host that shuts down in order is not fenced");
    hosts[4].try_run(["systemctl", "poweroff"]);
    Wait::at_most(Duration::from_secs(180)).until("the shutdown", || hosts[4].has_shut_down());
    wait_for(
        &hosts[0],
        "! keelson status",
        "worker-2: not fenced, because it was shut down",
    );
    assert_eq!(run(&workstation, &format!("cat {}.wanted", bmc(4))).trim(), "on");
}

#[test]
#[ignore = "needs a build of the release; make test-full PART=upgrade"]
fn release_5f10baa_hands_over_a_fenced_node_in_both_directions() {
    let directory = releases::stage(&testing::tool(releases::PREVIOUS_MINOR));
    let builds = MarkedBuilds { directory };
    let (workstation, mut hosts) = boot_with(Machine::with_fence_agents, "handover", &builds, 2);
    workstation.write("bmc.py", include_bytes!("bmc.py"));
    start_bmc(&workstation, 1);
    let options = format!(
        "{{username: keelson, password: {PASSWORD}, lanplus: '1', cipher: '3', ip: {}}}",
        bmc(1)
    );
    let fencing =
        format!("fastFailover: true\nfencing: {{agent: fence_ipmilan, nodes: {{two: {{options: {options}}}}}}}\n");
    workstation.write(
        "cluster.yaml",
        (two_hosts_file("worker") + SETTINGS + &fencing).as_bytes(),
    );
    run(&workstation, &format!("/keelson/old/{APPLY} --release /keelson/old"));

    for (arguments, version) in [("/keelson/new", "new"), ("--back", "old")] {
        eprintln!("--- a node is fenced, and returns under the {version} version");
        wait_for_heartbeat(&workstation, "two");
        run(
            &workstation,
            "kubectl delete --raw /api/v1/namespaces/default/events; ip link set port1 down",
        );
        obey(&workstation, 1, "off", || hosts[1].switch_off());
        let taints = "kubectl get node two -o jsonpath={.spec.taints}";
        wait_for(&workstation, taints, "out-of-service");
        run(&hosts[0], &format!("/keelson/new/keelson upgrade {arguments}"));
        releases::check(&hosts[0], "kube-controller-manager", version);
        let agent = "/proc/$(systemctl show --value -p MainPID keelson-config)/exe";
        wait_for(
            &hosts[0],
            &format!("cmp {agent} /keelson/{version}/keelson && echo same"),
            "same",
        );
        wait_for(&hosts[0], "! keelson status", "two: ");
        assert!(run(&workstation, taints).contains("out-of-service"));
        host_returns_to_service(&workstation, &mut hosts, 1, "two");
    }
}

/// The fallback for earlier API servers would otherwise hide a mistake in the role.
fn credential_fallbacks(hosts: &[Machine]) -> String {
    let lines = "journalctl -o cat -u keelson-config | grep 'fencing uses the administrator' || true";
    hosts[..3].iter().map(|host| run(host, lines)).collect()
}

fn power_test_notices_a_bmc_of_another_host(workstation: &Machine, server: &Machine) {
    eprintln!("--- the BMC reports a power-off, and the node keeps running");
    let test = "keelson fencing test worker-2 --yes";
    assert_fails(server, test, "is not drained");
    run(workstation, "kubectl drain worker-2 --ignore-daemonsets");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            obey(workstation, 4, "off", || ());
            obey(workstation, 4, "on", || ());
        });
        assert_fails(server, test, "it kept running");
    });
    run(workstation, "kubectl uncordon worker-2");
}

fn maintenance_raises_no_alarm(workstation: &Machine, hosts: &[Machine]) {
    let pods = "kubectl get pods -o jsonpath='{..uid} {..deletionTimestamp} {..restartCount}'";
    let pods_before = run(workstation, pods);
    let assert_no_alarm = || {
        // Two renewals, for which a silent node would be probed and lost.
        wait_for_heartbeat(workstation, "worker-1");
        wait_for_heartbeat(workstation, "worker-1");
        for host in hosts {
            let log = run(host, "journalctl --output=cat -u kube-proxy -u kube-controller-manager");
            for alarm in ["node is unreachable", "other nodes cannot reach it"] {
                assert!(!log.contains(alarm), "{log}");
            }
        }
        wait_for(workstation, pods, &pods_before);
        assert_eq!(run(workstation, "cat *.wanted"), "on\non\n");
    };

    eprintln!("--- no alarm in a rolling upgrade");
    hosts.iter().for_each(faults::install_fake_clock);
    run(
        workstation,
        "keelson apply -f cluster.yaml --release /keelson/new-programs",
    );
    for host in hosts {
        check_daemons(host, &DAEMONS[3..], "new", "/usr/local/bin");
    }
    assert_no_alarm();

    eprintln!("--- no alarm when the control plane's clocks step ahead of the workers', and back");
    for offset in ["+1h", "+0"] {
        let before = wait_for_heartbeat(workstation, "cp-1");
        for host in &hosts[..3] {
            run(
                host,
                &format!("echo {offset} >/etc/clock.new; mv /etc/clock.new /etc/clock"),
            );
        }
        assert_no_alarm();
        let after = wait_for_heartbeat(workstation, "cp-1");
        assert_eq!(after < before, offset == "+0", "{before} {after}");
    }

    eprintln!("--- no alarm when all API servers are down");
    for host in &hosts[..3] {
        run(host, "systemctl stop --no-block kube-apiserver");
    }
    std::thread::sleep(Duration::from_secs(30));
    for host in &hosts[..3] {
        run(host, "systemctl start --no-block kube-apiserver");
    }
    assert_no_alarm();
}

fn dns_query_waits_for_a_restarting_kube_proxy(host: &Machine) {
    eprintln!("--- a DNS query needs no retry when kube-proxy restarts");
    let query_during_a_crash = r"systemctl kill --signal=STOP kube-proxy
        exec 3<>/dev/udp/10.96.0.10/53
        printf 'id\1\0\0\1\0\0\0\0\0\0\7cluster\5local\0\0\6\0\1' >&3
        systemctl kill --signal=KILL kube-proxy
        timeout 60 head -c 2 <&3";
    assert_eq!(run(host, query_during_a_crash), "id");
    let sockets = || run(host, "ss -lntue src 10.96.0.10:53 | grep -o 'ino:[0-9]*'");
    let before = sockets();
    run(host, "systemctl restart kube-proxy");
    assert_eq!(sockets(), before);

    eprintln!("--- a rollback to an earlier unit frees the port, which an earlier kube-proxy binds itself");
    run(
        host,
        "sed -i /FileDescriptorStoreMax/d /etc/systemd/system/kube-proxy.service
        systemctl daemon-reload; systemctl restart kube-proxy",
    );
    wait_for(host, "ss -lnu", "10.96.0.10:53");
    assert!(sockets().lines().all(|socket| !before.contains(socket)));
}

fn node_that_its_peers_reach_is_left_alone(workstation: &Machine, worker: &Machine) {
    eprintln!("--- a stopped kubelet is no reason to evict, even with packet loss and full CPU load");
    run(workstation, "kubectl delete --raw /api/v1/namespaces/default/events");
    let loss =
        "table inet loss { chain input { type filter hook input priority 0; numgen random mod 100 < 5 drop; }; }";
    run(worker, &format!("echo '{loss}' | nft -f -; systemctl stop kubelet"));
    run(
        worker,
        "for n in $(seq $(nproc)); do systemd-run --quiet --unit=load$n sha256sum /dev/zero; done",
    );
    wait_for(workstation, EVENTS, "NodeReachable");
    run(
        worker,
        "systemctl stop 'load*'; systemctl start kubelet; nft delete table inet loss",
    );
    assert!(!run(workstation, EVENTS).contains("NodeLost"));
    assert_eq!(
        run(workstation, "kubectl get pods --no-headers | grep -c Running").trim(),
        "3"
    );
}

fn unplugged_node_is_fenced_and_returns(workstation: &Machine, hosts: &mut [Machine]) {
    eprintln!("--- without a confirmed power-off, only the Deployment's pod moves");
    // The kubelet that was just started must have renewed its Lease.
    wait_for_heartbeat(workstation, "worker-1");
    run(
        workstation,
        &format!("echo broken >{}.power; ip link set port3 down", bmc(3)),
    );
    let unplugged = Instant::now();
    wait_for_pod(workstation, "web", "worker-2");
    eprintln!("the Deployment's pod moved after {:.1?}", unplugged.elapsed());
    wait_for(
        &hosts[0],
        "! keelson status",
        "worker-1: lost, and being powered off; the last attempt failed",
    );
    let patient = run(workstation, "kubectl get pods -l app=patient");
    assert!(
        patient.contains("Running") && !patient.contains("Terminating"),
        "{patient}"
    );
    assert!(!run(workstation, "kubectl get node worker-1 -o yaml").contains("out-of-service"));

    eprintln!("--- a restarted kube-proxy still avoids the node");
    run(&hosts[4], "systemctl restart kube-proxy");
    let invocation = hosts[4].property("kube-proxy", "InvocationID");
    wait_for(
        &hosts[4],
        &format!("journalctl _SYSTEMD_INVOCATION_ID={invocation}"),
        "node is unreachable",
    );

    eprintln!("--- with a confirmed power-off, all pods move");
    run(workstation, &format!("echo on >{}.power", bmc(3)));
    obey(workstation, 3, "off", || hosts[3].switch_off());
    wait_for_pod(workstation, "db", "worker-2");
    wait_for_pod(workstation, "patient", "worker-2");

    host_returns_to_service(workstation, hosts, 3, "worker-1");

    eprintln!("--- with a working BMC");
    run(workstation, "ip link set port4 down");
    let unplugged = Instant::now();
    obey(workstation, 4, "off", || hosts[4].switch_off());
    wait_for_pod(workstation, "db", "worker-1");
    eprintln!("the StatefulSet's pod moved after {:.1?}", unplugged.elapsed());
    host_returns_to_service(workstation, hosts, 4, "worker-2");
}

fn host_returns_to_service(workstation: &Machine, hosts: &mut [Machine], index: usize, name: &str) {
    eprintln!("--- {name} is powered on, and returns to service");
    obey(workstation, index, "on", || hosts[index].power_on());
    workstation.connect_port(index, &hosts[index], &format!("10.0.0.{}", index + 1));
    hosts[index].wait_for_boot();
    wait_for(workstation, &format!("kubectl describe node {name}"), "NodeUnfenced");
    let taints = format!("kubectl get node {name} -o jsonpath='taints={{.spec.taints}}.'");
    wait_for(workstation, &taints, "taints=.");
    wait_for(&hosts[0], "keelson status", name);
}
