//! A Debian host for tests: a debootstrap root file system booted by systemd-nspawn, independent of the real host's
//! init.
//!
//! A test's changes go to an overlay and are discarded at its end.

use std::ffi::OsStr;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use tempfile::TempDir;
use testing::Wait;

const BOOT_TIMEOUT: Duration = Duration::from_secs(60);
const DISK_IMAGE: &str = "image";
const HOST_SCRIPT: &str = include_str!("../../nspawn-host.sh");

/// The part of a host that persists across boots.
struct NspawnConfig {
    name: String,
    /// A script that mounts the disk in the host's own mount namespace.
    mount: String,
    /// For nspawn.
    arguments: Vec<String>,
}

pub struct Machine {
    hardware: NspawnConfig,
    nspawn: Child,
    /// The PID of the host's init process.
    init: i32,
    _disk: Option<TempDir>,
}

impl Machine {
    /// Boots a host with read-only bind mounts, given as source and target.
    pub fn boot(label: &str, directories: &[(&Path, &str)]) -> Self {
        Self::new(label, root(), directories, None)
    }

    /// Like [`Self::boot`], with Docker and firewalld running.
    pub fn with_docker(label: &str, directories: &[(&Path, &str)]) -> Self {
        Self::new(
            label,
            testing::tool("debian-host-with-docker").join("root"),
            directories,
            None,
        )
    }

    /// Like [`Self::boot`], from the root file system of another tool.
    pub fn with_system(label: &str, tool: &str, directories: &[(&Path, &str)]) -> Self {
        Self::new(label, testing::tool(tool).join("root"), directories, None)
    }

    /// A program of the real host, in this host's network namespace.
    pub fn in_network(&self, program: &str) -> Command {
        let mut nsenter = Command::new("nsenter");
        nsenter.args([&format!("--target={}", self.init), "--net", program]);
        nsenter
    }

    /// Like [`Self::boot`], with a disk that keeps changes across [`Self::cut_power`].
    pub fn with_disk(label: &str, directories: &[(&Path, &str)]) -> Self {
        Self::new(label, root(), directories, Some(tempfile::tempdir().expect("a folder")))
    }

    /// Like [`Self::with_disk`], with a file system of its own, which a test can fill.
    pub fn with_small_disk(label: &str, directories: &[(&Path, &str)]) -> Self {
        let disk = tempfile::tempdir().expect("a folder");
        let image = disk.path().join(DISK_IMAGE).display().to_string();
        host(&["mkfs.ext4", "-q", "-m0", "-O^has_journal", &image, "8G"]);
        Self::new(label, root(), directories, Some(disk))
    }

    /// Like [`Self::with_disk`], with fence agents and a BMC simulator installed.
    pub fn with_fence_agents(label: &str, directories: &[(&Path, &str)]) -> Self {
        let system = testing::tool("debian-host-with-fence-agents").join("root");
        Self::new(label, system, directories, Some(tempfile::tempdir().expect("a folder")))
    }

    fn new(label: &str, system: PathBuf, directories: &[(&Path, &str)], disk: Option<TempDir>) -> Self {
        testing::require_root();
        testing::require_programs(&["systemd-nspawn", "nsenter", "ip"]);
        let name = format!("keelson-{}-{label}", std::process::id());
        let directories = directories
            .iter()
            .map(|(here, there)| format!("--bind-ro={}:{there}", here.display()));
        let mut arguments = Vec::from_iter(directories);
        let mut mount = String::new();
        match &disk {
            None => arguments.extend([
                "--volatile=overlay".to_owned(),
                format!("--directory={}", system.display()),
            ]),
            Some(disk) => {
                let [changes, work, root] =
                    ["changes", "work", "root"].map(|name| disk.path().join(name).display().to_string());
                let layers = format!("lowerdir={},upperdir={changes},workdir={work}", system.display());
                if disk.path().join(DISK_IMAGE).exists() {
                    mount = format!("mount -o loop {0}/{DISK_IMAGE} {0}; ", disk.path().display());
                }
                mount += &format!("mkdir -p {changes} {work} {root}; mount -t overlay disk -o {layers} {root}");
                arguments.push(format!("--directory={root}"));
            }
        }
        let hardware = NspawnConfig { name, mount, arguments };
        let nspawn = hardware.switch_on();
        let mut machine = Self {
            hardware,
            nspawn,
            init: 0,
            _disk: disk,
        };
        machine.wait_for_boot();
        machine
    }

