//! Releases a configuration to one node at a time, and takes it back if a node or its workloads fail with it.
//!
//! The progress is stored in the cluster, so any control plane node can resume an interrupted rollout.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};

use super::api::ApiClient;
use super::config_store::{self, ConcurrentChange, NodeReport, Revision, StoredConfig};
use super::lease::{self, RolloutLease};
use super::nodes::{self, ClusterNode};
use super::workloads::{Baseline, OBSERVATION_PERIOD, OVERRIDE_ADVICE, ReadyReplicas, WorkloadsFlag, has_condition};
use super::{config_history, config_objects, config_sealed, volume_backups};
use crate::config::ClusterConfig;
use crate::config::nodes::NodeSettings;
use crate::config::render::{Document, GENERATED_DIR, HostEnvironment, NodeDescription, NodeFiles};
use crate::system::output::{self, Progress};

/// How long a node may take. systemd gives an API server five minutes to start, after which it is restored.
const NODE_TIMEOUT: Duration = Duration::from_secs(420);
/// How long the API may be unavailable, such as during a leader election.
const API_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the pods that a new taint evicts may take to become Ready elsewhere.
const RESCHEDULE_TIMEOUT: Duration = Duration::from_secs(120);
/// How many of the latest nodes are checked after each.
const WATCHED_NODES: usize = 5;
/// How long a new agent may take to report.
const AGENT_TIMEOUT: Duration = Duration::from_secs(15);

/// Whether a change concerns a node's files, certificates or daemons.
pub fn affects(old: &ClusterConfig, new: &ClusterConfig, node: &NodeDescription) -> bool {
    let host = HostEnvironment::default();
    NodeFiles::new(old, node, &host) != NodeFiles::new(new, node, &host)
        || old.components.gateway != new.components.gateway
        || (node.raft_id.is_some() && old.api_names() != new.api_names())
}

fn restarts_daemons(configs: [&ClusterConfig; 2], node: &NodeDescription) -> bool {
    let [old, new] = configs.map(|config| NodeFiles::new(config, node, &HostEnvironment::default()));
    let generated = |files: &NodeFiles| {
        Vec::from_iter(
            files
                .files
                .clone()
                .into_iter()
                .filter(|(path, _)| path.starts_with(GENERATED_DIR)),
        )
    };
    configs[0].proxy != configs[1].proxy
        || generated(&old) != generated(&new)
        || old.flags != new.flags
        || [Document::Kubelet, Document::Proxy]
            .into_iter()
            .any(|file| old.document(file) != new.document(file))
}

/// Enough of a node to compare its files under two configurations.
fn describe(node: &ClusterNode) -> NodeDescription {
    NodeDescription::new(&node.name, node.address, node.control_plane.then_some(0))
}

pub async fn retry<T>(timeout: Duration, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    loop {
        match attempt().await {
            Err(error) if start.elapsed() < timeout && !error.is::<ConcurrentChange>() => {
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
            outcome => return outcome,
        }
    }
}

pub struct Rollout<'a> {
    api: &'a ApiClient,
    stored: StoredConfig,
    /// Control plane nodes first.
    nodes: Vec<ClusterNode>,
    workloads: &'a WorkloadsFlag,
    /// Of the nodes whose daemons have restarted.
    baselines: Vec<Baseline>,
    progress: Progress,
}

impl<'a> Rollout<'a> {
    pub async fn new(api: &'a ApiClient, stored: StoredConfig, workloads: &'a WorkloadsFlag) -> Result<Self> {
        let mut nodes = nodes::list(api).await?;
        nodes.sort_by_key(|node| !node.control_plane);
        Ok(Self {
            api,
            stored,
            nodes,
            workloads,
            baselines: Vec::new(),
            progress: Progress::start(),
        })
    }

