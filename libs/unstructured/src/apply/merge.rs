//! Merges a configuration into an object.

use super::Error;
use super::set;
use super::tree::{Item, SchemaNode, items, list, parts, rebuilt};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// Merges the configuration into the live object.
pub(super) fn merge(
    node: SchemaNode<'_>,
    live: Option<&Value>,
    config: Option<&Value>,
) -> Result<Option<Value>, Error> {
    if config.is_none() {
        return Ok(live.cloned());
    }
    if node.is_list() {
        return merge_lists(node, live, config);
    }
    let both = (!node.is_leaf())
        .then(|| Some((parts(live)?, parts(config)?)))
        .flatten();
    let Some((old, new)) = both.filter(|(old, new)| old.is_some() || new.is_some()) else {
        return Ok(config.or(live).cloned());
    };
    let mut merged = Map::new();
    for (key, value) in old.into_iter().flatten() {
        let change = new.and_then(|new| new.get(key));
        merged.extend(merge(node.child(key), Some(value), change)?.map(|value| (key.clone(), value)));
    }
    for (key, value) in new.into_iter().flatten() {
        if old.is_none_or(|old| !old.contains_key(key)) {
            merged.extend(merge(node.child(key), None, Some(value))?.map(|value| (key.clone(), value)));
        }
    }
    Ok((!merged.is_empty()).then_some(Value::Object(merged)))
}

fn merge_lists(node: SchemaNode<'_>, live: Option<&Value>, config: Option<&Value>) -> Result<Option<Value>, Error> {
    let (Some(old), Some(new)) = (list(live), list(config)) else {
        return Ok(config.or(live).cloned());
    };
    if old.is_empty() && new.is_empty() {
        return Ok(config.or(live).cloned());
    }
    let (old, new) = (items(node, old)?, items(node, new)?);
    let mut merged = Vec::with_capacity(old.len().max(new.len()));
    for (live, config) in pairs(&old, &new)? {
        let Some((step, node, _)) = live.or(config) else {
            continue;
        };
        let value = merge(*node, live.map(|item| item.2), config.map(|item| item.2))?;
        merged.extend(value.map(|value| (step.clone(), value)));
    }
    Ok(rebuilt(node, merged))
}

/// A live list item and the corresponding configuration item.
type Pair<'i, 's, 'v> = (Option<&'i Item<'s, 'v>>, Option<&'i Item<'s, 'v>>);

/// Pairs the items of both lists in merged order. Items named by the configuration follow its order; other live items
/// are placed as early as they were in the live list.
fn pairs<'i, 's, 'v>(old: &'i [Item<'s, 'v>], new: &'i [Item<'s, 'v>]) -> Result<Vec<Pair<'i, 's, 'v>>, Error> {
    // Live items with duplicate keys are replaced by the applied one.
    let mut live: BTreeMap<&str, Option<&Item<'_, '_>>> = BTreeMap::new();
    for item in old {
        live.entry(&item.0)
            .and_modify(|existing| *existing = None)
            .or_insert(Some(item));
    }
    let mut applied: BTreeMap<&str, bool> = BTreeMap::new();
    for (step, _, _) in new {
        if applied.insert(step, false).is_some() {
            let why = format!("duplicate entries for key {}", set::format_step(step));
            return Err(Error::Malformed(why));
        }
    }
    let mut shared = new
        .iter()
        .map(|item| item.0.as_str())
        .filter(|step| live.contains_key(step))
        .peekable();
    let (mut olds, mut new_items) = (old.iter().peekable(), new.iter().peekable());
    let mut pairs = Vec::with_capacity(old.len().max(new.len()));
    loop {
        let (before, after) = (olds.peek().copied(), new_items.peek().copied());
        if let Some(item) = before {
            let is_done = applied.get(item.0.as_str()).copied();
            let meets = after.is_some_and(|after| after.0 == item.0);
            // An item named by the configuration is deferred to its position there.
            let waits = after.is_some() && shared.peek().is_some_and(|next| *next != item.0);
            match is_done {
                None => {
                    pairs.push((Some(item), None));
                    olds.next();
                    continue;
                }
                Some(_) if !meets && waits => {
                    olds.next();
                    continue;
                }
                Some(is_done) if is_done || meets => {
                    olds.next();
                }
                Some(_) => {}
            }
        }
        let Some(item) = after else {
            match before {
                Some(_) => continue,
                None => return Ok(pairs),
            }
        };
        new_items.next();
        applied.insert(&item.0, true);
        pairs.push((live.get(item.0.as_str()).copied().flatten(), Some(item)));
        if shared.peek() == Some(&item.0.as_str()) {
            shared.next();
        }
    }
}

/// Collects the paths where a configuration sets an atomic list, map or struct.
pub(super) fn atomics(node: SchemaNode<'_>, config: &Value, path: &str, found: &mut Vec<String>) -> Result<(), Error> {
    match config {
        Value::Object(members) if !members.is_empty() && !node.is_leaf() && !node.is_list() => {
            for (key, value) in members {
                atomics(node.child(key), value, &format!("{path}.{key}"), found)?;
            }
        }
        Value::Array(list) if !list.is_empty() && node.is_list() => {
            for (step, node, value) in items(node, list)? {
                atomics(node, value, &format!("{path}[{}]", step.get(2..).unwrap_or("")), found)?;
            }
        }
        Value::Array(list) if !list.is_empty() => found.push(path.to_string()),
        Value::Object(members) if !members.is_empty() => found.push(path.to_string()),
        _ => {}
    }
    Ok(())
}
