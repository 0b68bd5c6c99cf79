//! OpenAPI paths: the operations of each resource with parameters, bodies and responses, in both dialects.

use api::resources::{ResourceInfo, Subresource};
use serde_json::{Map, Value, json};

use super::custom;
use super::schemas::{self, DELETE_OPTIONS, OpenApiDialect, PATCH, STATUS, WATCH_EVENT};
use crate::{returns_deleted, root};

const OBJECT_TYPES: &[&str] = &[
    "application/json",
    "application/yaml",
    "application/vnd.kubernetes.protobuf",
];
const LIST_TYPES: &[&str] = &[
    "application/json",
    "application/yaml",
    "application/vnd.kubernetes.protobuf",
    "application/json;stream=watch",
    "application/vnd.kubernetes.protobuf;stream=watch",
];
const CUSTOM_TYPES: &[&str] = &["application/json", "application/yaml"];
const PATCH_TYPES: &[&str] = &[
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
    "application/apply-patch+yaml",
];

/// Name, type, description.
type QueryParameter = (&'static str, &'static str, &'static str);

const PRETTY: QueryParameter = (
    "pretty",
    "string",
    "If 'true', the answer is indented for people to read.",
);
const DRY_RUN: QueryParameter = (
    "dryRun",
    "string",
    "With 'All' the request is processed in full and nothing is stored.",
);
const FIELD_MANAGER: QueryParameter = (
    "fieldManager",
    "string",
    "The name under which changed fields are recorded: at most 128 printable characters. Required for apply patches.",
);
const FIELD_VALIDATION: QueryParameter = (
    "fieldValidation",
    "string",
    "What becomes of unknown and duplicate fields: Ignore drops them, Warn (the default) drops them with a warning, Strict refuses the request.",
);
const FORCE: QueryParameter = (
    "force",
    "boolean",
    "Take over fields that other managers own. Only for apply patches.",
);
const DELETION: &[QueryParameter] = &[
    DRY_RUN,
    (
        "gracePeriodSeconds",
        "integer",
        "Seconds until the object is removed; zero removes it at once. The kind's default if absent.",
    ),
    (
        "ignoreStoreReadErrorWithClusterBreakingPotential",
        "boolean",
        "Also delete an object that cannot be read from the store.",
    ),
    ("orphanDependents", "boolean", "Deprecated: use propagationPolicy."),
    (
        "propagationPolicy",
        "string",
        "What becomes of dependents: Orphan, Background or Foreground.",
    ),
];
const SELECTION: &[QueryParameter] = &[
    (
        "allowWatchBookmarks",
        "boolean",
        "A watch may send events of type BOOKMARK.",
    ),
    ("continue", "string", "The token of the previous page of a list."),
    ("fieldSelector", "string", "Only objects whose fields match."),
    ("labelSelector", "string", "Only objects whose labels match."),
    (
        "limit",
        "integer",
        "The largest number of objects in one answer; the rest follows with 'continue'.",
    ),
    (
        "resourceVersion",
        "string",
        "Which state is wanted: see the API concepts.",
    ),
    (
        "resourceVersionMatch",
        "string",
        "How resourceVersion is applied to a list: see the API concepts.",
    ),
    (
        "sendInitialEvents",
        "boolean",
        "A watch begins with the objects that are there, and a bookmark after them.",
    ),
    ("timeoutSeconds", "integer", "Ends a list or watch after this time."),
    ("watch", "boolean", "Send changes as they happen instead of a list."),
];

const CONTAINER: QueryParameter = (
    "container",
    "string",
    "The container; may be left out if the pod has only one.",
);
const COMMAND: QueryParameter = (
    "command",
    "string",
    "The program to run, without a shell; given again for each of its arguments.",
);
const STREAMS: [QueryParameter; 4] = [
    ("stdin", "boolean", "Pass the client's standard input on."),
    ("stdout", "boolean", "Pass the standard output back."),
    ("stderr", "boolean", "Pass the standard error back."),
    ("tty", "boolean", "Give the program a terminal."),
];
const LOG: [QueryParameter; 8] = [
    CONTAINER,
    ("follow", "boolean", "Go on with what is written later."),
    ("limitBytes", "integer", "Ends the log after so many bytes."),
    (
        "previous",
        "boolean",
        "The log of the container before its last restart.",
    ),
    (
        "sinceSeconds",
        "integer",
        "Only what was written within so many seconds.",
    ),
    ("stream", "string", "Which output: All (the default), Stdout or Stderr."),
    ("tailLines", "integer", "Only so many lines from the end."),
    ("timestamps", "boolean", "Each line begins with its time."),
];

/// Query parameters of connect and log subresources.
fn options(subresource: &str) -> Vec<QueryParameter> {
    match subresource {
        "attach" => [&[CONTAINER][..], &STREAMS].concat(),
        "exec" => [&[COMMAND, CONTAINER][..], &STREAMS].concat(),
        "log" => LOG.to_vec(),
        "portforward" => vec![("ports", "integer", "The ports; needed for a WebSocket.")],
        "proxy" => vec![("path", "string", "The path behind the proxy.")],
        _ => Vec::new(),
    }
}

/// The `x-kubernetes-action` of an operation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OperationAction {
    List,
    Post,
    DeleteCollection,
    Get,
    Put,
    Patch,
    Delete,
    Watch,
    WatchList,
    Connect(&'static str),
}

impl OperationAction {
    fn word(self) -> &'static str {
        match self {
            Self::List => "list",
            Self::Post => "post",
            Self::DeleteCollection => "deletecollection",
            Self::Get => "get",
            Self::Put => "put",
            Self::Patch => "patch",
            Self::Delete => "delete",
            Self::Watch => "watch",
            Self::WatchList => "watchlist",
            Self::Connect(_) => "connect",
        }
    }

    fn method(self) -> &'static str {
        match self {
            Self::List | Self::Get | Self::Watch | Self::WatchList => "get",
            Self::Post => "post",
            Self::Put => "put",
            Self::Patch => "patch",
            Self::Delete | Self::DeleteCollection => "delete",
            Self::Connect(method) => method,
        }
    }

    /// The first word of the operation's id.
    fn id(self) -> &'static str {
        match self {
            Self::List => "list",
            Self::Post => "create",
            Self::Get => "read",
            Self::Put => "replace",
            Self::Patch => "patch",
            Self::Delete | Self::DeleteCollection => "delete",
            Self::Watch | Self::WatchList => "watch",
            Self::Connect(_) => "connect",
        }
    }

    fn parameters(self) -> Vec<QueryParameter> {
        match self {
            Self::List => SELECTION.to_vec(),
            Self::Post | Self::Put => vec![DRY_RUN, FIELD_MANAGER, FIELD_VALIDATION],
            Self::Patch => vec![DRY_RUN, FIELD_MANAGER, FIELD_VALIDATION, FORCE],
            Self::Delete => DELETION.to_vec(),
            Self::DeleteCollection => {
                let watches = ["allowWatchBookmarks", "watch"];
                DELETION
                    .iter()
                    .chain(SELECTION)
                    .filter(|(name, ..)| !watches.contains(name))
                    .copied()
                    .collect()
            }
            Self::Get | Self::Watch | Self::WatchList | Self::Connect(_) => Vec::new(),
        }
    }

    /// Success status codes.
    fn codes(self) -> &'static [&'static str] {
        match self {
            Self::Post => &["200", "201", "202"],
            Self::Put | Self::Patch => &["200", "201"],
            Self::Delete => &["200", "202"],
            _ => &["200"],
        }
    }
}

