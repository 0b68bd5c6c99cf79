//! Table tests: an object or an update, and upstream's validation result.

use api::features::Feature;
use api::{At, FieldError};
use serde_json::{Value, json};
use types::field::FieldCursor;

use super::*;

/// A small pod with a part of it replaced, defaulted.
fn pod(pointer: &str, value: Value) -> Value {
    let mut pod = json!({"metadata": {"name": "p", "namespace": "default"},
        "spec": {"serviceAccountName": "default", "containers": [{"name": "a", "image": "b"}]}});
    put(&mut pod, pointer, value);
    Pod.default(&mut pod);
    pod
}

fn put(object: &mut Value, pointer: &str, value: Value) {
    let mut at = object;
    for part in pointer.split('/').skip(1) {
        at = match part.parse::<usize>() {
            Ok(index) => &mut at[index],
            Err(_) => &mut at[part],
        };
    }
    *at = value;
}

fn shown(errors: ErrorList) -> Vec<String> {
    errors.iter().map(ToString::to_string).collect()
}

fn created(pointer: &str, value: Value) -> Vec<String> {
    let mut errors = ErrorList::new();
    validate::pod_create(&FieldCursor::root("", &pod(pointer, value)), &mut errors);
    shown(errors)
}

const LABEL: &str = "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must start and end with an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?')";

