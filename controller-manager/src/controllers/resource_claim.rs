//! ResourceClaim controller: creates a claim for each pod that names a template, and releases claims that no pod uses
//! any more.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::core::v1::{Pod, PodResourceClaim};
use api::meta::ObjectMeta;
use api::resource::v1::{ResourceClaim, ResourceClaimConsumerReference, ResourceClaimStatus, ResourceClaimTemplate};
use api::{Object, ObjectKey, Resource};
use client::{Cache, Client, DeleteParams, EventRecorder, EventType, Patch};
use controller::{Action, Error, Expectations};
use placement_rules::claim::{self, FINALIZER, PodClaimRef};
use serde_json::json;

use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::pods;
use kube_controller_manager_shared::setup::{ControllerSetup, NAMESPACE, OWNER, enqueue, enqueue_owner};

/// Names the entry of the pod's `resourceClaims` that a claim was created for.
const POD_CLAIM_NAME_ANNOTATION: &str = "resource.kubernetes.io/pod-claim-name";
/// Leaves space for five random characters and a hyphen within 63.
const MAX_PREFIX_LEN: usize = 57;

/// The claims to write in one reconcile, each of which can be large.
const MAX_WRITES_PER_SYNC: usize = 8;
/// A batch also ends at this encoded size. Decoded, it takes up to ten times as much.
const MAX_BYTES_PER_SYNC: usize = 1 << 20;

/// The work remaining for a pod.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct PodClaimsPlan {
    /// Claims to create, each with its entry name.
    pub missing: Vec<(String, ResourceClaim)>,
    /// Claims that exist but are not in the pod's status yet.
    pub found: BTreeMap<String, String>,
    /// Claims to reserve for a pod that bypassed the scheduler.
    pub unreserved: Vec<ResourceClaim>,
}

/// `own` are the claims created for the pod.
///
/// # Errors
/// The entry that cannot be satisfied, and why.
pub(crate) fn plan_pod(
    pod: &CachedPod,
    own: &[Arc<ResourceClaim>],
    claim: impl Fn(&str) -> Option<Arc<ResourceClaim>>,
    template: impl Fn(&str) -> Option<Arc<ResourceClaimTemplate>>,
) -> Result<PodClaimsPlan, String> {
    let mut plan = PodClaimsPlan::default();
    if pod.is_deleting() {
        return Ok(plan);
    }
    let whole = pod.to_pod();
    let own_by_entry: BTreeMap<&String, &Arc<ResourceClaim>> = own
        .iter()
        .rev()
        .filter_map(|claim| Some((claim.annotations().get(POD_CLAIM_NAME_ANNOTATION)?, claim)))
        .collect();
    let mut planned_bytes = 0;
    for (entry, named) in claim::resolved(&whole) {
        if plan.missing.len() + plan.unreserved.len() == MAX_WRITES_PER_SYNC || planned_bytes >= MAX_BYTES_PER_SYNC {
            break;
        }
        let existing = named.name().and_then(&claim);
        let is_usable = |existing: &ResourceClaim| {
            !matches!(named, PodClaimRef::Generated(_)) || claim::is_generated_for(existing, pod.uid())
        };
        match (&named, existing.filter(|existing| is_usable(existing))) {
            (_, Some(existing)) => {
                let is_allocated = existing
                    .status
                    .as_ref()
                    .is_some_and(|status| status.allocation.is_some());
                if !pods::node(pod).is_empty()
                    && !pods::is_terminated(pod)
                    && is_allocated
                    && !claim::is_reserved_for(&existing, pod.uid())
                    && !plan.unreserved.iter().any(|planned| planned.name() == existing.name())
                {
                    planned_bytes += existing.encode().len();
                    plan.unreserved.push(with_reservation(&existing, pod));
                }
            }
            (PodClaimRef::Generated(_) | PodClaimRef::Pending, None) if !pods::is_terminated(pod) => {
                let Some(name) = &entry.resource_claim_template_name else {
                    continue;
                };
                match own_by_entry.get(&entry.name) {
                    Some(found) => drop(plan.found.insert(entry.name.clone(), found.name().to_owned())),
                    None => {
                        let missing = || {
                            format!(
                                "PodResourceClaim {}: resource claim template {name:?} not found",
                                entry.name
                            )
                        };
                        let template = template(name).ok_or_else(missing)?;
                        planned_bytes += template.encode().len();
                        plan.missing
                            .push((entry.name.clone(), claim_from_template(pod, entry, &template)));
                    }
                }
            }
            _ => {}
        }
    }
    Ok(plan)
}

