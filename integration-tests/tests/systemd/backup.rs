//! Backups, taken manually and by the timer, and restored on the same host and on a new one.

use testing::Wait;

use crate::cluster_config::{HEADER, assert_fails, run, wait_for};
use crate::machine::Machine;
use crate::{
    ADDRESS, SECOND, TIMEOUT, copy_binaries, copy_kubectl, keelson, kubectl, machine_with_kubectl, two_connected_hosts,
};

#[test]
fn cluster_is_restored_from_a_backup() {
    let directory = tempfile::tempdir().expect("temporary folder");
    copy_binaries(directory.path());
    copy_kubectl(directory.path());
    let boot = |label| Machine::boot(label, &[(directory.path(), "/keelson")]);
    let one = boot("first");
    one.run(["ip", "link", "set", "lo", "up"]);
    one.run(["ip", "address", "add", &format!("{ADDRESS}/32"), "dev", "lo"]);
    let refused = |machine: &Machine, line: &str, complaint: &str| {
        let error = keelson(machine, line).expect_err(complaint);
        assert!(error.contains(complaint), "{error}");
    };
    let files = || one.run(["ls", "/srv/backups"]);
    let secret = |machine: &Machine| kubectl(machine, "get secret kept -o jsonpath={.data.a}");

    eprintln!("--- a machine without a cluster has nothing to back up");
    refused(&one, "backup", "this host is not a control plane node");
    keelson(&one, &format!("init --name one --address {ADDRESS}")).expect("a cluster");
    kubectl(&one, "create secret generic kept --from-literal=a=b");

    eprintln!("--- the timer's service takes one at once, and old ones go");
    one.write("/root/passphrase", b"open sesame\r\n");
    let enabled = keelson(
        &one,
        "backup enable --folder /srv/backups --keep 2 --passphrase-file /root/passphrase",
    );
    assert!(enabled.expect("enabled").contains("/srv/backups"));
    assert_eq!(one.property("keelson-backup.timer", "ActiveState"), "active");
    let first = files();
    assert!(
        first.trim_end().ends_with(".tar.gz.age") && first.lines().count() == 1,
        "{first}"
    );
    one.run([
        "sh",
        "-c",
        "cd /srv/backups && set -- * && for day in 18 19 20; do cp $1 keelson-202512${day}T000000Z${1#*Z}; done",
    ]);
    // The next backup may be taken within the same second, and would get the same name.
    let taken = format!("/srv/backups/{}", first.trim_end());
    one.sh(&format!(
        "set {taken}; mv $1 /srv/backups/keelson-20251221T120000Z${{1#*Z}}"
    ));
    one.run(["systemctl", "start", "keelson-backup"]);
    let kept = files();
    assert!(kept.lines().count() == 2 && !kept.contains("T000000Z"), "{kept}");
    keelson(&one, "backup disable").expect("disabled");
    assert_eq!(one.property("keelson-backup.timer", "ActiveState"), "inactive");

    eprintln!("--- what is in a backup is told, and a damaged one is refused");
    keelson(&one, "backup --output /root/backup").expect("a backup");
    let contents = keelson(&one, "backup check /root/backup").expect("checked");
    for line in ["node      keys and configuration of one", " 1 nodes", "namespaces"] {
        assert!(contents.contains(line), "{contents}");
    }
    one.run(["sh", "-c", "head -c 20000 /root/backup > /root/cut"]);
    refused(&one, "restore /root/cut --replace", "/root/cut: the file is truncated");
    refused(
        &one,
        &format!("backup check /srv/backups/{}", kept.lines().next().unwrap_or_default()),
        "--passphrase-file",
    );

    eprintln!("--- the same machine goes back, when told that this loses something");
    kubectl(&one, "create secret generic later --from-literal=a=b");
    let seen = kubectl(&one, "get secret later -o jsonpath={.metadata.resourceVersion}");
    refused(&one, "restore /root/backup", "add --replace");
    keelson(&one, "restore /root/backup --replace").expect("restored");
    assert_eq!(kubectl(&one, "get secrets -o name"), "secret/kept\n");
    assert_eq!(secret(&one), "Yg==");
    let watch = format!("get --raw /api/v1/secrets?watch=1&timeoutSeconds=9&resourceVersion={seen}");
    let output = kubectl(&one, &watch);
    assert!(
        output.contains("\"code\":410"),
        "who saw what is gone lists again: {output}"
    );

    eprintln!("--- a new machine with another address becomes the cluster");
    let backup = one.try_run(["cat", "/root/backup"]).stdout;
    drop(one);
    let two = boot("second");
    two.run(["ip", "link", "set", "lo", "up"]);
    two.run(["ip", "address", "add", &format!("{SECOND}/32"), "dev", "lo"]);
    two.write("/root/backup", &backup);
    refused(&two, "restore /root/backup", "192.0.2.1 is not an address of this host");
    two.run(["test", "!", "-e", "/etc/kubernetes/pki"]);
    keelson(&two, &format!("restore /root/backup --address {SECOND}")).expect("restored");
    assert_eq!(secret(&two), "Yg==");
    assert_eq!(two.property("keelson-backup.timer", "ActiveState"), "inactive");
    let members = keelson(&two, "member list").expect("listed");
    assert!(
        members.contains("192.0.2.2:6443") && members.trim_end().ends_with("leader"),
        "{members}"
    );
    refused(&two, "member remove one", "cannot remove one: it is the only member");
}

