//! The table of standard CEL and Kubernetes library functions: names, declarations, costs and implementations.

mod authz;
mod encoders;
mod format;
#[cfg(test)]
mod fuzz_tests;
mod list_extensions;
mod lists;
mod math;
mod net;
mod optional;
mod quantity;
mod regex;
pub(crate) mod semver;
mod sets;
mod standard;
mod strings;
pub(crate) mod time;
pub(crate) mod url;

pub(crate) use list_extensions::SORT_BY_KEYS;
pub(crate) use regex::PatternCache;

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use crate::error::Error;
use crate::fuel::Fuel;
use crate::types::{OPAQUE, Type};
use crate::value::Value;

/// An implementation; a member function's target is the first argument.
pub(crate) type Run = for<'a> fn(&[Value<'a>], &mut Fuel<'_>) -> Result<Value<'a>, Error>;

/// How upstream's model prices a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cost {
    Fixed(u64),
    /// A traversal of the first argument, if it is a string.
    Scan,
    /// A traversal of the prefix or suffix in the second argument.
    Affix,
    /// [`NEW_LIST_COST`], and a cost for the items that the function charges before it does the work.
    NewList,
    /// `NewList` for a list, `Rewrite` for a string.
    Reverse,
    /// A traversal of the first argument plus building the result.
    Rewrite,
    /// A traversal of the result, twice.
    Join,
    /// String size times pattern size.
    Match,
    /// The product of both string sizes.
    Contains,
    /// The size of the shorter argument.
    Compare,
    /// The sum of both sizes, for strings and bytes.
    Concat,
    /// The length of the second argument, if it is a list.
    Member,
    /// All items of the first argument.
    Items,
    /// Address comparison: the number of passes over the bytes, and a constant cost.
    Address(u64, u64),
}

/// An entry in the function table.
pub(crate) struct Function {
    pub name: &'static str,
    pub run: Run,
    pub cost: Cost,
    /// Declarations, separated by `|`: `string.(int)bool` is a member of strings, `(A,A)bool` a global function over one type.
    pub overloads: &'static str,
}

#[derive(Debug)]
pub(crate) struct Overload {
    pub member: bool,
    /// Includes the target of a member function.
    pub params: Vec<Type>,
    pub result: Type,
}

pub(crate) struct DeclaredFunction {
    pub function: &'static Function,
    pub overloads: Vec<Overload>,
}

const fn f(name: &'static str, run: Run, cost: Cost, overloads: &'static str) -> Function {
    Function {
        name,
        run,
        cost,
        overloads,
    }
}

const ONE: Cost = Cost::Fixed(1);
/// A call and an empty list.
pub(crate) const NEW_LIST_COST: u64 = 11;

struct FunctionTable {
    functions: Vec<DeclaredFunction>,
    by_name: HashMap<&'static str, usize>,
}

fn table() -> &'static FunctionTable {
    static TABLE: OnceLock<FunctionTable> = OnceLock::new();
    TABLE.get_or_init(|| {
        let all = [
            standard::FUNCTIONS,
            time::FUNCTIONS,
            strings::FUNCTIONS,
            lists::FUNCTIONS,
            list_extensions::FUNCTIONS,
            sets::FUNCTIONS,
            optional::FUNCTIONS,
            regex::FUNCTIONS,
            url::FUNCTIONS,
            net::FUNCTIONS,
            quantity::FUNCTIONS,
            semver::FUNCTIONS,
            format::FUNCTIONS,
            encoders::FUNCTIONS,
            math::FUNCTIONS,
            authz::FUNCTIONS,
        ];
        let functions: Vec<DeclaredFunction> = all
            .into_iter()
            .flatten()
            .map(|function| DeclaredFunction {
                function,
                overloads: function.overloads.split('|').map(overload).collect(),
            })
            .collect();
        let by_name = functions
            .iter()
            .enumerate()
            .map(|(index, declared)| (declared.function.name, index))
            .collect();
        FunctionTable { functions, by_name }
    })
}

pub(crate) fn find(name: &str) -> Option<usize> {
    table().by_name.get(name).copied()
}

pub(crate) fn get(index: usize) -> &'static DeclaredFunction {
    &table().functions[index]
}

/// Parses a declaration such as `string.(int,list(A))bool`.
fn overload(text: &'static str) -> Overload {
    let open = match text.find(".(") {
        Some(dot) if !text.starts_with('(') => dot,
        _ => 0,
    };
    let mut reader = SignatureParser {
        rest: &text[if open > 0 { open + 1 } else { 0 }..],
    };
    let mut params = Vec::new();
    if open > 0 {
        params.push(SignatureParser { rest: &text[..open] }.ty());
    }
    reader.eat('(');
    while !reader.eat(')') {
        params.push(reader.ty());
        reader.eat(',');
    }
    Overload {
        member: open > 0,
        params,
        result: reader.ty(),
    }
}

struct SignatureParser {
    rest: &'static str,
}

impl SignatureParser {
    fn eat(&mut self, c: char) -> bool {
        match self.rest.strip_prefix(c) {
            Some(rest) => {
                self.rest = rest;
                true
            }
            None => false,
        }
    }

