//! Custom kinds that have Rust types.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::GroupVersionResource;

/// Implemented by the type of a custom kind's spec.
pub trait CustomKind: Serialize + DeserializeOwned + Clone + Default + Send + Sync + 'static {
    type Status: Serialize + DeserializeOwned + Clone + Default + Send + Sync + 'static;

    const GROUP: &'static str;
    const VERSION: &'static str;
    const KIND: &'static str;
    /// The lowercase plural.
    const RESOURCE: &'static str;

    fn api_version() -> String {
        crate::join_api_version(Self::GROUP, Self::VERSION)
    }

    fn resource() -> GroupVersionResource {
        GroupVersionResource::new(Self::GROUP, Self::VERSION, Self::RESOURCE)
    }
}
