//! The cost of a write, with decoding, field management, the default admission plugins and validation, for custom
//! resources and the built-in kinds that the role `admin` can write.

use std::sync::Arc;

use api::codec::Encoding;
use extensions::definition::CompiledCrd;
use growth::{Cost, Growth, seeds};
use registry::memory::MemoryEstimate;
use registry::{AuthorizedRequest, Registry, ServedResource, WriteResult};
use serde_json::{Value, json};
use types::access::RequestAttributes;
use types::options::WriteOptions;

use crate::AdmissionChain;
use crate::config::AdmissionConfig;
use crate::metrics::Metrics;
use crate::testing::PluginFixture;

/// The largest estimate that a server with up to 512 MiB accepts for an object. See `registry::memory`.
const SMALL_SERVER_OBJECT_LIMIT: usize = 64 << 20;

/// A registry whose namespace has Pod Security warnings and a LimitRange.
async fn registry() -> Arc<Registry> {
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

/// Handles a request body as the HTTP endpoint does.
async fn write(registry: &Registry, access: &AuthorizedRequest, body: &[u8]) -> Result<WriteResult, api::Error> {
    let options = WriteOptions {
        field_manager: "test".into(),
        ..WriteOptions::default()
    };
    let api_version = access.kind.api_version();
    let expected = access.kind.expected_type(&api_version);
    let decode = || registry::decode::decode(expected, Encoding::Json, body, options.field_validation);
    match access.attributes.verb.as_str() {
        "create" => registry.create(access, decode()?.0, &options).await,
        "update" => registry.update(access, decode()?.0, &options).await,
        _ => registry.apply(access, body, true, &options).await,
    }
}

/// What a write cost, and the memory that the server reserves for it.
#[derive(Debug)]
struct MeasuredWrite {
    is_accepted: bool,
    cost: Cost,
    reserved: u64,
}

/// Creates the object, and changes an annotation by update and by apply. Stops at the first write that is rejected.
fn measure_writes(mut object: Value, custom_kinds: &[Arc<ServedResource>]) -> Vec<MeasuredWrite> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let registry = runtime.block_on(registry());
    registry::testing::serve_custom_kinds(&registry, custom_kinds.to_vec());
    let kinds = registry.kinds();
    let kind = kinds
        .iter()
        .find(|kind| object["apiVersion"] == kind.api_version() && object["kind"] == *kind.info.kind)
        .unwrap();
    let info = &kind.info;
    let mut stored_estimate = 0;
    let mut writes = Vec::new();
    for (verb, name) in [("create", ""), ("update", "seed"), ("patch", "seed")] {
        let attributes = RequestAttributes::for_resource(verb, (&info.group, &info.version, &info.resource));
        let access = runtime
            .block_on(registry.authorize_loopback(attributes.named("default", name)))
            .unwrap();
        object["metadata"]["annotations"]["verb"] = verb.into();
        // Clients may omit them, which makes the reservation smaller.
        types::strategy::remove(&mut object["metadata"], "managedFields");
        let body = object.to_string().into_bytes();
        let reserved = (MemoryEstimate::of_json(&body).counted + stored_estimate) as u64;
        let (result, cost) = growth::measure(|| runtime.block_on(write(&registry, &access, &body)));
        eprintln!("  {verb}: reserved {reserved}, used {}", cost.peak_bytes);
        writes.push(MeasuredWrite {
            is_accepted: result.is_ok(),
            cost,
            reserved,
        });
        let Ok(written) = result.inspect_err(|error| eprintln!("  rejected: {:.200}", error.message)) else {
            break;
        };
        stored_estimate = MemoryEstimate::of_message(kind.storage.message, &written.entry.value).counted;
        object = kind.value(&written.entry).unwrap();
    }
    writes
}

fn check(growth: Growth) {
    check_with_kinds(growth, &[]);
}

fn check_with_kinds(growth: Growth, custom_kinds: &[Arc<ServedResource>]) {
    let mut seed_writes = Vec::new();
    // The largest object depends on the server's memory, so the bound at each size is what the write reserves.
    growth.draws(2).max_peak_bytes(u64::MAX).check_costs(|object| {
        if seed_writes.is_empty() {
            // The first run also compiles schemas.
            measure_writes(object.clone(), custom_kinds);
            seed_writes = measure_writes(object.clone(), custom_kinds);
            assert_eq!(
                seed_writes.iter().filter(|write| write.is_accepted).count(),
                3,
                "the seed is rejected"
            );
        }
        let mut total = Cost::default();
        for (write, seed) in measure_writes(object, custom_kinds).iter().zip(&seed_writes) {
            let cost = write.cost;
            assert!(cost.peak_bytes <= seed.cost.peak_bytes + write.reserved, "{write:?}");
            total.peak_bytes = total.peak_bytes.max(cost.peak_bytes);
            total.allocated_bytes = total.allocated_bytes.max(cost.allocated_bytes);
            total.allocations = total.allocations.max(cost.allocations);
            total.steps = total.steps.max(cost.steps);
        }
        total
    });
}

