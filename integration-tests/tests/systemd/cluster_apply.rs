//! `keelson apply` from a workstation, through a real sshd on each host.

use crate::DAEMONS;
use crate::cluster_config::{assert_fails, examples, invocations, run, wait_for};
use crate::cluster_upgrade::{START_SSHD, fetch_ssh};
use crate::machine::Machine;
use crate::packages::{MarkedBuilds, check_daemons};

pub const PAGE: &str = "docs/install/ssh.md";
const APPLY: &str = "keelson apply -f cluster.yaml";

/// A workstation, and hosts from 10.0.0.1 on that it can log in to.
fn boot(label: &str, builds: &MarkedBuilds, count: usize) -> (Machine, Vec<Machine>) {
    fetch_ssh(&builds.directory.path().join("ssh"));
    let boot = |number| {
        let machine = Machine::boot(&format!("{label}{number}"), &[(builds.directory.path(), "/keelson")]);
        machine.run(["sh", "-c", START_SSHD]);
        machine
    };
    let (workstation, hosts) = (boot(0), Vec::from_iter((1..=count).map(boot)));
    let addresses = Vec::from_iter((1..=count).map(|number| format!("10.0.0.{number}")));
    workstation.connect_all(
        "10.0.0.99",
        &Vec::from_iter(hosts.iter().zip(addresses.iter().map(String::as_str))),
    );
    let key = run(
        &workstation,
        "ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519; echo StrictHostKeyChecking accept-new >.ssh/config; cat .ssh/*.pub",
    );
    hosts
        .iter()
        .for_each(|host| host.write(".ssh/authorized_keys", key.as_bytes()));
    (workstation, hosts)
}

#[test]
fn five_hosts_are_installed_from_the_manual() {
    let builds = MarkedBuilds::with_binaries(&["old"]);
    let (workstation, hosts) = boot("five", &builds, 5);
    let (files, commands) = examples(PAGE);
    workstation.write("cluster.yaml", files[0].as_bytes());
    assert!(run(&workstation, &commands[0]).contains("cp-1 (10.0.0.1): install, create the cluster"));
    run(&hosts[0], "test ! -e /var/lib/keelson");
    run(&workstation, &commands[1]);
    let nodes = "kubectl --kubeconfig=admin.kubeconfig get nodes";
    wait_for(&workstation, &format!("{nodes} | grep -c ' Ready '"), "5");
    wait_for(
        &workstation,
        &format!("{nodes} -o yaml | grep -c 'key: node-role'"),
        "3",
    );
    assert_eq!(run(&hosts[0], "keelson token list").lines().count(), 1);

    let before = Vec::from_iter(hosts.iter().map(invocations));
    assert!(run(&workstation, APPLY).contains("nothing to do"));
    assert_eq!(Vec::from_iter(hosts.iter().map(invocations)), before);

    eprintln!("--- a change reaches every API server, and an unlisted node stays until it is named");
    run(
        &workstation,
        "sed -i '/worker-2/d; s/^api:/&\\n  extraNames: [api.example.com]/' cluster.yaml",
    );
    assert!(run(&workstation, APPLY).contains("worker-2: not in the file; kept"));
    for number in 1..=3 {
        run(
            &workstation,
            &format!("{nodes} worker-2 --server=https://10.0.0.{number}:6443 --tls-server-name=api.example.com"),
        );
    }
    assert_fails(
        &workstation,
        &format!("{APPLY} --remove worker-1"),
        "from the file first",
    );
    run(&workstation, &format!("{APPLY} --remove worker-2"));
    assert_fails(&workstation, &format!("{nodes} worker-2"), "NotFound");
}

fn two_hosts_file(second_role: &str) -> String {
    format!(
        "apiVersion: config.keelson.dev/v1\nkind: ClusterConfiguration\nhosts:\n\
         - {{name: one, address: 10.0.0.1, role: control-plane}}\n- {{name: two, address: 10.0.0.2, role: {second_role}}}\n"
    )
}

fn resume_and_upgrade(label: &str, builds: &MarkedBuilds, suffix: &str, second_role: &str, directory: &str) {
    let (workstation, hosts) = boot(label, builds, 2);
    workstation.write("cluster.yaml", two_hosts_file(second_role).as_bytes());
    let [old, new] = ["old", "new"].map(|mark| format!("{APPLY} --release /keelson/{mark}{suffix}"));
    // Each host fails once after it has received its keys and settings.
    let obstacle = "/etc/systemd/system/kube-proxy.service.d";
    for host in &hosts {
        run(
            host,
            &format!("mkdir {obstacle}; printf '[Service]\\nExecStartPre=/bin/false\\n' >{obstacle}/fail.conf"),
        );
    }
    for (host, name) in hosts.iter().zip(["one", "two"]) {
        assert_fails(&workstation, &old, &format!("keelson: {name}: systemctl restart"));
        run(host, &format!("rm -r {obstacle}"));
    }
    assert!(run(&workstation, &old).contains("one (10.0.0.1): installed"));
    run(&workstation, &new);
    check_daemons(&hosts[0], &DAEMONS, "new", directory);
    check_daemons(&hosts[1], &DAEMONS[3..], "new", directory);
    wait_for(
        &hosts[1],
        "tail -c 3 /proc/$(systemctl show --value -p MainPID keelson-config)/exe",
        "new",
    );
    assert!(run(&workstation, &new).contains("nothing to do"));
}

#[test]
fn installation_from_binaries_resumes_and_is_upgraded() {
    resume_and_upgrade(
        "bin",
        &MarkedBuilds::with_binaries(&["old", "new"]),
        "-programs",
        "control-plane",
        "/usr/local/bin",
    );
}

#[test]
fn installation_from_packages_resumes_and_is_upgraded() {
    resume_and_upgrade(
        "deb",
        &MarkedBuilds::with_packages(&["old", "new"]),
        "",
        "worker",
        "/usr/bin",
    );
}

#[test]
#[ignore = "needs a build of the release; make test-full PART=upgrade"]
fn released_cluster_upgrades_and_rolls_back_with_apply() {
    let directory = crate::releases::stage(&testing::tool("release-f2230b6"));
    let builds = MarkedBuilds { directory };
    let (workstation, hosts) = boot("released", &builds, 2);
    run(&hosts[0], "/keelson/old/keelson init --name one --address 10.0.0.1");
    let join = run(&hosts[0], "keelson token create");
    run(&hosts[1], &format!("/keelson/old/{} --name two", join.trim()));
    workstation.write(
        "cluster.yaml",
        (two_hosts_file("worker") + "kubelet: {maxPods: 77}").as_bytes(),
    );
    assert_fails(
        &workstation,
        &format!("/keelson/new/{APPLY}"),
        "add --release to upgrade it",
    );
    run(&workstation, &format!("/keelson/new/{APPLY} --release /keelson/new"));
    wait_for(&hosts[0], "kubectl get nodes -o jsonpath={..capacity.pods}", "77 77");
    run(&hosts[1], "keelson upgrade --back");
    crate::releases::check(&hosts[1], "kubelet", "old");
    wait_for(&hosts[1], "systemctl show -p ActiveState keelson-config", "=inactive");
}
