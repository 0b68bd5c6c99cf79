//! Dynamic resource allocation: ResourceClaims, their templates and DeviceClasses. ResourceSlices are in
//! `resource_slice`.

use std::collections::BTreeMap;

use api::At;
use api::names;
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, default_zero, each, list, semantically_equal, text};
use types::rules::SimpleStrategy;
use types::strategy::remove;
use types::table::{self, TableColumn};

use super::common::conditions;
use super::device_selector::{self, CompileBudget};
use super::resource_names::is_extended;
use super::volume_source::driver_name;

pub(crate) static CLAIM: SimpleStrategy = SimpleStrategy {
    kept_by_status: &["spec", "metadata"],
    default: |object| {
        if let Some(spec) = object.get_mut("spec") {
            set_defaults(spec);
        }
    },
    validate: |root, errors| {
        let spec = root.get("spec");
        claim(&spec.get("devices"), errors);
    },
    validate_update: |root, old, errors| {
        // The spec is immutable, so it needs no other validation.
        errors.clear();
        let mut before = old["spec"].clone();
        set_defaults(&mut before);
        root.get("spec").immutable_without_value(errors, &before);
    },
    prepare_update: drop_deallocated_devices,
    validate_status: status,
    columns: &[TableColumn::NAME, TableColumn::text("State"), TableColumn::AGE],
    row: |object, now| vec![table::name(object), json!(state(object)), table::age(object, now)],
    ..SimpleStrategy::NONE
};

pub(crate) static CLAIM_TEMPLATE: SimpleStrategy = SimpleStrategy {
    default: |object| {
        if let Some(spec) = object.at_mut("/spec/spec") {
            set_defaults(spec);
        }
    },
    validate: |root, errors| {
        let outer = root.get("spec");
        super::claim::template_metadata(&outer.get("metadata"), errors);
        let spec = outer.get("spec");
        claim(&spec.get("devices"), errors);
    },
    validate_update: |root, old, errors| {
        let mut before = old["spec"].clone();
        if semantically_equal(&root.value["spec"], &before) {
            errors.clear();
        }
        if let Some(spec) = before.get_mut("spec") {
            set_defaults(spec);
        }
        root.get("spec").immutable(errors, &before);
    },
    ..SimpleStrategy::NONE
};

pub(crate) static DEVICE_CLASS: SimpleStrategy = SimpleStrategy {
    generation: true,
    validate: |root, errors| {
        let spec = root.get("spec");
        selectors(&spec.get("selectors"), &mut CompileBudget::default(), errors);
        let configs = spec.get("config");
        if check_max_items(&configs, MAX_ITEMS, errors) {
            configs.items().for_each(|one| configuration(&one, errors));
        }
        let name = spec.get("extendedResourceName");
        if name.exists() && !is_extended(name.str()) {
            name.invalid(errors, "must be a valid extended resource name");
        }
    },
    ..SimpleStrategy::NONE
};

/// For example `allocated,reserved`.
fn state(object: &Value) -> String {
    let mut states = Vec::new();
    let deleted = object["metadata"]["deletionTimestamp"].is_string();
    if deleted {
        states.push("deleted");
    }
    match object.at("/status/allocation").is_some_and(Value::is_object) {
        false if deleted => {}
        false => states.push("pending"),
        true => {
            states.push("allocated");
            if !list(object, "/status/reservedFor").is_empty() {
                states.push("reserved");
            }
        }
    }
    states.join(",")
}

/// Limit for requests, constraints, selectors and similar lists.
const MAX_ITEMS: usize = 32;
const MAX_ALTERNATIVES: usize = 8;
/// The API reference allows 16. The scheduler copies them into the result for each device.
const MAX_TOLERATIONS: usize = 64;
const MAX_CONSUMERS: usize = 256;
pub(crate) const MAX_CONDITIONS: usize = 8;
const POOL_NAME: usize = 253;
/// Maximum bytes of an expression, and of a driver's own parameters.
const EXPRESSION: usize = 10 << 10;
const NETWORK_NAME: usize = 256;
const NETWORK_ADDRESS: usize = 128;
const NO_REQUEST: &str =
    "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'";

