//! Tests of policy planning.

use std::sync::Arc;

use api::core::v1::{Namespace, Pod};
use api::networking::v1::NetworkPolicy;
use serde_json::{Value, json};

use super::*;
use crate::rules::NftFamily;

fn pod(namespace: &str, name: &str, ip: &str, node: &str) -> Arc<Pod> {
    Arc::new(
        serde_json::from_value(json!({
            "metadata": {"namespace": namespace, "name": name, "labels": {"app": name}},
            "spec": {"nodeName": node, "containers": [{"name": "c", "ports": [{"name": "http", "containerPort": 8080}]}]},
            "status": {"podIP": ip, "podIPs": [{"ip": ip}]}
        }))
        .unwrap(),
    )
}

fn pods() -> Vec<Arc<Pod>> {
    vec![
        pod("default", "web", "10.244.1.2", "n1"),
        pod("default", "client", "10.244.2.2", "n2"),
        pod("other", "client", "10.244.2.3", "n2"),
    ]
}

fn members(pods: &[Arc<Pod>]) -> Vec<Arc<PolicyPod>> {
    pods.iter().map(|pod| Arc::new(Pod::clone(pod).into())).collect()
}

fn namespaces() -> Vec<Arc<Namespace>> {
    let namespace = |name: &str| json!({"metadata": {"name": name, "labels": {"kubernetes.io/metadata.name": name}}});
    ["default", "other"]
        .map(|name| Arc::new(serde_json::from_value(namespace(name)).unwrap()))
        .into()
}

fn policy(spec: Value) -> Arc<NetworkPolicy> {
    let mut all = json!({"podSelector": {"matchLabels": {"app": "web"}}});
    for (key, value) in spec.as_object().unwrap() {
        all[key] = value.clone();
    }
    Arc::new(serde_json::from_value(json!({"metadata": {"namespace": "default", "name": "p"}, "spec": all})).unwrap())
}

fn topology() -> NodeTopology {
    let ip = |text: &str| text.parse().unwrap();
    NodeTopology {
        node: "n1".into(),
        networks: [("10.244.1.0/24".parse().unwrap())].into(),
        tunnels: vec![
            (ip("10.244.1.0"), vec![ip("198.51.100.1")]),
            (ip("10.244.2.0"), vec![ip("198.51.100.2")]),
        ],
    }
}

fn planned(policies: &[Arc<NetworkPolicy>]) -> PolicySet {
    plan_policies(policies, &members(&pods()), &namespaces(), &topology())
}

/// The allow rules of the pod `web`, with sets expanded; `None` if it is not isolated.
fn allowed(spec: Value, direction: PolicyDirection) -> Option<Vec<String>> {
    let set = planned(&[policy(spec)]);
    let chain = set.isolated.get(&(direction, "10.244.1.2".parse().unwrap()))?;
    let peers = |peers: &PolicyPeers| match peers {
        PolicyPeers::Any => "any".to_string(),
        PolicyPeers::Set(name) => set.peers[name]
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(","),
        PolicyPeers::Ranges(ranges) => format!("{ranges:?}"),
    };
    let ports = |ports: &PolicyPorts| match ports {
        PolicyPorts::Any => "any".to_string(),
        PolicyPorts::Ranges(protocol, ranges) => format!("{} {ranges:?}", protocol.name()),
        PolicyPorts::Named(name) => format!("{:?}", set.named_ports[name]),
    };
    Some(
        set.pod_chains[chain]
            .1
            .iter()
            .flat_map(|name| &set.chains[name].1)
            .map(|one| format!("{}: {}", peers(&one.peers), ports(&one.ports)))
            .collect(),
    )
}

#[test]
fn policy_isolates_only_selected_pods_and_directions() {
    use PolicyDirection::{Egress, Ingress};
    assert!(planned(&[]).isolated.is_empty());
    assert!(
        planned(&[policy(json!({"podSelector": {"matchLabels": {"app": "none"}}}))])
            .isolated
            .is_empty()
    );
    let everyone = planned(&[policy(json!({"podSelector": {}}))]);
    assert_eq!(
        everyone.isolated.len(),
        1,
        "pods of other nodes and namespaces are not ours to isolate"
    );
    for (types, ingress, egress) in [
        (json!(["Ingress"]), true, false),
        (json!(["Egress"]), false, true),
        (json!(["Ingress", "Egress"]), true, true),
        (json!([]), true, false),
    ] {
        let spec = json!({"policyTypes": types});
        assert_eq!(allowed(spec.clone(), Ingress).is_some(), ingress, "{types}");
        assert_eq!(allowed(spec, Egress).is_some(), egress, "{types}");
    }
    assert_eq!(
        allowed(json!({"policyTypes": ["Ingress"]}), Ingress),
        Some(vec![]),
        "no rule allows nothing"
    );
}

