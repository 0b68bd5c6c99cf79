//! One RBAC rule: what it matches, and whether a set of rules covers another (the escalation check). Pure; does not
//! access the store.

use serde_json::{Value, json};

/// Budget of string comparisons for the escalation check: enough for some hundred thousand permissions against the role
/// `admin`.
const MAX_STEPS: usize = 200_000_000;
/// Bytes of a string per step, and the fixed cost in steps of checking a rule.
const BYTES_PER_STEP: usize = 64;
const STEPS_PER_RULE: usize = 8;
/// Limits on the count and bytes of missing permissions reported.
const MAX_MISSING: usize = 2_000;
const MAX_MISSING_BYTES: usize = 1 << 20;

/// The rule parts of a `PolicyRule`, as the API names them.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RbacRule {
    /// Verbs, or `*`.
    pub verbs: Vec<String>,
    /// API groups, or `*`; the core group is the empty string.
    pub groups: Vec<String>,
    /// `pods`, `pods/status`, `*/scale` or `*`.
    pub resources: Vec<String>,
    /// Names; empty means every name.
    pub names: Vec<String>,
    /// Non-resource paths, optionally with a trailing `*`.
    pub urls: Vec<String>,
}

/// The request attributes that RBAC uses.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RbacAction<'a> {
    /// A request on an API resource.
    Resource {
        /// `get`, `list`, ...
        verb: &'a str,
        /// Empty for the core group.
        group: &'a str,
        /// Lower-case plural.
        resource: &'a str,
        /// May be empty.
        subresource: &'a str,
        /// Empty for a collection.
        name: &'a str,
    },
    /// A request on any other path.
    Url {
        /// Lower-case HTTP method.
        verb: &'a str,
        /// The request's path.
        path: &'a str,
    },
}

fn strings(value: &Value, field: &str) -> Vec<String> {
    let list = value.get(field).and_then(Value::as_array);
    list.into_iter()
        .flatten()
        .filter_map(|v| v.as_str().map(str::to_owned))
        .collect()
}

impl RbacRule {
    /// Reads a `rbac.authorization.k8s.io/v1` PolicyRule.
    pub(crate) fn from_value(value: &Value) -> RbacRule {
        RbacRule {
            verbs: strings(value, "verbs"),
            groups: strings(value, "apiGroups"),
            resources: strings(value, "resources"),
            names: strings(value, "resourceNames"),
            urls: strings(value, "nonResourceURLs"),
        }
    }

    /// Converts to a PolicyRule; empty lists are omitted, as in Go.
    pub(crate) fn to_value(&self) -> Value {
        let mut out = json!({"verbs": self.verbs});
        let lists = [
            ("apiGroups", &self.groups),
            ("resources", &self.resources),
            ("resourceNames", &self.names),
            ("nonResourceURLs", &self.urls),
        ];
        for (key, list) in lists {
            if !list.is_empty() {
                out[key] = json!(list);
            }
        }
        out
    }

    /// Whether this rule alone allows the action.
    pub(crate) fn allows(&self, action: &RbacAction<'_>) -> bool {
        match *action {
            RbacAction::Resource {
                verb,
                group,
                resource,
                subresource,
                name,
            } => {
                has(&self.verbs, verb)
                    && has(&self.groups, group)
                    && self
                        .resources
                        .iter()
                        .any(|pattern| resource_matches(pattern, resource, subresource))
                    && (self.names.is_empty() || self.names.iter().any(|n| n == name))
            }
            RbacAction::Url { verb, path } => {
                has(&self.verbs, verb) && self.urls.iter().any(|pattern| url_matches(pattern, path))
            }
        }
    }

    /// Splits the rule into atoms of one verb, one resource (or path) and one name. Their number is the product of the
    /// list lengths, so they are generated lazily.
    fn atoms(&self) -> impl Iterator<Item = Permission<'_>> {
        let groups = if self.resources.is_empty() {
            &[]
        } else {
            &self.groups[..]
        };
        self.verbs.iter().flat_map(move |verb| {
            let urls = self.urls.iter().map(move |path| Permission::Url { verb, path });
            let pairs = groups
                .iter()
                .flat_map(|group| std::iter::repeat(group).zip(&self.resources));
            urls.chain(pairs.flat_map(move |(group, resource)| {
                let names = self.names.iter().map(|name| Some(name.as_str()));
                let names = names.chain(self.names.is_empty().then_some(None));
                names.map(move |name| Permission::Resource {
                    verb,
                    group,
                    resource,
                    name,
                })
            }))
        })
    }

    /// Whether this rule covers an atom.
    fn covers(&self, atom: Permission<'_>) -> bool {
        match atom {
            Permission::Url { verb, path } => self.allows(&RbacAction::Url { verb, path }),
            Permission::Resource {
                verb,
                group,
                resource: wanted,
                name,
            } => {
                let (resource, subresource) = wanted.split_once('/').unwrap_or((wanted, ""));
                let matches = |pattern: &String| pattern == wanted || resource_matches(pattern, resource, subresource);
                has(&self.verbs, verb)
                    && has(&self.groups, group)
                    && self.resources.iter().any(matches)
                    && (self.names.is_empty() || self.names.iter().any(|own| Some(own.as_str()) == name))
            }
        }
    }

    /// Upper bound on the cost of comparing against this rule.
    pub(super) fn steps(&self) -> usize {
        let lists = [&self.verbs, &self.groups, &self.resources, &self.names, &self.urls];
        lists
            .into_iter()
            .flatten()
            .map(|word| 1 + word.len() / BYTES_PER_STEP)
            .sum()
    }
}

