//! Label and node selectors, with the scheduler's operators.

use api::Object;
use api::core::v1::{Node, NodeSelectorRequirement, NodeSelectorTerm, PersistentVolume};

use crate::fields::{HasSpec, items};
use crate::object::AnyObject;

/// Whether a label with this value, or its absence, satisfies an entry of `matchExpressions`.
pub(crate) fn satisfies(operator: &str, values: &[String], value: Option<&str>) -> bool {
    placement_rules::node::satisfies(operator, values.iter().map(String::as_str), value)
}

/// The alternatives of a PersistentVolume's node affinity.
pub(crate) fn node_terms(volume: &PersistentVolume) -> &[NodeSelectorTerm] {
    let affinity = volume.spec().node_affinity.as_ref();
    let required = affinity.and_then(|affinity| affinity.required.as_ref());
    required.map_or(&[], |required| required.node_selector_terms.as_slice())
}

/// Those about labels, then those about fields.
pub(crate) fn requirements(term: &NodeSelectorTerm) -> impl Iterator<Item = &NodeSelectorRequirement> {
    items(&term.match_expressions).iter().chain(items(&term.match_fields))
}

/// Whether a PersistentVolume's node affinity allows a Node.
pub(crate) fn volume_fits_node(volume: &PersistentVolume, node: &Node) -> bool {
    let has_label =
        |wanted: &NodeSelectorRequirement| satisfies(&wanted.operator, items(&wanted.values), node.label(&wanted.key));
    let has_name =
        |wanted: &NodeSelectorRequirement| satisfies(&wanted.operator, items(&wanted.values), Some(node.name()));
    let terms = node_terms(volume);
    terms.is_empty()
        || terms.iter().any(|term| {
            items(&term.match_expressions).iter().all(has_label) && items(&term.match_fields).iter().all(has_name)
        })
}
