//! Derives distinct values of the same format from one value.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde_json::Value;

/// Changes a string or integer to its `index`th variant.
pub(crate) fn value(value: &mut Value, index: usize) {
    if let Some(number) = value.as_i64() {
        // Stays a valid port.
        *value = (number.saturating_add(index as i64) % 65_535 + 1).into();
    } else if let Some(original) = value.as_str() {
        *value = text(original, index).into();
    }
}

pub(crate) fn text(original: &str, index: usize) -> String {
    let (address, prefix) = original.split_once('/').unwrap_or((original, ""));
    // Gaps keep addresses from being merged into a range.
    let offset = 2 * (index as u32 + 1);
    let (address, bits) = match address.parse() {
        Ok(IpAddr::V4(first)) => (Ipv4Addr::from(first.to_bits().wrapping_add(offset)).to_string(), 32),
        Ok(IpAddr::V6(first)) => (
            Ipv6Addr::from(first.to_bits().wrapping_add(offset.into())).to_string(),
            128,
        ),
        Err(_) => return format!("{original}{index:06}"),
    };
    if prefix.is_empty() {
        address
    } else {
        format!("{address}/{bits}")
    }
}

/// The JSON pointers of all strings and integers in `value`, each prefixed with `pointer`.
pub(crate) fn leaves(value: &Value, pointer: &str) -> Vec<String> {
    match value {
        Value::Object(fields) => fields
            .iter()
            .flat_map(|(key, field)| leaves(field, &child(pointer, key)))
            .collect(),
        Value::Array(items) => items
            .iter()
            .enumerate()
            .flat_map(|(index, item)| leaves(item, &format!("{pointer}/{index}")))
            .collect(),
        Value::String(_) | Value::Number(_) => vec![pointer.to_owned()],
        Value::Null | Value::Bool(_) => Vec::new(),
    }
}

pub(crate) fn child(pointer: &str, key: &str) -> String {
    format!("{pointer}/{}", key.replace('~', "~0").replace('/', "~1"))
}
