//! Backups in a directory, and their restores, with one fault at a time.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use integration_tests::eventually;
use serde_json::{Value, json};

use super::{APPLICATION, DATA, DISK, Fixture, shell};

/// A request that a cluster from an old backup would repeat.
fn stale_request(fixture: &Fixture, id: &Value, snapshot: &str) -> Value {
    json!({
        "id": id,
        "repository": fixture.repository_of(DATA),
        "snapshot": snapshot,
        "takenAt": "2020-01-01T00:00:00Z",
        "bytes": 1,
        "existingData": {"deleteIfUnchangedSince": "2020-01-01T00:00:00Z"},
    })
}

const FILL: &str = r#"mkdir -m 2750 private; echo one > private/file; ln private/file linked; chown -h 123:456 private linked
    chmod 4711 linked; ln -s /etc escape; mkfifo fifo; head -c 3M /dev/urandom > random; echo before > hook
    truncate -s 40M sparse; echo end >> sparse; touch -d 2020-02-02 sparse
    python3 -c 'import os; os.setxattr("random", "user.note", b"kept"); os.setxattr(".", "user.root", b"kept")'"#;
const DESCRIBE: &str = r#"find . ! -name hook ! -name . -printf '%p %y %m %U:%G %n %T@ %l\n' | sort; stat -c '%a %u' .
    find . -type f | sort | xargs sha256sum; [ "$(stat -c %b sparse)" -lt 100 ] && echo sparse
    python3 -c 'import os; print(os.getxattr("random", "user.note"), os.getxattr(".", "user.root"))'"#;

#[test]
fn volumes_are_backed_up_and_restored() {
    let fixture = &Fixture::start();
    let original = first_backup(fixture);
    restore_as_new_claim(fixture, &original);
    restore_in_place(fixture, &original);
    hooks_that_fail_or_are_interrupted(fixture);
    faults_of_the_repository(fixture);
    missing_data(fixture, &original);
    lost_node(fixture, &original);
    deleted_claim(fixture, &original);
}

#[test]
fn newest_data_is_restored() {
    let fixture = &Fixture::start();
    file_replaced_with_the_same_size_and_time(fixture);
    superseded_claim(fixture);
}

/// As in a cluster whose own backup is older than the claim that last had the name.
fn superseded_claim(fixture: &Fixture) {
    let script = format!(
        r#"for repository in default/{DATA}/later default/newer/1; do
            export RESTIC_PASSWORD=$({{ echo $repository; cat '{}/volume-backups.key'; }} | sha256sum | cut -c 1-64)
            export RESTIC_REPOSITORY=volumes/$repository
            mkdir -p data; echo 2.0.0 > data/VERSION
            restic --no-cache init
            restic --no-cache backup --tag capacity=1,used=1,mode=Filesystem,class=standard,access=ReadWriteOnce data
        done"#,
        fixture.cluster.dir().display()
    );
    shell(fixture.backups.path(), &script);
    let path = fixture.path_of(DATA);
    fs::remove_dir_all(&path).expect("remove the volume");
    eventually("the loss is reported", || {
        fixture.volume("list").contains("data missing")
    });
    let newest = fixture.backup_ids(DATA).pop().expect("a backup");
    let restore = format!("restore default/{DATA} --backup {}", &newest[..8]);
    fixture.assert_fails("restore --lost --yes", &restore);
    fixture.assert_fails("restore --lost --yes", "default/newer has backups");
    fixture.assert_fails(&format!("restore {DATA} --yes"), &restore);
    fixture.volume(&format!("{restore} --yes"));
    assert_eq!(shell(&path, "cat VERSION"), "2.0.0\n");
}

fn file_replaced_with_the_same_size_and_time(fixture: &Fixture) {
    let path = fixture.path_of(DATA);
    let back_up = |script: &str| {
        shell(&path, script);
        fixture.volume(&format!("backup {DATA}"));
        let annotations = fixture.volume_of(DATA)["metadata"]["annotations"].take();
        let status = annotations["keelson.dev/backup-status"].as_str().expect("a status");
        serde_json::from_str::<Value>(status).expect("JSON")["lastGood"]["lastFullRead"].take()
    };
    let full_read = back_up("echo 1.2.3 > VERSION; touch -d 2020-01-01 VERSION");
    assert_eq!(back_up("echo line >> log"), full_read, "an ordinary change");
    back_up("echo 1.2.4 > new; touch -r VERSION new; mv new VERSION");
    fixture.volume(&format!("restore {DATA} --as copy"));
    assert_eq!(shell(&fixture.path_of("copy"), "cat VERSION"), "1.2.4\n");
    fixture.kubectl("delete pvc copy");
}

