//! Validates a schema's rules: compilation, use of `oldSelf`, and estimated cost.

use api::FieldError;
use cel::Env;
use serde_json::Value;

use super::declare::{DeclaredType, MAX_REQUEST, declare};
use super::tree::{array, env, flag, list_kind, number, text};

/// Maximum cost of one expression on the largest object.
const RULE_LIMIT: u64 = 10_000_000;
/// Maximum combined cost of all expressions of a schema.
const SCHEMA_LIMIT: u64 = 100_000_000;
/// How many expressions are named when the schema as a whole is too expensive.
const MAX_EXPENSIVE_REPORTED: usize = 4;

const REASONS: &[&str] = &[
    "FieldValueDuplicate",
    "FieldValueForbidden",
    "FieldValueInvalid",
    "FieldValueRequired",
];

/// Checks of the rules in the `openAPIV3Schema` at `path` that need no compiler.
pub(crate) fn texts(document: &Value, path: &str) -> Vec<FieldError> {
    let mut checker = RuleChecker::new(&[]);
    checker.compiles = false;
    checker.schema(document, &SchemaLocation::root(path));
    checker.faults
}

/// Compiles the rules and estimates their cost. Skips the parts of the schema that have errors in `found`.
pub(crate) fn check(document: &Value, path: &str, found: &[FieldError]) -> Vec<FieldError> {
    let mut checker = RuleChecker::new(found);
    checker.schema(document, &SchemaLocation::root(path));
    checker.finish(path)
}

struct SchemaLocation {
    path: String,
    resource: bool,
    /// Maximum number of evaluations of a rule here; `None` if only the request size bounds it.
    count: Option<u64>,
    /// The enclosing path that makes old values uncorrelatable.
    uncorrelatable: Option<String>,
}

impl SchemaLocation {
    fn root(path: &str) -> Self {
        Self {
            path: path.to_owned(),
            resource: true,
            count: Some(1),
            uncorrelatable: None,
        }
    }
}

struct RuleChecker<'a> {
    /// If false, only the checks that need no compiler run.
    compiles: bool,
    found: &'a [FieldError],
    faults: Vec<FieldError>,
    total: u64,
    expensive: Vec<(u64, String)>,
}

impl<'a> RuleChecker<'a> {
    fn new(found: &'a [FieldError]) -> Self {
        Self {
            compiles: true,
            found,
            faults: Vec::new(),
            total: 0,
            expensive: Vec::new(),
        }
    }

    fn schema(&mut self, schema: &Value, location: &SchemaLocation) {
        let below = |step: String, count: Option<u64>, uncorrelatable: Option<String>| SchemaLocation {
            path: format!("{}{step}", location.path),
            resource: false,
            count,
            uncorrelatable: location.uncorrelatable.clone().or(uncorrelatable),
        };
        let rules = array(schema, "x-kubernetes-validations");
        if !rules.is_empty() {
            self.rules(schema, rules, location);
        }
        let times = |max_size: Option<u64>| Some(location.count?.saturating_mul(max_size?));
        for (name, property) in schema
            .get("properties")
            .and_then(Value::as_object)
            .into_iter()
            .flatten()
        {
            self.schema(property, &below(format!(".properties[{name}]"), location.count, None));
        }
        if let Some(values) = schema.get("additionalProperties").filter(|values| values.is_object()) {
            let count = times(number(schema, "maxProperties"));
            self.schema(values, &below(".additionalProperties".into(), count, None));
        }
        if let Some(items) = schema.get("items").filter(|items| items.is_object()) {
            let keyed = matches!(list_kind(schema), cel::ListKind::Map(_));
            let lost = (!keyed).then(|| location.path.clone());
            let count = times(number(schema, "maxItems"));
            self.schema(items, &below(".items".into(), count, lost));
        }
        for (index, part) in array(schema, "allOf").iter().enumerate() {
            self.schema(part, &below(format!(".allOf[{index}]"), location.count, None));
        }
    }

