//! Reads the files that operators write: YAML documents with an `apiVersion` and a `kind`, certificates and keys
//! ([`pem`]), and [`text`] in the encodings that editors save.

pub mod pem;
pub mod text;

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// An invalid configuration. The message is one line with the file, the key and what was expected.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The raw identifier keeps the cause out of `Error::source`, where a chain of errors would print it again.
    #[error("{}: cannot be read: {source}", path.display())]
    Read { path: PathBuf, r#source: std::io::Error },
    /// The file's content is invalid.
    #[error("{}: {}", path.display(), printable(what))]
    Content {
        path: PathBuf,
        /// The key and the expected value.
        what: String,
    },
    /// A flag, or a combination of flags, is invalid.
    #[error("{}", printable(.0))]
    Usage(String),
}

/// Reads a configuration file into `T`.
///
/// The document must have `api_version` and `kind`; keys unknown to `T` are errors. A key without a value counts as
/// unset, as in Go.
///
/// # Errors
///
/// [`ConfigError`], on which a daemon exits with status 2.
pub fn load<T: DeserializeOwned>(path: &Path, api_version: &str, kind: &str) -> Result<T, ConfigError> {
    load_any_version(path, &[api_version], kind)
}

/// Reads a configuration file for which upstream has more keys than this daemon. Keys in `without_effect`, such as
/// `clientConnection.qps`, are logged and ignored; any other unknown key is an error.
///
/// # Errors
///
/// As [`load`].
pub fn load_ignoring<T: DeserializeOwned>(
    path: &Path,
    api_version: &str,
    kind: &str,
    without_effect: &[&str],
) -> Result<T, ConfigError> {
    read(path, |text| {
        let mut file = Value::Object(parse_document(text, &[api_version], kind)?);
        for key in without_effect {
            if remove_key(&mut file, key) {
                tracing::info!(key, "configuration key is accepted for compatibility but ignored");
            }
        }
        deserialize_strict(file)
    })
}

/// Removes a dotted key and returns whether it was set.
fn remove_key(value: &mut Value, key: &str) -> bool {
    let Value::Object(map) = value else { return false };
    match key.split_once('.') {
        Some((section, key)) => map.get_mut(section).is_some_and(|section| remove_key(section, key)),
        None => map.remove(key).is_some_and(|value| !value.is_null()),
    }
}

/// Reads a configuration file in any of several versions with the same fields.
///
/// # Errors
///
/// As [`load`]. For an unknown version, the error names the first one.
pub fn load_any_version<T: DeserializeOwned>(path: &Path, versions: &[&str], kind: &str) -> Result<T, ConfigError> {
    read(path, |text| parse(text, versions, kind))
}

/// Reads a configuration file untyped, keeping null values and removing `apiVersion` and `kind`.
///
/// # Errors
///
/// As [`load`], except that keys are not checked.
pub fn load_document(path: &Path, api_version: &str, kind: &str) -> Result<Map<String, Value>, ConfigError> {
    read(path, |text| parse_document(text, &[api_version], kind))
}

/// Reads a YAML or JSON file that is not a Kubernetes object.
///
/// # Errors
///
/// If it cannot be read or parsed.
pub fn load_value(path: &Path) -> Result<Value, ConfigError> {
    read(path, parse_yaml)
}

fn read<T>(path: &Path, parse: impl FnOnce(&str) -> Result<T, String>) -> Result<T, ConfigError> {
    let text = crate::text::read(path).map_err(|source| ConfigError::Read {
        path: path.to_owned(),
        source,
    })?;
    parse(&text).map_err(|what| ConfigError::Content {
        path: path.to_owned(),
        what,
    })
}

