//! `keelson volume backup` of one large file and of many small ones, next to plain restic.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use integration_tests::{Cluster, poll};
use jiff::Timestamp;

use crate::process;
use crate::report::{self, BenchmarkResult, Measurement};
use crate::volume_move::{DEFAULT_SIZE_MIB, SIZE_VARIABLE, timed};

const FILES_VARIABLE: &str = "KEELSON_BENCH_FILES";
const FILE_SYSTEM_VARIABLE: &str = "KEELSON_BENCH_FILE_SYSTEM";
const FILE_SYSTEMS: [&str; 3] = ["ext4", "xfs", "btrfs"];
const DEFAULT_FILES: u64 = 1_000_000;
/// The kubelet copies a smaller volume even if it is unchanged.
const MIN_FILES: u64 = 10_000;
const FILES_PER_DIRECTORY: u64 = 1000;
/// A volume counts as unchanged only if its last backup began a minute after the last write.
const DATA_AGE: Duration = Duration::from_secs(62);
const SCHEDULED_BACKUP_TIMEOUT: Duration = Duration::from_secs(3600);
const CONFIG: &str = "apiVersion: config.keelson.dev/v1
kind: ClusterConfiguration
backup: {folder: DIRECTORY/backups, passphrase: benchmark, volumes: {interval: INTERVAL}}
";
const WORKLOAD: &str = "apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: disk}
provisioner: keelson.dev/node-folder
volumeBindingMode: WaitForFirstConsumer
parameters: {path: DIRECTORY/disk}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {storageClassName: disk, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Ti}}}
---
apiVersion: v1
kind: Pod
metadata: {name: user}
spec:
  containers:
  - name: user
    image: keelson.dev/web:1
    command:
    - sh
    - -c
    - |
      trap exit TERM
      while true; do
        read uptime idle < /proc/uptime
        test -e /data/write && echo $uptime >> /data/ticks
        sleep 0.02
      done
    volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
";

/// A file system on a loop device, until it is dropped.
struct LoopMount(PathBuf);

impl LoopMount {
    fn new(directory: &Path, kind: &str, size_mib: u64) -> Result<Self> {
        let image = directory.join("disk.img");
        let mount_point = directory.join("disk");
        File::create(&image)?.set_len(size_mib << 20)?;
        std::fs::create_dir(&mount_point)?;
        let mut mkfs = Command::new(format!("mkfs.{kind}"));
        timed(mkfs.args((kind == "ext4").then_some("-i4096")).arg(&image))?;
        timed(Command::new("mount").args(["-o", "loop"]).arg(image).arg(&mount_point))?;
        Ok(Self(mount_point))
    }
}

impl Drop for LoopMount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// A cluster with one volume in use. The fields are dropped in this order.
struct Fixture {
    cluster: Cluster,
    volume: PathBuf,
    _mount: LoopMount,
    directory: tempfile::TempDir,
}

impl Fixture {
    fn new(kind: &str, size_mib: u64, interval: &str) -> Result<Self> {
        testing::require_programs(&["restic", &format!("mkfs.{kind}")]);
        // A backup location cannot be in /tmp.
        let directory = tempfile::tempdir_in("/srv")?;
        let with_directory = |text: &str| text.replace("DIRECTORY", &directory.path().to_string_lossy());
        std::fs::create_dir(directory.path().join("backups"))?;
        let mount = LoopMount::new(directory.path(), kind, size_mib)?;
        let cluster = Cluster::with_config(&with_directory(&CONFIG.replace("INTERVAL", interval)));
        cluster
            .kubectl()
            .run_with("create --validate=false -f -", &with_directory(WORKLOAD));
        cluster
            .kubectl()
            .run("wait --for=condition=Ready pod/user --timeout=120s");
        let volume = PathBuf::from(cluster.kubectl().run("get pv -o jsonpath={.items[0].spec.local.path}"));
        Ok(Self {
            cluster,
            volume,
            _mount: mount,
            directory,
        })
    }

    /// Plain restic, with a repository of its own.
    fn restic(&self, action: &str) -> Command {
        let mut restic = Command::new("restic");
        restic
            .args([action, "--no-cache", "--repo"])
            .arg(self.directory.path().join("plain"));
        restic.env("RESTIC_PASSWORD", "benchmark");
        restic
    }

    fn last_backup(&self) -> serde_json::Value {
        let volumes = self.cluster.kubectl().run("get pv -o json");
        let volumes: serde_json::Value = serde_json::from_str(&volumes).unwrap_or_default();
        let status = volumes["items"][0]["metadata"]["annotations"]["keelson.dev/backup-status"].as_str();
        let status: serde_json::Value = serde_json::from_str(status.unwrap_or_default()).unwrap_or_default();
        status["lastGood"].clone()
    }

    /// The times in the pod's log, once it has two more than now. A pause counts only between two of them.
    fn wait_for_ticks(&self) -> Vec<f64> {
        let read = || -> Vec<f64> {
            let text = std::fs::read_to_string(self.volume.join("ticks")).unwrap_or_default();
            text.lines().filter_map(|line| line.parse().ok()).collect()
        };
        let before = read().len();
        poll("the pod writes its log", || {
            let ticks = read();
            (ticks.len() >= before + 2).then_some(ticks).ok_or_else(String::new)
        })
    }

    /// The CPU time of the kubelet and its restic processes, from one scheduled backup to the next that finds no change.
    fn unchanged_backup_cpu(&self) -> Result<Duration> {
        let kubelet = self.cluster.pid("node-1", "kubelet");
        let deadline = Instant::now() + SCHEDULED_BACKUP_TIMEOUT;
        let mut previous = self.last_backup();
        let mut cpu_before = None;
        loop {
            ensure!(
                Instant::now() < deadline,
                "no scheduled backup found the volume unchanged"
            );
            std::thread::sleep(Duration::from_secs(2));
            let last = self.last_backup();
            if last == previous {
                continue;
            }
            let cpu = process::cpu(kubelet)?;
            if let Some(before) = cpu_before
                .replace(cpu)
                .filter(|_| last["snapshot"] == previous["snapshot"])
            {
                return Ok(cpu - before);
            }
            previous = last;
        }
    }
}

