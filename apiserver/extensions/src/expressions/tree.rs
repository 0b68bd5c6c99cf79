//! The rules of a schema as a tree that mirrors it, without the branches that have no rules.

use std::collections::BTreeMap;

use cel::{Env, ListKind, Program, Type};
use serde_json::Value;

use super::declare::declare;

/// The rules of a version.
#[derive(Default)]
pub struct SchemaRules {
    pub(super) root: Option<RuleNode>,
}

/// A schema node that has rules, itself or in its descendants.
pub(super) struct RuleNode {
    /// The schema's type name in error messages.
    pub name: String,
    /// The type of `self`.
    pub ty: Type,
    pub rules: Vec<CompiledRule>,
    pub properties: BTreeMap<String, RuleNode>,
    pub additional: Option<Box<RuleNode>>,
    pub items: Option<Box<RuleNode>>,
    pub all_of: Vec<RuleNode>,
    pub list: ListKind,
}

pub(super) struct CompiledRule {
    pub source: String,
    pub message: String,
    pub reason: String,
    /// Relative path such as `spec.x`; empty for the rule's own node.
    pub field: String,
    pub optional_old: bool,
    pub program: Result<Program, String>,
    /// Source text and compiled program.
    pub message_expression: Option<(String, Program)>,
    /// Whether the rule references `oldSelf`.
    pub transition: bool,
}

impl SchemaRules {
    /// Reads `openAPIV3Schema`.
    pub(crate) fn new(document: &Value) -> Self {
        Self {
            root: RuleNode::new(document, true),
        }
    }

    /// Reads a subschema, such as one with a default.
    pub(crate) fn of_part(schema: &Value) -> Self {
        Self {
            root: RuleNode::new(schema, false),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.root.is_none()
    }
}

impl RuleNode {
    fn new(schema: &Value, resource: bool) -> Option<Self> {
        let child = |name: &str| {
            let schema = schema.get(name).filter(|schema| schema.is_object())?;
            RuleNode::new(schema, false).map(Box::new)
        };
        let properties: BTreeMap<String, RuleNode> = schema
            .get("properties")
            .and_then(Value::as_object)
            .into_iter()
            .flatten()
            .filter_map(|(name, schema)| Some((name.clone(), RuleNode::new(schema, false)?)))
            .collect();
        let all_of: Vec<RuleNode> = array(schema, "allOf")
            .iter()
            .filter_map(|schema| RuleNode::new(schema, false))
            .collect();
        let (additional, items) = (child("additionalProperties"), child("items"));
        let written = array(schema, "x-kubernetes-validations");
        let empty = written.is_empty() && properties.is_empty() && all_of.is_empty();
        if empty && additional.is_none() && items.is_none() {
            return None;
        }
        let ty = declare(schema, resource).map_or(Type::Dyn, |declared| declared.ty);
        Some(Self {
            name: text(schema, "type").to_owned(),
            rules: written.iter().map(|rule| CompiledRule::new(rule, &ty)).collect(),
            ty,
            properties,
            additional,
            items,
            all_of,
            list: list_kind(schema),
        })
    }
}

impl CompiledRule {
    fn new(rule: &Value, ty: &Type) -> Self {
        let optional_old = flag(rule, "optionalOldSelf");
        let env = env(ty, optional_old);
        let source = text(rule, "rule").to_owned();
        let program = env.compile(&source).map_err(|error| error.to_string());
        let message_expression = text(rule, "messageExpression");
        Self {
            transition: program.as_ref().is_ok_and(|program| program.mentions(1)),
            message_expression: Some(message_expression)
                .filter(|message_expression| !message_expression.is_empty())
                .and_then(|message_expression| {
                    Some((message_expression.to_owned(), env.compile(message_expression).ok()?))
                }),
            message: text(rule, "message").trim().to_owned(),
            reason: text(rule, "reason").to_owned(),
            field: normalized(text(rule, "fieldPath")),
            source,
            optional_old,
            program,
        }
    }

    /// What identifies the rule in messages.
    pub(crate) fn shown(&self) -> &str {
        if self.message.is_empty() {
            self.source.trim()
        } else {
            &self.message
        }
    }

    /// The message used without a message expression.
    pub(crate) fn default_message(&self) -> String {
        if self.message.is_empty() {
            format!("failed rule: {}", self.source.trim())
        } else {
            self.message.clone()
        }
    }
}

/// `self` and `oldSelf`.
pub(super) fn env(ty: &Type, optional_old: bool) -> Env {
    let old = if optional_old {
        Type::optional(ty.clone())
    } else {
        ty.clone()
    };
    Env::new().with("self", ty.clone()).with("oldSelf", old)
}

/// Converts `.spec['a.b'].c` to the form used in messages: `spec[a.b].c`.
fn normalized(path: &str) -> String {
    path.trim_start_matches('.').replace("['", "[").replace("']", "]")
}

pub(super) fn text<'a>(value: &'a Value, key: &str) -> &'a str {
    value.get(key).and_then(Value::as_str).unwrap_or("")
}

pub(super) fn flag(value: &Value, key: &str) -> bool {
    value.get(key).and_then(Value::as_bool).unwrap_or(false)
}

pub(super) fn number(value: &Value, key: &str) -> Option<u64> {
    value.get(key).and_then(Value::as_u64)
}

pub(super) fn array<'a>(value: &'a Value, key: &str) -> &'a [Value] {
    value
        .get(key)
        .and_then(Value::as_array)
        .map(Vec::as_slice)
        .unwrap_or_default()
}

/// How lists of the schema compare.
pub(super) fn list_kind(schema: &Value) -> ListKind {
    match text(schema, "x-kubernetes-list-type") {
        "set" => ListKind::Set,
        "map" => {
            let keys = array(schema, "x-kubernetes-list-map-keys")
                .iter()
                .filter_map(Value::as_str);
            ListKind::Map(keys.map(str::to_owned).collect())
        }
        _ => ListKind::Atomic,
    }
}
