//! Pure planning: which volumes a node needs, and what to attach and detach.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::Object;
use api::core::v1::{AttachedVolume, Node, PersistentVolume, PersistentVolumeClaim};
use api::meta::ObjectMeta;
use api::storage::v1::{CSIDriver, VolumeAttachment, VolumeAttachmentSource, VolumeAttachmentSpec};
use placement_rules::attachment;

use crate::storage_protection::claims_of;
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::nodes::has_out_of_service_taint;
use kube_controller_manager_shared::pods;

/// How long a node that is not ready keeps a volume it has not released, since its pods may still write to it.
pub(crate) const FORCE_DETACH_TIMEOUT: Duration = Duration::from_secs(360);

/// A CSI volume that needs attaching, and the node's pods that use it.
#[derive(Clone, Debug)]
pub(crate) struct DesiredVolume {
    pub volume: Arc<PersistentVolume>,
    pub pods: Vec<Arc<CachedPod>>,
}

/// Looks up PVCs, PVs and CSIDrivers.
pub(crate) trait StorageLookup {
    fn claim(&self, namespace: &str, name: &str) -> Option<Arc<PersistentVolumeClaim>>;
    fn volume(&self, name: &str) -> Option<Arc<PersistentVolume>>;
    fn driver(&self, name: &str) -> Option<Arc<CSIDriver>>;
}

/// The volumes that a node's pods need attached, by name.
pub(crate) fn desired_volumes(
    pods: &[Arc<CachedPod>],
    storage: &impl StorageLookup,
) -> BTreeMap<String, DesiredVolume> {
    let mut wanted = BTreeMap::<String, DesiredVolume>::new();
    for pod in pods.iter().filter(|pod| !pods::is_terminated(pod)) {
        for claim in claims_of(pod) {
            let claim = storage.claim(pod.namespace(), &claim);
            let name = claim.and_then(|claim| claim.spec.as_ref()?.volume_name.clone());
            let Some(volume) = name.and_then(|name| storage.volume(&name)) else {
                continue;
            };
            let Some((driver, _)) = csi_source(&volume) else {
                continue;
            };
            if attachment::is_attach_required(storage.driver(driver).as_deref().map(|driver| &driver.spec)) {
                let entry = wanted.entry(volume.name().to_owned());
                let pods = Vec::new();
                entry.or_insert(DesiredVolume { volume, pods }).pods.push(pod.clone());
            }
        }
    }
    wanted
}

/// A CSI volume's driver and handle, or their counterparts for an iSCSI or Fibre Channel volume.
pub(crate) fn csi_source(volume: &PersistentVolume) -> Option<(&str, &str)> {
    if attachment::is_san(volume.spec.as_ref()?) {
        return Some((attachment::SAN_ATTACHER, volume.name()));
    }
    let csi = volume.spec.as_ref()?.csi.as_ref()?;
    Some((&csi.driver, &csi.volume_handle))
}

/// The planner's input for one node.
#[derive(Debug)]
pub(crate) struct NodeVolumeState<'a> {
    pub name: &'a str,
    /// `None` if the Node was deleted.
    pub node: Option<&'a Node>,
    /// The last known state of a deleted Node.
    pub last: Option<&'a Node>,
    /// The volumes that its pods need.
    pub wanted: &'a BTreeMap<String, DesiredVolume>,
    /// Its existing VolumeAttachments.
    pub attachments: &'a [Arc<VolumeAttachment>],
}

