//! Validation of admission policies and bindings, including their expressions. Follows upstream's
//! `admissionregistration/validation`.

use api::FieldError;
use api::enums::values;
use types::field::{ErrorList, FieldCursor};

use super::expressions::{
    ANNOTATION, CompiledExpression, OBJECT, OptionalVariables, PATCHES, compile, declare, for_messages, for_mutations,
};
use super::webhooks::{match_conditions, rule_with_operations};
use crate::common::label_selector;

const MAX_ANNOTATIONS: usize = 20;
/// Maximum size of a `valueExpression`, in bytes.
const MAX_VALUE_EXPRESSION: usize = 5 * 1024;
const REASONS: &[&str] = &["Forbidden", "Invalid", "RequestEntityTooLarge", "Unauthorized"];

pub(crate) fn validating_policy(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    let spec = root.get("spec");
    let mut uses = validate_common(&spec, errors);
    variables(&spec, &mut uses, errors);
    let validations = spec.get("validations");
    let annotations = spec.get("auditAnnotations");
    if validations.is_empty() && annotations.is_empty() {
        let why = "validations or auditAnnotations must contain at least one item";
        validations.required(errors, why);
        annotations.required(errors, why);
        return;
    }
    for one in validations.items() {
        validation(&one, &uses, errors);
    }
    if annotations.len() > MAX_ANNOTATIONS {
        annotations.invalid(
            errors,
            format!("must not have more than {MAX_ANNOTATIONS} auditAnnotations"),
        );
    }
    let metadata = root.get("metadata");
    let name = metadata.get("name");
    for one in annotations.items() {
        annotation(&one, name.str(), &uses, errors);
    }
    annotations.no_duplicates(errors, "key");
}

/// Validates the fields common to all policy kinds; returns the variables available to their expressions.
fn validate_common(spec: &FieldCursor<'_>, errors: &mut ErrorList) -> OptionalVariables {
    let failure = spec.get("failurePolicy");
    failure.required_one_of(errors, values("ValidatingAdmissionPolicySpec", "failurePolicy"));
    let kind = spec.get("paramKind");
    if kind.exists() {
        param_kind(&kind, errors);
    }
    let constraints = spec.get("matchConstraints");
    if constraints.exists() {
        match_resources(&constraints, errors);
        let rules = constraints.get("resourceRules");
        if rules.is_empty() {
            rules.required(errors, "");
        }
    } else {
        constraints.required(errors, "");
    }
    match_conditions(&spec.get("matchConditions"), kind.exists(), errors);
    OptionalVariables {
        params: kind.exists(),
        authorizer: true,
        variables: Some(Vec::new()),
        ..OptionalVariables::default()
    }
}

fn variables(spec: &FieldCursor<'_>, uses: &mut OptionalVariables, errors: &mut ErrorList) {
    let variables = spec.get("variables");
    for variable in variables.items() {
        let name = variable.get("name");
        let source = variable.get("expression");
        if name.str().trim().is_empty() {
            name.required(errors, "name is not specified");
        } else if !is_identifier(name.str()) {
            name.invalid(errors, "must be a valid CEL identifier");
        }
        if source.str().trim().is_empty() {
            source.required(errors, "expression is not specified");
            continue;
        }
        let expression = CompiledExpression::new(source.str(), uses, &[]);
        if let Some(why) = expression.compile_error() {
            source.invalid(errors, why);
        }
        declare(uses, name.str(), &expression);
    }
}

pub(crate) fn mutating_policy(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    let spec = root.get("spec");
    let mut uses = validate_common(&spec, errors);
    variables(&spec, &mut uses, errors);
    let uses = for_mutations(&uses);
    let mutations = spec.get("mutations");
    if mutations.is_empty() {
        mutations.required(errors, "mutations must contain at least one item");
    }
    for one in mutations.items() {
        mutation(&one, &uses, errors);
    }
    let again = spec.get("reinvocationPolicy");
    again.required_one_of(errors, values("MutatingAdmissionPolicySpec", "reinvocationPolicy"));
}

