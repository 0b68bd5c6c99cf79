//! Backups in MinIO, which runs with TLS on a host of its own.

use std::process::Command;

use integration_tests::poll;

use crate::machine::Machine;
use crate::{ADDRESS, copy_binaries, copy_kubectl, keelson, kubectl};

const SETTINGS: &str = "endpoint: https://192.0.2.9:9000
accessKeyId: backups
secretAccessKey: /correct+horse
caFile: /keelson/public.crt
";
const REMOTE: &str = "s3://bucket/prod --s3-config /root/s3.yaml";
const CERTIFICATE: &str = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=s3 \
    -addext subjectAltName=IP:192.0.2.9 -addext basicConstraints=CA:FALSE -keyout private.key -out public.crt";
const START_SERVER: &str = "mkdir -p /srv/s3/bucket /srv/certs; cp /keelson/public.crt /keelson/private.key /srv/certs
    systemd-run -E HOME=/srv -E MINIO_ROOT_USER=backups -E MINIO_ROOT_PASSWORD=/correct+horse -E MINIO_UPDATE=off \
        -E MINIO_BROWSER=off -E MINIO_CI_CD=on /minio/minio server --certs-dir /srv/certs /srv/s3";
const CUT_UPLOADS: &str = "nft 'add table ip cut; add chain ip cut input { type filter hook input priority 0; \
    tcp dport 9000 ct original bytes > 2000000 reject with tcp reset; }'";

#[test]
fn cluster_is_restored_from_s3() {
    let directory = tempfile::tempdir().expect("temporary folder");
    copy_binaries(directory.path());
    copy_kubectl(directory.path());
    let output = Command::new("openssl")
        .args(CERTIFICATE.split_whitespace())
        .current_dir(&directory)
        .output();
    assert!(output.expect("run openssl").status.success());
    let minio = testing::tool("s3-server").join("env/bin");
    let [server, one, two] = ["s3", "s3-lost", "s3-new"]
        .map(|label| Machine::boot(label, &[(directory.path(), "/keelson"), (&minio, "/minio")]));
    server.connect_all("192.0.2.9", &[(&one, ADDRESS), (&two, "192.0.2.2")]);
    server.sh(START_SERVER);
    for machine in [&one, &two] {
        machine.write("/root/s3.yaml", SETTINGS.as_bytes());
        machine.write("/root/passphrase", b"open sesame");
    }
    keelson(&one, &format!("init --name one --address {ADDRESS}")).expect("a cluster");
    let list = |remote: &str| poll("a listing", || keelson(&two, &format!("backup list --s3 {remote}")));
    let refused = |line: &str, complaint: &str| {
        let error = keelson(&one, line).expect_err(complaint);
        assert!(error.contains(complaint) && !error.contains("horse"), "{error}");
    };
    assert_eq!(list(REMOTE), "no backups in s3://bucket/prod/\n");

    eprintln!("--- wrong settings are explained, and not saved");
    for (right, wrong, complaint) in [
        ("correct", "wrong", "check secretAccessKey"),
        ("backups", "nobody", "check accessKeyId"),
        ("caFile", "# caFile", "set caFile"),
    ] {
        one.write("/root/wrong.yaml", SETTINGS.replace(right, wrong).as_bytes());
        refused("backup enable --s3 s3://bucket --s3-config /root/wrong.yaml", complaint);
    }
    refused(
        "backup enable --s3 s3://other --s3-config /root/s3.yaml",
        "create the bucket",
    );
    refused(&format!("backup check {REMOTE}"), "found no backup");
    one.sh("test ! -e /etc/kubernetes/keelson-backup.env");

    eprintln!("--- the service uploads, and retention stays within the prefix");
    let nested = REMOTE.replace("prod", "prod/archive");
    keelson(&one, &format!("backup --s3 {nested}")).expect("uploaded");
    keelson(
        &one,
        &format!("backup enable --keep 2 --passphrase-file /root/passphrase --s3 {REMOTE}"),
    )
    .expect("enabled");
    let first = list(REMOTE);
    // Names have a resolution of one second.
    one.sh("for run in 1 2; do sleep 1; systemctl start keelson-backup; done");
    let kept = list(REMOTE);
    assert!(kept.lines().count() == 2 && !kept.contains(&first), "{kept}");
    assert!(list(&nested).starts_with("s3://bucket/prod/archive/keelson-"));
    let url = kept.split(' ').next().expect("a URL");
    let checked = keelson(
        &two,
        &format!("backup check {url} --s3-config s3.yaml --passphrase-file passphrase"),
    );
    assert!(checked.expect("checked").contains(url));

    eprintln!("--- an interrupted upload adds nothing, deletes nothing and does not count as a backup");
    let record = || kubectl(&one, "get -n kube-system configmap keelson-backups -o jsonpath={.data}");
    let recorded = record();
    assert!(recorded.contains("s3://bucket/prod/"), "{recorded}");
    // More than one chunk of a download.
    let checksum = one.sh("head -c 9M /dev/urandom | tee /etc/kubernetes/large | sha256sum");
    server.sh(CUT_UPLOADS);
    refused(&format!("backup --keep 1 --s3 {REMOTE}"), "cannot upload");
    assert_eq!((list(REMOTE), record()), (kept, recorded));
    assert_eq!(keelson(&one, "backup list").expect("listed").lines().count(), 1);
    server.sh("nft delete table ip cut");

    eprintln!("--- a new host restores the newest backup");
    kubectl(&one, "create secret generic kept --from-literal=a=b");
    keelson(&one, &format!("backup --s3 {REMOTE}")).expect("uploaded");
    let full = list(REMOTE);
    let objects_only = "backup --keep 1 --kubeconfig /var/lib/keelson/cluster/pki/admin.kubeconfig";
    keelson(&one, &format!("{objects_only} --s3 {REMOTE}")).expect("uploaded");
    let all = list(REMOTE);
    assert!(full.lines().all(|backup| all.contains(backup)), "{all}");
    drop(one);
    keelson(&two, &format!("restore {REMOTE} --address 192.0.2.2")).expect("restored");
    assert_eq!(kubectl(&two, "get secret kept -o jsonpath={.data.a}"), "Yg==");
    assert_eq!(two.sh("sha256sum < /etc/kubernetes/large"), checksum);
    assert_eq!(two.sh("find /var/tmp -name '*.tar.gz*'"), "");

    two.sh("rm /etc/kubernetes/large /root/s3.yaml");
    assert!(
        keelson(&two, "backup enable --no-s3")
            .expect("enabled")
            .contains("/var/backups/keelson")
    );
}