type Requests<'a> = BTreeMap<&'a str, Vec<&'a str>>;

/// Defaults the allocation mode and count of each request.
fn set_defaults(spec: &mut Value) {
    let Some(devices) = spec.get_mut("devices") else { return };
    for request in each(devices, "requests") {
        if let Some(exactly) = request.get_mut("exactly").filter(|e| e.is_object()) {
            fill_request(exactly);
        }
        each(request, "firstAvailable").for_each(fill_request);
    }
}

fn fill_request(request: &mut Value) {
    default_zero(request, "allocationMode", "ExactCount");
    match request["allocationMode"].as_str() {
        Some("ExactCount") => default_zero(request, "count", 1),
        // Go clients send zero for unset.
        _ if request["count"] == 0 => remove(request, "count"),
        _ => {}
    }
    for toleration in each(request, "tolerations") {
        default_zero(toleration, "operator", "Equal");
    }
}

/// Enforces a maximum length; returns whether the items should be validated.
pub(crate) fn check_max_items(list: &FieldCursor<'_>, max_items: usize, errors: &mut ErrorList) -> bool {
    list.too_many(errors, max_items);
    list.len() <= max_items
}

fn claim(devices: &FieldCursor<'_>, errors: &mut ErrorList) {
    let request_names = requests(devices.value);
    let all = devices.get("requests");
    if check_max_items(&all, MAX_ITEMS, errors) {
        let mut budget = CompileBudget::default();
        all.items().for_each(|one| request(&one, &mut budget, errors));
        all.no_duplicate_keys(errors, "name");
    }
    let constraints = devices.get("constraints");
    if check_max_items(&constraints, MAX_ITEMS, errors) {
        constraints
            .items()
            .for_each(|one| constraint(&one, &request_names, errors));
    }
    let configs = devices.get("config");
    if check_max_items(&configs, MAX_ITEMS, errors) {
        for one in configs.items() {
            references(&one.get("requests"), &request_names, errors);
            configuration(&one, errors);
        }
    }
}

/// The names of the requests, and of the alternatives of each.
fn requests(devices: &Value) -> Requests<'_> {
    list(devices, "/requests")
        .iter()
        .map(|one| {
            let alternatives = list(one, "/firstAvailable");
            let names = alternatives.iter().map(|a| text(a, "/name")).collect();
            (text(one, "/name"), names)
        })
        .collect()
}

fn request(request: &FieldCursor<'_>, budget: &mut CompileBudget, errors: &mut ErrorList) {
    const ONE: &str = "exactly one of `exactly` or `firstAvailable` is required";
    request.get("name").check(errors, names::dns1123_label);
    let exactly = request.get("exactly");
    let alternatives = request.get("firstAvailable");
    match (exactly.exists(), !alternatives.is_empty()) {
        (false, false) => request.required(errors, ONE),
        (true, true) => request.invalid_as(errors, Value::Null, format!("{ONE}, but multiple fields are set")),
        (true, false) => exact_request(&exactly, budget, errors),
        (false, true) => {
            if !check_max_items(&alternatives, MAX_ALTERNATIVES, errors) {
                return;
            }
            for one in alternatives.items() {
                one.get("name").check(errors, names::dns1123_label);
                exact_request(&one, budget, errors);
            }
            alternatives.no_duplicate_keys(errors, "name");
        }
    }
}

fn exact_request(request: &FieldCursor<'_>, budget: &mut CompileBudget, errors: &mut ErrorList) {
    request
        .get("deviceClassName")
        .required_check(errors, names::dns1123_subdomain);
    selectors(&request.get("selectors"), budget, errors);
    let mode = request.get("allocationMode");
    let count = request.get("count");
    match mode.str() {
        "All" if count.number() != 0 => {
            count.invalid(errors, "must not be specified when allocationMode is 'All'");
        }
        "All" => {}
        "ExactCount" if count.number() <= 0 => {
            count.invalid_as(errors, count.number(), "must be greater than zero");
        }
        "ExactCount" => {}
        _ => mode.not_supported(errors, &["All", "ExactCount"]),
    }
    let tolerations = request.get("tolerations");
    if check_max_items(&tolerations, MAX_TOLERATIONS, errors) {
        tolerations.items().for_each(|one| device_toleration(&one, errors));
    }
}

