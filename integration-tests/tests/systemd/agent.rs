//! keelson-agent as a daemon: its identity, its endpoints, and what it does without either.

use std::time::Duration;

use testing::Wait;

use crate::joining::join_commands;
use crate::machine::Machine;
use crate::releases::{PREVIOUS_MINOR, stage};
use crate::{ADDRESS, SECOND, TIMEOUT, keelson, two_connected_hosts};

const UNIT: &str = "keelson-config";
const PKI: &str = "/etc/kubernetes/pki";
const AS_ADMIN: &str = "/keelson/kubectl --kubeconfig=/var/lib/keelson/cluster/pki/admin.kubeconfig";
const AS_AGENT: &str = "/keelson/kubectl --kubeconfig=/etc/kubernetes/pki/keelson-agent.kubeconfig";
const READ_CONFIGURATION: &str = "get secret keelson-config -n kube-system";
const OTHER_DAEMONS: &str = "systemctl show -p InvocationID kube-apiserver kubelet kube-proxy keelson-gateway";

/// Waits until the script prints `expected`.
fn wait_for(machine: &Machine, script: &str, expected: &str) {
    let wait = Wait::at_most(TIMEOUT);
    wait.until(&format!("`{script}` to print {expected:?}"), || {
        let output = machine.try_run(["sh", "-c", &format!("exec 2>&1; {script}")]);
        let text = String::from_utf8_lossy(&output.stdout);
        if !text.contains(expected) && wait.remaining() < Duration::from_secs(3) {
            eprintln!("{text}\n{}", machine.run(["journalctl", "--no-pager", "-u", UNIT]));
        }
        text.contains(expected)
    });
}

/// Reads an endpoint of the agent at `address`, from a control-plane node.
pub fn wait_for_page(from: &Machine, address: &str, path: &str, expected: &str) {
    let script = format!("{AS_ADMIN} --server=https://{address}:10261 get --raw {path}");
    wait_for(from, &script, expected);
}

fn assert_is_supervised(machine: &Machine) {
    wait_for(machine, &format!("systemctl show -p WatchdogUSec {UNIT}"), "=30s");
    wait_for(machine, &format!("{AS_AGENT} {READ_CONFIGURATION}"), "Opaque");
}

