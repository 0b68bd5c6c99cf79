//! Computes the node's conditions and the events for their transitions. Pure.

use api::core::v1::{NodeCondition, NodeStatus};
use api::meta::Time;
use jiff::Timestamp;

#[derive(Clone, Debug, Default)]
pub(crate) struct NodeConditionInputs {
    /// Memory pressure.
    pub memory: bool,
    /// Disk pressure.
    pub disk: bool,
    /// PID pressure.
    pub pids: bool,
    /// The reasons why the node cannot run pods.
    pub problems: Vec<String>,
}

/// A pressure condition's type, with its reason and message when true and when false.
struct PressureConditionText {
    kind: &'static str,
    on: (&'static str, &'static str),
    off: (&'static str, &'static str),
}

const PRESSURES: [PressureConditionText; 3] = [
    PressureConditionText {
        kind: "MemoryPressure",
        on: (
            "KubeletHasInsufficientMemory",
            "kubelet has insufficient memory available",
        ),
        off: ("KubeletHasSufficientMemory", "kubelet has sufficient memory available"),
    },
    PressureConditionText {
        kind: "DiskPressure",
        on: ("KubeletHasDiskPressure", "kubelet has disk pressure"),
        off: ("KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
    },
    PressureConditionText {
        kind: "PIDPressure",
        on: ("KubeletHasInsufficientPID", "kubelet has insufficient PID available"),
        off: ("KubeletHasSufficientPID", "kubelet has sufficient PID available"),
    },
];

pub(crate) fn generate(signals: &NodeConditionInputs, now: Timestamp) -> Vec<NodeCondition> {
    let make = |kind: &str, status: bool, reason: &str, message: &str| NodeCondition {
        type_: kind.to_owned(),
        status: if status { "True" } else { "False" }.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_heartbeat_time: Some(Time(now)),
        last_transition_time: Some(Time(now)),
    };
    let lacks = PRESSURES.iter().zip([signals.memory, signals.disk, signals.pids]);
    let mut conditions: Vec<NodeCondition> = lacks
        .map(|(pressure, on)| {
            let (reason, message) = if on { pressure.on } else { pressure.off };
            make(pressure.kind, on, reason, message)
        })
        .collect();
    conditions.push(match signals.problems.as_slice() {
        [] => make("Ready", true, "KubeletReady", "kubelet is posting ready status"),
        [problem] => make("Ready", false, "KubeletNotReady", problem),
        several => make("Ready", false, "KubeletNotReady", &format!("[{}]", several.join(", "))),
    });
    conditions
}

/// The event reasons for conditions that changed.
pub(crate) fn events(before: &NodeStatus, after: &NodeStatus) -> Vec<&'static str> {
    let status = |status: &NodeStatus, kind: &str| {
        let found = status.conditions.iter().flatten().find(|found| found.type_ == kind);
        found.map(|found| found.status.clone())
    };
    let reasons = [
        ("MemoryPressure", "NodeHasInsufficientMemory", "NodeHasSufficientMemory"),
        ("DiskPressure", "NodeHasDiskPressure", "NodeHasNoDiskPressure"),
        ("PIDPressure", "NodeHasInsufficientPID", "NodeHasSufficientPID"),
        ("Ready", "NodeReady", "NodeNotReady"),
    ];
    reasons
        .into_iter()
        .filter_map(|(kind, yes, no)| {
            let now = status(after, kind)?;
            (status(before, kind).as_ref() != Some(&now)).then_some(if now == "True" { yes } else { no })
        })
        .collect()
}

/// Merges the kubelet's status into the stored one, keeping fields that others write and the transition times of
/// unchanged conditions.
pub(crate) fn merge(old: &NodeStatus, ours: NodeStatus) -> NodeStatus {
    let old = old.clone();
    let mut conditions = ours.conditions.unwrap_or_default();
    for condition in &mut conditions {
        let before = old.conditions.iter().flatten().find(|old| old.type_ == condition.type_);
        if let Some(before) = before.filter(|before| before.status == condition.status) {
            condition.last_transition_time = before.last_transition_time.clone();
        }
    }
    let foreign = |old: &&NodeCondition| !conditions.iter().any(|new| new.type_ == old.type_);
    let foreign: Vec<NodeCondition> = old.conditions.iter().flatten().filter(foreign).cloned().collect();
    conditions.extend(foreign);
    let mut capacity = old.capacity.unwrap_or_default();
    capacity.extend(ours.capacity.unwrap_or_default());
    // An administrator advertises an extended resource by adding it to the capacity.
    let mut allocatable = capacity.clone();
    allocatable.extend(ours.allocatable.unwrap_or_default());
    NodeStatus {
        conditions: Some(conditions),
        capacity: Some(capacity),
        allocatable: Some(allocatable),
        volumes_attached: old.volumes_attached,
        ..ours
    }
}

