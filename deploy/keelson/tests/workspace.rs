//! Rules about the workspace that no compiler keeps: which crate may depend on which. Licences, bans and sources are checked by cargo-deny.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

/// Packages that are a daemon or the operator's command. None depends on another.
const PROGRAMS: [&str; 7] = [
    "kube-apiserver",
    "kube-scheduler",
    "kube-controller-manager",
    "kubelet",
    "kube-proxy",
    "keelson-gateway",
    "keelson",
];

/// The parts of kube-apiserver, from the top to the bottom, and which of the others each may use.
const PARTS: [(&str, &[&str]); 11] = [
    (
        "endpoints",
        &[
            "access",
            "discovery",
            "extensions",
            "kinds",
            "egress",
            "raft",
            "registry",
            "store",
            "types",
        ],
    ),
    (
        "admission",
        &["access", "extensions", "kinds", "egress", "registry", "store", "types"],
    ),
    ("discovery", &["extensions", "registry", "types"]),
    (
        "registry",
        &["access", "extensions", "kinds", "egress", "store", "types"],
    ),
    ("access", &["egress", "store", "types"]),
    ("kinds", &["extensions", "store", "types"]),
    ("extensions", &["egress", "types"]),
    ("egress", &["store", "types"]),
    ("types", &["store"]),
    ("raft", &["store"]),
    ("store", &[]),
];

fn root() -> PathBuf {
    // Use the test's working directory; the compile-time directory may belong to another clone.
    let package = std::env::current_dir().expect("the package's folder");
    package.ancestors().nth(2).expect("the workspace").to_owned()
}

fn packages() -> Vec<Value> {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--locked"])
        .current_dir(root())
        .output()
        .expect("run cargo metadata");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    metadata["packages"].as_array().expect("packages").clone()
}

/// Packages of the workspace have no registry.
fn is_ours(package: &Value) -> bool {
    package["source"].is_null()
}

fn name(package: &Value) -> &str {
    package["name"].as_str().expect("a name")
}

#[test]
fn no_program_depends_on_another() {
    for package in packages().iter().filter(|package| is_ours(package)) {
        let is_program = PROGRAMS.contains(&name(package));
        let is_library =
            package["manifest_path"].as_str().expect("path").contains("/libs/") || name(package) == "proto";
        for dependency in package["dependencies"].as_array().expect("dependencies") {
            let on_program = PROGRAMS.contains(&name(dependency));
            assert!(
                !(on_program && (is_program || is_library)),
                "{} depends on {}",
                name(package),
                name(dependency)
            );
        }
    }
}

#[test]
fn the_parts_of_the_api_server_know_only_those_below_them() {
    for package in packages().iter().filter(|package| is_ours(package)) {
        let used = package["dependencies"]
            .as_array()
            .expect("dependencies")
            .iter()
            .map(name);
        let mut used: Vec<&str> = used.filter(|used| PARTS.iter().any(|(part, _)| part == used)).collect();
        used.sort_unstable();
        used.dedup();
        match PARTS.iter().find(|(part, _)| *part == name(package)) {
            Some((part, allowed)) => {
                let more: Vec<&&str> = used.iter().filter(|used| !allowed.contains(used)).collect();
                assert!(more.is_empty(), "{part} depends on {more:?}");
            }
            // `growth` is for tests only, and validates the objects that it generates.
            None if ["kube-apiserver", "growth"].contains(&name(package)) => {}
            None => assert!(
                used.is_empty(),
                "{} depends on {used:?} of kube-apiserver",
                name(package)
            ),
        }
    }
}

/// What a package depends on is named in its source.
#[test]
fn no_dependency_is_dead() {
    // `kube` wants whoever builds it to choose the version of the API with this one's features; md-5 is called md5 in the code.
    const UNNAMED: [&str; 2] = ["k8s_openapi", "md_5"];
    let mut dead = Vec::new();
    for package in packages().iter().filter(|package| is_ours(package)) {
        let directory = Path::new(package["manifest_path"].as_str().expect("path"))
            .parent()
            .expect("a folder");
        let mut source = String::new();
        read_sources(directory, &mut source);
        for dependency in package["dependencies"].as_array().expect("dependencies") {
            let named = dependency["rename"]
                .as_str()
                .unwrap_or_else(|| name(dependency))
                .replace('-', "_");
            let is_named = source.contains(&format!("{named}::")) || source.contains(&format!("use {named}"));
            if !is_named && !UNNAMED.contains(&named.as_str()) {
                dead.push(format!("{}: {named}", name(package)));
            }
        }
    }
    assert_eq!(dead, Vec::<String>::new());
}

/// The Rust sources below a folder, but not those of packages inside of it.
fn read_sources(directory: &Path, into: &mut String) {
    for entry in std::fs::read_dir(directory).expect("a folder").flatten() {
        let path = entry.path();
        if path.is_dir() && !path.join("Cargo.toml").exists() && !path.ends_with("target") {
            read_sources(&path, into);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            into.push_str(&std::fs::read_to_string(&path).expect("a source"));
        }
    }
}

/// docs/security/advisories.md names a test for each advisory.
#[test]
fn tests_that_the_manual_names_are_there() {
    let manual = std::fs::read_to_string(root().join("docs/security/advisories.md")).unwrap();
    let rows = manual.lines().filter(|line| line.starts_with("| CVE-"));
    let named: Vec<&str> = rows
        .flat_map(|row| row.split('`').skip(1).step_by(2))
        .filter(|text| text.contains('_'))
        .collect();
    assert!(named.len() > 10, "{named:?}");
    let mut sources = String::new();
    for package in packages().iter().filter(|package| is_ours(package)) {
        let manifest = Path::new(package["manifest_path"].as_str().expect("path"));
        read_sources(manifest.parent().expect("a folder"), &mut sources);
    }
    for test in named {
        assert!(
            sources.contains(&format!("fn {test}(")),
            "docs/security/advisories.md: there is no test {test}"
        );
    }
}

#[test]
fn every_package_takes_the_workspaces_lints() {
    for package in packages().iter().filter(|package| is_ours(package)) {
        let manifest = std::fs::read_to_string(package["manifest_path"].as_str().expect("path")).expect("manifest");
        let lints = manifest
            .split_once("[lints]")
            .unwrap_or_else(|| panic!("{}: no [lints]", name(package)))
            .1;
        assert!(
            lints.trim_start().starts_with("workspace = true"),
            "{}: lints of its own",
            name(package)
        );
    }
}

#[test]
fn layers_of_the_command_use_only_those_below_them() {
    const LAYERS: [&str; 9] = [
        "commands", "local", "fleet", "node", "cluster", "release", "config", "pki", "system",
    ];
    let reference = regex::Regex::new(r"\bcrate::(\w+|\{[^}]*)").expect("a pattern");
    for (index, layer) in LAYERS.iter().enumerate() {
        let mut source = String::new();
        read_sources(&Path::new("src").join(layer), &mut source);
        for found in reference.captures_iter(&source) {
            for used in found[1].split(|c: char| !c.is_alphanumeric()) {
                assert!(!LAYERS[..index].contains(&used), "{layer} uses {used}");
            }
        }
    }
}