#[derive(Debug, Default, PartialEq)]
pub(crate) struct AttachDetachPlan {
    pub attach: Vec<VolumeAttachment>,
    /// Names of the attachments to delete, each with the reason if its node has not released it.
    pub detach: Vec<(String, Option<&'static str>)>,
    /// Names of single-node volumes that are attached to another node.
    pub taken: Vec<String>,
    /// Requeue delay.
    pub again: Option<Duration>,
}

/// Compares a node's desired and actual attachments. `others` returns the other nodes that have a volume, `unused_for`
/// how long an attachment has been unneeded.
pub(crate) fn plan(
    seen: &NodeVolumeState<'_>,
    mut others: impl FnMut(&str) -> Vec<String>,
    mut unused_for: impl FnMut(&str) -> Duration,
) -> AttachDetachPlan {
    let mut plan = AttachDetachPlan::default();
    let has = |name: &str| {
        seen.attachments
            .iter()
            .any(|attachment| volume_of(attachment) == Some(name))
    };
    // Nothing is attached to a Node that does not exist.
    for (name, wanted) in seen.wanted.iter().filter(|_| seen.node.is_some()) {
        let Some((driver, handle)) = csi_source(&wanted.volume).filter(|_| !has(name)) else {
            continue;
        };
        if is_exclusive(&wanted.volume) && !others(name).is_empty() {
            plan.taken.push(name.clone());
            continue;
        }
        plan.attach.push(VolumeAttachment {
            metadata: ObjectMeta {
                name: Some(attachment::name(handle, driver, seen.name)),
                ..Default::default()
            },
            spec: VolumeAttachmentSpec {
                attacher: driver.to_owned(),
                node_name: seen.name.to_owned(),
                source: VolumeAttachmentSource {
                    persistent_volume_name: Some(name.clone()),
                    ..Default::default()
                },
            },
            status: None,
        });
    }
    for attachment in seen.attachments {
        let is_wanted = volume_of(attachment).is_none_or(|name| seen.wanted.contains_key(name));
        // Attachments created manually or by another controller are not detached here.
        if is_wanted || attachment.is_deleting() || !attachment::is_hashed_name(attachment.name()) {
            continue;
        }
        // No driver revokes the node's access to a LUN, so a timeout could give a file system two writers.
        let has_let_go = |node| !is_in_use(node, attachment) || has_out_of_service_taint(node);
        if attachment.spec.attacher == attachment::SAN_ATTACHER && !seen.node.or(seen.last).is_some_and(has_let_go) {
            continue;
        }
        let left = match (seen.node, seen.last) {
            (Some(node), _) if is_in_use(node, attachment) => {
                time_until_force_detach(node, unused_for(attachment.name()))
            }
            (Some(_), _) => Some(Duration::ZERO),
            (None, Some(last)) if has_let_go(last) => Some(Duration::ZERO),
            // Deleting the Node object stops nothing on the host.
            (None, _) => Some(FORCE_DETACH_TIMEOUT.saturating_sub(unused_for(attachment.name()))),
        };
        let force_reason = match seen.node.or(seen.last) {
            Some(node) if !is_in_use(node, attachment) => None,
            Some(node) if has_out_of_service_taint(node) => Some("out-of-service"),
            _ => Some("timeout"),
        };
        match left {
            Some(Duration::ZERO) => plan.detach.push((attachment.name().to_owned(), force_reason)),
            Some(left) => plan.again = Some(plan.again.map_or(left, |again| again.min(left))),
            // The node's status will show when it has released the volume.
            None => {}
        }
    }
    plan
}

pub(crate) fn volume_of(attachment: &VolumeAttachment) -> Option<&str> {
    attachment.spec.source.persistent_volume_name.as_deref()
}

/// Whether the volume can be attached to only one node at a time.
fn is_exclusive(volume: &PersistentVolume) -> bool {
    let modes = volume.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    // Nothing but the kubelet keeps a node from writing to a LUN.
    let is_writable_lun = volume
        .spec
        .iter()
        .any(|it| attachment::is_san(it) && !attachment::is_read_only_san(it));
    !modes
        .into_iter()
        .any(|mode| mode == "ReadWriteMany" || (mode == "ReadOnlyMany" && !is_writable_lun))
}

fn is_in_use(node: &Node, attachment: &VolumeAttachment) -> bool {
    let in_use = node
        .status
        .iter()
        .flat_map(|status| status.volumes_in_use.iter().flatten());
    let parts = in_use.filter_map(|name| name.strip_prefix(attachment::CSI_VOLUME_PREFIX)?.split_once('^'));
    let mut names = parts.map(|(driver, handle)| attachment::name(handle, driver, node.name()));
    names.any(|name| name == attachment.name())
}

/// Time left before a forced detach; `None` for a ready node.
fn time_until_force_detach(node: &Node, unused: Duration) -> Option<Duration> {
    if has_out_of_service_taint(node) {
        return Some(Duration::ZERO);
    }
    let conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let is_ready = conditions
        .into_iter()
        .any(|condition| condition.type_ == "Ready" && condition.status == "True");
    (!is_ready).then(|| FORCE_DETACH_TIMEOUT.saturating_sub(unused))
}

/// The sorted `status.volumesAttached` for these attachments.
pub(crate) fn attached_volumes(
    attachments: &[Arc<VolumeAttachment>],
    storage: &impl StorageLookup,
) -> Vec<AttachedVolume> {
    let is_attached = |it: &&Arc<VolumeAttachment>| it.status.as_ref().is_some_and(|status| status.attached);
    let volumes = attachments
        .iter()
        .filter(is_attached)
        .filter_map(|it| storage.volume(volume_of(it)?));
    let names = volumes
        .filter_map(|volume| csi_source(&volume).map(|(driver, handle)| attachment::volume_name(driver, handle)));
    let mut names: Vec<String> = names.collect();
    names.sort_unstable();
    let attached = names.into_iter().map(|name| AttachedVolume {
        name,
        device_path: String::new(),
    });
    attached.collect()
}

#[cfg(test)]
mod tests {
    use api::core::v1::{
        CSIPersistentVolumeSource, NodeCondition, NodeSpec, NodeStatus, PersistentVolumeClaimSpec,
        PersistentVolumeClaimVolumeSource, PersistentVolumeSpec, Taint, Volume,
    };
    use api::storage::v1::CSIDriverSpec;

