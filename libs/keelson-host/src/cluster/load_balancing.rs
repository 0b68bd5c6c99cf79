//! The cluster's virtual IPs: a ConfigMap that kube-controller-manager and kube-proxy watch.

use std::net::IpAddr;

use anyhow::Result;
use api::core::v1::ConfigMap;
use serde_json::json;

use super::api::{ApiClient, status_code};
use super::typed::config_map_value;

const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/kube-system/configmaps";
const CONFIG_MAP_NAME: &str = "load-balancing";
/// The key for the API's virtual IP.
pub const API_KEY: &str = "api";
/// The key for the Service address pool.
pub(crate) const SERVICES_KEY: &str = "services";

/// Sets one key, leaving the others unchanged.
pub async fn set(api: &ApiClient, key: &str, addresses: &str) -> Result<()> {
    api.upsert(CONFIG_MAPS_PATH, CONFIG_MAP_NAME, json!({"data": {key: addresses}}))
        .await
}

/// The API's virtual IP, if any.
pub(crate) async fn api_address(api: &ApiClient) -> Result<Option<IpAddr>> {
    match api
        .get_object::<ConfigMap>(&format!("{CONFIG_MAPS_PATH}/{CONFIG_MAP_NAME}"))
        .await
    {
        Ok(settings) => Ok(settings.and_then(|map| config_map_value(&map, API_KEY)?.trim().parse().ok())),
        // Older API servers do not let joining nodes read it.
        Err(error) if status_code(&error) == Some(403) => Ok(None),
        Err(error) => Err(error),
    }
}
