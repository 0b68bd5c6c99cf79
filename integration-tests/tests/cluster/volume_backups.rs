//! Backups of volumes in a directory, and their restores, with one fault at a time. The systemd tests cover S3.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use integration_tests::{Cluster, eventually, poll};
use serde_json::{Value, json};

const CONFIG: &str = "apiVersion: config.keelson.dev/v1
kind: ClusterConfiguration
hosts:
- {name: node-1, address: 10.0.0.1, role: control-plane}
- {name: node-2, address: 10.0.0.2}
backup: {folder: FOLDER, passphrase: secret, volumes: {}}
";
const APPLICATION: &str = r#"apiVersion: apps/v1
kind: StatefulSet
metadata: {name: app}
spec:
  serviceName: app
  selector: {matchLabels: {app: app}}
  template:
    metadata:
      labels: {app: app}
      annotations:
        backup.keelson.dev/before: 'echo before > /data/hook; while [ -e /data/hang ]; do sleep 1; done; [ ! -e /data/refuse ]'
        backup.keelson.dev/after: '["sh", "-c", "echo after > /data/hook"]'
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: c
        image: keelson.dev/web:1
        command: [sleep, '100000']
        volumeMounts: [{name: data, mountPath: /data}]
        volumeDevices: [{name: disk, devicePath: /dev/disk}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 256Mi}}}
  - metadata: {name: disk}
    spec: {accessModes: [ReadWriteOnce], volumeMode: Block, resources: {requests: {storage: 64Mi}}}
"#;
const DATA: &str = "data-app-0";
const DISK: &str = "disk-app-0";
const FILL: &str = r#"mkdir -m 2750 private; echo one > private/file; ln private/file linked; chown -h 123:456 private linked
    chmod 4711 linked; ln -s /etc escape; mkfifo fifo; head -c 3M /dev/urandom > random; echo before > hook
    truncate -s 40M sparse; echo end >> sparse; touch -d 2020-02-02 sparse
    python3 -c 'import os; os.setxattr("random", "user.note", b"kept"); os.setxattr(".", "user.root", b"kept")'"#;
const DESCRIBE: &str = r#"find . ! -name hook ! -name . -printf '%p %y %m %U:%G %n %T@ %l\n' | sort; stat -c '%a %u' .
    find . -type f | sort | xargs sha256sum; [ "$(stat -c %b sparse)" -lt 100 ] && echo sparse
    python3 -c 'import os; print(os.getxattr("random", "user.note"), os.getxattr(".", "user.root"))'"#;

struct Fixture {
    cluster: Cluster,
    backups: tempfile::TempDir,
}

