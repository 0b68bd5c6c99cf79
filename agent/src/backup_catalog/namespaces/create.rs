//! Creates the saved objects in the target namespace. A repeated pass recognizes those of an interrupted one by their age.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use api::meta::OwnerReference;
use hyper::Method;
use jiff::Timestamp;
use keelson_host::cluster::api::{
    ApiClient, JSON, invalid_fields, is_already_exists, is_not_found, percent_encode, status_code,
};
use serde_json::{Value, json};

use super::discovery::Discovery;
use super::prepare::{self, RBAC, Target};
use super::{Header, saved};
use crate::backup_catalog::{Shared, message};
use crate::readiness::ready_server;

/// It can only create, and is in no group that admission exempts. See the role `keelson:namespace-restore`.
const USER: &str = "system:keelson-namespace-restore";

/// The warnings, by what became of the object.
#[derive(Default)]
pub(super) struct Tally {
    pub created: u32,
    pub existing: Vec<String>,
    pub refused: Vec<String>,
    pub changed: Vec<String>,
}

pub(super) struct Pass<'a> {
    pub shared: &'a Shared,
    pub target: Target<'a>,
    pub creates_namespace: bool,
    /// Only looks for what exists.
    pub is_dry_run: bool,
    /// Of the NamespaceRestore.
    pub start: Timestamp,
    /// The time that the restore returns to.
    pub before: Timestamp,
    /// Whether the restore names a BackupLocation.
    pub has_location: bool,
}

enum Outcome {
    /// With its path and its present state.
    Created(String, Box<Header>),
    Existing(Box<Header>),
    /// In a dry run.
    Absent,
    Refused(String),
}

impl Pass<'_> {
    pub async fn run(&self, api: &ApiClient, objects: &[Value]) -> Result<Tally> {
        let api = &ready_server(api).await?;
        let discovery = Discovery::read(api).await?;
        let mut waiting = Vec::from_iter(objects.iter().map(|object| (Header::of(object), object)));
        waiting.retain(|(header, object)| header.group_kind() != ("", "Namespace") && saved::is_saved(header, object));
        waiting.sort_by_key(|(header, _)| prepare::rank(header));
        let mut tally = Tally::default();
        let mut new_uids = BTreeMap::new();
        let mut dependents = Vec::new();
        // A webhook may insist on an object that comes later.
        for is_last_attempt in [false, true] {
            for (header, object) in std::mem::take(&mut waiting) {
                ensure!(
                    self.shared.locations_of_leader().is_some(),
                    "another agent has taken over"
                );
                let live = match self.restore(api, &discovery, &header, object, &mut tally).await? {
                    Outcome::Created(path, live) => {
                        tally.created += 1;
                        if live.metadata.owner_references.iter().flatten().next().is_none() {
                            dependents.extend(header.metadata.owner_references.clone().map(|owners| (path, owners)));
                        }
                        live
                    }
                    Outcome::Existing(live) => {
                        let warning = existing_warning(&header, &self.target, self.before, self.has_location);
                        tally.existing.push(warning);
                        live
                    }
                    Outcome::Absent => {
                        tally.created += 1;
                        continue;
                    }
                    Outcome::Refused(cause) if is_last_attempt => {
                        tally.refused.push(format!("{header} is not restored: {cause}"));
                        continue;
                    }
                    Outcome::Refused(_) => {
                        waiting.push((header, object));
                        continue;
                    }
                };
                new_uids.extend(header.metadata.uid.zip(live.metadata.uid));
            }
        }
        for (path, owners) in dependents {
            let owners = remap(owners, &new_uids);
            if !owners.is_empty() {
                let patch = json!({"metadata": {"ownerReferences": owners}});
                let refusal = refusal_of(api.patch(&path, &patch).await)?.err();
                tally
                    .changed
                    .extend(refusal.map(|cause| format!("{path} has no owner: {cause}")));
            }
        }
        Ok(tally)
    }

    async fn restore(
        &self,
        api: &ApiClient,
        discovery: &Discovery,
        header: &Header,
        saved: &Value,
        tally: &mut Tally,
    ) -> Result<Outcome> {
        let Some(resource) = discovery.find(header) else {
            return Ok(Outcome::Refused(format!(
                "the cluster does not serve it in {}; install its CustomResourceDefinition, and restore again",
                header.api_version
            )));
        };
        let collection = resource.collection(self.target.namespace);
        let path = format!("{collection}/{}", percent_encode(header.name()));
        let mut object = self.target.object(header, saved);
        // Before the creation, which a quota or a taken port would refuse for another reason.
        let mut found = api.get(&path).await;
        if found.as_ref().is_err_and(is_not_found) {
            if let Some(cause) = objection(header, &self.target, self.creates_namespace) {
                return Ok(Outcome::Refused(cause.to_owned()));
            }
            if self.is_dry_run {
                return Ok(Outcome::Absent);
            }
            let mut created = post(api, &collection, &object).await;
            let is_port_refused = header.group_kind() == ("", "Service") && created.as_ref().is_err_and(is_about_port);
            if is_port_refused && prepare::remove_node_ports(&mut object) {
                created = post(api, &collection, &object).await;
                let note = format!("{header} has new node ports, because its own are not available");
                tally.changed.extend(created.is_ok().then_some(note));
            }
            if !created.as_ref().is_err_and(is_already_exists) {
                return Ok(match refusal_of(created)? {
                    Ok(live) => Outcome::Created(path, Box::new(Header::of(&live))),
                    Err(cause) => Outcome::Refused(cause),
                });
            }
            found = api.get(&path).await;
        }
        let live = match refusal_of(found)? {
            Ok(live) => Box::new(Header::of(&live)),
            Err(cause) => return Ok(Outcome::Refused(cause)),
        };
        let created = live.metadata.creation_timestamp.as_ref();
        if self.is_dry_run || (!self.creates_namespace && created.is_none_or(|time| time.0 <= self.start)) {
            return Ok(Outcome::Existing(live));
        }
        // A controller creates it with the namespace, and pods need its settings to pull their images.
        let is_default_account = header.group_kind() == ("", "ServiceAccount") && header.name() == "default";
        if self.creates_namespace
            && is_default_account
            && let Err(cause) = refusal_of(api.patch(&path, &object).await)?
        {
            return Ok(Outcome::Refused(cause));
        }
        Ok(Outcome::Created(path, live))
    }
}

