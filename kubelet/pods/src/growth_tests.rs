//! Growth tests of what the kubelet computes from a pod and from the objects that it refers to.

use super::admit::{AdmissionContext, admit};
use super::decide::{PodSyncInputs, compute_pod_actions};
use super::status::{self, PodStatusInputs};
use super::{credentials, mounts, own_status, resize};
use crate::references::PodReferences;
use crate::{env, pod_files};
use api::Object as _;
use api::core::v1::{ConfigMap, Pod, Secret, Service};
use api::resource::v1::ResourceClaim;
use futures_util::FutureExt as _;
use growth::Growth;
use kubelet_base::expansion::budget::TextBudget;
use kubelet_base::runtime::model::{ObservedContainer, ObservedContainerState, ObservedPod, ObservedSandbox};
use kubelet_base::runtime::resources::all_containers;
use kubelet_base::runtime::{container, sandbox};
use kubelet_base::testing::FakeCluster;
use proto::cri;
use serde_json::{Value, json};
use std::sync::Arc;

fn pod(spec: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"labels": {"a": "b"}, "annotations": {"a": "b"}}, "spec": spec})
}

fn rejection(pod: &Pod, others: &[Pod]) -> Option<String> {
    let context = AdmissionContext {
        node: &Default::default(),
        allocatable: &[("cpu".to_owned(), api::meta::Quantity("1M".into()))].into(),
        features: &Default::default(),
        pressures: &Default::default(),
        is_shutting_down: false,
        apparmor: true,
        sysctls: &[],
    };
    admit(pod, others, &context).err().map(|rejection| rejection.reason)
}

fn is_too_large(pod: &Pod) -> bool {
    rejection(pod, &[]).is_some_and(|reason| reason == "PodTooLarge")
}

/// One sync of a pod whose containers all run.
fn sync(pod: &Pod) -> impl Sized + use<> {
    let running = |container: &api::core::v1::Container| ObservedContainer {
        id: container.name.clone(),
        name: container.name.clone(),
        state: ObservedContainerState::Running,
        ..Default::default()
    };
    let observed = &ObservedPod {
        sandboxes: vec![ObservedSandbox {
            ready: true,
            ips: vec!["10.0.0.1".into()],
            ..Default::default()
        }],
        containers: all_containers(pod).map(running).collect(),
    };
    let now = jiff::Timestamp::UNIX_EPOCH;
    let actions = compute_pod_actions(&PodSyncInputs {
        pod,
        observed,
        has_stale_address: false,
        health: &Default::default(),
        backoffs: &Default::default(),
        retry_at: &Default::default(),
        now,
    });
    let status = status::generate(&PodStatusInputs {
        pod,
        observed,
        readiness: &Default::default(),
        waiting: &Default::default(),
        host_ips: &[],
        started: now,
        failed: None,
        over: false,
        in_force: &Default::default(),
        resizing: &Default::default(),
        now,
    });
    (
        actions,
        own_status::is_up_to_date(&status, &status),
        resize::differs(pod, pod),
        PodReferences::from_pod(pod),
        kubelet_volumes::used_volumes(pod).len(),
    )
}

/// The runtime's configuration for the sandbox and the first container.
fn configure(cluster: &FakeCluster, pod: &Pod) -> anyhow::Result<impl Sized + use<>> {
    let spec = pod.spec.as_ref().unwrap();
    let first = &spec.containers[0];
    let sandbox = sandbox::config(
        pod,
        &sandbox::SandboxInputs {
            attempt: 0,
            hostname: "a",
            dns: Some(pod_files::pod_dns_config(pod, &Default::default())),
            log_root: "/".as_ref(),
            cgroup_parent: String::new(),
        },
    );
    let hosts = pod_files::etc_hosts(&[], "a", "", spec.host_aliases.as_deref().unwrap_or_default());
    let mounts = Vec::from_iter(first.volume_mounts.iter().flatten().map(|mount| cri::Mount {
        container_path: mount.mount_path.clone(),
        ..Default::default()
    }));
    let nested = mounts::nested_mounts(pod, first, &mounts);
    let env = env::resolve(cluster, pod, first, &Default::default(), &Default::default())
        .now_or_never()
        .unwrap()?;
    let inputs = container::ContainerInputs {
        attempt: 0,
        image_ref: String::new(),
        image: &Default::default(),
        env,
        mounts,
        devices: Vec::new(),
        node_memory: 1 << 30,
        seccomp: &Default::default(),
        target_id: None,
    };
    Ok((sandbox, hosts, nested, container::config(pod, first, inputs)?))
}

fn cluster_with(map: ConfigMap) -> FakeCluster {
    let cluster = FakeCluster::default();
    cluster.config_maps.lock().insert("map".into(), Arc::new(map));
    cluster
}

