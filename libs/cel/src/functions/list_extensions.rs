//! The functions of CEL's list extension, each of which builds a new list.

use std::cmp::Ordering;
use std::mem::discriminant;

use super::standard::items;
use super::{Cost, Function, f};
use crate::compare::{equal, order};
use crate::error::Error;
use crate::fuel::Fuel;
use crate::value::{List, Value};

type Result<'a> = std::result::Result<Value<'a>, Error>;

/// The function that the `sortBy` macro calls. Source text cannot name it.
pub(crate) const SORT_BY_KEYS: &str = "@sortByAssociatedKeys";
const MAX_RANGE_LENGTH: i64 = 1_000_000;

pub(super) const FUNCTIONS: &[Function] = &[
    f("slice", slice, Cost::NewList, "list(A).(int,int)list(A)"),
    f(
        "flatten",
        flatten,
        Cost::NewList,
        "list(list(A)).()list(A)|list(dyn).(int)list(dyn)",
    ),
    f("lists.range", range, Cost::NewList, "(int)list(int)"),
    f("distinct", distinct, Cost::NewList, "list(A).()list(A)"),
    f(
        "sort",
        sort,
        Cost::NewList,
        "list(int).()list(int)|list(uint).()list(uint)|list(double).()list(double)|list(bool).()list(bool)|\
         list(duration).()list(duration)|list(timestamp).()list(timestamp)|list(string).()list(string)|\
         list(bytes).()list(bytes)",
    ),
    f(
        SORT_BY_KEYS,
        sort,
        Cost::NewList,
        "list(A).(list(int))list(A)|list(A).(list(uint))list(A)|list(A).(list(double))list(A)|\
         list(A).(list(bool))list(A)|list(A).(list(duration))list(A)|list(A).(list(timestamp))list(A)|\
         list(A).(list(string))list(A)|list(A).(list(bytes))list(A)",
    ),
];

fn slice<'a>(args: &[Value<'a>], fuel: &mut Fuel<'_>) -> Result<'a> {
    let [Value::List(list), Value::Int(start), Value::Int(end)] = args else {
        return Err(Error::no_such_overload());
    };
    let invalid = |reason: &str| Err(Error::value(format!("cannot slice({start}, {end}), {reason}")));
    let (Ok(start), Ok(end)) = (usize::try_from(*start), usize::try_from(*end)) else {
        return invalid("negative indexes not supported");
    };
    if start > end {
        return invalid("start index must be less than or equal to end index");
    }
    if end > list.len() {
        return invalid(&format!("list is length {}", list.len()));
    }
    fuel.charge((end - start) as u64)?;
    let selected = (start..end).filter_map(|index| list.get(index));
    Value::list(selected.collect::<std::result::Result<_, _>>()?, fuel)
}

fn flatten<'a>(args: &[Value<'a>], fuel: &mut Fuel<'_>) -> Result<'a> {
    let (list, levels) = match args {
        [Value::List(list)] => (list, 1),
        [Value::List(list), Value::Int(levels)] => (list, *levels),
        _ => return Err(Error::no_such_overload()),
    };
    let levels = u64::try_from(levels).map_err(|_| Error::value("level must be non-negative"))?;
    fuel.charge(levels.saturating_mul(list.len() as u64))?;
    let mut flat = items(list, fuel)?;
    for _ in 0..levels {
        if !flat.iter().any(|item| matches!(item, Value::List(_))) {
            break;
        }
        fuel.work(flat.len() as u64)?;
        for item in std::mem::take(&mut flat) {
            match item {
                Value::List(inner) => flat.extend(items(&inner, fuel)?),
                other => flat.push(other),
            }
        }
    }
    Value::list(flat, fuel)
}

fn range<'a>(args: &[Value<'a>], fuel: &mut Fuel<'_>) -> Result<'a> {
    let &[Value::Int(length)] = args else {
        return Err(Error::no_such_overload());
    };
    if length < 0 {
        return Err(Error::value(format!(
            "lists.range: size must be non-negative, got {length}"
        )));
    }
    if length > MAX_RANGE_LENGTH {
        return Err(Error::value(format!(
            "lists.range: size {length} exceeds maximum allowed ({MAX_RANGE_LENGTH})"
        )));
    }
    fuel.charge(length.unsigned_abs())?;
    Value::list((0..length).map(Value::Int).collect(), fuel)
}

pub(super) fn reverse<'a>(list: &List<'a>, fuel: &mut Fuel<'_>) -> Result<'a> {
    fuel.charge(list.len() as u64)?;
    let mut reversed = items(list, fuel)?;
    reversed.reverse();
    Value::list(reversed, fuel)
}

/// Upstream charges for comparing every pair. That limits a list to about 700 items, so quadratic algorithms will do.
fn charge_for_pairs(items: &[Value<'_>], fuel: &mut Fuel<'_>) -> std::result::Result<(), Error> {
    let pairs = (items.len() as u64).pow(2);
    match items.first() {
        Some(Value::String(_) | Value::Bytes(_)) => fuel.charge(2 * pairs + pairs / 10),
        _ => fuel.charge(2 * pairs),
    }
}

fn distinct<'a>(args: &[Value<'a>], fuel: &mut Fuel<'_>) -> Result<'a> {
    let [Value::List(list)] = args else {
        return Err(Error::no_such_overload());
    };
    let all = items(list, fuel)?;
    charge_for_pairs(&all, fuel)?;
    let mut unique = Vec::new();
    'items: for item in all {
        for earlier in &unique {
            if equal(&item, earlier, fuel)? {
                continue 'items;
            }
        }
        unique.push(item);
    }
    Value::list(unique, fuel)
}

/// Sorts the first argument by the keys in the last. It is an insertion sort, because a comparison can run out of fuel,
/// and the standard library's sort may panic on NaN.
fn sort<'a>(args: &[Value<'a>], fuel: &mut Fuel<'_>) -> Result<'a> {
    let (Some(Value::List(list)), Some(Value::List(keys))) = (args.first(), args.last()) else {
        return Err(Error::no_such_overload());
    };
    let keys = items(keys, fuel)?;
    charge_for_pairs(&keys, fuel)?;
    if let Some(first) = keys.first() {
        if !matches!(first, Value::Double(_)) && order(first, first, fuel)?.is_none() {
            return Err(Error::value("list elements must be comparable"));
        }
        if keys.iter().any(|key| discriminant(key) != discriminant(first)) {
            return Err(Error::value("list elements must have the same type"));
        }
    }
    let mut sorted: Vec<(Value<'a>, Value<'a>)> = Vec::with_capacity(keys.len());
    for (key, item) in keys.into_iter().zip(list.iter()) {
        let mut position = sorted.len();
        while position > 0 && order(&key, &sorted[position - 1].0, fuel)? == Some(Ordering::Less) {
            position -= 1;
        }
        sorted.insert(position, (key, item?));
    }
    Value::list(sorted.into_iter().map(|(_, item)| item).collect(), fuel)
}
