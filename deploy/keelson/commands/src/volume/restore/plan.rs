//! What a restore will do, and how that is put to the operator.

use anyhow::{Result, bail};
use api::Object as _;
use api::core::v1::{PersistentVolumeClaim, Pod};
use jiff::{SignedDuration, Timestamp};
use keelson_api::volume_backup::StoredBackup;
use keelson_api::volume_restore::{Overwrite, RestoreSource, VolumeRestoreSpec};
use keelson_host::backups::claims::{ClaimName, LocalVolume};
use keelson_host::backups::repositories::RestorePoint;
use local_volumes::restore::{ExistingData, RestoreRequest};
use local_volumes::set_aside::KEEP_FOR;
use volume_backup::{RepositoryPath, Snapshot};
use volume_planning::placement::Placement;
use volume_planning::restore::{
    RESTORED_VOLUME_PREFIX, TERMINATION_TIME, existing_data, has_no_data, is_relocation, must_delete,
};

use crate::volume::format;
use crate::volume::operation::TTL_SECONDS;

/// A backup that is further in the future would otherwise be the newest for ever.
pub(super) const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_hours(1);

pub(super) fn is_restored_volume_name(name: &str) -> bool {
    name.strip_prefix(RESTORED_VOLUME_PREFIX).is_some_and(Snapshot::is_id)
}

#[derive(Clone, Copy, Debug)]
pub(super) enum PointChoice<'a> {
    /// A prefix of the ID.
    Id(&'a str),
    Newest {
        before: Option<Timestamp>,
    },
}

/// `points` are sorted by time. With `own`, a backup in another repository can be chosen only by its ID.
pub(super) fn choose_point<'a>(
    points: &'a [RestorePoint],
    own: Option<&RepositoryPath>,
    choice: PointChoice<'_>,
    now: Timestamp,
) -> Option<&'a RestorePoint> {
    points.iter().rfind(|point| is_match(point, own, choice, now))
}

pub(super) fn is_match(
    point: &RestorePoint,
    own: Option<&RepositoryPath>,
    choice: PointChoice<'_>,
    now: Timestamp,
) -> bool {
    match choice {
        PointChoice::Id(id) => Snapshot::is_id(id) && point.snapshot.id.starts_with(&id.to_ascii_lowercase()),
        PointChoice::Newest { before } => {
            own.is_none_or(|own| *own == point.repository)
                && point.snapshot.time <= before.unwrap_or(now + MAX_CLOCK_SKEW)
        }
    }
}

/// Fails if another claim with the volume's name has a later backup than the volume itself. In a cluster that was
/// restored from its own backup, that claim has replaced the volume's, although it now counts as deleted.
pub(super) fn check_not_superseded(
    volume: &LocalVolume,
    points: &[RestorePoint],
    choice: PointChoice<'_>,
    now: Timestamp,
) -> Result<()> {
    if matches!(choice, PointChoice::Id(_)) {
        return Ok(());
    }
    let newest = choose_point(points, None, choice, now);
    let Some(other) = newest.filter(|point| point.repository != volume.repository) else {
        return Ok(());
    };
    let command = format!("keelson volume restore {} --backup", volume.claim());
    let alternative = match choose_point(points, Some(&volume.repository), choice, now) {
        Some(own) => format!(
            ", or this claim's backup from {:.0} with `{command} {}`",
            own.snapshot.time,
            own.snapshot.short_id()
        ),
        None => {
            let created = volume.object.metadata.creation_timestamp.as_ref();
            if created.is_some_and(|created| other.snapshot.time < created.0) {
                // That claim was a predecessor.
                return Ok(());
            }
            String::new()
        }
    };
    bail!(
        "another claim with this name has a newer backup, from {:.0}, which is removed after backup.volumes.keepFor; restore it with `{command} {}`{alternative}",
        other.snapshot.time,
        other.snapshot.short_id()
    )
}

/// Whether `--lost` restores the volume. An unfinished restore in place is no reason: the volume may have been in use
/// since, and what was written meanwhile is in no backup.
pub(super) fn is_lost(volume: &LocalVolume, pending: Option<&RestoreRequest>, is_node_ready: bool) -> bool {
    let was_relocated =
        pending.is_some_and(|request| request.existing_data == ExistingData::SetAside && request.set_aside.is_none());
    !is_node_ready || has_no_data(&volume.object) || was_relocated
}