#[test]
fn pod_sync_growth_is_bounded() {
    let seed = pod(json!({
        "containers": [{"name": "a", "image": "i", "resources": {"requests": {"cpu": "1m"}}, "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
        "initContainers": [{"name": "b", "image": "i", "restartPolicy": "Always"}],
        "volumes": [{"name": "v", "emptyDir": {}}], "readinessGates": [{"conditionType": "a"}], "tolerations": [{"key": "a"}]}));
    Growth::new(seed)
        .draws(4)
        .dimension("block devices", |pod, n| {
            let names = (0..n).map(|index| format!("d{index:06}"));
            let volume = |name| json!({"name": name, "persistentVolumeClaim": {"claimName": "c"}});
            let device = |name| json!({"name": name, "devicePath": format!("/{name}")});
            pod["spec"]["volumes"]
                .as_array_mut()
                .unwrap()
                .extend(names.clone().map(volume));
            pod["spec"]["containers"][0]["volumeDevices"] = names.map(device).collect();
        })
        .check(|pod: &Pod| (!is_too_large(pod)).then(|| sync(pod)));
}

#[test]
fn host_port_growth_is_bounded() {
    let seed = pod(
        json!({"containers": [{"name": "a", "image": "i", "ports": [{"containerPort": 1, "hostPort": 1, "hostIP": "10.0.0.1"}]}]}),
    );
    let with_neighbor = |pod: Value| {
        let neighbor = serde_json::from_str(&pod.to_string().replace("TCP", "UDP")).unwrap();
        [pod, neighbor].map(|pod| Pod::from_value(pod).unwrap())
    };
    Growth::new(seed)
        .draws(0)
        .check_with(with_neighbor, |[pod, neighbor]| rejection(&pod, &[neighbor]));
}

#[test]
fn container_configuration_growth_is_bounded() {
    let cluster = cluster_with(ConfigMap::from_value(json!({"data": {"key": "x".repeat(100_000)}})).unwrap());
    let seed = pod(json!({
        "containers": [{"name": "a", "image": "i", "args": ["$(A)"], "envFrom": [{"prefix": "p", "configMapRef": {"name": "map"}}],
            "env": [{"name": "A", "valueFrom": {"configMapKeyRef": {"name": "map", "key": "key"}}}],
            "volumeMounts": [{"name": "v", "mountPath": "/v"}], "securityContext": {"capabilities": {"add": ["A"], "drop": ["B"]}}}],
        "volumes": [{"name": "v", "configMap": {"name": "map"}}], "securityContext": {"supplementalGroups": [1]},
        "dnsConfig": {"options": [{"name": "a"}]}, "hostAliases": [{"ip": "10.0.0.1", "hostnames": ["a"]}]}));
    Growth::new(seed)
        .keep("configMapRef")
        .keep("configMapKeyRef")
        .draws(4)
        .dimension("doubling variables", |pod, n| {
            pod["spec"]["containers"][0]["env"] = vec![json!({"name": "A", "value": "$(A)$(A)"}); n].into();
        })
        .check(|pod: &Pod| (!is_too_large(pod)).then(|| configure(&cluster, pod)));
}

#[test]
fn config_map_growth_is_bounded() {
    let sources =
        Vec::from_iter((0..3).map(|index| json!({"prefix": format!("p{index}"), "configMapRef": {"name": "map"}})));
    let pod = Pod::from_value(pod(json!({"containers": [{"name": "a", "envFrom": sources}]}))).unwrap();
    Growth::new(json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"a": "b"}})).check_with(
        |map| cluster_with(ConfigMap::from_value(map).unwrap()),
        |cluster| configure(&cluster, &pod),
    );
}

#[test]
fn service_growth_is_bounded() {
    let spec = json!({"clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1"], "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack", "ports": [{"name": "a", "port": 1}]});
    Growth::new(json!({"apiVersion": "v1", "kind": "Service", "spec": spec})).check(|service: &Service| {
        env::services::variables([service], "default", true, &mut TextBudget::environment())
    });
}

#[test]
fn pull_secret_growth_is_bounded() {
    use base64::Engine as _;
    let entries = |entry: &'static str| {
        move |secret: &mut Value, n| {
            let text = format!("{{{}}}", growth::join(n, ",", |index| format!("\"{index:x}\":{entry}")));
            secret["data"]["file"] = base64::engine::general_purpose::STANDARD.encode(text).into();
        }
    };
    Growth::new(json!({"apiVersion": "v1", "kind": "Secret", "data": {"file": ""}}))
        .keep("data")
        .draws(0)
        .dimension("registries", entries(r#"{"auth":"YTpi"}"#))
        .dimension("nested objects", entries(r#"{"":{"":{"":{"":0}}}}"#))
        .check(|secret: &Secret| credentials::for_image("example.com/a", &secret.data.as_ref().unwrap()["file"].0));
}

#[test]
fn resource_claim_growth_is_bounded() {
    let directory = tempfile::tempdir().unwrap();
    let manager = kubelet_base::dra::DraManager::new(directory.path());
    let entries =
        Vec::from_iter((0..20).map(|index| json!({"name": format!("c{index}"), "resourceClaimName": "seed"})));
    let pod = Pod::from_value(json!({"metadata": {"uid": "u"}, "spec": {"resourceClaims": entries}})).unwrap();
    let mut seed = growth::seeds::resource_claim();
    seed["status"] = json!({"allocation": {}, "reservedFor": [{"resource": "pods", "name": "p", "uid": "u"}]});
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let with_claim = |claim| {
        let cluster = FakeCluster::default();
        let claim = ResourceClaim::from_value(claim).unwrap();
        cluster.resource_claims.lock().insert("seed".into(), claim);
        cluster
    };
    Growth::new(seed).draws(2).check_with(with_claim, |cluster| {
        runtime.block_on(manager.prepare(&cluster, &pod)).unwrap()
    });
}
