//! [`SimpleStrategy`]: a strategy built from plain functions. Kinds that allocate or keep state implement [`Strategy`]
//! themselves.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::field::{ErrorList, FieldCursor, set};
use crate::strategy::{Strategy, WriteContext, has_status, isolate_status, remove};
use crate::table::{self, TableColumn};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum InitialStatus {
    /// Cleared, since it is written through its subresource.
    Cleared,
    /// Kept as the client sent it, as for a kubelet's Node.
    Kept,
    /// Set to this phase.
    Phase(&'static str),
}

/// The strategy of a simple kind; start from [`SimpleStrategy::NONE`].
#[derive(Clone, Copy)]
pub struct SimpleStrategy {
    /// See [`Strategy::tracks_generation`].
    pub generation: bool,
    /// See [`Strategy::desired_metadata`].
    pub desired_metadata: Option<&'static str>,
    /// Fills in defaults; idempotent.
    pub default: fn(&mut Value),
    /// Sets server-controlled fields of a new object, after the client's status is handled.
    pub prepare_create: fn(&mut Value),
    /// Sets server-controlled fields on every update, including status updates. The second argument is the old object.
    pub prepare_update: fn(&mut Value, &Value),
    /// Validates the object on create and update.
    pub validate: fn(&FieldCursor<'_>, &mut ErrorList),
    /// Extra validation on create only, so that a stored object that fails it can still have its finalizers removed.
    pub validate_create: fn(&FieldCursor<'_>, &mut ErrorList),
    /// Validates an update against the old object, in addition to `validate`.
    pub validate_update: fn(&FieldCursor<'_>, &Value, &mut ErrorList),
    /// Validates a status update against the old object.
    pub validate_status: fn(&FieldCursor<'_>, &Value, &mut ErrorList),
    /// Warnings for a new or updated object.
    pub warnings: fn(&FieldCursor<'_>, Option<&Value>) -> Vec<String>,
    /// Warnings for a status update.
    pub status_warnings: fn(&FieldCursor<'_>) -> Vec<String>,
    /// Table columns.
    pub columns: &'static [TableColumn],
    /// One cell per column.
    pub row: fn(&Value, Timestamp) -> Vec<Value>,
    /// See [`Strategy::row_order`].
    pub order: Option<fn(&Value) -> i64>,
    /// See [`Strategy::selectable_fields`].
    pub fields: &'static [&'static str],
    /// Validates a name.
    pub name: fn(&str) -> Vec<String>,
    /// See [`Strategy::create_on_update`].
    pub create_on_update: bool,
    /// See [`Strategy::unconditional_update`].
    pub unconditional_update: bool,
    pub new_status: InitialStatus,
    /// See [`Strategy::orphans_by_default`].
    pub orphans: bool,
    /// See [`Strategy::kept_by_status`].
    pub kept_by_status: &'static [&'static str],
}

fn default_row(object: &Value, now: Timestamp) -> Vec<Value> {
    vec![table::name(object), table::age(object, now)]
}

impl SimpleStrategy {
    /// The default behaviour.
    pub const NONE: SimpleStrategy = SimpleStrategy {
        generation: false,
        desired_metadata: None,
        default: |_| {},
        prepare_create: |_| {},
        prepare_update: |_, _| {},
        validate: |_, _| {},
        validate_create: |_, _| {},
        validate_update: |_, _, _| {},
        validate_status: |_, _, _| {},
        warnings: |_, _| Vec::new(),
        status_warnings: |_| Vec::new(),
        columns: table::DEFAULT_COLUMNS,
        row: default_row,
        order: None,
        fields: &[],
        name: api::names::dns1123_subdomain,
        create_on_update: false,
        unconditional_update: true,
        new_status: InitialStatus::Cleared,
        orphans: false,
        kept_by_status: &["spec"],
    };
}

impl Strategy for SimpleStrategy {
    fn default(&self, object: &mut Value) {
        (self.default)(object);
    }

    fn tracks_generation(&self) -> bool {
        self.generation
    }

    fn desired_metadata(&self) -> Option<&'static str> {
        self.desired_metadata
    }

    fn prepare_create(&self, cx: &WriteContext<'_>, object: &mut Value) {
        match self.new_status {
            InitialStatus::Cleared if has_status(cx.resource) => remove(object, "status"),
            InitialStatus::Cleared | InitialStatus::Kept => {}
            InitialStatus::Phase(phase) => set(object, "status", json!({"phase": phase})),
        }
        (self.prepare_create)(object);
    }

    fn prepare_update(&self, cx: &WriteContext<'_>, new: &mut Value, old: &Value) {
        isolate_status(self.kept_by_status, cx, new, old);
        (self.prepare_update)(new, old);
    }

    fn kept_by_status(&self) -> &'static [&'static str] {
        self.kept_by_status
    }

    fn validate(&self, _cx: &WriteContext<'_>, object: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let root = FieldCursor::root("", object);
        (self.validate)(&root, &mut errors);
        (self.validate_create)(&root, &mut errors);
        errors
    }

    fn validate_update(&self, cx: &WriteContext<'_>, new: &Value, old: &Value) -> ErrorList {
        let root = FieldCursor::root("", new);
        if cx.subresource == "status" {
            let mut errors = ErrorList::new();
            (self.validate_status)(&root, old, &mut errors);
            cx.warned.lock().extend((self.status_warnings)(&root));
            return errors;
        }
        let mut errors = ErrorList::new();
        (self.validate)(&root, &mut errors);
        (self.validate_update)(&root, old, &mut errors);
        errors
    }

    fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        (self.warnings)(&FieldCursor::root("", new), old)
    }

    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        if prefix {
            (self.name)(&format!("{}a", name.trim_end_matches('-')))
        } else {
            (self.name)(name)
        }
    }

    fn columns(&self) -> &'static [TableColumn] {
        self.columns
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        (self.row)(object, now)
    }

    fn row_order(&self) -> Option<fn(&Value) -> i64> {
        self.order
    }

    fn selectable_fields(&self) -> &'static [&'static str] {
        self.fields
    }

    fn create_on_update(&self) -> bool {
        self.create_on_update
    }

    fn unconditional_update(&self) -> bool {
        self.unconditional_update
    }

    fn orphans_by_default(&self) -> bool {
        self.orphans
    }
}