fn claim_from_template(pod: &CachedPod, entry: &PodResourceClaim, template: &ResourceClaimTemplate) -> ResourceClaim {
    let wanted = template.spec.clone().unwrap_or_default();
    let metadata = wanted.metadata.unwrap_or_default();
    let mut annotations = metadata.annotations.unwrap_or_default();
    annotations.insert(POD_CLAIM_NAME_ANNOTATION.to_owned(), entry.name.clone());
    ResourceClaim {
        metadata: ObjectMeta {
            generate_name: Some(prefix(pod.name(), &entry.name)),
            namespace: Some(pod.namespace().to_owned()),
            labels: metadata.labels,
            annotations: Some(annotations),
            owner_references: Some(vec![pod.owner_reference(true)]),
            ..Default::default()
        },
        spec: wanted.spec,
        status: None,
    }
}

/// The `generateName` of a pod's claim. If too long, both parts are truncated proportionally.
fn prefix(pod: &str, entry: &str) -> String {
    let whole = format!("{pod}-{entry}-");
    if whole.len() <= MAX_PREFIX_LEN {
        return whole;
    }
    let cut = |part: &str| part[..part.len() * MAX_PREFIX_LEN / whole.len()].to_owned();
    format!("{}-{}", cut(pod), cut(entry))
}

fn with_reservation(claim: &ResourceClaim, pod: &CachedPod) -> ResourceClaim {
    let mut claim = claim.clone();
    let consumers = &mut claim.status.get_or_insert_default().reserved_for;
    consumers.get_or_insert_default().push(ResourceClaimConsumerReference {
        resource: "pods".to_owned(),
        name: pod.name().to_owned(),
        uid: pod.uid().to_owned(),
        api_group: None,
    });
    claim
}

#[derive(Debug, PartialEq)]
pub(crate) enum ResourceClaimChange {
    /// Some consumers are gone: write this status. Without an allocation, the finalizer is removed too.
    Status(Box<ResourceClaimStatus>),
    /// It is being deleted and unused: remove the finalizer.
    Release,
    /// The pod that it was created for no longer needs it.
    Delete,
}

/// The state of a pod that uses a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConsumerState {
    /// It is running or may still run.
    Alive,
    /// It has terminated or is gone.
    Done,
}

/// The next change for a claim, if any. Further ones follow in later reconciles.
pub(crate) fn plan_claim(
    claim: &ResourceClaim,
    user: impl Fn(&ResourceClaimConsumerReference) -> ConsumerState,
    owner: Option<ConsumerState>,
) -> Option<ResourceClaimChange> {
    let status = claim.status.clone().unwrap_or_default();
    let consumers = status.reserved_for.clone().unwrap_or_default();
    let alive: Vec<_> = consumers
        .iter()
        .filter(|one| user(one) == ConsumerState::Alive)
        .cloned()
        .collect();
    let is_kept = claim
        .metadata
        .finalizers
        .iter()
        .flatten()
        .any(|finalizer| finalizer == FINALIZER);
    let unused = alive.is_empty();
    if alive.len() < consumers.len() || (unused && is_kept && claim.is_deleting() && status.allocation.is_some()) {
        // Deallocate with the last consumer, so that the next one can get devices on any node.
        let left = ResourceClaimStatus {
            allocation: status.allocation.filter(|_| !(unused && is_kept)),
            devices: status.devices.filter(|_| !(unused && is_kept)),
            reserved_for: Some(alive).filter(|alive| !alive.is_empty()),
        };
        return Some(ResourceClaimChange::Status(Box::new(left)));
    }
    // On a claim that is not being deleted, the finalizer may be the scheduler's, which adds it before allocating.
    if unused && is_kept && claim.is_deleting() {
        return Some(ResourceClaimChange::Release);
    }
    (unused && owner == Some(ConsumerState::Done) && !claim.is_deleting()).then_some(ResourceClaimChange::Delete)
}

