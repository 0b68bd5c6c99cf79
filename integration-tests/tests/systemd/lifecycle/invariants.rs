//! What must hold after every step.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;

use super::fleet::{BACKUP_INTERVAL, address, name};
use super::plan::{HostId, Role};
use super::{RECOVERY_TIMEOUT, Run, clients, retry, wait_for};
use crate::DAEMONS;
use crate::cluster_config::run;
use crate::machine::Machine;
use crate::manual::typed;

/// How long `keelson status` may lag behind the truth.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(150);
/// The measures of a daemon's usage, in the order of [`MEASURE`], and how far each may exceed twice its first value.
const MEASURES: [(&str, u64); 3] = [("KiB of memory", 40_000), ("descriptors", 60), ("threads", 30)];
const MEASURE: &str = r"awk '/RssAnon/ {print $2}' status; ls fd | wc -l; ls task | wc -l";
const SERIES_ALLOWANCE: u64 = 3000;
/// In the order of [`DAEMONS`].
const METRICS_PORTS: [u16; 6] = [6443, 10257, 10259, 10250, 10249, 10254];
/// Its unit and port.
const AGENT: (&str, u16) = ("keelson-config", 10261);
/// The scheduled and manual ones within `keepAllFor`, and the first ones of two days.
const MAX_VOLUME_BACKUPS: usize = 6;

/// The first value of each measure, by daemon.
#[derive(Default)]
pub struct Baselines(BTreeMap<(&'static str, &'static str), u64>);

impl Baselines {
    fn check(&mut self, host: HostId, daemon: &'static str, (measure, allowance): (&'static str, u64), value: u64) {
        let first = *self.0.entry((daemon, measure)).or_insert(value);
        assert!(
            value <= 2 * first + allowance,
            "{daemon} on {} has grown from {first} to {value} {measure}",
            name(host)
        );
    }
}

/// The report of `keelson status`, whether or not it fails.
pub fn status(machine: &Machine) -> Result<Value, String> {
    let output = machine.try_run(["keelson", "status", "--output", "json"]);
    serde_json::from_slice(&output.stdout).map_err(|error| format!("{error}: {output:?}"))
}

impl Run {
    pub fn check_invariants(&mut self) {
        self.check_workloads();
        self.check_histories();
        clients::check(&self.fleet);
        self.check_status();
        if self.fleet.has_new_settings {
            self.check_backups();
            self.check_expiry();
            self.check_growth();
        }
    }

    pub fn check_one_cluster(&self) {
        let control_planes = self.fleet.control_planes();
        let expected = Vec::from_iter(control_planes.iter().map(|id| name(*id)));
        let script = "keelson member list | awk '/leader|follower/ {print $1}' | sort -V";
        for id in control_planes {
            retry("all members", RECOVERY_TIMEOUT, || {
                let members = typed(self.fleet.machine(id), script)?;
                let is_complete = members.lines().eq(expected.iter().map(String::as_str));
                is_complete.then_some(()).ok_or(members)
            });
        }
    }

    /// Every node is Ready, every gateway serves, and a web pod's token is valid.
    fn check_workloads(&self) {
        let server = self.fleet.control_plane();
        for id in self.fleet.running() {
            wait_for(
                server,
                &format!("kubectl get node {} | grep ' Ready '", name(id)),
                RECOVERY_TIMEOUT,
            );
            let request = format!("bash clients.sh get_page {}", address(id));
            wait_for(&self.fleet.workstation, &request, RECOVERY_TIMEOUT);
        }
        let is_available = "kubectl get deployment web | grep 2/2";
        wait_for(server, is_available, RECOVERY_TIMEOUT);
        let call = clients::call_api_with(&address(self.fleet.control_planes()[0]), "$token");
        let use_token = format!("token=$(kubectl exec deployment/web -- cat /token/token); {call}");
        wait_for(server, &use_token, RECOVERY_TIMEOUT);
    }

