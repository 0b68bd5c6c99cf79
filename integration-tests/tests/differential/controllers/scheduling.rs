//! Scheduler scenarios. All nodes exist from the start, so that the node counts in messages are stable.

use serde_json::{Value, json};

use super::scenario::Action::{Await, Create, Delete, Patch, PatchSubresource};
use super::scenario::{Action, Scenario};
use super::workloads::{bare, workload};

/// All nodes: scenario, letter, and extra fields.
pub fn nodes() -> Vec<(&'static str, &'static str, Value)> {
    let zone = |zone: &str| json!({"metadata": {"labels": {"topology.kubernetes.io/zone": zone}}});
    let small = |cpu: &str| json!({"status": {"capacity": {"cpu": cpu}, "allocatable": {"cpu": cpu}}});
    let tainted = |effect: &str| json!({"spec": {"taints": [{"key": "only", "value": "some", "effect": effect}]}});
    vec![
        ("spread", "a", zone("a")),
        ("spread", "b", zone("b")),
        ("spread", "c", zone("c")),
        ("affinity", "a", zone("a")),
        ("affinity", "b", zone("b")),
        ("preemption", "a", small("2")),
        ("protected", "a", small("2")),
        ("protected", "b", small("2")),
        ("gated", "a", json!({})),
        ("volumes", "a", zone("a")),
        ("volumes", "b", zone("b")),
        ("refused", "a", small("1")),
        ("refused", "b", tainted("NoSchedule")),
        ("refused", "c", json!({"spec": {"unschedulable": true}})),
        ("preferred", "a", tainted("PreferNoSchedule")),
        ("preferred", "b", json!({"metadata": {"labels": {"disk": "ssd"}}})),
        ("preferred", "c", json!({})),
        ("ports", "a", json!({})),
        ("features", "a", json!({})),
        ("capacity", "a", zone("a")),
        ("capacity", "b", zone("b")),
    ]
}

/// A pod of a scenario with further fields in its specification.
pub fn pod(pool: &str, name: &str, fields: &Value) -> Action {
    let Create(mut pod) = bare(name, "runs") else {
        unreachable!("a pod is made")
    };
    place(&mut pod["spec"], pool, fields);
    Create(pod)
}

fn place(spec: &mut Value, pool: &str, fields: &Value) {
    spec["nodeSelector"] = json!({"pool": pool});
    for (name, field) in fields.as_object().into_iter().flatten() {
        match name.as_str() {
            "cpu" => spec["containers"][0]["resources"] = json!({"requests": {"cpu": field}}),
            "port" => spec["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": field}]),
            _ => spec[name] = field.clone(),
        }
    }
}

fn deployment(pool: &str, name: &str, replicas: usize, fields: &Value) -> Action {
    let mut object = workload("Deployment", name, "runs", &json!({"replicas": replicas}));
    place(&mut object["spec"]["template"]["spec"], pool, fields);
    Create(object)
}

fn scale(of: &'static str, replicas: usize) -> Action {
    Patch(of, json!({"spec": {"replicas": replicas}}))
}

