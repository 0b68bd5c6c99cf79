//! Requests, limits, resize policies and resource claims of containers and pods.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use api::quantity::Quantity;
use api::requests::SummableAmounts as _;
use api::{At, FieldError, FieldErrorKind, names};
use serde_json::Value;
use types::field::{ErrorList, FieldCursor, list};

use super::containers::is_sidecar;
use crate::common::parse_quantity;
use crate::resource_names as resources;

type ResourceNameValidator = fn(&FieldCursor<'_>, &str, &mut ErrorList);
type Amounts = BTreeMap<String, Quantity>;

/// Validates the resource requirements of a container or any other object.
pub(crate) fn container(requirements: &FieldCursor<'_>, claims: Option<&BTreeSet<&str>>, errors: &mut ErrorList) {
    check(requirements, resources::container, errors);
    claim_names(&requirements.get("claims"), claims, errors);
}

pub(crate) fn overhead(overhead: &FieldCursor<'_>, errors: &mut ErrorList) {
    // Upstream validates it like a container's limits, which shows in the error path.
    let path = format!("{overhead}.limits");
    limits(&FieldCursor::root(&path, overhead.value), resources::container, errors);
}

fn check(requirements: &FieldCursor<'_>, names: ResourceNameValidator, errors: &mut ErrorList) {
    let container_limits = requirements.get("limits");
    let least = requirements.get("requests");
    let limit_kinds = limits(&container_limits, names, errors);
    let mut kinds = ResourceClasses::default();
    for (name, entry) in least.entries() {
        names(&entry, name, errors);
        let Some(requested) = resources::amount(&entry, name, errors) else {
            continue;
        };
        against_limit(&container_limits, &least, name, requested, errors);
        kinds.observe(&entry, name, requested, errors);
    }
    let any = |f: fn(&ResourceClasses) -> bool| f(&kinds) || f(&limit_kinds);
    if any(|k| k.huge) && !any(|k| k.compute) {
        requirements.forbidden(errors, "HugePages require cpu or memory");
    }
}

fn against_limit(
    container_limits: &FieldCursor<'_>,
    least: &FieldCursor<'_>,
    name: &str,
    requested: Quantity,
    errors: &mut ErrorList,
) {
    let overcommit = resources::may_overcommit(name);
    match parse_quantity(container_limits.key(name).value) {
        Some(limit) if !overcommit && limit != requested => least.invalid_as(
            errors,
            requested.to_string(),
            format!("must be equal to {name} limit of {limit}"),
        ),
        Some(limit) if requested > limit => least.invalid_as(
            errors,
            requested.to_string(),
            format!("must be less than or equal to {name} limit of {limit}"),
        ),
        None if !overcommit => container_limits.required(errors, "Limit must be set for non overcommitable resources"),
        _ => {}
    }
}

/// Which classes of resources a list contains.
#[derive(Default)]
struct ResourceClasses {
    compute: bool,
    huge: bool,
}

impl ResourceClasses {
    fn observe(&mut self, entry: &FieldCursor<'_>, name: &str, amount: Quantity, errors: &mut ErrorList) {
        self.compute |= matches!(name, "cpu" | "memory");
        let Some(size) = name.strip_prefix("hugepages-") else {
            return;
        };
        self.huge = true;
        let size = size.parse::<Quantity>().map_or(0, |q| q.as_i64());
        if size <= 0 || amount.as_i64() % size != 0 {
            entry.invalid_as(
                errors,
                amount.to_string(),
                format!("{amount} is not positive integer multiple of {name}"),
            );
        }
    }
}

fn limits(map: &FieldCursor<'_>, names: ResourceNameValidator, errors: &mut ErrorList) -> ResourceClasses {
    let mut kinds = ResourceClasses::default();
    for (name, entry) in map.entries() {
        names(&entry, name, errors);
        if let Some(amount) = resources::amount(&entry, name, errors) {
            kinds.observe(&entry, name, amount, errors);
        }
    }
    kinds
}

/// A container's claims must be declared by the pod.
fn claim_names(list: &FieldCursor<'_>, declared: Option<&BTreeSet<&str>>, errors: &mut ErrorList) {
    let mut seen = BTreeSet::new();
    let mut used = BTreeSet::new();
    for claim in list.items() {
        let name = claim.get("name").str().to_owned();
        let request = claim.get("request");
        if name.is_empty() {
            claim.required(errors, "");
            continue;
        }
        let key = if request.is_empty() {
            name.clone()
        } else {
            request.check(errors, names::dns1123_label);
            format!("{name}/{}", request.str())
        };
        let overlaps = request.is_empty() && used.contains(&name);
        if seen.contains(&name) || overlaps {
            claim.duplicate_of(errors, name.as_str(), "");
        } else if seen.contains(&key) {
            claim.duplicate_of(errors, key.as_str(), "");
        }
        used.extend(key.split('/').next().map(str::to_owned));
        seen.insert(key);
        if !declared.is_some_and(|declared| declared.contains(name.as_str())) && !errors.is_truncated() {
            let all: Vec<&str> = declared.into_iter().flatten().copied().collect();
            let rest = if all.is_empty() {
                " which is empty".to_owned()
            } else {
                format!(": {}", all.join(", "))
            };
            errors.push(FieldError {
                kind: FieldErrorKind::NotFound,
                field: claim.to_string(),
                bad_value: Some(name.into()),
                detail: format!("must be one of the names in pod.spec.resourceClaims{rest}"),
                rule: None,
            });
        }
    }
}

/// Validates the pod's ResourceClaims and returns their names. A static pod can have none.
pub(crate) fn pod_claims<'a>(claims: &FieldCursor<'a>, is_static: bool, errors: &mut ErrorList) -> BTreeSet<&'a str> {
    const NAMES: [&str; 2] = ["resourceClaimName", "resourceClaimTemplateName"];
    let mut seen = HashSet::new();
    for claim in claims.items() {
        if is_static {
            errors.push(FieldError::forbidden(
                "[]",
                "static pods do not support resource claims",
            ));
            continue;
        }
        let name = claim.get("name");
        if name.is_empty() {
            name.required(errors, "");
        } else if seen.insert(name.str().to_owned()) {
            name.check(errors, names::dns1123_label);
        } else {
            name.duplicate(errors);
        }
        match NAMES.iter().filter(|n| claim.get(n).exists()).count() {
            0 => claim.invalid(
                errors,
                "must specify one of: `resourceClaimName`, `resourceClaimTemplateName`",
            ),
            1 => {}
            _ => claim.invalid(
                errors,
                "at most one of `resourceClaimName` or `resourceClaimTemplateName` may be specified",
            ),
        }
        for name in NAMES.into_iter().filter(|n| claim.get(n).exists()) {
            claim.get(name).check(errors, names::dns1123_subdomain);
        }
    }
    let all = claims.value.as_array().map(Vec::as_slice).unwrap_or_default();
    all.iter()
        .filter_map(|claim| claim.get("name")?.as_str())
        .filter(|name| !name.is_empty())
        .collect()
}