fn selectors(selectors: &FieldCursor<'_>, budget: &mut CompileBudget, errors: &mut ErrorList) {
    if !check_max_items(selectors, MAX_ITEMS, errors) {
        return;
    }
    for selector in selectors.items() {
        let cel = selector.get("cel");
        if !cel.exists() {
            cel.required(errors, "");
        } else if cel.get("expression").str().len() > EXPRESSION {
            cel.get("expression").too_long(errors, EXPRESSION);
        } else {
            device_selector::check(&cel.get("expression"), budget, errors);
        }
    }
}

/// Validates the effect of a device taint.
pub(crate) fn effect(effect: &FieldCursor<'_>, errors: &mut ErrorList) {
    effect.one_of(errors, &["NoExecute", "NoSchedule", "None"]);
}

fn device_toleration(toleration: &FieldCursor<'_>, errors: &mut ErrorList) {
    let operator = toleration.get("operator");
    let value = toleration.get("value");
    toleration.get("key").check_if_set(errors, names::qualified_name);
    match operator.str() {
        "Exists" if !value.is_empty() => value.invalid(errors, "must be empty for operator `Exists`"),
        "Exists" => {}
        "Equal" => value.check(errors, names::label_value),
        "" => operator.required(errors, ""),
        _ => operator.not_supported(errors, &["Equal", "Exists"]),
    }
    if !toleration.get("effect").is_empty() {
        effect(&toleration.get("effect"), errors);
    }
}

fn constraint(constraint: &FieldCursor<'_>, request_names: &Requests<'_>, errors: &mut ErrorList) {
    references(&constraint.get("requests"), request_names, errors);
    let matching = constraint.get("matchAttribute");
    let distinct = constraint.get("distinctAttribute");
    let attribute = if matching.exists() { matching } else { distinct };
    if !attribute.exists() {
        return constraint.required(
            errors,
            "exactly one of \"matchAttribute\" or \"distinctAttribute\" is required, but multiple fields are set",
        );
    }
    attribute_name(&attribute, attribute.str(), errors);
    if !attribute.str().contains('/') {
        attribute.invalid(
            errors,
            "a fully qualified name must be a domain and a name separated by a slash",
        );
    }
}

/// Validates an attribute or capacity name: an identifier with an optional domain prefix.
pub(crate) fn attribute_name(cursor: &FieldCursor<'_>, name: &str, errors: &mut ErrorList) {
    let parts: Vec<&str> = name.split('/').collect();
    match parts.as_slice() {
        [id] => identifier(cursor, id, errors),
        [domain, id] => {
            if domain.is_empty() {
                cursor.invalid_as(errors, "", "the domain must not be empty");
            } else {
                let shown = json!(domain);
                driver_name(&cursor.with_value(&shown), errors);
            }
            if id.is_empty() {
                cursor.invalid_as(errors, "", "the name must not be empty");
            } else {
                identifier(cursor, id, errors);
            }
        }
        _ => {}
    }
}

fn identifier(cursor: &FieldCursor<'_>, id: &str, errors: &mut ErrorList) {
    const LIMIT: usize = 32;
    if id.len() > LIMIT {
        cursor.too_long(errors, LIMIT);
    }
    let letter = |b: u8| b.is_ascii_alphanumeric() || b == b'_';
    if !id.bytes().all(letter) || id.bytes().next().is_none_or(|b| b.is_ascii_digit()) {
        cursor.invalid_as(errors, id, "a valid C identifier must start with alphabetic character or '_', followed by a string of alphanumeric characters or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName', regex used for validation is '[A-Za-z_][A-Za-z0-9_]*')");
    }
}

fn references(list: &FieldCursor<'_>, request_names: &Requests<'_>, errors: &mut ErrorList) {
    if check_max_items(list, MAX_ITEMS, errors) {
        list.items().for_each(|one| reference(&one, request_names, errors));
        list.no_duplicates(errors, "");
    }
}

