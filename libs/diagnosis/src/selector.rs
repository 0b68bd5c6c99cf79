//! Label and node selectors.

use serde_json::Value;

use crate::json::Json;

/// Whether a label with this value, or its absence, satisfies an entry of `matchExpressions`.
pub(crate) fn satisfies(expression: &Value, value: Option<&str>) -> bool {
    let is_listed = value.is_some_and(|value| expression["values"].items().iter().any(|item| item == value));
    let compare = || {
        Some(
            value?
                .parse::<i64>()
                .ok()?
                .cmp(&expression["values"][0].text().parse().ok()?),
        )
    };
    match expression["operator"].text() {
        "In" => is_listed,
        "NotIn" => !is_listed,
        "Exists" => value.is_some(),
        "Gt" => compare() == Some(std::cmp::Ordering::Greater),
        "Lt" => compare() == Some(std::cmp::Ordering::Less),
        _ => value.is_none(),
    }
}

/// Whether a PersistentVolume's node affinity allows a Node.
pub fn volume_fits_node(volume: &Value, node: &Value) -> bool {
    let has_label = |expression: &Value| {
        satisfies(
            expression,
            node["metadata"]["labels"][expression["key"].text()].as_str(),
        )
    };
    let has_name = |expression: &Value| satisfies(expression, Some(node.name()));
    let terms = volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"].items();
    terms.is_empty()
        || terms.iter().any(|term| {
            term["matchExpressions"].items().iter().all(has_label) && term["matchFields"].items().iter().all(has_name)
        })
}
