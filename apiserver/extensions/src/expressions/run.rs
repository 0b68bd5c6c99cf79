//! Evaluates rules against an object and, on update, its old value.

use api::FieldError;
use cel::{Fuel, PER_CALL_LIMIT, Program, Value as Cel};
use serde_json::Value;

use super::declare::keys;
use super::tree::{CompiledRule, RuleNode, SchemaRules};
use super::{BUDGET, MAX_MESSAGE};
use crate::schema::StructuralSchema;
use crate::schema::correlate::{CorrelatedValue, by_keys, identity};

/// The error message for expressions that exceed their combined cost budget.
pub const OUT_OF_BUDGET: &str =
    "validation failed due to running out of cost budget, no further validation rules will be run";

#[derive(Default)]
pub(crate) struct RuleResults {
    pub faults: Vec<FieldError>,
    /// Ratcheted errors on unchanged values, reported as warnings.
    pub tolerated: Vec<FieldError>,
}

impl SchemaRules {
    /// Evaluates the rules against an object of that schema and, on update, its old value.
    pub(crate) fn validate(&self, object: &Value, old: Option<&Value>, schema: &StructuralSchema) -> RuleResults {
        let mut run = RuleRun {
            remaining: BUDGET,
            verdict: RuleResults::default(),
        };
        if let Some(root) = &self.root {
            let correlation = Correlation {
                here: old.map(|old| CorrelatedValue::new(object, old, schema)),
                above: None,
            };
            run.visit(root, "", object, old, correlation);
        }
        run.verdict
    }
}

struct RuleRun {
    remaining: u64,
    verdict: RuleResults,
}

/// Signals that evaluation must stop.
struct StopEvaluation;

/// The old value of this node, or of its nearest correlated ancestor.
#[derive(Clone, Copy)]
struct Correlation<'a> {
    here: Option<CorrelatedValue<'a>>,
    above: Option<CorrelatedValue<'a>>,
}

impl<'a> Correlation<'a> {
    fn below(self, child: impl FnOnce(CorrelatedValue<'a>) -> Option<CorrelatedValue<'a>>) -> Self {
        match self.here {
            Some(here) => Self {
                here: child(here),
                above: Some(here),
            },
            None => self,
        }
    }

    /// Whether errors on this value can be ratcheted.
    fn is_unchanged(self) -> bool {
        self.here.or(self.above).is_some_and(|before| before.is_unchanged())
    }
}

fn display_path(path: &str) -> String {
    if path.is_empty() {
        "<nil>".to_owned()
    } else {
        path.to_owned()
    }
}

impl RuleRun {
    fn visit<'a>(
        &mut self,
        node: &RuleNode,
        path: &str,
        value: &'a Value,
        old: Option<&'a Value>,
        correlation: Correlation<'a>,
    ) -> Option<StopEvaluation> {
        if value.is_null() {
            return None;
        }
        let old = old.filter(|old| !old.is_null());
        if !node.rules.is_empty() && self.rules(node, path, value, old, correlation).is_err() {
            return Some(StopEvaluation);
        }
        for part in &node.all_of {
            // Within `allOf`, ratcheting applies only if the enclosing value is unchanged.
            let correlation = Correlation {
                here: None,
                ..correlation
            };
            if let Some(stop) = self.visit(part, path, value, old, correlation) {
                return Some(stop);
            }
        }
        match value {
            Value::Object(members) => self.members(node, path, members, old, correlation),
            Value::Array(items) => self.items(node, path, items, old, correlation),
            _ => None,
        }
    }

