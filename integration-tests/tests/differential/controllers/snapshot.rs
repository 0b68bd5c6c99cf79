//! A scenario's objects, with UIDs, times, addresses and the random parts of names replaced by placeholders.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::{Map, Value, json};

use super::cluster::{Cluster, Key};
use crate::diff::{Difference, Location, Path, Side, differences};

/// The letters of generated names.
const RANDOM_ALPHABET: &str = "bcdfghjklmnpqrstvwxz2456789";

/// Fields that are random, are times, or depend on the chosen node.
const VOLATILE_FIELDS: [&str; 7] = [
    "shareID",
    "topology.kubernetes.io/zone",
    "resourceVersion",
    "managedFields",
    "nodePort",
    "healthCheckNodePort",
    "endpoints.kubernetes.io/last-change-trigger-time",
];

/// Objects by resource and name, and events by the kind of their object and their reason. Objects with generated names share one name.
pub type Snapshot = BTreeMap<(&'static str, String), Vec<Value>>;

/// The scenario's current objects.
pub fn of(cluster: &Cluster, scenario: &str) -> Snapshot {
    let (objects, ever) = {
        let cache = cluster.cache.lock();
        (cache.of(scenario), cache.all_seen(scenario))
    };
    // An object's latest placeholder wins.
    let substitutions: BTreeMap<String, String> = ever
        .iter()
        .flat_map(|(key, object)| substitutions(key, object))
        .collect();
    let mut substitutions: Vec<(String, String)> = substitutions.into_iter().collect();
    // Longest first, because one may contain another.
    substitutions.sort_by_key(|(word, _)| std::cmp::Reverse(word.len()));
    let mut snapshot = Snapshot::new();
    for (key, object) in &objects {
        let mut object = Value::clone(object);
        normalize(&mut object, &substitutions);
        sort(&mut object);
        if ["replicasets", "endpointslices"].contains(&key.0) {
            // The number of updates that a controller needs is not specified.
            drop((
                object["metadata"]["generation"].take(),
                object["status"]["observedGeneration"].take(),
            ));
        }
        if key.0 == "events" {
            // These describe transient states. A pod that is still pending has the reason in its condition.
            if object["reason"] == "FailedScheduling" {
                continue;
            }
            let [kind, reason] =
                [&object["involvedObject"]["kind"], &object["reason"]].map(|text| text.as_str().unwrap_or_default());
            let (name, event) = (format!("{kind} {reason}"), event_summary(&object));
            let events = snapshot.entry(("events", name)).or_default();
            if !events.contains(&event) {
                events.push(event);
            }
            continue;
        }
        let name = translate(&key.2, &substitutions);
        snapshot.entry((key.0, name)).or_default().push(object);
    }
    for objects in snapshot.values_mut() {
        objects.sort_by_key(Value::to_string);
    }
    snapshot
}

/// The content of an event, without its count and times.
fn event_summary(event: &Value) -> Value {
    let about = &event["involvedObject"];
    let source = [&event["source"]["component"], &event["reportingComponent"]];
    let source = source
        .into_iter()
        .filter_map(Value::as_str)
        .find(|source| !source.is_empty());
    let part = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let message = part(&event["message"]);
    // Upstream aggregates similar events, and the steps of a scaling depend on timing.
    let message = message.trim_start_matches("(combined from similar events): ");
    let message = match part(&event["reason"]).as_str() {
        "ScalingReplicaSet" => message.split(" from ").next().unwrap_or_default(),
        _ => message,
    };
    json!({"object": about["name"], "type": event["type"], "message": message, "source": source})
}

/// An object's random strings, each with its placeholder.
fn substitutions((resource, _, name): &Key, object: &Arc<Value>) -> Vec<(String, String)> {
    let metadata = &object["metadata"];
    let mut substitutions = Vec::new();
    let mut add = |word: &Value, placeholder: String| {
        if let Some(word) = word.as_str().filter(|word| word.len() > 3) {
            substitutions.push((word.to_owned(), placeholder));
        }
    };
    let mut alias = name.clone();
    match *resource {
        "replicasets" => {
            let revision = &metadata["annotations"]["deployment.kubernetes.io/revision"];
            let of = revision.as_str().unwrap_or("?");
            add(&metadata["labels"]["pod-template-hash"], format!("<template {of}>"));
        }
        "controllerrevisions" => {
            let revision = &object["revision"];
            if let Some((_, hash)) = name.rsplit_once('-') {
                add(&hash.into(), format!("<revision {revision}>"));
            }
        }
        "services" => add(&object["spec"]["clusterIP"], format!("<address of {name}>")),
        "pods" => add(&object["status"]["podIP"], "<address>".to_owned()),
        "nodes" => {
            if let Some((pool, _)) = name
                .rsplit_once('-')
                .filter(|(_, number)| number.parse::<u32>().is_ok())
            {
                alias = format!("{pool}-#");
                add(&name.as_str().into(), alias.clone());
            }
        }
        "jobs" => {
            // The name of a CronJob's Job ends in the scheduled minute.
            if let Some((of, minute)) = name.rsplit_once('-')
                && minute.len() == 8
                && minute.parse::<u32>().is_ok()
            {
                alias = format!("{of}-<minute>");
                add(&name.as_str().into(), alias.clone());
            }
        }
        _ => {}
    }
    let prefix = metadata["generateName"].as_str().unwrap_or_default();
    let generated = name.strip_prefix(prefix).unwrap_or_default();
    // Our scheduler derives the suffix of its ResourceClaims from the pod's UID.
    let is_random = |letter| RANDOM_ALPHABET.contains(letter) || *resource == "resourceclaims";
    if !prefix.is_empty() && generated.len() == 5 && generated.chars().all(is_random) {
        alias = format!("{prefix}*");
        add(&name.as_str().into(), alias.clone());
    }
    add(&metadata["uid"], format!("<uid of {resource} {alias}>"));
    substitutions
}

fn translate(text: &str, substitutions: &[(String, String)]) -> String {
    let mut text = text.to_owned();
    // A placeholder may contain another random string.
    for _ in 0..2 {
        for (word, placeholder) in substitutions {
            if text.contains(word.as_str()) {
                text = text.replace(word.as_str(), placeholder);
            }
        }
    }
    mask_random_suffixes(&text)
}

/// Masks the random suffixes of names whose objects were never seen.
fn mask_random_suffixes(text: &str) -> String {
    let is_generated = |part: &str| {
        (part.len() == 5 || (8..=10).contains(&part.len()))
            && part.chars().all(|letter| RANDOM_ALPHABET.contains(letter))
    };
    let mut parts = text.split('-');
    let mut whole = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part
            .find(|letter: char| !letter.is_ascii_alphanumeric())
            .unwrap_or(part.len());
        let (word, rest) = part.split_at(end);
        whole = match is_generated(word) {
            true => format!("{whole}-*{rest}"),
            false => format!("{whole}-{part}"),
        };
    }
    whole
}

