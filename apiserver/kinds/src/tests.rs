//! The table cells of every kind, as in upstream's `printers_test.go`, and the kinds whose write semantics are
//! exceptions.

use serde_json::{Value, json};
use types::strategy::Strategy;

use super::STRATEGIES;

/// The table row, as one line, an hour after the object was created.
fn cells(resource: &str, mut object: Value) -> String {
    let (group, name) = resource.split_once('/').unwrap();
    let strategy = STRATEGIES.iter().find(|(g, r, _)| (*g, *r) == (group, name)).unwrap().2;
    let metadata = object.as_object_mut().unwrap().entry("metadata").or_insert(json!({}));
    metadata["name"] = "x".into();
    metadata["creationTimestamp"] = "2025-01-01T00:00:00Z".into();
    let row = strategy.row(&object, "2025-01-01T01:00:00Z".parse().unwrap());
    assert_eq!(row.len(), strategy.columns().len(), "{resource}");
    let shown = row
        .iter()
        .map(|cell| cell.as_str().map_or_else(|| cell.to_string(), str::to_owned));
    shown.collect::<Vec<_>>().join("|")
}

fn check(cases: &[(&str, Value, &str)]) {
    for (resource, object, wanted) in cases {
        assert_eq!(cells(resource, object.clone()), *wanted, "{resource}: {object}");
    }
}

#[test]
fn workload_table_cells_are_formatted() {
    let template = json!({"spec": {"nodeSelector": {"disk": "ssd"}, "containers": [{"name": "a", "image": "i1"}, {"name": "b", "image": "i2"}]}});
    let selector = json!({"matchLabels": {"app": "web"}, "matchExpressions": [{"key": "tier", "operator": "In", "values": ["b", "a"]}]});
    check(&[
        (
            "apps/deployments",
            json!({"spec": {"replicas": 5, "template": template, "selector": selector},
                "status": {"replicas": 10, "updatedReplicas": 2, "availableReplicas": 1, "readyReplicas": 4}}),
            "x|4/5|2|1|60m|a,b|i1,i2|app=web,tier in (a,b)",
        ),
        (
            "apps/replicasets",
            json!({"spec": {"replicas": 5, "template": template, "selector": selector}, "status": {"replicas": 5, "readyReplicas": 2}}),
            "x|5|5|2|60m|a,b|i1,i2|app=web,tier in (a,b)",
        ),
        (
            "/replicationcontrollers",
            json!({"spec": {"replicas": 5, "selector": {"a": "1"}}, "status": {"replicas": 1, "readyReplicas": 1}}),
            "x|5|1|1|60m|||a=1",
        ),
        (
            "apps/daemonsets",
            json!({"spec": {"template": template, "selector": selector}, "status": {"currentNumberScheduled": 2, "desiredNumberScheduled": 3,
                "numberReady": 1, "updatedNumberScheduled": 2, "numberAvailable": 0}}),
            "x|3|2|1|2|0|disk=ssd|60m|a,b|i1,i2|app=web,tier in (a,b)",
        ),
        (
            "apps/statefulsets",
            json!({"spec": {"replicas": 5, "template": template}, "status": {"readyReplicas": 2}}),
            "x|2/5|60m|a,b|i1,i2",
        ),
        (
            "apps/controllerrevisions",
            json!({"revision": 1, "metadata": {"ownerReferences": [{"controller": true, "apiVersion": "apps/v1", "kind": "DaemonSet", "name": "foo"}]}}),
            "x|daemonset.apps/foo|1|60m",
        ),
        ("apps/controllerrevisions", json!({"revision": 2}), "x|<none>|2|60m"),
        (
            "batch/jobs",
            json!({"spec": {"parallelism": 2, "selector": selector, "template": template}, "status": {"succeeded": 1, "startTime": "2025-01-01T00:30:00Z"}}),
            "x|Running|1/1 of 2|30m|60m|a,b|i1,i2|app=web,tier in (a,b)",
        ),
        (
            "batch/jobs",
            json!({"spec": {"completions": 2}, "status": {"succeeded": 2, "startTime": "2025-01-01T00:30:00Z", "completionTime": "2025-01-01T00:30:45Z",
                "conditions": [{"type": "Complete", "status": "True"}]}}),
            "x|Complete|2/2|45s|60m|||<none>",
        ),
        (
            "batch/cronjobs",
            json!({"spec": {"schedule": "0/5 * * * ?", "suspend": false, "timeZone": "Europe/Berlin", "jobTemplate": {"spec": {"template": template}}},
                "status": {"lastScheduleTime": "2025-01-01T00:55:00Z", "active": [{}]}}),
            "x|0/5 * * * ?|Europe/Berlin|False|1|5m|60m|a,b|i1,i2|<none>",
        ),
        (
            "policy/poddisruptionbudgets",
            json!({"spec": {"minAvailable": 22}, "status": {"disruptionsAllowed": 5}}),
            "x|22|N/A|5|60m",
        ),
        (
            "policy/poddisruptionbudgets",
            json!({"spec": {"maxUnavailable": "11%"}}),
            "x|N/A|11%|0|60m",
        ),
        (
            "autoscaling/horizontalpodautoscalers",
            json!({"spec": {"scaleTargetRef": {"kind": "ReplicationController", "name": "rc"}, "minReplicas": 2, "maxReplicas": 10, "metrics": [
                    {"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 80}}},
                    {"type": "Pods", "pods": {"metric": {"name": "m"}, "target": {"type": "AverageValue", "averageValue": "100m"}}},
                    {"type": "External", "external": {"metric": {"name": "m"}, "target": {"type": "AverageValue", "averageValue": "100"}}}]},
                "status": {"currentReplicas": 4, "currentMetrics": [{"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": 50}}}]}}),
            "x|ReplicationController/rc|cpu: 50%/80%, <unknown>/100m + 1 more...|2|10|4|60m",
        ),
        (
            "/podtemplates",
            json!({"template": {"metadata": {"labels": {"a": "1"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}}}),
            "x|c|i|a=1",
        ),
    ]);
}