/// Removes keys with null values, recursively.
pub fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(map) => {
            map.retain(|_, value| !value.is_null());
            map.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

/// Parses a Go duration, such as `300ms` or `1h30m`.
///
/// # Errors
///
/// One line that names the flag.
pub fn parse_duration_flag(flag: &str, text: &str) -> Result<Duration, ConfigError> {
    time_formats::duration::parse(text)
        .ok_or_else(|| ConfigError::Usage(format!("--{flag}: {}", time_formats::duration::expected(text))))
}

/// The maximum length of an error message, in characters.
const MAX_ERROR_CHARS: usize = 500;

/// An error may quote the file, so escape and truncate it to one line of bounded length.
fn printable(text: &str) -> String {
    let escaped = text.chars().flat_map(|c| {
        let control = c.is_control().then(|| c.escape_default());
        let plain = control.is_none().then_some(c);
        control.into_iter().flatten().chain(plain)
    });
    escaped.take(MAX_ERROR_CHARS).collect()
}

/// Checks and removes `apiVersion` and `kind`.
fn parse_document(text: &str, versions: &[&str], kind: &str) -> Result<Map<String, Value>, String> {
    let preferred = versions.first().copied().unwrap_or_default();
    let Value::Object(mut map) = parse_yaml(text)? else {
        return Err(format!("expected a {kind} document with apiVersion {preferred}"));
    };
    for (key, expected) in [("apiVersion", versions), ("kind", &[kind])] {
        let preferred = expected.first().copied().unwrap_or_default();
        match map.remove(key) {
            Some(Value::String(found)) if expected.contains(&found.as_str()) => {}
            Some(found) => return Err(format!("{key}: expected {preferred}, found {found}")),
            None => return Err(format!("{key}: expected {preferred}, but the key is missing")),
        }
    }
    Ok(map)
}

fn parse<T: DeserializeOwned>(text: &str, versions: &[&str], kind: &str) -> Result<T, String> {
    deserialize_strict(Value::Object(parse_document(text, versions, kind)?))
}

/// Deserializes a part of a document whose type another part determines. A key without a value counts as unset.
///
/// # Errors
///
/// The key, and what was expected there.
pub fn deserialize_strict<T: DeserializeOwned>(mut value: Value) -> Result<T, String> {
    remove_nulls(&mut value);
    let mut unknown = None;
    let mut on_unknown = |key: serde_ignored::Path<'_>| {
        unknown.get_or_insert_with(|| key.to_string());
    };
    let mut track = serde_path_to_error::Track::new();
    let tracked = serde_path_to_error::Deserializer::new(value, &mut track);
    let parsed = serde_ignored::deserialize(tracked, &mut on_unknown);
    let parsed: T = parsed.map_err(|error| format!("{}: {error}", track.path()))?;
    match unknown {
        Some(key) => Err(format!("{key}: unknown key")),
        None => Ok(parsed),
    }
}

/// Deserializes a value, ignoring unknown keys.
///
/// # Errors
///
/// The key, and what was expected there.
pub fn deserialize_lenient<T: DeserializeOwned>(value: Value) -> Result<T, String> {
    serde_path_to_error::deserialize(value).map_err(|error| format!("{}: {}", error.path(), error.inner()))
}

/// Parses YAML as Kubernetes does (YAML 1.1 octal numbers, no duplicate keys) into a JSON value.
fn parse_yaml(text: &str) -> Result<Value, String> {
    let options = serde_saphyr::options! { legacy_octal_numbers: true };
    let text = strip_trailing_separators(text);
    serde_saphyr::from_str_with_options(text, options).map_err(|error| {
        first_line(&error.render_with_formatter(&serde_saphyr::UserMessageFormatter))
            + &unstructured::codec::no_break_space_hint(text)
    })
}

/// Strips trailing `---` lines, which start no document.
fn strip_trailing_separators(mut text: &str) -> &str {
    while let Some(before) = text.trim_end().strip_suffix("---") {
        if !before.is_empty() && !before.ends_with('\n') {
            break;
        }
        text = before;
    }
    text
}

fn first_line(text: &str) -> String {
    text.lines()
        .map(str::trim)
        .find(|line| !line.is_empty())
        .unwrap_or("invalid YAML")
        .to_owned()
}

/// Test helpers for configuration readers.
pub mod testing {
    use std::fmt::Display;
    use std::path::Path;

    use serde_json::{Value, json};

