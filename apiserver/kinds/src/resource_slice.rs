//! ResourceSlices: the devices that a driver offers.

use api::features::Feature;
use api::names;
use api::quantity::Quantity;
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, default, each, text};
use types::rules::SimpleStrategy;
use types::table::{self, TableColumn};

use super::common::parse_quantity;
use super::pod::placement::node_selector;
use super::resource::{attribute_name, binding_conditions, check_max_items, effect, pool_name};
use super::volume_source::driver_name;

/// Maximum devices per slice; lower if they have taints or consume counters.
const MAX_DEVICES: usize = 128;
const MAX_ADVANCED_DEVICES: usize = 64;
const PROPERTIES: usize = 32;
const COUNTER_SETS: usize = 8;
const COUNTERS: usize = 32;
const CONSUMED_SETS: usize = 2;
const TAINTS: usize = 16;
const OPTIONS: usize = 10;
const VALUE: usize = 64;

pub(crate) static SLICE: SimpleStrategy = SimpleStrategy {
    generation: true,
    default: |object| {
        let now = json!(jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string());
        let Some(spec) = object.get_mut("spec") else { return };
        for device in each(spec, "devices") {
            for taint in each(device, "taints") {
                default(taint, "timeAdded", now.clone());
            }
        }
    },
    validate,
    validate_update: |root, old, errors| {
        let spec = root.get("spec");
        let pool = spec.get("pool");
        for (field, before) in [
            (pool.get("name"), &old["spec"]["pool"]["name"]),
            (spec.get("driver"), &old["spec"]["driver"]),
            (spec.get("nodeName"), &old["spec"]["nodeName"]),
        ] {
            field.immutable(errors, before);
        }
    },
    columns: &[
        TableColumn::NAME,
        TableColumn::text("Node"),
        TableColumn::text("Driver"),
        TableColumn::text("Pool"),
        TableColumn::AGE,
    ],
    row: |object, now| {
        vec![
            table::name(object),
            json!(text(object, "/spec/nodeName")),
            json!(text(object, "/spec/driver")),
            json!(text(object, "/spec/pool/name")),
            table::age(object, now),
        ]
    },
    fields: &["spec.nodeName", "spec.driver", "spec.pool.name"],
    ..SimpleStrategy::NONE
};

fn validate(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    const ONE: &str = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
    let spec = root.get("spec");
    driver_name(&spec.get("driver"), errors);
    let pool = spec.get("pool");
    pool_name(&pool.get("name"), errors);
    let count = pool.get("resourceSliceCount");
    let generation = pool.get("generation");
    if count.number() <= 0 {
        count.invalid_as(errors, count.number(), "must be greater than zero");
    }
    if generation.number() < 0 {
        generation.invalid(errors, "must be greater than or equal to zero");
    }
    let mut set_fields = node(&spec, "must be either unset or set to a non-empty string", errors);
    let selector = spec.get("nodeSelector");
    let terms = selector.get("nodeSelectorTerms");
    if selector.exists() && terms.len() != 1 {
        terms.invalid_as(errors, terms.value.clone(), "must have exactly one node selector term");
    }
    set_fields.extend(true_or_unset(
        &spec.get("perDeviceNodeSelection"),
        "`perDeviceNodeSelection`",
        errors,
    ));
    match set_fields.as_slice() {
        [] => spec.required(errors, ONE),
        [_] => {}
        many => spec.invalid_as(
            errors,
            format!("{{{}}}", many.join(", ")),
            format!("{ONE}, but multiple fields are set"),
        ),
    }
    let devices = spec.get("devices");
    let counters = spec.get("sharedCounters");
    if !devices.is_empty() && !counters.is_empty() {
        spec.invalid_as(errors, "", "only one of `sharedCounters` or `devices` is allowed");
    }
    let elaborate =
        |device: FieldCursor<'_>| !device.get("taints").is_empty() || !device.get("consumesCounters").is_empty();
    let max_items = if devices.items().any(elaborate) {
        MAX_ADVANCED_DEVICES
    } else {
        MAX_DEVICES
    };
    if check_max_items(&devices, max_items, errors) {
        let own_nodes = spec.get("perDeviceNodeSelection").bool();
        devices.items().for_each(|one| device(&one, own_nodes, errors));
        devices.no_duplicate_keys(errors, "name");
    }
    if check_max_items(&counters, COUNTER_SETS, errors) {
        for set in counters.items() {
            set.get("name").required_check(errors, names::dns1123_label);
            counter_names(&set.get("counters"), errors);
        }
        counters.no_duplicate_keys(errors, "name");
    }
}