/// `resizePolicy` of a container.
pub(crate) fn resize_policy(policies: &FieldCursor<'_>, restart: &str, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for policy in policies.items() {
        let name = policy.get("resourceName");
        let action = policy.get("restartPolicy");
        if !seen.insert(name.str().to_owned()) {
            policy.duplicate_of(errors, name.str(), "");
        }
        policies
            .with_value(name.value)
            .required_one_of(errors, &["cpu", "memory"]);
        policies
            .with_value(action.value)
            .required_one_of(errors, &["NotRequired", "RestartContainer"]);
        if restart == "Never" && action.str() != "NotRequired" {
            policies.invalid_as(
                errors,
                action.str(),
                "must be 'NotRequired' when pod `restartPolicy` is 'Never'",
            );
        }
    }
}

/// Validates pod-level requests and limits, which must cover those of the containers.
pub fn pod_level(spec: &FieldCursor<'_>, known_claims: &BTreeSet<&str>, errors: &mut ErrorList) {
    let requirements = spec.get("resources");
    if !requirements.exists() {
        return;
    }
    if spec.value.at("/os/name").is_some_and(|os| os == "windows") {
        return requirements.forbidden(errors, "may not be set for a windows pod");
    }
    let claims = requirements.get("claims");
    if claims.exists() {
        claims.forbidden(errors, "claims may not be set for Resources at pod-level");
    }
    check(&requirements, resources::pod, errors);
    claim_names(&claims, Some(known_claims), errors);
    for which in ["requests", "limits"] {
        let own = requirements.get(which);
        // Of the limits, only huge pages must cover the containers' sum, because they cannot be overcommitted.
        let sums = aggregate(spec.value, which).into_iter();
        for (name, sum) in sums.filter(|(name, _)| which == "requests" || resources::is_huge_page(name)) {
            let entry = own.key(&name);
            if let Some(own) = parse_quantity(entry.value).filter(|own| sum > *own) {
                let detail = format!("must be greater than or equal to aggregate container {which} of {sum}");
                entry.invalid_as(errors, own.to_string(), detail);
            }
        }
    }
    let limits = requirements.get("limits");
    for (index, c) in list(spec.value, "/containers").iter().enumerate() {
        for (name, amount) in amounts(c, "limits") {
            if let Some(pod_limit) = parse_quantity(limits.key(&name).value).filter(|pod_limit| amount > *pod_limit) {
                errors.push(FieldError::invalid(
                    format!("{requirements}.containers[{index}][{name}].limits"),
                    amount.to_string(),
                    format!("must be less than or equal to pod limits of {pod_limit}"),
                ));
            }
        }
    }
}

/// Parses a container's requests or limits.
pub(crate) fn amounts(container: &Value, which: &str) -> Amounts {
    parse_amounts(&container["resources"][which])
}

fn parse_amounts(map: &Value) -> Amounts {
    map.as_object()
        .into_iter()
        .flatten()
        .filter_map(|(name, amount)| Some((name.clone(), parse_quantity(amount)?)))
        .collect()
}

/// Whether a pod has requests or limits of its own.
pub(super) fn has_pod_level(spec: &Value) -> bool {
    ["requests", "limits"]
        .iter()
        .any(|which| !amounts(spec, which).is_empty())
}

/// What a pod needs of its node: its own requests or else those of its containers, plus the overhead.
pub fn total_requests(spec: &Value) -> BTreeMap<String, Quantity> {
    let mut total = aggregate(spec, "requests");
    total.extend(amounts(spec, "requests"));
    total.add(&parse_amounts(&spec["overhead"]));
    total
}

/// The total requests or limits of a pod's containers: the larger of the regular containers plus sidecars, and any init
/// container plus the sidecars started before it.
///
/// Of two equal amounts, `api::requests::aggregate` keeps the other notation, which would change pod-level defaults.
pub(crate) fn aggregate(spec: &Value, which: &str) -> Amounts {
    let mut running = Amounts::new();
    for c in list(spec, "/containers") {
        running.add(&amounts(c, which));
    }
    let mut sidecars = Amounts::new();
    let mut starting = Amounts::new();
    for c in list(spec, "/initContainers") {
        let mut at_once = amounts(c, which);
        if is_sidecar(c) {
            running.add(&at_once);
            sidecars.add(&at_once);
        } else {
            at_once.add_to_existing(&sidecars);
            starting.raise_to(&at_once);
        }
    }
    running.raise_to(&starting);
    running
}