fn mutation(one: &FieldCursor<'_>, uses: &OptionalVariables, errors: &mut ErrorList) {
    let kind = one.get("patchType");
    let apply = one.get("applyConfiguration");
    let patch = one.get("jsonPatch");
    let (wanted, other, types, name) = match kind.str() {
        "ApplyConfiguration" => (&apply, &patch, OBJECT, "applyConfiguration"),
        "JSONPatch" => (&patch, &apply, PATCHES, "jsonPatch"),
        _ => return kind.required_one_of(errors, &["ApplyConfiguration", "JSONPatch"]),
    };
    if other.exists() {
        other.invalid(errors, format!("must be unset when patchType is {}", kind.str()));
    }
    if !wanted.exists() {
        return wanted.required(errors, &format!("must specify {name} when patchType is {}", kind.str()));
    }
    let source = wanted.get("expression");
    if source.str().trim().is_empty() {
        return source.required(errors, "expression is not specified");
    }
    expression(&source, source.str(), uses, types, errors);
}

pub(crate) fn mutating_binding(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    binding(&root.get("spec"), errors);
}

fn is_identifier(name: &str) -> bool {
    let mut chars = name.chars();
    chars.next().is_some_and(|c| c == '_' || c.is_ascii_alphabetic())
        && chars.all(|c| c == '_' || c.is_ascii_alphanumeric())
        && cel::names::escape(name).as_deref() == Some(name)
}

/// An expression that must compile to one of these types.
fn expression(
    field: &FieldCursor<'_>,
    source: &str,
    uses: &OptionalVariables,
    wanted: &[&str],
    errors: &mut ErrorList,
) {
    if let Err(why) = compile(source, uses, wanted) {
        field.invalid(errors, why);
    }
}

fn validation(one: &FieldCursor<'_>, uses: &OptionalVariables, errors: &mut ErrorList) {
    let source = one.get("expression");
    let message_expression = one.get("messageExpression");
    let message = one.get("message");
    if source.str().trim().is_empty() {
        source.required(errors, "expression is not specified");
    } else {
        expression(&source, source.str(), uses, &["bool"], errors);
    }
    if !message_expression.str().is_empty() {
        if message_expression.str().trim().is_empty() {
            message_expression.invalid(errors, "must be non-empty if specified");
        } else {
            expression(
                &message_expression,
                message_expression.str(),
                &for_messages(uses),
                &["string"],
                errors,
            );
        }
    }
    let text = message.str().trim();
    if !message.str().is_empty() && text.is_empty() {
        message.invalid(errors, "message must be non-empty if specified");
    } else if text.contains(['\n', '\r']) {
        message.invalid(errors, "message must not contain line breaks");
    }
    let reason = one.get("reason");
    if reason.exists() {
        reason.one_of(errors, REASONS);
    }
}

fn annotation(one: &FieldCursor<'_>, policy: &str, uses: &OptionalVariables, errors: &mut ErrorList) {
    let key = one.get("key");
    let value = one.get("valueExpression");
    if policy.is_empty() {
        key.invalid(errors, "requires metadata.name be non-empty");
    } else {
        let whole = format!("{policy}/{}", key.str());
        for fault in api::names::qualified_name(&whole) {
            key.invalid_as(errors, whole.clone(), fault);
        }
    }
    let source = value.str().trim();
    if source.is_empty() {
        value.required(errors, "valueExpression is not specified");
    } else if source.len() > MAX_VALUE_EXPRESSION {
        value.required(
            errors,
            &format!("must not exceed {MAX_VALUE_EXPRESSION} bytes in length"),
        );
    } else {
        expression(&value, source, uses, ANNOTATION, errors);
    }
}