/// Returns the description of the backed-up files.
fn first_backup(fixture: &Fixture) -> String {
    let path = fixture.path_of(DATA);
    shell(&path, FILL);
    fixture.in_pod("echo first > /dev/disk");
    let original = shell(&path, DESCRIBE);
    assert!(original.contains("\nsparse\n"), "{original}");
    fixture.assert_fails(&format!("restore {DATA} --yes"), "has no backups");
    fixture.volume(&format!("backup {DATA}"));
    eventually("the pod's other claim has a backup", || {
        fixture.backup_ids(DISK).len() == 1
    });
    assert_eq!(fixture.in_pod("cat /data/hook"), "after\n");
    assert!(fixture.volume(&format!("verify {DATA}")).contains("intact"));

    eprintln!("--- only the volume's node has the password");
    let credentials = |node: &str| {
        let template = "'{{.data.credentials|base64decode}}'";
        let line = format!("get -n kube-system secret keelson-volume-backup-{node} -o go-template={template}");
        fixture.cluster.kubectl().call(&line).out
    };
    let password = fixture.password_of(DATA);
    assert!(credentials("node-1").contains(&password));
    assert!(!credentials("node-2").contains(&password));

    eprintln!("--- a namespace opts out");
    fixture.kubectl("annotate namespace default keelson.dev/backup=false");
    eventually("the password is withdrawn", || credentials("node-1").is_empty());
    fixture.assert_fails(&format!("backup {DATA}"), "excluded from backups");
    fixture.kubectl("annotate namespace default keelson.dev/backup-");
    original
}

fn restore_as_new_claim(fixture: &Fixture, original: &str) {
    fixture.in_pod("echo later > /data/later; echo later > /dev/disk");
    fixture.assert_fails(&format!("restore {DATA} --as {DISK}"), "already exists");
    fixture.assert_fails(&format!("restore {DATA} --as nowhere/copy"), "create it first");
    let output = fixture.volume(&format!("restore {DATA} --as copy --to node-2"));
    assert!(output.contains(" old, "), "{output}");
    let path = fixture.path_of("copy");
    assert!(path.to_string_lossy().contains("node-2"));
    assert_eq!(shell(&path, DESCRIBE), original);
    eventually("the claim is bound", || {
        fixture.kubectl("get pvc copy -o jsonpath={.status.phase}") == "Bound"
    });
    fixture.kubectl("delete pvc copy");
    let directory = path.parent().expect("a parent");
    eventually("nothing is left", || shell(directory, "ls -A").is_empty());
}

fn restore_in_place(fixture: &Fixture, original: &str) {
    fixture.volume(&format!("backup {DATA}"));
    let ids = fixture.backup_ids(DATA);
    assert_eq!(ids.len(), 2);
    eventually("the pod's other claim has a second backup", || {
        fixture.backup_ids(DISK).len() == 2
    });
    let restore = format!("restore {DATA} --backup {}", &ids[0][..8]);
    fixture.assert_fails(&restore, "replaces the volume's present data");
    assert_eq!(fixture.in_pod("cat /data/later"), "later\n");

    eprintln!("--- the command and the kubelet are killed");
    let arguments = Vec::from_iter(restore.split(' ').chain(["--yes"]));
    let mut command = fixture.cluster.volume_command(&arguments);
    let mut running = command.stdout(Stdio::null()).spawn().expect("run keelson");
    let path = fixture.path_of(DATA);
    let name = path.file_name().expect("a name").to_string_lossy();
    let work_directory = path.with_file_name(format!(".{name}.backup"));
    eventually("the download starts", || work_directory.join("data").exists());
    running.kill().expect("kill keelson");
    running.wait().expect("wait for keelson");
    fixture.restart_kubelet("node-1");
    fixture.volume(&format!("{restore} --yes"));
    fixture.volume(&format!(
        "restore {DISK} --backup {} --yes",
        fixture.backup_ids(DISK)[0]
    ));
    fixture.wait_for_pod("node-1");
    assert_eq!(shell(&path, DESCRIBE), original);
    assert_eq!(
        fixture.in_pod("head -n 1 /dev/disk; wc -c < /dev/disk"),
        "first\n67108864\n"
    );
    let blocks = shell(
        Path::new("/"),
        &format!("stat -c %b {}", fixture.path_of(DISK).display()),
    );
    assert!(blocks.trim().parse::<u64>().expect("a number") < 100, "{blocks}");
    eventually("the work files are gone", || !work_directory.exists());

    eprintln!("--- a cluster from an old backup repeats a completed request, and then a cancelled one");
    fixture.in_pod("echo newer > /data/newer");
    let annotations = || fixture.volume_of(DATA)["metadata"]["annotations"].take();
    eventually("the request is removed", || {
        annotations()["keelson.dev/restore"].is_null()
    });
    let status: Value =
        serde_json::from_str(annotations()["keelson.dev/restore-status"].as_str().expect("a status")).expect("JSON");
    let repeat = |id: &Value| {
        let request = stale_request(fixture, id, &ids[0]);
        fixture.cluster.kill("node-1", "kubelet");
        fixture.kubectl(&format!(
            "annotate pv {name} keelson.dev/restore-status- 'keelson.dev/restore={request}'"
        ));
        fixture.cluster.keelson(&["up"]);
        fixture.kubectl("delete pod app-0");
    };
    repeat(&status["id"]);
    fixture.wait_for_pod("node-1");
    eventually("the request is removed", || {
        annotations()["keelson.dev/restore"].is_null()
    });
    repeat(&json!("0123456789abcdef"));
    eventually("the restore is refused", || {
        annotations().to_string().contains("must be confirmed again")
    });
    assert!(fixture.volume("list").contains("restore failing"));
    assert!(fixture.volume("restore --lost --yes").contains("not lost"));
    fixture.volume(&format!("restore {DATA} --cancel"));
    fixture.wait_for_pod("node-1");
    assert_eq!(fixture.in_pod("cat /data/newer; rm /data/newer"), "newer\n");
}

