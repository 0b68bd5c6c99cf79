//! Regular expressions with bounded run time. The worst case is estimated from the compiled size; potentially slow
//! searches first try a lazy DFA that gives up when it is inefficient.

use std::collections::HashMap;
use std::sync::Arc;

use regex_automata::hybrid;
use regex_automata::meta::{self, Regex};
use regex_automata::nfa::thompson;
use regex_automata::util::iter::Searcher;
use regex_automata::util::syntax;
use regex_automata::{Input, Match};

use super::{Cost, Function, f};
use crate::error::Error;
use crate::fuel::Fuel;
use crate::re2;
use crate::value::Value;

type Result<'a> = std::result::Result<Value<'a>, Error>;

/// Maximum size of a compiled pattern, in bytes.
const MAX_PATTERN_SIZE: usize = 1 << 20;
/// Maximum total size of an expression's cached patterns, in bytes.
const MAX_CACHED_SIZE: usize = 8 << 20;
/// Approximate bytes of a pattern besides its automata, including its search caches.
const PATTERN_OVERHEAD: usize = 16 << 10;
/// Compiled pattern bytes per step of work charged for compilation.
const COMPILED_PER_STEP: usize = 2;
/// Approximate size of one NFA state, in bytes.
const NFA_STATE_SIZE: usize = 32;
/// Automaton transitions per step of work. The worst case is one transition per state and byte.
const MOVES_PER_STEP: u64 = 16;
/// Searches bounded by this many steps run directly.
const DIRECT_SEARCH_STEPS: u64 = 50_000;

pub(super) const FUNCTIONS: &[Function] = &[
    f(
        "matches",
        matches,
        Cost::Match,
        "string.(string)bool|(string,string)bool",
    ),
    f("find", find, Cost::Match, "string.(string)string"),
    f(
        "findAll",
        find_all,
        Cost::Match,
        "string.(string)list(string)|string.(string,int)list(string)",
    ),
];

#[derive(Debug, Clone)]
pub(crate) struct CompiledPattern {
    regex: Regex,
    /// The pattern in the regex engine's syntax.
    source: Arc<str>,
    size: usize,
}

fn grammar() -> syntax::Config {
    syntax::Config::new().nest_limit(100)
}

impl CompiledPattern {
    /// Compiles a pattern in Go's syntax.
    pub(crate) fn new(pattern: &str) -> std::result::Result<Self, String> {
        let bad = || {
            let shown: String = pattern.chars().take(200).collect();
            format!("error parsing regexp: `{shown}`")
        };
        let source = re2::translate(pattern).map_err(|why| format!("error parsing regexp: {why}"))?;
        let config = meta::Config::new()
            .nfa_size_limit(Some(MAX_PATTERN_SIZE))
            .hybrid_cache_capacity(MAX_PATTERN_SIZE);
        let regex = Regex::builder().configure(config).syntax(grammar()).build(&source);
        let regex = regex.map_err(|_| bad())?;
        Ok(Self {
            size: regex.memory_usage(),
            source: source.into(),
            regex,
        })
    }

    /// The matches in a text, at most `limit`.
    fn search(&self, text: &str, limit: usize, fuel: &mut Fuel<'_>) -> std::result::Result<Vec<Match>, Error> {
        let moves = (text.len() as u64 + 1).saturating_mul((self.size / NFA_STATE_SIZE) as u64 + 1);
        let steps = moves / MOVES_PER_STEP;
        if steps > DIRECT_SEARCH_STEPS {
            fuel.work(text.len() as u64 / 4)?;
            match self.search_lazy_dfa(text, limit, fuel)? {
                Some(found) => return Ok(found),
                None => fuel.work(steps)?,
            }
        } else {
            fuel.work(steps)?;
        }
        let mut found = Vec::new();
        for one in self.regex.find_iter(text).take(limit) {
            // Each search may scan the rest of the text.
            fuel.work((text.len() - one.end()) as u64 / 64 + 1)?;
            fuel.allocate(size_of::<Match>())?;
            found.push(one);
        }
        Ok(found)
    }

