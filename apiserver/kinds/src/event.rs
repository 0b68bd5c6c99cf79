//! Events, shared by core/v1 and events.k8s.io. They expire automatically.

use jiff::Timestamp;
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, number, semantically_equal, text};
use types::strategy::{Strategy, WriteContext};
use types::table::{self, TableColumn};

/// Maximum bytes of a reason or similar field, and of a message.
const NAME_LIMIT: usize = 128;
const MESSAGE_LIMIT: usize = 1024;

const COLUMNS: &[TableColumn] = &[
    TableColumn::text("Last Seen"),
    TableColumn::text("Type"),
    TableColumn::text("Reason"),
    TableColumn::text("Object"),
    TableColumn::text("Subobject").wide(),
    TableColumn::text("Source").wide(),
    TableColumn::text("Message"),
    TableColumn::text("First Seen").wide(),
    TableColumn::text("Count").wide(),
    TableColumn {
        priority: 1,
        ..TableColumn::NAME
    },
];

pub(crate) struct Event;

impl Strategy for Event {
    fn create_on_update(&self) -> bool {
        true
    }

    fn validate_name(&self, name: &str, _prefix: bool) -> Vec<String> {
        api::names::path_segment(name)
    }

    fn validate(&self, cx: &WriteContext<'_>, event: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let root = FieldCursor::root("", event);
        validate_common(cx, &root, &mut errors);
        if is_legacy(cx) {
            return errors;
        }
        let metadata = root.get("metadata");
        metadata.get("name").check(&mut errors, api::names::dns1123_subdomain);
        series(&root, &mut errors);
        root.require(&mut errors, &["eventTime"]);
        let kind = root.get("type");
        if !matches!(kind.str(), "Normal" | "Warning") {
            kind.invalid_as(&mut errors, "", format!("has invalid value: {}", kind.str()));
        }
        for name in ["firstTimestamp", "lastTimestamp", "count"] {
            let field = root.get(name);
            if field.exists() && field.int() != Some(0) {
                field.invalid_as(&mut errors, "", "needs to be unset");
            }
        }
        let source = root.get("source");
        if !component_and_host(source.value).is_empty() {
            source.invalid_as(&mut errors, "", "needs to be unset");
        }
        errors
    }

    fn validate_update(&self, cx: &WriteContext<'_>, new: &Value, old: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let root = FieldCursor::root("", new);
        validate_common(cx, &root, &mut errors);
        if is_legacy(cx) {
            return errors;
        }
        if !semantically_equal(&new["series"], &old["series"]) {
            series(&root, &mut errors);
        }
        for name in [
            "involvedObject",
            "reason",
            "message",
            "source",
            "firstTimestamp",
            "lastTimestamp",
            "count",
            "type",
            "eventTime",
            "action",
            "related",
        ] {
            root.get(name).immutable(&mut errors, &old[name]);
        }
        let controller = FieldCursor::root("reportingController", &new["reportingComponent"]);
        controller.immutable(&mut errors, &old["reportingComponent"]);
        let instance = root.get("reportingInstance");
        instance.immutable(&mut errors, &old["reportingInstance"]);
        errors
    }

    fn columns(&self) -> &'static [TableColumn] {
        COLUMNS
    }

    fn row(&self, event: &Value, now: Timestamp) -> Vec<Value> {
        let kind = text(event, "/involvedObject/kind").to_lowercase();
        let object = match text(event, "/involvedObject/name") {
            "" => kind,
            name => format!("{kind}/{name}"),
        };
        let times = EventTimes::of(event);
        let shown = |time: &str| {
            if time.is_empty() {
                json!("<unknown>")
            } else {
                table::since(Some(&json!(time)), now)
            }
        };
        vec![
            shown(times.last),
            json!(text(event, "/type")),
            json!(text(event, "/reason")),
            json!(object),
            json!(text(event, "/involvedObject/fieldPath")),
            json!(source(event)),
            json!(text(event, "/message").trim()),
            shown(times.first),
            json!(times.count),
            table::name(event),
        ]
    }

    fn selectable_fields(&self) -> &'static [&'static str] {
        &[
            "involvedObject.kind",
            "involvedObject.namespace",
            "involvedObject.name",
            "involvedObject.uid",
            "involvedObject.apiVersion",
            "involvedObject.resourceVersion",
            "involvedObject.fieldPath",
            "reason",
            "reportingComponent",
            "source",
            "type",
        ]
    }

    fn selectable_field_value(&self, event: &Value, field: &str) -> Option<String> {
        match field {
            "source" => Some(component(event).to_owned()),
            "reportingComponent" => Some(text(event, "/reportingComponent").to_owned()),
            _ => None,
        }
    }

    fn has_dependents(&self) -> bool {
        false
    }

    fn has_ttl(&self) -> bool {
        true
    }
}

