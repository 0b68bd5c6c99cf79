//! Request matching and rule precedence. No I/O.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use hostnames::RoutableHost;
use http::{HeaderMap, HeaderName, Method};
use ingress_nginx::pattern::Pattern;

use crate::actions::RouteAction;
use crate::blocked_routes::BlockedRoute;
use crate::hosts::{HostPattern, covering_keys};
use crate::match_budget::MatchBudget;
use crate::paths::normalize;
use crate::rule_groups::{HostRules, Rank, RuleGroup, best_match};

/// The cost of comparing a method and a literal path.
const RULE_STEPS: usize = 20;

/// The parts of a request that rules match on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MatchInput<'a> {
    pub method: &'a Method,
    /// Without the query.
    pub path: &'a str,
    /// Without the question mark.
    pub query: &'a str,
    pub headers: &'a HeaderMap,
}

/// Why the rule for a request is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MatchError {
    /// A backend could interpret the path as belonging to a rule other than the one it matches.
    AmbiguousPath,
    /// See [`MatchBudget`].
    TooExpensive,
}

/// A path match.
#[derive(Clone, Debug)]
pub enum PathMatcher {
    /// An exact path.
    One(String),
    /// A path prefix, stored without the trailing slash.
    Below(String),
    /// A string prefix, as in an nginx `location`.
    StartsWith(String),
    /// A regular expression.
    Regex(Arc<Pattern>),
    /// Stands in for a regex that was not compiled, and matches whatever that may have matched.
    Uncompiled {
        /// Compared without regard to case.
        prefix: String,
        /// The length of the regex, for precedence.
        length: usize,
    },
    /// Everything that no other rule matches.
    Rest,
}

/// A header or query parameter value match.
#[derive(Clone, Debug)]
pub enum ValueMatcher {
    /// An exact value.
    One(String),
    /// A regular expression that must match the whole value.
    Regex(Arc<Pattern>),
    /// Stands in for a regex that was not compiled.
    Any,
}

impl PathMatcher {
    /// Matches a path and everything below it.
    pub(crate) fn prefix(path: &str) -> Self {
        Self::Below(normalize(path).trim_end_matches('/').to_owned())
    }

    pub(crate) fn exact(path: &str) -> Self {
        Self::One(normalize(path))
    }

    pub(crate) fn uncompiled(pattern: &str) -> Self {
        Self::Uncompiled {
            prefix: crate::patterns::literal_prefix(pattern),
            length: crate::patterns::Anchoring::WholePath.apply(pattern).len(),
        }
    }

    /// Whether a decoded path matches.
    pub(crate) fn matches(&self, path: &str) -> bool {
        match self {
            Self::One(one) => one == path,
            Self::Below(top) => path
                .strip_prefix(top.as_str())
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
            Self::StartsWith(start) => path.starts_with(start),
            Self::Regex(pattern) => pattern.is_match(path),
            Self::Uncompiled { prefix, .. } => path
                .get(..prefix.len())
                .is_some_and(|start| start.eq_ignore_ascii_case(prefix)),
            Self::Rest => true,
        }
    }

    /// Lower for more specific matches: exact, then regex, then the longest prefix.
    fn precedence(&self) -> (u8, Reverse<usize>) {
        match self {
            Self::One(path) => (0, Reverse(path.len())),
            Self::Regex(pattern) => (1, Reverse(pattern.as_str().len())),
            Self::Below(path) | Self::StartsWith(path) => (2, Reverse(path.len())),
            Self::Uncompiled { length, .. } => (1, Reverse(*length)),
            Self::Rest => (3, Reverse(0)),
        }
    }
}

impl ValueMatcher {
    fn matches(&self, value: &str, budget: &MatchBudget) -> bool {
        match self {
            Self::One(one) => one == value,
            Self::Regex(pattern) => budget.is_match(pattern, value),
            Self::Any => true,
        }
    }
}

/// The conditions that a request must meet.
#[derive(Clone, Debug)]
pub struct RequestMatcher {
    pub paths: PathMatcher,
    pub method: Option<Method>,
    pub headers: Vec<(HeaderName, ValueMatcher)>,
    /// Query parameters by name.
    pub query: Vec<(String, ValueMatcher)>,
}

