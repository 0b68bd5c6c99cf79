//! Host problems: files in other encodings, interrupted commands, a wrong clock, a full disk. `keelson status` names
//! the remedy.

use integration_tests::poll;

use crate::{ADDRESS, gateway, keelson, kubectl, machine_with_kubectl};

const RENEW_WITH_WRONG_CLOCK: &str = r#"export KUBECONFIG=/var/lib/keelson/cluster/pki/admin.kubeconfig
while sleep 2; do /keelson/kubectl patch lease one -n kube-node-lease -p "spec: {renewTime: '2020-01-01T$(date +%T).000000Z'}"; done"#;
/// Evaluates the file as needrestart does.
const EXCLUDED_UNITS: &str = r#"perl -e 'do "/etc/needrestart/conf.d/keelson.conf";
    for $re (keys %{$nrconf{override_rc}}) { print grep /$re/, qw(kube-apiserver.service ssh.service) }'"#;

#[test]
fn status_reports_host_problems() {
    let (_folder, machine) = machine_with_kubectl("around");
    let shell = |script: &str| machine.run(["sh", "-ec", script]);
    let status_says = |text: &str| {
        poll(text, || {
            let output = shell("/keelson/keelson status 2>&1 || true");
            output.contains(text).then_some(()).ok_or(output)
        });
    };
    shell("mkdir -p /etc/needrestart/conf.d");
    shell("cp -a /var/lib /root/lib; mount -t tmpfs -o size=600M disk /var/lib; cp -a /root/lib/. /var/lib");
    machine.write(
        "/etc/hosts",
        b"127.0.0.1 localhost\r\n# B\xfcro\r\n192.0.2.7 printer\r\n",
    );

    eprintln!("--- init is killed at several points, with all that it has started, and is typed again");
    let init = format!("init --name one --address {ADDRESS}");
    for path in [
        "/var/lib/keelson",
        "/etc/kubernetes/pki",
        "/var/lib/kube-apiserver/raft",
    ] {
        shell(&format!(
            "/keelson/keelson {init} >/dev/null 2>&1 & timeout 100 sh -c 'until [ -e {path} ]; do sleep 0.002; done'; kill -9 $!; \
             systemctl kill --signal=KILL 'kube*' || true; systemctl stop 'kube*'"
        ));
    }
    keelson(&machine, &init).expect("a cluster");
    status_says("datastore usage: 0 % of");
    kubectl(
        &machine,
        r#"run host --image=keelson.dev/pause:1 --overrides={"spec":{"hostNetwork":true}}"#,
    );
    assert!(kubectl(&machine, "wait pod/host --for=condition=Ready --timeout=90s").contains("condition met"));

    eprintln!("--- the gateway starts again, and nobody notices");
    gateway::restart(&machine);

    eprintln!("--- a daemon is down, and has last spoken at another time");
    shell("systemctl stop kubelet");
    kubectl(
        &machine,
        r#"patch lease one -n kube-node-lease -p {"spec":{"renewTime":"2020-01-01T00:00:00.000000Z"}}"#,
    );
    let status = shell("/keelson/keelson status 2>&1 || true");
    assert!(!status.contains("set-ntp"), "{status}");
    assert!(status.contains("start it with `systemctl restart kubelet`"), "{status}");
    machine.write("renew.sh", RENEW_WITH_WRONG_CLOCK.as_bytes());
    shell("systemd-run --unit=renew sh /root/renew.sh");
    status_says("behind this host's: run `timedatectl set-ntp true`");
    shell("systemctl stop renew");
    shell("systemctl restart kubelet");

    eprintln!("--- a library update restarts nothing, and is reported");
    assert_eq!(shell(EXCLUDED_UNITS), "kube-apiserver.service");
    shell("library=$(ls /usr/lib/*/libgcc_s.so.1); cp $library $library.new; mv $library.new $library");
    status_says("a system library was updated");

    eprintln!("--- the disk is full, also for an API server that starts");
    // Otherwise DiskPressure would fail the status for five more minutes.
    shell(r#"sed -i '1s/^{/{"evictionPressureTransitionPeriod": "1s",/' /etc/kubernetes/kubelet.yaml"#);
    shell("grep evictionPressure /etc/kubernetes/kubelet.yaml; systemctl restart kubelet");
    shell("cat /dev/zero >/var/lib/ballast || true; systemctl restart --no-block kube-apiserver");
    status_says("has 0% free, and below 15% the node accepts no pods: free up disk space");
    shell("rm /var/lib/ballast");
    poll("all is well again", || keelson(&machine, "status"));
    assert_eq!(
        kubectl(&machine, "get ingress -o jsonpath={.items[*].metadata.name}"),
        "echo"
    );
}
