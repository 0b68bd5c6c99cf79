//! The cost of a write, with field management, the default admission plugins and validation, for the built-in kinds
//! that the role `admin` can write.

use std::sync::Arc;

use growth::{Growth, seeds};
use serde_json::{Value, json};
use types::access::RequestAttributes;
use types::options::WriteOptions;

use crate::AdmissionChain;
use crate::config::AdmissionConfig;
use crate::metrics::Metrics;
use crate::testing::PluginFixture;

/// A registry whose namespace has Pod Security warnings and a LimitRange.
async fn registry() -> Arc<registry::Registry> {
    let fixture = PluginFixture::default();
    let labels = json!({"pod-security.kubernetes.io/warn": "restricted"});
    let metadata = json!({"namespace": "default", "name": "default"});
    let limits = json!({"limits": [{"type": "Container", "default": {"cpu": "1"}, "defaultRequest": {"cpu": "1"}}]});
    fixture
        .put(
            "",
            "namespaces",
            json!({"metadata": {"name": "default", "labels": labels}}),
        )
        .await;
    fixture.put("", "serviceaccounts", json!({"metadata": metadata})).await;
    fixture
        .put("", "limitranges", json!({"metadata": metadata, "spec": limits}))
        .await;
    let range = json!({"metadata": {"name": "kubernetes"}, "spec": {"cidrs": ["10.96.0.0/16"]}});
    fixture.put("networking.k8s.io", "servicecidrs", range).await;
    let store = fixture.cx.store.clone();
    let metrics = Metrics::new(&fixture.metrics).unwrap();
    let chain = AdmissionChain::new(fixture.cx, &AdmissionConfig::default(), &metrics).unwrap();
    registry::testing::registry(store, Arc::new(chain))
}

/// Creates the object, and then changes an annotation.
async fn write(registry: &registry::Registry, object: Value) -> Result<(), api::Error> {
    let (group, version) = api::split_api_version(object["apiVersion"].as_str().unwrap());
    let info = api::resources::find_kind(group, version, object["kind"].as_str().unwrap()).unwrap();
    let authorize = |verb, name| {
        let attributes = RequestAttributes::for_resource(verb, (&info.group, &info.version, &info.resource));
        registry.authorize_loopback(attributes.named("default", name))
    };
    let options = WriteOptions {
        field_manager: "test".into(),
        ..WriteOptions::default()
    };
    let access = authorize("create", "").await?;
    let created = registry.create(&access, object, &options).await?;
    let mut changed = access.kind.value(&created.entry)?;
    changed["metadata"]["annotations"]["changed"] = "true".into();
    registry
        .update(&authorize("update", "seed").await?, changed, &options)
        .await?;
    Ok(())
}

fn check(growth: Growth) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let mut is_seed = true;
    // Writes have their own memory budget, which depends on the server's memory. See `registry::memory`.
    growth.draws(2).max_peak_bytes(1 << 30).check_with(
        |object| (runtime.block_on(registry()), object),
        |(registry, object)| {
            let result = runtime.block_on(write(&registry, object));
            // Admission may reject a grown object.
            if std::mem::take(&mut is_seed) {
                result.unwrap();
            }
        },
    );
}

#[test]
fn pod_growth_is_bounded() {
    let selector = json!({"matchLabels": {"tier": "web"}});
    let pod = seeds::pod(json!({
        "containers": [{
            "name": "c", "image": "i", "env": [{"name": "A"}], "ports": [{"containerPort": 80, "hostPort": 80}],
            "volumeMounts": [{"name": "v", "mountPath": "/v"}],
        }],
        "volumes": [{"name": "v", "emptyDir": {}}],
        "tolerations": [{"key": "k", "operator": "Exists"}],
        "topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule", "labelSelector": selector}],
    }));
    check(Growth::new(pod));
}

#[test]
fn workload_growth_is_bounded() {
    for kind in ["Deployment", "StatefulSet", "DaemonSet", "Job"] {
        check(Growth::new(seeds::workload(kind, json!({}))).keep("template"));
    }
}

#[test]
fn network_growth_is_bounded() {
    for seed in [seeds::service(), seeds::ingress(), seeds::network_policy()] {
        check(Growth::new(seed));
    }
}

#[test]
fn growth_of_other_kinds_is_bounded() {
    const RBAC: &str = "rbac.authorization.k8s.io/v1";
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u"});
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"});
    let request = json!({"name": "r", "exactly": {"deviceClassName": "c"}});
    for (api_version, kind, mut seed) in [
        (
            "v1",
            "ConfigMap",
            json!({"metadata": {"ownerReferences": [owner], "finalizers": ["a.example/f"]}, "data": {"k": "v"}}),
        ),
        ("v1", "Secret", json!({"data": {"k": "dmFs"}})),
        ("v1", "ServiceAccount", json!({"secrets": [{"name": "s"}]})),
        (
            "v1",
            "PersistentVolumeClaim",
            json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}}}),
        ),
        (
            "policy/v1",
            "PodDisruptionBudget",
            json!({"spec": {"selector": {"matchLabels": {"a": "b"}}}}),
        ),
        (
            "autoscaling/v2",
            "HorizontalPodAutoscaler",
            json!({"spec": {"maxReplicas": 1, "scaleTargetRef": target}}),
        ),
        (
            "resource.k8s.io/v1",
            "ResourceClaim",
            json!({"spec": {"devices": {"requests": [request]}}}),
        ),
        (
            "coordination.k8s.io/v1",
            "Lease",
            json!({"spec": {"holderIdentity": "a"}}),
        ),
        (
            RBAC,
            "Role",
            json!({"rules": [{"verbs": ["get"], "apiGroups": ["g"], "resources": ["r"]}]}),
        ),
        (
            RBAC,
            "RoleBinding",
            json!({"roleRef": {"kind": "Role", "name": "r"}, "subjects": [{"kind": "User", "name": "u"}]}),
        ),
    ] {
        seed["apiVersion"] = api_version.into();
        seed["kind"] = kind.into();
        check(Growth::new(seed));
    }
}