fn hooks_that_fail_or_are_interrupted(fixture: &Fixture) {
    let before = fixture.backup_ids(DATA);
    fixture.in_pod(": > /data/refuse");
    fixture.assert_fails(&format!("backup {DATA}"), "exit code 1");
    assert_eq!(fixture.in_pod("cat /data/hook"), "after\n");
    assert!(fixture.kubectl("get events").contains("FailedBackupHook"));
    eventually("the claim's owner sees the failure", || {
        fixture
            .kubectl(&format!("describe pvc {DATA}"))
            .contains("VolumeBackupFailed")
    });
    assert_eq!(fixture.backup_ids(DATA), before);

    eprintln!("--- a hook that would freeze the node's disk does not run");
    let before_hook = "backup.keelson.dev/before";
    let original = fixture.kubectl("get pod app-0 -o json");
    let original =
        serde_json::from_str::<Value>(&original).expect("JSON")["metadata"]["annotations"][before_hook].take();
    let set_hook = |script: &str| fixture.kubectl(&format!("annotate --overwrite pod app-0 '{before_hook}={script}'"));
    set_hook("fsfreeze --help");
    eventually("the hook is refused", || {
        let result = fixture.try_volume(&format!("backup {DATA}"));
        result.is_err_and(|error| error.contains("would stop every volume"))
    });
    set_hook(original.as_str().expect("a hook"));

    eprintln!("--- the kubelet is killed between the hooks, and no further backup is due");
    fixture.in_pod(": > /data/hang; rm /data/refuse");
    let mut command = fixture.cluster.volume_command(&["backup", DATA]);
    let mut running = command.stdout(Stdio::null()).spawn().expect("run keelson");
    let hook = fixture.path_of(DATA).join("hook");
    let hook_says = |text: &str| fs::read_to_string(&hook).is_ok_and(|found| found == text);
    eventually("the first hook runs", || hook_says("before\n"));
    fixture.cluster.kill("node-1", "kubelet");
    fixture.kubectl(&format!("annotate pvc {DATA} {DISK} keelson.dev/backup=false"));
    assert!(!running.wait().expect("wait for keelson").success());
    fixture.cluster.keelson(&["up"]);
    eventually("the second hook runs", || hook_says("after\n"));
    fs::remove_file(hook.with_file_name("hang")).expect("remove");
    fixture.kubectl(&format!("annotate pvc {DATA} {DISK} keelson.dev/backup-"));
}