#[test]
fn second_control_plane_node_joins_the_restored_cluster() {
    let (_programs, one, two) = two_connected_hosts("restored", [ADDRESS, SECOND]);
    keelson(&one, &format!("init --name one --address {ADDRESS}")).expect("a cluster");
    let add = format!("node add two --control-plane --address {SECOND} --output /root/two.tar");
    keelson(&one, &add).expect("a bundle");
    two.write("/root/two.tar", &one.try_run(["cat", "/root/two.tar"]).stdout);
    keelson(&two, "join /root/two.tar").expect("joined");
    keelson(&one, "backup --output /root/backup").expect("a backup");

    eprintln!("--- nothing is touched while the other one would go on with the old cluster");
    let refused = keelson(&one, "restore /root/backup --replace").expect_err("two clusters");
    assert!(refused.contains("two is still serving the cluster"), "{refused}");
    assert!(refused.contains("--rehearse") && !refused.contains("rm "), "{refused}");
    assert_eq!(one.property("kube-apiserver", "ActiveState"), "active");

    eprintln!("--- emptied, it joins what was restored");
    assert_fails(&two, "keelson member set-aside", "use --yes");
    let printed = run(&two, "keelson member set-aside --yes");
    let undo = printed
        .split('`')
        .find(|part| part.starts_with("mv "))
        .expect("a way to undo it");
    run(&two, &format!("{undo}; systemctl start kube-apiserver"));
    wait_for(&one, "kubectl create configmap quorum", "created");
    run(&two, "keelson member set-aside --yes");
    let output = keelson(&one, "restore /root/backup --replace").expect("restored");
    assert!(
        output.contains("two: run `keelson member set-aside` on that node"),
        "{output}"
    );
    two.run(["systemctl", "start", "kube-apiserver"]);
    Wait::at_most(TIMEOUT).until("both to be members", || {
        let members = keelson(&two, "member list").unwrap_or_default();
        members.contains(" leader\n") && members.contains(" follower\n")
    });
}

#[test]
fn daily_backups_survive_a_typo_and_report_a_failure_at_once() {
    let (_programs, one) = machine_with_kubectl("typo");
    keelson(&one, &format!("init --name one --address {ADDRESS}")).expect("a cluster");
    run(&one, "echo secret >key; keelson backup enable --passphrase-file key");
    let status = || run(&one, "(keelson status || true) | grep ^backups:");
    let settings = || run(&one, "cat /etc/kubernetes/keelson-backup.env");
    let working = settings();
    for (flag, value) in [
        ("--passphrase-file", "/root/typo"),
        ("--folder", "/usr/read-only"),
        ("--folder", "/tmp"),
    ] {
        assert_fails(&one, &format!("keelson backup enable {flag} {value}"), value);
        assert_eq!(settings(), working);
        assert!(status().contains("last taken"), "{}", status());
    }

    run(&one, "mv key away; ! systemctl start keelson-backup; keelson backup");
    assert_fails(&one, "keelson status", "the last run failed: cannot read /root/key");
    run(&one, "mv away key; systemctl start keelson-backup");
    assert!(status().contains("last taken"), "{}", status());
    run(&one, "systemctl stop keelson-backup.timer");
    assert_fails(&one, "keelson status", "the timer is off");
}

