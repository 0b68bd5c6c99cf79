//! Validation of a pod's spec as a whole, shared by pods and every pod template. Containers, volumes, scheduling and
//! security are in separate files. Source: `pkg/apis/core/validation/validation.go`.

use api::names;
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor};

use super::containers::{self, PodContext};
use super::{annotations, env, os, placement, resources, security, volumes};
use crate::common::labels;
use crate::ip;

/// The object that a pod spec belongs to.
#[derive(Clone, Copy)]
pub(crate) struct PodSpecOwner<'a> {
    /// True for a pod, false for a template.
    pub is_pod: bool,
    /// The mirror pod of a static pod.
    pub is_static: bool,
    /// The pod's name; empty for templates.
    pub name: &'a str,
}

/// A template, whose pods have no name yet.
pub(crate) const TEMPLATE: PodSpecOwner<'_> = PodSpecOwner {
    is_pod: false,
    is_static: false,
    name: "",
};

const MAX_NAMESERVERS: usize = 3;
const MAX_SEARCH_PATHS: usize = 32;
const MAX_SEARCH_LIST_CHARS: usize = 2048;

/// Validates the metadata and spec of a pod, for any operation.
pub(crate) fn pod(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    let metadata = root.get("metadata");
    let spec = root.get("spec");
    let owner = PodSpecOwner {
        is_pod: true,
        is_static: metadata.value["annotations"].get(annotations::MIRROR).is_some(),
        name: metadata.get("name").str(),
    };
    annotations::pod(&metadata.get("annotations"), &spec, errors);
    pod_spec(&spec, owner, errors);
    if spec.get("serviceAccountName").is_empty() {
        no_tokens(&spec.get("volumes"), errors);
    }
    for list in ["containers", "initContainers"] {
        for c in spec.get(list).items() {
            containers::no_padding(&c.get("image"), errors);
        }
    }
}

/// Without a service account there is no token to project.
fn no_tokens(volumes: &FieldCursor<'_>, errors: &mut ErrorList) {
    for volume in volumes.items() {
        let projected = volume.get("projected");
        for source in projected.get("sources").items() {
            let token = source.get("serviceAccountToken");
            if token.exists() {
                token.forbidden(errors, "must not be specified when serviceAccountName is not set");
            }
        }
    }
}

pub(crate) fn pod_create(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    pod(root, errors);
    let spec = root.get("spec");
    let ephemeral = spec.get("ephemeralContainers");
    if !ephemeral.is_empty() {
        ephemeral.forbidden(errors, "cannot be set on create");
    }
    if !spec.get("schedulingGates").is_empty() && !spec.get("nodeName").is_empty() {
        spec.get("nodeName")
            .forbidden(errors, "cannot be set until all schedulingGates have been cleared");
    }
    let metadata = root.get("metadata");
    annotations::match_fields(&metadata.get("annotations"), &spec, errors);
}

/// Validates a workload's pod template.
pub(crate) fn template(template: &FieldCursor<'_>, errors: &mut ErrorList) {
    let metadata = template.get("metadata");
    let spec = template.get("spec");
    // Upstream leaves `metadata` out of these paths.
    let labels_path = format!("{template}.labels");
    let path = format!("{template}.annotations");
    labels(&FieldCursor::root(&labels_path, metadata.get("labels").value), errors);
    let notes = FieldCursor::root(&path, metadata.get("annotations").value);
    annotations::keys(&notes, errors);
    annotations::pod(&notes, &spec, errors);
    pod_spec(&spec, TEMPLATE, errors);
    annotations::match_fields(&notes, &spec, errors);
    let ephemeral = spec.get("ephemeralContainers");
    if !ephemeral.is_empty() {
        ephemeral.forbidden(errors, "ephemeral containers not allowed in pod template");
    }
}

/// Validates a `PodSpec`.
pub(crate) fn pod_spec(spec: &FieldCursor<'_>, owner: PodSpecOwner<'_>, errors: &mut ErrorList) {
    let grace = spec.get("terminationGracePeriodSeconds");
    if !grace.exists() {
        grace.required(errors, "");
    }
    let restart = spec.get("restartPolicy");
    let volumes = volumes::volumes(&spec.get("volumes"), owner, errors);
    let claims = resources::pod_claims(&spec.get("resourceClaims"), owner.is_static, errors);
    let around = PodContext {
        volumes: &volumes,
        claims: &claims,
        grace: grace.int(),
        restart_policy: restart.str(),
        host_users: spec.get("hostUsers").value != &Value::Bool(false),
    };
    containers::all(spec, &around, errors);
    resources::pod_level(spec, &claims, errors);
    host_network_ports(spec, owner, errors);
    restart.required_one_of(errors, &["Always", "OnFailure", "Never"]);
    spec.get("dnsPolicy")
        .required_one_of(errors, &["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"]);
    labels(&spec.get("nodeSelector"), errors);
    security::pod(spec, errors);
    placement::affinity(&spec.get("affinity"), errors);
    dns_config(spec, errors);
    gates(spec, errors);
    placement::spread(&spec.get("topologySpreadConstraints"), owner.is_pod, errors);
    os::host_process(spec, errors);
    security::host_users(spec, errors);
    host_name_override(spec, errors);
    simple_fields(spec, errors);
    resources::overhead(&spec.get("overhead"), errors);
    os::validate(spec, errors);
    env::files(spec, errors);
}