    pub async fn run(mut self, new: ClusterConfig, lease: &RolloutLease) -> Result<()> {
        let old = self.stored.current.config.clone();
        let mut affected = self.nodes.clone();
        affected.retain(|node| affects(&old, &new, &describe(node)));
        self.check_nodes(&affected).await?;
        for (name, report) in NodeReport::list(self.api).await? {
            ensure!(
                report.schema_level >= new.schema_level(),
                "{name} has a release that lacks some of these keys; upgrade it first"
            );
        }
        let latest = self.stored.next.as_ref().unwrap_or(&self.stored.current);
        let sealed = latest.sealed.updated(self.api, &new).await?;
        let is_unchanged = self
            .stored
            .current
            .sealed
            .load_into(self.api, old.clone())
            .await
            .is_ok_and(|current| current == new);
        let with_sealed_keys = new;
        let new = with_sealed_keys.without_sealed_keys();
        if self
            .stored
            .next
            .as_ref()
            .is_some_and(|next| next.config != new || next.sealed != sealed)
        {
            self.progress.step("rolling back an interrupted change first");
            self.roll_back().await?;
            if is_unchanged {
                return retry(API_TIMEOUT, async || config_objects::update(self.api, &old, &new).await).await;
            }
        }
        if self.stored.next.is_none() {
            self.stored.next = Some(Revision {
                sealed,
                ..Revision::new(&new)?
            });
        }
        self.save().await?;
        config_store::grant_nodes(self.api).await?;
        if let Err(error) = self.release_all(&affected, [&old, &new], lease).await {
            ensure!(!error.is::<ConcurrentChange>(), error);
            lease.check()?;
            self.progress.step("failed; rolling back");
            match self.roll_back().await {
                Ok(()) => bail!("{error:#}; the change was rolled back"),
                Err(again) => {
                    bail!("{error:#}; the rollback is incomplete ({again:#}); finish it with `keelson config rollback`")
                }
            }
        }
        retry(API_TIMEOUT, async || self.update_objects(&old, &new).await).await?;
        retry(API_TIMEOUT, async || {
            volume_backups::publish(self.api, &with_sealed_keys, volume_backups::KEY_FILE.as_ref()).await
        })
        .await?;
        let next = self.stored.next.take().context("no change is in progress")?;
        let previous = std::mem::replace(&mut self.stored.current, next.clone());
        let origin = format!("applied at {:.0} by {}", jiff::Timestamp::now(), lease::operator());
        for (revision, origin) in [(&previous, "the first on record"), (&next, &origin)] {
            retry(API_TIMEOUT, async || {
                config_history::record(self.api, &mut self.stored.history, revision, origin).await
            })
            .await?;
        }
        self.stored.released.clear();
        self.save().await?;
        // The next rollout deletes what this one leaves.
        let _ = config_sealed::collect_garbage(self.api, &self.stored).await;
        self.progress.step("the configuration is applied");
        Ok(())
    }

    async fn release_all(
        &mut self,
        nodes: &[ClusterNode],
        configs: [&ClusterConfig; 2],
        lease: &RolloutLease,
    ) -> Result<()> {
        for node in nodes {
            lease.check()?;
            if node.is_silent {
                self.progress.step(format_args!(
                    "{}: unreachable; it will apply the change when it returns",
                    node.name
                ));
            } else {
                self.release(node, configs).await.with_context(|| node.name.clone())?;
            }
        }
        // A probe may take longer to fail than its node was observed.
        for baseline in &self.baselines {
            baseline.check(self.api, self.workloads).await?;
        }
        Ok(())
    }

    async fn check_nodes(&self, affected: &[ClusterNode]) -> Result<()> {
        for node in affected {
            let name = &node.name;
            if node.is_silent {
                ensure!(
                    !node.control_plane,
                    "the control plane node {name} is unreachable; repair or remove it first"
                );
                continue;
            }
            retry(AGENT_TIMEOUT, async || {
                let report = NodeReport::of(&self.api.get(&format!("/api/v1/nodes/{name}")).await?);
                report.with_context(|| format!("{name} does not follow the cluster configuration; upgrade it and run `keelson config enable` on it"))
            })
            .await?;
        }
        Ok(())
    }

    async fn update_objects(&self, old: &ClusterConfig, new: &ClusterConfig) -> Result<()> {
        // Listed again for the nodes that have joined meanwhile.
        for node in nodes::list(self.api).await? {
            self.relabel(&node, [old, new]).await?;
        }
        config_objects::update(self.api, old, new).await
    }

    async fn save(&mut self) -> Result<()> {
        retry(API_TIMEOUT, async || self.stored.write(self.api).await).await
    }

