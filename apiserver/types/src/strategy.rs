//! Kind-specific behaviour. Every method has a default; a kind overrides what differs, in its own file under `kinds`,
//! and is registered in the table there.
//!
//! Objects are `serde_json::Value`s in the kind's **storage version**, with `apiVersion` and `kind`, already checked
//! against the schema (correct types, no unknown fields or nulls). Even so, no method may panic on any value.

use std::borrow::Cow;
use std::sync::Arc;

use api::apply::WriteScope;
use api::resources::ResourceInfo;
use async_trait::async_trait;
use parking_lot::Mutex;
use serde_json::Value;
use store::{Store, TxnCondition, TxnOp};

use super::access::UserInfo;
use super::field::ErrorList;
use super::table::{self, TableColumn};

pub struct WriteContext<'a> {
    /// For allocators and other objects that must change in the same transaction.
    pub store: &'a dyn Store,
    /// The resource in its storage version.
    pub resource: &'a ResourceInfo,
    /// The resource as requested, possibly in another group or version.
    pub requested: &'a ResourceInfo,
    pub user: &'a UserInfo,
    /// Empty for the object itself, otherwise `status`, `scale`, `approval`, `ephemeralcontainers`, ...
    pub subresource: &'a str,
    /// The write will not be persisted, so nothing may be allocated.
    pub dry_run: bool,
    /// Warnings from validation, for the client.
    pub warned: Mutex<Vec<String>>,
}

/// Conditions and operations to commit in the object's transaction.
#[derive(Debug, Default)]
pub struct TxnExtras {
    /// If one fails, the hook is rerun on the original object, a bounded number of times.
    pub conditions: Vec<TxnCondition>,
    /// Applied only when the object itself is written.
    pub ops: Vec<TxnOp>,
}

