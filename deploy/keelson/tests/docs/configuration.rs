//! The configuration reference and the list of controllers, compared with the sources.

use std::collections::BTreeSet;

use crate::source::{literals, product_files};
use crate::{check_generated, read};

/// Each daemon that has a configuration file, and the path prefix of the sources that parse it.
const DAEMONS: [(&str, &str); 4] = [
    ("kubelet", "kubelet/src/config"),
    ("kube-proxy", "kube-proxy/src/config"),
    ("kube-scheduler", "scheduler/src/config"),
    ("kube-controller-manager", "controller-manager/src/config"),
];

/// Makes `cluster_dns` and `clusterDNS` equal.
fn normalize(key: &str) -> String {
    key.replace('_', "").to_lowercase()
}

/// The keys of the structs that derive `Deserialize`, and of the controller manager's `section!` invocation.
fn supported_keys(source: &str) -> Vec<String> {
    let mut keys = Vec::new();
    for item in source.split("\n\n") {
        let is_struct = item.contains("Deserialize") && item.contains("struct ") && item.contains("\n#[serde(");
        if !is_struct && !item.starts_with("section! {") {
            continue;
        }
        let mut rename = None;
        for line in item.lines().map(str::trim).filter(|line| !line.starts_with("//")) {
            if line.starts_with('#') {
                rename = line.split("rename = \"").nth(1).and_then(|rest| rest.split('"').next());
                continue;
            }
            for (before, _) in line.match_indices(": ").map(|(at, _)| line.split_at(at)) {
                let field = before.rsplit(' ').next().unwrap_or_default();
                keys.push(rename.take().unwrap_or(field).to_owned());
            }
        }
    }
    keys
}

/// The keys in `IGNORED_KEYS`, an array of strings, or in the kubelet's `UNSUPPORTED_KEYS`, a slice of pairs.
fn ignored_keys(source: &str) -> Vec<String> {
    let is_list = |line: &&str| line.contains("const IGNORED_KEYS:") || line.contains("const UNSUPPORTED_KEYS:");
    let mut keys = Vec::new();
    for declaration in source.lines().filter(is_list).filter(|line| line.ends_with('[')) {
        let (_, rest) = source.split_once(declaration).expect("the declaration");
        let (body, _) = rest.split_once("\n];").expect("the end of the list");
        let step = if declaration.contains("(&str") { 2 } else { 1 };
        keys.extend(literals(body).into_iter().step_by(step).map(|literal| literal.text));
    }
    keys
}

/// The part of a page under a daemon's heading.
fn section(page: &str, daemon: &str) -> String {
    let page = read(page);
    let heading = format!("{daemon}\n");
    let section = page.split("\n## ").find(|section| section.starts_with(&heading));
    section.expect("a section per daemon").to_owned()
}

fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// The full paths of the keys in a daemon's table of supported keys.
fn documented_paths(daemon: &str) -> Vec<String> {
    let section = section("docs/reference/configuration.md", daemon);
    let mut paths = Vec::new();
    for row in section.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = row.split('|').collect();
        for name in code_spans(cells[1]) {
            if section.contains("| Section | Keys |") {
                paths.extend(code_spans(cells[2]).map(|key| format!("{name}.{key}")));
            } else {
                paths.push(name.to_owned());
            }
        }
    }
    paths
}

#[test]
fn no_key_is_both_supported_and_ignored() {
    for (daemon, _) in DAEMONS {
        let ignored = section("docs/reference/ignored-keys.md", daemon);
        let mut paths = documented_paths(daemon);
        assert!(paths.len() > 5, "{daemon}: only {paths:?} were found");
        paths.retain(|path| code_spans(&ignored).any(|key| path == key || path.starts_with(&format!("{key}."))));
        assert!(
            paths.is_empty(),
            "ignored-keys.md lists these supported keys of {daemon}: {paths:?}"
        );
    }
}

#[test]
fn supported_keys_are_documented() {
    for (daemon, prefix) in DAEMONS {
        let section = section("docs/reference/configuration.md", daemon);
        let documented: BTreeSet<String> = code_spans(&section)
            .flat_map(|path| path.split('.'))
            .map(normalize)
            .collect();
        let sources = product_files(prefix);
        let mut keys: Vec<String> = sources.iter().flat_map(|(_, source)| supported_keys(source)).collect();
        assert!(keys.len() > 10, "{daemon}: only {keys:?} were found");
        keys.retain(|key| !documented.contains(&normalize(key)));
        assert!(
            keys.is_empty(),
            "configuration.md lacks these keys of {daemon}: {keys:?}"
        );
    }
}

#[test]
fn ignored_keys_reference_is_current() {
    let mut page = "# Ignored configuration keys\n\n\
        This page lists the keys of upstream's configuration files that Keelson accepts but does not act on, so that\n\
        existing files still load. For the supported keys, see the [configuration reference](configuration.md).\n"
        .to_owned();
    for (daemon, prefix) in DAEMONS {
        let sources = product_files(prefix);
        let keys: BTreeSet<String> = sources.iter().flat_map(|(_, source)| ignored_keys(source)).collect();
        assert!(keys.len() > 10, "{daemon}: only {keys:?} were found");
        page += &format!("\n## {daemon}\n\n");
        page.extend(keys.iter().map(|key| format!("* `{key}`\n")));
    }
    check_generated("docs/reference/ignored-keys.md", &page);
}

#[test]
fn controllers_are_documented() {
    let page = read("docs/reference/controllers.md");
    let table = literals(&read("controller-manager/src/controllers/mod.rs"));
    let entries = table
        .iter()
        .skip_while(|literal| !literal.code_before.contains("fn(&mut"));
    let mut names: Vec<&str> = entries.map(|literal| literal.text.as_str()).collect();
    names.retain(|name| name.ends_with("-controller"));
    assert!(names.len() > 40, "only {names:?} were found");
    names.retain(|name| !page.contains(&format!("| {name} |")));
    assert!(names.is_empty(), "controllers.md lacks {names:?}");
}
