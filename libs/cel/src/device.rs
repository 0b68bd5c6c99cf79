//! Device selector expressions in DeviceClasses and ResourceClaims: kube-apiserver validates them, kube-scheduler
//! evaluates them.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, LazyLock};

use api::quantity::Quantity;
use api::resource::v1::{Device, DeviceAttribute};

use crate::error::{CompileError, Error};
use crate::fuel::Fuel;
use crate::functions::semver;
use crate::program::{Env, Program};
use crate::types::{ObjectType, Type};
use crate::value::{CelString, Entries, Key, Opaque, Value};

/// Cost limit of one expression.
pub const COST_LIMIT: u64 = 1_000_000;
/// The compiled size of one object's selectors. Compiling a regular expression takes time in proportion to that size,
/// and an object can have thousands.
pub const MAX_COMPILED_BYTES: usize = 32 << 20;
/// Maximum number of attributes or capacities per device.
const MAX_PROPERTIES: u64 = 32;
// The lengths that the validation of ResourceSlices allows.
const MAX_DOMAIN_LENGTH: u64 = 63;
const MAX_NAME_LENGTH: u64 = 32;
const MAX_ATTRIBUTE_LENGTH: u64 = 64;
const TYPE: &str = "kubernetes.DRADevice";

/// `device`, with its driver, and its attributes and capacities by domain and name.
static ENVIRONMENT: LazyLock<Env> = LazyLock::new(|| {
    let map = |key_length, value| Type::Map(Arc::new(Type::String(key_length)), Arc::new(value), MAX_PROPERTIES);
    let properties = |value| map(MAX_DOMAIN_LENGTH, map(MAX_NAME_LENGTH, value));
    let device = ObjectType::new(TYPE, [])
        .with("driver", Type::String(MAX_DOMAIN_LENGTH))
        .with("allowMultipleAllocations", Type::Bool)
        .with("attributes", properties(Type::Dyn))
        .with("capacity", properties(Type::Opaque("kubernetes.Quantity")));
    Env::new()
        .with("device", Type::object(device))
        .with_max_dyn_size(MAX_ATTRIBUTE_LENGTH)
});

/// Compiles an expression over `device`.
///
/// # Errors
///
/// All compile errors.
pub fn compile(expression: &str) -> Result<Program, CompileError> {
    ENVIRONMENT.compile(expression)
}

/// Whether the expression selects a driver's device.
///
/// # Errors
///
/// Evaluation errors, or a result that is not a bool.
pub fn selects(expression: &Program, driver: &str, device: &Device) -> Result<bool, Error> {
    let mut fuel = Fuel::new(COST_LIMIT);
    let device = value(driver, device, &mut fuel)?;
    match expression.run(&[device], &mut fuel)? {
        Value::Bool(is_chosen) => Ok(is_chosen),
        other => Err(Error::value(format!(
            "CEL expression did not return bool, but {}",
            &*other.type_name()
        ))),
    }
}

fn value<'a>(driver: &'a str, device: &'a Device, fuel: &mut Fuel<'_>) -> Result<Value<'a>, Error> {
    let attributes = device.attributes.iter().flatten();
    let attributes = by_domain(driver, attributes, attribute, fuel)?;
    let capacity = device.capacity.iter().flatten();
    let capacity = by_domain(driver, capacity, |capacity| quantity(&capacity.value.0), fuel)?;
    let fields = [
        ("driver", Value::string(driver)),
        (
            "allowMultipleAllocations",
            Value::Bool(device.allow_multiple_allocations == Some(true)),
        ),
        ("attributes", attributes),
        ("capacity", capacity),
    ];
    let fields = fields.map(|(name, value)| (Key::String(CelString::Borrowed(name)), value));
    Value::message(TYPE, fields.into(), fuel)
}

