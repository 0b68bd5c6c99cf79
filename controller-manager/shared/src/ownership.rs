//! Controller ownership: claiming by selector, adoption and release.
//!
//! An object with a controller reference to the owner is owned, and is released if it no longer matches. A matching
//! object without a controller is adopted. An object of another controller is ignored, whatever its labels. The owner
//! defines what matches: its selector and, for pods with ordinals, also their names.

use std::sync::Arc;

use api::meta::OwnerReference;
use api::{Object, ObjectKey};
use client::{Api, Client, Event, Patch};
use controller::Error;
use serde_json::{Value, json};

use crate::selecting::Selecting;
use crate::setup::{LazyCache, NAMESPACE};

/// Objects classified by owner reference and selector.
#[derive(Debug, PartialEq)]
pub struct OwnershipClaims<K> {
    /// Owned and still matching.
    pub owned: Vec<Arc<K>>,
    /// Matching orphans.
    pub adopt: Vec<Arc<K>>,
    /// Owned but no longer matching.
    pub release: Vec<Arc<K>>,
}

/// Classifies `objects` for `owner`. An owner that is being deleted adopts and releases nothing.
pub fn claim<K: Object>(
    owner: &impl Object,
    matches: impl Fn(&K) -> bool,
    objects: impl IntoIterator<Item = Arc<K>>,
) -> OwnershipClaims<K> {
    let mut claims = OwnershipClaims {
        owned: Vec::new(),
        adopt: Vec::new(),
        release: Vec::new(),
    };
    for object in objects {
        let matches = matches(&object);
        match object.controller() {
            Some(reference) if reference.uid != owner.uid() => {}
            Some(_) if matches => claims.owned.push(object),
            Some(_) if !owner.is_deleting() => claims.release.push(object),
            None if matches && !owner.is_deleting() && !object.is_deleting() => claims.adopt.push(object),
            _ => {}
        }
    }
    claims
}

/// Releases and adopts objects, and returns everything the owner now owns.
pub async fn apply<O: Object, K: Object>(
    client: &Client,
    owner: &O,
    mut claims: OwnershipClaims<K>,
) -> Result<Vec<Arc<K>>, Error> {
    let api = client.api::<K>();
    for object in &claims.release {
        apply_release(&api, owner.uid(), &**object).await?;
    }
    // The cache may not show yet that the owner is deleted or terminating; adopted objects would be garbage collected
    // with it.
    if !claims.adopt.is_empty() && is_current(&client.api::<O>(), owner).await? {
        for object in claims.adopt {
            // Count it right away, or this pass would create one too many.
            if apply_adoption(&api, &owner.owner_reference(true), &*object).await? {
                claims.owned.push(object);
            }
        }
    }
    Ok(claims.owned)
}

/// Calls `wake` with the keys affected by an event: the object's old and new controller and, for an orphan, every owner
/// that may adopt it.
pub fn wake_owners<P: Object, K: Object + Selecting>(
    event: &Event<P>,
    owners: &LazyCache<K>,
    wake: impl Fn(ObjectKey),
) {
    let object = event.object();
    let references = [Some(object), event.previous()]
        .into_iter()
        .flatten()
        .filter_map(|object| object.controller());
    for reference in references.filter(|it| it.kind == K::KIND && it.api_version == K::API_VERSION) {
        wake(ObjectKey::new(object.namespace(), &*reference.name));
    }
    if object.controller().is_none() && !object.is_deleting() && !matches!(event, Event::Deleted(_)) {
        let candidates = owners.by_index(NAMESPACE, object.namespace());
        let adopters = candidates.iter().filter(|it| it.may_select(object.labels()));
        adopters.for_each(|owner| wake(owner.key()));
    }
}

/// Makes `owner` the controller of an object; `false` if the object is gone or has another controller.
async fn apply_adoption<K: Object>(api: &Api<K>, owner: &OwnerReference, object: &K) -> Result<bool, Error> {
    let patch = Patch::Strategic(adoption_patch(owner, object.uid()));
    patch_outcome(
        api.patch(object.namespace(), object.name(), "", &patch).await,
        "adopt",
        object,
    )
}

