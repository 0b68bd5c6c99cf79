//! The ReplicaSet and ReplicationController controllers. The logic is in [`super::replicas`]; this module has the
//! caches, the writes and the differences between the two kinds.

use std::sync::Arc;

use api::apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetStatus};
use api::core::v1::{
    PodTemplateSpec, ReplicationController, ReplicationControllerCondition, ReplicationControllerStatus,
};
use api::labels::Selector;
use api::meta::Time;
use api::{Object, ObjectKey};
use client::{Cache, Client, Event};
use controller::{Action, Error, Queue};
use jiff::Timestamp;

use super::replicas::{ReplicaChange, ReplicaFailure, ReplicaSetView, ReplicaStatus, plan};
use crate::pod_control::{self, PodControl, into_reconcile_result};
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::ownership::wake_owners;
use kube_controller_manager_shared::selecting::Selecting;
use kube_controller_manager_shared::setup::{
    Caches, ControllerSetup, Informers, NAMESPACE, OWNER, SharedInformer, enqueue,
};
use kube_controller_manager_shared::{pods, semantic};

/// A kind that maintains a number of pods.
pub trait Replicated: Selecting + Object {
    const QUEUE: &'static str;
    /// The source component of its events.
    const COMPONENT: &'static str;

    fn informer(informers: &mut Informers) -> &mut SharedInformer<Self>;
    fn cache(caches: &Caches) -> Cache<Self>;
    /// Its input for the shared logic.
    fn view(&self) -> ReplicaSetView;
    fn has_failure(&self) -> bool;
    /// Its pod selector, unless it is invalid.
    fn selector(&self) -> Option<Selector>;
    fn template(&self) -> Option<&PodTemplateSpec>;
    fn with_status(&self, status: ReplicaStatus) -> Self;
}

const REPLICA_FAILURE: &str = "ReplicaFailure";

/// The type of a condition is optional in a ReplicaSet, and required in a ReplicationController.
fn is_failure<'a>(condition_type: impl Into<Option<&'a String>>) -> bool {
    condition_type.into().is_some_and(|name| name == REPLICA_FAILURE)
}

/// The two kinds differ in their type names and in one counter that ReplicationController lacks.
macro_rules! replicated {
    ($kind:ident, $spec:ty, $status:ident, $condition:ident, $field:ident, $queue:literal, $component:literal, $selector:expr $(, $terminating:ident)?) => {
        impl Replicated for $kind {
            const QUEUE: &'static str = $queue;
            const COMPONENT: &'static str = $component;

            fn informer(informers: &mut Informers) -> &mut SharedInformer<Self> {
                &mut informers.$field
            }

            fn cache(caches: &Caches) -> Cache<Self> {
                caches.$field.clone()
            }

            fn view(&self) -> ReplicaSetView {
                let spec = Option::<&$spec>::from(&self.spec).cloned().unwrap_or_default();
                let status = self.status.clone().unwrap_or_default();
                let failure = status
                    .conditions
                    .iter()
                    .flatten()
                    .find(|condition| is_failure(&condition.type_));
                let template = spec.template.and_then(|template| template.metadata);
                ReplicaSetView {
                    desired: spec.replicas.unwrap_or(1),
                    min_ready_seconds: spec.min_ready_seconds.unwrap_or(0),
                    template_labels: template.and_then(|meta| meta.labels).unwrap_or_default(),
                    generation: self.metadata.generation.unwrap_or(0),
                    deleting: self.is_deleting(),
                    status: ReplicaStatus {
                        replicas: status.replicas,
                        fully_labeled: status.fully_labeled_replicas.unwrap_or(0),
                        ready: status.ready_replicas.unwrap_or(0),
                        available: status.available_replicas.unwrap_or(0),
                        terminating: 0 $(+ status.$terminating.unwrap_or(0))?,
                        observed_generation: status.observed_generation.unwrap_or(0),
                        failure: failure.map(|condition| ReplicaFailure {
                            reason: condition.reason.clone().unwrap_or_default(),
                            message: condition.message.clone().unwrap_or_default(),
                            since: condition
                                .last_transition_time
                                .as_ref()
                                .map_or(Timestamp::UNIX_EPOCH, |time| time.0),
                        }),
                    },
                }
            }

            fn has_failure(&self) -> bool {
                let mut conditions = self.status.iter().flat_map(|status| status.conditions.iter().flatten());
                conditions.any(|condition| is_failure(&condition.type_))
            }

            fn selector(&self) -> Option<Selector> {
                $selector(self)
            }

            fn template(&self) -> Option<&PodTemplateSpec> {
                Option::<&$spec>::from(&self.spec)?.template.as_ref()
            }

            fn with_status(&self, status: ReplicaStatus) -> Self {
                let old = self.status.clone().unwrap_or_default();
                let mut conditions = old.conditions.unwrap_or_default();
                conditions.retain(|condition| !is_failure(&condition.type_));
                conditions.extend(status.failure.map(|failure| $condition {
                    type_: REPLICA_FAILURE.to_owned().into(),
                    status: "True".to_owned().into(),
                    reason: Some(failure.reason),
                    message: Some(failure.message),
                    last_transition_time: Some(Time(failure.since)),
                }));
                let written = $status {
                    replicas: status.replicas,
                    fully_labeled_replicas: Some(status.fully_labeled),
                    ready_replicas: Some(status.ready),
                    available_replicas: Some(status.available),
                    observed_generation: Some(status.observed_generation),
                    conditions: Some(conditions).filter(|conditions| !conditions.is_empty()),
                    $($terminating: Some(status.terminating),)?
                };
                Self {
                    status: Some(written),
                    ..self.clone()
                }
            }
        }
    };
}

