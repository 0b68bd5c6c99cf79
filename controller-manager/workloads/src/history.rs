//! Pod template history as ControllerRevisions, for the kinds that create pods directly.
//!
//! `kubectl rollout history` and `undo` read it: the data of a revision is a strategic merge patch that restores its
//! template.

use std::cmp::Reverse;
use std::sync::Arc;

use api::apps::v1::{ControllerRevision, DaemonSet};
use api::core::v1::{PodTemplate, PodTemplateSpec};
use api::labels::Selector;
use api::meta::{ObjectMeta, RawExtension};
use api::{Object, Resource};
use client::{Cache, Client, DeleteParams};
use controller::Error;
use serde_json::{Value, json};

use crate::deployment::template_hash;
use kube_controller_manager_shared::ownership;
use kube_controller_manager_shared::setup::OWNER;

/// The label that ties a pod to the revision it was created from.
pub(crate) const REVISION_HASH: &str = "controller-revision-hash";

/// The label that holds a revision's hash. Only a DaemonSet uses the same label as on its pods.
fn hash_label<K: Object>() -> &'static str {
    match K::KIND {
        DaemonSet::KIND => REVISION_HASH,
        _ => "controller.kubernetes.io/hash",
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum RevisionChange {
    Create(Box<ControllerRevision>),
    /// Renumber this revision, because its template is current again.
    Update(Box<ControllerRevision>),
    /// Delete this revision, which exceeds the history limit.
    Delete(Arc<ControllerRevision>),
}

/// The pending history changes and the revision of the current template.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RevisionPlan {
    /// The revision of the current template, after the changes are applied.
    pub current: ControllerRevision,
    pub changes: Vec<RevisionChange>,
}

/// Finds or creates the revision of `template` and drops the oldest unused revisions beyond `limit`.
pub(crate) fn plan<K: Object>(
    owner: &K,
    template: &PodTemplateSpec,
    existing: &[Arc<ControllerRevision>],
    in_use: impl Fn(&ControllerRevision) -> bool,
    limit: i32,
) -> RevisionPlan {
    let data = revision_data(template);
    let highest = existing
        .iter()
        .filter_map(|revision| revision.revision)
        .max()
        .unwrap_or(0);
    let mut changes = Vec::new();
    let mut newest_first = Vec::from_iter(existing);
    newest_first.sort_by_key(|revision| Reverse(revision.revision));
    let found = newest_first.into_iter().find(|revision| has_data(revision, &data));
    let current = match found {
        Some(found) if found.revision == Some(highest) => (**found).clone(),
        Some(found) => {
            let renewed = ControllerRevision {
                revision: Some(highest + 1),
                ..(**found).clone()
            };
            changes.push(RevisionChange::Update(Box::new(renewed.clone())));
            renewed
        }
        None => {
            let created = new_revision(owner, template, data, existing, highest + 1);
            changes.push(RevisionChange::Create(Box::new(created.clone())));
            created
        }
    };
    let mut spare: Vec<_> = existing
        .iter()
        .filter(|it| it.name() != current.name() && !in_use(it))
        .collect();
    spare.sort_by_key(|revision| revision.revision);
    let surplus = spare.len().saturating_sub(usize::try_from(limit).unwrap_or(usize::MAX));
    changes.extend(spare.into_iter().take(surplus).cloned().map(RevisionChange::Delete));
    RevisionPlan { current, changes }
}

/// The hash label of a DaemonSet's revision.
pub(crate) fn hash(revision: &ControllerRevision) -> &str {
    revision.labels().get(REVISION_HASH).map_or("", String::as_str)
}

/// The template stored in a revision, or `None` if it cannot be parsed.
pub(crate) fn template(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    let mut data = revision.data.0.clone();
    let mut template = data.get_mut("spec")?.get_mut("template")?.take();
    template.as_object_mut()?.remove("$patch");
    PodTemplate::from_value(json!({"template": template})).ok()?.template
}

/// Other versions encode the same template differently: up to 1.33, with `creationTimestamp: null`.
fn has_data(revision: &ControllerRevision, data: &Value) -> bool {
    revision.data.0 == *data || template(revision).is_some_and(|template| revision_data(&template) == *data)
}

fn revision_data(template: &PodTemplateSpec) -> Value {
    let holder = PodTemplate {
        template: Some(template.clone()),
        ..Default::default()
    };
    let mut template = holder.to_value()["template"].take();
    template["$patch"] = "replace".into();
    json!({"spec": {"template": template}})
}

fn new_revision<K: Object>(
    owner: &K,
    template: &PodTemplateSpec,
    data: Value,
    existing: &[Arc<ControllerRevision>],
    revision: i64,
) -> ControllerRevision {
    // On a hash collision with another template of this owner, retry with the next collision count.
    let hashes = (0..).map(|collisions| template_hash(template, (collisions > 0).then_some(collisions)));
    let name = |hash: &str| format!("{}-{hash}", owner.name());
    let free = |hash: &String| !existing.iter().any(|other| other.name() == name(hash));
    let hash = hashes.into_iter().find(free).unwrap_or_default();
    let mut labels = template
        .metadata
        .as_ref()
        .and_then(|meta| meta.labels.clone())
        .unwrap_or_default();
    labels.insert(hash_label::<K>().into(), hash.clone());
    ControllerRevision {
        metadata: ObjectMeta {
            name: Some(name(&hash)),
            namespace: Some(owner.namespace().to_owned()),
            labels: Some(labels),
            annotations: owner.metadata().annotations.clone(),
            owner_references: Some(vec![owner.owner_reference(true)]),
            ..Default::default()
        },
        data: RawExtension(data),
        revision: Some(revision),
    }
}

