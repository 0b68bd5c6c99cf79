//! StatefulSet controller: pods with stable names, ordinals and storage.
//!
//! Pod and PVC names derive from the ordinal, so a create repeated because of a stale cache is a harmless conflict.
//! Pods are created in order and deleted in reverse, each step waiting for the previous pods, unless the policy is
//! `Parallel`.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use api::apps::v1::{ControllerRevision, StatefulSet, StatefulSetSpec, StatefulSetStatus};
use api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod, PodTemplateSpec, Volume};
use api::labels::Selector;
use api::{Object, ObjectKey};
use client::{Cache, Client, EventRecorder, EventType};
use controller::{Action, Error};
use jiff::Timestamp;

use super::replicas::BURST;
use super::statefulset_claims::{ClaimRetentionPolicy, is_stale_claim, owners};
use crate::history::{self, REVISION_HASH};
use crate::intstr::{Rounding, scaled};
use crate::pod_control::{self, PodControl, into_reconcile_result};
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::ownership::wake_owners;
use kube_controller_manager_shared::pods::{self, PodAvailability};
use kube_controller_manager_shared::semantic;
use kube_controller_manager_shared::setup::{ControllerSetup, enqueue};

/// The label with the pod's name, for single-pod Services.
const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
/// The label with the ordinal.
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";

/// Poll interval while a pod waits for an old PVC to be deleted.
const CLAIM_POLL_INTERVAL: Duration = Duration::from_secs(1);

const MAX_CLAIM_LABELS: usize = 30_000;
const MAX_BATCH_CLAIM_BYTES: usize = 4 << 20;

pub(crate) struct StatefulSetState<'a> {
    pub set: &'a StatefulSet,
    /// Its pods, in any state.
    pub pods: &'a [Arc<CachedPod>],
    /// The revision name of the latest template.
    pub update: &'a str,
    /// The revision name of the pods below the partition.
    pub current: &'a str,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct StatefulSetPlan {
    /// The ordinals to create a pod for, and whether it uses the latest template.
    pub create: Vec<(i32, bool)>,
    pub delete: Vec<Arc<CachedPod>>,
    pub status: StatefulSetStatus,
    /// Time until a ready pod becomes available.
    pub wait: Option<Duration>,
}

/// The ordinal in a pod's name.
fn ordinal(set: &StatefulSet, pod: &CachedPod) -> Option<i32> {
    pod.name().strip_prefix(set.name())?.strip_prefix('-')?.parse().ok()
}

fn revision_of(pod: &CachedPod) -> &str {
    pod.labels().get(REVISION_HASH).map_or("", String::as_str)
}

pub(crate) fn plan(observed: &StatefulSetState<'_>, now: Timestamp) -> StatefulSetPlan {
    let spec = observed.set.spec.clone();
    let start = spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0);
    let wanted = start..start.saturating_add(spec.replicas.unwrap_or(1));
    let minimum = spec.min_ready_seconds.unwrap_or(0);
    let mut by_ordinal: BTreeMap<i32, &Arc<CachedPod>> = BTreeMap::new();
    for pod in observed.pods {
        if let Some(ordinal) = ordinal(observed.set, pod) {
            by_ordinal.insert(ordinal, pod);
        }
    }
    let mut plan = StatefulSetPlan {
        status: status(observed, &by_ordinal, &spec, now),
        ..Default::default()
    };
    if observed.set.is_deleting() {
        return plan;
    }
    for pod in by_ordinal.values() {
        if let PodAvailability::After(left) = pods::availability(pod, minimum, now) {
            plan.wait = Some(plan.wait.map_or(left, |wait| wait.min(left)));
        }
    }
    let healthy =
        |pod: &CachedPod| !pod.is_deleting() && pods::availability(pod, minimum, now) == PodAvailability::Available;
    let in_order = spec.pod_management_policy.as_deref() != Some("Parallel");
    // `replicas` can be in the billions, so only the first missing ordinals are visited.
    let missing = wanted.clone().filter(|ordinal| !by_ordinal.contains_key(ordinal));
    let mut ordinals: BTreeSet<i32> = missing.take(if in_order { 1 } else { BURST }).collect();
    ordinals.extend(by_ordinal.keys().filter(|ordinal| wanted.contains(ordinal)));
    for ordinal in ordinals {
        match by_ordinal.get(&ordinal) {
            None => plan
                .create
                .push((ordinal, is_updated_ordinal(&spec, observed, ordinal - start))),
            // The replacement has the same name, so delete this one first.
            Some(pod) if pods::is_terminated(pod) && !pod.is_deleting() => plan.delete.push((*pod).clone()),
            Some(pod) if healthy(pod) => continue,
            Some(_) => {}
        }
        if in_order {
            return plan;
        }
    }
    let surplus: Vec<_> = by_ordinal
        .iter()
        .rev()
        .filter(|(ordinal, _)| !wanted.contains(ordinal))
        .collect();
    for (index, (_, pod)) in surplus.iter().enumerate() {
        // An unhealthy pod may hold data that an earlier, also unhealthy one still needs.
        let must_wait = in_order && !healthy(pod) && surplus[index + 1..].iter().any(|(_, earlier)| !healthy(earlier));
        if !pod.is_deleting() && !must_wait {
            plan.delete.push((**pod).clone());
        }
        if in_order {
            return plan;
        }
    }
    if plan.create.is_empty() && plan.delete.is_empty() {
        plan.delete
            .extend(outdated_pods_to_delete(observed, &spec, &by_ordinal, start, healthy));
    }
    plan
}

