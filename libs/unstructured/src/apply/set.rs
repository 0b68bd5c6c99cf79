//! [`FieldSet`]: a set of field paths, and its JSON form `FieldsV1`.

use crate::codec::packed;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::fmt;

/// A set of paths into an object. Path steps are stored in `FieldsV1` syntax: `f:name` for a field or map key, `k:{..}`
/// for a keyed list item, `v:value` for a set item, `i:0` for an index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSet {
    nodes: BTreeMap<String, FieldSetNode>,
}

/// The subtree of a set at one path step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FieldSetNode {
    /// Whether the path that ends here is in the set.
    pub(super) member: bool,
    /// The paths that continue below this step.
    pub(super) children: FieldSet,
}

impl FieldSetNode {
    /// A member with no children.
    pub(super) fn leaf() -> Self {
        Self {
            member: true,
            children: FieldSet::default(),
        }
    }

    /// Parses the object at the start of the text, which must be part of a packed set.
    fn take_packed(text: &mut &str) -> Option<Self> {
        *text = text.strip_prefix('{')?;
        let mut node = Self::default();
        while let Some((key, rest)) = packed::split_key(text) {
            *text = rest;
            let below = Self::take_packed(text)?;
            *text = text.strip_prefix(',').unwrap_or(text);
            if key == "." {
                node.member = true;
                continue;
            }
            let step = match key.bytes().any(|byte| byte == b'\\') {
                true => canonical(&serde_json::from_str::<String>(&["\"", key, "\""].concat()).ok()?),
                false => canonical(key),
            };
            node.children.nodes.insert(step?, below);
        }
        *text = text.strip_prefix('}')?;
        node.member |= node.children.nodes.is_empty();
        Some(node)
    }

    fn is_empty(&self) -> bool {
        !self.member && self.children.is_empty()
    }
}

/// The step to a field or a map's key.
pub(super) fn field(name: &str) -> String {
    ["f:", name].concat()
}

/// The step to an item of a set.
pub(super) fn item(value: &Value) -> String {
    format!("v:{value}")
}

/// The step to a keyed list item.
pub(super) fn keyed(keys: Map<String, Value>) -> String {
    // Serializing a map cannot fail, and this is faster than `Display`.
    ["k:", &serde_json::to_string(&keys).unwrap_or_default()].concat()
}

impl FieldSet {
    pub(crate) fn is_empty(&self) -> bool {
        self.nodes.values().all(FieldSetNode::is_empty)
    }

    /// Builds a set from dotted field paths, such as `metadata.name`.
    pub(crate) fn of_fields(paths: &[&str]) -> Self {
        let mut set = FieldSet::default();
        for path in paths {
            set.insert(&path.split('.').map(field).collect::<Vec<_>>());
        }
        set
    }

    pub(super) fn insert(&mut self, path: &[String]) {
        let Some((last, before)) = path.split_last() else {
            return;
        };
        let parent = before.iter().fold(self, |set, step| {
            &mut set.nodes.entry(step.clone()).or_default().children
        });
        parent.nodes.entry(last.clone()).or_default().member = true;
    }

    /// Inserts a subtree at a step that is not yet in the set.
    pub(super) fn put(&mut self, step: impl FnOnce() -> String, node: FieldSetNode) {
        if !node.is_empty() {
            self.nodes.insert(step(), node);
        }
    }

    /// Whether the single-step path is in the set.
    pub(super) fn has(&self, step: &str) -> bool {
        self.nodes.get(step).is_some_and(|node| node.member)
    }

    /// The paths below this step.
    pub(super) fn below(&self, step: &str) -> Option<&FieldSet> {
        self.nodes
            .get(step)
            .map(|node| &node.children)
            .filter(|set| !set.is_empty())
    }

    pub(crate) fn union(mut self, other: &FieldSet) -> FieldSet {
        for (step, node) in &other.nodes {
            match self.nodes.get_mut(step) {
                Some(into) => {
                    into.member |= node.member;
                    into.children = std::mem::take(&mut into.children).union(&node.children);
                }
                None => {
                    self.nodes.insert(step.clone(), node.clone());
                }
            }
        }
        self
    }

    pub(crate) fn intersection(&self, other: &FieldSet) -> FieldSet {
        let mut common = FieldSet::default();
        for (step, node) in &self.nodes {
            if let Some(other_node) = other.nodes.get(step) {
                let (member, children) = (
                    node.member && other_node.member,
                    node.children.intersection(&other_node.children),
                );
                common.put(|| step.clone(), FieldSetNode { member, children });
            }
        }
        common
    }

