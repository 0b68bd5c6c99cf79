//! Deployment controller: rolls out pod templates through ReplicaSets.
//!
//! [`plan`] computes one step; this module reads the caches, applies the step and records events. ReplicaSet names
//! derive from the template, so a create repeated because of a stale cache is a conflict that
//! [`DeploymentController::create`] recognizes as its own.

pub(crate) mod plan;
mod revision;
mod status;
#[cfg(test)]
mod testing;

pub use revision::template_hash;

use std::sync::Arc;
use std::time::Duration;

use api::apps::v1::{Deployment, DeploymentStatus, ReplicaSet};
use api::labels::Selector;
use api::{Object, ObjectKey, Resource};
use client::{Cache, Client, DeleteParams, Event, EventRecorder, EventType};
use controller::{Action, Error, Expectations, Queue};
use jiff::Timestamp;

use self::plan::{DeploymentChange, DeploymentState, plan, size};
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::ownership::wake_owners;
use kube_controller_manager_shared::setup::{ControllerSetup, LazyCache, OWNER, enqueue};
use kube_controller_manager_shared::{ownership, pods, semantic};

/// Requeue delay while the cache does not reflect this controller's ReplicaSet writes.
const CACHE_LAG_RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub fn start(setup: &mut ControllerSetup, workers: usize) {
    let queue = setup.queue("deployment");
    setup.informers.deployments.on_event(enqueue(&queue));
    let handler_queue = queue.clone();
    let deployments = setup.informers.deployments.lazy_cache();
    setup
        .informers
        .replica_sets
        .on_event(move |event| wake_owners(event, &deployments, |key| handler_queue.add(key)));
    let handler_queue = queue.clone();
    let sets = setup.informers.replica_sets.lazy_cache();
    setup
        .informers
        .pods
        .on_event(move |event| enqueue_on_pod_termination(event, &sets, &handler_queue));
    let client = setup.client.clone();
    let events = setup.events("deployment-controller");
    setup.run("deployment", queue, workers, move |caches| {
        let deployments = Arc::new(DeploymentController {
            client,
            events,
            deployments: caches.deployments,
            replica_sets: caches.replica_sets,
            pods: caches.pods,
            writes: Expectations::new(),
        });
        move |key| {
            let deployments = deployments.clone();
            async move { deployments.reconcile(key).await }
        }
    });
}

fn selector(deployment: &Deployment) -> Option<Selector> {
    Selector::from_label_selector(&deployment.spec.selector)
        .ok()
        .filter(|selector| !selector.is_empty())
}

/// The name of the ReplicaSet to create, if it already exists with a template that admission changed.
fn mutated_set<'a>(observed: &DeploymentState, changes: &'a [DeploymentChange]) -> Option<&'a str> {
    let name = changes.iter().find_map(|change| match change {
        DeploymentChange::Create(set) => Some(set.name()),
        _ => None,
    })?;
    let exists = observed.replica_sets.iter().any(|set| set.name() == name);
    (exists && status::is_template_mutated(observed.deployment.status.as_ref()?, name)).then_some(name)
}

/// A Recreate rollout continues once the old pods have terminated, which only pod events show.
fn enqueue_on_pod_termination(event: &Event<CachedPod>, sets: &LazyCache<ReplicaSet>, queue: &Queue<ObjectKey>) {
    let pod = event.object();
    if !matches!(event, Event::Deleted(_)) && !pods::is_terminated(pod) {
        return;
    }
    let Some(reference) = pod.controller().filter(|reference| reference.kind == ReplicaSet::KIND) else {
        return;
    };
    let Some(set) = sets.get(&ObjectKey::new(pod.namespace(), &*reference.name)) else {
        return;
    };
    if let Some(owner) = set.controller().filter(|owner| owner.kind == Deployment::KIND) {
        queue.add(ObjectKey::new(set.namespace(), &*owner.name));
    }
}

struct DeploymentController {
    client: Client,
    events: EventRecorder,
    deployments: Cache<Deployment>,
    replica_sets: Cache<ReplicaSet>,
    pods: Cache<CachedPod>,
    /// Pending ReplicaSet writes. Scaling decisions need the current size of all of them.
    writes: Expectations<ObjectKey>,
}

