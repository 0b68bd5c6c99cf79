//! Tests that every field of this Kubernetes version's pod spec is implemented, rejected, or handled by another
//! component. A new API field is in none of these lists, and the test names it.

use super::admit::{AdmissionContext, admit};
use super::sandboxes;
use api::Object as _;
use api::core::v1::{Node, Pod};
use api::schema::{FieldType, Message};
use kubelet_base::runtime::features::RuntimeFeatures;
use kubelet_volumes::source::PodVolumeSource;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Fields that the kubelet acts on.
const IMPLEMENTED: &str = "
PodSpec activeDeadlineSeconds affinity containers dnsConfig dnsPolicy enableServiceLinks ephemeralContainers hostAliases hostIPC hostNetwork hostPID hostUsers
PodSpec hostname hostnameOverride imagePullSecrets initContainers nodeSelector os overhead priority readinessGates resourceClaims resources restartPolicy runtimeClassName
PodSpec securityContext serviceAccountName setHostnameAsFQDN shareProcessNamespace subdomain terminationGracePeriodSeconds tolerations volumes
Container args command env envFrom image imagePullPolicy lifecycle livenessProbe name ports readinessProbe resizePolicy resources restartPolicy
Container restartPolicyRules securityContext startupProbe stdin stdinOnce terminationMessagePath terminationMessagePolicy tty volumeDevices volumeMounts
Container workingDir
EphemeralContainer targetContainerName
EphemeralContainerCommon args command env envFrom image imagePullPolicy name securityContext stdin stdinOnce terminationMessagePath
EphemeralContainerCommon terminationMessagePolicy tty volumeDevices volumeMounts workingDir
Affinity nodeAffinity
NodeAffinity requiredDuringSchedulingIgnoredDuringExecution
NodeSelector nodeSelectorTerms
NodeSelectorTerm matchExpressions matchFields
NodeSelectorRequirement key operator values
EnvVar name value valueFrom
EnvVarSource configMapKeyRef fieldRef fileKeyRef resourceFieldRef secretKeyRef
ConfigMapKeySelector key optional
SecretKeySelector key optional
LocalObjectReference name
FileKeySelector key optional path volumeName
ObjectFieldSelector fieldPath
ResourceFieldSelector containerName divisor resource
EnvFromSource configMapRef prefix secretRef
ConfigMapEnvSource optional
SecretEnvSource optional
Lifecycle postStart preStop
LifecycleHandler exec httpGet sleep tcpSocket
ExecAction command
HTTPGetAction host httpHeaders path port scheme
HTTPHeader name value
SleepAction seconds
TCPSocketAction host port
GRPCAction port service
ProbeHandler exec grpc httpGet tcpSocket
Probe failureThreshold initialDelaySeconds periodSeconds successThreshold terminationGracePeriodSeconds timeoutSeconds
ContainerPort containerPort hostIP hostPort protocol
ContainerResizePolicy resourceName restartPolicy
ResourceRequirements claims limits requests
ResourceClaim name request
PodResourceClaim name resourceClaimName
ContainerRestartRule action exitCodes
ContainerRestartRuleOnExitCodes operator values
SecurityContext allowPrivilegeEscalation appArmorProfile capabilities privileged procMount readOnlyRootFilesystem runAsGroup runAsNonRoot runAsUser
SecurityContext seLinuxOptions seccompProfile
AppArmorProfile localhostProfile type
Capabilities add drop
SELinuxOptions level role type user
SeccompProfile localhostProfile type
VolumeDevice devicePath name
VolumeMount mountPath mountPropagation name readOnly recursiveReadOnly subPath subPathExpr
PodDNSConfig nameservers options searches
PodDNSConfigOption name value
HostAlias hostnames ip
PodOS name
PodReadinessGate conditionType
PodSecurityContext appArmorProfile fsGroup fsGroupChangePolicy runAsGroup runAsNonRoot runAsUser seLinuxOptions seccompProfile supplementalGroups
PodSecurityContext seLinuxChangePolicy supplementalGroupsPolicy sysctls
Sysctl name value
Toleration effect key operator value
Volume name
VolumeSource configMap csi downwardAPI emptyDir ephemeral hostPath image nfs persistentVolumeClaim projected secret
ConfigMapVolumeSource defaultMode items optional
CSIVolumeSource driver fsType nodePublishSecretRef readOnly volumeAttributes
SecretVolumeSource defaultMode items optional secretName
KeyToPath key mode path
DownwardAPIVolumeSource defaultMode items
DownwardAPIVolumeFile fieldRef mode path resourceFieldRef
EmptyDirVolumeSource medium sizeLimit
HostPathVolumeSource path type
NFSVolumeSource path readOnly server
PersistentVolumeClaimVolumeSource claimName readOnly
ProjectedVolumeSource defaultMode sources
ImageVolumeSource pullPolicy reference
VolumeProjection clusterTrustBundle configMap downwardAPI podCertificate secret serviceAccountToken
ClusterTrustBundleProjection labelSelector name optional path signerName
PodCertificateProjection certificateChainPath credentialBundlePath keyPath keyType maxExpirationSeconds signerName userAnnotations
ConfigMapProjection items optional
SecretProjection items optional
DownwardAPIProjection items
ServiceAccountTokenProjection audience expirationSeconds path
";

