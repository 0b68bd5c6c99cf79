//! Derives CPU shares and quota, memory limits, OOM score and QoS class from requests and limits.

use api::core::v1::{Container, Pod, ResourceRequirements};
use api::meta::Quantity;
use api::requests::aggregate;
use placement_rules::requests::{self, containers_in_start_order};
use placement_rules::resources::ResourceAmounts;
use proto::cri;
use std::collections::BTreeMap;

const SHARES_PER_CPU: i64 = 1024;
const MILLI_PER_CPU: i64 = 1000;
const MIN_SHARES: i64 = 2;
const MAX_SHARES: i64 = 262_144;
const QUOTA_PERIOD_US: i64 = 100_000;
const MIN_QUOTA_US: i64 = 1000;

/// Amounts by resource name, as in the API.
pub type ResourceList = BTreeMap<String, Quantity>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QosClass {
    /// Every container has limits equal to its requests.
    Guaranteed,
    /// At least one resource is requested.
    Burstable,
    /// No resources are requested.
    BestEffort,
}

impl QosClass {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Guaranteed => "Guaranteed",
            Self::Burstable => "Burstable",
            Self::BestEffort => "BestEffort",
        }
    }
}

/// An amount of a resource in thousandths; `None` if it is absent or does not parse.
pub fn milli(amounts: Option<&ResourceList>, resource: &str) -> Option<i64> {
    let quantity = amounts?.get(resource)?;
    api::quantity::Quantity::parse(&quantity.0)
        .ok()
        .map(|quantity| quantity.as_milli())
}

/// An amount of a resource in units, rounded up; `None` if it is absent or does not parse.
pub fn units(amounts: Option<&ResourceList>, resource: &str) -> Option<i64> {
    let quantity = amounts?.get(resource)?;
    api::quantity::Quantity::parse(&quantity.0)
        .ok()
        .map(|quantity| quantity.as_i64())
}

/// The request for a resource, which defaults to the limit.
pub fn request_milli(resources: Option<&ResourceRequirements>, resource: &str) -> Option<i64> {
    let resources = resources?;
    milli(resources.requests.as_ref(), resource).or_else(|| milli(resources.limits.as_ref(), resource))
}

/// All containers of a pod that count for its resources.
pub fn all_containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    let spec = pod.spec.as_ref();
    spec.into_iter()
        .flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers))
}

/// The pod-level resources.
pub fn pod_level_resources(pod: &Pod) -> Option<&ResourceRequirements> {
    pod.spec.as_ref()?.resources.as_ref()
}

/// The pod's QoS class, from cpu and memory only.
pub fn qos(pod: &Pod) -> QosClass {
    if let Some(class) = pod.status.as_ref().and_then(|status| status.qos_class.as_deref()) {
        match class {
            "Guaranteed" => return QosClass::Guaranteed,
            "Burstable" => return QosClass::Burstable,
            "BestEffort" => return QosClass::BestEffort,
            _ => {}
        }
    }
    let mut any = false;
    let mut guaranteed = true;
    // Pod-level resources override those of the containers.
    let whole = pod_level_resources(pod).filter(|whole| whole.requests.is_some() || whole.limits.is_some());
    let each = all_containers(pod).map(|container| container.resources.as_ref());
    let counted: Vec<_> = match whole {
        Some(whole) => vec![Some(whole)],
        None => each.collect(),
    };
    for resources in counted {
        for resource in ["cpu", "memory"] {
            let request = request_milli(resources, resource).filter(|amount| *amount > 0);
            let limit = resources
                .and_then(|r| milli(r.limits.as_ref(), resource))
                .filter(|amount| *amount > 0);
            any |= request.is_some() || limit.is_some();
            guaranteed &= limit.is_some() && request == limit;
        }
    }
    match (any, guaranteed) {
        (false, _) => QosClass::BestEffort,
        (true, true) => QosClass::Guaranteed,
        (true, false) => QosClass::Burstable,
    }
}

/// Converts millicores to CPU shares (cgroup v1 scale).
pub(crate) fn cpu_shares(milli: i64) -> i64 {
    (milli.max(0).saturating_mul(SHARES_PER_CPU) / MILLI_PER_CPU).clamp(MIN_SHARES, MAX_SHARES)
}

/// Microseconds of CPU per 100 ms period; `None` is unlimited.
pub(crate) fn cpu_quota(milli: i64) -> Option<i64> {
    (milli > 0).then(|| (milli.saturating_mul(QUOTA_PERIOD_US) / MILLI_PER_CPU).max(MIN_QUOTA_US))
}

