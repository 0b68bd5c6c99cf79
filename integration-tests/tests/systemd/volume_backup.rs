//! The manual's page on volume backups, with PostgreSQL under pgbench and MinIO, up to the loss of every host.

use std::fs;

use crate::cluster_apply::{boot_with, two_hosts_file};
use crate::cluster_config::{assert_fails, examples, run, wait_for};
use crate::machine::Machine;
use crate::packages::MarkedBuilds;

pub const PAGE: &str = "docs/storage/backups.md";
pub const S3_SETTINGS: &str = "endpoint: https://10.0.0.99:9000
accessKeyId: backups
secretAccessKey: s3-password
caFile: /keelson/public.crt
";
const NODE_KEY: &str = "accessKeyId: nodes\nsecretAccessKey: node-password\n";
const CERTIFICATE: &str = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=s3 \
    -addext subjectAltName=IP:10.0.0.99 -addext basicConstraints=CA:FALSE -keyout private.key -out public.crt";
pub const START_SERVER: &str = "mkdir -p /srv/s3/backups /srv/certs; cp /keelson/{public.crt,private.key} /srv/certs
    systemd-run -E HOME=/srv -E MINIO_ROOT_USER=backups -E MINIO_ROOT_PASSWORD=s3-password -E MINIO_UPDATE=off \
        -E MINIO_BROWSER=off -E MINIO_CI_CD=on /keelson/minio server --certs-dir /srv/certs /srv/s3";
const MC: &str = "MC_UPDATE=off MC_HOST_admin=https://backups:s3-password@10.0.0.99:9000 \
    MC_HOST_node=https://nodes:node-password@10.0.0.99:9000 mc --insecure";
/// The hosts' disks are directories on the real one, which may be nearly full.
const SETTINGS: &str =
    "kubelet: {evictionHard: {nodefs.available: 1Gi, imagefs.available: 1Gi}, imageGCHighThresholdPercent: 100}\n";
const DATABASE: &str = "apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: shop}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      containers:
      - name: postgres
        image: postgres:15
        securityContext: {runAsUser: 999}
        env: [{name: PGDATA, value: /data/postgres}, {name: POSTGRES_PASSWORD, value: test}]
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";
const IN_DATABASE: &str = "kubectl exec -n shop db-0 --";
const BALANCES: &str = "select (select count(*) from pgbench_history), (select sum(delta) from pgbench_history), \
    (select sum(abalance) from pgbench_accounts), (select sum(tbalance) from pgbench_tellers), \
    (select sum(bbalance) from pgbench_branches)";

/// The contents of the page's first code block in this language that contains `text`.
fn block(language: &str, text: &str) -> String {
    let page = fs::read_to_string(format!("../{PAGE}")).expect("the page");
    let start = format!("{language}\n");
    let mut blocks = page.split("```").filter_map(|block| block.strip_prefix(&start));
    let found = blocks.find(|block| block.contains(text));
    found.expect("a code block").to_owned()
}

pub fn copy_tools(builds: &MarkedBuilds) {
    let directory = builds.directory.path();
    for (tool, path) in [
        ("s3-server", "env/bin/minio"),
        ("s3-client", "env/bin/mc"),
        ("age", "usr/bin/age"),
        ("manual-software", "postgres.tar"),
    ] {
        let source = testing::tool(tool).join(path);
        fs::copy(&source, directory.join(source.file_name().expect("a name"))).expect(path);
    }
    testing::require_programs(&["restic"]);
    let script = format!("cp \"$(command -v restic)\" restic.bin && openssl {CERTIFICATE}");
    let mut shell = std::process::Command::new("sh");
    let output = shell.args(["-c", &script]).current_dir(directory).output();
    assert!(output.expect("run sh").status.success());
}

pub fn install_restic(host: &Machine) {
    run(host, "ln -s /keelson/restic.bin /usr/local/bin/restic");
}

