//! One pass over the folder and the configured manifests: apply, then prune.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Error, Result, anyhow, ensure};
use keelson_host::cluster::api::{ApiClient, is_not_found};
use keelson_host::config::manifest_folder as folder;
use keelson_host::node::services;
use keelson_host::system::{block_on, output};
use serde_json::Value;

use super::cluster::{ObjectClient, ServedResource};
use super::plan::{self, Manifest, NODES_ANNOTATION, ObjectId};
use super::sources::{self, CONFIGURATION, DIGESTS_ANNOTATION};
use super::state::{AppliedObject, ManifestState, Removal};
use super::{FOLDER, PAUSED_FILE, PAUSED_MESSAGE, local_control_plane, safeguards};

/// How long after a change to a CustomResourceDefinition an unknown kind is waited for.
const CRD_TIMEOUT: Duration = Duration::from_secs(10);
const CRD_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Not the folder itself, which a mount can replace.
pub(super) const LOCK_FILE: &str = "/var/lib/keelson/cluster/manifests.lock";
const HELD_MESSAGE: &str = "pruning needs a confirmation; put the files back, or run `keelson manifests prune`";

#[derive(Default)]
pub struct PassOptions<'a> {
    /// Change nothing, and print what would happen if this directory were the folder.
    pub preview: Option<&'a Path>,
    /// For a preview, in place of the cluster's key `manifests`.
    pub configured: Option<&'a BTreeMap<String, String>>,
    /// Counts toward the delay of objects that were already missing.
    pub elapsed: Duration,
    /// Objects to prune at once, if they are still missing.
    pub confirmed: &'a [ObjectId],
}

#[derive(Default)]
pub struct PassOutcome {
    /// The objects that this pass described in [`ManifestState::pending`].
    pub announced: Vec<ObjectId>,
    pub is_held: bool,
    /// Errors, each with its file.
    failures: Vec<(String, Error)>,
}

impl PassOutcome {
    fn problems(&self) -> Vec<String> {
        let failures = self.failures.iter();
        failures.map(|(file, error)| format!("{file}: {error:#}")).collect()
    }
}

/// Prints what these files would create and change as the key `manifests`. It needs only the API, so it cannot tell
/// what they would delete: each node records on its own disk what it has applied.
pub async fn preview_configured(api: ApiClient, files: &BTreeMap<String, String>) -> Result<ManifestState> {
    let mut manifests = Vec::new();
    for (name, text) in files {
        manifests.extend(plan::parse(&sources::configured_file(name), text.as_bytes())?);
    }
    let options = PassOptions {
        preview: Some(Path::new(FOLDER)),
        ..PassOptions::default()
    };
    let mut state = ManifestState::default();
    let mut outcome = PassOutcome::default();
    let mut pass = SyncPass::connect(api, String::new(), &options, &mut state, &mut outcome).await?;
    pass.apply_all(manifests).await;
    state.problems = outcome.problems();
    Ok(state)
}

/// Returns the new state, which lists what failed.
pub fn run(options: &PassOptions<'_>) -> Result<(ManifestState, PassOutcome)> {
    run_locked(options, &lock()?)
}

/// Waits for another pass, because `keelson manifests apply` may run beside the agent.
pub(super) fn lock() -> Result<File> {
    File::create(LOCK_FILE)
        .and_then(|file| file.lock().map(|()| file))
        .context(LOCK_FILE)
}

pub(super) fn run_locked(options: &PassOptions<'_>, _lock: &File) -> Result<(ManifestState, PassOutcome)> {
    let mut state = ManifestState::load()?;
    let mut outcome = PassOutcome::default();
    let finished = block_on(async {
        let (nodes, node) = local_control_plane()?;
        let mut pass = SyncPass::connect(nodes.api()?, node, options, &mut state, &mut outcome).await?;
        pass.sync_folder().await
    })?;
    state.problems = outcome.problems();
    state.problems.extend(finished.err().map(|error| format!("{error:#}")));
    if options.preview.is_none() {
        state.problems.extend(outcome.is_held.then(|| HELD_MESSAGE.to_owned()));
        state.save()?;
    }
    Ok((state, outcome))
}