impl RequestMatcher {
    /// Matches on the path only.
    pub(crate) fn path(paths: PathMatcher) -> Self {
        Self {
            paths,
            method: None,
            headers: Vec::new(),
            query: Vec::new(),
        }
    }

    pub(crate) fn matches(&self, ask: MatchInput<'_>, budget: &MatchBudget) -> bool {
        let is_method = self.method.as_ref().is_none_or(|method| method == ask.method);
        let is_path = || match &self.paths {
            PathMatcher::Regex(pattern) => budget.is_match(pattern, ask.path),
            paths => paths.matches(ask.path),
        };
        budget.allows(RULE_STEPS)
            && is_method
            && is_path()
            && self.headers.iter().all(|(name, values)| {
                if !budget.allows(ask.headers.get_all(name).iter().map(|value| 1 + value.len()).sum()) {
                    return false;
                }
                let mut all = ask.headers.get_all(name).iter().map(|value| value.to_str());
                match (all.next(), all.next()) {
                    (Some(Ok(one)), None) => values.matches(one, budget),
                    // Repeated headers are joined into one value, as the backend sees them.
                    (Some(Ok(_)), Some(_)) => {
                        let all = ask.headers.get_all(name).iter();
                        let all: Vec<&str> = all.filter_map(|value| value.to_str().ok()).collect();
                        values.matches(&all.join(","), budget)
                    }
                    _ => false,
                }
            })
            && self.query.iter().all(|(name, values)| {
                if !budget.allows(ask.query.len()) {
                    return false;
                }
                let first = query_parameters(ask.query).find(|(own, _)| own == name);
                first.is_some_and(|(_, value)| values.matches(&value, budget))
            })
    }

    /// Lower for more specific matches, in the specification's order.
    pub(crate) fn rank(&self, position: usize) -> Rank {
        let (class, length) = self.paths.precedence();
        Rank {
            class,
            length,
            yields: self.method.is_none(),
            conditions: Reverse((self.headers.len(), self.query.len())),
            position,
        }
    }
}

/// The parameters of a query, decoded.
fn query_parameters(query: &str) -> impl Iterator<Item = (String, String)> + '_ {
    query.split('&').filter(|part| !part.is_empty()).map(|part| {
        let (name, value) = part.split_once('=').unwrap_or((part, ""));
        (url_decode(name), url_decode(value))
    })
}

