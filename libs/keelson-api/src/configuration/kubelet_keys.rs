//! The KubeletConfiguration keys that the cluster configuration accepts. Their values reach the kubelet unchanged.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Map, Value, json};

pub struct KubeletKeys;

impl JsonSchema for KubeletKeys {
    fn schema_name() -> Cow<'static, str> {
        "KubeletKeys".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let mut properties = Map::new();
        for (schema, keys) in keys_by_type() {
            properties.extend(keys.iter().map(|key| (key.to_string(), schema.clone())));
        }
        json_schema!({"type": "object", "additionalProperties": false, "properties": properties})
    }
}

fn keys_by_type() -> Vec<(Value, &'static [&'static str])> {
    let one_of = |values: &[&str]| json!({"type": "string", "enum": values});
    let section =
        |properties: Value| json!({"type": "object", "additionalProperties": false, "properties": properties});
    vec![
        (
            json!({"type": "array", "items": {"type": "string"}}),
            &[
                "allowedUnsafeSysctls",
                "preloadedImagesVerificationAllowlist",
                "tlsCipherSuites",
            ],
        ),
        (
            json!({"type": "integer"}),
            &[
                "containerLogMaxFiles",
                "evictionMaxPodGracePeriod",
                "healthzPort",
                "maxParallelImagePulls",
                "maxPods",
                "nodeLeaseDurationSeconds",
                "podPidsLimit",
                "podsPerCore",
            ],
        ),
        (
            json!({"type": "string"}),
            &[
                "containerLogMaxSize",
                "healthzBindAddress",
                "podLogsDir",
                "providerID",
                "reservedSystemCPUs",
                "resolvConf",
                "staticPodPath",
                "staticPodURL",
                "volumeStatsAggPeriod",
            ],
        ),
        (
            json!({"type": "boolean"}),
            &[
                "cpuCFSQuota",
                "enableDebuggingHandlers",
                "enableServer",
                "enableSystemLogHandler",
                "enableSystemLogQuery",
                "failCgroupV1",
                "failSwapOn",
                "mergeDefaultEvictionSettings",
                "protectKernelDefaults",
                "seccompDefault",
                "serializeImagePulls",
                "singleProcessOOMKill",
            ],
        ),
        (one_of(&["none", "static"]), &["cpuManagerPolicy"]),
        (
            json!({"type": "object", "additionalProperties": {"type": "string"}}),
            &[
                "cpuManagerPolicyOptions",
                "evictionHard",
                "evictionMinimumReclaim",
                "evictionSoft",
                "evictionSoftGracePeriod",
                "kubeReserved",
                "systemReserved",
                "topologyManagerPolicyOptions",
            ],
        ),
        (
            section(json!({"maxContainerRestartPeriod": {"type": "string", "format": "go-duration"}})),
            &["crashLoopBackOff"],
        ),
        (
            json!({"type": "string", "format": "go-duration"}),
            &[
                "evictionPressureTransitionPeriod",
                "fileCheckFrequency",
                "httpCheckFrequency",
                "imageMaximumGCAge",
                "imageMinimumGCAge",
                "nodeStatusReportFrequency",
                "nodeStatusUpdateFrequency",
                "shutdownGracePeriod",
                "shutdownGracePeriodCriticalPods",
            ],
        ),
        (
            json!({"type": "integer", "minimum": 0, "maximum": 100}),
            &["imageGCHighThresholdPercent", "imageGCLowThresholdPercent"],
        ),
        (
            one_of(&[
                "NeverVerifyPreloadedImages",
                "NeverVerifyAllowlistedImages",
                "AlwaysVerify",
                "NeverVerify",
            ]),
            &["imagePullCredentialsVerificationPolicy"],
        ),
        (one_of(&["None", "Static"]), &["memoryManagerPolicy"]),
        (one_of(&["None", "TieredReservation"]), &["memoryReservationPolicy"]),
        (
            section(json!({"swapBehavior": {"type": "string", "enum": ["NoSwap", "LimitedSwap"]}})),
            &["memorySwap"],
        ),
        (json!({"type": "number"}), &["memoryThrottlingFactor"]),
        (
            json!({"type": "array", "items": {"type": "object"}}),
            &["reservedMemory", "shutdownGracePeriodByPodPriority"],
        ),
        (
            json!({"type": "array", "items": {"type": "integer"}}),
            &["tlsCurvePreferences"],
        ),
        (one_of(&["VersionTLS12", "VersionTLS13"]), &["tlsMinVersion"]),
        (
            one_of(&["none", "best-effort", "restricted", "single-numa-node"]),
            &["topologyManagerPolicy"],
        ),
        (one_of(&["container", "pod"]), &["topologyManagerScope"]),
        (
            section(json!({"endpoint": {"type": "string"}, "samplingRatePerMillion": {"type": "integer"}})),
            &["tracing"],
        ),
        (section(json!({"idsPerPod": {"type": "integer"}})), &["userNamespaces"]),
    ]
}