fn existing_warning(header: &Header, target: &Target<'_>, before: Timestamp, has_location: bool) -> String {
    let text = format!("{header} already exists, and is unchanged");
    if header.group_kind() != ("", "PersistentVolumeClaim") {
        return text;
    }
    // That command would find the target's own backups, which are not those of this restore.
    if has_location || target.source != target.namespace {
        return format!("{text}; if it has a backup, restore into a new namespace with --as to get that data");
    }
    format!(
        "{text}; if it has a backup, `keelson volume restore {}/{} --before {before:.0}` restores that, and sets the current data aside",
        target.namespace,
        header.name()
    )
}

/// The source's users were given their roles there, not in a namespace that belongs to others.
fn objection(header: &Header, target: &Target<'_>, creates_namespace: bool) -> Option<&'static str> {
    let is_foreign = target.source != target.namespace && !creates_namespace;
    (is_foreign && header.group_kind() == (RBAC, "RoleBinding")).then_some(
        "it would grant access to another namespace that already existed; create it yourself if you want that",
    )
}

/// The API server names the field of a node port that is taken or out of range.
fn is_about_port(error: &anyhow::Error) -> bool {
    let is_port = |field: &String| field.ends_with("].nodePort") || field == "spec.healthCheckNodePort";
    invalid_fields(error).iter().any(is_port)
}

async fn post(api: &ApiClient, collection: &str, object: &Value) -> Result<Value> {
    let headers = [("accept", JSON), ("content-type", JSON), ("impersonate-user", USER)];
    let path = format!("{collection}?fieldManager=keelson-restore");
    let body = api.send(Method::POST, &path, &headers, Some(object)).await?;
    Ok(serde_json::from_slice(&body)?)
}

/// The inner error concerns only this object. The outer one makes the restore try again.
fn refusal_of(outcome: Result<Value>) -> Result<Result<Value, String>> {
    match outcome {
        Ok(object) => Ok(Ok(object)),
        Err(error) if matches!(status_code(&error), None | Some(401 | 429 | 503 | 504)) => Err(error),
        Err(error) => Ok(Err(message(&error))),
    }
}

/// Leaves out the owners that are not there, because the garbage collector would delete the object.
fn remap(owners: Vec<OwnerReference>, new_uids: &BTreeMap<String, String>) -> Vec<OwnerReference> {
    let remap = |owner: OwnerReference| {
        let uid = new_uids.get(&owner.uid)?.clone();
        Some(OwnerReference { uid, ..owner })
    };
    owners.into_iter().filter_map(remap).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owners_get_their_new_uids_or_are_dropped() {
        let owner = |uid: &str| OwnerReference {
            uid: uid.into(),
            ..OwnerReference::default()
        };
        let new_uids = BTreeMap::from([("old".to_owned(), "new".to_owned())]);
        assert_eq!(remap(vec![owner("gone"), owner("old")], &new_uids), [owner("new")]);
    }

    #[test]
    fn role_bindings_do_not_enter_the_namespace_of_others() {
        for (kind, namespace, creates_namespace, is_refused) in [
            ("RoleBinding", "shop", false, false),
            ("RoleBinding", "copy", true, false),
            ("RoleBinding", "bank", false, true),
            ("Role", "bank", false, false),
        ] {
            let header = Header::of(&json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": kind}));
            let target = Target {
                source: "shop",
                namespace,
                claims: &[],
                classes: &BTreeMap::new(),
            };
            assert_eq!(objection(&header, &target, creates_namespace).is_some(), is_refused);
        }
    }

    #[test]
    fn existing_claim_is_told_how_to_get_its_data() {
        let claim = "PersistentVolumeClaim";
        for (kind, namespace, has_location, expected) in [
            (
                claim,
                "shop",
                false,
                "`keelson volume restore shop/data --before 1970-01-01T00:00:00Z`",
            ),
            (claim, "copy", false, "into a new namespace"),
            (claim, "shop", true, "into a new namespace"),
            ("Secret", "shop", false, "Secret data already exists, and is unchanged"),
        ] {
            let header = Header::of(&json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": "data"}}));
            let target = Target {
                source: "shop",
                namespace,
                claims: &[],
                classes: &BTreeMap::new(),
            };
            let text = existing_warning(&header, &target, Timestamp::UNIX_EPOCH, has_location);
            assert!(text.contains(expected), "{text}");
            assert_eq!(text.contains("backup"), kind == claim, "{text}");
        }
    }
}
