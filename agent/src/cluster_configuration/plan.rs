//! Decides whether the spec or the stored configuration is the newer one. No I/O.

use keelson_api::cluster_configuration::{ClusterConfigurationSpec, EXPORTED_ANNOTATION, State};
use keelson_api::node_operation::{NodeOperationSpec, Phase};
use keelson_host::cluster::config_resource::ClusterConfiguration;
use keelson_host::cluster::config_store::digest;
use serde_json::json;

const DELETED: &str = "its NodeOperation was deleted before it ended, so some nodes may have the change";
const CONFLICT: &str = "a command has changed the configuration, and this spec would undo that; delete the object, which an agent creates again, and repeat the edit";

pub(super) type Operation = client::TypedObject<NodeOperationSpec>;

#[derive(Debug, PartialEq)]
pub(super) enum Decision {
    Import,
    Export,
    Report(State, String),
    /// The generation stays unobserved, so that the change in progress does not count as a later one.
    Postpone,
}

pub(super) struct Observed<'a> {
    pub object: &'a ClusterConfiguration,
    /// The one for the object's generation.
    pub operation: Option<&'a Operation>,
    /// The stored configuration's current revision.
    pub revision: &'a str,
    /// An operation for some generation of the object has made that revision.
    pub is_imported: bool,
    pub has_next_revision: bool,
    /// The ConfigMaps that can override keys of the revision differ from the spec.
    pub misses_overrides: bool,
}

/// Names the spec in two ways, because the annotation outlives it, and may be copied to another object.
pub(super) fn export_mark(generation: i64, spec: &ClusterConfigurationSpec, revision: &str) -> String {
    let mut spec = json!(spec);
    spec.sort_all_objects();
    format!("{generation}/{:.16}/{revision}", digest(spec.to_string().as_bytes()))
}

/// Whether the spec is neither applied nor being rolled out.
pub(super) fn is_stuck(object: &ClusterConfiguration) -> bool {
    object.status.observed_generation != object.metadata.generation
        || !matches!(object.status.state(), Some((State::Applied | State::Progressing, _)))
}

pub(super) fn decide(observed: &Observed<'_>) -> Decision {
    let Observed { object, revision, .. } = *observed;
    let status = &object.status;
    let is_observed = status.observed_generation == object.metadata.generation;
    let prefix = export_mark(object.metadata.generation.unwrap_or_default(), &object.spec, "");
    let exported = object
        .annotation(EXPORTED_ANNOTATION)
        .and_then(|mark| mark.strip_prefix(&prefix));
    // The revision that the cluster had when this generation was last looked at, and whether they were alike.
    let (known, was_applied) = match is_observed {
        true => (
            Some(status.revision.as_str()),
            matches!(status.state(), Some((State::Applied, _))),
        ),
        false => (exported, exported.is_some()),
    };
    let applied = Decision::Report(State::Applied, String::new());
    if was_applied {
        return match known == Some(revision) && !observed.misses_overrides {
            true => applied,
            false => Decision::Export,
        };
    }
    let own_revision = observed
        .operation
        .and_then(|operation| operation.spec.reconfigure.as_ref());
    match observed.operation {
        Some(operation) if !operation.status.has_ended() => {
            let message = format!("the NodeOperation {} rolls it out", operation.name());
            Decision::Report(State::Progressing, message)
        }
        _ if own_revision.is_some_and(|own| own.revision == revision) => applied,
        _ if known.is_some_and(|known| known != revision) => Decision::Export,
        Some(operation) if operation.status.phase == Some(Phase::Succeeded) => Decision::Export,
        Some(operation) => Decision::Report(State::Failed, operation.status.message.clone()),
        None => without_operation(observed, is_observed),
    }
}

fn without_operation(observed: &Observed<'_>, is_observed: bool) -> Decision {
    let Observed { object, revision, .. } = *observed;
    let status = &object.status;
    let last_export = object
        .annotation(EXPORTED_ANNOTATION)
        .and_then(|mark| mark.rsplit('/').next());
    let is_based_on_revision = status.revision.is_empty()
        || status.revision == revision
        || last_export == Some(revision)
        || observed.is_imported;
    match status.state().filter(|_| is_observed) {
        Some((State::Progressing, _)) => Decision::Report(State::Failed, DELETED.into()),
        // Only the deletion of a failed operation asks for another attempt.
        Some((State::Failed, message)) if status.operation.is_empty() => {
            Decision::Report(State::Failed, message.into())
        }
        _ if observed.has_next_revision => Decision::Postpone,
        _ if !is_based_on_revision => Decision::Report(State::Failed, CONFLICT.into()),
        _ => Decision::Import,
    }
}

#[cfg(test)]
mod tests {
    use client::CustomObject;
    use serde_json::Value;

    use super::*;

