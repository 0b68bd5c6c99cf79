//! Parsed options for each operation, filled in by the front ends.

use api::{At, FieldError};
use serde_json::{Value, json};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListOptions {
    /// As on the wire, for example `app=web,tier in (a, b)`.
    pub label_selector: String,
    /// As on the wire, for example `spec.nodeName=n1`.
    pub field_selector: String,
    /// Empty means the latest state.
    pub resource_version: String,
    /// Empty, `Exact` or `NotOlderThan`.
    pub resource_version_match: String,
    /// 0 means no limit.
    pub limit: usize,
    /// Continue token from the previous page.
    pub continue_: String,
    /// Invalid for a list; kept so that it can be rejected.
    pub send_initial_events: Option<bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WatchOptions {
    /// As on the wire.
    pub label_selector: String,
    /// As on the wire.
    pub field_selector: String,
    /// Empty: the current state as ADDED events, then changes. `0`: the same from this replica. Otherwise: changes
    /// after that revision.
    pub resource_version: String,
    /// Empty or `NotOlderThan`, the latter only with `send_initial_events`.
    pub resource_version_match: String,
    /// Invalid for a watch; kept so that it can be rejected.
    pub continue_: String,
    /// Whether the client wants bookmarks.
    pub allow_bookmarks: bool,
    /// Send the state as ADDED events, followed by an annotated bookmark, regardless of `resource_version`.
    pub send_initial_events: Option<bool>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum FieldValidation {
    /// Dropped silently.
    Ignore,
    /// Dropped with a warning.
    #[default]
    Warn,
    /// Rejected.
    Strict,
}

impl FieldValidation {
    /// Parses the query parameter; `None` for an unknown value.
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "" | "Warn" => Some(Self::Warn),
            "Ignore" => Some(Self::Ignore),
            "Strict" => Some(Self::Strict),
            _ => None,
        }
    }
}

/// Common to create, update and patch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// Do everything but persist.
    pub dry_run: bool,
    /// The field manager that the client named, if any.
    pub field_manager: String,
    /// The fallback field manager, derived from the user agent.
    pub agent: String,
    pub field_validation: FieldValidation,
    /// Whether the client set `fieldValidation` explicitly.
    pub validation_is_asked: bool,
    /// Server-side apply has already written `metadata.managedFields`.
    pub applied: bool,
}

impl WriteOptions {
    /// The effective field manager; empty for built-in components, which name none.
    pub fn manager(&self) -> &str {
        match self.field_manager.as_str() {
            "" => &self.agent,
            named => named,
        }
    }

    /// The client's options as a `meta.k8s.io/v1` object of the given kind (`CreateOptions`, `UpdateOptions`).
    pub fn to_value(&self, kind: &str) -> Value {
        let mut out = json!({"apiVersion": "meta.k8s.io/v1", "kind": kind});
        if self.dry_run {
            out["dryRun"] = json!(["All"]);
        }
        if !self.field_manager.is_empty() {
            out["fieldManager"] = json!(self.field_manager);
        }
        if self.validation_is_asked {
            out["fieldValidation"] = json!(format!("{:?}", self.field_validation));
        }
        out
    }
}

/// What happens to the deleted object's dependents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeletionPropagation {
    /// They stay.
    Orphan,
    /// The garbage collector deletes them afterwards.
    Background,
    /// The garbage collector deletes them first.
    Foreground,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    /// 0 deletes immediately.
    pub grace_period_seconds: Option<i64>,
    /// `None` uses the kind's default and the existing finalizers.
    pub propagation: Option<DeletionPropagation>,
    /// UID precondition.
    pub uid: Option<String>,
    /// resourceVersion precondition.
    pub resource_version: Option<String>,
    /// Do everything but persist.
    pub dry_run: bool,
    /// Delete an object that cannot be decoded.
    pub ignore_read_errors: bool,
}