/// Returns the number of transactions, once the database runs.
fn assert_balances_agree(server: &Machine) -> i64 {
    let query = format!("{IN_DATABASE} psql --tuples-only --no-align --command '{BALANCES}'");
    wait_for(server, &query, "|");
    let row = run(server, &query);
    let numbers = Vec::from_iter(row.trim().split('|').map(|text| text.parse::<i64>().unwrap_or(0)));
    assert!(numbers[2..].iter().all(|balance| *balance == numbers[1]), "{row}");
    numbers[0]
}

#[test]
fn database_is_restored_after_the_loss_of_every_host() {
    let builds = MarkedBuilds::with_binaries(&["old"]);
    copy_tools(&builds);
    let (workstation, mut hosts) = boot_with(Machine::with_disk, "volumes", &builds, 3);
    let fresh = hosts.pop().expect("a third host");
    let (alpha, beta) = (&hosts[0], &hosts[1]);
    let (files, commands) = examples(PAGE);
    let [back_up, list, restore_as_new, restore_in_place, restore_lost, verify] = &commands[..] else {
        panic!("{commands:?}");
    };

    run(&workstation, START_SERVER);
    workstation.write("policy.json", block("json", "Statement").as_bytes());
    wait_for(
        &workstation,
        &format!("{MC} admin user add admin nodes node-password"),
        "Added",
    );
    run(
        &workstation,
        &format!("{MC} admin policy create admin nodes policy.json; {MC} admin policy attach admin nodes --user nodes"),
    );
    workstation.write("s3.yaml", S3_SETTINGS.as_bytes());
    workstation.write("s3-nodes.yaml", NODE_KEY.as_bytes());
    workstation.write("backup-passphrase", b"open sesame\n");
    workstation.write("cluster.yaml", (two_hosts_file("worker") + SETTINGS).as_bytes());
    let apply = "keelson apply -f cluster.yaml";
    run(&workstation, apply);
    run(alpha, "kubectl cordon one; kubectl create namespace shop");
    run(beta, "keelson image load /keelson/postgres.tar");
    alpha.write("db.yaml", DATABASE.as_bytes());
    run(alpha, "kubectl create --validate=false -f db.yaml");
    wait_for(alpha, &format!("{IN_DATABASE} pgbench --initialize --quiet"), "done in");
    run(alpha, "kubectl uncordon one");

    eprintln!("--- settings that cannot work are refused");
    assert_fails(alpha, back_up, "volume backups are off");
    let with_backups = two_hosts_file("worker") + SETTINGS + &files[0];
    workstation.write("cluster.yaml", with_backups.as_bytes());
    assert_fails(&workstation, apply, "install the package restic");
    install_restic(alpha);
    workstation.write("s3-nodes.yaml", NODE_KEY.replace("node-password", "typo").as_bytes());
    assert_fails(&workstation, apply, "the nodes' key cannot list");
    workstation.write("s3-nodes.yaml", NODE_KEY.as_bytes());
    run(&workstation, apply);
    assert_fails(alpha, back_up, "restic is not installed");
    install_restic(beta);

    eprintln!("--- backups under load");
    let load = format!("{IN_DATABASE} pgbench --no-vacuum --client 2 --rate 50 --time 3600");
    run(
        alpha,
        &format!("systemd-run --unit=load -E PATH -E KUBECONFIG bash -c '{load}'"),
    );
    let history = "select count(*) > 10 from pgbench_history";
    wait_for(alpha, &format!("{IN_DATABASE} psql -Atc '{history}'"), "t");
    run(alpha, back_up);
    let committed = assert_balances_agree(alpha);
    run(alpha, back_up);
    assert_eq!(run(alpha, list).lines().count(), 3);

    eprintln!("--- the nodes' key is disabled, and it cannot delete");
    run(&workstation, &format!("{MC} admin user disable admin nodes"));
    assert_fails(alpha, back_up, "check the S3 key");
    assert_fails(alpha, "keelson status", "data-db-0");
    run(&workstation, &format!("{MC} admin user enable admin nodes"));
    let objects = format!("{MC} ls --recursive admin/backups | grep -v /locks/ | wc -l");
    let count = run(&workstation, &objects);
    run(
        &workstation,
        &format!("{MC} rm --recursive --force node/backups/prod || true"),
    );
    assert_eq!(run(&workstation, &objects), count);
    run(alpha, back_up);
    run(alpha, verify);

    run(alpha, restore_as_new);
    run(alpha, restore_in_place);
    assert!(assert_balances_agree(alpha) >= committed);

    daily_run(&workstation, alpha, &with_backups, list);

    eprintln!("--- every host is lost");
    drop(hosts);
    install_restic(&fresh);
    fresh.write("s3.yaml", S3_SETTINGS.as_bytes());
    fresh.write("passphrase", b"open sesame");
    run(
        &fresh,
        "keelson restore s3://backups/prod --s3-config s3.yaml --passphrase-file passphrase --address 10.0.0.3",
    );
    run(&fresh, "keelson image load /keelson/postgres.tar");
    wait_for(&fresh, "kubectl get node two", "NotReady");
    run(&fresh, restore_lost);
    assert!(assert_balances_agree(&fresh) >= committed);

    eprintln!("--- without Keelson");
    install_restic(&workstation);
    // age reads a passphrase only from a terminal.
    let script = format!(
        r#"{MC} cp --quiet "admin/backups/prod/$({MC} ls admin/backups/prod/ | grep -o 'keelson-.*' | tail -n 1)" backup.age
        export BACKUP=backup.age NAMESPACE=shop NAME=data-db-0 LOCATION=s3:https://10.0.0.99:9000/backups/prod
        export CLAIM_UID=$({MC} ls admin/backups/prod/volumes/shop/data-db-0/ | grep -o '[-0-9a-f]\{{36\}}')
        export AWS_ACCESS_KEY_ID=backups AWS_SECRET_ACCESS_KEY=s3-password SSL_CERT_FILE=/keelson/public.crt HOME=/root
        echo open sesame | script --quiet --return --command 'bash -e recipe' /dev/null
        cat restored/data/postgres/PG_VERSION"#
    );
    workstation.write("recipe", block("bash", "RESTIC_PASSWORD").as_bytes());
    assert!(run(&workstation, &script).ends_with("15\n"));
}