#[test]
fn containers_are_validated() {
    let c = "/spec/containers";
    let cases: Vec<(&str, Value, Vec<String>)> = vec![
        (c, json!([]), vec!["spec.containers: Required value".into()]),
        (
            c,
            json!([{"name": "A", "image": ""}]),
            vec![
                format!("spec.containers[0].name: Invalid value: \"A\": {LABEL}"),
                "spec.containers[0].image: Required value".into(),
            ],
        ),
        (
            c,
            json!([{"name": "a", "image": "b"}, {"name": "a", "image": "b"}]),
            vec!["spec.containers[1].name: Duplicate value: \"a\"".into()],
        ),
        (
            c,
            json!([{"name": "a", "image": " b"}]),
            vec!["spec.containers[0].image: Invalid value: \" b\": must not have leading or trailing whitespace".into()],
        ),
        (
            c,
            json!([{"name": "a", "image": "b", "volumeMounts": [{"name": "v", "mountPath": "/x", "subPath": "/y"}]}]),
            vec![
                "spec.containers[0].volumeMounts[0].name: Not found: \"v\"".into(),
                "spec.containers[0].volumeMounts.subPath: Invalid value: \"/y\": must be a relative path".into(),
            ],
        ),
        (
            c,
            json!([{"name": "a", "image": "b", "resources": {"requests": {"cpu": "2"}, "limits": {"cpu": "1"}}, "ports": [{"containerPort": 99999}]}]),
            vec![
                "spec.containers[0].ports[0].containerPort: Invalid value: 99999: must be between 1 and 65535, inclusive".into(),
                "spec.containers[0].resources.requests: Invalid value: \"2\": must be less than or equal to cpu limit of 1".into(),
            ],
        ),
        (
            c,
            json!([{"name": "a", "image": "b", "livenessProbe": {}}]),
            vec!["spec.containers[0].livenessProbe: Required value: must specify a handler type".into()],
        ),
        (
            c,
            json!([{"name": "a", "image": "b", "readinessProbe": {"exec": {"command": ["x"]}, "terminationGracePeriodSeconds": 5}}]),
            vec!["spec.containers[0].readinessProbe.terminationGracePeriodSeconds: Invalid value: 5: must not be set for readinessProbes".into()],
        ),
        (
            c,
            json!([{"name": "a", "image": "b", "env": [{"name": "", "value": "x"}, {"name": "A", "value": "x", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}, {"name": "B", "valueFrom": {"fieldRef": {"fieldPath": "metadata.labels"}}}]}]),
            vec![
                "spec.containers[0].env[0].name: Required value".into(),
                "spec.containers[0].env[1].valueFrom: Invalid value: \"\": may not be specified when `value` is not empty".into(),
                "spec.containers[0].env[2].valueFrom.fieldRef.fieldPath: Unsupported value: \"metadata.labels\": supported values: \"metadata.name\", \"metadata.namespace\", \"metadata.uid\", \"spec.nodeName\", \"spec.serviceAccountName\", \"status.hostIP\", \"status.hostIPs\", \"status.podIP\", \"status.podIPs\"".into(),
            ],
        ),
        (
            c,
            json!([{"name": "a", "image": "b", "imagePullPolicy": "Sometimes"}]),
            vec!["spec.containers[0].imagePullPolicy: Unsupported value: \"Sometimes\": supported values: \"Always\", \"IfNotPresent\", \"Never\"".into()],
        ),
        (
            c,
            json!([{"name": "a", "image": "b", "resources": {"limits": {"hugepages-2Mi": "1Mi", "example.com/gpu": "500m"}}}]),
            vec![
                "spec.containers[0].resources.limits[example.com/gpu]: Invalid value: \"500m\": must be an integer".into(),
                "spec.containers[0].resources.limits[hugepages-2Mi]: Invalid value: \"1Mi\": 1Mi is not positive integer multiple of hugepages-2Mi".into(),
                "spec.containers[0].resources.requests[example.com/gpu]: Invalid value: \"500m\": must be an integer".into(),
                "spec.containers[0].resources.requests[hugepages-2Mi]: Invalid value: \"1Mi\": 1Mi is not positive integer multiple of hugepages-2Mi".into(),
                "spec.containers[0].resources: Forbidden: HugePages require cpu or memory".into(),
            ],
        ),
        (
            c,
            json!([{"name": "a", "image": "b", "resources": {"requests": {"gpu": "1"}}}]),
            vec![
                "spec.containers[0].resources.requests[gpu]: Invalid value: \"gpu\": must be a standard resource type or fully qualified".into(),
                "spec.containers[0].resources.requests[gpu]: Invalid value: \"gpu\": must be a standard resource for containers".into(),
            ],
        ),
        (
            c,
            json!([{"name": "a", "image": "b", "lifecycle": {"preStop": {"sleep": {"seconds": 31}}}}]),
            vec!["spec.containers[0].lifecycle.preStop.sleep: Invalid value: 31: must be non-negative and less than terminationGracePeriodSeconds (30)".into()],
        ),
        (
            "/spec/initContainers",
            json!([{"name": "i", "image": "b", "livenessProbe": {"exec": {"command": ["x"]}}}, {"name": "a", "image": "b", "restartPolicy": "Maybe"}]),
            vec![
                "spec.initContainers[0].livenessProbe: Forbidden: may not be set for init containers without restartPolicy=Always".into(),
                "spec.initContainers[1].restartPolicy: Unsupported value: \"Maybe\": supported values: \"Always\", \"Never\", \"OnFailure\"".into(),
                "spec.initContainers[1].name: Duplicate value: \"a\"".into(),
            ],
        ),
    ];
    for (pointer, value, want) in cases {
        assert_eq!(created(pointer, value.clone()), want, "{value}");
    }
}

