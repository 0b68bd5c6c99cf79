//! Metrics about the built-in provisioner's local volumes. They come from here instead of the kubelet, so that a dead
//! node's volumes have them too. Each scrape reads the caches, so a deleted volume leaves no series.

use api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use api::{Object, ObjectKey};
use client::Cache;
use jiff::Timestamp;
use keelson_api::names::{LOCAL_PROVISIONER, VOLUME_NODE_LABEL};
use local_volumes::state::{VolumeState, first_use};
use local_volumes::{PROVISIONED_BY, Progress};
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{GaugeVec, Opts, Registry};

use kube_controller_manager_shared::setup::ControllerSetup;

const LABELS: [&str; 4] = ["namespace", "persistentvolumeclaim", "persistentvolume", "node"];

/// A name, a description, and the value for a volume, if it has one.
type Metric = (&'static str, &'static str, fn(&ObservedVolume) -> Option<f64>);

const METRICS: [Metric; 15] = [
    (
        "keelson_volume_node_missing",
        "1 if the node of a local volume is not in the cluster",
        |volume| flag(!volume.has_node),
    ),
    (
        "keelson_volume_moving",
        "1 while a local volume is moved to another node",
        |volume| flag(volume.state.is_moving),
    ),
    (
        "keelson_volume_data_missing",
        "1 if the node has lost the data of a volume",
        |volume| flag(volume.state.is_data_missing(Timestamp::now())),
    ),
    (
        "keelson_volume_backup_enabled",
        "1 if a local volume should be backed up",
        |volume| flag(volume.state.policy.is_some()),
    ),
    (
        "keelson_volume_backup_timestamp_seconds",
        "Time of the data in a volume's last good backup",
        |volume| Some(seconds(volume.state.status.last_good.as_ref()?.time)),
    ),
    (
        "keelson_volume_backup_size_bytes",
        "Size of the files in a volume's last good backup",
        |volume| Some(volume.state.status.last_good.as_ref()?.bytes as f64),
    ),
    (
        "keelson_volume_backup_deadline_timestamp_seconds",
        "Time at which a volume's next good backup is overdue",
        |volume| volume.state.backup_deadline().map(seconds),
    ),
    (
        "keelson_volume_backup_failed",
        "1 if the last attempt to back up a volume failed",
        |volume| {
            volume.state.policy.as_ref()?;
            flag(volume.state.backup_error().is_some())
        },
    ),
    (
        "keelson_volume_backup_progress_ratio",
        "Progress of a running backup, from 0 to 1",
        |volume| volume.state.status.progress.map(ratio),
    ),
    (
        "keelson_volume_verification_timestamp_seconds",
        "Time of the last verification of a volume's backups",
        |volume| Some(seconds(volume.state.verification.as_ref()?.time)),
    ),
    (
        "keelson_volume_verification_deadline_timestamp_seconds",
        "Time at which the next verification of a volume's backups is overdue",
        |volume| volume.state.verification_deadline().map(seconds),
    ),
    (
        "keelson_volume_verification_failed",
        "1 if the last verification of a volume's backups failed",
        |volume| {
            volume.state.verification.as_ref()?;
            flag(volume.state.verification_error().is_some())
        },
    ),
    (
        "keelson_volume_restore_pending",
        "1 from the request to restore a volume until its data is complete",
        |volume| flag(volume.state.restore.is_some()),
    ),
    (
        "keelson_volume_restore_failed",
        "1 if the last attempt of a pending restore failed",
        |volume| flag(volume.state.restore.as_ref()?.error.is_some()),
    ),
    (
        "keelson_volume_restore_progress_ratio",
        "Progress of a running restore, from 0 to 1",
        |volume| volume.state.restore.as_ref()?.progress.map(ratio),
    ),
];

fn flag(is_set: bool) -> Option<f64> {
    Some(f64::from(u8::from(is_set)))
}

fn seconds(time: Timestamp) -> f64 {
    time.as_second() as f64
}

fn ratio(progress: Progress) -> f64 {
    progress.ratio().unwrap_or(0.0)
}