/// Fields that the API server removes, because their feature gate is off.
const GATED: &str = "
PodSpec evictionResponders schedulingGroup
Lifecycle stopSignal
HTTPGetAction protocol
GRPCAction mode
VolumeMount bindMountOptions
EmptyDirVolumeSource mode
ConfigMapVolumeSource defaultUser
SecretVolumeSource defaultUser
DownwardAPIVolumeSource defaultUser
ProjectedVolumeSource defaultUser
KeyToPath user
DownwardAPIVolumeFile user
ClusterTrustBundleProjection user
PodCertificateProjection user
ServiceAccountTokenProjection user
";

const NOT_EPHEMERAL: &str = "the API server refuses it in a container for debugging";

/// Fields handled elsewhere, with the component or reason. Their nested messages are not checked.
const HANDLED_ELSEWHERE: &[(&str, &str, &str)] = &[
    (
        "PodSpec",
        "automountServiceAccountToken",
        "the API server adds the volume",
    ),
    (
        "PodResourceClaim",
        "resourceClaimTemplateName",
        "a controller creates the claim, and names it in the pod's status",
    ),
    ("PodSpec", "nodeName", "the scheduler's; it is why the pod is here"),
    ("PodSpec", "preemptionPolicy", "the scheduler's"),
    ("PodSpec", "priorityClassName", "the API server makes a priority of it"),
    ("PodSpec", "schedulerName", "the scheduler's"),
    (
        "PodSpec",
        "schedulingGates",
        "the scheduler's: a pod with gates has no node",
    ),
    ("PodSpec", "serviceAccount", "an old name of serviceAccountName"),
    ("PodSpec", "topologySpreadConstraints", "the scheduler's"),
    ("Affinity", "podAffinity", "the scheduler's"),
    ("Affinity", "podAntiAffinity", "the scheduler's"),
    (
        "NodeAffinity",
        "preferredDuringSchedulingIgnoredDuringExecution",
        "the scheduler's",
    ),
    ("ContainerPort", "name", "for Services and probes, which name it"),
    ("ObjectFieldSelector", "apiVersion", "there is one version"),
    (
        "EphemeralVolumeSource",
        "volumeClaimTemplate",
        "a controller makes a claim of it",
    ),
    ("EphemeralContainerCommon", "lifecycle", NOT_EPHEMERAL),
    ("EphemeralContainerCommon", "livenessProbe", NOT_EPHEMERAL),
    (
        "EphemeralContainerCommon",
        "ports",
        "the pod's sandbox, and with it its ports, is there before",
    ),
    ("EphemeralContainerCommon", "readinessProbe", NOT_EPHEMERAL),
    ("EphemeralContainerCommon", "resizePolicy", NOT_EPHEMERAL),
    ("EphemeralContainerCommon", "resources", NOT_EPHEMERAL),
    ("EphemeralContainerCommon", "restartPolicy", NOT_EPHEMERAL),
    ("EphemeralContainerCommon", "restartPolicyRules", NOT_EPHEMERAL),
    ("EphemeralContainerCommon", "startupProbe", NOT_EPHEMERAL),
    ("Toleration", "tolerationSeconds", "the taint eviction controller's"),
    ("SecurityContext", "windowsOptions", "pods of other systems are refused"),
    (
        "PodSecurityContext",
        "windowsOptions",
        "pods of other systems are refused",
    ),
];

/// Unsupported fields, each with a spec that the kubelet rejects.
fn rejected_fields() -> Vec<(&'static str, &'static str, Value)> {
    let volume = |source: Value| json!({"volumes": [source]});
    let mut all = Vec::new();
    for source in [
        "awsElasticBlockStore",
        "azureDisk",
        "azureFile",
        "cephfs",
        "cinder",
        "fc",
        "flexVolume",
        "flocker",
        "gcePersistentDisk",
        "gitRepo",
        "glusterfs",
        "iscsi",
        "photonPersistentDisk",
        "portworxVolume",
        "quobyte",
        "rbd",
        "scaleIO",
        "storageos",
        "vsphereVolume",
    ] {
        all.push(("VolumeSource", source, volume(json!({"name": "v", source: {}}))));
    }
    all
}

