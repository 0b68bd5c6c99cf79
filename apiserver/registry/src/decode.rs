//! Decodes JSON, YAML and protobuf request bodies, enforcing the schema's types and handling unknown fields as the
//! caller requested.

use api::codec::{self, Encoding};
use api::schema::Message;
use api::{Error, FieldError, GroupKind, resources};
use extensions::custom::CustomStrategy;
use serde_json::Value;
use types::meta;
use types::options::FieldValidation;

use crate::large_objects;

/// The type that a request body must have.
#[derive(Clone, Copy)]
pub struct ExpectedType<'a> {
    pub api_version: &'a str,
    pub kind: &'a str,
    pub message: &'static Message,
    /// The CRD strategy, for a custom kind.
    pub custom: Option<&'a CustomStrategy>,
}

/// Decodes one object. The result has `apiVersion` and `kind` set and nulls and unknown fields removed, and comes with
/// warnings about those.
///
/// # Errors
/// 400 with upstream's message.
pub fn decode(
    expected: ExpectedType<'_>,
    encoding: Encoding,
    body: &[u8],
    validation: FieldValidation,
) -> Result<(Value, Vec<String>), Error> {
    if encoding == Encoding::Protobuf {
        if expected.custom.is_some() {
            return Err(Error::unsupported_media_type(&["application/json", "application/yaml"]));
        }
        let (api_version, kind, raw) =
            codec::unwrap(body).map_err(|error| unrecognized_error(expected, error, body))?;
        check_type(expected, api_version, kind)?;
        return Ok((from_message(expected, raw)?, Vec::new()));
    }
    let strict = validation != FieldValidation::Ignore;
    let read = match encoding {
        Encoding::Yaml if strict => codec::parse_yaml_strict(body),
        Encoding::Yaml => codec::parse_yaml(body).map(|value| (value, Vec::new())),
        _ if strict && expected.custom.is_some() => codec::parse_json_strict(body),
        _ if strict => codec::parse_json_checked(expected.message, body),
        _ => codec::parse_json(body).map(|value| (value, Vec::new())),
    };
    let (mut value, mut faults) = read.map_err(|error| match encoding {
        Encoding::Yaml => unrecognized_error(expected, format!("error converting YAML to JSON: {error}"), body),
        _ => unrecognized_error(
            expected,
            format!("couldn't get version/kind; json parse error: {error}"),
            body,
        ),
    })?;
    large_objects::check_complexity(&value)?;
    codec::packed::invalidate_lookalikes(&mut value);
    if expected.custom.is_none() && !value.is_object() && !value.is_null() {
        const TYPE_META_GO_TYPE: &str =
            r#"struct { APIVersion string "json:\"apiVersion,omitempty\""; Kind string "json:\"kind,omitempty\"" }"#;
        let found = json_type(&value);
        let why = format!(
            "couldn't get version/kind; json parse error: json: cannot unmarshal {found} into Go value of type {TYPE_META_GO_TYPE}"
        );
        return Err(unrecognized_error(expected, why, body));
    }
    let text = |field: &str| value.get(field).and_then(Value::as_str).unwrap_or("");
    match expected.custom {
        Some(custom) => check_custom_type(expected, custom, &value)?,
        None => check_type(expected, text("apiVersion"), text("kind"))?,
    }
    let yaml_lines = if encoding == Encoding::Yaml { faults.len() } else { 0 };
    let is_unchecked = strict && (encoding == Encoding::Yaml || expected.custom.is_some());
    let object = try_normalize(expected, value, is_unchecked.then_some(&mut faults));
    let object = object.map_err(|error| decode_error(expected, error))?;
    if validation == FieldValidation::Strict && !faults.is_empty() {
        let (lines, others) = faults.split_at(yaml_lines);
        return Err(decode_error(expected, strict_error(lines, others)));
    }
    Ok((object, faults))
}

/// A custom object must state its own type, and correctly.
fn check_custom_type(expected: ExpectedType<'_>, custom: &CustomStrategy, value: &Value) -> Result<(), Error> {
    let text = |field: &str| value.get(field).and_then(Value::as_str).unwrap_or("");
    if text("kind").is_empty() {
        return Err(Error::bad_request(format!("Object 'Kind' is missing in '{value}'")));
    }
    if text("apiVersion") != expected.api_version {
        return Err(Error::bad_request(format!(
            "the API version in the data ({}) does not match the expected API version ({})",
            text("apiVersion"),
            expected.api_version
        )));
    }
    if text("kind") != expected.kind {
        let fault = FieldError::invalid("kind", text("kind"), format!("must be {}", expected.kind));
        let kind = GroupKind::new(&*custom.definition.group, &*custom.definition.kind);
        return Err(Error::invalid(&kind, meta::text(value, "name"), vec![fault]));
    }
    Ok(())
}