#[test]
fn network_table_cells_are_formatted() {
    let balancer = |addresses: Value| json!({"loadBalancer": {"ingress": addresses}});
    check(&[
        (
            "/services",
            json!({"spec": {"type": "NodePort", "clusterIPs": ["10.9.8.7"], "ports": [{"port": 8888, "protocol": "TCP", "nodePort": 9999}], "selector": {"a": "1"}}}),
            "x|NodePort|10.9.8.7|<none>|8888:9999/TCP|60m|a=1",
        ),
        (
            "/services",
            json!({"spec": {"type": "LoadBalancer", "externalIPs": ["1.1.1.1"]}, "status": balancer(json!([{"ip": "3.3.3.3"}, {"ip": "2.2.2.2"}, {"ip": "2.2.2.2"}]))}),
            "x|LoadBalancer|<none>|2.2.2.2,3.3.3.3,1.1.1.1|<none>|60m|<none>",
        ),
        (
            "/services",
            json!({"spec": {"type": "LoadBalancer"}}),
            "x|LoadBalancer|<none>|<pending>|<none>|60m|<none>",
        ),
        (
            "/services",
            json!({"spec": {"type": "ExternalName", "externalName": "my.db"}}),
            "x|ExternalName|<none>|my.db|<none>|60m|<none>",
        ),
        (
            "/endpoints",
            json!({"subsets": [{"addresses": [{"ip": "1.2.3.4"}, {"ip": "fe80::1"}], "ports": [{"port": 80}, {"port": 443}]}]}),
            "x|1.2.3.4:80,[fe80::1]:80,1.2.3.4:443 + 1 more...|60m",
        ),
        (
            "discovery.k8s.io/endpointslices",
            json!({"addressType": "IPv4", "ports": [{"name": "http", "port": 80}, {"name": "any"}, {}], "endpoints": [{"addresses": ["10.1.2.3", "2001:db8::1"]}]}),
            "x|IPv4|80,any,*|10.1.2.3,2001:db8::1|60m",
        ),
        (
            "discovery.k8s.io/endpointslices",
            json!({"addressType": "IPv4"}),
            "x|IPv4|<unset>|<unset>|60m",
        ),
        (
            "networking.k8s.io/ingresses",
            json!({"metadata": {"annotations": {"kubernetes.io/ingress.class": "old"}}, "spec": {"tls": [{}], "rules": [{"host": "a"}, {}, {"host": "b"}, {"host": "c"}, {"host": "d"}]},
                "status": balancer(json!([{"ip": "2.3.4.5"}, {"hostname": "localhost.localdomain"}]))}),
            "x|<none>|a,b,c + 2 more...|2.3.4.5,localhost.localdomain|80, 443|60m",
        ),
        (
            "networking.k8s.io/ingresses",
            json!({"spec": {"ingressClassName": "foo"}}),
            "x|foo|*||80|60m",
        ),
        (
            "networking.k8s.io/ingressclasses",
            json!({"spec": {"controller": "example.com/controller", "parameters": {"kind": "customgroup", "apiGroup": "example.com", "name": "example"}}}),
            "x|example.com/controller|customgroup.example.com/example|60m",
        ),
        (
            "networking.k8s.io/networkpolicies",
            json!({"spec": {"podSelector": {}}}),
            "x|<none>|60m",
        ),
        (
            "networking.k8s.io/servicecidrs",
            json!({"spec": {"cidrs": ["10.1.0.0/16", "fd00:1:1::/64"]}}),
            "x|10.1.0.0/16,fd00:1:1::/64|60m",
        ),
        (
            "networking.k8s.io/ipaddresses",
            json!({"spec": {"parentRef": {"resource": "services", "namespace": "ns", "name": "s"}}}),
            "x|services/ns/s",
        ),
    ]);
}

