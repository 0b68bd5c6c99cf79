//! Backups of volumes, and their restores.

mod faults;
mod imports;
mod ledger;
mod mariadb;
mod objects;
mod s3;
mod self_service;
mod user;

use std::path::{Path, PathBuf};
use std::process::Command;

use integration_tests::{Cluster, poll};
use serde_json::Value;

use self::user::User;

const CONFIG: &str = "apiVersion: config.keelson.dev/v1
kind: ClusterConfiguration
backup: {folder: FOLDER, passphrase: secret, volumes: {}}
";
const TWO_HOSTS: &str = "hosts:
- {name: node-1, address: 10.0.0.1, role: control-plane}
- {name: node-2, address: 10.0.0.2}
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

/// A cluster that backs up to a directory.
struct Fixture {
    cluster: Cluster,
    backups: tempfile::TempDir,
    admin: User,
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
    /// Two nodes, with [`APPLICATION`] on the first.
    fn start() -> Self {
        testing::require_programs(&["python3"]);
        let fixture = Self::empty(TWO_HOSTS, "default");
        fixture.kubectl("cordon node-2");
        fixture.admin.create(APPLICATION);
        fixture.wait_for_pod("node-1");
        fixture.kubectl("uncordon node-2");
        fixture
    }

    /// The fixture's methods act in `namespace`, which this does not create.
    fn single_node(namespace: &str) -> Self {
        Self::empty("", namespace)
    }

    fn empty(hosts: &str, namespace: &str) -> Self {
        testing::require_programs(&["restic"]);
        eprintln!("--- the cluster starts");
        let backups = tempfile::tempdir_in("/srv").expect("a directory for the backups");
        let cluster = Cluster::with_config(&(CONFIG.replace("FOLDER", &backups.path().to_string_lossy()) + hosts));
        let admin = User::admin(&cluster, namespace);
        Self {
            cluster,
            backups,
            admin,
        }
    }

    fn kubectl(&self, line: &str) -> String {
        self.admin.kubectl.run(line)
    }

    fn try_volume(&self, line: &str) -> Result<String, String> {
        self.admin.try_keelson(&format!("volume {line}"))
    }

    #[track_caller]
    fn volume(&self, line: &str) -> String {
        self.try_volume(line).expect(line)
    }

    #[track_caller]
    fn assert_fails(&self, line: &str, expected: &str) {
        self.admin.assert_fails(&format!("volume {line}"), expected);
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
        format!("{}/{claim}/{uid}", self.admin.namespace)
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
        let backups = report["backups"].as_array().into_iter().flatten();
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