/// The CPU quota period, in microseconds.
pub(crate) fn cpu_period() -> i64 {
    QUOTA_PERIOD_US
}

/// A container that requests a larger share of the node's memory is killed later.
pub(crate) fn oom_score_adj(qos: QosClass, memory_request: i64, node_memory: i64, priority: Option<i32>) -> i64 {
    /// `system-node-critical`.
    const NODE_CRITICAL: i32 = 2_000_001_000;
    if priority.is_some_and(|priority| priority >= NODE_CRITICAL) {
        return -997;
    }
    match qos {
        QosClass::Guaranteed => -997,
        QosClass::BestEffort => 1000,
        QosClass::Burstable => {
            let part = 1000_i128 * i128::from(memory_request.max(0)) / i128::from(node_memory.max(1));
            let score = 1000 - i64::try_from(part).unwrap_or(1000);
            score.clamp(3, 999)
        }
    }
}

/// A container's CRI resources. Without its own limit it gets the pod's, so that its processes can see it.
pub fn container_resources(pod: &Pod, container: &Container, node_memory: i64) -> cri::LinuxContainerResources {
    let resources = container.resources.as_ref();
    let limits = resources.and_then(|resources| resources.limits.as_ref());
    let whole = pod_level_resources(pod).and_then(|whole| whole.limits.as_ref());
    let cpu_limit = milli(limits, "cpu").or_else(|| milli(whole, "cpu"));
    let memory_limit = units(limits, "memory").or_else(|| units(whole, "memory"));
    let shares = cpu_shares(request_milli(resources, "cpu").or(cpu_limit).unwrap_or(0));
    let quota = cpu_limit.and_then(cpu_quota);
    let priority = pod.spec.as_ref().and_then(|spec| spec.priority);
    let memory_request = memory_request(container).saturating_add(unclaimed_memory(pod));
    cri::LinuxContainerResources {
        cpu_period: if quota.is_some() { QUOTA_PERIOD_US } else { 0 },
        cpu_quota: quota.unwrap_or(0),
        cpu_shares: shares,
        memory_limit_in_bytes: memory_limit.unwrap_or(0),
        oom_score_adj: oom_score_adj(qos(pod), memory_request, node_memory, priority),
        hugepage_limits: huge_limits(limits),
        ..Default::default()
    }
}

/// A container's share of `node_swap` under `LimitedSwap`: its share of the node's memory. Only containers of
/// Burstable pods that are not critical, and whose memory request is below their limit, get any.
pub fn swap_limit(pod: &Pod, container: &Container, node_memory: i64, node_swap: i64) -> i64 {
    let limit = units(container.resources.as_ref().and_then(|it| it.limits.as_ref()), "memory");
    let request = memory_request(container);
    if qos(pod) != QosClass::Burstable || crate::priority::is_critical(pod) || limit == Some(request) {
        return 0;
    }
    let share = i128::from(request) * i128::from(node_swap) / i128::from(node_memory.max(1));
    i64::try_from(share).unwrap_or(node_swap)
}

/// Huge page limits, with sizes named as in cgroups: `2MB`.
fn huge_limits(limits: Option<&ResourceList>) -> Vec<cri::HugepageLimit> {
    let names = limits.into_iter().flat_map(BTreeMap::keys);
    let limit = |name: &String| {
        let size = name.strip_prefix("hugepages-")?.strip_suffix('i')?;
        Some(cri::HugepageLimit {
            page_size: format!("{size}B"),
            limit: u64::try_from(units(limits, name)?).ok()?,
        })
    };
    names.filter_map(limit).collect()
}

pub(super) fn memory_request(container: &Container) -> i64 {
    let resources = container.resources.as_ref();
    units(resources.and_then(|resources| resources.requests.as_ref()), "memory").unwrap_or(0)
}

/// Each container's share of the pod-level memory request that exceeds the containers' requests.
fn unclaimed_memory(pod: &Pod) -> i64 {
    let Some(requested) = pod_level_resources(pod).and_then(|whole| units(whole.requests.as_ref(), "memory")) else {
        return 0;
    };
    let containers = pod.spec.as_ref().map_or(&[][..], |spec| &spec.containers);
    let claimed = containers
        .iter()
        .fold(0_i64, |sum, container| sum.saturating_add(memory_request(container)));
    requested.saturating_sub(claimed).max(0) / (containers.len().max(1) as i64)
}