pub(super) struct SyncPass<'a> {
    pub api: ApiClient,
    pub client: ObjectClient,
    pub node: String,
    pub options: &'a PassOptions<'a>,
    pub state: &'a mut ManifestState,
    pub outcome: &'a mut PassOutcome,
    /// The objects seen so far.
    present: BTreeSet<ObjectId>,
    unparsed: BTreeSet<String>,
    /// See [`plan::truncated`].
    truncated: BTreeMap<String, AppliedObject>,
    crd_deadline: Instant,
}

impl<'a> SyncPass<'a> {
    async fn connect(
        api: ApiClient,
        node: String,
        options: &'a PassOptions<'a>,
        state: &'a mut ManifestState,
        outcome: &'a mut PassOutcome,
    ) -> Result<Self> {
        Ok(Self {
            client: ObjectClient::connect(&api).await?,
            api,
            node,
            options,
            state,
            outcome,
            present: BTreeSet::new(),
            unparsed: BTreeSet::new(),
            truncated: BTreeMap::new(),
            crd_deadline: Instant::now(),
        })
    }

    pub(super) fn fail(&mut self, file: &str, error: Error) {
        self.outcome.failures.push((file.to_owned(), error));
    }

    /// The name and contents of each file.
    async fn read_files(&mut self, directory: &Path) -> Result<Vec<(String, Result<Vec<u8>>)>> {
        let has_objects = |is_configured| {
            self.state
                .objects
                .iter()
                .any(|object| sources::is_configured(&object.file) == is_configured)
        };
        let configured = match self.options.configured {
            Some(files) => files.clone(),
            None => {
                let is_needed = has_objects(true) || services::known_keys().manifests.is_set();
                services::current_revision(&self.api, is_needed)
                    .await?
                    .sealed
                    .manifests
                    .load(&self.api)
                    .await?
            }
        };
        let mut files = Vec::from_iter(
            configured
                .into_iter()
                .map(|(name, text)| (sources::configured_file(&name), Ok(text.into_bytes()))),
        );
        // A node that was set up by release 0.1.0 has no folder.
        if directory.exists() || directory != Path::new(FOLDER) || has_objects(false) {
            for path in folder::list(directory)? {
                let name = path.strip_prefix(directory)?.display().to_string();
                if directory == Path::new(FOLDER) && folder::is_writable_by_others(&path) {
                    let warning = format!("{name}: a user other than root can change it; fix its owner and mode");
                    self.state.conflicts.push(warning);
                }
                files.push((name, folder::read(&path)));
            }
        }
        Ok(files)
    }

