//! Object operations shared by HTTP and gRPC, which only decode requests and encode responses. [`registry::served`]
//! defines the kinds, subresources and verbs.

use std::pin::pin;
use std::sync::Arc;

use access::audit;
use access::audit::policy::AuditLevel;
use api::Error;
use api::codec::Encoding;
use api::schema::{self, Message};
use registry::admission::add_warnings;
use registry::decode::{self, ExpectedType};
use registry::patch::{ParsedPatch, PatchType};
use registry::{AuthorizedRequest, Registry, WriteResult, large_objects, scale};
use serde_json::Value;
use store::StoreEntry;
use types::options::{FieldValidation, WriteOptions};

/// The body of a write, as received.
#[derive(Clone, Copy)]
pub(crate) enum WriteBody<'a> {
    /// Text or enveloped protobuf, from HTTP.
    Encoded(Encoding, &'a [u8]),
    /// A bare message, from gRPC.
    Message(&'a [u8]),
}

impl WriteBody<'_> {
    fn size(self) -> usize {
        let (Self::Encoded(_, body) | Self::Message(body)) = self;
        body.len()
    }

    /// Decodes the object and returns any warnings.
    fn read(self, expected: ExpectedType<'_>, validation: FieldValidation) -> Result<(Value, Vec<String>), Error> {
        match self {
            Self::Encoded(encoding, body) => decode::decode(expected, encoding, body, validation),
            Self::Message(body) => {
                let object = decode::from_message(expected, body)?;
                if audit::level() > AuditLevel::None {
                    audit::request_object(object.clone());
                }
                Ok((object, Vec::new()))
            }
        }
    }
}