/// A pod's totals for its own cgroup and for admission.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PodTotals {
    /// Requested CPU in millicores.
    pub cpu_milli: i64,
    /// Requested memory in bytes.
    pub memory: i64,
    /// Requested local storage in bytes.
    pub ephemeral_storage: i64,
    /// CPU limit, when every container has one.
    pub cpu_limit_milli: Option<i64>,
    /// Memory limit, when every container has one.
    pub memory_limit: Option<i64>,
}

impl PodTotals {
    /// Takes the larger of each limit.
    pub(crate) fn with_max_limits(self, other: Self) -> Self {
        let larger = |one: Option<i64>, other: Option<i64>| Some(one?.max(other?));
        Self {
            cpu_limit_milli: larger(self.cpu_limit_milli, other.cpu_limit_milli),
            memory_limit: larger(self.memory_limit, other.memory_limit),
            ..self
        }
    }
}

/// Sums a pod's resources. Pod-level resources take precedence.
pub fn pod_totals(pod: &Pod) -> PodTotals {
    let overhead = pod.spec.as_ref().and_then(|spec| spec.overhead.as_ref());
    let limit = |resource: &str| {
        let of = |container: &Container| milli(container.resources.as_ref()?.limits.as_ref(), resource);
        let all = || all_containers(pod).all(|container| of(container).is_some_and(|amount| amount > 0));
        let sum = || {
            let containers = pod.spec.iter().flat_map(containers_in_start_order);
            aggregate(containers.map(|(runs, container)| (runs, of(container).unwrap_or(0))))
        };
        let whole = pod_level_resources(pod).and_then(|whole| milli(whole.limits.as_ref(), resource));
        let limit = whole.or_else(|| all().then(sum));
        limit.map(|limit| limit + milli(overhead, resource).unwrap_or(0))
    };
    let up = |amount: i64| amount.div_euclid(1000) + i64::from(amount.rem_euclid(1000) > 0);
    let requested = requested(pod);
    PodTotals {
        cpu_milli: requested.milli_cpu,
        memory: requested.memory,
        ephemeral_storage: requested.ephemeral_storage,
        cpu_limit_milli: limit("cpu"),
        memory_limit: limit("memory").map(up),
    }
}

/// The pod's requests according to its spec, which holds the allocated resources.
pub fn requested(pod: &Pod) -> ResourceAmounts {
    pod.spec
        .as_ref()
        .map_or_else(ResourceAmounts::default, |spec| requests::of_pod(spec, None))
}

