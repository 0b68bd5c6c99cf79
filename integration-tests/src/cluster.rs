//! A test's own cluster: created with `keelson local up` and removed on drop.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use crate::{Kubectl, eventually, program};

pub fn is_built(name: &str) -> bool {
    testing::programs_directory().join(name).exists()
}

pub struct Cluster {
    directory: tempfile::TempDir,
    kubectl: PathBuf,
    keelson: PathBuf,
}

const BINARIES: [&str; 7] = [
    "keelson",
    "keelson-gateway",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-proxy",
    "kube-scheduler",
    "kubelet",
];

fn temp_dir() -> tempfile::TempDir {
    let directory = tempfile::Builder::new().prefix("keelson-test-").tempdir();
    directory.expect("a temporary folder")
}

impl Cluster {
    /// Creates a cluster and imports the sample image on every node.
    pub fn start(nodes: u8, control_planes: u8) -> Self {
        Self::make(temp_dir(), program("keelson"), nodes, control_planes)
    }

    /// Like [`Cluster::start`], but from copies of the binaries in an otherwise empty directory.
    pub fn start_from_copies(nodes: u8, control_planes: u8) -> Self {
        let directory = temp_dir();
        let copies = directory.path().join("programs");
        std::fs::create_dir(&copies).expect("a folder for copies");
        for name in BINARIES {
            std::fs::copy(program(name), copies.join(name)).expect("copy a program");
        }
        Self::make(directory, copies.join("keelson"), nodes, control_planes)
    }

    /// Like [`Cluster::start`], from the text of a cluster configuration.
    pub fn with_config(text: &str) -> Self {
        let directory = temp_dir();
        let file = directory.path().join("cluster.yaml");
        std::fs::write(&file, text).expect("write the configuration");
        Self::with_flags(directory, program("keelson"), &["--config", &file.to_string_lossy()])
    }

    fn make(directory: tempfile::TempDir, keelson: PathBuf, nodes: u8, control_planes: u8) -> Self {
        Self::with_flags(
            directory,
            keelson,
            &[
                "--nodes",
                &nodes.to_string(),
                "--control-planes",
                &control_planes.to_string(),
            ],
        )
    }

    fn with_flags(directory: tempfile::TempDir, keelson: PathBuf, flags: &[&str]) -> Self {
        testing::require_root();
        testing::require_programs(&["kubectl", "containerd", "runc", "nft", "ip", "curl", "openssl"]);
        let cluster = Self {
            directory,
            kubectl: "kubectl".into(),
            keelson,
        };
        // Tests must not pull images from outside.
        cluster.keelson(&[&["up", "--isolated"], flags].concat());
        let archive = cluster.dir().join("web.tar");
        let built = Command::new(&cluster.keelson)
            .args(["image", "build-web", "--output"])
            .arg(&archive)
            .output();
        assert_success("keelson image build-web", &built.expect("run keelson"));
        cluster.keelson(&["import", archive.to_str().expect("a path in UTF-8")]);
        cluster
    }

    #[must_use]
    pub fn with_kubectl(mut self, program: PathBuf) -> Self {
        self.kubectl = program;
        self
    }

    pub fn dir(&self) -> PathBuf {
        self.directory.path().join("cluster")
    }