#[derive(Clone, Copy)]
enum Permission<'a> {
    Resource {
        verb: &'a str,
        group: &'a str,
        resource: &'a str,
        name: Option<&'a str>,
    },
    Url {
        verb: &'a str,
        path: &'a str,
    },
}

impl Permission<'_> {
    fn len(self) -> usize {
        match self {
            Permission::Resource {
                verb,
                group,
                resource,
                name,
            } => verb.len() + group.len() + resource.len() + name.map_or(0, str::len),
            Permission::Url { verb, path } => verb.len() + path.len(),
        }
    }

    fn rule(self) -> RbacRule {
        let one = |word: &str| vec![word.to_owned()];
        match self {
            Permission::Resource {
                verb,
                group,
                resource,
                name,
            } => RbacRule {
                verbs: one(verb),
                groups: one(group),
                resources: one(resource),
                names: name.map(one).unwrap_or_default(),
                urls: Vec::new(),
            },
            Permission::Url { verb, path } => RbacRule {
                verbs: one(verb),
                urls: one(path),
                ..RbacRule::default()
            },
        }
    }
}

fn has(list: &[String], wanted: &str) -> bool {
    list.iter().any(|item| item == "*" || item == wanted)
}

/// `*` is every resource and subresource, `*/scale` that subresource of every resource.
fn resource_matches(pattern: &str, resource: &str, subresource: &str) -> bool {
    if pattern == "*" {
        return true;
    }
    // An access review may give `pods/status` as the resource, as Prometheus Operator's do.
    if subresource.is_empty() {
        return pattern == resource;
    }
    pattern
        .split_once('/')
        .is_some_and(|(left, right)| right == subresource && (left == "*" || left == resource))
}

fn url_matches(pattern: &str, path: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => path.starts_with(prefix),
        None => pattern == path,
    }
}

/// The atoms of `wanted` that no rule of `owned` covers, capped at a few thousand: empty if granting `wanted` is not an
/// escalation. `None` if the check would take too long; a role of a few kilobytes can have billions of atoms.
pub(crate) fn uncovered(owned: &[RbacRule], wanted: &[RbacRule]) -> Option<Vec<RbacRule>> {
    let owned: Vec<(&RbacRule, usize)> = owned.iter().map(|rule| (rule, rule.steps())).collect();
    let (mut missing, mut reported_bytes, mut steps) = (Vec::new(), 0, 0);
    for atom in wanted.iter().flat_map(RbacRule::atoms) {
        let mut covers = |(rule, cost): &(&RbacRule, usize)| {
            steps += STEPS_PER_RULE + cost + atom.len() / BYTES_PER_STEP;
            steps <= MAX_STEPS && rule.covers(atom)
        };
        let is_covered = owned.iter().any(&mut covers);
        if steps > MAX_STEPS {
            return (!missing.is_empty()).then_some(missing);
        }
        if !is_covered {
            reported_bytes += atom.len();
            missing.push(atom.rule());
            if missing.len() >= MAX_MISSING || reported_bytes >= MAX_MISSING_BYTES {
                break;
            }
        }
    }
    Some(missing)
}

/// Joins atoms that differ in their verb only, in a stable order: how upstream prints missing permissions.
pub(crate) fn compact(atoms: Vec<RbacRule>) -> Vec<RbacRule> {
    let mut out: Vec<RbacRule> = Vec::new();
    for atom in atoms {
        let same = |r: &&mut RbacRule| {
            r.groups == atom.groups && r.resources == atom.resources && r.names == atom.names && r.urls == atom.urls
        };
        match out.iter_mut().find(same) {
            Some(rule) => rule.verbs.extend(
                atom.verbs
                    .into_iter()
                    .filter(|v| !rule.verbs.contains(v))
                    .collect::<Vec<_>>(),
            ),
            None => out.push(atom),
        }
    }
    out.sort_by_key(describe);
    out
}

/// `{APIGroups:[""], Resources:["pods"], Verbs:["get"]}`: how upstream's escalation message prints a rule.
pub(crate) fn describe(rule: &RbacRule) -> String {
    let lists = [
        ("APIGroups", &rule.groups),
        ("Resources", &rule.resources),
        ("ResourceNames", &rule.names),
        ("NonResourceURLs", &rule.urls),
        ("Verbs", &rule.verbs),
    ];
    let parts: Vec<String> = lists
        .iter()
        .filter(|(_, list)| !list.is_empty())
        .map(|(name, list)| format!("{name}:{}", quoted(list)))
        .collect();
    format!("{{{}}}", parts.join(", "))
}

