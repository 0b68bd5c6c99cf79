//! Commands on one control plane node take the others into account.

use crate::cluster_apply::boot;
use crate::cluster_config::{APPLY, HEADER, assert_fails, invocations, run, wait_for};
use crate::machine::Machine;
use crate::packages::MarkedBuilds;
use crate::renewal::set_expiry;

const HOSTS: &str = "hosts:
- {name: one, address: 10.0.0.1, role: control-plane}
- {name: two, address: 10.0.0.2, role: control-plane}
- {name: three, address: 10.0.0.3, role: control-plane}
";
const RENEW: &str = "keelson pki renew --due";
const HOLDER: &str = "kubectl get lease -n kube-system keelson-rollout -o jsonpath={.spec.holderIdentity}";

fn expire_in(days: u8, host: &Machine, name: &str) {
    let issued = format!("/var/lib/keelson/cluster/pki/{name}");
    set_expiry(days, host, host, name, "kubelet", &["/etc/kubernetes/pki", &issued]);
}

#[test]
fn control_plane_nodes_take_turns_and_follow_the_virtual_ip() {
    let builds = MarkedBuilds::with_binaries(&["old", "new"]);
    let (workstation, hosts) = boot("turn", &builds, 3);
    let [one, two, three] = &hosts[..] else { unreachable!() };
    let file = |address: &str| format!("{HEADER}{HOSTS}api: {{virtualAddress: {address}}}\n");
    workstation.write("cluster.yaml", file("10.0.0.100").as_bytes());
    run(&workstation, "keelson apply -f cluster.yaml");

    eprintln!("--- a renewal and an upgrade wait for the Lease, and a CA rotation does not start");
    run(
        one,
        "systemd-run --unit=holder sh -c 'until test -e /root/release; do echo; sleep 1; done | keelson config hold jane'",
    );
    wait_for(one, HOLDER, "jane");
    expire_in(20, two, "two");
    let before = [two, three].map(invocations);
    run(two, "systemctl start --no-block keelson-renew");
    run(
        three,
        "systemd-run --unit=upgrade keelson upgrade /keelson/new-programs --component kube-apiserver",
    );
    wait_for(two, "journalctl -u keelson-renew", "held by jane");
    wait_for(three, "journalctl -u upgrade", "held by jane");
    assert_fails(one, "keelson pki rotate-ca", "jane is changing the cluster");
    assert_eq!([two, three].map(invocations), before);
    run(one, "touch /root/release");
    wait_for(two, "journalctl -u keelson-renew", "renewed this node's certificates");
    wait_for(three, "journalctl -u upgrade", "upgrade complete");

    eprintln!("--- every node's admin kubeconfig follows a new virtual IP");
    one.write("cluster.yaml", file("10.0.0.101").as_bytes());
    run(one, &format!("{APPLY} --ignore-workloads"));
    for host in &hosts {
        wait_for(host, "kubectl --request-timeout=5s cluster-info", "10.0.0.101");
    }

    eprintln!("--- a renewal that would lose quorum is postponed until it is overdue");
    run(three, "systemctl stop kube-apiserver");
    // The agent would start a late renewal itself.
    run(two, "systemctl stop keelson-config");
    wait_for(two, "kubectl --server=https://10.0.0.2:6443 get --raw /readyz", "ok");
    expire_in(20, two, "two");
    let before = two.property("kube-apiserver", "InvocationID");
    assert_fails(two, RENEW, "while three is down would lose quorum");
    assert_eq!(two.property("kube-apiserver", "InvocationID"), before);
    expire_in(5, two, "two");
    assert!(run(two, RENEW).contains("warning: the API may be briefly unavailable"));
    assert_ne!(two.property("kube-apiserver", "InvocationID"), before);
}