/// Whether this ordinal's pod uses the latest template: from the partition on, and everywhere once the rollout is
/// complete.
fn is_updated_ordinal(spec: &StatefulSetSpec, observed: &StatefulSetState<'_>, index: i32) -> bool {
    let strategy = spec.update_strategy.as_ref();
    if strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("OnDelete")
        || observed.current == observed.update
    {
        return true;
    }
    // The partition counts from `ordinals.start`.
    index >= partition(spec)
}

fn partition(spec: &StatefulSetSpec) -> i32 {
    let rolling = spec
        .update_strategy
        .as_ref()
        .and_then(|strategy| strategy.rolling_update.as_ref());
    rolling.and_then(|rolling| rolling.partition).unwrap_or(0)
}

/// How many pods an update may leave unavailable.
fn max_unavailable(spec: &StatefulSetSpec) -> usize {
    let rolling = spec.update_strategy.as_ref().and_then(|it| it.rolling_update.as_ref());
    let unavailable_limit = rolling.and_then(|rolling| rolling.max_unavailable.as_ref());
    let unavailable_limit = unavailable_limit
        .and_then(|unavailable_limit| scaled(unavailable_limit, spec.replicas.unwrap_or(1), Rounding::Down));
    usize::try_from(unavailable_limit.unwrap_or(1)).unwrap_or(1).max(1)
}

/// The next outdated pods to delete, from the highest ordinal down, within `maxUnavailable`. An unhealthy one is
/// replaced before further pods are disrupted.
fn outdated_pods_to_delete(
    observed: &StatefulSetState<'_>,
    spec: &StatefulSetSpec,
    by_ordinal: &BTreeMap<i32, &Arc<CachedPod>>,
    start: i32,
    healthy: impl Fn(&CachedPod) -> bool,
) -> Vec<Arc<CachedPod>> {
    if spec
        .update_strategy
        .as_ref()
        .and_then(|strategy| strategy.type_.as_deref())
        == Some("OnDelete")
    {
        return Vec::new();
    }
    let first = start.saturating_add(partition(spec));
    let unavailable_limit = max_unavailable(spec);
    let mut missing = 0;
    let mut to_delete = Vec::new();
    for (_, pod) in by_ordinal.range(first..).rev() {
        if missing == unavailable_limit {
            break;
        }
        let is_outdated = revision_of(pod) != observed.update && !pod.is_deleting();
        if is_outdated {
            to_delete.push((*pod).clone());
        }
        missing += usize::from(is_outdated || !healthy(pod));
    }
    to_delete
}

