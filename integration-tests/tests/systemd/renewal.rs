//! Expiring certificates are renewed automatically on every kind of node, and CAs are rotated on request.

use std::process::Command;
use std::time::Duration;

use testing::Wait;

use crate::machine::Machine;
use crate::rotation::rotate_cas;
use crate::traffic::{self, ClientTraffic};
use crate::{
    ADDRESS, DAEMONS, SECOND, TIMEOUT, keelson, kubectl, machine_with_kubectl, two_connected_hosts, wait_until_active,
};

const PKI: &str = "/etc/kubernetes/pki";

/// Makes the kubelet certificate `file` on `machine` expire in `days` days. The CA keys are on `first`.
pub fn set_expiry(days: u8, first: &Machine, machine: &Machine, node: &str, file: &str, directories: &[&str]) {
    let directory = tempfile::tempdir().expect("folder");
    let put = |name: &str, text: String| std::fs::write(directory.path().join(name), text).expect("written");
    put("ca.crt", first.run(["cat", &format!("{PKI}/ca.crt")]));
    put("ca.key", first.run(["cat", &format!("{PKI}/ca.key")]));
    put("own.key", machine.run(["cat", &format!("{PKI}/{file}.key")]));
    put(
        "names",
        format!("subjectAltName=DNS:{node},DNS:localhost\nextendedKeyUsage=clientAuth,serverAuth\n"),
    );
    let request = format!("openssl req -new -key own.key -subj /O=system:nodes/CN=system:node:{node} -out request");
    let sign = format!(
        "openssl x509 -req -in request -CA ca.crt -CAkey ca.key -set_serial 7 -days {days} -extfile names -out own.crt"
    );
    for line in [request, sign] {
        let mut words = line.split(' ');
        let output = Command::new(words.next().unwrap_or_default())
            .args(words)
            .current_dir(directory.path())
            .output()
            .expect("openssl");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    let certificate = std::fs::read(directory.path().join("own.crt")).expect("made");
    for directory in directories {
        machine.write(&format!("{directory}/{file}.crt"), &certificate);
    }
}

fn first_to_expire(machine: &Machine) -> String {
    keelson(machine, "pki renew --due").expect("looked at")
}

#[test]
fn renewal_leaves_no_daemon_stopped_if_the_api_server_fails_or_it_is_killed() {
    let (_directory, one) = machine_with_kubectl("halted");
    keelson(&one, &format!("init --name one --address {ADDRESS}")).expect("a cluster");
    one.sh("systemctl stop keelson-config; mkdir /etc/systemd/system/kube-apiserver.service.d");
    let drop_in = "/etc/systemd/system/kube-apiserver.service.d/obstacle.conf";
    for before_start in [
        "+test ! -e /root/broken",
        "-+systemctl kill --signal=KILL keelson-renew",
    ] {
        one.write(drop_in, format!("[Service]\nExecStartPre={before_start}\n").as_bytes());
        let before = one.property("kube-scheduler", "MainPID");
        one.sh(&format!(
            "systemctl daemon-reload; touch /root/broken {PKI}/kube-scheduler.crt"
        ));
        let renewal = one.try_run(["systemctl", "start", "keelson-renew"]);
        assert!(!renewal.status.success(), "{before_start}");
        one.sh("rm /root/broken");
        DAEMONS.iter().for_each(|daemon| wait_until_active(&one, daemon));
        assert_ne!(one.property("kube-scheduler", "MainPID"), before, "{before_start}");
    }
}

#[test]
fn certificates_renew_and_cas_rotate_under_load() {
    let (programs, one, two) = two_connected_hosts("renewal", [ADDRESS, SECOND]);
    traffic::copy_sample(programs.path());
    keelson(&one, &format!("init --name one --address {ADDRESS}")).expect("a cluster");
    keelson(&one, &format!("node add two --address {SECOND} --output /root/two.tar")).expect("a bundle");
    two.write("/root/two.tar", &one.try_run(["cat", "/root/two.tar"]).stdout);
    keelson(&two, "join /root/two.tar").expect("joined");
    let are_ready = || kubectl(&one, "get nodes --no-headers").matches(" Ready ").count() == 2;
    Wait::at_most(TIMEOUT).until("both nodes to be ready", are_ready);
    for machine in [&one, &two] {
        assert_eq!(machine.property("keelson-renew.timer", "ActiveState"), "active");
        assert!(first_to_expire(machine).contains(" is valid for 36"), "nothing is due");
        // The agent would renew a late certificate before the test has looked at it.
        machine.sh("systemctl stop keelson-config");
    }

    eprintln!("--- a node that joined with a file asks the cluster");
    set_expiry(5, &one, &two, "two", "kubelet", &[PKI]);
    two.run(["systemctl", "start", "keelson-renew"]);
    assert!(first_to_expire(&two).contains(" is valid for 36"));
    let identity = |machine: &Machine| machine.run(["cat", &format!("{PKI}/kubelet.kubeconfig")]);
    assert!(identity(&two).contains("kubelet-client.crt"));

    eprintln!("--- one whose certificate has ended, as after a year without power, is told what to do");
    set_expiry(0, &one, &two, "two", "kubelet-client", &[PKI]);
    let own = format!("--client-certificate={PKI}/kubelet-client.crt --client-key={PKI}/kubelet-client.key");
    let ask =
        format!("--kubeconfig=/dev/null --server=https://{ADDRESS}:6443 --certificate-authority={PKI}/ca.crt {own}");
    let ask = format!("/keelson/kubectl {ask} get node two 2>&1 | grep -q Unauthorized");
    Wait::at_most(TIMEOUT).until("the certificate to have ended", || {
        two.try_run(["sh", "-c", &ask]).status.success()
    });
    let refused = keelson(&two, "pki renew").expect_err("it has ended");
    assert!(refused.contains("the `keelson join` command it prints"), "{refused}");
    let command = keelson(&one, "token create").expect("a command");
    let command = command.trim().strip_prefix("keelson ").expect("a command");
    keelson(&two, &format!("{command} --name two")).expect("joined again");

    eprintln!("--- a control plane issues its own");
    let own = [PKI, "/var/lib/keelson/cluster/pki/one"];
    set_expiry(5, &one, &one, "one", "kubelet", &own);
    // Only a renewal restarts the daemons, so no other command may replace their certificates.
    let certificate = || one.run(["cat", &format!("{PKI}/kubelet.crt")]);
    let expiring = certificate();
    keelson(&one, "token create").expect("a command");
    assert_eq!(certificate(), expiring);
    one.run(["systemctl", "start", "keelson-renew"]);
    assert!(first_to_expire(&one).contains(" is valid for 36"));
    DAEMONS.iter().for_each(|daemon| wait_until_active(&one, daemon));
    eprintln!("--- a renewal that was interrupted before the restarts is reported and completed");
    let before = one.property("kube-scheduler", "MainPID");
    one.sh(&format!(
        "touch {PKI}/kube-scheduler.crt; keelson status | grep 'still uses earlier ones'"
    ));
    one.run(["systemctl", "start", "keelson-renew"]);
    assert_ne!(one.property("kube-scheduler", "MainPID"), before);
    // Both nodes report again with their new certificates.
    for (machine, node) in [(&one, "one"), (&two, "two")] {
        machine.run(["systemctl", "restart", "kubelet"]);
        Wait::at_most(TIMEOUT).until("the kubelet to answer", || {
            kubectl(&one, &format!("get --raw /api/v1/nodes/{node}/proxy/healthz")) == "ok"
        });
    }
    Wait::at_most(TIMEOUT).until("both nodes to be ready", are_ready);

    for machine in [&one, &two] {
        machine.sh("systemctl start keelson-config");
    }
    let visits = ClientTraffic::start(&one, &[&one, &two]);
    rotate_cas(&one, &[&two]);
    visits.check();

    eprintln!("--- the agents replace the certificates when their lifetime changes");
    for (edit, remaining) in [
        ("$a certificateLifetime: 2h", " minutes"),
        ("/^certificateLifetime/d", "in 36"),
    ] {
        one.sh(&format!(
            "keelson config get | sed '{edit}' | keelson config apply -f -"
        ));
        for machine in [&one, &two] {
            Wait::at_most(2 * TIMEOUT).until(remaining, || {
                std::thread::sleep(Duration::from_secs(1));
                let is_expected = |line: &str| line.starts_with("certificates: ") && line.contains(remaining);
                keelson(machine, "status").is_ok_and(|report| report.lines().any(is_expected))
            });
        }
        visits.check();
    }
}