    async fn sync_folder(&mut self) -> Result<()> {
        ensure!(
            self.options.preview.is_some() || !Path::new(PAUSED_FILE).exists(),
            PAUSED_MESSAGE
        );
        self.state.conflicts.clear();
        let directory = self.options.preview.unwrap_or(Path::new(FOLDER));
        let fingerprint = folder::fingerprint(directory);
        let mut manifests = Vec::new();
        let mut texts = BTreeMap::new();
        for (file, content) in self.read_files(directory).await? {
            texts.insert(
                file.clone(),
                String::from_utf8_lossy(content.as_deref().unwrap_or_default()).into_owned(),
            );
            match content.and_then(|content| plan::parse(&file, &content)) {
                Ok(parsed) => manifests.extend(parsed),
                Err(error) => {
                    self.fail(&file, error);
                    self.unparsed.insert(file);
                }
            }
        }
        // Counted first, so that the objects of a wrong directory do not outnumber the missing ones.
        let total = count_by_source(&self.state.objects);
        self.truncated = plan::truncated(&self.state.objects, &manifests);
        self.apply_all(manifests).await;

        ensure!(
            folder::fingerprint(directory) == fingerprint,
            "the folder changed while it was applied, so nothing was pruned yet"
        );
        texts.retain(|file, _| self.outcome.failures.iter().any(|(faulty, _)| faulty == file));
        let mut removed = plan::removed(&self.state.objects, &self.present, &texts);
        let missing = count_by_source(&removed);
        for object in &mut removed {
            if let Some(removal) = &mut object.removal {
                removal.seconds += self.options.elapsed.as_secs();
            }
            let Removal { suspicion, .. } = object.removal.get_or_insert_default();
            if suspicion.is_none() {
                let is_configured = sources::is_configured(&object.file);
                let [missing, total] = [missing, total].map(|counts| counts[usize::from(is_configured)]);
                let is_empty = !is_configured && folder::left_empty_directory(&directory.join(&object.file));
                *suspicion = safeguards::suspicion(missing, total, is_empty, self.truncated.contains_key(&object.file));
            }
        }
        self.prune(&removed).await?;
        // After pruning, because a faulty file's objects could not be confirmed.
        for (file, AppliedObject { id, .. }) in std::mem::take(&mut self.truncated) {
            self.fail(
                &file,
                anyhow!("{id}: not updated, because the file looks truncated there"),
            );
        }
        Ok(())
    }

    async fn apply_all(&mut self, mut manifests: Vec<Manifest>) {
        manifests.sort_by_key(|manifest| manifest.id.rank());
        let crds = manifests.iter().filter(|manifest| manifest.id.kind == plan::CRD);
        let defined_kinds = Vec::from_iter(crds.map(|crd| crd.object["spec"]["names"]["kind"].clone()));
        // Duplicates show only once discovery has settled the namespaces, and discovery needs the earlier ranks.
        for rank in manifests.chunk_by_mut(|a, b| a.id.rank() == b.id.rank()) {
            let mut served = Vec::new();
            for manifest in rank {
                match self.wait_for_kind(manifest).await {
                    Ok(resource) => {
                        let namespace = manifest.id.namespace.take().unwrap_or_else(|| "default".to_owned());
                        manifest.id.namespace = resource.is_namespaced.then_some(namespace);
                        served.push((&*manifest, resource));
                    }
                    Err(_) if self.options.preview.is_some() && defined_kinds.contains(&manifest.object["kind"]) => {
                        output::line(format_args!(
                            "{} would be applied after its CustomResourceDefinition",
                            manifest.id
                        ));
                    }
                    Err(error) => self.fail(&manifest.file, error.context(manifest.id.clone())),
                }
            }
            let mut definitions: BTreeMap<&ObjectId, Vec<&Manifest>> = BTreeMap::new();
            for (manifest, _) in &served {
                definitions.entry(&manifest.id).or_default().push(manifest);
            }
            for (manifest, resource) in &served {
                if let Err(error) = self
                    .apply_if_chosen(manifest, resource, &definitions[&manifest.id])
                    .await
                {
                    self.fail(&manifest.file, error.context(manifest.id.clone()));
                }
            }
        }
    }

    async fn apply_if_chosen(
        &mut self,
        manifest: &Manifest,
        resource: &ServedResource,
        definitions: &[&Manifest],
    ) -> Result<()> {
        self.present.insert(manifest.id.clone());
        let mut owner = None;
        if let Some(tracked) = self.state.objects.iter_mut().find(|tracked| tracked.id == manifest.id) {
            tracked.removal = None;
            owner = Some(tracked.file.as_str());
        }
        // The configuration takes precedence, so that all nodes choose alike.
        let configured = definitions
            .iter()
            .map(|other| other.file.as_str())
            .find(|file| sources::is_configured(file));
        let owner = configured.or(owner);
        let faulty_owner = owner.filter(|file| self.unparsed.contains(*file));
        let chosen = plan::choose(definitions, owner, faulty_owner.is_some()).with_context(|| {
            let files = Vec::from_iter(definitions.iter().map(|other| other.file.as_str()).chain(faulty_owner));
            format!(
                "not applied, because it is defined in {}; keep one",
                files.join(" and ")
            )
        })?;
        // Such a copy exists while an add-on moves between the folder and the configuration.
        if configured.is_some() && !sources::is_configured(&manifest.file) && chosen.object == manifest.object {
            return Ok(());
        }
        ensure!(std::ptr::eq(chosen, manifest), "already defined in {}", chosen.file);
        if self
            .truncated
            .get(&manifest.file)
            .is_some_and(|cut| cut.position == manifest.position)
        {
            return Ok(());
        }
        let is_in_folder = definitions.iter().any(|other| !sources::is_configured(&other.file));
        self.apply(manifest, resource, is_in_folder).await
    }