/// The behaviour of one kind. See the module documentation for the form of the objects.
#[async_trait]
pub trait Strategy: Send + Sync + 'static {
    /// Applies the documented API defaults. Runs on every write and must be idempotent.
    fn default(&self, _object: &mut Value) {}

    /// Whether changes to a top-level field increment `metadata.generation`.
    fn is_desired_state(&self, field: &str) -> bool {
        field != "metadata" && field != "status"
    }

    /// A metadata field whose changes also increment the generation, if any.
    fn desired_metadata(&self) -> Option<&'static str> {
        None
    }

    /// True if `metadata.generation` tracks changes to the desired state (everything but metadata and status).
    fn tracks_generation(&self) -> bool {
        false
    }

    /// Fills in values that depend on the cluster or on other objects. Runs after mutating admission and before
    /// validation. An error fails the request.
    async fn complete(&self, _cx: &WriteContext<'_>, _new: &mut Value, _old: Option<&Value>) -> Result<(), api::Error> {
        Ok(())
    }

    /// Runs if validation has failed. Returns the error that upstream reports instead, from an earlier step.
    async fn preceding_error(&self, _cx: &WriteContext<'_>, _new: &Value, _old: Option<&Value>) -> Option<api::Error> {
        None
    }

    /// Drops what a client may not set on create. The default removes `status` if it is a subresource.
    fn prepare_create(&self, cx: &WriteContext<'_>, object: &mut Value) {
        if has_status(cx.resource) {
            remove(object, "status");
        }
    }

    /// Restores in `new` what this write may not change. By default, a write to the object keeps the status, and a
    /// write to `status` keeps the paths in [`Strategy::kept_by_status`]. The registry updates the generation
    /// afterwards.
    fn prepare_update(&self, cx: &WriteContext<'_>, new: &mut Value, old: &Value) {
        isolate_status(self.kept_by_status(), cx, new, old);
    }

    /// Dotted paths that a status update leaves unchanged: `spec`, and `metadata` or some of its fields.
    fn kept_by_status(&self) -> &'static [&'static str] {
        &["spec"]
    }

    /// The fields that a resource or subresource writes. Its field managers own nothing else.
    fn field_scope(&self, resource: &ResourceInfo, subresource: &str) -> WriteScope<'static> {
        match subresource {
            "" if has_status(resource) => WriteScope::AllBut(&["status"]),
            "status" => WriteScope::AllBut(self.kept_by_status()),
            _ => WriteScope::AllBut(&[]),
        }
    }

    /// Validates a new object, except its metadata.
    fn validate(&self, _cx: &WriteContext<'_>, _object: &Value) -> ErrorList {
        ErrorList::new()
    }

    /// Validates an update, especially immutable fields. The default validates the new object as on create, except for
    /// status updates.
    fn validate_update(&self, cx: &WriteContext<'_>, new: &Value, _old: &Value) -> ErrorList {
        if cx.subresource == "status" {
            ErrorList::new()
        } else {
            self.validate(cx, new)
        }
    }

    /// Deprecations and questionable settings, for `Warning` headers.
    fn warnings(&self, _new: &Value, _old: Option<&Value>) -> Vec<String> {
        Vec::new()
    }

    /// Validates a name, with upstream's messages. `prefix` is set for a `generateName`.
    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        if prefix {
            api::names::dns1123_subdomain(&format!("{}a", name.trim_end_matches('-')))
        } else {
            api::names::dns1123_subdomain(name)
        }
    }

    /// The `openAPIV3Schema` of a custom kind's version. Built-in kinds use the schema table.
    fn openapi_schema(&self) -> Option<Arc<Value>> {
        None
    }

    /// The columns of a server-side table, the first of which is the name.
    fn columns(&self) -> &'static [TableColumn] {
        table::DEFAULT_COLUMNS
    }

    /// One cell per column.
    fn row(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        vec![table::name(object), table::age(object, now)]
    }

    /// The row's conditions, such as `Completed` for a finished pod.
    fn row_conditions(&self, _object: &Value) -> Option<Value> {
        None
    }

    /// The primary sort key for table rows. Without it, rows are sorted by name.
    fn row_order(&self) -> Option<fn(&Value) -> i64> {
        None
    }

    /// Fields besides `metadata.name` and `metadata.namespace` that a field selector may name.
    fn selectable_fields(&self) -> &'static [&'static str] {
        &[]
    }

    /// Whether a field selector may name the field.
    fn selects(&self, field: &str) -> bool {
        self.selectable_fields().contains(&field)
    }

    /// The value of a selectable field that is not simply the string at that path.
    fn selectable_field_value(&self, _object: &Value, _field: &str) -> Option<String> {
        None
    }

    /// The grace period of a deletion in seconds; `None` removes the object immediately. `requested` is the caller's
    /// value.
    fn grace_period(&self, _object: &Value, _requested: Option<i64>) -> Option<i64> {
        None
    }

    /// Changes an object that is being marked for deletion with this grace period (in seconds).
    fn prepare_delete(&self, _object: &mut Value, _grace: i64) {}

    /// Whether something other than finalizers and the grace period blocks removal, such as a namespace's contents.
    fn is_deletion_blocked(&self, _object: &Value) -> bool {
        false
    }

    /// Whether a PUT creates a missing object. An apply always does.
    fn create_on_update(&self) -> bool {
        false
    }

    /// Whether a PUT without a resourceVersion is allowed.
    fn unconditional_update(&self) -> bool {
        true
    }

    /// Whether deletion without a propagation policy orphans dependents, as some kinds did in old API versions.
    fn orphans_by_default(&self) -> bool {
        false
    }

    /// Whether objects of this kind can own others. If not, deleting one needs no garbage collection.
    fn has_dependents(&self) -> bool {
        true
    }

    /// Whether objects expire after `--event-ttl` since their last write.
    fn has_ttl(&self) -> bool {
        false
    }

    /// Where `scale` finds replicas and selector, for kinds with that subresource.
    fn scale(&self) -> ScaleFieldPaths<'_> {
        ScaleFieldPaths::default()
    }

    /// True for a kind whose objects are computed on read instead of stored.
    fn is_computed(&self) -> bool {
        false
    }

    /// All objects of a computed kind.
    async fn computed(&self, _store: &dyn Store, _now: jiff::Timestamp) -> Result<Vec<Value>, api::Error> {
        Ok(Vec::new())
    }

    /// Allocates resources after validation, before a new object is written. Changes are made on a copy, so that a
    /// retry starts from the validated object.
    async fn before_create(
        &self,
        _cx: &WriteContext<'_>,
        _object: &mut Cow<'_, Value>,
    ) -> Result<TxnExtras, api::Error> {
        Ok(TxnExtras::default())
    }

    /// Runs after validation, before a change is written.
    async fn before_update(
        &self,
        _cx: &WriteContext<'_>,
        _new: &mut Value,
        _old: &Value,
    ) -> Result<TxnExtras, api::Error> {
        Ok(TxnExtras::default())
    }

    /// Releases resources when the object is finally removed.
    async fn before_remove(&self, _cx: &WriteContext<'_>, _object: &Value) -> Result<TxnExtras, api::Error> {
        Ok(TxnExtras::default())
    }
}

