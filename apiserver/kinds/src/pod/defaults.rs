//! Defaults of a pod's spec, which are those of every pod template too. Source: `pkg/apis/core/v1/defaults.go`.

use api::At;
use api::features::Feature;
use api::quantity::Quantity;
use serde_json::{Value, json};
use types::field::{default, default_zero, each, ensure, list, number, set};

use crate::common::parse_quantity;
use crate::resource_names;

/// 0644, the mode of projected files.
const FILE_MODE: i64 = 0o644;

/// Applies defaults to a `PodSpec`.
pub(crate) fn pod_spec(spec: &mut Value) {
    if !spec.is_object() {
        return;
    }
    default_zero(spec, "dnsPolicy", "ClusterFirst");
    default_zero(spec, "restartPolicy", "Always");
    default_zero(spec, "schedulerName", "default-scheduler");
    default(spec, "terminationGracePeriodSeconds", 30);
    default(spec, "securityContext", json!({}));
    mirror_service_account(spec);
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        each(spec, list).for_each(container);
    }
    if let Some(overhead) = spec.get_mut("overhead") {
        round_up(overhead);
    }
    for v in each(spec, "volumes") {
        volume(v);
    }
}

/// Defaults that apply only to pods, never to templates.
pub(crate) fn pod_only(spec: &mut Value) {
    if !spec.is_object() {
        return;
    }
    default(spec, "enableServiceLinks", true);
    if number(spec, "/terminationGracePeriodSeconds") < 0 {
        set(spec, "terminationGracePeriodSeconds", 1);
    }
    let host_network = spec.get("hostNetwork").and_then(Value::as_bool).unwrap_or(false);
    for list in ["initContainers", "containers"] {
        for c in each(spec, list) {
            requests_from_limits(c);
            if host_network {
                host_ports(c);
            }
        }
    }
    if !Feature::PodLevelResourcesFixDefaulting.enabled() {
        pod_huge_pages(spec);
        if !super::resources::amounts(spec, "limits").is_empty() {
            pod_requests(spec);
        }
    }
}

/// Completes pod-level resources from the containers, including those that admission added.
pub(super) fn pod_level_after_admission(spec: &mut Value) {
    if Feature::PodLevelResourcesFixDefaulting.enabled() && super::resources::has_pod_level(spec) {
        pod_huge_pages(spec);
        pod_requests(spec);
        pod_limits(spec);
    }
}

/// A resource that every container limits gets their sum as its pod-level limit, but at least the pod-level request.
fn pod_limits(spec: &mut Value) {
    let requests = super::resources::amounts(spec, "requests");
    let mut sums = super::resources::aggregate(spec, "limits");
    sums.retain(|name, _| {
        let mut containers = list(spec, "/containers").iter().chain(list(spec, "/initContainers"));
        resource_names::is_pod_level(name) && containers.all(|c| c["resources"]["limits"].get(name).is_some())
    });
    for (name, sum) in sums {
        if let Some(request) = requests.get(&name)
            && let Some(limits) = spec.get_mut("resources").and_then(|r| ensure(r, "limits"))
        {
            default(limits, &name, sum.max(*request).to_string());
        }
    }
}

/// Defaults pod-level huge page limits to the containers' sum, unless the pod requests them itself.
fn pod_huge_pages(spec: &mut Value) {
    let requests = super::resources::amounts(spec, "requests");
    if requests.is_empty() && super::resources::amounts(spec, "limits").is_empty() {
        return;
    }
    let mut sums = super::resources::aggregate(spec, "limits");
    sums.retain(|name, _| resource_names::is_huge_page(name) && !requests.contains_key(name));
    for (name, sum) in &sums {
        if let Some(limits) = spec.get_mut("resources").and_then(|r| ensure(r, "limits")) {
            default(limits, name, sum.to_string());
        }
    }
}

/// Pod-level requests default to the containers' sum, or else to the limits.
fn pod_requests(spec: &mut Value) {
    let limits = super::resources::amounts(spec, "limits");
    let sums = super::resources::aggregate(spec, "requests");
    let Some(requests) = spec.get_mut("resources").and_then(|r| ensure(r, "requests")) else {
        return;
    };
    let is_pod_level = |name: &String| resource_names::is_pod_level(name);
    for (name, sum) in sums
        .iter()
        .filter(|(n, _)| is_pod_level(n) && resource_names::may_overcommit(n))
    {
        default(requests, name, sum.to_string());
    }
    for (name, limit) in limits.iter().filter(|(n, _)| is_pod_level(n)) {
        default(requests, name, limit.to_string());
    }
}

/// Rounds amounts up to thousandths.
pub(crate) fn round_up(amounts: &mut Value) {
    for (_, amount) in amounts.as_object_mut().into_iter().flatten() {
        let Some(exact) = parse_quantity(amount) else { continue };
        let rounded = Quantity::milli(exact.as_milli());
        if exact.as_milli().abs() < i64::MAX && rounded != exact {
            *amount = rounded.to_string().into();
        }
    }
}

