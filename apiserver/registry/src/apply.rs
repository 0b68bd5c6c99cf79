//! Server-side apply and managed-fields tracking.
//!
//! Field managers are recorded before admission, so that changes by webhooks, policies and the kind's own rules are not
//! attributed to the caller.

use std::borrow::Cow;

use api::apply::{self, FieldManager, KindSchema, VersionConverter};
use api::{At, Error, codec};
use extensions::convert::SharedConversionWebhooks;
use jiff::Timestamp;
use serde_json::{Value, json};
use types::meta;
use types::options::{FieldValidation, WriteOptions};

use super::conversion_cache::{self, ConversionCache};
use super::create::WriteResult;
use super::decode::{self, ExpectedType};
use super::update::{UpdateRules, check_identity};
use super::{AuthorizedRequest, Registry, ServedResource, convert, large_objects, scale};

/// Records in `new` which fields a create or update changed. An object without managed fields stays untracked until its
/// first apply.
pub(super) async fn update_managed_fields(
    webhooks: &SharedConversionWebhooks,
    access: &AuthorizedRequest,
    old: Option<&Value>,
    new: &mut Value,
    options: &WriteOptions,
    now: Timestamp,
) {
    let (api_version, now) = (access.kind.api_version(), meta::time(now));
    let manager = if options.manager().is_empty() {
        &access.user.name
    } else {
        options.manager()
    };
    let writer = writer(access, manager, &api_version, &now);
    let conversions = ConversionCache::default();
    let served = ServedVersions(&access.kind, &conversions);
    // The write itself is valid, so as upstream a tracking failure does not fail it, and the managers stay.
    let fail = |new: &mut Value, error: &dyn std::fmt::Display| {
        if let (Some(old), Some(metadata)) = (old, new.get_mut("metadata")) {
            types::strategy::restore(metadata, &old["metadata"], "managedFields");
        }
        tracing::warn!(key = %access.key(), %error, "cannot update managed fields");
    };
    if !conversion_cache::may_be_needed(&access.kind) {
        if let Err(error) = apply::update(&served, old, new, writer) {
            fail(new, &error);
        }
        return;
    }
    loop {
        let mut tracked = new.clone();
        if let Err(error) = apply::update(&served, old, &mut tracked, writer) {
            return fail(new, &error);
        }
        match conversions.convert_pending(webhooks, &access.kind).await {
            Ok(true) => {}
            Ok(false) => {
                *new = tracked;
                return;
            }
            Err(error) => return fail(new, &error.message),
        }
    }
}

/// Records the server as the manager of a status that it writes directly to the store.
pub(super) fn track_own_status(kind: &ServedResource, old: &Value, new: &mut Value, now: Timestamp) {
    let writer = FieldManager {
        manager: "kube-apiserver",
        api_version: &kind.api_version(),
        subresource: "status",
        now: &meta::time(now),
        scope: kind.strategy.field_scope(&kind.info, "status"),
    };
    if let Err(error) = apply::update(
        &ServedVersions(kind, &ConversionCache::default()),
        Some(old),
        new,
        writer,
    ) {
        tracing::warn!(name = meta::text(old, "name"), %error, "cannot update managed fields");
    }
}

fn writer<'a>(access: &'a AuthorizedRequest, manager: &'a str, api_version: &'a str, now: &'a str) -> FieldManager<'a> {
    let subresource = access.attributes.subresource.as_str();
    FieldManager {
        manager,
        api_version,
        subresource,
        now,
        scope: access.kind.strategy.field_scope(&access.kind.info, subresource),
    }
}

/// Restores the managers' timestamps if nothing else changed, so that a no-op write stays a no-op.
pub(super) fn restore_manager_timestamps(new: &mut Value, old: &Value) {
    const FIELD: &str = "managedFields";
    let [Some(now), Some(before)] = [&*new, old].map(|object| object["metadata"][FIELD].as_array()) else {
        return;
    };
    let timeless = |(now, before): (&Value, &Value)| {
        fields_except(Some(now), &["time"]).eq(fields_except(Some(before), &["time"]))
    };
    let is_same = now.len() == before.len() && now != before && now.iter().zip(before).all(timeless);
    if is_same && equal_ignoring_managed_fields(new, old) {
        meta::metadata_mut(new).insert(FIELD.into(), old["metadata"][FIELD].clone());
    }
}

/// True if the objects differ at most in their resource version.
pub(super) fn is_unchanged(new: &Value, old: &Value) -> bool {
    const MANAGED_FIELDS: &str = "/metadata/managedFields";
    new.at(MANAGED_FIELDS) == old.at(MANAGED_FIELDS) && equal_ignoring_managed_fields(new, old)
}

/// Like `is_unchanged`, but also ignores managed fields.
fn equal_ignoring_managed_fields(new: &Value, old: &Value) -> bool {
    const SKIPPED: &[&str] = &["resourceVersion", "managedFields"];
    fields_except(Some(new), &["metadata"]).eq(fields_except(Some(old), &["metadata"]))
        && fields_except(new.get("metadata"), SKIPPED).eq(fields_except(old.get("metadata"), SKIPPED))
}

