//! Builds and takes apart messages.

use std::collections::BTreeMap;

use api::meta::IntOrString;

/// The first ten items, separated by commas, or "none".
pub(crate) fn listed(items: impl IntoIterator<Item = impl ToString>) -> String {
    let mut items: Vec<String> = items.into_iter().take(11).map(|item| item.to_string()).collect();
    if let Some(last) = items.get_mut(10) {
        *last = "…".into();
    }
    if items.is_empty() {
        "none".into()
    } else {
        items.join(", ")
    }
}

/// `a=b, c=d`.
pub(crate) fn listed_pairs(map: &BTreeMap<String, String>) -> String {
    listed(map.iter().map(|(key, value)| format!("{key}={value}")))
}

/// The part of a message between two markers.
pub(crate) fn between<'a>(message: &'a str, before: &str, after: &str) -> Option<&'a str> {
    Some(message.split_once(before)?.1.split_once(after)?.0)
}

/// A port as in a JSON manifest.
pub(crate) fn port_text(port: Option<&IntOrString>) -> String {
    match port {
        Some(IntOrString::Int(number)) => number.to_string(),
        Some(IntOrString::String(name)) => format!("{name:?}"),
        None => "null".to_owned(),
    }
}
