//! Environments and programs: the crate's public API.

use crate::ast::{Ast, Node};
use crate::check;
use crate::error::{CompileError, Error};
use crate::estimate::{self, CostEstimate};
use crate::eval;
use crate::folded::{self, Folded};
use crate::fuel::Fuel;
use crate::functions::PatternCache;
use crate::parser;
use crate::types::{Size, Type};
use crate::value::Value;

/// Maximum nesting of declared types. Deeper levels are checked at runtime.
const MAX_DECLARED_DEPTH: usize = 64;
/// A syntax node with its name, type and folded value.
const BYTES_PER_NODE: usize = 256;

/// The variables and functions that an expression may use.
#[derive(Debug, Clone, Default)]
pub struct Env {
    variables: Vec<(String, Type)>,
    patches: bool,
    max_dyn_size: Option<Size>,
}

/// A message type that literals can construct.
#[derive(Debug, Clone, Copy)]
pub(crate) enum MessageName {
    /// `Object` and `Object.spec.template`: any field.
    Object,
    /// `JSONPatch`.
    JsonPatch,
}

impl MessageName {
    pub(crate) fn field(self, name: &str) -> Option<Type> {
        match (self, name) {
            (MessageName::Object, _) => Some(Type::Dyn),
            (MessageName::JsonPatch, "op" | "path" | "from") => Some(Type::STRING),
            (MessageName::JsonPatch, "value") => Some(Type::Dyn),
            _ => None,
        }
    }
}

impl Env {
    /// Standard CEL plus the Kubernetes libraries, with no variables.
    pub fn new() -> Self {
        Self::default()
    }

    /// Declares a variable. [`Program::run`] takes the values in declaration order. The name may contain dots.
    pub fn with(mut self, name: impl Into<String>, ty: Type) -> Self {
        let ty = if fits(&ty, MAX_DECLARED_DEPTH) { ty } else { Type::Dyn };
        self.variables.push((name.into(), ty));
        self
    }

    /// Adds the message types and functions used by mutations.
    pub fn with_patches(mut self) -> Self {
        self.patches = true;
        self
    }

    /// Declares the largest size of a dynamically typed value, for cost estimates. The default is that of a request.
    pub(crate) fn with_max_dyn_size(mut self, size: Size) -> Self {
        self.max_dyn_size = Some(size);
        self
    }

    pub(crate) fn variable(&self, name: &str) -> Option<(usize, &Type)> {
        let at = self.variables.iter().position(|(candidate, _)| candidate == name)?;
        Some((at, &self.variables[at].1))
    }

    /// Whether a function is available in this environment.
    pub(crate) fn has(&self, function: &str) -> bool {
        self.patches || function != "jsonpatch.escapeKey"
    }

    pub(crate) fn message(&self, name: &str) -> Option<MessageName> {
        match name {
            _ if !self.patches => None,
            "JSONPatch" => Some(MessageName::JsonPatch),
            "Object" => Some(MessageName::Object),
            _ => name.starts_with("Object.").then_some(MessageName::Object),
        }
    }

    /// Parses and type-checks an expression.
    ///
    /// # Errors
    ///
    /// All compile errors.
    pub fn compile(&self, source: &str) -> Result<Program, CompileError> {
        let mut ast = parser::parse(source).map_err(|issues| CompileError::new(source, issues))?;
        let checked = check::check(&mut ast, self);
        if !checked.issues.is_empty() {
            return Err(CompileError::new(source, checked.issues));
        }
        Ok(Program {
            folded: folded::fold(&ast),
            ast,
            types: checked.types,
            patterns: checked.patterns,
            max_dyn_size: self.max_dyn_size,
            self_type: self.variable("self").map(|(_, ty)| ty.clone()),
        })
    }
}

fn fits(ty: &Type, depth: usize) -> bool {
    let Some(depth) = depth.checked_sub(1) else {
        return false;
    };
    match ty {
        Type::List(inner, ..) | Type::Optional(inner) | Type::TypeOf(inner) => fits(inner, depth),
        Type::Map(key, value, _) => fits(key, depth) && fits(value, depth),
        _ => true,
    }
}

/// A compiled, reusable expression.
#[derive(Debug, Clone)]
pub struct Program {
    pub(crate) ast: Ast,
    pub(crate) types: Vec<Type>,
    pub(crate) patterns: PatternCache,
    pub(crate) folded: Vec<Folded>,
    pub(crate) max_dyn_size: Option<Size>,
    /// The type of `self` in a validation rule.
    pub(crate) self_type: Option<Type>,
}

impl Program {
    pub fn output(&self) -> &Type {
        &self.types[self.ast.root as usize]
    }

    /// Whether `reverse()` is called on a value that may be a string or a list. Release 0.2.0 typed the result as a
    /// string, so a dynamic output must still be accepted where a string is required.
    pub fn reverses_dynamic_value(&self) -> bool {
        (0..).zip(&self.types).any(|(id, ty)| {
            ty.is_dyn() && matches!(self.ast.node(id), Node::Call { function, .. } if &**function == "reverse")
        })
    }

    /// Estimates the minimum and maximum cost from the declared sizes.
    pub fn estimate(&self) -> CostEstimate {
        estimate::estimate(self)
    }

    /// Estimates the bytes that the program holds.
    pub fn memory_usage(&self) -> usize {
        self.ast.len() * BYTES_PER_NODE + self.patterns.memory_usage()
    }

    /// The evaluation depth; callers that nest programs must bound the sum.
    pub fn height(&self) -> usize {
        usize::from(self.ast.height())
    }

    /// Whether the expression references the n-th variable.
    pub fn mentions(&self, variable: usize) -> bool {
        (0..self.ast.len()).any(|id| {
            let node = self.ast.node(u32::try_from(id).unwrap_or(u32::MAX));
            matches!(node, Node::Ident { slot: crate::ast::Slot::Root(at), .. } if *at == variable)
        })
    }

    /// Evaluates the expression with `variables` in declaration order. Using a variable that was not supplied is an
    /// error.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub fn run<'a>(&'a self, variables: &[Value<'a>], fuel: &mut Fuel<'_>) -> Result<Value<'a>, Error> {
        eval::run(self, variables, fuel)
    }
}