/// Builds the paths of one resource.
struct ResourcePaths<'a> {
    info: &'a ResourceInfo,
    dialect: OpenApiDialect,
    /// Definition of the object.
    object: String,
    /// Definition of its list.
    list: String,
    types: &'static [&'static str],
    list_types: &'static [&'static str],
}

/// The paths of a resource.
pub(crate) fn paths(dialect: OpenApiDialect, info: &ResourceInfo) -> Vec<(String, Value)> {
    let (object, list, types, list_types) = if info.is_custom() {
        let (object, list) = (custom::name(info, &info.kind), custom::name(info, &info.list_kind));
        (object, list, CUSTOM_TYPES, CUSTOM_TYPES)
    } else {
        let object = schemas::name(info.message);
        (object.clone(), format!("{object}List"), OBJECT_TYPES, LIST_TYPES)
    };
    let resource = ResourcePaths {
        info,
        dialect,
        object,
        list,
        types,
        list_types,
    };
    resource.paths()
}

impl ResourcePaths<'_> {
    fn paths(&self) -> Vec<(String, Value)> {
        let s = self.info;
        let base = format!("/{}", root(s));
        let namespace_path = if s.namespaced { "/namespaces/{namespace}" } else { "" };
        let collection = format!("{namespace_path}/{}", s.resource);
        let one = format!("{collection}/{{name}}");
        let mut all = Vec::new();
        let mut add = |path: String, actions: Vec<(OperationAction, &Subresource)>| {
            if let Some(item) = self.item(&path, &actions) {
                all.push((path, item));
            }
        };
        let whole = Subresource {
            name: "",
            group: s.group.clone(),
            version: s.version.clone(),
            kind: s.kind.clone(),
            verbs: s.verbs,
        };
        let having = |pairs: &[(&str, OperationAction)]| -> Vec<(OperationAction, &Subresource)> {
            pairs
                .iter()
                .filter(|(verb, _)| s.allows(verb))
                .map(|(_, action)| (*action, &whole))
                .collect()
        };
        if s.namespaced {
            add(
                format!("{base}/{}", s.resource),
                having(&[("list", OperationAction::List)]),
            );
            add(
                format!("{base}/watch/{}", s.resource),
                having(&[("watch", OperationAction::WatchList)]),
            );
        }
        let of_many = [
            ("list", OperationAction::List),
            ("create", OperationAction::Post),
            ("deletecollection", OperationAction::DeleteCollection),
        ];
        add(format!("{base}{collection}"), having(&of_many));
        add(
            format!("{base}/watch{collection}"),
            having(&[("watch", OperationAction::WatchList)]),
        );
        let of_one = [
            ("get", OperationAction::Get),
            ("update", OperationAction::Put),
            ("patch", OperationAction::Patch),
            ("delete", OperationAction::Delete),
        ];
        add(format!("{base}{one}"), having(&of_one));
        add(
            format!("{base}/watch{one}"),
            having(&[("watch", OperationAction::Watch)]),
        );
        for sub in &s.subresources {
            let path = format!("{base}{one}/{}", sub.name);
            if matches!(sub.name, "attach" | "exec" | "portforward" | "proxy") {
                let methods: &[&str] = if sub.name == "proxy" {
                    &["get", "put", "post", "delete", "options", "head", "patch"]
                } else {
                    &["get", "post"]
                };
                let connects: Vec<_> = methods
                    .iter()
                    .map(|method| (OperationAction::Connect(method), sub))
                    .collect();
                add(path.clone(), connects.clone());
                if sub.name == "proxy" {
                    add(format!("{path}/{{path}}"), connects);
                }
                continue;
            }
            let verbs = [
                ("create", OperationAction::Post),
                ("get", OperationAction::Get),
                ("update", OperationAction::Put),
                ("patch", OperationAction::Patch),
            ];
            let offered = verbs.iter().filter(|(verb, _)| sub.verbs.contains(verb));
            add(path, offered.map(|(_, action)| (*action, sub)).collect());
        }
        all
    }

    /// One path with its operations; nothing if there are none.
    fn item(&self, path: &str, actions: &[(OperationAction, &Subresource)]) -> Option<Value> {
        let (first, part) = actions.first()?;
        let mut item = Map::new();
        for (action, sub) in actions {
            item.insert(action.method().to_owned(), self.operation(path, *action, sub));
        }
        let mut parameters: Vec<Value> = [
            ("name", "The name of the object."),
            ("namespace", "The namespace of the object."),
            ("path", "The path behind the proxy."),
        ]
        .iter()
        .filter(|(name, _)| path.contains(&format!("{{{name}}}")))
        .map(|(name, text)| self.parameter((name, "string", text), "path"))
        .collect();
        parameters.extend(options(part.name).into_iter().map(|p| self.parameter(p, "query")));
        if matches!(first, OperationAction::Watch | OperationAction::WatchList) {
            parameters.extend(SELECTION.iter().map(|p| self.parameter(*p, "query")));
        }
        if !matches!(first, OperationAction::Connect(_)) {
            parameters.push(self.parameter(PRETTY, "query"));
        }
        item.insert("parameters".into(), parameters.into());
        Some(item.into())
    }

    fn parameter(&self, (name, ty, text): QueryParameter, location: &str) -> Value {
        let mut parameter = json!({"name": name, "in": location, "description": text});
        if location == "path" {
            parameter["required"] = true.into();
        }
        let ty = json!({"type": ty, "uniqueItems": true});
        match (self.dialect, &mut parameter) {
            (OpenApiDialect::V2, Value::Object(map)) => map.extend(ty.as_object().cloned().unwrap_or_default()),
            (_, parameter) => parameter["schema"] = ty,
        }
        parameter
    }

    fn operation(&self, path: &str, action: OperationAction, sub: &Subresource) -> Value {
        let s = self.info;
        let answers = self.response_schema(action, sub);
        let types = if matches!(
            action,
            OperationAction::List | OperationAction::Watch | OperationAction::WatchList
        ) {
            self.list_types
        } else {
            self.types
        };
        let parameters: Vec<Value> = action
            .parameters()
            .into_iter()
            .map(|p| self.parameter(p, "query"))
            .collect();
        let mut operation = json!({
            "description": self.description(action, sub),
            "operationId": self.id(path, action, sub),
            "tags": [tag(&s.group, &s.version)],
            "x-kubernetes-action": action.word(),
            "x-kubernetes-group-version-kind": {"group": sub.group, "version": sub.version, "kind": sub.kind},
        });
        if !parameters.is_empty() {
            operation["parameters"] = parameters.into();
        }
        if matches!(action, OperationAction::Watch | OperationAction::WatchList) {
            operation["deprecated"] = true.into();
        }
        let mut responses = Map::new();
        for code in action.codes() {
            let text = match *code {
                "201" => "Created",
                "202" => "Accepted",
                _ => "OK",
            };
            responses.insert((*code).into(), self.response(text, &answers, action, types));
        }
        responses.insert("401".into(), json!({"description": "Unauthorized"}));
        operation["responses"] = responses.into();
        self.body(&mut operation, action, sub, types);
        operation
    }

    fn response(&self, text: &str, schema: &Value, action: OperationAction, types: &[&str]) -> Value {
        if self.dialect == OpenApiDialect::V2 {
            return json!({"description": text, "schema": schema});
        }
        let types = if matches!(action, OperationAction::Connect(_)) {
            &["*/*"]
        } else {
            types
        };
        let content: Map<String, Value> = types
            .iter()
            .map(|ty| ((*ty).to_owned(), json!({"schema": schema})))
            .collect();
        json!({"description": text, "content": content})
    }

    fn response_schema(&self, action: OperationAction, sub: &Subresource) -> Value {
        let s = self.info;
        let reference = |name: &str| self.dialect.reference(name);
        match action {
            OperationAction::Connect(_) => json!({"type": "string"}),
            OperationAction::List => reference(&self.list),
            OperationAction::Watch | OperationAction::WatchList => reference(WATCH_EVENT),
            OperationAction::DeleteCollection => reference(STATUS),
            OperationAction::Delete if !returns_deleted(s) => reference(STATUS),
            OperationAction::Get if sub.name == "log" => json!({"type": "string"}),
            _ => self.subject(sub),
        }
    }

    /// The schema of the object or of its subresource.
    fn subject(&self, sub: &Subresource) -> Value {
        let s = self.info;
        if (&sub.group, &sub.version, &sub.kind) == (&s.group, &s.version, &s.kind) {
            return self.dialect.reference(&self.object);
        }
        match api::schema::for_kind(&sub.group, &sub.version, &sub.kind) {
            Some(message) => self.dialect.reference(&schemas::name(message)),
            None => json!({"type": "object"}),
        }
    }

    fn body(&self, operation: &mut Value, action: OperationAction, sub: &Subresource, types: &[&str]) {
        let (schema, consumed): (Value, &[&str]) = match action {
            OperationAction::Post | OperationAction::Put => (self.subject(sub), &["*/*"]),
            OperationAction::Patch => (
                self.dialect.reference(PATCH),
                match self.info.is_custom() {
                    false => PATCH_TYPES,
                    // Strategic merge needs merge keys, which custom kinds do not have.
                    true => &[
                        "application/json-patch+json",
                        "application/merge-patch+json",
                        "application/apply-patch+yaml",
                    ],
                },
            ),
            OperationAction::Delete | OperationAction::DeleteCollection => {
                (self.dialect.reference(DELETE_OPTIONS), &["*/*"])
            }
            _ => (Value::Null, &["*/*"]),
        };
        let required = matches!(
            action,
            OperationAction::Post | OperationAction::Put | OperationAction::Patch
        );
        if self.dialect == OpenApiDialect::V2 {
            operation["consumes"] = json!(consumed);
            operation["produces"] = if matches!(action, OperationAction::Connect(_)) {
                json!(["*/*"])
            } else {
                json!(types)
            };
            operation["schemes"] = json!(["https"]);
            if schema.is_null() {
                return;
            }
            let mut body = json!({"in": "body", "name": "body", "schema": schema});
            if required {
                body["required"] = true.into();
            }
            match operation.get_mut("parameters").and_then(Value::as_array_mut) {
                Some(parameters) => parameters.insert(0, body),
                None => operation["parameters"] = json!([body]),
            }
        } else if !schema.is_null() {
            let content: Map<String, Value> = consumed
                .iter()
                .map(|ty| ((*ty).to_owned(), json!({"schema": schema})))
                .collect();
            operation["requestBody"] = json!({"content": content});
            if required {
                operation["requestBody"]["required"] = true.into();
            }
        }
    }

    fn description(&self, action: OperationAction, sub: &Subresource) -> String {
        let kind = &self.info.kind;
        let of = if sub.name.is_empty() {
            String::new()
        } else {
            format!("{} of ", sub.name)
        };
        match action {
            OperationAction::List => format!("list or watch objects of kind {kind}"),
            OperationAction::Post if sub.name.is_empty() => format!("create {} {kind}", article(kind)),
            OperationAction::Post => format!("create {of}{} {kind}", article(kind)),
            OperationAction::DeleteCollection => format!("delete collection of {kind}"),
            OperationAction::Get if sub.name.is_empty() => format!("read the specified {kind}"),
            OperationAction::Get => format!("read {of}the specified {kind}"),
            OperationAction::Put => format!("replace {of}the specified {kind}"),
            OperationAction::Patch if sub.name.is_empty() => format!("partially update the specified {kind}"),
            OperationAction::Patch => format!("partially update {of}the specified {kind}"),
            OperationAction::Delete => format!("delete {} {kind}", article(kind)),
            OperationAction::Watch => format!(
                "watch changes to an object of kind {kind}. deprecated: use the 'watch' parameter with a list operation instead, filtered to a single item with the 'fieldSelector' parameter."
            ),
            OperationAction::WatchList => format!(
                "watch individual changes to a list of {kind}. deprecated: use the 'watch' parameter with a list operation instead."
            ),
            OperationAction::Connect(method) => {
                format!("connect {} requests to {} of {kind}", method.to_uppercase(), sub.name)
            }
        }
    }

    /// For example `listCoreV1NamespacedPod`.
    fn id(&self, path: &str, action: OperationAction, sub: &Subresource) -> String {
        let s = self.info;
        let mut id = format!("{}{}{}", action.id(), group_word(&s.group), capitalized(&s.version));
        if let OperationAction::Connect(method) = action {
            id.push_str(&capitalized(method));
        }
        if action == OperationAction::DeleteCollection {
            id.push_str("Collection");
        }
        if path.contains("{namespace}") {
            id.push_str("Namespaced");
        }
        id.push_str(&s.kind);
        id.push_str(&capitalized(sub.name));
        if action == OperationAction::WatchList {
            id.push_str("List");
        }
        if s.namespaced && !path.contains("{namespace}") {
            id.push_str("ForAllNamespaces");
        }
        if path.ends_with("{path}") {
            id.push_str("WithPath");
        }
        id
    }
}

