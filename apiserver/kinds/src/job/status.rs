//! Job status validation. As upstream, some rules apply only to fields that the update changes.

use std::collections::HashSet;

use api::{FieldError, FieldErrorKind};
use serde_json::Value;
use types::field::{ErrorList, FieldCursor, list, semantically_equal, text};

use super::indexes;

struct StatusChange<'a> {
    new: &'a Value,
    old: &'a Value,
}

impl StatusChange<'_> {
    fn is(&self, condition: &str) -> bool {
        holds(self.new, condition)
    }

    fn was(&self, condition: &str) -> bool {
        holds(self.old, condition)
    }

    fn became(&self, condition: &str) -> bool {
        self.is(condition) != self.was(condition)
    }

    fn changed(&self, field: &str) -> bool {
        !semantically_equal(&self.new["status"][field], &self.old["status"][field])
    }

    fn finished(&self) -> bool {
        self.is("Complete") || self.is("Failed")
    }

    /// Whether the finished state or the field changed.
    fn finished_or_field_changed(&self, field: &str) -> bool {
        self.finished() != (self.was("Complete") || self.was("Failed")) || self.changed(field)
    }
}

fn holds(job: &Value, condition: &str) -> bool {
    list(job, "/status/conditions")
        .iter()
        .any(|c| text(c, "/type") == condition && text(c, "/status") == "True")
}

pub(crate) fn update(root: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    let change = StatusChange { new: root.value, old };
    let spec = root.get("spec");
    let status = root.get("status");
    for name in ["active", "succeeded", "failed", "ready", "terminating"] {
        status.get(name).non_negative(errors);
    }
    uncounted(&status.get("uncountedTerminatedPods"), errors);
    conditions(&change, &status, &spec, errors);
    times(&change, &status, &spec, errors);
    validate_finished(&change, &status, errors);
    validate_indexes(&change, &status, &spec, errors);
    if (change.changed("ready") || change.changed("active"))
        && status.get("ready").exists()
        && status.get("ready").number() > status.get("active").number()
    {
        status
            .get("ready")
            .invalid(errors, "cannot set more ready pods than active");
    }
    counters(&change, &status, &spec, errors);
}

fn uncounted(pods: &FieldCursor<'_>, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for name in ["succeeded", "failed"] {
        for uid in pods.get(name).items() {
            if uid.is_empty() {
                uid.invalid(errors, "must not be empty");
            } else if !seen.insert(uid.str().to_owned()) {
                uid.duplicate(errors);
            }
        }
    }
}

fn conditions(change: &StatusChange<'_>, status: &FieldCursor<'_>, spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let field_path = status.get("conditions").to_string();
    let complete = change.is("Complete");
    let failed = change.is("Failed");
    let criteria_met = change.is("SuccessCriteriaMet");
    let target = change.is("FailureTarget");
    let completed = change.became("Complete");
    let faults = [
        (
            complete && failed && (completed || change.became("Failed")),
            "cannot set Complete=True and Failed=true conditions",
        ),
        (
            complete && target && (completed || change.became("FailureTarget")),
            "cannot set Complete=True and FailureTarget=true conditions",
        ),
        (
            failed && !target && (change.became("Failed") || change.became("FailureTarget")),
            "cannot set Failed=True condition without the FailureTarget=true condition",
        ),
        (
            complete && !criteria_met && (completed || change.became("SuccessCriteriaMet")),
            "cannot set Complete=True condition without the SuccessCriteriaMet=true condition",
        ),
        (
            criteria_met && failed,
            "cannot set SuccessCriteriaMet=True and Failed=true conditions",
        ),
        (
            criteria_met && target,
            "cannot set SuccessCriteriaMet=True and FailureTarget=true conditions",
        ),
        (
            spec.get("successPolicy").exists() && !criteria_met && complete,
            "cannot set Complete=True for Job with SuccessPolicy unless SuccessCriteriaMet=True",
        ),
        (
            change.was("Failed") && !failed,
            "cannot disable the terminal Failed=True condition",
        ),
        (
            change.was("Complete") && !complete,
            "cannot disable the terminal Complete=True condition",
        ),
        (
            change.was("FailureTarget") && !target,
            "cannot disable the terminal FailureTarget=True condition",
        ),
        (
            change.was("SuccessCriteriaMet") && !criteria_met,
            "cannot disable the SuccessCriteriaMet=True condition",
        ),
        (
            change.was("Complete") && !change.was("SuccessCriteriaMet") && criteria_met,
            "cannot set SuccessCriteriaMet=True for Job already has Complete=true conditions",
        ),
    ];
    for (_, detail) in faults.iter().filter(|(broken, _)| *broken) {
        errors.push(FieldError {
            kind: FieldErrorKind::Invalid,
            field: field_path.clone(),
            bad_value: None,
            detail: (*detail).to_owned(),
            rule: None,
        });
    }
}

