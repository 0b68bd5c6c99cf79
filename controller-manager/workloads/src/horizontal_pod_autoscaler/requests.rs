//! The resource requests of a target's pods, which utilization targets refer to.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use api::Object;
use api::autoscaling::v2::MetricSpec;
use api::core::v1::{Container, Pod};
use api::quantity::Quantity;

use super::replicas::PodValues;
use kube_controller_manager_shared::cached_pod::CachedPod;

/// A resource, and a container unless the whole pod is meant.
type RequestKey<'a> = (&'a str, Option<&'a str>);

/// What a metric needs from [`PodRequests`], if it has a utilization target.
pub(crate) fn needed_by(metric: &MetricSpec) -> Option<RequestKey<'_>> {
    let (key, target) = match (&metric.resource, &metric.container_resource) {
        (Some(source), _) => ((source.name.as_str(), None), &source.target),
        (None, Some(source)) => ((source.name.as_str(), Some(source.container.as_str())), &source.target),
        (None, None) => return None,
    };
    target.average_utilization.map(|_| key)
}

/// Each pod's request in milli-units: that of one container, the pod-level request, or the sum of its containers and
/// sidecars.
#[derive(Debug)]
pub(crate) struct PodRequests<'a>(BTreeMap<RequestKey<'a>, Result<PodValues<'a>, String>>);

impl<'a> PodRequests<'a> {
    /// Decodes each pod once for all keys, and one pod at a time.
    pub(crate) fn new(pods: &'a [Arc<CachedPod>], keys: impl IntoIterator<Item = RequestKey<'a>>) -> Self {
        let mut table: BTreeMap<_, Result<PodValues<'a>, String>> =
            keys.into_iter().map(|key| (key, Ok(PodValues::new()))).collect();
        for cached in pods {
            let pod = LazyCell::new(|| cached.to_pod());
            let totals = LazyCell::new(|| api::quota::pod_totals(&cached.to_value(), "requests"));
            for (&(resource, container), entry) in &mut table {
                let Ok(values) = entry else { continue };
                let request = if container.is_none() && has_pod_level_requests(&pod) {
                    let missing = || format!("missing pod-level request for {resource} in Pod {}", cached.name());
                    totals.get(resource).map(Quantity::as_milli).ok_or_else(missing)
                } else {
                    container_requests(&pod, resource, container)
                };
                match request {
                    Ok(request) => {
                        values.insert(cached.name(), request);
                    }
                    Err(error) => *entry = Err(error),
                }
            }
        }
        Self(table)
    }

    pub(crate) fn get(&self, resource: &str, container: Option<&str>) -> Result<&PodValues<'a>, String> {
        let found = self.0.iter().find(|(key, _)| key.0 == resource && key.1 == container);
        let (_, values) = found.ok_or_else(|| format!("missing request for {resource}"))?;
        values.as_ref().map_err(String::clone)
    }
}

fn has_pod_level_requests(pod: &Pod) -> bool {
    let requests = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    let counts = |name: &String| matches!(name.as_str(), "cpu" | "memory") || name.starts_with("hugepages-");
    requests.is_some_and(|requests| requests.keys().any(counts))
}

fn container_requests(pod: &Pod, resource: &str, wanted: Option<&str>) -> Result<i64, String> {
    let spec = pod.spec.as_ref();
    let stays = |container: &&Container| container.restart_policy.as_deref() == Some("Always");
    let initial = spec
        .and_then(|spec| spec.init_containers.as_ref())
        .into_iter()
        .flatten();
    let containers = spec.into_iter().flat_map(|spec| &spec.containers);
    let mut containers_requests = containers
        .chain(initial.filter(stays))
        .filter(|container| wanted.is_none_or(|wanted| container.name == wanted))
        .peekable();
    if let (Some(wanted), None) = (wanted, containers_requests.peek()) {
        return Err(format!("container {wanted} not found in Pod {}", pod.name()));
    }
    containers_requests
        .map(|container| {
            let requests = container.resources.as_ref().and_then(|r| r.requests.as_ref());
            let amount = requests.and_then(|requests| Quantity::try_from(requests.get(resource)?).ok());
            amount.map(|amount| amount.as_milli()).ok_or_else(|| {
                format!(
                    "missing request for {resource} in container {} of Pod {}",
                    container.name,
                    pod.name()
                )
            })
        })
        .sum()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use kube_controller_manager_shared::testing::cached;

    #[test]
    fn pod_requests_are_computed() {
        let container = |name: &str, cpu: &str| json!({"name": name, "resources": {"requests": {"cpu": cpu}}});
        let mut sidecar = container("s", "50m");
        sidecar["restartPolicy"] = "Always".into();
        let plain = json!({"containers": [container("c", "100m"), container("d", "1")], "initContainers": [container("i", "7"), sidecar]});
        let whole =
            json!({"resources": {"requests": {"cpu": "2"}}, "containers": [{"name": "c"}, container("d", "300m")]});
        let memory = json!({"resources": {"requests": {"memory": "1Gi"}}, "containers": [{"name": "c"}]});
        let silent = json!({"containers": [container("c", "100m"), {"name": "d"}]});
        let cases: [(&Value, Option<&str>, Result<i64, &str>); 8] = [
            (&plain, None, Ok(1150)),
            (&plain, Some("d"), Ok(1000)),
            (&plain, Some("s"), Ok(50)),
            (&plain, Some("i"), Err("container i not found in Pod a")),
            (&whole, None, Ok(2000)),
            (&whole, Some("d"), Ok(300)),
            (&memory, None, Err("missing pod-level request for cpu in Pod a")),
            (&silent, None, Err("missing request for cpu in container d of Pod a")),
        ];
        for (spec, container, expected) in cases {
            let pod = Pod::from_value(json!({"metadata": {"name": "a"}, "spec": spec})).unwrap();
            let pods = [cached(&pod)];
            let requests = PodRequests::new(&pods, [("cpu", container)]);
            let found = requests.get("cpu", container).map(|requests| requests["a"]);
            assert_eq!(found, expected.map_err(str::to_owned), "{spec} {container:?}");
        }
    }
}
