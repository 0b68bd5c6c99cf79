//! The manual's commands for moving volumes, and the removal of a node that has one.

use crate::cluster_apply::{boot, two_hosts_file};
use crate::cluster_config::{assert_fails, examples, run, wait_for};
use crate::packages::MarkedBuilds;

pub const PAGE: &str = "docs/storage/move.md";
const APPLY: &str = "keelson apply -f cluster.yaml";
pub const DATABASE: &str = "apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: shop}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      containers: [{name: db, image: 'keelson.dev/pause:1', volumeMounts: [{name: data, mountPath: /data}]}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}";
const READ: &str = "cat /var/lib/keelson/volumes/pvc-*/file";
pub const PLACEMENT: &str = "kubectl get -n shop pod db-0 -o 'jsonpath={.status.phase} on {.spec.nodeName}'";

#[test]
fn volume_moves_to_a_node_and_back_when_that_is_removed() {
    let builds = MarkedBuilds::with_binaries(&["old"]);
    let (workstation, hosts) = boot("move", &builds, 2);
    let (alpha, beta) = (&hosts[0], &hosts[1]);
    let file = two_hosts_file("worker").replace("name: one", "name: alpha");
    // The hosts' disks are directories on the real one, which may be nearly full.
    let file = file.replace("name: two", "name: beta") + "kubelet: {evictionHard: {nodefs.available: 1Gi}}\n";
    workstation.write("cluster.yaml", file.as_bytes());
    run(&workstation, &format!("{APPLY}; sed -i /beta/d cluster.yaml"));
    alpha.write("db.yaml", DATABASE.as_bytes());
    run(
        alpha,
        "kubectl cordon beta; kubectl create namespace shop; kubectl create --validate=false -f db.yaml",
    );
    wait_for(alpha, PLACEMENT, "Running on alpha");
    run(alpha, "cd /var/lib/keelson/volumes/pvc-*; echo kept >file");

    let commands = examples(PAGE).1;
    assert_fails(alpha, &commands[0], "cordoned");
    run(alpha, "kubectl uncordon beta");
    wait_for(alpha, &format!("timeout 80 {}", commands[0]), "moved to beta");
    wait_for(alpha, PLACEMENT, "Running on beta");
    assert_eq!(run(beta, READ).trim(), "kept");

    assert_fails(&workstation, &format!("{APPLY} --remove beta"), "--move-volumes-to");
    let plan = run(
        &workstation,
        &format!("{APPLY} --remove beta --move-volumes-to alpha --dry-run"),
    );
    assert!(plan.contains("moving shop/data-db-0 from beta to alpha"), "{plan}");
    assert!(run(alpha, &commands[1]).contains("removed beta"));
    wait_for(alpha, PLACEMENT, "Running on alpha");
    assert_eq!(run(alpha, READ).trim(), "kept");
    assert_eq!(run(beta, "ls -A /var/lib/keelson/volumes").trim(), "");
}