#[test]
fn storage_table_cells_are_formatted() {
    let deleted = json!({"deletionTimestamp": "2025-01-01T00:00:00Z"});
    check(&[
        (
            "/persistentvolumes",
            json!({"spec": {"accessModes": ["ReadOnlyMany", "ReadWriteOnce"], "capacity": {"storage": "4Gi"}, "claimRef": {"namespace": "default", "name": "test"},
                "persistentVolumeReclaimPolicy": "Retain", "storageClassName": "slow", "volumeMode": "Filesystem"}, "status": {"phase": "Bound"}}),
            "x|4Gi|RWO,ROX|Retain|Bound|default/test|slow|<unset>||60m|Filesystem",
        ),
        (
            "/persistentvolumes",
            json!({"metadata": deleted, "status": {"phase": "Bound"}}),
            "x|0|||Terminating|||<unset>||60m|<unset>",
        ),
        (
            "/persistentvolumeclaims",
            json!({"spec": {"volumeName": "my-volume"}, "status": {"phase": "Bound", "accessModes": ["ReadOnlyMany"], "capacity": {"storage": "4Gi"}}}),
            "x|Bound|my-volume|4Gi|ROX||<unset>|60m|<unset>",
        ),
        (
            "/persistentvolumeclaims",
            json!({"spec": {"volumeName": "v"}, "status": {"phase": "Lost"}}),
            "x|Lost|v|0|||<unset>|60m|<unset>",
        ),
        (
            "storage.k8s.io/storageclasses",
            json!({"metadata": {"annotations": {"storageclass.beta.kubernetes.io/is-default-class": "true"}}, "provisioner": "kubernetes.io/glusterfs",
                "reclaimPolicy": "Delete", "volumeBindingMode": "Immediate", "allowVolumeExpansion": true}),
            "x (default)|kubernetes.io/glusterfs|Delete|Immediate|true|60m",
        ),
        (
            "storage.k8s.io/volumeattributesclasses",
            json!({"driverName": "d"}),
            "x|d|60m",
        ),
        (
            "storage.k8s.io/volumeattachments",
            json!({"spec": {"attacher": "a", "nodeName": "n", "source": {"persistentVolumeName": "pv"}}, "status": {"attached": true}}),
            "x|a|pv|n|true|60m",
        ),
        (
            "storage.k8s.io/csinodes",
            json!({"spec": {"drivers": [{}, {}]}}),
            "x|2|60m",
        ),
        (
            "storage.k8s.io/csidrivers",
            json!({"spec": {"attachRequired": true, "podInfoOnMount": false, "storageCapacity": true, "tokenRequests": [{"audience": "gcp"}, {"audience": "vault"}],
                "volumeLifecycleModes": ["Persistent", "Ephemeral"]}}),
            "x|true|false|true|gcp,vault|false|Persistent,Ephemeral|60m",
        ),
        (
            "storage.k8s.io/csidrivers",
            json!({"spec": {}}),
            "x|true|false|false|<unset>|false|<none>|60m",
        ),
        (
            "storage.k8s.io/csistoragecapacities",
            json!({"storageClassName": "c"}),
            "x|2025-01-01T00:00:00Z",
        ),
        ("resource.k8s.io/resourceclaims", json!({}), "x|pending|60m"),
        (
            "resource.k8s.io/resourceclaims",
            json!({"metadata": deleted}),
            "x|deleted|60m",
        ),
        (
            "resource.k8s.io/resourceclaims",
            json!({"status": {"allocation": {}, "reservedFor": [{}]}}),
            "x|allocated,reserved|60m",
        ),
        (
            "resource.k8s.io/resourceslices",
            json!({"spec": {"allNodes": true, "driver": "d", "pool": {"name": "p"}}}),
            "x||d|p|60m",
        ),
    ]);
}

