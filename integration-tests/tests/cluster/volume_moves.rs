//! `keelson volume move` with PostgreSQL under pgbench.

use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use integration_tests::{Cluster, eventually, poll};
use serde_json::{Value, json};

use crate::postgres::Postgres;
use crate::{has, namespace};

const CLAIM: &str = "moves/data-db-0";
const CONTROL_PLANE: &str = "node-1";
const BUDGET: &str = "create -n moves poddisruptionbudget db --selector=app=db --min-available=1";
/// Conditions for the writes that begin each step. An admission policy holds the move before them.
const GATES: [&str; 6] = [
    r#"variables.annotations.exists(text, text.contains('"phase":"Stopping"'))"#,
    "object.?status.?step.orValue('') == 'Verified'",
    r#"variables.annotations.exists(text, text.contains('"phase":"Switched"'))"#,
    r#"variables.annotations.exists(text, text.contains('"state":"Installed"'))"#,
    "object.?spec.?type.orValue('') == 'RemoveSource'",
    "object.?status.?conditions.orValue([]).exists(it, it.type == 'Complete' && it.status == 'True')",
];

struct Scenario {
    cluster: Cluster,
    postgres: Postgres,
    source: &'static str,
    target: &'static str,
    /// The PersistentVolume of [`CLAIM`].
    volume: String,
}

/// Killed on drop.
struct RunningCommand(Child);

impl Drop for RunningCommand {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn moved_database_loses_no_commit_when_participants_are_killed() {
    let mut scenario = Scenario::start();
    scenario.kubectl("-n moves exec db-0 -c shell -- sh -c 'echo kept > /dev/disk'");
    scenario.cancel_while_the_budget_holds_the_pod();
    scenario.move_with_kills();

