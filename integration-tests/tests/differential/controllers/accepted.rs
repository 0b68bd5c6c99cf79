//! Differences from upstream's controllers and scheduler.

use crate::diff::Side::{Ours, Upstream};
use crate::rules::Target::{Element, Leaf};
use crate::rules::{Context, Rule, always};

/// The scenario in which a difference was found.
pub struct ScenarioName(pub String);

impl Context for ScenarioName {
    /// A scope is a scenario's name, or empty for all.
    fn is_in(&self, scope: &str) -> bool {
        scope.is_empty() || self.0 == scope
    }
}

/// Differences that are intended or depend on timing.
pub const ACCEPTED: &[Rule<ScenarioName>] = &[
    Rule {
        reason: "a Service without endpoints keeps its EndpointSlice, which upstream replaces by one without ports",
        when: |_, difference| difference.theirs.is_null(),
        targets: &[
            ("services", Element(Ours, "endpointslices[*].ports[http]")),
            ("services", Element(Ours, "endpointslices[*].ports[dns]")),
        ],
    },
    Rule {
        reason: "pods that outlast their grace period are remaining content, not a failure to delete content",
        when: always,
        targets: &[
            (
                "",
                Leaf("namespaces[*].status.conditions[NamespaceDeletionContentFailure].status"),
            ),
            (
                "",
                Leaf("namespaces[*].status.conditions[NamespaceDeletionContentFailure].reason"),
            ),
            (
                "",
                Leaf("namespaces[*].status.conditions[NamespaceDeletionContentFailure].message"),
            ),
            (
                "emptied",
                Leaf("namespaces[*].status.conditions[NamespaceContentRemaining].status"),
            ),
            (
                "emptied",
                Leaf("namespaces[*].status.conditions[NamespaceContentRemaining].reason"),
            ),
            (
                "emptied",
                Leaf("namespaces[*].status.conditions[NamespaceContentRemaining].message"),
            ),
        ],
    },
    Rule {
        reason: "upstream's message contains the selector as Go prints it",
        when: always,
        targets: &[
            ("budget", Element(Ours, "events[PodDisruptionBudget UnmanagedPods]")),
            ("budget", Element(Upstream, "events[PodDisruptionBudget UnmanagedPods]")),
        ],
    },
    Rule {
        reason: "upstream drops an object's events after a burst of 25",
        when: always,
        targets: &[(
            "autoscaled",
            Element(Ours, "events[HorizontalPodAutoscaler FailedGetScale]"),
        )],
    },
    Rule {
        reason: "upstream aggregates similar events under the last one's message",
        when: always,
        targets: &[("", Element(Ours, "events[Deployment ScalingReplicaSet]"))],
    },
    Rule {
        reason: "a pod may be bound to a node just before or just after its taint is removed",
        when: |_, difference| {
            let mut messages = [&difference.ours, &difference.theirs]
                .into_iter()
                .filter_map(|event| event["message"].as_str());
            messages.all(|message| message.starts_with("Cancelling deletion of Pod "))
        },
        targets: &[
            ("", Element(Ours, "events[Pod TaintManagerEviction]")),
            ("", Element(Upstream, "events[Pod TaintManagerEviction]")),
        ],
    },
    Rule {
        reason: "whether an unresponsive node counts depends on whether its taint is written before or after its pod's condition",
        when: always,
        targets: &[
            (
                "unresponsive",
                Leaf("daemonsets[tolerant].status.currentNumberScheduled"),
            ),
            (
                "unresponsive",
                Leaf("daemonsets[tolerant].status.desiredNumberScheduled"),
            ),
            ("unresponsive", Leaf("daemonsets[tolerant].status.numberMisscheduled")),
            ("unresponsive", Leaf("daemonsets[tolerant].status.numberUnavailable")),
            (
                "unresponsive",
                Leaf("daemonsets[tolerant].status.updatedNumberScheduled"),
            ),
        ],
    },
    Rule {
        reason: "when nodes fail together, upstream may move a pod to one whose failure it has not noticed yet",
        when: |_, difference| {
            difference.theirs["status"]["phase"] == "Pending"
                && difference.theirs["metadata"]["deletionTimestamp"].is_string()
        },
        targets: &[("outage", Element(Upstream, "pods[web-<template 1>-*]"))],
    },
    Rule {
        reason: "upstream also counts the pods that it has moved to such a node",
        when: |_, difference| difference.theirs.as_u64() > difference.ours.as_u64(),
        targets: &[
            ("outage", Leaf("deployments[web].status.terminatingReplicas")),
            (
                "outage",
                Leaf("replicasets[web-<template 1>].status.terminatingReplicas"),
            ),
        ],
    },
    Rule {
        reason: "a PodDisruptionBudget may be synced before its first pod exists",
        when: always,
        targets: &[
            ("", Element(Ours, "events[PodDisruptionBudget NoPods]")),
            ("", Element(Upstream, "events[PodDisruptionBudget NoPods]")),
        ],
    },
    Rule {
        reason: "upstream reports an update conflict, which it then retries",
        when: |_, difference| {
            difference.theirs["message"]
                .as_str()
                .is_some_and(|message| message.contains("the object has been modified"))
        },
        targets: &[
            ("", Element(Upstream, "events[StatefulSet FailedUpdate]")),
            (
                "",
                Element(Upstream, "events[HorizontalPodAutoscaler FailedUpdateStatus]"),
            ),
        ],
    },
    Rule {
        reason: "the ReplicaSet of a deleted Deployment may still exist when its successor is synced",
        when: always,
        targets: &[("", Leaf("deployments[*].status.collisionCount"))],
    },
    Rule {
        reason: "a claim may be synced between the creation of its pod and the choice of a node",
        when: always,
        targets: &[(
            "capacity",
            Element(Ours, "events[PersistentVolumeClaim WaitForPodScheduled]"),
        )],
    },
];

/// Bugs of ours that are not fixed yet.
pub const OPEN: &[Rule<ScenarioName>] = &[];
