//! The API objects that follow the configuration: ConfigMaps, default objects, and the labels and taints of Nodes.

use anyhow::Result;
use api::Object;
use api::core::v1::{ConfigMap, Node, Service};
use api::storage::v1::StorageClass;
use keelson_api::names::SERVICE_PROXY_ANNOTATION;
use serde_json::{Map, json};

use super::api::ApiClient;
use super::load_balancing::{API_KEY, SERVICES_KEY};
use crate::config::nodes::NodeSettings;
use crate::config::{ACME_KEYS, ClusterConfig};

const KUBE_SYSTEM: &str = "/api/v1/namespaces/kube-system";
/// The field manager exempts these annotations from the cluster's admission policies.
const KUBE_SYSTEM_PATCH: &str = "/api/v1/namespaces/kube-system?fieldManager=keelson";
const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
/// Label on a Node: it has received its labels from the cluster configuration.
///
/// New nodes can thus be listed cheaply.
pub const LABELED: &str = "keelson.dev/labeled";

/// `config` with the present contents of the ConfigMaps, which can also be edited directly.
pub async fn with_config_maps(api: &ApiClient, config: &ClusterConfig) -> Result<ClusterConfig> {
    let mut live = config.clone();
    let addresses: Option<ConfigMap> = api.get_object(&format!("{CONFIG_MAPS}/load-balancing")).await?;
    let addresses = addresses.and_then(|config_map| config_map.data).unwrap_or_default();
    let text = |key: &str| addresses.get(key).map_or("", |text| text.trim());
    live.api.virtual_address = text(API_KEY).parse().ok();
    if config.components.load_balancer {
        live.load_balancer.pools = text(SERVICES_KEY)
            .replace(',', " ")
            .split_whitespace()
            .map(String::from)
            .collect();
    }
    let acme: Option<ConfigMap> = api.get_object(&format!("{CONFIG_MAPS}/acme")).await?;
    let settings = acme.as_ref().and_then(|acme| acme.data.as_ref());
    let values = ACME_KEYS
        .iter()
        .filter_map(|(key, name)| Some((key.to_string(), settings?.get(*name)?.clone())));
    live.acme = (config.components.gateway && acme.is_some()).then_some(serde_json::from_value(values.collect())?);
    Ok(live)
}

/// `live` without the ConfigMap settings that neither configuration has, and which therefore stay as they are.
pub fn managed_part(mut live: ClusterConfig, configs: [&ClusterConfig; 2]) -> ClusterConfig {
    if configs.iter().all(|config| config.api.virtual_address.is_none()) {
        live.api.virtual_address = None;
    }
    if configs.iter().all(|config| config.load_balancer.pools.is_empty()) {
        live.load_balancer.pools.clear();
    }
    if configs.iter().all(|config| config.acme.is_none()) {
        live.acme = None;
    }
    live
}

