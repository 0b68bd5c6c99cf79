//! Volumes that the kubelet creates itself, and NFS volumes.

use super::support::FakeCluster;
use super::{kubelet, message, phase, pod, ready, restart_kubelet};
use api::Object as _;
use api::core::v1::{ConfigMap, PersistentVolume, PersistentVolumeClaim, Pod, Secret};
use kubelet_volumes::creation;
use kubelet_volumes::provisioned::ProvisionedVolume;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use serde_json::{Value, json};
use std::path::Path;

/// A claim that is bound to a volume of this specification.
pub fn bind(memory: &FakeCluster, claim: &str, volume: &str, spec: Value) -> anyhow::Result<PersistentVolume> {
    let mut object = json!({"metadata": {"name": volume,
        "annotations": {"pv.kubernetes.io/provisioned-by": "keelson.dev/node-folder", creation::TRACKED: "true"}}, "spec": {}});
    object["spec"] = spec;
    let object = PersistentVolume::from_value(object)?;
    let bound = json!({"metadata": {"name": claim, "uid": volume.trim_start_matches("pvc-")}, "spec": {"volumeName": volume}, "status": {"phase": "Bound"}});
    let bound = (PersistentVolumeClaim::from_value(bound)?, Some(object.clone()));
    memory.claims.lock().insert(claim.into(), bound);
    Ok(object)
}

/// The sizes in bytes of a file's loop devices.
fn devices(file: &Path) -> Vec<u64> {
    let entries = std::fs::read_dir("/sys/block").into_iter().flatten().flatten();
    let read = |path: std::path::PathBuf| std::fs::read_to_string(path).unwrap_or_default();
    entries
        .filter(|entry| Path::new(read(entry.path().join("loop/backing_file")).trim_end()) == file)
        .map(|entry| read(entry.path().join("size")).trim().parse().unwrap_or(0) * 512)
        .collect()
}

pub(super) fn is_terminal(pod: &Pod) -> bool {
    matches!(phase(pod), "Succeeded" | "Failed")
}

fn with_device(name: &str, command: &str) -> anyhow::Result<Pod> {
    let spec = json!({"restartPolicy": "Never", "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "main", "command": ["sh", "-c", command], "volumeDevices": [{"name": "disk", "devicePath": "/dev/disk"}]}],
        "volumes": [{"name": "disk", "persistentVolumeClaim": {"claimName": "disk"}}]});
    pod(name, spec)
}

