//! Selects the pods that a constraint applies to: by namespace and labels, or by controller.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use api::labels::Selector;
use api::meta::{LabelSelector, LabelSelectorRequirement};

use crate::pod::PodInfo;

/// Labels of namespaces, by name.
pub(crate) type Namespaces = std::collections::HashMap<String, BTreeMap<String, String>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodPattern {
    pub namespaces: Vec<String>,
    /// Selects namespaces in addition to the named ones.
    pub namespace_selector: Option<Selector>,
    pub pods: PodMatcher,
    /// Whether terminating pods count.
    pub includes_terminating: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PodMatcher {
    Labelled(Selector),
    /// Pods owned by the controller with this UID.
    Controlled(String),
}

/// The pods that match all patterns.
#[derive(Clone, Debug)]
pub struct PodSelection {
    patterns: Vec<PodPattern>,
    /// A hash that all matching pods share, if any; the index uses it to pair pods with selections.
    mark: Option<IndexHash>,
    digest: u64,
}

/// Hash of a label pair or of a controller UID. Collisions are possible, so it only yields candidates.
pub type IndexHash = u64;

pub fn label_hash(key: &str, value: &str) -> IndexHash {
    hash_of(&(0_u8, key, value))
}

pub fn controller_hash(uid: &str) -> IndexHash {
    hash_of(&(1_u8, uid))
}

pub(super) fn hash_of(what: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    what.hash(&mut hasher);
    hasher.finish()
}

impl PartialEq for PodSelection {
    fn eq(&self, other: &Self) -> bool {
        self.digest == other.digest && self.patterns == other.patterns
    }
}

impl Eq for PodSelection {}

impl Hash for PodSelection {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.digest);
    }
}

impl PodSelection {
    /// `mark` is a hash that all matching pods share.
    pub(crate) fn new(pattern: PodPattern, mark: Option<IndexHash>) -> Self {
        Self::from_patterns(vec![pattern], mark)
    }

    /// The intersection of these selections.
    pub(crate) fn all(selections: &[&Self]) -> Self {
        let patterns = selections.iter().flat_map(|one| one.patterns.iter().cloned()).collect();
        Self::from_patterns(patterns, selections.iter().find_map(|one| one.mark))
    }

    fn from_patterns(patterns: Vec<PodPattern>, mark: Option<IndexHash>) -> Self {
        let mut hasher = DefaultHasher::new();
        for pattern in &patterns {
            pattern.namespaces.hash(&mut hasher);
            pattern
                .namespace_selector
                .as_ref()
                .map(ToString::to_string)
                .hash(&mut hasher);
            match &pattern.pods {
                PodMatcher::Labelled(selector) => selector.to_string().hash(&mut hasher),
                PodMatcher::Controlled(uid) => uid.hash(&mut hasher),
            }
            pattern.includes_terminating.hash(&mut hasher);
        }
        Self {
            patterns,
            mark,
            digest: hasher.finish(),
        }
    }

    /// A hash that all matching pods share.
    pub(crate) fn index_hash(&self) -> Option<IndexHash> {
        self.mark
    }

    /// Whether the labels of namespaces matter.
    pub(crate) fn has_namespace_selector(&self) -> bool {
        self.patterns.iter().any(|pattern| pattern.namespace_selector.is_some())
    }

    pub(crate) fn matches(&self, pod: &PodInfo, namespaces: &Namespaces) -> bool {
        self.patterns.iter().all(|pattern| pattern.matches(pod, namespaces))
    }
}

impl PodPattern {
    fn matches(&self, pod: &PodInfo, namespaces: &Namespaces) -> bool {
        static NONE: BTreeMap<String, String> = BTreeMap::new();
        let namespace = &pod.key.namespace;
        let by_labels = |selector: &Selector| selector.matches(namespaces.get(namespace).unwrap_or(&NONE));
        let is_here = self.namespaces.contains(namespace) || self.namespace_selector.as_ref().is_some_and(by_labels);
        is_here
            && (self.includes_terminating || !pod.is_terminating())
            && match &self.pods {
                PodMatcher::Labelled(selector) => selector.matches(pod.labels()),
                PodMatcher::Controlled(uid) => pod.controller() == Some(uid),
            }
    }
}

/// Builds a selector that also requires or excludes the pod's own values of some labels (KEP-3633, and `matchLabelKeys`
/// of KEP-3243), and an index hash for the selected pods. An absent or invalid selector (validation rejects those)
/// selects nothing.
pub fn read_selector(
    selector: Option<&LabelSelector>,
    same: &[String],
    different: &[String],
    own: &BTreeMap<String, String>,
) -> (Selector, Option<IndexHash>) {
    let Some(mut selector) = selector.cloned() else {
        return (Selector::nothing(), None);
    };
    let expressions = selector.match_expressions.get_or_insert_default();
    for (keys, operator) in [(same, "In"), (different, "NotIn")] {
        for key in keys {
            let Some(value) = own.get(key) else { continue };
            expressions.push(LabelSelectorRequirement {
                key: key.clone(),
                operator: operator.to_owned(),
                values: Some(vec![value.clone()]),
            });
        }
    }
    // The last expression added is a label such as pod-template-hash, which few pods share.
    let exact = expressions
        .iter()
        .rev()
        .find_map(|wanted| match wanted.values.as_deref() {
            Some([only]) if wanted.operator == "In" => Some(label_hash(&wanted.key, only)),
            _ => None,
        });
    let equal = selector.match_labels.iter().flatten().next();
    let mark = exact.or_else(|| equal.map(|(key, value)| label_hash(key, value)));
    match Selector::from_label_selector(&selector) {
        Ok(selector) => (selector, mark),
        Err(_) => (Selector::nothing(), None),
    }
}