    /// Kills all processes and boots again. Links and addresses are lost.
    pub fn cut_power(&mut self) {
        self.power_on();
        self.wait_for_boot();
    }

    /// Like [`Self::cut_power`], but returns as soon as the host can be connected.
    pub fn power_on(&mut self) {
        self.switch_off();
        self.nspawn = self.hardware.switch_on();
        self.init = 0;
        self.wait_for_init();
        Wait::at_most(BOOT_TIMEOUT).until("systemd to run", || {
            self.try_run(["test", "-S", "/run/systemd/private"]).status.success()
        });
    }

    /// nspawn also exits when its host reboots.
    pub fn has_shut_down(&mut self) -> bool {
        matches!(self.nspawn.try_wait(), Ok(Some(_)))
    }

    pub fn switch_off(&mut self) {
        // nspawn exits with its init process.
        let victim = if self.init == 0 {
            self.nspawn.id().to_string()
        } else {
            self.init.to_string()
        };
        if !self.has_shut_down() {
            let _ = Command::new("kill").args(["-KILL", &victim]).status();
        }
        let _ = self.nspawn.wait();
        let _ = Command::new("sh")
            .args(["-ec", HOST_SCRIPT, "sh", "remove", &self.hardware.name])
            .status();
    }

    fn wait_for_init(&mut self) {
        Wait::at_most(BOOT_TIMEOUT).until("the machine's process 1", || {
            assert!(
                self.nspawn.try_wait().expect("a child").is_none(),
                "systemd-nspawn ended"
            );
            let pid = self.nspawn.id();
            let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
            // Another short-lived child creates the namespaces.
            let is_first = |child: &&str| {
                let status = fs::read_to_string(format!("/proc/{child}/status")).unwrap_or_default();
                let numbers = status.lines().find_map(|line| line.strip_prefix("NSpid:"));
                numbers.is_some_and(|numbers| numbers.split_whitespace().skip(1).last() == Some("1"))
            };
            self.init = children
                .split_whitespace()
                .find(is_first)
                .and_then(|child| child.parse().ok())
                .unwrap_or(0);
            self.init != 0
        });
    }

    pub fn wait_for_boot(&mut self) {
        self.wait_for_init();
        Wait::at_most(BOOT_TIMEOUT).until("the machine to have started", || {
            let state = self.try_run(["systemctl", "is-system-running"]);
            match String::from_utf8_lossy(&state.stdout).trim() {
                "running" | "degraded" => true,
                // An enabled kubelet keeps restarting until its cgroups are writable.
                "starting" => self.running_jobs() == ["kubelet.service"],
                _ => false,
            }
        });
        // All hierarchies are mounted by now.
        self.run(["sh", "-ec", HOST_SCRIPT, "sh", "unlock-cgroups"]);
    }

    fn running_jobs(&self) -> Vec<String> {
        let jobs = self.try_run(["systemctl", "list-jobs", "--no-legend"]);
        let jobs = String::from_utf8_lossy(&jobs.stdout);
        let running = jobs.lines().filter(|line| line.trim_end().ends_with("running"));
        running
            .filter_map(|line| Some(line.split_whitespace().nth(1)?.to_owned()))
            .collect()
    }

    /// Connects two hosts with a veth pair and gives each end a /24 address.
    pub fn connect(ends: [(&Self, &str); 2]) {
        let name = |i: usize| format!("kt{i}-{}", std::process::id());
        let (a, b) = (name(0), name(1));
        host(&["ip", "link", "add", &a, "type", "veth", "peer", "name", &b]);
        for ((machine, address), link) in ends.into_iter().zip([&a, &b]) {
            host(&[
                "ip",
                "link",
                "set",
                link,
                "netns",
                &machine.init.to_string(),
                "name",
                "host0",
            ]);
            machine.set_address(address);
        }
    }

    /// Connects other hosts to a bridge in this one, and gives each host a /24 address.
    pub fn connect_all(&self, address: &str, others: &[(&Self, &str)]) {
        self.run("ip link add host0 address 02:00:00:00:00:01 type bridge".split(' '));
        self.set_address(address);
        for (i, (other, address)) in others.iter().enumerate() {
            self.connect_port(i, other, address);
        }
    }

