//! Checks a node before and after its kubelet is switched.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use api::Object;
use api::core::v1::{PersistentVolume, Pod};
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::nodes;
use keelson_host::cluster::rollout::retry;
use keelson_host::cluster::workloads::{
    Baseline, OBSERVATION_PERIOD, WorkloadsFlag, check_baseline, is_ready, is_static, pods_on, take_baseline,
};
use keelson_host::config::ClusterConfig;

use super::check::drains;
use super::plan::Direction;
use super::report::{Report, abbreviated};

/// A load balancer may take this long to notice an API server that has started or stopped.
const API_TIMEOUT: Duration = Duration::from_secs(60);
const READY_TIMEOUT: Duration = Duration::from_secs(180);

pub async fn ensure_drained(api: &ApiClient, config: &ClusterConfig, node: &str, direction: Direction) -> Result<()> {
    let read = async || {
        Ok((
            pods_on(api, node).await?,
            api.list_objects::<PersistentVolume>("/api/v1/persistentvolumes")
                .await?,
        ))
    };
    let (pods, volumes) = retry(API_TIMEOUT, read).await?;
    let mut report = Report::default();
    drains::check(config, direction, &pods, &volumes, &mut report);
    report.print();
    ensure!(
        report.drains.is_empty(),
        "{node} needs a drain: run `kubectl drain {node} --ignore-daemonsets`, and uncordon it after its switch; if only pods of DaemonSets remain, add --skip-drain {node} and delete them afterwards"
    );
    Ok(())
}

pub struct NodeBeforeSwitch {
    baseline: Baseline,
    /// The container IDs of the Ready pods, by their UID.
    containers: BTreeMap<String, Vec<Option<String>>>,
}

impl NodeBeforeSwitch {
    pub async fn read(api: &ApiClient, node: &str) -> Result<Self> {
        let read = async || Ok((pods_on(api, node).await?, take_baseline(api, node).await?));
        let (pods, baseline) = retry(API_TIMEOUT, read).await?;
        let stable = pods.iter().filter(|pod| is_ready(pod) && !is_static(pod));
        let containers = stable.map(|pod| (pod.uid().to_owned(), container_ids(pod)));
        Ok(Self {
            baseline,
            containers: containers.collect(),
        })
    }

    /// Waits until the other kubelet reports the node as Ready, and fails if that has harmed its pods.
    pub async fn verify(&self, api: &ApiClient, direction: Direction, flags: &WorkloadsFlag) -> Result<()> {
        let name = &self.baseline.node;
        retry(READY_TIMEOUT, async || {
            let node = nodes::get(api, name).await?.unwrap_or_default();
            let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
            let is_keelson = info.is_some_and(|info| info.kubelet_version.contains("keelson"));
            ensure!(
                is_keelson == (direction == Direction::ToKeelson) && nodes::is_ready(&node),
                "{name} is not Ready with its new kubelet; see `journalctl -u kubelet` there"
            );
            Ok(())
        })
        .await?;
        if flags.ignore_workloads {
            return Ok(());
        }
        tokio::time::sleep(OBSERVATION_PERIOD).await;
        check_baseline(api, &self.baseline, flags).await?;
        let pods = retry(API_TIMEOUT, async || pods_on(api, name).await).await?;
        let has_restarted = |pod: &&Pod| {
            let before = self.containers.get(pod.uid());
            !flags.ignores(pod) && before.is_some_and(|before| *before != container_ids(pod))
        };
        let restarted = Vec::from_iter(pods.iter().filter(has_restarted).map(|pod| pod.key().to_string()));
        ensure!(
            restarted.is_empty(),
            "{name} is switched, but containers of {} have restarted; find out why before you continue",
            abbreviated(&restarted)
        );
        Ok(())
    }
}

fn container_ids(pod: &Pod) -> Vec<Option<String>> {
    let statuses = pod
        .status
        .iter()
        .flat_map(|status| status.container_statuses.iter().flatten());
    let mut ids = Vec::from_iter(statuses.map(|status| status.container_id.clone()));
    ids.sort();
    ids
}
