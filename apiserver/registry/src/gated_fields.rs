//! Drops the fields of disabled features from objects that are written, as upstream does. A feature that the stored
//! object already uses keeps its fields, so that turning a gate off does not damage existing objects.
//!
//! One table has the gates and their fields for all kinds, so that no strategy handles them.

#[cfg(test)]
mod coverage;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use api::features::Feature::{self, *};
use api::schema::{FieldType, Message};
use serde_json::Value;

/// Each gate with its fields, as `Message.field`.
#[rustfmt::skip]
const GATED_FIELDS: &[(Feature, &[&str])] = &[
    (APIServerWebhookAuthenticationToken, &["TokenRequestSpec.attestations"]),
    (AtomicWriteVolumeUserFields, &[
        "ClusterTrustBundleProjection.user", "ConfigMapVolumeSource.defaultUser", "DownwardAPIVolumeFile.user",
        "DownwardAPIVolumeSource.defaultUser", "KeyToPath.user", "PodCertificateProjection.user",
        "ProjectedVolumeSource.defaultUser", "SecretVolumeSource.defaultUser", "ServiceAccountTokenProjection.user",
    ]),
    (CSIVolumeHealth, &["CSINodeStatus.storageHealth", "PersistentVolumeClaimStatus.healthStatus", "PodStatus.volumeHealth"]),
    (ClusterTrustBundleProjection, &["VolumeProjection.clusterTrustBundle"]),
    (ContainerStopSignals, &["ContainerStatus.stopSignal", "Lifecycle.stopSignal"]),
    (CoordinatedLeaderElection, &["LeaseSpec.preferredHolder", "LeaseSpec.strategy"]),
    (DRAConsumableCapacity, &[
        "AllocatedDeviceStatus.shareID", "Device.allowMultipleAllocations", "DeviceCapacity.requestPolicy",
        "DeviceConstraint.distinctAttribute", "DeviceRequestAllocationResult.consumedCapacity",
        "DeviceRequestAllocationResult.shareID", "DeviceSubRequest.capacity", "ExactDeviceRequest.capacity",
    ]),
    (DRADerivedAttributes, &["DeviceSubRequest.derivedAttributes", "ExactDeviceRequest.derivedAttributes"]),
    (DRADeviceBindingConditions, &[
        "AllocationResult.allocationTimestamp", "Device.bindingConditions", "Device.bindingFailureConditions",
        "Device.bindsToNode", "DeviceRequestAllocationResult.bindingConditions",
        "DeviceRequestAllocationResult.bindingFailureConditions",
    ]),
    (DRADeviceCompatibilityGroups, &["DeviceCounterConsumption.compatibilityGroups"]),
    (DRADeviceTaints, &[
        "Device.taints", "DeviceRequestAllocationResult.tolerations", "DeviceSubRequest.tolerations",
        "ExactDeviceRequest.tolerations",
    ]),
    (DRAExtendedResource, &["DeviceClassSpec.extendedResourceName", "PodStatus.extendedResourceClaimStatus"]),
    (DRAListTypeAttributes, &[
        "DeviceAttribute.bools", "DeviceAttribute.ints", "DeviceAttribute.strings", "DeviceAttribute.versions",
    ]),
    (DRANodeAllocatableResources, &["Device.nodeAllocatableResources", "PodStatus.nodeAllocatableResourceClaimStatuses"]),
    (DRAOptionalNodeOperations, &["DeviceRequestAllocationResult.skipNodeOperations", "ResourceSliceSpec.skipNodeOperations"]),
    (DRAPartitionableDevices, &[
        "Device.allNodes", "Device.consumesCounters", "Device.nodeName", "Device.nodeSelector",
        "ResourceSliceSpec.perDeviceNodeSelection", "ResourceSliceSpec.sharedCounters",
    ]),
    (DRAPartitionableDevicesType, &["ResourceSliceSpec.partitionTypeAttribute"]),
    (EmptyDirVolumeMode, &["EmptyDirVolumeSource.mode"]),
    (EvictionRequestAPI, &["PodSpec.evictionResponders"]),
    (GRPCContainerProbeTLS, &["GRPCAction.mode"]),
    (GenericWorkload, &["PodSpec.schedulingGroup"]),
    (H2CContainerProbe, &["HTTPGetAction.protocol"]),
    (HPAGeneration, &["HorizontalPodAutoscalerCondition.observedGeneration"]),
    (ImageVolumeWithDigest, &["VolumeMountStatus.volumeStatus"]),
    (InPlacePodLevelResourcesVerticalScaling, &["PodStatus.allocatedResources", "PodStatus.resources"]),
    (InPlacePodVerticalScalingSchedulerPreemption, &["NodeSpec.podPreemptionPolicy"]),
    (KubeletInUserNamespace, &["NodeSystemInfo.runningInUserNamespace"]),
    (NodeDeclaredFeatures, &["NodeStatus.declaredFeatures"]),
    (PodCertificateRequest, &["VolumeProjection.podCertificate"]),
    (ResourceHealthStatus, &["ContainerStatus.allocatedResourcesStatus"]),
    (ResourceHealthStatusMessage, &["ResourceHealth.message"]),
    (VolumeBindMountOptions, &["VolumeMount.bindMountOptions"]),
    (VolumeLimitScaling, &["CSIDriverSpec.preventPodSchedulingIfMissing"]),
    (WorkloadWithJob, &["JobSpec.scheduling"]),
];

