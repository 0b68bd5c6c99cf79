//! A step of the controller manager's clock.

use std::process::Command;

use integration_tests::{ControlPlane, eventually, program};
use serde_json::json;

#[test]
fn clock_step_does_not_mark_a_node_unreachable() {
    let library = testing::tool("libfaketime").join("usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1");
    let directory = tempfile::tempdir().unwrap();
    let clock = directory.path().join("clock");
    let set_clock = |offset| {
        std::fs::write(clock.with_extension("new"), offset).unwrap();
        std::fs::rename(clock.with_extension("new"), &clock).unwrap();
    };
    set_clock("+0");
    let mut command = Command::new(program("kube-controller-manager"));
    command
        .env("LD_PRELOAD", library)
        .env("FAKETIME_TIMESTAMP_FILE", &clock);
    for name in [
        "FAKETIME_NO_CACHE",
        "FAKETIME_DONT_FAKE_MONOTONIC",
        "FAKETIME_DISABLE_SHM",
    ] {
        command.env(name, "1");
    }
    let mut plane = ControlPlane::start(&["--node-monitor-grace-period=1h"]);
    plane.restart_controllers_as(command);
    let kubectl = plane.kubectl();
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n"},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
    kubectl.run_with("create --validate=false -f -", &node.to_string());
    let taints = || kubectl.run("get node n -o 'jsonpath={.spec.taints[*].key}'");
    eventually("the controller removes the initial taint", || taints().is_empty());

    set_clock("+2h");
    kubectl.run("cordon n");
    eventually("the controller checks the node again", || !taints().is_empty());
    assert_eq!(taints(), "node.kubernetes.io/unschedulable");
}
