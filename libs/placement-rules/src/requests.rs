//! A pod's resource requests. The scheduler and kubelet admission use the same sum.

use std::collections::BTreeMap;

use api::core::v1::{Container, ContainerStatus, PodSpec, PodStatus};
use api::meta::Quantity;
use api::requests::{ContainerLifetime, aggregate, effective_during_resize, is_pod_level_resource};

use crate::resources::ResourceAmounts;

type ResourceQuantities = BTreeMap<String, Quantity>;

/// The inputs to a container's effective requests.
#[derive(Clone, Copy, Debug)]
pub struct ContainerRequests<'a> {
    wanted: Option<&'a ResourceQuantities>,
    /// A limit without a request counts as the request, because static pods are not defaulted.
    limits: Option<&'a ResourceQuantities>,
    held: [Option<&'a ResourceQuantities>; 2],
    is_infeasible: bool,
}

/// The parts of a pod's status that show a resize of its containers.
#[derive(Debug)]
pub struct ResizeStatus<'a> {
    containers: BTreeMap<&'a str, &'a ContainerStatus>,
    is_infeasible: bool,
}

impl<'a> ResizeStatus<'a> {
    pub fn new(status: Option<&'a PodStatus>) -> Self {
        let lists = status.map(|status| [&status.container_statuses, &status.init_container_statuses]);
        let containers = lists.into_iter().flatten().flatten().flatten();
        Self {
            containers: containers
                .map(|container| (container.name.as_str(), container))
                .collect(),
            is_infeasible: status.is_some_and(is_infeasible),
        }
    }
}

impl<'a> ContainerRequests<'a> {
    /// From the container's spec and any resize in the pod's status.
    pub fn new(container: &'a Container, resize: &ResizeStatus<'a>) -> Self {
        let resources = container.resources.as_ref();
        let mut requests = Self {
            wanted: resources.and_then(|it| it.requests.as_ref()),
            limits: resources.and_then(|it| it.limits.as_ref()),
            held: [None, None],
            is_infeasible: false,
        };
        let seen = resize.containers.get(container.name.as_str());
        if let Some((seen, has)) = seen.and_then(|seen| Some((seen, seen.resources.as_ref()?))) {
            requests.held = [seen.allocated_resources.as_ref(), has.requests.as_ref()];
            requests.is_infeasible = resize.is_infeasible;
        }
        requests
    }

    pub fn amounts(&self) -> ResourceAmounts {
        let mut wanted = ResourceAmounts::default();
        if let Some(limits) = self.limits {
            let is_asked = |name: &String| self.wanted.is_some_and(|wanted| wanted.contains_key(name));
            wanted = ResourceAmounts::from_list(limits.iter().filter(|(name, _)| !is_asked(name)));
        }
        wanted.add(&ResourceAmounts::from_list(self.wanted.into_iter().flatten()));
        let held = self.held.into_iter().flatten().map(ResourceAmounts::from_list);
        effective_during_resize(wanted, held, self.is_infeasible)
    }

    /// Whether a resource is mentioned at all.
    pub fn mentions(&self, name: &str) -> bool {
        let wanted = [self.wanted, self.limits].into_iter().filter(|_| !self.is_infeasible);
        wanted.chain(self.held).flatten().any(|list| list.contains_key(name))
    }
}

/// Whether the node has reported the pending resize as infeasible.
fn is_infeasible(status: &PodStatus) -> bool {
    let mut conditions = status.conditions.iter().flatten();
    let pending = conditions.find(|condition| condition.type_ == "PodResizePending");
    pending.is_some_and(|pending| pending.reason.as_deref() == Some("Infeasible"))
}

/// A pod's requests. Without a status, those of its spec.
pub fn of_pod(spec: &PodSpec, status: Option<&PodStatus>) -> ResourceAmounts {
    let resize = ResizeStatus::new(status);
    total(spec, status, &|container| {
        ContainerRequests::new(container, &resize).amounts()
    })
}

/// A pod's requests, given each container's from `new`: the peak at any time, or the pod-level resources if set, plus
/// the overhead.
pub fn of_containers(spec: &PodSpec, of: &dyn Fn(&Container) -> ResourceAmounts) -> ResourceAmounts {
    total(spec, None, of)
}

/// `status` shows a resize of the pod-level resources.
fn total(spec: &PodSpec, status: Option<&PodStatus>, of: &dyn Fn(&Container) -> ResourceAmounts) -> ResourceAmounts {
    let mut total = aggregate(containers_in_start_order(spec).map(|(runs, container)| (runs, of(container))));
    if let Some(whole) = &spec.resources {
        let reported = status.and_then(|status| Some((status, status.resources.as_ref()?)));
        let requests = ContainerRequests {
            wanted: whole.requests.as_ref(),
            limits: whole.limits.as_ref(),
            held: reported.map_or([None, None], |(status, has)| {
                [status.allocated_resources.as_ref(), has.requests.as_ref()]
            }),
            is_infeasible: reported.is_some_and(|(status, _)| is_infeasible(status)),
        };
        let amounts = requests.amounts();
        let named = whole
            .requests
            .iter()
            .chain(&whole.limits)
            .flatten()
            .map(|(name, _)| name);
        for name in named.filter(|name| is_pod_level_resource(name)) {
            total.set(name, amounts.get(name));
        }
    }
    total.add(&ResourceAmounts::from_list(spec.overhead.iter().flatten()));
    total
}