/// The places in a message that have gated fields. It is built once per kind, so that a write visits only those.
#[derive(Default)]
pub(crate) struct GatedFields {
    own: Vec<(&'static str, Feature)>,
    nested: Vec<NestedField>,
}

struct NestedField {
    name: &'static str,
    is_map: bool,
    inner: GatedFields,
}

fn gate_of(message: &Message, field: &str) -> Option<Feature> {
    // Startup asks for every field of every kind.
    static GATES: LazyLock<BTreeMap<(&str, &str), Feature>> = LazyLock::new(|| {
        let fields = GATED_FIELDS
            .iter()
            .flat_map(|(gate, fields)| fields.iter().map(|field| (field, *gate)));
        fields
            .filter_map(|(field, gate)| Some((field.split_once('.')?, gate)))
            .collect()
    });
    GATES.get(&(message.short_name(), field)).copied()
}

impl GatedFields {
    pub(crate) fn of(message: &'static Message) -> Self {
        let mut found = Self::default();
        // It contains itself, and no gated field.
        if message.short_name() == "JSONSchemaProps" {
            return found;
        }
        for field in message.json_fields() {
            found
                .own
                .extend(gate_of(message, field.json).map(|gate| (field.json, gate)));
            let (value, is_map) = match field.ty {
                FieldType::Map(value) => (*value, true),
                value => (value, false),
            };
            let inner = value.message().map(Self::of).unwrap_or_default();
            if !inner.own.is_empty() || !inner.nested.is_empty() {
                let name = field.json;
                found.nested.push(NestedField { name, is_map, inner });
            }
        }
        found
    }

    pub(crate) fn drop_disabled(&self, new: &mut Value, old: Option<&Value>) {
        let mut unwanted = self.disabled_gates(new);
        if unwanted.is_empty() {
            return;
        }
        let in_use = old.map(|old| self.disabled_gates(old)).unwrap_or_default();
        unwanted.retain(|gate| !in_use.contains(gate));
        self.remove(new, &unwanted);
    }

    /// The gates that are off although the object has one of their fields.
    pub(crate) fn disabled_gates(&self, object: &Value) -> Vec<Feature> {
        let mut found = Vec::new();
        self.find_disabled(object, &mut found);
        found
    }

    fn find_disabled(&self, object: &Value, found: &mut Vec<Feature>) {
        for (name, gate) in &self.own {
            if object.get(name).is_some() && !gate.enabled() && !found.contains(gate) {
                found.push(*gate);
            }
        }
        for NestedField { name, is_map, inner } in &self.nested {
            match object.get(name) {
                Some(Value::Array(items)) => items.iter().for_each(|item| inner.find_disabled(item, found)),
                Some(Value::Object(map)) if *is_map => map.values().for_each(|item| inner.find_disabled(item, found)),
                Some(value) => inner.find_disabled(value, found),
                None => {}
            }
        }
    }