    pub(crate) fn difference(mut self, other: &FieldSet) -> FieldSet {
        self.nodes.retain(|step, node| {
            if let Some(other_node) = other.nodes.get(step) {
                node.member &= !other_node.member;
                node.children = std::mem::take(&mut node.children).difference(&other_node.children);
            }
            !node.is_empty()
        });
        self
    }

    /// Removes the paths in `other` and their descendants.
    pub(crate) fn outside(mut self, other: &FieldSet) -> FieldSet {
        self.nodes.retain(|step, node| {
            if let Some(below) = other.below(step) {
                node.children = std::mem::take(&mut node.children).outside(below);
            }
            !other.has(step) && !node.is_empty()
        });
        self
    }

    /// Keeps the paths that match the patterns, and the list items that lead to them. A pattern lists field names from
    /// the root; `*` matches any step.
    pub(crate) fn only(mut self, patterns: &[&[&str]]) -> FieldSet {
        if patterns.iter().any(|pattern| pattern.is_empty()) {
            return self;
        }
        self.nodes.retain(|step, node| {
            let goes_on = |pattern: &&&[&str]| pattern[0] == "*" || step.strip_prefix("f:") == Some(pattern[0]);
            let rest: Vec<&[&str]> = patterns.iter().filter(goes_on).map(|pattern| &pattern[1..]).collect();
            if rest.is_empty() {
                return false;
            }
            node.children = std::mem::take(&mut node.children).only(&rest);
            !node.is_empty()
        });
        self
    }

    /// Iterates over the steps and their subtrees.
    pub(super) fn nodes(&self) -> impl Iterator<Item = (&str, &FieldSetNode)> {
        self.nodes.iter().map(|(step, node)| (step.as_str(), node))
    }

    pub(super) fn nodes_mut(&mut self) -> impl Iterator<Item = (&str, &mut FieldSetNode)> {
        self.nodes.iter_mut().map(|(step, node)| (step.as_str(), node))
    }

    /// All paths in upstream's format (`.spec.containers[name="web"].image`) and order: an object's own paths before
    /// nested ones.
    pub(crate) fn paths(&self) -> Vec<String> {
        let mut paths = Vec::new();
        self.collect_paths("", &mut paths);
        paths
    }

    fn collect_paths(&self, prefix: &str, paths: &mut Vec<String>) {
        let path = |step: &str| format!("{prefix}{}", PathElement(step));
        paths.extend(self.nodes().filter(|(_, node)| node.member).map(|(step, _)| path(step)));
        for (step, node) in self.nodes().filter(|(_, node)| !node.children.is_empty()) {
            node.children.collect_paths(&path(step), paths);
        }
    }

    /// Converts to `fieldsV1`, packed if possible.
    pub(crate) fn to_packed_value(&self) -> Value {
        let mut text = Vec::with_capacity(1024);
        self.write(false, &mut text);
        let text = String::from_utf8(text).unwrap_or_default();
        match packed::is_packed(&text) {
            true => text.into(),
            false => serde_json::from_str(&text).unwrap_or_default(),
        }
    }

    #[cfg(test)]
    pub(crate) fn into_value(self) -> Value {
        serde_json::from_str(self.to_packed_value().as_str().unwrap()).unwrap()
    }

    /// `is_member` is whether the path to this subtree is itself in the set.
    fn write(&self, is_member: bool, out: &mut Vec<u8>) {
        out.push(b'{');
        for (index, (step, node)) in self.nodes().filter(|(_, node)| !node.is_empty()).enumerate() {
            if index > 0 {
                out.push(b',');
            } else if is_member {
                out.extend_from_slice(br#"".":{},"#);
            }
            // Writing into a Vec cannot fail.
            let _ = serde_json::to_writer(&mut *out, step);
            out.push(b':');
            node.children.write(node.member, out);
        }
        out.push(b'}');
    }

    /// Parses `fieldsV1`, packed or not; `None` if it is malformed.
    pub(crate) fn from_value(value: &Value) -> Option<Self> {
        if let Some(mut text) = value.as_str().filter(|text| packed::is_packed(text)) {
            return Some(FieldSetNode::take_packed(&mut text)?.children);
        }
        let mut set = FieldSet::default();
        for (step, value) in value.as_object()?.iter().filter(|(step, _)| *step != ".") {
            let members = value.as_object()?;
            let member = members.is_empty() || members.contains_key(".");
            set.nodes.insert(
                canonical(step)?,
                FieldSetNode {
                    member,
                    children: FieldSet::from_value(value)?,
                },
            );
        }
        Some(set)
    }
}

/// Canonicalizes a step: JSON without spaces and with sorted keys.
fn canonical(step: &str) -> Option<String> {
    match step.split_at_checked(2)? {
        ("f:" | "i:", _) => Some(step.to_owned()),
        ("k:", content) if is_one_plain_member(content) => Some(step.to_owned()),
        (kind @ ("k:" | "v:"), content) => Some(format!("{kind}{}", serde_json::from_str::<Value>(content).ok()?)),
        _ => None,
    }
}

/// Whether JSON writes the text without escapes.
pub(super) fn is_plain(text: &str) -> bool {
    text.bytes().all(|byte| byte >= b' ' && byte != b'"' && byte != b'\\')
}

/// Whether the text is like `{"name":"web"}`, as most keys of list items are.
fn is_one_plain_member(json: &str) -> bool {
    let member = || {
        let (key, rest) = json.strip_prefix("{\"")?.split_once('"')?;
        Some([key, rest.strip_prefix(":\"")?.strip_suffix("\"}")?])
    };
    member().is_some_and(|member| member.into_iter().all(is_plain))
}

/// Formats a step for messages: `.spec`, `[name="web"]`.
pub(super) fn format_step(step: &str) -> impl fmt::Display {
    PathElement(step)
}

struct PathElement<'a>(&'a str);