/// Only the leader has caches, and exports the metrics once they have synced.
pub fn start(setup: &mut ControllerSetup, registry: &Registry) {
    let registry = registry.clone();
    setup.task(move |caches| async move {
        let descriptions = METRICS.iter().filter_map(new_gauge);
        let descriptions = descriptions.flat_map(|gauge| Vec::from_iter(gauge.desc().into_iter().cloned()));
        let collector = VolumeCollector {
            descriptions: descriptions.collect(),
            volumes: caches.persistent_volumes,
            claims: caches.persistent_volume_claims,
            nodes: caches.nodes,
        };
        if let Err(error) = registry.register(Box::new(collector)) {
            tracing::error!(%error, "cannot register the metrics of volumes");
        }
    });
}

fn new_gauge((name, help, _): &Metric) -> Option<GaugeVec> {
    GaugeVec::new(Opts::new(*name, *help), &LABELS).ok()
}

struct ObservedVolume {
    /// The values of [`LABELS`].
    labels: [String; 4],
    has_node: bool,
    state: VolumeState,
}

struct VolumeCollector {
    descriptions: Vec<Desc>,
    volumes: Cache<PersistentVolume>,
    claims: Cache<PersistentVolumeClaim>,
    nodes: Cache<Node>,
}

impl VolumeCollector {
    /// `None` for other provisioners' volumes, and for snapshots, which have no claim.
    fn observe(&self, volume: &PersistentVolume) -> Option<ObservedVolume> {
        let annotations = volume.annotations();
        if annotations.get(PROVISIONED_BY)? != LOCAL_PROVISIONER {
            return None;
        }
        let node = volume.labels().get(VOLUME_NODE_LABEL)?;
        let reference = volume.spec.as_ref()?.claim_ref.as_ref()?;
        let namespace = reference.namespace.clone().filter(|namespace| !namespace.is_empty())?;
        let claim_name = reference.name.clone()?;
        let claim = self.claims.get(&ObjectKey::new(&*namespace, &*claim_name));
        let claim = claim.filter(|claim| reference.uid.as_deref() == Some(claim.uid()));
        let first_use = claim.and_then(|claim| first_use(&claim));
        Some(ObservedVolume {
            labels: [namespace, claim_name, volume.name().to_owned(), node.clone()],
            has_node: self.nodes.get(&ObjectKey::new("", node.as_str())).is_some(),
            state: VolumeState::read(&|key| annotations.get(key).map(String::as_str), first_use),
        })
    }
}

impl Collector for VolumeCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.descriptions.iter().collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let volumes = self.volumes.list();
        let volumes: Vec<ObservedVolume> = volumes.iter().filter_map(|volume| self.observe(volume)).collect();
        let mut families = Vec::new();
        for metric @ (_, _, value_of) in &METRICS {
            let Some(gauge) = new_gauge(metric) else {
                continue;
            };
            for volume in &volumes {
                if let Some(value) = value_of(volume) {
                    let labels = volume.labels.each_ref().map(String::as_str);
                    gauge.with_label_values(&labels).set(value);
                }
            }
            families.extend(gauge.collect());
        }
        families
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn metrics_follow_the_backup_annotations() {
        let time = |second| Timestamp::from_second(second).unwrap();
        let last_good =
            json!({"time": time(100), "snapshot": "a", "bytes": 5, "repository": "r", "lastFullRead": time(0)});
        let status = json!({"lastGood": last_good, "error": "denied", "progress": {"doneBytes": 1, "totalBytes": 0}});
        let annotations = json!({
            "keelson.dev/backup-policy": json!({"intervalSeconds": 3600, "since": time(0)}).to_string(),
            "keelson.dev/backup-status": status.to_string(),
            "keelson.dev/backup-verification": json!({"time": time(50)}).to_string(),
        });
        let volume = ObservedVolume {
            labels: Default::default(),
            has_node: true,
            state: VolumeState::read(&|key| annotations[key].as_str(), None),
        };
        for (name, expected) in [
            ("backup_enabled", Some(1.0)),
            ("backup_timestamp_seconds", Some(100.0)),
            ("backup_size_bytes", Some(5.0)),
            ("backup_deadline_timestamp_seconds", Some(7300.0)),
            ("backup_failed", Some(1.0)),
            ("backup_progress_ratio", Some(0.0)),
            ("verification_deadline_timestamp_seconds", Some(259_250.0)),
            ("verification_failed", Some(0.0)),
            ("data_missing", Some(0.0)),
            ("restore_pending", Some(0.0)),
            ("restore_failed", None),
        ] {
            let (_, _, value_of) = METRICS.iter().find(|metric| metric.0.ends_with(name)).unwrap();
            assert_eq!(value_of(&volume), expected, "{name}");
        }
    }
}
