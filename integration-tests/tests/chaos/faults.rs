//! What goes wrong in a round, and what that excuses.

use std::process::Command;
use std::time::Duration;

use integration_tests::poll;
use nix::sys::signal::Signal;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::machine::{DAEMONS, OF_NODES, send};
use crate::site::{CONTROL_PLANES, NODES, Site};

/// Longer than the Lease of a manager or scheduler: one that hung so long wakes beside another leader.
const LONG: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Kill(&'static str),
    Hang(&'static str),
    /// Nothing arrives from this machine; the other way is open.
    DeafTo(usize),
    Unplug,
    FullDisk,
    SlowDisk,
    Clock(&'static str),
    PowerCut,
    /// Of all control planes at once.
    Blackout,
    /// Every daemon stops in order and starts again, as in an upgrade.
    Restart,
    /// After a backup the store's member is taken out, and joins with an empty disk.
    Replace,
}

#[derive(Debug)]
pub struct Fault {
    kind: Kind,
    /// Counted from 0.
    machine: usize,
    lasts: Duration,
}

impl Fault {
    /// Seeds that follow one another have one kind after the other.
    pub fn draw(seed: u64, site: &Site) -> Self {
        let mut dice = StdRng::seed_from_u64(seed);
        let of_node = DAEMONS[dice.random_range(0..OF_NODES)];
        let of_control_plane = DAEMONS[dice.random_range(OF_NODES..DAEMONS.len())];
        let any = dice.random_range(0..NODES);
        let [server, control_plane] =
            ["kube-apiserver", of_control_plane].map(|daemon| match dice.random_ratio(2, 3) {
                true => site.leader(daemon),
                false => dice.random_range(0..CONTROL_PLANES),
            });
        let faults = [
            (Kind::Blackout, 0),
            (Kind::DeafTo((server + dice.random_range(1..NODES)) % NODES), server),
            (Kind::Hang(of_control_plane), control_plane),
            (Kind::Replace, server),
            (Kind::Clock(["+1h", "+3d", "-2m"][dice.random_range(0..3)]), any),
            (Kind::Kill(of_node), any),
            (Kind::FullDisk, server),
            (Kind::PowerCut, any),
            (Kind::Kill(of_control_plane), control_plane),
            (Kind::SlowDisk, server),
            (Kind::Hang(of_node), any),
            (Kind::Unplug, any),
            (Kind::Restart, any),
        ];
        let (kind, machine) = faults[seed as usize % faults.len()];
        let lasts = match dice.random_ratio(1, if matches!(kind, Kind::Hang(_)) { 2 } else { 10 }) {
            true => LONG,
            false => Duration::from_millis(dice.random_range(500..6000)),
        };
        Self { kind, machine, lasts }
    }

    pub fn loses_power(&self) -> Vec<usize> {
        match self.kind {
            Kind::PowerCut => vec![self.machine],
            Kind::Blackout => (0..CONTROL_PLANES).collect(),
            _ => Vec::new(),
        }
    }

    /// Whether it breaks what a request passes through: to the service, and to the Ingress.
    pub fn may_fail_pages(&self) -> [bool; 2] {
        match self.kind {
            Kind::DeafTo(_) | Kind::Unplug | Kind::PowerCut | Kind::Blackout => [true, true],
            // Here no systemd holds the gateway's sockets.
            Kind::Kill("keelson-gateway") | Kind::Hang("keelson-gateway") | Kind::Restart => [false, true],
            _ => [false, false],
        }
    }

    /// Returns when it is over.
    pub fn strike(&self, site: &Site) {
        let machine = &site.machines[self.machine];
        let last = || std::thread::sleep(self.lasts);
        // In the middle of what was ordered, and each time elsewhere.
        std::thread::sleep(Duration::from_millis(self.lasts.subsec_millis().into()));
        match self.kind {
            Kind::Kill(daemon) => {
                machine.stop(daemon, Signal::SIGKILL);
                last();
                machine.start(daemon);
            }
            Kind::Hang(daemon) => {
                send(machine.pid(daemon), Signal::SIGSTOP);
                last();
                send(machine.pid(daemon), Signal::SIGCONT);
            }
            Kind::DeafTo(other) => {
                let rule = format!(
                    "type filter hook prerouting priority -400; ip saddr {} drop;",
                    site.machines[other].address
                );
                machine.run(&format!("nft 'table ip chaos {{ chain deaf {{ {rule} }}; }}'"));
                last();
                machine.run("nft delete table ip chaos");
            }
            Kind::Unplug => {
                machine.plug(false);
                last();
                machine.plug(true);
            }
            Kind::FullDisk => {
                machine
                    .run("mountpoint var/lib/kube-apiserver; fallocate -l 400M var/lib/kube-apiserver/ballast || true");
                crate::ledger::fill_a_segment(site);
                last();
                machine.run("rm var/lib/kube-apiserver/ballast");
            }
            Kind::SlowDisk => {
                let mut strace = Command::new("strace");
                strace.args([
                    "-f",
                    "-qqq",
                    "-o/dev/null",
                    "--trace=fsync,fdatasync",
                    "--inject=fsync,fdatasync:delay_exit=400000",
                ]);
                let mut strace = strace
                    .arg(format!("--attach={}", machine.pid("kube-apiserver")))
                    .spawn()
                    .expect("start strace");
                last();
                send(strace.id(), Signal::SIGTERM);
                strace.wait().expect("a child");
            }
            Kind::Clock(offset) => {
                machine.set_clock(offset);
                last();
                machine.set_clock("+0");
            }
            Kind::PowerCut | Kind::Blackout => {
                let machines: Vec<_> = self.loses_power().into_iter().map(|at| &site.machines[at]).collect();
                std::thread::scope(|scope| {
                    for machine in &machines {
                        scope.spawn(|| machine.cut_power());
                    }
                });
                last();
                for machine in machines {
                    machine.plug(true);
                    machine.boot();
                }
            }
            Kind::Restart => {
                for daemon in machine.daemons().into_iter().rev() {
                    machine.stop(daemon, Signal::SIGTERM);
                    machine.start(daemon);
                }
            }
            Kind::Replace => {
                poll("a backup", || {
                    site.keelson("backup --kubeconfig pki/admin.kubeconfig --output chaos.backup")
                });
                site.keelson("backup check chaos.backup").expect("a whole backup");
                std::fs::remove_file(site.cluster.dir().join("chaos.backup")).expect("remove it");
                machine.stop("kube-apiserver", Signal::SIGKILL);
                poll("it is taken out", || {
                    site.keelson(&format!("member remove {} --pki pki/node-1", machine.name))
                });
                machine.run("rm -r var/lib/kube-apiserver/*");
                machine.start("kube-apiserver");
            }
        }
    }
}