    fn remove(&self, object: &mut Value, gates: &[Feature]) {
        let Some(members) = object.as_object_mut() else { return };
        for (name, _) in self.own.iter().filter(|(_, gate)| gates.contains(gate)) {
            members.remove(*name);
        }
        for NestedField { name, is_map, inner } in &self.nested {
            match members.get_mut(*name) {
                Some(Value::Array(items)) => items.iter_mut().for_each(|item| inner.remove(item, gates)),
                Some(Value::Object(map)) if *is_map => map.values_mut().for_each(|item| inner.remove(item, gates)),
                Some(value) => {
                    let had_stop_signal = value.get("stopSignal").is_some();
                    inner.remove(value, gates);
                    // Upstream also removes a lifecycle that had nothing else.
                    if had_stop_signal && value.as_object().is_some_and(serde_json::Map::is_empty) {
                        members.remove(*name);
                    }
                }
                None => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn written(group: &str, kind: &str, mut new: Value, old: Option<&Value>) -> Value {
        GatedFields::of(api::schema::for_kind(group, "v1", kind).unwrap()).drop_disabled(&mut new, old);
        new
    }

    #[test]
    fn every_listed_field_exists_in_a_kind() {
        fn collect(tree: &GatedFields, message: &'static Message, found: &mut Vec<String>) {
            found.extend(
                tree.own
                    .iter()
                    .map(|(name, _)| format!("{}.{name}", message.short_name())),
            );
            for nested in &tree.nested {
                let inner = match message.field(nested.name).unwrap().ty {
                    FieldType::Map(value) => *value,
                    value => value,
                };
                collect(&nested.inner, inner.message().unwrap(), found);
            }
        }
        let mut found = Vec::new();
        for (.., message) in api::schema::kinds() {
            collect(&GatedFields::of(message), message, &mut found);
        }
        let listed = GATED_FIELDS.iter().flat_map(|(_, fields)| *fields);
        let missing: Vec<_> = listed
            .filter(|name| !found.iter().any(|field| field == *name))
            .collect();
        assert!(missing.is_empty(), "{missing:?}");
    }

    #[test]
    fn disabled_fields_are_dropped_from_templates() {
        let deployment = |spec| json!({"spec": {"template": {"spec": spec}}});
        let sent = json!({
            "schedulingGroup": {"podGroupName": "g"},
            "containers": [
                {"lifecycle": {"stopSignal": "SIGUSR1"}},
                {"lifecycle": {"stopSignal": "SIGUSR1", "preStop": {"httpGet": {"port": 80, "protocol": "HTTP2"}}}},
            ],
            "volumes": [{"emptyDir": {"mode": 448}}, {"projected": {"sources": [{"clusterTrustBundle": {"user": 1}}]}}],
        });
        let kept = json!({
            "containers": [{}, {"lifecycle": {"preStop": {"httpGet": {"port": 80}}}}],
            "volumes": [{"emptyDir": {}}, {"projected": {"sources": [{"clusterTrustBundle": {}}]}}],
        });
        assert_eq!(written("apps", "Deployment", deployment(sent), None), deployment(kept));
    }

    #[test]
    fn disabled_fields_are_dropped_from_map_values() {
        let slice = |attribute| json!({"spec": {"devices": [{"attributes": {"a": attribute}}]}});
        let sent = slice(json!({"int": 1, "ints": [1]}));
        assert_eq!(
            written("resource.k8s.io", "ResourceSlice", sent, None),
            slice(json!({"int": 1}))
        );
    }

    #[test]
    fn feature_in_use_survives_turning_its_gate_off() {
        let _gate = ClusterTrustBundleProjection.set_for_test(false);
        let pod = |source| json!({"spec": {"volumes": [{"projected": {"sources": [source]}}]}});
        let (with, without) = (pod(json!({"clusterTrustBundle": {"name": "b"}})), pod(json!({})));
        assert_eq!(written("", "Pod", with.clone(), Some(&with)), with);
        assert_eq!(written("", "Pod", with.clone(), Some(&without)), without);
        assert_eq!(written("", "Pod", with, None), without);
    }
}
