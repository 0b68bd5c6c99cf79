//! A profile as written in the configuration file.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::Value;

use super::settings::{ExtensionPoint, PluginSet};
use super::{PluginArguments, ProfileSettings};

/// An entry of `profiles`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct KubeSchedulerProfile {
    pub scheduler_name: Option<String>,
    /// Overrides the global percentage.
    pub percentage_of_nodes_to_score: Option<u8>,
    plugins: BTreeMap<ExtensionPoint, PluginSet>,
    plugin_config: Vec<PluginConfig>,
}

#[derive(Clone, Debug, Deserialize)]
struct PluginConfig {
    name: String,
    #[serde(default)]
    args: Value,
}

impl KubeSchedulerProfile {
    /// Resolves the profile.
    ///
    /// # Errors
    ///
    /// The key below the profile, and the problem.
    pub(crate) fn settings(&self) -> Result<ProfileSettings, String> {
        let mut arguments = PluginArguments::default();
        let mut configured = BTreeSet::new();
        for (at, plugin) in self.plugin_config.iter().enumerate() {
            if !configured.insert(&plugin.name) {
                return Err(format!("pluginConfig[{at}].name: {} is there twice", plugin.name));
            }
            arguments
                .apply(&plugin.name, &plugin.args)
                .map_err(|why| format!("pluginConfig[{at}].{why}"))?;
        }
        ProfileSettings::new(&self.plugins, arguments)
    }
}
