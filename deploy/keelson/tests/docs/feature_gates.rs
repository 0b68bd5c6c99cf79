//! The manual lists the gates that can be configured.

use features::Feature;

#[test]
fn page_lists_exactly_the_configurable_gates() {
    let page = std::fs::read_to_string("../../docs/reference/feature-gates.md").unwrap();
    let table = page
        .split("\n## ")
        .find(|section| section.starts_with("Configurable gates"))
        .unwrap();
    let rows = table
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split_once("` | "));
    let listed: Vec<_> = rows.map(|(name, since)| (name, since.to_owned())).collect();
    let since = |gate: &Feature| {
        features::LEVELS
            .into_iter()
            .find(|level| gate.enabled_by_default(*level))
    };
    let expected: Vec<_> = Feature::configurable()
        .iter()
        .map(|gate| (gate.name(), format!("1.{} |", since(gate).unwrap())))
        .collect();
    assert_eq!(listed, expected);
}
