//! Plugin arguments (`pluginConfig`) of the configuration file.

use std::time::Duration;

use api::core::v1::{NodeAffinity, NodeSelectorTerm, PreferredSchedulingTerm, TopologySpreadConstraint};
use config_files::deserialize_strict;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::plugins::{AllocationStrategy, InterPodAffinity, ResourceScoring, StorageCapacityScoring};
use crate::preemption::CandidateLimit;

/// The maximum score of a point in `requestedToCapacityRatio`; node scores range up to ten times this.
const MAX_SHAPE_SCORE: i64 = 10;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct PluginArguments {
    /// Extended resources to ignore, by name or by group (the part before the slash).
    pub ignored: Vec<String>,
    /// `None` means least allocated.
    pub scoring: Option<ResourceScoring>,
    /// Resources to balance; empty means CPU and memory.
    pub balanced: Vec<String>,
    /// Required `addedAffinity`.
    pub required_nodes: Option<Vec<NodeSelectorTerm>>,
    /// Preferred `addedAffinity`.
    pub preferred_nodes: Vec<PreferredSchedulingTerm>,
    /// Default spread constraints; `None` means upstream's soft spreading over hosts and zones.
    pub spread: Option<Vec<TopologySpreadConstraint>>,
    /// Arguments of `InterPodAffinity`.
    pub inter_pod_affinity: InterPodAffinity,
    /// Limits the number of preemption candidates.
    pub shortlist: CandidateLimit,
    /// Volume bind timeout; `None` means upstream's default.
    pub volume_bind_timeout: Option<Duration>,
    pub storage: StorageCapacityScoring,
    /// Timeout for device binding conditions; `None` means upstream's default.
    pub device_bind_timeout: Option<Duration>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct DefaultPreemptionArgs {
    min_candidate_nodes_percentage: usize,
    min_candidate_nodes_absolute: usize,
}

impl Default for DefaultPreemptionArgs {
    fn default() -> Self {
        let defaults = CandidateLimit::default();
        Self {
            min_candidate_nodes_percentage: defaults.percentage,
            min_candidate_nodes_absolute: defaults.least,
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct InterPodAffinityArgs {
    hard_pod_affinity_weight: i64,
    ignore_preferred_terms_of_existing_pods: bool,
}

impl Default for InterPodAffinityArgs {
    fn default() -> Self {
        Self {
            hard_pod_affinity_weight: 1,
            ignore_preferred_terms_of_existing_pods: false,
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct VolumeBindingArgs {
    bind_timeout_seconds: Option<u32>,
    shape: Vec<UtilizationShapePoint>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct DynamicResourcesArgs {
    binding_timeout: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct NodeAffinityArgs {
    added_affinity: Option<NodeAffinity>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct PodTopologySpreadArgs {
    default_constraints: Vec<TopologySpreadConstraint>,
    defaulting_type: Defaulting,
}

#[derive(Default, Deserialize, PartialEq)]
enum Defaulting {
    #[default]
    System,
    List,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct BalancedAllocationArgs {
    resources: Vec<ResourceSpec>,
}

#[derive(Deserialize)]
struct ResourceSpec {
    name: String,
    /// Zero means one, as upstream.
    #[serde(default)]
    weight: i64,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct NodeResourcesFitArgs {
    ignored_resources: Vec<String>,
    ignored_resource_groups: Vec<String>,
    scoring_strategy: Option<ScoringStrategy>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ScoringStrategy {
    #[serde(rename = "type", default)]
    kind: StrategyType,
    #[serde(default)]
    resources: Vec<ResourceSpec>,
    requested_to_capacity_ratio: Option<RequestedToCapacityRatioParam>,
}

#[derive(Default, Deserialize, PartialEq)]
enum StrategyType {
    #[default]
    LeastAllocated,
    MostAllocated,
    RequestedToCapacityRatio,
}

#[derive(Deserialize)]
struct RequestedToCapacityRatioParam {
    shape: Vec<UtilizationShapePoint>,
}

#[derive(Deserialize)]
struct UtilizationShapePoint {
    utilization: i64,
    score: i64,
}

impl PluginArguments {
    /// Parses and applies one plugin's arguments.
    ///
    /// # Errors
    ///
    /// The key below the plugin's entry, and the problem.
    pub(super) fn apply(&mut self, plugin: &str, args: &Value) -> Result<(), String> {
        match plugin {
            "NodeResourcesFit" => self.apply_fit_args(read(plugin, args)?),
            "NodeResourcesBalancedAllocation" => {
                let parsed: BalancedAllocationArgs = read(plugin, args)?;
                let resources = resources(parsed.resources, "args.resources")?;
                if resources.iter().any(|(_, weight)| *weight != 1) {
                    return Err("args.resources: every weight must be 1".into());
                }
                self.balanced = resources.into_iter().map(|(name, _)| name).collect();
                Ok(())
            }
            "NodeAffinity" => {
                let added = read::<NodeAffinityArgs>(plugin, args)?
                    .added_affinity
                    .unwrap_or_default();
                let required = added.required_during_scheduling_ignored_during_execution;
                self.required_nodes = required.map(|required| required.node_selector_terms);
                let preferred = added.preferred_during_scheduling_ignored_during_execution;
                self.preferred_nodes = preferred.unwrap_or_default();
                self.validate_added_affinity()
            }
            "PodTopologySpread" => {
                let parsed: PodTopologySpreadArgs = read(plugin, args)?;
                parsed.validate()?;
                self.spread = (parsed.defaulting_type == Defaulting::List).then_some(parsed.default_constraints);
                Ok(())
            }
            "InterPodAffinity" => {
                let parsed: InterPodAffinityArgs = read(plugin, args)?;
                let weight = parsed.hard_pod_affinity_weight;
                if !(0..=100).contains(&weight) {
                    return Err(format!(
                        "args.hardPodAffinityWeight: expected a number from 0 to 100, found {weight}"
                    ));
                }
                self.inter_pod_affinity = InterPodAffinity {
                    required_weight: weight,
                    only_own_preferences: parsed.ignore_preferred_terms_of_existing_pods,
                };
                Ok(())
            }
            "DefaultPreemption" => {
                let parsed: DefaultPreemptionArgs = read(plugin, args)?;
                let shortlist = CandidateLimit {
                    percentage: parsed.min_candidate_nodes_percentage,
                    least: parsed.min_candidate_nodes_absolute,
                };
                if shortlist.percentage > 100 {
                    return Err("args.minCandidateNodesPercentage: expected a number from 0 to 100".into());
                }
                if shortlist.percentage == 0 && shortlist.least == 0 {
                    return Err(
                        "args.minCandidateNodesAbsolute: expected a number above 0, or minCandidateNodesPercentage above 0"
                            .into(),
                    );
                }
                self.shortlist = shortlist;
                Ok(())
            }
            "VolumeBinding" => {
                let parsed: VolumeBindingArgs = read(plugin, args)?;
                self.volume_bind_timeout = parsed
                    .bind_timeout_seconds
                    .map(|seconds| Duration::from_secs(seconds.into()));
                if !parsed.shape.is_empty() {
                    self.storage.shape = shape(&parsed.shape, "args")?;
                }
                Ok(())
            }
            "DynamicResources" => {
                let parse = |text: String| {
                    let timeout = time_formats::duration::parse(&text).filter(|it| it.as_secs() > 0);
                    timeout.ok_or_else(|| {
                        format!("args.bindingTimeout: expected a duration of at least 1s, found {text:?}")
                    })
                };
                let timeout = read::<DynamicResourcesArgs>(plugin, args)?.binding_timeout;
                self.device_bind_timeout = timeout.map(parse).transpose()?;
                Ok(())
            }
            _ => Err(format!("name: {plugin} takes no arguments")),
        }
    }

    fn apply_fit_args(&mut self, args: NodeResourcesFitArgs) -> Result<(), String> {
        if let Some(group) = args.ignored_resource_groups.iter().find(|group| group.contains('/')) {
            return Err(format!(
                "args.ignoredResourceGroups: expected the part before a slash, found {group:?}"
            ));
        }
        self.ignored = args.ignored_resources;
        self.ignored.extend(args.ignored_resource_groups);
        self.scoring = args.scoring_strategy.map(scoring).transpose()?;
        Ok(())
    }

    fn validate_added_affinity(&self) -> Result<(), String> {
        let preferred = self.preferred_nodes.iter().map(|preferred| &preferred.preference);
        for term in self.required_nodes.iter().flatten().chain(preferred) {
            let wanted = term.match_expressions.iter().chain(&term.match_fields).flatten();
            for requirement in wanted {
                let values = requirement.values.as_ref().map_or(0, Vec::len);
                let is_right = match requirement.operator.as_str() {
                    "In" | "NotIn" => values > 0,
                    "Exists" | "DoesNotExist" => values == 0,
                    "Gt" | "Lt" => values == 1,
                    _ => false,
                };
                if !is_right {
                    let (key, operator) = (&requirement.key, &requirement.operator);
                    return Err(format!(
                        "args.addedAffinity: {key}: operator {operator:?} with {values} values"
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Parses arguments, checking their optional `apiVersion` and `kind`.
fn read<T: DeserializeOwned>(plugin: &str, args: &Value) -> Result<T, String> {
    let mut args = match args {
        Value::Null => Value::Object(serde_json::Map::new()),
        args => args.clone(),
    };
    if let Value::Object(map) = &mut args {
        let expected = [
            ("apiVersion", crate::config::API_VERSION.to_owned()),
            ("kind", format!("{plugin}Args")),
        ];
        for (key, expected) in expected {
            if let Some(found) = map.remove(key).filter(|found| *found != expected) {
                return Err(format!("args.{key}: expected {expected}, found {found}"));
            }
        }
    }
    deserialize_strict(args).map_err(|why| format!("args.{why}"))
}

impl PodTopologySpreadArgs {
    fn validate(&self) -> Result<(), String> {
        if self.defaulting_type == Defaulting::System && !self.default_constraints.is_empty() {
            return Err("args.defaultingType: expected List, for there are defaultConstraints".into());
        }
        for (at, one) in self.default_constraints.iter().enumerate() {
            let wrong = |what: &str| Err(format!("args.defaultConstraints[{at}].{what}"));
            if one.max_skew <= 0 {
                return wrong("maxSkew: expected a number above 0");
            }
            if !api::names::qualified_name(&one.topology_key).is_empty() {
                return wrong("topologyKey: expected the key of a label");
            }
            if !["DoNotSchedule", "ScheduleAnyway"].contains(&one.when_unsatisfiable.as_str()) {
                return wrong("whenUnsatisfiable: expected DoNotSchedule or ScheduleAnyway");
            }
            if one.label_selector.is_some() {
                return wrong("labelSelector: leave it out, pods are spread with those of their controller");
            }
            if one.match_label_keys.is_some() {
                return wrong("matchLabelKeys: leave it out, pods are spread with those of their controller");
            }
            let before = &self.default_constraints[..at];
            let is_same = |other: &TopologySpreadConstraint| {
                (&other.topology_key, &other.when_unsatisfiable) == (&one.topology_key, &one.when_unsatisfiable)
            };
            if before.iter().any(is_same) {
                return wrong("topologyKey: is there twice with the same whenUnsatisfiable");
            }
        }
        Ok(())
    }
}

fn resources(specs: Vec<ResourceSpec>, key: &str) -> Result<Vec<(String, i64)>, String> {
    let weigh = |resource: ResourceSpec| match resource.weight {
        0 => Ok((resource.name, 1)),
        weight @ 1..=100 => Ok((resource.name, weight)),
        weight => Err(format!(
            "{key}: {}: expected a weight from 1 to 100, found {weight}",
            resource.name
        )),
    };
    specs.into_iter().map(weigh).collect()
}

/// Validates the points and scales their scores to node scores.
fn shape(points: &[UtilizationShapePoint], key: &str) -> Result<Vec<(i64, i64)>, String> {
    let is_risen = points.windows(2).all(|pair| pair[0].utilization < pair[1].utilization);
    let fits =
        |it: &UtilizationShapePoint| (0..=100).contains(&it.utilization) && (0..=MAX_SHAPE_SCORE).contains(&it.score);
    if points.is_empty() || !is_risen || !points.iter().all(fits) {
        return Err(format!(
            "{key}.shape: expected points with a rising utilization from 0 to 100 and a score from 0 to {MAX_SHAPE_SCORE}"
        ));
    }
    let scale = crate::framework::MAX_SCORE / MAX_SHAPE_SCORE;
    Ok(points.iter().map(|it| (it.utilization, it.score * scale)).collect())
}

fn scoring(configured: ScoringStrategy) -> Result<ResourceScoring, String> {
    const KEY: &str = "args.scoringStrategy.requestedToCapacityRatio";
    let strategy = match (configured.kind, configured.requested_to_capacity_ratio) {
        (StrategyType::LeastAllocated, None) => AllocationStrategy::LeastAllocated,
        (StrategyType::MostAllocated, None) => AllocationStrategy::MostAllocated,
        (StrategyType::RequestedToCapacityRatio, Some(ratio)) => AllocationStrategy::Shape(shape(&ratio.shape, KEY)?),
        _ => {
            return Err(format!(
                "{KEY}: belongs to the type RequestedToCapacityRatio, and to no other"
            ));
        }
    };
    let mut resources = resources(configured.resources, "args.scoringStrategy.resources")?;
    if resources.is_empty() {
        resources = vec![("cpu".into(), 1), ("memory".into(), 1)];
    }
    Ok(ResourceScoring { strategy, resources })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn arguments_are_parsed_or_rejected_by_key() {
        let ratio = |points: Value| json!({"scoringStrategy": {"type": "RequestedToCapacityRatio", "requestedToCapacityRatio": {"shape": points}}});
        for (plugin, args, expected) in [
            (
                "NodeResourcesFit",
                json!({"kind": "NodeResourcesFitArgs", "scoringStrategy": {"type": "MostAllocated"}}),
                "",
            ),
            (
                "NodeResourcesFit",
                ratio(json!([{"utilization": 0, "score": 10}, {"utilization": 100, "score": 0}])),
                "",
            ),
            (
                "NodeResourcesFit",
                ratio(json!([{"utilization": 5, "score": 10}, {"utilization": 5, "score": 0}])),
                "args.scoringStrategy.requestedToCapacityRatio.shape: expected points",
            ),
            (
                "NodeResourcesFit",
                ratio(json!([{"utilization": 5, "score": 11}])),
                "args.scoringStrategy.requestedToCapacityRatio.shape: expected points",
            ),
            (
                "NodeResourcesFit",
                json!({"scoringStrategy": {"type": "Most"}}),
                "args.scoringStrategy.type: unknown variant",
            ),
            (
                "NodeResourcesFit",
                json!({"scoringStrategy": {"resources": [{"name": "cpu", "weight": 101}]}}),
                "args.scoringStrategy.resources: cpu: expected a weight",
            ),
            (
                "NodeResourcesFit",
                json!({"ignoredResource": []}),
                "args.ignoredResource: unknown key",
            ),
            (
                "NodeResourcesFit",
                json!({"kind": "NodeAffinityArgs"}),
                "args.kind: expected NodeResourcesFitArgs",
            ),
            ("PodTopologySpread", json!({"defaultingType": "List"}), ""),
            (
                "PodTopologySpread",
                json!({"defaultingType": "List", "defaultConstraints": [
                    {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"},
                    {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "ScheduleAnyway"},
                ]}),
                "",
            ),
            (
                "PodTopologySpread",
                json!({"defaultConstraints": [{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}]}),
                "args.defaultingType: expected List",
            ),
            (
                "PodTopologySpread",
                json!({"defaultingType": "List", "defaultConstraints": [{"maxSkew": 0}]}),
                "args.defaultConstraints[0].maxSkew: expected a number above 0",
            ),
            (
                "PodTopologySpread",
                json!({"defaultingType": "List", "defaultConstraints": [
                    {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {}},
                ]}),
                "args.defaultConstraints[0].labelSelector: leave it out",
            ),
            ("DefaultPreemption", json!({"minCandidateNodesAbsolute": 7}), ""),
            (
                "DefaultPreemption",
                json!({"minCandidateNodesAbsolute": 0, "minCandidateNodesPercentage": 0}),
                "args.minCandidateNodesAbsolute: expected a number above 0",
            ),
            (
                "DefaultPreemption",
                json!({"minCandidateNodesPercentage": 101}),
                "args.minCandidateNodesPercentage: expected a number from 0 to 100",
            ),
            (
                "InterPodAffinity",
                json!({"hardPodAffinityWeight": 100, "ignorePreferredTermsOfExistingPods": true}),
                "",
            ),
            (
                "InterPodAffinity",
                json!({"hardPodAffinityWeight": 101}),
                "args.hardPodAffinityWeight: expected a number from 0 to 100, found 101",
            ),
            ("VolumeBinding", json!({"bindTimeoutSeconds": 0}), ""),
            (
                "VolumeBinding",
                json!({"shape": [{"utilization": 100, "score": 10}]}),
                "",
            ),
            (
                "VolumeBinding",
                json!({"shape": [{"utilization": 101, "score": 10}]}),
                "args.shape: expected points",
            ),
            ("DynamicResources", json!({"bindingTimeout": "1m"}), ""),
            (
                "DynamicResources",
                json!({"bindingTimeout": "10ms"}),
                "args.bindingTimeout: expected a duration of at least 1s",
            ),
            (
                "VolumeBinding",
                json!({"bindTimeoutSeconds": -1}),
                "args.bindTimeoutSeconds: invalid value",
            ),
            (
                "NodeAffinity",
                json!({"addedAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "a", "operator": "in"}]}]}}}),
                "args.addedAffinity: a: operator \"in\"",
            ),
            ("NodeName", Value::Null, "name: NodeName takes no arguments"),
        ] {
            let outcome = PluginArguments::default()
                .apply(plugin, &args)
                .err()
                .unwrap_or_default();
            assert!(
                outcome.starts_with(expected) && outcome.is_empty() == expected.is_empty(),
                "{plugin} {args}: {outcome}"
            );
        }
    }
}