pub fn scenarios() -> Vec<Scenario> {
    let selector = |app: &str| json!({"matchLabels": {"app": app}});
    let spread = |key: &str, skew: usize| {
        json!({"topologySpreadConstraints": [{
            "maxSkew": skew, "topologyKey": key, "whenUnsatisfiable": "DoNotSchedule", "labelSelector": selector("web"),
        }]})
    };
    let term = |app: &str, key: &str| json!({"requiredDuringSchedulingIgnoredDuringExecution": [{"labelSelector": selector(app), "topologyKey": key}]});
    let (host, zone) = ("kubernetes.io/hostname", "topology.kubernetes.io/zone");
    let class = |name: &str, value: i32, policy: &str| {
        Create(
            json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name}, "value": value, "preemptionPolicy": policy}),
        )
    };
    vec![
        Scenario::new("spread")
            .then([deployment("spread", "web", 6, &spread(zone, 1))])
            .then([scale("deployments/web", 9)])
            .then([pod("spread", "lost", &spread("rack", 1))]),
        Scenario::new("affinity")
            .then([deployment("affinity", "web", 4, &json!({"affinity": {"podAntiAffinity": term("web", host)}}))])
            .then([pod("affinity", "friend", &json!({"affinity": {"podAffinity": term("nobody", zone)}}))])
            .then([pod("affinity", "first", &json!({"affinity": {"podAffinity": term("first", zone)}, "nodeSelector": {"kubernetes.io/hostname": "affinity-a"}}))])
            .then([scale("deployments/web", 0), deployment("affinity", "zoned", 3, &json!({"affinity": {"podAntiAffinity": term("zoned", zone)}}))]),
        Scenario::new("preemption")
            .then([
                class("preemption-high", 1000, "PreemptLowerPriority"),
                class("preemption-polite", 1000, "Never"),
                deployment("preemption", "low", 2, &json!({"cpu": "900m"})),
            ])
            .then([pod("preemption", "polite", &json!({"cpu": "1", "priorityClassName": "preemption-polite"}))])
            .then([Delete("pods/polite", "Background")])
            .then([pod("preemption", "high", &json!({"cpu": "1", "priorityClassName": "preemption-high"}))])
            .then([pod("preemption", "huge", &json!({"cpu": "3", "priorityClassName": "preemption-high"}))]),
        Scenario::new("protected")
            .then([
                class("protected-high", 1000, "PreemptLowerPriority"),
                Create(json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "kept"}, "spec": {"minAvailable": 1, "selector": selector("kept")}})),
                pod("protected", "kept", &json!({"cpu": "1500m"})),
            ])
            .then([pod("protected", "loose", &json!({"cpu": "1500m"}))])
            .then([pod("protected", "high", &json!({"cpu": "1500m", "priorityClassName": "protected-high"}))])
            .then([pod("protected", "higher", &json!({"cpu": "1500m", "priorityClassName": "protected-high"}))]),
        Scenario::new("gated")
            .then([pod("gated", "gated", &json!({"schedulingGates": [{"name": "one"}, {"name": "two"}]}))])
            .then([Patch("pods/gated", json!({"spec": {"schedulingGates": [{"$patch": "delete", "name": "one"}]}}))])
            .then([Patch("pods/gated", json!({"spec": {"schedulingGates": null}}))]),
        volumes(),
        capacity(),
        Scenario::new("features")
            .then([pod("features", "restarting", &json!({"containers": [{"name": "main", "image": "runs", "restartPolicy": "Never",
                "restartPolicyRules": [{"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [42]}}]}]}))])
            .then([
                PatchSubresource("nodes/features-a", "/status", json!({"status": {"declaredFeatures": ["RestartAllContainersOnContainerExits"]}})),
                Await("pods/restarting", json!({"status": {"phase": "Running"}})),
            ]),
        Scenario::new("refused")
            .then([pod("refused", "large", &json!({"cpu": "2"})), pod("refused", "nowhere", &json!({"nodeSelector": {"pool": "nobodys"}}))])
            .then([
                pod("refused", "claim", &json!({"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "none"}}]})),
                pod("refused", "other", &json!({"schedulerName": "nobodys"})),
                pod("refused", "small", &json!({"cpu": "600m"})),
            ])
            .then([pod("refused", "second", &json!({"cpu": "600m"}))])
            .then([Delete("pods/small", "Background"), Await("pods/second", json!({"status": {"phase": "Running"}}))]),
        Scenario::new("preferred")
            .then([deployment("preferred", "plain", 2, &json!({}))])
            .then([pod("preferred", "ssd", &json!({"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [
                {"weight": 100, "preference": {"matchExpressions": [{"key": "disk", "operator": "Exists"}]}},
            ]}}}))]),
        Scenario::new("ports")
            .then([pod("ports", "one", &json!({"port": 8080}))])
            .then([pod("ports", "two", &json!({"port": 8080}))])
            .then([Delete("pods/one", "Background"), Await("pods/two", json!({"status": {"phase": "Running"}}))]),
    ]
}

/// A driver that has to be installed, and that reports more space on the node `b`.
fn capacity() -> Scenario {
    let driver = "capacity.example.com";
    let storage = |kind: &str, name: &str, mut object: Value| {
        (object["apiVersion"], object["kind"]) = ("storage.k8s.io/v1".into(), kind.into());
        object["metadata"] = json!({"name": name, "labels": {"pool": "capacity"}});
        Create(object)
    };
    let space = |node: &str, size: &str| {
        let topology = json!({"matchLabels": {"kubernetes.io/hostname": node}});
        storage(
            "CSIStorageCapacity",
            node,
            json!({"storageClassName": "capacity", "nodeTopology": topology, "capacity": size}),
        )
    };
    let install = |node: &str| {
        storage(
            "CSINode",
            node,
            json!({"spec": {"drivers": [{"name": driver, "nodeID": node}]}}),
        )
    };
    let consumer = |name: &str| {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "capacity", "resources": {"requests": {"storage": "9Gi"}}});
        [
            Create(
                json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec}),
            ),
            pod(
                "capacity",
                name,
                &json!({"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]}),
            ),
        ]
    };
    Scenario::new("capacity")
        .then([
            storage(
                "CSIDriver",
                driver,
                json!({"spec": {"storageCapacity": true, "preventPodSchedulingIfMissing": true}}),
            ),
            storage(
                "StorageClass",
                "capacity",
                json!({"provisioner": driver, "volumeBindingMode": "WaitForFirstConsumer"}),
            ),
            space("capacity-a", "10Gi"),
            space("capacity-b", "100Gi"),
        ])
        .then(consumer("early"))
        .then([Delete("pods/early", "Background")])
        .then([install("capacity-a"), install("capacity-b")])
        .then(consumer("late"))
}

fn volumes() -> Scenario {
    let class = |name: &str, provisioner: &str, mode: &str| {
        Create(
            json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name}, "provisioner": provisioner, "volumeBindingMode": mode}),
        )
    };
    let claim = |name: &str, class: &str| {
        Create(
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": {
                "accessModes": ["ReadWriteOnce"], "storageClassName": class, "resources": {"requests": {"storage": "1Gi"}},
            }}),
        )
    };
    let volume = |name: &str, node: &str, size: &str| {
        Create(
            json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name, "labels": {"pool": "volumes"}}, "spec": {
                "accessModes": ["ReadWriteOnce"], "storageClassName": "volumes-local", "capacity": {"storage": size}, "local": {"path": "/none"},
                "persistentVolumeReclaimPolicy": "Retain",
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}]}},
            }}),
        )
    };
    let with = |claim: &str| json!({"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]});
    Scenario::new("volumes")
        .then([
            class("volumes-local", "kubernetes.io/no-provisioner", "WaitForFirstConsumer"),
            class("volumes-made", "tests.keelson.dev/nobody", "WaitForFirstConsumer"),
            class("volumes-now", "tests.keelson.dev/nobody", "Immediate"),
            claim("local", "volumes-local"),
            claim("made", "volumes-made"),
            claim("now", "volumes-now"),
        ])
        .then([pod("volumes", "early", &with("local"))])
        // A fast scheduler does not see the second volume.
        .then([
            volume("volumes-small", "volumes-a", "1Gi"),
            volume("volumes-large", "volumes-a", "5Gi"),
        ])
        .then([Await("pods/early", json!({"status": {"phase": "Running"}}))])
        .then([pod("volumes", "now", &with("now"))])
        .then([
            Delete("pods/early", "Background"),
            Delete("persistentvolumeclaims/local", "Background"),
        ])
        .then([
            Delete("persistentvolumes/volumes-small", "Background"),
            Delete("persistentvolumes/volumes-large", "Background"),
        ])
}