    fn rules(&mut self, schema: &Value, rules: &[Value], location: &SchemaLocation) {
        let at = format!("{}.x-kubernetes-validations", location.path);
        if !self.compiles {
            for (index, rule) in rules.iter().enumerate() {
                self.texts(rule, &format!("{at}[{index}]"), schema);
            }
            return;
        }
        if self.found.iter().any(|fault| fault.field.starts_with(&location.path)) {
            return;
        }
        let Some(declared) = declare(schema, location.resource) else {
            let why = "internal error: failed to construct type information for x-kubernetes-validations rules: unable to convert structural schema to CEL declarations";
            return self.faults.push(FieldError::internal(at, why));
        };
        for (index, rule) in rules.iter().enumerate() {
            self.rule(rule, &declared, location, &format!("{at}[{index}]"));
        }
    }

    fn rule(&mut self, rule: &Value, declared: &DeclaredType, location: &SchemaLocation, at: &str) {
        let (source, message_expression) = (text(rule, "rule"), text(rule, "messageExpression"));
        let env = env(&declared.ty, flag(rule, "optionalOldSelf"));
        if !source.trim().is_empty() {
            self.source(rule, &env, declared, location, at);
        }
        if !message_expression.trim().is_empty() {
            let path = format!("{at}.messageExpression");
            match env.compile(message_expression) {
                Err(error) => {
                    let why = format!("messageExpression compilation failed: {error}");
                    self.faults.push(FieldError::invalid(path, written(rule), why));
                }
                Ok(program) if !can_be_message(&program) => {
                    let why = "messageExpression must evaluate to a string";
                    self.faults.push(FieldError::invalid(path, written(rule), why));
                }
                // A message is evaluated once, regardless of the rule's cardinality.
                Ok(program) => self.cost(program.estimate().max, path, "estimated messageExpression cost"),
            }
        }
    }

    fn source(&mut self, rule: &Value, env: &Env, declared: &DeclaredType, location: &SchemaLocation, at: &str) {
        let path = format!("{at}.rule");
        let source = text(rule, "rule");
        let program = match env.compile(source) {
            Ok(program) => program,
            Err(error) => {
                let why = format!("compilation failed: {error}");
                return self.faults.push(FieldError::invalid(path, written(rule), why));
            }
        };
        if program.output() != &cel::Type::Bool {
            let why = "cel expression must evaluate to a bool";
            return self.faults.push(FieldError::invalid(path, written(rule), why));
        }
        // As many as fit into a request.
        let max_size = MAX_REQUEST / (declared.least + 1);
        let cost = program
            .estimate()
            .max
            .saturating_mul(location.count.unwrap_or(max_size));
        self.cost(cost, path.clone(), "estimated rule cost");
        if program.mentions(1) {
            if let Some(lost) = &location.uncorrelatable {
                let why = format!("oldSelf cannot be used on the uncorrelatable portion of the schema within {lost}");
                self.faults.push(FieldError::invalid(path, source, why));
            }
        } else if let Some(optional) = rule.get("optionalOldSelf").filter(|optional| !optional.is_null()) {
            let why = "may not be set if oldSelf is not used in rule";
            let path = format!("{at}.optionalOldSelf");
            self.faults.push(FieldError::invalid(path, optional.clone(), why));
        }
    }

