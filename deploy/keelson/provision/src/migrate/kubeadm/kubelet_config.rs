//! Translates a node's KubeletConfiguration. No I/O.

use keelson_host::config::schema::SCHEMA;
use serde_json::{Map, Value, json};

use super::super::report::Report;

/// Keelson sets these itself, or they tune only upstream's implementation.
const DROPPED_KEYS: &str = "apiVersion kind authentication authorization cgroupDriver clusterDNS clusterDomain \
    containerRuntimeEndpoint featureGates logging rotateCertificates serverTLSBootstrap tlsCertFile tlsPrivateKeyFile \
    configMapAndSecretChangeDetectionStrategy cpuManagerReconcilePeriod enableProfilingHandler eventBurst \
    eventRecordQPS hairpinMode kubeAPIBurst kubeAPIQPS makeIPTablesUtilChains maxOpenFiles nodeStatusMaxImages \
    registryBurst registryPullQPS runtimeRequestTimeout streamingConnectionIdleTimeout syncFrequency volumePluginDir";

/// The keys for `kubelet` in the cluster configuration.
pub(super) fn translate(file: &Value, report: &mut Report) -> Map<String, Value> {
    let supported = &SCHEMA["properties"]["kubelet"]["properties"];
    let neutral = json!({
        "address": "0.0.0.0", "cgroupRoot": "/", "cgroupsPerQOS": true, "enableControllerAttachDetach": true,
        "enforceNodeAllocatable": ["pods"], "port": 10250, "readOnlyPort": 0,
    });
    let mut keys = Map::new();
    for (key, value) in file.as_object().into_iter().flatten() {
        // kubeadm writes every unset duration and section, which the kubelet then defaults.
        let is_unset = value.is_null() || value == "0s" || *value == json!({});
        if is_unset || neutral[key] == *value || DROPPED_KEYS.split_whitespace().any(|dropped| dropped == key) {
            continue;
        }
        if supported.get(key).is_some() {
            keys.insert(key.clone(), value.clone());
        } else {
            report.untranslatable(&format!("kubelet.{key}"), "this key cannot be carried over");
        }
    }
    if file["clusterDNS"].get(1).is_some() {
        report.untranslatable("kubelet.clusterDNS", "only the first address can be carried over");
    }
    if file["authentication"]["anonymous"]["enabled"] == true || file["authorization"]["mode"] == "AlwaysAllow" {
        report.warning("kubelet", "its API will require authentication and authorization");
    }
    keys
}

/// Removes the keys that all nodes have in common, and returns them.
pub(super) fn take_common(nodes: &mut [&mut Map<String, Value>]) -> Map<String, Value> {
    let mut common = nodes.first().map(|keys| (*keys).clone()).unwrap_or_default();
    common.retain(|key, value| nodes.iter().all(|keys| keys.get(key) == Some(value)));
    for keys in nodes {
        keys.retain(|key, _| !common.contains_key(key));
    }
    common
}