/// For example `getCoreAPIVersions` or `getAppsAPIGroup`.
pub(crate) fn group_id(group: &str) -> String {
    let what = if group.is_empty() { "APIVersions" } else { "APIGroup" };
    format!("get{}{what}", group_word(group))
}

/// For example `getCoreV1APIResources`.
pub(crate) fn resources_id(served: &ResourceInfo) -> String {
    format!(
        "get{}{}APIResources",
        group_word(&served.group),
        capitalized(&served.version)
    )
}

fn article(kind: &str) -> &'static str {
    if kind.starts_with(['A', 'E', 'I', 'O', 'U']) {
        "an"
    } else {
        "a"
    }
}

fn capitalized(word: &str) -> String {
    let mut letters = word.chars();
    letters
        .next()
        .map_or_else(String::new, |first| first.to_uppercase().chain(letters).collect())
}

/// `RbacAuthorization` for `rbac.authorization.k8s.io`, `Core` for the core group, and the `ComExample` style for
/// custom groups.
fn group_word(group: &str) -> String {
    match group.strip_suffix(".k8s.io").unwrap_or(group) {
        "" => "Core".into(),
        own if own.len() == group.len() && group.contains('.') => group.rsplit('.').map(capitalized).collect(),
        own => own.split('.').map(capitalized).collect(),
    }
}

/// `rbacAuthorization_v1`, `core_v1`.
pub(crate) fn tag(group: &str, version: &str) -> String {
    let word = group_word(group);
    let mut letters = word.chars();
    let lower: String = letters
        .next()
        .map_or_else(String::new, |first| first.to_lowercase().chain(letters).collect());
    match version {
        "" => lower,
        version => format!("{lower}_{version}"),
    }
}