    std::mem::swap(&mut scenario.source, &mut scenario.target);
    let stale = scenario.path_on(scenario.target);
    std::fs::create_dir(&stale).expect("create a stale directory");
    std::fs::write(stale.join("stale"), "").expect("write to it");
    let output = scenario.run(&["move", CLAIM, "--to", scenario.target]);
    has(&output, &["moves/disk-db-0", "the only copy", ".replaced-", "moved to"]);
    assert!(!stale.join("stale").exists());
    scenario.assert_moved();
    assert_eq!(
        scenario.run(&["move", CLAIM, "--to", scenario.target]).trim(),
        format!("already on {}", scenario.target)
    );
}

#[test]
fn volume_is_moved_by_an_object() {
    let scenario = Scenario::start();
    scenario.kubectl("-n moves exec db-0 -c shell -- sh -c 'echo kept > /dev/disk'");
    scenario.kubectl(BUDGET);
    scenario.apply_move("nowhere", "node-9");
    scenario.wait_for_object("nowhere", "Failed");
    scenario.wait_for_object("nowhere", "node node-9 not found");
    scenario.apply_move("cancelled", scenario.target);
    scenario.wait_for_object("cancelled", "cannot be evicted yet");
    scenario.kubectl(r#"patch -n moves volumemove cancelled --type=merge -p '{"spec":{"cancel":true}}'"#);
    scenario.wait_for_object("cancelled", "Canceled");

    eprintln!("--- a second object follows a move whose own is deleted");
    scenario.apply_move("deleted", scenario.target);
    scenario.wait_for_object("deleted", "cannot be evicted yet");
    scenario.kubectl("delete -n moves volumemove deleted");
    scenario.apply_move("follower", scenario.target);
    scenario.wait_for_object("follower", "cannot be evicted yet");
    scenario.kubectl("delete -n moves poddisruptionbudget db");
    scenario.wait_for_object("follower", "Succeeded");
    scenario.assert_moved();
}

impl Scenario {
    fn start() -> Self {
        let cluster = Cluster::start(2, 1);
        let postgres = Postgres::start(&cluster, &namespace(&cluster, "moves"));
        let kubectl = cluster.kubectl();
        let mut nodes = ["node-1", "node-2"];
        if kubectl.run("get -n moves pod db-0 -o jsonpath={.spec.nodeName}") != nodes[0] {
            nodes.reverse();
        }
        Self {
            volume: kubectl.run("get -n moves pvc data-db-0 -o jsonpath={.spec.volumeName}"),
            cluster,
            postgres,
            source: nodes[0],
            target: nodes[1],
        }
    }

    fn kubectl(&self, line: &str) -> String {
        self.cluster.kubectl().run(line)
    }

    fn run(&self, arguments: &[&str]) -> String {
        let output = self.cluster.volume_command(arguments).output().expect("run keelson");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    fn start_move(&self) -> RunningCommand {
        let mut command = self.cluster.volume_command(&["move", CLAIM, "--to", self.target]);
        RunningCommand(command.stdout(Stdio::inherit()).spawn().expect("start keelson"))
    }

    fn apply_move(&self, name: &str, node: &str) {
        let spec = json!({"claimName": "data-db-0", "nodeName": node});
        let object =
            json!({"apiVersion": "keelson.dev/v1", "kind": "VolumeMove", "metadata": {"name": name}, "spec": spec});
        let kubectl = self.cluster.kubectl();
        kubectl.run_with("apply -n moves --validate=false -f -", &object.to_string());
    }

    /// Waits until the VolumeMove's columns have the text.
    fn wait_for_object(&self, name: &str, text: &str) {
        poll(&format!("{text} in the VolumeMove {name}"), || {
            let row = self.kubectl(&format!("get -n moves volumemove {name} -o wide"));
            row.contains(text).then_some(()).ok_or(row)
        });
    }

    fn volumes(&self) -> Vec<Value> {
        let list: Value = serde_json::from_str(&self.kubectl("get pv -o json")).expect("a list");
        list["items"].as_array().cloned().unwrap_or_default()
    }

    /// Waits until both volumes have the text in this annotation.
    fn wait_for(&self, annotation: &str, text: &str) {
        poll(&format!("{text} in {annotation}"), || {
            let volumes = self.volumes();
            assert_eq!(volumes.len(), 2, "a move creates no PersistentVolume");
            let key = format!("keelson.dev/{annotation}");
            let values = volumes.iter().map(|volume| &volume["metadata"]["annotations"][&key]);
            let values = Vec::from_iter(values.map(|value| value.as_str().unwrap_or_default()));
            let is_reached = values.iter().all(|value| value.contains(text));
            is_reached.then_some(()).ok_or(values.join("\n"))
        });
    }

    fn tasks(&self) -> String {
        self.kubectl("get volumetasks --no-headers")
    }

    fn directory_of(&self, node: &str) -> PathBuf {
        let annotation = r"{.metadata.annotations.keelson\.dev/volumes}";
        self.kubectl(&format!("get node {node} -o jsonpath={annotation}"))
            .into()
    }

    fn path_on(&self, node: &str) -> PathBuf {
        self.directory_of(node).join(&self.volume)
    }

    fn pod(&self, field: &str) -> String {
        self.kubectl(&format!(
            "get -n moves pod db-0 --ignore-not-found -o jsonpath={{.{field}}}"
        ))
    }

    /// Refuses the writes of [`GATES`] from `first` on.
    fn close_gates(&self, first: usize) {
        let is_held = GATES[first..].join(" || ");
        let annotations = "has(object.metadata.annotations) ? \
            object.metadata.annotations.map(key, object.metadata.annotations[key]) : []";
        let rule = json!({
            "apiGroups": ["", "keelson.dev"],
            "apiVersions": ["v1"],
            "operations": ["CREATE", "UPDATE"],
            "resources": ["persistentvolumes", "persistentvolumes/status", "volumetasks", "volumetasks/status"],
        });
        let api_version = "admissionregistration.k8s.io/v1";
        let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
            {"apiVersion": api_version, "kind": "ValidatingAdmissionPolicy", "metadata": {"name": "gates"}, "spec": {
                "matchConstraints": {"resourceRules": [rule]},
                "variables": [{"name": "annotations", "expression": annotations}],
                "validations": [{"expression": format!("!({is_held})"), "message": "held by the test"}],
            }},
            {"apiVersion": api_version, "kind": "ValidatingAdmissionPolicyBinding", "metadata": {"name": "gates"},
                "spec": {"policyName": "gates", "validationActions": ["Deny"]}},
        ]});
        self.cluster
            .kubectl()
            .run_with("apply --validate=false -f -", &objects.to_string());
    }

    /// Kills every participant, in two rounds so that each also sees others fail. The data must then be on `owner`.
    fn kill_participants(&self, step: &str, command: &mut RunningCommand, owner: &str) {
        eprintln!("killing the participants: {step}");
        for victims in [
            [(self.source, "kubelet"), (CONTROL_PLANE, "kube-controller-manager")],
            [(self.target, "kubelet"), (CONTROL_PLANE, "kube-apiserver")],
        ] {
            for (node, daemon) in victims {
                self.cluster.kill(node, daemon);
            }
            self.cluster.keelson(&["up"]);
        }
        *command = self.start_move();
        let path = self.kubectl(&format!("get pv {} -o jsonpath={{.spec.local.path}}", self.volume));
        assert_eq!(Path::new(&path), self.path_on(owner), "{step}");
        assert!(Path::new(&path).join("postgres/PG_VERSION").exists(), "{step}");
    }

    fn cancel_while_the_budget_holds_the_pod(&self) {
        let uid = self.pod("metadata.uid");
        self.kubectl(BUDGET);
        let mut command = self.start_move();
        self.wait_for("move-status", "cannot be evicted yet");
        self.assert_only_the_target_can_read();
        has(&self.run(&["move", CLAIM, "--cancel"]), &["cancelled"]);
        assert!(!command.0.wait().expect("the command ends").success());
        eventually("the tasks are gone", || self.tasks().is_empty());
        assert_eq!(entries(&self.directory_of(self.target)), [""; 0]);
        assert_eq!(self.pod("metadata.uid"), uid);
    }