/// `serviceAccount` is the old name of `serviceAccountName`; the two are kept equal.
fn mirror_service_account(spec: &mut Value) {
    let name = |field: &str| {
        spec.get(field)
            .and_then(Value::as_str)
            .filter(|s| !s.is_empty())
            .map(str::to_owned)
    };
    if let Some(account) = name("serviceAccountName").or_else(|| name("serviceAccount")) {
        set(spec, "serviceAccountName", account.clone());
        set(spec, "serviceAccount", account);
    }
}

fn container(c: &mut Value) {
    let policy = pull_policy(c.get("image").and_then(Value::as_str).unwrap_or_default());
    default_zero(c, "imagePullPolicy", policy);
    default_zero(c, "terminationMessagePath", "/dev/termination-log");
    default_zero(c, "terminationMessagePolicy", "File");
    default(c, "resources", json!({}));
    for which in ["/resources/limits", "/resources/requests"] {
        if let Some(amounts) = c.at_mut(which) {
            round_up(amounts);
        }
    }
    for port in each(c, "ports") {
        default_zero(port, "protocol", "TCP");
    }
    for env in each(c, "env") {
        if let Some(reference) = env.at_mut("/valueFrom/fieldRef") {
            default_zero(reference, "apiVersion", "v1");
        }
    }
    for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if let Some(p) = c.get_mut(name).filter(|p| p.is_object()) {
            probe(p);
        }
    }
    for hook in ["/lifecycle/postStart/httpGet", "/lifecycle/preStop/httpGet"] {
        if let Some(action) = c.at_mut(hook) {
            http_get(action);
        }
    }
}

fn pull_policy(image: &str) -> &'static str {
    match image_tag(image) {
        Some("latest") if is_repository(image) => "Always",
        _ => "IfNotPresent",
    }
}

/// Whether the image reference has a valid repository path. Upstream finds no tag otherwise.
fn is_repository(image: &str) -> bool {
    let name = image.split('@').next().unwrap_or(image);
    let path = match name.split_once('/') {
        Some((host, path)) if is_registry(host) => path,
        _ => name,
    };
    let is_word = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_joint = |joint: &str| matches!(joint, "." | "_" | "__") || joint.chars().all(|c| c == '-');
    let mut parts = path.strip_suffix(":latest").unwrap_or(path).split('/');
    parts.all(|part| part.starts_with(is_word) && part.ends_with(is_word) && part.split(is_word).all(is_joint))
}

/// A host name or a bracketed address, with an optional port.
fn is_registry(text: &str) -> bool {
    let is_port = |port: &str| !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit());
    let with_port = text.rsplit_once(':').filter(|(_, port)| is_port(port));
    let host = with_port.map_or(text, |(host, _)| host);
    match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => !address.is_empty() && address.bytes().all(|b| b.is_ascii_hexdigit() || b == b':'),
        None => host.split('.').all(|label| {
            let is_word = |c: char| c.is_ascii_alphanumeric();
            label.starts_with(is_word) && label.ends_with(is_word) && label.chars().all(|c| is_word(c) || c == '-')
        }),
    }
}

fn probe(p: &mut Value) {
    for (field, value) in [
        ("timeoutSeconds", 1),
        ("periodSeconds", 10),
        ("successThreshold", 1),
        ("failureThreshold", 3),
    ] {
        default_zero(p, field, value);
    }
    if let Some(action) = p.get_mut("httpGet") {
        http_get(action);
    }
    if let Some(grpc) = p.get_mut("grpc") {
        default(grpc, "service", "");
    }
}

fn http_get(action: &mut Value) {
    default_zero(action, "path", "/");
    default_zero(action, "scheme", "HTTP");
}

fn host_ports(c: &mut Value) {
    for port in each(c, "ports") {
        if let Some(number) = port.get("containerPort").and_then(Value::as_i64) {
            default_zero(port, "hostPort", number);
        }
    }
}

fn requests_from_limits(c: &mut Value) {
    let Some(limits) = c.at("/resources/limits").and_then(Value::as_object).cloned() else {
        return;
    };
    let Some(requests) = c.get_mut("resources").and_then(|r| ensure(r, "requests")) else {
        return;
    };
    for (name, limit) in limits {
        default(requests, &name, limit);
    }
}

/// The tag of an image reference: `latest` if there is neither tag nor digest, `None` if there is only a digest.
pub(crate) fn image_tag(image: &str) -> Option<&str> {
    let (name, digest) = image.split_once('@').map_or((image, None), |(n, d)| (n, Some(d)));
    let last = name.rsplit('/').next().unwrap_or(name);
    match last.split_once(':') {
        Some((_, tag)) => Some(tag),
        None if digest.is_none() => Some("latest"),
        None => None,
    }
}