fn quoted(list: &[String]) -> String {
    let items: Vec<String> = list.iter().map(|s| format!("{s:?}")).collect();
    format!("[{}]", items.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(verbs: &str, groups: &str, resources: &str, names: &str) -> RbacRule {
        let list = |s: &str| {
            if s.is_empty() {
                Vec::new()
            } else {
                s.split(',').map(|x| x.replace("core", "")).collect()
            }
        };
        RbacRule {
            verbs: list(verbs),
            groups: list(groups),
            resources: list(resources),
            names: list(names),
            urls: Vec::new(),
        }
    }

    #[test]
    fn subresource_may_be_part_of_the_resource() {
        for (pattern, expected) in [("pods/status", true), ("pods/exec", false), ("pods", false)] {
            assert_eq!(resource_matches(pattern, "pods/status", ""), expected, "{pattern}");
            assert_eq!(resource_matches(pattern, "pods", "status"), expected, "{pattern}");
        }
        assert!(!resource_matches("pods/status", "pods", ""));
    }

    #[test]
    fn resource_rules() {
        let cases = [
            (rule("get,list", "core", "pods", ""), "get", "", "pods", "", "", true),
            (
                rule("get,list", "core", "pods", ""),
                "get",
                "",
                "pods",
                "log",
                "",
                false,
            ),
            (rule("get", "core", "pods/log", ""), "get", "", "pods", "log", "a", true),
            (
                rule("get", "*", "*/scale", ""),
                "get",
                "apps",
                "deployments",
                "scale",
                "a",
                true,
            ),
            (
                rule("get", "*", "*/scale", ""),
                "get",
                "apps",
                "deployments",
                "",
                "a",
                false,
            ),
            (rule("*", "*", "*", ""), "patch", "x.io", "things", "status", "a", true),
            (
                rule("get", "core", "configmaps", "a,b"),
                "get",
                "",
                "configmaps",
                "",
                "b",
                true,
            ),
            (
                rule("get", "core", "configmaps", "a,b"),
                "get",
                "",
                "configmaps",
                "",
                "c",
                false,
            ),
            (
                rule("list", "core", "configmaps", "a"),
                "list",
                "",
                "configmaps",
                "",
                "",
                false,
            ),
        ];
        for (r, verb, group, resource, subresource, name, want) in cases {
            let action = RbacAction::Resource {
                verb,
                group,
                resource,
                subresource,
                name,
            };
            assert_eq!(r.allows(&action), want, "{r:?} {action:?}");
        }
    }

    #[test]
    fn url_rules() {
        let r = RbacRule {
            verbs: vec!["get".into()],
            urls: vec!["/healthz".into(), "/api/*".into()],
            ..RbacRule::default()
        };
        for (verb, path, want) in [
            ("get", "/healthz", true),
            ("get", "/healthz/x", false),
            ("get", "/api/v1", true),
            ("get", "/api", false),
            ("post", "/healthz", false),
        ] {
            assert_eq!(r.allows(&RbacAction::Url { verb, path }), want, "{verb} {path}");
        }
    }

    #[test]
    fn huge_rules_exceed_the_step_budget() {
        let words = |count: usize| (0..count).map(|number| number.to_string()).collect::<Vec<_>>();
        let role = |count| RbacRule {
            verbs: words(count),
            groups: words(count),
            resources: words(count),
            names: words(count),
            urls: Vec::new(),
        };
        let missing = |owned, wanted| uncovered(&[role(owned)], &[role(wanted)]).map(|all| all.len());
        assert_eq!(missing(20, 20), Some(0));
        assert_eq!(missing(2, 3), Some(81 - 16));
        assert_eq!(missing(2, 1_000), Some(MAX_MISSING));
        assert_eq!(missing(1_000, 1_000), None);
    }

    #[test]
    fn escalation() {
        let owned = [
            rule("get,list", "core", "pods", ""),
            rule("update", "core", "configmaps", "a"),
            rule("*", "apps", "*", ""),
        ];
        assert!(
            uncovered(
                &owned,
                &[
                    rule("get", "core", "pods", "x"),
                    rule("delete", "apps", "deployments/scale", "")
                ]
            )
            .unwrap()
            .is_empty()
        );
        let missing = compact(
            uncovered(
                &owned,
                &[
                    rule("watch,get,delete", "core", "pods", ""),
                    rule("update", "core", "configmaps", ""),
                ],
            )
            .unwrap(),
        );
        let text: Vec<String> = missing.iter().map(describe).collect();
        assert_eq!(
            text,
            [
                r#"{APIGroups:[""], Resources:["configmaps"], Verbs:["update"]}"#,
                r#"{APIGroups:[""], Resources:["pods"], Verbs:["watch" "delete"]}"#
            ]
        );
    }
}