/// Joins all errors into one message, with the YAML parser's on their own lines.
pub fn strict_error(yaml_lines: &[String], others: &[String]) -> String {
    let lines = (!yaml_lines.is_empty()).then(|| yaml_error(yaml_lines));
    let all: Vec<String> = lines.into_iter().chain(others.iter().cloned()).collect();
    format!("strict decoding error: {}", all.join(", "))
}

/// Joins per-line YAML errors into one message.
pub(crate) fn yaml_error(lines: &[String]) -> String {
    format!("yaml: unmarshal errors:\n  {}", lines.join("\n  "))
}

/// Enforces the schema on a value: types are checked, nulls and unknown fields dropped.
///
/// # Errors
/// 400 naming the field.
pub fn normalize(expected: ExpectedType<'_>, mut value: Value) -> Result<Value, Error> {
    codec::packed::invalidate_lookalikes(&mut value);
    try_normalize(expected, value, None).map_err(|error| decode_error(expected, error))
}

/// Like `normalize`, but returns the bare codec error, and adds a message for each dropped field to `unknown`.
///
/// # Errors
/// If the value does not match the schema.
pub(crate) fn try_normalize(
    expected: ExpectedType<'_>,
    mut object: Value,
    unknown: Option<&mut Vec<String>>,
) -> Result<Value, codec::Error> {
    // An empty `managedFields` list requests a reset, but the protobuf message cannot represent empty lists.
    const MANAGED_FIELDS: &str = "managedFields";
    let managed_fields = object.get("metadata").and_then(|metadata| metadata.get(MANAGED_FIELDS));
    let forgets = managed_fields.and_then(Value::as_array).is_some_and(Vec::is_empty);
    match expected.custom {
        Some(custom) => {
            codec::whole_numbers(&mut object);
            let paths = custom.normalize(&mut object)?;
            if let Some(unknown) = unknown {
                unknown.extend(paths.iter().map(|path| format!("unknown field {path:?}")));
            }
        }
        None => {
            if let Some(unknown) = unknown {
                unknown.extend(codec::unknown_fields(expected.message, &object));
            }
            object = codec::normalize(expected.message, object)?;
        }
    }
    set_type(expected, &mut object);
    if forgets {
        meta::metadata_mut(&mut object).insert(MANAGED_FIELDS.into(), Value::Array(Vec::new()));
    }
    Ok(object)
}

/// Decodes a protobuf message without its envelope.
///
/// # Errors
/// 400 for malformed bytes, 413 as [`large_objects::check_complexity`].
pub fn from_message(expected: ExpectedType<'_>, message: &[u8]) -> Result<Value, Error> {
    let mut value = match expected.custom {
        Some(custom) => custom.value(message)?,
        None => {
            large_objects::check_message(expected.message, message)?;
            let mut value =
                codec::proto_to_value(expected.message, message).map_err(|error| decode_error(expected, error))?;
            set_type(expected, &mut value);
            value
        }
    };
    large_objects::check_complexity(&value)?;
    codec::packed::invalidate_lookalikes(&mut value);
    Ok(value)
}

fn set_type(expected: ExpectedType<'_>, object: &mut Value) {
    if let Some(map) = object.as_object_mut() {
        map.insert("apiVersion".into(), expected.api_version.into());
        map.insert("kind".into(), expected.kind.into());
    }
}

/// A value's type as Go's JSON decoder names it in errors.
pub(crate) fn json_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// The body's type may be missing, but not wrong.
fn check_type(expected: ExpectedType<'_>, api_version: &str, kind: &str) -> Result<(), Error> {
    let found_kind = if kind.is_empty() { expected.kind } else { kind };
    let found = if api_version.is_empty() {
        expected.api_version
    } else {
        api_version
    };
    if (found, found_kind) == (expected.api_version, expected.kind) {
        return Ok(());
    }
    let ((group, wanted), version) = (split_api_version(found), split_api_version(expected.api_version));
    if found_kind == expected.kind && group == version.0 && resources::find_kind(group, wanted, found_kind).is_some() {
        let want = expected.api_version;
        return Err(Error::bad_request(format!(
            "the API version in the data ({found}) does not match the expected API version ({want})"
        )));
    }
    let why = if resources::find_kind(group, wanted, found_kind).is_some() {
        let (from, into) = (go_package(group), go_package(version.0));
        let from = if from == "core" { wanted } else { from };
        format!(
            "converting ({from}.{found_kind}) to ({into}.{}): unknown conversion",
            expected.kind
        )
    } else {
        format!(
            "no kind {found_kind:?} is registered for version {found:?} in scheme \"pkg/api/legacyscheme/scheme.go:30\""
        )
    };
    Err(Error::bad_request(format!(
        "{found_kind} in version {wanted:?} cannot be handled as a {}: {why}",
        expected.kind
    )))
}

fn split_api_version(api_version: &str) -> (&str, &str) {
    api_version.split_once('/').unwrap_or(("", api_version))
}

