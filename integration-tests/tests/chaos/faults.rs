//! The fault injected in a round, and the failures that it may cause.

use std::process::Command;
use std::time::Duration;

use integration_tests::poll;
use nix::sys::signal::Signal;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::chaos_cluster::{CONTROL_PLANES, ChaosCluster, NODES};
use crate::machine::{DAEMONS, NODE_DAEMON_COUNT, send};

/// Longer than the leader Lease, so a daemon that hung this long wakes up beside a new leader.
const HANG_DURATION: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FaultKind {
    Kill(&'static str),
    Hang(&'static str),
    /// A one-way partition: packets from this node are dropped.
    DeafTo(usize),
    Unplug,
    FullDisk,
    SlowDisk,
    Clock(&'static str),
    PowerCut,
    /// A power cut of all control-plane nodes at once.
    Blackout,
    /// Every daemon restarts gracefully, as in an upgrade.
    Restart,
    /// After a backup, the Raft member is removed and rejoins with an empty disk.
    Replace,
}

#[derive(Debug)]
pub struct Fault {
    kind: FaultKind,
    /// Zero-based.
    machine: usize,
    lasts: Duration,
}

impl Fault {
    /// Consecutive seeds cycle through the kinds.
    pub fn from_seed(seed: u64, site: &ChaosCluster) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let of_node = DAEMONS[rng.random_range(0..NODE_DAEMON_COUNT)];
        let of_control_plane = DAEMONS[rng.random_range(NODE_DAEMON_COUNT..DAEMONS.len())];
        let any = rng.random_range(0..NODES);
        let [server, control_plane] = ["kube-apiserver", of_control_plane].map(|daemon| match rng.random_ratio(2, 3) {
            true => site.leader(daemon),
            false => rng.random_range(0..CONTROL_PLANES),
        });
        let faults = [
            (FaultKind::Blackout, 0),
            (FaultKind::DeafTo((server + rng.random_range(1..NODES)) % NODES), server),
            (FaultKind::Hang(of_control_plane), control_plane),
            (FaultKind::Replace, server),
            (FaultKind::Clock(["+1h", "+3d", "-2m"][rng.random_range(0..3)]), any),
            (FaultKind::Kill(of_node), any),
            (FaultKind::FullDisk, server),
            (FaultKind::PowerCut, any),
            (FaultKind::Kill(of_control_plane), control_plane),
            (FaultKind::SlowDisk, server),
            (FaultKind::Hang(of_node), any),
            (FaultKind::Unplug, any),
            (FaultKind::Restart, any),
        ];
        let (kind, machine) = faults[seed as usize % faults.len()];
        let duration = match rng.random_ratio(1, if matches!(kind, FaultKind::Hang(_)) { 2 } else { 10 }) {
            true => HANG_DURATION,
            false => Duration::from_millis(rng.random_range(500..6000)),
        };
        Self {
            kind,
            machine,
            lasts: duration,
        }
    }

    pub fn loses_power(&self) -> Vec<usize> {
        match self.kind {
            FaultKind::PowerCut => vec![self.machine],
            FaultKind::Blackout => (0..CONTROL_PLANES).collect(),
            _ => Vec::new(),
        }
    }

    /// Whether requests to the Service and to the Ingress may fail.
    pub fn may_fail_pages(&self) -> [bool; 2] {
        match self.kind {
            FaultKind::DeafTo(_) | FaultKind::Unplug | FaultKind::PowerCut | FaultKind::Blackout => [true, true],
            // There is no systemd here to hold the gateway's sockets across a restart.
            FaultKind::Kill("keelson-gateway") | FaultKind::Hang("keelson-gateway") | FaultKind::Restart => {
                [false, true]
            }
            _ => [false, false],
        }
    }

    /// Returns when the fault is over.
    pub fn inject(&self, site: &ChaosCluster) {
        let machine = &site.machines[self.machine];
        let last = || std::thread::sleep(self.lasts);
        // Hit the rollout at a different point each time.
        std::thread::sleep(Duration::from_millis(self.lasts.subsec_millis().into()));
        match self.kind {
            FaultKind::Kill(daemon) => {
                machine.stop(daemon, Signal::SIGKILL);
                last();
                machine.start(daemon);
            }
            FaultKind::Hang(daemon) => {
                send(machine.pid(daemon), Signal::SIGSTOP);
                last();
                send(machine.pid(daemon), Signal::SIGCONT);
            }
            FaultKind::DeafTo(other) => {
                let rule = format!(
                    "type filter hook prerouting priority -400; ip saddr {} drop;",
                    site.machines[other].address
                );
                machine.run(&format!("nft 'table ip chaos {{ chain deaf {{ {rule} }}; }}'"));
                last();
                machine.run("nft delete table ip chaos");
            }
            FaultKind::Unplug => {
                machine.plug(false);
                last();
                machine.plug(true);
            }
            FaultKind::FullDisk => {
                machine
                    .run("mountpoint var/lib/kube-apiserver; fallocate -l 400M var/lib/kube-apiserver/ballast || true");
                crate::ledger::fill_a_segment(site);
                last();
                machine.run("rm var/lib/kube-apiserver/ballast");
            }
            FaultKind::SlowDisk => {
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
            FaultKind::Clock(offset) => {
                machine.set_clock(offset);
                last();
                machine.set_clock("+0");
            }
            FaultKind::PowerCut | FaultKind::Blackout => {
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
            FaultKind::Restart => {
                for daemon in machine.daemons().into_iter().rev() {
                    machine.stop(daemon, Signal::SIGTERM);
                    machine.start(daemon);
                }
            }
            FaultKind::Replace => {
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