fn status(
    observed: &StatefulSetState<'_>,
    by_ordinal: &BTreeMap<i32, &Arc<CachedPod>>,
    spec: &StatefulSetSpec,
    now: Timestamp,
) -> StatefulSetStatus {
    let before = observed.set.status.clone().unwrap_or_default();
    let count = |of: &dyn Fn(&CachedPod) -> bool| {
        i32::try_from(by_ordinal.values().filter(|pod| of(pod)).count()).unwrap_or(i32::MAX)
    };
    let minimum = spec.min_ready_seconds.unwrap_or(0);
    let live = |pod: &CachedPod| !pod.is_deleting() && !pods::is_terminated(pod);
    let replicas = count(&|_| true);
    let ready = count(&|pod| pods::is_ready(pod));
    let updated = count(&|pod| live(pod) && revision_of(pod) == observed.update);
    let done =
        updated == replicas && ready == replicas && replicas == spec.replicas.unwrap_or(1) && partition(spec) == 0;
    // Once all pods are updated, the update revision becomes the current one.
    let current = if done { observed.update } else { observed.current };
    StatefulSetStatus {
        replicas,
        ready_replicas: Some(ready),
        available_replicas: Some(count(&|pod| {
            pods::availability(pod, minimum, now) == PodAvailability::Available
        })),
        updated_replicas: Some(updated),
        current_replicas: Some(count(&|pod| live(pod) && revision_of(pod) == current)),
        current_revision: Some(current.to_owned()),
        update_revision: Some(observed.update.to_owned()),
        observed_generation: observed.set.metadata.generation,
        collision_count: before.collision_count.or(Some(0)),
        conditions: before.conditions,
    }
}

/// Builds a pod and its PVCs, with the PVCs as its volumes.
pub(super) fn pod_and_claims(
    set: &StatefulSet,
    template: &PodTemplateSpec,
    ordinal: i32,
    revision: &str,
) -> (Pod, Vec<PersistentVolumeClaim>) {
    let spec = &set.spec;
    let mut pod = pods::from_template(template, set.namespace(), set.name(), set.owner_reference(true));
    let name = format!("{}-{ordinal}", set.name());
    pod.metadata.name = Some(name.clone());
    let labels = pod.metadata.labels.get_or_insert_default();
    labels.insert(POD_NAME.into(), name.clone());
    labels.insert(POD_INDEX.into(), ordinal.to_string());
    labels.insert(REVISION_HASH.into(), revision.to_owned());
    let pod_spec = pod.spec.get_or_insert_default();
    pod_spec.hostname = Some(name.clone());
    pod_spec.subdomain = spec.service_name.clone().filter(|service| !service.is_empty());
    let claims = claims_of(set, ordinal);
    let templates = || spec.volume_claim_templates.iter().flatten();
    let mut names: HashSet<&str> = templates().map(Object::name).collect();
    if let Some(volumes) = &mut pod_spec.volumes {
        volumes.retain(|volume| !names.contains(volume.name.as_str()));
    }
    for (template, claim) in templates().zip(&claims) {
        // Templates with the same name share a volume.
        if names.remove(template.name()) {
            pod_spec.volumes.get_or_insert_default().push(Volume {
                name: template.name().to_owned(),
                persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
                    claim_name: claim.name().to_owned(),
                    ..Default::default()
                }),
                ..Default::default()
            });
        }
    }
    (pod, claims)
}

/// The PVCs of an ordinal, one for each template.
fn claims_of(set: &StatefulSet, ordinal: i32) -> Vec<PersistentVolumeClaim> {
    let with_set = ClaimRetentionPolicy::from_spec(&set.spec).with_set;
    let mut claims = set.spec.volume_claim_templates.clone().unwrap_or_default();
    for claim in &mut claims {
        claim.metadata.owner_references = with_set.then(|| vec![set.owner_reference(true)]);
        claim.metadata.name = Some(format!("{}-{}-{ordinal}", claim.name(), set.name()));
        claim.metadata.namespace = Some(set.namespace().to_owned());
        let selected = set.spec.selector.match_labels.clone().unwrap_or_default();
        claim.metadata.labels.get_or_insert_default().extend(selected);
        claim.status = None;
    }
    claims
}