/// Whether an init container is a restartable one, which runs beside the containers.
pub fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(requests: &[(&str, &str)], limits: &[(&str, &str)]) -> Pod {
        let amounts = |list: &[(&str, &str)]| {
            list.iter()
                .map(|(name, text)| ((*name).to_owned(), Quantity((*text).to_owned())))
                .collect::<ResourceList>()
        };
        let resources = ResourceRequirements {
            requests: Some(amounts(requests)),
            limits: Some(amounts(limits)),
            ..Default::default()
        };
        let container = Container {
            name: "a".into(),
            resources: Some(resources),
            ..Default::default()
        };
        let spec = api::core::v1::PodSpec {
            containers: vec![container],
            ..Default::default()
        };
        Pod {
            spec: Some(spec),
            ..Default::default()
        }
    }

    #[test]
    fn huge_page_limits_are_passed_to_the_runtime() {
        let pod = pod(
            &[],
            &[("hugepages-2Mi", "4Mi"), ("hugepages-1Gi", "1Gi"), ("memory", "1Mi")],
        );
        let container = all_containers(&pod).next().cloned().unwrap_or_default();
        let limits = container_resources(&pod, &container, 1).hugepage_limits;
        let limits: Vec<_> = limits
            .iter()
            .map(|limit| (limit.page_size.as_str(), limit.limit))
            .collect();
        assert_eq!(limits, [("1GB", 1 << 30), ("2MB", 4 << 20)]);
    }

    #[test]
    fn qos_follows_requests_and_limits() {
        assert_eq!(qos(&pod(&[], &[])), QosClass::BestEffort);
        assert_eq!(qos(&pod(&[("cpu", "1")], &[])), QosClass::Burstable);
        assert_eq!(qos(&pod(&[], &[("cpu", "1"), ("memory", "1Gi")])), QosClass::Guaranteed);
        assert_eq!(
            qos(&pod(&[("cpu", "1")], &[("cpu", "1000m"), ("memory", "1Gi")])),
            QosClass::Guaranteed
        );
        assert_eq!(
            qos(&pod(&[("cpu", "500m")], &[("cpu", "1"), ("memory", "1Gi")])),
            QosClass::Burstable
        );
        assert_eq!(qos(&pod(&[("example.com/gpu", "1")], &[])), QosClass::BestEffort);
    }

    #[test]
    fn shares_and_quota_are_clamped_to_kernel_bounds() {
        assert_eq!(cpu_shares(0), 2);
        assert_eq!(cpu_shares(100), 102);
        assert_eq!(cpu_shares(1_000_000_000), 262_144);
        assert_eq!(cpu_quota(0), None);
        assert_eq!(cpu_quota(1), Some(1000));
        assert_eq!(cpu_quota(1500), Some(150_000));
    }

    #[test]
    fn oom_score_depends_on_the_requested_fraction_of_memory() {
        let gib = 1_i64 << 30;
        assert_eq!(oom_score_adj(QosClass::Guaranteed, gib, 4 * gib, None), -997);
        assert_eq!(oom_score_adj(QosClass::BestEffort, 0, 4 * gib, None), 1000);
        assert_eq!(oom_score_adj(QosClass::Burstable, gib, 4 * gib, None), 750);
        assert_eq!(oom_score_adj(QosClass::Burstable, 4 * gib, 4 * gib, None), 3);
        assert_eq!(oom_score_adj(QosClass::Burstable, 0, 4 * gib, None), 999);
        assert_eq!(
            oom_score_adj(QosClass::BestEffort, 0, 4 * gib, Some(2_000_001_000)),
            -997
        );
    }

    #[test]
    fn totals_count_the_larger_of_init_and_main() {
        let mut pod = pod(&[("cpu", "100m")], &[]);
        let init = |name: &str, cpu: &str, sidecar: bool| Container {
            name: name.into(),
            restart_policy: sidecar.then(|| "Always".into()),
            resources: Some(ResourceRequirements {
                requests: Some([("cpu".to_owned(), Quantity(cpu.to_owned()))].into()),
                ..Default::default()
            }),
            ..Default::default()
        };
        if let Some(spec) = pod.spec.as_mut() {
            spec.init_containers = Some(vec![init("side", "50m", true), init("first", "300m", false)]);
        }
        assert_eq!(pod_totals(&pod).cpu_milli, 350);
        if let Some(spec) = pod.spec.as_mut() {
            spec.init_containers = Some(vec![init("side", "50m", true), init("first", "20m", false)]);
        }
        assert_eq!(pod_totals(&pod).cpu_milli, 150);
        assert_eq!(pod_totals(&pod).cpu_limit_milli, None);
    }

    #[test]
    fn pod_level_resources_take_precedence() {
        let mut pod = pod(&[("memory", "16Mi")], &[]);
        let amounts = |cpu: &str, memory: &str| -> ResourceList {
            [
                ("cpu".to_owned(), Quantity(cpu.into())),
                ("memory".to_owned(), Quantity(memory.into())),
            ]
            .into()
        };
        if let Some(spec) = pod.spec.as_mut() {
            spec.resources = Some(ResourceRequirements {
                limits: Some(amounts("1", "32Mi")),
                requests: Some(amounts("500m", "32Mi")),
                ..Default::default()
            });
        }
        let totals = pod_totals(&pod);
        assert_eq!((totals.cpu_milli, totals.cpu_limit_milli), (500, Some(1000)));
        assert_eq!((totals.memory, totals.memory_limit), (32 << 20, Some(32 << 20)));
        assert_eq!(qos(&pod), QosClass::Burstable);
        let container = pod.spec.as_ref().and_then(|spec| spec.containers.first()).cloned();
        let resources = container_resources(&pod, &container.unwrap_or_default(), 1 << 30);
        assert_eq!(
            (resources.memory_limit_in_bytes, resources.cpu_quota),
            (32 << 20, 100_000)
        );
        assert_eq!(resources.oom_score_adj, 1000 - 1000 * 32 / 1024);
    }

    #[test]
    fn swap_is_shared_in_proportion_to_memory_requests() -> anyhow::Result<()> {
        use api::Object as _;
        use serde_json::json;
        let request = json!({"memory": "1Gi"});
        for (resources, priority, expected) in [
            (json!({"requests": request}), 0, 512 << 20),
            (json!({"requests": request}), 2_000_000_000, 0),
            (json!({"requests": request, "limits": request}), 0, 0),
            (json!({}), 0, 0),
        ] {
            let pod =
                Pod::from_value(json!({"spec": {"priority": priority, "containers": [{"resources": resources}]}}))?;
            let found = all_containers(&pod).map(|container| swap_limit(&pod, container, 8 << 30, 4 << 30));
            assert_eq!(found.sum::<i64>(), expected, "{resources}");
        }
        Ok(())
    }
}