#[test]
fn cluster_table_cells_are_formatted() {
    let policy = "admissionregistration.k8s.io";
    let (bindings, policies) = (
        format!("{policy}/validatingadmissionpolicybindings"),
        format!("{policy}/validatingadmissionpolicies"),
    );
    check(&[
        ("/namespaces", json!({"status": {"phase": "Active"}}), "x|Active|60m"),
        (
            "/secrets",
            json!({"type": "Opaque", "data": {"a": "", "b": ""}}),
            "x|Opaque|2|60m",
        ),
        (
            "/configmaps",
            json!({"data": {"a": ""}, "binaryData": {"b": ""}}),
            "x|2|60m",
        ),
        ("/serviceaccounts", json!({"secrets": [{}]}), "x|60m"),
        (
            "/nodes",
            json!({"metadata": {"labels": {"kubernetes.io/role": "z", "node-role.kubernetes.io/control-plane": "", "node-role.kubernetes.io/": ""}}, "spec": {"unschedulable": true},
                "status": {"conditions": [{"type": "Ready", "status": "False"}], "addresses": [{"type": "InternalIP", "address": "1.1.1.1"}], "nodeInfo": {"kubeletVersion": "v1"}}}),
            "x|NotReady,SchedulingDisabled|control-plane,z|60m|v1|1.1.1.1|<none>|<unknown>|<unknown>|<unknown>",
        ),
        (
            "/events",
            json!({"type": "Warning", "reason": "r", "message": " m\n", "involvedObject": {"kind": "Pod", "name": "p", "fieldPath": "f"}, "source": {"component": "kubelet", "host": "h"},
                "count": 6, "firstTimestamp": "2025-01-01T00:00:00Z", "lastTimestamp": "2025-01-01T00:58:00Z"}),
            "2m|Warning|r|pod/p|f|kubelet, h|m|60m|6|x",
        ),
        (
            "/events",
            json!({"involvedObject": {"kind": "Node"}}),
            "<unknown>|||node||||<unknown>|1|x",
        ),
        (
            "/resourcequotas",
            json!({"status": {"hard": {"cpu": "2", "limits.cpu": "4", "pods": "10"}, "used": {"cpu": "1"}}}),
            "x|cpu: 1/2, pods: 0/10|limits.cpu: 0/4|60m",
        ),
        (
            "rbac.authorization.k8s.io/rolebindings",
            json!({"roleRef": {"kind": "Role", "name": "r"}, "subjects": [{"kind": "User", "name": "u1"}, {"kind": "User", "name": "u2"}, {"kind": "Group", "name": "g"},
                {"kind": "ServiceAccount", "namespace": "ns", "name": "s"}]}),
            "x|Role/r|60m|u1, u2|g|ns/s",
        ),
        ("rbac.authorization.k8s.io/roles", json!({}), "x|2025-01-01T00:00:00Z"),
        (
            "certificates.k8s.io/certificatesigningrequests",
            json!({"spec": {"username": "u", "expirationSeconds": 7200}, "status": {"certificate": "Y2VydA==", "conditions": [{"type": "Approved"}]}}),
            "x|60m|<none>|u|120m|Approved,Issued",
        ),
        (
            "coordination.k8s.io/leases",
            json!({"spec": {"holderIdentity": "h"}}),
            "x|h|60m",
        ),
        (
            "scheduling.k8s.io/priorityclasses",
            json!({"value": 1, "preemptionPolicy": "Never"}),
            "x|1|false|60m|Never",
        ),
        ("node.k8s.io/runtimeclasses", json!({"handler": "h"}), "x|h|60m"),
        (
            "admissionregistration.k8s.io/mutatingwebhookconfigurations",
            json!({"webhooks": [{}, {}]}),
            "x|2|60m",
        ),
        (
            &policies,
            json!({"spec": {"paramKind": {"apiVersion": "a/v1", "kind": "T"}, "validations": [{}]}}),
            "x|1|a/v1/T|60m",
        ),
        (
            &bindings,
            json!({"spec": {"policyName": "p", "paramRef": {"name": "n"}}}),
            "x|p|*/n|60m",
        ),
        (
            &bindings,
            json!({"spec": {"policyName": "p", "paramRef": {"selector": {"matchLabels": {"a": "b"}}}}}),
            "x|p|&LabelSelector{MatchLabels:map[string]string{a: b,},MatchExpressions:[]LabelSelectorRequirement{},}|60m",
        ),
        (
            "flowcontrol.apiserver.k8s.io/prioritylevelconfigurations",
            json!({"spec": {"type": "Limited", "limited": {"nominalConcurrencyShares": 47, "limitResponse": {"type": "Reject"}}}}),
            "x|Limited|47|<none>|<none>|<none>|60m",
        ),
        (
            "flowcontrol.apiserver.k8s.io/flowschemas",
            json!({"spec": {"priorityLevelConfiguration": {"name": "yee"}, "matchingPrecedence": 1}}),
            "x|yee|1|<none>|60m|?",
        ),
        (
            "apiregistration.k8s.io/apiservices",
            json!({"spec": {"service": {"namespace": "n", "name": "s"}}, "status": {"conditions": [{"type": "Available", "status": "False", "reason": "Why"}]}}),
            "x|n/s|False (Why)|60m",
        ),
        (
            "apiregistration.k8s.io/apiservices",
            json!({"status": {"conditions": [{"type": "Available", "status": "False"}]}}),
            "x|Local|False|60m",
        ),
    ]);
}