    use super::*;
    use kube_controller_manager_shared::testing::{cached, pod};

    const DRIVER: &str = "csi.example.com";

    /// Every claim `x` is bound to the volume `pv-x`.
    struct FakeStorage(&'static str, Option<bool>);

    impl StorageLookup for FakeStorage {
        fn claim(&self, namespace: &str, name: &str) -> Option<Arc<PersistentVolumeClaim>> {
            let mut claim = PersistentVolumeClaim::default();
            claim.metadata.namespace = Some(namespace.into());
            claim.spec = Some(PersistentVolumeClaimSpec {
                volume_name: Some(format!("pv-{name}")),
                ..Default::default()
            });
            Some(Arc::new(claim))
        }

        fn volume(&self, name: &str) -> Option<Arc<PersistentVolume>> {
            let mut volume = PersistentVolume::default();
            volume.metadata.name = Some(name.into());
            volume.spec = Some(PersistentVolumeSpec {
                access_modes: Some(vec![self.0.into()]),
                csi: Some(CSIPersistentVolumeSource {
                    driver: DRIVER.into(),
                    volume_handle: format!("handle-of-{name}"),
                    ..Default::default()
                }),
                ..Default::default()
            });
            Some(Arc::new(volume))
        }

        fn driver(&self, _: &str) -> Option<Arc<CSIDriver>> {
            let spec = CSIDriverSpec {
                attach_required: self.1,
                ..Default::default()
            };
            Some(Arc::new(CSIDriver {
                metadata: ObjectMeta::default(),
                spec,
            }))
        }
    }

    fn pod_with_claim(phase: &str) -> Vec<Arc<CachedPod>> {
        let mut pod = pod("db", phase);
        pod.spec.get_or_insert_default().volumes = Some(vec![Volume {
            name: "data".into(),
            persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
                claim_name: "a".into(),
                read_only: None,
            }),
            ..Default::default()
        }]);
        vec![cached(&pod)]
    }