/// Empty if the claim has no volume.
pub(super) fn volume_name(claim: &PersistentVolumeClaim) -> &str {
    let name = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
    name.unwrap_or_default()
}

/// What to do about a claim that is in the way. Deleting one that has a volume can delete that volume's data.
pub(super) fn remedy_for_foreign_claim(claim: &PersistentVolumeClaim) -> &'static str {
    let has_volume = !volume_name(claim).is_empty();
    if has_volume {
        "restore the backup under another name with --as"
    } else {
        "it has no volume yet, so delete it first, or use --as"
    }
}

pub(super) enum Target {
    Existing(Box<LocalVolume>),
    New(ClaimName),
}

pub(super) struct Restore {
    pub point: RestorePoint,
    pub node: String,
    pub target: Target,
}

impl Restore {
    pub(super) fn claim(&self) -> ClaimName {
        match &self.target {
            Target::Existing(volume) => volume.claim(),
            Target::New(claim) => claim.clone(),
        }
    }

    pub(super) fn overwrites(&self) -> bool {
        matches!(self.target, Target::Existing(_))
    }

    /// Allows no more than [`Self::describe`] has told the operator.
    pub(super) fn spec(&self, placement: &Placement, now: Timestamp) -> VolumeRestoreSpec {
        let overwrite = match &self.target {
            Target::Existing(volume) => {
                let existing_data = existing_data(&volume.object, &self.node, now);
                let replaces = matches!(existing_data, ExistingData::DeleteIfUnchangedSince(_));
                let keeps = placement.keeps_replaced_data(&self.node);
                Some(Overwrite {
                    not_after: (now + TERMINATION_TIME).into(),
                    keep_data: replaces && keeps,
                    delete_data: replaces && !keeps,
                    claim_uid: Some(volume.repository.uid.clone()),
                })
            }
            Target::New(_) => None,
        };
        VolumeRestoreSpec {
            claim_name: self.claim().name,
            source: RestoreSource {
                backup: Some(self.point.stored().into()),
                ..RestoreSource::default()
            },
            node_name: Some(self.node.clone()),
            group: None,
            overwrite,
            cancel: false,
            ttl_seconds_after_finished: TTL_SECONDS,
        }
    }

    pub(super) fn describe(
        &self,
        pods: &[Pod],
        placement: &Placement,
        has_replaced_data: bool,
        now: Timestamp,
    ) -> String {
        let node = &self.node;
        let heading = describe_backup(&self.claim(), &self.point.stored(), now);
        let mut lines = vec![format!("{heading} on {node}")];
        match &self.target {
            Target::New(_) => lines.push(format!(
                "creates the claim, with {} of StorageClass {}, and without labels or annotations",
                format::size(self.point.volume.capacity_bytes),
                self.point.volume.class
            )),
            Target::Existing(volume) => {
                if volume.repository != self.point.repository {
                    lines.push(format!(
                        "the backup is of another claim with this name, {}",
                        self.point.repository
                    ));
                }
                lines.extend(describe_old_data(volume, node, placement, has_replaced_data));
                let existing_data = existing_data(&volume.object, node, now);
                let deleted = pods.iter().filter(|pod| must_delete(pod, node, existing_data));
                lines.extend(deleted.map(describe_deletion));
            }
        }
        lines.join("\n  ")
    }
}

pub(super) fn describe_backup(claim: &ClaimName, backup: &StoredBackup, now: Timestamp) -> String {
    let time = backup.time.0;
    let age = format::age(time, now);
    let size = format::size(backup.size_bytes);
    format!(
        "{claim}: restore backup {:.8} from {time:.0} ({age}, {size})",
        backup.id
    )
}

pub(super) fn describe_keeping(has_replaced_data: bool) -> String {
    let days = KEEP_FOR.as_hours() / 24;
    let mut text = format!("replaces the volume's present data, and keeps it for {days} days for --undo");
    if has_replaced_data {
        text +=
            "\n  deletes the data that earlier restores have replaced on that node, except the oldest and the latest";
    }
    text
}