    /// Restarting an API server while another is down could lose quorum.
    async fn check_other_servers(&self, node: &ClusterNode) -> Result<()> {
        let others = Vec::from_iter(
            self.nodes
                .iter()
                .filter(|other| node.control_plane && *other != node)
                .cloned(),
        );
        retry(API_TIMEOUT, async || nodes::check_servers(self.api, &others).await).await
    }

    async fn relabel(&self, node: &ClusterNode, configs: [&ClusterConfig; 2]) -> Result<()> {
        let [old, new] = configs.map(|config| NodeSettings::new(config, &node.name, node.control_plane));
        retry(API_TIMEOUT, async || {
            config_objects::update_node(self.api, &node.name, &old, &new).await
        })
        .await
    }

    async fn release(&mut self, node: &ClusterNode, configs: [&ClusterConfig; 2]) -> Result<()> {
        self.progress.step(format_args!("{}: updating", node.name));
        let saved = self
            .stored
            .baseline
            .clone()
            .filter(|baseline| baseline.node == node.name && self.stored.released.contains(&node.name));
        let baseline = match saved {
            Some(baseline) => baseline,
            None => retry(API_TIMEOUT, async || Baseline::take(self.api, &node.name).await).await?,
        };
        if !self.stored.released.contains(&node.name) {
            self.stored.baseline = Some(baseline.clone());
            self.check_other_servers(node).await?;
            self.stored.released.push(node.name.clone());
            self.save().await?;
        }
        self.wait_for(node).await?;
        if self.workloads.ignore_workloads || !restarts_daemons(configs, &describe(node)) {
            return self.relabel(node, configs).await;
        }
        let [old, new] = configs.map(|config| NodeSettings::new(config, &node.name, node.control_plane).taints);
        let mut evicted = ReadyReplicas::default();
        if new
            .iter()
            .any(|taint| taint["effect"] == "NoExecute" && !old.contains(taint))
        {
            evicted = retry(API_TIMEOUT, async || ReadyReplicas::count(self.api, &node.name).await).await?;
        }
        self.relabel(node, configs).await?;
        self.progress
            .step(format_args!("{}: watching its workloads", node.name));
        tokio::time::sleep(OBSERVATION_PERIOD).await;
        self.baselines.push(baseline);
        for baseline in self.baselines.iter().rev().take(WATCHED_NODES) {
            baseline.check(self.api, self.workloads).await?;
        }
        evicted
            .wait_until_restored(self.api, RESCHEDULE_TIMEOUT)
            .await
            .map_err(|error| anyhow!("{error:#} ({OVERRIDE_ADVICE})"))
    }

    async fn roll_back(&mut self) -> Result<()> {
        while let Some(name) = self.stored.released.pop() {
            let nodes = retry(API_TIMEOUT, async || nodes::list(self.api).await).await?;
            let node = self.nodes.iter().find(|node| node.name == name).cloned();
            if let Some(node) = &node {
                self.check_other_servers(node).await?;
                if let Some(next) = &self.stored.next {
                    self.relabel(node, [&next.config, &self.stored.current.config]).await?;
                }
            }
            self.save().await?;
            if let Some(node) = node.filter(|_| nodes.iter().any(|now| now.name == name && !now.is_silent)) {
                self.wait_for(&node).await.with_context(|| name.clone())?;
                self.progress.step(format_args!("{name}: rolled back"));
            }
        }
        self.stored.next = None;
        self.save().await
    }

    /// Waits until a node has its revision and is as healthy as before.
    async fn wait_for(&self, node: &ClusterNode) -> Result<()> {
        let (path, id) = (
            format!("/api/v1/nodes/{}", node.name),
            &self.stored.revision_for(&node.name).id,
        );
        let report = retry(NODE_TIMEOUT, async || {
            let report = NodeReport::of(&self.api.get(&path).await?).filter(|report| report.revision == *id);
            report.context("the node did not respond; see `journalctl -u keelson-config` on it")
        });
        if let Some(error) = report.await?.error {
            return Err(anyhow!(output::single_line(&error)));
        }
        retry(API_TIMEOUT, async || {
            let is_ready = has_condition(&self.api.get(&path).await?, "Ready");
            ensure!(is_ready || !node.is_ready, "the node is no longer Ready");
            nodes::check_servers(self.api, std::slice::from_ref(node)).await
        })
        .await
    }
}
