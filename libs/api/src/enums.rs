//! Allowed values of enum fields, for OpenAPI documents and `kubectl explain`. Source: the types marked `+enum` in
//! `k8s.io/api`.

const HOST_PATH_TYPES: &[&str] = &[
    "",
    "BlockDevice",
    "CharDevice",
    "Directory",
    "DirectoryOrCreate",
    "File",
    "FileOrCreate",
    "Socket",
];

const ADDRESS_TYPES: &[&str] = &["FQDN", "IPv4", "IPv6"];
const AZURE_CACHING: &[&str] = &["None", "ReadOnly", "ReadWrite"];
const AZURE_KINDS: &[&str] = &["Dedicated", "Managed", "Shared"];
const FAIL_OR_IGNORE: &[&str] = &["Fail", "Ignore"];
const IN_OR_NOT: &[&str] = &["In", "NotIn"];
const NODE_OPERATORS: &[&str] = &["DoesNotExist", "Exists", "Gt", "In", "Lt", "NotIn"];
const POLICY_ACTIONS: &[&str] = &["Count", "FailIndex", "FailJob", "Ignore"];
const POD_PHASES: &[&str] = &["Failed", "Pending", "Running", "Succeeded", "Unknown"];
const PREEMPTION: &[&str] = &["Never", "PreemptLowerPriority"];
const PROFILES: &[&str] = &["Localhost", "RuntimeDefault", "Unconfined"];
const PROTOCOLS: &[&str] = &["SCTP", "TCP", "UDP"];
const PULL_POLICIES: &[&str] = &["Always", "IfNotPresent", "Never"];
const QUOTA_SCOPES: &[&str] = &[
    "BestEffort",
    "CrossNamespacePodAffinity",
    "NotBestEffort",
    "NotTerminating",
    "PriorityClass",
    "Terminating",
    "VolumeAttributesClass",
];
const RECLAIM: &[&str] = &["Delete", "Recycle", "Retain"];
const RETENTION: &[&str] = &["Delete", "Retain"];
const SCOPE_OPERATORS: &[&str] = &["DoesNotExist", "Exists", "In", "NotIn"];
const SERVICE_TYPES: &[&str] = &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"];
const SIDE_EFFECTS: &[&str] = &["None", "NoneOnDryRun", "Some", "Unknown"];
const TAINT_EFFECTS: &[&str] = &["NoExecute", "NoSchedule", "PreferNoSchedule"];
const TRAFFIC_POLICIES: &[&str] = &["Cluster", "Local"];
const UPDATE_STRATEGIES: &[&str] = &["OnDelete", "RollingUpdate"];
const VOLUME_ACCESS: &[&str] = &["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
const VOLUME_MODES: &[&str] = &["Block", "Filesystem"];
const VOLUME_PHASES: &[&str] = &["Available", "Bound", "Failed", "Pending", "Released"];
const ADMISSION_OPERATIONS: &[&str] = &["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];

/// The allowed values of a message's field (`Container`, `imagePullPolicy`), or of each item for a list. Empty if
/// unrestricted.
pub fn values(message: &str, field: &str) -> &'static [&'static str] {
    match (message, field) {
        ("EndpointSlice", "addressType") => ADDRESS_TYPES,
        ("AzureDiskVolumeSource", "cachingMode") => AZURE_CACHING,
        ("AzureDiskVolumeSource", "kind") => AZURE_KINDS,
        ("HostPathVolumeSource", "type") => HOST_PATH_TYPES,
        ("NodeSelectorRequirement", "operator") => NODE_OPERATORS,
        ("PodFailurePolicyRule", "action") => POLICY_ACTIONS,
        ("PodFailurePolicyOnExitCodesRequirement", "operator") => IN_OR_NOT,
        ("PodStatus", "phase") => POD_PHASES,
        ("PodStatus", "qosClass") => &["BestEffort", "Burstable", "Guaranteed"],
        ("PodSpec" | "PriorityClass", "preemptionPolicy") => PREEMPTION,
        ("SeccompProfile" | "AppArmorProfile", "type") => PROFILES,
        (
            "ContainerPort" | "ServicePort" | "EndpointPort" | "PortStatus" | "IngressPortStatus" | "NetworkPolicyPort",
            "protocol",
        ) => PROTOCOLS,
        ("Container" | "EphemeralContainer", "imagePullPolicy") | ("ImageVolumeSource", "pullPolicy") => PULL_POLICIES,
        ("Container" | "EphemeralContainer", "terminationMessagePolicy") => &["FallbackToLogsOnError", "File"],
        ("VolumeMount", "mountPropagation") => &["Bidirectional", "HostToContainer", "None"],
        ("PodSpec", "restartPolicy") => &["Always", "Never", "OnFailure"],
        ("PodSpec", "dnsPolicy") => &["ClusterFirst", "ClusterFirstWithHostNet", "Default", "None"],
        ("Taint" | "Toleration", "effect") => TAINT_EFFECTS,
        ("Toleration", "operator") => &["Equal", "Exists", "Gt", "Lt"],
        ("TopologySpreadConstraint", "whenUnsatisfiable") => &["DoNotSchedule", "ScheduleAnyway"],
        ("TopologySpreadConstraint", "nodeAffinityPolicy" | "nodeTaintsPolicy") => &["Honor", "Ignore"],
        ("PodSecurityContext", "fsGroupChangePolicy") => &["Always", "OnRootMismatch"],
        ("PodSecurityContext", "supplementalGroupsPolicy") => &["Merge", "Strict"],
        ("SecurityContext", "procMount") => &["Default", "Unmasked"],
        ("HTTPGetAction", "scheme") => &["HTTP", "HTTPS"],
        ("ServiceSpec", "sessionAffinity") => &["ClientIP", "None"],
        ("ServiceSpec", "type") => SERVICE_TYPES,
        ("ServiceSpec", "internalTrafficPolicy" | "externalTrafficPolicy") => TRAFFIC_POLICIES,
        ("ServiceSpec", "ipFamilies") => &["", "IPv4", "IPv6"],
        ("ServiceSpec", "ipFamilyPolicy") => &["PreferDualStack", "RequireDualStack", "SingleStack"],
        ("NodeStatus", "phase") => &["Pending", "Running", "Terminated"],
        ("NamespaceStatus", "phase") => &["Active", "Terminating"],
        ("ResourceQuotaSpec", "scopes") | ("ScopedResourceSelectorRequirement", "scopeName") => QUOTA_SCOPES,
        ("ScopedResourceSelectorRequirement", "operator") => SCOPE_OPERATORS,
        ("PersistentVolumeSpec", "persistentVolumeReclaimPolicy") | ("StorageClass", "reclaimPolicy") => RECLAIM,
        ("PersistentVolumeSpec" | "PersistentVolumeClaimSpec", "volumeMode") => VOLUME_MODES,
        ("PersistentVolumeSpec" | "PersistentVolumeClaimSpec" | "PersistentVolumeClaimStatus", "accessModes") => {
            VOLUME_ACCESS
        }
        ("PersistentVolumeStatus", "phase") => VOLUME_PHASES,
        ("PersistentVolumeClaimStatus", "phase") => &["Bound", "Lost", "Pending"],
        ("ModifyVolumeStatus", "status") => &["InProgress", "Infeasible", "Pending"],
        ("StorageClass", "volumeBindingMode") => &["Immediate", "WaitForFirstConsumer"],
        ("DaemonSetUpdateStrategy" | "StatefulSetUpdateStrategy", "type") => UPDATE_STRATEGIES,
        ("DeploymentStrategy", "type") => &["Recreate", "RollingUpdate"],
        ("StatefulSetSpec", "podManagementPolicy") => &["OrderedReady", "Parallel"],
        ("StatefulSetPersistentVolumeClaimRetentionPolicy", "whenDeleted" | "whenScaled") => RETENTION,
        ("JobSpec", "completionMode") => &["Indexed", "NonIndexed"],
        ("JobSpec", "podReplacementPolicy") => &["Failed", "TerminatingOrFailed"],
        ("CronJobSpec", "concurrencyPolicy") => &["Allow", "Forbid", "Replace"],
        ("HTTPIngressPath", "pathType") => &["Exact", "ImplementationSpecific", "Prefix"],
        ("NetworkPolicySpec", "policyTypes") => &["Egress", "Ingress"],
        ("PodDisruptionBudgetSpec", "unhealthyPodEvictionPolicy") => &["AlwaysAllow", "IfHealthyBudget"],
        (
            "MutatingWebhook" | "ValidatingWebhook" | "ValidatingAdmissionPolicySpec" | "MutatingAdmissionPolicySpec",
            "failurePolicy",
        ) => FAIL_OR_IGNORE,
        ("MutatingWebhook" | "ValidatingWebhook" | "MatchResources", "matchPolicy") => &["Equivalent", "Exact"],
        ("MutatingWebhook" | "ValidatingWebhook", "sideEffects") => SIDE_EFFECTS,
        ("MutatingWebhook" | "MutatingAdmissionPolicySpec", "reinvocationPolicy") => &["IfNeeded", "Never"],
        ("RuleWithOperations" | "NamedRuleWithOperations", "scope") => &["*", "Cluster", "Namespaced"],
        ("RuleWithOperations" | "NamedRuleWithOperations", "operations") => ADMISSION_OPERATIONS,
        ("ValidatingAdmissionPolicyBindingSpec", "validationActions") => &["Audit", "Deny", "Warn"],
        ("Mutation", "patchType") => &["ApplyConfiguration", "JSONPatch"],
        ("ValidationRule", "reason") => &[
            "FieldValueDuplicate",
            "FieldValueForbidden",
            "FieldValueInvalid",
            "FieldValueRequired",
        ],
        ("DeviceAllocationConfiguration", "source") => &["FromClaim", "FromClass"],
        ("DeviceSubRequest" | "ExactDeviceRequest", "allocationMode") => &["All", "ExactCount"],
        ("DeviceTaint" | "DeviceToleration", "effect") => &["NoExecute", "NoSchedule", "None"],
        ("DeviceToleration", "operator") => &["Equal", "Exists"],
        _ => &[],
    }
}
