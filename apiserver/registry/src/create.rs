//! The create operation.

use std::borrow::Cow;
use std::sync::Arc;

use api::Error;
use bytes::Bytes;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::Value;
use store::{KeyExpectation, StoreEntry, Txn, TxnCondition, TxnOp, TxnOutcome};
use types::errors::store_error;
use types::meta;
use types::options::WriteOptions;
use types::strategy::{TxnExtras, WriteContext};

use super::decode::ExpectedType;
use super::{AuthorizedRequest, Registry, ServedResource, apply, convert};
use crate::admission::{AdmissionOperation, AdmissionOptions, AdmissionRequest, add_warnings};

/// Attempts to find an unused generated name.
const MAX_NAME_ATTEMPTS: usize = 8;
/// Attempts for a write that conflicts with concurrent ones.
pub(super) const MAX_WRITE_ATTEMPTS: usize = 16;

#[derive(Debug)]
pub struct WriteResult {
    /// The object as stored, or as it would be for a dry run.
    pub entry: Arc<StoreEntry>,
    /// Whether the write created the object.
    pub created: bool,
    /// For `Warning` headers.
    pub warnings: Vec<String>,
}

impl ServedResource {
    pub fn expected_type<'a>(&'a self, api_version: &'a str) -> ExpectedType<'a> {
        ExpectedType {
            api_version,
            kind: &self.info.kind,
            message: self.info.message,
            custom: self.custom(),
        }
    }

    /// The stored form of an object, without a resource version.
    pub(crate) fn encode(&self, object: &Value) -> Result<Bytes, Error> {
        api::codec::value_to_proto(self.message(), object)
            .map(Bytes::from)
            .map_err(|error| Error::bad_request(error.to_string()))
    }
}

pub(super) fn dry_run_entry(key: String, value: Bytes, current: Option<&StoreEntry>) -> Arc<StoreEntry> {
    let (created, revision) = current.map_or((0, 0), |c| (c.create_revision, c.revision));
    Arc::new(StoreEntry::new(key.into(), created, revision, value, None))
}

impl Registry {
    /// Creates an object. `object` is in the requested version, as `decode` returns it.
    ///
    /// # Errors
    /// 409 if it exists, 422 with all validation errors, 403 from admission, 400 if request and object disagree.
    pub async fn create(
        &self,
        access: &AuthorizedRequest,
        object: Value,
        options: &WriteOptions,
    ) -> Result<WriteResult, Error> {
        self.check_growth(access, &object, None)?;
        let mut access = access.clone();
        let mut object = convert::to_storage(&access.kind, object);
        ensure_namespace(&access, &mut object)?;
        access.attributes.name = meta::text(&object, "name").to_owned();
        if !access.attributes.name.is_empty() || meta::text(&object, "generateName").is_empty() {
            return self.create_once(&access, object, options).await;
        }
        // Rarely needed, and JSON text is the cheapest copy.
        let spare = serde_json::to_vec(&object).map_err(Error::internal)?;
        for _ in 1..MAX_NAME_ATTEMPTS {
            match self.create_once(&access, object, options).await {
                Err(error) if error.is_already_exists() => {
                    object = api::codec::parse_json(&spare).map_err(Error::internal)?;
                }
                outcome => return outcome,
            }
        }
        self.create_once(&access, object, options).await
    }

