//! LimitRanges: defaults for containers without requests or limits, and bounds for containers, pods and PVCs.

use api::messages::USAGE_PER;
use api::quantity::Quantity;
use api::{At, Error, quota};
use async_trait::async_trait;
use kinds::common::parse_quantity;
use registry::admission::{AdmissionOperation, AdmissionRequest};
use serde_json::{Map, Value};
use types::field::{each, ensure, list, set, text};
use types::meta;

use super::{AdmissionPlugin, PluginContext, forbidden, is_resource, writes};

/// Pod annotation that lists the defaults applied.
const ANNOTATION: &str = "kubernetes.io/limit-ranger";
/// Limit on the total bytes of resource names that defaulting may add.
const MAX_DEFAULTED_BYTES: usize = 2 << 20;
/// Validation stops once the errors reach this size.
const MAX_ERROR_BYTES: usize = 256 << 10;

pub(super) struct LimitRanger;

#[async_trait]
impl AdmissionPlugin for LimitRanger {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        let resize = request.attributes.subresource == "resize" && request.operation == AdmissionOperation::Update;
        let pods = request.resource.resource == "pods" && request.resource.group.is_empty();
        pods && (resize || is_resource(request, "", "pods") && request.operation == AdmissionOperation::Create)
            || writes(request) && is_resource(request, "", "persistentvolumeclaims")
    }

    async fn mutate(
        &self,
        cx: &PluginContext,
        request: &AdmissionRequest<'_>,
        object: &mut Value,
    ) -> Result<(), Error> {
        if request.operation == AdmissionOperation::Create && is_resource(request, "", "pods") {
            for range in cx.list("", "limitranges", &request.attributes.namespace).await? {
                apply_defaults(&range, object)?;
            }
        }
        Ok(())
    }

    async fn validate(&self, cx: &PluginContext, request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
        if request.operation == AdmissionOperation::Update && meta::is_deleting(object) {
            return Ok(());
        }
        for range in cx.list("", "limitranges", &request.attributes.namespace).await? {
            let mut faults: Vec<String> = Vec::new();
            for limit in list(&range, "/spec/limits") {
                match &*request.resource.resource {
                    "pods" => check_pod(limit, object, &mut faults),
                    _ => check_claim(limit, object, &mut faults),
                }
            }
            let mut seen = std::collections::HashSet::new();
            faults.retain(|fault| seen.insert(fault.clone()));
            match faults.as_slice() {
                [] => {}
                [one] => return Err(forbidden(request, one)),
                many => return Err(forbidden(request, format!("[{}]", many.join(", ")))),
            }
        }
        Ok(())
    }
}

/// Applies `default` and `defaultRequest` of the Container limits, and records that in a pod annotation.
fn apply_defaults(range: &Value, pod: &mut Value) -> Result<(), Error> {
    let (mut limits, mut requests) = (Map::new(), Map::new());
    for limit in list(range, "/spec/limits")
        .iter()
        .filter(|l| text(l, "/type") == "Container")
    {
        let pairs = |field: &str| limit.get(field).and_then(Value::as_object).cloned().unwrap_or_default();
        limits.extend(pairs("default"));
        requests.extend(pairs("defaultRequest"));
    }
    let mut notes = Vec::new();
    let Some(spec) = pod.get_mut("spec") else { return Ok(()) };
    let count = list(spec, "/containers").len() + list(spec, "/initContainers").len();
    let names: usize = limits.keys().chain(requests.keys()).map(|name| name.len() + 1).sum();
    if count * names > MAX_DEFAULTED_BYTES {
        let range = text(range, "/metadata/name");
        return Err(Error::too_large(format!(
            "the pod with the defaults of LimitRange {range} for each of its {count} containers"
        )));
    }
    for (kind, what) in [("containers", "container"), ("initContainers", "init container")] {
        for container in each(spec, kind) {
            let name = format!("{what} {}", text(container, "/name"));
            for (field, defaults) in [("requests", &requests), ("limits", &limits)] {
                let defaulted = default_container(container, field, defaults);
                if !defaulted.is_empty() {
                    notes.push(format!(
                        "{} {} for {name}",
                        defaulted.join(", "),
                        field.trim_end_matches('s')
                    ));
                }
            }
        }
    }
    if let (false, Some(annotations)) = (
        notes.is_empty(),
        ensure(pod, "metadata").and_then(|metadata| ensure(metadata, "annotations")),
    ) {
        set(
            annotations,
            ANNOTATION,
            format!("LimitRanger plugin set: {}", notes.join("; ")),
        );
    }
    Ok(())
}

