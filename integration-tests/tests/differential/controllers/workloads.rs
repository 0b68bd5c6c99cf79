//! Scenarios of workloads and their dependents. Their pods may run on any of the common nodes.

use serde_json::{Value, json};

use super::scenario::Action::{Await, Create, Delete, Evict, ForceDelete, Gone, Patch, PatchSubresource};
use super::scenario::{Action, Scenario};

/// A pod's template. See [`super::kubelets`] for the meaning of the image.
pub fn template(app: &str, image: &str) -> Value {
    json!({
        "metadata": {"labels": {"app": app}},
        "spec": {"nodeSelector": {"pool": "common"}, "terminationGracePeriodSeconds": 5, "containers": [{"name": "main", "image": image}]},
    })
}

/// An object that has pods with this image, and these further fields in its specification.
pub fn workload(kind: &str, name: &str, image: &str, spec: &Value) -> Value {
    let mut template = template(name, image);
    let version = match kind {
        "Job" => "batch/v1",
        "ReplicationController" => "v1",
        _ => "apps/v1",
    };
    let mut object = json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec});
    match kind {
        "Job" => template["spec"]["restartPolicy"] = "Never".into(),
        "ReplicationController" => object["spec"]["selector"] = json!({"app": name}),
        _ => object["spec"]["selector"] = json!({"matchLabels": {"app": name}}),
    }
    if kind == "StatefulSet" {
        object["spec"]["serviceName"] = name.into();
    }
    object["spec"]["template"] = template;
    object
}

fn create(kind: &str, name: &str, image: &str, spec: &Value) -> Action {
    Create(workload(kind, name, image, spec))
}

/// A change of the image, and so of the pods' behaviour.
pub fn image(of: &'static str, image: &str) -> Action {
    let containers = json!([{"name": "main", "image": image}]);
    Patch(of, json!({"spec": {"template": {"spec": {"containers": containers}}}}))
}

/// A change of the specification.
pub fn spec(of: &'static str, fields: &Value) -> Action {
    Patch(of, json!({"spec": fields}))
}

/// Waits for a condition.
pub fn condition(of: &'static str, name: &str) -> Action {
    Await(
        of,
        json!({"status": {"conditions": [{"type": name, "status": "True"}]}}),
    )
}

pub fn scenarios() -> Vec<Scenario> {
    [deployments(), sets(), jobs(), owners(), others()]
        .into_iter()
        .flatten()
        .collect()
}