pub(crate) fn start(setup: &mut ControllerSetup) {
    start_pods(setup);
    start_claims(setup);
}

fn start_pods(setup: &mut ControllerSetup) {
    let queue = setup.queue("resource_claim_pods");
    let handler_queue = queue.clone();
    setup.informers.pods.on_event(move |event| {
        let pod = event.object();
        if pod.claims_devices {
            handler_queue.add(pod.key());
        }
    });
    let owners = enqueue_owner::<ResourceClaim, Pod>(&queue);
    setup.informers.resource_claims.on_event(owners);
    // A template may be created after its pods.
    let handler_queue = queue.clone();
    let pods = setup.informers.pods.lazy_cache();
    setup.informers.resource_claim_templates.on_event(move |event| {
        let template = event.object();
        let waits = |pod: &Arc<CachedPod>| {
            let whole = pod.to_pod();
            let mut entries = claim::entries(&whole);
            entries.any(|entry| entry.resource_claim_template_name.as_deref() == Some(template.name()))
        };
        let pods = pods.by_index(NAMESPACE, template.namespace());
        pods.iter()
            .filter(|pod| pod.claims_devices && waits(pod))
            .for_each(|pod| handler_queue.add(pod.key()));
    });
    let client = setup.client.clone();
    let events = setup.events("resource_claim");
    setup.run("resource_claim_pods", queue, 2, move |caches| {
        let controller = Arc::new(PodClaimController {
            client,
            events,
            pods: caches.pods,
            claims: caches.resource_claims,
            templates: caches.resource_claim_templates,
            writes: Expectations::new(),
        });
        move |key| {
            let controller = controller.clone();
            async move { controller.reconcile(key).await }
        }
    });
}

struct PodClaimController {
    client: Client,
    events: EventRecorder,
    pods: Cache<CachedPod>,
    claims: Cache<ResourceClaim>,
    templates: Cache<ResourceClaimTemplate>,
    writes: Expectations<ObjectKey>,
}

