//! The informer indexes of devices and volumes, and their keys.

use api::Object;
use api::core::v1::PersistentVolume;
use keelson_api::names::{LOCAL_PROVISIONER, VOLUME_NODE_LABEL};
use local_volumes::PROVISIONED_BY;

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
        .filter(|by| *by == LOCAL_PROVISIONER)?;
    volume.labels().get(VOLUME_NODE_LABEL).map(String::as_str)
}
