//! `keelson volume backup` on a file system with reflinks, next to plain restic.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use integration_tests::Cluster;

use crate::process;
use crate::report::{self, BenchmarkResult, Measurement};
use crate::volume_move::{DEFAULT_SIZE_MIB, SIZE_VARIABLE, timed};

const CONFIG: &str = "apiVersion: config.keelson.dev/v1
kind: ClusterConfiguration
backup: {folder: DIRECTORY/backups, passphrase: benchmark, volumes: {}}
";
const WORKLOAD: &str = "apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: xfs}
provisioner: keelson.dev/node-folder
volumeBindingMode: WaitForFirstConsumer
parameters: {path: DIRECTORY/xfs}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {storageClassName: xfs, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Ti}}}
---
apiVersion: v1
kind: Pod
metadata: {name: user}
spec:
  containers: [{name: user, image: 'keelson.dev/web:1', volumeMounts: [{name: data, mountPath: /data}]}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
";

/// XFS on a loop device, until it is dropped.
struct XfsMount(PathBuf);

impl XfsMount {
    fn new(directory: &Path, size_mib: u64) -> Result<Self> {
        let image = directory.join("xfs.img");
        let mount_point = directory.join("xfs");
        File::create(&image)?.set_len(size_mib << 20)?;
        std::fs::create_dir(&mount_point)?;
        timed(Command::new("mkfs.xfs").arg(&image))?;
        timed(Command::new("mount").args(["-o", "loop"]).arg(image).arg(&mount_point))?;
        Ok(Self(mount_point))
    }
}

impl Drop for XfsMount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

pub fn measure() -> Result<()> {
    testing::require_programs(&["restic", "mkfs.xfs"]);
    let size_mib = testing::env_number(SIZE_VARIABLE, DEFAULT_SIZE_MIB);
    // A backup location cannot be in /tmp.
    let directory = tempfile::tempdir_in("/srv")?;
    let with_directory = |text: &str| text.replace("DIRECTORY", &directory.path().to_string_lossy());
    let _mount = XfsMount::new(directory.path(), size_mib * 2 + 4096)?;
    let cluster = Cluster::with_config(&with_directory(CONFIG));
    let kubectl = cluster.kubectl();
    kubectl.run_with("create --validate=false -f -", &with_directory(WORKLOAD));
    kubectl.run("wait --for=condition=Ready pod/user --timeout=120s");
    let volume = PathBuf::from(kubectl.run("get pv -o jsonpath={.items[0].spec.local.path}"));
    // Random, because restic stores repeated data only once.
    let mut random = File::open("/dev/urandom")?.take(size_mib << 20);
    std::io::copy(&mut random, &mut File::create(volume.join("large"))?)?;
    nix::unistd::sync();

    let repository = directory.path().join("plain");
    let restic = |action: &str| {
        let mut restic = Command::new("restic");
        restic.args([action, "--no-cache", "--repo"]).arg(&repository);
        restic.env("RESTIC_PASSWORD", "benchmark");
        restic
    };
    let restic_time = timed(&mut restic("init"))? + timed(restic("backup").arg(&volume))?;
    std::fs::remove_dir_all(&repository)?;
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
