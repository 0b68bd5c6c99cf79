//! Patches: JSON patch, JSON merge patch, strategic merge patch.

use api::codec::packed;
use api::{Error, FieldError, GroupKind, codec, go};
use serde_json::Value;
use types::options::{FieldValidation, WriteOptions};

use super::admission::add_warnings;
use super::create::WriteResult;
use super::decode::{self, ExpectedType};
use super::large_objects;
use super::update::{UpdateRules, check_name};
use super::{AuthorizedRequest, Registry, convert};

/// Patch content types for custom objects, which have no Go schema and so no strategic merge.
pub(crate) const CUSTOM_PATCHES: &[&str] = &[
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/apply-patch+yaml",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PatchType {
    /// RFC 6902.
    Json,
    /// RFC 7396.
    Merge,
    /// Kubernetes strategic merge, with list semantics from the schema.
    Strategic,
}

pub struct ParsedPatch {
    form: PatchBody,
    text: Vec<u8>,
    /// Duplicate fields, and unknown fields in JSON patch operations.
    faults: Vec<String>,
}

enum PatchBody {
    Json,
    Merge(Value),
    Strategic(Value),
}

impl ParsedPatch {
    /// Parses the body. A JSON patch's operations are parsed when it is applied.
    ///
    /// # Errors
    /// 400 if the body is not a patch of this type.
    pub fn parse(kind: PatchType, body: &[u8]) -> Result<Self, Error> {
        let unreadable = |why: String| match kind {
            PatchType::Strategic => Error::bad_request(why),
            _ => Error::bad_request(format!("error decoding patch: {why}")),
        };
        let read = codec::parse_json_strict(body);
        let (mut value, mut faults) = read.map_err(|error| unreadable(error.to_string()))?;
        let (fits, go_type) = match kind {
            PatchType::Json => (value.is_array(), "[]handlers.jsonPatchOp"),
            PatchType::Merge | PatchType::Strategic => (value.is_object(), "map[string]interface {}"),
        };
        if !fits {
            let found = decode::json_type(&value);
            return Err(unreadable(format!(
                "json: cannot unmarshal {found} into Go value of type {go_type}"
            )));
        }
        if kind == PatchType::Json {
            faults = operation_field_errors(&value, &faults);
        }
        let form = match kind {
            PatchType::Json => PatchBody::Json,
            PatchType::Merge => PatchBody::Merge(value),
            PatchType::Strategic => {
                codec::whole_numbers(&mut value);
                PatchBody::Strategic(value)
            }
        };
        Ok(Self {
            form,
            text: body.to_vec(),
            faults,
        })
    }

    /// Approximate bytes that the patch writes. Copy operations are rare but can expand a lot.
    fn estimated_size(&self) -> usize {
        let copies = matches!(self.form, PatchBody::Json) && self.text.windows(6).any(|text| text == b"\"copy\"");
        if copies { usize::MAX } else { self.text.len() }
    }

    /// The patched value, which may have unknown fields and wrong types.
    ///
    /// # Errors
    /// 400 or 422 if the patch does not apply.
    pub(crate) fn apply(&self, expected: ExpectedType<'_>, object: &Value) -> Result<Value, Error> {
        if let PatchBody::Merge(patch) | PatchBody::Strategic(patch) = &self.form
            && patch["metadata"]["managedFields"].is_null()
        {
            return self.apply_directly(expected, object);
        }
        self.apply_unpacked(expected, object)
    }

    /// For a patch that may read or write field sets.
    fn apply_unpacked(&self, expected: ExpectedType<'_>, object: &Value) -> Result<Value, Error> {
        let mut object = object.clone();
        packed::unpack(&mut object);
        let mut patched = self.apply_directly(expected, &object)?;
        packed::invalidate_lookalikes(&mut patched);
        Ok(patched)
    }

    fn apply_directly(&self, expected: ExpectedType<'_>, object: &Value) -> Result<Value, Error> {
        match &self.form {
            PatchBody::Json => api::patch::json_patch(object, &self.text).map_err(patch_error_to_api_error),
            PatchBody::Merge(patch) => {
                let mut patched = object.clone();
                api::patch::merge_patch(&mut patched, patch);
                Ok(patched)
            }
            PatchBody::Strategic(_) if expected.custom.is_some() => Err(Error::unsupported_media_type(CUSTOM_PATCHES)),
            PatchBody::Strategic(patch) => {
                api::patch::strategic_merge(expected.message, object, patch).map_err(patch_error_to_api_error)
            }
        }
    }

