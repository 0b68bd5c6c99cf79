//! Strategic merge patch: a merge patch that knows from the schema which lists are merged, and by which key, and that carries
//! directives: `$patch` (replace, delete), `$retainKeys`, `$deleteFromPrimitiveList/<field>`, `$setElementOrder/<field>`.

use super::Error;
use crate::schema::{Field, FieldType, Message};
use crate::{go, weight};
use serde_json::{Map, Value};
use std::collections::{HashMap, HashSet};

const DIRECTIVE: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";
const DELETE_FROM_LIST: &str = "$deleteFromPrimitiveList/";
const SET_ORDER: &str = "$setElementOrder/";

/// A patch list may name one item repeatedly, and each time the whole item is traversed; this bounds the total, in
/// bytes.
const MAX_REPEATED_BYTES: usize = 128 << 20;

type Members = Map<String, Value>;

/// The object with the patch merged in.
pub fn strategic_merge(message: &'static Message, original: &Value, patch: &Value) -> Result<Value, Error> {
    let (Value::Object(original), Value::Object(patch)) = (original, patch) else {
        return Err(Error::Malformed("a strategic merge patch must be an object".into()));
    };
    merge_object(Some(message), original.clone(), patch.clone(), &mut 0).map(Value::Object)
}

/// `message` is `None` inside maps and schemaless JSON. `repeated` counts towards [`MAX_REPEATED_BYTES`].
fn merge_object(
    message: Option<&'static Message>,
    mut original: Members,
    mut patch: Members,
    repeated: &mut usize,
) -> Result<Members, Error> {
    match patch.get(DIRECTIVE) {
        None => {}
        Some(directive) if directive == "replace" => return Ok(without_directives(patch)),
        Some(directive) if directive == "delete" => return Ok(Members::new()),
        Some(directive) => return Err(unknown_directive(directive, &patch)),
    }
    retain_keys(&mut original, &mut patch)?;
    merge_ordered_lists(message, &mut original, &mut patch, repeated)?;
    for (key, change) in patch {
        if let Some(list) = key.strip_prefix(DELETE_FROM_LIST) {
            delete_from_list(&mut original, list, change)?;
            continue;
        }
        let field = message.and_then(|message| message.field(&key));
        let merged = match (original.remove(&key), change) {
            (_, Value::Null) => continue,
            (_, change) if field.is_some_and(|field| field.merge.patch_replace) => clean(change),
            (Some(Value::Object(original)), Value::Object(change)) => Value::Object(merge_object(
                field.and_then(|field| field.ty.message()),
                original,
                change,
                repeated,
            )?),
            (Some(Value::Array(original)), Value::Array(change)) => {
                Value::Array(merge_list(field, original, change, repeated)?)
            }
            (_, change) => clean(change),
        };
        original.insert(key, merged);
    }
    Ok(original)
}

fn unknown_directive(directive: &Value, patch: &Members) -> Error {
    Error::Malformed(format!(
        "unknown patch type: {} in map: {}",
        go::plain(directive),
        go::plain(&Value::Object(patch.clone()))
    ))
}

fn no_merge_key(item: &Value, key: &str) -> Error {
    let item = go::plain(item);
    Error::Malformed(format!("map: {item} does not contain declared merge key: {key}"))
}

/// `$retainKeys`: drops the keys that are not listed. The patch may set only listed keys.
fn retain_keys(original: &mut Members, patch: &mut Members) -> Result<(), Error> {
    let Some(keys) = patch.remove(RETAIN_KEYS) else {
        return Ok(());
    };
    let malformed = || Error::Malformed("invalid patch format of retainKeys".into());
    let keys = keys.as_array().ok_or_else(malformed)?;
    let keys: HashSet<&str> = keys.iter().filter_map(Value::as_str).collect();
    let names = |key: &str| keys.contains(key);
    let is_directive = |key: &str| key.starts_with(DELETE_FROM_LIST) || key.starts_with(SET_ORDER);
    if patch
        .iter()
        .any(|(key, change)| !change.is_null() && !is_directive(key) && !names(key))
    {
        return Err(Error::Inapplicable(
            "patch content doesn't match retainKeys list".into(),
        ));
    }
    original.retain(|key, _| names(key));
    Ok(())
}