/// Whether the statuses differ, ignoring condition timestamps.
pub(crate) fn differs(theirs: &NodeStatus, ours: &NodeStatus) -> bool {
    let plain = |status: &NodeStatus| {
        let mut status = status.clone();
        let conditions = status.conditions.get_or_insert_default();
        for condition in conditions.iter_mut() {
            condition.last_heartbeat_time = None;
            condition.last_transition_time = None;
        }
        conditions.sort_by(|a, b| a.type_.cmp(&b.type_));
        status.capacity.get_or_insert_default();
        status.allocatable.get_or_insert_default();
        status
    };
    plain(theirs) != plain(ours)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(signals: &NodeConditionInputs) -> NodeStatus {
        NodeStatus {
            conditions: Some(generate(signals, Timestamp::UNIX_EPOCH)),
            ..Default::default()
        }
    }

    #[test]
    fn externally_changed_status_is_reported_again() {
        let ours = status(&NodeConditionInputs::default());
        let mut theirs = ours.clone();
        for condition in theirs.conditions.iter_mut().flatten() {
            condition.last_heartbeat_time = Some(Time(Timestamp::MAX));
        }
        assert!(!differs(&theirs, &merge(&theirs, ours.clone())));
        // As the node lifecycle controller sets it after missed heartbeats.
        for condition in theirs.conditions.iter_mut().flatten() {
            condition.status = "Unknown".into();
        }
        assert!(differs(&theirs, &merge(&theirs, ours.clone())));
        assert_eq!(
            events(&theirs, &ours),
            [
                "NodeHasSufficientMemory",
                "NodeHasNoDiskPressure",
                "NodeHasSufficientPID",
                "NodeReady"
            ]
        );
    }

    #[test]
    fn fields_of_other_writers_are_kept() {
        let mut theirs = status(&NodeConditionInputs::default());
        theirs.conditions.get_or_insert_default().push(NodeCondition {
            type_: "KernelDeadlock".into(),
            status: "False".into(),
            ..Default::default()
        });
        theirs.capacity = Some([("example.com/dongle".to_owned(), api::meta::Quantity("4".into()))].into());
        theirs.allocatable = theirs.capacity.clone();
        let merged = merge(&theirs, status(&NodeConditionInputs::default()));
        assert!(!differs(&theirs, &merged));
        assert_eq!(merged.capacity, theirs.capacity);
    }

    #[test]
    fn multiple_problems_are_listed() {
        let message = |problems: &[&str]| {
            let signals = NodeConditionInputs {
                problems: problems.iter().map(|problem| (*problem).to_owned()).collect(),
                ..Default::default()
            };
            let ready = generate(&signals, Timestamp::UNIX_EPOCH).pop();
            ready.and_then(|ready| ready.message).unwrap_or_default()
        };
        assert_eq!(message(&["node is shutting down"]), "node is shutting down");
        assert_eq!(message(&["no network", "no runtime"]), "[no network, no runtime]");
    }

    #[test]
    fn only_transitions_produce_events() {
        let well = status(&NodeConditionInputs::default());
        let ill = status(&NodeConditionInputs {
            disk: true,
            problems: vec!["no network".into()],
            ..Default::default()
        });
        assert!(events(&well, &well).is_empty());
        assert_eq!(events(&well, &ill), ["NodeHasDiskPressure", "NodeNotReady"]);
        assert_eq!(events(&ill, &well), ["NodeHasNoDiskPressure", "NodeReady"]);
    }

    #[test]
    fn allocatable_follows_the_capacity_that_others_advertise() {
        let one = |name: &str| Some([(name.to_owned(), api::meta::Quantity("1".into()))].into());
        let old = NodeStatus {
            capacity: one("example.com/added"),
            allocatable: one("example.com/removed"),
            ..Default::default()
        };
        assert_eq!(merge(&old, NodeStatus::default()).allocatable, old.capacity);
    }
}
