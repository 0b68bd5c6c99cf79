//! Clones and snapshots of the default StorageClass. The ecosystem tests use upstream's CRDs and snapshot controller.

use integration_tests::{Cluster, poll};
use serde_json::{Value, json};

use crate::namespace;

const GROUP: &str = "snapshot.storage.k8s.io";
/// At every instant, `a` has as many lines as `b`, or one more.
const WRITER: &str = "echo kept > /dev/disk; cd /data; while [ ! -e stop ]; do echo >> a; echo >> b; done; sleep 1000";

fn definition(kind: &str, plural: &str, scope: &str) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{GROUP}"), "labels": {"test": "snapshots"},
            "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {"group": GROUP, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": [
            {"name": "v1", "served": true, "storage": true, "schema": schema, "subresources": {"status": {}}}]}})
}

fn claim(name: &str, mode: &str, size: &str, source: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": {
        "accessModes": ["ReadWriteOnce"], "volumeMode": mode, "resources": {"requests": {"storage": size}},
        "dataSource": source}})
}

/// Uses the claims NAME and NAME-disk.
fn pod(name: &str, script: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
        "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "c", "image": "keelson.dev/web:1", "command": ["sh", "-c", script],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
            "volumeDevices": [{"name": "disk", "devicePath": "/dev/disk"}]}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}},
            {"name": "disk", "persistentVolumeClaim": {"claimName": format!("{name}-disk")}}]}})
}

/// Restores a snapshot of a volume that is being written, and clones a block volume.
pub fn copies(cluster: &Cluster) {
    let kubectl = cluster.kubectl();
    let n = namespace(cluster, "snapshots");
    let k = |line: &str| kubectl.run(&format!("-n {n} {line}"));
    let create = |items: &[Value]| {
        let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
        kubectl.run_with(&format!("create -n {n} --validate=false -f -"), &list.to_string());
    };
    create(&[
        definition("VolumeSnapshot", "volumesnapshots", "Namespaced"),
        definition("VolumeSnapshotContent", "volumesnapshotcontents", "Cluster"),
        definition("VolumeSnapshotClass", "volumesnapshotclasses", "Cluster"),
        claim("source", "Filesystem", "64Mi", Value::Null),
        claim("source-disk", "Block", "1Mi", Value::Null),
        pod("source", WRITER),
    ]);
    k("wait --for=condition=Ready pod/source --timeout=90s");
    k("exec source -- sh -c 'until [ -s /data/b ]; do sleep 1; done'");
    create(&[
        pod("copy", "sleep 1000"),
        claim(
            "copy",
            "Filesystem",
            "64Mi",
            json!({"apiGroup": GROUP, "kind": "VolumeSnapshot", "name": "s"}),
        ),
        claim(
            "copy-disk",
            "Block",
            "2Mi",
            json!({"kind": "PersistentVolumeClaim", "name": "source-disk"}),
        ),
        json!({"apiVersion": format!("{GROUP}/v1"), "kind": "VolumeSnapshot", "metadata": {"name": "s"},
            "spec": {"source": {"persistentVolumeClaimName": "source"}}}),
    ]);
    k("wait --for=jsonpath={.status.readyToUse}=true volumesnapshot/s --timeout=90s");
    k("exec source -- sh -c ': > /data/stop'");
    k("wait --for=condition=Ready pod/copy --timeout=90s");
    let size = |file: &str| {
        k(&format!("exec copy -- sh -c 'wc -c < {file}'"))
            .trim()
            .parse::<u64>()
            .expect("a size")
    };
    let (a, b) = (size("/data/a"), size("/data/b"));
    assert!(b > 0 && [b, b + 1].contains(&a), "{a} {b}");
    assert_eq!(k("exec copy -- ls /data"), "a\nb\n");
    assert_eq!(k("exec copy -- head -n 1 /dev/disk"), "kept\n");
    assert_eq!(size("/dev/disk"), 2 << 20);

    let paths = k("get pv -l keelson.dev/namespace -o jsonpath={.items[*].spec.local.path}");
    let existing = || {
        paths
            .split(' ')
            .filter(|path| std::path::Path::new(path).exists())
            .count()
    };
    assert_eq!(existing(), 3, "{paths}");
    kubectl.run(&format!("delete namespace {n}"));
    poll("the volumes are gone", || {
        let left = k("get pv,volumesnapshotcontents --no-headers");
        if left.contains("snap") { Err(left) } else { Ok(()) }
    });
    assert_eq!(existing(), 0, "{paths}");
    kubectl.run("delete crd -l test=snapshots");
}