/// `$setElementOrder/<field>`: merges the list and sorts it in the given order. Unlisted items keep their relative
/// order.
fn merge_ordered_lists(
    message: Option<&'static Message>,
    original: &mut Members,
    patch: &mut Members,
    repeated: &mut usize,
) -> Result<(), Error> {
    let directives: Vec<String> = patch.keys().filter(|key| key.starts_with(SET_ORDER)).cloned().collect();
    for directive in directives {
        let malformed = || Error::Malformed("invalid patch format of setElementOrder list".into());
        let Some(Value::Array(order)) = patch.remove(&directive) else {
            return Err(malformed());
        };
        let key = &directive[SET_ORDER.len()..];
        let field = message.and_then(|message| message.field(key));
        let merge_key = field.and_then(|field| field.merge.patch_merge_key);
        let list = |value: Option<Value>| match value {
            None => Ok(None),
            Some(Value::Array(items)) => Ok(Some(items)),
            Some(_) => Err(malformed()),
        };
        let changes = match patch.remove(key) {
            // A list that is removed has no order.
            Some(Value::Null) => {
                original.remove(key);
                continue;
            }
            changes => list(changes)?,
        };
        let items = list(original.remove(key))?;
        check_order(changes.as_deref().unwrap_or_default(), &order, merge_key)?;
        let server_order = items.clone().unwrap_or_default();
        let merged = match (items, changes) {
            (None, None) => continue,
            (Some(items), None) => items,
            (None, Some(changes)) => clean_list(changes),
            (Some(items), Some(changes)) => merge_list(field, items, changes, repeated)?,
        };
        original.insert(
            key.to_string(),
            Value::Array(in_order(merged, &order, &server_order, merge_key)?),
        );
    }
    Ok(())
}

/// Checks that the patch lists its items in the order given by its directive.
fn check_order(changes: &[Value], order: &[Value], merge_key: Option<&str>) -> Result<(), Error> {
    if order.is_empty() {
        return Ok(());
    }
    let mut remaining = order.iter();
    for change in changes.iter().filter(|change| change.get(DIRECTIVE).is_none()) {
        if !remaining.any(|ordered_item| same_item(ordered_item, change, merge_key)) {
            let shown = |list: &[Value]| go::plain(&Value::from(list.to_vec()));
            return Err(Error::Malformed(format!(
                "The order in patch list:\n{}\n doesn't match $setElementOrder list:\n{}\n",
                shown(changes),
                shown(order)
            )));
        }
    }
    Ok(())
}

fn same_item(a: &Value, b: &Value, merge_key: Option<&str>) -> bool {
    identity(a, merge_key).is_some_and(|value| Some(value) == identity(b, merge_key))
}

/// The merge key value of an item, or the item itself.
fn identity<'v>(item: &'v Value, merge_key: Option<&str>) -> Option<&'v Value> {
    merge_key.map_or(Some(item), |key| item.get(key))
}

/// The first index of each item.
fn first_indexes<'v>(list: &'v [Value], merge_key: Option<&str>) -> HashMap<&'v Value, usize> {
    let all = list.iter().enumerate().rev();
    all.filter_map(|(index, item)| Some((identity(item, merge_key)?, index)))
        .collect()
}

fn delete_from_list(original: &mut Members, key: &str, deleted: Value) -> Result<(), Error> {
    let Value::Array(deleted) = deleted else {
        return Err(Error::Malformed("invalid patch format of primitive list".into()));
    };
    if let Some(Value::Array(items)) = original.get_mut(key) {
        let deleted: HashSet<Value> = deleted.into_iter().collect();
        items.retain(|item| !deleted.contains(item));
    }
    Ok(())
}

fn merge_list(
    field: Option<&'static Field>,
    original: Vec<Value>,
    patch: Vec<Value>,
    repeated: &mut usize,
) -> Result<Vec<Value>, Error> {
    let Some(field) = field.filter(|field| field.merge.patch_merge) else {
        return Ok(clean_list(patch));
    };
    match (field.ty, field.merge.patch_merge_key) {
        (FieldType::Message(message), Some(key)) => merge_list_of_objects(message, key, original, patch, repeated),
        (FieldType::Message(message), None) => Err(Error::Malformed(format!(
            "cannot merge lists without merge key for {}",
            message.short_name()
        ))),
        _ => {
            let mut seen = HashSet::new();
            let merged = original.iter().chain(&patch).filter(|item| seen.insert(*item));
            in_order(merged.cloned().collect(), &patch, &original, None)
        }
    }
}