fn deployments() -> Vec<Scenario> {
    let rolling = |surge: Value, unavailable: Value| json!({"strategy": {"rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}}});
    let with = |mut spec: Value, replicas: usize| {
        spec["replicas"] = replicas.into();
        spec
    };
    vec![
        Scenario::new("surge")
            .then([create(
                "Deployment",
                "web",
                "runs",
                &with(rolling(json!(2), json!(0)), 5),
            )])
            .then([image("deployments/web", "runs:2")])
            .then([spec("deployments/web", &json!({"replicas": 2}))])
            .then([image("deployments/web", "runs")]),
        Scenario::new("stuck")
            .then([create(
                "Deployment",
                "web",
                "runs",
                &with(rolling(json!("25%"), json!("25%")), 8),
            )])
            .then([image("deployments/web", "crashes")])
            .then([spec("deployments/web", &json!({"replicas": 12}))])
            .then([spec("deployments/web", &json!({"replicas": 5}))])
            .then([image("deployments/web", "unready")])
            .then([image("deployments/web", "runs")]),
        Scenario::new("deadline")
            .then([create(
                "Deployment",
                "web",
                "unready",
                &json!({"replicas": 2, "progressDeadlineSeconds": 5, "minReadySeconds": 1}),
            )])
            .then([Await(
                "deployments/web",
                json!({"status": {"conditions": [{"type": "Progressing", "status": "False"}]}}),
            )])
            .then([spec("deployments/web", &json!({"replicas": 3}))])
            .then([image("deployments/web", "runs")]),
        Scenario::new("paused")
            .then([create(
                "Deployment",
                "web",
                "runs",
                &json!({"replicas": 3, "paused": true}),
            )])
            .then([spec("deployments/web", &json!({"paused": false}))])
            .then([
                spec("deployments/web", &json!({"paused": true})),
                image("deployments/web", "runs:2"),
            ])
            .then([spec("deployments/web", &json!({"replicas": 4}))])
            .then([spec("deployments/web", &json!({"paused": false}))]),
        Scenario::new("history")
            .then([create(
                "Deployment",
                "web",
                "runs:1",
                &json!({"replicas": 1, "revisionHistoryLimit": 1}),
            )])
            .then([image("deployments/web", "runs:2")])
            .then([image("deployments/web", "runs:3")])
            .then([image("deployments/web", "runs:2")])
            .then([Patch(
                "deployments/web",
                json!({"metadata": {"annotations": {"note": "x"}, "labels": {"of": "web"}}}),
            )])
            .then([spec("deployments/web", &json!({"revisionHistoryLimit": 0}))]),
        Scenario::new("recreate")
            .then([create(
                "Deployment",
                "web",
                "runs",
                &json!({"replicas": 3, "strategy": {"type": "Recreate"}}),
            )])
            .then([image("deployments/web", "lingers")])
            .then([image("deployments/web", "runs")])
            .then([ForceDelete("pods?app=web")])
            .then([spec("deployments/web", &json!({"replicas": 0}))]),
        Scenario::new("replicas")
            .then([
                create(
                    "ReplicaSet",
                    "bare",
                    "runs",
                    &json!({"replicas": 3, "minReadySeconds": 2}),
                ),
                create("ReplicationController", "old", "runs", &json!({"replicas": 2})),
            ])
            .then([Patch(
                "pods?app=bare",
                json!({"metadata": {"labels": {"app": "freed"}}}),
            )])
            .then([
                spec("replicasets/bare", &json!({"replicas": 5})),
                spec("replicationcontrollers/old", &json!({"replicas": 0})),
            ])
            .then([Patch(
                "pods?app=freed",
                json!({"metadata": {"labels": {"app": "bare"}}}),
            )])
            .then([Delete("replicasets/bare", "Orphan"), Gone("replicasets/bare")])
            .then([create("ReplicaSet", "bare", "runs", &json!({"replicas": 2}))]),
    ]
}

fn sets() -> Vec<Scenario> {
    let claim = json!([{"metadata": {"name": "data"}, "spec": {
        "accessModes": ["ReadWriteOnce"], "storageClassName": "nobodys", "resources": {"requests": {"storage": "1Gi"}},
    }}]);
    vec![
        Scenario::new("partition")
            .then([create("StatefulSet", "db", "runs", &json!({"replicas": 4}))])
            .then([
                spec(
                    "statefulsets/db",
                    &json!({"updateStrategy": {"rollingUpdate": {"partition": 2}}}),
                ),
                image("statefulsets/db", "runs:2"),
            ])
            .then([Delete("pods/db-0", "Background")])
            .then([spec(
                "statefulsets/db",
                &json!({"updateStrategy": {"rollingUpdate": {"partition": 0}}}),
            )])
            .then([image("statefulsets/db", "crashes")])
            .then([image("statefulsets/db", "runs:2")])
            .then([Delete("pods/db-3", "Background")]),
        Scenario::new("parallel")
            .then([create(
                "StatefulSet",
                "db",
                "unready",
                &json!({"replicas": 3, "podManagementPolicy": "Parallel", "ordinals": {"start": 1}}),
            )])
            .then([image("statefulsets/db", "runs")])
            .then([spec("statefulsets/db", &json!({"replicas": 1}))])
            .then([spec(
                "statefulsets/db",
                &json!({"replicas": 4, "updateStrategy": {"type": "OnDelete", "rollingUpdate": null}}),
            )])
            .then([image("statefulsets/db", "runs:2")])
            .then([Delete("pods/db-2", "Background")]),
        Scenario::new("adopted")
            .then([create("StatefulSet", "db", "runs", &json!({"replicas": 3}))])
            .then([Delete("statefulsets/db", "Orphan"), Gone("statefulsets/db")])
            .then([create(
                "StatefulSet",
                "db",
                "runs",
                &json!({"replicas": 2, "updateStrategy": {"rollingUpdate": {"partition": 2}}}),
            )])
            .then([image("statefulsets/db", "runs:2")])
            .then([Delete("pods/db-0", "Background")]),
        Scenario::new("claims")
            .then([create(
                "StatefulSet",
                "db",
                "runs",
                &json!({
                    "replicas": 2, "podManagementPolicy": "Parallel", "volumeClaimTemplates": claim,
                    "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete", "whenDeleted": "Retain"},
                }),
            )])
            .then([spec("statefulsets/db", &json!({"replicas": 1}))])
            .then([spec(
                "statefulsets/db",
                &json!({"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"}}),
            )])
            .then([Delete("statefulsets/db", "Background")]),
        Scenario::new("daemons")
            .then([create("DaemonSet", "agent", "runs", &json!({}))])
            .then([image("daemonsets/agent", "crashes")])
            .then([image("daemonsets/agent", "runs:2")])
            .then([
                spec(
                    "daemonsets/agent",
                    &json!({"updateStrategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}}),
                ),
                image("daemonsets/agent", "runs:3"),
            ])
            .then([
                spec(
                    "daemonsets/agent",
                    &json!({"updateStrategy": {"type": "OnDelete", "rollingUpdate": null}}),
                ),
                image("daemonsets/agent", "runs:4"),
            ])
            .then([Delete("daemonsets/agent", "Orphan"), Gone("daemonsets/agent")])
            .then([create("DaemonSet", "agent", "runs:4", &json!({}))]),
        Scenario::new("failing")
            .then([create("DaemonSet", "agent", "runs", &json!({}))])
            .then([PatchSubresource(
                "pods?app=agent",
                "/status",
                json!({"status": {"phase": "Failed", "reason": "Evicted"}}),
            )])
            .then([Delete("daemonsets/agent", "Foreground")]),
    ]
}

fn jobs() -> Vec<Scenario> {
    let indexed = |spec: Value| {
        let mut spec = spec;
        spec["completionMode"] = "Indexed".into();
        spec
    };
    let rule =
        |action: &str, codes: Value| json!({"action": action, "onExitCodes": {"operator": "In", "values": codes}});
    vec![
        Scenario::new("finite")
            .then([
                create("Job", "one", "ends", &json!({})),
                create("Job", "many", "ends", &json!({"completions": 5, "parallelism": 2})),
                create("Job", "queue", "ends", &json!({"parallelism": 3})),
                create("Job", "indexed", "ends", &indexed(json!({"completions": 4, "parallelism": 4}))),
                create("Job", "none", "ends", &json!({"completions": 0})),
                create("Job", "idle", "ends", &json!({"parallelism": 0})),
            ])
            .then([spec("jobs/idle", &json!({"parallelism": 1}))])
            .then([Delete("jobs/one", "Background"), Delete("jobs/many", "Foreground"), Delete("jobs/queue", "Orphan")]),
        Scenario::new("backoff")
            .then([
                create("Job", "never", "fails", &json!({"backoffLimit": 0})),
                create("Job", "once", "fails", &json!({"backoffLimit": 1, "parallelism": 2, "completions": 2})),
                create("Job", "late", "fails-1", &json!({"backoffLimit": 3})),
                create("Job", "short", "runs", &json!({"activeDeadlineSeconds": 4})),
            ])
            .then([condition("jobs/late", "Complete"), condition("jobs/once", "Failed"), condition("jobs/short", "Failed")]),
        Scenario::new("per-index")
            .then([
                create("Job", "some", "fails-1", &indexed(json!({"completions": 3, "parallelism": 3, "backoffLimitPerIndex": 1}))),
                create("Job", "all", "fails", &indexed(json!({"completions": 3, "parallelism": 3, "backoffLimitPerIndex": 0}))),
                create("Job", "most", "fails", &indexed(json!({"completions": 4, "parallelism": 1, "backoffLimitPerIndex": 0, "maxFailedIndexes": 1}))),
            ])
            .then([condition("jobs/some", "Complete"), condition("jobs/all", "Failed"), condition("jobs/most", "Failed")]),
        Scenario::new("policies")
            .then([
                create("Job", "fail", "exits-3", &json!({"podFailurePolicy": {"rules": [rule("FailJob", json!([3]))]}})),
                create("Job", "ignore", "exits-3", &json!({"backoffLimit": 0, "podFailurePolicy": {"rules": [rule("Count", json!([3])), rule("Ignore", json!([4]))]}})),
                create("Job", "index", "exits-3", &indexed(json!({
                    "completions": 2, "parallelism": 2, "backoffLimitPerIndex": 5, "podFailurePolicy": {"rules": [rule("FailIndex", json!([3]))]},
                }))),
                create("Job", "success", "ends", &indexed(json!({
                    "completions": 5, "parallelism": 1, "successPolicy": {"rules": [{"succeededIndexes": "1-3", "succeededCount": 1}]},
                }))),
            ])
            .then([condition("jobs/fail", "Failed"), condition("jobs/ignore", "Failed"), condition("jobs/index", "Failed"), condition("jobs/success", "Complete")]),
        Scenario::new("resized")
            .then([create("Job", "work", "runs", &json!({}))])
            .then([spec("jobs/work", &json!({"suspend": true}))])
            .then([spec("jobs/work", &json!({"template": {"spec": {"tolerations": [{"key": "any", "operator": "Exists"}],
                "containers": [{"name": "main", "resources": {"requests": {"cpu": "2"}}}]}}}))])
            .then([spec("jobs/work", &json!({"suspend": false}))]),
        Scenario::new("migrated").then([
            Create(json!({"apiVersion": "storagemigration.k8s.io/v1", "kind": "StorageVersionMigration", "metadata": {"name": "migrated"},
                "spec": {"resource": {"group": "scheduling.k8s.io", "resource": "priorityclasses"}}})),
            condition("storageversionmigrations/migrated", "Succeeded"),
        ]),
        Scenario::new("suspended")
            .then([create("Job", "work", "runs", &json!({"parallelism": 3, "completions": 5, "suspend": true}))])
            .then([spec("jobs/work", &json!({"suspend": false}))])
            .then([spec("jobs/work", &json!({"parallelism": 1}))])
            .then([spec("jobs/work", &json!({"suspend": true}))])
            .then([spec("jobs/work", &json!({"suspend": false, "parallelism": 2}))])
            .then([Delete("pods?app=work", "Background")]),
        Scenario::new("replaced")
            .then([
                create("Job", "after", "lingers", &json!({"podReplacementPolicy": "Failed", "parallelism": 2, "completions": 2})),
                create("Job", "before", "lingers", &json!({"parallelism": 2, "completions": 2})),
            ])
            .then([Delete("pods?app=after", "Background"), Delete("pods?app=before", "Background"), Await("jobs/before", json!({"status": {"active": 2}}))])
            .then([ForceDelete("pods?app=after"), Await("jobs/after", json!({"status": {"active": 2, "terminating": 0}}))])
            .then([spec("jobs/before", &json!({"suspend": true}))])
            .then([ForceDelete("pods?app=before")]),
        Scenario::new("finished").then([create("Job", "brief", "ends", &json!({"ttlSecondsAfterFinished": 2})), Gone("jobs/brief")]),
        Scenario::new("cron")
            .then([Create(json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "tick"}, "spec": {
                "schedule": "* * * * *", "concurrencyPolicy": "Forbid", "suspend": true, "jobTemplate": {"metadata": {"labels": {"of": "tick"}}, "spec": {"template": cron_template("ends")}},
            }}))])
            .then([spec("cronjobs/tick", &json!({"suspend": false})), Await("jobs?of=tick", json!({"status": {"succeeded": 1}}))])
            .then([spec("cronjobs/tick", &json!({"suspend": true}))])
            .then([Delete("cronjobs/tick", "Foreground")]),
    ]
}