fn faults_of_the_repository(fixture: &Fixture) {
    let backup = format!("backup {DATA}");
    let repository = fixture.repository_directory(DATA);
    fixture.volume(&backup);

    eprintln!("--- a lock, which is stale once its process is dead");
    let mut restic = Command::new("restic");
    restic.args(["key", "passwd", "--no-cache", "--repo"]).arg(&repository);
    restic.env("RESTIC_PASSWORD", fixture.password_of(DATA));
    // It takes the lock, and waits for the new password.
    let mut holder = restic
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .expect("run restic");
    eventually("the lock exists", || !shell(&repository, "ls locks").is_empty());
    fixture.assert_fails(&backup, "the repository is locked");
    holder.kill().expect("kill restic");
    holder.wait().expect("wait for restic");
    assert!(!shell(&repository, "ls locks").is_empty());
    fixture.assert_fails(&backup, "removed after 30 minutes");
    // As the control plane node does every day. Only the lock's own host can tell that its process is dead.
    fixture.volume(&format!("verify {DATA}"));
    fixture.volume(&backup);

    eprintln!("--- a full disk at the destination");
    let count = fixture.backup_ids(DATA).len();
    let packs = repository.join("data").display().to_string();
    let on_node = |script: &str| fixture.cluster.on_node("node-1", &["sh", "-ec", script]).expect(script);
    on_node(&format!(
        "mount -t tmpfs -o size=4k full {packs}; head -c 4k /dev/zero > {packs}/filler"
    ));
    fixture.assert_fails(&backup, "free some space");
    on_node(&format!("umount {packs}"));
    assert_eq!(fixture.backup_ids(DATA).len(), count);
    fixture.volume(&backup);
    fixture.volume(&format!("verify {DATA}"));

    eprintln!("--- a damaged repository");
    let largest = shell(&repository, "ls -S data/*/* | sed -n 1p");
    let largest = repository.join(largest.trim());
    let intact = fs::read(&largest).expect("a pack");
    let mut damaged = intact.clone();
    damaged[intact.len() / 2] ^= 1;
    fs::write(&largest, damaged).expect("damage the pack");
    fixture.assert_fails(&format!("verify {DATA}"), "failed verification");
    let annotations = &fixture.volume_of(DATA)["metadata"]["annotations"];
    let verification = annotations["keelson.dev/backup-verification"].as_str();
    assert!(verification.is_some_and(|text| text.contains("error")), "{annotations}");
    fixture.in_pod("echo precious > /data/precious");
    fixture.assert_fails(&format!("restore {DATA} --to node-2 --yes"), "--cancel");
    fixture.volume(&format!("restore {DATA} --cancel"));
    fixture.wait_for_pod("node-1");
    assert_eq!(fixture.in_pod("cat /data/precious; rm /data/precious"), "precious\n");
    fs::write(&largest, intact).expect("repair the pack");
    fixture.volume(&format!("verify {DATA}"));
}

/// As on a node that was installed again under its old name.
fn missing_data(fixture: &Fixture, original: &str) {
    let path = fixture.path_of(DATA);
    fs::remove_dir_all(&path).expect("remove the volume");
    fixture.kubectl("delete pod app-0");
    eventually("the pod waits", || fixture.kubectl("get events").contains("is missing"));
    eventually("the loss is reported", || {
        fixture.volume("list").contains("data missing")
    });
    let output = fixture.volume("restore --lost --yes");
    assert!(!output.contains("deletes") && !output.contains(DISK), "{output}");
    fixture.wait_for_pod("node-1");
    assert_eq!(shell(&path, DESCRIBE), original);

    eprintln!("--- a cluster from an old backup repeats a request for a volume that it has lost");
    let request = stale_request(fixture, &json!("fedcba9876543210"), &"0".repeat(64));
    let name = path.file_name().expect("a name").to_string_lossy();
    fixture.cluster.kill("node-1", "kubelet");
    fs::remove_dir_all(&path).expect("remove the volume");
    fixture.kubectl(&format!("annotate pv {name} 'keelson.dev/restore={request}'"));
    fixture.cluster.keelson(&["up"]);
    eventually("the restore is refused", || {
        fixture.volume_of(DATA).to_string().contains("data was lost")
    });
    assert!(fixture.volume("restore --lost --yes").contains("deletes the pod app-0"));
    fixture.wait_for_pod("node-1");
    assert_eq!(shell(&path, DESCRIBE), original);
}

fn lost_node(fixture: &Fixture, original: &str) {
    assert!(fixture.volume("restore --lost").contains("no volume is lost"));
    fixture.cluster.kill("node-1", "kubelet");
    let secrets = || fixture.kubectl("get secrets -n kube-system -o name");
    assert!(secrets().contains("keelson-volume-backup-node-1"));
    fixture.kubectl("delete node node-1");
    eventually("the node's credentials are withdrawn", || {
        !secrets().contains("keelson-volume-backup-node-1")
    });
    fixture.assert_fails("restore --lost", "use --yes");
    fixture.volume("restore --lost node-1 --yes");
    fixture.wait_for_pod("node-2");
    assert_eq!(shell(&fixture.path_of(DATA), DESCRIBE), original);
    assert_eq!(fixture.in_pod("head -n 1 /dev/disk"), "first\n");
    fixture.volume(&format!("backup {DATA}"));
}

fn deleted_claim(fixture: &Fixture, original: &str) {
    fixture.kubectl("delete statefulset app");
    fixture.kubectl(&format!("delete pvc {DATA}"));
    eventually("the claim is listed as deleted", || {
        fixture.volume("backups").contains("deleted")
    });
    fixture.volume(&format!("restore {DATA}"));
    assert_eq!(shell(&fixture.path_of(DATA), DESCRIBE), original);
    fixture
        .cluster
        .kubectl()
        .run_with("create --validate=false -f -", APPLICATION);
    fixture.wait_for_pod("node-2");
    assert_eq!(fixture.in_pod("cat /data/linked"), "one\n");
}