fn merge_list_of_objects(
    message: &'static Message,
    key: &str,
    mut original: Vec<Value>,
    patch: Vec<Value>,
    repeated: &mut usize,
) -> Result<Vec<Value>, Error> {
    let (mut replaced, mut deleted) = (false, HashSet::new());
    let mut changes = Vec::with_capacity(patch.len());
    for item in patch {
        match item.get(DIRECTIVE).cloned() {
            None => changes.push(item),
            Some(Value::String(directive)) if directive == "delete" => {
                let value = item.get(key).ok_or_else(|| no_merge_key(&item, key))?;
                deleted.insert(value.clone());
            }
            Some(Value::String(directive)) if directive == "replace" => replaced = true,
            Some(Value::String(directive)) if directive == "merge" => {
                return Err(Error::Malformed(
                    "merging lists cannot yet be specified in the patch".into(),
                ));
            }
            Some(directive) => {
                return Err(unknown_directive(
                    &directive,
                    item.as_object().unwrap_or(&Members::new()),
                ));
            }
        }
    }
    if replaced {
        return Ok(clean_list(changes));
    }
    original.retain(|item| item.get(key).is_none_or(|value| !deleted.contains(value)));
    let mut merged = original.clone();
    let (mut indexes, mut seen) = (first_indexes(&original, Some(key)), HashSet::new());
    for change in &changes {
        let value = change.get(key).ok_or_else(|| no_merge_key(change, key))?;
        let index = *indexes.entry(value).or_insert(merged.len());
        if !seen.insert(index) {
            *repeated += merged.get(index).map_or(0, weight);
            if *repeated > MAX_REPEATED_BYTES {
                let why = format!("the patch names the item with {key} {value} too often for its size; name it once");
                return Err(Error::Malformed(why));
            }
        }
        match (merged.get_mut(index), change) {
            (Some(Value::Object(item)), Value::Object(change)) => {
                *item = merge_object(Some(message), std::mem::take(item), change.clone(), repeated)?;
            }
            _ => {
                let mut added = clean(change.clone());
                // Keep a null key, for validation to reject.
                added[key] = value.clone();
                merged.push(added);
            }
        }
    }
    in_order(merged, &changes, &original, Some(key))
}

/// Interleaves the patch's items (in patch order) with the rest (in server order). If the server has both of two items,
/// its order wins; otherwise the patch's item comes first.
fn in_order(
    merged: Vec<Value>,
    patch_order: &[Value],
    server_order: &[Value],
    merge_key: Option<&str>,
) -> Result<Vec<Value>, Error> {
    if let Some(key) = merge_key
        && let Some(item) = merged.iter().find(|item| item.get(key).is_none())
    {
        return Err(no_merge_key(item, key));
    }
    let (patch_order, server_order) = (
        &first_indexes(patch_order, merge_key),
        &first_indexes(server_order, merge_key),
    );
    let position = |order: &HashMap<&Value, usize>, item: &Value| order.get(identity(item, merge_key)?).copied();
    let (mut named, mut others): (Vec<Value>, Vec<Value>) = merged
        .into_iter()
        .partition(|item| position(patch_order, item).is_some());
    named.sort_by_cached_key(|item| position(patch_order, item));
    others.sort_by_cached_key(|item| position(server_order, item));
    let mut ordered = Vec::with_capacity(named.len() + others.len());
    let (mut named, mut others) = (named.into_iter().peekable(), others.into_iter().peekable());
    loop {
        let next = match (others.peek(), named.peek()) {
            (Some(other), Some(name)) => match (position(server_order, other), position(server_order, name)) {
                (Some(other), Some(name)) if other < name => others.next(),
                _ => named.next(),
            },
            (Some(_), None) => others.next(),
            (None, _) => named.next(),
        };
        match next {
            Some(item) => ordered.push(item),
            None => return Ok(ordered),
        }
    }
}

/// Strips nulls and directives from a newly added value, where they have no effect.
fn clean(value: Value) -> Value {
    match value {
        Value::Object(members) => Value::Object(without_directives(members)),
        Value::Array(items) => Value::Array(clean_list(items)),
        value => value,
    }
}

fn clean_list(items: Vec<Value>) -> Vec<Value> {
    items
        .into_iter()
        .filter(|item| item.get(DIRECTIVE).is_none_or(|name| name != "delete"))
        .map(clean)
        .collect()
}

