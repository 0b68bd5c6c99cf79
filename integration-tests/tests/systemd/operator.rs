//! Day-two operations on a host, deliberate or mistaken.

use std::path::Path;
use std::time::{Duration, Instant};

use integration_tests::manual;

use crate::{ADDRESS, DAEMONS, keelson, kubectl, machine_with_kubectl, wait_until_active};

const ADMIN: &str = "/var/lib/keelson/cluster/pki/admin.kubeconfig";

/// Whether a command of the manual is read-only and names only things that this host has.
fn is_read_only(command: &str) -> bool {
    let looks = [
        "keelson member list",
        "keelson pki show",
        "keelson token list",
        "kubectl get ",
        "journalctl ",
    ];
    let has_placeholder = command
        .split(' ')
        .any(|word| ["NAME", "DAEMON", "FILE"].contains(&word));
    looks.iter().any(|look| command.starts_with(look)) && !has_placeholder
}

#[test]
fn running_init_again_loses_nothing() {
    let (_folder, machine) = machine_with_kubectl("again");
    let init = |name: &str, address: &str| keelson(&machine, &format!("init --name {name} --address {address}"));
    let refused = |outcome: Result<String, String>, complaint: &str| {
        let error = outcome.expect_err(complaint);
        assert!(error.contains(complaint), "{error}");
    };
    let file = |path: &str| machine.run(["cat", path]);

    eprintln!("--- a wrong address changes nothing");
    refused(
        init("one", "192.0.2.99"),
        &format!("192.0.2.99 is not an address of this host, which has {ADDRESS}"),
    );
    machine.run(["test", "!", "-e", "/var/lib/keelson"]);
    init("one", ADDRESS).expect("a cluster");
    kubectl(&machine, "create secret generic kept --from-literal=a=b");

    eprintln!("--- a node that has lost its flags does not look healthy");
    machine.run(["mv", "/etc/kubernetes/kubelet.env", "/root/kubelet.env"]);
    refused(keelson(&machine, "status"), "so nothing was checked");
    machine.run(["mv", "/root/kubelet.env", "/etc/kubernetes/kubelet.env"]);

    eprintln!("--- another name does not harm the control plane");
    let server = machine.property("kube-apiserver", "MainPID");
    refused(init("other", ADDRESS), "this host is already set up as node one");
    refused(
        keelson(
            &machine,
            &format!("node add two --address {ADDRESS} --output /root/two.tar"),
        ),
        "is already the address of node one",
    );
    assert_eq!(machine.property("kube-apiserver", "MainPID"), server);

    eprintln!("--- the list of machines is lost, the keys are not, and neither are the operator's settings");
    let edits = "sed -i 's/$/ --v=4/' /etc/kubernetes/kubelet.env; sed -i 's/\"clusterDNS\"/\"maxPods\": 33, \"clusterDNS\"/' /etc/kubernetes/kubelet.yaml; \
        echo '# mine' >> /etc/containerd/config.toml; mv /var/lib/keelson /root/lost";
    machine.run(["sh", "-c", edits]);
    let key = file("/etc/kubernetes/pki/encryption.key");
    init("one", ADDRESS).expect("the same cluster");
    assert!(
        file("/etc/kubernetes/pki/encryption.key") == key,
        "the store's key is the same"
    );
    let secret = kubectl(&machine, "get secret kept -o jsonpath={.data.a}");
    assert_eq!(secret, "Yg==", "what was stored can be read");
    assert!(file("/etc/kubernetes/kubelet.env").trim_end().ends_with(" --v=4"));
    assert!(file("/etc/kubernetes/kubelet.yaml").contains("\"maxPods\": 33"));
    assert!(file("/etc/containerd/config.toml").ends_with("# mine\n"));

    eprintln!("--- renewed certificates reach the daemons");
    let served = "/run/credentials/kube-apiserver.service/kube-apiserver.crt";
    let old = file(served);
    keelson(&machine, "pki renew").expect("renewed");
    assert_ne!(file(served), old);
    assert_eq!(file(served), file("/etc/kubernetes/pki/kube-apiserver.crt"));
    DAEMONS.iter().for_each(|daemon| wait_until_active(&machine, daemon));
    assert_eq!(kubectl(&machine, "get secret kept -o jsonpath={.data.a}"), "Yg==");

    eprintln!("--- what the manual says to look at can be looked at");
    let looks: Vec<_> = manual::lines(Path::new(".."))
        .into_iter()
        .filter(|line| is_read_only(&line.text))
        .collect();
    assert!(looks.len() > 10, "{looks:?}");
    for line in looks {
        let command = format!("PATH=/keelson:$PATH {}", line.text);
        let looked = machine.try_run(["sh", "-c", &format!("export KUBECONFIG={ADMIN}; {command}")]);
        let output = String::from_utf8_lossy(&looked.stderr).into_owned();
        assert!(looked.status.success(), "{}: {}: {output}", line.place, line.text);
    }

    eprintln!("--- a bundle for whoever is to help has everything but secrets");
    keelson(&machine, "support-bundle --output /root/bundle").expect("written");
    let bundle = machine.run(["tar", "--extract", "--gzip", "--to-stdout", "--file=/root/bundle"]);
    for part in [
        "kind\": \"PodList",
        "apiserver_request_total",
        "table ip keelson",
        "--v=4",
    ] {
        assert!(bundle.contains(part), "{part}");
    }
    for secret in [key.trim(), "PRIVATE KEY", "Yg=="] {
        assert!(!bundle.contains(secret), "{secret}");
    }
    let missing: Vec<&str> = bundle
        .lines()
        .filter(|line| line.starts_with("not available"))
        .collect();
    // This host has no clock of its own, no socket listing, and no pressure stall information.
    assert!(missing.len() < 5, "{missing:#?}");

    eprintln!("--- the cause of a failure is told at once");
    machine.run(["systemctl", "stop", "kube-apiserver"]);
    machine.run([
        "systemd-run",
        "--quiet",
        "systemd-socket-activate",
        "--accept",
        "--listen=0.0.0.0:6443",
        "/bin/cat",
    ]);
    let start = Instant::now();
    refused(
        init("one", ADDRESS),
        "port 6443, needed by kube-apiserver, is in use by systemd-socket-activate",
    );
    assert!(start.elapsed() < Duration::from_secs(30), "{:?}", start.elapsed());
    let started = machine.try_run(["systemctl", "start", "kube-apiserver"]);
    assert!(!started.status.success());
    let fatal = machine.run([
        "journalctl",
        "--no-pager",
        "--output=cat",
        "--priority=err",
        "--unit=kube-apiserver",
    ]);
    assert!(fatal.contains("cannot listen on"), "{fatal}");
}