/// Reduces a scheduling failure to the reasons that concern the scenario's own nodes. Other scenarios taint their nodes concurrently, and upstream appends
/// a sentence about preemption.
fn reason(text: &str) -> String {
    let Some((_, reasons)) = text.split_once(" nodes are available: ") else {
        return text.to_owned();
    };
    let first = reasons.split(". ").next().unwrap_or_default().trim_end_matches('.');
    let others = [
        "untolerated taint",
        "were unschedulable",
        "node affinity/selector",
        "[NodeAffinity]",
    ];
    let own = first
        .split(", ")
        .filter(|reason| !others.iter().any(|other| reason.contains(other)));
    format!("no node is available: {}", own.collect::<Vec<_>>().join(", "))
}

fn normalize(value: &mut Value, substitutions: &[(String, String)]) {
    match value {
        Value::String(text) if text.parse::<jiff::Timestamp>().is_ok() => *text = "<time>".to_owned(),
        Value::String(text) => *text = reason(&translate(text, substitutions)),
        Value::Array(items) => {
            items.iter_mut().for_each(|item| normalize(item, substitutions));
        }
        Value::Object(fields) => {
            for name in VOLATILE_FIELDS {
                fields.remove(name);
            }
            // An empty string is the same as none.
            fields.retain(|_, field| field != "");
            let mut normalized = Map::new();
            for (name, mut field) in std::mem::take(fields) {
                normalize(&mut field, substitutions);
                if name == "annotations" && field.as_object().is_some_and(Map::is_empty) {
                    continue;
                }
                normalized.insert(translate(&name, substitutions), field);
            }
            *fields = normalized;
        }
        _ => {}
    }
}