fn without_directives(members: Members) -> Members {
    let is_directive = |key: &str| {
        key == DIRECTIVE || key == RETAIN_KEYS || key.starts_with(DELETE_FROM_LIST) || key.starts_with(SET_ORDER)
    };
    let kept = members
        .into_iter()
        .filter(|(key, value)| !value.is_null() && !is_directive(key));
    kept.map(|(key, value)| (key, clean(value))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema;
    use serde_json::json;

    fn pod(original: Value, patch: Value) -> Result<Value, Error> {
        let message = schema::for_kind("", "v1", "Pod").unwrap();
        let (original, patch) = (json!({ "spec": original }), json!({ "spec": patch }));
        strategic_merge(message, &original, &patch).map(|mut merged| merged["spec"].take())
    }

    #[test]
    fn merges_lists_by_their_keys() {
        let table = [
            // Containers merge by name; the patch's item comes first unless the server has both.
            (
                json!({"containers": [{"name": "a", "image": "1"}, {"name": "b"}]}),
                json!({"containers": [{"name": "b", "image": "2"}, {"name": "c"}]}),
                json!({"containers": [{"name": "a", "image": "1"}, {"name": "b", "image": "2"}, {"name": "c"}]}),
            ),
            // Ports by containerPort alone, although apply uses the protocol too.
            (
                json!({"containers": [{"name": "a", "ports": [{"containerPort": 80, "protocol": "TCP"}]}]}),
                json!({"containers": [{"name": "a", "ports": [{"containerPort": 80, "name": "web"}]}]}),
                json!({"containers": [{"name": "a", "ports": [{"containerPort": 80, "protocol": "TCP", "name": "web"}]}]}),
            ),
            // Atomic lists are replaced.
            (
                json!({"containers": [{"name": "a", "args": ["x"]}], "tolerations": [{"key": "a"}]}),
                json!({"containers": [{"name": "a", "args": ["y"]}], "tolerations": [{"key": "b"}]}),
                json!({"containers": [{"name": "a", "args": ["y"]}], "tolerations": [{"key": "b"}]}),
            ),
            // Maps are merged, null removes.
            (
                json!({"nodeSelector": {"a": "1", "b": "2"}, "hostname": "x"}),
                json!({"nodeSelector": {"b": null, "c": "3"}, "hostname": null}),
                json!({"nodeSelector": {"a": "1", "c": "3"}}),
            ),
            // Nulls in added values are dropped.
            (
                json!({}),
                json!({"securityContext": {"runAsUser": null, "runAsGroup": 1}}),
                json!({"securityContext": {"runAsGroup": 1}}),
            ),
        ];
        for (original, patch, expected) in table {
            assert_eq!(pod(original, patch.clone()), Ok(expected), "{patch}");
        }
    }

    #[test]
    fn follows_directives() {
        let volumes = json!({"volumes": [{"name": "v", "emptyDir": {}}, {"name": "w", "hostPath": {"path": "/"}}]});
        let table = [
            (
                volumes.clone(),
                json!({"volumes": [{"name": "v", "$patch": "delete"}]}),
                json!({"volumes": [{"name": "w", "hostPath": {"path": "/"}}]}),
            ),
            (
                volumes.clone(),
                json!({"volumes": [{"name": "x", "emptyDir": {}}, {"$patch": "replace"}]}),
                json!({"volumes": [{"name": "x", "emptyDir": {}}]}),
            ),
            (
                volumes.clone(),
                json!({"volumes": [{"name": "w", "$retainKeys": ["name", "emptyDir"], "emptyDir": {}}]}),
                json!({"volumes": [{"name": "v", "emptyDir": {}}, {"name": "w", "emptyDir": {}}]}),
            ),
            (
                volumes.clone(),
                json!({"$setElementOrder/volumes": [{"name": "w"}, {"name": "n"}, {"name": "v"}], "volumes": [{"name": "n", "emptyDir": {}}]}),
                json!({"volumes": [{"name": "w", "hostPath": {"path": "/"}}, {"name": "n", "emptyDir": {}}, {"name": "v", "emptyDir": {}}]}),
            ),
            (
                json!({"securityContext": {"runAsUser": 1}}),
                json!({"securityContext": {"$patch": "replace", "runAsGroup": 2}}),
                json!({"securityContext": {"runAsGroup": 2}}),
            ),
            (
                json!({"securityContext": {"runAsUser": 1}}),
                json!({"securityContext": {"$patch": "delete"}}),
                json!({"securityContext": {}}),
            ),
            (
                json!({"containers": [{"name": "a"}]}),
                json!({"containers": [{"name": "b", "$patch": "delete"}, {"name": "c", "env": [{"name": "x", "$patch": "delete"}]}]}),
                json!({"containers": [{"name": "c", "env": []}, {"name": "a"}]}),
            ),
        ];
        for (original, patch, expected) in table {
            assert_eq!(pod(original, patch.clone()), Ok(expected), "{patch}");
        }
    }

    #[test]
    fn merges_lists_of_scalars() {
        let message = schema::for_kind("", "v1", "Pod").unwrap();
        let table = [
            (json!({"finalizers": ["c"]}), json!(["a", "b", "c"])),
            (json!({"$deleteFromPrimitiveList/finalizers": ["a"]}), json!(["b"])),
            (json!({"$setElementOrder/finalizers": ["b", "a"]}), json!(["b", "a"])),
            (
                json!({"$deleteFromPrimitiveList/finalizers": ["a"], "$setElementOrder/finalizers": ["c", "b"], "finalizers": ["c"]}),
                json!(["c", "b"]),
            ),
        ];
        for (patch, expected) in table {
            let original = json!({"metadata": {"finalizers": ["a", "b"]}});
            let merged = strategic_merge(message, &original, &json!({"metadata": patch})).unwrap();
            let mut found: Vec<_> = merged["metadata"]["finalizers"].as_array().unwrap().clone();
            let mut expected: Vec<_> = expected.as_array().unwrap().clone();
            if !patch.as_object().unwrap().keys().any(|key| key.starts_with(SET_ORDER)) {
                found.sort_by_key(Value::to_string);
                expected.sort_by_key(Value::to_string);
            }
            assert_eq!(found, expected, "{patch}");
        }
    }

    /// `hostAliases` may repeat an address, and `kubectl apply` sends them that way.
    #[test]
    fn repeated_items_are_allowed_unless_large() {
        let aliases = |times| json!({"hostAliases": vec![json!({"ip": "a"}); times]});
        assert_eq!(pod(aliases(1), aliases(1_000)), Ok(aliases(1)));
        let large = json!({"hostAliases": [{"ip": "a", "hostnames": ["x".repeat(1 << 20)]}]});
        assert_eq!(pod(large.clone(), aliases(100)), Ok(large.clone()));
        let why = "the patch names the item with ip \"a\" too often for its size; name it once";
        assert_eq!(pod(large, aliases(1_000)), Err(Error::Malformed(why.into())));
    }

    #[test]
    fn invalid_patches_are_rejected() {
        for (patch, error) in [
            (
                json!({"containers": [{"image": "no name"}]}),
                Error::Malformed("map: map[image:no name] does not contain declared merge key: name".into()),
            ),
            (
                json!({"securityContext": {"$patch": "frob"}}),
                Error::Malformed("unknown patch type: frob in map: map[$patch:frob]".into()),
            ),
            (
                json!({"containers": [{"name": "a", "$patch": "merge"}]}),
                Error::Malformed("merging lists cannot yet be specified in the patch".into()),
            ),
            (
                json!({"volumes": [{"name": "v", "$retainKeys": ["name"], "emptyDir": {}}]}),
                Error::Inapplicable("patch content doesn't match retainKeys list".into()),
            ),
            (
                json!({"volumes": [{"name": "v", "$retainKeys": 1}]}),
                Error::Malformed("invalid patch format of retainKeys".into()),
            ),
            (
                json!({"$setElementOrder/volumes": [{"name": "a"}], "volumes": [{"name": "b"}]}),
                Error::Malformed(
                    "The order in patch list:\n[map[name:b]]\n doesn't match $setElementOrder list:\n[map[name:a]]\n"
                        .into(),
                ),
            ),
            (
                json!({"$setElementOrder/volumes": 1}),
                Error::Malformed("invalid patch format of setElementOrder list".into()),
            ),
            (
                json!({"$deleteFromPrimitiveList/volumes": 1}),
                Error::Malformed("invalid patch format of primitive list".into()),
            ),
        ] {
            let original = json!({"containers": [{"name": "a"}], "volumes": [{"name": "v"}], "securityContext": {}});
            assert_eq!(pod(original, patch), Err(error));
        }
    }
}
