//! `local` volumes and those of the built-in provisioner: their bind mounts, `fsGroup`, and lost data.

use super::support::TestKubelet;
use super::volumes::bind;
use super::{kubelet, message, phase, pod, ready, restart_kubelet};
use api::core::v1::Pod;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

const NONE: Option<&str> = None;
/// The group and mode of a database's file.
const PRIVATE: (u32, u32) = (999, 0o600);

/// A pod with the claim `data` at `/data`.
fn pod_with_claim(name: &str, group: u32, read_only: bool, command: &str) -> anyhow::Result<Pod> {
    let container = json!({"name": "main", "command": ["sh", "-c", command], "volumeMounts": [{"name": "v", "mountPath": "/data"}]});
    let spec = json!({"restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "securityContext": {"fsGroup": group},
        "containers": [container], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data", "readOnly": read_only}}]});
    pod(name, spec)
}

/// Runs a pod to completion, deletes it, and returns its output.
async fn run(node: &TestKubelet, name: &str, group: u32, read_only: bool, command: &str) -> anyhow::Result<String> {
    node.apply(pod_with_claim(
        name,
        group,
        read_only,
        &format!("({command}) > /dev/termination-log"),
    )?);
    finish(node, name).await
}

async fn finish(node: &TestKubelet, name: &str) -> anyhow::Result<String> {
    let uid = format!("uid-{name}");
    let over = node
        .until(&uid, "end", |pod| matches!(phase(pod), "Succeeded" | "Failed"))
        .await?;
    node.delete(&uid, 1).await?;
    Ok(message(&over).unwrap_or_default())
}

fn local(path: &Path) -> Value {
    json!({"capacity": {"storage": "1Mi"}, "local": {"path": path}})
}

fn ownership(path: &Path) -> anyhow::Result<(u32, u32)> {
    let metadata = fs::metadata(path)?;
    Ok((metadata.gid(), metadata.mode() & 0o7777))
}

fn write_private(file: &Path) -> anyhow::Result<()> {
    fs::write(file, "kept")?;
    std::os::unix::fs::chown(file, None, Some(PRIVATE.0))?;
    Ok(fs::set_permissions(file, fs::Permissions::from_mode(PRIVATE.1))?)
}

/// The paths that a backup agent finds at `pods/<uid>/volumes/*/<volume>`.
fn matches(node: &TestKubelet, uid: &str, volume: &str) -> Vec<PathBuf> {
    let kinds = fs::read_dir(node.deps.volumes.pod_directory(uid).join("volumes"));
    let paths = kinds
        .into_iter()
        .flatten()
        .flatten()
        .map(|kind| kind.path().join(volume));
    paths.filter(|path| path.exists()).collect()
}

fn target(node: &TestKubelet, uid: &str, volume: &str) -> PathBuf {
    let pod = node.deps.volumes.pod_directory(uid);
    pod.join("volumes/kubernetes.io~local-volume").join(volume)
}

#[tokio::test(flavor = "multi_thread")]
async fn fs_group_skips_shared_and_read_only_volumes() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let data = node.deps.node.root.join("data/pvc-db");
    let file = data.join("file");
    bind(&node.memory, "data", "pvc-db", local(&data))?;
    node.apply(pod_with_claim("db", 999, false, "sleep 1000")?);
    node.until("uid-db", "readiness", ready).await?;
    assert_eq!(ownership(&data)?, (999, 0o2777));
    write_private(&file)?;
    assert_eq!(matches(&node, "uid-db", "pvc-db"), [target(&node, "uid-db", "pvc-db")]);
    assert_eq!(
        fs::read_to_string(target(&node, "uid-db", "pvc-db").join("file"))?,
        "kept"
    );

    // The new kubelet does not know the database pod yet.
    node.stop();
    let node = restart_kubelet(&node).await?;
    assert!(node.deps.volumes.is_used(&data));
    assert_eq!(run(&node, "writer", 2000, false, "cat /data/file").await?, "kept");
    assert_eq!(ownership(&file)?, PRIVATE);
    assert!(node.event_message("writer", "AlreadyMountedVolume").is_some());

    node.apply(node.memory.pod("uid-db"));
    node.delete("uid-db", 1).await?;
    assert!(!node.deps.volumes.is_used(&data) && !node.deps.volumes.pod_directory("uid-db").exists());
    assert_eq!(run(&node, "backup", 2000, true, "cat /data/file").await?, "kept");
    assert_eq!(ownership(&file)?, PRIVATE);
    assert_eq!(run(&node, "successor", 2000, false, "cat /data/file").await?, "kept");
    assert_eq!(ownership(&file)?, (2000, 0o660));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn upgrade_mounts_the_volume_of_a_running_pod_and_changes_no_file() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let data = node.deps.node.root.join("data/pvc-db");
    bind(&node.memory, "data", "pvc-db", local(&data))?;
    node.apply(pod_with_claim("db", 999, false, "sleep 1000")?);
    node.until("uid-db", "readiness", ready).await?;
    node.stop();
    write_private(&data.join("file"))?;

    // The state that the previous release leaves for a running pod.
    let (directory, mounted) = (
        node.deps.volumes.pod_directory("uid-db"),
        target(&node, "uid-db", "pvc-db"),
    );
    umount2(&mounted, MntFlags::MNT_DETACH)?;
    fs::remove_dir(&mounted)?;
    fs::rename(
        directory.join("volume-groups"),
        directory.join("volumes/keelson.dev~group"),
    )?;
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    fs::write(
        directory.join("volumes.json"),
        json!({"boot": boot, "places": {"v": data}}).to_string(),
    )?;

    let node = restart_kubelet(&node).await?;
    assert_eq!(run(&node, "early", 2000, false, "cat /data/file").await?, "kept");
    node.apply(node.memory.pod("uid-db"));
    node.eventually("bind mount", || mounted.join("file").exists()).await?;
    assert_eq!(matches(&node, "uid-db", "pvc-db"), [mounted]);
    assert_eq!(ownership(&data.join("file"))?, PRIVATE);
    node.delete("uid-db", 1).await?;
    assert_eq!(fs::read_to_string(data.join("file"))?, "kept");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn symlinked_volume_gets_its_options_and_cleanup_preserves_data_and_submounts() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let root = &node.deps.node.root;
    let (disk, link, inner) = (root.join("disk"), root.join("link"), root.join("disk/inner"));
    fs::create_dir(&disk)?;
    mount(Some("tmpfs"), &disk, Some("tmpfs"), MsFlags::MS_NOSUID, NONE)?;
    // Shared propagation, as under systemd.
    mount(NONE, &disk, NONE, MsFlags::MS_SHARED, NONE)?;
    fs::create_dir(&inner)?;
    mount(Some("tmpfs"), &inner, Some("tmpfs"), MsFlags::empty(), NONE)?;
    fs::write(inner.join("file"), "kept")?;
    fs::write(disk.join("large"), vec![1; 4 << 20])?;
    std::os::unix::fs::symlink(&disk, &link)?;
    let mut spec = local(&link);
    spec["mountOptions"] = json!(["noexec", "discard"]);
    bind(&node.memory, "data", "by-hand", spec)?;

    let output = run(
        &node,
        "reads",
        7,
        false,
        "cat /data/inner/file; grep ' /data ' /proc/mounts",
    )
    .await?;
    assert!(
        output.starts_with("kept") && output.contains("nosuid,noexec"),
        "{output}"
    );
    assert_eq!(ownership(&disk.join("large"))?.0, 7);
    assert!(
        node.event_message("reads", "UnsupportedMountOption")
            .is_some_and(|text| text.contains("discard"))
    );

    node.apply(pod_with_claim("orphan", 7, false, "sleep 1000")?);
    let running = std::sync::Arc::new(node.until("uid-orphan", "readiness", ready).await?);
    node.stats.disks.measure_pod(&running, jiff::SignedDuration::ZERO).await;
    let used = node.stats.disks.get("uid-orphan").map(|disk| disk.ephemeral().bytes);
    assert!(used.is_some_and(|bytes| bytes < 1 << 20), "{used:?}");

    // Orphan cleanup, in a kubelet whose root directory is a symlink.
    let alias = root.join("alias");
    std::os::unix::fs::symlink(root, &alias)?;
    let volumes = kubelet_volumes::NodeVolumes::new(
        &alias,
        node.memory.clone(),
        node.deps.runtime.clone(),
        node.deps.metrics.clone(),
    );
    volumes.tear_down("uid-orphan").await?;
    assert!(!node.deps.volumes.pod_directory("uid-orphan").exists());
    assert!(disk.join("large").exists() && inner.join("file").exists());
    node.delete("uid-orphan", 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_volume_is_rejected_until_explicitly_recreated() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let disk = node.deps.node.root.join("data");
    let data = disk.join("pvc-db");
    bind(&node.memory, "data", "pvc-db", local(&data))?;

    node.memory.refused.lock().insert("record data".into());
    node.apply(pod_with_claim("first", 7, false, "echo > /data/file")?);
    node.eventually("event", || node.event_message("first", "FailedMount").is_some())
        .await?;
    assert!(!data.join("file").exists(), "no data without the record");
    node.memory.refused.lock().clear();
    finish(&node, "first").await?;
    assert!(data.join("file").exists());

    fs::remove_dir_all(&disk)?;
    node.apply(pod_with_claim(
        "second",
        7,
        false,
        "echo -n \"[$(ls /data)]\" > /dev/termination-log",
    )?);
    node.eventually("event", || node.event_message("second", "FailedMount").is_some())
        .await?;
    let event = node.event_message("second", "FailedMount").unwrap_or_default();
    assert!(
        event.contains(&format!("`mkdir -p -m 0777 {}`", data.display())),
        "{event}"
    );
    assert!(!disk.exists());
    fs::create_dir_all(&data)?;
    assert_eq!(finish(&node, "second").await?, "[]");
    Ok(())
}

/// A loop device, detached on drop.
struct TestDevice(String);

impl TestDevice {
    fn losetup(arguments: &[&str]) -> anyhow::Result<String> {
        let output = std::process::Command::new("losetup").args(arguments).output()?;
        anyhow::ensure!(output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }
}

impl Drop for TestDevice {
    fn drop(&mut self) {
        let _ = Self::losetup(&["--detach", &self.0]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn device_is_formatted_only_while_it_is_empty() -> anyhow::Result<()> {
    testing::require_programs(&["losetup", "blkid", "mkfs.ext4"]);
    let (containerd, node) = kubelet().await?;
    let file = containerd.directory.path().join("disk");
    fs::File::create(&file)?.set_len(16 << 20)?;
    let device = TestDevice(TestDevice::losetup(&["--find", "--show", &file.to_string_lossy()])?);
    let spec = |fs_type: &str| json!({"capacity": {"storage": "16Mi"}, "local": {"path": device.0, "fsType": fs_type}});
    bind(&node.memory, "data", "disk", spec("ext4"))?;
    let command = "echo -n kept > /data/file; stat -c %g /data/file";
    assert_eq!(run(&node, "writer", 2000, false, command).await?, "2000\n");

    bind(&node.memory, "data", "disk", spec("xfs"))?;
    node.apply(pod_with_claim("mismatch", 2000, false, "true")?);
    let is_refused = || {
        node.event_message("mismatch", "FailedMount")
            .is_some_and(|it| it.contains("contains ext4, not xfs"))
    };
    node.eventually("refusal", is_refused).await?;
    node.delete("uid-mismatch", 1).await?;

    bind(&node.memory, "data", "disk", spec(""))?;
    assert_eq!(run(&node, "reader", 2000, true, "cat /data/file").await?, "kept");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn claim_gets_the_raised_capacity_of_its_volume() -> anyhow::Result<()> {
    let (containerd, node) = kubelet().await?;
    let data = containerd.directory.path().join("data");
    fs::create_dir(&data)?;
    bind(&node.memory, "data", "directory", local(&data))?;
    if let Some((claim, _)) = node.memory.claims.lock().get_mut("data") {
        claim.status.get_or_insert_default().capacity = serde_json::from_value(json!({"storage": "1Ki"}))?;
    }
    run(&node, "user", 2000, false, "true").await?;
    let status = json!(node.memory.claims.lock()["data"].0.status);
    assert_eq!(status["capacity"]["storage"], "1Mi");
    Ok(())
}