fn fields_except<'a>(
    object: Option<&'a Value>,
    skipped: &'a [&'a str],
) -> impl Iterator<Item = (&'a String, &'a Value)> {
    let all = object.and_then(Value::as_object).into_iter().flatten();
    all.filter(move |(field, _)| !skipped.contains(&field.as_str()))
}

/// The versions of a kind, with cached webhook conversions.
struct ServedVersions<'k>(&'k ServedResource, &'k ConversionCache);

impl ServedVersions<'_> {
    fn kind(&self, api_version: &str) -> Option<&ServedResource> {
        if self.0.api_version() == api_version {
            return Some(self.0);
        }
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        super::find(group, version, &self.0.info.resource).map(|kind| &**kind)
    }
}

impl VersionConverter for ServedVersions<'_> {
    fn schema(&self, api_version: &str) -> Option<KindSchema<'_>> {
        if let Some(custom) = self.0.custom() {
            return custom
                .version_of(api_version)
                .map(|version| KindSchema::Shape(version.shape()));
        }
        Some(KindSchema::Message(self.kind(api_version)?.info.message))
    }

    fn convert<'v>(&self, object: &'v Value, api_version: &str) -> Option<Cow<'v, Value>> {
        let from = object.get("apiVersion").and_then(Value::as_str).unwrap_or("");
        if from == api_version {
            return Some(Cow::Borrowed(object));
        }
        if let Some(custom) = self.0.custom() {
            custom.version_of(api_version)?;
            let renamed = custom.convert_trivially(object, api_version);
            return renamed.or_else(|| self.1.get(object, api_version)).map(Cow::Owned);
        }
        // Check before cloning: a client may name thousands of nonexistent versions.
        let (from, to) = (self.kind(from)?, self.kind(api_version)?);
        let stored = convert::to_storage(from, object.clone());
        Some(Cow::Owned(convert::from_storage(to, stored)))
    }
}

fn apply_error_to_api_error(error: apply::Error) -> Error {
    match error {
        apply::Error::Malformed(why) => Error::bad_request(why),
        apply::Error::Conflict { message, causes } => Error::apply_conflict(causes, message),
    }
}

impl Registry {
    /// Applies a configuration (YAML or JSON), creating the object if it does not exist.
    ///
    /// # Errors
    /// 409 listing the fields owned by other managers, unless forced; otherwise as [`Registry::update`] and
    /// [`Registry::create`].
    pub async fn apply(
        &self,
        access: &AuthorizedRequest,
        body: &[u8],
        force: bool,
        options: &WriteOptions,
    ) -> Result<WriteResult, Error> {
        let (config, doubled) = parse_configuration(body, options)?;
        let api_version = access.kind.api_version();
        validate_configuration(&config, access.kind.expected_type(&api_version))?;
        self.apply_object(access, &config, doubled, force, options).await
    }

    /// Applies a `Scale` as a configuration that sets only the object's replicas.
    ///
    /// # Errors
    /// As [`Registry::apply`].
    pub async fn apply_scale(
        &self,
        access: &AuthorizedRequest,
        body: &[u8],
        force: bool,
        options: &WriteOptions,
    ) -> Result<(Value, WriteResult), Error> {
        let kind = &access.kind;
        let (wanted, doubled) = parse_configuration(body, options)?;
        validate_configuration(&wanted, scale::expected_type()?)?;
        let mut config = json!({"apiVersion": kind.api_version(), "kind": kind.info.kind});
        // Permission to scale must not allow changing other metadata.
        for field in ["name", "namespace", "uid", "resourceVersion"] {
            if let Some(value) = wanted.get("metadata").and_then(|metadata| metadata.get(field)) {
                config["metadata"][field] = value.clone();
            }
        }
        if let Some(replicas) = wanted.at("/spec/replicas") {
            scale::set_at_pointer(&mut config, kind.strategy.scale().spec_replicas, replicas.clone());
        }
        let written = self.apply_object(access, &config, doubled, force, options).await?;
        Ok((scale::from_object(kind, &kind.stored_value(&written.entry)?), written))
    }

