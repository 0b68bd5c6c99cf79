//! Consumable capacity (KEP-5075): how much of a device a request takes.

use std::collections::BTreeMap;

use api::features::Feature;
use api::meta;
use api::quantity::Quantity;
use api::resource::v1::{CapacityRequestPolicyRange, Device, DeviceCapacity};

/// Amounts by the name that the device gives its capacity.
pub(super) type Capacities = BTreeMap<String, Quantity>;

/// The API server has validated the quantity.
pub(super) fn amount(quantity: &meta::Quantity) -> Quantity {
    Quantity::try_from(quantity).unwrap_or_default()
}

/// Whether several requests can each have a share of the device.
pub(super) fn is_shareable(device: &Device) -> bool {
    device.allow_multiple_allocations == Some(true) && Feature::DRAConsumableCapacity.enabled()
}

/// What a request would take of each capacity of a device; `None` if even the unused device cannot satisfy it.
pub(super) fn consumption(requests: &Capacities, driver: &str, device: &Device) -> Option<Capacities> {
    // The driver's own domain may be omitted on either side.
    let short = |name: &'_ str| {
        name.strip_prefix(driver)
            .and_then(|it| it.strip_prefix('/'))
            .unwrap_or(name)
            .to_owned()
    };
    let mut requests: Capacities = requests.iter().map(|(name, wanted)| (short(name), *wanted)).collect();
    let mut consumed = Capacities::new();
    for (name, capacity) in device.capacity.iter().flatten() {
        let taken = rounded_up(requests.remove(&short(name)), capacity)?;
        consumed.insert(
            name.clone(),
            Some(taken).filter(|taken| *taken <= amount(&capacity.value))?,
        );
    }
    requests.is_empty().then_some(consumed)
}

/// Applies the capacity's request policy. Without a request or a default, the whole capacity is taken.
fn rounded_up(wanted: Option<Quantity>, capacity: &DeviceCapacity) -> Option<Quantity> {
    let policy = capacity.request_policy.as_ref();
    let Some(wanted) = wanted else {
        return Some(amount(
            policy.and_then(|it| it.default.as_ref()).unwrap_or(&capacity.value),
        ));
    };
    let values = policy
        .and_then(|it| it.valid_values.as_ref())
        .filter(|values| !values.is_empty());
    match (values, policy.and_then(|it| it.valid_range.as_ref())) {
        (Some(values), _) => values.iter().map(amount).filter(|value| *value >= wanted).min(),
        (None, Some(range)) => rounded_into(wanted, range),
        (None, None) => Some(wanted),
    }
}

fn rounded_into(wanted: Quantity, range: &CapacityRequestPolicyRange) -> Option<Quantity> {
    let (min, max, step) = (
        amount(&range.min),
        range.max.as_ref().map(amount),
        range.step.as_ref().map(amount),
    );
    let is_fraction = |it: Quantity| Quantity::units(it.as_i64()) != it;
    let is_fractional = [Some(min), max, step].into_iter().flatten().any(is_fraction);
    let (number, quantity): (fn(&Quantity) -> i64, fn(i64) -> Quantity) =
        match is_fractional && Feature::DRAFractionalCapacityRange.enabled() {
            true => (Quantity::as_milli, Quantity::milli),
            false => (Quantity::as_i64, Quantity::units),
        };
    let rounded = match step.as_ref().map(number).filter(|step| *step > 0) {
        Some(step) if wanted > min => {
            let steps = (number(&wanted).checked_sub(number(&min))?.checked_add(step - 1)?) / step;
            min + quantity(steps.checked_mul(step)?)
        }
        _ => wanted.max(min),
    };
    max.is_none_or(|max| rounded <= max).then_some(rounded)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn request_is_rounded_up_by_the_policy() {
        let values = json!({"default": "2", "validValues": ["2", "4"]});
        let range = json!({"default": "1", "validRange": {"min": "1", "max": "7", "step": "3"}});
        let fractions = json!({"default": "100m", "validRange": {"min": "100m", "step": "250m"}});
        for (policy, name, wanted, expected) in [
            (&json!(null), "memory", None, Some("10")),
            (&json!(null), "d.example.com/memory", Some("3"), Some("3")),
            (&json!(null), "memory", Some("11"), None),
            (&json!(null), "other.example.com/memory", Some("1"), None),
            (&values, "memory", None, Some("2")),
            (&values, "memory", Some("3"), Some("4")),
            (&values, "memory", Some("5"), None),
            (&range, "memory", Some("0"), Some("1")),
            (&range, "memory", Some("4"), Some("4")),
            (&range, "memory", Some("4100m"), Some("7")),
            (&range, "memory", Some("8"), None),
            (&range, "memory", Some("9223372036854775807"), None),
            (&fractions, "memory", Some("400m"), Some("600m")),
        ] {
            let device = json!({"name": "d", "capacity": {"memory": {"value": "10", "requestPolicy": policy}}});
            let requests = Capacities::from_iter(wanted.map(|wanted| (name.to_owned(), wanted.parse().unwrap())));
            let found = consumption(&requests, "d.example.com", &from_value(device).unwrap());
            assert_eq!(
                found.map(|it| it["memory"].to_string()).as_deref(),
                expected,
                "{policy} {wanted:?}"
            );
        }
    }
}
