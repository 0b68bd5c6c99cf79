//! Compares two responses, after masking what cannot be equal: resource versions, UIDs, current times, and allocated addresses and ports.
//!
//! For a rejected request, it compares the code, the reason, and the set of causes by field and reason.

use std::collections::BTreeMap;

use integration_tests::upstream::RestResponse;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Map, Value, json};

use crate::diff::{Difference, Location, Path, Side, differences};

/// The leaf that lists the managers of a field. See [`index_managed_fields`].
pub const MANAGERS: &str = "@managers";

/// How much of two refusals is compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusals {
    /// The code, the reason, and the field and reason of each cause.
    Causes,
    /// Also the messages, the details and the warnings.
    Messages,
}

/// A response as it is compared.
#[derive(Debug, Clone)]
pub struct Normalized {
    pub code: u16,
    /// The content type, the warnings and the body without its causes.
    pub content: Value,
    /// The messages of the causes, by field and reason.
    causes: BTreeMap<(String, String), Value>,
}

impl Normalized {
    pub fn new(reply: &RestResponse) -> Self {
        // A watch has one event per line.
        let events = || {
            let stream = serde_json::Deserializer::from_slice(&reply.body).into_iter::<Value>();
            stream.collect::<Result<Value, _>>()
        };
        let mut body = match reply.json() {
            Value::Null if !reply.body.is_empty() => {
                events().unwrap_or_else(|_| masked_lines(&String::from_utf8_lossy(&reply.body)).into())
            }
            body => body,
        };
        normalize(&mut body);
        let causes = match body["kind"] == "Status" {
            true => take_causes(&mut body),
            false => BTreeMap::new(),
        };
        let kind = reply.headers.get("content-type").and_then(|value| value.to_str().ok());
        let mut warnings = reply.warnings();
        // Deprecations come first, then unknown fields. Within each group upstream's order is that of a Go map.
        let group = |text: &String| (text.contains(" is deprecated in v1."), text.contains(" field \\\""));
        let groups = warnings.chunk_by_mut(|one, next| group(one) == group(next));
        groups.for_each(<[String]>::sort);
        let warnings = Vec::from_iter(warnings.iter().map(|header| warning(&masked(header))));
        Self {
            code: reply.status,
            content: json!({"type": kind, "warnings": warnings, "body": body}),
            causes,
        }
    }

    /// The form that is recorded.
    pub fn to_json(&self) -> Value {
        json!([self.code, self.content, Vec::from_iter(&self.causes)])
    }

    pub fn from_json(recorded: Value) -> Self {
        let (code, content, causes): (_, _, Vec<_>) = serde_json::from_value(recorded).expect("a recorded response");
        Self {
            code,
            content,
            causes: BTreeMap::from_iter(causes),
        }
    }

    fn summary(&self) -> Value {
        json!([self.content["body"]["message"], Vec::from_iter(&self.causes)])
    }
}

/// A `Warning` header, named after the field that it starts with.
fn warning(header: &str) -> Value {
    let text = header.strip_prefix("299 - \"").unwrap_or(header);
    json!({"name": text.split(": ").next(), "header": header})
}

/// All differences between our response and upstream's.
pub fn compare([ours, theirs]: &[Normalized; 2], refusals: Refusals) -> Vec<Difference> {
    let whole = |location| {
        vec![Difference {
            location,
            ours: ours.summary(),
            theirs: theirs.summary(),
        }]
    };
    if ours.code >= 500 {
        return whole(Location::ServerError);
    }
    let mut found = Vec::new();
    for (side, own, other) in [(Side::Ours, ours, theirs), (Side::Upstream, theirs, ours)] {
        for ((field, reason), messages) in own.causes.iter().filter(|(key, _)| !other.causes.contains_key(key)) {
            let location = Location::Cause(side, Path::parse(field), reason.clone());
            found.push(Difference::one_sided(side, location, messages.clone()));
        }
    }
    if ours.code != theirs.code {
        // An object and a refusal have nothing else to compare: the causes are why only one server refused.
        let is_explained = !found.is_empty() && ours.code.min(theirs.code) < 300 && theirs.code < 500;
        return if is_explained {
            found
        } else {
            whole(Location::Code(ours.code, theirs.code))
        };
    }
    if ours.code >= 400 && refusals == Refusals::Causes {
        let [ours, theirs] = [ours, theirs].map(|response| &response.content["body"]["reason"]);
        found.extend(differences(&Path::parse("body.reason"), ours, theirs));
        return found;
    }
    for (key @ (field, reason), messages) in &ours.causes {
        let path = Path::parse("body.details.causes").element(format!("{field} {reason}"));
        let other = theirs.causes.get(key).unwrap_or(messages);
        found.extend(differences(&path.field("message"), messages, other));
    }
    found.extend(differences(&Path::default(), &ours.content, &theirs.content));
    found
}

