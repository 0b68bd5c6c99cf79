use serde_json::{Value, json};

use super::*;
use crate::testing::node;

fn read<T: serde::de::DeserializeOwned>(object: Value) -> Event<T> {
    Event::Added(Arc::new(serde_json::from_value(object).unwrap()))
}

fn gpu(name: &str, model: &str, socket: i64) -> Value {
    json!({"name": name, "attributes": {"model": {"string": model}, "socket": {"int": socket}}})
}

/// Node `a` has three devices, `b` has one.
fn devices() -> DeviceCache {
    let mut devices = DeviceCache::default();
    let pool = |name: &str| json!({"name": name, "generation": 1, "resourceSliceCount": 1});
    for (node, offered) in [
        (
            "a",
            json!([gpu("a0", "old", 0), gpu("a1", "new", 0), gpu("a2", "new", 1)]),
        ),
        ("b", json!([gpu("b0", "new", 0)])),
    ] {
        let spec = json!({"driver": "gpu.example.com", "nodeName": node, "pool": pool(node), "devices": offered});
        devices.on_slice_event(&read(json!({"metadata": {"name": node}, "spec": spec})));
    }
    let selector = |expression: &str| json!([{"cel": {"expression": expression}}]);
    for (name, selectors) in [
        ("gpu", selector("device.driver == 'gpu.example.com'")),
        ("new", selector("device.attributes['gpu.example.com'].model == 'new'")),
        (
            "broken",
            selector("device.attributes['gpu.example.com'].colour == 'red'"),
        ),
    ] {
        devices.on_class_event(&read(
            json!({"metadata": {"name": name}, "spec": {"selectors": selectors}}),
        ));
    }
    devices
}

fn exactly(name: &str, class: &str, count: i64) -> Value {
    json!({"name": name, "exactly": {"deviceClassName": class, "allocationMode": "ExactCount", "count": count}})
}

fn claim(name: &str, devices: Value) -> Event<ResourceClaim> {
    read(
        json!({"metadata": {"name": name, "namespace": "n", "uid": name, "resourceVersion": "1"}, "spec": {"devices": devices}}),
    )
}

/// The pod `n/p` with these claims.
fn pod_with(claims: Vec<PodClaimRef>) -> PodInfo {
    let mut pod = PodInfo::new(
        &serde_json::from_value(json!({"metadata": {"namespace": "n", "name": "p", "uid": "p"}})).unwrap(),
    );
    Arc::make_mut(pod.pending.as_mut().unwrap()).devices = claims;
    pod
}

/// The allocations for the ResourceClaims on a node.
fn placed(devices: &DeviceCache, names: &[&str], on: &str) -> Result<Vec<ClaimBinding>, String> {
    let pod = pod_with(
        names
            .iter()
            .map(|name| PodClaimRef::Named((*name).to_owned()))
            .collect(),
    );
    let needs = devices.pod_claims(&pod)?.expect("it has claims");
    devices.plan_bindings(&needs, &node(on).info())
}

fn format_result(steps: Result<Vec<ClaimBinding>, String>) -> Result<String, String> {
    let steps = steps?;
    let claims = steps.iter().map(|step| {
        let results = step
            .allocation
            .as_ref()
            .and_then(|it| it.devices.as_ref()?.results.as_ref());
        let results = results.into_iter().flatten();
        let results: Vec<String> = results.map(|one| format!("{}={}", one.request, one.device)).collect();
        results.join(" ")
    });
    Ok(claims.collect::<Vec<_>>().join("; "))
}

