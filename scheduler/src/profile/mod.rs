//! A scheduling profile: the plugins and weights for one scheduler name.

mod arguments;
mod file;
mod settings;

pub use arguments::PluginArguments;
pub use file::KubeSchedulerProfile;
pub use settings::ProfileSettings;

use std::time::Duration;

use api::core::v1::TopologySpreadConstraint;

use crate::framework::{Filter, Scorer};
use crate::plugins::{
    BalancedAllocation, DynamicResources, EnforcedAffinity, ImageLocality, NodeAffinity, NodeDeclaredFeatures,
    NodeName, NodePorts, NodeUnschedulable, ResourcesFit, TaintToleration, TopologySpread, VolumeBinding, VolumeLimits,
    VolumeRestrictions,
};
use crate::preemption::CandidateLimit;

/// Upstream's default, for volumes and for devices.
const DEFAULT_BIND_TIMEOUT: Duration = Duration::from_secs(600);

pub struct SchedulingProfile {
    /// In evaluation order, cheapest first.
    pub filters: Vec<Box<dyn Filter>>,
    /// The scoring plugins with their weights.
    pub scorers: Vec<(Box<dyn Scorer>, i64)>,
    /// Whether preemption is enabled.
    pub preempts: bool,
    /// Limits the number of preemption candidates.
    pub shortlist: CandidateLimit,
    /// Default spread constraints; `None` uses the system defaults.
    pub spread: Option<Vec<TopologySpreadConstraint>>,
    /// Timeout for binding a pod's volumes.
    pub volume_bind_timeout: Duration,
    /// Timeout for the binding conditions of a pod's devices.
    pub device_bind_timeout: Duration,
}

impl SchedulingProfile {
    /// Builds the enabled plugins with their arguments.
    pub(crate) fn new(settings: &ProfileSettings) -> Self {
        let arguments = &settings.arguments;
        let fit = || ResourcesFit::new(arguments);
        let affinity = || NodeAffinity {
            added: arguments.preferred_nodes.clone(),
        };
        let mut filters: Vec<Box<dyn Filter>> = vec![
            Box::new(NodeUnschedulable),
            Box::new(NodeName),
            Box::new(TaintToleration),
            Box::new(affinity()),
            Box::new(NodePorts),
            Box::new(fit()),
            Box::new(VolumeRestrictions),
            Box::new(VolumeLimits),
            Box::new(TopologySpread),
            Box::new(arguments.inter_pod_affinity.clone()),
            Box::new(VolumeBinding),
            Box::new(DynamicResources),
            Box::new(NodeDeclaredFeatures),
        ];
        if let Some(terms) = &arguments.required_nodes {
            filters.insert(0, Box::new(EnforcedAffinity(terms.clone())));
        }
        filters.retain(|filter| settings.filters.contains(filter.name()));
        let scorers: [Box<dyn Scorer>; 9] = [
            Box::new(TaintToleration),
            Box::new(affinity()),
            Box::new(fit()),
            Box::new(BalancedAllocation {
                resources: arguments.balanced.clone(),
            }),
            Box::new(ImageLocality),
            Box::new(TopologySpread),
            Box::new(arguments.inter_pod_affinity.clone()),
            Box::new(arguments.storage.clone()),
            Box::new(DynamicResources),
        ];
        let weigh = |scorer: Box<dyn Scorer>| {
            let weight = *settings.weights.get(scorer.name())?;
            Some((scorer, weight))
        };
        Self {
            filters,
            scorers: scorers.into_iter().filter_map(weigh).collect(),
            preempts: settings.preempts,
            shortlist: arguments.shortlist,
            spread: arguments.spread.clone(),
            volume_bind_timeout: arguments.volume_bind_timeout.unwrap_or(DEFAULT_BIND_TIMEOUT),
            device_bind_timeout: arguments.device_bind_timeout.unwrap_or(DEFAULT_BIND_TIMEOUT),
        }
    }
}

impl Default for SchedulingProfile {
    /// Every plugin, with upstream's weights.
    fn default() -> Self {
        Self::new(&ProfileSettings::default())
    }
}

impl std::fmt::Debug for SchedulingProfile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let filters: Vec<_> = self.filters.iter().map(|filter| filter.name()).collect();
        let scorers = self.scorers.iter().map(|(scorer, weight)| (scorer.name(), weight));
        f.debug_struct("Profile")
            .field("filters", &filters)
            .field("scorers", &scorers.collect::<Vec<_>>())
            .field("preempts", &self.preempts)
            .finish()
    }
}