/// Every PVC gets a copy of the selector's labels, so their product is limited.
pub(super) fn check_claim_labels(spec: &StatefulSetSpec) -> Result<(), String> {
    let templates = spec.volume_claim_templates.as_ref().map_or(0, Vec::len);
    let labels = spec.selector.match_labels.as_ref().map_or(0, BTreeMap::len);
    if templates * labels <= MAX_CLAIM_LABELS {
        return Ok(());
    }
    Err(format!(
        "{templates} volumeClaimTemplates times {labels} selector labels exceed the limit of {MAX_CLAIM_LABELS}; recreate the StatefulSet with fewer"
    ))
}

/// How many pods one reconcile may create. It holds all of its requests in memory, including those for PVCs.
fn batch_size(set: &StatefulSet) -> usize {
    let (pod, claims) = pod_and_claims(set, &set.spec.template, 0, "");
    let claim_bytes: usize = claims.iter().map(|claim| claim.encode().len()).sum();
    pod_control::batch_size(&pod).min(MAX_BATCH_CLAIM_BYTES.div_ceil(claim_bytes.max(1)))
}

fn selector(set: &StatefulSet) -> Option<Selector> {
    Selector::from_label_selector(&set.spec.selector)
        .ok()
        .filter(|selector| !selector.is_empty())
}

pub fn start(setup: &mut ControllerSetup, workers: usize) {
    let queue = setup.queue("statefulset");
    setup.informers.stateful_sets.on_event(enqueue(&queue));
    let handler_queue = queue.clone();
    let sets = setup.informers.stateful_sets.lazy_cache();
    setup
        .informers
        .revisions
        .on_event(move |event| wake_owners(event, &sets, |key| handler_queue.add(key)));
    let handler_queue = queue.clone();
    let sets = setup.informers.stateful_sets.lazy_cache();
    setup
        .informers
        .pods
        .on_event(move |event| wake_owners(event, &sets, |key| handler_queue.add(key)));
    let client = setup.client.clone();
    let events = setup.events("statefulset-controller");
    setup.run("statefulset", queue, workers, move |caches| {
        let sets = Arc::new(StatefulSetController {
            control: PodControl::new(client.clone(), events.clone(), caches.pods),
            client,
            events,
            sets: caches.stateful_sets,
            claims: caches.persistent_volume_claims,
            revisions: caches.revisions,
        });
        move |key| {
            let sets = sets.clone();
            async move { sets.reconcile(key).await }
        }
    });
}

struct StatefulSetController {
    client: Client,
    events: EventRecorder,
    control: PodControl,
    sets: Cache<StatefulSet>,
    claims: Cache<PersistentVolumeClaim>,
    revisions: Cache<ControllerRevision>,
}