impl DeploymentController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(deployment) = self.deployments.get(&key) else {
            self.writes.forget(&key);
            return Ok(Action::Done);
        };
        let revision = self.replica_sets.revision();
        if !self.writes.visible(&key, revision, std::iter::empty()) {
            return Ok(Action::RequeueAfter(CACHE_LAG_RETRY_INTERVAL));
        }
        let Some(selector) = selector(&deployment) else {
            let message = "This deployment is selecting all pods. A non-empty selector is required.";
            self.events
                .event(&*deployment, EventType::Warning, "SelectingAll", message);
            return Ok(Action::Done);
        };
        let observed = self.observe(deployment, &selector).await?;
        let changes = plan(&observed, Timestamp::now());
        if let Some(name) = mutated_set(&observed, &changes) {
            let status = status::stopped(&observed.deployment, &observed.replica_sets, name, Timestamp::now());
            self.write_status(&observed.deployment, status).await?;
            return Ok(Action::Done);
        }
        self.apply(&observed.deployment, changes).await
    }

    async fn observe(&self, deployment: Arc<Deployment>, selector: &Selector) -> Result<DeploymentState, Error> {
        let mut candidates = self.replica_sets.by_index(OWNER, deployment.uid());
        candidates.extend(
            self.replica_sets
                .by_index(OWNER, &ownership::orphan_index_key(deployment.namespace())),
        );
        let matches = |set: &ReplicaSet| selector.matches(set.labels());
        let claims = ownership::claim(&*deployment, matches, candidates);
        let replica_sets = ownership::apply(&self.client, &*deployment, claims).await?;
        let new = revision::find_new(&deployment, &replica_sets);
        let old = replica_sets
            .iter()
            .filter(|set| new.as_ref().is_none_or(|new| new.uid() != set.uid()));
        let mut pods = old.flat_map(|set| self.pods.by_index(OWNER, set.uid()));
        let old_pods_running = pods.any(|pod| !pods::is_terminated(&pod));
        Ok(DeploymentState {
            deployment,
            replica_sets,
            old_pods_running,
        })
    }

    async fn apply(&self, deployment: &Arc<Deployment>, changes: Vec<DeploymentChange>) -> Result<Action, Error> {
        let mut deployment = deployment.clone();
        let mut action = Action::Done;
        let sets = self.client.api::<ReplicaSet>();
        for change in changes {
            match change {
                DeploymentChange::Number(revision) => {
                    deployment = Arc::new(self.set_revision(&deployment, revision).await?)
                }
                DeploymentChange::Create(set) => {
                    let created = self.create(&deployment, &set).await?;
                    if created.is_some_and(|set| revision::find_new(&deployment, &[Arc::new(set)]).is_none()) {
                        self.stop_rollout(&deployment, set.name()).await?;
                        return Ok(Action::Done);
                    }
                }
                DeploymentChange::Update(set) => {
                    let operation = format!("write ReplicaSet {}", set.key());
                    let written = sets.update(&set).await.map_err(Error::client(operation))?;
                    self.writes.created(deployment.key(), written.resource_version());
                }
                DeploymentChange::Scale { from, set } => {
                    let operation = format!("scale ReplicaSet {}", set.key());
                    let written = sets.update(&set).await.map_err(Error::client(operation))?;
                    self.writes.created(deployment.key(), written.resource_version());
                    self.record_scaling_event(&deployment, &set, from);
                }
                DeploymentChange::Delete(set) => {
                    // A rollback may have scaled it up again.
                    let only = DeleteParams::unchanged(&*set);
                    match sets.delete(set.namespace(), set.name(), &only).await {
                        Err(error) if !error.is_not_found() => {
                            return Err(Error::client(format!("delete ReplicaSet {}", set.key()))(error));
                        }
                        _ => {}
                    }
                }
                DeploymentChange::Status(status) => self.write_status(&deployment, *status).await?,
                DeploymentChange::RequeueAfter(after) => action = Action::RequeueAfter(after),
            }
        }
        Ok(action)
    }

    async fn set_revision(&self, deployment: &Deployment, revision: i64) -> Result<Deployment, Error> {
        let mut numbered = deployment.clone();
        let annotations = numbered.metadata.annotations.get_or_insert_default();
        annotations.insert(revision::REVISION.into(), revision.to_string());
        // Written through the status subresource: any other annotation change bumps the generation and would look like
        // a user edit.
        let written = self.client.api::<Deployment>().update_status(&numbered).await;
        written.map_err(Error::client(format!(
            "set the revision of Deployment {}",
            deployment.key()
        )))
    }

    /// Otherwise the mutated ReplicaSet, and each one after it, would be treated as a hash collision.
    async fn stop_rollout(&self, deployment: &Deployment, name: &str) -> Result<(), Error> {
        let message = status::mutated_template_message(name);
        self.events
            .event(deployment, EventType::Warning, status::TEMPLATE_MUTATED, message);
        let mut status = deployment.status.clone().unwrap_or_default();
        status::set_mutated_template_condition(&mut status, name, Timestamp::now());
        self.write_status(deployment, status).await
    }

    /// Returns the ReplicaSet as stored, if this call created it.
    async fn create(&self, deployment: &Deployment, set: &ReplicaSet) -> Result<Option<ReplicaSet>, Error> {
        let sets = self.client.api::<ReplicaSet>();
        match sets.create(set).await {
            Ok(created) => {
                self.writes.created(deployment.key(), created.resource_version());
                if size(set) > 0 {
                    self.record_scaling_event(deployment, set, 0);
                }
                Ok(Some(created))
            }
            Err(error) if error.is_already_exists() => self.resolve_collision(deployment, set).await.map(|()| None),
            // Nothing can be created in a terminating namespace.
            Err(error) if error.is_namespace_terminating() => Ok(None),
            Err(error) => {
                let message = format!("Failed to create new replica set \"{}\": {error}", set.name());
                self.events
                    .event(deployment, EventType::Warning, "ReplicaSetCreateError", message);
                let mut status = deployment.status.clone().unwrap_or_default();
                status::set_create_failure_condition(
                    deployment,
                    &mut status,
                    set.name(),
                    &error.to_string(),
                    Timestamp::now(),
                );
                self.write_status(deployment, status).await?;
                Err(Error::client(format!("create ReplicaSet {}", set.key()))(error))
            }
        }
    }

    /// An existing name is either this controller's own earlier create, which the cache will show, or another template
    /// with the same hash. In that case, bumping the collision count changes the hash.
    async fn resolve_collision(&self, deployment: &Deployment, set: &ReplicaSet) -> Result<(), Error> {
        let operation = || format!("read ReplicaSet {}", set.key());
        let existing = self
            .client
            .api::<ReplicaSet>()
            .get(set.namespace(), set.name())
            .await
            .map_err(Error::client(operation()))?;
        let owned = existing.controller().is_some_and(|owner| owner.uid == deployment.uid());
        if owned && revision::find_new(deployment, &[Arc::new(existing)]).is_some() {
            return Ok(());
        }
        let mut status = deployment.status.clone().unwrap_or_default();
        status.collision_count = Some(status.collision_count.unwrap_or(0) + 1);
        self.write_status(deployment, status).await?;
        Err(Error::Object(format!(
            "name {} is taken by another ReplicaSet, trying the next hash",
            set.key()
        )))
    }

    async fn write_status(&self, deployment: &Deployment, status: DeploymentStatus) -> Result<(), Error> {
        let written = Deployment {
            status: Some(status),
            ..deployment.clone()
        };
        if semantic::equal(deployment, &written) {
            return Ok(());
        }
        let operation = format!("write the status of Deployment {}", deployment.key());
        self.client
            .api::<Deployment>()
            .update_status(&written)
            .await
            .map_err(Error::client(operation))?;
        Ok(())
    }

    fn record_scaling_event(&self, deployment: &Deployment, set: &ReplicaSet, from: i32) {
        let direction = match size(set) {
            to if to == from => return,
            to if to > from => "up",
            _ => "down",
        };
        let message = format!(
            "Scaled {direction} replica set {} from {from} to {}",
            set.name(),
            size(set)
        );
        self.events
            .event(deployment, EventType::Normal, "ScalingReplicaSet", message);
    }
}
