//! Filters nodes by whether the pod's volumes are accessible, or can be provisioned, there.

use api::Object;

use crate::cluster::ClusterCache;
use crate::framework::{ClusterEvent, ClusterEventKind, CycleContext, Filter, FilterVerdict, NodeCheck};
use crate::node::NodeInfo;
use crate::pod::PodInfo;
use crate::volumes::{PodVolumeClaims, VolumeCache};

#[derive(Debug)]
pub struct VolumeBinding;

struct VolumeBindingCheck<'a> {
    volumes: &'a VolumeCache,
    /// The pod's PVCs, or why it is unschedulable on every node.
    needs: Result<PodVolumeClaims<'a>, String>,
}

impl Filter for VolumeBinding {
    fn name(&self) -> &'static str {
        "VolumeBinding"
    }

    fn prepare<'a>(&self, cycle: CycleContext<'a>) -> Option<Box<dyn NodeCheck + 'a>> {
        let volumes = cycle.cluster.volumes();
        let needs = volumes.pod_claims(cycle.pod).transpose()?;
        Some(Box::new(VolumeBindingCheck { volumes, needs }))
    }

    fn remedy(&self) -> &'static str {
        "Check the pod's claims with `kubectl describe pvc`."
    }

    fn retry_after(&self) -> &'static [ClusterEventKind] {
        &[
            ClusterEventKind::Node,
            ClusterEventKind::Claim,
            ClusterEventKind::Volume,
        ]
    }

    fn should_requeue(&self, pod: &PodInfo, change: &ClusterEvent<'_>, _: &ClusterCache) -> bool {
        match change {
            ClusterEvent::Claim(claim) => pod.uses(claim),
            ClusterEvent::Node { old, new } => old.is_none_or(|old| old.node.labels() != new.node.labels()),
            _ => true,
        }
    }
}

