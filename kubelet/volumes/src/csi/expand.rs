//! Node expansion of CSI volumes: the driver grows the file system, and the PVC status is updated.

use super::spec::CsiVolumeSpec;
use super::{CsiVolumes, VolumeError, driver_error, text};
use api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use api::meta::Quantity;
use kubelet_proto::csi::node_service_capability::rpc::Type as NodeCapability;
use kubelet_proto::csi::{CapacityRange, NodeExpandVolumeRequest, NodeExpandVolumeResponse, method};
use std::path::Path;

/// The size to grow a PVC's file system to, if a resize is pending.
fn pending_size(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<Quantity> {
    let status = claim.status.as_ref()?;
    let conditions = status.conditions.iter().flatten();
    let resize_statuses = status.allocated_resource_statuses.iter().flatten();
    let is_pending = conditions.into_iter().any(|it| it.type_ == "FileSystemResizePending")
        || resize_statuses
            .into_iter()
            .any(|(name, state)| name == "storage" && state.starts_with("NodeResize"));
    let size = volume.spec.as_ref()?.capacity.as_ref()?.get("storage")?;
    let bytes = |size: &Quantity| api::quantity::Quantity::parse(&size.0).map_or(0, |size| size.as_i64());
    let before = status
        .capacity
        .as_ref()
        .and_then(|all| all.get("storage"))
        .map_or(0, bytes);
    (is_pending && bytes(size) > before).then(|| size.clone())
}

impl CsiVolumes {
    /// Expands a published volume's file system, if its PVC is waiting for that.
    pub(crate) async fn expand(
        &self,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
        target: &Path,
    ) -> Result<(), VolumeError> {
        let (Some(size), Some(wanted)) = (pending_size(claim, volume), CsiVolumeSpec::persistent(volume, false)) else {
            return Ok(());
        };
        let driver = self.driver(&wanted.driver)?;
        if driver.has_capability(NodeCapability::ExpandVolume) {
            let staging = self.staging_path(&wanted.driver, &wanted.handle);
            let _lock = self.volume_locks.acquire(staging.clone()).await;
            let bytes = api::quantity::Quantity::parse(&size.0).map_or(0, |size| size.as_i64());
            let request = NodeExpandVolumeRequest {
                volume_id: wanted.handle.clone(),
                volume_path: text(target),
                capacity_range: Some(CapacityRange {
                    required_bytes: bytes,
                    limit_bytes: 0,
                }),
                staging_target_path: if driver.has_capability(NodeCapability::StageUnstageVolume) {
                    text(&staging)
                } else {
                    String::new()
                },
                volume_capability: Some(wanted.capability(&driver, None)),
                secrets: self.secrets(wanted.expand_secret.as_ref()).await?,
            };
            let _: NodeExpandVolumeResponse = driver
                .socket
                .call(method::NODE_EXPAND_VOLUME, request)
                .await
                .map_err(driver_error)?;
        }
        Ok(self.cluster.mark_pvc_resized(claim, &size).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Object as _;
    use serde_json::json;

    #[test]
    fn only_pending_resizes_are_expanded() {
        let volume = json!({"spec": {"capacity": {"storage": "2Gi"}}});
        let volume = PersistentVolume::from_value(volume).unwrap();
        let pending = json!([{"type": "FileSystemResizePending", "status": "True"}]);
        for (status, expected) in [
            (
                json!({"capacity": {"storage": "1Gi"}, "conditions": pending}),
                Some("2Gi"),
            ),
            (
                json!({"capacity": {"storage": "1Gi"}, "allocatedResourceStatuses": {"storage": "NodeResizePending"}}),
                Some("2Gi"),
            ),
            (json!({"capacity": {"storage": "1Gi"}}), None),
            (json!({"capacity": {"storage": "2Gi"}, "conditions": pending}), None),
        ] {
            let claim = PersistentVolumeClaim::from_value(json!({"status": status})).unwrap();
            let size = pending_size(&claim, &volume);
            assert_eq!(size.as_ref().map(|size| size.0.as_str()), expected, "{status}");
        }
    }
}
