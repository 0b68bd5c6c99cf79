//! Validation of jobs. Source: `pkg/apis/batch/validation/validation.go`.

use std::collections::HashSet;

use api::enums;
use api::features::Feature;
use api::{FieldError, names};
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, list, semantically_equal, text};
use types::strategy::restore;

use super::indexes;
use crate::common::{domain_prefixed_path, label_selector, selector_matches};
use crate::pod::validate as pod;
use crate::workload;

const MAX_POLICY_RULES: usize = 20;
const MAX_EXIT_CODES: usize = 255;
const MAX_POD_CONDITIONS: usize = 20;
const MANAGER_LIMIT: usize = 63;
const INDEXES_LIMIT: usize = 64 << 10;
/// Maximum parallelism, and maximum failed indexes, of an indexed Job.
const INDEXED_LIMIT: i64 = 100_000;
/// The limit for a Job with more completions than `INDEXED_LIMIT`.
const LARGE_LIMIT: i64 = 10_000;
const STATUSES: &[&str] = &["False", "True", "Unknown"];
const BY_INDEX_ONLY: &str = "requires indexed completion mode";

pub(crate) fn create(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    generated_selector(root, errors);
    let metadata = root.get("metadata");
    let own = root.get("spec");
    spec(&own, errors);
    let name = metadata.get("name");
    let completions = own.get("completions").number();
    if own.get("completionMode").str() == "Indexed" && completions > 0 {
        let host = format!("{}-{}", name.str(), completions - 1);
        if !names::dns1123_label(&host).is_empty() {
            name.invalid(
                errors,
                format!("will not able to create pod with invalid DNS label: {host}"),
            );
        }
    }
}

/// Validates that the generated selector and labels are intact.
fn generated_selector(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    let spec = root.get("spec");
    let selector = spec.get("selector");
    if spec.get("manualSelector").bool() || !selector.exists() {
        return;
    }
    let uid = text(root.value, "/metadata/uid");
    let name = text(root.value, "/metadata/name");
    let template = spec.get("template");
    let metadata = template.get("metadata");
    let labels = metadata.get("labels");
    let mut expected = json!({});
    for (key, value) in [
        ("controller-uid", uid),
        ("job-name", name),
        ("batch.kubernetes.io/controller-uid", uid),
        ("batch.kubernetes.io/job-name", name),
    ] {
        expected[key] = value.into();
        let label = labels.key(key);
        if !label.exists() {
            label.required(errors, &format!("must be '{value}'"));
        } else if label.str() != value {
            label.invalid_as(errors, labels.value.clone(), format!("must be '{value}'"));
        }
    }
    if workload::is_valid_selector(&selector) && !selector_matches(selector.value, &expected) {
        selector.invalid(errors, "`selector` not auto-generated");
    }
}

/// Validates a Job spec, including its selector.
pub(crate) fn spec(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    any_spec(spec, errors);
    let selector = spec.get("selector");
    if selector.exists() {
        label_selector(&selector, errors);
    } else {
        selector.required(errors, "");
    }
    if workload::is_valid_selector(&selector) {
        workload::selected(&spec.get("template"), selector.value, errors);
    }
}

/// Validates the spec of a Job or of a CronJob's template.
pub(crate) fn any_spec(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    for name in [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ] {
        spec.get(name).non_negative(errors);
    }
    if spec.get("maxFailedIndexes").exists() && !spec.get("backoffLimitPerIndex").exists() {
        spec.get("backoffLimitPerIndex")
            .required(errors, "when maxFailedIndexes is specified");
    }
    let manager = spec.get("managedBy");
    if manager.exists() {
        domain_prefixed_path(&manager, errors);
        if manager.str().len() > MANAGER_LIMIT {
            manager.too_long(errors, MANAGER_LIMIT);
        }
    }
    completion_mode(spec, errors);
    failure_policy(spec, errors);
    success_policy(spec, errors);
    let replacement = spec.get("podReplacementPolicy");
    if spec.get("podFailurePolicy").exists() {
        replacement.one_of_if_set(errors, &["Failed"]);
    } else {
        replacement.one_of_if_set(errors, enums::values("JobSpec", "podReplacementPolicy"));
    }
    let template = spec.get("template");
    pod::template(&template, errors);
    let own = template.get("spec");
    let restart = own.get("restartPolicy");
    match restart.str() {
        "Always" | "" => restart.required(errors, "valid values: \"OnFailure\", \"Never\""),
        "OnFailure" if spec.get("podFailurePolicy").exists() => {
            restart.invalid(errors, "only \"Never\" is supported when podFailurePolicy is specified")
        }
        _ => restart.one_of(errors, &["OnFailure", "Never"]),
    }
}