pub(crate) enum CallResult {
    /// An object as it is stored.
    Object(Arc<StoreEntry>),
    /// The Scale subresource.
    Scale(Value),
    /// An object that is never stored, such as a review or a token.
    Document(Value, &'static Message),
    /// Success without a body.
    Done,
}

pub(crate) struct WriteOutcome {
    pub answer: CallResult,
    /// Whether the write created an object.
    pub created: bool,
    pub warnings: Vec<String>,
}

impl From<WriteResult> for WriteOutcome {
    fn from(written: WriteResult) -> Self {
        Self {
            answer: CallResult::Object(written.entry),
            created: written.created,
            warnings: written.warnings,
        }
    }
}

impl From<(Value, WriteResult)> for WriteOutcome {
    fn from((view, written): (Value, WriteResult)) -> Self {
        Self {
            answer: CallResult::Scale(view),
            created: false,
            warnings: written.warnings,
        }
    }
}

impl WriteOutcome {
    fn created(result: CallResult) -> Self {
        Self {
            answer: result,
            created: true,
            warnings: Vec::new(),
        }
    }
}

/// Reads an object, or the part of it that the request names.
///
/// # Errors
/// As [`Registry::get`].
pub(crate) async fn get(
    registry: &Registry,
    access: &AuthorizedRequest,
    resource_version: &str,
) -> Result<CallResult, Error> {
    if access.attributes.subresource == "scale" {
        return registry
            .get_scale(access, resource_version)
            .await
            .map(CallResult::Scale);
    }
    registry.get(access, resource_version).await.map(CallResult::Object)
}

/// Creates an object, or performs a create-style action such as a binding or a review.
///
/// # Errors
///
/// 400 for a body of another kind; registry errors.
pub(crate) async fn create(
    registry: &Registry,
    access: &AuthorizedRequest,
    body: WriteBody<'_>,
    options: &WriteOptions,
) -> Result<WriteOutcome, Error> {
    let work = pin!(async {
        let (kind, part) = (&access.kind, access.attributes.subresource.as_str());
        let own = kind.api_version();
        let expected = match part {
            "binding" => document("", "v1", "Binding")?,
            "" if kind.is_bindings() => document("", "v1", "Binding")?,
            "eviction" => document("policy", "policy/v1", "Eviction")?,
            "token" => document("authentication.k8s.io", "authentication.k8s.io/v1", "TokenRequest")?,
            "" => kind.expected_type(&own),
            _ => return Err(Error::no_such_path()),
        };
        let (object, unknown) = body.read(expected, options.field_validation)?;
        let unknown = add_warnings(unknown);
        let outcome = match part {
            "eviction" => {
                let evicted = Box::pin(registry.create_eviction(access, &object, options.dry_run)).await;
                evicted.map(|()| WriteOutcome::created(CallResult::Done))
            }
            "token" => {
                let issued = Box::pin(registry.issue_token(access, object)).await;
                issued.map(|(token, warnings)| WriteOutcome {
                    warnings,
                    ..WriteOutcome::created(CallResult::Document(token, expected.message))
                })
            }
            "" if kind.is_review() => {
                let result = registry.review(access, object).await;
                result.map(|result| WriteOutcome::created(CallResult::Document(result, expected.message)))
            }
            "" if !kind.is_bindings() => registry.create(access, object, options).await.map(WriteOutcome::from),
            _ => {
                let bound = registry.create_binding(access, &object, options.dry_run).await;
                bound.map(|()| WriteOutcome::created(CallResult::Done))
            }
        };
        with_decode_warnings(outcome, unknown)
    });
    large_objects::poll_in_place_if_large(body.size(), work).await
}

/// Replaces an object or a part of it.
///
/// # Errors
///
/// 400 for a body of the wrong type; otherwise as [`Registry::update`].
pub(crate) async fn update(
    registry: &Registry,
    access: &AuthorizedRequest,
    body: WriteBody<'_>,
    options: &WriteOptions,
) -> Result<WriteOutcome, Error> {
    let work = pin!(async {
        if access.attributes.subresource == "scale" {
            let (wanted, unknown) = body.read(scale::expected_type()?, options.field_validation)?;
            let unknown = add_warnings(unknown);
            let scaled = registry.update_scale(access, |_| Ok(wanted.clone()), options).await;
            return with_decode_warnings(scaled.map(WriteOutcome::from), unknown);
        }
        let own = access.kind.api_version();
        let (object, unknown) = body.read(access.kind.expected_type(&own), options.field_validation)?;
        let unknown = add_warnings(unknown);
        let updated = registry.update(access, object, options).await;
        with_decode_warnings(updated.map(WriteOutcome::from), unknown)
    });
    large_objects::poll_in_place_if_large(body.size(), work).await
}

pub(crate) enum PatchOperation<'a> {
    /// A patch of this type.
    Patch(PatchType, &'a [u8]),
    /// Server-side apply of the fields that the client manages.
    Apply {
        /// YAML or JSON.
        configuration: &'a [u8],
        /// Takes ownership of conflicting fields.
        force: bool,
    },
}

/// Patches an object or a part of it.
///
/// # Errors
///
/// 400 for an invalid patch; otherwise as [`Registry::patch`] and [`Registry::apply`].
pub(crate) async fn patch(
    registry: &Registry,
    access: &AuthorizedRequest,
    change: PatchOperation<'_>,
    options: &WriteOptions,
) -> Result<WriteOutcome, Error> {
    let (PatchOperation::Patch(_, body)
    | PatchOperation::Apply {
        configuration: body, ..
    }) = change;
    let work = pin!(async {
        let scales = access.attributes.subresource == "scale";
        let (kind, body) = match change {
            PatchOperation::Apply { configuration, force } if scales => {
                let applied = Box::pin(registry.apply_scale(access, configuration, force, options)).await;
                return applied.map(WriteOutcome::from);
            }
            PatchOperation::Apply { configuration, force } => {
                let applied = registry.apply(access, configuration, force, options).await;
                return applied.map(WriteOutcome::from);
            }
            PatchOperation::Patch(kind, body) => (kind, body),
        };
        let patch = ParsedPatch::parse(kind, body)?;
        if !scales {
            return registry.patch(access, &patch, options).await.map(WriteOutcome::from);
        }
        let expected = scale::expected_type()?;
        let change = |old: Value| Ok(patch.apply_checked(expected, &old, options.field_validation)?.0);
        registry
            .update_scale(access, change, options)
            .await
            .map(WriteOutcome::from)
    });
    large_objects::poll_in_place_if_large(body.len(), work).await
}

/// The expected type of a subresource body.
fn document(group: &str, api_version: &'static str, kind: &'static str) -> Result<ExpectedType<'static>, Error> {
    let message =
        schema::for_kind(group, "v1", kind).ok_or_else(|| Error::internal(format!("no schema for {kind}")))?;
    Ok(ExpectedType {
        api_version,
        kind,
        message,
        custom: None,
    })
}

/// Prepends the body's decoding warnings.
fn with_decode_warnings(outcome: Result<WriteOutcome, Error>, unknown: Vec<String>) -> Result<WriteOutcome, Error> {
    let mut outcome = outcome?;
    outcome.warnings.splice(..0, unknown);
    Ok(outcome)
}
