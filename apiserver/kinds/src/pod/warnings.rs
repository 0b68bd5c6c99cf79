//! Warnings for deprecated or questionable settings in a pod or pod template. Source: `pkg/api/pod/warnings.go`.

use std::collections::{BTreeMap, HashSet};
use std::fmt;

use api::names;
use serde_json::Value;
use types::field::{FieldCursor, is_unset, list, text};

use super::annotations::{APP_ARMOR, SECCOMP_CONTAINER, SECCOMP_POD};
use super::containers::{INIT_RESTART_ON_RESIZE, each, is_sidecar, restarts_on_resize};
use crate::common::parse_quantity;
use crate::{claim, ip};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
/// Files and ports are compared pairwise, so each is compared with at most this many earlier ones.
const MAX_COMPARISONS: usize = 100;
const MAX_WARNINGS: usize = 100;
const ANNOTATIONS: [(&str, &str); 3] = [
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        "non-functional in v1.16+; use the \"priorityClassName\" field instead",
    ),
    (
        "security.alpha.kubernetes.io/sysctls",
        "non-functional in v1.11+; use the \"sysctls\" field instead",
    ),
    (
        "security.alpha.kubernetes.io/unsafe-sysctls",
        "non-functional in v1.11+; use the \"sysctls\" field instead",
    ),
];
/// JSON name, name in the warning, and message.
const VOLUMES: [(&str, &str, &str); 9] = [
    (
        "photonPersistentDisk",
        "photonPersistentDisk",
        "deprecated in v1.11, non-functional in v1.16+",
    ),
    (
        "gitRepo",
        "gitRepo",
        "deprecated in v1.11, and disabled by default in v1.33+",
    ),
    ("scaleIO", "scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
    ("flocker", "flocker", "deprecated in v1.22, non-functional in v1.25+"),
    (
        "storageos",
        "storageOS",
        "deprecated in v1.22, non-functional in v1.25+",
    ),
    ("quobyte", "quobyte", "deprecated in v1.22, non-functional in v1.25+"),
    (
        "glusterfs",
        "glusterfs",
        "deprecated in v1.25, non-functional in v1.26+",
    ),
    ("cephfs", "cephfs", "deprecated in v1.28, non-functional in v1.31+"),
    ("rbd", "rbd", "deprecated in v1.28, non-functional in v1.31+"),
];

/// The deprecation message for a node label, if any.
pub(crate) fn node_label(key: &str) -> Option<&'static str> {
    Some(match key {
        "beta.kubernetes.io/arch" => "deprecated since v1.14; use \"kubernetes.io/arch\" instead",
        "beta.kubernetes.io/os" => "deprecated since v1.14; use \"kubernetes.io/os\" instead",
        "failure-domain.beta.kubernetes.io/region" => {
            "deprecated since v1.17; use \"topology.kubernetes.io/region\" instead"
        }
        "failure-domain.beta.kubernetes.io/zone" => {
            "deprecated since v1.17; use \"topology.kubernetes.io/zone\" instead"
        }
        "beta.kubernetes.io/instance-type" => {
            "deprecated since v1.17; use \"node.kubernetes.io/instance-type\" instead"
        }
        _ => return None,
    })
}

/// Warnings for one node selector term.
pub(crate) fn node_selector_term(term: &FieldCursor<'_>, check_values: bool, warnings: &mut Vec<String>) {
    for expression in term.get("matchExpressions").items() {
        let key = expression.get("key");
        let values = expression.get("values");
        if let Some(message) = node_label(key.str()) {
            warnings.push(format!("{key}: {} is {message}", key.str()));
        }
        for value in values.items().filter(|_| check_values) {
            for message in names::label_value(value.str()) {
                warnings.push(format!("{value}: {} is invalid, {message}", value.str()));
            }
        }
    }
}