fn simple_fields(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    spec.get("serviceAccountName")
        .check_if_set(errors, names::dns1123_subdomain);
    spec.get("nodeName").check_if_set(errors, names::dns1123_subdomain);
    spec.get("activeDeadlineSeconds")
        .in_range_if_set(errors, 1, i64::from(i32::MAX));
    spec.get("hostname").check_if_set(errors, names::dns1123_label);
    spec.get("subdomain").check_if_set(errors, names::dns1123_label);
    for toleration in spec.get("tolerations").items() {
        placement::toleration(&toleration, errors);
    }
    for alias in spec.get("hostAliases").items() {
        ip::ip(&alias.get("ip"), errors);
        for host in alias.get("hostnames").items() {
            host.check(errors, names::dns1123_subdomain);
        }
    }
    spec.get("priorityClassName")
        .check_if_set(errors, names::dns1123_subdomain);
    let runtime = spec.get("runtimeClassName");
    if runtime.exists() {
        runtime.check(errors, names::dns1123_subdomain);
    }
    let preemption = spec.get("preemptionPolicy");
    if preemption.exists() {
        preemption.required_one_of(errors, &["PreemptLowerPriority", "Never"]);
    }
}

/// `hostnameOverride` must be a valid Linux host name, and excludes `hostNetwork` and `setHostnameAsFQDN`.
fn host_name_override(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    const MAX_LENGTH: usize = 64;
    let name = spec.get("hostnameOverride");
    if !name.exists() {
        return;
    }
    for other in ["setHostnameAsFQDN", "hostNetwork"] {
        if spec.get(other).bool() {
            name.forbidden(errors, &format!("may not be specified when {other} is true"));
        }
    }
    if name.str().len() > MAX_LENGTH {
        name.too_long(errors, MAX_LENGTH);
    }
    name.check(errors, names::dns1123_subdomain);
}

/// With `hostNetwork`, `hostPort` must equal `containerPort`.
fn host_network_ports(spec: &FieldCursor<'_>, owner: PodSpecOwner<'_>, errors: &mut ErrorList) {
    if !spec.get("hostNetwork").bool() {
        return;
    }
    let containers = spec.get("containers");
    for c in containers.items() {
        let ports = c.get("ports");
        for port in ports.items() {
            let host = port.get("hostPort");
            if (owner.is_pod || host.number() != 0) && host.number() != port.get("containerPort").number() {
                host.invalid_as(
                    errors,
                    host.number(),
                    "must match `containerPort` when `hostNetwork` is true",
                );
            }
        }
    }
}

fn dns_config(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let config = spec.get("dnsConfig");
    let servers = config.get("nameservers");
    let searches = config.get("searches");
    let options = config.get("options");
    if spec.get("dnsPolicy").str() == "None" {
        if !config.exists() {
            return config.required(errors, "must provide `dnsConfig` when `dnsPolicy` is None");
        }
        if servers.is_empty() {
            return servers.required(
                errors,
                "must provide at least one DNS nameserver when `dnsPolicy` is None",
            );
        }
    }
    if servers.len() > MAX_NAMESERVERS {
        servers.invalid(errors, format!("must not have more than {MAX_NAMESERVERS} nameservers"));
    }
    servers.items().for_each(|server| ip::ip(&server, errors));
    if searches.len() > MAX_SEARCH_PATHS {
        searches.invalid(
            errors,
            format!("must not have more than {MAX_SEARCH_PATHS} search paths"),
        );
    }
    let length: usize = searches.items().map(|s| s.str().len() + 1).sum();
    if length > MAX_SEARCH_LIST_CHARS + 1 {
        searches.invalid(
            errors,
            format!("must not have more than {MAX_SEARCH_LIST_CHARS} characters (including spaces) in the search list"),
        );
    }
    for search in searches.items().filter(|s| s.str() != ".") {
        let bare = json!(search.str().strip_suffix('.').unwrap_or(search.str()));
        search
            .with_value(&bare)
            .check(errors, names::dns1123_subdomain_with_underscore);
    }
    for option in options.items().filter(|o| o.get("name").is_empty()) {
        option.required(errors, "must not be empty");
    }
}

fn gates(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let readiness = spec.get("readinessGates");
    let scheduling = spec.get("schedulingGates");
    for gate in readiness.items() {
        gate.get("conditionType").check(errors, names::qualified_name);
    }
    let mut seen = std::collections::HashSet::new();
    for gate in scheduling.items() {
        let name = json!(gate.get("name").str());
        gate.with_value(&name).check(errors, names::qualified_name);
        if !seen.insert(name.to_string()) {
            gate.duplicate_of(errors, name, "");
        }
    }
}