    /// Checks that do not need the compiler.
    fn texts(&mut self, rule: &Value, at: &str, schema: &Value) {
        let (source, message, message_expression) = (
            text(rule, "rule"),
            text(rule, "message"),
            text(rule, "messageExpression"),
        );
        let breaks = |text: &str| text.contains(['\n', '\r']);
        let field_path = format!("{at}.message");
        if source.trim().is_empty() {
            self.faults
                .push(FieldError::required(format!("{at}.rule"), "rule is not specified"));
        } else if !message.is_empty() && message.trim().is_empty() {
            let why = "message must be non-empty if specified";
            self.faults.push(FieldError::invalid(field_path, message, why));
        } else if breaks(message.trim()) {
            let why = "message must not contain line breaks";
            self.faults.push(FieldError::invalid(field_path, message, why));
        } else if breaks(source.trim()) && message.trim().is_empty() {
            let why = "message must be specified if rule contains line breaks";
            self.faults.push(FieldError::required(field_path, why));
        }
        if !message_expression.is_empty() && message_expression.trim().is_empty() {
            let why = "messageExpression must be non-empty if specified";
            self.faults
                .push(FieldError::required(format!("{at}.messageExpression"), why));
        }
        let reason = text(rule, "reason");
        if !reason.is_empty() && !REASONS.contains(&reason) {
            self.faults
                .push(FieldError::not_supported(format!("{at}.reason"), reason, REASONS));
        }
        let (field, field_path) = (text(rule, "fieldPath"), format!("{at}.fieldPath"));
        let mut refuse = |why: &str| self.faults.push(FieldError::invalid(field_path.clone(), field, why));
        if !field.is_empty() && field.trim().is_empty() {
            refuse("fieldPath must be non-empty if specified");
        }
        if breaks(field) {
            refuse("fieldPath must not contain line breaks");
        }
        if !field.is_empty() && super::path::resolve(schema, field, true).is_err() {
            refuse("fieldPath must be a valid path");
        }
    }

    /// Adds to the total cost and reports a single expression over the limit.
    fn cost(&mut self, cost: u64, path: String, what: &str) {
        if cost > RULE_LIMIT {
            self.faults
                .push(FieldError::forbidden(path.clone(), exceeds(what, cost, RULE_LIMIT)));
        }
        self.total = self.total.saturating_add(cost);
        if cost >= SCHEMA_LIMIT / 100 {
            self.expensive.push((cost, path));
            self.expensive.sort_by_key(|(cost, _)| std::cmp::Reverse(*cost));
            self.expensive.truncate(MAX_EXPENSIVE_REPORTED);
        }
    }

    fn finish(mut self, path: &str) -> Vec<FieldError> {
        if self.total > SCHEMA_LIMIT {
            for (_, field_path) in std::mem::take(&mut self.expensive) {
                let why = "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
                self.faults.push(FieldError::forbidden(field_path, why));
            }
            let what = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
            let why = exceeds(what, self.total, SCHEMA_LIMIT);
            self.faults.push(FieldError::forbidden(path, why));
        }
        self.faults
    }
}

fn can_be_message(program: &cel::Program) -> bool {
    match program.output() {
        cel::Type::String(_) => true,
        cel::Type::Dyn => program.reverses_dynamic_value(),
        _ => false,
    }
}

fn exceeds(what: &str, cost: u64, limit: u64) -> String {
    let factor = cost as f64 / limit as f64;
    let factor = if factor > 100.0 {
        "more than 100x".to_owned()
    } else if factor < 1.5 {
        format!("{factor:.6}x")
    } else {
        format!("{factor:.1}x")
    };
    format!(
        "{what} exceeds budget by factor of {factor} (try simplifying the rule, or adding maxItems, maxProperties, and maxLength where \
         arrays, maps, and strings are declared)"
    )
}