fn cron_template(image: &str) -> Value {
    let mut template = template("tick", image);
    template["spec"]["restartPolicy"] = "Never".into();
    template
}

fn owners() -> Vec<Scenario> {
    let owned = |name: &str, blocks: bool| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "finalizers": ["tests.keelson.dev/held"]}, "data": {"blocks": blocks.to_string()}});
    vec![
        Scenario::new("foreground")
            .then([create("Deployment", "web", "lingers", &json!({"replicas": 2}))])
            .then([Delete("deployments/web", "Foreground")])
            .then([ForceDelete("pods?app=web")])
            .then([create("Deployment", "web", "runs", &json!({"replicas": 1}))]),
        Scenario::new("background")
            .then([create("Deployment", "web", "runs", &json!({"replicas": 2}))])
            .then([
                Delete("deployments/web", "Background"),
                create("Deployment", "web", "runs", &json!({"replicas": 3})),
            ]),
        Scenario::new("orphans")
            .then([create("Deployment", "web", "runs", &json!({"replicas": 2}))])
            .then([Delete("deployments/web", "Orphan"), Gone("deployments/web")])
            .then([create("Deployment", "web", "runs:2", &json!({"replicas": 2}))])
            .then([image("deployments/web", "runs")]),
        Scenario::new("held")
            .then([
                Create(owned("held", true)),
                create("Deployment", "web", "runs", &json!({"replicas": 1})),
            ])
            .then([
                Delete("configmaps/held", "Background"),
                Delete("namespaces/held", "Background"),
            ])
            .then([
                Patch(
                    "configmaps/held",
                    json!({"metadata": {"$deleteFromPrimitiveList/finalizers": ["tests.keelson.dev/held"]}}),
                ),
                Gone("namespaces/held"),
            ]),
        Scenario::new("emptied")
            .then([
                create("Deployment", "web", "runs", &json!({"replicas": 2})),
                create("StatefulSet", "db", "lingers", &json!({"replicas": 2})),
                create("Job", "work", "ends", &json!({})),
            ])
            .then([Delete("namespaces/emptied", "Background")])
            // Upstream retries with exponential backoff.
            .then([ForceDelete("pods?app=db"), Gone("namespaces/emptied")]),
    ]
}