    fn members<'a>(
        &mut self,
        node: &RuleNode,
        path: &str,
        members: &'a serde_json::Map<String, Value>,
        old: Option<&'a Value>,
        correlation: Correlation<'a>,
    ) -> Option<StopEvaluation> {
        for (name, value) in members {
            let (child, path) = match (node.properties.get(name), &node.additional) {
                (Some(child), _) if path.is_empty() => (child, name.clone()),
                (Some(child), _) => (child, format!("{path}.{name}")),
                (None, Some(child)) => (&**child, format!("{path}[{name}]")),
                (None, None) => continue,
            };
            let before = old.and_then(|old| old.get(name));
            let correlation = correlation.below(|here| here.member(name));
            if let Some(stop) = self.visit(child, &path, value, before, correlation) {
                return Some(stop);
            }
        }
        None
    }

    fn items<'a>(
        &mut self,
        node: &RuleNode,
        path: &str,
        items: &'a [Value],
        old: Option<&'a Value>,
        correlation: Correlation<'a>,
    ) -> Option<StopEvaluation> {
        let child = node.items.as_ref()?;
        // Only items of map lists can be correlated across updates.
        let keys = keys(&node.list);
        let before = old.zip(keys).map(|(old, keys)| by_keys(old, keys));
        let known_items = correlation.here.map(CorrelatedValue::items);
        for (index, value) in items.iter().enumerate() {
            let old = before.as_ref().zip(keys);
            let old = old.and_then(|(before, keys)| before.get(&identity(value, keys)).copied());
            let correlation = correlation.below(|_| known_items.as_ref()?.correlate(value));
            if let Some(stop) = self.visit(child, &format!("{path}[{index}]"), value, old, correlation) {
                return Some(stop);
            }
        }
        None
    }

    fn rules(
        &mut self,
        node: &RuleNode,
        path: &str,
        value: &Value,
        old: Option<&Value>,
        correlation: Correlation<'_>,
    ) -> Result<(), StopEvaluation> {
        for rule in &node.rules {
            if rule.transition && old.is_none() && !rule.optional_old {
                continue;
            }
            let fault = |detail: String| FieldError::invalid(display_path(path), node.name.as_str(), detail);
            if self.remaining == 0 {
                self.verdict.faults.push(fault(OUT_OF_BUDGET.into()));
                return Err(StopEvaluation);
            }
            let program = match &rule.program {
                Ok(program) => program,
                Err(why) => {
                    let why = format!("rule compile error: compilation failed: {why}");
                    self.verdict.faults.push(fault(why));
                    continue;
                }
            };
            let (outcome, cost) = evaluate(program, node, rule, value, old);
            let Some(left) = self.remaining.checked_sub(cost) else {
                self.verdict.faults.push(fault(OUT_OF_BUDGET.into()));
                return Err(StopEvaluation);
            };
            self.remaining = left;
            match outcome {
                Ok(true) => {}
                Ok(false) => {
                    let (error, stop) = self.violation(node, rule, path, value, old);
                    if !rule.transition && correlation.is_unchanged() {
                        self.verdict.tolerated.push(error);
                    } else {
                        self.verdict.faults.push(error);
                    }
                    stop.map_or(Ok(()), Err)?;
                }
                Err(why) => self.failed(rule, why, fault)?,
            }
        }
        Ok(())
    }

    fn failed(
        &mut self,
        rule: &CompiledRule,
        why: cel::Error,
        fault: impl Fn(String) -> FieldError,
    ) -> Result<(), StopEvaluation> {
        let shown = rule.shown();
        let text = why.to_string();
        if why.is_limit() {
            self.verdict.faults.push(fault(format!(
                "'{text}': no further validation rules will be run due to call cost exceeds limit for rule: {shown}"
            )));
            return Err(StopEvaluation);
        }
        let detail = if matches!(why, cel::Error::NoSuchOverload(_)) {
            format!(
                "'{text}': call arguments did not match a supported operator, function or macro signature for rule: {shown}"
            )
        } else {
            format!("{text} evaluating rule: {shown}")
        };
        self.verdict.faults.push(fault(detail));
        Ok(())
    }

    /// The error for a failed rule, and whether it is the last one.
    fn violation(
        &mut self,
        node: &RuleNode,
        rule: &CompiledRule,
        path: &str,
        value: &Value,
        old: Option<&Value>,
    ) -> (FieldError, Option<StopEvaluation>) {
        let field_path = match (path, rule.field.as_str()) {
            (path, "") => display_path(path),
            ("", field) => field.to_owned(),
            (path, field) => format!("{path}.{field}"),
        };
        let shown = node.name.as_str();
        let detail = match self.message(node, rule, value, old) {
            Ok(detail) => detail,
            Err(why) => return (FieldError::invalid(field_path, shown, why), Some(StopEvaluation)),
        };
        let error = match rule.reason.as_str() {
            "FieldValueForbidden" => FieldError::forbidden(field_path, detail),
            "FieldValueRequired" => FieldError::required(field_path, detail),
            "FieldValueDuplicate" => FieldError::duplicate(field_path, shown),
            _ => FieldError::invalid(field_path, shown, detail),
        };
        (error, None)
    }

    /// The message of a failed rule. Falls back to the static message if the expression fails.
    ///
    /// # Errors
    ///
    /// The expression exceeds the budget, which stops evaluation.
    fn message(
        &mut self,
        node: &RuleNode,
        rule: &CompiledRule,
        value: &Value,
        old: Option<&Value>,
    ) -> Result<String, String> {
        let Some((source, program)) = &rule.message_expression else {
            return Ok(rule.default_message());
        };
        let (result, cost) = run(program, node, rule, value, old, |value| match value {
            Cel::String(text) => Some(text.trim().to_owned()),
            _ => None,
        });
        let Some(left) = self.remaining.checked_sub(cost) else {
            return Err("messageExpression evaluation failed due to running out of cost budget, no further validation rules will be run".into());
        };
        self.remaining = left;
        match result {
            Err(why) if why.is_limit() => Err(format!(
                "no further validation rules will be run due to call cost exceeds limit for messageExpression: {source:?}"
            )),
            Ok(Some(text)) if !text.is_empty() && text.len() <= MAX_MESSAGE && !text.contains('\n') => Ok(text),
            _ => Ok(rule.default_message()),
        }
    }
}

