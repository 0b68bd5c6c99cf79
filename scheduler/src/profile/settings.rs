//! The enabled plugins: upstream's default set, modified by the configuration per extension point or through
//! `multiPoint`.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use super::PluginArguments;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum ExtensionPoint {
    /// All extension points of a plugin, unless a specific one overrides it.
    #[serde(rename = "multiPoint")]
    All,
    PreEnqueue,
    QueueSort,
    PreFilter,
    Filter,
    PostFilter,
    PreScore,
    Score,
    Reserve,
    Permit,
    PreBind,
    Bind,
    PostBind,
}

/// The plugins that a configuration file enables and disables at one extension point.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct PluginSet {
    enabled: Vec<PluginEntry>,
    disabled: Vec<PluginEntry>,
}

#[derive(Clone, Debug, Deserialize)]
struct PluginEntry {
    name: String,
    /// Zero means one, as upstream.
    #[serde(default)]
    weight: u16,
}

struct PluginDescriptor {
    name: &'static str,
    points: &'static [ExtensionPoint],
    weight: i64,
    /// Only its score can be disabled.
    is_needed: bool,
}

const fn optional_plugin(name: &'static str, points: &'static [ExtensionPoint], weight: i64) -> PluginDescriptor {
    PluginDescriptor {
        name,
        points,
        weight,
        is_needed: false,
    }
}

const fn required_plugin(name: &'static str, points: &'static [ExtensionPoint]) -> PluginDescriptor {
    PluginDescriptor {
        name,
        points,
        weight: 1,
        is_needed: true,
    }
}

const PREEMPTION: &str = "DefaultPreemption";
const FILTER: &[ExtensionPoint] = &[ExtensionPoint::PreFilter, ExtensionPoint::Filter];
const SCORE: &[ExtensionPoint] = &[ExtensionPoint::PreScore, ExtensionPoint::Score];
const BOTH: &[ExtensionPoint] = &[
    ExtensionPoint::PreFilter,
    ExtensionPoint::Filter,
    ExtensionPoint::PreScore,
    ExtensionPoint::Score,
];

/// All plugins, with upstream's extension points and weights.
const PLUGINS: [PluginDescriptor; 20] = [
    required_plugin("SchedulingGates", &[ExtensionPoint::PreEnqueue]),
    required_plugin("PrioritySort", &[ExtensionPoint::QueueSort]),
    required_plugin("DefaultBinder", &[ExtensionPoint::Bind]),
    required_plugin(
        "VolumeBinding",
        &[
            ExtensionPoint::PreFilter,
            ExtensionPoint::Filter,
            ExtensionPoint::PreScore,
            ExtensionPoint::Score,
            ExtensionPoint::Reserve,
            ExtensionPoint::PreBind,
        ],
    ),
    optional_plugin(
        "DynamicResources",
        &[
            ExtensionPoint::PreEnqueue,
            ExtensionPoint::PreFilter,
            ExtensionPoint::Filter,
            ExtensionPoint::PostFilter,
            ExtensionPoint::Score,
            ExtensionPoint::Reserve,
            ExtensionPoint::PreBind,
        ],
        2,
    ),
    optional_plugin("NodeDeclaredFeatures", FILTER, 1),
    optional_plugin("NodeUnschedulable", &[ExtensionPoint::Filter], 1),
    optional_plugin("NodeName", &[ExtensionPoint::Filter], 1),
    optional_plugin(
        "TaintToleration",
        &[ExtensionPoint::Filter, ExtensionPoint::PreScore, ExtensionPoint::Score],
        3,
    ),
    optional_plugin("NodeAffinity", BOTH, 2),
    optional_plugin("NodePorts", FILTER, 1),
    optional_plugin("NodeResourcesFit", BOTH, 1),
    optional_plugin("VolumeRestrictions", FILTER, 1),
    optional_plugin("NodeVolumeLimits", FILTER, 1),
    optional_plugin("PodTopologySpread", BOTH, 2),
    optional_plugin("InterPodAffinity", BOTH, 2),
    optional_plugin(PREEMPTION, &[ExtensionPoint::PostFilter], 1),
    optional_plugin("NodeResourcesBalancedAllocation", SCORE, 1),
    optional_plugin("ImageLocality", &[ExtensionPoint::Score], 1),
    // Volume zones are checked by `VolumeBinding`.
    optional_plugin("VolumeZone", FILTER, 1),
];

#[derive(Clone, Debug, PartialEq)]
pub struct ProfileSettings {
    pub filters: BTreeSet<&'static str>,
    pub weights: BTreeMap<&'static str, i64>,
    /// Whether preemption is enabled.
    pub preempts: bool,
    pub arguments: PluginArguments,
}

impl Default for ProfileSettings {
    fn default() -> Self {
        let on = |point: ExtensionPoint| PLUGINS.iter().filter(move |plugin| plugin.points.contains(&point));
        Self {
            filters: on(ExtensionPoint::Filter).map(|plugin| plugin.name).collect(),
            weights: on(ExtensionPoint::Score)
                .map(|plugin| (plugin.name, plugin.weight))
                .collect(),
            preempts: true,
            arguments: PluginArguments::default(),
        }
    }
}

