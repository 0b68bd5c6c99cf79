//! [`FieldError`]: a validation error of one field, in upstream's wording.

use crate::meta::StatusCause;
use serde_json::Value;
use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FieldErrorKind {
    Required,
    /// The value is malformed or out of range.
    Invalid,
    /// The value is not one of the supported values.
    NotSupported,
    /// The field may not be set here.
    Forbidden,
    Duplicate,
    /// The value is too long; it is omitted from the message.
    TooLong,
    /// The field has too many items; `bad_value` is the item count.
    TooMany,
    /// The value refers to something that does not exist.
    NotFound,
    TypeInvalid,
    /// Validation itself failed.
    Internal,
}

impl FieldErrorKind {
    /// The text at the start of the message.
    pub fn text(self) -> &'static str {
        match self {
            FieldErrorKind::Required => "Required value",
            FieldErrorKind::Invalid | FieldErrorKind::TypeInvalid => "Invalid value",
            FieldErrorKind::NotSupported => "Unsupported value",
            FieldErrorKind::Forbidden => "Forbidden",
            FieldErrorKind::Duplicate => "Duplicate value",
            FieldErrorKind::TooLong => "Too long",
            FieldErrorKind::TooMany => "Too many",
            FieldErrorKind::NotFound => "Not found",
            FieldErrorKind::Internal => "Internal error",
        }
    }

    /// The `reason` of the cause in a Status.
    pub(crate) fn reason(self) -> &'static str {
        match self {
            FieldErrorKind::Required => "FieldValueRequired",
            FieldErrorKind::Invalid => "FieldValueInvalid",
            FieldErrorKind::NotSupported => "FieldValueNotSupported",
            FieldErrorKind::Forbidden => "FieldValueForbidden",
            FieldErrorKind::Duplicate => "FieldValueDuplicate",
            FieldErrorKind::TooLong => "FieldValueTooLong",
            FieldErrorKind::TooMany => "FieldValueTooMany",
            FieldErrorKind::NotFound => "FieldValueNotFound",
            FieldErrorKind::TypeInvalid => "FieldValueTypeInvalid",
            FieldErrorKind::Internal => "InternalError",
        }
    }

    fn shows_value(self) -> bool {
        use FieldErrorKind::*;
        !matches!(self, Required | Forbidden | TooLong | Internal)
    }
}

/// A validation rule whose errors some requests ignore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaivableRule {
    /// An address must be unambiguous. An update may keep a stored one.
    StrictAddress,
    /// Another rule that depends on a feature gate. An update may keep a stored value.
    FeatureGate,
    /// Only a static manifest may have this name.
    ReservedName,
    /// Only a CronJob that already has a time zone in its schedule may have one.
    ZoneInSchedule,
}

/// A validation error of one field.
#[derive(Clone, Debug, PartialEq)]
pub struct FieldError {
    pub kind: FieldErrorKind,
    /// The field path, such as `spec.containers[0].image`.
    pub field: String,
    /// The invalid value, if the message should show it.
    pub bad_value: Option<Value>,
    /// Describes the expected value; may be empty.
    pub detail: String,
    /// Not shown to clients.
    pub rule: Option<WaivableRule>,
}

impl FieldError {
    fn new(
        kind: FieldErrorKind,
        field: impl Into<String>,
        bad_value: Option<Value>,
        detail: impl Into<String>,
    ) -> Self {
        FieldError {
            kind,
            field: field.into(),
            bad_value,
            detail: detail.into(),
            rule: None,
        }
    }

    pub fn required(field: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(FieldErrorKind::Required, field, None, detail)
    }

    pub fn invalid(field: impl Into<String>, value: impl Into<Value>, detail: impl Into<String>) -> Self {
        Self::new(FieldErrorKind::Invalid, field, Some(value.into()), detail)
    }

    pub fn type_invalid(field: impl Into<String>, value: impl Into<Value>, detail: impl Into<String>) -> Self {
        Self::new(FieldErrorKind::TypeInvalid, field, Some(value.into()), detail)
    }

    /// The value is not one of `supported`, which the message lists in the order given.
    pub fn not_supported(field: impl Into<String>, value: impl Into<Value>, supported: &[&str]) -> Self {
        let detail = match supported {
            [] => String::new(),
            _ => {
                let quoted: Vec<_> = supported.iter().map(|value| format!("{value:?}")).collect();
                format!("supported values: {}", quoted.join(", "))
            }
        };
        Self::new(FieldErrorKind::NotSupported, field, Some(value.into()), detail)
    }

    pub fn forbidden(field: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(FieldErrorKind::Forbidden, field, None, detail)
    }

    pub fn duplicate(field: impl Into<String>, value: impl Into<Value>) -> Self {
        Self::new(FieldErrorKind::Duplicate, field, Some(value.into()), "")
    }

    /// The text is longer than `max` bytes.
    pub fn too_long(field: impl Into<String>, max: usize) -> Self {
        Self::new(
            FieldErrorKind::TooLong,
            field,
            None,
            format!("may not be more than {max} bytes"),
        )
    }

    pub fn too_many(field: impl Into<String>, actual: usize, max: usize) -> Self {
        let items = if max == 1 { "item" } else { "items" };
        let detail = format!("must have at most {max} {items}");
        Self::new(FieldErrorKind::TooMany, field, Some(actual.into()), detail)
    }

    pub fn not_found(field: impl Into<String>, value: impl Into<Value>) -> Self {
        Self::new(FieldErrorKind::NotFound, field, Some(value.into()), "")
    }

    pub fn internal(field: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(FieldErrorKind::Internal, field, None, detail)
    }

    /// The message without the path.
    pub(crate) fn body(&self) -> String {
        let mut body = self.kind.text().to_string();
        if let Some(value) = self.bad_value.as_ref().filter(|_| self.kind.shows_value()) {
            body.push_str(&format!(": {value}"));
        }
        if !self.detail.is_empty() {
            body.push_str(": ");
            body.push_str(&self.detail);
        }
        body
    }

    pub fn cause(&self) -> StatusCause {
        StatusCause {
            reason: Some(self.kind.reason().to_string()),
            message: Some(self.body()),
            field: Some(self.field.clone()),
        }
    }
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.body())
    }
}

impl std::error::Error for FieldError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_match_upstream() {
        let table = [
            (FieldError::required("spec.name", ""), "spec.name: Required value"),
            (
                FieldError::required("spec.name", "must be set"),
                "spec.name: Required value: must be set",
            ),
            (
                FieldError::invalid("a", "x\"y", "bad"),
                r#"a: Invalid value: "x\"y": bad"#,
            ),
            (
                FieldError::invalid("a", 5, "must be less"),
                "a: Invalid value: 5: must be less",
            ),
            (
                FieldError::not_supported("p", "U", &["A", "B"]),
                r#"p: Unsupported value: "U": supported values: "A", "B""#,
            ),
            (FieldError::forbidden("f", "no"), "f: Forbidden: no"),
            (
                FieldError::too_long("f", 253),
                "f: Too long: may not be more than 253 bytes",
            ),
            (
                FieldError::too_many("f", 5, 3),
                "f: Too many: 5: must have at most 3 items",
            ),
            (FieldError::duplicate("f", "v"), r#"f: Duplicate value: "v""#),
        ];
        for (error, text) in table {
            assert_eq!(error.to_string(), text);
        }
    }
}