    fn assert_only_the_target_can_read(&self) {
        let annotation = r"{.metadata.annotations.keelson\.dev/move}";
        let request = self.kubectl(&format!("get pv {} -o jsonpath={annotation}", self.volume));
        let request: Value = serde_json::from_str(&request).expect("a request");
        let address = self.cluster.node_address(self.source);
        let id = request["id"].as_str().expect("an ID");
        let url = format!("https://{address}:10250/volume-moves/{}/{id}", self.volume);
        let pki = self.cluster.dir().join("pki").display().to_string();
        for (identity, expected) in [
            ("admin".to_owned(), "is not the target"),
            (format!("{}/kubelet", self.source), "is not the target"),
            (format!("{}/kube-proxy", self.target), "is not the target"),
            (format!("{}/kubelet", self.target), "expected the protocol"),
        ] {
            let curl = format!(
                "curl -sS --cacert {pki}/ca.crt --cert {pki}/{identity}.crt --key {pki}/{identity}.key {url} 2>&1; true"
            );
            let response = self.cluster.on_node(self.target, &["sh", "-c", &curl]);
            has(&response.unwrap_or_default(), &[expected]);
        }
    }

    fn move_with_kills(&self) {
        let claim_uid = || self.kubectl("get -n moves pvc data-db-0 -o jsonpath={.metadata.uid}");
        let uid = claim_uid();
        let target_directory = self.directory_of(self.target);
        let source_path = self.path_on(self.source);
        self.close_gates(0);
        let command = &mut self.start_move();
        eventually("the copy begins", || !entries(&target_directory).is_empty());
        self.kill_participants("copying", command, self.source);
        self.kubectl(r#"patch -n moves pvc disk-db-0 -p {"spec":{"resources":{"requests":{"storage":"128Mi"}}}}"#);

        self.close_gates(1);
        self.wait_for("move-status", "cannot be evicted yet");
        self.kill_participants("waiting for the budget", command, self.source);
        self.postgres.wait_for_commits();

        self.kubectl("delete -n moves poddisruptionbudget db");
        eventually("the replacement waits", || {
            self.pod("status.conditions[0].message").contains("is being moved")
        });
        self.kill_participants("copying the rest", command, self.source);

        self.close_gates(2);
        eventually("the copies are verified", || {
            self.tasks().matches("Verified").count() == 2
        });
        self.kill_participants("verified", command, self.source);

        self.close_gates(3);
        self.wait_for("move", "Switched");
        eventually("the copy is in place", || target_directory.join(&self.volume).exists());
        self.kill_participants("switched", command, self.target);
        assert_eq!(self.pod("spec.nodeName"), "");
        self.assert_mount_is_refused();

        self.close_gates(4);
        self.wait_for("move-status", "Installed");
        self.kill_participants("installed", command, self.target);
        assert!(source_path.exists());

        self.close_gates(5);
        eventually("the source is removed", || !source_path.exists());
        self.kill_participants("removing the source", command, self.target);

        self.kubectl("delete validatingadmissionpolicybinding gates");
        assert!(command.0.wait().expect("the command ends").success());
        self.assert_moved();
        assert_eq!(claim_uid(), uid);
        let size = self.kubectl("-n moves exec db-0 -c shell -- sh -c 'wc -c < /dev/disk'");
        assert_eq!(size.trim(), (128 << 20).to_string());
    }

    /// The kubelet must not rely on the scheduler.
    fn assert_mount_is_refused(&self) {
        let mount = json!({"name": "data", "mountPath": "/data"});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "early"}, "spec": {
            "nodeName": self.target,
            "containers": [{"name": "c", "image": "keelson.dev/web:1", "volumeMounts": [mount]}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data-db-0"}}],
        }});
        let kubectl = self.cluster.kubectl();
        kubectl.run_with("create -n moves --validate=false -f -", &pod.to_string());
        eventually("the mount fails", || {
            let events = self.kubectl("get -n moves events --field-selector involvedObject.name=early");
            events.contains("is being moved")
        });
        self.kubectl("delete -n moves pod early");
    }

    fn assert_moved(&self) {
        eventually("the tasks are gone", || self.tasks().is_empty());
        assert_eq!(entries(&self.directory_of(self.source)), [""; 0]);
        self.postgres.wait_for_commits();
        assert_eq!(self.pod("spec.nodeName"), self.target);
        self.postgres.assert_nothing_is_lost();
        assert_eq!(
            self.kubectl("-n moves exec db-0 -c shell -- head -n 1 /dev/disk"),
            "kept\n"
        );
    }
}

fn entries(directory: &Path) -> Vec<String> {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    entries
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect()
}