    fn ty(&mut self) -> Type {
        let end = self.rest.find(['(', ')', ',']).unwrap_or(self.rest.len());
        let (name, rest) = self.rest.split_at(end);
        self.rest = rest;
        let mut args = Vec::new();
        if matches!(name, "list" | "map" | "optional" | "type") && self.eat('(') {
            while !self.eat(')') {
                args.push(self.ty());
                self.eat(',');
            }
        }
        let mut args = args.into_iter();
        let mut next = || args.next().unwrap_or_default();
        match name {
            "dyn" => Type::Dyn,
            "null" => Type::Null,
            "bool" => Type::Bool,
            "int" => Type::Int,
            "uint" => Type::Uint,
            "double" => Type::Double,
            "string" => Type::STRING,
            "bytes" => Type::BYTES,
            "timestamp" => Type::Timestamp,
            "duration" => Type::Duration,
            "list" => Type::list(next()),
            "map" => Type::map(next(), next()),
            "optional" => Type::optional(next()),
            "type" => Type::TypeOf(Arc::new(next())),
            "A" => Type::Param(0),
            "B" => Type::Param(1),
            _ => OPAQUE
                .iter()
                .find(|opaque| opaque.rsplit('.').next() == Some(name))
                .map_or(Type::Dyn, |opaque| Type::Opaque(opaque)),
        }
    }
}

/// A tenth of a size, rounded up: the cost of scanning a string.
fn tenth(size: u64) -> u64 {
    size.div_ceil(10)
}

/// The actual cost of a call, given its result.
pub(crate) fn price(cost: Cost, args: &[Value<'_>], result: &Value<'_>, fuel: &mut Fuel<'_>) -> Result<u64, Error> {
    let mut size = |index: usize| match args.get(index) {
        Some(value) => value.cost_size(fuel),
        None => Ok(1),
    };
    Ok(match cost {
        Cost::Fixed(cost) => cost,
        Cost::Scan if matches!(args, [Value::String(_), ..]) => tenth(size(0)?),
        Cost::Scan => size(0)?.min(1),
        Cost::Affix => tenth(size(0)?.min(size(1)?)),
        Cost::NewList => NEW_LIST_COST,
        Cost::Reverse if matches!(args, [Value::List(_)]) => NEW_LIST_COST,
        Cost::Rewrite | Cost::Reverse => tenth(size(0)?.saturating_mul(2)),
        Cost::Join => tenth(result.cost_size(fuel)?.saturating_mul(2)),
        Cost::Match => tenth(size(0)? + 1).saturating_mul(size(1)?.div_ceil(4)),
        Cost::Contains => tenth(size(0)?).saturating_mul(tenth(size(1)?)),
        Cost::Compare => match args {
            [Value::Int(_) | Value::Double(_) | Value::Uint(_) | Value::Bool(_), _]
            | [Value::Opaque(_), Value::Opaque(_)] => 1,
            _ => tenth(size(0)?.min(size(1)?)),
        },
        Cost::Concat => match args {
            [Value::String(_) | Value::Bytes(_), _] => tenth(size(0)? + size(1)?),
            _ => 1,
        },
        Cost::Member => match args {
            [_, Value::List(_)] => size(1)?,
            _ => 1,
        },
        Cost::Items => match args.first() {
            Some(value) => traversal(value, fuel)?,
            None => 1,
        },
        Cost::Address(passes, extra) => {
            let text = matches!(args.get(1), Some(Value::String(_)));
            tenth(size(0)? * passes) + extra + if text { tenth(size(1)?) } else { 0 }
        }
    })
}

/// The cost of traversing a whole value.
fn traversal(value: &Value<'_>, fuel: &mut Fuel<'_>) -> Result<u64, Error> {
    let mut sum: u64 = 0;
    let mut open = vec![value.clone()];
    while let Some(value) = open.pop() {
        fuel.work(1)?;
        match value {
            Value::String(_) | Value::Bytes(_) => sum += value.cost_size(fuel)? / 10,
            Value::List(list) => {
                fuel.work(list.len() as u64)?;
                for item in list.iter() {
                    open.push(item?);
                }
            }
            Value::Map(map) => {
                fuel.work(map.len() as u64)?;
                for (key, item) in map.iter() {
                    open.push(key.value());
                    open.push(item?);
                }
            }
            _ => sum += 1,
        }
    }
    Ok(sum)
}

/// `no such overload: name(types)`.
pub(crate) fn no_overload(name: &str, args: &[Value<'_>]) -> Error {
    let types: Vec<String> = args.iter().map(|arg| arg.type_name().to_string()).collect();
    Error::NoSuchOverload(Some(format!("{name}({})", types.join(", ")).into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn function_declarations_parse() {
        let Overload { member, params, result } = overload("list(string).(string,map(A,B))optional(A)");
        assert!(member);
        assert_eq!(params[0], Type::list(Type::STRING));
        assert_eq!(params[2], Type::map(Type::Param(0), Type::Param(1)));
        assert_eq!(result, Type::optional(Type::Param(0)));
        let global = overload("(CIDR,IP)bool");
        assert!(!global.member);
        assert_eq!(global.params[0], Type::Opaque("net.CIDR"));
    }

    #[test]
    fn function_names_are_unique() {
        let table = table();
        assert_eq!(table.functions.len(), table.by_name.len());
    }
}
