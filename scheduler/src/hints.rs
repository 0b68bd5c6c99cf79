//! Queueing hints: decide whether a cluster event requeues a pod, based on the plugins that rejected it.

use std::collections::BTreeSet;

use crate::cluster::ClusterCache;
use crate::framework::{ClusterEvent, ClusterEventKind, Filter};
use crate::isolate::isolate;
use crate::pod::PodInfo;
use crate::profile_map::ProfileMap;

/// The plugin name reported when an extender rejects a pod (same as upstream).
pub(crate) const EXTENDER: &str = "Extender";

/// The plugins that rejected a pod, with extenders as [`EXTENDER`]. Empty if there were no nodes.
pub(crate) type RejectingPlugins = BTreeSet<&'static str>;

#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueingHint<'a> {
    pub change: ClusterEvent<'a>,
    /// The plugins of each pod.
    pub profiles: &'a ProfileMap,
    pub cluster: &'a ClusterCache,
}

impl QueueingHint<'_> {
    /// Whether the event can affect pods rejected by these plugins.
    pub(crate) fn concerns(&self, by: &RejectingPlugins) -> bool {
        let mut filters = self.profiles.iter().flat_map(|profile| &profile.filters);
        if by.is_empty() {
            self.change.kind() == ClusterEventKind::Node
        } else {
            by.contains(EXTENDER) || filters.any(|filter| self.is_for(&**filter, by))
        }
    }

    /// Whether such a pod should be retried.
    pub(crate) fn should_requeue(&self, pod: &PodInfo, by: &RejectingPlugins) -> bool {
        // Any event may change an extender's decision.
        if by.is_empty() || by.contains(EXTENDER) {
            return true;
        }
        let filters = self.profiles.profile_of(pod).filters.iter();
        let mut rejecting = filters.filter(|filter| self.is_for(&***filter, by));
        isolate(&pod.key, || {
            rejecting.any(|filter| filter.should_requeue(pod, &self.change, self.cluster))
        })
        .unwrap_or(true)
    }

    fn is_for(&self, filter: &dyn Filter, by: &RejectingPlugins) -> bool {
        by.contains(filter.name()) && filter.retry_after().contains(&self.change.kind())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use api::ObjectKey;

    use super::*;
    use crate::cycle::NodePicker;
    use crate::profile::SchedulingProfile;
    use crate::testing::{NodeBuilder, PodBuilder, node, pod};

    const HOST: &str = "kubernetes.io/hostname";

    fn is_woken(rejected_by: &str, pod: &PodInfo, change: ClusterEvent<'_>) -> bool {
        let profiles = ProfileMap::new(vec![(
            "default-scheduler".into(),
            NodePicker::new(SchedulingProfile::default(), 0),
        )]);
        let filters = &profiles.profile_of(pod).filters;
        let name = filters
            .iter()
            .map(|filter| filter.name())
            .find(|name| *name == rejected_by);
        let by: RejectingPlugins = name.into_iter().collect();
        assert_eq!(by.is_empty(), rejected_by.is_empty(), "{rejected_by}");
        let hint = QueueingHint {
            change,
            profiles: &profiles,
            cluster: &ClusterCache::default(),
        };
        hint.concerns(&by) && hint.should_requeue(pod, &by)
    }

    #[test]
    fn pod_events_requeue_pods_they_blocked() {
        enum Is {
            Placed,
            Removed,
            Changed(Arc<PodInfo>),
        }
        let changed = |new: PodBuilder| Is::Changed(new.info());
        let port = |number| {
            pod("other").spec(move |spec| {
                let port = api::core::v1::ContainerPort {
                    host_port: Some(number),
                    ..Default::default()
                };
                spec.containers[0].ports = Some(vec![port]);
            })
        };
        let app = |app: &str| pod("other").label("app", app);
        let spread = || pod("p").label("app", "a").spread_with("a", "zone");
        for (by, waiting, other, is, expected) in [
            ("NodeResourcesFit", pod("p").cpu("1"), pod("other"), Is::Removed, true),
            ("NodeResourcesFit", pod("p").cpu("1"), pod("other"), Is::Placed, false),
            (
                "NodeResourcesFit",
                pod("p").cpu("1"),
                pod("other").cpu("2"),
                changed(pod("other").cpu("1")),
                true,
            ),
            (
                "NodeResourcesFit",
                pod("p").memory("1"),
                pod("other").cpu("2"),
                changed(pod("other").cpu("1")),
                false,
            ),
            (
                "NodeResourcesFit",
                pod("p").cpu("1"),
                app("a"),
                changed(app("b")),
                false,
            ),
            ("TaintToleration", pod("p"), pod("other"), Is::Removed, false),
            ("NodeAffinity", pod("p"), pod("other"), Is::Removed, false),
            ("NodePorts", port(80), port(80), Is::Removed, true),
            ("NodePorts", port(80), port(81), Is::Removed, false),
            ("NodePorts", port(80), port(80), Is::Placed, false),
            ("InterPodAffinity", pod("p").near("a", HOST), app("a"), Is::Placed, true),
            (
                "InterPodAffinity",
                pod("p").near("a", HOST),
                app("b"),
                Is::Placed,
                false,
            ),
            (
                "InterPodAffinity",
                pod("p").near("a", HOST),
                app("b"),
                changed(app("a")),
                true,
            ),
            (
                "InterPodAffinity",
                pod("p").near("a", HOST),
                app("a"),
                Is::Removed,
                false,
            ),
            (
                "InterPodAffinity",
                pod("p").away_from("a", HOST),
                app("a"),
                Is::Removed,
                true,
            ),
            (
                "InterPodAffinity",
                pod("p").away_from("a", HOST),
                app("b"),
                Is::Removed,
                false,
            ),
            (
                "InterPodAffinity",
                pod("p").label("app", "b"),
                app("a").away_from("b", HOST),
                Is::Removed,
                true,
            ),
            ("PodTopologySpread", spread(), app("a"), Is::Placed, true),
            ("PodTopologySpread", spread(), app("b"), Is::Placed, false),
            ("PodTopologySpread", spread(), app("a"), Is::Removed, true),
            (
                "PodTopologySpread",
                spread(),
                app("a"),
                changed(app("a").terminating()),
                true,
            ),
            (
                "PodTopologySpread",
                spread(),
                app("a"),
                changed(app("a").label("other", "label")),
                false,
            ),
            (
                "VolumeRestrictions",
                pod("p").claim("c"),
                pod("other").claim("c"),
                Is::Removed,
                true,
            ),
            (
                "VolumeRestrictions",
                pod("p").claim("c"),
                pod("other").claim("d"),
                Is::Removed,
                false,
            ),
            (
                "NodeVolumeLimits",
                pod("p").claim("c"),
                pod("other").claim("d"),
                Is::Removed,
                true,
            ),
            (
                "NodeVolumeLimits",
                pod("p").claim("c"),
                pod("other"),
                Is::Removed,
                false,
            ),
            ("", pod("p"), pod("other"), Is::Removed, false),
        ] {
            let waiting = waiting.info();
            let other = other.info();
            let changed = match &is {
                Is::Changed(_) => "changed",
                Is::Placed => "placed",
                Is::Removed => "removed",
            };
            let woken = match is {
                Is::Placed => is_woken(by, &waiting, ClusterEvent::PodPlaced(&other)),
                Is::Removed => is_woken(by, &waiting, ClusterEvent::PodRemoved(&other)),
                Is::Changed(new) => is_woken(by, &waiting, ClusterEvent::PodChanged { old: &other, new: &new }),
            };
            assert_eq!(woken, expected, "{by} rejected {waiting:?}, {changed}: {other:?}");
        }
    }

    #[test]
    fn node_events_requeue_pods_that_now_fit() {
        let small = || node("n").cpu("1");
        let tainted = || node("n").taint("k", "v", "NoSchedule");
        let cordoned = || {
            let mut cordoned = (*node("n").build()).clone();
            cordoned.spec.get_or_insert_default().unschedulable = Some(true);
            NodeBuilder::from(cordoned)
        };
        let ssd = || node("n").label("disk", "ssd");
        let wants_ssd = || pod("p").node_selector("disk", "ssd");
        let zone = |zone: &str| node("n").label("zone", zone);
        let spread = || pod("p").label("app", "a").spread_with("a", "zone");
        for (by, waiting, old, new, expected) in [
            ("", pod("p"), None, node("n"), true),
            ("NodeResourcesFit", pod("p").cpu("1"), None, small(), true),
            ("NodeResourcesFit", pod("p").cpu("2"), None, small(), false),
            (
                "NodeResourcesFit",
                pod("p").cpu("2"),
                Some(small()),
                node("n").cpu("2"),
                true,
            ),
            (
                "NodeResourcesFit",
                pod("p").cpu("1"),
                Some(small()),
                small().memory("1Gi"),
                false,
            ),
            (
                "NodeResourcesFit",
                pod("p"),
                Some(node("n").pods("1")),
                node("n").pods("2"),
                true,
            ),
            (
                "NodeResourcesFit",
                pod("p").cpu("1"),
                Some(small()),
                small().label("a", "b"),
                false,
            ),
            ("TaintToleration", pod("p"), Some(tainted()), node("n"), true),
            (
                "TaintToleration",
                pod("p"),
                Some(node("n")),
                node("n").label("a", "b"),
                false,
            ),
            ("TaintToleration", pod("p"), None, tainted(), false),
            ("NodeUnschedulable", pod("p"), Some(cordoned()), node("n"), true),
            ("NodeUnschedulable", pod("p"), None, cordoned(), false),
            ("NodeAffinity", wants_ssd(), Some(node("n")), ssd(), true),
            ("NodeAffinity", wants_ssd(), Some(ssd()), ssd().cpu("8"), false),
            ("NodeAffinity", wants_ssd(), None, node("n"), false),
            ("NodePorts", pod("p"), None, node("n"), true),
            ("NodePorts", pod("p"), Some(node("n")), ssd(), false),
            ("PodTopologySpread", spread(), None, zone("a"), true),
            ("PodTopologySpread", spread(), None, node("n"), false),
            ("PodTopologySpread", spread(), Some(zone("a")), zone("b"), true),
            (
                "PodTopologySpread",
                spread(),
                Some(zone("a")),
                zone("a").cpu("8"),
                false,
            ),
            ("InterPodAffinity", pod("p").near("a", "zone"), None, zone("a"), true),
            ("InterPodAffinity", pod("p").near("a", "zone"), None, node("n"), false),
            (
                "InterPodAffinity",
                pod("p").away_from("a", "zone"),
                Some(zone("a")),
                zone("b"),
                true,
            ),
            (
                "InterPodAffinity",
                pod("p").away_from("a", "zone"),
                Some(zone("a")),
                zone("a").cpu("8"),
                false,
            ),
            ("VolumeBinding", pod("p").claim("c"), Some(node("n")), ssd(), true),
            (
                "VolumeBinding",
                pod("p").claim("c"),
                Some(node("n")),
                node("n").cpu("8"),
                false,
            ),
        ] {
            let waiting = waiting.info();
            let old = old.map(NodeBuilder::info);
            let new = new.info();
            let change = ClusterEvent::Node {
                old: old.as_ref(),
                new: &new,
            };
            assert_eq!(
                is_woken(by, &waiting, change),
                expected,
                "{by} rejected {waiting:?}: {old:?} is {new:?}"
            );
        }
    }

    #[test]
    fn volume_events_requeue_only_pods_waiting_for_volumes() {
        let own = ObjectKey::new("default", "c");
        let others = ObjectKey::new("default", "d");
        let waiting = pod("p").claim("c").info();
        for (by, change, expected) in [
            ("VolumeBinding", ClusterEvent::Claim(&own), true),
            ("VolumeBinding", ClusterEvent::Claim(&others), false),
            ("VolumeBinding", ClusterEvent::Volume, true),
            ("VolumeBinding", ClusterEvent::CsiNode, false),
            ("VolumeRestrictions", ClusterEvent::Claim(&own), true),
            ("VolumeRestrictions", ClusterEvent::Volume, false),
            ("NodeVolumeLimits", ClusterEvent::CsiNode, true),
            ("NodeResourcesFit", ClusterEvent::Claim(&own), false),
            ("NodeResourcesFit", ClusterEvent::Namespace, false),
            ("InterPodAffinity", ClusterEvent::Namespace, true),
        ] {
            assert_eq!(is_woken(by, &waiting, change), expected, "{by}: {change:?}");
        }
    }

    #[test]
    fn any_event_requeues_pods_rejected_by_extenders() {
        let profiles = ProfileMap::new(vec![(
            "default-scheduler".into(),
            NodePicker::new(SchedulingProfile::default(), 0),
        )]);
        let hint = QueueingHint {
            change: ClusterEvent::CsiNode,
            profiles: &profiles,
            cluster: &ClusterCache::default(),
        };
        let by = RejectingPlugins::from([EXTENDER, "TaintToleration"]);
        assert!(hint.concerns(&by) && hint.should_requeue(&pod("p").info(), &by));
    }
}