/// Warnings for a pod, or for a template at a path.
pub(crate) fn warnings(holder: &FieldCursor<'_>, is_template: bool) -> Vec<String> {
    let mut warnings = Vec::new();
    let metadata = holder.get("metadata");
    let spec = holder.get("spec");
    node_choice(&spec, &mut warnings);
    let notes = metadata.get("annotations");
    for (key, message) in ANNOTATIONS {
        if notes.key(key).exists() {
            warnings.push(format!("{}: {message}", notes.key(key)));
        }
    }
    volumes(&spec.get("volumes"), &mut warnings);
    duplicates(&spec, &mut warnings);
    fractions(&spec.get("overhead"), &mut warnings);
    for c in spec.get("initContainers").items().filter(|c| !is_sidecar(c.value)) {
        restarts_on_resize(&c, &mut |policy| {
            warnings.push(format!("{policy}: {INIT_RESTART_ON_RESIZE}"))
        });
    }
    let context = spec.get("securityContext");
    if notes.key(SECCOMP_POD).exists() && !context.get("seccompProfile").exists() {
        seccomp(&notes, SECCOMP_POD, &mut warnings);
    }
    let pod_profile = context.get("appArmorProfile").exists();
    each(&spec, &mut |c| {
        let own = c.get("securityContext");
        let key = [SECCOMP_CONTAINER, c.get("name").str()].concat();
        if notes.key(&key).exists() && !own.get("seccompProfile").exists() {
            seccomp(&notes, &key, &mut warnings);
        }
        let key = [APP_ARMOR, c.get("name").str()].concat();
        // For a pod, the annotation has already been converted to the field.
        if notes.key(&key).exists() && (!is_template || (!pod_profile && !own.get("appArmorProfile").exists())) {
            warnings.push(format!(
                "{}: deprecated since v1.30; use the \"appArmorProfile\" field instead",
                notes.key(&key)
            ));
        }
        let resources = c.get("resources");
        fractions(&resources.get("limits"), &mut warnings);
        fractions(&resources.get("requests"), &mut warnings);
        variables(&c.get("env"), &mut warnings);
    });
    ports(&spec, &mut warnings);
    port_names(&spec, &mut warnings);
    let grace = spec.get("terminationGracePeriodSeconds");
    if grace.number() < 0 {
        warnings.push(format!(
            "{grace}: must be >= 0; negative values are invalid and will be treated as 1"
        ));
    }
    pod_affinity(&spec.get("affinity"), &mut warnings);
    let config = spec.get("dnsConfig");
    for server in config.get("nameservers").items() {
        ip::warn_ip(&server, &mut warnings);
    }
    for alias in spec.get("hostAliases").items() {
        ip::warn_ip(&alias.get("ip"), &mut warnings);
    }
    warnings
}

fn seccomp(notes: &FieldCursor<'_>, key: &str, warnings: &mut Vec<String>) {
    warnings.push(format!(
        "{}: non-functional in v1.27+; use the \"seccompProfile\" field instead",
        notes.key(key)
    ));
}

fn node_choice(spec: &FieldCursor<'_>, warnings: &mut Vec<String>) {
    for (key, entry) in spec.get("nodeSelector").entries() {
        if let Some(message) = node_label(key) {
            warnings.push(format!("{entry}: {message}"));
        }
    }
    let affinity = spec.get("affinity");
    let node = affinity.get("nodeAffinity");
    let required = node.get(REQUIRED);
    let preferred = node.get(PREFERRED);
    for term in required.get("nodeSelectorTerms").items() {
        node_selector_term(&term, false, warnings);
    }
    for term in preferred.items() {
        node_selector_term(&term.get("preference"), true, warnings);
    }
    for constraint in spec.get("topologySpreadConstraints").items() {
        let key = constraint.get("topologyKey");
        let selector = constraint.get("labelSelector");
        if let Some(message) = node_label(key.str()) {
            warnings.push(format!("{key}: {} is {message}", key.str()));
        }
        no_selector(&selector, warnings);
    }
}

fn no_selector(selector: &FieldCursor<'_>, warnings: &mut Vec<String>) {
    if !selector.exists() {
        warnings.push(format!("{selector}: a null labelSelector results in matching no pod"));
    }
}

fn pod_affinity(affinity: &FieldCursor<'_>, warnings: &mut Vec<String>) {
    for name in ["podAffinity", "podAntiAffinity"] {
        let pods = affinity.get(name);
        let required = pods.get(REQUIRED);
        let preferred = pods.get(PREFERRED);
        for term in required.items() {
            no_selector(&term.get("labelSelector"), warnings);
        }
        for term in preferred.items() {
            let term = term.get("podAffinityTerm");
            no_selector(&term.get("labelSelector"), warnings);
        }
    }
}