/// The Go package that upstream's messages use for a group.
fn go_package(group: &str) -> &str {
    match group.split('.').next() {
        None | Some("") => "core",
        Some(first) => first,
    }
}

/// The error for a body whose type could not be determined.
fn unrecognized_error(expected: ExpectedType<'_>, why: impl std::fmt::Display, body: &[u8]) -> Error {
    let kind = expected.kind;
    Error::bad_request(format!(
        "the object provided is unrecognized (must be of type {kind}): {why} ({})",
        body_summary(body)
    ))
}

/// The start of a body, in hex unless it looks like JSON.
fn body_summary(body: &[u8]) -> String {
    const MAX_BYTES: usize = 30;
    let start = body.get(..MAX_BYTES).unwrap_or(body);
    let dots = if body.len() > MAX_BYTES { " ..." } else { "" };
    match body.first() {
        None => "<empty>".into(),
        Some(b'{') => format!("{}{dots}", String::from_utf8_lossy(start)),
        Some(_) => start.iter().map(|byte| format!("{byte:02x}")).collect::<String>() + dots,
    }
}

fn decode_error(expected: ExpectedType<'_>, why: impl std::fmt::Display) -> Error {
    let kind = expected.kind;
    Error::bad_request(format!(
        "{kind} in version {:?} cannot be handled as a {kind}: {why}",
        split_api_version(expected.api_version).1
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_config_map(
        encoding: Encoding,
        body: &str,
        validation: FieldValidation,
    ) -> Result<(Value, Vec<String>), String> {
        let message = api::schema::for_kind("", "v1", "ConfigMap").unwrap();
        let expected = ExpectedType {
            api_version: "v1",
            kind: "ConfigMap",
            message,
            custom: None,
        };
        decode(expected, encoding, body.as_bytes(), validation).map_err(|error| error.message)
    }

    #[test]
    fn decode_errors_match_upstream() {
        for (encoding, body, message) in [
            (
                Encoding::Json,
                r#"{"kind":"Pod","apiVersion":"v1"}"#,
                "Pod in version \"v1\" cannot be handled as a ConfigMap: converting (v1.Pod) to (core.ConfigMap): unknown conversion",
            ),
            (
                Encoding::Json,
                r#"{"kind":"Nope","apiVersion":"v1"}"#,
                "Nope in version \"v1\" cannot be handled as a ConfigMap: no kind \"Nope\" is registered for version \"v1\" in scheme \"pkg/api/legacyscheme/scheme.go:30\"",
            ),
            (
                Encoding::Json,
                "<html>",
                "the object provided is unrecognized (must be of type ConfigMap): couldn't get version/kind; json parse error: invalid character '<' looking for beginning of value (3c68746d6c3e)",
            ),
            (
                Encoding::Json,
                "",
                "the object provided is unrecognized (must be of type ConfigMap): couldn't get version/kind; json parse error: unexpected end of JSON input (<empty>)",
            ),
            (
                Encoding::Json,
                r#"{"data":{"a":1}}"#,
                "ConfigMap in version \"v1\" cannot be handled as a ConfigMap: json: cannot unmarshal number into Go struct field ConfigMap.data of type string",
            ),
        ] {
            assert_eq!(
                decode_config_map(encoding, body, FieldValidation::Warn).unwrap_err(),
                message
            );
        }
    }

    #[test]
    fn unknown_fields_are_rejected_warned_about_or_dropped() {
        let body = r#"{"zz":1,"data":{"a":"1","a":"2"},"nope":{}}"#;
        let faults = [
            "unknown field \"zz\"",
            "duplicate field \"data.a\"",
            "unknown field \"nope\"",
        ];
        let (object, warnings) = decode_config_map(Encoding::Json, body, FieldValidation::Warn).unwrap();
        assert_eq!(
            (object["data"]["a"].as_str(), &warnings[..]),
            (Some("2"), &faults.map(str::to_owned)[..])
        );
        assert_eq!(
            decode_config_map(Encoding::Json, body, FieldValidation::Ignore)
                .unwrap()
                .1,
            Vec::<String>::new()
        );
        assert_eq!(
            decode_config_map(Encoding::Json, body, FieldValidation::Strict).unwrap_err(),
            format!(
                "ConfigMap in version \"v1\" cannot be handled as a ConfigMap: strict decoding error: {}",
                faults.join(", ")
            )
        );
        assert_eq!(
            decode_config_map(
                Encoding::Yaml,
                "data:\n  a: x\n  a: z\nzz: 1\nzz: 2\n",
                FieldValidation::Strict
            )
            .unwrap_err(),
            "ConfigMap in version \"v1\" cannot be handled as a ConfigMap: strict decoding error: yaml: unmarshal errors:\n  line 3: key \"a\" already set in map\n  line 5: key \"zz\" already set in map, unknown field \"zz\""
        );
    }
}
