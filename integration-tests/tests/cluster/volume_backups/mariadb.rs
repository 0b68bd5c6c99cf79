//! MariaDB under writes, with its binary log on a second claim, returns from S3 after its namespace is deleted, and in
//! another cluster.

use std::fs;

use integration_tests::{Cluster, eventually, poll};
use jiff::Timestamp;
use serde_json::json;

use super::Fixture;
use super::s3::{self, OWNER, READER, S3Server, SECRET_KEY, URL};
use super::user::User;
use crate::has;

/// Without accounts, the server needs no system tables, and so no installation.
const DATABASE: &str = "apiVersion: v1
kind: ConfigMap
metadata: {name: db}
data:
  my.cnf: |
    [client-server]
    socket = /tmp/mariadb.sock
    [mariadbd]
    datadir = /data
    log-bin = /binlog/log
    sync-binlog = 1
    skip-grant-tables
    skip-networking
    innodb-buffer-pool-size = 16M
    innodb-log-file-size = 8M
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: mariadb
        image: mariadb:10.11
        volumeMounts:
        - {name: config, mountPath: /etc/mysql}
        - {name: data, mountPath: /data}
        - {name: binlog, mountPath: /binlog}
      volumes: [{name: config, configMap: {name: db}}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {storageClassName: standard, accessModes: [ReadWriteOnce], resources: {requests: {storage: 256Mi}}}
  - metadata: {name: binlog}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 256Mi}}}
";
const OTHER_CLASS: &str = "apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: other}
provisioner: keelson.dev/node-folder
volumeBindingMode: WaitForFirstConsumer
";
/// It stays out of the binary log, which then has one transaction for each transfer.
const SCHEMA: &str = "SET sql_log_bin = 0; CREATE DATABASE shop; USE shop; CREATE TABLE transfers (id SERIAL); \
    CREATE TABLE accounts (id INT PRIMARY KEY, balance INT); INSERT INTO accounts VALUES (1, 0), (2, 0)";
const TRANSFER: &str = "BEGIN; UPDATE accounts SET balance = balance - 1 WHERE id = 1; INSERT INTO transfers VALUES (); \
    UPDATE accounts SET balance = balance + 1 WHERE id = 2; COMMIT; DO SLEEP(0.02);";
const STATE: &str = "SELECT (SELECT COUNT(*) FROM transfers), (SELECT -balance FROM accounts WHERE id = 1), \
    (SELECT balance FROM accounts WHERE id = 2), @@gtid_binlog_pos; CHECK TABLE transfers, accounts";

#[test]
fn application_returns_after_its_namespace_is_deleted_and_in_another_cluster() {
    testing::require_programs(&["restic"]);
    eprintln!("--- the S3 server starts");
    let server = S3Server::start();
    server.assert_reader_cannot_write();

    let production = start_production();
    let admin = User::admin(&production, "shop");
    let [before, after] = back_up_under_writes(&production);
    let backed_up_at = Timestamp::now();

    eprintln!("--- the namespace is deleted and restored");
    admin.kubectl.run("delete namespace shop --timeout=180s");
    eventually("its volumes are gone", || {
        admin.kubectl.run("get pv -o name").is_empty()
    });
    admin.keelson("namespace backups shop");
    has(&admin.keelson("namespace restore shop --yes"), &["BackupImport"]);
    let restored = consistent_transfers(&admin);
    assert!(
        (before..after).contains(&restored),
        "{restored} is not between {before} and {after}"
    );
    sql(&admin, &format!("USE shop; {TRANSFER}"));
    assert_eq!(consistent_transfers(&admin), restored + 1);

    eprintln!("--- the restored claims have data to return to, also before their first backup");
    let uid = admin.kubectl.run("get namespace shop -o jsonpath={.metadata.uid}");
    eventually("the new namespace's objects are backed up", || {
        admin.keelson("namespace backups shop").contains(&uid)
    });
    let trial = admin.keelson("namespace restore shop --as again --dry-run");
    has(&trial, &["data-db-0: backup", "binlog-db-0: backup"]);

    eprintln!("--- a filter selects a part of the namespace");
    let filtered = |flags: &str| format!("namespace restore shop --as part --before {backed_up_at} {flags}");
    admin.assert_fails(&filtered("--exclude-resources secrtes"), "secrtes");
    admin.assert_fails(&filtered("--selector app=none"), "selects no object");
    let trial = admin.keelson(&filtered("--include-resources sts --dry-run"));
    has(&trial, &["2 PersistentVolumeClaim, 1 StatefulSet", "data-db-0: backup"]);
    has(
        &admin.keelson(&filtered("--include-resources ConfigMap")),
        &["0 volume(s)"],
    );
    let part = admin.kubectl.run("get -n part configmaps,statefulsets,pvc -o name");
    assert_eq!(part.replace("configmap/kube-root-ca.crt", "").trim(), "configmap/db");

    // One cluster at a time, which also shows that the second needs nothing from the first.
    let key = fs::read_to_string(production.dir().join("volume-backups.key")).expect("the key");
    drop(production);
    let staging = Fixture::single_node("staging");
    import_image(&staging.cluster);

    eprintln!("--- the second cluster restores the same backup with a read-only key, into another StorageClass");
    add_location(&staging.admin, &key);
    let restore = format!(
        "namespace restore shop --as staging --location production --before {backed_up_at} --yes --storage-class standard=other"
    );
    staging.admin.assert_fails(&restore, "does not exist");
    assert_eq!(staging.kubectl("get statefulsets,pvc -o name"), "");
    staging.admin.create(OTHER_CLASS);
    staging.admin.keelson(&restore);
    let classes = staging.kubectl("get pvc -o jsonpath={.items[*].spec.storageClassName}");
    assert_eq!(classes, "other other");
    let template =
        staging.kubectl("get statefulset db -o jsonpath={.spec.volumeClaimTemplates[0].spec.storageClassName}");
    assert_eq!(template, "other");
    assert_eq!(consistent_transfers(&staging.admin), restored);
}