/// Whether a pod with this spec is rejected at admission or before anything is created for it.
fn is_rejected(spec: &Value) -> bool {
    let pod = Pod::from_value(json!({"spec": spec})).unwrap();
    let (node, features, allocatable) = (Node::default(), RuntimeFeatures::default(), Default::default());
    let offer = AdmissionContext {
        node: &node,
        allocatable: &allocatable,
        features: &features,
        pressures: &Default::default(),
        is_shutting_down: false,
        apparmor: false,
        sysctls: &[],
    };
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    admit(&pod, [], &offer).is_err()
        || sandboxes::check_supported(&pod, "", &features).is_err()
        || volumes.any(|volume| matches!(PodVolumeSource::classify(&pod, volume), PodVolumeSource::Unsupported(_)))
}

/// Walks all nested messages; `visit` returns whether to descend into a field.
fn walk(message: &'static Message, seen: &mut BTreeSet<&'static str>, visit: &mut dyn FnMut(&str, &str) -> bool) {
    if !seen.insert(message.name) {
        return;
    }
    let name = message.name.rsplit('.').next().unwrap_or_default();
    for field in message.fields {
        let deeper = field.inlined || visit(name, field.json);
        if let (true, FieldType::Message(below)) = (deeper, field.ty)
            && below.name.starts_with("k8s.io.api.core.v1.")
        {
            walk(below, seen, visit);
        }
    }
}

#[test]
fn every_field_is_implemented_rejected_or_handled_elsewhere() {
    let mut classified: BTreeMap<(String, String), bool> = BTreeMap::new();
    for (list, is_implemented) in [(IMPLEMENTED, true), (GATED, false)] {
        for line in list.lines() {
            let mut words = line.split_whitespace().map(str::to_owned);
            let Some(message) = words.next() else { continue };
            classified.extend(words.map(|field| ((message.clone(), field), is_implemented)));
        }
    }
    let refused = rejected_fields();
    let others = HANDLED_ELSEWHERE.iter().map(|(message, field, _)| (*message, *field));
    for (message, field) in others.chain(refused.iter().map(|(message, field, _)| (*message, *field))) {
        let twice = classified.insert((message.to_owned(), field.to_owned()), false);
        assert_eq!(twice, None, "{message}.{field} stands in two lists");
    }
    let pod = Pod::schema().fields.iter().find(|field| field.json == "spec").unwrap();
    let FieldType::Message(spec) = pod.ty else {
        panic!("a pod has a spec")
    };
    let (mut unknown, mut seen) = (Vec::new(), BTreeSet::new());
    walk(spec, &mut BTreeSet::new(), &mut |message, field| {
        let key = (message.to_owned(), field.to_owned());
        let done = classified.get(&key).copied();
        if done.is_none() {
            unknown.push(format!("{message} {field}"));
        }
        seen.insert(key);
        done != Some(false)
    });
    assert!(
        unknown.is_empty(),
        "what does the kubelet do about these?\n{}",
        unknown.join("\n")
    );
    let stale: Vec<_> = classified.keys().filter(|key| !seen.contains(*key)).collect();
    assert!(stale.is_empty(), "no field of a pod any more: {stale:?}");
    for (message, field, spec) in &refused {
        assert!(is_rejected(spec), "{message}.{field} is taken and ignored: {spec}");
    }
    assert!(!is_rejected(&json!({"containers": [{"name": "c"}]})));
}

/// Adds the words of the code below `path`, without tests and comments. `hostIPC` and `host_ipc` give the same word.
fn collect_words(path: &Path, words: &mut BTreeSet<String>) {
    let name = path.file_name().unwrap().to_string_lossy();
    if name.contains("test") || path.ends_with("src/fields.rs") {
        return;
    }
    if path.is_dir() {
        for entry in path.read_dir().unwrap() {
            collect_words(&entry.unwrap().path(), words);
        }
        return;
    }
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    for line in code.lines().filter(|line| !line.trim_start().starts_with("//")) {
        let names = line.split(|c: char| !c.is_alphanumeric() && c != '_');
        words.extend(names.map(|name| name.replace('_', "").to_lowercase()));
    }
}

/// The API server's test of this kind is satisfied by any code that names a field, such as Pod Security admission.
#[test]
fn implemented_fields_are_named_in_the_code_that_runs_pods() {
    let mut words = BTreeSet::new();
    for directory in [
        "src",
        "../src",
        "../base/src",
        "../volumes/src",
        "../../libs/placement-rules/src",
    ] {
        collect_words(Path::new(directory), &mut words);
    }
    let fields = IMPLEMENTED.lines().flat_map(|line| line.split_whitespace().skip(1));
    let unnamed = Vec::from_iter(fields.filter(|field| !words.contains(&field.to_lowercase())));
    assert_eq!(unnamed, [""; 0], "implement these fields, or move them to another list");
}
