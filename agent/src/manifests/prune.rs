//! The second half of a pass: the objects that have left the folder.

use std::collections::HashMap;

use anyhow::{Context, Result};
use api::Object as _;
use api::core::v1::PersistentVolumeClaim;
use api::meta::OwnerReference;
use keelson_host::cluster::api::percent_encode;
use keelson_host::system::output;
use serde::Deserialize;
use serde_json::Value;

use super::plan::{self, NODES_ANNOTATION, ObjectId, PRUNE_ANNOTATION};
use super::safeguards::{self, DELAY_SECONDS};
use super::sources::{self, CONFIGURATION};
use super::state::AppliedObject;
use super::sync::SyncPass;

/// An object that has left the folder but not the cluster.
struct Candidate<'a> {
    object: &'a AppliedObject,
    path: String,
    live: Value,
    /// The other nodes whose folder has it.
    other_nodes: Option<String>,
    /// Why pruning only takes this node off its annotation.
    kept_because: Option<String>,
    /// Why its deletion needs a confirmation.
    held_because: Option<String>,
}

/// Of an object of any kind.
fn owner_references(object: &Value) -> serde_json::Result<Vec<OwnerReference>> {
    #[derive(Deserialize)]
    struct Dependent {
        metadata: Metadata,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Metadata {
        owner_references: Option<Vec<OwnerReference>>,
    }
    let Dependent { metadata } = Dependent::deserialize(object)?;
    Ok(metadata.owner_references.unwrap_or_default())
}

impl SyncPass<'_> {
    pub(super) async fn prune(&mut self, removed: &[AppliedObject]) -> Result<()> {
        if removed.is_empty() {
            self.state.pending.clear();
            return Ok(());
        }
        let claim_owners = self.claim_owners().await;
        let mut candidates = Vec::new();
        for object in removed {
            match self.inspect(object, &claim_owners, removed).await {
                Ok(Some(candidate)) => candidates.push(candidate),
                Ok(None) => self.state.objects.retain(|tracked| tracked.id != object.id),
                Err(error) => self.fail(&object.file, error.context(format!("cannot prune {}", object.id))),
            }
        }
        // One object holds all, because a database is of little use without its Secret or its operator.
        let is_held = candidates.iter().any(|candidate| candidate.held_because.is_some());
        self.state.pending.clear();
        for candidate in &candidates {
            let AppliedObject { id, file, removal, .. } = candidate.object;
            let mut removal = removal.clone().unwrap_or_default();
            if is_held {
                removal.seconds = 0;
            }
            let seconds_left = DELAY_SECONDS.saturating_sub(removal.seconds);
            if let Some(tracked) = self.state.objects.iter_mut().find(|tracked| tracked.id == *id) {
                tracked.removal = Some(removal);
            }
            if self.options.preview.is_none() && (seconds_left == 0 || self.options.confirmed.contains(id)) {
                match self.prune_one(candidate).await {
                    Ok(()) => self.state.objects.retain(|tracked| tracked.id != *id),
                    Err(error) => self.fail(file, error.context(format!("cannot prune {id}"))),
                }
                continue;
            }
            let fate = match (&candidate.kept_because, &candidate.held_because) {
                (Some(reason), None) => format!("kept: {reason}"),
                (Some(reason), Some(suspicion)) => format!("kept: {reason}; confirm the change: {suspicion}"),
                (None, Some(reason)) => format!("deleted once confirmed: {reason}"),
                (None, None) if is_held => "deleted once confirmed".to_owned(),
                (None, None) => format!("deleted in {} min", seconds_left.div_ceil(60)),
            };
            self.state.pending.push(format!("{id} left {file} and will be {fate}"));
            self.outcome.announced.push(id.clone());
            self.outcome.is_held = is_held;
        }
        Ok(())
    }

    /// `None` if the object is gone, or a user has replaced it with their own.
    async fn inspect<'a>(
        &mut self,
        object: &'a AppliedObject,
        claim_owners: &Result<HashMap<String, String>>,
        removed: &[AppliedObject],
    ) -> Result<Option<Candidate<'a>>> {
        let found = self.client.find(&object.id).await?;
        let source = sources::of_file(&object.file, &self.node);
        let Some((path, live)) = found else {
            return Ok(None);
        };
        if !plan::source_nodes(&live).contains(source) {
            output::line(format_args!(
                "{} kept: its annotation {NODES_ANNOTATION} does not name {source}",
                object.id
            ));
            return Ok(None);
        }
        let other_nodes = self.other_source_nodes(&live, source).await?;
        let kept_because = match &other_nodes {
            Some(nodes) => Some(format!("it is still in the folder of {nodes}")),
            None if plan::may_delete(&object.id.kind, &live) => None,
            None => Some(format!("{PRUNE_ANNOTATION} is not \"true\"")),
        };
        let risk = match claim_owners {
            _ if kept_because.is_some() => None,
            Ok(owners) => safeguards::data_at_risk(&object.id, &live, owners, removed),
            Err(error) => Some(format!(
                "cannot check whether it owns a PersistentVolumeClaim: {error:#}"
            )),
        };
        // Also for an object that is kept: once it is forgotten, the rest of a truncated file would be applied.
        let held_because = risk.or_else(|| object.removal.as_ref()?.suspicion.clone());
        Ok(Some(Candidate {
            object,
            path,
            live,
            other_nodes,
            kept_because,
            held_because,
        }))
    }

    async fn prune_one(&self, candidate: &Candidate<'_>) -> Result<()> {
        let Candidate { object, path, live, .. } = candidate;
        if let Some(reason) = &candidate.kept_because {
            self.client
                .annotate(path, live, NODES_ANNOTATION, candidate.other_nodes.clone())
                .await?;
            output::line(format_args!("{} kept: {reason}", object.id));
        } else {
            self.client.delete(path, live).await?;
            output::line(format_args!("{} pruned", object.id));
        }
        Ok(())
    }

    /// For the UID of every direct or indirect owner of PersistentVolumeClaims, the name of one of them.
    async fn claim_owners(&mut self) -> Result<HashMap<String, String>> {
        let mut owners = HashMap::new();
        let claims: Vec<PersistentVolumeClaim> = self.api.list_objects("/api/v1/persistentvolumeclaims").await?;
        for claim in claims {
            let namespace = claim.namespace().to_owned();
            let name = format!("{namespace}/{}", claim.name());
            let mut references = claim.metadata.owner_references.unwrap_or_default();
            while let Some(owner) = references.pop() {
                // A pod owns only ephemeral volumes.
                if owner.kind == "Pod" || owners.insert(owner.uid, name.clone()).is_some() {
                    continue;
                }
                let id = ObjectId {
                    group: owner.api_version.split_once('/').unwrap_or_default().0.to_owned(),
                    kind: owner.kind,
                    namespace: Some(namespace.clone()),
                    name: owner.name,
                };
                let found = self.client.find(&id).await.with_context(|| format!("{name}: {id}"))?;
                if let Some((_, live)) = found {
                    references.extend(owner_references(&live).with_context(|| format!("{name}: {id}"))?);
                }
            }
        }
        Ok(owners)
    }

    /// Leaves out nodes that have been removed from the cluster.
    pub(super) async fn other_source_nodes(&self, live: &Value, own: &str) -> Result<Option<String>> {
        let mut others = Vec::new();
        for node in plan::source_nodes(live) {
            let path = format!("/api/v1/nodes/{}", percent_encode(node));
            if node != own && (node == CONFIGURATION || !self.client.get(&path).await?.is_null()) {
                others.push(node);
            }
        }
        Ok((!others.is_empty()).then(|| others.join(",")))
    }
}