/// A rule with all its fields, as shown in error messages.
fn written(rule: &Value) -> Value {
    let field = |key: &str| rule.get(key).cloned();
    let filled = |key: &str| field(key).unwrap_or_else(|| "".into());
    serde_json::json!({"Rule": filled("rule"), "Message": filled("message"), "MessageExpression": filled("messageExpression"),
        "Reason": field("reason"), "FieldPath": filled("fieldPath"), "OptionalOldSelf": field("optionalOldSelf")})
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn found(properties: Value) -> Vec<String> {
        let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": properties}}});
        let texts = texts(&schema, "schema");
        let compiled = check(&schema, "schema", &texts);
        let faults = texts.iter().chain(&compiled);
        faults
            .map(|fault| format!("{}: {}: {}", fault.field, fault.kind.text(), fault.detail))
            .collect()
    }

    const AT: &str = "schema.properties[spec].properties[a].x-kubernetes-validations";

    fn of_rules(rules: Value) -> Vec<String> {
        found(
            json!({"a": {"type": "object", "properties": {"b": {"type": "integer"}}, "x-kubernetes-validations": rules}}),
        )
    }

    #[test]
    fn rules_are_compiled_against_the_schema() {
        let faults = of_rules(
            json!([{"rule": "self.x > 1"}, {"rule": "size(self)"}, {"rule": "true", "messageExpression": "1"},
            {"rule": "self.b > 0", "optionalOldSelf": true}, {"rule": "oldSelf.hasValue()", "optionalOldSelf": true}]),
        );
        assert_eq!(
            faults[0],
            format!(
                "{AT}[0].rule: Invalid value: compilation failed: ERROR: <input>:1:5: undefined field 'x'\n | self.x > 1\n | ....^"
            )
        );
        for (index, (field_path, text)) in [
            (
                "[1].rule",
                "found no matching overload for 'size' applied to '(object)'",
            ),
            ("[2].messageExpression", "messageExpression must evaluate to a string"),
            ("[3].optionalOldSelf", "may not be set if oldSelf is not used in rule"),
        ]
        .iter()
        .enumerate()
        {
            let fault = &faults[index + 1];
            assert!(
                fault.starts_with(&format!("{AT}{field_path}: ")) && fault.contains(text),
                "{fault}"
            );
        }
        assert_eq!(faults.len(), 4);
    }

    #[test]
    fn rule_fields_are_checked_before_compilation() {
        let faults = of_rules(
            json!([{"rule": ""}, {"rule": "true", "reason": "Odd", "fieldPath": ".y", "message": "a\nb"},
            {"rule": "a\nb"}, {"rule": "self.x > 1", "messageExpression": " "}]),
        );
        let expected = [
            "[0].rule: Required value: rule is not specified",
            "[1].message: Invalid value: message must not contain line breaks",
            "[1].reason: Unsupported value: supported values: \"FieldValueDuplicate\", \"FieldValueForbidden\", \"FieldValueInvalid\", \"FieldValueRequired\"",
            "[1].fieldPath: Invalid value: fieldPath must be a valid path",
            "[2].message: Required value: message must be specified if rule contains line breaks",
            "[3].messageExpression: Required value: messageExpression must be non-empty if specified",
        ];
        assert_eq!(faults, expected.map(|fault| format!("{AT}{fault}")));
    }

    #[test]
    fn cost_is_bounded_by_schema_size_limits() {
        // The largest maxItems that upstream accepts for each maxLength.
        for (length, items) in [(16, 909_090), (63, 333_333), (253, 94_339), (1024, 24_154)] {
            let tags = |items: u64| {
                json!({"tags": {"type": "array", "maxItems": items, "items": {"type": "string", "maxLength": length},
                    "x-kubernetes-validations": [{"rule": "self.all(x, x.contains('gpu'))"}]}})
            };
            assert_eq!(found(tags(items)), Vec::<String>::new(), "{length}");
            assert!(!found(tags(items + items / 50)).is_empty(), "{length}");
        }
        let unbounded = json!({"tags": {"type": "array", "items": {"type": "string"},
            "x-kubernetes-validations": [{"rule": "self.all(x, x.contains('gpu'))"}]}});
        let faults = found(unbounded);
        assert_eq!(faults.len(), 3, "{faults:?}");
        assert!(
            faults[0].contains("Forbidden: estimated rule cost exceeds budget by factor of more than 100x"),
            "{faults:?}"
        );
        assert!(
            faults[1].contains("contributed to estimated rule cost total"),
            "{faults:?}"
        );
        assert!(
            faults[2].starts_with("schema: Forbidden: x-kubernetes-validations estimated rule cost total"),
            "{faults:?}"
        );
    }

    #[test]
    fn reversed_dynamic_value_is_still_a_message() {
        for (message, errors) in [("self.reverse()", 0), ("self", 1), ("[self].reverse()", 1)] {
            let rules = json!([{"rule": "true", "messageExpression": message}]);
            let port = json!({"x-kubernetes-int-or-string": true, "x-kubernetes-validations": rules});
            assert_eq!(found(json!({"port": port})).len(), errors, "{message}");
        }
    }

    #[test]
    fn keys_and_names_of_any_length_may_be_searched() {
        let rules = |rules: &[&str]| -> Value { rules.iter().map(|rule| json!({"rule": rule})).collect() };
        let labels = json!({"type": "object", "maxProperties": 100, "additionalProperties": {"type": "string", "maxLength": 63},
            "x-kubernetes-validations": rules(&[
                "self.all(key, key.matches(r'^(?:[a-z0-9]+\\.)*[a-z0-9]+/[A-Za-z0-9]+$'))",
                "self.all(key, key.split('/')[0].size() < 253 && key.lowerAscii() == key && key.contains('/'))",
                "self.all(key, !self[key].contains('x'))",
                "self.all(key, key in ['a.io/b', 'a.io/c'] || !key.find('^([^/]+)').endsWith('a.io'))"])});
        assert_eq!(found(json!({"labels": labels})), Vec::<String>::new());
        let root = |properties: Value| {
            let rules = rules(&[
                "self.metadata.name.matches('^[a-z]+$')",
                "self.metadata.name.contains('.') || self.metadata.generateName.lowerAscii() == 'a'",
                "self.metadata.name.split('-').size() < 3 && self.kind + self.apiVersion != ''",
            ]);
            let schema = json!({"type": "object", "properties": properties, "x-kubernetes-validations": rules});
            check(&schema, "schema", &[])
        };
        assert_eq!(root(json!({})), []);
        // Length limits on the metadata names apply.
        let name = json!({"type": "string", "maxLength": 63});
        let metadata = json!({"type": "object", "properties": {"name": name, "generateName": name}});
        let declared = declare(
            &json!({"type": "object", "properties": {"apiVersion": name, "kind": name, "metadata": metadata}}),
            true,
        );
        let cel::Type::Object(object) = declared.unwrap().ty else {
            panic!("not an object")
        };
        assert!(matches!(object.field("kind").unwrap().ty, cel::Type::String(252)));
    }

    #[test]
    fn object_name_costs_no_more_than_its_longest_form() {
        for (text, is_accepted) in [
            ("self.metadata.name", true),
            ("self.metadata.generateName", true),
            ("self.kind", false),
        ] {
            let schema =
                json!({"type": "object", "x-kubernetes-validations": [{"rule": format!("{text}.contains({text})")}]});
            assert_eq!(check(&schema, "schema", &[]).is_empty(), is_accepted, "{text}");
        }
    }

    #[test]
    fn old_self_must_be_correlatable() {
        let items = |kind: &str| {
            json!({"l": {"type": "array", "maxItems": 5, "x-kubernetes-list-type": kind, "x-kubernetes-list-map-keys": ["k"],
                "items": {"type": "object", "required": ["k"], "properties": {"k": {"type": "string", "maxLength": 5}},
                    "x-kubernetes-validations": [{"rule": "self == oldSelf"}]}}})
        };
        assert_eq!(found(items("map")), Vec::<String>::new());
        let faults = found(items("atomic"));
        assert!(
            faults[0].contains("oldSelf cannot be used on the uncorrelatable portion of the schema within schema.properties[spec].properties[l]"),
            "{faults:?}"
        );
    }
}