fn kinds(is_one: impl Fn(&dyn Strategy) -> bool) -> Vec<&'static str> {
    let mut found: Vec<_> = STRATEGIES
        .iter()
        .filter(|(_, _, strategy)| is_one(*strategy))
        .map(|(_, resource, _)| *resource)
        .collect();
    found.sort_unstable();
    found
}

/// The exceptions that upstream's integration tests list.
#[test]
fn exceptions_match_upstream() {
    assert_eq!(
        kinds(|strategy| strategy.create_on_update()),
        [
            "clusterrolebindings",
            "clusterroles",
            "endpoints",
            "events",
            "leases",
            "limitranges",
            "rolebindings",
            "roles",
            "runtimeclasses",
            "services",
        ]
    );
    assert_eq!(
        kinds(|strategy| strategy.orphans_by_default()),
        ["jobs", "replicationcontrollers"]
    );
    assert_eq!(kinds(|strategy| !strategy.has_dependents()), ["events"]);
    let keeps_metadata = |strategy: &dyn Strategy| strategy.kept_by_status().contains(&"metadata");
    assert_eq!(
        kinds(keeps_metadata),
        [
            "apiservices",
            "customresourcedefinitions",
            "devicetaintrules",
            "flowschemas",
            "podcertificaterequests",
            "prioritylevelconfigurations",
            "resourceclaims",
            "servicecidrs",
            "storageversionmigrations",
            "validatingadmissionpolicies",
            "volumeattachments",
        ]
    );
    assert_eq!(kinds(|strategy| strategy.has_ttl()), ["events"]);
}
