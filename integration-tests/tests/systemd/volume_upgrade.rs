//! An upgrade from release 0.3.0 and the rollback, each while a volume is being backed up and moved.

use std::fs;

use tempfile::TempDir;

use crate::cluster_config::{run, wait_for};
use crate::machine::Machine;
use crate::volume_move::{DATABASE, PLACEMENT};
use crate::{ADDRESS, SECOND, releases};

/// The installed release's.
const KEELSON: &str = "/usr/local/bin/keelson";
const CLAIM: &str = "shop/data-db-0";
/// The hosts' disks are directories on the real one, which may be nearly full.
const CONFIG: &str = "apiVersion: config.keelson.dev/v1
kind: ClusterConfiguration
kubelet: {evictionHard: {nodefs.available: 1Gi, imagefs.available: 1Gi}, imageGCHighThresholdPercent: 100}
backup: {folder: /srv/backups, passphraseFile: passphrase, volumes: {interval: 24h}}
";
/// Delays uploads while the file `hold` exists.
const RESTIC: &str = r#"#!/bin/sh
case " $* " in *" backup "*) while [ -e /srv/backups/hold ]; do : >/srv/backups/held; sleep 0.5; done;; esac
exec /keelson/restic.bin "$@"
"#;
const BUDGET: &str = "apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: db, namespace: shop}
spec: {minAvailable: 1, selector: {matchLabels: {app: db}}}
";
const HELPERS: &str = "echo helpers=$(kubectl get pv -o name | grep -c /move-)";
const TASKS: &str = "echo tasks=$(kubectl get volumetasks -o name | wc -l)";
const VOLUME: &str = "kubectl get pv $(kubectl get -n shop pvc data-db-0 -o jsonpath={.spec.volumeName})";
/// These two leave out the data that a restore has set aside.
const DIRECTORY: &str = "/var/lib/keelson/volumes/pvc-????????-????-????-????-????????????";
const LEFT: &str = "echo left=$(ls -A /var/lib/keelson/volumes | grep -vcF .replaced-)";

struct Scenario {
    one: Machine,
    two: Machine,
    /// Both hosts have it at `/srv/backups`.
    backups: TempDir,
    _programs: TempDir,
}

#[test]
#[ignore = "needs a build of the release; make test-full PART=upgrade"]
fn release_5f10baa_hands_over_backups_and_moves_in_both_directions() {
    let scenario = Scenario::start();
    let Scenario { one, two, .. } = &scenario;
    write(one, "first");
    run(one, &format!("{KEELSON} volume backup {CLAIM}"));
    let first_backup = run(
        one,
        &format!("{KEELSON} volume backups {CLAIM} | awk 'NR == 2 {{print $1}}'"),
    );

    eprintln!("--- the upgrade");
    write(one, "second");
    scenario.begin_backup();
    scenario.begin_move("two");
    for host in [one, two] {
        run(host, &format!("{KEELSON} upgrade /keelson/new"));
    }
    scenario.finish_backup(2);
    scenario.finish_move(one, two, "two", "second");
    wait_for(one, TASKS, "tasks=0");

    eprintln!("--- a backup of the release is restored, and the agent verifies the repository");
    let id = first_backup.trim();
    run(one, &format!("{KEELSON} volume restore {CLAIM} --backup {id} --yes"));
    assert_eq!(read(two), "first");
    wait_for(one, PLACEMENT, "Running on two");
    restore_from_catalog(one, two, id);
    run(one, "systemctl start keelson-backup");
    wait_for(one, "journalctl -u keelson-volume-maintenance", "data-db-0: verified");
    scenario.fail_maintenance();

    eprintln!("--- a rollback of kube-controller-manager alone");
    write(two, "third");
    scenario.begin_move("one");
    wait_for(one, TASKS, "tasks=1");
    wait_for(one, HELPERS, "helpers=0");
    scenario.install_controller_manager("old");
    scenario.finish_move(two, one, "one", "third");
    scenario.install_controller_manager("new");
    wait_for(one, TASKS, "tasks=0");

    eprintln!("--- the rollback");
    write(one, "fourth");
    scenario.begin_backup();
    scenario.begin_move("two");
    wait_for(one, TASKS, "tasks=1");
    run(two, &format!("{KEELSON} upgrade --back"));
    wait_for(one, HELPERS, "helpers=1");
    wait_for(one, TASKS, "tasks=0");
    run(one, &format!("{KEELSON} upgrade --back"));
    for host in [one, two] {
        releases::check(host, "kubelet", "old");
    }
    scenario.finish_backup(3);
    scenario.finish_move(one, two, "two", "fourth");
    write(two, "fifth");
    run(one, &format!("{KEELSON} volume restore {CLAIM} --yes"));
    assert_eq!(read(two), "fourth");
}

