//! Upstream's metrics of the PersistentVolume and attach/detach controllers. The gauges are read from the caches on
//! each scrape, so a deleted namespace or class leaves no series.

use std::collections::HashMap;
use std::sync::Arc;

use api::Object;
use api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use api::storage::v1::StorageClass;
use keelson_api::names::{LOCAL_PROVISIONER, NFS_PROVISIONER};
use parking_lot::Mutex;
use placement_rules::volume::{class_of_claim, class_of_volume};
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntCounterVec, IntGaugeVec, Opts, Registry};

use crate::attach_detach;
use kube_controller_manager_shared::setup::{Caches, ControllerSetup};

const MAX_CLASS_NAME_BYTES: usize = 253;
const LOCAL_PLUGIN: &str = "kubernetes.io/local-volume";
const NFS_PLUGIN: &str = "kubernetes.io/nfs";

/// By node, the volumes that its pods need attached.
pub(crate) type DesiredAttachments = Arc<Mutex<HashMap<String, Vec<Arc<PersistentVolume>>>>>;

#[derive(Clone)]
pub struct StorageCounters {
    pub operation_errors: IntCounterVec,
    pub forced_detaches: IntCounterVec,
    pub desired_attachments: DesiredAttachments,
}

impl Default for StorageCounters {
    #[expect(clippy::expect_used, reason = "the names and labels are constant and valid")]
    fn default() -> Self {
        let counter = |name: &str, help: &str, labels: &[&str]| {
            IntCounterVec::new(Opts::new(name, help), labels).expect("a valid metric")
        };
        let counters = Self {
            operation_errors: counter(
                "volume_operation_errors_total",
                "Attempts of the controller manager to provision or reclaim a volume that failed, invalid claims included. A node's failure to delete a volume is only an event",
                &["plugin_name", "operation_name"],
            ),
            forced_detaches: counter(
                "attach_detach_controller_attachdetach_controller_forced_detaches",
                "Volumes that were detached although their node had not released them",
                &["reason"],
            ),
            desired_attachments: Arc::default(),
        };
        // Otherwise an alert on the increase would miss the first one.
        for reason in ["timeout", "out-of-service"] {
            counters.forced_detaches.with_label_values(&[reason]);
        }
        for plugin in [LOCAL_PLUGIN, NFS_PLUGIN] {
            for operation in ["provision", "delete"] {
                counters.operation_errors.with_label_values(&[plugin, operation]);
            }
        }
        counters
    }
}

struct Gauges {
    bound_volumes: IntGaugeVec,
    unbound_volumes: IntGaugeVec,
    volumes: IntGaugeVec,
    bound_claims: IntGaugeVec,
    unbound_claims: IntGaugeVec,
    attachments: IntGaugeVec,
}

impl Gauges {
    fn new() -> prometheus::Result<Self> {
        const CLAIM_LABELS: &[&str] = &["namespace", "storage_class", "volume_attributes_class"];
        let gauge = |name: &str, help: &str, labels: &[&str]| IntGaugeVec::new(Opts::new(name, help), labels);
        Ok(Self {
            bound_volumes: gauge(
                "pv_collector_bound_pv_count",
                "PersistentVolumes that are bound",
                &["storage_class"],
            )?,
            unbound_volumes: gauge(
                "pv_collector_unbound_pv_count",
                "PersistentVolumes that are not bound",
                &["storage_class"],
            )?,
            volumes: gauge(
                "pv_collector_total_pv_count",
                "All PersistentVolumes",
                &["plugin_name", "volume_mode"],
            )?,
            bound_claims: gauge(
                "pv_collector_bound_pvc_count",
                "PersistentVolumeClaims that are bound",
                CLAIM_LABELS,
            )?,
            unbound_claims: gauge(
                "pv_collector_unbound_pvc_count",
                "PersistentVolumeClaims that are not bound",
                CLAIM_LABELS,
            )?,
            attachments: gauge(
                "attachdetach_controller_total_volumes",
                "Attachments that pods need (desired_state_of_world) and that exist (actual_state_of_world)",
                &["plugin_name", "state"],
            )?,
        })
    }

    fn all(&self) -> [&IntGaugeVec; 6] {
        [
            &self.bound_volumes,
            &self.unbound_volumes,
            &self.volumes,
            &self.bound_claims,
            &self.unbound_claims,
            &self.attachments,
        ]
    }

    fn count_volume(&self, volume: &PersistentVolume) {
        let Some(spec) = &volume.spec else { return };
        let by_class = if spec.claim_ref.is_some() {
            &self.bound_volumes
        } else {
            &self.unbound_volumes
        };
        by_class.with_label_values(&[class_of_volume(volume)]).inc();
        let mode = spec.volume_mode.as_deref().unwrap_or("Filesystem");
        self.volumes.with_label_values(&[&plugin_name(volume), mode]).inc();
    }

    fn count_claim(&self, claim: &PersistentVolumeClaim) {
        let Some(spec) = &claim.spec else { return };
        let is_bound = spec.volume_name.as_ref().is_some_and(|name| !name.is_empty());
        let gauge = if is_bound {
            &self.bound_claims
        } else {
            &self.unbound_claims
        };
        // It may come from an annotation, in which a tenant can put any text.
        let class = Some(class_of_claim(claim))
            .filter(|class| class.len() <= MAX_CLASS_NAME_BYTES)
            .unwrap_or("<invalid>");
        let attributes_class = spec.volume_attributes_class_name.as_deref().unwrap_or_default();
        gauge
            .with_label_values(&[claim.namespace(), class, attributes_class])
            .inc();
    }

