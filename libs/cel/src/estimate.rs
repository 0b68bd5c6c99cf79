//! Static cost estimation from the declared sizes of the inputs, with upstream's costs.

use crate::ast::{Fold, FoldKind, Id, Literal, Node, Slot};
use crate::functions::{self, Cost, NEW_LIST_COST, SORT_BY_KEYS};
use crate::program::Program;
use crate::types::{Type, UNBOUNDED};

/// A range of costs or sizes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CostEstimate {
    pub min: u64,
    pub max: u64,
}

const fn exactly(n: u64) -> CostEstimate {
    CostEstimate { min: n, max: n }
}

const UNKNOWN: CostEstimate = CostEstimate { min: 0, max: UNBOUNDED };

/// Upper bound of any size within a request.
const MAX_REQUEST_SIZE: u64 = (3 << 20) - 2;

impl CostEstimate {
    fn add(self, other: CostEstimate) -> CostEstimate {
        CostEstimate {
            min: self.min.saturating_add(other.min),
            max: self.max.saturating_add(other.max),
        }
    }

    fn times(self, other: CostEstimate) -> CostEstimate {
        CostEstimate {
            min: self.min.saturating_mul(other.min),
            max: self.max.saturating_mul(other.max),
        }
    }

    fn union(self, other: CostEstimate) -> CostEstimate {
        CostEstimate {
            min: self.min.min(other.min),
            max: self.max.max(other.max),
        }
    }

    fn each(self, price: fn(u64) -> u64) -> CostEstimate {
        let priced = |n: u64| if n == UNBOUNDED { UNBOUNDED } else { price(n) };
        CostEstimate {
            min: priced(self.min),
            max: priced(self.max),
        }
    }

    /// The cost of a traversal.
    fn tenth(self) -> CostEstimate {
        self.each(|n| n.div_ceil(10))
    }
}

pub(crate) fn estimate(program: &Program) -> CostEstimate {
    let mut estimator = Estimator {
        program,
        sizes: vec![None; program.ast.len()],
        locals: Vec::new(),
    };
    estimator.cost(program.ast.root)
}

struct Estimator<'p> {
    program: &'p Program,
    /// The size of each node's value, if known beyond its type.
    sizes: Vec<Option<CostEstimate>>,
    /// By slot.
    locals: Vec<LocalLimits>,
}

/// The largest size of a local variable and of its items. Its type may have lower limits.
#[derive(Clone, Copy)]
struct LocalLimits {
    size: u64,
    item_size: u64,
}

impl LocalLimits {
    fn of_size(size: u64) -> Self {
        Self {
            size,
            item_size: UNBOUNDED,
        }
    }
}