pub(super) fn describe_deletion(pod: &Pod) -> String {
    let name = pod.name();
    match pod.controller() {
        Some(_) => format!("deletes the pod {name}; its replacement waits for the data"),
        None => format!("deletes the pod {name}, which no controller will replace"),
    }
}

fn describe_old_data(
    volume: &LocalVolume,
    target_node: &str,
    placement: &Placement,
    has_replaced_data: bool,
) -> Vec<String> {
    let old_node = &volume.node;
    let local = volume.object.spec.as_ref().and_then(|spec| spec.local.as_ref());
    let path = format::untrusted(local.map_or("", |local| &local.path));
    let has_no_data = has_no_data(&volume.object);
    let mut lines = Vec::new();
    if has_no_data && placement.is_ready(old_node) {
        lines.push(format!(
            "{path} is missing on {old_node}; if its disk is only not mounted, mount it instead"
        ));
    } else if !is_relocation(&volume.object, target_node) {
        lines.push(if placement.keeps_replaced_data(target_node) {
            describe_keeping(has_replaced_data)
        } else {
            format!(
                "deletes the volume's present data, including everything written since that backup, because the kubelet of {target_node} is too old to keep it"
            )
        });
    } else if old_node != target_node {
        lines.push(format!(
            "leaves {path} on {old_node}, which can then be the only copy of everything written since that backup"
        ));
    }
    if is_relocation(&volume.object, target_node) {
        lines.push(format!(
            "if {target_node} already has data of the volume, which can be newer than that backup, sets it aside"
        ));
    }
    if placement.exists(old_node) && !placement.is_ready(old_node) {
        lines.push(format!(
            "{old_node} is not Ready: make sure that it is powered off, or its pods may run twice"
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use keelson_api::names::VOLUME_NODE_LABEL;
    use local_volumes::JsonAnnotation as _;
    use local_volumes::backup::BackupStatus;
    use serde_json::json;
    use volume_backup::VolumeDescription;
    use volume_planning::moves::ClusterObjects;

    use super::*;

    fn hour(hour: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_hours(hour)
    }

    fn repository(uid: &str) -> RepositoryPath {
        RepositoryPath::new("shop", "data", uid).unwrap()
    }

    fn point(id: &str, uid: &str, time: i64) -> RestorePoint {
        RestorePoint {
            location_name: None,
            repository: repository(uid),
            snapshot: Snapshot {
                id: id.repeat(64),
                time: hour(time),
                tags: None,
            },
            volume: VolumeDescription {
                capacity_bytes: 2048,
                used_bytes: 1,
                is_block: false,
                class: "standard".into(),
                access_mode: "ReadWriteOnce".into(),
            },
        }
    }

    #[test]
    fn backup_is_chosen_by_id_or_time() {
        let points = [
            point("a", "old", 1),
            point("b", "own", 2),
            point("c", "old", 3),
            point("d", "own", 900),
        ];
        let newest = |before: Option<i64>| PointChoice::Newest {
            before: before.map(hour),
        };
        for (own, choice, expected) in [
            (Some("own"), newest(None), "b"),
            (None, newest(None), "c"),
            (Some("new"), newest(None), ""),
            (Some("own"), newest(Some(1)), ""),
            (None, newest(Some(1)), "a"),
            (Some("own"), PointChoice::Id("CCCCCCCC"), "c"),
            (Some("own"), PointChoice::Id("dddddddd"), "d"),
            (Some("own"), PointChoice::Id(""), ""),
        ] {
            let chosen = choose_point(&points, own.map(repository).as_ref(), choice, hour(10));
            assert_eq!(
                chosen.map_or("", |point| &point.snapshot.id[..1]),
                expected,
                "{choice:?}"
            );
        }
    }

    fn annotated_volume(has_no_data: bool, pending: Option<ExistingData>) -> LocalVolume {
        let status = BackupStatus {
            has_no_data,
            ..Default::default()
        };
        let request = pending.map(|existing_data| RestoreRequest {
            id: "1".into(),
            repository: repository("own").to_string(),
            snapshot: "a".into(),
            taken_at: hour(1),
            bytes: 1,
            existing_data,
            ..RestoreRequest::default()
        });
        let mut object = api::core::v1::PersistentVolume::default();
        let annotations = object
            .metadata
            .annotations
            .insert([(BackupStatus::KEY.into(), status.to_text())].into());
        annotations.extend(request.map(|request| (RestoreRequest::KEY.into(), request.to_text())));
        LocalVolume {
            object,
            name: "pvc-1".into(),
            node: "a".into(),
            repository: repository("own"),
        }
    }

    #[test]
    fn volume_with_data_on_a_ready_node_is_not_lost() {
        let in_place = Some(ExistingData::DeleteIfUnchangedSince(hour(1)));
        for (is_node_ready, has_no_data, pending, expected) in [
            (true, false, None, false),
            (true, false, in_place, false),
            (true, false, Some(ExistingData::Unexpected), false),
            (true, false, Some(ExistingData::SetAside), true),
            (true, true, in_place, true),
            (false, false, in_place, true),
        ] {
            let volume = annotated_volume(has_no_data, pending);
            let request = volume.pending_restore();
            assert_eq!(
                is_lost(&volume, request.as_ref(), is_node_ready),
                expected,
                "{:?}",
                volume.object
            );
        }
    }

    #[test]
    fn deletion_is_allowed_only_for_data_on_the_same_node() {
        // The expected `keep_data` and `delete_data`.
        for (has_no_data, node, kubelet, expected) in [
            (false, "a", "undo", (true, false)),
            (false, "a", "true", (false, true)),
            (true, "a", "undo", (false, false)),
            (false, "b", "true", (false, false)),
        ] {
            let annotations = json!({"keelson.dev/restores-volumes": kubelet});
            let object = json!({"metadata": {"name": node, "annotations": annotations}});
            let placement = Placement::new(ClusterObjects {
                nodes: vec![api::core::v1::Node::from_value(object).unwrap().into()],
                ..ClusterObjects::default()
            });
            let mut volume = annotated_volume(has_no_data, None);
            volume.object.metadata.labels = Some([(VOLUME_NODE_LABEL.into(), "a".into())].into());
            let restore = Restore {
                point: point("a", "own", 1),
                node: node.into(),
                target: Target::Existing(Box::new(volume)),
            };
            let overwrite = restore.spec(&placement, hour(2)).overwrite.unwrap();
            assert_eq!((overwrite.keep_data, overwrite.delete_data), expected);
        }
    }

    #[test]
    fn only_a_claim_without_a_volume_is_offered_for_deletion() {
        for (spec, expected) in [(json!({}), true), (json!({"volumeName": "nfs-1"}), false)] {
            let claim = PersistentVolumeClaim::from_value(json!({"spec": spec})).unwrap();
            let remedy = remedy_for_foreign_claim(&claim);
            assert_eq!(remedy.contains("delete"), expected, "{remedy}");
        }
    }

    #[test]
    fn newer_backup_of_another_claim_with_the_name_must_be_chosen_or_declined() {
        let mut volume = annotated_volume(true, None);
        volume.object.metadata.creation_timestamp = Some(api::meta::Time(hour(2)));
        let newest = |before: Option<i64>| PointChoice::Newest {
            before: before.map(hour),
        };
        let own = point("a", "own", 3);
        let earlier = point("b", "earlier", 1);
        let later = point("c", "later", 5);
        for (points, choice, expected) in [
            (vec![&earlier, &own], newest(None), &[][..]),
            (vec![&earlier], newest(None), &[]),
            (vec![&own, &later], newest(None), &["cccccccc", "aaaaaaaa"]),
            (vec![&later], newest(None), &["cccccccc"]),
            (vec![&own, &later], newest(Some(4)), &[]),
            (vec![&own, &later], PointChoice::Id("aaaaaaaa"), &[]),
        ] {
            let points = Vec::from_iter(points.into_iter().cloned());
            let error = check_not_superseded(&volume, &points, choice, hour(10)).err();
            let message = error.map(|error| error.to_string()).unwrap_or_default();
            let offered = Vec::from_iter(message.split("--backup ").skip(1).map(|rest| &rest[..8]));
            assert_eq!(offered, expected, "{choice:?}: {message}");
        }
    }
}
