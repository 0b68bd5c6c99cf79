//! Label and node selectors in JSON form, with the scheduler's operators.

use serde_json::Value;

use crate::json::Json;

/// Whether a label with this value, or its absence, satisfies an entry of `matchExpressions`.
pub(crate) fn satisfies(expression: &Value, value: Option<&str>) -> bool {
    let values = expression["values"].items().iter().map(Json::text);
    placement_rules::node::satisfies(expression["operator"].text(), values, value)
}

/// Whether a PersistentVolume's node affinity allows a Node.
pub(crate) fn volume_fits_node(volume: &Value, node: &Value) -> bool {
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