fn shell(directory: &Path, script: &str) -> String {
    let mut command = Command::new("bash");
    let output = command
        .args(["-ec", script])
        .current_dir(directory)
        .output()
        .expect("run bash");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

impl Fixture {
    fn start() -> Self {
        testing::require_programs(&["restic", "python3"]);
        let backups = tempfile::tempdir_in("/srv").expect("a directory for the backups");
        let cluster = Cluster::with_config(&CONFIG.replace("FOLDER", &backups.path().to_string_lossy()));
        let fixture = Self { cluster, backups };
        fixture.kubectl("cordon node-2");
        fixture
            .cluster
            .kubectl()
            .run_with("create --validate=false -f -", APPLICATION);
        fixture.wait_for_pod("node-1");
        fixture.kubectl("uncordon node-2");
        fixture
    }

    fn kubectl(&self, line: &str) -> String {
        self.cluster.kubectl().run(line)
    }

    fn try_volume(&self, line: &str) -> Result<String, String> {
        let arguments = Vec::from_iter(line.split(' '));
        let output = self.cluster.volume_command(&arguments).output().expect("run keelson");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        eprintln!("$ keelson volume {line}\n{text}");
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    #[track_caller]
    fn volume(&self, line: &str) -> String {
        self.try_volume(line).expect(line)
    }

    #[track_caller]
    fn assert_fails(&self, line: &str, expected: &str) {
        let error = self.try_volume(line).expect_err(line);
        assert!(error.contains(expected), "{error}");
    }

    fn volume_of(&self, claim: &str) -> Value {
        let name = self.kubectl(&format!("get pvc {claim} -o jsonpath={{.spec.volumeName}}"));
        serde_json::from_str(&self.kubectl(&format!("get pv {name} -o json"))).expect("JSON")
    }

    fn path_of(&self, claim: &str) -> PathBuf {
        self.volume_of(claim)["spec"]["local"]["path"]
            .as_str()
            .expect("a path")
            .into()
    }

    /// Its path below the backup location.
    fn repository_of(&self, claim: &str) -> String {
        let uid = self.kubectl(&format!("get pvc {claim} -o jsonpath={{.metadata.uid}}"));
        format!("default/{claim}/{uid}")
    }

    fn repository_directory(&self, claim: &str) -> PathBuf {
        self.backups.path().join("volumes").join(self.repository_of(claim))
    }

    fn password_of(&self, claim: &str) -> String {
        let script = format!(
            "{{ echo {}; cat volume-backups.key; }} | sha256sum",
            self.repository_of(claim)
        );
        shell(&self.cluster.dir(), &script)[..64].to_owned()
    }

    fn backup_ids(&self, claim: &str) -> Vec<String> {
        let report: Value = serde_json::from_str(&self.volume(&format!("backups {claim} -o json"))).expect("JSON");
        let backups = report["backups"].as_array().expect("a list").iter();
        backups
            .map(|backup| backup["id"].as_str().expect("an ID").to_owned())
            .collect()
    }

    fn wait_for_pod(&self, node: &str) {
        poll("the pod runs", || {
            let kubectl = self.cluster.kubectl();
            let state = kubectl.call("get pod app-0 -o jsonpath={.spec.nodeName}{.metadata.deletionTimestamp}");
            let is_running = state.out == node && kubectl.call("exec app-0 -- true").code == 0;
            if is_running { Ok(()) } else { Err(state.out) }
        });
    }

    fn in_pod(&self, script: &str) -> String {
        self.kubectl(&format!("exec app-0 -- sh -c '{script}'"))
    }

    /// Applies an object of `keelson.dev`.
    fn apply(&self, kind: &str, name: &str, spec: &Value) {
        let object = json!({"apiVersion": "keelson.dev/v1", "kind": kind, "metadata": {"name": name}, "spec": spec});
        let kubectl = self.cluster.kubectl();
        kubectl.run_with("apply --validate=false -f -", &object.to_string());
    }

    /// Returns the object's status.
    fn wait_for_phase(&self, object: &str, phase: &str) -> Value {
        poll(&format!("{object} is {phase}"), || {
            let mut object: Value =
                serde_json::from_str(&self.kubectl(&format!("get {object} -o json"))).expect("JSON");
            let status = object["status"].take();
            if status["phase"] == phase {
                Ok(status)
            } else {
                Err(status.to_string())
            }
        })
    }

    /// Waits until the object has this step and reason.
    fn kill_controller_at(&self, object: &str, expected: &str) {
        let get = format!("get {object} -o jsonpath='{{.status.step}} {{.status.conditions[0].reason}}'");
        poll(expected, || {
            let found = self.kubectl(&get);
            if found == expected { Ok(()) } else { Err(found) }
        });
        self.cluster.kill("node-1", "kube-controller-manager");
    }

    fn restart_kubelet(&self, node: &str) {
        self.cluster.kill(node, "kubelet");
        self.cluster.keelson(&["up"]);
    }
}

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

#[test]
fn objects_are_carried_out_without_the_command() {
    let fixture = &Fixture::start();
    backup_objects(fixture);
    restore_objects(fixture);
    restore_source_needs_permission(fixture);
    command_needs_only_the_permission_for_its_object(fixture);
}

fn command_needs_only_the_permission_for_its_object(fixture: &Fixture) {
    fixture.kubectl("create serviceaccount tenant");
    fixture.kubectl("create role backups --verb=create,get --resource=volumebackups.keelson.dev");
    fixture.kubectl("create rolebinding backups --role=backups --serviceaccount=default:tenant");
    let mut config: Value =
        serde_json::from_str(&fixture.kubectl("config view --raw --flatten -o json")).expect("JSON");
    config["users"][0]["user"] = json!({"token": fixture.kubectl("create token tenant").trim()});
    let path = fixture.backups.path().join("tenant.kubeconfig");
    fs::write(&path, config.to_string()).expect("write the kubeconfig");
    poll("the tenant's backup", || {
        let mut command = Command::new(fixture.cluster.volume_command(&[]).get_program());
        command.args(["volume", "backup", DATA, "--kubeconfig"]).arg(&path);
        let output = command.output().expect("run keelson");
        let is_complete = String::from_utf8_lossy(&output.stdout).contains("is complete");
        is_complete
            .then_some(())
            .ok_or_else(|| String::from_utf8_lossy(&output.stderr).into_owned())
    });
}

fn restore_objects(fixture: &Fixture) {
    let source = json!({"volumeBackupName": "first"});
    let overwrite = |not_after: &str| json!({"claimName": DATA, "source": source, "overwrite": {"notAfter": not_after, "deleteData": true}});
    fixture.in_pod("echo second > /data/file");
    fixture.apply(
        "VolumeRestore",
        "unconfirmed",
        &json!({"claimName": DATA, "source": source}),
    );
    fixture.apply("VolumeRestore", "old", &overwrite("2020-01-01T00:00:00Z"));

    eprintln!("--- kube-controller-manager is killed while a quota holds a restore in its first step");
    fixture.kubectl("create quota hold --hard=persistentvolumeclaims=2");
    eventually("the quota applies", || {
        fixture.kubectl("get quota hold -o jsonpath={.status.used.persistentvolumeclaims}") == "2"
    });
    fixture.apply("VolumeRestore", "copy", &json!({"claimName": "copy", "source": source}));
    fixture.kill_controller_at("volumerestore/copy", "Preparing WriteRefused");
    fixture.kubectl("delete quota hold");
    fixture.cluster.keelson(&["up"]);
    fixture.wait_for_phase("volumerestore/copy", "Succeeded");
    assert_eq!(shell(&fixture.path_of("copy"), "cat file"), "first\n");
    for name in ["unconfirmed", "old"] {
        fixture.wait_for_phase(&format!("volumerestore/{name}"), "Failed");
    }
    assert_eq!(fixture.in_pod("cat /data/file"), "second\n");
    let change = r#"patch volumerestore old --type=merge -p '{"spec":{"overwrite":null}}'"#;
    assert_ne!(fixture.cluster.kubectl().call(change).code, 0);

    eprintln!("--- kube-controller-manager is killed while a missing repository holds a restore in its last step");
    let confirmed = overwrite(shell(Path::new("/"), "date -u -d 1hour +%FT%TZ").trim());
    let repository = fixture.repository_directory(DATA);
    let hidden = repository.with_extension("hidden");
    fs::rename(&repository, &hidden).expect("hide the repository");
    fixture.apply("VolumeRestore", "in-place", &confirmed);
    fixture.kill_controller_at("volumerestore/in-place", "Downloading NodeError");
    fs::rename(&hidden, &repository).expect("put the repository back");
    fixture.cluster.keelson(&["up"]);
    fixture.wait_for_phase("volumerestore/in-place", "Succeeded");
    fixture.wait_for_pod("node-1");
    assert_eq!(fixture.in_pod("cat /data/file; echo third > /data/file"), "first\n");

    eprintln!("--- the manifest is applied again");
    fixture.kubectl("delete volumerestore in-place");
    fixture.apply("VolumeRestore", "in-place", &confirmed);
    fixture.wait_for_phase("volumerestore/in-place", "Succeeded");
    assert_eq!(fixture.in_pod("cat /data/file"), "third\n");
}

fn restore_source_needs_permission(fixture: &Fixture) {
    fixture.kubectl("create role restorer --verb=create --resource=volumerestores.keelson.dev");
    fixture.kubectl("create rolebinding restorer --role=restorer --user=tenant");
    let report: Value = serde_json::from_str(&fixture.volume(&format!("backups {DATA} -o json"))).expect("JSON");
    let any = &report["backups"][0]["source"];
    let own = &json!({"volumeBackupName": "first"});
    let manifest = fixture.backups.path().join("manifest.json");
    let create = |flags: &str, source: &Value| {
        let spec = json!({"claimName": "other", "source": source});
        let object = json!({"apiVersion": "keelson.dev/v1", "kind": "VolumeRestore", "metadata": {"name": "other"}, "spec": spec});
        fs::write(&manifest, object.to_string()).expect("write the manifest");
        let line = format!(
            "create {flags} --dry-run=server --validate=false -f {}",
            manifest.display()
        );
        fixture.cluster.kubectl().call(&line).code
    };
    eventually("the role applies", || create("--as=tenant", own) == 0);
    assert_ne!(create("--as=tenant", any), 0);
    assert_eq!(create("", any), 0);
}

fn backup_objects(fixture: &Fixture) {
    fixture.apply("VolumeBackup", "typo", &json!({"claimName": "typo"}));
    fixture.in_pod("echo first > /data/file; : > /data/hang");
    for name in ["first", "second"] {
        fixture.apply("VolumeBackup", name, &json!({"claimName": DATA}));
    }
    let hook = fixture.path_of(DATA).join("hook");
    eventually("the backup starts", || hook.exists());
    fixture.cluster.kill("node-1", "kube-controller-manager");
    fixture.in_pod("rm /data/hang");
    fixture.cluster.keelson(&["up"]);
    let mut ids = ["first", "second"].map(|name| {
        let status = fixture.wait_for_phase(&format!("volumebackup/{name}"), "Succeeded");
        status["backup"]["id"].as_str().expect("an ID")[..8].to_owned()
    });
    let mut stored = fixture.backup_ids(DATA);
    for id in &mut stored {
        id.truncate(8);
    }
    ids.sort();
    stored.sort();
    assert_eq!(stored, ids);
    fixture.kubectl("wait --for=condition=Complete volumebackup/first");

    fixture.wait_for_phase("volumebackup/typo", "Failed");
    eventually("the failure is an event", || {
        fixture.kubectl("describe volumebackup typo").contains("Warning")
    });
    let patch = |spec: Value| {
        let line = format!("patch volumebackup typo --type=merge -p '{}'", json!({"spec": spec}));
        fixture.cluster.kubectl().call(&line).code
    };
    assert_ne!(patch(json!({"claimName": DATA})), 0);
    assert_eq!(patch(json!({"ttlSecondsAfterFinished": 0})), 0);
    eventually("the object expires", || {
        !fixture.kubectl("get volumebackups").contains("typo")
    });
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
    fixture.volume(&format!("backup {DISK}"));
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
    fixture.volume(&format!("restore {DISK} --yes"));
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
    eventually("the old data is gone", || !work_directory.exists());

    eprintln!("--- a cluster from an old backup repeats a completed request, and then a cancelled one");
    fixture.in_pod("echo newer > /data/newer");
    let annotations = || fixture.volume_of(DATA)["metadata"]["annotations"].take();
    eventually("the request is removed", || {
        annotations()["keelson.dev/restore"].is_null()
    });
    let status: Value =
        serde_json::from_str(annotations()["keelson.dev/restore-status"].as_str().expect("a status")).expect("JSON");
    let repeat = |id: &Value| {
        let request = json!({
            "id": id,
            "repository": fixture.repository_of(DATA),
            "snapshot": ids[0],
            "takenAt": "2020-01-01T00:00:00Z",
            "bytes": 1,
            "existingData": {"deleteIfUnchangedSince": "2020-01-01T00:00:00Z"},
        });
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
    let request = json!({
        "id": "fedcba9876543210",
        "repository": fixture.repository_of(DATA),
        "snapshot": "0".repeat(64),
        "takenAt": "2020-01-01T00:00:00Z",
        "bytes": 1,
        "existingData": {"deleteIfUnchangedSince": "2020-01-01T00:00:00Z"},
    });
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