fn reference(name: &FieldCursor<'_>, request_names: &Requests<'_>, errors: &mut ErrorList) {
    let parts: Vec<&str> = name.str().split('/').collect();
    if parts.len() <= 2 {
        for part in &parts {
            for fault in names::dns1123_label(part) {
                name.invalid_as(errors, *part, fault);
            }
        }
    }
    let found = match parts.as_slice() {
        [one] => request_names.contains_key(one),
        [one, other] => request_names.get(one).is_some_and(|names| names.contains(other)),
        _ => false,
    };
    if !found {
        name.invalid(errors, NO_REQUEST);
    }
}

fn configuration(config: &FieldCursor<'_>, errors: &mut ErrorList) {
    let opaque = config.get("opaque");
    if !opaque.exists() {
        return opaque.required(errors, "");
    }
    driver_name(&opaque.get("driver"), errors);
    raw(&opaque.get("parameters"), errors);
}

/// Validates opaque driver data.
fn raw(object: &FieldCursor<'_>, errors: &mut ErrorList) {
    if !object.exists() {
        object.required(errors, "");
    } else if object.value.to_string().len() > EXPRESSION {
        object.too_long(errors, EXPRESSION);
    } else if !object.value.is_object() {
        object.invalid_as(errors, "<value omitted>", "must be a valid JSON object");
    }
}

/// Validates a device pool name.
pub(crate) fn pool_name(name: &FieldCursor<'_>, errors: &mut ErrorList) {
    if name.is_empty() {
        return name.required(errors, "");
    }
    if name.str().len() > POOL_NAME {
        name.too_long(errors, POOL_NAME);
    }
    for part in name.str().split('/') {
        for fault in names::dns1123_subdomain(part) {
            name.invalid_as(errors, part, fault);
        }
    }
}

/// The unique ID of a device or of a share of one.
fn device_id(device: &Value) -> String {
    let parts = ["/driver", "/pool", "/device", "/shareID"].map(|part| text(device, part));
    let id = parts[..3].join("/");
    if parts[3].is_empty() {
        id
    } else {
        format!("{id}/{}", parts[3])
    }
}

/// Removes the status of devices that an update deallocates, which a scheduler need not know about.
fn drop_deallocated_devices(new: &mut Value, old: &Value) {
    let allocated =
        |claim: &Value| Vec::from_iter(list(claim, "/status/allocation/devices/results").iter().map(device_id));
    let before = allocated(old);
    let now = allocated(new);
    if let Some(Value::Array(devices)) = new.at_mut("/status/devices") {
        devices.retain(|device| now.contains(&device_id(device)) || !before.contains(&device_id(device)));
    }
}

fn share_id(id: &FieldCursor<'_>, errors: &mut ErrorList) {
    let parts: Vec<&str> = id.str().split('-').collect();
    let lengths: Vec<usize> = parts.iter().map(|part| part.len()).collect();
    let digit = |b: u8| b.is_ascii_digit() || (b'a'..=b'f').contains(&b);
    let is_valid = lengths == [8, 4, 4, 4, 12] && parts.iter().all(|part| part.bytes().all(digit));
    if id.exists() && !is_valid {
        id.invalid(errors, "uid must be in RFC 4122 normalized form, `xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx` with lowercase hexadecimal characters");
    }
}

fn status(root: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    let spec = root.get("spec");
    let status = root.get("status");
    let request_names = requests(&spec.value["devices"]);
    let consumers = status.get("reservedFor");
    let allocation = status.get("allocation");
    if check_max_items(&consumers, MAX_CONSUMERS, errors) {
        for one in consumers.items() {
            one.require(errors, &["resource", "name", "uid"]);
        }
        let mut seen = std::collections::HashSet::new();
        for one in consumers.items() {
            let uid = text(one.value, "/uid");
            if !seen.insert(uid.to_owned()) {
                one.duplicate_of(errors, uid, "");
            }
        }
    }
    let allocated: Vec<String> = list(allocation.value, "/devices/results")
        .iter()
        .map(device_id)
        .collect();
    let mut seen = std::collections::HashSet::new();
    let devices = status.get("devices");
    for device in devices.items() {
        device_status(&device, &allocated, errors);
        let id = device_id(device.value);
        if !seen.insert(id.clone()) {
            device.duplicate_of(errors, id, "");
        }
    }
    if !consumers.is_empty() {
        let before = list(old, "/status/reservedFor");
        if !allocation.exists() {
            consumers.forbidden(errors, "may not be specified when `allocated` is not set");
        } else if !text(root.value, "/metadata/deletionTimestamp").is_empty()
            && consumers.items().any(|one| !before.contains(one.value))
        {
            consumers.forbidden(
                errors,
                "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set",
            );
        }
    }
    let before = &old["status"]["allocation"];
    if allocation.exists() && !before.is_null() {
        if !semantically_equal(allocation.value, before) {
            allocation.immutable(errors, before);
        }
    } else if allocation.exists() {
        allocation_result(&allocation, &request_names, errors);
    }
}