    /// Connects one host to that bridge, with the same MAC address after each of its boots.
    pub fn connect_port(&self, port: usize, other: &Self, address: &str) {
        self.try_run(["ip", "link", "delete", &format!("port{port}")]);
        let peer = format!("name host0 address 02:00:00:00:01:{port:02x} netns {}", other.init);
        let add = format!("ip link add port{port} netns {} type veth peer {peer}", self.init);
        host(&Vec::from_iter(add.split(' ')));
        self.run(format!("ip link set port{port} master host0 up").split(' '));
        other.set_address(address);
    }

    fn set_address(&self, address: &str) {
        self.run(["ip", "address", "add", &format!("{address}/24"), "dev", "host0"]);
        self.run(["ip", "link", "set", "host0", "up"]);
        self.run(["ip", "link", "set", "lo", "up"]);
    }

    pub fn write(&self, path: &str, content: &[u8]) {
        let mut child = self
            .command(["sh", "-c", "cat > \"$0\"", path])
            .stdin(Stdio::piped())
            .spawn()
            .expect("run nsenter");
        child
            .stdin
            .take()
            .expect("its input")
            .write_all(content)
            .expect("write");
        assert!(child.wait().expect("wait").success(), "write {path}");
    }

    /// Starts a command on the host in the background.
    pub fn start(&self, line: &str) -> Child {
        let mut command = self.command(line.split_whitespace());
        command.stdout(Stdio::null()).spawn().expect("run nsenter")
    }

    /// Runs a command on the host, whatever its exit status.
    pub fn try_run<S: AsRef<OsStr>>(&self, command: impl IntoIterator<Item = S>) -> Output {
        self.command(command).output().expect("run nsenter")
    }

    fn command<S: AsRef<OsStr>>(&self, command: impl IntoIterator<Item = S>) -> Command {
        let mut nsenter = Command::new("nsenter");
        nsenter
            .arg(format!("--target={}", self.init))
            .args(["--mount", "--uts", "--ipc", "--net", "--pid"])
            // Run in root's home, so that nothing can depend on starting in `/`.
            .args(["--wdns=/root", "--"]);
        nsenter
            .args(command)
            .env_clear()
            .env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        nsenter
    }

    /// Runs a command on the host, which must succeed.
    pub fn run<S: AsRef<OsStr>>(&self, command: impl IntoIterator<Item = S>) -> String {
        let command: Vec<S> = command.into_iter().collect();
        let output = self.try_run(&command);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let line = command
            .iter()
            .map(|word| word.as_ref().to_string_lossy())
            .collect::<Vec<_>>()
            .join(" ");
        assert!(
            output.status.success(),
            "{line}: {}{}",
            text(&output.stdout),
            text(&output.stderr)
        );
        text(&output.stdout)
    }

    /// Runs a shell script on the host, which must succeed.
    pub fn sh(&self, script: &str) -> String {
        self.run(["bash", "-ec", script])
    }

    /// Translates a PID from the host's PID namespace to ours.
    pub fn process(&self, inside: &str) -> u32 {
        let space = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
        let own = space(&self.init.to_string());
        let is_it = |pid: &String| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            let numbers = status.lines().find_map(|line| line.strip_prefix("NSpid:"));
            numbers.and_then(|numbers| numbers.split_whitespace().last()) == Some(inside) && space(pid) == own
        };
        let all = fs::read_dir("/proc").expect("processes").flatten();
        let mut all = all.map(|entry| entry.file_name().to_string_lossy().into_owned());
        let found = all.find(is_it).expect("a process of the machine");
        found.parse().expect("a number")
    }

    /// One property of a unit, as in `systemctl show`.
    pub fn property(&self, unit: &str, property: &str) -> String {
        self.run(["systemctl", "show", "--value", "--property", property, unit])
            .trim()
            .to_owned()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.switch_off();
    }
}

impl NspawnConfig {
    fn switch_on(&self) -> Child {
        Command::new("unshare")
            .args(["--mount", "sh", "-ec", &format!("{}\n{HOST_SCRIPT}", self.mount), "sh"])
            .args(["boot", &self.name, "--quiet", "--private-network"])
            // System calls that runc and its containers need.
            .arg("--system-call-filter=add_key keyctl bpf")
            .args(&self.arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::inherit())
            .spawn()
            .expect("start systemd-nspawn")
    }
}

/// Runs a command on the real host, which must succeed.
fn host(command: &[&str]) {
    let status = Command::new(command[0]).args(&command[1..]).status();
    assert!(status.expect("run it").success(), "{}", command.join(" "));
}

/// The root file system of a minimal Debian host.
pub fn root() -> PathBuf {
    testing::tool("debian-host").join("root")
}
