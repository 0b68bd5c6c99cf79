//! Container validation: the rules common to all three container lists, and the fields forbidden in each.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use api::enums::values;
use api::features::Feature;
use api::{FieldError, WaivableRule, names};
use serde_json::Value;
use types::field::{ErrorList, FieldCursor};

use super::{env, handlers, mounts, resources, security};

pub(super) const RESTART_ALL: &str = "RestartAllContainers";
const SIDECAR_RULES: &str = "restartPolicyRules are not allowed for init containers with restart policy Always";
pub(super) const INIT_RESTART_ON_RESIZE: &str = "must not be set to 'RestartContainer' for non-sidecar initContainers";
const MAX_RESTART_RULES: usize = 20;
const MAX_EXIT_CODES: usize = 255;
/// The fields of an ephemeral container that upstream's allow list leaves out, in the order of its type.
const NOT_EPHEMERAL: [&str; 9] = [
    "ports",
    "resources",
    "resizePolicy",
    "restartPolicy",
    "restartPolicyRules",
    "livenessProbe",
    "readinessProbe",
    "startupProbe",
    "lifecycle",
];

/// The pod-level data needed to validate a container.
pub(crate) struct PodContext<'a> {
    /// The pod's valid volumes by name.
    pub volumes: &'a BTreeMap<&'a str, &'a Value>,
    /// The names of its resource claims.
    pub claims: &'a BTreeSet<&'a str>,
    /// `terminationGracePeriodSeconds`.
    pub grace: Option<i64>,
    pub restart_policy: &'a str,
    /// The pod has no user namespace of its own.
    pub host_users: bool,
}

/// Visits every container: init, regular, ephemeral.
pub(crate) fn each(spec: &FieldCursor<'_>, visit: &mut dyn FnMut(&FieldCursor<'_>)) {
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        spec.get(list).items().for_each(|c| visit(&c));
    }
}

/// Whether an init container keeps running alongside the other containers.
pub(crate) fn is_sidecar(container: &Value) -> bool {
    container.get("restartPolicy").is_some_and(|p| p == "Always")
}

/// Validates all three container lists of a pod spec.
pub(crate) fn all(spec: &FieldCursor<'_>, around: &PodContext<'_>, errors: &mut ErrorList) {
    let containers = spec.get("containers");
    if containers.is_empty() {
        containers.required(errors, "");
    }
    let mut names = HashSet::new();
    for c in containers.items() {
        common(&c, around, errors);
        unique(&c, &mut names, errors);
        handlers::lifecycle(&c.get("lifecycle"), around.grace, errors);
        handlers::probes(&c, around.grace, errors);
        restart(&c, errors);
    }
    host_ports(&containers, containers.items(), errors);
    let mut others = names.clone();
    let init = spec.get("initContainers");
    for c in init.items() {
        common(&c, around, errors);
        let rules = c.get("restartPolicyRules");
        if is_sidecar(c.value) && !rules.is_empty() && !Feature::RestartAllContainersOnContainerExits.enabled() {
            errors.for_rule(WaivableRule::FeatureGate, |errors| {
                rules.forbidden(errors, SIDECAR_RULES)
            });
        } else {
            restart(&c, errors);
        }
        unique(&c, &mut others, errors);
        host_ports(&init, std::iter::once(c), errors);
        init_only(&c, around.grace, errors);
    }
    ephemeral(spec, others, around, errors);
}

fn unique(c: &FieldCursor<'_>, seen: &mut HashSet<String>, errors: &mut ErrorList) {
    let name = c.get("name");
    let text = name.str().to_owned();
    if !text.is_empty() && !seen.insert(text) {
        name.duplicate(errors);
    }
}

fn init_only(c: &FieldCursor<'_>, grace: Option<i64>, errors: &mut ErrorList) {
    if is_sidecar(c.value) {
        handlers::lifecycle(&c.get("lifecycle"), grace, errors);
        return handlers::probes(c, grace, errors);
    }
    // Released versions accept this, so it is only a warning by default.
    if Feature::InPlacePodVerticalScalingInitContainers.enabled_explicitly() {
        errors.for_rule(WaivableRule::FeatureGate, |errors| {
            restarts_on_resize(c, &mut |policy| policy.invalid(errors, INIT_RESTART_ON_RESIZE));
        });
    }
    for name in ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"] {
        if c.get(name).exists() {
            c.get(name).forbidden(
                errors,
                "may not be set for init containers without restartPolicy=Always",
            );
        }
    }
}

/// Visits each `restartPolicy` that restarts the container on a resize.
pub(super) fn restarts_on_resize(c: &FieldCursor<'_>, visit: &mut dyn FnMut(&FieldCursor<'_>)) {
    for policy in c.get("resizePolicy").items() {
        if policy.get("restartPolicy").str() == "RestartContainer" {
            visit(&policy.get("restartPolicy"));
        }
    }
}

