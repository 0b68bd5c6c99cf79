//! `keelson local` with a real network, containerd and containers, but failing daemons: checks its messages and that it
//! leaves nothing behind. Working clusters are covered by `integration-tests`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// A directory with a copy of keelson, failing fake daemons, and a cluster directory. Takes the cluster down on drop.
struct LocalClusterFixture {
    temporary: tempfile::TempDir,
}

impl LocalClusterFixture {
    fn new() -> Self {
        testing::require_root();
        testing::require_programs(&["containerd", "runc", "ip", "nft"]);
        let fixture = Self {
            temporary: tempfile::tempdir().expect("temporary folder"),
        };
        let keelson = fixture.bin("keelson");
        fs::create_dir(keelson.parent().expect("folder")).expect("make the folder");
        fs::copy(env!("CARGO_BIN_EXE_keelson"), &keelson).expect("copy keelson");
        for daemon in [
            "kube-scheduler",
            "kube-controller-manager",
            "kube-proxy",
            "keelson-gateway",
        ] {
            fixture.script(daemon, "exec sleep 600");
        }
        // A stand-in for the pause image: it starts and waits.
        fixture.script("kubelet", r#"[ "$1" = --write-pause-image ] && exec "$(dirname "$0")/keelson" image build-web --output "$2"; exec sleep 600"#);
        fixture.script(
            "kube-apiserver",
            "echo 'kube-apiserver: --data-dir: read-only file system' >&2; exit 3",
        );
        fixture
    }

    fn bin(&self, name: &str) -> PathBuf {
        self.temporary.path().join("bin").join(name)
    }

    fn dir(&self) -> PathBuf {
        self.temporary.path().join("cluster")
    }

    fn script(&self, name: &str, text: &str) {
        let path = self.bin(name);
        fs::write(&path, format!("#!/bin/sh\n{text}\n")).expect("write a script");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("make it executable");
    }

    fn keelson(&self, command: &str, rest: &[&str]) -> Output {
        let mut keelson = Command::new(self.bin("keelson"));
        keelson.args(["local", command, "--dir"]).arg(self.dir()).args(rest);
        keelson.output().expect("run keelson")
    }

    fn on_node(&self, node: &str, program: &[&str]) -> String {
        let output = self.keelson("exec", &[&[node, "--"], program].concat());
        assert!(output.status.success(), "{program:?}: {}", text(&output.stderr));
        text(&output.stdout)
    }
}

impl Drop for LocalClusterFixture {
    fn drop(&mut self) {
        self.keelson("down", &[]);
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// An external host, simulated by a network namespace with a veth to this one. It has no route to the nodes, so only
/// masqueraded traffic gets a response.
struct ExternalHost(String);

impl ExternalHost {
    const ADDRESS: &str = "198.51.100.2";

    fn new() -> Self {
        let name = format!("elsewhere-{}", std::process::id());
        let elsewhere = Self(name.clone());
        for line in [
            format!("netns add {name}"),
            format!("link add elsewhere type veth peer name eth0 netns {name}"),
            "address add 198.51.100.1/30 dev elsewhere".to_owned(),
            "link set elsewhere up".to_owned(),
            format!("-n {name} address add {}/30 dev eth0", Self::ADDRESS),
            format!("-n {name} link set eth0 up"),
        ] {
            let done = Command::new("ip").args(line.split(' ')).output().expect("run ip");
            assert!(done.status.success(), "ip {line}: {}", text(&done.stderr));
        }
        elsewhere
    }
}

impl Drop for ExternalHost {
    fn drop(&mut self) {
        let _ = Command::new("ip").args(["netns", "delete", &self.0]).output();
    }
}

/// Everything on this host whose name contains the cluster's ID or directory.
fn leftovers(id: &str, dir: &Path) -> Vec<String> {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let mut traces: Vec<String> = read("/proc/self/mountinfo")
        .lines()
        .filter(|line| line.contains(dir.to_str().expect("text")))
        .map(str::to_owned)
        .collect();
    let names = |directory: &str| {
        fs::read_dir(directory)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path().display().to_string())
            .collect::<Vec<_>>()
    };
    let mut candidates = [names("/run/netns"), names("/sys/class/net"), names("/sys/fs/cgroup")].concat();
    for hierarchy in names("/sys/fs/cgroup") {
        candidates.extend(names(&hierarchy));
    }
    let tables = Command::new("nft").args(["list", "tables"]).output().expect("run nft");
    candidates.extend(text(&tables.stdout).lines().map(str::to_owned));
    traces.extend(candidates.into_iter().filter(|name| name.contains(id)));
    for process in names("/proc") {
        let line = read(&format!("{process}/cmdline")).replace('\0', " ");
        if line.contains(dir.to_str().expect("text")) && !line.contains("local.rs") {
            traces.push(format!("{process} {line}"));
        }
    }
    traces
}

#[test]
fn nodes_have_their_own_directories_for_add_ons() {
    let fixture = LocalClusterFixture::new();
    fixture.keelson("up", &["--isolated", "--nodes=2", "--disable=podNetwork,loadBalancer"]);
    for directory in ["/var/log/pods", "/var/log/containers", "/etc/cni/net.d", "/opt/cni/bin"] {
        let file = format!("{directory}/only-on-node-1");
        fixture.on_node("1", &["touch", &file]);
        fixture.on_node("2", &["test", "!", "-e", &file]);
        assert!(fixture.dir().join(format!("nodes/node-1{file}")).exists());
    }
    fixture.on_node("2", &["test", "-x", "/opt/cni/bin/loopback"]);

    let proxy = fs::read(fixture.dir().join("nodes/node-1/etc/kube-proxy.yaml")).expect("read the configuration");
    let proxy: serde_json::Value = serde_json::from_slice(&proxy).expect("JSON");
    let values = ["mode", "loadBalancer", "networkPolicy"].map(|key| proxy["nodeNetwork"][key].to_string());
    assert_eq!(values, ["\"none\"", "false", "null"]);
    let changed = text(&fixture.keelson("up", &["--disable=networkPolicy"]).stderr);
    assert!(changed.contains("first to change --disable"), "{changed}");
}

#[test]
fn exited_daemon_is_reported_and_down_leaves_nothing() {
    let fixture = LocalClusterFixture::new();
    let output = fixture.keelson("up", &["--nodes", "2"]);
    assert_eq!(output.status.code(), Some(1));
    let stderr = text(&output.stderr);
    assert!(
        stderr.contains("node-1: kube-apiserver exited (exit status: 3)"),
        "{stderr}"
    );
    assert!(stderr.contains("--data-dir: read-only file system"), "{stderr}");
    let output = text(&output.stdout);
    let id = output.split_once("cluster ").expect("the cluster's id").1[..6].to_owned();

    phase("the nodes reach each other and keep their mounts to themselves");
    fixture.on_node("2", &["busybox", "ping", "-c1", "-W5", &address_of(&fixture, "1")]);
    assert!(
        fixture
            .on_node("1", &["cat", "/proc/self/mountinfo"])
            .contains(" /var/lib/cni ")
    );
    assert!(
        !fs::read_to_string("/proc/self/mountinfo")
            .expect("mounts")
            .contains(" /var/lib/cni ")
    );

    phase("the nodes reach what this machine reaches, in its name");
    let elsewhere = ExternalHost::new();
    fixture.on_node("2", &["busybox", "ping", "-c1", "-W5", ExternalHost::ADDRESS]);
    drop(elsewhere);
    let isolated = text(&fixture.keelson("up", &["--isolated"]).stderr);
    assert!(isolated.contains("first to make it --isolated"), "{isolated}");

    phase("a container runs, with everything that a container has");
    wait_for_containerd(&fixture);
    let image = fixture.temporary.path().join("web.tar");
    let built = Command::new(fixture.bin("keelson"))
        .args(["image", "build-web", "--output"])
        .arg(&image)
        .output()
        .expect("build");
    assert!(built.status.success(), "{}", text(&built.stderr));
    let imported = fixture.keelson("import", &[image.to_str().expect("text")]);
    assert!(imported.status.success(), "{}", text(&imported.stderr));
    let cgroup = format!("/keelson-{id}/node-1/kubepods/web");
    fixture.on_node(
        "1",
        &[
            "ctr",
            "-n",
            "k8s.io",
            "run",
            "-d",
            "--cgroup",
            &cgroup,
            "keelson.dev/web:1",
            "web",
        ],
    );
    assert!(
        fixture
            .on_node("1", &["ctr", "-n", "k8s.io", "task", "list"])
            .contains("RUNNING")
    );
    assert!(!leftovers(&id, &fixture.dir()).is_empty());

    phase("a second attempt finds the first one's containerd");
    // The API server's exit ends the command, so it waits for the report.
    let log = fixture.temporary.path().join("up.log");
    let report = "node-1: containerd is already running";
    fixture.script(
        "kube-apiserver",
        &format!(
            "until grep -q '{report}' '{}'; do sleep 0.1; done; exit 3",
            log.display()
        ),
    );
    let mut again = Command::new(fixture.bin("keelson"));
    again.args(["local", "up", "--dir"]).arg(fixture.dir());
    again.stdout(fs::File::create(&log).expect("create the log"));
    assert_eq!(again.status().expect("run keelson").code(), Some(1));
    let printed = fs::read_to_string(&log).expect("read the log");
    assert!(printed.contains(report), "{printed}");
    assert!(
        fixture
            .on_node("1", &["ctr", "-n", "k8s.io", "task", "list"])
            .contains("RUNNING")
    );

    phase("nothing is left");
    let down = fixture.keelson("down", &[]);
    assert!(down.status.success(), "{}", text(&down.stderr));
    assert_eq!(leftovers(&id, &fixture.dir()), Vec::<String>::new());
    assert!(!fixture.dir().exists());
    let down = fixture.keelson("down", &[]);
    assert!(down.status.success(), "a second down is no error");
}

#[test]
fn down_works_without_the_cluster_description() {
    let fixture = LocalClusterFixture::new();
    let output = text(&fixture.keelson("up", &[]).stdout);
    let id = output.split_once("cluster ").expect("the cluster's id").1[..6].to_owned();
    fs::remove_file(fixture.dir().join("cluster.json")).expect("remove");
    let down = fixture.keelson("down", &[]);
    assert!(down.status.success(), "{}", text(&down.stderr));
    assert_eq!(leftovers(&id, &fixture.dir()), Vec::<String>::new());
    assert!(fixture.dir().exists(), "the directory may hold a user's files");
}

#[test]
fn down_works_without_the_cluster_directory() {
    let fixture = LocalClusterFixture::new();
    let output = text(&fixture.keelson("up", &[]).stdout);
    let id = output.split_once("cluster ").expect("the cluster's id").1[..6].to_owned();
    assert!(!leftovers(&id, &fixture.dir()).is_empty());
    fs::rename(fixture.dir(), fixture.temporary.path().join("elsewhere")).expect("move");
    let down = fixture.keelson("down", &[]);
    assert!(down.status.success(), "{}", text(&down.stderr));
    assert_eq!(leftovers(&id, &fixture.dir()), Vec::<String>::new());
}

#[test]
fn usage_error_is_one_line_with_exit_status_2() {
    for arguments in [
        &["local", "up", "--nodes", "many"][..],
        &["local", "fly"],
        &["pki", "init", "--control-plane", "x"],
    ] {
        let output = Command::new(env!("CARGO_BIN_EXE_keelson"))
            .args(arguments)
            .output()
            .expect("run");
        assert_eq!(output.status.code(), Some(2), "{arguments:?}");
        assert_eq!(
            text(&output.stderr).trim().lines().count(),
            1,
            "{}",
            text(&output.stderr)
        );
    }
}

#[test]
fn invalid_or_mismatched_cluster_size_is_rejected() {
    let fixture = LocalClusterFixture::new();
    for (arguments, expected_error) in [
        (&["--nodes", "0"][..], "--nodes must be between 1 and"),
        (
            &["--nodes", "2", "--control-planes", "3"],
            "--control-planes must be between 1 and",
        ),
    ] {
        let output = fixture.keelson("up", arguments);
        assert!(
            text(&output.stderr).contains(expected_error),
            "{}",
            text(&output.stderr)
        );
    }
    fixture.keelson("up", &[]);
    let output = fixture.keelson("up", &["--nodes", "3"]);
    assert!(
        text(&output.stderr).contains("already has a cluster with 1 node(s)"),
        "{}",
        text(&output.stderr)
    );
}

fn address_of(fixture: &LocalClusterFixture, node: &str) -> String {
    let line = fixture.on_node(node, &["ip", "-brief", "-4", "address", "show", "dev", "eth0"]);
    let address = line.split_whitespace().nth(2).expect("an address").to_owned();
    address.split('/').next().expect("an address").to_owned()
}

/// `up` stopped when the daemon exited, so containerd may still be starting.
fn wait_for_containerd(fixture: &LocalClusterFixture) {
    let wait = testing::Wait::at_most(std::time::Duration::from_secs(60));
    for node in ["1", "2"] {
        wait.until("containerd", || {
            fixture
                .keelson("exec", &[node, "--", "ctr", "version"])
                .status
                .success()
        });
    }
}

fn phase(text: &str) {
    eprintln!("--- {text}");
}
