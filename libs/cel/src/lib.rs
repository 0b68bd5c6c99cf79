//! The Common Expression Language as used by Kubernetes: parser, type checker, cost estimator and evaluator,
//! without I/O.
//!
//! An [`Env`] declares the variables; [`Env::compile`] compiles source text to a [`Program`]; [`Program::run`]
//! evaluates it over borrowed JSON. Both source and data are untrusted. The parser bounds length and depth, so that no
//! recursion over the tree can overflow the stack, and the evaluator charges every step to a [`Fuel`]: upstream's cost
//! model decides what a caller may run, and two additional counters bound the real work and memory that the model
//! ignores (nested equality, patterns, repeated doubling).
//!
//! The parser is our own. The `cel` crate's tree has no line and column positions in upstream's form, expands macros
//! into general folds that are expensive to evaluate and type, and links an ANTLR runtime with known panics and a depth
//! underflow; the grammar itself is one page.

mod ast;
mod authorizer;
mod check;
mod compare;
pub mod device;
mod error;
mod estimate;
mod eval;
mod folded;
mod fuel;
mod functions;
mod json;
mod lexer;
pub mod names;
mod parser;
mod program;
pub mod re2;
mod schema;
mod types;
mod value;

pub use authorizer::{AccessCheck, AccessDecision, DecisionCache};
pub use error::{CompileError, Error};
pub use estimate::CostEstimate;
pub use fuel::{Fuel, PER_CALL_LIMIT};
pub use json::to_json;
pub use program::{Env, Program};
pub use schema::message_type;
pub use types::{Field, ListKind, ObjectType, Size, Type};
pub use value::{CelString, Entries, Key, Lazy, List, Map, Nested, Opaque, Value};
