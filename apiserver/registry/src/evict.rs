//! Eviction: pod deletion that first checks the PodDisruptionBudget.

use api::meta::StatusCause;
use api::{At, Error, GroupKind, GroupResource};
use extensions::status::set_condition;
use jiff::Timestamp;
use kinds::common::condition;
use serde_json::{Value, json};
use types::access::RequestAttributes;
use types::meta;
use types::options::{DeleteOptions, ListOptions, WriteOptions};

use super::create::MAX_WRITE_ATTEMPTS;
use super::delete::DeletionCause;
use super::update::{UpdateRules, conflict_error};
use super::{AuthorizedRequest, Registry};
use crate::admission::{AdmissionOperation, AdmissionOptions};

const PDB_RESOURCE: (&str, &str, &str) = ("policy", "v1", "poddisruptionbudgets");
/// Limit on evictions that the disruption controller has not observed yet.
const MAX_DISRUPTED_PODS: usize = 2000;
/// `Retry-After` for a budget whose status is stale.
const STALE_BUDGET_RETRY_SECONDS: i32 = 10;

impl Registry {
    /// Handles a `policy/v1 Eviction`. `access` is for `pods/eviction`.
    ///
    /// # Errors
    /// 400 if it names another pod, 422 for invalid options; otherwise as [`Registry::evict`].
    pub async fn create_eviction(
        &self,
        access: &AuthorizedRequest,
        eviction: &Value,
        dry_run: bool,
    ) -> Result<(), Error> {
        let name = meta::text(eviction, "name");
        if name != access.attributes.name {
            return Err(Error::bad_request("name in URL does not match name in Eviction object"));
        }
        let delete_options = eviction.get("deleteOptions").cloned().unwrap_or_else(|| json!({}));
        let mut delete_options = DeleteOptions::from_value(&delete_options)
            .map_err(|faults| Error::invalid(&GroupKind::new("policy", "Eviction"), name, faults))?;
        if delete_options.ignore_read_errors {
            return Err(crate::unsafe_delete::eviction_error(name));
        }
        delete_options.dry_run |= dry_run;
        self.evict(access, &delete_options).await
    }

    /// Deletes a pod if its disruption budget allows. `access` is for `pods/eviction`.
    ///
    /// # Errors
    /// 404; 429 if the budget does not currently allow it; 500 if several budgets match.
    pub(crate) async fn evict(&self, access: &AuthorizedRequest, options: &DeleteOptions) -> Result<(), Error> {
        let write = WriteOptions {
            dry_run: options.dry_run,
            ..WriteOptions::default()
        };
        let a = &access.attributes;
        let mut eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction",
            "metadata": {"name": a.name, "namespace": a.namespace}, "deleteOptions": options.to_value()});
        self.admit(
            access,
            AdmissionOperation::Create,
            AdmissionOptions::Write(&write),
            &mut eviction,
        )
        .await?;
        let mut access = access.clone();
        access.attributes.subresource.clear();
        for _ in 0..MAX_WRITE_ATTEMPTS {
            let entry = self.get(&access, "").await?;
            let _memory = self.reserve_for_stored(&access, &entry).await?;
            let pod = access.kind.stored_value(&entry)?;
            let phase = pod.at("/status/phase").and_then(Value::as_str).unwrap_or("");
            let over = matches!(phase, "Succeeded" | "Failed") || meta::is_deleting(&pod);
            let waits = !over && phase == "Pending";
            let excused = if over || waits {
                None
            } else {
                self.count_disruption(&access, &pod, options.dry_run).await?
            };
            let mut exact = options.clone();
            if waits || excused.is_some() {
                // The pod may become ready before it is deleted, and would then have to be counted.
                let seen = || meta::text(&pod, "resourceVersion").to_owned();
                exact.resource_version.get_or_insert_with(seen);
            }
            match (
                self.delete_with_cause(&access, &exact, DeletionCause::Eviction).await,
                excused,
            ) {
                (Err(error), _) if !error.is_conflict() || options.resource_version.is_some() => return Err(error),
                (Err(_), Some(budget)) => return Err(stale_budget_error(&budget)),
                (Err(_), None) if waits => {}
                (outcome, _) => return outcome.map(drop),
            }
        }
        Err(conflict_error(&access))
    }

    /// Counts the eviction of a running pod against its budget. Returns the budget's name if the pod is exempt from
    /// counting.
    async fn count_disruption(
        &self,
        access: &AuthorizedRequest,
        pod: &Value,
        dry_run: bool,
    ) -> Result<Option<String>, Error> {
        let (group, version, resource) = PDB_RESOURCE;
        // Done with the server's own authority: the caller may evict, but not necessarily read or write budgets.
        let Some(kind) = super::find(group, version, resource) else {
            return Ok(None);
        };
        let attributes = RequestAttributes::for_resource("update", PDB_RESOURCE)
            .named(access.namespace(), "")
            .with_subresource("status");
        let mut budgets = AuthorizedRequest {
            user: access.user.clone(),
            attributes,
            kind: kind.clone(),
            memory: access.memory.clone(),
            _sealed: super::Sealed,
        };
        let labels = meta::labels(pod);
        let mut covering = Vec::new();
        for entry in self.list(&budgets, &ListOptions::default()).await?.entries {
            let budget = kind.stored_value(&entry)?;
            if budget_matches(&budget, &labels) {
                covering.push(budget);
            }
        }
        let name = match covering.as_slice() {
            [] => return Ok(None),
            [one] => meta::text(one, "name").to_owned(),
            _ => {
                let why =
                    "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.";
                return Err(Error {
                    code: 500,
                    reason: "InternalError".into(),
                    message: why.into(),
                    details: None,
                });
            }
        };
        if is_exempt(&covering[0], pod) {
            return Ok(Some(name));
        }
        budgets.attributes.name = name;
        let change = |budget: &Value| decrement_budget(budget, meta::text(pod, "name"), Timestamp::now());
        let rules = UpdateRules {
            retry: true,
            unconditional: true,
            trusted: true,
        };
        let options = WriteOptions {
            dry_run,
            ..WriteOptions::default()
        };
        self.guaranteed_update(&budgets, &change, rules, &options)
            .await
            .map(|_| None)
    }
}

