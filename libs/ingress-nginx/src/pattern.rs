//! A tenant's regular expression, with a bounded and known cost.
//!
//! Costs are in bytes of memory, or a comparable amount of work.

use std::convert::Infallible;
use std::ops::Range;

use regex_automata::meta::Regex;
use regex_syntax::ast::{self, Ast, ClassPerlKind, ClassSetBinaryOp, ClassSetItem};
use regex_syntax::hir::{Hir, HirKind};

const MAX_LENGTH: usize = 16 << 10;
const MAX_GROUPS: usize = 100;
/// The limit for each automaton; the longest real patterns need a tenth of it.
pub const MAX_AUTOMATON_SIZE: usize = 1 << 20;
const MAX_COST: usize = 8 << 20;
/// For the optional automata that only make matching faster. The lazy one exists once per thread.
const MAX_ACCELERATOR_SIZE: usize = 64 << 10;
const WORD_CLASS_COST: usize = 16 << 10;
/// Ignoring case visits each of up to 1.1 million code points of a class.
const WIDE_CLASS_COST: usize = 256 << 10;
/// A search cannot be interrupted, so its worst case must be short.
const MAX_SEARCH_STEPS: usize = 8_000_000;
const TOO_LARGE: &str = "it is too large";

#[derive(Debug)]
pub struct Pattern {
    text: String,
    regex: Regex,
    steps_per_byte: usize,
}

impl Pattern {
    /// # Errors
    ///
    /// If it is invalid or too large.
    pub fn new(text: &str) -> Result<Self, String> {
        parse_cost(text)?;
        let config = Regex::config()
            .nfa_size_limit(Some(MAX_AUTOMATON_SIZE))
            .onepass_size_limit(Some(MAX_ACCELERATOR_SIZE))
            .hybrid_cache_capacity(MAX_ACCELERATOR_SIZE)
            .backtrack(false);
        let tree = regex_syntax::parse(text).map_err(|error| match error {
            regex_syntax::Error::Translate(error) => error.kind().to_string(),
            _ => TOO_LARGE.to_owned(),
        })?;
        let regex = Regex::builder()
            .configure(config)
            .build_from_hir(&tree)
            .map_err(|_| TOO_LARGE)?;
        let pattern = Self {
            text: text.to_owned(),
            // Each step of a search for groups copies their offsets.
            steps_per_byte: states(&tree).saturating_mul(1 + regex.captures_len() / 16),
            regex,
        };
        // The whole match counts as a group.
        if pattern.regex.captures_len() > MAX_GROUPS + 1 || pattern.cost() > MAX_COST {
            return Err(TOO_LARGE.to_owned());
        }
        Ok(pattern)
    }

    /// Its memory, including a search's table of states by groups.
    pub fn cost(&self) -> usize {
        (8 << 10) + self.regex.memory_usage() * (1 + self.regex.captures_len() / 2)
    }

    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// The most steps that a search can take, or `None` if the text is too long for this pattern.
    pub fn search_steps(&self, text: &str) -> Option<usize> {
        self.steps_per_byte
            .checked_mul(text.len())
            .filter(|steps| *steps <= MAX_SEARCH_STEPS)
    }

    /// False for a text that is too long. Where that would grant access, check [`Self::search_steps`] first.
    pub fn is_match(&self, text: &str) -> bool {
        self.search_steps(text).is_some() && self.regex.is_match(text)
    }

    /// Searches a text, and returns a lookup of groups by number or name.
    pub fn captures(&self, text: &str) -> impl Fn(&str) -> Option<Range<usize>> + use<> {
        let mut captures = self.regex.create_captures();
        if self.search_steps(text).is_some() {
            self.regex.captures(text, &mut captures);
        }
        move |group| {
            let span = match group.parse() {
                Ok(number) => captures.get_group(number),
                Err(_) => captures.get_group_by_name(group),
            };
            span.map(|span| span.range())
        }
    }
}

/// About how many states a search can be in at once. The parser limits the depth of the tree.
fn states(tree: &Hir) -> usize {
    match tree.kind() {
        HirKind::Empty | HirKind::Look(_) | HirKind::Class(_) => 1,
        HirKind::Literal(literal) => literal.0.len(),
        HirKind::Capture(group) => states(&group.sub).saturating_add(2),
        HirKind::Repetition(repetition) => {
            let copies = repetition.max.unwrap_or(repetition.min).max(1);
            states(&repetition.sub)
                .saturating_mul(copies as usize)
                .saturating_add(1)
        }
        HirKind::Concat(parts) | HirKind::Alternation(parts) => parts.iter().map(states).fold(0, usize::saturating_add),
    }
}

/// The cost of expanding a pattern's classes, which happens before any size limit applies.
///
/// # Errors
///
/// If the syntax is invalid or the cost is too high.
pub fn parse_cost(text: &str) -> Result<usize, String> {
    if text.len() > MAX_LENGTH {
        return Err(TOO_LARGE.to_owned());
    }
    let tree = ast::parse::Parser::new()
        .parse(text)
        .map_err(|error| error.kind().to_string())?;
    let Ok(cost) = ast::visit(&tree, ClassCost(text.len() * 64));
    if cost > MAX_COST {
        return Err(TOO_LARGE.to_owned());
    }
    Ok(cost)
}

struct ClassCost(usize);

impl ast::Visitor for ClassCost {
    type Output = usize;
    type Err = Infallible;

    fn finish(self) -> Result<usize, Infallible> {
        Ok(self.0)
    }

    fn visit_pre(&mut self, node: &Ast) -> Result<(), Infallible> {
        self.0 += match node {
            Ast::ClassUnicode(_) => WIDE_CLASS_COST,
            Ast::ClassPerl(class) if class.kind == ClassPerlKind::Word => WORD_CLASS_COST,
            _ => 0,
        };
        Ok(())
    }

    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), Infallible> {
        self.0 += match item {
            ClassSetItem::Unicode(_) | ClassSetItem::Bracketed(_) => WIDE_CLASS_COST,
            ClassSetItem::Ascii(class) if class.negated => WIDE_CLASS_COST,
            ClassSetItem::Perl(class) if class.negated => WIDE_CLASS_COST,
            ClassSetItem::Perl(class) if class.kind == ClassPerlKind::Word => WORD_CLASS_COST,
            ClassSetItem::Range(range) => (range.start.c..=range.end.c).size_hint().0 / 4,
            _ => 0,
        };
        Ok(())
    }

    fn visit_class_set_binary_op_pre(&mut self, _: &ClassSetBinaryOp) -> Result<(), Infallible> {
        self.0 += WIDE_CLASS_COST;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expensive_patterns_are_refused() {
        for text in [
            "(a{1000}){1000}".to_owned(),
            r"\w{0}".repeat(1000),
            r"(?i)[\s\S]".repeat(40),
            "(a)".repeat(101),
            "a".repeat(20_000),
        ] {
            assert_eq!(Pattern::new(&text).unwrap_err(), TOO_LARGE);
        }
        assert_eq!(Pattern::new("/a(").unwrap_err(), "unclosed group");
    }

    #[test]
    fn usual_patterns_are_cheap() {
        for (text, kibibytes) in [("(?i)^/api(/|$)(.*)", 40), (r"(?i)^/users/(\w+)/\d+", 200)] {
            let cost = parse_cost(text).unwrap() + Pattern::new(text).unwrap().cost();
            assert!(cost < kibibytes << 10, "{text}: {cost}");
        }
    }
}
