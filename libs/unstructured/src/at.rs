//! [`At`]: fast JSON pointer lookup.

use std::borrow::Cow;

use serde_json::Value;

/// Like [`Value::pointer`], but without its two string allocations per step, which are too costly for lookups done
/// dozens of times per request.
pub trait At {
    fn at(&self, pointer: &str) -> Option<&Value>;

    fn at_mut(&mut self, pointer: &str) -> Option<&mut Value>;
}

impl At for Value {
    fn at(&self, pointer: &str) -> Option<&Value> {
        steps(pointer)?.try_fold(self, |value, step| match value {
            Value::Object(members) => members.get(&*key(step)),
            Value::Array(items) => items.get(index(step)?),
            _ => None,
        })
    }

    fn at_mut(&mut self, pointer: &str) -> Option<&mut Value> {
        steps(pointer)?.try_fold(self, |value, step| match value {
            Value::Object(members) => members.get_mut(&*key(step)),
            Value::Array(items) => items.get_mut(index(step)?),
            _ => None,
        })
    }
}

fn steps(pointer: &str) -> Option<impl Iterator<Item = &str>> {
    let is_one = pointer.is_empty() || pointer.starts_with('/');
    // Steps are too short to amortize the setup of `split` and `contains`.
    let mut rest = pointer;
    is_one.then_some(std::iter::from_fn(move || {
        let path = rest.strip_prefix('/')?;
        let step;
        (step, rest) = path.split_at(path.bytes().position(|byte| byte == b'/').unwrap_or(path.len()));
        Some(step)
    }))
}

fn key(step: &str) -> Cow<'_, str> {
    match step.bytes().any(|byte| byte == b'~') {
        true => step.replace("~1", "/").replace("~0", "~").into(),
        false => step.into(),
    }
}

/// Parses an index, which must have no sign or leading zeros.
fn index(step: &str) -> Option<usize> {
    let is_plain = !step.starts_with('+') && (step == "0" || !step.starts_with('0'));
    step.parse().ok().filter(|_| is_plain)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    proptest! {
        /// Uses serde_json as the reference implementation of the standard lookup.
        #[test]
        #[expect(clippy::disallowed_methods, reason = "what it is compared with")]
        fn matches_serde_json_pointer(steps in prop::collection::vec("(a|b/|/|~1|~0|~01|0|1|01|\\+1|-|é){0,2}", 0..4)) {
            let mut value = json!({
                "a": [1, {"a": "x", "é": [[2]]}], "b": {"": 3, "/": {"a": 4}}, "~1": 5, "~": 6, "01": 7, "": {"a": 8, "0": 9},
            });
            let pointer = steps.join("/");
            let expected = value.pointer(&pointer).cloned();
            prop_assert_eq!(value.at(&pointer), expected.as_ref());
            prop_assert_eq!(value.at_mut(&pointer).cloned(), expected);
        }
    }
}