#[test]
fn peers_and_ports_are_resolved() {
    let one = |rule: Value| {
        allowed(
            json!({"policyTypes": ["Ingress"], "ingress": [rule]}),
            PolicyDirection::Ingress,
        )
        .unwrap()
    };
    let client = json!({"matchLabels": {"app": "client"}});
    for (rule, expected) in [
        (json!({}), &["any: any"][..]),
        (json!({"from": [{"podSelector": client}]}), &["10.244.2.2: any"]),
        (
            json!({"from": [{"namespaceSelector": {}, "podSelector": client}]}),
            &["10.244.2.2,10.244.2.3: any"],
        ),
        (
            json!({"from": [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "other"}}}]}),
            &["10.244.2.3: any"],
        ),
        (
            json!({"from": [{"ipBlock": {"cidr": "192.0.2.7/24", "except": ["192.0.2.0/28"]}}]}),
            &["[192.0.2.16..=192.0.2.255]: any"],
        ),
        (
            json!({"from": [{"ipBlock": {"cidr": "198.51.100.0/24", "except": ["198.51.100.2/32"]}}]}),
            &["[10.244.1.0..=10.244.1.0, 198.51.100.0..=198.51.100.1, 198.51.100.3..=198.51.100.255]: any"],
        ),
        (
            json!({"from": [{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["198.51.100.2/32"]}}]}),
            &["[0.0.0.0..=10.244.1.255, 10.244.2.1..=198.51.100.1, 198.51.100.3..=255.255.255.255]: any"],
        ),
        (
            json!({"ports": [{"port": 80}, {"protocol": "UDP"}]}),
            &["any: tcp [80..=80]", "any: udp [0..=65535]"],
        ),
        (json!({"ports": [{"port": 80, "endPort": 90}]}), &["any: tcp [80..=90]"]),
        (
            json!({"ports": [{"port": "http"}]}),
            &["any: {(10.244.1.2, Tcp, 8080)}"],
        ),
        (json!({"ports": [{"port": "nope"}]}), &["any: {}"]),
    ] {
        assert_eq!(one(rule.clone()), expected, "{rule}");
    }
    let egress = |rule: Value| {
        allowed(
            json!({"policyTypes": ["Egress"], "egress": [rule]}),
            PolicyDirection::Egress,
        )
        .unwrap()
    };
    assert_eq!(
        egress(json!({"to": [{"podSelector": client}], "ports": [{"port": "http"}]})),
        ["any: {(10.244.2.2, Tcp, 8080)}"]
    );
}

#[test]
fn named_sidecar_ports_are_resolved() {
    let mut all = pods();
    let mut web = Pod::clone(&all[0]);
    let spec = web.spec.get_or_insert_default();
    let mut sidecar = spec.containers[0].clone();
    let ports = json!([{"name": "figures", "containerPort": 9090}]);
    sidecar.ports = serde_json::from_value(ports).unwrap();
    let once = sidecar.clone();
    sidecar.restart_policy = Some("Always".into());
    for (container, expected) in [(sidecar, 1), (once, 0)] {
        web.spec.get_or_insert_default().init_containers = Some(vec![container]);
        all[0] = Arc::new(web.clone());
        let policy = policy(json!({"ingress": [{"ports": [{"port": "figures"}]}]}));
        let set = plan_policies(&[policy], &members(&all), &namespaces(), &topology());
        assert_eq!(set.named_ports.values().next().unwrap().len(), expected);
    }
}

#[test]
fn container_status_updates_do_not_change_the_plan() {
    let old = pods().remove(0);
    let changed = |change: fn(&mut Pod)| {
        let mut new = Pod::clone(&old);
        change(&mut new);
        !PolicyPod::from(Pod::clone(&old)).is_equivalent(&new.into())
    };
    assert!(!changed(
        |pod| pod.metadata.annotations = Some([("a".into(), "b".into())].into())
    ));
    assert!(!changed(
        |pod| pod.status.get_or_insert_default().phase = Some("Running".into())
    ));
    assert!(changed(
        |pod| pod.status.get_or_insert_default().phase = Some("Failed".into())
    ));
    assert!(changed(|pod| pod.metadata.labels = None));
    assert!(changed(|pod| pod.status = None));
}