fn device_status(device: &FieldCursor<'_>, allocated: &[String], errors: &mut ErrorList) {
    driver_name(&device.get("driver"), errors);
    pool_name(&device.get("pool"), errors);
    device.get("device").check(errors, names::dns1123_label);
    share_id(&device.get("shareID"), errors);
    let id = device_id(device.value);
    if !allocated.contains(&id) {
        device.invalid_as(errors, id, "must be an allocated device in the claim");
    }
    let list = device.get("conditions");
    list.too_many(errors, MAX_CONDITIONS);
    conditions(&list, errors);
    if device.get("data").exists() {
        raw(&device.get("data"), errors);
    }
    let network = device.get("networkData");
    for (name, limit) in [("interfaceName", NETWORK_NAME), ("hardwareAddress", NETWORK_ADDRESS)] {
        if network.get(name).str().len() > limit {
            network.get(name).too_long(errors, limit);
        }
    }
    let addresses = network.get("ips");
    if check_max_items(&addresses, 16, errors) {
        addresses
            .items()
            .for_each(|address| super::ip::interface_address(&address, errors));
        addresses.no_duplicates_unless_empty(errors, "");
    }
}

fn allocation_result(allocation: &FieldCursor<'_>, request_names: &Requests<'_>, errors: &mut ErrorList) {
    let devices = allocation.get("devices");
    let results = devices.get("results");
    let configs = devices.get("config");
    if check_max_items(&results, MAX_ITEMS, errors) {
        for result in results.items() {
            reference(&result.get("request"), request_names, errors);
            driver_name(&result.get("driver"), errors);
            pool_name(&result.get("pool"), errors);
            result.get("device").check(errors, names::dns1123_label);
            binding_conditions(&result, errors);
            share_id(&result.get("shareID"), errors);
        }
    }
    if check_max_items(&configs, 2 * MAX_ITEMS, errors) {
        for config in configs.items() {
            config
                .get("source")
                .required_one_of(errors, &["FromClaim", "FromClass"]);
            references(&config.get("requests"), request_names, errors);
            configuration(&config, errors);
        }
    }
    let selector = allocation.get("nodeSelector");
    if selector.exists() {
        super::pod::placement::node_selector(&selector, errors);
    }
}