/// JSON pointers to the fields that a kind exposes through `autoscaling/v1 Scale`.
#[derive(Debug, Clone, Copy)]
pub struct ScaleFieldPaths<'a> {
    pub spec_replicas: &'a str,
    pub status_replicas: &'a str,
    /// A label selector object, a map of labels, or a selector string.
    pub selector: Option<&'a str>,
}

impl Default for ScaleFieldPaths<'_> {
    fn default() -> Self {
        Self {
            spec_replicas: "/spec/replicas",
            status_replicas: "/status/replicas",
            selector: Some("/spec/selector"),
        }
    }
}

/// The strategy for kinds with default behaviour.
pub struct GenericStrategy {
    /// See [`Strategy::tracks_generation`].
    pub generation: bool,
}

impl Strategy for GenericStrategy {
    fn tracks_generation(&self) -> bool {
        self.generation
    }
}

/// Keeps the old status on a write to the object, and the old spec and listed metadata on a write to `status`.
pub(crate) fn isolate_status(kept_by_status: &[&str], cx: &WriteContext<'_>, new: &mut Value, old: &Value) {
    match cx.subresource {
        "" if has_status(cx.resource) => restore(new, old, "status"),
        "status" => {
            keep_all_but_status(new, old);
            keep_metadata(new, old, kept_by_status);
        }
        _ => {}
    }
}

/// True when status is written through its own subresource.
pub(crate) fn has_status(resource: &ResourceInfo) -> bool {
    resource.subresources.iter().any(|s| s.name == "status")
}

pub fn remove(object: &mut Value, field: &str) {
    if let Some(map) = object.as_object_mut() {
        map.remove(field);
    }
}

/// Sets a top-level field of `new` to its value in `old`, or removes it.
pub fn restore(new: &mut Value, old: &Value, field: &str) {
    match old.get(field) {
        // Usually so, and comparing is cheaper than copying.
        value if value == new.get(field) => {}
        Some(value) => {
            if let Some(map) = new.as_object_mut() {
                map.insert(field.to_owned(), value.clone());
            }
        }
        None => remove(new, field),
    }
}

/// Restores the listed metadata fields (such as `metadata.labels`) from `old`. `metadata` stands for all client-set
/// fields.
fn keep_metadata(new: &mut Value, old: &Value, paths: &[&str]) {
    const SET_BY_CLIENTS: &[&str] = &[
        "labels",
        "annotations",
        "finalizers",
        "ownerReferences",
        "deletionTimestamp",
    ];
    let (Some(new), Some(old)) = (new.get_mut("metadata"), old.get("metadata")) else {
        return;
    };
    for path in paths {
        match path.strip_prefix("metadata.") {
            Some(field) => restore(new, old, field),
            None if *path == "metadata" => SET_BY_CLIENTS.iter().for_each(|field| restore(new, old, field)),
            None => {}
        }
    }
}

/// Takes everything but metadata and status from `old`.
pub fn keep_all_but_status(new: &mut Value, old: &Value) {
    let (Some(map), Some(old)) = (new.as_object_mut(), old.as_object()) else {
        return;
    };
    let is_new = |field: &str| field == "metadata" || field == "status";
    map.retain(|field, value| is_new(field) || old.get(field) == Some(value));
    for (field, value) in old {
        if !is_new(field) && !map.contains_key(field) {
            map.insert(field.clone(), value.clone());
        }
    }
}