impl StatefulSetController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(set) = self.sets.get(&key) else {
            self.control.forget(&key);
            return Ok(Action::Done);
        };
        let (Some(selector), spec) = (selector(&set), &set.spec) else {
            return Ok(Action::Done);
        };
        if let Err(message) = check_claim_labels(spec) {
            self.events.event(&*set, EventType::Warning, "FailedCreate", message);
            return Ok(Action::Done);
        }
        // A pod with another name has no ordinal; it belongs to a user or to another set.
        let is_member = |pod: &CachedPod| selector.matches(pod.labels()) && ordinal(&set, pod).is_some();
        let Some(pods) = self.control.claim_pods(&*set, is_member).await? else {
            return Ok(Action::Done);
        };
        let revisions = history::claim_revisions(&self.client, &self.revisions, &*set, &selector).await?;
        let current_revision = set
            .status
            .as_ref()
            .and_then(|status| status.current_revision.as_deref());
        let in_use = |it: &ControllerRevision| {
            current_revision == Some(it.name()) || pods.iter().any(|pod| revision_of(pod) == it.name())
        };
        let limit = spec.revision_history_limit.unwrap_or(10);
        let history = history::plan(&*set, &spec.template, &revisions, in_use, limit);
        let update = history.current.name().to_owned();
        if !set.is_deleting() {
            history::apply(&self.client, history.changes).await?;
        }
        let old = revisions.iter().find(|it| current_revision == Some(it.name()));
        let current = old.map_or(update.as_str(), |it| it.name());
        let observed = StatefulSetState {
            set: &set,
            pods: &pods,
            update: &update,
            current,
        };
        let mut plan = plan(&observed, Timestamp::now());
        if !set.is_deleting() {
            self.sync_claims(&set, &pods).await?;
        }
        let (allowed, wait) = self.control.creation_allowance(&*set, &pods, plan.create.len());
        plan.create.truncate(allowed);
        if plan.create.len() > 1 {
            plan.create.truncate(batch_size(&set));
        }
        plan.wait = plan.wait.into_iter().chain(wait).min();
        let mut failure = self.control.delete(&*set, &plan.delete).await;
        for (ordinal, updated) in &plan.create {
            if self.waits_for_claims(&set, *ordinal) {
                plan.wait = Some(CLAIM_POLL_INTERVAL);
                break;
            }
            let former = old.filter(|_| !updated).and_then(|old| history::template(old));
            let (template, revision) = match &former {
                Some(template) => (template, current),
                None => (&spec.template, update.as_str()),
            };
            if let Some(error) = self.create(&set, template, *ordinal, revision).await? {
                // Whatever rejects one pod usually rejects the others too.
                failure = Some(error);
                break;
            }
        }
        let written = StatefulSet {
            status: Some(plan.status),
            ..(*set).clone()
        };
        if !semantic::equal(&*set, &written) {
            let operation = format!("write the status of StatefulSet {key}");
            self.client
                .api::<StatefulSet>()
                .update_status(&written)
                .await
                .map_err(Error::client(operation))?;
        }
        into_reconcile_result(&*set, failure)?;
        Ok(plan.wait.map_or(Action::Done, Action::RequeueAfter))
    }

    /// Sets the PVCs' owners according to the retention policy, before any pod is deleted, and recreates PVCs that a
    /// pending pod needs.
    async fn sync_claims(&self, set: &StatefulSet, pods: &[Arc<CachedPod>]) -> Result<(), Error> {
        let spec = &set.spec;
        if spec.volume_claim_templates.iter().flatten().next().is_none() {
            return Ok(());
        }
        let retention = ClaimRetentionPolicy::from_spec(spec);
        let first = spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0);
        let wanted = first..first.saturating_add(spec.replicas.unwrap_or(1));
        let api = self.client.api::<PersistentVolumeClaim>();
        for pod in pods {
            let Some(ordinal) = ordinal(set, pod) else { continue };
            for claim in claims_of(set, ordinal) {
                let Some(existing) = self.claims.get(&claim.key()) else {
                    if pods::phase(pod) == "Pending" && !pod.is_deleting() {
                        self.create_claim(set, pod.name(), &claim).await?;
                    }
                    continue;
                };
                if let Some(owners) = owners(set, &existing, pod, !wanted.contains(&ordinal), retention) {
                    let mut written = (*existing).clone();
                    written.metadata.owner_references = Some(owners);
                    let operation = format!("write the owners of PersistentVolumeClaim {}", claim.key());
                    api.update(&written).await.map_err(Error::client(operation))?;
                }
            }
        }
        Ok(())
    }

    /// Whether a PVC of this ordinal is still being deleted with the previous pod.
    fn waits_for_claims(&self, set: &StatefulSet, ordinal: i32) -> bool {
        let pod = format!("{}-{ordinal}", set.name());
        let claims = claims_of(set, ordinal);
        let mut existing = claims.iter().filter_map(|claim| self.claims.get(&claim.key()));
        existing.any(|claim| is_stale_claim(&claim, &pod))
    }

    async fn create_claim(&self, set: &StatefulSet, pod: &str, claim: &PersistentVolumeClaim) -> Result<(), Error> {
        match self.client.api::<PersistentVolumeClaim>().create(claim).await {
            Ok(_) => {
                let claim = claim.name();
                let set_name = set.name();
                let message = format!("Create Claim {claim} Pod {pod} in StatefulSet {set_name} success");
                self.events.event(set, EventType::Normal, "SuccessfulCreate", message);
                Ok(())
            }
            Err(error) if error.is_already_exists() || error.is_namespace_terminating() => Ok(()),
            Err(error) => {
                let claim_name = claim.name();
                let set_name = set.name();
                let message =
                    format!("Create Claim {claim_name} for Pod {pod} in StatefulSet {set_name} failed error: {error}");
                self.events.event(set, EventType::Warning, "FailedCreate", message);
                Err(Error::client(format!("create PersistentVolumeClaim {}", claim.key()))(
                    error,
                ))
            }
        }
    }

    /// Creates a pod's PVCs and then the pod. Either may already exist, since their names are stable.
    async fn create(
        &self,
        set: &StatefulSet,
        template: &PodTemplateSpec,
        ordinal: i32,
        revision: &str,
    ) -> Result<Option<client::Error>, Error> {
        let (pod, claims) = pod_and_claims(set, template, ordinal, revision);
        for claim in &claims {
            self.create_claim(set, pod.name(), claim).await?;
        }
        Ok(self
            .control
            .create(set, &[pod])
            .await
            .filter(|error| !error.is_already_exists()))
    }
}

