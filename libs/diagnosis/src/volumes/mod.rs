//! The list of volumes that `keelson volume list`, `keelson status` and the console show.

pub(crate) mod usage;

use api::Object;
use api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use jiff::Timestamp;
use keelson_api::names::{LOCAL_PROVISIONER, VOLUME_NODE_LABEL};
use local_volumes::state::{VolumeState, first_use};
use local_volumes::{PROVISIONED_BY, Progress};
use serde::Serialize;
use unstructured::quantity::Quantity;

use crate::fields::{HasSpec, HasStatus, entry, text};
use crate::object::AnyObject;
use crate::report::shortened;
use crate::rules::cluster::is_down;
use crate::rules::storage::{lacks_node, node_of_volume};
use crate::snapshot::Snapshot;
use crate::{Scope, Severity};

/// A PersistentVolume. Text from nodes is only in the report's problems.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeSummary {
    pub name: String,
    /// With `claim`, empty if it was never claimed.
    pub namespace: String,
    pub claim: String,
    pub phase: String,
    pub storage_class: String,
    /// `None` unless it is tied to one node.
    pub node: Option<String>,
    pub nfs_server: Option<String>,
    pub capacity_bytes: u64,
    /// `None` unless a pod has it mounted and its node has responded.
    pub usage: Option<VolumeUsage>,
    pub backups_enabled: bool,
    pub last_good_backup: Option<Timestamp>,
    /// The size of the files in that backup.
    pub backup_bytes: Option<u64>,
    pub backup_progress: Option<Progress>,
    pub restore_progress: Option<Progress>,
    /// What is happening to it and what is wrong with it. Empty if nothing is.
    pub states: Vec<VolumeStateLabel>,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeUsage {
    pub used_bytes: u64,
    pub total_bytes: u64,
    /// The numbers are those of a file system that the volume shares with others, because it has no quota.
    pub shared: bool,
}

#[derive(Debug, Serialize)]
pub struct VolumeStateLabel {
    pub text: String,
    /// `None` if it is no problem.
    pub severity: Option<Severity>,
}

pub(crate) fn is_local(volume: &PersistentVolume) -> bool {
    volume.annotation(PROVISIONED_BY) == Some(LOCAL_PROVISIONER)
}

/// The built-in provisioner also uses PersistentVolumes for snapshots, and for the orders of a move.
pub(crate) fn is_internal(volume: &PersistentVolume) -> bool {
    is_local(volume)
        && ["snapshot-", "move-"]
            .iter()
            .any(|prefix| volume.name().starts_with(prefix))
}

/// The claim that is bound to a volume, as opposed to a later one with the same name.
pub(crate) fn claim_of<'a>(snapshot: &'a Snapshot, volume: &PersistentVolume) -> Option<&'a PersistentVolumeClaim> {
    let reference = volume.spec().claim_ref.as_ref()?;
    let claim = snapshot.get::<PersistentVolumeClaim>(text(&reference.namespace), text(&reference.name))?;
    (claim.uid() == text(&reference.uid)).then_some(claim)
}

/// The namespace and name in a volume's `claimRef`, or empty.
pub(crate) fn claim_name(volume: &PersistentVolume) -> (&str, &str) {
    let reference = volume.spec().claim_ref.as_ref();
    reference.map_or(("", ""), |claim| (text(&claim.namespace), text(&claim.name)))
}

pub(crate) fn state_of(snapshot: &Snapshot, volume: &PersistentVolume) -> VolumeState {
    let first_use = claim_of(snapshot, volume).and_then(first_use);
    VolumeState::read(&|key| volume.annotation(key), first_use)
}

/// The volumes in the scope, by namespace and claim.
pub(crate) fn list(snapshot: &Snapshot, scope: &Scope<'_>) -> Vec<VolumeSummary> {
    let volumes = snapshot.all::<PersistentVolume>().filter(|volume| !is_internal(volume));
    let mut volumes: Vec<VolumeSummary> = volumes
        .filter(|volume| is_in_scope(snapshot, volume, scope))
        .map(|volume| summarize(snapshot, volume))
        .collect();
    volumes.sort_by(|a, b| (&a.namespace, &a.claim).cmp(&(&b.namespace, &b.claim)));
    volumes
}