impl Estimator<'_> {
    fn ty(&self, id: Id) -> &Type {
        &self.program.types[id as usize]
    }

    fn size(&self, id: Id) -> CostEstimate {
        if let Some(size) = self.sizes[id as usize] {
            return size;
        }
        match self.program.ast.node(id) {
            Node::Literal(Literal::String(text)) => exactly(text.chars().count() as u64),
            Node::Literal(Literal::Bytes(bytes)) => exactly(bytes.len() as u64),
            Node::List { items, .. } => exactly(items.len() as u64),
            Node::Map(entries) => exactly(entries.len() as u64),
            _ => self.type_size(self.ty(id)),
        }
    }

    /// The largest size of a list's or map's items, apart from their type.
    ///
    /// Upstream gives an item of a computed list, such as the result of `split`, the size of `self`, which is zero for an
    /// object. That can be too low, but a higher estimate would reject rules that upstream accepts.
    fn item_limit(&self, id: Id) -> u64 {
        match self.program.ast.node(id) {
            Node::Ident {
                slot: Slot::Local(slot),
                ..
            } => self.locals[*slot].item_size,
            Node::Ident { .. } | Node::Select { .. } => UNBOUNDED,
            Node::Call { function, .. } if &**function == "_[_]" => UNBOUNDED,
            _ => self
                .program
                .self_type
                .as_ref()
                .map_or(UNBOUNDED, |ty| self.type_size(ty).max),
        }
    }

    fn limited_size(&self, id: Id, limit: u64) -> CostEstimate {
        let CostEstimate { min, max } = self.type_size(self.ty(id));
        CostEstimate {
            min,
            max: limit.clamp(min, max),
        }
    }

    fn cost_with_locals(&mut self, locals: &[LocalLimits], id: Id) -> CostEstimate {
        let depth = self.locals.len();
        self.locals.extend(locals);
        let cost = self.cost(id);
        self.locals.truncate(depth);
        cost
    }

    fn cost(&mut self, id: Id) -> CostEstimate {
        let program = self.program;
        match program.ast.node(id) {
            Node::Literal(_) => exactly(0),
            Node::Ident {
                slot: Slot::Local(slot),
                ..
            } => {
                self.sizes[id as usize] = Some(self.limited_size(id, self.locals[*slot].size));
                exactly(1)
            }
            Node::Ident { .. } | Node::TypeName(_) => exactly(1),
            Node::Select { operand, test, .. } => {
                let below = self.cost(*operand);
                match self.ty(*operand) {
                    Type::Map(..) | Type::Object(_) | Type::Param(_) if !test => below.add(exactly(1)),
                    _ => below,
                }
            }
            Node::OptSelect { operand, .. } => self.cost(*operand).add(exactly(1)),
            Node::And(ids) | Node::Or(ids) => self.logical(ids),
            Node::Conditional { test, yes, no } => {
                let branches = self.cost(*yes).union(self.cost(*no));
                let size = self.size(*yes).union(self.size(*no));
                self.sizes[id as usize] = Some(size);
                self.cost(*test).add(branches)
            }
            Node::List { items, .. } => self.sum(items).add(exactly(10)),
            Node::Map(entries) => {
                let mut sum = exactly(30);
                for entry in entries {
                    sum = sum.add(self.cost(entry.key)).add(self.cost(entry.value));
                }
                sum
            }
            Node::Struct { fields, .. } => {
                let values: Vec<Id> = fields.iter().map(|field| field.value).collect();
                self.sum(&values).add(exactly(40))
            }
            Node::Fold(fold) => self.fold(id, fold),
            Node::Bind { init, body, .. } => {
                let cost = self.cost(*init).add(exactly(10));
                let local = LocalLimits {
                    size: self.size(*init).max,
                    item_size: self.item_limit(*init),
                };
                let cost = cost.add(self.cost_with_locals(&[local], *body));
                self.sizes[id as usize] = Some(self.size(*body));
                cost
            }
            Node::OptMap { target, body, flat, .. } => {
                let target = self.cost(*target);
                let body = self.cost_with_locals(&[LocalLimits::of_size(UNBOUNDED)], *body);
                target.add(target).add(body).add(exactly(12 + u64::from(!flat)))
            }
            Node::Call { target, args, .. } => {
                let all: Vec<Id> = target.iter().chain(args).copied().collect();
                let below = self.sum(&all);
                below.add(self.call(id, &all))
            }
        }
    }

    fn sum(&mut self, ids: &[Id]) -> CostEstimate {
        ids.iter().fold(exactly(0), |sum, id| sum.add(self.cost(*id)))
    }

    /// Short-circuiting may evaluate only the first operand.
    fn logical(&mut self, ids: &[Id]) -> CostEstimate {
        let costs: Vec<CostEstimate> = ids.iter().map(|id| self.cost(*id)).collect();
        CostEstimate {
            min: costs.first().map_or(0, |first| first.min),
            max: costs.iter().fold(0, |sum, cost| sum.saturating_add(cost.max)),
        }
    }

    fn fold(&mut self, id: Id, fold: &Fold) -> CostEstimate {
        let range = self.cost(fold.range);
        let locals = vec![LocalLimits::of_size(self.item_limit(fold.range)); 1 + usize::from(fold.key.is_some())];
        let body = self.cost_with_locals(&locals, fold.body);
        let count = self.size(fold.range);
        let from = |max: u64, min: u64| CostEstimate { min, max };
        let append = body.add(exactly(12));
        // Costs of the accumulator's initial value, one step including the loop condition, and the result.
        let (init, step, result) = match fold.kind {
            FoldKind::All => (0, from(body.max.saturating_add(3), 3), 1),
            FoldKind::Exists => (0, from(body.max.saturating_add(4), 4), 1),
            FoldKind::ExistsOne => (0, body.add(from(2, 1)), 2),
            FoldKind::Filter => (10, body.add(from(13, 1)), 1),
            FoldKind::Map | FoldKind::TransformList => (10, append, 1),
            FoldKind::TransformMap | FoldKind::TransformMapEntry => (30, body.add(exactly(2)), 1),
        };
        let step = match fold.filter {
            Some(filter) => self.cost_with_locals(&locals, filter).add(step.union(exactly(1))),
            None => step,
        };
        if !matches!(fold.kind, FoldKind::All | FoldKind::Exists | FoldKind::ExistsOne) {
            self.sizes[id as usize] = Some(count);
        }
        range.add(exactly(init + result)).add(count.times(step))
    }

    fn call(&mut self, id: Id, args: &[Id]) -> CostEstimate {
        let Node::Call {
            function,
            builtin: Some(builtin),
            ..
        } = self.program.ast.node(id)
        else {
            return exactly(1);
        };
        let size = |at: usize| args.get(at).map_or(exactly(1), |id| self.size(*id));
        let result = self.result_size(id, function, args);
        let cost = match functions::get(*builtin).function.cost {
            Cost::Fixed(cost) => exactly(cost),
            Cost::Affix => size(1).tenth(),
            Cost::Scan if matches!(self.ty(args[0]), Type::Bytes(_)) => exactly(size(0).max.min(1)),
            Cost::Scan => size(0).tenth(),
            Cost::NewList => self.new_list(function, args, result.unwrap_or(UNKNOWN)),
            Cost::Reverse if matches!(self.ty(args[0]), Type::List(..)) => self.new_list(function, args, size(0)),
            Cost::Rewrite | Cost::Reverse => size(0).times(exactly(2)).tenth(),
            Cost::Join => result.unwrap_or(UNKNOWN).tenth(),
            Cost::Match => {
                let pattern = size(1).each(|n| n.div_ceil(4));
                size(0).add(exactly(1)).tenth().times(pattern)
            }
            Cost::Contains => size(0).tenth().times(size(1).tenth()),
            Cost::Compare => {
                let least = size(0).max.min(size(1).max);
                CostEstimate {
                    min: u64::from(least > 0),
                    max: least,
                }
                .tenth()
            }
            Cost::Concat => match args.first().map(|id| self.ty(*id)) {
                Some(Type::String(_) | Type::Bytes(_) | Type::Dyn) => size(0).add(size(1)).tenth(),
                _ => exactly(1),
            },
            Cost::Member => match args.get(1).map(|id| self.ty(*id)) {
                Some(Type::Map(..)) => exactly(1),
                _ => size(1),
            },
            Cost::Items => match args.first().map(|id| self.ty(*id)) {
                Some(Type::List(item, ..)) => {
                    let each = match &**item {
                        Type::String(_) | Type::Bytes(_) => exactly(1).add(self.type_size(item).tenth()),
                        _ => exactly(1),
                    };
                    size(0).times(each)
                }
                _ => size(0).tenth(),
            },
            Cost::Address(passes, extra) => {
                let bytes = CostEstimate { min: 4, max: 16 };
                bytes.times(exactly(passes)).tenth().add(exactly(extra))
            }
        };
        let cost = match &**function {
            "sets.contains" | "sets.equivalent" | "sets.intersects" => cost.add(size(0).times(size(1))),
            _ => cost,
        };
        self.sizes[id as usize] = result;
        cost
    }

    /// The cost of a function of the list extension, from the estimated size of its result.
    fn new_list(&self, function: &str, args: &[Id], size: CostEstimate) -> CostEstimate {
        let has_text_keys = match args.last().map(|id| self.ty(*id)) {
            Some(Type::List(item, ..)) => matches!(**item, Type::String(_) | Type::Bytes(_) | Type::Dyn),
            _ => true,
        };
        let items = match (function, args) {
            ("sort" | SORT_BY_KEYS, _) if has_text_keys => size.add(size).add(size.tenth()),
            ("sort" | SORT_BY_KEYS | "distinct", _) => size.add(size),
            ("flatten", [_, levels]) => size.times(self.literal_count(*levels).map_or(UNKNOWN, exactly)),
            _ => size,
        };
        items.add(exactly(NEW_LIST_COST))
    }

    /// The value of an integer literal, or zero if it is negative.
    fn literal_count(&self, id: Id) -> Option<u64> {
        match self.program.ast.node(id) {
            Node::Literal(Literal::Int(count)) => Some(u64::try_from(*count).unwrap_or(0)),
            _ => None,
        }
    }

    /// Estimates the size of a call's result, if possible.
    fn result_size(&self, id: Id, function: &str, args: &[Id]) -> Option<CostEstimate> {
        let size = |at: usize| args.get(at).map_or(exactly(0), |id| self.size(*id));
        Some(match function {
            "_+_" => size(0).add(size(1)),
            "dyn" | "lowerAscii" | "upperAscii" | "trim" | "reverse" | "flatten" => size(0),
            "_[_]" => self.limited_size(id, self.item_limit(args[0])),
            "string" | "bytes" if matches!(self.ty(args[0]), Type::Bytes(_)) => size(0),
            "strings.quote" => size(0).union(size(0).add(size(0))).add(exactly(2)),
            "lists.range" => self.literal_count(args[0]).map_or(UNKNOWN, exactly),
            "slice" => {
                let end = self.literal_count(args[2]).unwrap_or(size(0).max);
                exactly(end.saturating_sub(self.literal_count(args[1]).unwrap_or(0)))
            }
            // Upstream takes the number of comparisons as the size.
            "sort" | SORT_BY_KEYS | "distinct" => size(0).times(size(0)),
            "split" => {
                let limit = match args.get(2).map(|id| self.program.ast.node(*id)) {
                    Some(Node::Literal(Literal::Int(limit))) => u64::try_from(*limit).ok(),
                    _ => None,
                };
                CostEstimate {
                    min: 0,
                    max: limit.unwrap_or(UNBOUNDED).min(size(0).max),
                }
            }
            "substring" | "find" | "findAll" => CostEstimate {
                min: 0,
                max: size(0).max,
            },
            "replace" => {
                let (text, from, to) = (size(0), size(1), size(2));
                let max = match from.min {
                    0 => text
                        .max
                        .saturating_add(1)
                        .saturating_mul(to.max)
                        .saturating_add(text.max),
                    least if to.max <= least => text.max,
                    least => text.max.div_ceil(least).saturating_mul(to.max),
                };
                CostEstimate { min: 0, max }
            }
            "join" => {
                let item = match args.first().map(|id| self.ty(*id)) {
                    Some(Type::List(item, ..)) => self.type_size(item),
                    _ => UNKNOWN,
                };
                let count = size(0);
                let gaps = CostEstimate {
                    min: count.min.saturating_sub(1),
                    max: count.max.saturating_sub(1),
                };
                count.times(item).add(size(1).times(gaps))
            }
            "bytes" => CostEstimate {
                min: size(0).min,
                max: size(0).max.saturating_mul(4),
            },
            _ => return None,
        })
    }

    fn type_size(&self, ty: &Type) -> CostEstimate {
        let up_to = |max| CostEstimate { min: 0, max };
        match ty {
            Type::String(max) | Type::Bytes(max) | Type::List(_, max, _) | Type::Map(_, _, max) => up_to(*max),
            // A message has no size of its own.
            Type::Object(_) => exactly(0),
            Type::Dyn => up_to(self.program.max_dyn_size.unwrap_or(MAX_REQUEST_SIZE)),
            Type::Param(_) | Type::Optional(_) => UNKNOWN,
            _ => exactly(1),
        }
    }
}