#[cfg(test)]
mod tests {
    use api::apps::v1::{RollingUpdateStatefulSetStrategy, StatefulSetUpdateStrategy};

    use super::*;
    use kube_controller_manager_shared::testing::{cached, deleting, now, pod, with_ready};

    fn set(replicas: i32) -> StatefulSet {
        let mut set = StatefulSet::default();
        set.metadata.name = Some("db".into());
        set.metadata.namespace = Some("default".into());
        set.spec = StatefulSetSpec {
            replicas: Some(replicas),
            ..Default::default()
        };
        set
    }

    fn member(ordinal: i32, ready: bool, revision: &str) -> Pod {
        let mut pod = with_ready(pod(&format!("db-{ordinal}"), "Running"), ready, 60);
        pod.metadata
            .labels
            .as_mut()
            .unwrap()
            .insert(REVISION_HASH.into(), revision.into());
        pod
    }

    /// `+0` creates from the latest template, `+0 old` from the previous one, `-db-1` deletes.
    fn planned(set: &StatefulSet, pods: &[Pod], current: &str) -> Vec<String> {
        let pods: Vec<_> = pods.iter().map(cached).collect();
        let plan = plan(
            &StatefulSetState {
                set,
                pods: &pods,
                update: "new",
                current,
            },
            now(),
        );
        let created = plan
            .create
            .iter()
            .map(|(n, updated)| format!("+{n}{}", if *updated { "" } else { " old" }));
        created
            .chain(plan.delete.iter().map(|pod| format!("-{}", pod.name())))
            .collect()
    }

    fn parallel(mut set: StatefulSet) -> StatefulSet {
        set.spec.pod_management_policy = Some("Parallel".into());
        set
    }

    fn with_partition(mut set: StatefulSet, partition: i32) -> StatefulSet {
        let rolling = RollingUpdateStatefulSetStrategy {
            partition: Some(partition),
            ..Default::default()
        };
        set.spec.update_strategy = Some(StatefulSetUpdateStrategy {
            type_: Some("RollingUpdate".into()),
            rolling_update: Some(rolling),
        });
        set
    }

    #[test]
    fn ordered_pods_are_created_and_deleted_one_by_one() {
        let new = |ordinal, ready| member(ordinal, ready, "new");
        let cases = [
            (2, vec![], vec!["+0"]),
            (2, vec![new(0, false)], vec![]),
            (2, vec![new(0, true)], vec!["+1"]),
            (2, vec![new(0, true), deleting(new(1, true))], vec![]),
            (1, vec![new(0, true), new(1, true), new(2, true)], vec!["-db-2"]),
            (1, vec![new(0, true), new(1, true), deleting(new(2, true))], vec![]),
            (1, vec![new(0, false), new(1, true)], vec![]),
            (0, vec![new(0, false), new(1, false)], vec![]),
            (0, vec![new(0, true), new(1, false)], vec!["-db-1"]),
            (0, vec![new(0, false), new(1, true)], vec!["-db-1"]),
        ];
        for (replicas, pods, expected) in cases {
            assert_eq!(planned(&set(replicas), &pods, "new"), expected, "{replicas}");
        }
    }