impl PodClaimController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let revision = self.claims.revision();
        let Some(pod) = self.pods.get(&key) else {
            self.writes.forget(&key);
            return Ok(Action::Done);
        };
        // A just-created claim is not cached yet; its event requeues this key.
        if !self.writes.visible(&key, revision, std::iter::empty()) {
            return Ok(Action::Done);
        }
        let at = |name: &str| ObjectKey::new(key.namespace.as_str(), name);
        let own = self.claims.by_index(OWNER, pod.uid());
        let plan = plan_pod(
            &pod,
            &own,
            |name| self.claims.get(&at(name)),
            |name| self.templates.get(&at(name)),
        );
        let plan = match plan {
            Ok(plan) => plan,
            Err(why) => {
                self.events
                    .event(&*pod, EventType::Warning, "FailedResourceClaimCreation", why);
                return Ok(Action::Done);
            }
        };
        let api = self.client.api::<ResourceClaim>();
        let is_partial = plan.missing.len() + plan.unreserved.len() == MAX_WRITES_PER_SYNC;
        let mut found = plan.found;
        for (entry, claim) in plan.missing {
            let created = match api.create(&claim).await {
                Ok(claim) => claim,
                Err(error) if error.is_namespace_terminating() => return Ok(Action::Done),
                Err(error) => {
                    let why = format!("PodResourceClaim {entry}: create ResourceClaim : {error}");
                    self.events
                        .event(&*pod, EventType::Warning, "FailedResourceClaimCreation", why);
                    return Err(Error::client(format!("create a ResourceClaim for pod {key}"))(error));
                }
            };
            self.writes.created(key.clone(), created.resource_version());
            found.insert(entry, created.name().to_owned());
        }
        if !found.is_empty() {
            let statuses = found
                .iter()
                .map(|(entry, claim)| json!({"name": entry, "resourceClaimName": claim}));
            let patch = Patch::Strategic(json!({
                "metadata": {"uid": pod.uid()}, "status": {"resourceClaimStatuses": statuses.collect::<Vec<_>>()},
            }));
            let patched = self
                .client
                .api::<Pod>()
                .patch(&key.namespace, &key.name, "status", &patch)
                .await;
            if let Err(error) = patched
                && !error.is_not_found()
                && !error.is_conflict()
            {
                return Err(Error::client(format!(
                    "record the ResourceClaims in the status of pod {key}"
                ))(error));
            }
        }
        for claim in plan.unreserved {
            let operation = format!("reserve ResourceClaim {} for pod {key}", claim.key());
            api.update_status(&claim).await.map_err(Error::client(operation))?;
        }
        if is_partial {
            return Ok(Action::RequeueAfter(std::time::Duration::from_millis(100)));
        }
        Ok(Action::Done)
    }
}

fn start_claims(setup: &mut ControllerSetup) {
    let queue = setup.queue("resource_claim");
    setup.informers.resource_claims.on_event(enqueue(&queue));
    let handler_queue = queue.clone();
    let claims = setup.informers.resource_claims.lazy_cache();
    setup.informers.pods.on_event(move |event| {
        let pod = event.object();
        if !matches!(event, client::Event::Deleted(_)) && !is_done(pod) {
            return;
        }
        // The status of a pod that was deleted during binding may not name all its claims.
        claims
            .by_index(OWNER, pod.uid())
            .iter()
            .for_each(|claim| handler_queue.add_urgent(claim.key()));
        if pod.claims_devices {
            for name in claim::names(&pod.to_pod()) {
                handler_queue.add_urgent(ObjectKey::new(pod.namespace(), name));
            }
        }
    });
    let client = setup.client.clone();
    setup.run("resource_claim", queue, 2, move |caches| {
        let volume_manager = Arc::new(ResourceClaimController {
            client,
            pods: caches.pods,
            claims: caches.resource_claims,
        });
        move |key| {
            let volume_manager = volume_manager.clone();
            async move { volume_manager.reconcile(key).await }
        }
    });
}

fn without_finalizer(claim: &ResourceClaim) -> ResourceClaim {
    let mut claim = claim.clone();
    let finalizers = claim.metadata.finalizers.iter_mut();
    finalizers.for_each(|all| all.retain(|one| one != FINALIZER));
    claim
}

/// Whether the pod has no running containers and will never start any.
fn is_done(pod: &CachedPod) -> bool {
    pods::is_terminated(pod) || (pod.is_deleting() && pods::node(pod).is_empty())
}

struct ResourceClaimController {
    client: Client,
    pods: Cache<CachedPod>,
    claims: Cache<ResourceClaim>,
}