    fn check_histories(&self) {
        let select = "bash clients.sh sql 'select number from history'";
        self.rows.check(&self.fleet, &[(&self.fleet.workstation, select)]);
        let control_planes = self.fleet.control_planes();
        let scripts = Vec::from_iter(control_planes.iter().map(|id| {
            let server = address(*id);
            format!("kubectl --server=https://{server}:6443 get configmaps -n history -o jsonpath={{..name}}")
        }));
        let readers = Vec::from_iter(
            scripts
                .iter()
                .map(|script| (self.fleet.control_plane(), script.as_str())),
        );
        self.objects.check(&self.fleet, &readers);
    }

    /// Nothing is wrong, except for a host that is off.
    fn check_status(&self) {
        for id in self.fleet.running() {
            let machine = self.fleet.machine(id);
            if self.fleet.powered_off().is_none() || self.fleet.hosts[&id].role == Role::Worker {
                // One success would hide a false alarm that comes and goes.
                wait_for(machine, "keelson status; sleep 1; keelson status", STATUS_TIMEOUT);
                continue;
            }
            retry("the host that is off as the only problem", STATUS_TIMEOUT, || {
                let report = status(machine)?;
                let mut nodes = report["nodes"].as_array().into_iter().flatten();
                let is_expected = report["problems"] == 1 && nodes.any(|node| node["ready"] == false);
                is_expected.then_some(()).ok_or(format!("{:#}", report["messages"]))
            });
        }
    }

    fn check_backups(&self) {
        let minutes = 3 * BACKUP_INTERVAL.as_secs() / 60;
        let is_recent = format!("find /srv/s3/backups/prod -maxdepth 1 -name 'keelson-*' -mmin -{minutes} | grep .");
        wait_for(&self.fleet.workstation, &is_recent, RECOVERY_TIMEOUT);
        let are_pruned = format!(
            "cd /srv/s3/backups/prod; shopt -s nullglob; ls -d keelson-*; backups=(keelson-*); test ${{#backups[@]}} -le 2
            for repository in volumes/*/*/*/snapshots; do
                ls -l $repository; test $(ls $repository | wc -l) -le {MAX_VOLUME_BACKUPS}
            done"
        );
        wait_for(&self.fleet.workstation, &are_pruned, RECOVERY_TIMEOUT);
    }

    fn check_growth(&mut self) {
        for id in self.fleet.running() {
            let machine = self.fleet.machine(id);
            let first = match self.fleet.hosts[&id].role {
                Role::ControlPlane => 0,
                Role::Worker => 3,
            };
            let daemons = DAEMONS.into_iter().zip(METRICS_PORTS).skip(first);
            for (daemon, port) in daemons.chain([AGENT]) {
                let script = format!("cd /proc/$(systemctl show --value -p MainPID {daemon}); {MEASURE}");
                let values = wait_for(machine, &script, RECOVERY_TIMEOUT);
                for (measure, value) in MEASURES.into_iter().zip(values.lines()) {
                    self.baselines
                        .check(id, daemon, measure, value.parse().expect("a number"));
                }
                let server = address(id);
                let script = format!("kubectl --server=https://{server}:{port} get --raw /metrics | grep -vc '^#'");
                let series = wait_for(self.fleet.control_plane(), &script, RECOVERY_TIMEOUT);
                let series = series.trim().parse().expect("a number");
                self.baselines
                    .check(id, daemon, ("metric series", SERIES_ALLOWANCE), series);
            }
        }
    }

    /// Disconnects one of three control-plane nodes until the virtual IP takes a write and the web application serves.
    pub fn check_failover(&self, turn: usize) {
        let control_planes = self.fleet.control_planes();
        if control_planes.len() < 3 {
            return;
        }
        let lost = control_planes[turn % control_planes.len()];
        let witness = control_planes[(turn + 1) % control_planes.len()];
        run(&self.fleet.workstation, &format!("ip link set port{lost} nomaster"));
        let write = format!(
            "kubectl --server=https://10.0.0.100:6443 --request-timeout=5s annotate --overwrite namespace history turn={turn}"
        );
        wait_for(self.fleet.machine(witness), &write, RECOVERY_TIMEOUT);
        wait_for(
            &self.fleet.workstation,
            "bash clients.sh get_page 10.0.0.205",
            RECOVERY_TIMEOUT,
        );
        run(&self.fleet.workstation, &format!("ip link set port{lost} master host0"));
    }
}