/// The daily service verifies the repositories, deletes old backups, and at last those of a deleted claim.
fn daily_run(workstation: &Machine, server: &Machine, config: &str, list: &str) {
    run(
        server,
        "keelson volume backup shop/yesterday; kubectl delete -n shop pvc yesterday",
    );
    wait_for(server, "kubectl get pv --no-headers | wc -l", "1");
    let shorter = config.replace("interval: 1h", "interval: 1h\n    keepAllFor: 1s");
    workstation.write("cluster.yaml", shorter.as_bytes());
    assert!(run(workstation, "keelson apply -f cluster.yaml").contains("the next daily run deletes"));
    assert_eq!(run(server, list).lines().count(), 4);

    run_daily_service(server);
    // The first of the day, and the newest. A third stays if the test runs at midnight.
    let kept = run(server, list);
    let days = std::collections::BTreeSet::from_iter(kept.lines().skip(1).map(|line| &line[10..20]));
    assert!(kept.lines().count() == 3 || days.len() == 2, "{kept}");
    let verification = run(server, "kubectl get pv -o yaml | grep backup-verification:");
    assert!(!verification.contains("error"), "{verification}");
    assert!(run(server, "keelson volume backups").contains("shop/yesterday"));

    run(
        server,
        "kubectl get -n kube-system configmap keelson-deleted-claims -o yaml |
            sed -E 's/: \"20[0-9]{2}-/: \"2020-/' | kubectl replace --validate=false -f -",
    );
    run_daily_service(server);
    assert!(!run(server, "keelson volume backups").contains("shop/yesterday"));
}

/// Returns when the agent has finished its part.
fn run_daily_service(server: &Machine) {
    run(server, "systemctl start keelson-backup");
    wait_for(server, "test ! -e /var/lib/keelson/volume-maintenance", "");
}
