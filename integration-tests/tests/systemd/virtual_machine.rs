//! A Debian VM with its own kernel under qemu's software emulation, for what containers on the host's kernel cannot
//! show. It is slow, has no network, and takes commands over a serial port.
//!
//! A test's changes to its disk are discarded at its end.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use testing::Wait;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

pub struct VirtualMachine {
    qemu: Child,
    port: BufReader<UnixStream>,
    directory: tempfile::TempDir,
}

impl VirtualMachine {
    /// Boots a VM with the files of a directory in `/usr/local/bin`.
    pub fn boot(programs: &Path) -> Self {
        testing::require_programs(&["mke2fs"]);
        let disk = testing::tool("debian-vm");
        let directory = tempfile::tempdir().expect("temporary folder");
        let programs_disk = directory.path().join("programs");
        make_disk(programs, &programs_disk);
        let socket = directory.path().join("port");
        let drive = |path: &Path, how: &str| format!("file={},format=raw,if=virtio,{how}", path.display());
        let qemu = Command::new("setpriv")
            // Kill qemu with the test, however the test ends.
            .args(["--pdeathsig=KILL", "qemu-system-x86_64"])
            // Under qemu 7.2, the kernel can panic with corrupt flags where its allocator retries a cmpxchg16b.
            .args([
                "-accel",
                "tcg,thread=multi",
                "-cpu",
                "max,-cx16",
                "-smp",
                "2",
                "-m",
                "3072",
            ])
            .args(["-display", "none", "-monitor", "none", "-nic", "none"])
            .args(["-append", "console=ttyS0 root=/dev/vda rw quiet", "-kernel"])
            .arg(disk.join("kernel"))
            .arg("-initrd")
            .arg(disk.join("initrd"))
            .args(["-drive", &drive(&disk.join("disk"), "cache=unsafe,snapshot=on")])
            .args(["-drive", &drive(&programs_disk, "readonly=on")])
            .arg("-serial")
            .arg(format!("file:{}", directory.path().join("console").display()))
            .arg("-chardev")
            .arg(format!("socket,id=port,path={},server=on,wait=on", socket.display()))
            .args(["-serial", "chardev:port"])
            .stdin(Stdio::null())
            .spawn()
            .expect("start qemu");
        let wait = Wait::at_most(COMMAND_TIMEOUT).every(Duration::from_millis(50));
        let port = wait.poll("qemu's port", || {
            UnixStream::connect(&socket).map_err(|error| error.to_string())
        });
        port.set_read_timeout(Some(COMMAND_TIMEOUT)).expect("a time limit");
        let mut machine = Self {
            qemu,
            port: BufReader::new(port),
            directory,
        };
        machine.wait_for_boot();
        machine
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        if let Err(error) = self.port.read_line(&mut line) {
            let console = fs::read(self.directory.path().join("console")).unwrap_or_default();
            panic!("no answer: {error}\n{}", String::from_utf8_lossy(&console));
        }
        line.trim().to_owned()
    }

    fn wait_for_boot(&mut self) {
        while self.line() != "ready" {}
    }

    /// Reboots, as after a kernel update.
    pub fn reboot(&mut self) {
        // The shutdown may stop the agent before it answers.
        self.send("systemctl reboot --no-block");
        self.wait_for_boot();
    }

    fn send(&mut self, script: &str) {
        writeln!(self.port.get_mut(), "{}", STANDARD.encode(script)).expect("write to the serial port");
    }

    /// Runs a script in the VM and returns whether it succeeded, and its output.
    pub fn try_run(&mut self, script: &str) -> (bool, String) {
        self.send(script);
        let line = self.line();
        let (output, status) = line.rsplit_once(' ').unwrap_or(("", &line));
        let output = STANDARD.decode(output.trim());
        let output = output.unwrap_or_else(|_| panic!("unexpected output on the serial port: {line}"));
        (status == "0", String::from_utf8_lossy(&output).trim().to_owned())
    }

    /// Runs a script in the VM, which must succeed.
    pub fn run(&mut self, script: &str) -> String {
        let (succeeded, output) = self.try_run(script);
        assert!(succeeded, "{script}: {output}");
        output
    }

    /// Retries a script until it succeeds.
    pub fn until(&mut self, what: &str, script: &str) -> String {
        let wait = Wait::at_most(COMMAND_TIMEOUT).every(Duration::from_secs(1));
        let result = wait.try_poll(|| {
            let (succeeded, output) = self.try_run(script);
            if succeeded { Ok(output) } else { Err(output) }
        });
        result.unwrap_or_else(|output| {
            let (_, log) = self.try_run("journalctl --no-pager --output=cat --priority=warning -n 60");
            panic!("waited too long for {what}: {output}\n{log}")
        })
    }
}

impl Drop for VirtualMachine {
    fn drop(&mut self) {
        let _ = self.qemu.kill();
        let _ = self.qemu.wait();
    }
}

/// A disk image with the files of a directory.
fn make_disk(content: &Path, disk: &Path) {
    let file = fs::File::create(disk).expect("make a disk");
    file.set_len(1 << 30).expect("make room");
    let output = Command::new("mke2fs")
        .args(["-q", "-F", "-t", "ext4", "-L", "programs", "-d"])
        .args([content, disk])
        .status();
    assert!(output.expect("run mke2fs").success(), "mke2fs");
}