#[test]
fn pod_specs_are_validated() {
    let cases: Vec<(&str, Value, Vec<&str>)> = vec![
        (
            "/spec/restartPolicy",
            json!("Sometimes"),
            vec![
                "spec.restartPolicy: Unsupported value: \"Sometimes\": supported values: \"Always\", \"OnFailure\", \"Never\"",
            ],
        ),
        (
            "/spec/dnsPolicy",
            json!("None"),
            vec!["spec.dnsConfig: Required value: must provide `dnsConfig` when `dnsPolicy` is None"],
        ),
        (
            "/spec/tolerations",
            json!([{"value": "x"}, {"key": "a", "operator": "In"}]),
            vec![
                "spec.tolerations[0].operator: Invalid value: \"\": operator must be Exists when `key` is empty, which means \"match all values and all keys\"",
                "spec.tolerations[1].operator: Unsupported value: \"In\": supported values: \"Equal\", \"Exists\"",
            ],
        ),
        (
            "/spec/activeDeadlineSeconds",
            json!(0),
            vec!["spec.activeDeadlineSeconds: Invalid value: 0: must be between 1 and 2147483647, inclusive"],
        ),
        (
            "/spec/hostAliases",
            json!([{"ip": "1.2.3", "hostnames": ["x"]}]),
            vec![
                "spec.hostAliases[0].ip: Invalid value: \"1.2.3\": must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)",
            ],
        ),
        (
            "/spec/topologySpreadConstraints",
            json!([{"maxSkew": 0, "whenUnsatisfiable": "No", "labelSelector": {}}]),
            vec![
                "spec.topologySpreadConstraints[0].maxSkew: Invalid value: 0: must be greater than zero",
                "spec.topologySpreadConstraints[0].topologyKey: Required value: can not be empty",
                "spec.topologySpreadConstraints[0].whenUnsatisfiable: Unsupported value: \"No\": supported values: \"DoNotSchedule\", \"ScheduleAnyway\"",
            ],
        ),
        (
            "/spec/schedulingGates",
            json!([{"name": "x/a"}, {"name": "x/a"}]),
            vec!["spec.schedulingGates[1]: Duplicate value: \"x/a\""],
        ),
        (
            "/spec/securityContext",
            json!({"runAsUser": -1, "sysctls": [{"name": "a..b", "value": "x"}], "seccompProfile": {"type": "Localhost"}}),
            vec![
                "spec.securityContext.runAsUser: Invalid value: -1: must be between 0 and 2147483647, inclusive",
                "spec.securityContext.sysctls[0].name: Invalid value: \"a..b\": must have at most 253 characters and match regex ^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$",
                "spec.securityContext.seccompProfile.localhostProfile: Required value: must be set when seccomp type is Localhost",
            ],
        ),
        (
            "/spec/affinity",
            json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": []}},
                "podAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 101, "podAffinityTerm": {"topologyKey": "a", "labelSelector": {}}}]}}),
            vec![
                "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms: Required value: must have at least one node selector term",
                "spec.affinity.podAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].weight: Invalid value: 101: must be in the range 1-100",
            ],
        ),
        (
            "/spec/volumes",
            json!([{"name": "v", "hostPath": {"path": "/a/../b"}}, {"name": "w", "configMap": {}}, {"name": "x", "emptyDir": {}, "secret": {"secretName": "s"}}]),
            vec![
                "spec.volumes[0].hostPath.path: Invalid value: \"/a/../b\": must not contain '..'",
                "spec.volumes[1].configMap.name: Required value",
                "spec.volumes[2].secret: Forbidden: may not specify more than 1 volume type",
            ],
        ),
        (
            "/spec/os",
            json!({"name": "plan9"}),
            vec!["spec.os: Unsupported value: \"plan9\": supported values: \"linux\", \"windows\""],
        ),
        (
            "/spec/ephemeralContainers",
            json!([{"name": "d", "image": "b"}]),
            vec!["spec.ephemeralContainers: Forbidden: cannot be set on create"],
        ),
        (
            "/spec/hostname",
            json!("a.b"),
            vec!["spec.hostname: Invalid value: \"a.b\": must not contain dots"],
        ),
    ];
    for (pointer, value, want) in cases {
        assert_eq!(created(pointer, value), want, "{pointer}");
    }
}