impl ProfileSettings {
    /// Applies the configuration to the default plugins.
    ///
    /// # Errors
    ///
    /// The key path from `plugins`, and the problem.
    pub(super) fn new(
        plugins: &BTreeMap<ExtensionPoint, PluginSet>,
        arguments: PluginArguments,
    ) -> Result<Self, String> {
        for (point, set) in plugins {
            for (at, plugin) in set.enabled.iter().enumerate() {
                validate_plugin(&plugin.name, *point)
                    .map_err(|why| format!("plugins.{}.enabled[{at}].name: {why}", config_key(*point)))?;
            }
        }
        let mut settings = Self {
            filters: BTreeSet::new(),
            weights: BTreeMap::new(),
            preempts: false,
            arguments,
        };
        for plugin in &PLUGINS {
            let weight = |point: ExtensionPoint| weight(plugins, plugin, point);
            let is_on = |among: &[ExtensionPoint]| {
                let mut own = plugin.points.iter().filter(|point| among.contains(point));
                own.all(|point| weight(*point).is_some())
            };
            let is_off = |point: &ExtensionPoint| !SCORE.contains(point) && weight(*point).is_none();
            if plugin.is_needed && plugin.points.iter().any(is_off) {
                return Err(format!("plugins: {} cannot be turned off", plugin.name));
            }
            if plugin.points.contains(&ExtensionPoint::Filter) && is_on(FILTER) {
                settings.filters.insert(plugin.name);
            }
            if let Some(weight) =
                weight(ExtensionPoint::Score).filter(|_| plugin.points.contains(&ExtensionPoint::Score) && is_on(SCORE))
            {
                settings.weights.insert(plugin.name, weight);
            }
            settings.preempts |= plugin.name == PREEMPTION && is_on(plugin.points);
        }
        Ok(settings)
    }
}

fn validate_plugin(name: &str, point: ExtensionPoint) -> Result<(), String> {
    let Some(plugin) = PLUGINS.iter().find(|plugin| plugin.name == name) else {
        let names: Vec<_> = PLUGINS.iter().map(|plugin| plugin.name).collect();
        return Err(format!("there is no plugin {name:?} here, only {}", names.join(", ")));
    };
    match point == ExtensionPoint::All || plugin.points.contains(&point) {
        true => Ok(()),
        false => Err(format!("{name} does nothing at this point")),
    }
}

/// The extension point's key in the configuration file.
fn config_key(point: ExtensionPoint) -> String {
    if point == ExtensionPoint::All {
        return "multiPoint".to_owned();
    }
    let name = format!("{point:?}");
    name[..1].to_ascii_lowercase() + &name[1..]
}

/// A plugin's weight at an extension point, if enabled there; the specific point overrides `multiPoint`.
fn weight(
    plugins: &BTreeMap<ExtensionPoint, PluginSet>,
    plugin: &PluginDescriptor,
    point: ExtensionPoint,
) -> Option<i64> {
    let nothing = PluginSet::default();
    for point in [point, ExtensionPoint::All] {
        let set = plugins.get(&point).unwrap_or(&nothing);
        if let Some(enabled) = set.enabled.iter().find(|enabled| enabled.name == plugin.name) {
            return Some(i64::from(enabled.weight.max(1)));
        }
        if set
            .disabled
            .iter()
            .any(|off| off.name == plugin.name || off.name == "*")
        {
            return None;
        }
    }
    Some(plugin.weight)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn settings(plugins: Value) -> Result<ProfileSettings, String> {
        ProfileSettings::new(&serde_json::from_value(plugins).unwrap(), PluginArguments::default())
    }

    #[test]
    fn empty_config_gives_upstream_defaults() {
        assert_eq!(settings(json!({})), Ok(ProfileSettings::default()));
    }

    #[test]
    fn extension_point_overrides_multi_point() {
        let off = |name: &str| json!([{"name": name}]);
        let all_scores_but =
            json!({"score": {"disabled": off("*"), "enabled": [{"name": "NodeResourcesFit", "weight": 5}]}});
        let only = settings(all_scores_but).unwrap();
        assert_eq!(only.weights, BTreeMap::from([("NodeResourcesFit", 5)]));
        assert_eq!(only.filters, ProfileSettings::default().filters);

        let heavier = settings(
            json!({"multiPoint": {"enabled": [{"name": "ImageLocality", "weight": 7}, {"name": "NodeAffinity"}]}}),
        );
        let weights = heavier.unwrap().weights;
        assert_eq!(
            (
                weights["ImageLocality"],
                weights["NodeAffinity"],
                weights["TaintToleration"]
            ),
            (7, 1, 3)
        );

        let without = settings(
            json!({"multiPoint": {"disabled": off("PodTopologySpread")}, "postFilter": {"disabled": off("*")}}),
        );
        let without = without.unwrap();
        assert!(!without.filters.contains("PodTopologySpread") && !without.weights.contains_key("PodTopologySpread"));
        assert!(!without.preempts);

        let back = json!({"multiPoint": {"disabled": off("NodePorts")}, "filter": {"enabled": off("NodePorts")}, "preFilter": {"enabled": off("NodePorts")}});
        assert!(settings(back).unwrap().filters.contains("NodePorts"));
    }

    #[test]
    fn invalid_plugin_config_names_the_key() {
        for (plugins, expected) in [
            (
                json!({"filter": {"enabled": [{"name": "NodeName"}, {"name": "ImageLocality"}]}}),
                "plugins.filter.enabled[1].name: ImageLocality does nothing at this point",
            ),
            (
                json!({"multiPoint": {"enabled": [{"name": "Coscheduling"}]}}),
                "plugins.multiPoint.enabled[0].name: there is no plugin \"Coscheduling\" here, only SchedulingGates",
            ),
            (
                json!({"bind": {"disabled": [{"name": "DefaultBinder"}]}}),
                "plugins: DefaultBinder cannot be turned off",
            ),
        ] {
            let refused = settings(plugins).unwrap_err();
            assert!(refused.starts_with(expected), "{refused}");
        }
    }
}