    async fn create_once(
        &self,
        access: &AuthorizedRequest,
        mut object: Value,
        options: &WriteOptions,
    ) -> Result<WriteResult, Error> {
        let kind = &access.kind;
        let now = Timestamp::now();
        let cx = WriteContext {
            store: &*self.store,
            resource: &kind.storage,
            requested: &kind.info,
            user: &access.user,
            subresource: "",
            dry_run: options.dry_run,
            warned: Mutex::default(),
        };
        let custom = kind.custom();
        if custom.is_some_and(|custom| custom.definition.terminating) {
            let why = "create not allowed while custom resource definition is terminating";
            return Err(Error::forbidden(&kind.group_resource(), &access.attributes.name, why));
        }
        let prefix = meta::text(&object, "generateName").to_owned();
        let mut request = access.admission_request(AdmissionOperation::Create, None, AdmissionOptions::Write(options));
        request.generate_name = &prefix;
        // As upstream, an unparsable resource version is ignored, and any other is refused only after admission.
        let has_revision = meta::text(&object, "resourceVersion")
            .parse()
            .is_ok_and(|revision: u64| revision != 0);
        meta::wipe_system_fields(&mut object);
        let mut warnings = add_warnings(meta::deduplicate_owners(&mut object));
        kind.strategy.default(&mut object);
        // Runs before admission. Built-in components set no field manager, so their objects have no tracking cost
        // until the first apply.
        if !options.applied && !options.manager().is_empty() {
            apply::update_managed_fields(self.catalog.webhooks(), access, None, &mut object, options, now).await;
        }
        self.admission.mutate(&request, &mut object).await?;
        warnings.extend(request.take_warnings());
        meta::fill_system_fields(&mut object, kind.strategy.tracks_generation(), now);
        let named = resolve_name(access, &mut object)?;
        if named.is_some() {
            // Some defaults derive from the name.
            kind.strategy.default(&mut object);
        }
        let access = named.as_ref().unwrap_or(access);
        let request = access.admission_request(AdmissionOperation::Create, None, AdmissionOptions::Write(options));
        kind.strategy.complete(&cx, &mut object, None).await?;
        kind.gated_fields.drop_disabled(&mut object, None);
        kind.strategy.prepare_create(&cx, &mut object);
        let mut faults = meta::validate(&object, kind.info.namespaced, &*kind.strategy);
        faults.extend(meta::validate_finalizer_names(&object, &kind.info));
        faults.extend(types::workload_size::validate(&kind.storage, &object, None));
        faults.extend(kind.strategy.validate(&cx, &object));
        if !faults.is_empty() {
            let preceding = kind.strategy.preceding_error(&cx, &object, None).await;
            return Err(
                preceding.unwrap_or_else(|| Error::invalid(&kind.group_kind(), &access.attributes.name, faults))
            );
        }
        warnings.extend(add_warnings(kind.strategy.warnings(&object, None)));
        self.admission.validate(&request, &object).await?;
        if has_revision {
            return Err(Error::bad_request(
                "resourceVersion should not be set on objects to be created",
            ));
        }
        let entry = self.insert(access, &cx, &request, object, options, now).await?;
        warnings.extend(request.take_warnings());
        let written = WriteResult {
            entry,
            created: true,
            warnings,
        };
        self.convert_result(kind, written).await
    }

    /// Writes the object, retrying while an allocator's condition fails.
    async fn insert(
        &self,
        access: &AuthorizedRequest,
        cx: &WriteContext<'_>,
        request: &AdmissionRequest<'_>,
        mut wanted: Value,
        options: &WriteOptions,
        now: Timestamp,
    ) -> Result<Arc<StoreEntry>, Error> {
        let (kind, key) = (&access.kind, access.key());
        let is_generated = !meta::text(&wanted, "generateName").is_empty();
        for attempt in 0..MAX_WRITE_ATTEMPTS {
            let mut object = Cow::Borrowed(&wanted);
            let TxnExtras { conditions, ops } = kind.strategy.before_create(cx, &mut object).await?;
            let reserved = self.admission.reserve(request, &object, attempt > 0).await?;
            let value = self.encode_within_size_limit(kind, &object, options).await?;
            let is_as_stored = kind.custom().is_none() && matches!(object, Cow::Borrowed(_));
            drop(object);
            if cx.dry_run {
                return match self.store.get(&key, store::ReadAt::Latest).await.map_err(store_error)? {
                    Some(current) => Err(self.already_exists_error(access, is_generated, Some(&current))),
                    None => Ok(dry_run_entry(key, value, None)),
                };
            }
            // Free the object now, while its memory is still in the CPU cache for the next request; after the disk
            // write it would not be.
            let spare = is_as_stored.then(|| value.clone());
            if is_as_stored {
                wanted = Value::Null;
            }
            let put = TxnOp::Put {
                key: key.clone(),
                value,
                expires_at: self.expiry(kind, now),
            };
            let txn = Txn {
                conditions: [TxnCondition {
                    key: key.clone(),
                    expect: KeyExpectation::Absent,
                }]
                .into_iter()
                .chain(conditions)
                .chain(reserved.extra.conditions)
                .collect(),
                ops: [put].into_iter().chain(ops).chain(reserved.extra.ops).collect(),
            };
            match self.store.transact(txn).await.map_err(store_error)? {
                TxnOutcome::Committed { entries, .. } => return committed_entry(entries),
                TxnOutcome::Conflict { condition: 0, current } => {
                    return Err(self.already_exists_error(access, is_generated, current.as_deref()));
                }
                TxnOutcome::Conflict { .. } => {}
            }
            if let Some(spare) = spare {
                wanted = kind.decode_stored(&spare)?;
            }
        }
        Err(Error::server_timeout(&kind.group_resource(), "create", 1))
    }

