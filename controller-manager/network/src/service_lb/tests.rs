//! Tests of address assignment and release.

use serde_json::{Value, json};

use super::*;

fn settings(pool: &str) -> LoadBalancerSettings {
    let data = json!({"data": {"services": pool, "api": "10.0.0.1"}});
    LoadBalancerSettings::read(Some(&ConfigMap::from_value(data).unwrap()))
}

/// A LoadBalancer Service with `spec` merged in.
fn service(name: &str, spec: Value) -> Service {
    let mut all = json!({"type": "LoadBalancer", "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack"});
    for (key, value) in spec.as_object().unwrap() {
        all[key] = value.clone();
    }
    let metadata = json!({"namespace": "default", "name": name, "creationTimestamp": "2026-01-01T00:00:00Z"});
    Service::from_value(json!({"metadata": metadata, "spec": all})).unwrap()
}

fn decide(service: &Service, settings: &LoadBalancerSettings, others: &[Service]) -> Option<LoadBalancerChange> {
    let others: Vec<Arc<Service>> = others.iter().cloned().map(Arc::new).collect();
    plan(
        service,
        settings,
        &unavailable_addresses(service, &others, &[], settings.api),
    )
}

fn assign(service: &Service, settings: &LoadBalancerSettings, others: &[Service]) -> Service {
    match decide(service, settings, others) {
        Some(LoadBalancerChange::Assign(written)) => *written,
        other => panic!("{other:?}"),
    }
}

fn texts(service: &Service) -> Vec<String> {
    addresses(service).iter().map(IpAddr::to_string).collect()
}

#[test]
fn each_service_gets_the_first_free_address_and_keeps_it() {
    let pool = settings("10.0.0.1-10.0.0.3");
    let one = assign(&service("one", json!({})), &pool, &[]);
    assert_eq!(texts(&one), ["10.0.0.2"], "the first is the API's");
    assert_eq!(one.metadata.finalizers.as_deref(), Some(&[FINALIZER.to_owned()][..]));
    assert_eq!(decide(&one, &pool, &[]), None);
    let two = assign(&service("two", json!({})), &pool, std::slice::from_ref(&one));
    assert_eq!(texts(&two), ["10.0.0.3"]);
    let all = [one, two];
    let Some(LoadBalancerChange::Wait(why)) = decide(&service("three", json!({})), &pool, &all) else {
        panic!("no room")
    };
    assert!(
        why.contains("every IPv4 address of the pool is in use; add addresses with: kubectl edit configmap"),
        "{why}"
    );
}

#[test]
fn requested_address_is_assigned_or_reason_reported() {
    let pool = settings("10.0.0.2-10.0.0.9");
    let wants = |ip: &str| service("web", json!({"loadBalancerIP": ip}));
    assert_eq!(texts(&assign(&wants("10.0.0.7"), &pool, &[])), ["10.0.0.7"]);
    let other = assign(&service("other", json!({})), &pool, &[]);
    for (ip, expected) in [
        ("10.0.0.2", "is in use"),
        ("10.0.0.10", "is not in the pool"),
        ("fd00::1", "does not match the Service's IP families"),
    ] {
        let Some(LoadBalancerChange::Wait(why)) = decide(&wants(ip), &pool, std::slice::from_ref(&other)) else {
            panic!("{ip}")
        };
        assert!(why.contains(expected), "{why}");
    }
}

#[test]
fn dual_stack_service_gets_addresses_per_its_family_policy() {
    let dual = |policy: &str| service("web", json!({"ipFamilies": ["IPv6", "IPv4"], "ipFamilyPolicy": policy}));
    let both = settings("10.0.0.2 fd00::/64");
    assert_eq!(
        texts(&assign(&dual("RequireDualStack"), &both, &[])),
        ["fd00::", "10.0.0.2"]
    );
    let six = settings("fd00::/64");
    assert_eq!(texts(&assign(&dual("PreferDualStack"), &six, &[])), ["fd00::"]);
    let Some(LoadBalancerChange::Wait(why)) = decide(&dual("RequireDualStack"), &six, &[]) else {
        panic!("half of it")
    };
    assert!(why.contains("no IPv4 addresses"), "{why}");
}

