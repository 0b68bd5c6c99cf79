//! Nodes, API extensions and deletions that do not finish.

use serde_json::Value;

use super::{PROGRESS_SECONDS, services};
use crate::findings::Findings;
use crate::json::{Json, listed};
use crate::snapshot::{Snapshot, WEBHOOKS};
use crate::{FixAction, ObjectRef, Problem};

pub(crate) fn is_down(node: &Value) -> bool {
    node.condition("Ready")["status"] != "True"
}

pub(super) fn nodes(snapshot: &Snapshot, findings: &mut Findings) {
    for node in snapshot.all("Node") {
        if is_down(node) {
            let ready = node.condition("Ready");
            let summary = if ready["status"] == "False" {
                "is NotReady"
            } else {
                "has stopped reporting its status"
            };
            let remedy =
                "Check that the node is on and can reach the API servers, then run `journalctl -u kubelet` on it.";
            findings.add(
                Problem::critical(ObjectRef::of(node), "NodeNotReady", summary)
                    .condition(ready)
                    .remedy(remedy)
                    .fix(FixAction::Drain),
            );
            continue;
        }
        for (reason, summary, remedy) in [
            (
                "MemoryPressure",
                "is low on memory",
                "Set memory limits, or move pods to other nodes.",
            ),
            (
                "DiskPressure",
                "is low on disk space",
                "Free disk space on the node. Until then, the kubelet evicts pods.",
            ),
            (
                "PIDPressure",
                "is low on process IDs",
                "Find the pod that starts too many processes.",
            ),
            (
                "NetworkUnavailable",
                "has no pod network",
                "Run `journalctl -u kube-proxy` on the node.",
            ),
        ] {
            let condition = node.condition(reason);
            if condition["status"] == "True" {
                findings.add(
                    Problem::critical(ObjectRef::of(node), reason, summary)
                        .condition(condition)
                        .remedy(remedy)
                        .fix(FixAction::Open),
                );
            }
        }
    }
}

fn service_ref(reference: &Value) -> ObjectRef {
    ObjectRef::core("Service", reference["namespace"].text(), reference["name"].text())
}

pub(super) fn extensions(snapshot: &Snapshot, findings: &mut Findings) {
    for configuration in WEBHOOKS.iter().flat_map(|collection| snapshot.all(collection.kind)) {
        for webhook in configuration["webhooks"].items() {
            let service = service_ref(&webhook["clientConfig"]["service"]);
            let (state, action) = match snapshot.find(&service) {
                Some(found)
                    if services::has_no_endpoints(snapshot, found)
                        && !snapshot.budgets.is_exhausted(&service.namespace) =>
                {
                    ("has no ready endpoints", FixAction::Open)
                }
                None if !service.name.is_empty() && snapshot.lacks("Service", &service.namespace, &service.name) => {
                    ("does not exist", FixAction::Create)
                }
                _ => continue,
            };
            let is_required = webhook["failurePolicy"] != "Ignore";
            let outcome = if is_required { "are rejected" } else { "bypass it" };
            let summary = format!("calls a webhook that is down: matching requests {outcome}");
            findings.add(
                Problem::critical(ObjectRef::of(configuration), "WebhookUnavailable", summary)
                    .critical_if(is_required)
                    .detail(format!(
                        "Webhook {} calls {service}, which {state}.",
                        webhook["name"].text()
                    ))
                    .remedy("Start the webhook's pods, or delete this configuration if the webhook was uninstalled.")
                    .fix_other(action, service)
                    .fix(FixAction::Delete),
            );
        }
    }
    for api in snapshot.all("APIService") {
        let available = api.condition("Available");
        if available["status"] == "False" && api["spec"]["service"].is_object() {
            let service = service_ref(&api["spec"]["service"]);
            findings.add(
                Problem::critical(ObjectRef::of(api), "APIServiceUnavailable", "is unavailable")
                    .condition(available)
                    .remedy(format!(
                        "Check the pods of {service}, or delete the APIService if it was uninstalled."
                    ))
                    .fix_other(FixAction::Open, service),
            );
        }
    }
}

pub(super) fn deletions(snapshot: &Snapshot, findings: &mut Findings) {
    for object in ["Namespace", "PersistentVolumeClaim", "PersistentVolume", "Service"]
        .iter()
        .flat_map(|kind| snapshot.all(kind))
    {
        if object["metadata"]["deletionTimestamp"].age(snapshot.now) > PROGRESS_SECONDS {
            findings.add(stuck_terminating(ObjectRef::of(object), object));
        }
    }
}

pub(super) fn stuck_terminating(reference: ObjectRef, object: &Value) -> Problem {
    let finalizers = object["metadata"]["finalizers"].items();
    let problem = Problem::warning(reference, "StuckTerminating", "is stuck in Terminating")
        .detail(format!("Finalizers: {}.", listed(finalizers.iter().map(Json::text))));
    if finalizers.iter().any(|name| {
        matches!(
            name.text(),
            "kubernetes.io/pvc-protection" | "kubernetes.io/pv-protection"
        )
    }) {
        problem
            .remedy("It is deleted once no pod or claim uses it. To keep its data, first set the PersistentVolume's reclaim policy to Retain.")
            .fix(FixAction::Open)
    } else if !finalizers.is_empty() {
        problem
            .remedy("Start the controller that handles the finalizer. If it is gone for good, remove the finalizer.")
            .edit("finalizers")
    } else if object["kind"] == "Namespace" {
        let blockers = object["status"]["conditions"]
            .items()
            .iter()
            .filter(|condition| condition["status"] == "True");
        problem
            .detail(listed(blockers.map(|condition| condition["message"].text())))
            .remedy("Check the finalizers of the remaining objects.")
            .fix(FixAction::Open)
    } else {
        problem
            .remedy("Run `journalctl -u kubelet` on its node.")
            .fix(FixAction::Open)
    }
}