impl NodeCheck for VolumeBindingCheck<'_> {
    fn check(&self, node: &NodeInfo) -> FilterVerdict {
        let steps = self
            .needs
            .as_ref()
            .map(|needs| self.volumes.plan_bindings(needs, node.site()));
        match steps {
            Ok(Ok(_)) => FilterVerdict::Fits,
            Ok(Err(why)) => FilterVerdict::Unresolvable(why.into()),
            Err(why) => FilterVerdict::Unresolvable(why.clone().into()),
        }
    }

    fn pre_filter_rejection(&self) -> Option<&str> {
        self.needs.as_ref().err().map(String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use api::ObjectKey;
    use api::core::v1::{
        LocalVolumeSource, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PersistentVolume,
        PersistentVolumeClaim, PersistentVolumeClaimSpec, PersistentVolumeClaimVolumeSource, PersistentVolumeSpec,
        PersistentVolumeStatus, Volume, VolumeNodeAffinity, VolumeResourceRequirements,
    };
    use api::storage::v1::{CSIDriver, CSIStorageCapacity, StorageClass};
    use client::Event;

    use super::*;
    use crate::testing::{cycle, node, pod};
    use crate::volumes::VolumeBindingStep;

    fn class(name: &str, provisioner: &str, waits: bool) -> Event<StorageClass> {
        let mut class = StorageClass::default();
        class.metadata.name = Some(name.into());
        class.provisioner = provisioner.into();
        class.volume_binding_mode = waits.then(|| "WaitForFirstConsumer".into());
        Event::Added(Arc::new(class))
    }

    fn claim(name: &str, class: &str, volume: Option<&str>) -> Event<PersistentVolumeClaim> {
        let mut claim = PersistentVolumeClaim::default();
        claim.metadata.name = Some(name.into());
        claim.metadata.namespace = Some("default".into());
        claim.metadata.annotations = volume.map(|_| [("pv.kubernetes.io/bind-completed".into(), "yes".into())].into());
        claim.spec = Some(PersistentVolumeClaimSpec {
            storage_class_name: Some(class.into()),
            volume_name: volume.map(str::to_owned),
            ..Default::default()
        });
        Event::Added(Arc::new(claim))
    }

    fn volume(name: &str, class: &str, host: &str) -> Event<PersistentVolume> {
        let here = NodeSelectorRequirement {
            key: "kubernetes.io/hostname".into(),
            operator: "In".into(),
            values: Some(vec![host.into()]),
        };
        let term = NodeSelectorTerm {
            match_expressions: Some(vec![here]),
            ..Default::default()
        };
        let mut volume = PersistentVolume::default();
        volume.metadata.name = Some(name.into());
        volume.spec = Some(PersistentVolumeSpec {
            storage_class_name: Some(class.into()),
            local: Some(LocalVolumeSource::default()),
            node_affinity: Some(VolumeNodeAffinity {
                required: Some(NodeSelector {
                    node_selector_terms: vec![term],
                }),
            }),
            ..Default::default()
        });
        volume.status = Some(PersistentVolumeStatus {
            phase: Some("Available".into()),
            ..Default::default()
        });
        Event::Added(Arc::new(volume))
    }

    fn using(claims: &[&str]) -> Arc<PodInfo> {
        let volumes = claims.iter().map(|claim| Volume {
            name: (*claim).into(),
            persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
                claim_name: (*claim).into(),
                ..Default::default()
            }),
            ..Default::default()
        });
        let volumes = volumes.collect();
        pod("web").spec(|spec| spec.volumes = Some(volumes)).info()
    }

    fn cluster() -> ClusterCache {
        let mut cluster = ClusterCache::default();
        let volumes = cluster.volumes_mut();
        volumes.on_class_event(&class("made", "example.com/maker", true));
        volumes.on_class_event(&class("by-hand", "kubernetes.io/no-provisioner", true));
        volumes.on_class_event(&class("at-once", "example.com/maker", false));
        volumes.on_volume_event(&volume("here", "by-hand", "a"));
        for (name, class, bound) in [
            ("bound", "made", Some("here")),
            ("lost", "made", Some("gone")),
            ("new", "made", None),
            ("hand", "by-hand", None),
            ("hand2", "by-hand", None),
            ("now", "at-once", None),
        ] {
            volumes.on_claim_event(&claim(name, class, bound));
        }
        cluster
    }

    #[test]
    fn pods_are_restricted_to_nodes_that_reach_their_volumes() {
        let cluster = cluster();
        let conflict = || FilterVerdict::Unresolvable("node(s) had volume node affinity conflict".into());
        let none = || FilterVerdict::Unresolvable("node(s) didn't find available persistent volumes to bind".into());
        for (claims, at_a, at_b) in [
            (&["bound"][..], FilterVerdict::Fits, conflict()),
            (&["new"], FilterVerdict::Fits, FilterVerdict::Fits),
            (&["hand"], FilterVerdict::Fits, none()),
            (&["hand", "hand2"], none(), none()),
        ] {
            let pod = using(claims);
            let check = VolumeBinding.prepare(cycle(&pod, &cluster)).unwrap();
            let at = |name: &str| check.check(&node(name).info());
            assert_eq!((at("a"), at("b")), (at_a, at_b), "{claims:?}");
        }
        assert!(VolumeBinding.prepare(cycle(&using(&[]), &cluster)).is_none());
    }

    #[test]
    fn volume_is_provisioned_where_driver_has_capacity() {
        let mut cluster = cluster();
        let mut claim = PersistentVolumeClaim::clone(claim("new", "made", None).object());
        let requests = [("storage".to_owned(), api::meta::Quantity("10Gi".into()))].into();
        claim.spec.get_or_insert_default().resources = Some(VolumeResourceRequirements {
            requests: Some(requests),
            ..Default::default()
        });
        cluster.volumes_mut().on_claim_event(&Event::Added(Arc::new(claim)));
        let capacity = |name: &str, class: &str, node: Option<&str>, free: &str, largest: Option<&str>| {
            let topology = node.map(|node| serde_json::json!({"matchLabels": {"kubernetes.io/hostname": node}}));
            let object = serde_json::json!({"metadata": {"namespace": "csi", "name": name}, "storageClassName": class,
                "nodeTopology": topology, "capacity": free, "maximumVolumeSize": largest});
            Event::Added(Arc::new(CSIStorageCapacity::from_value(object).unwrap()))
        };
        let at = |cluster: &ClusterCache, name: &str| {
            let pod = using(&["new"]);
            VolumeBinding
                .prepare(cycle(&pod, cluster))
                .unwrap()
                .check(&node(name).info())
        };
        let full = FilterVerdict::Unresolvable("node(s) did not have enough free storage".into());
        assert_eq!(at(&cluster, "a"), FilterVerdict::Fits, "the driver tells nothing");
        let driver = serde_json::json!({"metadata": {"name": "example.com/maker"}, "spec": {"storageCapacity": true}});
        let driver = Event::Added(Arc::new(CSIDriver::from_value(driver).unwrap()));
        assert!(cluster.volumes_mut().on_driver_event(&driver) && !cluster.volumes_mut().on_driver_event(&driver));
        assert_eq!(at(&cluster, "a"), full);
        for (name, class, reaches, free, largest) in [
            ("1", "made", Some("a"), "9Gi", None),
            ("2", "other", Some("a"), "90Gi", None),
            ("3", "made", None, "90Gi", None),
            ("4", "made", Some("a"), "90Gi", Some("5Gi")),
            ("5", "made", Some("b"), "10Gi", None),
        ] {
            let capacity = capacity(name, class, reaches, free, largest);
            cluster.volumes_mut().on_capacity_event(&capacity);
        }
        assert_eq!((at(&cluster, "a"), at(&cluster, "b")), (full, FilterVerdict::Fits));
    }

    #[test]
    fn unusable_pvc_rejects_all_nodes() {
        let cluster = cluster();
        for (claim, why) in [
            ("now", "pod has unbound immediate PersistentVolumeClaims"),
            ("absent", "persistentvolumeclaim \"absent\" not found"),
            (
                "lost",
                "persistentvolumeclaim \"lost\" bound to non-existent persistentvolume \"gone\"",
            ),
        ] {
            let pod = using(&[claim]);
            let check = VolumeBinding.prepare(cycle(&pod, &cluster)).unwrap();
            assert_eq!(check.pre_filter_rejection(), Some(why));
        }
    }

    #[test]
    fn assumed_volume_is_not_bound_twice() {
        let mut cluster = cluster();
        let (pod, other) = (using(&["hand"]), using(&["hand2"]));
        let node = node("a").info();
        let steps = {
            let volumes = cluster.volumes();
            let needs = volumes.pod_claims(&pod).unwrap().unwrap();
            volumes.plan_bindings(&needs, node.site()).unwrap()
        };
        let kept = VolumeBindingStep::Keep {
            volume: "here".into(),
            claim: ObjectKey::new("default", "hand"),
        };
        assert_eq!(steps, [kept]);
        cluster.volumes_mut().assume(&steps, "a");
        let fits = |cluster: &ClusterCache| {
            VolumeBinding.prepare(cycle(&other, cluster)).unwrap().check(&node) == FilterVerdict::Fits
        };
        assert!(!fits(&cluster));
        cluster.volumes_mut().forget_assumed(&pod);
        assert!(fits(&cluster));
    }

    #[test]
    fn no_node_is_selected_for_a_local_clone() {
        for (provisioner, waits) in [("keelson.dev/node-folder", true), ("example.com/maker", false)] {
            let mut cluster = cluster();
            let mut clone = PersistentVolumeClaim::clone(claim("new", "made", None).object());
            clone
                .spec
                .get_or_insert_default()
                .data_source
                .get_or_insert_default()
                .kind = "PersistentVolumeClaim".into();
            let volumes = cluster.volumes_mut();
            volumes.on_claim_event(&Event::Added(Arc::new(clone)));
            volumes.on_class_event(&class("made", provisioner, true));
            assert_eq!(volumes.pod_claims(&using(&["new"])).is_err(), waits, "{provisioner}");
        }
    }
}