#[test]
fn daily_backups_continue_after_a_restore_on_an_empty_host() {
    let (_programs, one) = machine_with_kubectl("resume");
    keelson(&one, &format!("init --name one --address {ADDRESS}")).expect("a cluster");
    run(
        &one,
        "echo secret >key; keelson backup enable --keep 1 --passphrase-file key; keelson reset --yes; mv key copy",
    );
    let restored = run(&one, "keelson restore /var/backups/keelson/* --passphrase-file copy");
    assert_eq!(one.property("keelson-backup.timer", "ActiveState"), "active");
    assert!(restored.contains("release-key.asc"), "{restored}");
    assert_fails(&one, "keelson status", "put back /root/key");

    eprintln!("--- the restored cluster replaces its own backups, and a new cluster leaves them alone");
    let count = || run(&one, "ls /var/backups/keelson").lines().count();
    run(&one, "mv copy key; systemctl start keelson-backup");
    assert_eq!(count(), 1);
    run(
        &one,
        &format!("keelson reset --yes; keelson init --name one --address {ADDRESS}; keelson backup --keep 1"),
    );
    assert_eq!(count(), 2);
}

#[test]
fn outage_and_unmounted_disk_lose_neither_a_backup_nor_the_cluster() {
    let (_programs, one) = machine_with_kubectl("outage");
    let init = format!("keelson init --name one --address {ADDRESS}");
    one.write("cluster.yaml", format!("{HEADER}backup: {{keep: 30}}").as_bytes());
    run(
        &one,
        &format!("{init} --config cluster.yaml; kubectl create namespace kept"),
    );
    one.write("cluster.yaml", HEADER.as_bytes());
    let preview = run(&one, "keelson config diff -f cluster.yaml");
    assert!(preview.contains("warning: the daily backups"), "{preview}");

    eprintln!("--- a repeated init does not take a missing disk for a new cluster");
    run(
        &one,
        "systemctl stop kube-apiserver; mv /var/lib/kube-apiserver /var/lib/disk; rm /var/backups/keelson/*",
    );
    assert_fails(&one, &init, "mount its disk");

    eprintln!("--- the daily backup waits for the API");
    let wait_for_retry = || {
        run(&one, "systemctl start --no-block keelson-backup");
        wait_for(
            &one,
            "journalctl _SYSTEMD_INVOCATION_ID=$(systemctl show --value -p InvocationID keelson-backup)",
            "trying again",
        );
    };
    wait_for_retry();
    run(
        &one,
        "mv -T /var/lib/disk /var/lib/kube-apiserver; systemctl start kube-apiserver",
    );
    run(&one, "systemctl start keelson-backup; kubectl get namespace kept");
    assert_eq!(run(&one, "ls /var/backups/keelson").lines().count(), 1);

    eprintln!("--- a restore ends a waiting backup");
    let lose_data = "systemctl stop kube-apiserver; rm -r /var/lib/kube-apiserver";
    run(&one, lose_data);
    wait_for_retry();
    run(
        &one,
        "keelson restore /var/backups/keelson/*; kubectl get namespace kept",
    );
    assert_eq!(one.property("keelson-backup", "MainPID"), "0");

    eprintln!("--- an empty cluster has to be asked for");
    run(&one, &format!("{lose_data}; {init} --allow-empty"));
    assert_fails(&one, "kubectl get namespace kept", "not found");
    run(&one, "systemctl stop kube-apiserver");
    wait_for_retry();
    run(&one, "keelson reset --yes");
    assert_eq!(one.property("keelson-backup", "MainPID"), "0");
}
