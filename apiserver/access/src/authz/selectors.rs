//! Converts request selectors to and from the requirement lists used in authorization. An unparsable selector restricts
//! nothing, so only a parsed selector can make an authorizer allow more.

use serde_json::{Value, json};

fn requirement(key: &str, operator: &str, values: &[&str]) -> Value {
    match values {
        [] => json!({"key": key, "operator": operator}),
        values => json!({"key": key, "operator": operator, "values": values}),
    }
}

/// The requirements of a field selector.
pub(crate) fn field_requirements(text: &str) -> Vec<Value> {
    let selector = api::fields::Selector::parse(text).unwrap_or_default();
    let requirements = selector.requirements().iter();
    requirements
        .map(|r| requirement(&r.field, if r.equal { "In" } else { "NotIn" }, &[&r.value]))
        .collect()
}

/// The requirements of a label selector.
pub(crate) fn label_requirements(text: &str) -> Vec<Value> {
    if api::labels::Selector::parse(text).is_err() {
        return Vec::new();
    }
    terms(text).into_iter().filter_map(label_requirement).collect()
}

/// Splits a validated label selector at commas outside parentheses.
fn terms(text: &str) -> Vec<&str> {
    let (mut out, mut depth, mut start) = (Vec::new(), 0, 0);
    for (at, c) in text.char_indices() {
        match c {
            '(' => depth += 1,
            ')' => depth -= 1,
            ',' if depth == 0 => {
                out.push(text[start..at].trim());
                start = at + 1;
            }
            _ => {}
        }
    }
    out.push(text[start..].trim());
    out.retain(|term| !term.is_empty());
    out
}

fn label_requirement(term: &str) -> Option<Value> {
    if let Some((head, list)) = term.split_once('(') {
        let mut words = head.split_whitespace();
        let (key, operator) = (words.next()?, words.next()?);
        let mut values: Vec<&str> = list.trim_end_matches(')').split(',').map(str::trim).collect();
        values.sort_unstable();
        let operator = if operator == "in" { "In" } else { "NotIn" };
        return Some(requirement(key, operator, &values));
    }
    if let Some((key, value)) = term.split_once("!=") {
        return Some(requirement(key.trim(), "NotIn", &[value.trim()]));
    }
    if let Some((key, value)) = term.split_once('=') {
        return Some(requirement(key.trim(), "In", &[value.trim_start_matches('=').trim()]));
    }
    if term.contains(['<', '>']) {
        // Upstream has no such requirement in authorization.
        return None;
    }
    Some(match term.strip_prefix('!') {
        Some(key) => requirement(key.trim(), "DoesNotExist", &[]),
        None => requirement(term, "Exists", &[]),
    })
}

/// An access review's field selector as a string: the raw selector, or one built from the requirements that a request
/// can express.
pub(crate) fn field_text(selector: &Value) -> String {
    text(selector, |key, operator, values| match (operator, values) {
        ("In", [value]) => Some(format!("{key}={}", escape(value))),
        ("NotIn", [value]) => Some(format!("{key}!={}", escape(value))),
        _ => None,
    })
}

/// Like `field_text`, for a label selector.
pub(crate) fn label_text(selector: &Value) -> String {
    text(selector, |key, operator, values| match operator {
        "In" => Some(format!("{key} in ({})", values.join(","))),
        "NotIn" => Some(format!("{key} notin ({})", values.join(","))),
        "Exists" => Some(key.to_owned()),
        "DoesNotExist" => Some(format!("!{key}")),
        _ => None,
    })
}

/// Upstream's evaluation error for the parts of a review's selectors that were ignored.
pub(crate) fn ignored(resource: &Value) -> Option<String> {
    let kinds: [(&str, fn(&Value) -> String, fn(&str) -> bool); 2] = [
        ("fieldSelector", field_text, |text| {
            api::fields::Selector::parse(text).is_ok()
        }),
        ("labelSelector", label_text, |text| {
            api::labels::Selector::parse(text).is_ok()
        }),
    ];
    let faults = kinds.into_iter().filter_map(|(name, as_text, is_readable)| {
        let selector = &resource[name];
        let all = selector["requirements"].as_array().map_or(&[][..], Vec::as_slice);
        let is_unknown = |one: &&Value| as_text(&json!({"requirements": [one]})).is_empty();
        let how = match all.iter().filter(is_unknown).count() {
            0 if selector["rawSelector"].as_str().is_none_or(is_readable) => return None,
            count if count == all.len() => "",
            _ => "partially ",
        };
        Some(format!(
            "spec.resourceAttributes.{name} {how}ignored due to parse error"
        ))
    });
    Some(faults.collect::<Vec<_>>().join("; ")).filter(|text| !text.is_empty())
}

fn escape(value: &str) -> String {
    value.replace('\\', "\\\\").replace(',', "\\,").replace('=', "\\=")
}

fn text(selector: &Value, term: impl Fn(&str, &str, &[&str]) -> Option<String>) -> String {
    let raw = selector["rawSelector"].as_str().unwrap_or_default();
    if !raw.is_empty() {
        return raw.to_owned();
    }
    let requirements = selector["requirements"].as_array().into_iter().flatten();
    let terms = requirements.filter_map(|requirement| {
        let values = requirement["values"].as_array().into_iter().flatten();
        let values: Vec<&str> = values.filter_map(Value::as_str).collect();
        term(requirement["key"].as_str()?, requirement["operator"].as_str()?, &values)
    });
    terms.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_selectors_are_reported() {
        let of = |selector: Value| ignored(&json!({"fieldSelector": selector}));
        let message = |how: &str| {
            Some(format!(
                "spec.resourceAttributes.fieldSelector {how}ignored due to parse error"
            ))
        };
        let (supported, unknown) = (requirement("a", "In", &["b"]), requirement("a", "Exists", &[]));
        assert_eq!(of(json!({"rawSelector": "a=b"})), None);
        assert_eq!(of(json!({"rawSelector": "a/b"})), message(""));
        assert_eq!(of(json!({"requirements": [supported, unknown]})), message("partially "));
    }

    #[test]
    fn selectors_round_trip() {
        for text in ["a in (b,c)", "a notin (x)", "a", "!a"] {
            let selector = json!({"requirements": label_requirements(text)});
            assert_eq!(label_text(&selector), text);
        }
        assert_eq!(
            label_requirements("a=b, c!=d"),
            [requirement("a", "In", &["b"]), requirement("c", "NotIn", &["d"])]
        );
        assert_eq!(label_requirements("not a ( selector"), Vec::<Value>::new());
        for text in ["spec.nodeName=n", "a!=b\\,c"] {
            assert_eq!(field_text(&json!({"requirements": field_requirements(text)})), text);
        }
        assert_eq!(field_text(&json!({"rawSelector": "a=b"})), "a=b");
    }
}
