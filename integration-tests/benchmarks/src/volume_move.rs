//! `keelson volume move` between two nodes of a local cluster, next to rsync.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use integration_tests::{Cluster, poll};

use crate::process;
use crate::report::{self, BenchmarkResult, Measurement};

pub const SIZE_VARIABLE: &str = "KEELSON_BENCH_VOLUME_MIB";
pub const DEFAULT_SIZE_MIB: u64 = 5120;
/// Like the segments of a PostgreSQL table.
const FILE_COUNT: u64 = 5;
/// The kubelet compares a file again if it was read within a minute of a change.
const DATA_AGE: Duration = Duration::from_secs(61);
/// Ten times a second, the pod changes a large file and records the host's uptime.
const WORKLOAD: &str = "apiVersion: apps/v1
kind: StatefulSet
metadata: {name: writer}
spec:
  serviceName: writer
  selector: {matchLabels: {app: writer}}
  template:
    metadata: {labels: {app: writer}}
    spec:
      containers:
      - name: writer
        image: keelson.dev/web:1
        command:
        - sh
        - -c
        - |
          trap exit TERM
          while true; do
            read uptime idle < /proc/uptime
            echo $uptime >> /data/ticks
            test -e /data/ready && echo $uptime 1<> /data/file-0
            sleep 0.1
          done
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Ti}}}
";

pub fn measure() -> Result<()> {
    testing::require_programs(&["rsync"]);
    let size_mib = testing::env_number(SIZE_VARIABLE, DEFAULT_SIZE_MIB);
    let cluster = Cluster::start(2, 1);
    let kubectl = cluster.kubectl();
    kubectl.run_with("create --validate=false -f -", WORKLOAD);
    kubectl.run("rollout status statefulset/writer --timeout=120s");
    let source = kubectl.run("get pod writer-0 -o jsonpath={.spec.nodeName}");
    let target = if source == "node-1" { "node-2" } else { "node-1" };
    let volume_path = || kubectl.run("get pv -o jsonpath={.items[-1].spec.local.path}");
    let path = volume_path();
    fill(Path::new(&path), size_mib)?;
    std::thread::sleep(DATA_AGE);

    let copy = cluster.dir().join("rsync");
    let mut rsync = Command::new("rsync");
    let rsync_time = timed(rsync.args(["-aHAXS", "--fsync", &path]).arg(&copy))?;
    std::fs::remove_dir_all(&copy)?;
    nix::unistd::sync();

    let kubelets = [cluster.pid(&source, "kubelet"), cluster.pid(target, "kubelet")];
    let peak_memory = || kubelets.into_iter().map(process::peak).sum::<Result<u64>>();
    let memory_before = peak_memory()?;
    let ticks_before = read_ticks(&path)?.len();
    let move_time = timed(&mut cluster.volume_command(&["move", "data-writer-0", "--to", target]))?;
    kubectl.run("wait --for=condition=Ready pod/writer-0 --timeout=120s");
    let path = volume_path();
    let ticks_at_start = read_ticks(&path)?.len();
    let ticks = poll("the pod writes on the target", || {
        let ticks = read_ticks(&path).map_err(|error| error.to_string())?;
        (ticks.len() > ticks_at_start).then_some(ticks).ok_or_else(String::new)
    });
    let added_memory = peak_memory()?.saturating_sub(memory_before) >> 20;
    let gaps = ticks[ticks_before..].windows(2).map(|pair| pair[1] - pair[0]);

    report::print(&BenchmarkResult {
        name: "Volume move",
        method: format!(
            "{size_mib} MiB ({SIZE_VARIABLE}) in {FILE_COUNT} files, one of which the pod keeps changing. \
             The other program is a local `rsync -aHAXS --fsync`, without network or encryption."
        ),
        values: vec![
            Measurement::new("whole move, s", move_time, Some(rsync_time)),
            Measurement::new("pod stopped, s", gaps.fold(0.0, f64::max), None),
            Measurement::new("kubelets' added peak, MiB", added_memory as f64, None),
        ],
    });
    Ok(())
}

fn fill(volume: &Path, size_mib: u64) -> Result<()> {
    let mut mebibyte = vec![0; 1 << 20];
    File::open("/dev/urandom")?.read_exact(&mut mebibyte)?;
    for index in 0..FILE_COUNT {
        let mut file = File::create(volume.join(format!("file-{index}")))?;
        for _ in 0..size_mib / FILE_COUNT {
            file.write_all(&mebibyte)?;
        }
        file.sync_all()?;
    }
    Ok(std::fs::write(volume.join("ready"), "")?)
}

/// In seconds.
pub fn timed(command: &mut Command) -> Result<f64> {
    let started = Instant::now();
    let status = command.stdout(Stdio::null()).status()?;
    ensure!(status.success(), "{command:?}: {status}");
    Ok(started.elapsed().as_secs_f64())
}

fn read_ticks(volume: &str) -> Result<Vec<f64>> {
    let text = std::fs::read_to_string(Path::new(volume).join("ticks"))?;
    Ok(text.lines().filter_map(|line| line.parse().ok()).collect())
}