/// Updates the cluster-wide objects, once all API servers run with `new`.
pub async fn update(api: &ApiClient, old: &ClusterConfig, new: &ClusterConfig) -> Result<()> {
    let pools =
        |config: &ClusterConfig| json!(Some(config.load_balancer.pools.join(",")).filter(|list| !list.is_empty()));
    for (key, old, new) in [
        (API_KEY, json!(old.api.virtual_address), json!(new.api.virtual_address)),
        (SERVICES_KEY, pools(old), pools(new)),
    ] {
        if !old.is_null() || !new.is_null() {
            api.upsert(CONFIG_MAPS, "load-balancing", json!({"data": {key: new}}))
                .await?;
        }
    }
    if old.api.extra_names != new.api.extra_names {
        // Keeps nodes from getting a serving certificate for one of these names.
        api.upsert(
            CONFIG_MAPS,
            "api-names",
            json!({"data": {"names": new.api.extra_names.join(",")}}),
        )
        .await?;
    }
    if let Some(acme) = &new.acme {
        let data = Map::from_iter(ACME_KEYS.map(|(key, name)| (name.to_owned(), json!(acme)[key].clone())));
        api.upsert(CONFIG_MAPS, "acme", json!({"data": data})).await?;
    } else if old.acme.is_some() {
        api.delete(&format!("{CONFIG_MAPS}/acme")).await?;
    }
    let (was, is) = (&old.components, &new.components);
    if was.default_storage_class && !is.default_storage_class {
        let path = "/apis/storage.k8s.io/v1/storageclasses/standard";
        let class = api.get_object::<StorageClass>(path).await?;
        if class.is_some_and(|class| class.provisioner.starts_with("keelson.dev/")) {
            api.delete(path).await?;
        }
        forget_class(api, "storage-class").await?;
    }
    if was.gateway && !is.gateway {
        api.delete("/apis/networking.k8s.io/v1/ingressclasses/keelson").await?;
        forget_class(api, "ingress-class").await?;
        api.delete("/apis/gateway.networking.k8s.io/v1/gatewayclasses/keelson")
            .await?;
        forget_class(api, "gateway-class").await?;
    }
    if !was.service_proxy || !is.service_proxy {
        // Tells kube-controller-manager that kube-proxy's limits do not apply. A flag would break a rollback.
        let value = (!is.service_proxy).then_some("false");
        let patch = json!({"metadata": {"annotations": {SERVICE_PROXY_ANNOTATION: value}}});
        api.patch(KUBE_SYSTEM_PATCH, &patch).await?;
    }
    if (was.dns, was.service_proxy, was.pod_network) != (is.dns, is.service_proxy, is.pod_network) {
        update_dns_service(api, new).await?;
    }
    Ok(())
}

/// Removes the API server's record of having created a class, so that it can be turned on again.
async fn forget_class(api: &ApiClient, mark: &str) -> Result<()> {
    let patch = json!({"metadata": {"annotations": {format!("keelson.dev/{mark}"): null}}});
    api.patch(KUBE_SYSTEM_PATCH, &patch).await.map(drop)
}

async fn update_dns_service(api: &ApiClient, config: &ClusterConfig) -> Result<()> {
    let path = format!("{KUBE_SYSTEM}/services/kube-dns");
    let Some(service) = api.get_object::<Service>(&path).await? else {
        return Ok(());
    };
    let selector = service.spec.and_then(|spec| spec.selector);
    // With a selector, the Service belongs to another DNS server.
    if selector.is_some_and(|selector| !selector.is_empty()) {
        return Ok(());
    }
    if !config.components.dns {
        return api.delete(&path).await.map(drop);
    }
    // Another service proxy would reject the queries, because the Service has no endpoints. Some CNI plugins
    // handle cluster IPs even beside kube-proxy.
    let proxy = (!config.components.service_proxy || !config.components.pod_network).then_some("keelson");
    let patch = json!({"metadata": {"labels": {"service.kubernetes.io/service-proxy-name": proxy}}});
    api.patch(&path, &patch).await.map(drop)
}

pub async fn update_node(api: &ApiClient, name: &str, old: &NodeSettings, new: &NodeSettings) -> Result<()> {
    if (&old.labels, &old.taints) == (&new.labels, &new.taints) {
        return Ok(());
    }
    let path = format!("/api/v1/nodes/{name}");
    if let Some(node) = api.get_object::<Node>(&path).await? {
        api.patch(&path, &new.patch(old, &node)).await?;
    }
    Ok(())
}

/// Labels the nodes that have joined since the last call. A kubelet may not give itself labels such as its role.
pub async fn label_new_nodes(api: &ApiClient, config: &ClusterConfig) -> Result<()> {
    for node in api
        .list_labeled::<Node>("/api/v1/nodes", &format!("!{LABELED}"))
        .await?
    {
        let name = node.name();
        let mut labels = NodeSettings::new(config, name, false).labels;
        labels.insert(LABELED.into(), "true".into());
        api.patch(
            &format!("/api/v1/nodes/{name}"),
            &json!({"metadata": {"labels": labels}}),
        )
        .await?;
    }
    Ok(())
}