/// What makes two nodes interchangeable: everything but their identity.
fn node_class(node: &Value) -> Value {
    let mut node = node.clone();
    let metadata = node["metadata"].take();
    let mut labels = metadata["labels"].clone();
    labels
        .as_object_mut()
        .map(|labels| labels.remove("kubernetes.io/hostname"));
    node["metadata"] = labels;
    node
}

/// All permutations of interchangeable nodes, as pairs of old and new name.
fn permutations(nodes: &[(&str, Value)], candidates: &[(&str, Value)]) -> Vec<Vec<(String, String)>> {
    let Some(((name, node_class), others)) = nodes.split_first() else {
        return vec![Vec::new()];
    };
    let mut all = Vec::new();
    for (number, (key, _)) in candidates.iter().enumerate().filter(|(_, (_, of))| of == node_class) {
        let mut left = candidates.to_vec();
        left.remove(number);
        for mut further in permutations(others, &left) {
            further.push(((*name).to_owned(), (*key).to_owned()));
            all.push(further);
        }
    }
    all
}

/// All differences. Which of several interchangeable nodes was chosen does not matter, but which pods share a node does.
pub fn compare([ours, theirs]: [&Snapshot; 2]) -> Vec<Difference> {
    let found = differing([ours, theirs]);
    let nodes = theirs.iter().filter_map(|((resource, name), objects)| {
        let node = objects
            .first()
            .filter(|_| *resource == "nodes" && !name.contains('#'))?;
        Some((name.as_str(), node_class(node)))
    });
    let nodes: Vec<_> = nodes.collect();
    if found.is_empty() || nodes.len() < 2 {
        return found;
    }
    let others = permutations(&nodes, &nodes).into_iter().map(|names| {
        let mut renamed = Snapshot::new();
        for (name, objects) in ours {
            let objects = match name.0 == "nodes" {
                true => objects.clone(),
                false => objects.iter().map(|object| renamed_in(object, &names)).collect(),
            };
            renamed.insert(name.clone(), objects);
        }
        differing([&renamed, theirs])
    });
    others.min_by_key(Vec::len).unwrap_or(found)
}

/// Renames the nodes in a value.
fn renamed_in(value: &Value, names: &[(String, String)]) -> Value {
    let mut text = value.to_string();
    for (index, (name, _)) in names.iter().enumerate() {
        text = text.replace(name.as_str(), &format!("<node {index}>"));
    }
    for (index, (_, name)) in names.iter().enumerate() {
        text = text.replace(&format!("<node {index}>"), name);
    }
    let mut renamed = serde_json::from_str(&text).expect("names without quotes");
    sort(&mut renamed);
    renamed
}

/// The compared lists are sets, except for containers, which the scenario defines.
fn sort(value: &mut Value) {
    match value {
        Value::Array(items) => {
            items.iter_mut().for_each(sort);
            items.sort_by_key(|item| (item["type"].to_string(), item.to_string()));
        }
        Value::Object(fields) => fields.values_mut().for_each(sort),
        _ => {}
    }
}

fn differing([ours, theirs]: [&Snapshot; 2]) -> Vec<Difference> {
    let mut found = Vec::new();
    let keys: BTreeSet<&(&str, String)> = ours.keys().chain(theirs.keys()).collect();
    for key @ (resource, name) in keys {
        let path = Path::parse(resource).element(name);
        let [mut one, mut other] = [ours, theirs].map(|snapshot| snapshot.get(key).cloned().unwrap_or_default());
        // Drop the objects that both sides have.
        one.retain(|object| {
            let same = other.iter().position(|other| other == object);
            same.map(|at| other.remove(at)).is_none()
        });
        if one.len() == other.len() && *resource != "events" {
            found.extend(
                one.iter()
                    .zip(&other)
                    .flat_map(|(one, other)| differences(&path, one, other)),
            );
            continue;
        }
        for (side, objects) in [(Side::Ours, one), (Side::Upstream, other)] {
            let difference = |object| Difference::one_sided(side, Location::Element(side, path.clone()), object);
            found.extend(objects.into_iter().map(difference));
        }
    }
    found
}
