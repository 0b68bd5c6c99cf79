//! Every field that a tenant can write, and each of Keelson's annotations, can be grown or has a reason in
//! `coverage.yaml`. A test in `apiserver/admission` compares the kinds there with the role `admin`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use growth::Growth;
use serde_json::{Map, Value};

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn section(name: &str) -> Map<String, Value> {
    let yaml = std::fs::read(workspace().join("libs/growth/tests/coverage.yaml")).unwrap();
    serde_json::from_value(api::codec::parse_yaml(&yaml).unwrap()[name].take()).unwrap()
}

/// The entries of a section that lists them by reason.
fn explained(name: &str) -> BTreeSet<String> {
    let lists = section(name).into_values();
    lists
        .flat_map(|list| serde_json::from_value::<Vec<String>>(list).unwrap())
        .collect()
}

#[test]
fn every_field_grows_or_has_a_reason() {
    let patterns = explained("fields");
    let mut unused = patterns.clone();
    let mut missing = Vec::new();
    for (resource, seed) in section("kinds").into_iter().filter(|(_, seed)| seed.is_object()) {
        // The same fields are checked on a Pod and a Job.
        let growth = Growth::new(seed).keep("template/spec").keep("jobTemplate/spec");
        for (field, errors) in growth.unreachable_fields() {
            let path = format!("{resource}{field}");
            let matches = |pattern: &&String| match pattern.strip_suffix('*') {
                Some(part) => path.contains(part),
                None => path.ends_with(pattern.as_str()),
            };
            if let Some(pattern) = patterns.iter().find(matches) {
                unused.remove(pattern);
            } else {
                missing.push(format!("{path}: {errors}"));
            }
        }
    }
    assert!(
        missing.is_empty(),
        "add a valid example to fragments.yaml, or a reason to coverage.yaml:\n{}",
        missing.join("\n")
    );
    assert!(unused.is_empty(), "remove from coverage.yaml: {unused:?}");
}

#[test]
fn every_annotation_grows_or_has_a_reason() {
    // Generated from the constants of all programs.
    let reference = std::fs::read_to_string(workspace().join("docs/reference/labels-and-annotations.md")).unwrap();
    let rows = reference.lines().filter_map(|line| line.strip_prefix("| `"));
    let names = BTreeSet::from_iter(rows.filter_map(|row| Some(row.split_once("` | Annotation |")?.0.to_owned())));
    let different = &names ^ &explained("annotations");
    assert!(
        different.is_empty(),
        "add to or remove from coverage.yaml: {different:?}"
    );
}