/// Properties by domain and name. The default domain is the driver's; an unknown domain yields an empty map.
fn by_domain<'a, T: 'a>(
    driver: &'a str,
    properties: impl Iterator<Item = (&'a String, &'a T)>,
    read: impl Fn(&'a T) -> Result<Value<'a>, Error>,
    fuel: &mut Fuel<'_>,
) -> Result<Value<'a>, Error> {
    let mut domains: BTreeMap<&str, Entries<'a>> = BTreeMap::new();
    for (name, property) in properties {
        let (domain, name) = name.split_once('/').unwrap_or((driver, name));
        let name = Key::String(CelString::Borrowed(name));
        domains.entry(domain).or_default().insert(name, read(property)?);
    }
    let mut entries = Entries::new();
    for (domain, properties) in domains {
        entries.insert(Key::String(CelString::Borrowed(domain)), Value::map(properties, fuel)?);
    }
    Value::open_map(entries, fuel)
}

fn attribute(attribute: &DeviceAttribute) -> Result<Value<'_>, Error> {
    Ok(match attribute {
        DeviceAttribute { int: Some(int), .. } => Value::Int(*int),
        DeviceAttribute { bool: Some(yes), .. } => Value::Bool(*yes),
        DeviceAttribute { string: Some(text), .. } => Value::string(text.as_str()),
        DeviceAttribute {
            version: Some(text), ..
        } => {
            let version = semver::parse(text).map_err(|why| Error::value(format!("parse semantic version: {why}")))?;
            Value::Opaque(Rc::new(Opaque::Semver(version)))
        }
        _ => return Err(Error::value("unsupported attribute value")),
    })
}

fn quantity<'a>(text: &str) -> Result<Value<'a>, Error> {
    let amount: Quantity = text
        .parse()
        .map_err(|_| Error::value(format!("{text} is not a valid quantity")))?;
    Ok(Value::Opaque(Rc::new(Opaque::Quantity(amount))))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn devices_are_selected_by_attributes_and_capacity() {
        let device: Device = serde_json::from_value(json!({
            "name": "gpu-0",
            "attributes": {
                "model": {"string": "a100"}, "index": {"int": 3}, "other.example.com/healthy": {"bool": true},
                "driverVersion": {"version": "1.2.3"},
            },
            "capacity": {"memory": {"value": "40Gi"}},
        }))
        .unwrap();
        for (expression, expected) in [
            ("device.driver == 'gpu.example.com'", Ok(true)),
            ("device.attributes['gpu.example.com'].model == 'a100'", Ok(true)),
            ("device.attributes['gpu.example.com'].index > 3", Ok(false)),
            ("device.attributes['other.example.com'].healthy", Ok(true)),
            (
                "device.attributes['gpu.example.com'].driverVersion.isGreaterThan(semver('1.2.0'))",
                Ok(true),
            ),
            (
                "device.capacity['gpu.example.com'].memory.compareTo(quantity('80Gi')) >= 0",
                Ok(false),
            ),
            ("'none.example.com' in device.attributes", Ok(false)),
            ("'model' in device.attributes['none.example.com']", Ok(false)),
            ("has(device.attributes['none.example.com'].model)", Ok(false)),
            (
                "device.attributes['none.example.com'].model == 'a'",
                Err("no such key: model"),
            ),
            (
                "device.attributes['gpu.example.com'].model",
                Err("CEL expression did not return bool, but string"),
            ),
        ] {
            let program = compile(expression).unwrap();
            let result = selects(&program, "gpu.example.com", &device).map_err(|error| error.to_string());
            assert_eq!(result, expected.map_err(str::to_owned), "{expression}");
        }
    }

    #[test]
    fn searches_in_a_device_fit_the_cost_limit() {
        for expression in [
            "device.driver.matches('^gpu[.]')",
            "device.attributes['gpu.example.com'].model.matches('^(a100|h100|h200|l40s)-[0-9]+gb$')",
            "device.attributes.exists(domain, domain.contains('example'))",
            "device.capacity['gpu.example.com'].exists(name, name.matches('^mem'))",
        ] {
            let cost = compile(expression).unwrap().estimate();
            assert!(cost.max <= COST_LIMIT, "{expression}: {cost:?}");
        }
    }
}