/// Validates the node selection and returns the names of the fields that are set.
fn node(cursor: &FieldCursor<'_>, empty: &str, errors: &mut ErrorList) -> Vec<&'static str> {
    let mut set_fields = Vec::new();
    let name = cursor.get("nodeName");
    let selector = cursor.get("nodeSelector");
    if name.exists() {
        if name.is_empty() {
            name.invalid(errors, empty);
        } else {
            set_fields.push("`nodeName`");
            name.check(errors, names::dns1123_subdomain);
        }
    }
    if selector.exists() {
        set_fields.push("`nodeSelector`");
        node_selector(&selector, errors);
    }
    set_fields.extend(true_or_unset(&cursor.get("allNodes"), "`allNodes`", errors));
    set_fields
}

/// The field must be true or unset.
fn true_or_unset(field: &FieldCursor<'_>, name: &'static str, errors: &mut ErrorList) -> Option<&'static str> {
    if field.exists() && !field.bool() {
        field.invalid(errors, "must be either unset or set to true");
    }
    field.bool().then_some(name)
}

fn counter_names(counters: &FieldCursor<'_>, errors: &mut ErrorList) {
    if counters.is_empty() {
        return counters.required(errors, "");
    }
    if check_max_items(counters, COUNTERS, errors) {
        for (name, _) in counters.entries() {
            for fault in names::dns1123_label(name) {
                counters.invalid_as(errors, name, fault);
            }
        }
    }
}

fn device(device: &FieldCursor<'_>, own_nodes: bool, errors: &mut ErrorList) {
    const NODES: &str = "exactly one of `nodeName`, `nodeSelector`, or `allNodes` is required when `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
    device.get("name").check(errors, names::dns1123_label);
    let attributes = device.get("attributes");
    let capacity = device.get("capacity");
    let properties = attributes.len() + capacity.len();
    if properties > PROPERTIES {
        device.invalid_as(
            errors,
            properties,
            format!("the total number of attributes and capacities must not exceed {PROPERTIES}"),
        );
    }
    for (name, entry) in attributes.entries() {
        attribute_name(&entry, name, errors);
        attribute(&entry, errors);
    }
    let shared = device.get("allowMultipleAllocations").bool();
    for (name, entry) in capacity.entries() {
        attribute_name(&entry, name, errors);
        let policy = entry.get("requestPolicy");
        if policy.exists() && shared {
            request_policy(&policy, parse_quantity(&entry.value["value"]), errors);
        } else if policy.exists() {
            policy.forbidden(errors, "allowMultipleAllocations must be true");
        }
    }
    let taints = device.get("taints");
    if check_max_items(&taints, TAINTS, errors) {
        taints.items().for_each(|one| taint(&one, errors));
    }
    consumed(&device.get("consumesCounters"), errors);
    if own_nodes {
        match node(device, "must not be empty", errors).as_slice() {
            [] => device.required(errors, NODES),
            [_] => {}
            many => device.invalid_as(errors, format!("{{{}}}", many.join(", ")), NODES),
        }
    } else if ["nodeName", "nodeSelector", "allNodes"]
        .iter()
        .any(|name| device.get(name).exists())
    {
        device.invalid_as(
            errors,
            Value::Null,
            "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is set to true in the ResourceSlice spec",
        );
    }
    binding_conditions(device, errors);
}

