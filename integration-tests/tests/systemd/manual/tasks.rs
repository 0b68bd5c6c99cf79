//! The task pages that change a node's configuration, on a cluster of one host.

use super::page::{self, Step};
use super::reader::Reader;
use super::typed;
use crate::cluster_config::{HEADER, run, wait_for};
use crate::machine::Machine;
use crate::packages::MarkedBuilds;

pub const AUDIT: &str = "docs/security/audit.md";
pub const ENCRYPTION: &str = "docs/security/encryption.md";
pub const RUNTIME_CLASS: &str = "docs/workloads/runtime-class.md";

const READ_SECRET: &str = "kubectl get secret early -o jsonpath={.data.key} | base64 -d";

#[test]
fn task_pages_can_be_followed() {
    let builds = MarkedBuilds::with_binaries(&["old"]);
    let software = testing::tool("manual-software");
    let host = Machine::boot(
        "tasks",
        &[(builds.directory.path(), "/keelson"), (&software, "/software")],
    );
    host.sh("ip link set lo up; ip address add 10.0.0.1/32 dev lo");
    host.write("cluster.yaml", HEADER.as_bytes());
    run(
        &host,
        "keelson init --name alpha --address 10.0.0.1 --config cluster.yaml",
    );
    run(&host, "kubectl create secret generic early --from-literal=key=survives");
    let mut reader = Reader::default();

    reader.follow(&host, AUDIT, &[], |_| ());

    reader.follow(&host, ENCRYPTION, &[], |_| ());
    // The generated key stays available for decryption, so only a second rotation shows that a key can be dropped.
    let steps = page::steps(ENCRYPTION, &[("key1", "key2"), ("name: generated", "name: key1")]);
    for step in &steps[steps.len() - 3..] {
        let Step::Run(example) = step else {
            panic!("the page no longer ends with a rotation")
        };
        reader.check(example, |command| typed(&host, command));
    }
    assert!(!host.sh("cat /etc/kubernetes/encryption.yaml").contains("key1"));
    wait_for(&host, READ_SECRET, "survives");
    eprintln!("--- a backup brings the rotated key with it");
    run(&host, "keelson backup --output backup.tar.gz");
    run(&host, "keelson reset --yes; rm /etc/kubernetes/encryption.yaml");
    run(&host, "keelson restore backup.tar.gz");
    wait_for(&host, READ_SECRET, "survives");

    let install = ("apt install crun", "dpkg --install /software/crun/*.deb");
    reader.follow(&host, RUNTIME_CLASS, &[install], |_| ());
    host.sh("grep crun /run/containerd/io.containerd.runtime.v2.task/k8s.io/*/runtime");
}