    #[test]
    fn parallel_pods_are_created_and_deleted_at_once() {
        assert_eq!(
            planned(&parallel(set(3)), &[member(1, false, "new")], "new"),
            ["+0", "+2"]
        );
        let pods = [0, 1, 2].map(|ordinal| member(ordinal, false, "new"));
        assert_eq!(planned(&parallel(set(1)), &pods, "new"), ["-db-2", "-db-1"]);
    }

    #[test]
    fn terminated_pod_is_replaced_under_same_name() {
        let mut ended = member(0, false, "new");
        ended.status.as_mut().unwrap().phase = Some("Failed".into());
        assert_eq!(planned(&set(1), &[ended.clone()], "new"), ["-db-0"]);
        assert_eq!(planned(&set(1), &[deleting(ended)], "new"), [""; 0]);
    }

    #[test]
    fn update_proceeds_from_highest_ordinal_to_partition() {
        let pods = |revisions: [&str; 3]| [0, 1, 2].map(|n| member(n, true, revisions[usize::try_from(n).unwrap()]));
        assert_eq!(planned(&set(3), &pods(["old", "old", "old"]), "old"), ["-db-2"]);
        assert_eq!(planned(&set(3), &pods(["old", "old", "new"]), "old"), ["-db-1"]);
        let mut waiting = pods(["old", "old", "new"]);
        waiting[2] = member(2, false, "new");
        assert_eq!(planned(&set(3), &waiting, "old"), [""; 0]);
        let mut faster = with_partition(set(3), 0);
        let strategy = faster.spec.update_strategy.as_mut().unwrap();
        strategy.rolling_update.as_mut().unwrap().max_unavailable = Some(api::meta::IntOrString::Int(2));
        assert_eq!(
            planned(&faster, &pods(["old", "old", "old"]), "old"),
            ["-db-2", "-db-1"]
        );
        assert_eq!(
            planned(&faster, &pods(["old", "old", "new"]), "old"),
            ["-db-1", "-db-0"]
        );
        let partitioned = with_partition(set(3), 2);
        assert_eq!(planned(&partitioned, &pods(["old", "old", "new"]), "old"), [""; 0]);
        assert_eq!(
            planned(&partitioned, &[member(1, true, "old"), member(2, true, "new")], "old"),
            ["+0 old"]
        );
        let mut shifted = partitioned;
        shifted.spec.ordinals = Some(api::apps::v1::StatefulSetOrdinals { start: Some(5) });
        assert_eq!(
            planned(&shifted, &[member(6, true, "old"), member(7, true, "new")], "old"),
            ["+5 old"]
        );
    }

    #[test]
    fn pod_has_stable_name_claims_and_ordinal() {
        let mut set = set(1);
        let mut claim = PersistentVolumeClaim::default();
        claim.metadata.name = Some("data".into());
        let spec = &mut set.spec;
        (spec.volume_claim_templates, spec.service_name) = (Some(vec![claim]), Some("db".into()));
        let (pod, claims) = pod_and_claims(&set, &PodTemplateSpec::default(), 3, "db-1");
        assert_eq!((pod.name(), claims[0].name()), ("db-3", "data-db-3"));
        let spec = pod.spec.as_ref().unwrap();
        assert_eq!(
            (spec.hostname.as_deref(), spec.subdomain.as_deref()),
            (Some("db-3"), Some("db"))
        );
        let volume = &spec.volumes.as_ref().unwrap()[0];
        assert_eq!(volume.persistent_volume_claim.as_ref().unwrap().claim_name, "data-db-3");
        assert_eq!(pod.labels()[POD_INDEX], "3");
    }

    #[test]
    fn parallel_pods_are_created_in_batches_and_later_ones_are_still_replaced() {
        let mut failed = member(9000, false, "new");
        failed.status.as_mut().unwrap().phase = Some("Failed".into());
        let changes = planned(&parallel(set(10_000)), &[member(0, true, "new"), failed], "new");
        assert_eq!(changes[499..], ["+500", "-db-9000"]);
    }
}