/// Whether the request uses core/v1, which has laxer validation.
fn is_legacy(cx: &WriteContext<'_>) -> bool {
    cx.requested.group.is_empty()
}

fn component_and_host(source: &Value) -> String {
    format!("{}{}", text(source, "/component"), text(source, "/host"))
}

fn validate_common(cx: &WriteContext<'_>, root: &FieldCursor<'_>, errors: &mut ErrorList) {
    let involved = root.get("involvedObject");
    let metadata = root.get("metadata");
    let namespace = involved.get("namespace");
    let own = metadata.get("namespace");
    let own = own.str();
    let elsewhere = match (root.get("eventTime").is_empty(), namespace.is_empty()) {
        (true, true) => !matches!(own, "" | "default"),
        (true, false) => namespace.str() != own,
        (false, true) => !matches!(own, "default" | "kube-system"),
        (false, false) => false,
    };
    if elsewhere {
        namespace.invalid_as(errors, namespace.str(), "does not match event.namespace");
    }
    if !root.get("eventTime").is_empty() {
        let name = if is_legacy(cx) {
            "reportingComponent"
        } else {
            "reportingController"
        };
        let controller = FieldCursor::root(name, &root.value["reportingComponent"]);
        if controller.is_empty() {
            controller.required(errors, "");
        }
        controller.check(errors, api::names::qualified_name);
        for name in ["reportingInstance", "action", "reason"] {
            let field = root.get(name);
            if field.is_empty() {
                field.required(errors, "");
            }
            at_most(&field, NAME_LIMIT, errors);
        }
        at_most(&root.get("message"), MESSAGE_LIMIT, errors);
    }
    for detail in api::names::dns1123_subdomain(own) {
        FieldCursor::root("namespace", root.value).invalid_as(errors, own, detail);
    }
}

fn at_most(field: &FieldCursor<'_>, limit: usize, errors: &mut ErrorList) {
    if field.str().len() > limit {
        field.invalid_as(errors, "", format!("can have at most {limit} characters"));
    }
}

fn series(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    let series = root.get("series");
    if !series.exists() {
        return;
    }
    if series.get("count").number() < 2 {
        series.get("count").invalid_as(errors, "", "should be at least 2");
    }
    series.require(errors, &["lastObservedTime"]);
}

struct EventTimes<'a> {
    first: &'a str,
    last: &'a str,
    count: i64,
}

impl<'a> EventTimes<'a> {
    fn of(event: &'a Value) -> EventTimes<'a> {
        let pick = |pointers: &[&str]| {
            pointers
                .iter()
                .map(|p| text(event, p))
                .find(|t| !t.is_empty())
                .unwrap_or_default()
        };
        let first = pick(&["/firstTimestamp", "/eventTime"]);
        let last = if event["series"].is_object() {
            text(event, "/series/lastObservedTime")
        } else {
            pick(&["/lastTimestamp", "/firstTimestamp", "/eventTime"])
        };
        let count = [number(event, "/series/count"), number(event, "/count"), 1]
            .into_iter()
            .find(|n| *n != 0)
            .unwrap_or(1);
        EventTimes { first, last, count }
    }
}

fn component(event: &Value) -> &str {
    match text(event, "/source/component") {
        "" => text(event, "/reportingComponent"),
        name => name,
    }
}

fn source(event: &Value) -> String {
    let host = match text(event, "/source/host") {
        "" => text(event, "/reportingInstance"),
        host => host,
    };
    if host.is_empty() {
        component(event).to_owned()
    } else {
        format!("{}, {host}", component(event))
    }
}