/// The init and regular containers, in start order.
pub fn containers_in_start_order(spec: &PodSpec) -> impl Iterator<Item = (ContainerLifetime, &Container)> {
    let initial = spec.init_containers.iter().flatten();
    let initial = initial.map(|container| {
        (
            ContainerLifetime::for_init_container(container.restart_policy.as_deref()),
            container,
        )
    });
    initial.chain(
        spec.containers
            .iter()
            .map(|container| (ContainerLifetime::Always, container)),
    )
}

#[cfg(test)]
mod tests {
    use api::Object;
    use api::core::v1::Pod;
    use serde_json::{Value, json};

    use super::*;

    fn requests_of_pod(spec: Value, status: Value) -> ResourceAmounts {
        let pod = Pod::from_value(json!({"spec": spec, "status": status})).unwrap();
        of_pod(&pod.spec.unwrap(), pod.status.as_ref())
    }

    #[test]
    fn sums_requests_limits_and_pod_level_resources() {
        let requests = |list: Value| json!({"name": "c", "resources": {"requests": list}});
        for (why, spec, expected) in [
            (
                "containers are summed up",
                json!({"containers": [requests(json!({"cpu": "1"})), requests(json!({"cpu": "500m"}))]}),
                [("cpu", 1500), ("memory", 0)],
            ),
            (
                "a limit alone is a request",
                json!({"containers": [{"name": "c", "resources": {"limits": {"cpu": "2", "memory": "1Ki"}, "requests": {"cpu": "1"}}}]}),
                [("cpu", 1000), ("memory", 1024)],
            ),
            (
                "what is said of the whole pod overrules, huge pages too",
                json!({"containers": [requests(json!({"cpu": "1", "hugepages-2Mi": "2Mi"}))],
                    "resources": {"requests": {"cpu": "3", "hugepages-2Mi": "4Mi"}}}),
                [("cpu", 3000), ("hugepages-2Mi", 4 << 20)],
            ),
            (
                "devices are the containers'",
                json!({"containers": [requests(json!({"example.com/gpu": "1"}))],
                    "resources": {"limits": {"memory": "1Ki", "example.com/gpu": "5"}}}),
                [("memory", 1024), ("example.com/gpu", 1)],
            ),
            (
                "overhead comes on top",
                json!({"containers": [requests(json!({"cpu": "1"}))], "overhead": {"cpu": "100m", "memory": "1Ki"}}),
                [("cpu", 1100), ("memory", 1024)],
            ),
        ] {
            let found = requests_of_pod(spec, json!({}));
            assert_eq!(expected.map(|(name, _)| (name, found.get(name))), expected, "{why}");
        }
    }

    #[test]
    fn resizing_pod_counts_as_the_maximum_of_current_and_desired() {
        let pending = |reason: &str| json!([{"type": "PodResizePending", "status": "True", "reason": reason}]);
        for (why, wanted, granted, has, conditions, expected) in [
            ("as it was made", "1", "1", "1", json!([]), 1000),
            ("it is to have more", "2", "1", "1", json!([]), 2000),
            ("it waits for more", "2", "1", "1", pending("Deferred"), 2000),
            (
                "it can never have that much",
                "100",
                "1",
                "1",
                pending("Infeasible"),
                1000,
            ),
            ("it still has more", "1", "1", "2", json!([]), 2000),
        ] {
            let resources = |cpu: &str| json!({"requests": {"cpu": cpu}});
            let statuses = json!([{"name": "c", "allocatedResources": {"cpu": granted}, "resources": resources(has)}]);
            let found = requests_of_pod(
                json!({"containers": [{"name": "c", "resources": resources(wanted)}]}),
                json!({"conditions": conditions, "containerStatuses": statuses}),
            );
            assert_eq!(found.milli_cpu, expected, "{why}");
        }
    }

    #[test]
    fn pod_level_resize_counts_with_its_larger_side() {
        use api::Object as _;
        let cpu = |wanted: &str, reason: &str| {
            let has = serde_json::json!({"cpu": "2"});
            let condition = serde_json::json!({"type": "PodResizePending", "status": "True", "reason": reason});
            let pod = serde_json::json!({"spec": {"resources": {"requests": {"cpu": wanted}}},
    "status": {"resources": {"requests": has}, "allocatedResources": has, "conditions": [condition]}});
            let pod = api::core::v1::Pod::from_value(pod).unwrap();
            of_pod(&pod.spec.unwrap(), pod.status.as_ref()).milli_cpu
        };
        assert_eq!(
            [cpu("1", "Deferred"), cpu("3", "Deferred"), cpu("3", "Infeasible")],
            [2000, 3000, 2000]
        );
    }
}