/// Removes an owner reference from an object; `false` if the object is already gone.
async fn apply_release<K: Object>(api: &Api<K>, owner_uid: &str, object: &K) -> Result<bool, Error> {
    let patch = Patch::Strategic(release_patch(owner_uid, object.uid()));
    patch_outcome(
        api.patch(object.namespace(), object.name(), "", &patch).await,
        "release",
        object,
    )
}

fn patch_outcome<K: Object>(outcome: client::Result<K>, verb: &str, object: &K) -> Result<bool, Error> {
    match outcome {
        Ok(_) => Ok(true),
        // The UID in the patch causes a conflict if the object was recreated under the same name.
        Err(error) if error.is_not_found() || error.is_invalid() || error.is_conflict() => Ok(false),
        Err(error) => Err(Error::client(format!("{verb} {} {}", K::KIND, object.key()))(error)),
    }
}

/// Checks with the API server that an object still exists and is not being deleted.
async fn is_current<K: Object>(api: &Api<K>, object: &K) -> Result<bool, Error> {
    match api.get(object.namespace(), object.name()).await {
        Ok(fresh) => Ok(fresh.uid() == object.uid() && !fresh.is_deleting()),
        Err(error) if error.is_not_found() => Ok(false),
        Err(error) => Err(Error::client(format!("read {} {}", K::KIND, object.key()))(error)),
    }
}

/// The patch that makes `owner` the controller of an object, with a UID precondition.
fn adoption_patch(owner: &OwnerReference, uid: &str) -> Value {
    json!({"metadata": {"uid": uid, "ownerReferences": [{
        "apiVersion": owner.api_version, "kind": owner.kind, "name": owner.name, "uid": owner.uid,
        "controller": true, "blockOwnerDeletion": true,
    }]}})
}

/// The patch that removes an owner reference from an object.
fn release_patch(owner_uid: &str, uid: &str) -> Value {
    json!({"metadata": {"uid": uid, "ownerReferences": [{"$patch": "delete", "uid": owner_uid}]}})
}

/// Cache index values: the UID of the object's controller, or the [`orphan_index_key`] value of its namespace.
pub(crate) fn index<K: Object>(object: &K) -> Vec<String> {
    match object.controller() {
        Some(reference) => vec![reference.uid.clone()],
        None => vec![orphan_index_key(object.namespace())],
    }
}

/// The index value for a namespace's objects without a controller.
pub fn orphan_index_key(namespace: &str) -> String {
    format!("orphan/{namespace}")
}

#[cfg(test)]
mod tests {
    use api::apps::v1::ReplicaSet;

    use super::*;
    use crate::testing::{deleting, owned_by, pod};

    #[test]
    fn claims_by_owner_reference_before_labels() {
        let mut owner = ReplicaSet::default();
        owner.metadata.uid = Some("ours".into());
        let selector = api::labels::Selector::parse("app=web").unwrap();
        let other_label = |mut object: api::core::v1::Pod| {
            object.metadata.labels = Some([("app".to_owned(), "db".to_owned())].into());
            object
        };
        let objects = [
            owned_by(pod("owned", "Running"), "ReplicaSet", "ours"),
            owned_by(other_label(pod("stray", "Running")), "ReplicaSet", "ours"),
            owned_by(pod("foreign", "Running"), "ReplicaSet", "theirs"),
            pod("orphan", "Running"),
            deleting(pod("dying", "Running")),
            other_label(pod("unrelated", "Running")),
        ];
        let names = |objects: &[Arc<api::core::v1::Pod>]| -> Vec<String> {
            objects.iter().map(|object| object.name().to_owned()).collect()
        };
        let matches = |pod: &api::core::v1::Pod| selector.matches(pod.labels());
        let claims = claim(&owner, matches, objects.clone().map(Arc::new));
        assert_eq!(names(&claims.owned), ["owned"]);
        assert_eq!(names(&claims.adopt), ["orphan"]);
        assert_eq!(names(&claims.release), ["stray"]);

        owner.metadata.deletion_timestamp = Some(crate::testing::ago(1));
        let claims = claim(&owner, matches, objects.map(Arc::new));
        assert_eq!(
            (claims.adopt.len(), claims.release.len()),
            (0, 0),
            "an owner on its way out leaves all as it is"
        );
    }
}