#[test]
fn address_is_released_when_no_longer_needed() {
    let pool = settings("10.0.0.2-10.0.0.9");
    let web = assign(&service("web", json!({})), &pool, &[]);
    let mut deleted = web.clone();
    deleted.metadata.deletion_timestamp = deleted.metadata.creation_timestamp.clone();
    let mut inner = web.clone();
    inner.spec.as_mut().unwrap().type_ = Some("ClusterIP".to_owned());
    for (service, settings) in [
        (&deleted, &pool),
        (&inner, &pool),
        (&web, &LoadBalancerSettings::default()),
    ] {
        let Some(LoadBalancerChange::Release(written)) = decide(service, settings, &[]) else {
            panic!("kept")
        };
        assert!(texts(&written).is_empty() && !has_pool_address(&written));
        assert_eq!(written.metadata.finalizers, Some(Vec::new()));
        assert!(!matches!(
            decide(&written, settings, &[]),
            Some(LoadBalancerChange::Release(_))
        ));
    }
    let moved = assign(&web, &settings("10.0.0.8-10.0.0.9"), &[]);
    assert_eq!(texts(&moved), ["10.0.0.8"], "the pool has changed");
}

#[test]
fn service_of_another_load_balancer_is_ignored() {
    let pool = settings("10.0.0.2-10.0.0.9");
    let mut foreign = service("web", json!({}));
    foreign.status = assign(&foreign, &pool, &[]).status;
    assert_eq!(decide(&foreign, &pool, &[]), None, "it has an address already");
    let classed = |class: &str| service("web", json!({"loadBalancerClass": class}));
    assert_eq!(decide(&classed("example.com/other"), &pool, &[]), None);
    assert!(decide(&classed(LOAD_BALANCER_CLASS), &pool, &[]).is_some());
    assert_eq!(
        decide(&service("web", json!({})), &LoadBalancerSettings::default(), &[]),
        None,
        "no pool"
    );
}

#[test]
fn older_of_two_services_keeps_a_shared_address() {
    let pool = settings("10.0.0.2-10.0.0.9");
    let (a, b) = (
        assign(&service("a", json!({})), &pool, &[]),
        assign(&service("b", json!({})), &pool, &[]),
    );
    assert_eq!(texts(&a), texts(&b), "neither knew of the other");
    assert_eq!(decide(&a, &pool, std::slice::from_ref(&b)), None);
    assert_eq!(texts(&assign(&b, &pool, std::slice::from_ref(&a))), ["10.0.0.3"]);
}

#[test]
fn invalid_pool_is_reported() {
    let Some(LoadBalancerChange::Wait(why)) = decide(&service("web", json!({})), &settings("10.0.0.2-x"), &[]) else {
        panic!("accepted")
    };
    assert!(
        why.starts_with("ConfigMap kube-system/load-balancing: services: expected"),
        "{why}"
    );
}

#[test]
fn only_a_freed_pool_address_wakes_waiting_services() {
    let with = |address: &str| Arc::new(assigned(&service("a", json!({})), &[address.parse().unwrap()]));
    let changed = |old, new| Event::Updated {
        old: with(old),
        new: with(new),
    };
    let external = Arc::new(service("a", json!({"externalIPs": ["10.0.0.2"]})));
    for (event, expected) in [
        (changed("192.0.2.1", "192.0.2.2"), false),
        (changed("192.0.2.1", "10.0.0.2"), false),
        (changed("10.0.0.2", "10.0.0.2"), false),
        (changed("10.0.0.2", "192.0.2.1"), true),
        (Event::Added(with("10.0.0.2")), false),
        (Event::Deleted(with("192.0.2.1")), false),
        (Event::Deleted(with("10.0.0.2")), true),
        (Event::Deleted(external), true),
    ] {
        let wakes = frees_pool_address(&event, || settings("10.0.0.1-10.0.0.3"));
        assert_eq!(wakes, expected, "{event:?}");
    }
}
