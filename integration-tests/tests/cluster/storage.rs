//! PersistentVolumeClaims, their volumes and their data.

use integration_tests::{Cluster, poll};

use crate::{has, namespace};

const DATABASE: &str = r#"
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  replicas: 2
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      securityContext: {runAsUser: 1000}
      containers:
      - name: db
        image: "keelson.dev/web:1"
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: 1Gi}}
"#;

const STATIC_VOLUME: &str = r#"
apiVersion: v1
kind: PersistentVolume
metadata: {name: by-hand}
spec:
  capacity: {storage: 2Gi}
  accessModes: [ReadWriteOnce]
  storageClassName: hand
  hostPath: {path: /tmp}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: small}
spec:
  accessModes: [ReadWriteOnce]
  storageClassName: hand
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Pod
metadata: {name: lost}
spec:
  containers: [{name: c, image: "keelson.dev/web:1"}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: nowhere}}]
"#;

const DEVICE: &str = r#"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: disk}
spec:
  accessModes: [ReadWriteOnce]
  volumeMode: Block
  resources: {requests: {storage: 8Mi}}
---
apiVersion: v1
kind: Pod
metadata: {name: raw}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: raw
    image: "keelson.dev/web:1"
    volumeDevices: [{name: disk, devicePath: /dev/disk}]
  volumes: [{name: disk, persistentVolumeClaim: {claimName: disk}}]
"#;

/// A recyclable volume in this directory, and a PVC for it.
const RECYCLED_VOLUME: &str = r#"
apiVersion: v1
kind: PersistentVolume
metadata: {name: again}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  storageClassName: again
  persistentVolumeReclaimPolicy: Recycle
  hostPath: {path: FOLDER}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: first}
spec:
  accessModes: [ReadWriteOnce]
  storageClassName: again
  resources: {requests: {storage: 1Gi}}
"#;