/// Removes the causes from a Status and returns them as a set: upstream's order is random, and it reports some twice.
fn take_causes(status: &mut Value) -> BTreeMap<(String, String), Value> {
    let message = status["message"].as_str().unwrap_or_default().to_owned();
    let details = status.get_mut("details").and_then(Value::as_object_mut);
    let Some(Value::Array(causes)) = details.and_then(|details| details.remove("causes")) else {
        // Of several fields with a wrong type, either may be named.
        if let Some((head, _)) = message.split_once(" cannot be handled as a ") {
            status["message"] = head.into();
        }
        return BTreeMap::new();
    };
    // The rest of the message repeats the causes.
    status["message"] = message.split("is invalid: ").next().into();
    let mut grouped = BTreeMap::<_, Vec<String>>::new();
    for cause in causes {
        let [field, reason, text] = ["field", "reason", "message"].map(|key| cause[key].as_str().unwrap_or_default());
        let text = match field {
            // Upstream has several patch decoders, each with its own wording for a wrong type.
            "patch" => "<undecodable>".to_owned(),
            _ => without_value(text),
        };
        grouped
            .entry((field.to_owned(), reason.to_owned()))
            .or_default()
            .push(text);
    }
    let join = |(key, mut messages): (_, Vec<String>)| {
        messages.sort();
        messages.dedup();
        (key, messages.join(" | ").into())
    };
    grouped.into_iter().map(join).collect()
}

/// Masks a structured value in a message, which upstream prints as its internal Go type.
fn without_value(text: &str) -> String {
    // A diff of two specs, and a parser's list of expected tokens.
    let cut = |text: &str, at: &str| text.split(at).next().unwrap_or_default().to_owned();
    let text = cut(&cut(text, "\n@@ "), "Syntax error: ");
    let Some((head, rest)) = text.split_once("value: ") else {
        return text;
    };
    let end = match rest.chars().next() {
        Some('{') => rest.rfind("}: "),
        Some('[') => rest.rfind("]: "),
        Some('"') if rest[1..].starts_with(['{', 'm']) => rest.rfind("\": "),
        _ => None,
    };
    match end {
        Some(end) => format!("{head}value: <value>{}", &rest[end + 1..]),
        None if rest.starts_with('{') => format!("{head}value: <value>"),
        None => text.clone(),
    }
}

/// Masks the resource versions in a body that is not JSON.
fn masked_lines(text: &str) -> String {
    let line = |line: &str| match line.split_once("resourceVersion: ") {
        Some((head, _)) => format!("{head}resourceVersion: <version>\n"),
        None => format!("{line}\n"),
    };
    text.lines().map(line).collect()
}

