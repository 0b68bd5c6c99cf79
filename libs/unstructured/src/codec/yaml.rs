//! Parses YAML into the equivalent JSON, and writes YAML in upstream's layout.

use super::{Error, whole_numbers};
use serde::de::{Deserialize, DeserializeOwned, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use serde_saphyr::{DuplicateKeyPolicy, NonFiniteFloatPolicy, Options, Spanned};
use std::collections::HashSet;

/// Alias expansion budget: parser events per input byte, plus a fixed allowance. Guards against "billion laughs" input.
const ALIAS_EVENTS_PER_BYTE: usize = 10;
const BASE_ALIAS_EVENTS: usize = 1_000;
/// Appended to a scalar to make the parser read it as a string. Unicode reserves this character for internal use.
const STRING_MARK: char = '\u{fdd0}';

/// Parses one YAML document. As in upstream's YAML 1.1 parser, `yes`, `no`, `on` and `off` are booleans and `0644` is
/// octal. The last of duplicate keys wins, `3.0` is 3, and aliases and depth are bounded.
pub fn parse_yaml(bytes: &[u8]) -> Result<Value, Error> {
    let text = utf8(bytes)?;
    let mut value = match plain_json(text) {
        Some(value) => value,
        None => single_document(text)?,
    };
    whole_numbers(&mut value);
    Ok(value)
}

/// [`parse_yaml`] and [`yaml_duplicates`], in one pass if the text is JSON.
pub fn parse_yaml_strict(bytes: &[u8]) -> Result<(Value, Vec<String>), Error> {
    let text = utf8(bytes)?;
    let (mut value, duplicates) = match plain_json(text) {
        Some(value) => (value, Vec::new()),
        None => (single_document(text)?, duplicate_keys(text)),
    };
    whole_numbers(&mut value);
    Ok((value, duplicates))
}

/// Parses a file of manifests, which may have several documents.
pub fn parse_yaml_documents(text: &str) -> Result<Vec<Value>, Error> {
    let parse = |text: &str| documents::<Value>(text, NonFiniteFloatPolicy::Reject);
    let parsed = match parse(text) {
        // Upstream reads a number that overflows, such as the commit hash `1234e567`, as a string. No option of the
        // library preserves its text.
        Err(error)
            if matches!(cause(&error), serde_saphyr::Error::NonFiniteFloat { .. }) && !text.contains(STRING_MARK) =>
        {
            parse(&mark_overflowing_numbers(text)).map(|all| all.into_iter().map(without_marks).collect())
        }
        parsed => parsed,
    };
    parsed.map_err(|error| malformed(&error, text))
}

fn single_document(text: &str) -> Result<Value, Error> {
    let mut all = parse_yaml_documents(text)?;
    match all.len() {
        0 | 1 => Ok(all.pop().unwrap_or_default()),
        count => Err(Error::Yaml(format!("expected one document, found {count}"))),
    }
}

/// The only document, or those that are not empty.
fn documents<T: DeserializeOwned>(
    text: &str,
    non_finite: NonFiniteFloatPolicy,
) -> Result<Vec<T>, Box<serde_saphyr::Error>> {
    match serde_saphyr::from_str_with_options(text, options(text, non_finite)) {
        Err(error) if matches!(cause(&error), serde_saphyr::Error::MultipleDocuments { .. }) => Ok(
            serde_saphyr::from_str_multiple_with_options::<T, Vec<T>>(text, options(text, non_finite))?,
        ),
        single => Ok(vec![single?]),
    }
}

fn mark_overflowing_numbers(text: &str) -> String {
    let is_delimiter = |c: char| c.is_ascii_whitespace() || ",:[]{}".contains(c);
    let mut marked = String::with_capacity(text.len());
    for piece in text.split_inclusive(is_delimiter) {
        let word = piece.trim_end_matches(is_delimiter);
        marked.push_str(word);
        if word.parse().is_ok_and(f64::is_infinite) {
            marked.push(STRING_MARK);
        }
        marked.push_str(&piece[word.len()..]);
    }
    marked
}

fn without_marks(value: Value) -> Value {
    let plain = |text: String| text.replace(STRING_MARK, "");
    match value {
        Value::String(text) => plain(text).into(),
        Value::Array(items) => items.into_iter().map(without_marks).collect(),
        Value::Object(members) => members
            .into_iter()
            .map(|(key, value)| (plain(key), without_marks(value)))
            .collect(),
        other => other,
    }
}

/// Fast path: most YAML that programs send is JSON. Duplicate keys fall back to the YAML parser for its error message.
fn plain_json(text: &str) -> Option<Value> {
    let (value, doubled) = text
        .starts_with('{')
        .then(|| super::parse_json_strict(text.as_bytes()).ok())??;
    doubled.is_empty().then_some(value)
}

fn options(text: &str, non_finite: NonFiniteFloatPolicy) -> Options {
    let aliased = BASE_ALIAS_EVENTS + ALIAS_EVENTS_PER_BYTE * text.len();
    serde_saphyr::options! {
        legacy_octal_numbers: true,
        non_finite_float_policy: non_finite,
        duplicate_keys: DuplicateKeyPolicy::LastWins,
        alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: aliased },
        budget: serde_saphyr::budget! { enforce_alias_anchor_ratio: false },
    }
}