    /// 409, with a hint if the existing object is being deleted.
    fn already_exists_error(
        &self,
        access: &AuthorizedRequest,
        is_generated: bool,
        current: Option<&StoreEntry>,
    ) -> Error {
        let (resource, name) = (access.kind.group_resource(), &access.attributes.name);
        if is_generated {
            return Error::generate_name_conflict(&resource, name);
        }
        let mut error = Error::already_exists(&resource, name);
        let deleting = current
            .and_then(|entry| access.kind.stored_value(entry).ok())
            .is_some_and(|object| meta::is_deleting(&object));
        if deleting {
            error.message = format!("object is being deleted: {}", error.message);
        }
        error
    }
}

/// The entry of a transaction's first op.
pub(super) fn committed_entry(entries: Vec<Option<Arc<StoreEntry>>>) -> Result<Arc<StoreEntry>, Error> {
    entries
        .into_iter()
        .next()
        .flatten()
        .ok_or_else(|| Error::internal("store: committed without an entry"))
}

/// Generates the name if needed. Returns an updated request if the name was generated or set by admission. Admission
/// may not change the namespace.
fn resolve_name(access: &AuthorizedRequest, object: &mut Value) -> Result<Option<AuthorizedRequest>, Error> {
    check_namespace(access.namespace(), meta::text(object, "namespace"))?;
    let prefix = meta::text(object, "generateName");
    if meta::text(object, "name").is_empty() && !prefix.is_empty() {
        let name = meta::generate_name(prefix);
        meta::metadata_mut(object).insert("name".into(), name.into());
    }
    let name = meta::text(object, "name");
    if name == access.attributes.name {
        return Ok(None);
    }
    let mut named = access.clone();
    named.attributes.name = name.to_owned();
    Ok(Some(named))
}

/// Sets the object's namespace from the request. For cluster-scoped kinds it is removed, since users often set one on
/// everything they install together.
///
/// # Errors
/// 400 if the object has a different namespace.
pub(super) fn ensure_namespace(access: &AuthorizedRequest, object: &mut Value) -> Result<(), Error> {
    let wanted = &access.attributes.namespace;
    if access.kind.info.namespaced {
        check_namespace(wanted, meta::text(object, "namespace"))?;
        meta::metadata_mut(object).insert("namespace".into(), wanted.as_str().into());
    } else if let Some(metadata) = object.get_mut("metadata") {
        types::strategy::remove(metadata, "namespace");
    }
    Ok(())
}

/// The body's namespace, if set, must match the request's.
pub(super) fn check_namespace(request: &str, object: &str) -> Result<(), Error> {
    if object.is_empty() || object == request {
        return Ok(());
    }
    Err(Error::bad_request(
        "the namespace of the provided object does not match the namespace sent on the request",
    ))
}
