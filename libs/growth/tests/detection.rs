//! Growth tests find each kind of fault, and pass linear code.

use std::collections::BTreeSet;

use growth::Growth;
use serde_json::{Value, json};

fn pod() -> Growth {
    Growth::new(json!({"apiVersion": "v1", "kind": "Pod", "spec": {
        "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "c", "image": "i", "env": [{"name": "A"}]}],
    }}))
    .draws(0)
}

fn variables(pod: &Value) -> Vec<String> {
    let variables = pod["spec"]["containers"][0]["env"].as_array().unwrap();
    variables.iter().map(|variable| variable["name"].to_string()).collect()
}

#[test]
fn sorting_passes() {
    pod().draws(12).check_with(|pod| variables(&pod), BTreeSet::from_iter);
}

#[test]
#[should_panic(expected = "steps grew")]
fn quadratic_search_without_allocations_fails() {
    pod().check_with(
        |pod| variables(&pod),
        |names| names.iter().all(|name| names.contains(name)),
    );
}

#[test]
#[should_panic(expected = "\n/spec/containers/0/env/0 (distinct) x2000 and example.com/a x2000,")]
fn product_is_reduced_to_its_two_dimensions() {
    pod().annotation("example.com/a", |n| "a".repeat(n)).check_with(
        |pod| variables(&pod).len() * pod["metadata"]["annotations"]["example.com/a"].to_string().len(),
        |product| growth::step(product as u64),
    );
}

#[test]
#[should_panic(expected = "peak memory is 190 MiB")]
fn memory_in_proportion_to_a_count_fails() {
    pod().check(|pod: &api::core::v1::Pod| {
        let count = pod.spec.as_ref().unwrap().termination_grace_period_seconds.unwrap();
        Vec::<u8>::with_capacity(count as usize)
    });
}

#[test]
#[should_panic(expected = "panicked (KEELSON_SEED=")]
fn fields_that_the_seed_lacks_are_grown() {
    Growth::new(json!({"apiVersion": "v1", "kind": "ConfigMap"}))
        .draws(30)
        .check(|map: &api::core::v1::ConfigMap| assert!(map.metadata.owner_references.iter().flatten().count() < 100));
}

#[test]
fn custom_resources_grow_to_the_limits_of_their_schema() {
    let route = json!({"apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute", "spec": {"hostnames": ["a.example"]}});
    let mut peak = 0;
    Growth::new(route).check_with(
        |route| route["spec"]["hostnames"].as_array().unwrap().len(),
        |hostnames| peak = peak.max(hostnames),
    );
    assert!((15..=16).contains(&peak), "{peak}");
}