fn completion_mode(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let mode = spec.get("completionMode");
    let most_failed = spec.get("maxFailedIndexes");
    mode.one_of_if_set(errors, &["NonIndexed", "Indexed"]);
    if mode.str() == "Indexed" {
        return indexed(spec, errors);
    }
    if mode.exists() && mode.str() != "NonIndexed" {
        return;
    }
    for field in [spec.get("backoffLimitPerIndex"), most_failed] {
        if field.exists() {
            field.invalid(errors, BY_INDEX_ONLY);
        }
    }
}

fn indexed(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let completions = spec.get("completions");
    let parallelism = spec.get("parallelism");
    let failed = spec.get("maxFailedIndexes");
    if !completions.exists() {
        completions.required(errors, "when completion mode is Indexed");
    }
    if parallelism.number() > INDEXED_LIMIT {
        let detail = format!("must be less than or equal to {INDEXED_LIMIT} when completion mode is Indexed");
        parallelism.invalid(errors, detail);
    }
    if completions.exists() && failed.number() > completions.number() {
        failed.invalid(errors, "must be less than or equal to completions");
    }
    if failed.number() > INDEXED_LIMIT {
        failed.invalid(errors, format!("must be less than or equal to {INDEXED_LIMIT}"));
    }
    if completions.number() <= INDEXED_LIMIT || !spec.get("backoffLimitPerIndex").exists() {
        return;
    }
    if !failed.exists() {
        let detail = format!("must be specified when completions is above {INDEXED_LIMIT}");
        failed.required(errors, &detail);
    }
    for field in [parallelism, failed].into_iter().filter(|f| f.number() > LARGE_LIMIT) {
        field.invalid(
            errors,
            format!("must be less than or equal to {LARGE_LIMIT} when completions are above {INDEXED_LIMIT} and used with backoff limit per index"),
        );
    }
}

/// Requires one of `values`, listing them if the field is empty.
fn required_of(field: &FieldCursor<'_>, values: &[&str], errors: &mut ErrorList) {
    if field.is_empty() {
        let shown: Vec<String> = values.iter().map(|v| format!("{v:?}")).collect();
        field.required(errors, &format!("valid values: [{}]", shown.join(" ")));
    } else {
        field.one_of(errors, values);
    }
}

/// `Invalid value: detail`, without the value.
fn invalid_without_value(field: &FieldCursor<'_>, detail: &str, errors: &mut ErrorList) {
    errors.push(FieldError {
        kind: api::FieldErrorKind::Invalid,
        field: field.to_string(),
        bad_value: None,
        detail: detail.to_owned(),
        rule: None,
    });
}