/// Fields added in 1.34 and 1.35.
#[test]
fn recent_fields_are_validated() {
    let container = |more: Value| {
        let mut container = json!({"name": "a", "image": "b"});
        more.as_object()
            .into_iter()
            .flatten()
            .for_each(|(key, value)| container[key] = value.clone());
        json!([container])
    };
    let rule = json!([{"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}]);
    let from_file = |volume: &str| {
        container(
            json!({"env": [{"name": "A", "valueFrom": {"fileKeyRef": {"volumeName": volume, "path": "../x", "key": "K"}}}]}),
        )
    };
    let whole = |spec: Value| {
        let mut base = json!({"serviceAccountName": "default", "containers": [{"name": "a", "image": "b"}]});
        spec.as_object()
            .into_iter()
            .flatten()
            .for_each(|(key, value)| base[key] = value.clone());
        base
    };
    let cases: Vec<(&str, Value, Vec<&str>)> = vec![
        (
            "/spec/containers",
            container(json!({"restartPolicyRules": rule})),
            vec![
                "spec.containers[0].restartPolicy: Required value: must specify restartPolicy when restart rules are used",
            ],
        ),
        (
            "/spec/containers",
            container(json!({"restartPolicy": "Never", "restartPolicyRules": [{"action": "RestartAllContainers"}]})),
            vec!["spec.containers[0].restartPolicyRules[0].exitCodes: Required value: must be specified"],
        ),
        (
            "/spec/initContainers",
            json!([{"name": "i", "image": "b", "restartPolicy": "Always", "restartPolicyRules": rule}]),
            vec![],
        ),
        (
            "/spec/containers",
            from_file("v"),
            vec![
                "spec.containers[0].env[0].valueFrom.fileKeyRef.path: Invalid value: \"../x\": must not contain '..'",
                "spec.containers[0].env[0].valueFrom.fileKeyRef.volumeName: Not found: \"v\"",
            ],
        ),
        (
            "/spec/containers",
            container(json!({"resizePolicy": [{"resourceName": "cpu", "restartPolicy": "Sometimes"}]})),
            vec![
                "spec.containers[0].resizePolicy: Unsupported value: \"Sometimes\": supported values: \"NotRequired\", \"RestartContainer\"",
            ],
        ),
        (
            "/spec",
            whole(json!({"hostUsers": false, "hostPID": true, "hostNetwork": true})),
            vec![
                "spec.hostNetwork: Forbidden: when `hostUsers` is false",
                "spec.HostPID: Forbidden: when `hostUsers` is false",
            ],
        ),
        (
            "/spec",
            whole(json!({"hostnameOverride": "a_b", "hostNetwork": true, "setHostnameAsFQDN": true})),
            vec![
                "spec.hostnameOverride: Forbidden: may not be specified when setHostnameAsFQDN is true",
                "spec.hostnameOverride: Forbidden: may not be specified when hostNetwork is true",
                "spec.hostnameOverride: Invalid value: \"a_b\": a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')",
            ],
        ),
        (
            "/spec/tolerations",
            json!([{"key": "a", "operator": "Lt", "value": "5"}]),
            vec![
                "spec.tolerations[0].operator: Unsupported value: \"Lt\": supported values: \"Equal\", \"Exists\", \"Lt\", \"Gt\"",
            ],
        ),
        (
            "/spec",
            whole(
                json!({"resources": {"requests": {"cpu": "1"}, "claims": []}, "containers": [{"name": "a", "image": "b", "resources": {"requests": {"cpu": "2"}}}]}),
            ),
            vec![
                "spec.resources.claims: Forbidden: claims may not be set for Resources at pod-level",
                "spec.resources.requests[cpu]: Invalid value: \"1\": must be greater than or equal to aggregate container requests of 2",
            ],
        ),
        (
            "/spec",
            whole(json!({"os": {"name": "windows"}, "resources": {"limits": {"cpu": "1"}}})),
            vec!["spec.resources: Forbidden: may not be set for a windows pod"],
        ),
    ];
    for (pointer, value, want) in cases {
        assert_eq!(created(pointer, value.clone()), want, "{value}");
    }
}

#[test]
fn legacy_fields_are_converted() {
    let mut pod = pod("/status", json!({"podIP": "10.0.0.1"}));
    assert_eq!(pod["status"]["podIPs"], json!([{"ip": "10.0.0.1"}]));
    put(
        &mut pod,
        "/status",
        json!({"podIPs": [{"ip": "10.0.0.2"}, {"ip": "fd00::2"}]}),
    );
    Pod.default(&mut pod);
    assert_eq!(pod["status"]["podIP"], "10.0.0.2");
    let key = "container.apparmor.security.beta.kubernetes.io/a";
    for (annotation, profile) in [
        ("localhost/x", json!({"type": "Localhost", "localhostProfile": "x"})),
        ("unconfined", json!({"type": "Unconfined"})),
        ("localhost/", Value::Null),
    ] {
        let mut pod = pod.clone();
        put(&mut pod, "/metadata/annotations", json!({key: annotation}));
        annotations::copy_app_armor_to_fields(&mut pod);
        let found = pod.at("/spec/containers/0/securityContext/appArmorProfile");
        assert_eq!(found.cloned().unwrap_or_default(), profile, "{annotation}");
    }
}

#[test]
fn most_fields_of_running_pod_are_immutable() {
    let old = pod("/spec/tolerations", json!([{"key": "a", "operator": "Exists"}]));
    let changed = |pointer: &str, value: Value| {
        let mut new = old.clone();
        put(&mut new, pointer, value);
        let mut errors = ErrorList::new();
        update::pod(&FieldCursor::root("", &new), &old, &mut errors);
        shown(errors)
    };
    let no_errors = Vec::<String>::new();
    assert_eq!(changed("/spec/containers/0/image", json!("b:2")), no_errors);
    assert_eq!(changed("/spec/activeDeadlineSeconds", json!(5)), no_errors);
    let more = json!([{"key": "a", "operator": "Exists"}, {"key": "b", "operator": "Exists"}]);
    assert_eq!(changed("/spec/tolerations", more), no_errors);
    assert_eq!(
        changed("/spec/tolerations", json!([])),
        ["spec.tolerations: Forbidden: existing toleration can not be modified except its tolerationSeconds"]
    );
    assert_eq!(
        changed("/spec/nodeName", json!("n")),
        [
            "spec: Forbidden: pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)"
        ]
    );
    assert_eq!(
        changed("/spec/containers", json!([])),
        [
            "spec.containers: Required value",
            "spec.containers: Forbidden: pod updates may not add or remove containers"
        ]
    );
    assert_eq!(
        changed("/spec/schedulingGates", json!([{"name": "x/y"}])),
        ["spec.schedulingGates[0].name: Forbidden: only deletion is allowed, but found new scheduling gate 'x/y'"]
    );
    assert_eq!(
        changed("/metadata/annotations", json!({"kubernetes.io/config.mirror": "x"}))[1],
        "metadata.annotations[kubernetes.io/config.mirror]: Forbidden: may not add mirror pod annotation"
    );
}

#[test]
fn gated_pod_may_only_narrow_node_selection() {
    let mut old = pod("/spec/schedulingGates", json!([{"name": "x/y"}]));
    put(&mut old, "/spec/nodeSelector", json!({"a": "1"}));
    let changed = |value: Value| {
        let mut new = old.clone();
        put(&mut new, "/spec/nodeSelector", value);
        let mut errors = ErrorList::new();
        update::pod(&FieldCursor::root("", &new), &old, &mut errors);
        shown(errors)
    };
    assert_eq!(changed(json!({"a": "1", "b": "2"})), Vec::<String>::new());
    assert_eq!(
        changed(json!({"b": "2"})),
        [
            "spec.nodeSelector: Invalid value: {\"b\":\"2\"}: only additions to spec.nodeSelector are allowed (no mutations or deletions)"
        ]
    );
}

#[test]
fn resizing() {
    let mut old = pod(
        "/spec/containers/0/resources",
        json!({"requests": {"cpu": "1", "memory": "1Gi"}}),
    );
    put(&mut old, "/status/qosClass", json!("Burstable"));
    let resized = |resources: Value| {
        let mut new = old.clone();
        put(&mut new, "/spec/containers/0/resources", resources);
        let mut errors = ErrorList::new();
        resize::validate(&FieldCursor::root("", &new), &old, &mut errors);
        shown(errors)
    };
    assert_eq!(
        resized(json!({"requests": {"cpu": "2", "memory": "1Gi"}})),
        Vec::<String>::new()
    );
    assert_eq!(
        resized(json!({"requests": {"cpu": "2"}})),
        ["spec.containers[0].resources.requests: Forbidden: resource requests cannot be removed"]
    );
    assert_eq!(
        resized(json!({"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"cpu": "1", "memory": "1Gi"}})),
        ["spec: Invalid value: \"Burstable\": Pod QOS Class may not change as a result of resizing"]
    );
    assert_eq!(
        resized(json!({"requests": {"cpu": "1", "memory": "1Gi", "ephemeral-storage": "1Gi"}})),
        ["spec: Forbidden: only cpu and memory resources are mutable"]
    );
}

#[test]
fn terminated_containers_stay_terminated() {
    let ended = json!([{"name": "a", "state": {"terminated": {"exitCode": 0}}}]);
    let runs = json!([{"name": "a", "state": {"running": {}}}]);
    let change = |policy: &str| {
        let mut old = pod("/spec/restartPolicy", json!(policy));
        put(
            &mut old,
            "/status",
            json!({"containerStatuses": ended, "qosClass": "BestEffort"}),
        );
        let mut new = old.clone();
        put(&mut new, "/status/containerStatuses", runs.clone());
        let mut errors = ErrorList::new();
        status::update(&FieldCursor::root("", &new), &old, &mut errors);
        shown(errors)
    };
    assert_eq!(change("Always"), Vec::<String>::new());
    for policy in ["Never", "OnFailure"] {
        assert_eq!(
            change(policy),
            ["status.containerStatuses[0].state: Forbidden: may not be transitioned to non-terminated state"]
        );
    }
}

#[test]
fn restart_rules_allow_leaving_terminated_state() {
    let rules = json!([{"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}]);
    let old = |code: i64| {
        let container = json!([{"name": "a", "image": "b", "restartPolicy": "Never", "restartPolicyRules": rules}]);
        let mut old = pod("/spec/containers", container);
        let ended = json!([{"name": "a", "state": {"terminated": {"exitCode": code}}}]);
        put(
            &mut old,
            "/status",
            json!({"containerStatuses": ended, "qosClass": "BestEffort"}),
        );
        old
    };
    for (code, is_valid) in [(42, true), (1, false)] {
        let old = old(code);
        let mut new = old.clone();
        put(&mut new, "/status/containerStatuses/0/state", json!({"running": {}}));
        let mut errors = ErrorList::new();
        status::update(&FieldCursor::root("", &new), &old, &mut errors);
        assert_eq!(errors.is_empty(), is_valid, "{code}");
    }
    let mut bound = old(1);
    put(&mut bound, "/spec/nodeName", json!("n"));
    let mut new = bound.clone();
    put(&mut new, "/status/nominatedNodeName", json!("m"));
    put(&mut new, "/status/observedGeneration", json!(-1));
    put(
        &mut new,
        "/status/conditions",
        json!([{"type": "a b", "observedGeneration": -1}]),
    );
    let mut errors = ErrorList::new();
    status::update(&FieldCursor::root("", &new), &bound, &mut errors);
    let found: Vec<String> = shown(errors)
        .into_iter()
        .map(|e| e.split(": ").take(2).collect::<Vec<_>>().join(": "))
        .collect();
    assert_eq!(
        found,
        [
            "status.conditions[0].observedGeneration: Invalid value",
            "status.conditions[0].Type: Invalid value",
            "status.nominatedNodeName: Forbidden",
            "status.observedGeneration: Invalid value",
        ]
    );
}

#[test]
fn questionable_pods_get_warnings() {
    let warned = |pointer: &str, value: Value| Pod.warnings(&pod(pointer, value), None);
    assert_eq!(
        warned(
            "/spec/containers/0/env",
            json!([{"name": "A", "value": "x"}, {"name": "A", "value": "y"}])
        ),
        ["spec.containers[0].env[1]: hides previous definition of \"A\", which may be dropped when using apply"]
    );
    assert_eq!(
        warned(
            "/spec/containers/0/ports",
            json!([{"containerPort": 80}, {"containerPort": 80}])
        ),
        ["spec.containers[0].ports[1]: duplicate port definition with spec.containers[0].ports[0]"]
    );
    assert_eq!(
        warned(
            "/spec/containers/0/ports",
            json!([{"containerPort": 80, "name": "x"}, {"containerPort": 81, "name": "x"}])
        ),
        [
            "spec.containers[0].ports[1]: duplicate port name \"x\" with spec.containers[0].ports[0], services and probes that select ports by name will use spec.containers[0].ports[0]"
        ]
    );
    let items = json!([{"key": "a", "path": "d"}, {"key": "b", "path": "d/e"}]);
    assert_eq!(
        warned(
            "/spec/volumes",
            json!([{"name": "v", "configMap": {"name": "m", "items": items}}])
        ),
        ["volume \"v\" (ConfigMap \"m\"): overlapping paths: \"d/e\" with \"d\""]
    );
    let sources = json!([{"secret": {"name": "s", "items": [{"key": "a", "path": "token"}]}}, {"serviceAccountToken": {"path": "token"}}, {}]);
    assert_eq!(
        warned(
            "/spec/volumes",
            json!([{"name": "v", "projected": {"sources": sources}}])
        ),
        [
            "volume \"v\" (Projected) has no sources provided",
            "volume \"v\" (Projected): overlapping paths: \"token\" (ServiceAccountToken) with \"token\" (Secret \"s\")",
        ]
    );
    assert_eq!(
        warned("/spec/nodeSelector", json!({"beta.kubernetes.io/os": "linux"})),
        ["spec.nodeSelector[beta.kubernetes.io/os]: deprecated since v1.14; use \"kubernetes.io/os\" instead"]
    );
    assert_eq!(
        warned("/spec/containers/0/resources", json!({"limits": {"memory": "1500m"}})),
        [
            "spec.containers[0].resources.limits[memory]: fractional byte value \"1500m\" is invalid, must be an integer",
            "spec.containers[0].resources.requests[memory]: fractional byte value \"1500m\" is invalid, must be an integer"
        ]
    );
}

#[test]
fn qos_class_is_computed() {
    let class = |requests: Value, limits: Value| {
        qos_class(&json!({"spec": {"containers": [{"resources": {"requests": requests, "limits": limits}}]}}))
    };
    let both = json!({"cpu": "1", "memory": "1Gi"});
    assert_eq!(class(json!({}), json!({})), "BestEffort");
    assert_eq!(class(both.clone(), both.clone()), "Guaranteed");
    assert_eq!(class(json!({"cpu": "500m", "memory": "1Gi"}), both), "Burstable");
    assert_eq!(class(json!({"cpu": "1"}), json!({})), "Burstable");
}

#[test]
fn label_keys_are_merged_into_selector() {
    let mut pod = json!({"metadata": {"labels": {"v": "1"}}, "spec": {"topologySpreadConstraints": [{"labelSelector": {}, "matchLabelKeys": ["v", "w"]}]}});
    merge_label_keys(&mut pod);
    assert_eq!(
        pod["spec"]["topologySpreadConstraints"][0]["labelSelector"],
        json!({"matchExpressions": [{"key": "v", "operator": "In", "values": ["1"]}]})
    );
}

fn fields(errors: &[FieldError]) -> Vec<&str> {
    errors.iter().map(|error| error.field.as_str()).collect()
}

#[test]
fn certificate_projections_are_validated() {
    let bundle = |source: Value| json!({"clusterTrustBundle": source});
    let certificate = |signer: &str, seconds: i64| json!({"podCertificate": {"signerName": signer, "keyType": "ED25519", "keyPath": "k", "maxExpirationSeconds": seconds}});
    for (source, expected) in [
        (bundle(json!({"name": "a.example:s:one", "path": "p"})), None),
        (
            bundle(json!({"signerName": "a.example/s", "labelSelector": {}, "path": "p"})),
            None,
        ),
        (bundle(json!({"path": "p"})), Some("either name or signerName")),
        (
            bundle(json!({"name": "a", "path": "../p"})),
            Some("must not contain '..'"),
        ),
        (certificate("a.example/s", 90_000), None),
        (certificate("kubernetes.io/s", 90_000), Some("must be <= 86400")),
        (certificate("a.example/s", 60), Some("must be >= 3600")),
    ] {
        let found = created(
            "/spec/volumes",
            json!([{"name": "v", "projected": {"sources": [source]}}]),
        );
        assert_eq!(found.is_empty(), expected.is_none(), "{source}: {found:?}");
        assert!(
            found.concat().contains(expected.unwrap_or_default()),
            "{source}: {found:?}"
        );
    }
}

#[test]
fn device_health_names_a_resource_of_the_container() {
    let spec = json!({"containers": [{"name": "a", "resources": {"requests": {"a.example/gpu": "1"}, "claims": [{"name": "c"}]}}]});
    let field_path = "status.containerStatuses[0].allocatedResourcesStatus[0]";
    for (name, health, expected) in [
        ("a.example/gpu", "Healthy", None),
        ("claim:c", "Unknown", None),
        ("claim:d", "Healthy", Some("name")),
        ("a.example/tpu", "Healthy", Some("name")),
        ("claim:c", "Fine", Some("resources[0].health")),
    ] {
        let resource = json!({"name": name, "resources": [{"resourceID": "1", "health": health}]});
        let status = json!({"containerStatuses": [{"name": "a", "allocatedResourcesStatus": [resource]}]});
        let mut errors = ErrorList::new();
        device_status::validate(&FieldCursor::root("status", &status), &spec, &mut errors);
        assert_eq!(
            fields(&errors),
            expected.map(|field| format!("{field_path}.{field}")).as_slice()
        );
    }
}

#[test]
fn pod_and_init_containers_can_be_resized() {
    let cpu = |amount: &str| json!({"requests": {"cpu": amount}});
    let mut old = pod(
        "/spec/initContainers",
        json!([{"name": "i", "image": "b", "resources": cpu("1")}]),
    );
    put(&mut old, "/spec/resources", cpu("4"));
    let resize = |pointer: &str, value: Value| {
        let (mut new, mut errors) = (old.clone(), ErrorList::new());
        put(&mut new, pointer, value);
        resize::prepare(&mut new, &old);
        resize::validate(&FieldCursor::root("", &new), &old, &mut errors);
        (new, errors)
    };
    for (pointer, gate) in [
        ("/spec/resources", Feature::InPlacePodLevelResourcesVerticalScaling),
        (
            "/spec/initContainers/0/resources",
            Feature::InPlacePodVerticalScalingInitContainers,
        ),
    ] {
        let (new, errors) = resize(pointer, cpu("2"));
        assert_eq!((new.at(pointer), shown(errors)), (Some(&cpu("2")), Vec::new()));
        let _gate = gate.set_for_test(false);
        assert!(!resize(pointer, cpu("2")).1.is_empty(), "{pointer}");
    }
    let (_, errors) = resize("/spec/initContainers/0/resources", json!({}));
    assert_eq!(fields(&errors), ["spec.initContainers[0].resources.requests"]);
    let (_, errors) = resize("/spec/containers/0/name", json!("other"));
    assert_eq!(
        shown(errors),
        ["spec.containers[0].name: Forbidden: containers may not be renamed or reordered on resize"]
    );
    let (_, errors) = resize("/spec/initContainers", json!([]));
    assert!(errors.is_empty());
    let mut added = old["spec"]["initContainers"][0].clone();
    added["name"] = "j".into();
    let (_, errors) = resize("/spec/initContainers", json!([old["spec"]["initContainers"][0], added]));
    assert_eq!(
        shown(errors),
        ["spec.initContainers: Forbidden: initContainers may not be added or removed on resize"]
    );
}

#[test]
fn pod_level_resources_are_completed_from_the_containers() {
    let container = json!({"resources": {"requests": {"cpu": "1"}, "limits": {"cpu": "2"}}});
    let mut spec = json!({"resources": {"limits": {"memory": "1Gi"}}, "containers": [container, container]});
    defaults::pod_level_after_admission(&mut spec);
    assert_eq!(
        spec["resources"],
        json!({"requests": {"cpu": "2", "memory": "1Gi"}, "limits": {"cpu": "4", "memory": "1Gi"}})
    );
}