fn volume(v: &mut Value) {
    if v.as_object().is_some_and(|map| map.keys().all(|key| key == "name")) {
        set(v, "emptyDir", json!({}));
    }
    for source in ["secret", "configMap", "downwardAPI", "projected"] {
        if let Some(s) = v.get_mut(source).filter(|s| s.is_object()) {
            default(s, "defaultMode", FILE_MODE);
        }
    }
    crate::claim::fill_ephemeral(v);
    plugins(v);
    if let Some(image) = v.get_mut("image").filter(|s| s.is_object()) {
        let policy = pull_policy(image.get("reference").and_then(Value::as_str).unwrap_or_default());
        default_zero(image, "pullPolicy", policy);
    }
    if let Some(downward) = v.get_mut("downwardAPI") {
        downward_items(downward);
    }
    for source in v.get_mut("projected").into_iter().flat_map(|p| each(p, "sources")) {
        if let Some(token) = source.get_mut("serviceAccountToken") {
            default(token, "expirationSeconds", 3600);
        }
        if let Some(downward) = source.get_mut("downwardAPI") {
            downward_items(downward);
        }
    }
}

/// Defaults of the volume sources shared by pods and PersistentVolumes.
pub(crate) fn plugins(holder: &mut Value) {
    if let Some(path) = holder.get_mut("hostPath").filter(|s| s.is_object()) {
        default(path, "type", "");
    }
    let texts: [(&str, &[(&str, &str)]); 4] = [
        ("iscsi", &[("iscsiInterface", "default")]),
        (
            "rbd",
            &[("pool", "rbd"), ("user", "admin"), ("keyring", "/etc/ceph/keyring")],
        ),
        (
            "azureDisk",
            &[("cachingMode", "ReadWrite"), ("kind", "Shared"), ("fsType", "ext4")],
        ),
        ("scaleIO", &[("storageMode", "ThinProvisioned"), ("fsType", "xfs")]),
    ];
    for (kind, fields) in texts {
        if let Some(source) = holder.get_mut(kind).filter(|s| s.is_object()) {
            fields
                .iter()
                .for_each(|(name, value)| default_zero(source, name, *value));
        }
    }
    if let Some(disk) = holder.get_mut("azureDisk").filter(|s| s.is_object()) {
        default(disk, "readOnly", false);
    }
}

fn downward_items(source: &mut Value) {
    for item in each(source, "items") {
        if let Some(reference) = item.get_mut("fieldRef") {
            default_zero(reference, "apiVersion", "v1");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags() {
        for (image, tag) in [
            ("busybox", Some("latest")),
            ("busybox:1.36", Some("1.36")),
            ("localhost:5000/busybox", Some("latest")),
            ("localhost:5000/a/busybox:latest", Some("latest")),
            ("busybox@sha256:abc", None),
            ("busybox:1@sha256:abc", Some("1")),
        ] {
            assert_eq!(image_tag(image), tag, "{image}");
        }
        for image in ["web", "Reg.example:5000/a__b/c--d.e:latest", "localhost/web"] {
            assert_eq!(pull_policy(image), "Always", "{image}");
        }
        for image in ["web:1", "", "a..b", "Web", "a/-b", "a b", "../a"] {
            assert_eq!(pull_policy(image), "IfNotPresent", "{image}");
        }
    }

    #[test]
    fn pod_huge_pages_are_defaulted() {
        for (own, limits) in [
            (
                json!({"limits": {"cpu": "2"}}),
                json!({"cpu": "2", "hugepages-2Mi": "4Mi"}),
            ),
            (
                json!({"limits": {"hugepages-2Mi": "8Mi"}}),
                json!({"hugepages-2Mi": "8Mi"}),
            ),
            (json!({"requests": {"hugepages-2Mi": "8Mi"}}), Value::Null),
        ] {
            let mut spec =
                json!({"resources": own, "containers": [{"resources": {"limits": {"hugepages-2Mi": "4Mi"}}}]});
            pod_huge_pages(&mut spec);
            assert_eq!(spec["resources"]["limits"], limits, "{own}");
        }
    }

    #[test]
    fn minimal_pod_is_defaulted() {
        let mut spec = json!({"containers": [{"name": "a", "image": "nginx", "ports": [{"containerPort": 80}],
            "resources": {"limits": {"cpu": "1"}}, "readinessProbe": {"httpGet": {"port": 80}}}], "volumes": [{"name": "v"}]});
        pod_spec(&mut spec);
        pod_only(&mut spec);
        let once = spec.clone();
        pod_spec(&mut spec);
        pod_only(&mut spec);
        assert_eq!(spec, once, "defaulting is idempotent");
        assert_eq!(
            spec,
            json!({
                "containers": [{"name": "a", "image": "nginx", "imagePullPolicy": "Always", "ports": [{"containerPort": 80, "protocol": "TCP"}],
                    "resources": {"limits": {"cpu": "1"}, "requests": {"cpu": "1"}},
                    "readinessProbe": {"httpGet": {"port": 80, "path": "/", "scheme": "HTTP"}, "timeoutSeconds": 1, "periodSeconds": 10, "successThreshold": 1, "failureThreshold": 3},
                    "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File"}],
                "dnsPolicy": "ClusterFirst", "restartPolicy": "Always", "schedulerName": "default-scheduler", "terminationGracePeriodSeconds": 30,
                "securityContext": {}, "enableServiceLinks": true, "volumes": [{"name": "v", "emptyDir": {}}],
            })
        );
    }
}
