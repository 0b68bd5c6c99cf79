//! Keys of upstream's KubeletConfiguration that this kubelet does not implement. They are accepted, and those that
//! request different behaviour are logged. Any other unknown key is an error.

use serde_json::{Map, Value};

/// Each key with its neutral value: this kubelet's actual behaviour, or a default that only tunes upstream internals.
/// `null` if there is none.
const UNSUPPORTED_KEYS: &[(&str, &str)] = &[
    ("cgroupsPerQOS", "true"),
    ("configMapAndSecretChangeDetectionStrategy", r#""Watch""#),
    ("containerLogMaxWorkers", "1"),
    ("containerLogMonitorInterval", r#""10s""#),
    ("contentType", r#""application/vnd.kubernetes.protobuf""#),
    ("cpuCFSQuotaPeriod", r#""100ms""#),
    ("cpuManagerReconcilePeriod", r#""10s""#),
    ("draManagerReconcilePeriod", r#""1m0s""#),
    ("enableContentionProfiling", "null"),
    ("enableControllerAttachDetach", "true"),
    ("enableDebugFlagsHandler", "true"),
    ("enableProfilingHandler", "true"),
    ("enforceNodeAllocatable", r#"["pods"]"#),
    ("eventBurst", "100"),
    ("eventRecordQPS", "50"),
    ("hairpinMode", r#""promiscuous-bridge""#),
    ("imageServiceEndpoint", "null"),
    ("iptablesDropBit", "15"),
    ("iptablesMasqueradeBit", "14"),
    ("kernelMemcgNotification", "null"),
    ("kubeAPIBurst", "100"),
    ("kubeAPIQPS", "50"),
    ("kubeletCgroups", "null"),
    ("kubeReservedCgroup", "null"),
    ("localStorageCapacityIsolation", "true"),
    (
        "logging",
        r#"{"flushFrequency":"5s","format":"text","options":{"json":{"infoBufferSize":"0"},"text":{"infoBufferSize":"0"}},"verbosity":0}"#,
    ),
    ("makeIPTablesUtilChains", "true"),
    ("maxOpenFiles", "1000000"),
    ("nodeStatusMaxImages", "50"),
    ("oomScoreAdj", "-999"),
    ("podCIDR", "null"),
    ("qosReserved", "null"),
    ("readOnlyPort", "null"),
    ("registryBurst", "10"),
    ("registryPullQPS", "5"),
    ("runOnce", "null"),
    ("runtimeRequestTimeout", r#""2m0s""#),
    ("showHiddenMetricsForVersion", "null"),
    ("streamingConnectionIdleTimeout", r#""4h0m0s""#),
    ("syncFrequency", r#""1m0s""#),
    ("systemCgroups", "null"),
    ("systemReservedCgroup", "null"),
    (
        "volumePluginDir",
        r#""/usr/libexec/kubernetes/kubelet-plugins/volume/exec/""#,
    ),
];

pub(super) fn neutral_values() -> Map<String, Value> {
    let value = |(key, neutral): &(&str, &str)| Some(((*key).to_owned(), serde_json::from_str(neutral).ok()?));
    let all = UNSUPPORTED_KEYS.iter().filter_map(value);
    all.filter(|(_, value): &(String, Value)| !value.is_null()).collect()
}

/// Removes the unsupported keys from a document. Returns, sorted, those with a non-neutral value.
pub(super) fn remove_unsupported(document: &mut Map<String, Value>) -> Vec<String> {
    let mut unsupported = Vec::new();
    for (key, neutral) in UNSUPPORTED_KEYS {
        let Some(value) = document.remove(*key) else { continue };
        let neutral: Value = serde_json::from_str(neutral).unwrap_or_default();
        // If the neutral value is true, false is an explicit request.
        let unset = is_unset(&value) && neutral != Value::Bool(true);
        if !unset && value != neutral {
            unsupported.push((*key).to_owned());
        }
    }
    unsupported.sort();
    unsupported
}

/// Whether this is Go's zero value.
fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(value) => value.as_f64() == Some(0.0),
        Value::String(value) => matches!(value.as_str(), "" | "0" | "0s"),
        Value::Array(items) => items.is_empty(),
        Value::Object(map) => map.values().all(is_unset),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_neutral_values_are_reported() {
        let remove = |document: Value| match document {
            Value::Object(mut document) => (remove_unsupported(&mut document), document.len()),
            _ => Default::default(),
        };
        let quiet = serde_json::json!({"cgroupsPerQOS": true, "eventBurst": 0, "podCIDR": "", "maxPods": 10});
        assert_eq!(remove(quiet), (Vec::new(), 1));
        let loud = serde_json::json!({"podCIDR": "10.0.0.0/8", "cgroupsPerQOS": false, "hairpinMode": "none"});
        let names = ["cgroupsPerQOS", "hairpinMode", "podCIDR"].map(str::to_owned);
        assert_eq!(remove(loud), (names.to_vec(), 0));
    }

    #[test]
    fn neutral_values_are_valid_json() {
        for (key, neutral) in UNSUPPORTED_KEYS {
            assert!(serde_json::from_str::<Value>(neutral).is_ok(), "{key}: {neutral}");
        }
        assert!(
            UNSUPPORTED_KEYS.is_sorted_by_key(|(key, _)| key.to_lowercase()),
            "as people look for them"
        );
    }
}