fn others() -> Vec<Scenario> {
    let budget = |fields: Value| {
        let mut spec = fields;
        spec["selector"] = json!({"matchLabels": {"app": "web"}});
        Create(
            json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "web"}, "spec": spec}),
        )
    };
    let service = |name: &str, fields: Value| {
        Create(json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": fields}))
    };
    let selector = json!({"app": "web"});
    vec![
        Scenario::new("budget")
            .then([create("Deployment", "web", "runs", &json!({"replicas": 3})), budget(json!({"minAvailable": "50%"}))])
            .then([image("deployments/web", "crashes")])
            .then([spec("deployments/web", &json!({"replicas": 1}))])
            .then([Evict("pods?app=web")])
            .then([spec("poddisruptionbudgets/web", &json!({"minAvailable": 0, "unhealthyPodEvictionPolicy": "AlwaysAllow"}))])
            .then([Evict("pods?app=web")])
            .then([Create(json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "bare"}, "spec": {
                "maxUnavailable": 1, "selector": {"matchLabels": {"app": "bare"}},
            }})), bare("bare", "runs")]),
        Scenario::new("quota")
            .then([Create(json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "all"}, "spec": {
                "hard": {"pods": "2", "count/jobs.batch": "1", "configmaps": "5", "services.nodeports": "1", "count/deployments.apps": "3"},
            }}))])
            .then([create("Deployment", "web", "runs", &json!({"replicas": 4}))])
            .then([create("StatefulSet", "db", "runs", &json!({"replicas": 1})), create("Job", "work", "ends", &json!({})), create("DaemonSet", "agent", "runs", &json!({}))])
            .then([
                Patch("resourcequotas/all", json!({"spec": {"hard": {"pods": "10"}}})),
                Await("deployments/web", json!({"status": {"readyReplicas": 4}})),
                Await("jobs/work", json!({"status": {"succeeded": 1}})),
                Await("statefulsets/db", json!({"status": {"readyReplicas": 1}})),
                Await("daemonsets/agent", json!({"status": {"numberReady": 3}})),
            ]),
        Scenario::new("services")
            .then([
                create("Deployment", "web", "runs", &json!({"replicas": 3})),
                service("web", json!({"selector": selector, "ports": [{"name": "http", "port": 80, "targetPort": 8080}, {"name": "dns", "port": 53, "protocol": "UDP"}]})),
                service("headless", json!({"clusterIP": "None", "selector": selector})),
                service("early", json!({"selector": selector, "ports": [{"port": 80}], "publishNotReadyAddresses": true})),
                service("empty", json!({"ports": [{"port": 80}]})),
                service("named", json!({"selector": selector, "ports": [{"port": 80, "targetPort": "nobodys"}]})),
            ])
            .then([image("deployments/web", "unready")])
            .then([image("deployments/web", "lingers")])
            .then([spec("deployments/web", &json!({"replicas": 0}))])
            .then([ForceDelete("pods?app=web"), Delete("services/early", "Background")])
            .then([spec("services/web", &json!({"selector": {"app": "other"}, "trafficDistribution": "PreferClose"}))]),
        Scenario::new("autoscaled")
            .then([create("Deployment", "web", "runs", &json!({"replicas": 1})), Create(json!({
                "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "web"}, "spec": {
                    "minReplicas": 2, "maxReplicas": 4, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
                    "metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}}],
                },
            }))])
            .then([spec("deployments/web", &json!({"replicas": 6}))])
            .then([spec("deployments/web", &json!({"replicas": 0}))])
            .then([Delete("deployments/web", "Background")]),
    ]
}

/// A pod without a workload.
pub fn bare(name: &str, image: &str) -> Action {
    let mut pod = template(name, image);
    pod["apiVersion"] = "v1".into();
    pod["kind"] = "Pod".into();
    pod["metadata"]["name"] = name.into();
    Create(pod)
}
