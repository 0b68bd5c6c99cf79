//! kubectl and `keelson` with one user's kubeconfig.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use integration_tests::{Cluster, Kubectl, eventually, poll, program};
use serde_json::{Value, json};

pub struct User {
    pub kubectl: Kubectl,
    /// The default for its commands.
    pub namespace: String,
    kubeconfig: PathBuf,
}

impl User {
    pub fn admin(cluster: &Cluster, namespace: &str) -> Self {
        Self::new(cluster, namespace, None)
    }

    /// Creates the namespace, and an account that has only the role `edit` there.
    pub fn editor_of_new_namespace(cluster: &Cluster, namespace: &str) -> Self {
        crate::namespace(cluster, namespace);
        let create = |line: &str| cluster.kubectl().run(&format!("create -n {namespace} {line}"));
        create("serviceaccount editor");
        create(&format!(
            "rolebinding editor --clusterrole=edit --serviceaccount={namespace}:editor"
        ));
        let editor = Self::new(cluster, namespace, Some(create("token editor").trim()));
        eventually("the role applies", || {
            editor.kubectl.call("get volumebackups").code == 0
        });
        editor
    }

    fn new(cluster: &Cluster, namespace: &str, token: Option<&str>) -> Self {
        let config = cluster.kubectl().run("config view --raw --flatten -o json");
        let mut config: Value = serde_json::from_str(&config).expect("JSON");
        config["contexts"][0]["context"]["namespace"] = json!(namespace);
        if let Some(token) = token {
            config["users"][0]["user"] = json!({"token": token});
        }
        let role = if token.is_some() { "editor" } else { "admin" };
        let kubeconfig = cluster.dir().join(format!("{namespace}-{role}.kubeconfig"));
        fs::write(&kubeconfig, config.to_string()).expect("write the kubeconfig");
        Self {
            kubectl: cluster.kubectl().with_kubeconfig(kubeconfig.clone()),
            namespace: namespace.to_owned(),
            kubeconfig,
        }
    }

    /// Both results have the standard output and the standard error.
    pub fn try_keelson(&self, line: &str) -> Result<String, String> {
        eprintln!("$ keelson {line}");
        let mut command = Command::new(program("keelson"));
        command.args(line.split(' ')).arg("--kubeconfig").arg(&self.kubeconfig);
        let output = command.output().expect("run keelson");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        eprintln!("{text}");
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    #[track_caller]
    pub fn keelson(&self, line: &str) -> String {
        self.try_keelson(line).expect(line)
    }

    #[track_caller]
    pub fn assert_fails(&self, line: &str, expected: &str) {
        let error = self.try_keelson(line).expect_err(line);
        assert!(error.contains(expected), "expected {expected:?} in:\n{error}");
    }

    pub fn create(&self, manifests: &str) {
        self.kubectl.run_with("create --validate=false -f -", manifests);
    }

    /// Applies an object of `keelson.dev`.
    pub fn try_apply(&self, kind: &str, name: &str, spec: &Value) -> Result<(), String> {
        let object = json!({"apiVersion": "keelson.dev/v1", "kind": kind, "metadata": {"name": name}, "spec": spec});
        let output = self
            .kubectl
            .call_with("apply --validate=false -f -", &object.to_string());
        if output.code == 0 { Ok(()) } else { Err(output.err) }
    }

    #[track_caller]
    pub fn apply(&self, kind: &str, name: &str, spec: &Value) {
        self.try_apply(kind, name, spec).expect(name);
    }

    fn get(&self, what: &str) -> Value {
        serde_json::from_str(&self.kubectl.run(&format!("get {what} -o json"))).expect("JSON")
    }

    fn wait_for_status(&self, object: &str, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
        poll(&format!("{object} is {what}"), || {
            let status = self.get(object)["status"].take();
            if holds(&status) {
                Ok(status)
            } else {
                Err(status.to_string())
            }
        })
    }

    /// Returns the object's status.
    pub fn wait_for_phase(&self, object: &str, phase: &str) -> Value {
        self.wait_for_status(object, phase, |status| status["phase"] == phase)
    }

    /// `expected` is as in `Ready=True`. Returns the object's status.
    pub fn wait_for_condition(&self, object: &str, expected: &str) -> Value {
        let (name, value) = expected.split_once('=').expect("a condition and its value");
        self.wait_for_status(object, expected, |status| {
            let mut conditions = status["conditions"].as_array().into_iter().flatten();
            conditions.any(|condition| condition["type"] == name && condition["status"] == value)
        })
    }

    /// The namespace's VolumeBackups that have a backup.
    pub fn backups(&self) -> Vec<Value> {
        let list = self.get("volumebackups");
        let items = list["items"].as_array().expect("a list").iter();
        items
            .filter(|item| item["status"]["backup"].is_object())
            .cloned()
            .collect()
    }

    pub fn wait_for_backup(&self, what: &str, is_wanted: impl Fn(&Value) -> bool) -> Value {
        poll(what, || {
            let found = self.backups().into_iter().find(&is_wanted);
            found.ok_or_else(|| self.kubectl.run("get volumebackups -o wide"))
        })
    }

    /// Waits until the pod runs and the script succeeds in it, and returns its output.
    pub fn in_pod(&self, pod: &str, script: &str) -> String {
        poll(&format!("{script} in {pod}"), || {
            let output = self.kubectl.call(&format!("exec {pod} -- sh -c '{script}'"));
            if output.code == 0 {
                return Ok(output.out);
            }
            let events = self.kubectl.call("get events --field-selector=type=Warning").out;
            Err(format!("{}{}{events}", output.out, output.err))
        })
    }
}