fn param_kind(kind: &FieldCursor<'_>, errors: &mut ErrorList) {
    let version = kind.get("apiVersion");
    let name = kind.get("kind");
    if version.is_empty() {
        version.required(errors, "");
    } else if version.str().matches('/').count() > 1 {
        version.invalid(errors, format!("unexpected GroupVersion string: {}", version.str()));
    } else {
        let (group, number) = api::split_api_version(version.str());
        if !group.is_empty() {
            let faults = api::names::dns1123_subdomain(group);
            if !faults.is_empty() {
                version.invalid_as(errors, group, faults.join(","));
            }
        }
        let faults = api::names::dns1035_label(number);
        if number.is_empty() {
            version.invalid(errors, "version must be specified");
        } else if !faults.is_empty() {
            version.invalid_as(errors, number, faults.join(","));
        }
    }
    if name.is_empty() {
        return name.required(errors, "");
    }
    let faults = api::names::dns1035_label(&name.str().to_lowercase());
    if !faults.is_empty() {
        let why = format!("may have mixed case, but should otherwise match: {}", faults.join(","));
        name.invalid(errors, why);
    }
}

fn match_resources(resources: &FieldCursor<'_>, errors: &mut ErrorList) {
    resources
        .get("matchPolicy")
        .required_one_of(errors, values("MatchResources", "matchPolicy"));
    for name in ["namespaceSelector", "objectSelector"] {
        let selector = resources.get(name);
        if selector.exists() {
            label_selector(&selector, errors)
        } else {
            selector.required(errors, "")
        }
    }
    for name in ["resourceRules", "excludeResourceRules"] {
        for rule in resources.get(name).items() {
            let names = rule.get("resourceNames");
            let mut seen = std::collections::HashSet::new();
            for item in names.items() {
                item.invalid_all(errors, api::names::path_segment(item.str()));
                if !seen.insert(item.str()) {
                    item.duplicate(errors);
                }
            }
            rule_with_operations(&rule, errors);
        }
    }
}

pub(crate) fn validating_binding(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    let spec = root.get("spec");
    binding(&spec, errors);
    let actions = spec.get("validationActions");
    let mut seen: Vec<&str> = Vec::new();
    for action in actions.items() {
        action.one_of(
            errors,
            values("ValidatingAdmissionPolicyBindingSpec", "validationActions"),
        );
        if seen.contains(&action.str()) {
            action.duplicate(errors);
        }
        seen.push(action.str());
    }
    if seen.contains(&"Deny") && seen.contains(&"Warn") {
        actions.invalid(
            errors,
            "must not contain both Deny and Warn (repeating the same validation failure information in the API response and headers \
             serves no purpose)",
        );
    }
    if seen.is_empty() {
        actions.required(errors, "at least one validation action is required");
    }
}

fn binding(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let policy = spec.get("policyName");
    if policy.is_empty() {
        policy.required(errors, "");
    } else {
        policy.invalid_all(errors, api::names::dns1123_subdomain(policy.str()));
    }
    let param = spec.get("paramRef");
    if param.exists() {
        param_ref(&param, errors);
    }
    let resources = spec.get("matchResources");
    if resources.exists() {
        match_resources(&resources, errors);
    }
}

fn param_ref(param: &FieldCursor<'_>, errors: &mut ErrorList) {
    const EXCLUSIVE: &str = "name and selector are mutually exclusive";
    let name = param.get("name");
    let selector = param.get("selector");
    if !name.is_empty() {
        name.invalid_all(errors, api::names::path_segment(name.str()));
        if selector.exists() {
            name.forbidden(errors, EXCLUSIVE);
        }
    }
    if selector.exists() {
        label_selector(&selector, errors);
        if !name.is_empty() {
            selector.forbidden(errors, EXCLUSIVE);
        }
    }
    if name.is_empty() && !selector.exists() {
        param.required(errors, "one of name or selector must be specified");
    }
    let action = param.get("parameterNotFoundAction");
    action.required_one_of(errors, &["Allow", "Deny"]);
}

/// Validates a match condition's expression.
pub(crate) fn condition(field: &FieldCursor<'_>, source: &str, params: bool) -> Option<FieldError> {
    let uses = OptionalVariables {
        params,
        authorizer: true,
        ..OptionalVariables::default()
    };
    let why = compile(source, &uses, &["bool"]).err()?;
    Some(FieldError::invalid(field.to_string(), source, why))
}