fn failure_policy(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let policy = spec.get("podFailurePolicy");
    let rules = policy.get("rules");
    rules.too_many(errors, MAX_POLICY_RULES);
    let pod = &spec.value["template"]["spec"];
    let containers: HashSet<&str> = ["/containers", "/initContainers"]
        .iter()
        .flat_map(|pointer| list(pod, pointer))
        .map(|c| text(c, "/name"))
        .collect();
    for rule in rules.items() {
        let action = rule.get("action");
        let codes = rule.get("onExitCodes");
        let conditions = rule.get("onPodConditions");
        if action.str() == "FailIndex" {
            if !spec.get("backoffLimitPerIndex").exists() {
                action.invalid(errors, "requires the backoffLimitPerIndex to be set");
            }
        } else {
            required_of(&action, enums::values("PodFailurePolicyRule", "action"), errors);
        }
        if codes.exists() {
            exit_codes(&codes, &containers, errors);
        }
        conditions.too_many(errors, MAX_POD_CONDITIONS);
        for pattern in conditions.items() {
            pattern.get("type").check(errors, names::qualified_name);
            required_of(&pattern.get("status"), STATUSES, errors);
        }
        match (codes.exists(), conditions.is_empty()) {
            (true, false) => invalid_without_value(
                &rule,
                "specifying both OnExitCodes and OnPodConditions is not supported",
                errors,
            ),
            (false, true) => invalid_without_value(
                &rule,
                "specifying one of OnExitCodes and OnPodConditions is required",
                errors,
            ),
            _ => {}
        }
    }
}

fn exit_codes(codes: &FieldCursor<'_>, containers: &HashSet<&str>, errors: &mut ErrorList) {
    let operator = codes.get("operator");
    let container = codes.get("containerName");
    let values = codes.get("values");
    required_of(
        &operator,
        enums::values("PodFailurePolicyOnExitCodesRequirement", "operator"),
        errors,
    );
    if container.exists() && !containers.contains(container.str()) {
        container.invalid(
            errors,
            "must be one of the container or initContainer names in the pod template",
        );
    }
    if values.is_empty() {
        values.invalid_as(errors, values.value.clone(), "at least one value is required");
    }
    values.too_many(errors, MAX_EXIT_CODES);
    let mut seen = HashSet::new();
    for value in values.items() {
        if operator.str() == "In" && value.number() == 0 {
            value.invalid(errors, "must not be 0 for the In operator");
        }
        if !seen.insert(value.number()) {
            value.duplicate(errors);
        }
    }
    let all: Vec<i64> = values.items().map(|v| v.number()).collect();
    if !all.is_sorted() {
        values.invalid(errors, "must be ordered");
    }
}

fn success_policy(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let policy = spec.get("successPolicy");
    if !policy.exists() {
        return;
    }
    if spec.get("completionMode").str() != "Indexed" {
        return policy.invalid(errors, BY_INDEX_ONLY);
    }
    let rules = policy.get("rules");
    if rules.is_empty() {
        rules.required(
            errors,
            "at least one rules must be specified when the successPolicy is specified",
        );
    }
    rules.too_many(errors, MAX_POLICY_RULES);
    for rule in rules.items() {
        success_rule(&rule, spec.get("completions").number(), errors);
    }
}

fn success_rule(rule: &FieldCursor<'_>, completions: i64, errors: &mut ErrorList) {
    let number = rule.get("succeededCount");
    let set = rule.get("succeededIndexes");
    if !number.exists() && !set.exists() {
        rule.required(
            errors,
            "at least one of succeededCount or succeededIndexes must be specified",
        );
    }
    if set.str().len() > INDEXES_LIMIT {
        set.too_long(errors, INDEXES_LIMIT);
    }
    let total = indexes::parse(set.str(), completions).map(|all| indexes::count(&all));
    if let Err(why) = &total {
        set.invalid(errors, format!("error parsing succeededIndexes: {why}"));
    }
    number.non_negative(errors);
    if number.number() > completions {
        let detail = format!("must be less than or equal to {completions} (the number of specified completions)");
        number.invalid(errors, detail);
    }
    let total = total.unwrap_or(0);
    if set.exists() && number.number() > total {
        let detail = format!(
            "must be less than or equal to {total} (the number of indexes in the specified succeededIndexes field)"
        );
        number.invalid(errors, detail);
    }
}

/// Validates immutability; the spec itself has been validated already.
pub(crate) fn update(root: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    let spec = root.get("spec");
    let before = &old["spec"];
    let completions = spec.get("completions");
    if spec.get("completionMode").str() != "Indexed" {
        completions.immutable(errors, &before["completions"]);
    } else if completions.exists()
        && completions.value != &before["completions"]
        && completions.number() != spec.get("parallelism").number()
    {
        completions.invalid(errors, "can only be modified in tandem with spec.parallelism");
    }
    spec.get("selector").immutable(errors, &before["selector"]);
    template_update(&spec, old, errors);
    for name in [
        "completionMode",
        "podFailurePolicy",
        "backoffLimitPerIndex",
        "managedBy",
        "successPolicy",
    ] {
        spec.get(name).immutable(errors, &before[name]);
    }
}