/// Sets the `DisruptionTarget` condition.
pub(super) fn mark_evicted(pod: &mut Value, now: Timestamp) {
    let (reason, message) = ("EvictionByEvictionAPI", "Eviction API: evicting");
    set_condition(pod, "DisruptionTarget", true, reason, message, now);
}

/// Whether a budget's selector matches these labels. A budget without a selector matches nothing.
fn budget_matches(budget: &Value, labels: &std::collections::BTreeMap<String, String>) -> bool {
    budget
        .at("/spec/selector")
        .and_then(|selector| serde_json::from_value::<api::meta::LabelSelector>(selector.clone()).ok())
        .and_then(|selector| api::labels::Selector::from_label_selector(&selector).ok())
        .is_some_and(|selector| selector.matches(labels))
}

fn status_count(budget: &Value, field: &str) -> i64 {
    budget["status"][field].as_i64().unwrap_or(0)
}

/// Whether the pod is unready and may be evicted without using the budget.
fn is_exempt(budget: &Value, pod: &Value) -> bool {
    let ready = condition(pod, "Ready").is_some_and(|ready| ready["status"] == "True");
    let desired = status_count(budget, "desiredHealthy");
    let enough = desired > 0 && status_count(budget, "currentHealthy") >= desired;
    !ready && (enough || budget["spec"]["unhealthyPodEvictionPolicy"] == "AlwaysAllow")
}

/// The budget after one more eviction.
fn decrement_budget(budget: &Value, pod: &str, now: Timestamp) -> Result<Value, Error> {
    let name = meta::text(budget, "name");
    let forbidden = |why: &str, cause: &str| {
        let resource = GroupResource::new("policy", "poddisruptionbudget");
        let cause = format!("The disruption budget {name} does not allow evicting pods currently: {cause}");
        with_cause(Error::forbidden(&resource, name, why), cause)
    };
    if status_count(budget, "observedGeneration") < meta::generation(budget) {
        return Err(stale_budget_error(name));
    }
    let allowed = status_count(budget, "disruptionsAllowed");
    if allowed < 0 {
        let why = "pdb disruptions allowed is negative";
        return Err(forbidden(why, why));
    }
    let unconfirmed = budget["status"]["disruptedPods"]
        .as_object()
        .map_or(0, serde_json::Map::len);
    if unconfirmed > MAX_DISRUPTED_PODS {
        return Err(forbidden(
            "DisruptedPods map too big - too many evictions not confirmed by PDB controller",
            "too many pending evictions not confirmed by PDB controller",
        ));
    }
    if allowed == 0 {
        return Err(budget_violation_error(exhausted_message(budget), 0));
    }
    let mut new = budget.clone();
    let status = meta::child(meta::map(&mut new), "status");
    status.insert("disruptionsAllowed".into(), (allowed - 1).into());
    meta::child(status, "disruptedPods").insert(pod.into(), meta::time(now).into());
    if allowed == 1 {
        set_condition(&mut new, "DisruptionAllowed", false, "InsufficientPods", "", now);
    }
    Ok(new)
}

