//! Decides when an object that has left the folder may be deleted. No I/O.
//!
//! A missing manifest is not proof of intent. Pruning therefore waits, and needs a confirmation if the removal looks
//! like an accident or would delete data.

use std::collections::HashMap;

use serde_json::Value;

use super::plan::{CRD, ObjectId, PRUNE_ANNOTATION};
use super::state::AppliedObject;

/// Long enough for a stalled copy or a late mount, and for an operator to notice a mistake.
pub(super) const DELAY_SECONDS: u64 = 600;

/// Why the removal of an object looks like an accident.
pub(super) fn suspicion(missing: usize, total: usize, is_directory_empty: bool, is_truncated: bool) -> Option<String> {
    if is_truncated {
        Some("its file looks truncated".to_owned())
    } else if is_directory_empty {
        Some("its directory was found empty, as if unmounted".to_owned())
    } else {
        (missing * 2 > total).then(|| format!("{missing} of {total} objects left the folder"))
    }
}

/// Why deleting `live` may destroy data. `claim_owners` has a PersistentVolumeClaim for the UID of each of its owners.
pub(super) fn data_at_risk(
    id: &ObjectId,
    live: &Value,
    claim_owners: &HashMap<String, String>,
    removed: &[AppliedObject],
) -> Option<String> {
    let metadata = &live["metadata"];
    if metadata["annotations"][PRUNE_ANNOTATION] == "true" {
        return None;
    }
    if let Some(claim) = metadata["uid"].as_str().and_then(|uid| claim_owners.get(uid)) {
        return Some(format!(
            "it owns PersistentVolumeClaim {claim}, whose data would be deleted"
        ));
    }
    // An operator's finalizer may delete a database or a bucket that no owner reference shows.
    let is_third_party = id.group.contains('.') && !id.group.ends_with(".k8s.io");
    if is_third_party && let Some(finalizer) = metadata["finalizers"][0].as_str() {
        return Some(format!("its finalizer {finalizer} may delete data"));
    }
    // A CustomResourceDefinition is protected for the sake of its objects.
    let defines_group = |other: &AppliedObject| {
        other.id.kind == CRD
            && other
                .id
                .name
                .split_once('.')
                .is_some_and(|(_, group)| group == id.group)
    };
    removed
        .iter()
        .any(defines_group)
        .then(|| "a CustomResourceDefinition of its group left the folder too".to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::manifests::plan;

    #[test]
    fn losing_most_objects_is_suspicious() {
        for (missing, total, expected) in [(1, 9, false), (2, 4, false), (3, 5, true), (1, 1, true)] {
            assert_eq!(
                suspicion(missing, total, false, false).is_some(),
                expected,
                "{missing} of {total}"
            );
        }
    }

    #[test]
    fn data_is_at_risk_unless_the_object_is_marked() -> anyhow::Result<()> {
        let crd =
            b"{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: dbs.gone.test}}";
        let removed = [AppliedObject::from(&plan::parse("f", crd)?[0])];
        let owners = [("1".to_owned(), "shop/data".to_owned())].into();
        for (group, metadata, expected) in [
            ("apps", json!({"uid": "1"}), true),
            ("apps", json!({"uid": "2"}), false),
            (
                "apps",
                json!({"uid": "1", "annotations": {PRUNE_ANNOTATION: "true"}}),
                false,
            ),
            ("", json!({"finalizers": ["cleanup"]}), false),
            ("kept.test", json!({"finalizers": ["cleanup"]}), true),
            ("kept.test", json!({}), false),
            ("gone.test", json!({}), true),
        ] {
            let id = ObjectId {
                group: group.into(),
                kind: "Db".into(),
                namespace: None,
                name: "a".into(),
            };
            let risk = data_at_risk(&id, &json!({"metadata": metadata}), &owners, &removed);
            assert_eq!(risk.is_some(), expected, "{group} {metadata}");
        }
        Ok(())
    }
}