#[test]
fn agent_has_its_own_identity_and_works_without_it() {
    let (_programs, one, two) = two_connected_hosts("agent", [ADDRESS, SECOND]);
    let output = keelson(&one, &format!("init --name one --address {ADDRESS}")).expect("a cluster");
    let [join, _] = join_commands(&output);
    keelson(&two, &format!("{join} --name two")).expect("it joins");
    for (machine, address, identity) in [
        (&one, ADDRESS, "keelson-agent:one, group keelson:control-plane-agents"),
        (&two, SECOND, "keelson-agent:two, group keelson:agents"),
    ] {
        assert!(keelson(machine, "pki show").expect("a list").contains(identity));
        assert_is_supervised(machine);
        wait_for_page(&one, address, "/readyz", "ok");
        wait_for_page(&one, address, "/metrics", "keelson_agent_configuration_failed 0");
        let log = machine.run(["journalctl", "--no-pager", "-u", UNIT]);
        assert!(!log.contains("replaced the agent's") && !log.contains("WARN"), "{log}");
    }
    wait_for(&one, &format!("{AS_ADMIN} get node two -o yaml"), r#""nodeAgent":true"#);
    let metrics = format!("{AS_AGENT} --server=https://{ADDRESS}:10261 get --raw /metrics");
    wait_for(&two, &metrics, "Forbidden");

    eprintln!("--- a change reaches both nodes, and the agent labels them with its own permissions");
    one.sh(
        r#"keelson config get | sed '$a nodeGroups: [{nodes: ["*"], labels: {rack: a}}]' | keelson config apply -f -"#,
    );
    one.sh(&format!("{AS_ADMIN} label node two rack- keelson.dev/labeled-"));
    wait_for(&one, &format!("{AS_ADMIN} get nodes -l rack=a -o name"), "node/two");

    eprintln!("--- a renewal includes its certificate");
    for machine in [&one, &two] {
        let before = machine.sh(&format!("cat {PKI}/keelson-agent.pem"));
        keelson(machine, "pki renew").expect("renewed");
        assert_ne!(machine.sh(&format!("cat {PKI}/keelson-agent.pem")), before);
    }

    eprintln!("--- it starts without its certificate and without an API server");
    one.sh("systemctl stop kube-apiserver");
    let daemons = two.sh(OTHER_DAEMONS);
    for machine in [&one, &two] {
        machine.sh(&format!("rm {PKI}/keelson-agent.*; systemctl restart {UNIT}"));
    }
    wait_for(&one, &format!("ls {PKI}"), "keelson-agent.pem");
    wait_for(&two, "keelson status", "the agent's certificate is missing");
    one.sh("systemctl start kube-apiserver");
    assert_is_supervised(&two);
    wait_for_page(&one, SECOND, "/readyz", "ok");
    assert_eq!(two.sh(OTHER_DAEMONS), daemons);

    eprintln!("--- a port that is taken is reported, and used once it is free");
    two.sh(&format!(
        "systemctl stop {UNIT}; systemd-run --unit=squatter --socket-property=ListenStream=10261 sleep 600; systemctl start {UNIT}"
    ));
    wait_for(&two, "keelson status", "cannot listen on 0.0.0.0:10261");
    assert_eq!(two.property(UNIT, "NRestarts"), "0");
    two.sh("systemctl stop squatter.socket");
    wait_for_page(&one, SECOND, "/livez", "ok");

    eprintln!("--- the agent of a removed node is refused");
    keelson(&one, "node remove two").expect("removed");
    wait_for(&two, &format!("{AS_AGENT} get --raw /version"), "two was removed");
}

#[test]
#[ignore = "needs a build of the release; make test-full PART=upgrade"]
fn release_5f10baa_nodes_get_the_agents_identity_and_unit() {
    let directory = stage(&testing::tool(PREVIOUS_MINOR));
    let [one, two] = ["agent1", "agent2"].map(|label| Machine::boot(label, &[(directory.path(), "/keelson")]));
    Machine::connect([(&one, ADDRESS), (&two, SECOND)]);
    let [join, _] = join_commands(&one.sh(&format!("/keelson/old/keelson init --name one --address {ADDRESS}")));
    two.sh(&format!("/keelson/old/keelson {join} --name two"));
    let replace_command = |machine: &Machine, version: &str| {
        machine.sh(&format!("install /keelson/{version}/keelson /usr/local/bin"));
    };
    let change_configuration = |edit: &str| {
        one.sh(&format!(
            "keelson config get | sed '{edit}' | keelson config apply -f -"
        ));
    };

    eprintln!("--- a new agent renews and follows the configuration under an old control plane");
    replace_command(&two, "new");
    wait_for(&one, &format!("{AS_ADMIN} get node two -o yaml"), r#""nodeAgent":true"#);
    two.sh(&format!("keelson pki renew; ! test -e {PKI}/keelson-agent.pem"));
    change_configuration("$a kubelet: {maxPods: 77}");
    two.sh("grep 77 /etc/kubernetes/kubelet.yaml");

    eprintln!("--- the old command upgrades the control plane");
    one.sh("keelson upgrade /keelson/new");
    assert_is_supervised(&one);
    let daemons = two.sh(OTHER_DAEMONS);
    assert_is_supervised(&two);
    wait_for_page(&one, SECOND, "/readyz", "ok");
    assert_eq!(two.sh(OTHER_DAEMONS), daemons);

    eprintln!("--- the new unit starts the old agent, whose release does not see the certificate");
    replace_command(&two, "old");
    wait_for(
        &one,
        &format!("{AS_ADMIN} get node two -o yaml | grep -c nodeAgent.:"),
        "0",
    );
    two.sh("keelson status; ! keelson pki show | grep keelson-agent");
    assert_eq!(two.property(UNIT, "WatchdogUSec").replace("infinity", "0"), "0");
    change_configuration("s/77/78/");
    two.sh("grep 78 /etc/kubernetes/kubelet.yaml");
}