fn start_production() -> Cluster {
    eprintln!("--- the first cluster starts");
    let settings = json!({"endpoint": s3::endpoint(), "accessKeyId": OWNER, "secretAccessKey": SECRET_KEY});
    let config = json!({
        "apiVersion": "config.keelson.dev/v1",
        "kind": "ClusterConfiguration",
        "backup": {"s3": URL, "s3Config": settings, "passphrase": "secret", "volumes": {}},
    });
    let cluster = Cluster::with_config(&config.to_string());
    import_image(&cluster);
    cluster
}

fn import_image(cluster: &Cluster) {
    let image = testing::tool("mariadb-image").join("mariadb.tar");
    cluster.keelson(&["import", &image.to_string_lossy()]);
}

/// Returns the number of transfers before the backup, and a higher one than at its end.
fn back_up_under_writes(cluster: &Cluster) -> [u64; 2] {
    eprintln!("--- the database starts");
    let owner = User::editor_of_new_namespace(cluster, "shop");
    owner.create(DATABASE);
    wait_for_database(&owner);
    sql(&owner, SCHEMA);
    let script = format!(r#"while echo "{TRANSFER}"; do :; done | mariadb shop"#);
    owner.in_pod("db-0", &format!("({script}) </dev/null >/tmp/writer.log 2>&1 &"));
    let transfers = || {
        let count = sql(&owner, "SELECT COUNT(*) FROM shop.transfers");
        count.trim().parse::<u64>().expect(&count)
    };
    let more_than = |count: u64| {
        poll("the writer commits", || {
            let found = transfers();
            if found > count {
                Ok(found)
            } else {
                Err(owner.in_pod("db-0", "cat /tmp/writer.log"))
            }
        })
    };
    let before = more_than(0);

    eprintln!("--- the namespace is backed up under writes");
    User::admin(cluster, "shop").keelson("namespace backup shop");
    let after = more_than(transfers());
    for claim in ["data-db-0", "binlog-db-0"] {
        let object = owner.wait_for_backup("the backup is listed", |object| object["spec"]["claimName"] == claim);
        let backup = &object["status"]["backup"];
        assert!(
            backup["group"]["size"] == 2 && backup["inconsistent"].is_null(),
            "{backup}"
        );
    }
    [before, after]
}

fn add_location(admin: &User, volume_key: &str) {
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": "production", "namespace": "kube-system"},
        "stringData": {"accessKeyId": READER, "secretAccessKey": SECRET_KEY, "volumeKey": volume_key},
    });
    admin.create(&secret.to_string());
    let spec = json!({"url": URL, "s3": {"endpoint": s3::endpoint()}, "secretName": "production"});
    admin.apply("BackupLocation", "production", &spec);
    let status = admin.wait_for_condition("backuplocation/production", "Ready=True");
    assert_eq!(status["namespaces"], json!(["shop"]));
}

fn wait_for_database(user: &User) {
    poll("the database answers", || {
        if user.kubectl.call("exec db-0 -- mariadb -e 'DO 1'").code == 0 {
            return Ok(());
        }
        let log = user.kubectl.call("logs db-0 --tail=30").out;
        Err(user.kubectl.call("get pods,pvc,volumerestores,events").out + &log)
    });
}

fn sql(user: &User, statements: &str) -> String {
    let line = format!("exec db-0 -- mariadb --skip-column-names -e '{statements}'");
    user.kubectl.run(&line)
}

/// Checks that both tables and the binary log have the same number of transfers, and returns it.
fn consistent_transfers(user: &User) -> u64 {
    wait_for_database(user);
    let state = sql(user, &format!("USE shop; {STATE}"));
    let count = state.split('\t').next().expect("a column");
    let checks = "shop.transfers\tcheck\tstatus\tOK\nshop.accounts\tcheck\tstatus\tOK\n";
    assert_eq!(state, format!("{count}\t{count}\t{count}\t0-1-{count}\n{checks}"));
    count.parse().expect("a number")
}