impl fmt::Display for PathElement<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.split_once(':') {
            Some(("f", name)) => write!(f, ".{name}"),
            Some(("v", value)) => write!(f, "[={value}]"),
            Some(("k", keys)) => {
                let keys: Map<String, Value> = serde_json::from_str(keys).unwrap_or_default();
                let keys: Vec<_> = keys.iter().map(|(key, value)| format!("{key}={value}")).collect();
                write!(f, "[{}]", keys.join(","))
            }
            _ => write!(f, "[{}]", self.0.trim_start_matches("i:")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    fn arbitrary() -> impl Strategy<Value = FieldSet> {
        let step = prop_oneof![Just("f:a"), Just("f:b"), Just("k:{\"name\":\"x\"}"), Just("v:1")];
        let path = prop::collection::vec(step.prop_map(str::to_string), 1..4);
        prop::collection::vec(path, 0..8).prop_map(|paths| {
            let mut set = FieldSet::default();
            paths.iter().for_each(|path| set.insert(path));
            set
        })
    }

    #[test]
    fn fields_v1_is_formatted_and_parsed() {
        let value = json!({"f:spec": {"f:containers": {"k:{\"name\":\"web\"}": {".": {}, "f:image": {}}}}, "f:x": {"v:\"a\"": {}}});
        let set = FieldSet::from_value(&value).unwrap();
        assert_eq!(set.clone().into_value(), value);
        assert_eq!(
            set.paths(),
            [
                ".spec.containers[name=\"web\"]",
                ".spec.containers[name=\"web\"].image",
                ".x[=\"a\"]"
            ]
        );
        assert_eq!(
            FieldSet::from_value(&json!({"k:{ \"b\": 1, \"a\": 2 }": {}})),
            FieldSet::from_value(&json!({"k:{\"a\":2,\"b\":1}": {}}))
        );
        for broken in [json!([]), json!({"f:a": 1}), json!({"x:a": {}}), json!({"k:{": {}})] {
            assert_eq!(FieldSet::from_value(&broken), None);
            assert_eq!(FieldSet::from_value(&broken.to_string().into()), None);
        }
        let unusual = json!({"f:line\nbreak": {}});
        assert_eq!(FieldSet::from_value(&unusual).unwrap().to_packed_value(), unusual);
    }

    proptest! {
        #[test]
        fn keys_are_canonical_with_or_without_parsing(json in r#"\{"[a"\\/ \n]{0,2}": ?"[a"\\/é:,\n]{0,3}"\}"#) {
            let parsed = serde_json::from_str::<Value>(&json).ok().map(|value| format!("k:{value}"));
            prop_assert_eq!(canonical(&format!("k:{json}")), parsed);
        }

        #[test]
        fn field_set_operations_follow_set_semantics(a in arbitrary(), b in arbitrary()) {
            let paths = |set: &FieldSet| set.paths();
            let union = a.clone().union(&b);
            prop_assert!(paths(&union).iter().all(|path| paths(&a).contains(path) || paths(&b).contains(path)));
            prop_assert_eq!(a.clone().difference(&b).union(&a.intersection(&b)).paths(), paths(&a));
            prop_assert!(a.clone().difference(&b).intersection(&b).is_empty());
            prop_assert_eq!(FieldSet::from_value(&a.clone().into_value()).unwrap().paths(), paths(&a));
            prop_assert_eq!(a.to_packed_value(), a.clone().into_value().to_string());
            prop_assert_eq!(&FieldSet::from_value(&a.to_packed_value()).unwrap(), &a);
            prop_assert!(a.clone().outside(&b).intersection(&b).is_empty());
        }
    }
}
