//! Releases a configuration to one node at a time, and takes it back if a node fails with it.
//!
//! The progress is stored in the cluster, so any control plane node can resume an interrupted rollout.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};

use super::api::ApiClient;
use super::config_objects;
use super::config_store::{self, ConcurrentChange, NodeReport, Revision, StoredConfig};
use super::nodes::{self, ClusterNode};
use crate::config::ClusterConfig;
use crate::config::nodes::NodeSettings;
use crate::config::render::{HostEnvironment, NodeDescription, NodeFiles};
use crate::system::output::Progress;

/// How long a node may take. systemd gives an API server five minutes to start, after which it is restored.
const NODE_TIMEOUT: Duration = Duration::from_secs(420);
/// How long the API may be unavailable, such as during a leader election.
const API_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a new agent may take to report.
const AGENT_TIMEOUT: Duration = Duration::from_secs(15);

/// Whether a change concerns a node's files, certificates or daemons.
pub fn affects(old: &ClusterConfig, new: &ClusterConfig, node: &NodeDescription) -> bool {
    let host = HostEnvironment::default();
    NodeFiles::new(old, node, &host) != NodeFiles::new(new, node, &host)
        || old.components.gateway != new.components.gateway
        || (node.raft_id.is_some() && old.api_names() != new.api_names())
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
    progress: Progress,
}

impl<'a> Rollout<'a> {
    pub async fn new(api: &'a ApiClient, stored: StoredConfig) -> Result<Self> {
        let mut nodes = nodes::list(api).await?;
        nodes.sort_by_key(|node| !node.control_plane);
        Ok(Self {
            api,
            stored,
            nodes,
            progress: Progress::start(),
        })
    }

    pub async fn run(mut self, new: ClusterConfig) -> Result<()> {
        let old = self.stored.current.config.clone();
        let mut affected = self.nodes.clone();
        affected.retain(|node| {
            affects(
                &old,
                &new,
                &NodeDescription::new(&node.name, node.address, node.control_plane.then_some(0)),
            )
        });
        self.check_nodes(&affected).await?;
        for (name, report) in NodeReport::list(self.api).await? {
            ensure!(
                report.schema_level >= new.schema_level(),
                "{name} has a release that lacks some of these keys; upgrade it first"
            );
        }
        if self.stored.next.as_ref().is_some_and(|next| next.config != new) {
            self.progress.step("rolling back an interrupted change first");
            self.roll_back().await?;
        }
        if self.stored.next.is_none() {
            self.stored.next = Some(Revision::new(new.clone())?);
        }
        self.save().await?;
        config_store::grant_nodes(self.api).await?;
        for node in &affected {
            if node.is_silent {
                self.progress.step(format_args!(
                    "{}: unreachable; it will apply the change when it returns",
                    node.name
                ));
            } else if let Err(error) = self.release(node).await {
                ensure!(!error.is::<ConcurrentChange>(), error);
                self.progress.step(format_args!("{}: failed; rolling back", node.name));
                let outcome = match self.roll_back().await {
                    Ok(()) => "the change was rolled back".to_owned(),
                    Err(error) => {
                        format!("the rollback is incomplete ({error:#}); apply the previous file to finish it")
                    }
                };
                bail!("{}: {error:#}; {outcome}", node.name);
            }
        }
        retry(API_TIMEOUT, async || self.update_objects(&old, &new).await).await?;
        self.stored.current = self.stored.next.take().context("no change is in progress")?;
        self.stored.released.clear();
        self.save().await?;
        self.progress.step("the configuration is applied");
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
            let [old, new] = [old, new].map(|config| NodeSettings::new(config, &node.name, node.control_plane));
            config_objects::update_node(self.api, &node.name, &old, &new).await?;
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

    async fn release(&mut self, node: &ClusterNode) -> Result<()> {
        self.progress.step(format_args!("{}: updating", node.name));
        if !self.stored.released.contains(&node.name) {
            self.check_other_servers(node).await?;
            self.stored.released.push(node.name.clone());
            self.save().await?;
        }
        self.wait_for(node).await
    }

    async fn roll_back(&mut self) -> Result<()> {
        while let Some(name) = self.stored.released.pop() {
            let nodes = retry(API_TIMEOUT, async || nodes::list(self.api).await).await?;
            let node = self.nodes.iter().find(|node| node.name == name).cloned();
            if let Some(node) = &node {
                self.check_other_servers(node).await?;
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
            return Err(anyhow!(error.replace(char::is_control, " ")));
        }
        retry(API_TIMEOUT, async || {
            let object = self.api.get(&path).await?;
            let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
            let is_ready = conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
            ensure!(is_ready || !node.is_ready, "the node is no longer Ready");
            nodes::check_servers(self.api, std::slice::from_ref(node)).await
        })
        .await
    }
}