pub(crate) fn is_gated_error(error: &FieldError) -> bool {
    error.rule == Some(WaivableRule::FeatureGate)
        || error.field.ends_with(".action") && error.bad_value.as_ref().is_some_and(|action| action == RESTART_ALL)
}

fn ephemeral(spec: &FieldCursor<'_>, others: HashSet<String>, around: &PodContext<'_>, errors: &mut ErrorList) {
    const FORBIDDEN: &str = "cannot be set for an Ephemeral Container";
    let mut names = others.clone();
    for c in spec.get("ephemeralContainers").items() {
        common(&c, around, errors);
        no_padding(&c.get("image"), errors);
        unique(&c, &mut names, errors);
        let target = c.get("targetContainerName");
        if !target.is_empty() && !others.contains(target.str()) {
            target.not_found(errors);
        }
        for name in NOT_EPHEMERAL {
            if !c.get(name).is_empty() {
                c.get(name).forbidden(errors, FORBIDDEN);
            }
        }
        let mounts = c.get("volumeMounts");
        for mount in mounts.items() {
            for name in ["subPath", "subPathExpr"] {
                if !mount.get(name).is_empty() {
                    mount.get(name).forbidden(errors, FORBIDDEN);
                }
            }
        }
    }
}

/// Rejects whitespace around a pod's image name; templates are more lenient.
pub(crate) fn no_padding(image: &FieldCursor<'_>, errors: &mut ErrorList) {
    if image.str().trim() != image.str() {
        image.invalid(errors, "must not have leading or trailing whitespace");
    }
}

fn common(c: &FieldCursor<'_>, around: &PodContext<'_>, errors: &mut ErrorList) {
    c.get("name").required_check(errors, names::dns1123_label);
    c.require(errors, &["image"]);
    c.get("terminationMessagePolicy")
        .required_one_of(errors, &["File", "FallbackToLogsOnError"]);
    ports(&c.get("ports"), errors);
    env::variables(&c.get("env"), errors);
    env::sources(&c.get("envFrom"), errors);
    mounts::mounts(c, around, errors);
    mounts::devices(c, around, errors);
    pull_policy(&c.get("imagePullPolicy"), errors);
    resources::container(&c.get("resources"), Some(around.claims), errors);
    resources::resize_policy(&c.get("resizePolicy"), around.restart_policy, errors);
    security::container(&c.get("securityContext"), around.host_users, errors);
}

pub(crate) fn pull_policy(policy: &FieldCursor<'_>, errors: &mut ErrorList) {
    policy.required_one_of(errors, values("Container", "imagePullPolicy"));
}

/// Validates a container's own restart policy and its exception rules.
fn restart(c: &FieldCursor<'_>, errors: &mut ErrorList) {
    let policy = c.get("restartPolicy");
    let rules = c.get("restartPolicyRules");
    policy.one_of_if_set(errors, values("PodSpec", "restartPolicy"));
    if !rules.is_empty() && !policy.exists() {
        policy.required(errors, "must specify restartPolicy when restart rules are used");
    }
    rules.too_many(errors, MAX_RESTART_RULES);
    let actions: &[&str] = if Feature::RestartAllContainersOnContainerExits.enabled() {
        &["Restart", RESTART_ALL]
    } else {
        &["Restart"]
    };
    for rule in rules.items() {
        rule.get("action").one_of(errors, actions);
        let codes = rule.get("exitCodes");
        if !codes.exists() {
            codes.required(errors, "must be specified");
            continue;
        }
        codes.get("operator").one_of(errors, &["In", "NotIn"]);
        codes.get("values").too_many(errors, MAX_EXIT_CODES);
    }
}

fn ports(ports: &FieldCursor<'_>, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for port in ports.items() {
        let name = port.get("name");
        if !name.is_empty() {
            let faults = names::port_name(name.str());
            if faults.is_empty() && !seen.insert(name.str().to_owned()) {
                name.duplicate(errors);
            }
            name.invalid_all(errors, faults);
        }
        let number = port.get("containerPort");
        let host = port.get("hostPort");
        if number.number() == 0 {
            number.required(errors, "");
        } else {
            number.in_range(errors, 1, 65535);
        }
        if host.number() != 0 {
            host.in_range(errors, 1, 65535);
        }
        port.get("protocol")
            .required_one_of(errors, values("ContainerPort", "protocol"));
    }
}

/// Two containers of a pod cannot use the same host port. As upstream, error paths are indexed from the start of the
/// checked list.
fn host_ports<'a>(list: &FieldCursor<'_>, containers: impl Iterator<Item = FieldCursor<'a>>, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for (index, c) in containers.enumerate() {
        for (port_index, port) in c.get("ports").items().enumerate() {
            let number = port.get("hostPort").number();
            let shown = format!("{}/{}/{number}", port.get("protocol").str(), port.get("hostIP").str());
            if number != 0 && !seen.insert(shown.clone()) {
                let path = format!("{list}[{index}].ports[{port_index}].hostPort");
                errors.push(FieldError::duplicate(path, shown));
            }
        }
    }
}