    fn node(ready: &str, in_use: bool, taints: Vec<Taint>) -> Node {
        let mut node = Node::default();
        node.metadata.name = Some("n".into());
        node.spec = Some(NodeSpec {
            taints: Some(taints),
            ..Default::default()
        });
        node.status = Some(NodeStatus {
            conditions: Some(vec![NodeCondition {
                type_: "Ready".into(),
                status: ready.into(),
                ..Default::default()
            }]),
            volumes_in_use: in_use.then(|| vec![attachment::volume_name(DRIVER, "handle-of-pv-a")]),
            ..Default::default()
        });
        node
    }

    #[test]
    fn volumes_are_attached_for_pods_that_need_them() {
        for (phase, required, expected) in [
            ("Pending", None, 1),
            ("Running", Some(true), 1),
            ("Running", Some(false), 0),
            ("Succeeded", None, 0),
        ] {
            let wanted = desired_volumes(&pod_with_claim(phase), &FakeStorage("ReadWriteOnce", required));
            assert_eq!(wanted.len(), expected, "{phase} {required:?}");
        }
    }

    #[test]
    fn single_node_volume_waits_for_other_node() {
        for (mode, others, attaches) in [
            ("ReadWriteOnce", vec![], true),
            ("ReadWriteOnce", vec!["m".to_owned()], false),
            ("ReadWriteMany", vec!["m".to_owned()], true),
        ] {
            let wanted = desired_volumes(&pod_with_claim("Pending"), &FakeStorage(mode, None));
            let node = node("True", false, vec![]);
            let seen = NodeVolumeState {
                name: "n",
                node: Some(&node),
                last: None,
                wanted: &wanted,
                attachments: &[],
            };
            let plan = plan(&seen, |_| others.clone(), |_| Duration::ZERO);
            let attachment: Vec<_> = plan.attach.iter().map(|it| it.name().to_owned()).collect();
            let name = attachment::name("handle-of-pv-a", DRIVER, "n");
            assert_eq!(attachment, if attaches { vec![name] } else { vec![] }, "{mode}");
            assert_eq!(plan.taken.is_empty(), attaches);
        }
    }

    #[test]
    fn volume_is_detached_when_released_or_after_timeout() {
        let store = FakeStorage("ReadWriteOnce", None);
        let wanted = desired_volumes(&pod_with_claim("Pending"), &store);
        let ready = node("True", false, vec![]);
        let seen = NodeVolumeState {
            name: "n",
            node: Some(&ready),
            last: None,
            wanted: &wanted,
            attachments: &[],
        };
        let attachment = plan(&seen, |_| vec![], |_| Duration::ZERO).attach.remove(0);
        let name = attachment.name().to_owned();
        let attachments = [Arc::new(attachment)];
        assert_eq!(
            attached_volumes(&attachments, &store),
            vec![],
            "the driver has not answered yet"
        );

        let out = Taint {
            key: "node.kubernetes.io/out-of-service".into(),
            effect: "NoExecute".into(),
            ..Default::default()
        };
        let seconds = Duration::from_secs;
        let well = || Some(node("True", true, vec![]));
        let silent = || Some(node("Unknown", true, vec![]));
        let off = || Some(node("Unknown", true, vec![out.clone()]));
        let free = || Some(node("True", false, vec![]));
        // The Node, or its last state if deleted: the host may still be running.
        for (case, node, last, unused, expected) in [
            ("given up", free(), None, 0, Some(None)),
            ("in use", well(), None, 1000, None),
            ("silent for a minute", silent(), None, 60, Some(Some(seconds(300)))),
            ("silent for long", silent(), None, 360, Some(None)),
            ("switched off", off(), None, 0, Some(None)),
            ("deleted in use", None, well(), 60, Some(Some(seconds(300)))),
            ("deleted long ago", None, well(), 360, Some(None)),
            ("deleted after it was switched off", None, off(), 0, Some(None)),
            ("deleted after it was drained", None, free(), 0, Some(None)),
            (
                "deleted, and nothing is known of it",
                None,
                None,
                60,
                Some(Some(seconds(300))),
            ),
        ] {
            let nothing = BTreeMap::new();
            let seen = NodeVolumeState {
                name: "n",
                node: node.as_ref(),
                last: last.as_ref(),
                wanted: &nothing,
                attachments: &attachments,
            };
            let plan = plan(&seen, |_| vec![], |_| seconds(unused));
            let reason = match case {
                "given up" | "deleted after it was drained" => None,
                "switched off" | "deleted after it was switched off" => Some("out-of-service"),
                _ => Some("timeout"),
            };
            let (detach, again) = match expected {
                Some(None) => (vec![(name.clone(), reason)], None),
                Some(again) => (vec![], again),
                None => (vec![], None),
            };
            assert_eq!((plan.detach, plan.again), (detach, again), "{case}");
        }
    }

