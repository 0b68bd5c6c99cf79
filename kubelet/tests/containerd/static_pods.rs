//! Static pods, without an API server that knows them.

use super::support::TestKubelet;
use super::{IMAGE, kubelet};
use kubelet_base::runtime::model::ObservedPod;
use kubelet_pods::PodEviction;
use kubelet_pods::manifests::StaticPodSource;
use kubelet_pods::shutdown;
use std::time::Duration;

fn manifest(command: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: own}}\nspec:\n  terminationGracePeriodSeconds: 1\n  containers:\n  \
         - {{name: main, image: {IMAGE}, imagePullPolicy: Never, command: [sleep, '{command}']}}\n"
    )
}

/// The UID of the running static pod.
async fn running(node: &TestKubelet, before: &str) -> anyhow::Result<String> {
    let search = async {
        loop {
            let pod = node.pod_workers.find("default", "own-node-1");
            let uid = pod.and_then(|pod| pod.metadata.uid.clone()).unwrap_or_default();
            if !uid.is_empty() && uid != before {
                let observed = node.deps.runtime.observe(&uid, &ObservedPod::default()).await?;
                if observed.running().next().is_some() {
                    return anyhow::Ok(uid);
                }
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), search).await?
}

/// A pod terminated for a cancelled shutdown restarts with the same UID, since its file is unchanged.
async fn restarts_after_cancelled_shutdown(node: &TestKubelet, uid: &str) -> anyhow::Result<()> {
    let container = async || {
        let observed = node.deps.runtime.observe(uid, &ObservedPod::default()).await?;
        anyhow::Ok(observed.running().next().map(|seen| seen.id.clone()))
    };
    let before = container().await?;
    let eviction = PodEviction {
        reason: shutdown::TERMINATED_REASON.into(),
        ..Default::default()
    };
    node.pod_workers.evict(uid, eviction);
    let again = async {
        while container().await?.is_none_or(|now| Some(&now) == before.as_ref()) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(Duration::from_secs(60), again).await?
}

#[tokio::test(flavor = "multi_thread")]
async fn static_pod_runs_while_its_file_exists() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("own.yaml");
    std::fs::write(&file, manifest("1000"))?;
    let (pods, mirrors) = (node.pods.clone(), node.deps.mirrors.clone());
    let manifests = StaticPodSource::new(Some(directory.path()), None, "node-1");
    let mut is_scanned = manifests.watch_first_scan();
    assert!(!*is_scanned.borrow());
    let watching = tokio::spawn(manifests.run(pods, mirrors, Duration::from_millis(100), node.token()));
    is_scanned.wait_for(|is_scanned| *is_scanned).await?;
    assert_eq!(node.pods.uids().len(), 1, "garbage collection must know the pod by now");
    let first = running(&node, "").await?;
    restarts_after_cancelled_shutdown(&node, &first).await?;
    std::fs::write(&file, manifest("2000 "))?;
    let second = running(&node, &first).await?;
    assert_eq!(
        node.deps.runtime.observe(&first, &ObservedPod::default()).await?,
        ObservedPod::default()
    );
    std::fs::remove_file(&file)?;
    node.eventually("end", || !node.pods.uids().contains(&second)).await?;
    assert_eq!(
        node.deps.runtime.observe(&second, &ObservedPod::default()).await?,
        ObservedPod::default()
    );
    node.stop();
    Ok(watching.await?)
}