    async fn apply(&mut self, manifest: &Manifest, resource: &ServedResource, is_in_folder: bool) -> Result<()> {
        let id = &manifest.id;
        let mut object = manifest.object.clone();
        let path = resource.path(id);
        let live = self.client.get(&path).await?;
        let mut nodes = plan::source_nodes(&live);
        let source = sources::of_file(&manifest.file, &self.node);
        nodes.retain(|node| *node != self.node && *node != CONFIGURATION);
        if source != CONFIGURATION
            && let Some(others) = self.other_source_nodes(&live, source).await?
        {
            let versions = sources::compare(&live, &manifest.object, source, &others);
            for node in versions.differing {
                self.state.conflicts.push(format!(
                    "{}: {id} differs on {node}; make the files identical, or move them to the cluster configuration",
                    manifest.file
                ));
            }
            if versions.is_settled {
                return if self.options.preview.is_some() {
                    Ok(())
                } else {
                    self.state.track(manifest.into())
                };
            }
            object["metadata"]["annotations"][DIGESTS_ANNOTATION] = versions.annotation.into();
        }
        nodes.insert(source);
        nodes.extend(is_in_folder.then_some(self.node.as_str()));
        object["metadata"]["annotations"][NODES_ANNOTATION] = Vec::from_iter(nodes).join(",").into();
        if let Some(metadata) = object["metadata"].as_object_mut() {
            // The path has the namespace. The others are left over from `kubectl get -o yaml`.
            for key in ["namespace", "uid", "resourceVersion", "managedFields"] {
                metadata.remove(key);
            }
        }
        if self.options.preview.is_some() {
            return self.preview(id, &path, &live, &object).await;
        }
        self.state.track(AppliedObject::from(manifest))?;
        let applied = self.client.apply(&path, &object, false).await?;
        // Reported, so that the next attempt comes soon.
        ensure!(
            applied["metadata"]["deletionTimestamp"].is_null(),
            "is being deleted, and will be created again"
        );
        if applied["metadata"]["resourceVersion"] != live["metadata"]["resourceVersion"] {
            output::line(format_args!(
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

    async fn preview(&self, id: &ObjectId, path: &str, live: &Value, object: &Value) -> Result<()> {
        let is_own_namespace =
            |other: &ObjectId| other.kind == "Namespace" && Some(&other.name) == id.namespace.as_ref();
        let applied = match self.client.apply(path, object, true).await {
            // A dry run has not created its Namespace.
            Err(error) if is_not_found(&error) && self.present.iter().any(is_own_namespace) => Value::Null,
            applied => applied?,
        };
        let fields = plan::changed_fields("", live, &applied);
        if live.is_null() {
            output::line(format_args!("{id} would be created"));
        } else if !fields.is_empty() {
            output::line(format_args!("{id} would change in {}", fields.join(", ")));
        }
        Ok(())
    }
}

/// The objects of the folder and those of the configuration, so that neither hides the loss of the other.
fn count_by_source(objects: &[AppliedObject]) -> [usize; 2] {
    let configured = objects
        .iter()
        .filter(|object| sources::is_configured(&object.file))
        .count();
    [objects.len() - configured, configured]
}