    #[test]
    fn foreign_attachments_are_not_detached() {
        let mut theirs = VolumeAttachment::default();
        theirs.metadata.name = Some("by-hand".into());
        theirs.spec.source.persistent_volume_name = Some("pv-a".into());
        let node = node("True", false, vec![]);
        let nothing = BTreeMap::new();
        let attachments = [Arc::new(theirs)];
        let seen = NodeVolumeState {
            name: "n",
            node: Some(&node),
            last: None,
            wanted: &nothing,
            attachments: &attachments,
        };
        assert_eq!(plan(&seen, |_| vec![], |_| Duration::MAX), AttachDetachPlan::default());
    }

    fn lun(modes: &[&str], read_only: bool) -> PersistentVolume {
        let spec = serde_json::json!({"accessModes": modes, "fc": {"wwids": ["1"], "readOnly": read_only}});
        PersistentVolume::from_value(serde_json::json!({"metadata": {"name": "lun"}, "spec": spec})).unwrap()
    }

    #[test]
    fn writable_lun_is_shared_only_with_read_write_many() {
        for (modes, read_only, expected) in [
            (&["ReadWriteOnce"][..], false, true),
            (&["ReadWriteOnce", "ReadOnlyMany"], false, true),
            (&["ReadWriteOnce", "ReadOnlyMany"], true, false),
            (&["ReadOnlyMany"], false, false),
            (&["ReadWriteMany"], false, false),
        ] {
            assert_eq!(is_exclusive(&lun(modes, read_only)), expected, "{modes:?} {read_only}");
        }
    }

    #[test]
    fn lun_moves_only_after_its_node_released_it_or_is_out_of_service() {
        let volume = DesiredVolume {
            volume: Arc::new(lun(&["ReadWriteOnce"], false)),
            pods: Vec::new(),
        };
        let wanted = [("lun".to_owned(), volume)].into();
        let released = node("True", false, Vec::new());
        let seen = NodeVolumeState {
            name: "n",
            node: Some(&released),
            last: None,
            wanted: &wanted,
            attachments: &[],
        };
        assert_eq!(plan(&seen, |_| vec!["other".into()], |_| Duration::ZERO).taken, ["lun"]);
        let attachments = [Arc::new(
            plan(&seen, |_| Vec::new(), |_| Duration::ZERO).attach.remove(0),
        )];
        let [lost, fenced] = ["other", "node.kubernetes.io/out-of-service"].map(|key| {
            let mut node = node(
                "Unknown",
                false,
                vec![Taint {
                    key: key.into(),
                    effect: "NoExecute".into(),
                    ..Default::default()
                }],
            );
            node.status.as_mut().unwrap().volumes_in_use =
                Some(vec![attachment::volume_name(attachment::SAN_ATTACHER, "lun")]);
            node
        });
        for (node, last, expected) in [
            (Some(&released), None, 1),
            (Some(&lost), None, 0),
            (Some(&fenced), None, 1),
            (None, Some(&lost), 0),
            (None, Some(&released), 1),
            (None, None, 0),
        ] {
            let seen = NodeVolumeState {
                name: "n",
                node,
                last,
                wanted: &BTreeMap::new(),
                attachments: &attachments,
            };
            assert_eq!(
                plan(&seen, |_| Vec::new(), |_| FORCE_DETACH_TIMEOUT).detach.len(),
                expected,
                "{seen:?}"
            );
        }
    }
}
