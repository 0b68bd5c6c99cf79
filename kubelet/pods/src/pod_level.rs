//! A pod's `status.resources` and `status.allocatedResources`. Pure.

use api::core::v1::{Container, Pod, ResourceRequirements};
use api::quantity::Quantity;
use api::requests::aggregate;
use kubelet_base::runtime::resources::{ResourceList, all_containers, milli, units};
use placement_rules::requests::containers_in_start_order;

type ListOf = fn(&ResourceRequirements) -> Option<&ResourceList>;

/// The pod-level resources, completed by the totals of the containers. A limit has a total only if every container has
/// one. The overhead is left out, because readers add it.
pub(super) fn effective(pod: &Pod) -> ResourceRequirements {
    ResourceRequirements {
        requests: totals(pod, |resources| resources.requests.as_ref(), false),
        limits: totals(pod, |resources| resources.limits.as_ref(), true),
        claims: None,
    }
}

fn totals(pod: &Pod, list: ListOf, needs_all: bool) -> Option<ResourceList> {
    let spec = pod.spec.as_ref()?;
    let mut totals = spec.resources.as_ref().and_then(list).cloned().unwrap_or_default();
    let lists = all_containers(pod).filter_map(|container| list(container.resources.as_ref()?));
    for name in lists.flat_map(ResourceList::keys) {
        let read = if name == "cpu" { milli } else { units };
        let amount = |container: &Container| read(list(container.resources.as_ref()?), name);
        if totals.contains_key(name) || (needs_all && all_containers(pod).any(|it| amount(it).is_none())) {
            continue;
        }
        let sum: i64 = aggregate(containers_in_start_order(spec).map(|(runs, it)| (runs, amount(it).unwrap_or(0))));
        let sum = match name.as_str() {
            "cpu" => Quantity::milli(sum),
            extended if extended.contains('/') => Quantity::units(sum),
            _ => Quantity::units(sum).in_binary(),
        };
        // In the form that the API server stores, or the status would never be up to date.
        let stored = Quantity::parse(&sum.to_string()).unwrap_or(sum);
        totals.insert(name.clone(), stored.to_meta());
    }
    (!totals.is_empty()).then_some(totals)
}

/// The pod-level resources that are in force according to the status: of those in the spec, the reported ones.
pub(super) fn as_reported(pod: &Pod) -> Option<ResourceRequirements> {
    let desired = pod.spec.as_ref()?.resources.as_ref()?;
    let Some(reported) = pod.status.as_ref().and_then(|status| status.resources.as_ref()) else {
        return Some(desired.clone());
    };
    let select = |list: ListOf| {
        let names = list(desired)?.keys();
        let found = names.filter_map(|name| Some((name.clone(), list(reported)?.get(name)?.clone())));
        Some(found.collect())
    };
    Some(ResourceRequirements {
        requests: select(|resources| resources.requests.as_ref()),
        limits: select(|resources| resources.limits.as_ref()),
        claims: desired.claims.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Object as _;
    use serde_json::json;

    #[test]
    fn status_has_pod_level_values_or_totals_and_gives_the_former_back() -> anyhow::Result<()> {
        let container = |name: &str, resources| json!({"name": name, "resources": resources});
        let mut pod = Pod::from_value(json!({"spec": {
            "resources": {"requests": {"cpu": "2"}},
            "initContainers": [container("i", json!({"requests": {"memory": "1Gi"}, "limits": {"cpu": "1"}}))],
            "containers": [
                container("a", json!({"requests": {"cpu": "1", "memory": "768Mi"}, "limits": {"cpu": "1", "memory": "1Gi"}})),
                container("b", json!({"requests": {"memory": "512Mi"}, "limits": {"cpu": "500m"}}))]}}))?;
        let found = effective(&pod);
        let expected = json!({"requests": {"cpu": "2", "memory": "1280Mi"}, "limits": {"cpu": "1500m"}});
        assert_eq!(serde_json::to_value(&found)?, expected);

        pod.status.get_or_insert_default().resources = Some(found);
        let spec = pod.spec.get_or_insert_default();
        let applied = spec
            .resources
            .replace(serde_json::from_value(json!({"requests": {"cpu": "3"}}))?);
        assert_eq!(as_reported(&pod), applied);
        Ok(())
    }
}