fn served_kinds(definition: &Value) -> Vec<Arc<ServedResource>> {
    registry::crd_kinds::served_kinds(&Arc::new(CompiledCrd::read(definition).unwrap()))
}

fn check_custom(growth: Growth, definition: Value) {
    let kinds = served_kinds(&definition);
    check_with_kinds(growth.definition(definition), &kinds);
}

fn widget_definition() -> Value {
    let mut definition = api::codec::parse_yaml(include_bytes!("growth_crd.yaml")).unwrap();
    definition["status"]["acceptedNames"] = definition["spec"]["names"].clone();
    definition
}

/// The objects that cost the most for their estimate, with `n` items.
fn densest_objects(n: usize) -> Vec<Value> {
    let widget = |spec| json!({"apiVersion": "example.com/v1", "kind": "Widget", "spec": spec});
    let map = |value: Value| -> Value { (0..n).map(|index| (format!("{index:05x}"), value.clone())).collect() };
    let mut policy = seeds::network_policy();
    policy["spec"]["ingress"][0]["ports"] = vec![json!({}); n].into();
    let mut objects = vec![
        policy,
        json!({"apiVersion": "v1", "kind": "ConfigMap", "data": map(json!(""))}),
        widget(json!({"free": {"list": vec![json!({"": {"": {"": {"": 0}}}}); n]}})),
        widget(json!({"free": map(json!({"": {"": {"": {"": 0}}}}))})),
        json!({"apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute", "spec": {"rules": vec![json!({}); n]}}),
    ];
    for object in &mut objects {
        object["metadata"]["name"] = "seed".into();
    }
    objects
}

#[test]
fn densest_objects_that_a_small_server_accepts_are_bounded() {
    let kinds = [widget_definition(), growth::built_in_definition("HTTPRoute").unwrap()]
        .map(|definition| served_kinds(&definition))
        .concat();
    for (index, sample) in densest_objects(1000).iter().enumerate() {
        let items = 1000 * SMALL_SERVER_OBJECT_LIMIT / MemoryEstimate::of_json(sample.to_string().as_bytes()).counted;
        for write in measure_writes(densest_objects(items).swap_remove(index), &kinds) {
            assert!(
                write.cost.peak_bytes <= growth::MAX_PEAK_BYTES,
                "object {index} with {items} items: {write:?}"
            );
        }
    }
}

#[test]
fn longest_list_key_stays_within_its_reservation() {
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u".repeat(1_500_000)});
    let mut object = seeds::workload("Deployment", json!({}));
    object["metadata"] = json!({"name": "seed", "ownerReferences": [owner]});
    let writes = measure_writes(object, &[]);
    assert!(writes[0].is_accepted);
    for write in writes {
        assert!(write.cost.peak_bytes <= write.reserved, "{write:?}");
    }
}

#[test]
fn custom_resource_growth_is_bounded() {
    let spec = json!({"atomic": ["a"], "set": ["a"], "map": {"a": "b"}, "keyed": [{"name": "a"}]});
    let growth = Growth::new(json!({"apiVersion": "example.com/v1", "kind": "Widget", "spec": spec}))
        .dimension("objects in a schemaless list", |object, n| {
            object["spec"]["free"]["list"] = vec![json!({"a": {"a": 0}}); n].into();
        })
        .dimension("objects in a schemaless map", |object, n| {
            object["spec"]["free"]["map"] = (0..n)
                .map(|index| (format!("{index:05x}"), json!({"a": {"a": 0}})))
                .collect();
        });
    check_custom(growth, widget_definition());
}

#[test]
fn route_growth_is_bounded() {
    let rule =
        json!({"matches": [{"headers": [{"name": "a", "value": "b"}]}], "backendRefs": [{"name": "s", "port": 80}]});
    let spec = json!({"parentRefs": [{"name": "g"}], "rules": [rule]});
    let seed = json!({"apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute", "spec": spec});
    check_custom(Growth::new(seed), growth::built_in_definition("HTTPRoute").unwrap());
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
