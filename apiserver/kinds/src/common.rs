//! Rules that many kinds share: selectors, labels, annotations, references, quantities, conditions, and the cells of their tables.

use api::names;
use api::quantity::Quantity;
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, list, text};

/// Validates the keys and values of a label map.
pub(crate) fn labels(field: &FieldCursor<'_>, errors: &mut ErrorList) {
    for (key, entry) in field.entries() {
        for message in names::qualified_name(key) {
            let key_value = json!(key);
            field.with_value(&key_value).invalid(errors, message);
        }
        let value = entry.str();
        for message in names::label_value(value) {
            field.with_value(entry.value).invalid(errors, message);
        }
    }
}

/// Validates a `metav1.LabelSelector`.
pub(crate) fn label_selector(field: &FieldCursor<'_>, errors: &mut ErrorList) {
    labels(&field.get("matchLabels"), errors);
    for requirement in field.get("matchExpressions").items() {
        let values = requirement.get("values");
        match requirement.get("operator").str() {
            "In" | "NotIn" if values.is_empty() => {
                values.required(errors, "must be specified when `operator` is 'In' or 'NotIn'")
            }
            "Exists" | "DoesNotExist" if !values.is_empty() => values.forbidden(
                errors,
                "may not be specified when `operator` is 'Exists' or 'DoesNotExist'",
            ),
            "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
            _ => requirement
                .get("operator")
                .invalid(errors, "not a valid selector operator"),
        }
        let key = requirement.get("key");
        key.invalid_all(errors, names::qualified_name(key.str()));
        for value in values.items() {
            value.invalid_all(errors, names::label_value(value.str()));
        }
    }
}

/// Whether a LabelSelector (an object) matches a label map. An invalid selector matches nothing.
pub(crate) fn selector_matches(selector: &Value, labels: &Value) -> bool {
    let label = |key: &str| labels.get(key).and_then(Value::as_str);
    let equal = |(key, value): (&String, &Value)| label(key) == value.as_str() && value.is_string();
    let expression = |e: &Value| {
        let key = text(e, "/key");
        let contains = || label(key).is_some_and(|v| list(e, "/values").iter().any(|x| x.as_str() == Some(v)));
        match text(e, "/operator") {
            "In" => contains(),
            "NotIn" => !contains(),
            "Exists" => label(key).is_some(),
            "DoesNotExist" => label(key).is_none(),
            _ => false,
        }
    };
    selector
        .get("matchLabels")
        .and_then(Value::as_object)
        .is_none_or(|map| map.iter().all(equal))
        && list(selector, "/matchExpressions").iter().all(expression)
}

/// Validates a name like `example.com/path`, as used for controllers.
pub(crate) fn domain_prefixed_path(field: &FieldCursor<'_>, errors: &mut ErrorList) {
    let text = field.str();
    if text.is_empty() {
        return field.required(errors, "");
    }
    let Some((host, path)) = text
        .split_once('/')
        .filter(|(host, path)| !host.is_empty() && !path.is_empty())
    else {
        return field.invalid(errors, "must be a domain-prefixed path (such as \"acme.io/foo\")");
    };
    for detail in names::dns1123_subdomain(host) {
        field.invalid_as(errors, host, detail);
    }
    let letter = |b: u8| b.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:".contains(&b);
    if !path.bytes().all(letter) {
        field.invalid_as(
            errors,
            path,
            "Invalid path (regex used for validation is '[A-Za-z0-9/\\-._~%!$&'()*+,;=:]+')",
        );
    }
}

/// Validates status conditions in their standard form.
pub(crate) fn conditions(list: &FieldCursor<'_>, errors: &mut ErrorList) {
    const REASON: usize = 1 << 10;
    const MESSAGE: usize = 32 << 10;
    const FORM: &str = "a condition reason must start with alphabetic character, optionally followed by a string of alphanumeric characters or '_,:', and must end with an alphanumeric character or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName',  or 'ReasonA,ReasonB',  or 'ReasonA:ReasonB', regex used for validation is '[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?')";
    list.no_duplicate_keys(errors, "type");
    for condition in list.items() {
        let kind = condition.get("type");
        if kind.is_empty() {
            kind.required(errors, "is required");
        } else {
            kind.check(errors, names::qualified_name);
        }
        condition.get("status").one_of(errors, &["False", "True", "Unknown"]);
        let generation = condition.get("observedGeneration");
        if generation.number() < 0 {
            generation.invalid(errors, "must be greater than or equal to zero");
        }
        condition.require(errors, &["lastTransitionTime"]);
        let reason = condition.get("reason");
        let message = condition.get("message");
        let bytes = reason.str().as_bytes();
        let is_valid = bytes.iter().all(|b| b.is_ascii_alphanumeric() || b"_,:".contains(b))
            && bytes.first().is_some_and(u8::is_ascii_alphabetic)
            && bytes.last().is_some_and(|b| b.is_ascii_alphanumeric() || *b == b'_');
        if bytes.is_empty() {
            reason.required(errors, "");
        } else if !is_valid {
            reason.invalid(errors, FORM);
        }
        for (field, limit) in [(reason, REASON), (message, MESSAGE)] {
            if field.str().len() > limit {
                field.too_long(errors, limit);
            }
        }
    }
}