/// Explains why a budget allows no disruptions.
fn exhausted_message(budget: &Value) -> String {
    let name = meta::text(budget, "name");
    let (desired, current) = (
        status_count(budget, "desiredHealthy"),
        status_count(budget, "currentHealthy"),
    );
    let disruption_allowed = condition(budget, "DisruptionAllowed")
        .filter(|disruption_allowed| disruption_allowed["status"] == "False")
        .map(|disruption_allowed| {
            ["reason", "message"].map(|field| disruption_allowed[field].as_str().unwrap_or_default())
        })
        .filter(|[_, message]| !message.is_empty());
    match disruption_allowed {
        // The counts are meaningless in this case.
        Some(["SyncFailed", message]) => {
            format!(
                "The disruption budget {name} does not allow evicting pods currently because it failed sync: {message}"
            )
        }
        _ if current <= desired => {
            format!("The disruption budget {name} needs {desired} healthy pods and has {current} currently")
        }
        Some([reason, message]) => {
            format!("The disruption budget {name} does not allow evicting pods currently ({reason}): {message}")
        }
        None => format!("The disruption budget {name} does not allow evicting pods currently"),
    }
}

fn stale_budget_error(budget: &str) -> Error {
    let why = format!("The disruption budget {budget} is still being processed by the server.");
    budget_violation_error(why, STALE_BUDGET_RETRY_SECONDS)
}

fn budget_violation_error(why: String, retry_after: i32) -> Error {
    let message = "Cannot evict pod as it would violate the pod's disruption budget.";
    with_cause(Error::too_many_requests(message, retry_after), why)
}

fn with_cause(mut error: Error, why: String) -> Error {
    let cause = StatusCause {
        reason: Some("DisruptionBudget".into()),
        message: Some(why),
        field: None,
    };
    error.details.get_or_insert_default().causes = Some(vec![cause]);
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> Timestamp {
        "2026-01-01T00:00:00Z".parse().unwrap()
    }

    #[test]
    fn eviction_decrements_budget() {
        let budget = json!({"metadata": {"name": "b", "generation": 1}, "spec": {},
            "status": {"observedGeneration": 1, "disruptionsAllowed": 1, "currentHealthy": 2, "desiredHealthy": 1}});
        let after = decrement_budget(&budget, "p", now()).unwrap();
        assert_eq!(after["status"]["disruptionsAllowed"], 0);
        assert_eq!(after["status"]["disruptedPods"]["p"], "2026-01-01T00:00:00Z");
        assert_eq!(after["status"]["conditions"][0]["reason"], "InsufficientPods");
        let conditions =
            |reason: &str| json!([{"type": "DisruptionAllowed", "status": "False", "reason": reason, "message": "m"}]);
        let processed = "is still being processed by the server.";
        for (status, code, why) in [
            (json!({"observedGeneration": 0}), 429, processed),
            (
                json!({"disruptionsAllowed": -1}),
                403,
                "does not allow evicting pods currently: pdb disruptions allowed is negative",
            ),
            (
                json!({"currentHealthy": 1}),
                429,
                "needs 1 healthy pods and has 1 currently",
            ),
            (json!({}), 429, "does not allow evicting pods currently"),
            (
                json!({"conditions": conditions("x")}),
                429,
                "does not allow evicting pods currently (x): m",
            ),
            (
                json!({"conditions": conditions("SyncFailed"), "currentHealthy": 1}),
                429,
                "does not allow evicting pods currently because it failed sync: m",
            ),
        ] {
            let mut budget = after.clone();
            budget["status"]["conditions"] = Value::Null;
            for (field, value) in status.as_object().unwrap() {
                budget["status"][field] = value.clone();
            }
            let error = decrement_budget(&budget, "q", now()).unwrap_err();
            let cause = error.details.unwrap().causes.unwrap()[0].message.clone().unwrap();
            assert_eq!((error.code, cause), (code, format!("The disruption budget b {why}")));
        }
    }

    #[test]
    fn unready_pod_is_exempt_from_budget() {
        let pod = |ready: &str| json!({"status": {"conditions": [{"type": "Ready", "status": ready}]}});
        let budget = |policy: &str, current: i64| json!({"spec": {"unhealthyPodEvictionPolicy": policy}, "status": {"currentHealthy": current, "desiredHealthy": 2}});
        for (policy, current, ready, excused) in [
            ("IfHealthyBudget", 2, "True", false),
            ("IfHealthyBudget", 2, "False", true),
            ("IfHealthyBudget", 1, "False", false),
            ("AlwaysAllow", 1, "False", true),
            ("AlwaysAllow", 1, "True", false),
        ] {
            assert_eq!(
                is_exempt(&budget(policy, current), &pod(ready)),
                excused,
                "{policy} {current} {ready}"
            );
        }
    }
}