pub const IGNORE_READ_ERRORS: &str = "ignoreStoreReadErrorWithClusterBreakingPotential";

impl DeleteOptions {
    /// Parses a `DeleteOptions` object, with upstream's validation errors.
    pub fn from_value(value: &Value) -> Result<Self, Vec<FieldError>> {
        let mut errors = Vec::new();
        let text = |pointer: &str| {
            value
                .at(pointer)
                .and_then(Value::as_str)
                .filter(|t| !t.is_empty())
                .map(str::to_owned)
        };
        let orphan = value.get("orphanDependents").and_then(Value::as_bool);
        let policy = value.get("propagationPolicy").and_then(Value::as_str);
        if let (Some(_), Some(policy)) = (orphan, policy) {
            let why = "orphanDependents and deletionPropagation cannot be both set";
            errors.push(FieldError::invalid("propagationPolicy", policy, why));
        }
        let propagation = match policy {
            None => orphan.map(|orphan| match orphan {
                true => DeletionPropagation::Orphan,
                false => DeletionPropagation::Background,
            }),
            Some(policy) => Self::parse_propagation(policy),
        };
        if let (Some(policy), None) = (policy, propagation) {
            let supported = ["Foreground", "Background", "Orphan", "nil"];
            errors.push(FieldError::not_supported("propagationPolicy", policy, &supported));
        }
        let all: Vec<&str> = value
            .get("dryRun")
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .collect();
        let dry_run = dry_run(&all).unwrap_or_else(|fault| {
            errors.push(fault);
            false
        });
        let ignore_read_errors =
            value[IGNORE_READ_ERRORS] == true && api::features::Feature::AllowUnsafeMalformedObjectDeletion.enabled();
        if ignore_read_errors {
            errors.extend(validate_force_delete(value));
        }
        if errors.is_empty() {
            Ok(Self {
                grace_period_seconds: value.get("gracePeriodSeconds").and_then(Value::as_i64),
                propagation,
                uid: text("/preconditions/uid"),
                resource_version: text("/preconditions/resourceVersion"),
                dry_run,
                ignore_read_errors,
            })
        } else {
            Err(errors)
        }
    }

    pub fn to_value(&self) -> Value {
        let mut out = json!({"apiVersion": "meta.k8s.io/v1", "kind": "DeleteOptions"});
        if let Some(seconds) = self.grace_period_seconds {
            out["gracePeriodSeconds"] = json!(seconds);
        }
        if let Some(policy) = self.propagation {
            out["propagationPolicy"] = json!(format!("{policy:?}"));
        }
        for (field, value) in [("uid", &self.uid), ("resourceVersion", &self.resource_version)] {
            if let Some(value) = value {
                out["preconditions"][field] = json!(value);
            }
        }
        if self.dry_run {
            out["dryRun"] = json!(["All"]);
        }
        out
    }

    pub fn parse_propagation(text: &str) -> Option<DeletionPropagation> {
        match text {
            "Orphan" => Some(DeletionPropagation::Orphan),
            "Background" => Some(DeletionPropagation::Background),
            "Foreground" => Some(DeletionPropagation::Foreground),
            _ => None,
        }
    }
}

/// Parses the values of `dryRun`.
///
/// # Errors
/// For anything but `All`.
pub fn dry_run(values: &[&str]) -> Result<bool, FieldError> {
    if values.iter().all(|value| *value == "All") {
        return Ok(!values.is_empty());
    }
    let found: Value = values.iter().copied().map(Value::from).collect();
    Err(FieldError::not_supported("dryRun", found, &["All"]))
}