/// Raw block devices and recycled volumes.
pub fn devices(cluster: &Cluster) {
    let kubectl = cluster.kubectl();
    let n = namespace(cluster, "devices");
    let k = |line: &str| kubectl.run(&format!("-n {n} {line}"));
    kubectl.run_with(&format!("apply -n {n} -f -"), DEVICE);
    k("wait --for=condition=Ready pod/raw --timeout=60s");
    k("exec raw -- sh -c 'echo kept > /dev/disk'");
    assert_eq!(k("exec raw -- head -n 1 /dev/disk").trim(), "kept");
    k(r#"patch pvc disk -p '{"spec":{"resources":{"requests":{"storage":"16Mi"}}}}'"#);
    poll("the device has grown", || {
        let size = k("exec raw -- sh -c 'wc -c < /dev/disk'");
        if size.trim() == (16 << 20).to_string() {
            Ok(())
        } else {
            Err(size)
        }
    });
    k("delete pod raw");

    // The record that the volume existed is in the cluster, not on the node's disk.
    let condition = k(r#"get pvc disk -o 'jsonpath={.status.conditions[?(@.type!="Unused")].type}'"#);
    assert_eq!(condition, "keelson.dev/VolumeCreated");
    let volume = k("get pvc disk -o jsonpath={.spec.volumeName}");
    has(
        &k(&format!("get pv {volume} -o yaml")),
        &["keelson.dev/tracks-volume-creation"],
    );
    k("delete pvc disk");

    let directory = cluster.dir().join("again");
    std::fs::create_dir(&directory).expect("make a folder");
    std::fs::create_dir(directory.join("in")).expect("make a folder");
    std::fs::write(directory.join("in/file"), "of the first").expect("write a file");
    let volume = RECYCLED_VOLUME.replace("FOLDER", &directory.display().to_string());
    kubectl.run_with(&format!("apply -n {n} -f -"), &volume);
    let phase = |wanted: &str| {
        poll(wanted, || {
            let found = kubectl.run("get pv again -o jsonpath={.status.phase}");
            if found == wanted { Ok(()) } else { Err(found) }
        });
    };
    phase("Bound");
    k("delete pvc first");
    phase("Available");
    assert_eq!(std::fs::read_dir(&directory).expect("the folder").count(), 0);
    kubectl.run("delete pv again");
    poll("no device is left", || {
        let left = kubectl.run("get pv --no-headers");
        if left.contains("pvc-") { Err(left) } else { Ok(()) }
    });
    kubectl.run(&format!("delete namespace {n}"));
}

/// A database keeps its data when its pod is deleted, and leaves nothing behind when its PVCs are.
pub fn claims(cluster: &Cluster) {
    let kubectl = cluster.kubectl();
    let n = namespace(cluster, "storage");
    let k = |line: &str| kubectl.run(&format!("-n {n} {line}"));
    has(&k("get storageclass"), &["standard (default)", "WaitForFirstConsumer"]);
    kubectl.run_with(&format!("apply -n {n} -f -"), DATABASE);
    k("rollout status statefulset/db --timeout=90s");
    has(&k("get pvc"), &["data-db-0", "data-db-1", "Bound", "1Gi", "standard"]);
    let node = || k("get pod db-0 -o jsonpath={.spec.nodeName}");
    let before = node();
    k("exec db-0 -- sh -c 'echo kept > /data/file'");
    k("delete pod db-0");
    poll("the pod has its data again", || {
        let output = kubectl.call(&format!("exec db-0 -n {n} -- cat /data/file"));
        if output.out == "kept\n" {
            Ok(())
        } else {
            Err(output.err)
        }
    });
    assert_eq!(node(), before, "it follows its volume");

    kubectl.run_with(&format!("apply -n {n} -f -"), STATIC_VOLUME);
    poll("the claim has the volume that was made by hand", || {
        let claim = k("get pvc small");
        if claim.contains("Bound") { Ok(()) } else { Err(claim) }
    });
    poll("a pod without its claim says so", || {
        let events = k("get events --field-selector involvedObject.name=lost");
        let why = "persistentvolumeclaim \"nowhere\" not found";
        if events.contains(why) { Ok(()) } else { Err(events) }
    });

    k(r#"patch pvc data-db-0 -p '{"spec":{"resources":{"requests":{"storage":"2Gi"}}}}'"#);
    poll("the claim has what it asks for now", || {
        let claim = k("get pvc data-db-0");
        if claim.contains("2Gi") { Ok(()) } else { Err(claim) }
    });

    let volume = k("get pvc data-db-0 -o jsonpath={.spec.volumeName}");
    let directory = kubectl.run(&format!("get pv {volume} -o jsonpath={{.spec.local.path}}"));
    assert!(std::path::Path::new(&directory).join("file").exists(), "{directory}");
    // A lost directory is not replaced by an empty one.
    let aside = format!("{directory}.aside");
    std::fs::rename(&directory, &aside).expect("move the directory");
    k("delete pod db-0");
    poll("the pod reports its missing data", || {
        let events = k("get events --field-selector reason=FailedMount");
        let is_reported = events.contains(&format!("{directory} does not exist"));
        if is_reported { Ok(()) } else { Err(events) }
    });
    std::fs::rename(&aside, &directory).expect("move the directory back");
    k("wait --for=condition=Ready pod/db-0 --timeout=90s");
    assert_eq!(k("exec db-0 -- cat /data/file"), "kept\n");

    k("delete statefulset db");
    k("delete pvc --all");
    poll("the volumes and their data are gone", || {
        let left = kubectl.run("get pv --no-headers");
        let gone = !left.contains("pvc-") && !std::path::Path::new(&directory).exists();
        if gone { Ok(()) } else { Err(left) }
    });
    has(&kubectl.run("get pv by-hand"), &["Released", "Retain"]);
    kubectl.run("delete pv by-hand");
    kubectl.run(&format!("delete namespace {n}"));
}
