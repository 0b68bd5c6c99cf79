//! Host faults, injected while clients keep sending requests.

use std::fs;
use std::process::{Command, Stdio};

use testing::Wait;

use crate::machine::Machine;
use crate::traffic::ClientTraffic;
use crate::{DAEMONS, TIMEOUT, kubectl, wait_until_active};

/// Makes the daemons read the wall clock from a file. Monotonic clocks are unaffected, as on a host whose clock is set.
const CLOCK: &str = "[Service]
Environment=LD_PRELOAD=/usr/local/lib/clock.so FAKETIME_TIMESTAMP_FILE=/etc/clock FAKETIME_NO_CACHE=1
Environment=FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME_DISABLE_SHM=1 NO_FAKE_STAT=1
";

fn write_works(machine: &Machine, name: &str) {
    kubectl(machine, &format!("create configmap {name}"));
    let found = kubectl(machine, &format!("get configmap {name} -o name"));
    assert_eq!(found, format!("configmap/{name}\n"));
}

/// From their next start, the daemons add the offset in `/etc/clock` to the time.
pub fn install_fake_clock(machine: &Machine) {
    let library = testing::tool("libfaketime");
    let library = fs::read(library.join("usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1")).expect("the library");
    machine.write("/usr/local/lib/clock.so", &library);
    machine.write("/etc/clock", b"+0");
    for daemon in DAEMONS {
        let directory = format!("/run/systemd/system/{daemon}.service.d");
        machine.run(["mkdir", "-p", &directory]);
        machine.write(&format!("{directory}/clock.conf"), CLOCK.as_bytes());
    }
    machine.run(["systemctl", "daemon-reload"]);
}

/// The clock jumps an hour forward, then back.
pub fn clock_jumps(machine: &Machine, visits: &ClientTraffic<'_>) {
    install_fake_clock(machine);
    for daemon in DAEMONS {
        machine.run(["systemctl", "restart", daemon]);
        wait_until_active(machine, daemon);
    }
    let lease = || {
        let path = "get lease one -n kube-node-lease -o jsonpath={.spec.renewTime}";
        kubectl(machine, path).get(..13).map(str::to_owned)
    };
    for (number, offset) in ["+1h", "+0"].into_iter().enumerate() {
        let before = lease();
        machine.write("/etc/clock", offset.as_bytes());
        Wait::at_most(TIMEOUT).until("the kubelet to report at another time", || lease() != before);
        write_works(machine, &format!("clock-{number}"));
        visits.check();
    }
    let nodes = kubectl(machine, "get nodes --no-headers");
    assert!(nodes.contains(" Ready "), "{nodes}");
}

/// Each store write takes 200 ms to reach the disk.
pub fn disk_is_slow(machine: &Machine, visits: &ClientTraffic<'_>) {
    let server = machine.process(&machine.property("kube-apiserver", "MainPID"));
    let mut slow = Command::new("strace")
        .args([
            "--follow-forks",
            "--quiet=all",
            "--output=/dev/null",
            "--trace=fsync,fdatasync",
        ])
        .args([
            "--inject=fsync,fdatasync:delay_exit=200000",
            &format!("--attach={server}"),
        ])
        .stdin(Stdio::null())
        .spawn()
        .expect("start strace");
    Wait::at_most(TIMEOUT).until("the disk to be slow", || {
        let status = fs::read_to_string(format!("/proc/{server}/status")).unwrap_or_default();
        status.contains(&format!("TracerPid:\t{}\n", slow.id()))
    });
    for number in 0..5 {
        write_works(machine, &format!("slow-{number}"));
    }
    visits.check();
    let _ = Command::new("kill").arg(slow.id().to_string()).status();
    slow.wait().expect("a child");
    wait_until_active(machine, "kube-apiserver");
    assert_eq!(machine.process(&machine.property("kube-apiserver", "MainPID")), server);
}
