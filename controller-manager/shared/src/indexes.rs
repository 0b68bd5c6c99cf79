//! The informer indexes of devices and volumes, and their keys.

use api::Object;
use api::core::v1::PersistentVolume;
use local_volumes::{NODE_LABEL, PROVISIONED_BY, PROVISIONER};

/// The index of ResourceSlices and allocated ResourceClaims by [`pool_name`].
pub const POOL_INDEX: &str = "pool";

pub const VOLUME_INDEX: &str = "volume";

pub fn pool_name(driver: &str, pool: &str) -> String {
    format!("{driver}/{pool}")
}

/// The node of a volume of the built-in provisioner.
pub fn node_of(volume: &PersistentVolume) -> Option<&str> {
    volume
        .annotations()
        .get(PROVISIONED_BY)
        .filter(|by| *by == PROVISIONER)?;
    volume.labels().get(NODE_LABEL).map(String::as_str)
}