/// Adds missing defaults to a container and returns their names.
fn default_container(container: &mut Value, field: &str, defaults: &Map<String, Value>) -> Vec<String> {
    if defaults.is_empty() {
        return Vec::new();
    }
    let Some(amounts) = ensure(container, "resources").and_then(|resources| ensure(resources, field)) else {
        return Vec::new();
    };
    let mut defaulted: Vec<String> = defaults
        .keys()
        .filter(|name| amounts.get(*name).is_none())
        .cloned()
        .collect();
    for name in &defaulted {
        set(amounts, name, defaults[name].clone());
    }
    defaulted.sort();
    defaulted
}

fn amount(container: &Value, field: &str, name: &str) -> Option<Quantity> {
    parse_quantity(container.get("resources")?.get(field)?.get(name)?)
}

/// Compares one observed request and limit with `min`, `max` and `maxLimitRequestRatio`.
fn check(limit: &Value, kind: &str, observe: &dyn Fn(&str, &str) -> Option<Quantity>, faults: &mut Vec<String>) {
    let bounds = |field: &str| limit.get(field).and_then(Value::as_object).cloned().unwrap_or_default();
    for (name, bound) in bounds("min") {
        let Some(least) = parse_quantity(&bound) else { continue };
        match (observe("requests", &name), observe("limits", &name)) {
            (None, _) => faults.push(format!(
                "minimum {name} {USAGE_PER} {kind} is {least}.  No request is specified"
            )),
            (Some(request), _) if request < least => faults.push(format!(
                "minimum {name} {USAGE_PER} {kind} is {least}, but request is {request}"
            )),
            (_, Some(limit)) if limit < least => faults.push(format!(
                "minimum {name} {USAGE_PER} {kind} is {least}, but limit is {limit}"
            )),
            _ => {}
        }
    }
    for (name, bound) in bounds("max") {
        let Some(max) = parse_quantity(&bound) else { continue };
        match (observe("requests", &name), observe("limits", &name)) {
            (_, None) => faults.push(format!(
                "maximum {name} {USAGE_PER} {kind} is {max}.  No limit is specified"
            )),
            (_, Some(limit)) if limit > max => faults.push(format!(
                "maximum {name} {USAGE_PER} {kind} is {max}, but limit is {limit}"
            )),
            (Some(request), _) if request > max => faults.push(format!(
                "maximum {name} {USAGE_PER} {kind} is {max}, but request is {request}"
            )),
            _ => {}
        }
    }
}

/// Compares limit and request with `maxLimitRequestRatio`.
fn check_ratio(limit: &Value, kind: &str, observe: &dyn Fn(&str, &str) -> Option<Quantity>, faults: &mut Vec<String>) {
    let ratios = limit.get("maxLimitRequestRatio").and_then(Value::as_object);
    for (name, max) in ratios.into_iter().flatten() {
        let Some(max) = parse_quantity(max) else { continue };
        let fault = match (observe("requests", name), observe("limits", name)) {
            (request, _) if request.is_none_or(|amount| amount.is_zero()) => {
                "no request is specified or request is 0".to_owned()
            }
            (Some(request), Some(limit)) if !limit.is_zero() => {
                let ratio = limit.as_f64() / request.as_f64();
                if ratio <= max.as_f64() {
                    continue;
                }
                format!("provided ratio is {ratio:.6}")
            }
            _ => "no limit is specified or limit is 0".to_owned(),
        };
        faults.push(format!(
            "{name} max limit to request ratio per {kind} is {max}, but {fault}"
        ));
    }
}

fn check_pod(limit: &Value, pod: &Value, faults: &mut Vec<String>) {
    match text(limit, "/type") {
        "Container" => {
            for container in list(pod, "/spec/containers")
                .iter()
                .chain(list(pod, "/spec/initContainers"))
            {
                let observe = |field: &str, name: &str| amount(container, field, name);
                check(limit, "Container", &observe, faults);
                check_ratio(limit, "Container", &observe, faults);
                if faults.iter().map(String::len).sum::<usize>() > MAX_ERROR_BYTES {
                    break;
                }
            }
        }
        "Pod" => {
            let [requests, limits] = ["requests", "limits"].map(|field| quota::pod_totals(pod, field));
            let observe = |field: &str, name: &str| match field {
                "requests" => requests.get(name).copied(),
                _ => limits.get(name).copied(),
            };
            check(limit, "Pod", &observe, faults);
            check_ratio(limit, "Pod", &observe, faults);
        }
        _ => {}
    }
}

