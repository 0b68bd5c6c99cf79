//! Publishes this node's state of the configuration: to the rest of the agent, and in an annotation of the Node.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use diagnosis::UnitState;
use keelson_api::names::NODE_REPORT_ANNOTATION;
use keelson_api::node_agent::NodeConfiguration;
use keelson_host::cluster::api::is_not_found;
use keelson_host::cluster::legacy::NodeReport;
use keelson_host::config::SCHEMA_LEVEL;
use keelson_host::node::bundle::NodeDescription;
use keelson_host::node::{client_as, files};
use keelson_host::system::block_on;
use serde_json::json;
use tokio::sync::watch;

use super::configuration::ConfigFollower;
use crate::legacy;

/// The Node may have been recreated or restored without its annotation.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Reporter {
    published: watch::Sender<Option<NodeConfiguration>>,
    report: NodeReport,
    /// `None` while the annotation is out of date.
    reported_at: Option<Instant>,
}

impl Reporter {
    pub(super) fn new(published: watch::Sender<Option<NodeConfiguration>>) -> Self {
        Self {
            published,
            report: NodeReport {
                schema_level: SCHEMA_LEVEL,
                has_node_agent: true,
                ..NodeReport::default()
            },
            reported_at: None,
        }
    }

    /// Returns whether they have changed.
    pub(super) fn set_units(&mut self, states: BTreeMap<String, UnitState>) -> bool {
        let has_changed = states != self.report.units;
        if has_changed {
            self.report.units = states;
            self.reported_at = None;
        }
        has_changed
    }

    pub(super) fn report(&mut self, node: &NodeDescription, follower: &ConfigFollower) -> Result<()> {
        if self.report.revision != follower.revision {
            self.report.revision.clone_from(&follower.revision);
            self.report.error.clone_from(&follower.error);
            self.reported_at = None;
        }
        if self.reported_at.is_some_and(|time| time.elapsed() <= REPORT_INTERVAL) {
            return Ok(());
        }
        let overrides = files::overrides(node, &files::applied()?.unwrap_or_default().config);
        self.report.overrides = overrides.unwrap_or_else(|error| vec![format!("{error:#}")]);
        self.publish();
        self.annotate(&node.name)
    }

    fn publish(&self) {
        let configuration = Some(NodeConfiguration {
            revision: self.report.revision.clone(),
            error: self.report.error.clone(),
            schema_level: self.report.schema_level,
            overrides: self.report.overrides.clone(),
        });
        if *self.published.borrow() != configuration {
            self.published.send_replace(configuration);
        }
    }

    /// As the kubelet, which admission confines to its own Node.
    fn annotate(&mut self, name: &str) -> Result<()> {
        let api = client_as("kubelet")?;
        let patch =
            json!({"metadata": {"annotations": {NODE_REPORT_ANNOTATION: serde_json::to_string(&self.report)?}}});
        let node = match block_on(api.patch(&format!("/api/v1/nodes/{name}"), &patch))? {
            // The kubelet has not registered yet.
            Err(error) if is_not_found(&error) => return Ok(()),
            node => node?,
        };
        let is_rebooting = legacy::finish_unattended_reboot(&api, name, node)?;
        self.reported_at = (!is_rebooting).then(Instant::now);
        Ok(())
    }
}
