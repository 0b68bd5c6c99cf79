//! Maintenance of container logs.

use super::{kubelet, pod, ready};
use kubelet_base::logs::rotate::{self, LogRotatePolicy};
use serde_json::json;
use std::path::PathBuf;

#[tokio::test(flavor = "multi_thread")]
async fn deleted_log_is_reopened() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let command = json!(["sh", "-c", "while true; do echo tick; sleep 1; done"]);
    let spec = json!({"terminationGracePeriodSeconds": 1, "containers": [{"name": "c", "command": command}]});
    node.apply(pod("talker", spec)?);
    node.until("uid-talker", "readiness", ready).await?;
    let observed = node.deps.runtime.observe("uid-talker", &Default::default()).await?;
    let log = PathBuf::from(&observed.containers[0].log_path);
    std::fs::remove_dir_all(log.parent().unwrap())?;

    let policy = LogRotatePolicy {
        max_size: 1 << 20,
        max_files: 2,
    };
    tokio::spawn(rotate::run(node.deps.runtime.clone(), policy, node.token()));
    let has_output = || std::fs::read_to_string(&log).is_ok_and(|text| text.contains("tick"));
    node.eventually("new log", has_output).await?;
    node.delete("uid-talker", 1).await
}
