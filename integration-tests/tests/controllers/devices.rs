//! Dynamic resource allocation from claim template to node and back. The test plays the driver and the node.

use integration_tests::{ControlPlane, eventually, poll};

use super::wait_for_field;

const OBJECTS: &str = r#"
apiVersion: v1
kind: Node
metadata: {name: one}
status: {capacity: {cpu: "9", memory: 9Gi, pods: "9"}}
---
apiVersion: v1
kind: Node
metadata: {name: two}
status: {capacity: {cpu: "9", memory: 9Gi, pods: "9"}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: one}
spec:
  driver: gpu.example.com
  nodeName: one
  pool: {name: one, generation: 1, resourceSliceCount: 1}
  devices:
  - {name: small, capacity: {memory: {value: 10Gi}}}
  - {name: large, capacity: {memory: {value: 80Gi}}}
---
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: gpu}
spec: {selectors: [{cel: {expression: device.driver == "gpu.example.com"}}]}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: large-gpu}
spec:
  spec:
    devices:
      requests:
      - name: gpu
        exactly:
          deviceClassName: gpu
          selectors: [{cel: {expression: 'device.capacity["gpu.example.com"].memory.isGreaterThan(quantity("40Gi"))'}}]
"#;

/// The pod tolerates the taint of a node without a kubelet.
fn pod(name: &str) -> String {
    format!(
        r#"{{"apiVersion": "v1", "kind": "Pod", "metadata": {{"name": "{name}"}}, "spec": {{
            "tolerations": [{{"operator": "Exists"}}], "resourceClaims": [{{"name": "gpu", "resourceClaimTemplateName": "large-gpu"}}],
            "containers": [{{"name": "c", "image": "i", "resources": {{"claims": [{{"name": "gpu"}}]}}}}]}}}}"#
    )
}

#[test]
fn released_device_is_allocated_to_the_next_pod() {
    let mut plane = ControlPlane::start(&[]);
    let kubectl = plane.kubectl();
    kubectl.run_with("apply -f -", OBJECTS);
    plane.start_scheduler(r#"{"apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration"}"#);

    kubectl.run_with("apply -f -", &pod("first"));
    wait_for_field(&kubectl, "pod/first", "{.spec.nodeName}", "one");
    let devices = "{.items[*].status.allocation.devices.results[*].device}";
    wait_for_field(&kubectl, "resourceclaims", devices, "large");
    wait_for_field(
        &kubectl,
        "resourceclaims",
        "{.items[*].status.reservedFor[*].name}",
        "first",
    );

    kubectl.run_with("apply -f -", &pod("second"));
    let why = r#"{.status.conditions[?(@.type=="PodScheduled")].message}"#;
    wait_for_field(
        &kubectl,
        "pod/second",
        why,
        "0/2 nodes are available: 2 cannot allocate all claims.",
    );
    kubectl.run("delete pod first --force --grace-period=0");
    wait_for_field(&kubectl, "pod/second", "{.spec.nodeName}", "one");
    wait_for_field(
        &kubectl,
        "resourceclaims",
        "{.items[*].status.reservedFor[*].name}",
        "second",
    );
    kubectl.run("delete pod second --force --grace-period=0");
    eventually("no claim is left", || {
        kubectl.run("get resourceclaims -o name").trim().is_empty()
    });
}

#[test]
fn device_that_fails_to_bind_is_released_with_its_extended_resource_claim() {
    let mut plane = ControlPlane::start(&[]);
    let kubectl = plane.kubectl();
    let conditions = "{name: small, bindingConditions: [Attached], bindingFailureConditions: [Failed],";
    kubectl.run_with("apply -f -", &OBJECTS.replace("{name: small,", conditions));
    plane.start_scheduler(r#"{"apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration"}"#);
    let pod = r#"{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "both"}, "spec": {"tolerations": [{"operator": "Exists"}],
        "containers": [{"name": "c", "image": "i", "resources": {"limits": {"deviceclass.resource.kubernetes.io/gpu": "2"}}}]}}"#;
    kubectl.run_with("create -f -", pod);

    let mut failed = String::new();
    for condition in ["Failed", "Attached"] {
        let [name, uid] = poll("a new claim is allocated", || {
            let found = kubectl.run("get resourceclaims -o 'jsonpath={.items[?(@.status.allocation)].metadata.name} {.items[*].metadata.uid}'");
            let (name, uid) = found.split_once(' ').unwrap_or_default();
            (!name.is_empty() && uid != failed)
                .then(|| [name, uid].map(str::to_owned))
                .ok_or(found.clone())
        });
        failed = uid;
        assert_eq!(kubectl.run("get pod both -o jsonpath={.spec.nodeName}"), "");
        let status = format!(
            r#"{{"status": {{"devices": [{{"driver": "gpu.example.com", "pool": "one", "device": "small", "conditions": [
                {{"type": "{condition}", "status": "True", "reason": "Test", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"}}]}}]}}}}"#
        );
        kubectl.run(&format!(
            "patch resourceclaim {name} --subresource=status --type=merge -p '{status}'"
        ));
    }
    let placement = "{.spec.nodeName} {.status.extendedResourceClaimStatus.requestMappings[*].containerName}";
    wait_for_field(&kubectl, "pod/both", placement, "one c");

    // The scheduler and the controller manager run with their own roles here.
    let rule = r#"{"apiVersion": "resource.k8s.io/v1", "kind": "DeviceTaintRule", "metadata": {"name": "drain"},
        "spec": {"deviceSelector": {"device": "small"}, "taint": {"key": "broken", "effect": "NoExecute"}}}"#;
    kubectl.run_with("create -f -", rule);
    wait_for_field(
        &kubectl,
        "devicetaintrule/drain",
        "{.status.conditions[0].reason}",
        "Completed",
    );
    let reason = r#"{.status.conditions[?(@.type=="DisruptionTarget")].reason}"#;
    wait_for_field(&kubectl, "pod/both", reason, "DeletionByDeviceTaintManager");
    kubectl.run("delete pod both --force --grace-period=0");
    wait_for_field(&kubectl, "resourceclaims", "{.items}", "[]");
}