/// Whether a job is suspended and has no pods left.
fn is_at_rest(job: &Value) -> bool {
    let status = &job["status"];
    let has_stopped = crate::common::condition(job, "Suspended").is_some_and(|found| found["status"] == "True");
    job["spec"]["suspend"] == true
        && (status["startTime"].is_null() || has_stopped)
        && status["active"].as_i64().unwrap_or(0) == 0
}

/// Copies the resources of the containers that have kept their place and name.
fn adopt_resources(before: &mut Value, new: &Value) {
    for field in ["containers", "initContainers"] {
        let containers = before
            .get_mut(field)
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten();
        for (container, new) in containers.zip(new[field].as_array().into_iter().flatten()) {
            if container["name"] == new["name"] {
                restore(container, new, "resources");
            }
        }
    }
}

/// The scheduling directives and container resources of a suspended job may change; otherwise the template is
/// immutable.
pub(crate) fn template_update(spec: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    let template = spec.get("template");
    let mut before = old["spec"]["template"].clone();
    let never_started = old["spec"]["suspend"] == true && old["status"]["startTime"].is_null();
    if never_started || is_at_rest(old) && Feature::MutableSchedulingDirectivesForSuspendedJobs.enabled() {
        let new = template.value;
        if let Some(pod) = before.get_mut("spec") {
            for field in ["nodeSelector", "tolerations", "schedulingGates"] {
                restore(pod, &new["spec"], field);
            }
            let node = new["spec"]["affinity"]["nodeAffinity"].clone();
            if pod["affinity"].is_object() || !node.is_null() {
                pod["affinity"]["nodeAffinity"] = node;
            }
        }
        for field in ["annotations", "labels"] {
            if new["metadata"].is_object() || before["metadata"].is_object() {
                before["metadata"][field] = new["metadata"][field].clone();
            }
        }
    }
    if is_at_rest(old) && Feature::MutablePodResourcesForSuspendedJobs.enabled() {
        adopt_resources(&mut before["spec"], &template.value["spec"]);
        let pod = template.get("spec");
        if !semantically_equal(pod.value, &before["spec"]) {
            return pod.immutable(errors, &before["spec"]);
        }
    }
    if !semantically_equal(template.value, &before) {
        template.immutable(errors, &before);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn template_is_mutable_only_while_the_job_is_at_rest() {
        let template = |pod: &str, container: &str| {
            let mut template = json!({"spec": {"containers": [{"name": "c"}]}});
            template["spec"][pod] = json!({"a": "b"});
            template["spec"]["containers"][0][container] = json!({"limits": {"cpu": "1"}});
            template
        };
        let stopped = |active: i64| json!({"startTime": "2030-01-01T00:00:00Z", "active": active, "conditions": [{"type": "Suspended", "status": "True"}]});
        let mutable = template("nodeSelector", "resources");
        for (suspend, status, new, expected) in [
            (true, json!({}), &mutable, None),
            (true, stopped(0), &mutable, None),
            (true, stopped(1), &mutable, Some("spec.template")),
            (false, json!({}), &mutable, Some("spec.template")),
            (
                true,
                stopped(0),
                &template("overhead", "resources"),
                Some("spec.template.spec"),
            ),
        ] {
            let old = json!({"spec": {"suspend": suspend, "template": {"spec": {"containers": [{"name": "c"}]}}}, "status": status});
            let mut errors = ErrorList::new();
            template_update(&FieldCursor::root("spec", &json!({"template": new})), &old, &mut errors);
            assert_eq!(
                Vec::from_iter(errors.iter().map(|error| error.field.as_str())),
                expected.as_slice(),
                "{old}"
            );
        }
    }
}