    /// Applies an object in the requested version. `doubled` lists the duplicate keys in its text.
    async fn apply_object(
        &self,
        access: &AuthorizedRequest,
        config: &Value,
        doubled: Vec<String>,
        force: bool,
        options: &WriteOptions,
    ) -> Result<WriteResult, Error> {
        let kind = &access.kind;
        let (api_version, now) = (kind.api_version(), meta::time(Timestamp::now()));
        let writer = writer(access, options.manager(), &api_version, &now);
        let conversions = ConversionCache::default();
        let merge = |live: Option<&Value>| {
            let merged = apply::apply(&ServedVersions(kind, &conversions), live, config, writer, force)
                .map_err(apply_error_to_api_error);
            // Do not write a merge that was missing a conversion.
            conversions.check()?;
            let expected = kind.expected_type(&api_version);
            let merged = decode::try_normalize(expected, merged?, None).map_err(|error| {
                let (object, kind) = (describe_object(config, expected), type_name(expected.api_version, expected.kind));
                Error::bad_request(format!(
                    "failed to convert new object ({object}) to proper version: unable to convert unstructured object to {kind}: {error}"
                ))
            })?;
            if options.field_validation == FieldValidation::Strict && !doubled.is_empty() {
                let why = decode::yaml_error(&doubled);
                return Err(Error::bad_request(format!(
                    "error strict decoding YAML: error converting YAML to JSON: {why}"
                )));
            }
            Ok(convert::to_storage(kind, merged))
        };
        let change = |old: &Value| {
            let merged = merge(Some(old))?;
            check_identity(access, &merged)?;
            Ok(merged)
        };
        let applied = WriteOptions {
            applied: true,
            ..options.clone()
        };
        let rules = UpdateRules {
            retry: true,
            unconditional: true,
            trusted: false,
        };
        let outcome = loop {
            let outcome = self.guaranteed_update(access, &change, rules, &applied).await;
            if !conversions.convert_pending(self.catalog.webhooks(), kind).await? {
                break outcome;
            }
        };
        let outcome = match outcome {
            Err(error) if error.is_not_found() && access.attributes.subresource.is_empty() => {
                if !self.is_missing(access).await? {
                    return Err(error);
                }
                let new = merge(None)?;
                let uid = meta::text(config, "uid");
                if !uid.is_empty() {
                    let why = format!(
                        "uid mismatch: the provided object specified uid {uid}, and no existing object was found"
                    );
                    let resource = kind.group_resource();
                    return Err(Error::conflict(&resource, &access.attributes.name, why));
                }
                check_identity(access, &new)?;
                self.create_on_update(access, new, &applied).await
            }
            outcome => outcome,
        };
        let mut written = outcome?;
        written.warnings.extend(doubled);
        Ok(written)
    }
}

/// Parses a YAML or JSON body. Also returns its duplicate keys, unless field validation is off.
fn parse_configuration(body: &[u8], options: &WriteOptions) -> Result<(Value, Vec<String>), Error> {
    let unreadable = |why: String| Error::bad_request(format!("error decoding YAML: {why}"));
    let parsed = match options.field_validation {
        FieldValidation::Ignore => codec::parse_yaml(body).map(|config| (config, Vec::new())),
        _ => codec::parse_yaml_strict(body),
    };
    let (config, doubled) = parsed.map_err(|error| unreadable(format!("error converting YAML to JSON: {error}")))?;
    large_objects::check_complexity(&config)?;
    match config {
        Value::Object(_) => Ok((config, doubled)),
        Value::Null => Ok((json!({}), doubled)),
        other => Err(unreadable(format!(
            "error unmarshaling JSON: while decoding JSON: json: cannot unmarshal {} into Go value of type map[string]interface {{}}",
            decode::json_type(&other)
        ))),
    }
}

/// Checks the configuration's type and rejects unknown fields regardless of the field validation mode, since their
/// ownership cannot be recorded. As upstream, the latter is a server error.
fn validate_configuration(config: &Value, expected: ExpectedType<'_>) -> Result<(), Error> {
    let text = |field: &str| config.get(field).and_then(Value::as_str).unwrap_or("");
    if (text("apiVersion"), text("kind")) != (expected.api_version, expected.kind) {
        let found = type_name(text("apiVersion"), text("kind"));
        return Err(Error::bad_request(format!("invalid object type: {found}")));
    }

    let schema = match expected.custom {
        Some(custom) => KindSchema::Shape(custom.version().shape()),
        None => KindSchema::Message(expected.message),
    };
    let Some(why) = schema_violations(schema, config) else {
        if config.at("/metadata/managedFields").is_some_and(Value::is_array) {
            return Err(Error::bad_request("metadata.managedFields must be nil"));
        }
        return Ok(());
    };
    Err(Error::bad_request(format!(
        "failed to create typed patch object ({}): {why}",
        describe_object(config, expected)
    )))
}

/// All schema violations of a configuration, as one message.
pub fn schema_violations(schema: KindSchema<'_>, config: &Value) -> Option<String> {
    match apply::validate(schema, config).as_slice() {
        [] => None,
        [one] => Some(one.clone()),
        many => Some(format!("errors:\n  {}", many.join("\n  "))),
    }
}

/// Formats an object for error messages: `default/web; apps/v1, Kind=Deployment`.
fn describe_object(config: &Value, expected: ExpectedType<'_>) -> String {
    format!(
        "{}/{}; {}",
        meta::text(config, "namespace"),
        meta::text(config, "name"),
        type_name(expected.api_version, expected.kind)
    )
}

/// A type as Go prints it: `apps/v1, Kind=Deployment`, or `/v1, Kind=Pod` for the core group.
fn type_name(api_version: &str, kind: &str) -> String {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    format!("{group}/{version}, Kind={kind}")
}
