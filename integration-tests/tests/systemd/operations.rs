//! NodeOperations while the agents are killed at every step that the test sees.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::cluster_apply::{boot_with, two_hosts_file};
use crate::cluster_config::{assert_fails, examples, run, wait_for};
use crate::machine::Machine;
use crate::manual::typed;
use crate::packages::MarkedBuilds;
use crate::reboot::serve_reboots;
use crate::{ADDRESS, SECOND, releases};

pub const PAGE: &str = "docs/operate/node-operations.md";

/// Kills the agents of `hosts` whenever the operation of this type has reached another step. Returns at `until`.
fn kill_at_each_step(server: &Machine, hosts: &[&Machine], r#type: &str, until: &str) {
    let get = format!(
        "kubectl get nodeoperations --field-selector spec.type={type} \
        -o jsonpath='{{range .items[*].status}}{{.phase}} {{.stage}} {{.current.name}} {{.step}}{{end}}'"
    );
    let mut seen = BTreeSet::new();
    let deadline = Instant::now() + Duration::from_secs(600);
    loop {
        // The operation restarts the API server.
        let position = typed(server, &get).unwrap_or_default();
        let has_failed = position.contains("Failed") || position.contains("RollingBack");
        assert!(
            !has_failed && Instant::now() < deadline,
            "{}",
            run(
                server,
                "kubectl get nodeoperations -o wide; journalctl -u keelson-config -n 40"
            )
        );
        if position.contains(until) {
            assert!(until != "Succeeded" || seen.len() > 1, "{seen:?}");
            return;
        }
        if position.starts_with("Running") && seen.insert(position.clone()) {
            eprintln!("killing the agents at {position}");
            for host in hosts {
                // It may not have restarted since the last time.
                run(
                    host,
                    "systemctl kill --signal=KILL --kill-who=main keelson-config || true",
                );
            }
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn operations_survive_the_death_of_the_agents() {
    let builds = MarkedBuilds::with_binaries(&["old"]);
    let (workstation, mut hosts) = boot_with(Machine::with_disk, "kill", &builds, 2);
    workstation.write("cluster.yaml", two_hosts_file("worker").as_bytes());
    run(&workstation, "keelson apply -f cluster.yaml");
    let [one, two] = &hosts[..] else { unreachable!() };
    wait_for(one, "kubectl get nodeagents --no-headers | grep -c True", "2");

    eprintln!("--- a configuration change");
    let file = two_hosts_file("worker") + "kubelet: {maxPods: 55}";
    one.write("cluster.yaml", file.as_bytes());
    run(
        one,
        "grep -q following <(exec keelson config apply -f cluster.yaml); kill -9 $!",
    );
    kill_at_each_step(one, &[one, two], "Reconfigure", "Succeeded");
    wait_for(one, "kubectl get nodes -o jsonpath={..capacity.pods}", "55 55");
    assert_eq!(run(one, "keelson config diff -f cluster.yaml"), "no changes\n");

    eprintln!("--- a CA rotation by kubectl");
    let authority = |host| run(host, "cat /etc/kubernetes/pki/ca.crt");
    let old = authority(two);
    let rotation = "{apiVersion: keelson.dev/v1, kind: NodeOperation, metadata: {name: ca}, spec: {type: RotateCA}}";
    one.write("rotation.yaml", format!("---\n{rotation}").as_bytes());
    run(one, "kubectl create -f rotation.yaml");
    kill_at_each_step(one, &[one, two], "RotateCA", "Succeeded");
    assert!(!authority(two).contains(&old) && authority(one) == authority(two));

    eprintln!("--- the manual's reboot");
    let (files, commands) = examples(PAGE);
    one.write("reboot.yaml", files[0].replace("worker-1, worker-2", "two").as_bytes());
    let as_worker = "kubectl --kubeconfig=/etc/kubernetes/pki/kubelet.kubeconfig create -f reboot.yaml";
    assert_fails(one, as_worker, "Forbidden");
    run(two, "touch /run/reboot-required");
    wait_for(
        one,
        "kubectl get nodeagent two -o jsonpath={.status.rebootRequired}",
        "true",
    );
    run(one, &commands[0]);
    kill_at_each_step(one, &[one], "Reboot", "Applying");
    serve_reboots(&workstation, &mut hosts, |rebooted| rebooted == [1]);
    let one = &hosts[0];
    run(one, "systemctl kill --signal=KILL keelson-config");
    for command in &commands[1..] {
        run(one, command);
    }
    assert!(run(one, "kubectl get node two").contains(" Ready "));
    assert!(run(one, "kubectl describe nodeoperation kernel-update").contains("NodeDone"));
    assert!(!hosts[1].has_shut_down());
}

#[test]
#[ignore = "needs a build of the release; make test-full PART=upgrade"]
fn release_5f10baa_takes_part_in_operations_and_can_be_returned_to() {
    let directory = releases::stage(&testing::tool("release-5f10baa"));
    let boot = |label| Machine::boot(label, &[(directory.path(), "/keelson")]);
    let (one, two) = (&boot("mixed1"), &boot("mixed2"));
    Machine::connect([(one, ADDRESS), (two, SECOND)]);
    let init = one.run(["/keelson/old/keelson", "init", "--name", "one", "--address", ADDRESS]);
    let [join, _] = crate::joining::join_commands(&init);
    run(
        two,
        &format!("/keelson/old/keelson {join} --name two --address {SECOND}"),
    );
    let set_max_pods = |count: u8| {
        let file =
            format!("{{apiVersion: config.keelson.dev/v1, kind: ClusterConfiguration, kubelet: {{maxPods: {count}}}}}");
        run(
            one,
            &format!("printf -- '---\\n{file}' | /usr/local/bin/keelson config apply -f - --ignore-workloads"),
        );
        let capacities = "kubectl get nodes -o jsonpath={..capacity.pods}";
        wait_for(one, capacities, &format!("{count} {count}"));
    };

    eprintln!("--- the old command installs the new agent, which gets its certificate and its unit");
    run(one, "/usr/local/bin/keelson upgrade /keelson/new");
    wait_for(one, "kubectl get nodeagent one", env!("CARGO_PKG_VERSION"));
    wait_for(one, "systemctl show -p WatchdogUSec keelson-config", "=30s");

    eprintln!("--- the old worker follows a change, and a rotation by hand");
    set_max_pods(60);
    let rotate = "/usr/local/bin/keelson pki rotate-ca";
    for _stage in ["Sign", "Retire"] {
        assert!(run(one, rotate).contains("waiting for two"));
        run(two, "/usr/local/bin/keelson pki renew --due");
    }
    assert!(run(one, rotate).contains("the old CA is no longer trusted"));

    eprintln!("--- the upgraded worker requests its agent's certificate");
    run(two, "/usr/local/bin/keelson upgrade /keelson/new");
    wait_for(one, "kubectl get nodeagent two", env!("CARGO_PKG_VERSION"));

    eprintln!("--- after a rollback, the old agents and the old command go on");
    for host in [two, one] {
        run(host, "/usr/local/bin/keelson upgrade --back");
    }
    set_max_pods(70);
    for host in [one, two] {
        wait_for(host, "/usr/local/bin/keelson status", "");
    }
}