/// Masks what cannot be equal on two servers.
pub fn normalize(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            if fields.get("generateName").is_some_and(Value::is_string) {
                fields.insert("name".into(), "<generated>".into());
            }
            let is_review = fields
                .get("kind")
                .and_then(Value::as_str)
                .is_some_and(|kind| kind.ends_with("Review"));
            let metadata = fields.get_mut("metadata").filter(|_| is_review);
            if let Some(Value::Array(entries)) = metadata.and_then(|metadata| metadata.get_mut("managedFields")) {
                // Nothing is stored, so only the names of the managers matter.
                *entries = entries.iter().map(|entry| entry["manager"].clone()).collect();
            }
            for (name, value) in fields {
                match (name.as_str(), &mut *value) {
                    ("resourceVersion" | "metadata.resourceVersion", Value::String(text))
                        if !matches!(text.as_str(), "" | "0") =>
                    {
                        *value = "<version>".into();
                    }
                    ("nodePort" | "healthCheckNodePort", Value::Number(port))
                        if (30_000..32_768).contains(&port.as_i64().unwrap_or(0)) =>
                    {
                        *value = "<port>".into();
                    }
                    ("cells", Value::Array(cells)) => cells.iter_mut().for_each(normalize_cell),
                    ("managedFields", Value::Array(entries)) if !entries.iter().all(Value::is_string) => {
                        *value = index_managed_fields(entries)
                    }
                    // Their order is unspecified.
                    ("resourceRules" | "nonResourceRules", Value::Array(rules)) => rules.sort_by_key(Value::to_string),
                    _ => normalize(value),
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(normalize),
        Value::String(text) => *text = masked(text),
        _ => {}
    }
}

/// Turns `managedFields` into one tree of fields, each with a [`MANAGERS`] leaf, so that a difference in ownership names its field.
fn index_managed_fields(entries: &[Value]) -> Value {
    fn add(tree: &mut Value, fields: &Map<String, Value>, manager: &str) {
        if fields.is_empty() || fields.contains_key(".") {
            tree[MANAGERS] = format!("{}{manager};", tree[MANAGERS].as_str().unwrap_or_default()).into();
        }
        for (key, children) in fields.iter().filter(|(key, _)| *key != ".") {
            let name = key
                .strip_prefix("f:")
                .map_or_else(|| format!("[{}]", masked(key)), str::to_owned);
            add(&mut tree[name], children.as_object().unwrap_or(&Map::new()), manager);
        }
    }
    let managers = entries.iter().map(|entry| {
        let mut entry = entry.clone();
        let fields = entry.as_object_mut().and_then(|entry| entry.remove("fieldsV1"));
        // Upstream records no time for the scale subresource.
        if entry["subresource"] == "scale" {
            entry["time"] = "<time>".into();
        }
        let values = entry.as_object().into_iter().flat_map(Map::values);
        let manager = Vec::from_iter(values.filter_map(Value::as_str)).join(" ");
        (masked(&manager), fields.unwrap_or_default())
    });
    // Entries are ordered by time.
    let mut managers = Vec::from_iter(managers);
    managers.sort_by(|one, other| one.0.cmp(&other.0));
    let mut tree = json!({});
    for (manager, fields) in managers {
        add(&mut tree, fields.as_object().unwrap_or(&Map::new()), &manager);
    }
    tree
}

/// Table cells also contain ages.
fn normalize_cell(cell: &mut Value) {
    normalize(cell);
    let seconds = cell.as_str().and_then(|text| text.strip_suffix('s'));
    if seconds.is_some_and(|number| number.parse::<u32>().is_ok()) {
        *cell = "<age>".into();
    }
}

fn masked(text: &str) -> String {
    let is_part = |character: char| character.is_ascii_alphanumeric() || matches!(character, '-' | ':' | '.' | '+');
    let (mut out, mut word) = (String::with_capacity(text.len()), String::new());
    for character in text.chars() {
        if is_part(character) {
            word.push(character);
            continue;
        }
        out.push_str(placeholder(&word));
        word.clear();
        out.push(character);
    }
    out.push_str(placeholder(&word));
    out
}

/// The placeholder for a word that differs from run to run, or else the word.
fn placeholder(word: &str) -> &str {
    if word.len() == 36 && [8, 13, 18, 23].iter().all(|index| word.as_bytes()[*index] == b'-') {
        return "<uid>";
    }
    // Times that a request sets are far from now, and are compared.
    let is_current = |time: Timestamp| time.duration_since(Timestamp::now()).abs() < SignedDuration::from_hours(24);
    if word.ends_with('Z') && word.parse().is_ok_and(is_current) {
        return "<time>";
    }
    let node_port = word.split_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
    if node_port.is_some_and(|port| (30_000..32_768).contains(&port)) {
        return "<ports>";
    }
    if word.starts_with("10.96.") {
        return "<address>";
    }
    if word.starts_with("kube-api-access-") {
        return "kube-api-access-<generated>";
    }
    word
}

#[cfg(test)]
mod tests {
    use super::*;

    fn locations(responses: [(u16, Value); 2], refusals: Refusals) -> Vec<String> {
        let responses = responses.map(|(status, body)| {
            Normalized::new(&RestResponse {
                status,
                headers: Default::default(),
                body: body.to_string().into(),
            })
        });
        let found = compare(&responses, refusals).into_iter();
        found.map(|difference| difference.location.to_string()).collect()
    }

    fn refusal(code: u16, causes: &[(&str, &str, &str)]) -> (u16, Value) {
        let causes = causes
            .iter()
            .map(|(field, reason, message)| json!({"field": field, "reason": reason, "message": message}));
        (
            code,
            json!({"kind": "Status", "details": {"causes": Value::from_iter(causes)}}),
        )
    }

    #[test]
    fn only_volatile_values_are_masked() {
        let response = |version: &str, uid: &str, port: u16, hours: i64| {
            let time = Timestamp::now() + SignedDuration::from_hours(hours);
            let metadata = json!({"resourceVersion": version, "uid": uid, "creationTimestamp": time.to_string()});
            (
                200,
                json!({"metadata": metadata, "nodePort": port, "message": format!("uid {uid}, not \"x\"")}),
            )
        };
        let one = response("7", "0b0a3a4e-0d0e-4a3c-9e62-27ab8f2cbb1f", 30_001, 0);
        let two = response("9", "1b0a3a4e-0d0e-4a3c-9e62-27ab8f2cbb1f", 30_002, 1);
        assert_eq!(locations([one.clone(), two], Refusals::Messages), [""; 0]);
        let expected = [
            "body.message",
            "body.metadata.creationTimestamp",
            "body.metadata.resourceVersion",
            "body.metadata.uid",
            "body.nodePort",
        ];
        assert_eq!(
            locations([one, response("", "x", 80, 48)], Refusals::Messages),
            expected
        );
    }

    #[test]
    fn refusals_are_compared_by_their_sets_of_causes() {
        let (a, b, reworded) = (("a", "Invalid", "x"), ("b", "Required", "y"), ("a", "Invalid", "z"));
        let table: [(_, _, &[&str]); 7] = [
            (refusal(422, &[a, b]), refusal(422, &[b, reworded, b]), &[]),
            (
                refusal(422, &[a]),
                refusal(422, &[a, b]),
                &["only Upstream has the cause b Required"],
            ),
            (
                refusal(422, &[a]),
                refusal(422, &[("a", "Required", "x")]),
                &[
                    "only Ours has the cause a Invalid",
                    "only Upstream has the cause a Required",
                ],
            ),
            (
                (201, json!({"a": 1})),
                refusal(422, &[a]),
                &["only Upstream has the cause a Invalid"],
            ),
            (
                refusal(400, &[]),
                refusal(422, &[a]),
                &["status code 400, upstream 422"],
            ),
            (
                refusal(422, &[a]),
                refusal(500, &[]),
                &["status code 422, upstream 500"],
            ),
            (refusal(500, &[]), refusal(500, &[]), &["server error"]),
        ];
        for (ours, theirs, expected) in table {
            assert_eq!(locations([ours, theirs], Refusals::Causes), expected);
        }
        let found = locations([refusal(422, &[a]), refusal(422, &[reworded])], Refusals::Messages);
        assert_eq!(found, ["body.details.causes[a Invalid].message"]);
    }

    #[test]
    fn ownership_differences_name_their_field() {
        let object = |fields: Value| {
            (
                200,
                json!({"managedFields": [{"manager": "m", "fieldsV1": {"f:spec": fields}}]}),
            )
        };
        let responses = [object(json!({"f:a": {}})), object(json!({"f:a": {}, "f:b": {}}))];
        assert_eq!(
            locations(responses, Refusals::Causes),
            ["body.managedFields.spec.b.@managers"]
        );
    }
}