/// Validates `bindingConditions` and `bindingFailureConditions`.
pub(crate) fn binding_conditions(device: &FieldCursor<'_>, errors: &mut ErrorList) {
    const LIMIT: usize = 4;
    let good = device.get("bindingConditions");
    let bad = device.get("bindingFailureConditions");
    for list in [good, bad] {
        if check_max_items(&list, LIMIT, errors) {
            for name in list.items() {
                name.check(errors, names::qualified_name);
            }
        }
    }
    good.no_duplicates(errors, "");
    bad.no_duplicates(errors, "");
    let goods: std::collections::HashSet<&str> = good.items().map(|name| name.str()).collect();
    for name in bad.items() {
        if goods.contains(name.str()) {
            name.invalid(
                errors,
                "bindingFailureConditions must not overlap with bindingConditions",
            );
        }
    }
    for (one, other, detail) in [
        (
            &good,
            &bad,
            "bindingConditions are required to use bindingFailureConditions",
        ),
        (
            &bad,
            &good,
            "bindingFailureConditions are required to use bindingConditions",
        ),
    ] {
        if one.is_empty() && !other.is_empty() {
            one.invalid_as(errors, Value::Null, detail);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims() {
        let check = |devices: Value| {
            let mut object = json!({"spec": {"devices": devices}});
            (CLAIM.default)(&mut object);
            let mut errors = ErrorList::new();
            (CLAIM.validate)(&FieldCursor::root("", &object), &mut errors);
            errors.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(
            check(
                json!({"requests": [{"name": "a", "exactly": {"deviceClassName": "gpu"}}],
                "constraints": [{"requests": ["a"], "matchAttribute": "gpu.example.com/model"}]})
            ),
            Vec::<String>::new()
        );
        assert_eq!(
            check(
                json!({"requests": [{"name": "a", "exactly": {"deviceClassName": "gpu", "allocationMode": "All", "count": 2}}, {"name": "a"}],
                "constraints": [{"requests": ["b"], "matchAttribute": "model"}],
                "config": [{"opaque": {"driver": "d.example.com", "parameters": [1]}}]})
            ),
            [
                "spec.devices.requests[0].exactly.count: Invalid value: 2: must not be specified when allocationMode is 'All'",
                "spec.devices.requests[1]: Required value: exactly one of `exactly` or `firstAvailable` is required",
                "spec.devices.requests[1]: Duplicate value: \"a\"",
                "spec.devices.constraints[0].requests[0]: Invalid value: \"b\": must be the name of a request in the claim or the name of a request and a subrequest separated by '/'",
                "spec.devices.constraints[0].matchAttribute: Invalid value: \"model\": a fully qualified name must be a domain and a name separated by a slash",
                "spec.devices.config[0].opaque.parameters: Invalid value: \"<value omitted>\": must be a valid JSON object"
            ]
        );
    }

    /// Go clients send zero for an unset count, and claims may have been stored with it.
    #[test]
    fn zero_count_equals_unset() {
        let spec = |count: Value| {
            let mut exactly = json!({"deviceClassName": "gpu", "allocationMode": "All"});
            if !count.is_null() {
                exactly["count"] = count;
            }
            json!({"devices": {"requests": [{"name": "a", "exactly": exactly}]}})
        };
        for (old, new, is_valid) in [
            (Value::Null, json!(0), true),
            (json!(0), Value::Null, true),
            (json!(0), json!(0), true),
            (Value::Null, json!(2), false),
        ] {
            let what = format!("{old} to {new}");
            for (rules, wrap) in [(&CLAIM, false), (&CLAIM_TEMPLATE, true)] {
                let object = |spec: Value| json!({"spec": if wrap { json!({"spec": spec}) } else { spec }});
                let before = object(spec(old.clone()));
                let mut after = object(spec(new.clone()));
                (rules.default)(&mut after);
                let mut errors = ErrorList::new();
                (rules.validate_update)(&FieldCursor::root("", &after), &before, &mut errors);
                assert_eq!(errors.is_empty(), is_valid, "{what}: {errors:?}");
            }
        }
    }

    #[test]
    fn statuses() {
        let check = |new: Value, old: Value| {
            let new = json!({"spec": {"devices": {"requests": [{"name": "a"}]}}, "status": new});
            let mut errors = ErrorList::new();
            status(&FieldCursor::root("", &new), &json!({"status": old}), &mut errors);
            errors.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        let consumer = json!([{"resource": "pods", "name": "p", "uid": "1"}]);
        assert_eq!(
            check(json!({"reservedFor": consumer}), json!({})),
            ["status.reservedFor: Forbidden: may not be specified when `allocated` is not set"]
        );
        let result = json!({"request": "a", "driver": "d.example.com", "pool": "n", "device": "x"});
        let allocation = json!({"devices": {"results": [result]}});
        assert_eq!(
            check(json!({"allocation": allocation, "reservedFor": consumer}), json!({})),
            Vec::<String>::new()
        );
        assert_eq!(
            check(
                json!({"allocation": {"devices": {}}}),
                json!({"allocation": allocation})
            ),
            ["status.allocation: Invalid value: {\"devices\":{}}: field is immutable"]
        );
    }
}