fn volumes(volumes: &FieldCursor<'_>, warnings: &mut Vec<String>) {
    for volume in volumes.items() {
        for (name, shown, message) in VOLUMES {
            if volume.get(name).exists() {
                warnings.push(format!("{}: {message}", volume.get(shown)));
            }
        }
        let ephemeral = volume.get("ephemeral");
        let template = ephemeral.get("volumeClaimTemplate");
        claim::warn_spec(&template.get("spec"), warnings);
    }
    for volume in volumes.items() {
        overlapping_files(&volume, warnings);
    }
}

/// A file and its source.
struct VolumeFile<'a> {
    path: &'a str,
    source: FileSource<'a>,
}

/// The kind of a source, and its name where it has one.
#[derive(Clone, Copy)]
struct FileSource<'a>(&'a str, Option<&'a str>);

impl fmt::Display for FileSource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)?;
        self.1.map_or(Ok(()), |name| write!(f, " {name:?}"))
    }
}

impl fmt::Display for VolumeFile<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.path)?;
        match self.source {
            FileSource("", _) => Ok(()),
            source => write!(f, " ({source})"),
        }
    }
}

/// The files that a source lists explicitly, if any.
fn files<'a>(source: &'a Value, from: FileSource<'a>) -> Vec<VolumeFile<'a>> {
    let file = |item: &'a Value| VolumeFile {
        path: text(item, "/path").trim_end_matches('/'),
        source: from,
    };
    list(source, "/items").iter().map(file).collect()
}

/// Warns about paths of one volume that shadow each other or a parent directory.
fn overlapping_files(volume: &FieldCursor<'_>, warnings: &mut Vec<String>) {
    let value = volume.value;
    let name = text(value, "/name");
    let named = |kind, source, field| FileSource(kind, Some(text(source, field)));
    let own = FileSource("", None);
    let fields = FileSource("DownwardAPI", None);
    let map = &value["configMap"];
    let secret = &value["secret"];
    let downward = &value["downwardAPI"];
    warn_overlaps(name, named("ConfigMap", map, "/name"), files(map, own), warnings);
    warn_overlaps(
        name,
        named("Secret", secret, "/secretName"),
        files(secret, own),
        warnings,
    );
    warn_overlaps(name, fields, files(downward, own), warnings);
    let mut all = Vec::new();
    for source in list(value, "/projected/sources") {
        if is_unset(source) {
            warnings.push(format!("volume {name:?} (Projected) has no sources provided"));
        }
        let map = &source["configMap"];
        let secret = &source["secret"];
        all.extend(files(map, named("ConfigMap", map, "/name")));
        all.extend(files(secret, named("Secret", secret, "/name")));
        all.extend(files(&source["downwardAPI"], fields));
        if let Some(token) = source.get("serviceAccountToken") {
            let source = FileSource("ServiceAccountToken", None);
            let path = text(token, "/path").trim_end_matches('/');
            all.push(VolumeFile { path, source });
        }
    }
    warn_overlaps(name, FileSource("Projected", None), all, warnings);
}