#[tokio::test(flavor = "multi_thread")]
async fn file_is_attached_while_pods_use_it() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let file = node.deps.node.root.join("volumes/pvc-disk");
    let spec = |size: &str| {
        json!({"capacity": {"storage": size}, "volumeMode": "Block", "local": {"path": file},
            "persistentVolumeReclaimPolicy": "Delete"})
    };
    bind(&node.memory, "disk", "pvc-disk", spec("4Mi"))?;
    node.apply(with_device("writes", "echo -n kept > /dev/disk; sleep 1000")?);
    node.until("uid-writes", "readiness", ready).await?;
    assert_eq!(devices(&file), [4 << 20]);

    // After a restart, the kubelet knows the device's users and hands out the same device.
    node.stop();
    let node = restart_kubelet(&node).await?;
    let read =
        "until [ \"$(dd if=/dev/disk bs=4 count=1)\" = kept ]; do sleep 0.1; done; echo -n kept > /dev/termination-log";
    node.apply(with_device("reads", read)?);
    let over = node.until("uid-reads", "end", is_terminal).await?;
    assert_eq!(message(&over).as_deref(), Some("kept"), "{:#?}", over.status);
    node.delete("uid-reads", 1).await?;
    assert!(node.deps.volumes.is_used(&file));
    assert_eq!(devices(&file), [4 << 20], "the other pod has it still");

    let grown = bind(&node.memory, "disk", "pvc-disk", spec("8Mi"))?;
    let own = ProvisionedVolume::from_volume(&grown).ok_or_else(|| anyhow::anyhow!("it is the kubelet's"))?;
    own.apply_size()?;
    assert_eq!(devices(&file), [8 << 20]);

    node.apply(node.memory.pod("uid-writes"));
    node.delete("uid-writes", 1).await?;
    assert!(!node.deps.volumes.is_used(&file) && devices(&file).is_empty());
    own.remove()?;
    assert!(!file.exists());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_container_sees_the_current_config_map() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let map = |value: &str| ConfigMap::from_value(json!({"data": {"value": value}}));
    node.memory
        .config_maps
        .lock()
        .insert("settings".into(), map("wrong")?.into());
    // The first run fails once the optional Secret appears.
    let script = "grep right /settings/value && exit; until [ -e /late/key ]; do sleep 0.1; done; exit 1";
    let spec = json!({"restartPolicy": "OnFailure", "volumes": [
            {"name": "settings", "configMap": {"name": "settings"}},
            {"name": "late", "secret": {"secretName": "late", "optional": true}}],
        "containers": [{"name": "main", "command": ["sh", "-c", script], "volumeMounts": [
            {"name": "settings", "mountPath": "/settings"}, {"name": "late", "mountPath": "/late"}]}]});
    node.apply(pod("reads", spec)?);
    node.eventually("start", || node.event_message("reads", "Started").is_some())
        .await?;
    node.memory
        .config_maps
        .lock()
        .insert("settings".into(), map("right")?.into());
    let secret = Secret::from_value(json!({"data": {"key": "a2V5"}}))?;
    node.memory.secrets.lock().insert("late".into(), secret.into());
    let over = node.until("uid-reads", "end", is_terminal).await?;
    assert_eq!(json!(over.status)["containerStatuses"][0]["restartCount"], 1);
    node.delete("uid-reads", 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn api_backed_volumes_are_read_only() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let map = ConfigMap::from_value(json!({"data": {"app.conf": "a", "passwd": "root:x:0:0::/:/bin/sh"}}))?;
    node.memory.config_maps.lock().insert("settings".into(), map.into());
    let secret = Secret::from_value(json!({"data": {"key": "a2V5"}}))?;
    node.memory.secrets.lock().insert("login".into(), secret.into());
    // Files and directories, including the runtime's own, are mounted inside read-only volumes.
    let script = "set -e; ! touch /etc/new; ! touch /login/new; ! touch /facts/new; ! rm /login/..data; \
        test $(cat /login/one.conf) = a; touch /login/scratch/new; test $(cat /etc/hostname) = reads; grep -q reads /etc/hosts; \
        test $(stat -Lc %a:%g /login/key) = 440:7; test $(id -u):$(id -g) = 0:5; touch /part/new; \
        test $(stat -c %a /part) = 2777; echo -n well > /dev/termination-log";
    let spec = json!({"restartPolicy": "Never", "securityContext": {"fsGroup": 7, "runAsGroup": 5}, "volumes": [
            {"name": "etc", "configMap": {"name": "settings"}}, {"name": "scratch", "emptyDir": {}},
            {"name": "login", "secret": {"secretName": "login", "defaultMode": 0o400}},
            {"name": "facts", "downwardAPI": {"items": [{"path": "name", "fieldRef": {"fieldPath": "metadata.name"}}]}}],
        "containers": [{"name": "main", "command": ["sh", "-c", script], "volumeMounts": [
            {"name": "etc", "mountPath": "/etc"}, {"name": "facts", "mountPath": "/facts"}, {"name": "login", "mountPath": "/login"},
            {"name": "etc", "mountPath": "/login/one.conf", "subPath": "app.conf"},
            {"name": "scratch", "mountPath": "/login/scratch"}, {"name": "scratch", "mountPath": "/part", "subPath": "a/part"}]}]});
    node.apply(pod("reads", spec)?);
    let over = node.until("uid-reads", "end", is_terminal).await?;
    assert_eq!(message(&over).as_deref(), Some("well"), "{:#?}", over.status);
    node.delete("uid-reads", 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn nfs_export_is_mounted_per_pod() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let export = json!({"capacity": {"storage": "1Gi"}, "mountOptions": ["soft", "retry=0"],
        "nfs": {"server": "127.0.0.1", "path": "/nothing"}});
    bind(&node.memory, "share", "share", export)?;
    let with_share = |name: &str, command: &str| {
        let spec = json!({"restartPolicy": "Never", "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "main", "command": ["sh", "-c", command], "volumeMounts": [{"name": "v", "mountPath": "/data"}]}],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "share"}}]});
        pod(name, spec)
    };
    node.apply(with_share("waits", "true")?);
    node.eventually("event", || node.event_message("waits", "FailedMount").is_some())
        .await?;
    let event_message = node.event_message("waits", "FailedMount").unwrap_or_default();
    let expected = "MountVolume.SetUp failed for volume \"v\" : mount failed: exit status ";
    assert!(event_message.starts_with(expected), "{event_message}");
    assert!(
        event_message.contains("Mounting arguments: -t nfs -o soft,retry=0 127.0.0.1:/nothing /"),
        "{event_message}"
    );
    node.delete("uid-waits", 1).await?;

    // A mount made by an earlier kubelet is reused, and unmounted with the pod.
    let data = node.deps.node.root.join("data");
    std::fs::create_dir(&data)?;
    std::fs::write(data.join("file"), "kept")?;
    let mount_point = |uid: &str| {
        let pod = node.deps.volumes.pod_directory(uid);
        pod.join("volumes/kubernetes.io~nfs/share")
    };
    let first = mount_point("uid-reads");
    std::fs::create_dir_all(&first)?;
    mount(Some(&data), &first, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    node.apply(with_share("reads", "cat /data/file > /dev/termination-log")?);
    let over = node.until("uid-reads", "end", is_terminal).await?;
    assert_eq!(message(&over).as_deref(), Some("kept"), "{:#?}", over.status);
    node.delete("uid-reads", 1).await?;
    assert!(!first.exists() && data.join("file").exists());

    // A mount that completes after the pod is gone also keeps its data.
    let late = mount_point("uid-late");
    std::fs::create_dir_all(&late)?;
    mount(Some(&data), &late, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    node.deps.volumes.tear_down("uid-late").await?;
    assert!(!late.exists() && data.join("file").exists());
    // The path is no longer a mount point.
    assert!(umount2(&first, MntFlags::MNT_DETACH).is_err());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn gid_annotation_adds_a_group() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let directory = tempfile::tempdir()?;
    let mut volume = bind(
        &node.memory,
        "data",
        "data",
        json!({"hostPath": {"path": directory.path()}}),
    )?;
    volume.metadata.annotations = Some([("pv.beta.kubernetes.io/gid".to_owned(), "4321".to_owned())].into());
    node.memory
        .claims
        .lock()
        .entry("data".into())
        .and_modify(|bound| bound.1 = Some(volume));
    let spec = json!({"restartPolicy": "Never", "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}],
        "containers": [{"name": "main", "command": ["sh", "-c", "id -G > /dev/termination-log"],
            "volumeMounts": [{"name": "v", "mountPath": "/data"}]}]});
    node.apply(pod("groups", spec)?);
    let over = node.until("uid-groups", "end", is_terminal).await?;
    assert_eq!(message(&over).as_deref(), Some("0 4321\n"));
    node.delete("uid-groups", 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn new_pods_and_restarted_containers_get_current_config_maps() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let change = |cached: &str, current: &str| {
        let memory = &node.memory;
        for (maps, color) in [(&memory.cached_config_maps, cached), (&memory.config_maps, current)] {
            let map = ConfigMap::from_value(json!({"data": {"color": color}})).unwrap();
            maps.lock().insert("paint".into(), map.into());
        }
    };
    let expecting = |color: &str, policy: &str| {
        let script = format!("test $(cat /color)-$color = {color}-{color}");
        let container = json!({"name": "main", "command": ["sh", "-c", script],
            "envFrom": [{"configMapRef": {"name": "paint"}}],
            "volumeMounts": [{"name": "paint", "mountPath": "/color", "subPath": "color"}]});
        let volumes = json!([{"name": "paint", "configMap": {"name": "paint"}}]);
        pod(
            color,
            json!({"restartPolicy": policy, "containers": [container], "volumes": volumes}),
        )
    };
    change("red", "tan");
    node.apply(expecting("tan", "Never")?);
    assert_eq!(phase(&node.until("uid-tan", "end", is_terminal).await?), "Succeeded");

    node.apply(expecting("blue", "OnFailure")?);
    node.until("uid-blue", "start", |pod| phase(pod) == "Running").await?;
    change("tan", "blue");
    node.until("uid-blue", "restart", is_terminal).await?;
    node.delete("uid-tan", 1).await?;
    node.delete("uid-blue", 1).await
}
