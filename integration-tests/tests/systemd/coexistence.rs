//! A host that already runs Docker and firewalld.

use crate::firewalls::{PODS, reaches, wait};
use crate::joining::join_commands;
use crate::machine::Machine;
use crate::node_network::{programs, responder, start_pod};
use crate::{ADDRESS, SECOND, copy_binaries, copy_kubectl, keelson, kubectl, wait_until_active};

/// The commands that `keelson status` recommends for firewalld.
fn firewall_advice(machine: &Machine) -> Option<String> {
    let status = machine.sh("/keelson/keelson status | grep filter_FORWARD || true");
    let (_, commands) = status.lines().find_map(|line| line.split_once("to fix it, run: "))?;
    Some(commands.to_owned())
}

#[test]
fn nodes_reach_each_others_pods_with_the_advice_for_firewalld() {
    let programs = programs();
    let [one, two] =
        ["zone-one", "zone-two"].map(|label| Machine::with_docker(label, &[(programs.path(), "/keelson")]));
    one.connect_all(ADDRESS, &[(&two, SECOND)]);
    for machine in [&one, &two] {
        wait_until_active(machine, "firewalld");
        machine.sh("firewall-cmd --permanent --add-port=6443/tcp --add-port=10250/tcp
            firewall-cmd --permanent --zone=trusted --add-source=10.244.0.0/16; firewall-cmd --reload");
    }
    let [join, _] = join_commands(&keelson(&one, &format!("init --name one --address {ADDRESS}")).expect("a cluster"));
    keelson(&two, &format!("{join} --name two")).expect("joined");
    let first = start_pod(&one, &one, "one");
    let second = start_pod(&one, &two, "two");
    wait("one pod to reach the other", || reaches(&one, &first, &second));

    for (client, server, pod, name) in [(&two, &one, &first, "one"), (&one, &two, &second, "two")] {
        wait("the pod to respond", || responder(server, pod, 8080) == name);
        assert_eq!(
            responder(client, pod, 8080),
            "",
            "trusting pods as a source is not enough"
        );
        server.sh(&firewall_advice(server).expect("advice"));
        wait("the node to reach the pod", || responder(client, pod, 8080) == name);
        assert_eq!(firewall_advice(server), None);
    }
}

#[test]
fn docker_and_firewalld_keep_working_beside_a_cluster() {
    let directory = tempfile::tempdir().expect("temporary folder");
    copy_binaries(directory.path());
    copy_kubectl(directory.path());
    let machine = Machine::with_docker("crowded", &[(directory.path(), "/keelson")]);
    let shell = |script: &str| machine.run(["sh", "-ec", script]);
    shell(&format!("ip link set lo up; ip address add {ADDRESS}/32 dev lo"));
    for unit in ["firewalld", "docker"] {
        wait_until_active(&machine, unit);
    }
    shell(
        "/keelson/kubelet --write-pause-image pause.tar; docker load --input pause.tar; docker run --detach --name own keelson.dev/pause:1",
    );
    let own = || shell("docker inspect --format '{{.State.Status}} {{.State.Pid}}' own");
    let before = own();
    assert!(before.starts_with("running "), "{before}");

    eprintln!("--- the cluster comes, and says what firewalld has to be told");
    let output = keelson(&machine, &format!("init --name one --address {ADDRESS}")).expect("a cluster");
    let remedy = "firewall-cmd --permanent --zone=trusted --add-source=10.244.0.0/16";
    assert!(output.contains(remedy), "{output}");
    let status = || shell("/keelson/keelson status | grep '^this host: ' || true");
    assert!(status().contains(remedy), "{}", status());
    machine.write("/root/pods.yaml", PODS.as_bytes());
    wait("the pods to be accepted", || {
        kubectl(&machine, "apply -f pods.yaml").contains('/')
    });
    assert!(kubectl(&machine, "wait pod/a pod/b --for=condition=Ready --timeout=90s").contains("condition met"));
    let [a, b] = ["a", "b"].map(|pod| kubectl(&machine, &format!("get pod {pod} -o jsonpath={{.status.podIP}}")));
    shell(&firewall_advice(&machine).expect("advice"));
    wait("one pod to reach the other", || reaches(&machine, &a, &b));
    wait("the advice to be gone", || !status().contains(remedy));
    assert_eq!(own(), before, "Docker's container has noticed nothing");

    eprintln!("--- an image of Docker's gets to the node by its name");
    shell("docker tag keelson.dev/pause:1 own.test/pause:2; /keelson/keelson image load own.test/pause:2");
    kubectl(&machine, "run loaded --image=own.test/pause:2");
    assert!(kubectl(&machine, "wait pod/loaded --for=condition=Ready --timeout=90s").contains("condition met"));

    eprintln!("--- the cluster goes, and takes nothing of theirs along");
    keelson(&machine, "reset --yes").expect("reset");
    assert_eq!(own(), before);

    shell("docker run --detach keelson.dev/pause:1; firewall-cmd --state");
}