impl ResourceClaimController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(claim) = self.claims.get(&key) else {
            return Ok(Action::Done);
        };
        let mut users = BTreeMap::new();
        let consumers = claim
            .status
            .iter()
            .flat_map(|status| status.reserved_for.iter().flatten());
        for consumer in consumers {
            users.insert(
                consumer.uid.clone(),
                self.consumer_state(&key.namespace, consumer).await?,
            );
        }
        // A deleted owner is left to the garbage collector; a terminated one may exist for a long time.
        let owner = claim
            .controller()
            .filter(|owner| owner.kind == Pod::KIND)
            .and_then(|owner| {
                let pod = self
                    .pods
                    .get(&ObjectKey::new(key.namespace.as_str(), owner.name.as_str()))?;
                Some(if pod.uid() != owner.uid || is_done(&pod) {
                    ConsumerState::Done
                } else {
                    ConsumerState::Alive
                })
            });
        let change = plan_claim(
            &claim,
            |one| users.get(&one.uid).copied().unwrap_or(ConsumerState::Alive),
            owner,
        );
        let api = self.client.api::<ResourceClaim>();
        let operation = || Error::client(format!("release ResourceClaim {key}"));
        match change {
            None => {}
            Some(ResourceClaimChange::Status(status)) => {
                let mut claim = ResourceClaim::clone(&claim);
                claim.status = Some(*status);
                let claim = api.update_status(&claim).await.map_err(operation())?;
                if claim.status.as_ref().is_none_or(|status| status.allocation.is_none()) {
                    api.update(&without_finalizer(&claim)).await.map_err(operation())?;
                }
            }
            Some(ResourceClaimChange::Release) => {
                drop(api.update(&without_finalizer(&claim)).await.map_err(operation())?)
            }
            Some(ResourceClaimChange::Delete) => {
                let params = DeleteParams::default().uid(claim.uid());
                match api.delete(&key.namespace, &key.name, &params).await {
                    Err(error) if !error.is_not_found() => return Err(operation()(error)),
                    _ => {}
                }
            }
        }
        Ok(Action::Done)
    }

    async fn consumer_state(
        &self,
        namespace: &str,
        consumer: &ResourceClaimConsumerReference,
    ) -> Result<ConsumerState, Error> {
        let is_pod = consumer.resource == "pods" && consumer.api_group.as_deref().unwrap_or_default().is_empty();
        if !is_pod {
            return Ok(ConsumerState::Alive);
        }
        let key = ObjectKey::new(namespace, consumer.name.as_str());
        if let Some(pod) = self.pods.get(&key).filter(|pod| pod.uid() == consumer.uid) {
            return Ok(if is_done(&pod) {
                ConsumerState::Done
            } else {
                ConsumerState::Alive
            });
        }
        // The cache may be stale, with an earlier pod of this name or none, while the scheduler is binding the pod.
        match self.client.api::<Pod>().get(namespace, &consumer.name).await {
            Ok(pod) if pod.uid() == consumer.uid => Ok(ConsumerState::Alive),
            Ok(_) => Ok(ConsumerState::Done),
            Err(error) if error.is_not_found() => Ok(ConsumerState::Done),
            Err(error) => Err(Error::client(format!("look for pod {key}"))(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use api::resource::v1::AllocationResult;

    use super::*;
    use kube_controller_manager_shared::testing::{cached, pod};

    fn pod_with(entries: serde_json::Value, statuses: serde_json::Value) -> Pod {
        let mut pod = pod("web", "Pending");
        pod.spec.get_or_insert_default().resource_claims = serde_json::from_value(entries).unwrap();
        pod.status.get_or_insert_default().resource_claim_statuses = serde_json::from_value(statuses).unwrap();
        pod
    }

    #[test]
    fn claim_is_created_once_from_template() {
        let template: ResourceClaimTemplate = serde_json::from_value(json!({
            "metadata": {"name": "gpu"},
            "spec": {"metadata": {"labels": {"a": "b"}}, "spec": {"devices": {"requests": [{"name": "one"}]}}},
        }))
        .unwrap();
        let template = Arc::new(template);
        let pod = pod_with(json!([{"name": "gpu", "resourceClaimTemplateName": "gpu"}]), json!([]));
        let plan = plan_pod(&cached(&pod), &[], |_| None, |_| Some(template.clone())).unwrap();
        let [(entry, claim)] = &plan.missing[..] else {
            panic!("{plan:?}")
        };
        assert_eq!(
            (entry.as_str(), claim.metadata.generate_name.as_deref()),
            ("gpu", Some("web-gpu-"))
        );
        assert_eq!(claim.labels()["a"], "b");
        assert!(claim::is_generated_for(claim, pod.uid()));

        let mut claim = claim.clone();
        claim.metadata.name = Some("web-gpu-x".into());
        let claim = Arc::new(claim);
        let plan = plan_pod(&cached(&pod), std::slice::from_ref(&claim), |_| None, |_| None).unwrap();
        assert_eq!(plan.found, BTreeMap::from([("gpu".to_owned(), "web-gpu-x".to_owned())]));

        let with_status = pod_with(
            json!([{"name": "gpu", "resourceClaimTemplateName": "gpu"}]),
            json!([{"name": "gpu", "resourceClaimName": "web-gpu-x"}]),
        );
        let plan = plan_pod(
            &cached(&with_status),
            std::slice::from_ref(&claim),
            |_| Some(claim.clone()),
            |_| None,
        );
        assert_eq!(plan, Ok(PodClaimsPlan::default()));
        assert_eq!(
            plan_pod(&cached(&pod), &[], |_| None, |_| None).unwrap_err(),
            "PodResourceClaim gpu: resource claim template \"gpu\" not found"
        );
    }

    #[test]
    fn long_names_keep_both_parts() {
        assert_eq!(prefix("web", "gpu"), "web-gpu-");
        let long = prefix(&"a".repeat(100), &"b".repeat(20));
        assert!(long.len() <= MAX_PREFIX_LEN && long.contains("a-b"), "{long}");
    }

    #[test]
    fn devices_are_deallocated_with_last_consumer() {
        let consumer = |uid: &str| json!({"resource": "pods", "name": uid, "uid": uid});
        let claim = |finalizers: serde_json::Value, status: serde_json::Value| -> ResourceClaim {
            serde_json::from_value(
                json!({"metadata": {"name": "c", "finalizers": finalizers}, "spec": {}, "status": status}),
            )
            .unwrap()
        };
        let user = |one: &ResourceClaimConsumerReference| {
            if one.uid == "a" {
                ConsumerState::Alive
            } else {
                ConsumerState::Done
            }
        };
        let allocated = json!({"allocation": {}, "reservedFor": [consumer("a"), consumer("b")]});
        let Some(ResourceClaimChange::Status(left)) = plan_claim(&claim(json!([FINALIZER]), allocated), user, None)
        else {
            panic!()
        };
        assert_eq!(left.allocation, Some(AllocationResult::default()));
        assert_eq!(left.reserved_for.unwrap().len(), 1);

        let allocated = json!({"allocation": {}, "reservedFor": [consumer("b")]});
        let change = plan_claim(&claim(json!([FINALIZER]), allocated), user, None);
        assert_eq!(change, Some(ResourceClaimChange::Status(Box::default())));
        // The scheduler may be about to allocate it.
        assert_eq!(plan_claim(&claim(json!([FINALIZER]), json!({})), user, None), None);
        let mut terminating = claim(json!([FINALIZER]), json!({}));
        terminating.metadata.deletion_timestamp = Some(kube_controller_manager_shared::testing::ago(1));
        assert_eq!(plan_claim(&terminating, user, None), Some(ResourceClaimChange::Release));
        assert_eq!(plan_claim(&claim(json!([]), json!({})), user, None), None);
        assert_eq!(
            plan_claim(&claim(json!([]), json!({})), user, Some(ConsumerState::Done)),
            Some(ResourceClaimChange::Delete)
        );
        // Manually allocated devices stay allocated until they have been used.
        assert_eq!(
            plan_claim(&claim(json!([FINALIZER]), json!({"allocation": {}})), user, None),
            None
        );
    }
}