/// Validates a non-negative quantity.
pub(crate) fn quantity(field: &FieldCursor<'_>, errors: &mut ErrorList) -> Option<Quantity> {
    let parsed = parse_quantity(field.value)?;
    if parsed < Quantity::milli(0) {
        field.invalid(errors, "must be greater than or equal to 0");
    }
    Some(parsed)
}

/// Reads a quantity from text or a number.
pub fn parse_quantity(value: &Value) -> Option<Quantity> {
    match value {
        Value::String(s) => s.parse().ok(),
        Value::Number(n) => n.to_string().parse().ok(),
        _ => None,
    }
}

/// `a=1,b=2`, or `<none>`.
pub(crate) fn format_labels(map: Option<&Value>) -> String {
    let entries = map.and_then(Value::as_object);
    let pairs: Vec<String> = entries
        .into_iter()
        .flatten()
        .map(|(k, v)| format!("{k}={}", v.as_str().unwrap_or_default()))
        .collect();
    if pairs.is_empty() {
        "<none>".to_owned()
    } else {
        pairs.join(",")
    }
}

/// A LabelSelector as `kubectl get -o wide` prints it.
pub(crate) fn format_selector(selector: Option<&Value>) -> String {
    let Some(selector) = selector.filter(|s| s.is_object()) else {
        return "<none>".to_owned();
    };
    let mut parts: Vec<(String, String)> = Vec::new();
    for (k, v) in selector
        .get("matchLabels")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
    {
        parts.push((k.clone(), format!("{k}={}", v.as_str().unwrap_or_default())));
    }
    for e in list(selector, "/matchExpressions") {
        let key = text(e, "/key");
        let mut values: Vec<&str> = list(e, "/values").iter().filter_map(Value::as_str).collect();
        values.sort_unstable();
        let shown = match text(e, "/operator") {
            "In" => format!("{key} in ({})", values.join(",")),
            "NotIn" => format!("{key} notin ({})", values.join(",")),
            "Exists" => key.to_owned(),
            _ => format!("!{key}"),
        };
        parts.push((key.to_owned(), shown));
    }
    parts.sort_by(|one, other| one.0.cmp(&other.0));
    let shown: Vec<String> = parts.into_iter().map(|(_, s)| s).collect();
    if shown.is_empty() {
        "<none>".to_owned()
    } else {
        shown.join(",")
    }
}

/// Names and images of a pod template's containers, comma-separated: the two wide columns of every workload.
pub(crate) fn containers_and_images(template_spec: Option<&Value>) -> [Value; 2] {
    let containers = template_spec
        .and_then(|s| s.get("containers"))
        .and_then(Value::as_array);
    let join = |field: &str| {
        let items: Vec<&str> = containers
            .into_iter()
            .flatten()
            .map(|c| c.get(field).and_then(Value::as_str).unwrap_or_default())
            .collect();
        json!(items.join(","))
    };
    [join("name"), join("image")]
}

/// The condition of that type in `status.conditions`.
pub fn condition<'a>(object: &'a Value, kind: &str) -> Option<&'a Value> {
    list(object, "/status/conditions")
        .iter()
        .find(|c| text(c, "/type") == kind)
}

/// Addresses or names in `status.loadBalancer`, each once, sorted.
pub(crate) fn load_balancer_addresses(object: &Value) -> String {
    let entries = list(object, "/status/loadBalancer/ingress").iter();
    let shown = entries.map(|entry| match text(entry, "/ip") {
        "" => text(entry, "/hostname"),
        ip => ip,
    });
    let all: std::collections::BTreeSet<&str> = shown.filter(|text| !text.is_empty()).collect();
    all.into_iter().collect::<Vec<_>>().join(",")
}

/// The text, or `<none>` if it is empty.
pub(crate) fn or_none(text: &str) -> &str {
    if text.is_empty() { "<none>" } else { text }
}

/// An int-or-string as text.
pub(crate) fn int_or_string(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors() {
        let selector = json!({"matchLabels": {"app": "web"}, "matchExpressions": [
            {"key": "tier", "operator": "In", "values": ["b", "a"]}, {"key": "x", "operator": "DoesNotExist"}]});
        assert!(selector_matches(&selector, &json!({"app": "web", "tier": "a"})));
        assert!(!selector_matches(&selector, &json!({"app": "web", "tier": "c"})));
        assert!(!selector_matches(
            &selector,
            &json!({"app": "web", "tier": "a", "x": ""})
        ));
        assert_eq!(format_selector(Some(&selector)), "app=web,tier in (a,b),!x");
        let twice = json!({"matchLabels": {"a": "b"}, "matchExpressions": [{"key": "a", "operator": "Exists"}]});
        assert_eq!(format_selector(Some(&twice)), "a=b,a");
        assert_eq!(format_selector(Some(&json!({}))), "<none>");
        assert_eq!(format_labels(Some(&json!({"b": "2", "a": "1"}))), "a=1,b=2");
    }
}