/// The revisions of an owner. Orphans left by a previous owner with the same selector are adopted, so the history
/// continues.
pub(crate) async fn claim_revisions<K: Object>(
    client: &Client,
    revisions: &Cache<ControllerRevision>,
    owner: &K,
    selector: &Selector,
) -> Result<Vec<Arc<ControllerRevision>>, Error> {
    let mut candidates = revisions.by_index(OWNER, owner.uid());
    candidates.extend(revisions.by_index(OWNER, &ownership::orphan_index_key(owner.namespace())));
    let matches = |revision: &ControllerRevision| selector.matches(revision.labels());
    ownership::apply(client, owner, ownership::claim(owner, matches, candidates)).await
}

/// Applies the changes of a plan. Names derive from templates, so a create repeated because of a stale cache is not an
/// error.
pub(crate) async fn apply(client: &Client, changes: Vec<RevisionChange>) -> Result<(), Error> {
    let api = client.api::<ControllerRevision>();
    for change in changes {
        let (name, outcome) = match change {
            RevisionChange::Create(revision) => (revision.key(), api.create(&revision).await.map(drop)),
            RevisionChange::Update(revision) => (revision.key(), api.update(&revision).await.map(drop)),
            RevisionChange::Delete(revision) => {
                let only = DeleteParams::default().uid(revision.uid());
                (
                    revision.key(),
                    api.delete(revision.namespace(), revision.name(), &only).await,
                )
            }
        };
        match outcome {
            Err(error) if error.is_already_exists() || error.is_not_found() || error.is_namespace_terminating() => {}
            outcome => outcome.map_err(Error::client(format!("write ControllerRevision {name}")))?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use api::apps::v1::StatefulSet;
    use api::core::v1::PodSpec;

    use super::*;
    use kube_controller_manager_shared::semantic;

    fn template(hostname: &str) -> PodTemplateSpec {
        let spec = PodSpec {
            hostname: Some(hostname.into()),
            ..Default::default()
        };
        PodTemplateSpec {
            metadata: None,
            spec: Some(spec),
        }
    }

    fn planned(hostname: &str, existing: &[Arc<ControllerRevision>], limit: i32) -> RevisionPlan {
        let mut owner = DaemonSet::default();
        owner.metadata.name = Some("agent".into());
        plan(&owner, &template(hostname), existing, |_| false, limit)
    }

    #[test]
    fn reused_template_keeps_its_revision_with_a_new_number() {
        let first = Arc::new(planned("a", &[], 10).current);
        assert_eq!(
            (first.revision, first.name()),
            (Some(1), &*format!("agent-{}", hash(&first)))
        );
        let back = super::template(&first).unwrap();
        assert!(
            semantic::equal_templates(&back, &template("a")),
            "a revision gives its template back"
        );
        assert_eq!(planned("a", std::slice::from_ref(&first), 10).changes, []);
        let second = Arc::new(planned("b", std::slice::from_ref(&first), 10).current);
        assert_eq!(second.revision, Some(2));
        let back = planned("a", &[first.clone(), second], 10);
        assert_eq!((back.current.name(), back.current.revision), (first.name(), Some(3)));
        assert_eq!(back.changes, [RevisionChange::Update(Box::new(back.current))]);
    }

    #[test]
    fn newest_revision_of_a_template_is_current_in_any_encoding() {
        let own = planned("a", &[], 10).current;
        let mut upstream = own.clone();
        upstream.metadata.name = Some("agent-upstream".into());
        upstream.revision = Some(2);
        upstream.data.0["spec"]["template"]["metadata"]["creationTimestamp"] = Value::Null;
        let revisions = [own, upstream].map(Arc::new);
        for existing in [&revisions[1..], &revisions[..]] {
            let plan = planned("a", existing, 10);
            assert_eq!(plan.changes, []);
            assert_eq!(plan.current.name(), "agent-upstream");
        }
    }

    #[test]
    fn revision_hash_label_depends_on_owner_kind() {
        let of_set = plan(&StatefulSet::default(), &template("a"), &[], |_| false, 1).current;
        assert_eq!(
            of_set.name(),
            format!("-{}", of_set.labels()["controller.kubernetes.io/hash"])
        );
        assert!(!of_set.labels().contains_key(REVISION_HASH));
        assert!(planned("a", &[], 1).current.labels().contains_key(REVISION_HASH));
    }

    #[test]
    fn oldest_revisions_beyond_limit_are_deleted() {
        let first = Arc::new(planned("a", &[], 10).current);
        let second = Arc::new(planned("b", std::slice::from_ref(&first), 10).current);
        let third = planned("c", &[first.clone(), second], 1);
        assert!(third.changes.contains(&RevisionChange::Delete(first)));
        assert_eq!(third.changes.len(), 2);
    }
}