    fn object(generation: i64, observed: Option<(i64, &str, &str)>, mark: &str) -> ClusterConfiguration {
        let status = observed.map(|(generation, revision, reason)| {
            let ready = json!({
                "type": "Ready", "status": "False", "reason": reason, "message": "", "lastTransitionTime": "2020-01-01T00:00:00Z",
            });
            json!({"observedGeneration": generation, "revision": revision, "conditions": [ready]})
        });
        let metadata = json!({"generation": generation, "annotations": {EXPORTED_ANNOTATION: mark}});
        read(&json!({"metadata": metadata, "spec": {}, "status": status.unwrap_or(json!({}))}))
    }

    fn read<K: api::CustomKind>(object: &Value) -> client::TypedObject<K> {
        let object: client::TypedObject<K> = CustomObject::read(object.to_string().as_bytes()).unwrap();
        assert_eq!(object.fault, None);
        object
    }

    fn decision(object: &ClusterConfiguration, phase: Option<&str>, revision: &str, has_next: bool) -> String {
        let spec = json!({"type": "Reconfigure", "reconfigure": {"revision": "own"}});
        let operation: Option<Operation> = phase.map(|phase| read(&json!({"spec": spec, "status": {"phase": phase}})));
        let observed = Observed {
            object,
            operation: operation.as_ref(),
            revision,
            is_imported: revision == "imported",
            has_next_revision: has_next,
            misses_overrides: false,
        };
        match decide(&observed) {
            Decision::Report(state, _) => format!("{state:?}"),
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn later_change_wins() {
        for (observed, phase, revision, has_next, expected) in [
            ((2, "old", "Applied"), None, "old", false, "Applied"),
            ((2, "old", "Applied"), None, "old", true, "Applied"),
            ((2, "old", "Applied"), None, "command", false, "Export"),
            ((2, "old", "Applied"), Some("Failed"), "old", false, "Applied"),
            ((1, "old", "Applied"), None, "old", false, "Import"),
            ((1, "old", "Applied"), None, "old", true, "Postpone"),
            ((1, "old", "Waiting"), None, "command", false, "Failed"),
            ((1, "old", "Waiting"), None, "imported", false, "Import"),
            ((2, "old", "Progressing"), None, "old", true, "Failed"),
            ((1, "old", "Applied"), Some("Pending"), "old", false, "Progressing"),
            ((1, "old", "Applied"), Some("Succeeded"), "own", false, "Applied"),
            ((1, "old", "Applied"), Some("Succeeded"), "command", false, "Export"),
            ((2, "old", "Progressing"), Some("Running"), "own", false, "Progressing"),
            ((2, "old", "Progressing"), Some("Succeeded"), "own", false, "Applied"),
            ((2, "old", "Progressing"), Some("Failed"), "old", false, "Failed"),
            ((2, "old", "Progressing"), Some("Canceled"), "old", false, "Failed"),
            ((2, "old", "Failed"), None, "old", false, "Failed"),
            ((2, "old", "Failed"), None, "command", false, "Export"),
            ((2, "old", "Failed"), Some("Failed"), "command", false, "Export"),
            ((2, "old", "Invalid"), None, "old", false, "Import"),
            ((2, "old", "Invalid"), None, "command", false, "Export"),
        ] {
            let found = decision(&object(2, Some(observed), ""), phase, revision, has_next);
            assert_eq!(found, expected, "{observed:?} {phase:?} {revision} {has_next}");
        }
    }

    #[test]
    fn spec_is_stuck_unless_its_own_generation_is_applied_or_rolled_out() {
        for (observed, expected) in [
            (Some((2, "old", "Applied")), false),
            (Some((2, "old", "Progressing")), false),
            (Some((2, "old", "Invalid")), true),
            (Some((2, "old", "Waiting")), true),
            (Some((1, "old", "Applied")), true),
            (None, true),
        ] {
            assert_eq!(is_stuck(&object(2, observed, "")), expected, "{observed:?}");
        }
    }

    #[test]
    fn deleting_a_failed_operation_tries_again() {
        let mut failed = object(2, Some((2, "old", "Failed")), "");
        failed.status.operation = "deleted".into();
        assert_eq!(decision(&failed, None, "old", false), "Import");
    }

    #[test]
    fn interrupted_export_is_not_taken_for_an_edit() {
        let mark = export_mark(2, &ClusterConfigurationSpec::default(), "old");
        let mut edited = object(2, None, &mark);
        assert_eq!(decision(&edited, None, "old", false), "Applied");
        assert_eq!(decision(&edited, None, "command", false), "Export");
        assert_eq!(decision(&object(4, None, &mark), None, "command", false), "Import");
        edited.spec.rollout.ignore_workloads = true;
        assert_eq!(decision(&edited, None, "command", false), "Import");
    }
}
