//! One pass over the folder: apply, then prune.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::cluster::{ObjectClient, ServedResource};
use super::plan::{self, Manifest, NODES_ANNOTATION, ObjectId, PRUNE_ANNOTATION};
use super::state::{AppliedObject, ManifestState};
use super::{FOLDER, folder, local_control_plane};
use crate::https::percent_encode;
use crate::{console, machine};

/// How long after a change to a CustomResourceDefinition an unknown kind is waited for.
const CRD_TIMEOUT: Duration = Duration::from_secs(10);
const CRD_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the new state, which lists what failed.
pub(super) fn run() -> Result<ManifestState> {
    // `keelson manifests apply` may run beside the service. A missing folder is reported below.
    let _lock = File::open(FOLDER).and_then(|folder| folder.lock().map(|()| folder));
    let mut state = ManifestState::load()?;
    state.problems = machine::block_on(sync_folder(&mut state))?.unwrap_or_else(|error| vec![format!("{error:#}")]);
    state.save()?;
    Ok(state)
}

async fn sync_folder(state: &mut ManifestState) -> Result<Vec<String>> {
    let (nodes, node) = local_control_plane()?;
    let client = ObjectClient::connect(&nodes.api()?).await?;
    let fingerprint = folder::fingerprint(Path::new(FOLDER));
    let (mut manifests, mut texts, mut failures) = (Vec::new(), BTreeMap::new(), Vec::new());
    for path in folder::list(Path::new(FOLDER))? {
        let file = path.strip_prefix(FOLDER)?.display().to_string();
        let content = folder::read(&path);
        texts.insert(
            file.clone(),
            String::from_utf8_lossy(content.as_deref().unwrap_or_default()).into_owned(),
        );
        match content.and_then(|content| plan::parse(&file, &content)) {
            Ok(parsed) => manifests.extend(parsed),
            Err(error) => failures.push((file, error)),
        }
    }

    manifests.sort_by_key(|manifest| manifest.id.rank());
    let mut pass = SyncPass {
        client,
        node,
        present: BTreeMap::new(),
        crd_deadline: Instant::now(),
    };
    for mut manifest in manifests {
        if let Err(error) = pass.apply(&mut manifest, state).await {
            failures.push((manifest.file, error.context(manifest.id)));
        }
    }

    ensure!(
        folder::fingerprint(Path::new(FOLDER)) == fingerprint,
        "the folder changed while it was applied, so nothing was pruned yet"
    );
    texts.retain(|file, _| failures.iter().any(|(faulty, _)| faulty == file));
    for AppliedObject { id, file } in plan::removed(&state.objects, &pass.present, &texts) {
        match pass.prune(&id).await {
            Ok(()) => state.objects.retain(|object| object.id != id),
            Err(error) => failures.push((file, error.context(format!("cannot prune {id}")))),
        }
    }
    Ok(failures
        .iter()
        .map(|(file, error)| format!("{file}: {error:#}"))
        .collect())
}

struct SyncPass {
    client: ObjectClient,
    node: String,
    /// The objects seen so far, and their files.
    present: BTreeMap<ObjectId, String>,
    crd_deadline: Instant,
}

impl SyncPass {
    async fn apply(&mut self, manifest: &mut Manifest, state: &mut ManifestState) -> Result<()> {
        let resource = self.wait_for_kind(manifest).await?;
        let Manifest { file, id, object, .. } = manifest;
        let namespace = id.namespace.take().unwrap_or_else(|| "default".to_owned());
        id.namespace = resource.is_namespaced.then_some(namespace);
        if let Some(first) = self.present.get(id) {
            bail!("already defined in {first}");
        }
        self.present.insert(id.clone(), file.clone());
        state.track(AppliedObject {
            id: id.clone(),
            file: file.clone(),
        })?;

        let path = resource.path(id);
        let live = self.client.get(&path).await?;
        let mut nodes = plan::source_nodes(&live);
        nodes.insert(&self.node);
        object["metadata"]["annotations"][NODES_ANNOTATION] = Vec::from_iter(nodes).join(",").into();
        if let Some(metadata) = object["metadata"].as_object_mut() {
            // The path has the namespace. The others are left over from `kubectl get -o yaml`.
            for key in ["namespace", "uid", "resourceVersion", "managedFields"] {
                metadata.remove(key);
            }
        }
        let applied = self.client.apply(&path, object).await?;
        // Reported, so that the next attempt comes soon.
        ensure!(
            applied["metadata"]["deletionTimestamp"].is_null(),
            "is being deleted, and will be created again"
        );
        if applied["metadata"]["resourceVersion"] != live["metadata"]["resourceVersion"] {
            console::line(format_args!(
                "{id} {}",
                if live.is_null() { "created" } else { "configured" }
            ));
            if id.kind == plan::CRD {
                self.crd_deadline = Instant::now() + CRD_TIMEOUT;
            }
        }
        Ok(())
    }

    async fn wait_for_kind(&mut self, manifest: &Manifest) -> Result<ServedResource> {
        loop {
            let found = self.client.discover(&manifest.id, &manifest.version).await?;
            if found.is_some() || Instant::now() >= self.crd_deadline {
                let version = &manifest.object["apiVersion"];
                return found.with_context(|| {
                    format!("no such kind in {version}; check the spelling, or add its CustomResourceDefinition")
                });
            }
            tokio::time::sleep(CRD_POLL_INTERVAL).await;
        }
    }

    async fn prune(&mut self, id: &ObjectId) -> Result<()> {
        let Some(resource) = self.client.discover_any_version(id).await? else {
            return Ok(());
        };
        let path = resource.path(id);
        let live = self.client.get(&path).await?;
        // The object is gone, or someone has replaced it with their own.
        if !plan::source_nodes(&live).contains(self.node.as_str()) {
            return Ok(());
        }
        let others = self.other_source_nodes(&live).await?;
        if others.is_none() && plan::may_delete(&id.kind, &live) {
            self.client.delete(&path, &live).await?;
            console::line(format_args!("{id} pruned"));
            return Ok(());
        }
        self.client
            .annotate(&path, &live, NODES_ANNOTATION, others.clone())
            .await?;
        match others {
            Some(others) => console::line(format_args!("{id} kept: it is still in the folder of {others}")),
            None => console::line(format_args!("{id} kept: {PRUNE_ANNOTATION} is not \"true\"")),
        }
        Ok(())
    }

    /// Leaves out nodes that have been removed from the cluster.
    async fn other_source_nodes(&self, live: &Value) -> Result<Option<String>> {
        let mut others = Vec::new();
        for node in plan::source_nodes(live) {
            if node != self.node
                && !self
                    .client
                    .get(&format!("/api/v1/nodes/{}", percent_encode(node)))
                    .await?
                    .is_null()
            {
                others.push(node);
            }
        }
        Ok((!others.is_empty()).then(|| others.join(",")))
    }
}