impl Scenario {
    /// A cluster of the release, with a volume on `one`.
    fn start() -> Self {
        testing::require_programs(&["restic"]);
        let programs = releases::stage(&testing::tool(releases::PREVIOUS_MINOR));
        let mut copy = std::process::Command::new("sh");
        copy.args(["-c", "cp \"$(command -v restic)\" restic.bin"]);
        crate::packages::host(copy.current_dir(programs.path()));
        let backups = tempfile::tempdir().expect("a directory");
        let directories = [(programs.path(), "/keelson"), (backups.path(), "/srv/backups")];
        let one = Machine::with_disk("volumes1", &directories);
        let two = Machine::with_disk("volumes2", &directories);
        Machine::connect([(&one, ADDRESS), (&two, SECOND)]);
        for host in [&one, &two] {
            host.write("/usr/local/bin/restic", RESTIC.as_bytes());
            host.sh("chmod +x /usr/local/bin/restic; mount -o remount,bind,rw /srv/backups");
        }
        let init = one.run(["/keelson/old/keelson", "init", "--name", "one", "--address", ADDRESS]);
        let [join, _] = crate::joining::join_commands(&init);
        run(
            &two,
            &format!("/keelson/old/keelson {join} --name two --address {SECOND}"),
        );
        one.write("cluster.yaml", CONFIG.as_bytes());
        one.write("passphrase", b"open sesame");
        run(
            &one,
            &format!("{KEELSON} config apply -f cluster.yaml --ignore-workloads"),
        );
        one.write("db.yaml", DATABASE.as_bytes());
        run(
            &one,
            "kubectl cordon two; kubectl create namespace shop; kubectl create --validate=false -f db.yaml",
        );
        wait_for(&one, PLACEMENT, "Running on one");
        run(&one, "kubectl uncordon two");
        Self {
            one,
            two,
            backups,
            _programs: programs,
        }
    }

    fn fail_maintenance(&self) {
        wait_for(&self.one, "test ! -e /var/lib/keelson/volume-maintenance", "");
        run(
            &self.one,
            "mv /usr/local/bin/restic /root; sleep 1; systemctl start keelson-backup",
        );
        wait_for(
            &self.one,
            &format!("{KEELSON} status || true"),
            "not verified and pruned",
        );
        run(&self.one, "mv /root/restic /usr/local/bin");
    }

    fn install_controller_manager(&self, directory: &str) {
        let daemon = "kube-controller-manager";
        let script = format!("install /keelson/{directory}/{daemon} /usr/local/bin; systemctl restart {daemon}");
        self.one.sh(&script);
        releases::check(&self.one, daemon, directory);
    }

    fn begin_backup(&self) {
        let directory = self.backups.path();
        let _ = fs::remove_file(directory.join("held"));
        fs::write(directory.join("hold"), "").expect("hold the uploads");
        run(&self.one, &format!("systemd-run {KEELSON} volume backup {CLAIM}"));
        wait_for(&self.one, "ls /srv/backups", "held");
    }

    fn finish_backup(&self, count: usize) {
        fs::remove_file(self.backups.path().join("hold")).expect("release the uploads");
        let backups = format!("echo backups=$({KEELSON} volume backups {CLAIM} | tail -n +2 | wc -l)");
        wait_for(&self.one, &backups, &format!("backups={count}"));
    }

    /// Returns when the copy has caught up, and a disruption budget keeps the pod on the source.
    fn begin_move(&self, target: &str) {
        self.one.write("budget.yaml", BUDGET.as_bytes());
        run(&self.one, "kubectl create --validate=false -f budget.yaml");
        run(
            &self.one,
            &format!("{KEELSON} volume move {CLAIM} --to {target} --no-wait"),
        );
        wait_for(&self.one, &format!("{VOLUME} -o json"), "cannot be evicted yet");
    }

    fn finish_move(&self, source: &Machine, target: &Machine, target_name: &str, text: &str) {
        run(&self.one, "kubectl delete -n shop poddisruptionbudget db");
        wait_for(&self.one, PLACEMENT, &format!("Running on {target_name}"));
        assert_eq!(read(target), text);
        wait_for(source, LEFT, "left=0");
        wait_for(&self.one, HELPERS, "helpers=0");
    }
}

/// The release records no namespace in a backup, so only the claim's UID shows whose it is.
fn restore_from_catalog(server: &Machine, owner: &Machine, id: &str) {
    eprintln!("--- the backup of the release has a VolumeBackup, which is restored");
    let list = "kubectl get -n shop volumebackups -o custom-columns=ID:.status.backup.id,NAME:.metadata.name";
    wait_for(server, list, id);
    let name = run(server, &format!("{list} | awk '/^{id}/ {{print $2}}'"));
    write(owner, "changed");
    run(
        server,
        &format!("{KEELSON} volume restore {CLAIM} --backup {} --yes", name.trim()),
    );
    assert_eq!(read(owner), "first");
    wait_for(server, PLACEMENT, "Running on two");
}

fn write(owner: &Machine, text: &str) {
    run(owner, &format!("cd {DIRECTORY}; printf {text} >file"));
}

fn read(owner: &Machine) -> String {
    run(owner, &format!("cat {DIRECTORY}/file"))
}