/// Force-deleting an unreadable object excludes all other options but a dry run.
fn validate_force_delete(value: &Value) -> Vec<FieldError> {
    let others = [
        "propagationPolicy",
        "orphanDependents",
        "gracePeriodSeconds",
        "preconditions",
    ];
    let is_set = |field: &&&str| {
        value
            .get(**field)
            .is_some_and(|v| v.as_array().is_none_or(|list| !list.is_empty()))
    };
    let fault = |field: &&str| {
        FieldError::invalid(
            IGNORE_READ_ERRORS,
            true,
            format!("cannot be set together with .{field}"),
        )
    };
    others.iter().filter(is_set).map(fault).collect()
}

/// Upstream's limit.
const MAX_FIELD_MANAGER_BYTES: usize = 128;

pub fn validate_field_manager(manager: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if manager.len() > MAX_FIELD_MANAGER_BYTES {
        errors.push(FieldError::too_long("fieldManager", MAX_FIELD_MANAGER_BYTES));
    }
    let unexpected = manager.char_indices().filter(|(_, c)| !is_printable(*c));
    errors.extend(unexpected.map(|(at, c)| {
        let why = format!("invalid character U+{:04X} (at position {at})", u32::from(c));
        FieldError::invalid("fieldManager", manager, why)
    }));
    errors
}

/// The default field manager: the user agent up to its first `/`.
pub fn manager_from_user_agent(agent: &str) -> String {
    let mut manager = String::new();
    for c in agent
        .split('/')
        .next()
        .unwrap_or("")
        .chars()
        .filter(|c| is_printable(*c))
    {
        if manager.len() + c.len_utf8() > MAX_FIELD_MANAGER_BYTES {
            break;
        }
        manager.push(c);
    }
    if manager.is_empty() { "unknown".into() } else { manager }
}

/// As in Go: the only printable whitespace is the space.
fn is_printable(c: char) -> bool {
    c == ' '
        || !(c.is_control()
            || c.is_whitespace()
            || matches!(c, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}'))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn conflicting_delete_options_are_reported() {
        for (options, faults) in [
            (
                json!({"orphanDependents": true, "propagationPolicy": "Orphan"}),
                &[
                    "propagationPolicy: Invalid value: \"Orphan\": orphanDependents and deletionPropagation cannot be both set",
                ][..],
            ),
            (
                json!({"propagationPolicy": "Later", "dryRun": ["Some"]}),
                &[
                    "propagationPolicy: Unsupported value: \"Later\": supported values: \"Foreground\", \"Background\", \"Orphan\", \"nil\"",
                    "dryRun: Unsupported value: [\"Some\"]: supported values: \"All\"",
                ],
            ),
            (
                json!({"ignoreStoreReadErrorWithClusterBreakingPotential": true, "gracePeriodSeconds": 0, "dryRun": []}),
                &[
                    "ignoreStoreReadErrorWithClusterBreakingPotential: Invalid value: true: cannot be set together with .gracePeriodSeconds",
                ],
            ),
            (
                json!({"ignoreStoreReadErrorWithClusterBreakingPotential": true, "dryRun": []}),
                &[],
            ),
            (json!({"dryRun": ["All"], "gracePeriodSeconds": 3}), &[]),
        ] {
            let found = DeleteOptions::from_value(&options).err().unwrap_or_default();
            let found: Vec<String> = found.iter().map(ToString::to_string).collect();
            assert_eq!(found, faults, "{options}");
        }
    }

    #[test]
    fn field_manager_must_be_printable() {
        assert_eq!(manager_from_user_agent("kubectl/v1.32 (linux)"), "kubectl");
        assert_eq!(manager_from_user_agent(""), "unknown");
        assert_eq!(manager_from_user_agent(&"x".repeat(200)).len(), 128);
        assert!(validate_field_manager("a b").is_empty());
        assert_eq!(
            validate_field_manager("a\nb")[0].to_string(),
            "fieldManager: Invalid value: \"a\\nb\": invalid character U+000A (at position 1)"
        );
        assert_eq!(
            validate_field_manager(&"x".repeat(129))[0].to_string(),
            "fieldManager: Too long: may not be more than 128 bytes"
        );
    }
}