    /// Calls `read` with each value of the sample replaced in turn by invalid values, and returns how many documents it
    /// rejected.
    ///
    /// # Panics
    ///
    /// If the reader panics, an error is not one line, or the sample itself is rejected.
    pub fn read_invalid_documents<E: Display>(sample: &Value, read: impl Fn(&Path) -> Result<(), E>) -> usize {
        let file = std::env::temp_dir().join(format!("keelson-config-{}-{:p}.yaml", std::process::id(), sample));
        let refusal = |text: &str| {
            std::fs::write(&file, text).expect("write a file");
            let refusal = read(&file).err().map(|error| error.to_string());
            if let Some(line) = &refusal {
                assert!(
                    !line.contains('\n') && (1..2500).contains(&line.len()),
                    "{:.2000}: {line:.2000?}",
                    text
                );
            }
            refusal
        };
        assert_eq!(refusal(&sample.to_string()), None, "the sample must be valid");
        let mut refused = 0;
        for pointer in json_pointers(sample, "") {
            for wrong in invalid_values() {
                let mut document = sample.clone();
                #[expect(
                    clippy::disallowed_methods,
                    reason = "test code; the replacement is in a crate that depends on this one"
                )]
                if let Some(target) = document.pointer_mut(&pointer) {
                    *target = wrong;
                }
                refused += usize::from(refusal(&document.to_string()).is_some());
            }
        }
        for text in [
            "",
            "\0",
            "[",
            "a: b: c",
            "&a [*a]",
            "{a: 1, a: 2}",
            "--- 1\n--- 2\n",
            "\u{feff}!!binary x",
            "? ",
        ] {
            assert!(refusal(text).is_some(), "{text:?} must be rejected");
        }
        // A leftover file is harmless.
        let _ = std::fs::remove_file(&file);
        refused
    }

    fn invalid_values() -> [Value; 16] {
        let deep = (0..200).fold(json!(1), |inner, _| json!([inner]));
        [
            json!(null),
            json!(true),
            json!(-1),
            json!(0),
            json!(1.5e300),
            json!(u64::MAX),
            json!(""),
            json!("no such thing"),
            json!("99999999999999999999h"),
            json!("1e999"),
            json!("\n\u{0}\u{1F600}/.."),
            json!("x".repeat(100_000)),
            json!([]),
            json!([null]),
            json!({"": {}}),
            deep,
        ]
    }

    fn json_pointers(value: &Value, at: &str) -> Vec<String> {
        let children: Vec<(String, &Value)> = match value {
            Value::Object(map) => map
                .iter()
                .map(|(key, value)| (key.replace('~', "~0").replace('/', "~1"), value))
                .collect(),
            Value::Array(items) => items
                .iter()
                .enumerate()
                .map(|(i, value)| (i.to_string(), value))
                .collect(),
            _ => Vec::new(),
        };
        let mut all = vec![at.to_owned()];
        for (key, child) in children {
            all.extend(json_pointers(child, &format!("{at}/{key}")));
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(serde::Deserialize, Debug, PartialEq)]
    #[serde(rename_all = "camelCase", default)]
    struct Sample {
        max_pods: u32,
        nested: Nested,
    }
    impl Default for Sample {
        fn default() -> Self {
            Self {
                max_pods: 110,
                nested: Nested::default(),
            }
        }
    }
    #[derive(serde::Deserialize, Debug, PartialEq, Default)]
    #[serde(default)]
    struct Nested {
        mode: u32,
    }

    #[test]
    fn cause_of_an_unreadable_file_is_printed_once() {
        let error = load::<Sample>(Path::new("/no/such/file"), "a/v1", "Sample").unwrap_err();
        let message = format!("{:#}", anyhow::Error::from(error));
        assert_eq!(message.matches("No such file").count(), 1, "{message}");
    }

    fn read(text: &str) -> Result<Sample, String> {
        parse(text, &["a/v1", "a/v1beta1"], "Sample")
    }

    #[test]
    fn dotted_key_is_removed_from_its_section() {
        let mut file = serde_json::json!({"a": {"b": 1, "c": null, "d": 2}, "e": {}, "f": 3});
        let taken = ["a.b", "a.c", "a.x", "e", "f.g", "h.i"].map(|key| remove_key(&mut file, key));
        assert_eq!(taken, [true, false, false, true, false, false]);
        assert_eq!(file, serde_json::json!({"a": {"d": 2}, "f": 3}));
    }

    #[test]
    fn document_separators_are_allowed_at_both_ends() {
        let text = "apiVersion: a/v1\nkind: Sample\nmaxPods: 7\n";
        for (before, after) in [("---\n", ""), ("", "---"), ("---\n", "---\n\n---\n")] {
            let pods = read(&format!("{before}{text}{after}")).map(|sample| sample.max_pods);
            assert_eq!(pods, Ok(7), "{before:?} {after:?}");
        }
        assert!(read(&format!("{text}---\n{text}")).is_err(), "two documents");
        assert!(read(&text.replace('7', "x---")).is_err());
    }

    #[test]
    fn key_without_a_value_is_unset() {
        for text in [
            "apiVersion: a/v1\nkind: Sample\nmaxPods:\nnested:\n",
            "apiVersion: a/v1beta1\nkind: Sample\nnested: {mode: ~}\n",
        ] {
            assert_eq!(read(text), Ok(Sample::default()), "{text}");
        }
    }

    #[test]
    fn config_reads_values_and_defaults() {
        let got = read("apiVersion: a/v1\nkind: Sample\nnested: {mode: 0644}\n").unwrap();
        assert_eq!(
            got,
            Sample {
                max_pods: 110,
                nested: Nested { mode: 420 }
            }
        );
    }

    #[test]
    fn error_names_the_key_and_the_expected_value() {
        let head = "apiVersion: a/v1\nkind: Sample\n";
        for (text, expected) in [
            (
                "kind: Sample\n".to_owned(),
                "apiVersion: expected a/v1, but the key is missing",
            ),
            (
                "apiVersion: a/v1\nkind: Other\n".to_owned(),
                "kind: expected Sample, found \"Other\"",
            ),
            (
                format!("{head}maxPods: many\n"),
                "maxPods: invalid type: string \"many\", expected u32",
            ),
            (format!("{head}nested: {{mod: 1}}\n"), "nested.mod: unknown key"),
            ("[1]".to_owned(), "expected a Sample document with apiVersion a/v1"),
        ] {
            assert_eq!(read(&text).unwrap_err(), expected, "{text}");
        }
        assert!(!read(&format!("{head}maxPods: [\n")).unwrap_err().contains('\n'));
    }

    #[test]
    fn no_break_space_is_named() {
        let error = parse_yaml("a:\u{a0}1\nb: 2\n").unwrap_err();
        assert!(error.contains("line 1 has a no-break space"), "{error}");
    }
}