fn is_in_scope(snapshot: &Snapshot, volume: &PersistentVolume, scope: &Scope<'_>) -> bool {
    if !scope.namespace.is_empty() && claim_name(volume).0 != scope.namespace {
        return false;
    }
    match scope.object {
        None => true,
        Some(("PersistentVolume", name)) => volume.name() == name,
        Some(("PersistentVolumeClaim", name)) => claim_of(snapshot, volume).is_some_and(|claim| claim.name() == name),
        Some(("Node", name)) => node_name(volume) == Some(name),
        Some(_) => false,
    }
}

/// The affinity names a host, which need not be the Node's name.
fn node_name(volume: &PersistentVolume) -> Option<&str> {
    let label = volume.label(VOLUME_NODE_LABEL);
    label.filter(|_| is_local(volume)).or_else(|| node_of_volume(volume))
}

fn summarize(snapshot: &Snapshot, volume: &PersistentVolume) -> VolumeSummary {
    let spec = volume.spec();
    let (namespace, claim) = claim_name(volume);
    let state = state_of(snapshot, volume);
    let last_good = state.status.last_good.as_ref();
    let size = entry(&spec.capacity, "storage").map_or("", |size| &size.0);
    let capacity = Quantity::parse(size).map_or(0, |size| size.as_i64());
    VolumeSummary {
        name: volume.name().to_owned(),
        namespace: shortened(namespace),
        claim: shortened(claim),
        phase: shortened(text(&volume.status().phase)),
        storage_class: text(&spec.storage_class_name).to_owned(),
        node: node_name(volume).map(shortened),
        nfs_server: spec.nfs.as_ref().map(|nfs| shortened(&nfs.server)),
        capacity_bytes: u64::try_from(capacity).unwrap_or(0),
        usage: None,
        backups_enabled: state.policy.is_some(),
        last_good_backup: last_good.map(|backup| backup.time),
        backup_bytes: last_good.map(|backup| backup.bytes),
        backup_progress: state.status.progress,
        restore_progress: state.restore.as_ref().and_then(|restore| restore.progress),
        states: labels(snapshot, volume, &state),
    }
}

fn labels(snapshot: &Snapshot, volume: &PersistentVolume, state: &VolumeState) -> Vec<VolumeStateLabel> {
    let mut labels = Vec::new();
    let mut add = |text: &str, severity| {
        labels.push(VolumeStateLabel {
            text: text.to_owned(),
            severity,
        });
    };
    let critical = Some(Severity::Critical);
    let warning = Some(Severity::Warning);
    let has_passed = |deadline: Option<Timestamp>| deadline.is_some_and(|deadline| deadline < snapshot.now);

    let phase = text(&volume.status().phase);
    if !matches!(phase, "Bound" | "") {
        add(&phase.to_lowercase(), warning.filter(|_| phase == "Failed"));
    }
    if lacks_node(snapshot, volume) {
        add("node missing", critical);
    }
    let node = node_name(volume).and_then(|name| snapshot.get::<Node>("", name));
    if node.is_some_and(is_down) {
        add("node not ready", warning);
    }
    if state.is_data_missing(snapshot.now) {
        add("data missing", critical);
    }
    if state.is_moving {
        let status = state.running_move.as_ref().map(|running| &running.status);
        match status.map_or((None, None), |status| (status.error.as_ref(), status.progress)) {
            (Some(_), _) => add("move blocked", warning),
            (None, Some(progress)) => add(&with_percent("moving", progress), None),
            (None, None) => add("moving", None),
        }
    }
    if let Some(restore) = &state.restore {
        match (&restore.error, restore.progress) {
            (Some(_), _) => add("restore failing", critical),
            (None, Some(progress)) => add(&with_percent("restoring", progress), None),
            (None, None) => add("restore pending", None),
        }
    }
    if let Some(progress) = state.status.progress {
        add(&with_percent("backing up", progress), None);
    }
    if state.policy.is_some() && state.status.last_good.as_ref().is_some_and(|it| it.is_inconsistent) {
        add("backup inconsistent", None);
    }
    if state.backup_error().is_some() {
        add("backup failed", warning);
    }
    if has_passed(state.backup_deadline()) {
        add("backup overdue", warning);
    }
    if state.verification_error().is_some() {
        add("verification failed", critical);
    } else if has_passed(state.verification_deadline()) {
        add("verification overdue", warning);
    }
    labels
}

pub(crate) fn with_percent(activity: &str, progress: Progress) -> String {
    match progress.ratio() {
        Some(ratio) => format!("{activity} {}%", (100.0 * ratio).floor()),
        None => activity.to_owned(),
    }
}