pub(crate) fn taint(taint: &FieldCursor<'_>, errors: &mut ErrorList) {
    taint.get("key").check(errors, names::qualified_name);
    taint.get("value").check_if_set(errors, names::label_value);
    if taint.get("effect").is_empty() {
        taint.get("effect").required(errors, "");
    } else {
        effect(&taint.get("effect"), errors);
    }
}

fn consumed(sets: &FieldCursor<'_>, errors: &mut ErrorList) {
    if !check_max_items(sets, CONSUMED_SETS, errors) {
        return;
    }
    let mut seen = std::collections::HashSet::new();
    for set in sets.items() {
        set.get("counterSet").required_check(errors, names::dns1123_label);
        counter_names(&set.get("counters"), errors);
        let name = text(set.value, "/counterSet");
        if !seen.insert(name.to_owned()) {
            set.duplicate_of(errors, name, "");
        }
    }
}

fn attribute(attribute: &FieldCursor<'_>, errors: &mut ErrorList) {
    let string = attribute.get("string");
    let version = attribute.get("version");
    if string.str().len() > VALUE {
        string.too_long(errors, VALUE);
    }
    if version.exists() {
        if !is_version(version.str()) {
            version.invalid(errors, "must be a string compatible with semver.org spec 2.0.0");
        }
        if version.str().len() > VALUE {
            version.too_long(errors, VALUE);
        }
    }
    let kinds = ["bool", "int", "string", "version"];
    match kinds.iter().filter(|kind| attribute.get(kind).exists()).count() {
        0 => attribute.invalid_as(errors, "", "exactly one value must be specified"),
        1 => {}
        _ => attribute.invalid(errors, "exactly one value must be specified"),
    }
}

/// Whether the text is a version according to semver.org.
fn is_version(text: &str) -> bool {
    let (text, build) = text.split_once('+').map_or((text, None), |(a, b)| (a, Some(b)));
    let (core, early) = text.split_once('-').map_or((text, None), |(a, b)| (a, Some(b)));
    let number = |part: &str| {
        !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit()) && (part == "0" || !part.starts_with('0'))
    };
    let word = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    let early_word = |part: &str| word(part) && (number(part) || !part.bytes().all(|b| b.is_ascii_digit()));
    core.split('.').count() == 3
        && core.split('.').all(number)
        && early.is_none_or(|early| early.split('.').all(early_word))
        && build.is_none_or(|build| build.split('.').all(word))
}

/// Validates the policy for how much of a capacity one request may consume.
fn request_policy(policy: &FieldCursor<'_>, capacity: Option<Quantity>, errors: &mut ErrorList) {
    let values = policy.get("validValues");
    let range = policy.get("validRange");
    let preset = policy.get("default");
    if !values.is_empty() && range.exists() {
        return policy.forbidden(
            errors,
            "exactly one policy can be specified, cannot specify \"validValues\" and \"validRange\" at the same time",
        );
    }
    let (Some(capacity), Some(default)) = (capacity, parse_quantity(preset.value)) else {
        if !values.is_empty() {
            preset.required(errors, "required when validValues is defined");
        } else if range.exists() {
            preset.required(errors, "required when validRange is defined");
        }
        return;
    };
    if !values.is_empty() {
        valid_values(&values, default, capacity, errors);
    } else if range.exists() {
        valid_range(&range, default, capacity, errors);
    }
}

fn valid_values(values: &FieldCursor<'_>, default: Quantity, capacity: Quantity, errors: &mut ErrorList) {
    let amounts: Vec<Quantity> = values.items().filter_map(|value| parse_quantity(value.value)).collect();
    for (index, value) in values.items().enumerate().skip(1) {
        if let Some([before, amount]) = amounts.get(index - 1..=index)
            && before > amount
        {
            value.invalid_as(errors, amount.to_string(), "values must be sorted in ascending order");
        }
    }
    if check_max_items(values, OPTIONS, errors) {
        for (value, amount) in values.items().zip(&amounts) {
            if *amount > capacity {
                value.invalid_as(
                    errors,
                    amount.to_string(),
                    format!("option is larger than capacity value: {capacity}"),
                );
            }
        }
        values.no_duplicates_unless_empty(errors, "");
    }
    if !amounts.contains(&default) {
        values.invalid_as(
            errors,
            default.to_string(),
            "default value is not valid according to the requestPolicy",
        );
    }
}