fn check_claim(limit: &Value, claim: &Value, faults: &mut Vec<String>) {
    if text(limit, "/type") != "PersistentVolumeClaim" {
        return;
    }
    let requested = |name: &str| {
        let requests = claim.at("/spec/resources/requests");
        requests.and_then(|r| r.get(name)).and_then(parse_quantity)
    };
    let bounds = |field: &str| limit.get(field).and_then(Value::as_object).cloned().unwrap_or_default();
    for (field, word) in [("min", "minimum"), ("max", "maximum")] {
        for (name, bound) in bounds(field) {
            let Some(bound) = parse_quantity(&bound) else { continue };
            let fault = match requested(&name) {
                None => ".  No request is specified".to_owned(),
                Some(requested) if field == "min" && requested < bound => format!(", but request is {requested}"),
                Some(requested) if field == "max" && requested > bound => format!(", but request is {requested}"),
                Some(_) => continue,
            };
            faults.push(format!(
                "{word} {name} {USAGE_PER} PersistentVolumeClaim is {bound}{fault}"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn cost_is_not_limits_times_containers() {
        let amounts: Value = (0..20_000).map(|number| (format!("a.b/{number}"), "1")).collect();
        let limit = json!({"type": "Container", "default": amounts, "max": amounts});
        let mut pod = json!({"spec": {"containers": vec![json!({"name": "a"}); 20_000]}});
        let mut faults = Vec::new();
        check_pod(&limit, &pod, &mut faults);
        assert_eq!(faults.len(), 20_000);
        let refusal = apply_defaults(&json!({"spec": {"limits": [limit]}}), &mut pod).unwrap_err();
        assert_eq!(refusal.code, 413);
    }

    #[test]
    fn defaults_are_applied_and_bounds_enforced() {
        let range = json!({"spec": {"limits": [{"type": "Container", "default": {"cpu": "500m"}, "defaultRequest": {"cpu": "100m"}, "max": {"cpu": "1"}, "min": {"memory": "1Mi"}}]}});
        let mut pod = json!({"spec": {"containers": [{"name": "a", "resources": {"requests": {"cpu": "200m"}}}]}});
        apply_defaults(&range, &mut pod).unwrap();
        assert_eq!(
            pod["spec"]["containers"][0]["resources"],
            json!({"requests": {"cpu": "200m"}, "limits": {"cpu": "500m"}})
        );
        assert_eq!(
            pod["metadata"]["annotations"][ANNOTATION],
            "LimitRanger plugin set: cpu limit for container a"
        );
        pod["spec"]["containers"][0]["resources"]["limits"]["cpu"] = json!("2");
        let mut faults = Vec::new();
        check_pod(&range["spec"]["limits"][0], &pod, &mut faults);
        assert_eq!(
            faults,
            [
                "minimum memory usage per Container is 1Mi.  No request is specified",
                "maximum cpu usage per Container is 1, but limit is 2"
            ]
        );
    }

    #[test]
    fn ratios_pod_totals_and_pvcs_are_checked() {
        let container = |request: &str, limit: &str| json!({"name": "c", "resources": {"requests": {"cpu": request}, "limits": {"cpu": limit}}});
        let pod = json!({"spec": {"containers": [container("100m", "400m"), container("100m", "400m")]}});
        let claim = json!({"spec": {"resources": {"requests": {"storage": "10Gi"}}}});
        type Check = fn(&Value, &Value, &mut Vec<String>);
        for (limit, object, check, want) in [
            (
                json!({"type": "Container", "maxLimitRequestRatio": {"cpu": "2"}}),
                &pod,
                check_pod as Check,
                "cpu max limit to request ratio per Container is 2, but provided ratio is 4.000000",
            ),
            (
                json!({"type": "Container", "maxLimitRequestRatio": {"memory": "2"}}),
                &pod,
                check_pod as Check,
                "memory max limit to request ratio per Container is 2, but no request is specified or request is 0",
            ),
            (
                json!({"type": "Pod", "max": {"cpu": "500m"}}),
                &pod,
                check_pod as Check,
                "maximum cpu usage per Pod is 500m, but limit is 800m",
            ),
            (
                json!({"type": "Pod", "min": {"cpu": "1"}}),
                &pod,
                check_pod as Check,
                "minimum cpu usage per Pod is 1, but request is 200m",
            ),
            (
                json!({"type": "PersistentVolumeClaim", "max": {"storage": "5Gi"}}),
                &claim,
                check_claim as Check,
                "maximum storage usage per PersistentVolumeClaim is 5Gi, but request is 10Gi",
            ),
            (
                json!({"type": "PersistentVolumeClaim", "min": {"storage": "20Gi"}}),
                &claim,
                check_claim as Check,
                "minimum storage usage per PersistentVolumeClaim is 20Gi, but request is 10Gi",
            ),
        ] {
            let mut faults = Vec::new();
            check(&limit, object, &mut faults);
            assert_eq!(faults.first().map(String::as_str), Some(want));
        }
    }
}
