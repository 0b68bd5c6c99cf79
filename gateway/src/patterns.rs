//! Compiles each regular expression once, within the budget of the object that has it.

use std::collections::HashMap;
use std::sync::Arc;

use ingress_nginx::pattern::{self, Pattern};
use parking_lot::Mutex;
use tenant_isolation::Budget;

use crate::paths::normalize_pattern;

/// What a pattern must match.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Anchoring {
    Anywhere,
    WholeValue,
    WholePath,
    /// The start of a path, ignoring case, as in nginx.
    PathPrefix,
}

impl Anchoring {
    pub(crate) fn apply(self, text: &str) -> String {
        match self {
            Self::Anywhere => text.to_owned(),
            Self::WholeValue => format!("^(?:{text})$"),
            Self::WholePath => format!("^(?:{})$", normalize_pattern(text)),
            Self::PathPrefix => format!("(?i)^(?:{})", normalize_pattern(text)),
        }
    }
}

#[derive(Debug)]
struct CachedPattern {
    parse_cost: Result<usize, String>,
    /// Outlives `compiled`, so that a pattern above a budget is not compiled again for every plan.
    cost: Option<usize>,
    compiled: Option<Result<Arc<Pattern>, String>>,
    is_used: bool,
    /// Whether a budget has covered `compiled` since the last pruning.
    is_paid: bool,
}

#[derive(Debug, Default)]
pub struct PatternCache(Mutex<HashMap<String, CachedPattern>>);

impl PatternCache {
    /// A cached pattern costs as much as a new one, so that a restart does not change the plan.
    ///
    /// # Errors
    ///
    /// A message for the pattern's author.
    pub(crate) fn compile(&self, text: &str, anchoring: Anchoring, budget: &Budget) -> Result<Arc<Pattern>, String> {
        let compiled = self.compile_anchored(&anchoring.apply(text), budget);
        compiled.map_err(|error| format!("invalid pattern {:?}: {error}", &text[..text.floor_char_boundary(200)]))
    }

    fn compile_anchored(&self, text: &str, budget: &Budget) -> Result<Arc<Pattern>, String> {
        let charge = |stage: &str, cost| {
            budget
                .charge_shared((stage, text), cost)
                .map_err(|rejection| rejection.reason())
        };
        charge("text", text.len())?;
        let mut cache = self.0.lock();
        let entry = cache.entry(text.to_owned()).or_insert_with(|| CachedPattern {
            parse_cost: pattern::parse_cost(text),
            cost: None,
            compiled: None,
            is_used: true,
            is_paid: false,
        });
        entry.is_used = true;
        charge("parse", entry.parse_cost.clone()?)?;
        if let Some(cost) = entry.cost {
            charge("compile", cost)?;
        }
        let compiled = entry
            .compiled
            .take()
            .unwrap_or_else(|| Pattern::new(text).map(Arc::new));
        let cost = compiled
            .as_ref()
            .map_or(pattern::MAX_AUTOMATON_SIZE, |pattern| pattern.cost());
        entry.cost = Some(cost);
        charge("compile", cost)?;
        entry.is_paid = true;
        entry.compiled.insert(compiled).clone()
    }

    /// Drops the patterns that were not requested since the last call, and the automata that no budget covers.
    pub(crate) fn prune(&self) {
        self.0.lock().retain(|_, entry| {
            if !std::mem::take(&mut entry.is_paid) {
                entry.compiled = None;
            }
            std::mem::take(&mut entry.is_used)
        });
    }
}

/// The start that all matches of a pattern have in common, in lower case. The pattern need not be valid.
pub(crate) fn literal_prefix(pattern: &str) -> String {
    let pattern = pattern.trim_start_matches('^');
    let end = pattern.find(|char: char| !char.is_ascii() || r"\.+*?()|[]{}^$%".contains(char));
    let (literal, rest) = pattern.split_at(end.unwrap_or(pattern.len()));
    let mut literal = literal.to_ascii_lowercase();
    if rest.starts_with(['*', '?', '{']) {
        literal.pop();
    }
    let mut depth = 0;
    let mut is_in_class = false;
    let mut chars = rest.chars();
    while let Some(char) = chars.next() {
        match char {
            '\\' => _ = chars.next(),
            '[' | ']' => is_in_class = char == '[',
            '(' if !is_in_class => depth += 1,
            ')' if !is_in_class => depth -= 1,
            '|' if depth <= 0 => return String::new(),
            _ => {}
        }
    }
    literal
}

#[cfg(test)]
mod tests {
    use tenant_isolation::NamespaceBudgets;

    use super::*;

    #[test]
    fn pattern_is_compiled_once_while_it_is_used() {
        let cache = PatternCache::default();
        let budget = NamespaceBudgets::new(crate::costs::LIMITS).for_object("shop");
        let compile = || cache.compile("/a+", Anchoring::WholePath, &budget).unwrap();
        let first = compile();
        cache.prune();
        assert!(Arc::ptr_eq(&first, &compile()));
        cache.prune();
        cache.prune();
        assert_eq!(Arc::strong_count(&first), 1);
    }

    #[test]
    fn literal_prefix_covers_every_match() {
        for (pattern, expected) in [
            ("/Admin/(?!health|ready)", "/admin/"),
            ("/admins?(?=/)", "/admin"),
            ("/a(?=b)|/c", ""),
            (r"/a\([(]|/c", ""),
            ("/a%20b(", "/a"),
        ] {
            assert_eq!(literal_prefix(pattern), expected, "{pattern}");
        }
    }
}
