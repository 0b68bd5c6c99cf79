//! The Pods API with upstream's generated client.

use super::{phase, pod};
use serde_json::json;
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt as _, BufReader};

#[tokio::test(flavor = "multi_thread")]
async fn pods_api_lists_gets_and_watches() -> anyhow::Result<()> {
    let (_containerd, node) = super::kubelet().await?;
    let (api, root, stop) = (node.deps.pods_api.clone(), node.deps.node.root.clone(), node.token());
    let mut client = tokio::process::Command::new(testing::tool("pods-client").join("bin/podsclient"));
    client.arg(root.join("pods-api/pods-api.sock")).kill_on_drop(true);
    tokio::spawn(async move { api.serve(&root, stop).await });
    let spec = json!({"terminationGracePeriodSeconds": 1, "containers": [{"name": "c", "command": ["sleep", "1000"]}]});
    node.apply(pod("a", spec)?);
    node.until("uid-a", "start", |pod| phase(pod) == "Running").await?;
    assert!(String::from_utf8(client.output().await?.stderr)?.contains("FailedPrecondition"));

    node.deps.pods_api.mark_synced();
    let mut client = client.stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(client.stdout.take().expect("a pipe")).lines();
    for expected in [
        "list a Running",
        "get a Running",
        "NotFound",
        "ADDED a Running",
        "INITIAL_SYNC_COMPLETE",
    ] {
        assert_eq!(lines.next_line().await?.unwrap_or_default().trim(), expected);
    }
    node.delete("uid-a", 1).await?;
    let mut rest = Vec::new();
    while let Some(line) = lines.next_line().await? {
        rest.extend(line.split(' ').next().map(str::to_owned));
    }
    rest.dedup();
    assert_eq!(rest, ["MODIFIED", "DELETED"]);
    Ok(())
}
