//! The cost of rules, policies and DNS answers grows linearly with each object.

use std::sync::Arc;

use api::Object;
use api::core::v1::Pod;
use growth::{Growth, join};
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

use crate::dns::tests::{FakeDnsLookup, packet, zone};
use crate::dns::{DnsTransport, respond};
use crate::policy::{self, NodeTopology, PolicyPod};
use crate::rules::{self, LocalNodeInfo, NftFamily};

fn typed<K: Object>(value: Value) -> Arc<K> {
    Arc::new(K::from_value(value).unwrap())
}

/// No two are adjacent, so they cannot be merged.
fn address(index: usize) -> String {
    format!("10.{}.{}.{}", index >> 15, (index >> 7) & 255, (index & 127) * 2 + 1)
}

fn service(cluster_ip: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "default", "name": "web"},
        "spec": {"clusterIP": cluster_ip, "clusterIPs": [cluster_ip], "ipFamilies": ["IPv4"],
            "ipFamilyPolicy": "SingleStack", "ports": [{"name": "a", "port": 80, "protocol": "UDP"}]}})
}

fn slice(service: &Value) -> Value {
    let ports = service["spec"]["ports"].as_array().into_iter().flatten();
    let ports = ports.map(|port| json!({"name": port["name"], "port": port["port"], "protocol": port["protocol"]}));
    json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"namespace": "default", "labels": {"kubernetes.io/service-name": "web"}},
        "ports": Vec::from_iter(ports), "endpoints": [{"addresses": ["10.244.0.2"], "hostname": "a"}]})
}

fn lookup(slice: Value, service: Value) -> FakeDnsLookup {
    FakeDnsLookup {
        services: vec![typed(service)],
        slices: vec![typed(slice)],
    }
}

fn plan_and_resolve(objects: FakeDnsLookup) {
    let planned = rules::plan_rules(&objects.services, &objects.slices, &LocalNodeInfo::default());
    let _flows = crate::conntrack::allowed_endpoints(&planned);
    rules::reload(&planned, &NftFamily::ALL, Some(1), false);
    for kind in [RecordType::A, RecordType::SRV] {
        respond(
            &packet("web.default.svc.cluster.local.", kind),
            DnsTransport::Udp,
            &zone(),
            &objects,
        );
    }
}

#[test]
fn services() {
    let mut seed = service("10.96.0.7");
    seed["spec"]["type"] = json!("LoadBalancer");
    seed["spec"]["sessionAffinity"] = json!("ClientIP");
    seed["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    Growth::new(seed)
        .keep("metadata/name")
        .keep("metadata/namespace")
        .dimension("externalIPs", |service, n| {
            service["spec"]["externalIPs"] = (0..n).map(address).collect()
        })
        .annotation("service.beta.kubernetes.io/load-balancer-source-ranges", |n| {
            join(n, ",", |i| address(i) + "/32")
        })
        .check_with(|service| lookup(slice(&service), service), plan_and_resolve);
}

#[test]
fn endpoint_slices() {
    for cluster_ip in ["10.96.0.7", "None"] {
        let seed = service(cluster_ip);
        Growth::new(slice(&seed))
            .keep("metadata")
            .check_with(|slice| lookup(slice, seed.clone()), plan_and_resolve);
    }
}

#[test]
fn dns_answer_costs_the_same_for_any_number_of_ports() {
    let allocations = |count: u16| {
        let mut service = service("10.96.0.7");
        service["spec"]["ports"] = (1..=count).map(|port| json!({"port": port})).collect();
        let objects = lookup(slice(&Value::Null), service);
        let query = packet("web.default.svc.cluster.local.", RecordType::SRV);
        growth::measure(|| respond(&query, DnsTransport::Udp, &zone(), &objects))
            .1
            .allocations
    };
    assert!(allocations(15_000) < 2 * allocations(100));
}

fn pod(index: usize) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "status": {"podIP": address(index)},
        "metadata": {"namespace": "default", "labels": {"app": "web", "index": index.to_string()}},
        "spec": {"nodeName": "n1",
            "containers": [{"name": "a", "image": "a", "ports": [{"name": "http", "containerPort": 80}]}]}})
}

fn network_policy() -> Value {
    let peers = json!([{"podSelector": {"matchLabels": {"app": "web"}}, "namespaceSelector": {}},
        {"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.0.0.1/32"]}}]);
    let ports = json!([{"port": "http"}, {"port": 80}]);
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"namespace": "default"},
        "spec": {"ingress": [{"from": peers, "ports": ports}], "egress": [{"to": peers, "ports": ports}]}})
}

/// The grown object replaces the one of its kind.
fn check_policies(growth: Growth) {
    let topology = NodeTopology {
        node: "n1".to_owned(),
        ..NodeTopology::default()
    };
    let others: Vec<Arc<PolicyPod>> = (1..10)
        .map(|index| Arc::new(Pod::from_value(pod(index)).unwrap().into()))
        .collect();
    let prepare = |grown: Value| {
        let pick = |seed: Value| {
            if seed["kind"] == grown["kind"] {
                grown.clone()
            } else {
                seed
            }
        };
        (
            typed(pick(network_policy())),
            Pod::from_value(pick(pod(0))).unwrap(),
            typed(pick(namespace())),
        )
    };
    growth
        .keep("metadata/namespace")
        .keep("metadata/name")
        .check_with(prepare, |(policy, pod, namespace)| {
            let mut pods = others.clone();
            pods.push(Arc::new(pod.into()));
            let planned = policy::plan_policies(&[policy], &pods, &[namespace], &topology);
            policy::reload(&planned, &NftFamily::ALL, &[])
        });
}

fn namespace() -> Value {
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "default", "labels": {"a": "b"}}})
}

#[test]
fn network_policies() {
    let growth = Growth::new(network_policy()).dimension("blocks and ports", |policy, n| {
        let rule = &mut policy["spec"]["ingress"][0];
        rule["from"] = (0..n)
            .map(|i| json!({"ipBlock": {"cidr": address(i) + "/32"}}))
            .collect();
        rule["ports"] = (0..n).map(|i| json!({"port": i % 30_000 * 2 + 1})).collect();
    });
    check_policies(growth);
}

#[test]
fn objects_that_a_policy_selects() {
    check_policies(Growth::new(pod(0)).keep("nodeName").draws(2));
    check_policies(Growth::new(namespace()).draws(2));
}
