//! Identifies what upstream constant-folds when it plans an expression. Folded nodes are free at run time, which
//! affects budgets.

use crate::ast::{Ast, Id, Literal, Node};

/// Functions that are constant-folded when their argument is constant.
const CONVERSIONS: [&str; 10] = [
    "bool",
    "bytes",
    "double",
    "duration",
    "dyn",
    "int",
    "string",
    "timestamp",
    "type",
    "uint",
];

/// How much of a node's cost remains at run time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Folded {
    /// All of it.
    No,
    Constant,
    /// `x in [1, 2]`: a lookup in a precomputed set; only `x` has a cost.
    Lookup,
}

/// Returns one entry per node.
pub(crate) fn fold(ast: &Ast) -> Vec<Folded> {
    let mut results: Vec<Folded> = Vec::with_capacity(ast.len());
    // Children are added before their parents.
    for id in 0..ast.len() {
        let constant = |id: &Id| results[*id as usize] == Folded::Constant;
        let folded = match ast.node(id as Id) {
            Node::Literal(_) | Node::TypeName(_) => Folded::Constant,
            Node::List { items, .. } if items.iter().all(constant) => Folded::Constant,
            Node::Map(entries) if entries.iter().all(|e| constant(&e.key) && constant(&e.value)) => Folded::Constant,
            Node::Call {
                function, target, args, ..
            } => match (&**function, target, &args[..]) {
                ("@in", None, [_, list]) if is_set(ast, *list) => Folded::Lookup,
                (name, None, [arg]) if constant(arg) && CONVERSIONS.contains(&name) => Folded::Constant,
                _ => Folded::No,
            },
            _ => Folded::No,
        };
        results.push(folded);
    }
    results
}

/// Whether the node is a list of plain literals.
fn is_set(ast: &Ast, id: Id) -> bool {
    let plain = |id: &Id| match ast.node(*id) {
        Node::Literal(literal) => !matches!(literal, Literal::Null | Literal::Bytes(_)),
        _ => false,
    };
    matches!(ast.node(id), Node::List { items, .. } if items.iter().all(plain))
}