pub fn measure() -> Result<()> {
    if let Ok(kind) = std::env::var(FILE_SYSTEM_VARIABLE) {
        ensure!(
            FILE_SYSTEMS.contains(&kind.as_str()),
            "{FILE_SYSTEM_VARIABLE} must be one of {FILE_SYSTEMS:?}"
        );
        return measure_small_files(&kind);
    }
    measure_large_file()?;
    FILE_SYSTEMS.into_iter().try_for_each(measure_small_files)
}

fn measure_small_files(kind: &str) -> Result<()> {
    let files = testing::env_number(FILES_VARIABLE, DEFAULT_FILES);
    ensure!(files >= MIN_FILES, "{FILES_VARIABLE} must be at least {MIN_FILES}");
    let fixture = Fixture::new(kind, files / 64 + 4096, "1m")?;
    // Outside the volume, so that no scheduled backup copies a part of them.
    let tree = fixture.volume.with_file_name("tree");
    for number in 0..files {
        let directory = tree.join((number / FILES_PER_DIRECTORY).to_string());
        if number.is_multiple_of(FILES_PER_DIRECTORY) {
            std::fs::create_dir_all(&directory)?;
        }
        File::create(directory.join(number.to_string()))?;
    }
    std::thread::sleep(DATA_AGE);
    std::fs::rename(tree, fixture.volume.join("tree"))?;

    timed(&mut fixture.restic("init"))?;
    timed(fixture.restic("backup").arg(&fixture.volume))?;
    let cpu_before = process::cpu(std::process::id())?;
    timed(fixture.restic("backup").arg(&fixture.volume))?;
    let restic_cpu = process::cpu(std::process::id())? - cpu_before;
    // The scheduled backups until now may be of the empty volume.
    timed(&mut fixture.cluster.volume_command(&["backup", "data"]))?;
    let unchanged_cpu = fixture.unchanged_backup_cpu()?;

    File::create(fixture.volume.join("write"))?;
    fixture.wait_for_ticks();
    let backup_time = timed(&mut fixture.cluster.volume_command(&["backup", "data"]))?;
    ensure!(
        fixture.last_backup()["isInconsistent"] != true,
        "the backup on {kind} is not of one instant"
    );
    let ticks = fixture.wait_for_ticks();
    let upload_start = uptime_at(fixture.last_backup()["time"].as_str().unwrap_or_default().parse()?)?;
    let (copying, uploading) = ticks.split_at(ticks.partition_point(|tick| *tick < upload_start));
    let longest_gap = |ticks: &[f64]| ticks.windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max);
    report::print(&BenchmarkResult {
        name: &format!("Volume backup of many files on {kind}"),
        method: format!(
            "{files} empty files ({FILES_VARIABLE}). The pause is the longest gap in a log that the pod writes 50 times \
             a second, until the upload starts. It includes waits for the disk and the CPU. The CPU time is the kubelet's and restic's in a minute with one scheduled backup. \
             The other program is a second `restic backup` of the volume itself."
        ),
        values: vec![
            Measurement::new("pause with a writer, s", longest_gap(copying), None),
            Measurement::new("longest gap during the upload, s", longest_gap(uploading), None),
            Measurement::new("whole backup with a writer, s", backup_time, None),
            Measurement::new(
                "unchanged volume, CPU s",
                unchanged_cpu.as_secs_f64(),
                Some(restic_cpu.as_secs_f64()),
            ),
        ],
    });
    Ok(())
}

/// In the seconds of `/proc/uptime`, which the pod logs.
fn uptime_at(time: Timestamp) -> Result<f64> {
    let text = std::fs::read_to_string("/proc/uptime")?;
    let uptime: f64 = text.split(' ').next().unwrap_or_default().parse()?;
    Ok(uptime - Timestamp::now().duration_since(time).as_secs_f64())
}

fn measure_large_file() -> Result<()> {
    let size_mib = testing::env_number(SIZE_VARIABLE, DEFAULT_SIZE_MIB);
    let fixture = Fixture::new("xfs", size_mib * 2 + 4096, "24h")?;
    let Fixture { cluster, volume, .. } = &fixture;
    // Random, because restic stores repeated data only once.
    let mut random = File::open("/dev/urandom")?.take(size_mib << 20);
    std::io::copy(&mut random, &mut File::create(volume.join("large"))?)?;
    nix::unistd::sync();

    let restic_time = timed(&mut fixture.restic("init"))? + timed(fixture.restic("backup").arg(volume))?;
    std::fs::remove_dir_all(fixture.directory.path().join("plain"))?;
    nix::unistd::sync();

    let kubelet = cluster.pid("node-1", "kubelet");
    let memory_before = process::peak(kubelet)?;
    let backup_time = timed(&mut cluster.volume_command(&["backup", "data"]))?;
    let added_memory = process::peak(kubelet)?.saturating_sub(memory_before) >> 20;
    report::print(&BenchmarkResult {
        name: "Volume backup",
        method: format!(
            "The first backup of one random file of {size_mib} MiB ({SIZE_VARIABLE}) on XFS, to a directory. \
             The other program is `restic init` and `restic backup` on the volume itself."
        ),
        values: vec![
            Measurement::new("whole backup, s", backup_time, Some(restic_time)),
            Measurement::new("kubelet's added peak, MiB", added_memory as f64, None),
        ],
    });
    Ok(())
}