    /// Runs `keelson local` and returns its output. Panics if it fails.
    pub fn keelson(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        assert_success(&format!("keelson local {}", arguments.join(" ")), &output);
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Runs `keelson why` as the cluster administrator. Panics if it fails.
    pub fn why(&self, question: &[&str]) -> String {
        let mut keelson = Command::new(&self.keelson);
        keelson
            .arg("why")
            .args(question)
            .arg("--kubeconfig")
            .arg(self.dir().join("pki/admin.kubeconfig"));
        let output = keelson.output().expect("run keelson");
        assert_success(&format!("keelson why {}", question.join(" ")), &output);
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// `keelson volume` as the cluster administrator, not yet started.
    pub fn volume_command(&self, arguments: &[&str]) -> Command {
        let mut keelson = Command::new(&self.keelson);
        keelson.arg("volume").args(arguments);
        keelson.arg("--kubeconfig").arg(self.dir().join("pki/admin.kubeconfig"));
        keelson
    }

    fn run(&self, arguments: &[&str]) -> Output {
        let (command, rest) = arguments.split_first().expect("a command");
        let mut keelson = Command::new(&self.keelson);
        keelson.args(["local", command, "--dir"]).arg(self.dir()).args(rest);
        keelson.output().expect("run keelson")
    }

    /// Runs a command on a node and returns its output, or `None` if it fails.
    pub fn on_node(&self, node: &str, arguments: &[&str]) -> Option<String> {
        let output = self.run(&[&["exec", node, "--"], arguments].concat());
        output
            .status
            .success()
            .then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// A command prefix that runs its next argument on a node. The process is killed with the cluster at the latest.
    pub fn command_on(&self, node: &str) -> Command {
        let mut keelson = Command::new(&self.keelson);
        keelson
            .args(["local", "exec", "--dir"])
            .arg(self.dir())
            .args([node, "--"]);
        keelson
    }

    /// kubectl as the cluster's administrator.
    pub fn kubectl(&self) -> Kubectl {
        Kubectl::new(self.kubectl.clone(), self.dir().join("pki/admin.kubeconfig"))
    }

    /// The first address in the node's status.
    pub fn node_address(&self, node: &str) -> String {
        let template = "jsonpath={.status.addresses[0].address}";
        self.kubectl().run(&format!("get node {node} -o {template}"))
    }

    /// The PID of a running daemon, such as `kubelet` of `node-1`.
    pub fn pid(&self, node: &str, daemon: &str) -> u32 {
        let file = self
            .dir()
            .join("nodes")
            .join(node)
            .join("run")
            .join(format!("{daemon}.pid"));
        let text = std::fs::read_to_string(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        let first = text.split_whitespace().next().and_then(|pid| pid.parse().ok());
        first.unwrap_or_else(|| panic!("{}: no pid in {text:?}", file.display()))
    }
}

impl Cluster {
    /// Kills a daemon with SIGKILL and waits until it has exited.
    pub fn kill(&self, node: &str, daemon: &str) {
        self.stop_with(node, daemon, "-KILL", || ());
    }

    /// Signals a daemon, runs `meanwhile`, and waits for the daemon to exit.
    pub fn stop_with(&self, node: &str, daemon: &str, signal: &str, meanwhile: impl FnOnce()) {
        let pid = self.pid(node, daemon).to_string();
        let killed = Command::new("kill").args([signal, &pid]).status().expect("run kill");
        assert!(killed.success(), "kill {daemon} of {node}");
        meanwhile();
        eventually("it is gone", || !Path::new("/proc").join(&pid).join("exe").exists());
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.show_logs();
        }
        let output = self.run(&["down"]);
        if !output.status.success() && !std::thread::panicking() {
            assert_success("keelson local down", &output);
        }
    }
}

impl Cluster {
    /// Warnings and errors in the daemons' logs, except those that contain one of the `expected` texts.
    pub fn unexpected_log_lines(&self, expected: &[&str]) -> Vec<String> {
        let nodes = std::fs::read_dir(self.dir().join("nodes"))
            .into_iter()
            .flatten()
            .flatten();
        let files = nodes.flat_map(|node| find_logs(&node.path()));
        let mut complaints = Vec::new();
        for file in files {
            let text = std::fs::read(&file).unwrap_or_default();
            let text = String::from_utf8_lossy(&text);
            let ours = text.lines().filter(|line| {
                let level = line.split_whitespace().nth(1);
                matches!(level, Some("WARN" | "ERROR")) && !expected.iter().any(|text| line.contains(text))
            });
            complaints.extend(ours.map(|line| format!("{}: {line}", file.display())));
        }
        complaints
    }

    /// Prints the tail of each daemon's log, for a failed test.
    fn show_logs(&self) {
        let Ok(nodes) = std::fs::read_dir(self.dir().join("nodes")) else {
            return;
        };
        let files = nodes.flatten().flat_map(|node| find_logs(&node.path()));
        for file in files {
            let text = std::fs::read(&file).unwrap_or_default();
            let text = String::from_utf8_lossy(&text);
            let lines: Vec<&str> = text.lines().collect();
            let end = &lines[lines.len().saturating_sub(25)..];
            eprintln!("--- {}\n{}", file.display(), end.join("\n"));
        }
    }
}

/// The `*.log` files up to two directories deep, which excludes container logs.
fn find_logs(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    entries
        .flat_map(|path| match path.is_dir() {
            true => std::fs::read_dir(&path)
                .into_iter()
                .flatten()
                .flatten()
                .map(|entry| entry.path())
                .collect(),
            false => vec![path],
        })
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .collect()
}

fn assert_success(what: &str, output: &Output) {
    assert!(
        output.status.success(),
        "{what}: {}\n{}{}",
        output.status,
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
}