/// Decodes a URL query component.
pub(crate) fn url_decode(text: &str) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, more)) = rest.split_first() {
        let hex = |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
        match (first, more) {
            (b'%', [high, low, after @ ..]) if hex(*high).is_some() && hex(*low).is_some() => {
                bytes.push(hex(*high).unwrap_or(0) << 4 | hex(*low).unwrap_or(0));
                rest = after;
            }
            (b'+', more) => {
                bytes.push(b' ');
                rest = more;
            }
            (byte, more) => {
                bytes.push(*byte);
                rest = more;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// A request match and its action.
#[derive(Clone, Debug)]
pub struct RoutingRule {
    pub terms: RequestMatcher,
    pub action: Arc<RouteAction>,
}

/// The rules of a listener.
#[derive(Debug, Default)]
pub struct ListenerRules {
    by_host: HashMap<String, HostRules>,
}

impl ListenerRules {
    /// Adds a route's rules.
    pub(crate) fn add(&mut self, host: &RoutableHost, rules: RuleGroup) {
        let key = HostPattern::parse(host.as_str()).key().to_owned();
        self.by_host.entry(key).or_default().push(rules);
    }

    /// The matching rule with the most specific host, then the most specific conditions. `blocked` returns the rejected
    /// routes for a host key.
    pub(crate) fn find<'a>(
        &'a self,
        host: &str,
        ask: MatchInput<'_>,
        budget: &MatchBudget,
        blocked: impl Fn(&str) -> Vec<&'a BlockedRoute>,
        is_allowed: impl Fn(&str) -> bool,
    ) -> Option<&'a RoutingRule> {
        covering_keys(host).find_map(|key| {
            let accepted = self.by_host.get(key).into_iter().flatten();
            let rejected = blocked(key).into_iter().map(|route| &route.rules);
            best_match(accepted.chain(rejected), ask, budget, &is_allowed)
        })
    }

    pub(crate) fn len(&self) -> usize {
        self.groups().map(RuleGroup::len).sum()
    }

    /// All rules, possibly with duplicates.
    pub(crate) fn groups(&self) -> impl Iterator<Item = &RuleGroup> {
        self.by_host.values().flatten()
    }
}

#[cfg(test)]
mod tests {
    use api::ObjectKey;

    use super::*;
    use crate::actions::RouteOwner;

    fn site(rules: &[(&str, RequestMatcher)]) -> ListenerRules {
        let mut site = ListenerRules::default();
        for (number, (host, terms)) in rules.iter().enumerate() {
            let owner = RouteOwner {
                kind: "HTTPRoute",
                key: ObjectKey::new("test", number.to_string()),
            };
            let rule = RoutingRule {
                terms: terms.clone(),
                action: Arc::new(RouteAction::for_owner(Arc::new(owner))),
            };
            site.add(
                &hostnames::HostOwners::default().grant_route("test", host).unwrap(),
                RuleGroup::new(vec![(terms.rank(0), rule)]),
            );
        }
        site
    }

    fn found(site: &ListenerRules, method: Method, target: &str, headers: &[(&'static str, &str)]) -> Option<usize> {
        let (host, path) = target.split_once('/').unwrap();
        let path = format!("/{path}");
        let (path, query) = path.split_once('?').unwrap_or((&path, ""));
        let headers: HeaderMap = headers
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()))
            .collect();
        let ask = MatchInput {
            method: &method,
            path,
            query,
            headers: &headers,
        };
        site.find(host, ask, &MatchBudget::default(), |_| Vec::new(), |_| true)
            .map(|rule| rule.action.owner.key.name.parse().unwrap())
    }

    #[test]
    fn most_specific_rule_wins() {
        let path = |path: &str| RequestMatcher::path(PathMatcher::prefix(path));
        let one = |path: &str| RequestMatcher::path(PathMatcher::One(path.to_owned()));
        let header = |path: &str, value: &str| RequestMatcher {
            headers: vec![(HeaderName::from_static("version"), ValueMatcher::One(value.to_owned()))],
            ..RequestMatcher::path(PathMatcher::prefix(path))
        };
        let site = site(&[
            ("", path("/")),
            ("*.test", path("/")),
            ("a.test", path("/v2")),
            ("a.test", one("/v2")),
            ("a.test", header("/v2", "one")),
            ("a.test", path("/v2/long")),
            (
                "a.test",
                RequestMatcher {
                    method: Some(Method::POST),
                    ..path("/v2")
                },
            ),
            (
                "a.test",
                RequestMatcher::path(PathMatcher::Regex(Pattern::new("^/n[0-9]+$").unwrap().into())),
            ),
        ]);
        let get = |target: &str| found(&site, Method::GET, target, &[]);
        for (target, expected) in [
            ("other/x", 0),
            ("b.test/x", 1),
            ("x.b.test/x", 1),
            // No rule of the more specific host matches.
            ("a.test/other", 1),
            ("a.test/v2", 3),
            ("a.test/v2/", 2),
            ("a.test/v22", 1),
            ("a.test/v2/long/x", 5),
            ("a.test/n17", 7),
            ("a.test/n17x", 1),
        ] {
            assert_eq!(get(target), Some(expected), "{target}");
        }
        assert_eq!(found(&site, Method::GET, "a.test/v2/x", &[("version", "one")]), Some(4));
        // A method match takes precedence over header matches.
        assert_eq!(
            found(&site, Method::POST, "a.test/v2/x", &[("version", "one")]),
            Some(6)
        );
    }

    #[test]
    fn query_parameters_are_compared_decoded() {
        let terms = RequestMatcher {
            query: vec![("a b".to_owned(), ValueMatcher::One("ü&1".to_owned()))],
            ..RequestMatcher::path(PathMatcher::Rest)
        };
        let site = site(&[("", terms)]);
        for (target, expected) in [
            ("h/?a+b=%C3%BC%261", Some(0)),
            ("h/?x&a%20b=%c3%bc%261&a+b=2", Some(0)),
            ("h/?a+b=2&a+b=%C3%BC%261", None),
            ("h/", None),
        ] {
            assert_eq!(found(&site, Method::GET, target, &[]), expected, "{target}");
        }
    }
}