/// Whether the rule holds, and the evaluation cost.
fn evaluate(
    program: &Program,
    node: &RuleNode,
    rule: &CompiledRule,
    value: &Value,
    old: Option<&Value>,
) -> (Result<bool, cel::Error>, u64) {
    run(program, node, rule, value, old, |value| {
        matches!(value, Cel::Bool(true))
    })
}

fn run<T>(
    program: &Program,
    node: &RuleNode,
    rule: &CompiledRule,
    value: &Value,
    old: Option<&Value>,
    take: impl Fn(&Cel<'_>) -> T,
) -> (Result<T, cel::Error>, u64) {
    let mut fuel = Fuel::new(PER_CALL_LIMIT);
    let outcome = values(node, rule, value, old)
        .and_then(|values| program.run(&values, &mut fuel))
        .map(|value| take(&value));
    (outcome, fuel.cost())
}

/// `self` and `oldSelf`.
fn values<'a>(
    node: &'a RuleNode,
    rule: &CompiledRule,
    value: &'a Value,
    old: Option<&'a Value>,
) -> Result<Vec<Cel<'a>>, cel::Error> {
    let mut values = vec![Cel::typed(value, &node.ty)?];
    let old = old.map(|old| Cel::typed(old, &node.ty)).transpose()?;
    values.extend(match rule.optional_old {
        true => Some(Cel::optional(old)?),
        false => old,
    });
    Ok(values)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn faults(schema: Value, object: Value, old: Option<Value>) -> Vec<String> {
        let verdict = SchemaRules::new(&schema).validate(&object, old.as_ref(), &StructuralSchema::parse(&schema));
        verdict.faults.iter().map(ToString::to_string).collect()
    }

    fn spec(rules: Value, properties: Value) -> Value {
        json!({"type": "object", "properties": {"spec": {"type": "object", "properties": properties, "x-kubernetes-validations": rules}}})
    }

    #[test]
    fn rule_errors_have_path_type_and_message() {
        let ports = json!({"min": {"type": "integer"}, "max": {"type": "integer"}, "name": {"type": "string"}});
        let object = json!({"spec": {"min": 3, "max": 2, "name": "x"}});
        let rule = |more: Value| {
            let mut rule = json!({"rule": "self.min <= self.max"});
            for (key, value) in more.as_object().into_iter().flatten() {
                rule[key] = value.clone();
            }
            faults(spec(json!([rule]), ports.clone()), object.clone(), None)
        };
        assert_eq!(
            rule(json!({})),
            ["spec: Invalid value: \"object\": failed rule: self.min <= self.max"]
        );
        assert_eq!(
            rule(json!({"message": "too small"})),
            ["spec: Invalid value: \"object\": too small"]
        );
        assert_eq!(
            rule(json!({"messageExpression": "'min ' + string(self.min)", "fieldPath": ".max"})),
            ["spec.max: Invalid value: \"object\": min 3"]
        );
        assert_eq!(
            rule(json!({"reason": "FieldValueForbidden", "message": "no"})),
            ["spec: Forbidden: no"]
        );
        let broken = json!([{"rule": "self.name == 'x' && 1 / (self.min - 3) == 1"}]);
        assert_eq!(
            faults(spec(broken, ports.clone()), object, None),
            [
                "spec: Invalid value: \"object\": division by zero evaluating rule: self.name == 'x' && 1 / (self.min - 3) == 1"
            ]
        );
        let root = json!({"type": "object", "x-kubernetes-validations": [{"rule": "self.metadata.name == 'a'"}]});
        assert_eq!(
            faults(root, json!({"metadata": {"name": "b"}}), None),
            ["<nil>: Invalid value: \"object\": failed rule: self.metadata.name == 'a'"]
        );
    }

    #[test]
    fn transition_rules_compare_correlated_values() {
        let items = json!({"list": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"],
            "items": {"type": "object", "properties": {"k": {"type": "string"}, "v": {"type": "integer"}},
                "x-kubernetes-validations": [{"rule": "self.v >= oldSelf.v", "message": "shrinks"}]}},
            "fixed": {"type": "string", "x-kubernetes-validations": [{"rule": "self == oldSelf", "message": "immutable"}]},
            "once": {"type": "integer", "x-kubernetes-validations": [{"rule": "oldSelf.hasValue() || self == 1", "optionalOldSelf": true, "message": "starts at 1"}]}});
        let schema = spec(json!([]), items);
        let old = json!({"spec": {"list": [{"k": "a", "v": 1}, {"k": "b", "v": 5}], "fixed": "x"}});
        let new = json!({"spec": {"list": [{"k": "b", "v": 4}, {"k": "c", "v": 0}, {"k": "a", "v": 1}], "fixed": "y", "once": 2}});
        assert_eq!(
            faults(schema.clone(), new.clone(), Some(old)),
            [
                "spec.fixed: Invalid value: \"string\": immutable",
                "spec.list[0]: Invalid value: \"object\": shrinks",
                "spec.once: Invalid value: \"integer\": starts at 1",
            ]
        );
        assert_eq!(
            faults(schema, new, None),
            ["spec.once: Invalid value: \"integer\": starts at 1"]
        );
    }

    #[test]
    fn unchanged_values_are_ratcheted() {
        let list = json!({"type": "array", "items": {"type": "object", "properties": {"n": {"type": "integer", "x-kubernetes-validations": [{"rule": "self > 1"}]}}}});
        let schema = spec(
            json!([{"rule": "self.a > 1"}]),
            json!({"a": {"type": "integer"}, "l": list}),
        );
        let rules = SchemaRules::new(&schema);
        let counts = |new: Value, old: &Value| {
            let verdict = rules.validate(&new, Some(old), &StructuralSchema::parse(&schema));
            (verdict.faults.len(), verdict.tolerated.len())
        };
        let old = json!({"spec": {"a": 1, "l": [{"n": 0}]}});
        assert_eq!(counts(old.clone(), &old), (0, 2));
        assert_eq!(counts(json!({"spec": {"a": 0, "l": [{"n": 0}]}}), &old), (1, 1));
        // Items without keys are ratcheted only while their list is unchanged.
        assert_eq!(
            counts(json!({"spec": {"a": 2, "l": [{"n": 0}, {"n": 3}]}}), &old),
            (1, 0)
        );
    }

    #[test]
    fn exhausted_budget_stops_validation() {
        let rule = json!([{"rule": "self.l.all(x, self.l.all(y, self.l.all(z, x + y + z >= 0)))"}]);
        let schema = spec(rule, json!({"l": {"type": "array", "items": {"type": "integer"}}}));
        let long: Vec<u32> = (0..500).collect();
        let found = faults(schema, json!({"spec": {"l": long}}), None);
        assert_eq!(found.len(), 1);
        assert!(
            found[0].contains("no further validation rules will be run due to call cost exceeds limit for rule"),
            "{found:?}"
        );
    }
}
