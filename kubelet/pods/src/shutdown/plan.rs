//! The order and grace periods of pod termination at node shutdown. Pure.

use api::core::v1::Pod;
use kubelet_base::priority::SYSTEM_CRITICAL;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Grace period in seconds for pods from each priority up to the next entry.
pub type ShutdownPeriods = BTreeMap<i32, u64>;

/// The periods for `shutdownGracePeriod` and `shutdownGracePeriodCriticalPods`; the former includes the latter.
pub fn periods(whole: u64, critical: u64) -> ShutdownPeriods {
    match whole {
        0 => ShutdownPeriods::new(),
        _ => [(0, whole.saturating_sub(critical)), (SYSTEM_CRITICAL, critical)].into(),
    }
}

/// Scales the periods down proportionally if their sum exceeds `max_delay`.
pub(crate) fn scale_to_fit(periods: &ShutdownPeriods, max_delay: u64) -> ShutdownPeriods {
    let whole: u64 = periods.values().sum();
    let fitted = |period: u64| match whole > max_delay {
        true => period.saturating_mul(max_delay) / whole,
        false => period,
    };
    periods
        .iter()
        .map(|(priority, period)| (*priority, fitted(*period)))
        .collect()
}

/// Pods that are terminated together.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ShutdownGroup {
    /// In seconds.
    pub period: u64,
    pub pods: Vec<Arc<Pod>>,
}

/// Lowest priority first. Empty groups are omitted.
pub(crate) fn plan(periods: &ShutdownPeriods, pods: &[Arc<Pod>]) -> Vec<ShutdownGroup> {
    let mut groups: BTreeMap<i32, Vec<Arc<Pod>>> = BTreeMap::new();
    for pod in pods {
        let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
        let own = periods.range(..=priority).next_back().or(periods.first_key_value());
        let Some((from, _)) = own else { continue };
        groups.entry(*from).or_default().push(pod.clone());
    }
    let group = |(from, pods)| ShutdownGroup {
        period: periods.get(&from).copied().unwrap_or(0),
        pods,
    };
    groups.into_iter().map(group).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Object as _;

    #[test]
    fn shorter_delay_scales_every_period() {
        let periods = periods(60, 20);
        for (max_delay, expected) in [(90, [40, 20]), (60, [40, 20]), (30, [20, 10]), (0, [0, 0])] {
            let fitted: Vec<u64> = scale_to_fit(&periods, max_delay).into_values().collect();
            assert_eq!(fitted, expected, "{max_delay} s");
        }
    }

    #[test]
    fn higher_priority_pods_terminate_last_with_their_own_period() {
        let pod = |name: &str, priority: i32| {
            let value =
                serde_json::json!({"metadata": {"name": name}, "spec": {"priority": priority, "containers": []}});
            Arc::new(Pod::from_value(value).unwrap_or_default())
        };
        let pods = [
            pod("dns", SYSTEM_CRITICAL),
            pod("web", 0),
            pod("batch", -5),
            pod("db", 1000),
        ];
        for (periods, expected) in [
            (periods(0, 0), vec![]),
            (
                periods(30, 10),
                vec![(20, vec!["web", "batch", "db"]), (10, vec!["dns"])],
            ),
            (
                [(0, 5), (1000, 60), (5000, 7)].into(),
                vec![(5, vec!["web", "batch"]), (60, vec!["db"]), (7, vec!["dns"])],
            ),
        ] {
            let plan = plan(&periods, &pods);
            let shown: Vec<(u64, Vec<&str>)> = plan
                .iter()
                .map(|group| {
                    (
                        group.period,
                        group
                            .pods
                            .iter()
                            .filter_map(|pod| pod.metadata.name.as_deref())
                            .collect(),
                    )
                })
                .collect();
            assert_eq!(shown, expected);
        }
    }
}
