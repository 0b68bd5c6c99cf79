//! CSI volumes are attached to the nodes that need them. The test plays the driver's attacher and the node.

use integration_tests::{ControlPlane, eventually};

use super::wait_for_field;

const OBJECTS: &str = r#"
apiVersion: v1
kind: Node
metadata: {name: one}
---
apiVersion: v1
kind: Node
metadata: {name: two}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  storageClassName: ""
  persistentVolumeReclaimPolicy: Retain
  csi: {driver: csi.example.com, volumeHandle: vol-1}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec:
  accessModes: [ReadWriteOnce]
  storageClassName: ""
  volumeName: disk
  resources: {requests: {storage: 1Gi}}
"#;

fn pod(name: &str, node: &str) -> String {
    format!(
        r#"{{"apiVersion": "v1", "kind": "Pod", "metadata": {{"name": "{name}"}}, "spec": {{"nodeName": "{node}",
            "containers": [{{"name": "c", "image": "i", "volumeMounts": [{{"name": "v", "mountPath": "/data"}}]}}],
            "volumes": [{{"name": "v", "persistentVolumeClaim": {{"claimName": "data"}}}}]}}}}"#
    )
}

#[test]
fn volume_is_reattached_when_its_pod_moves() {
    let plane = ControlPlane::start(&[]);
    let kubectl = plane.kubectl();
    kubectl.run_with("apply -f -", OBJECTS);
    wait_for_field(&kubectl, "pvc/data", "{.status.phase}", "Bound");

    kubectl.run_with("create -f -", &pod("a", "one"));
    let nodes = "{.items[*].spec.nodeName}";
    wait_for_field(&kubectl, "volumeattachments", nodes, "one");
    let attachment = kubectl.run("get volumeattachments -o name");
    let attachment = attachment.trim();
    let status = r#"{"status":{"attached":true}}"#;
    kubectl.run(&format!(
        "patch {attachment} --subresource=status --type=merge -p '{status}'"
    ));
    let in_use = "kubernetes.io/csi/csi.example.com^vol-1";
    wait_for_field(&kubectl, "node/one", "{.status.volumesAttached[*].name}", in_use);

    let patch = format!(r#"{{"status":{{"volumesInUse":["{in_use}"]}}}}"#);
    kubectl.run(&format!(
        "patch node one --subresource=status --type=merge -p '{patch}'"
    ));
    kubectl.run_with("create -f -", &pod("b", "two"));
    let events = "{.items[?(@.reason==\"FailedAttachVolume\")].involvedObject.name}";
    wait_for_field(&kubectl, "events", events, "b");

    kubectl.run("delete pod a --force --grace-period=0");
    // The volume stays attached until its node stops using it, and the other node waits.
    wait_for_field(&kubectl, "volumeattachments", nodes, "one");
    let patch = r#"{"status":{"volumesInUse":null}}"#;
    kubectl.run(&format!(
        "patch node one --subresource=status --type=merge -p '{patch}'"
    ));
    wait_for_field(&kubectl, "volumeattachments", nodes, "two");
    wait_for_field(&kubectl, "node/one", "{.status.volumesAttached[*].name}", "");
    kubectl.run("delete pod b --force --grace-period=0");
    eventually("nothing is attached", || {
        kubectl.run("get volumeattachments -o name").trim().is_empty()
    });
}