    fn count_attachments(&self, state: &str, volumes: impl Iterator<Item = Arc<PersistentVolume>>) {
        for volume in volumes {
            self.attachments
                .with_label_values(&[&plugin_name(&volume), state])
                .inc();
        }
    }
}

/// The name of upstream's volume plugin.
pub(crate) fn plugin_name(volume: &PersistentVolume) -> String {
    let plugin = volume.spec.as_ref().and_then(|spec| {
        if let Some(csi) = &spec.csi {
            return Some(format!("kubernetes.io/csi:{}", csi.driver));
        }
        let sources = [
            (LOCAL_PLUGIN, spec.local.is_some()),
            ("kubernetes.io/host-path", spec.host_path.is_some()),
            (NFS_PLUGIN, spec.nfs.is_some()),
            ("kubernetes.io/iscsi", spec.iscsi.is_some()),
            ("kubernetes.io/fc", spec.fc.is_some()),
        ];
        let (name, _) = sources.into_iter().find(|(_, is_set)| *is_set)?;
        Some(name.to_owned())
    });
    plugin.unwrap_or_else(|| "N/A".to_owned())
}

/// The plugin of the volumes that a built-in provisioner creates, as [`plugin_name`] names it.
pub(crate) fn provisioner_plugin_name(class: Option<&StorageClass>) -> &'static str {
    match class.map(|class| class.provisioner.as_str()) {
        Some(LOCAL_PROVISIONER) => LOCAL_PLUGIN,
        Some(NFS_PROVISIONER) => NFS_PLUGIN,
        _ => "N/A",
    }
}

struct StorageCollector {
    /// Never set: each scrape counts in its own gauges.
    described: Gauges,
    caches: Caches,
    desired_attachments: DesiredAttachments,
}

impl Collector for StorageCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.described.all().into_iter().flat_map(Collector::desc).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let Ok(gauges) = Gauges::new() else {
            return Vec::new();
        };
        for volume in self.caches.persistent_volumes.list() {
            gauges.count_volume(&volume);
        }
        for claim in self.caches.persistent_volume_claims.list() {
            gauges.count_claim(&claim);
        }
        gauges.count_attachments(
            "desired_state_of_world",
            self.desired_attachments.lock().values().flatten().cloned(),
        );
        gauges.count_attachments("actual_state_of_world", attach_detach::attached_volumes(&self.caches));
        gauges.all().into_iter().flat_map(Collector::collect).collect()
    }
}

/// Only the leader has caches, and exports the metrics once they have synced.
pub fn start(setup: &mut ControllerSetup, counters: StorageCounters, registry: &Registry) {
    let registry = registry.clone();
    setup.task(move |caches| async move {
        let registered = Gauges::new()
            .and_then(|described| {
                registry.register(Box::new(StorageCollector {
                    described,
                    caches,
                    desired_attachments: counters.desired_attachments,
                }))
            })
            .and_then(|()| registry.register(Box::new(counters.operation_errors)))
            .and_then(|()| registry.register(Box::new(counters.forced_detaches)));
        if let Err(error) = registered {
            tracing::error!(%error, "cannot register the storage metrics");
        }
    });
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn provisioning_and_deletion_name_the_same_plugin() {
        for (provisioner, spec) in [
            (LOCAL_PROVISIONER, json!({"local": {"path": "/a"}})),
            (NFS_PROVISIONER, json!({"nfs": {"server": "a", "path": "/a"}})),
            ("kubernetes.io/gce-pd", json!({})),
        ] {
            let class = serde_json::from_value(json!({"metadata": {}, "provisioner": provisioner})).unwrap();
            let volume = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
            assert_eq!(provisioner_plugin_name(Some(&class)), plugin_name(&volume));
        }
    }

    #[test]
    fn volumes_and_claims_are_counted_by_binding_class_and_plugin() {
        let gauges = Gauges::new().unwrap();
        for spec in [
            json!({"storageClassName": "fast", "claimRef": {"name": "a"}, "csi": {"driver": "d", "volumeHandle": "h"}}),
            json!({"storageClassName": "fast", "claimRef": {"name": "b"}, "local": {"path": "/a"}}),
            json!({"volumeMode": "Block", "local": {"path": "/b"}}),
        ] {
            gauges.count_volume(&serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap());
        }
        for spec in [
            json!({"volumeName": "a", "storageClassName": "fast"}),
            json!({"volumeAttributesClassName": "gold"}),
            json!({"storageClassName": "x".repeat(254)}),
        ] {
            let claim = json!({"metadata": {"namespace": "shop"}, "spec": spec});
            gauges.count_claim(&serde_json::from_value(claim).unwrap());
        }
        for (gauge, labels, expected) in [
            (&gauges.bound_volumes, &["fast"][..], 2),
            (&gauges.unbound_volumes, &[""], 1),
            (&gauges.volumes, &["kubernetes.io/csi:d", "Filesystem"], 1),
            (&gauges.volumes, &["kubernetes.io/local-volume", "Block"], 1),
            (&gauges.bound_claims, &["shop", "fast", ""], 1),
            (&gauges.unbound_claims, &["shop", "", "gold"], 1),
            (&gauges.unbound_claims, &["shop", "<invalid>", ""], 1),
        ] {
            assert_eq!(gauge.with_label_values(labels).get(), expected, "{labels:?}");
        }
    }
}
