//! What follows from the configuration only on a control plane node.

use std::path::Path;

use anyhow::Result;
use keelson_host::cluster::config_objects;
use keelson_host::cluster::config_store::{Revision, StoredConfig};
use keelson_host::node::bundle::NodeDescription;
use keelson_host::node::node_list::sync_node_list_with;
use keelson_host::node::{CLUSTER_DIR, NodeList, services};
use keelson_host::system::block_on;

use crate::legacy::as_agent_or_administrator;

#[derive(Default)]
pub(super) struct ControlPlaneDuties {
    /// The last revision whose virtual IP this node has followed.
    virtual_address_revision: String,
}

impl ControlPlaneDuties {
    pub(super) fn carry_out(&mut self, node: &NodeDescription, stored: &StoredConfig) -> Result<()> {
        if node.raft_id.is_none() {
            return Ok(());
        }
        services::reconcile(&stored.current.sealed)?;
        let mut list = NodeList::load(Path::new(CLUSTER_DIR))?;
        if stored.next.is_some() || list.is_empty() {
            return Ok(());
        }
        self.follow_virtual_address(&mut list, &stored.current)?;
        let config = &stored.current.config;
        if config.node_groups.iter().all(|group| group.labels.is_empty())
            && config.hosts.iter().all(|host| host.labels.is_empty())
        {
            return Ok(());
        }
        as_agent_or_administrator(|api| block_on(config_objects::label_new_nodes(api, config))?)
    }

    /// Once per revision, because `keelson virtual-address` changes this node before the cluster.
    fn follow_virtual_address(&mut self, list: &mut NodeList, revision: &Revision) -> Result<()> {
        if self.virtual_address_revision == revision.id {
            return Ok(());
        }
        if list.virtual_address() != revision.config.api.virtual_address {
            as_agent_or_administrator(|api| sync_node_list_with(list, api)?)?;
        }
        self.virtual_address_revision.clone_from(&revision.id);
        Ok(())
    }
}