/// Reports duplicate keys with the wording of upstream's strict parser: `line 3: key "a" already set in map`. The line
/// is that of the value.
pub fn yaml_duplicates(bytes: &[u8]) -> Vec<String> {
    let text = utf8(bytes).ok().filter(|text| plain_json(text).is_none());
    text.map(duplicate_keys).unwrap_or_default()
}

fn duplicate_keys(text: &str) -> Vec<String> {
    let found = documents::<Duplicates>(text, NonFiniteFloatPolicy::PassThrough).unwrap_or_default();
    found.into_iter().flat_map(|found| found.0).collect()
}

/// The duplicate keys in a value, in parse order.
#[derive(Default)]
struct Duplicates(Vec<String>);

impl<'de> Deserialize<'de> for Duplicates {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(DuplicatesVisitor)
    }
}

struct DuplicatesVisitor;

impl<'de> Visitor<'de> for DuplicatesVisitor {
    type Value = Duplicates;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("any value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Duplicates, A::Error> {
        let (mut found, mut seen) = (Duplicates::default(), HashSet::new());
        while let Some((key, value)) = map.next_entry::<String, Spanned<Duplicates>>()? {
            found.0.extend(value.value.0);
            if seen.contains(&key) {
                let line = value.referenced.line();
                found.0.push(format!("line {line}: key {key:?} already set in map"));
            }
            seen.insert(key);
        }
        Ok(found)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Duplicates, A::Error> {
        let mut found = Duplicates::default();
        while let Some(item) = items.next_element::<Duplicates>()? {
            found.0.extend(item.0);
        }
        Ok(found)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Duplicates, E> {
        Ok(Duplicates::default())
    }

    fn visit_i64<E>(self, _: i64) -> Result<Duplicates, E> {
        Ok(Duplicates::default())
    }

    fn visit_u64<E>(self, _: u64) -> Result<Duplicates, E> {
        Ok(Duplicates::default())
    }

    fn visit_f64<E>(self, _: f64) -> Result<Duplicates, E> {
        Ok(Duplicates::default())
    }

    fn visit_str<E>(self, _: &str) -> Result<Duplicates, E> {
        Ok(Duplicates::default())
    }

    fn visit_unit<E>(self) -> Result<Duplicates, E> {
        Ok(Duplicates::default())
    }
}

fn utf8(bytes: &[u8]) -> Result<&str, Error> {
    std::str::from_utf8(bytes).map_err(|_| Error::Yaml("control characters are not allowed".into()))
}

fn cause(mut outer: &serde_saphyr::Error) -> &serde_saphyr::Error {
    use serde_saphyr::Error::{AliasError, WithSnippet};
    while let AliasError { error, .. } | WithSnippet { error, .. } = outer {
        outer = error;
    }
    outer
}

fn malformed(error: &serde_saphyr::Error, text: &str) -> Error {
    use serde_saphyr::Error::{AliasReplayLimitExceeded, NonFiniteFloat};
    Error::Yaml(match cause(error) {
        AliasReplayLimitExceeded { .. } => "document contains excessive aliasing".into(),
        NonFiniteFloat { value, .. } => format!("{value} is not a finite number; put it in quotes"),
        // The library appends a source snippet to its message.
        _ => error.to_string().lines().next().unwrap_or_default().to_owned() + &no_break_space_hint(text),
    })
}

/// Text copied from a web page has these in place of spaces, and the parser then reports another line.
pub fn no_break_space_hint(text: &str) -> String {
    let is_affected =
        |line: &str| line.contains(":\u{a0}") || line.trim_start_matches([' ', '-']).starts_with('\u{a0}');
    let hint = |index| {
        format!(
            " (line {} has a no-break space, U+00A0; replace it with a space)",
            index + 1
        )
    };
    text.lines().position(is_affected).map(hint).unwrap_or_default()
}

/// Writes a value as a YAML document: block style, keys sorted, lists not indented within their key.
pub fn to_yaml(value: &Value) -> String {
    let mut out = String::new();
    match value {
        Value::Object(members) if !members.is_empty() => write_members(members, 0, &mut out),
        Value::Array(items) if !items.is_empty() => write_items(items, 0, &mut out),
        scalar => {
            write_scalar(scalar, 0, &mut out);
            out.push('\n');
        }
    }
    out
}

fn indent(depth: usize, out: &mut String) {
    out.extend(std::iter::repeat_n("  ", depth));
}

fn write_members(members: &Map<String, Value>, depth: usize, out: &mut String) {
    for (index, (key, value)) in members.iter().enumerate() {
        // The first key of a list item is on the same line as its dash.
        if index > 0 || out.is_empty() || out.ends_with('\n') {
            indent(depth, out);
        }
        write_text(key, depth, true, out);
        out.push(':');
        match value {
            Value::Object(inner) if !inner.is_empty() => {
                out.push('\n');
                write_members(inner, depth + 1, out);
            }
            Value::Array(items) if !items.is_empty() => {
                out.push('\n');
                write_items(items, depth, out);
            }
            scalar => {
                out.push(' ');
                write_scalar(scalar, depth + 1, out);
                out.push('\n');
            }
        }
    }
}

fn write_items(items: &[Value], depth: usize, out: &mut String) {
    for item in items {
        if out.is_empty() || out.ends_with('\n') {
            indent(depth, out);
        }
        out.push_str("- ");
        match item {
            Value::Object(inner) if !inner.is_empty() => write_members(inner, depth + 1, out),
            Value::Array(inner) if !inner.is_empty() => write_items(inner, depth + 1, out),
            scalar => {
                write_scalar(scalar, depth + 1, out);
                out.push('\n');
            }
        }
    }
}

fn write_scalar(value: &Value, depth: usize, out: &mut String) {
    match value {
        Value::String(text) => write_text(text, depth, false, out),
        // All other values are written as in JSON: null, booleans, numbers, {} and [].
        other => out.push_str(&other.to_string()),
    }
}

/// Writes a string in plain style if that round-trips, as a block if it has several lines, and quoted otherwise.
fn write_text(text: &str, depth: usize, key: bool, out: &mut String) {
    let is_printable =
        |c: char| c == '\n' || !(c.is_control() || c == '\u{feff}' || ('\u{2028}'..='\u{2029}').contains(&c));
    let block = !key && text.contains('\n') && !text.starts_with([' ', '\n']) && !text.contains('\t');
    if !text.chars().all(is_printable) || (text.contains('\n') && !block) {
        // JSON escapes are valid in YAML.
        out.push_str(&Value::from(text).to_string());
    } else if block {
        write_block(text, depth, out);
    } else if is_plain(text) {
        out.push_str(text);
    } else if resolves(text) {
        out.push_str(&Value::from(text).to_string());
    } else {
        out.push('\'');
        out.push_str(&text.replace('\'', "''"));
        out.push('\'');
    }
}

fn write_block(text: &str, depth: usize, out: &mut String) {
    let body = text.trim_end_matches('\n');
    out.push_str(match text.len() - body.len() {
        0 => "|-",
        1 => "|",
        _ => "|+",
    });
    for line in text.strip_suffix('\n').unwrap_or(text).split('\n') {
        out.push('\n');
        if !line.is_empty() {
            indent(depth, out);
            out.push_str(line);
        }
    }
}

/// Whether the string needs no quotes: it contains no YAML syntax and does not parse as another type.
fn is_plain(text: &str) -> bool {
    let Some(first) = text.chars().next() else { return false };
    let starts = match first {
        '-' | '?' | ':' => text.chars().nth(1).is_some_and(|c| !c.is_whitespace()),
        c => !"!&*,#[]{}|>@`\"'% ".contains(c),
    };
    let ends = !text.ends_with([' ', ':']);
    starts
        && ends
        && !text.contains(": ")
        && !text.contains(" #")
        && !resolves(text)
        && !text.starts_with("---")
        && !text.starts_with("...")
}

/// Whether YAML 1.1 resolves the plain scalar to a type other than string.
fn resolves(text: &str) -> bool {
    const WORDS: &[&str] = &[
        "", "~", "null", "true", "false", "yes", "no", "on", "off", "y", "n", ".nan", ".inf", "-.inf", "+.inf", "<<",
        "=",
    ];
    let lower = text.to_ascii_lowercase();
    if WORDS.contains(&&*lower) {
        return true;
    }
    let Some(first) = text.chars().next() else { return true };
    if !(first.is_ascii_digit() || "+-.".contains(first)) {
        return false;
    }
    let digits = text.replace('_', "");
    let unsigned = digits.trim_start_matches(['+', '-']).to_ascii_lowercase();
    let based = |prefix: &str, radix| {
        unsigned
            .strip_prefix(prefix)
            .is_some_and(|rest| u128::from_str_radix(rest, radix).is_ok())
    };
    let sexagesimal = unsigned.contains(':') && unsigned.chars().all(|c| c.is_ascii_digit() || ":.".contains(c));
    let date = text
        .get(..5)
        .is_some_and(|year| year.ends_with('-') && year[..4].bytes().all(|b| b.is_ascii_digit()));
    unsigned.parse::<f64>().is_ok() || based("0x", 16) || based("0b", 2) || based("0o", 8) || sexagesimal || date
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    #[test]
    fn reads_manifests() {
        let text = b"a: 0644\nb: yes\nc: [x, 'y', 3.0]\nd:\n  e: null\n  f: 1.5\n";
        assert_eq!(
            parse_yaml(text).unwrap(),
            json!({"a": 420, "b": true, "c": ["x", "y", 3], "d": {"e": null, "f": 1.5}})
        );
    }

    /// A leading comment forces the text through the YAML parser.
    #[test]
    fn json_input_parses_the_same_as_yaml() {
        for text in [
            r#"{"a":[1,1.0,1.5,1e3,-7,18446744073709551615,true,null,"yes","010","\u00e9\n\/"],"<<":{"b":{}}}"#,
            r#"{"a":1,"a":2}"#,
            "{a: 010}",
        ] {
            let commented = format!("#\n{text}");
            assert_eq!(
                parse_yaml(text.as_bytes()).unwrap(),
                parse_yaml(commented.as_bytes()).unwrap()
            );
            assert_eq!(
                yaml_duplicates(text.as_bytes()).len(),
                yaml_duplicates(commented.as_bytes()).len()
            );
        }
    }

    #[test]
    fn overflowing_number_is_a_string() {
        let text = b"a: 1234e567\nb: [-1e999, 1e3, 'x 1e999 y']\n2e999: {c: &c 3e999, d: *c}\ne: |\n  1e999\n";
        assert_eq!(
            parse_yaml(text).unwrap(),
            json!({"a": "1234e567", "b": ["-1e999", 1000, "x 1e999 y"], "2e999": {"c": "3e999", "d": "3e999"}, "e": "1e999\n"})
        );
        assert_eq!(yaml_duplicates(b"a: 1e999\na: 1\n").len(), 1);
    }

    #[test]
    fn empty_documents_are_skipped() {
        for text in ["a: 0\na: 1\n---", "---\n---\na: 0\na: 1\n---\n# end\n"] {
            assert_eq!(parse_yaml(text.as_bytes()).unwrap(), json!({"a": 1}));
            assert_eq!(yaml_duplicates(text.as_bytes()).len(), 1);
        }
    }

    #[test]
    fn errors_say_what_to_change() {
        for (text, end) in [
            ("a: 1\n---\nb: 2\n", "expected one document, found 2"),
            ("a: .inf", ".inf is not a finite number; put it in quotes"),
            (
                "a:\n  b:\u{a0}1\n  c: 2\n",
                "(line 2 has a no-break space, U+00A0; replace it with a space)",
            ),
        ] {
            let message = parse_yaml(text.as_bytes()).unwrap_err().to_string();
            assert!(message.ends_with(end), "{message}");
        }
    }

    #[test]
    fn malformed_yaml_is_rejected() {
        for text in [&b"a: [1"[..], b"\xff", b"a: b: c"] {
            assert!(matches!(parse_yaml(text), Err(Error::Yaml(_))), "{text:?}");
        }
    }

    #[test]
    fn alias_expansion_is_bounded() {
        // Each line is a list of nine times the line before.
        let mut text = "a0: &a0 [x, x, x, x, x, x, x, x, x]\n".to_owned();
        for line in 1..9 {
            let before = vec![format!("*a{}", line - 1); 9].join(", ");
            text += &format!("a{line}: &a{line} [{before}]\n");
        }
        let refused = parse_yaml(text.as_bytes()).unwrap_err();
        assert_eq!(refused.to_string(), "yaml: document contains excessive aliasing");
        assert!(yaml_duplicates(text.as_bytes()).is_empty());

        // Typical usage: one block referenced many times.
        let mut text = "base: &base {image: app, env: [{name: A, value: b}], ports: [80, 443]}\nall:\n".to_owned();
        text += &"- *base\n".repeat(200);
        let read = parse_yaml(text.as_bytes()).unwrap();
        assert_eq!(read["all"].as_array().map(Vec::len), Some(200));
        assert_eq!(read["all"][199], read["base"]);
    }

    #[test]
    fn duplicate_keys_are_reported() {
        assert_eq!(parse_yaml(b"a: 1\nb: 2\na: 3\n").unwrap(), json!({"a": 3, "b": 2}));
        let text = b"a: 1\nb: 2\na: 3\nlist:\n- x: yes\n  x: 1.5\nb:\n  c: {d: null, d: []}\n";
        assert_eq!(
            yaml_duplicates(text),
            [
                "line 3: key \"a\" already set in map",
                "line 6: key \"x\" already set in map",
                "line 8: key \"d\" already set in map",
                "line 8: key \"b\" already set in map",
            ]
        );
        assert_eq!(yaml_duplicates(b"a: 1\n"), Vec::<String>::new());
    }

    #[test]
    fn yaml_output_matches_upstream() {
        let value = json!({"kind": "Pod", "metadata": {"name": "a", "labels": {"n": "1", "on": "true", "x": "a: b"}, "empty": {}},
            "spec": {"list": [{"name": "c", "args": ["-c", "*"]}, {"name": "d"}], "none": [], "text": "one\ntwo\n", "cut": "a\nb"}, "z": null});
        let expected = "kind: Pod\nmetadata:\n  empty: {}\n  labels:\n    \"n\": \"1\"\n    \"on\": \"true\"\n    x: 'a: b'\n  name: a\nspec:\n  cut: |-\n    a\n    b\n  list:\n  - args:\n    - -c\n    - '*'\n    name: c\n  - name: d\n  none: []\n  text: |\n    one\n    two\nz: null\n";
        assert_eq!(to_yaml(&value), expected);
    }

    proptest! {
        #[test]
        fn yaml_round_trips(texts in prop::collection::vec("[ -~\n\té]{0,12}", 1..6), number in any::<i64>()) {
            let list: Vec<Value> = texts.iter().map(|t| json!({"k": t, "n": [[t], number]})).collect();
            let value = json!({"list": list, "number": number, "texts": texts, texts[0].clone(): "x"});
            let text = to_yaml(&value);
            prop_assert_eq!(parse_yaml(text.as_bytes()), Ok(value), "{}", text);
        }
    }
}
