//! Validation of probes and lifecycle hooks.

use api::enums::values;
use api::names;
use types::field::{ErrorList, FieldCursor, port_number, port_number_or_name};

const PROBE: &[&str] = &["exec", "httpGet", "tcpSocket", "grpc"];
const HOOK: &[&str] = &["exec", "httpGet", "tcpSocket", "sleep"];
/// Validates a container's optional lifecycle hooks.
pub(crate) fn lifecycle(lifecycle: &FieldCursor<'_>, grace: Option<i64>, errors: &mut ErrorList) {
    for name in ["postStart", "preStop"] {
        let hook = lifecycle.get(name);
        if hook.exists() {
            handler(&hook, HOOK, grace, errors);
        }
    }
}

/// Validates all three probes of a container.
pub(crate) fn probes(container: &FieldCursor<'_>, grace: Option<i64>, errors: &mut ErrorList) {
    for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
        let probe = container.get(name);
        if !probe.exists() {
            continue;
        }
        timing(&probe, grace, errors);
        let period = probe.get("terminationGracePeriodSeconds");
        let success = probe.get("successThreshold");
        if name == "readinessProbe" {
            if period.exists() {
                period.invalid(errors, "must not be set for readinessProbes");
            }
        } else if success.number() != 1 {
            success.invalid_as(errors, success.number(), "must be 1");
        }
    }
}

fn timing(probe: &FieldCursor<'_>, grace: Option<i64>, errors: &mut ErrorList) {
    handler(probe, PROBE, grace, errors);
    for name in [
        "initialDelaySeconds",
        "timeoutSeconds",
        "periodSeconds",
        "successThreshold",
        "failureThreshold",
    ] {
        probe.get(name).non_negative(errors);
    }
    let period = probe.get("terminationGracePeriodSeconds");
    if period.int().is_some_and(|n| n <= 0) {
        period.invalid(errors, "must be greater than 0");
    }
}

fn handler(handler: &FieldCursor<'_>, kinds: &[&str], grace: Option<i64>, errors: &mut ErrorList) {
    let mut found = false;
    for kind in kinds {
        let action = handler.get(kind);
        if !action.exists() {
            continue;
        }
        if found {
            action.forbidden(errors, "may not specify more than 1 handler type");
            continue;
        }
        found = true;
        match *kind {
            "exec" => action.require(errors, &["command"]),
            "httpGet" => http_get(&action, errors),
            "tcpSocket" => port_number_or_name(&action.get("port"), errors),
            "grpc" => port_number(&action.get("port"), errors),
            _ => sleep(&action, grace, errors),
        }
    }
    if !found {
        handler.required(errors, "must specify a handler type");
    }
}

fn http_get(action: &FieldCursor<'_>, errors: &mut ErrorList) {
    action.require(errors, &["path"]);
    port_number_or_name(&action.get("port"), errors);
    action.get("scheme").one_of(errors, values("HTTPGetAction", "scheme"));
    let headers = action.get("httpHeaders");
    for header in headers.items() {
        let name = header.get("name");
        for detail in names::http_header(name.str()) {
            headers.invalid_as(errors, name.str(), detail);
        }
    }
}

fn sleep(action: &FieldCursor<'_>, grace: Option<i64>, errors: &mut ErrorList) {
    let seconds = action.get("seconds").number();
    if let Some(grace) = grace.filter(|grace| !(0..=*grace).contains(&seconds)) {
        action.invalid_as(
            errors,
            seconds,
            format!("must be non-negative and less than terminationGracePeriodSeconds ({grace})"),
        );
    }
}