    /// The patched object, checked against the schema.
    ///
    /// # Errors
    /// As [`ParsedPatch::apply`]; 422 naming the patch if the result is not a valid object of the kind.
    pub fn apply_checked(
        &self,
        expected: ExpectedType<'_>,
        object: &Value,
        validation: FieldValidation,
    ) -> Result<(Value, Vec<String>), Error> {
        let patched = large_objects::block_in_place_if_large(self.estimated_size(), || self.apply(expected, object))?;
        large_objects::check_complexity(&patched)?;
        let blame = |why: String| {
            let shown = match &self.form {
                PatchBody::Strategic(patch) => go::plain(patch),
                _ => self.apply_unpacked(expected, object).unwrap_or_default().to_string(),
            };
            let fault = FieldError::invalid("patch", shown, why);
            Error::invalid(&GroupKind::new("", ""), "", vec![fault])
        };
        let mut faults = (validation != FieldValidation::Ignore).then(|| self.faults.clone());
        let normal = decode::try_normalize(expected, patched, faults.as_mut());
        let (normal, faults) = (
            normal.map_err(|error| blame(error.to_string()))?,
            faults.unwrap_or_default(),
        );
        if validation == FieldValidation::Strict && !faults.is_empty() {
            return Err(blame(decode::strict_error(&[], &faults)));
        }
        Ok((normal, faults))
    }
}

/// Duplicate and unknown fields in a JSON patch's operations.
fn operation_field_errors(patch: &Value, duplicates: &[String]) -> Vec<String> {
    let operations = patch.as_array().into_iter().flatten().enumerate();
    let strangers = operations.flat_map(|(index, operation)| {
        let fields = operation.as_object().into_iter().flatten();
        let unexpected = fields.filter(|(field, _)| !matches!(field.as_str(), "op" | "path" | "from" | "value"));
        unexpected.map(move |(field, _)| format!("json patch unknown field \"[{index}].{field}\""))
    });
    duplicates
        .iter()
        .map(|fault| format!("json patch {fault}"))
        .chain(strangers)
        .collect()
}

fn patch_error_to_api_error(error: api::patch::Error) -> Error {
    match error {
        api::patch::Error::Malformed(why) => Error::bad_request(why),
        api::patch::Error::TooManyOperations(_) => Error::too_large(error),
        // Upstream does not report the reason. A limit is named, because the patch does not show it.
        api::patch::Error::Inapplicable(_) | api::patch::Error::TestFailed(_) | api::patch::Error::CopyLimit(_) => {
            tracing::debug!(why = %error, "patch does not apply");
            let mut message = "the server rejected our request due to an error in our request".to_owned();
            if matches!(error, api::patch::Error::CopyLimit(_)) {
                message = format!("{message}: {error}");
            }
            Error {
                code: 422,
                reason: "Invalid".into(),
                message,
                details: Some(Box::default()),
            }
        }
    }
}

impl Registry {
    /// Patches an object or one of its subresources, retrying on conflicts.
    ///
    /// # Errors
    /// As [`Registry::update`] and [`ParsedPatch::apply_checked`].
    pub async fn patch(
        &self,
        access: &AuthorizedRequest,
        patch: &ParsedPatch,
        options: &WriteOptions,
    ) -> Result<WriteResult, Error> {
        let kind = &access.kind;
        let api_version = kind.api_version();
        let expected = kind.expected_type(&api_version);
        let unknown = parking_lot::Mutex::new(Vec::new());
        let change = |old: &Value| {
            let patched = if kind.is_storage_version() {
                patch.apply_checked(expected, old, options.field_validation)
            } else {
                patch.apply_checked(
                    expected,
                    &convert::from_storage(kind, old.clone()),
                    options.field_validation,
                )
            };
            let (new, warnings) = patched?;
            *unknown.lock() = add_warnings(warnings);
            check_name(access, &new)?;
            if kind.info.namespaced {
                super::create::check_namespace(access.namespace(), types::meta::text(&new, "namespace"))?;
            }
            Ok(convert::to_storage(kind, new))
        };
        let mut written = self
            .guaranteed_update(
                access,
                &change,
                UpdateRules {
                    retry: true,
                    unconditional: true,
                    trusted: false,
                },
                options,
            )
            .await?;
        written.warnings.extend(unknown.into_inner());
        Ok(written)
    }
}
