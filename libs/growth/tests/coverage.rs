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

/// Adds the string constants under `keelson.dev/`.
fn find_names(path: &Path, names: &mut BTreeSet<String>) {
    if path.is_dir() && !path.ends_with("tests") {
        for entry in path.read_dir().unwrap() {
            find_names(&entry.unwrap().path(), names);
        }
    } else if path.extension().is_some_and(|extension| extension == "rs") && !path.ends_with("tests.rs") {
        let source = std::fs::read_to_string(path).unwrap();
        let constants = source.lines().filter(|line| line.contains("const "));
        let strings = constants.flat_map(|line| line.split('"').skip(1).step_by(2));
        names.extend(strings.filter(|text| text.contains("keelson.dev/")).map(str::to_owned));
    }
}

#[test]
fn every_annotation_grows_or_has_a_reason() {
    let mut names = BTreeSet::new();
    for directory in "apiserver controller-manager gateway kube-proxy kubelet libs scheduler".split(' ') {
        find_names(&workspace().join(directory), &mut names);
    }
    let different = &names ^ &explained("annotations");
    assert!(
        different.is_empty(),
        "add to or remove from coverage.yaml: {different:?}"
    );
}