#[test]
fn plan_depends_on_local_pods_and_searched_namespaces() {
    let other = json!({"matchLabels": {"kubernetes.io/metadata.name": "other"}});
    // In order: the local web pod, the client in its namespace, the client in the other namespace.
    for (spec, expected) in [
        (json!({}), [true, false, false]),
        (
            json!({"ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "none"}}}]}]}),
            [true, true, false],
        ),
        (
            json!({"ingress": [{"from": [{"namespaceSelector": other}]}]}),
            [true, false, true],
        ),
        (
            json!({"egress": [{"to": [{"podSelector": {}}], "ports": [{"port": "none"}]}]}),
            [true, true, false],
        ),
        (json!({"egress": [{"ports": [{"port": "none"}]}]}), [true, true, true]),
    ] {
        let reach = planned(&[policy(spec.clone())]).reach;
        let found = Vec::from_iter(members(&pods()).iter().map(|pod| reach.includes(pod, "n1")));
        assert_eq!(found, expected, "{spec}");
    }
}

#[test]
fn unknown_pod_address_is_blocked_while_policies_exist() {
    let set = planned(&[policy(json!({}))]);
    assert_eq!(
        (set.networks, set.local_pods),
        (topology().networks, ["10.244.1.2".parse().unwrap()].into())
    );
    assert_eq!(planned(&[]), PolicySet::default());
    let closed = PolicySet {
        networks: topology().networks,
        ..PolicySet::default()
    };
    let text = create_if_absent(&closed, &[NftFamily::V4], &["10.96.0.10".parse().unwrap()]);
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines.first(), Some(&"create table ip keelson-policy"));
    assert_eq!(
        lines.last(),
        Some(&"add element ip keelson-policy networks { 10.244.1.0/24 }")
    );
    let at = |rule: &str| lines.iter().position(|line| line.ends_with(rule)).unwrap_or(usize::MAX);
    let (dns, unseen) = (
        "input ip daddr 10.96.0.10 meta l4proto { tcp, udp } th dport 53 accept",
        "input ip saddr @networks ip saddr != @known drop",
    );
    assert!(at(dns) < at(unseen) && at(unseen) < lines.len(), "{text}");
}

#[test]
fn policies_are_additive() {
    let from = |name: &str| {
        let mut one = NetworkPolicy::clone(&policy(
            json!({"ingress": [{"from": [{"podSelector": {"matchLabels": {"app": name}}}]}]}),
        ));
        one.metadata.name = Some(name.to_string());
        Arc::new(one)
    };
    let (a, b) = (
        planned(&[from("web"), from("client")]),
        planned(&[from("client"), from("web")]),
    );
    assert_eq!(a, b, "in whatever order");
    assert_eq!(a.pod_chains.values().next().unwrap().1.len(), 2);
}

#[test]
fn new_pod_changes_one_set_element() {
    let selecting = policy(json!({"ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "client"}}}]}]}));
    let before = plan_policies(
        std::slice::from_ref(&selecting),
        &members(&pods()),
        &namespaces(),
        &topology(),
    );
    let mut more = pods();
    more.push(pod("default", "client", "10.244.2.9", "n2"));
    let after = plan_policies(&[selecting], &members(&more), &namespaces(), &topology());
    let text = update(&before, &after, &NftFamily::ALL);
    let name = before.peers.keys().next().unwrap();
    assert_eq!(
        text,
        format!("add element ip keelson-policy {name} {{ 10.244.2.9 }}\n"),
        "one that is elsewhere"
    );
    assert_eq!(update(&after, &after, &NftFamily::ALL), "");
}

#[test]
fn namespace_limit_rejects_only_the_last_policies() {
    let rule = json!({"ports": [{"port": 1}, {"port": 3}]});
    let template = policy(json!({"ingress": vec![rule; 1500]}));
    let policies = ["a", "b", "c"].map(|name| {
        let mut policy = NetworkPolicy::clone(&template);
        policy.metadata.name = Some(name.to_owned());
        Arc::new(policy)
    });
    let expected = (
        api::ObjectKey::new("default", "c"),
        tenant_isolation::Rejection::NamespaceLimit,
    );
    assert_eq!(planned(&policies).rejected, [expected].into());
}

#[test]
fn peers_without_the_named_port_are_cheap() {
    let mut pods = members(&pods());
    pods.extend(vec![pods[2].clone(); 30_000]);
    let rule = json!({"to": [{"namespaceSelector": {}}], "ports": [{"port": "dns"}]});
    let policies = vec![policy(json!({"egress": [rule]})); 20];
    let planned = plan_policies(&policies, &pods, &namespaces(), &topology());
    assert_eq!(planned.rejected, [].into());
}

#[test]
fn undecodable_policy_isolates_only_its_namespace() {
    let mut policy = Arc::unwrap_or_clone(policy(json!({})));
    policy.spec = None;
    let pods = [
        pod("default", "any", "10.244.1.2", "n1"),
        pod("other", "web", "10.244.1.3", "n1"),
    ];
    let set = plan_policies(&[Arc::new(policy)], &members(&pods), &namespaces(), &topology());
    let address = "10.244.1.2".parse().unwrap();
    assert_eq!(
        Vec::from_iter(set.isolated.into_keys()),
        [(PolicyDirection::Ingress, address), (PolicyDirection::Egress, address)]
    );
    assert!(set.chains.is_empty());
    assert_eq!(
        Vec::from_iter(set.rejected.into_values()),
        [tenant_isolation::Rejection::Undecodable]
    );
}