replicated!(
    ReplicaSet,
    api::apps::v1::ReplicaSetSpec,
    ReplicaSetStatus,
    ReplicaSetCondition,
    replica_sets,
    "replicaset",
    "replicaset-controller",
    |set: &ReplicaSet| Selector::from_label_selector(&set.spec.selector).ok(),
    terminating_replicas
);
replicated!(
    ReplicationController,
    api::core::v1::ReplicationControllerSpec,
    ReplicationControllerStatus,
    ReplicationControllerCondition,
    replication_controllers,
    "replicationmanager",
    "replication-controller",
    |rc: &ReplicationController| {
        let labels = rc
            .spec
            .as_ref()?
            .selector
            .as_ref()
            .filter(|labels| !labels.is_empty())?;
        Some(Selector::from_map(labels))
    }
);

/// Registers the controller for one of the kinds.
pub fn start<K: Replicated>(setup: &mut ControllerSetup, workers: usize) {
    let queue = setup.queue(K::QUEUE);
    K::informer(&mut setup.informers).on_event(enqueue(&queue));
    let handler_queue = queue.clone();
    let owners = K::informer(&mut setup.informers).lazy_cache();
    setup
        .informers
        .pods
        .on_event(move |event| wake_owners(event, &owners, |key| handler_queue.add(key)));
    requeue_failed_on_policy_change::<K>(&mut setup.informers, &queue);
    let client = setup.client.clone();
    let events = setup.events(K::COMPONENT);
    setup.run(K::QUEUE, queue, workers, move |caches| {
        let control = PodControl::new(client.clone(), events, caches.pods.clone());
        let objects = K::cache(&caches);
        let replicas = Arc::new(ReplicaController::<K> {
            client,
            control,
            objects,
            pods: caches.pods,
        });
        move |key| {
            let replicas = replicas.clone();
            async move { replicas.reconcile(key).await }
        }
    });
}

/// Retries rejected pods without waiting for the back-off when a ResourceQuota or the namespace's Pod Security labels
/// change.
fn requeue_failed_on_policy_change<K: Replicated>(informers: &mut Informers, queue: &Queue<ObjectKey>) {
    let queue = queue.clone();
    let objects = K::informer(informers).lazy_cache();
    let wake = move |namespace: &str| {
        let objects = objects.by_index(NAMESPACE, namespace);
        let refused = objects.iter().filter(|object| object.has_failure());
        refused.for_each(|object| queue.add(object.key()));
    };
    let by_quota = wake.clone();
    informers
        .resource_quotas
        .on_event(move |event| by_quota(event.object().namespace()));
    informers.namespaces.on_event(move |event| {
        if matches!(event, Event::Updated { old, new } if old.labels() != new.labels()) {
            wake(event.object().name());
        }
    });
}

struct ReplicaController<K> {
    client: Client,
    control: PodControl,
    objects: Cache<K>,
    pods: Cache<CachedPod>,
}