fn warn_overlaps(volume: &str, what: FileSource<'_>, files: Vec<VolumeFile<'_>>, warnings: &mut Vec<String>) {
    let within = |one: &str, other: &str| {
        one.strip_prefix(other)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    for (index, file) in files.iter().enumerate().filter(|(_, file)| !file.path.is_empty()) {
        for other in files[index.saturating_sub(MAX_COMPARISONS)..index]
            .iter()
            .filter(|other| !other.path.is_empty())
        {
            if warnings.len() < MAX_WARNINGS && (within(file.path, other.path) || within(other.path, file.path)) {
                warnings.push(format!(
                    "volume {volume:?} ({what}): overlapping paths: {file} with {other}"
                ));
            }
        }
    }
}

fn duplicates(spec: &FieldCursor<'_>, warnings: &mut Vec<String>) {
    for (list, name) in [("hostAliases", "ip"), ("imagePullSecrets", "name")] {
        let mut seen = HashSet::new();
        for item in spec.get(list).items() {
            let field = item.get(name);
            if !seen.insert(field.str().to_owned()) {
                warnings.push(format!("{field}: duplicate {name} {:?}", field.str()));
            }
        }
    }
    for secret in spec.get("imagePullSecrets").items() {
        let name = secret.get("name");
        if name.is_empty() {
            warnings.push(format!("{name}: invalid empty name \"\""));
        }
    }
}

/// Warns about fractional byte values.
pub(crate) fn fractions(amounts: &FieldCursor<'_>, warnings: &mut Vec<String>) {
    for name in ["memory", "ephemeral-storage"] {
        let entry = amounts.key(name);
        if let Some(amount) = parse_quantity(entry.value).filter(|q| q.as_milli() % 1000 != 0) {
            warnings.push(format!(
                "{entry}: fractional byte value \"{amount}\" is invalid, must be an integer"
            ));
        }
    }
}

fn variables(env: &FieldCursor<'_>, warnings: &mut Vec<String>) {
    let mut seen = HashSet::new();
    for variable in env.items() {
        let name = variable.get("name");
        let value = variable.get("value");
        if seen.insert(name.str().to_owned()) {
            continue;
        }
        let reference = format!("$({})", name.str());
        let extends = value.str().contains(&reference) && value.str() != reference;
        if variable.get("valueFrom").exists() || !extends {
            warnings.push(format!(
                "{variable}: hides previous definition of {:?}, which may be dropped when using apply",
                name.str()
            ));
        }
    }
}

/// A container port and its field path.
struct PortEntry {
    path: String,
    host_ip: String,
    host_port: i64,
}

fn ports(spec: &FieldCursor<'_>, warnings: &mut Vec<String>) {
    let mut all: BTreeMap<(i64, String), Vec<PortEntry>> = BTreeMap::new();
    each(spec, &mut |c| {
        for port in c.get("ports").items() {
            let entry = PortEntry {
                path: port.to_string(),
                host_ip: port.get("hostIP").str().to_owned(),
                host_port: port.get("hostPort").number(),
            };
            if !entry.host_ip.is_empty() && entry.host_port == 0 {
                warnings.push(format!(
                    "{port}: hostIP set without hostPort: {{Name:{} HostPort:0 ContainerPort:{} Protocol:{} HostIP:{}}}",
                    port.get("name").str(),
                    port.get("containerPort").number(),
                    port.get("protocol").str(),
                    entry.host_ip
                ));
            }
            let key = (
                port.get("containerPort").number(),
                port.get("protocol").str().to_owned(),
            );
            let others = all.entry(key).or_default();
            let overlaps = others
                .iter()
                .take(MAX_COMPARISONS)
                .filter_map(|other| overlap(&entry, other));
            warnings.extend(overlaps.take(MAX_WARNINGS.saturating_sub(warnings.len())));
            others.push(entry);
        }
    });
}

/// Lookups by port name find only the first.
fn port_names(spec: &FieldCursor<'_>, warnings: &mut Vec<String>) {
    let mut first: BTreeMap<String, String> = BTreeMap::new();
    each(spec, &mut |c| {
        let ports = c.get("ports");
        for port in ports.items().filter(|port| !port.get("name").is_empty()) {
            let name = port.get("name").str();
            match first.get(name) {
                Some(other) => warnings.push(format!(
                    "{port}: duplicate port name {name:?} with {other}, services and probes that select ports by name will use {other}"
                )),
                None => drop(first.insert(name.to_owned(), port.to_string())),
            }
        }
    });
}

fn overlap(one: &PortEntry, other: &PortEntry) -> Option<String> {
    let how = if one.host_ip == other.host_ip && one.host_port == other.host_port {
        "duplicate"
    } else if one.host_port == 0 || other.host_port == 0 {
        "overlapping"
    } else if one.host_port == other.host_port && one.host_ip.is_empty() != other.host_ip.is_empty() {
        "dangerously ambiguous"
    } else {
        return None;
    };
    Some(format!("{}: {how} port definition with {}", one.path, other.path))
}