#[test]
fn allocation_backtracks_to_satisfy_all_requests() {
    let all = json!({"name": "r", "exactly": {"deviceClassName": "gpu", "allocationMode": "All"}});
    let admin =
        json!({"name": "r", "exactly": {"deviceClassName": "gpu", "allocationMode": "All", "adminAccess": true}});
    let either = json!({"name": "r", "firstAvailable": [
        {"name": "big", "deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 9},
        {"name": "small", "deviceClassName": "new", "allocationMode": "ExactCount", "count": 1},
    ]});
    let same = json!([{"matchAttribute": "gpu.example.com/socket"}]);
    let distinct = json!([{"distinctAttribute": "gpu.example.com/socket", "requests": ["r"]}]);
    for (name, request, at_a, at_b) in [
        (
            "one",
            json!({"requests": [exactly("r", "gpu", 1)]}),
            Ok("r=a0"),
            Ok("r=b0"),
        ),
        (
            "two new ones",
            json!({"requests": [exactly("r", "new", 2)]}),
            Ok("r=a1 r=a2"),
            Err("cannot allocate all claims"),
        ),
        (
            "any, and both new ones",
            json!({"requests": [exactly("any", "gpu", 1), exactly("new", "new", 2)]}),
            Ok("any=a0 new=a1 new=a2"),
            Err("cannot allocate all claims"),
        ),
        (
            "two on one socket",
            json!({"requests": [exactly("r", "gpu", 2)], "constraints": same}),
            Ok("r=a0 r=a1"),
            Err("cannot allocate all claims"),
        ),
        (
            "two on two sockets",
            json!({"requests": [exactly("r", "gpu", 2)], "constraints": distinct}),
            Ok("r=a0 r=a2"),
            Err("cannot allocate all claims"),
        ),
        ("all", json!({"requests": [all]}), Ok("r=a0 r=a1 r=a2"), Ok("r=b0")),
        (
            "a look at all",
            json!({"requests": [admin]}),
            Ok("r=a0 r=a1 r=a2"),
            Ok("r=b0"),
        ),
        (
            "what there is",
            json!({"requests": [either]}),
            Ok("r/small=a1"),
            Ok("r/small=b0"),
        ),
        (
            "more than there are",
            json!({"requests": [exactly("r", "gpu", 33)]}),
            Err("cannot allocate all claims"),
            Err("cannot allocate all claims"),
        ),
    ] {
        let mut devices = devices();
        devices.on_claim_event(&claim("c", request));
        let own = |result: Result<&str, &str>| result.map(str::to_owned).map_err(str::to_owned);
        let got = (
            format_result(placed(&devices, &["c"], "a")),
            format_result(placed(&devices, &["c"], "b")),
        );
        assert_eq!(got, (own(at_a), own(at_b)), "{name}");
    }
}

#[test]
fn device_is_allocated_only_once() {
    let mut devices = devices();
    for name in ["c", "d"] {
        devices.on_claim_event(&claim(name, json!({"requests": [exactly("r", "gpu", 1)]})));
    }
    assert_eq!(
        format_result(placed(&devices, &["c", "d"], "a")),
        Ok("r=a0; r=a1".into())
    );
    let steps = placed(&devices, &["c"], "b").unwrap();
    devices.assume(&steps);
    assert_eq!(
        format_result(placed(&devices, &["d"], "b")),
        Err("cannot allocate all claims".into())
    );
    let why = placed(&devices, &["c"], "a").unwrap_err();
    assert_eq!(why, "resource claim n/c is in the process of being allocated");

    let mut written = ResourceClaim::clone(&steps[0].claim);
    written.metadata.resource_version = Some("5".into());
    written.status.get_or_insert_default().allocation = steps[0].allocation.clone();
    devices.finish_binding(&written.key(), Some(Arc::new(written)));
    // A stale version of the claim arrives late.
    devices.on_claim_event(&claim("c", json!({"requests": [exactly("r", "gpu", 1)]})));
    assert_eq!(
        format_result(placed(&devices, &["d"], "b")),
        Err("cannot allocate all claims".into())
    );
    assert_eq!(
        format_result(placed(&devices, &["c"], "a")),
        Err("resourceclaim not available on the node".into())
    );
    assert_eq!(
        placed(&devices, &["c"], "b").unwrap()[0].allocation,
        None,
        "only the pod is missing"
    );
    let pod = pod_with(vec![PodClaimRef::Named("c".into())]);
    assert!(devices.claim_to_deallocate(&pod).is_some());

    let gone = devices.claims[&ObjectKey::new("n", "c")].claim.clone();
    devices.on_claim_event(&Event::Deleted(gone));
    assert_eq!(format_result(placed(&devices, &["d"], "b")), Ok("r=b0".into()));
}

#[test]
fn unsatisfiable_claims_report_a_reason() {
    let mut devices = devices();
    devices.on_claim_event(&claim("c", json!({"requests": [exactly("r", "none", 1)]})));
    devices.on_claim_event(&claim("broken", json!({"requests": [exactly("r", "broken", 1)]})));
    for (named, expected) in [
        (PodClaimRef::Pending, "pod \"n/p\": ResourceClaim not created yet"),
        (
            PodClaimRef::Named("absent".into()),
            "resourceclaim.resource.k8s.io \"absent\" not found",
        ),
        (
            PodClaimRef::Named("c".into()),
            "request r: device class none does not exist",
        ),
        (
            PodClaimRef::Generated("c".into()),
            "ResourceClaim n/c was not created for pod n/p (pod is not owner)",
        ),
    ] {
        let why = devices.pod_claims(&pod_with(vec![named])).unwrap_err();
        assert_eq!(why, expected);
    }
    let why = placed(&devices, &["broken"], "b").unwrap_err();
    assert_eq!(
        why,
        "class broken: selector #0 on device gpu.example.com/b/b0: CEL runtime error: no such key: colour"
    );
}

#[test]
fn allocation_includes_class_and_claim_config() {
    let mut devices = devices();
    let opaque = |value: i64| json!({"opaque": {"driver": "gpu.example.com", "parameters": {"n": value}}});
    devices.on_class_event(&read(
        json!({"metadata": {"name": "gpu"}, "spec": {"config": [opaque(1)]}}),
    ));
    let mut for_b = opaque(3);
    for_b["requests"] = json!(["b"]);
    // As many as there are requests: alternatives of one of them would be, too.
    let mut named = opaque(4);
    named["requests"] = json!(["a", "b"]);
    let requests = json!([exactly("a", "gpu", 1), exactly("b", "new", 1)]);
    devices.on_claim_event(&claim(
        "c",
        json!({"requests": requests, "config": [opaque(2), for_b, named]}),
    ));
    let steps = placed(&devices, &["c"], "a").unwrap();
    let config = steps[0]
        .allocation
        .as_ref()
        .unwrap()
        .devices
        .as_ref()
        .unwrap()
        .config
        .as_ref()
        .unwrap();
    let config: Vec<_> = config
        .iter()
        .map(|one| (one.source.as_str(), one.requests.clone().unwrap_or_default()))
        .collect();
    let expected = [
        ("FromClass", vec!["a".to_owned()]),
        ("FromClaim", vec![]),
        ("FromClaim", vec!["b".to_owned()]),
        ("FromClaim", vec!["a".to_owned(), "b".to_owned()]),
    ];
    assert_eq!(config, expected);
}

#[test]
fn conflicting_claims_hit_the_search_limit() {
    let mut devices = DeviceCache::default();
    let pool = json!({"name": "a", "generation": 1, "resourceSliceCount": 1});
    let offered: Vec<Value> = (0..64).map(|number| gpu(&format!("d{number}"), "m", number)).collect();
    let spec = json!({"driver": "gpu.example.com", "nodeName": "a", "pool": pool, "devices": offered});
    devices.on_slice_event(&read(json!({"metadata": {"name": "a"}, "spec": spec})));
    devices.on_class_event(&read(json!({"metadata": {"name": "gpu"}, "spec": {}})));
    let constraints = json!([{"matchAttribute": "gpu.example.com/socket", "requests": ["b", "c"]}]);
    let requests = json!([exactly("a", "gpu", 20), exactly("b", "gpu", 1), exactly("c", "gpu", 1)]);
    devices.on_claim_event(&claim("c", json!({"requests": requests, "constraints": constraints})));
    assert_eq!(
        placed(&devices, &["c"], "a").unwrap_err(),
        "timed out trying to allocate devices"
    );
}

/// One pool with these slices, and the class `any`.
fn pool_of(slices: Value) -> DeviceCache {
    let mut devices = DeviceCache::default();
    let slices = slices.as_array().unwrap();
    for (number, spec) in slices.iter().enumerate() {
        let mut spec = spec.clone();
        spec["driver"] = "d".into();
        spec["pool"] = json!({"name": "p", "generation": 1, "resourceSliceCount": slices.len()});
        devices.on_slice_event(&read(json!({"metadata": {"name": number.to_string()}, "spec": spec})));
    }
    devices.on_class_event(&read(json!({"metadata": {"name": "any"}, "spec": {}})));
    devices
}

/// Allocates and assumes a new claim; returns its devices, or nothing if it does not fit.
fn take(devices: &mut DeviceCache, on: &str, requests: Value) -> String {
    let name = format!("claim-{}", devices.claims.len());
    devices.on_claim_event(&claim(&name, json!({"requests": requests})));
    let steps = placed(devices, &[&name], on);
    devices.assume(steps.as_deref().unwrap_or_default());
    format_result(steps).unwrap_or_default()
}

#[test]
fn taint_rule_keeps_requests_from_a_device_unless_they_tolerate_it() {
    let mut devices = pool_of(json!([{"allNodes": true, "devices": [{"name": "x"}, {"name": "y"}, {"name": "z"}]}]));
    let rule = |device: &str, effect: &str| {
        read(
            json!({"metadata": {"name": device}, "spec": {"deviceSelector": {"device": device}, "taint": {"key": "k", "effect": effect}}}),
        )
    };
    for (device, effect) in [("x", "NoSchedule"), ("y", "NoExecute"), ("z", "None")] {
        devices.on_taint_rule_event(&rule(device, effect));
    }
    let mut tolerant = exactly("r", "any", 1);
    tolerant["exactly"]["tolerations"] = json!([{"key": "k", "operator": "Exists"}]);
    assert_eq!(take(&mut devices, "a", json!([exactly("r", "any", 1)])), "r=z");
    assert_eq!(take(&mut devices, "a", json!([tolerant])), "r=x");
    assert_eq!(take(&mut devices, "a", json!([exactly("r", "any", 1)])), "");
    devices.on_taint_rule_event(&Event::Deleted(rule("y", "NoExecute").object().clone()));
    assert_eq!(take(&mut devices, "a", json!([exactly("r", "any", 1)])), "r=y");
}

#[test]
fn partitions_share_counters_across_nodes() {
    let counters = |amount: &str| json!({"memory": {"value": amount}});
    let partition = |name: &str, node: &str, amount: &str| json!({"name": name, "nodeName": node, "consumesCounters": [{"counterSet": "gpu", "counters": counters(amount)}]});
    let partitions = [
        partition("whole", "a", "4Gi"),
        partition("left", "a", "2Gi"),
        partition("right", "a", "2Gi"),
        partition("remote", "b", "2Gi"),
    ];
    let slices = |set: &str| {
        json!([
            {"perDeviceNodeSelection": true, "sharedCounters": [{"name": set, "counters": counters("4Gi")}]},
            {"perDeviceNodeSelection": true, "devices": partitions},
        ])
    };
    let some = |count| json!([exactly("r", "any", count)]);
    assert_eq!(take(&mut pool_of(slices("gpu")), "a", some(2)), "r=left r=right");
    assert_eq!(take(&mut pool_of(slices("gpu")), "a", some(3)), "");
    assert_eq!(take(&mut pool_of(slices("misnamed")), "a", some(1)), "");
    let mut devices = pool_of(slices("gpu"));
    assert_eq!(
        ["b", "a", "a"].map(|on| take(&mut devices, on, some(1))),
        ["r=remote", "r=left", ""]
    );
    let _gate = Feature::DRAPartitionableDevices.set_for_test(false);
    assert_eq!(take(&mut pool_of(slices("gpu")), "a", some(1)), "");
}

#[test]
fn shares_of_a_device_are_limited_by_its_capacity() {
    let device = |name: &str, is_shared: bool| json!({"name": name, "allowMultipleAllocations": is_shared, "capacity": {"bandwidth": {"value": "10G"}}});
    let mut devices = pool_of(json!([{"allNodes": true, "devices": [device("shared", true), device("whole", false)]}]));
    let share = |name: &str, amount: &str| json!({"name": name, "exactly": {"deviceClassName": "any", "capacity": {"requests": {"bandwidth": amount}}}});
    assert_eq!(take(&mut devices, "a", json!([share("r", "11G")])), "");
    assert_eq!(
        take(&mut devices, "a", json!([share("r", "3G"), share("s", "3G")])),
        "r=shared s=shared"
    );

    // The watch delivers the allocation before its write returns: it still counts once.
    let key = ObjectKey::new("n", "claim-1");
    let mut written = ResourceClaim::clone(&devices.claims[&key].claim);
    written.status.get_or_insert_default().allocation = Some(devices.promised[&key].clone());
    assert_eq!(
        allocated(&written)[0].consumed_capacity.as_ref().unwrap()["bandwidth"].0,
        "3G"
    );
    let written = Arc::new(written);
    devices.on_claim_event(&Event::Added(written.clone()));
    assert_eq!(
        take(&mut devices, "a", json!([share("r", "3G"), share("s", "3G")])),
        "r=shared s=whole"
    );
    assert_eq!(take(&mut devices, "a", json!([share("r", "2G")])), "");

    devices.finish_binding(&key, Some(written.clone()));
    devices.on_claim_event(&Event::Deleted(written));
    devices.on_claim_event(&claim("last", json!({"requests": [share("r", "7G")]})));
    assert_eq!(format_result(placed(&devices, &["last"], "a")), Ok("r=shared".into()));
}

#[test]
fn device_with_binding_conditions_is_allocated_last_and_to_one_node() {
    let remote = json!({"name": "remote", "bindsToNode": true, "bindingConditions": ["Attached"], "bindingFailureConditions": ["Failed"]});
    let mut devices = pool_of(json!([{"allNodes": true, "devices": [remote, {"name": "ready"}]}]));
    let taken = [(); 2].map(|()| take(&mut devices, "a", json!([exactly("r", "any", 1)])));
    assert_eq!(taken, ["r=ready", "r=remote"]);
    let allocation = json!(devices.promised[&ObjectKey::new("n", "claim-1")]);
    assert_eq!(
        allocation["nodeSelector"]["nodeSelectorTerms"][0]["matchFields"][0]["values"],
        json!(["a"])
    );
    assert_eq!(
        allocation["devices"]["results"][0]["bindingConditions"],
        json!(["Attached"])
    );
}

#[test]
fn earlier_alternative_is_preferred() {
    let mut devices = devices();
    let some = |name: &str, count: i64| json!({"name": name, "deviceClassName": "gpu", "count": count});
    devices.on_claim_event(&claim(
        "c",
        json!({"requests": [{"name": "r", "firstAvailable": [some("two", 2), some("one", 1)]}]}),
    ));
    assert_eq!(
        ["a", "b"].map(|on| placed(&devices, &["c"], on).unwrap()[0].preference()),
        [8, 7]
    );
}

#[test]
fn extended_resource_gets_a_claim_on_nodes_without_a_device_plugin() {
    let mut devices = devices();
    for (name, year) in [("newer-b", 2026), ("newer-a", 2026), ("an-older", 2025)] {
        let metadata = json!({"name": name, "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
        devices.on_class_event(&read(
            json!({"metadata": metadata, "spec": {"extendedResourceName": "example.com/gpu"}}),
        ));
    }
    assert_eq!(devices.class_of("example.com/gpu"), Some("newer-a"));
    assert_eq!(devices.class_of("deviceclass.resource.kubernetes.io/new"), Some("new"));
    let pod = crate::testing::pod("p").request("example.com/gpu", "2").info();
    let plan = |node: NodeInfo| devices.plan_bindings(&devices.pod_claims(&pod)?.unwrap(), &node);
    assert_eq!(plan(node("b").info()), Err("cannot allocate all claims".into()));
    assert_eq!(
        plan(node("b").allocatable("example.com/gpu", "2").info()),
        Ok(Vec::new())
    );
    let steps = plan(node("a").info()).unwrap();
    assert_eq!(steps[0].mappings[0].request_name, "container-0-request-0");
    assert_eq!(
        format_result(Ok(steps.clone())).unwrap(),
        "container-0-request-0=a0 container-0-request-0=a1"
    );

    devices.on_claim_event(&Event::Added(steps[0].claim.clone()));
    assert_eq!(
        devices.pod_claims(&pod).unwrap_err(),
        "cannot schedule extended resource claim"
    );
    assert_eq!(devices.claim_to_deallocate(&pod).as_ref(), Some(&steps[0].claim));
}

#[tokio::test(start_paused = true)]
async fn search_has_one_deadline_for_all_nodes() {
    let mut devices = devices();
    devices.on_claim_event(&claim("c", json!({"requests": [exactly("r", "gpu", 1)]})));
    devices.start_deadline();
    assert!(placed(&devices, &["c"], "a").is_ok());
    tokio::time::advance(Duration::from_secs(6)).await;
    assert_eq!(
        placed(&devices, &["c"], "b").unwrap_err(),
        "timed out trying to allocate devices"
    );
    devices.clear_deadline();
    assert!(placed(&devices, &["c"], "b").is_ok());
}

#[test]
fn many_claims_do_not_overflow_the_stack() {
    let mut devices = devices();
    let spec = json!({"driver": "gpu.example.com", "nodeName": "c", "pool": {"name": "c", "generation": 1, "resourceSliceCount": 1},
        "devices": [{"name": "shared", "allowMultipleAllocations": true}]});
    devices.on_slice_event(&read(json!({"metadata": {"name": "c"}, "spec": spec})));
    let requests = Vec::from_iter((0..32).map(|index| exactly(&format!("r{index}"), "gpu", 1)));
    let names = Vec::from_iter((0..200).map(|index| format!("c{index}")));
    for name in &names {
        devices.on_claim_event(&claim(name, json!({"requests": requests})));
    }
    let names = Vec::from_iter(names.iter().map(String::as_str));
    assert_eq!(placed(&devices, &names[..16], "c").unwrap().len(), 16);
    assert_eq!(
        placed(&devices, &names, "c").unwrap_err(),
        "the pod needs more than 512 ResourceClaims or devices"
    );
}

#[test]
fn compiled_selectors_of_a_claim_fit_in_memory() {
    let selector = |index| json!({"cel": {"expression": format!(r"!device.driver.matches('\\pL{{12}}{index}')")}});
    let mut request = exactly("r", "gpu", 1);
    request["exactly"]["selectors"] = (0..200).map(selector).collect();
    let event = claim("large", json!({"requests": [request]}));
    let mut devices = devices();
    let (result, cost) = growth::measure(|| {
        devices.on_claim_event(&event);
        format_result(placed(&devices, &["large"], "b"))
    });
    assert_eq!(result.as_deref(), Ok("r=b0"));
    assert!(cost.peak_bytes < growth::MAX_PEAK_BYTES, "{cost:?}");
}