impl<K: Replicated> ReplicaController<K> {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(object) = self.objects.get(&key) else {
            self.control.forget(&key);
            return Ok(Action::Done);
        };
        let Some(selector) = object.selector() else {
            return Ok(Action::Done);
        };
        let Some(owned) = self
            .control
            .claim_pods(&*object, |pod| selector.matches(pod.labels()))
            .await?
        else {
            return Ok(Action::Done);
        };
        let siblings = self.siblings(&object);
        let related: Vec<_> = siblings
            .iter()
            .flat_map(|set| self.pods.by_index(OWNER, set.uid()))
            .collect();
        let mut changes = plan(&object.view(), &owned, &related, Timestamp::now());
        let mut none = 0;
        let missing = match changes.first_mut() {
            Some(ReplicaChange::Create(count)) => count,
            _ => &mut none,
        };
        let (allowed, wait) = self.control.creation_allowance(&*object, &owned, *missing);
        *missing = allowed;
        changes.extend(wait.map(ReplicaChange::RequeueAfter));
        self.apply(&object, changes).await
    }

    /// The object and the others with the same controller.
    fn siblings(&self, object: &Arc<K>) -> Vec<Arc<K>> {
        match object.controller() {
            Some(reference) => self.objects.by_index(OWNER, &reference.uid),
            None => vec![object.clone()],
        }
    }

    async fn apply(&self, object: &K, changes: Vec<ReplicaChange>) -> Result<Action, Error> {
        let mut wait = None;
        let mut failed = None;
        for change in changes {
            match change {
                ReplicaChange::Create(count) => {
                    failed = self.create(object, count).await.map(|error| ("FailedCreate", error));
                }
                ReplicaChange::Delete(pods) => {
                    failed = self
                        .control
                        .delete(object, &pods)
                        .await
                        .map(|error| ("FailedDelete", error));
                }
                ReplicaChange::Status(status) => {
                    let status = with_failure(status, failed.as_ref(), Timestamp::now());
                    let written = object.with_status(status);
                    if !semantic::equal(object, &written) {
                        let operation = format!("write the status of {} {}", K::KIND, object.key());
                        self.client
                            .api::<K>()
                            .update_status(&written)
                            .await
                            .map_err(Error::client(operation))?;
                    }
                }
                ReplicaChange::RequeueAfter(after) => wait = Some(after.min(wait.unwrap_or(after))),
            }
        }
        into_reconcile_result(object, failed.map(|(_, error)| error))?;
        Ok(wait.map_or(Action::Done, Action::RequeueAfter))
    }

    async fn create(&self, object: &K, count: usize) -> Option<client::Error> {
        let reference = object.owner_reference(true);
        let pod = pods::from_template(object.template()?, object.namespace(), object.name(), reference);
        let pods = pod_control::batch(std::iter::repeat_n(pod, count));
        self.control.create(object, &pods).await
    }
}

/// The status with this reconcile's failure, if any. A continuing failure keeps its time and first message: messages
/// contain generated pod names and request IDs, and writing each would trigger another reconcile.
fn with_failure(status: ReplicaStatus, failed: Option<&(&str, client::Error)>, now: Timestamp) -> ReplicaStatus {
    // A terminating namespace accepts no new pods and needs none.
    let failed = failed.filter(|(_, error)| !error.is_namespace_terminating());
    let failure = failed.map(|(reason, error)| match &status.failure {
        Some(before) if before.reason == *reason => before.clone(),
        before => ReplicaFailure {
            reason: (*reason).to_owned(),
            message: error.to_string(),
            since: before.as_ref().map_or(now, |before| before.since),
        },
    });
    ReplicaStatus { failure, ..status }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_controller_manager_shared::testing::now;

    #[test]
    fn status_round_trips_through_both_kinds() {
        let failure = ReplicaFailure {
            reason: "FailedCreate".into(),
            message: "quota".into(),
            since: now(),
        };
        let status = ReplicaStatus {
            replicas: 3,
            fully_labeled: 2,
            ready: 2,
            available: 1,
            terminating: 1,
            observed_generation: 4,
            failure: Some(failure),
        };
        let set = ReplicaSet::default().with_status(status.clone());
        assert_eq!(set.view().status, status);
        let rc = ReplicationController::default().with_status(status.clone());
        assert_eq!(
            rc.view().status,
            ReplicaStatus {
                terminating: 0,
                ..status
            }
        );
        assert_eq!(
            set.with_status(ReplicaStatus::default()).status.unwrap().conditions,
            None
        );
    }

    #[test]
    fn continuing_failure_keeps_time_and_message() {
        let error = |pod| client::Error::Transport(format!("{pod} refused"));
        let first = with_failure(ReplicaStatus::default(), Some(&("FailedCreate", error("web-a"))), now());
        let second = with_failure(first.clone(), Some(&("FailedCreate", error("web-b"))), Timestamp::now());
        assert_eq!(second.failure, first.failure);
        assert_eq!(with_failure(second, None, now()).failure, None);
    }
}