    /// Searches with a lazy DFA, which is fast for nearly every pattern; `None` if it gives up.
    fn search_lazy_dfa(
        &self,
        text: &str,
        limit: usize,
        fuel: &mut Fuel<'_>,
    ) -> std::result::Result<Option<Vec<Match>>, Error> {
        let config = hybrid::dfa::Config::new()
            .cache_capacity(MAX_PATTERN_SIZE)
            .skip_cache_capacity_check(true)
            .minimum_cache_clear_count(Some(3))
            // A new state costs as much as there are states in the pattern.
            .minimum_bytes_per_state(Some(self.size / NFA_STATE_SIZE + 10));
        let built = hybrid::regex::Regex::builder()
            .dfa(config)
            .thompson(thompson::Config::new().nfa_size_limit(Some(2 * MAX_PATTERN_SIZE)))
            .syntax(grammar())
            .build(&self.source);
        let Ok(regex) = built else { return Ok(None) };
        let mut cache = regex.create_cache();
        let mut searcher = Searcher::new(Input::new(text));
        let mut found = Vec::new();
        while found.len() < limit {
            match searcher.try_advance(|input| regex.try_search(&mut cache, input)) {
                Ok(Some(one)) => {
                    fuel.work((text.len() - one.end()) as u64 / 64 + 1)?;
                    fuel.allocate(size_of::<Match>())?;
                    found.push(one);
                }
                Ok(None) => break,
                Err(_) => return Ok(None),
            }
        }
        Ok(Some(found))
    }

    pub(crate) fn is_match(&self, text: &str, fuel: &mut Fuel<'_>) -> std::result::Result<bool, Error> {
        Ok(!self.search(text, 1, fuel)?.is_empty())
    }
}

/// The constant patterns of an expression, compiled once, up to a size limit.
#[derive(Debug, Clone, Default)]
pub(crate) struct PatternCache {
    compiled: HashMap<Arc<str>, CompiledPattern>,
    used: usize,
}

impl PatternCache {
    /// Compiles a pattern; false if it is invalid. Once the cache is full, patterns are compiled and charged at run
    /// time.
    pub(crate) fn add(&mut self, pattern: &Arc<str>) -> bool {
        if self.used >= MAX_CACHED_SIZE || self.compiled.contains_key(pattern) {
            return true;
        }
        match CompiledPattern::new(pattern) {
            Ok(compiled) => {
                self.used += compiled.size;
                self.compiled.insert(pattern.clone(), compiled);
                true
            }
            Err(_) => {
                self.used += MAX_PATTERN_SIZE;
                false
            }
        }
    }

    pub(crate) fn memory_usage(&self) -> usize {
        self.used + self.compiled.len() * PATTERN_OVERHEAD
    }

    pub(crate) fn get(&self, pattern: &str) -> Option<&CompiledPattern> {
        self.compiled.get(pattern)
    }
}

fn prepare(pattern: &str, fuel: &mut Fuel<'_>) -> std::result::Result<CompiledPattern, Error> {
    fuel.work(pattern.len() as u64 * 64)?;
    let compiled = CompiledPattern::new(pattern);
    let size = compiled.as_ref().map_or(MAX_PATTERN_SIZE, |compiled| compiled.size);
    fuel.work((size / COMPILED_PER_STEP) as u64)?;
    compiled.map_err(Error::value)
}

fn matches<'a>(args: &[Value<'a>], fuel: &mut Fuel<'_>) -> Result<'a> {
    match args {
        [Value::String(text), Value::String(pattern)] => prepare(pattern, fuel)?.is_match(text, fuel).map(Value::Bool),
        _ => Err(Error::no_such_overload()),
    }
}

fn find<'a>(args: &[Value<'a>], fuel: &mut Fuel<'_>) -> Result<'a> {
    match args {
        [Value::String(text), Value::String(pattern)] => {
            let found = prepare(pattern, fuel)?.search(text, 1, fuel)?;
            let found = found.first().map_or("", |one| &text[one.range()]);
            crate::json::text(found.to_owned(), fuel)
        }
        _ => Err(Error::no_such_overload()),
    }
}

fn find_all<'a>(args: &[Value<'a>], fuel: &mut Fuel<'_>) -> Result<'a> {
    let (text, pattern, limit) = match args {
        [Value::String(text), Value::String(pattern)] => (text, pattern, -1),
        [Value::String(text), Value::String(pattern), Value::Int(limit)] => (text, pattern, *limit),
        _ => return Err(Error::no_such_overload()),
    };
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let mut out = Vec::new();
    for found in prepare(pattern, fuel)?.search(text, limit, fuel)? {
        fuel.allocate(found.len() + size_of::<Value<'a>>())?;
        out.push(Value::string(text[found.range()].to_owned()));
    }
    Value::list(out, fuel)
}