/// Whether `value` is a whole number of steps from `least`, either rounded up to units or in thousandths.
fn is_on_step(value: Quantity, least: Quantity, step: Quantity) -> bool {
    let divides = |[value, least, step]: [i64; 3]| value.saturating_sub(least).checked_rem(step) == Some(0);
    let amounts = [value, least, step];
    divides(amounts.map(|amount| amount.as_i64()))
        || Feature::DRAFractionalCapacityRange.enabled() && divides(amounts.map(|amount| amount.as_milli()))
}

fn valid_range(range: &FieldCursor<'_>, default: Quantity, capacity: Quantity, errors: &mut ErrorList) {
    let of = |name: &str| parse_quantity(&range.value[name]);
    let Some(least) = of("min") else {
        return range.get("min").required(errors, "required when validRange is defined");
    };
    let mut say = |name: &str, shown: Quantity, detail: String| {
        range.get(name).invalid_as(errors, shown.to_string(), detail);
    };
    if least > capacity {
        say("min", least, format!("min is larger than capacity value: {capacity}"));
    }
    if default < least {
        say("min", default, format!("default is less than min: {least}"));
    }
    let highest = of("max");
    if let Some(highest) = highest {
        if least > highest {
            say("max", least, format!("min is larger than max: {highest}"));
        }
        if highest > capacity {
            say("max", highest, format!("max is larger than capacity value: {capacity}"));
        }
        if default > highest {
            say("max", default, format!("default is more than max: {highest}"));
        }
    }
    if let Some(step) = of("step") {
        let one = least + step;
        if one > capacity {
            say(
                "step",
                step,
                format!("one step {one} is larger than capacity value: {capacity}"),
            );
        }
        for value in [Some(default), highest].into_iter().flatten() {
            if !is_on_step(value, least, step) {
                say(
                    "step",
                    value,
                    format!("value is not a multiple of a given step ({step}) from ({least})"),
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions() {
        for (text, is_valid) in [
            ("1.2.3", true),
            ("1.2.3-alpha.1+b.7", true),
            ("1.2", false),
            ("01.2.3", false),
            ("1.2.3-01", false),
            ("1.2.3-", false),
        ] {
            assert_eq!(is_version(text), is_valid, "{text}");
        }
    }

    #[test]
    fn validation_errors() {
        let check = |spec: Value| {
            let object = json!({"spec": spec});
            let mut errors = ErrorList::new();
            validate(&FieldCursor::root("", &object), &mut errors);
            errors.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        let pool = json!({"name": "p", "resourceSliceCount": 1});
        assert_eq!(
            check(
                json!({"driver": "d.example.com", "pool": pool, "nodeName": "n", "devices": [
                {"name": "a", "attributes": {"model": {"string": "x"}}, "capacity": {"memory": {"value": "1Gi"}}}]})
            ),
            Vec::<String>::new()
        );
        assert_eq!(
            check(
                json!({"driver": "d.example.com", "pool": {"name": "p"}, "allNodes": true, "nodeName": "n", "devices": [
                {"name": "a", "attributes": {"m-x": {}}, "nodeName": "n"}, {"name": "a"}]})
            ),
            [
                "spec.pool.resourceSliceCount: Invalid value: 0: must be greater than zero",
                "spec: Invalid value: \"{`nodeName`, `allNodes`}\": exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required, but multiple fields are set",
                "spec.devices[0].attributes[m-x]: Invalid value: \"m-x\": a valid C identifier must start with alphabetic character or '_', followed by a string of alphanumeric characters or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName', regex used for validation is '[A-Za-z_][A-Za-z0-9_]*')",
                "spec.devices[0].attributes[m-x]: Invalid value: \"\": exactly one value must be specified",
                "spec.devices[0]: Invalid value: null: `nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is set to true in the ResourceSlice spec",
                "spec.devices[1]: Duplicate value: \"a\""
            ]
        );
    }
}