fn times(change: &StatusChange<'_>, status: &FieldCursor<'_>, spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let start = status.get("startTime");
    let end = status.get("completionTime");
    let complete = change.is("Complete");
    if change.became("Complete") || change.changed("completionTime") {
        if end.exists() && !complete {
            end.invalid(
                errors,
                "cannot set completionTime when there is no Complete=True condition",
            );
        }
        if !end.exists() && complete {
            end.required(errors, "completionTime is required for Complete jobs");
        }
    }
    let moved = change.changed("startTime") || change.changed("completionTime");
    if moved && start.exists() && end.exists() && end.str() < start.str() {
        end.invalid(errors, "completionTime cannot be set before startTime");
    }
    let before = &change.old["status"];
    if end.exists() && !before["completionTime"].is_null() && change.changed("completionTime") {
        end.invalid(errors, "completionTime cannot be mutated");
    }
    let resumed = change.was("Suspended") && !change.is("Suspended");
    if !before["startTime"].is_null() && change.changed("startTime") && !spec.get("suspend").bool() && !resumed {
        start.invalid(errors, "field is immutable for unsuspended job once set");
    }
}

fn validate_finished(change: &StatusChange<'_>, status: &FieldCursor<'_>, errors: &mut ErrorList) {
    if !change.finished() {
        return;
    }
    let active = status.get("active");
    let start = status.get("startTime");
    let terminating = status.get("terminating");
    if change.finished_or_field_changed("active") && active.number() > 0 {
        active.invalid(errors, "active>0 is invalid for finished job");
    }
    // A suspended job without completions finishes without starting.
    let is_empty = change.old["spec"]["suspend"] == true && change.old["spec"]["completions"] == 0;
    if change.finished_or_field_changed("startTime") && !start.exists() && !is_empty {
        start.required(errors, "startTime is required for finished job");
    }
    let pods = status.get("uncountedTerminatedPods");
    let some = !pods.get("succeeded").is_empty() || !pods.get("failed").is_empty();
    if change.finished_or_field_changed("uncountedTerminatedPods") && some {
        pods.invalid(errors, "uncountedTerminatedPods needs to be empty for finished job");
    }
    if change.finished_or_field_changed("terminating") && terminating.number() > 0 {
        terminating.invalid(errors, "terminating>0 is invalid for finished job");
    }
}

/// Validates the completed and failed indexes.
fn validate_indexes(
    change: &StatusChange<'_>,
    status: &FieldCursor<'_>,
    spec: &FieldCursor<'_>,
    errors: &mut ErrorList,
) {
    let done = status.get("completedIndexes");
    let failed = status.get("failedIndexes");
    let new_done = change.changed("completedIndexes");
    let new_failed = change.changed("failedIndexes");
    let completions = spec.get("completions");
    let per_index = spec.get("backoffLimitPerIndex").exists();
    let read = |set: &FieldCursor<'_>, name: &str, errors: &mut ErrorList| {
        if let Err(why) = indexes::parse(set.str(), completions.number()) {
            set.invalid(errors, format!("error parsing {name}: {why}"));
        }
    };
    if new_done && completions.exists() {
        read(&done, "completedIndexes", errors);
    }
    if new_failed && completions.exists() && per_index && failed.exists() {
        read(&failed, "failedIndexes", errors);
    }
    if new_done && !done.is_empty() && spec.get("completionMode").str() != "Indexed" {
        done.invalid(
            errors,
            "cannot set non-empty completedIndexes when non-indexed completion mode",
        );
    }
    if new_failed && failed.exists() && !per_index {
        failed.invalid(
            errors,
            "cannot set non-null failedIndexes when backoffLimitPerIndex is null",
        );
    }
    let overlap = indexes::overlap(done.str(), failed.str(), completions.number());
    if let Some(index) = overlap.filter(|_| new_done || new_failed) {
        failed.invalid(
            errors,
            format!("failedIndexes and completedIndexes overlap at index: {index}"),
        );
    }
}

/// Counters must not decrease, except `succeeded` of an elastic indexed job.
fn counters(change: &StatusChange<'_>, status: &FieldCursor<'_>, spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let before = |name: &str| change.old["status"][name].as_i64().unwrap_or(0);
    let failed = status.get("failed");
    let succeeded = status.get("succeeded");
    if failed.number() < before("failed") {
        failed.invalid_as(errors, failed.number(), "cannot decrease the failed counter");
    }
    let elastic =
        spec.get("completionMode").str() == "Indexed" && spec.get("completions").value == spec.get("parallelism").value;
    if !elastic && succeeded.number() < before("succeeded") {
        succeeded.invalid_as(errors, succeeded.number(), "cannot decrease the succeeded counter");
    }
}
