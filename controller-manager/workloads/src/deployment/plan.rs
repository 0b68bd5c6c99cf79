//! Plans a Deployment's next step: which ReplicaSets to create, scale and delete, and the resulting status.
//!
//! Each reconcile takes one step; the ReplicaSets' progress triggers the next. Pods are never touched directly.

use std::sync::Arc;
use std::time::Duration;

use api::Object;
use api::apps::v1::{Deployment, DeploymentStatus, ReplicaSet};
use jiff::Timestamp;

use super::revision::{
    DESIRED_REPLICAS, MAX_REPLICAS, age_key, find_new, new_replica_set, revision_of, set_replicas_annotations,
    updated_replica_set,
};
use super::status::{self, NewReplicaSet};
use crate::intstr::{Rounding, scaled};
use kube_controller_manager_shared::semantic;

#[derive(Clone, Debug)]
pub(crate) struct DeploymentState {
    pub deployment: Arc<Deployment>,
    pub replica_sets: Vec<Arc<ReplicaSet>>,
    /// Whether a pod of an old template is still running.
    pub old_pods_running: bool,
}

/// One change, to be applied in order.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum DeploymentChange {
    /// Set the Deployment's `deployment.kubernetes.io/revision` annotation.
    Number(i64),
    /// Create the ReplicaSet for the current template.
    Create(Box<ReplicaSet>),
    /// Update a ReplicaSet without changing its size.
    Update(Box<ReplicaSet>),
    /// Update a ReplicaSet whose size was `from`.
    Scale {
        from: i32,
        /// The full object with its new size.
        set: Box<ReplicaSet>,
    },
    /// Delete a ReplicaSet beyond the history limit.
    Delete(Arc<ReplicaSet>),
    Status(Box<DeploymentStatus>),
    /// Requeue at the progress deadline.
    RequeueAfter(Duration),
}

/// The resolved `maxSurge` and `maxUnavailable`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RolloutLimits {
    pub surge: i32,
    pub unavailable: i32,
}

impl RolloutLimits {
    /// Both are zero for Recreate. If both round to zero in a rolling update, one pod may be unavailable, or no step
    /// would be possible.
    pub(crate) fn for_deployment(deployment: &Deployment) -> RolloutLimits {
        let strategy = deployment.spec.strategy.as_ref();
        let replicas = desired_replicas(deployment);
        if is_recreate(deployment) {
            return RolloutLimits {
                surge: 0,
                unavailable: 0,
            };
        }
        let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
        let limit = |value: Option<&_>, round| value.and_then(|value| scaled(value, replicas, round)).unwrap_or(0);
        let surge = limit(rolling.and_then(|rolling| rolling.max_surge.as_ref()), Rounding::Up);
        let unavailable = limit(
            rolling.and_then(|rolling| rolling.max_unavailable.as_ref()),
            Rounding::Down,
        );
        let unavailable = if surge == 0 && unavailable == 0 { 1 } else { unavailable };
        RolloutLimits {
            surge,
            unavailable: unavailable.min(replicas),
        }
    }
}

pub(crate) fn desired_replicas(deployment: &Deployment) -> i32 {
    deployment.spec.replicas.unwrap_or(1)
}

pub(crate) fn size(set: &ReplicaSet) -> i32 {
    set.spec.replicas.unwrap_or(1)
}

pub(crate) fn plan(observed: &DeploymentState, now: Timestamp) -> Vec<DeploymentChange> {
    let deployment = &*observed.deployment;
    let sets = &observed.replica_sets;
    let new = find_new(deployment, sets);
    let new_uid = new.as_ref().map(|set| set.uid().to_owned());
    let mut old: Vec<_> = sets
        .iter()
        .filter(|set| Some(set.uid()) != new_uid.as_deref())
        .cloned()
        .collect();
    old.sort_by_key(|set| age_key(set));

    let mut pass = RolloutPlanner {
        deployment,
        new,
        old,
        created: None,
        changes: Vec::new(),
    };
    if !deployment.is_deleting() {
        pass.step(observed.old_pods_running);
    }
    let shown = match (&pass.new, &pass.created) {
        (Some(set), _) => NewReplicaSet::Found(set),
        (None, Some(name)) => NewReplicaSet::Created(name),
        (None, None) => NewReplicaSet::None,
    };
    let mut status = status::status(deployment, sets, shown, now);
    status::set_pause_condition(deployment, &mut status, now);
    let wait = status::until_deadline(deployment, &status, now);
    let mut changes = pass.changes;
    let after = Deployment {
        status: Some(status),
        ..deployment.clone()
    };
    if !semantic::equal(deployment, &after) {
        changes.extend(after.status.map(|status| DeploymentChange::Status(Box::new(status))));
    }
    changes.extend(wait.map(DeploymentChange::RequeueAfter));
    changes
}

/// The state of one planning run.
struct RolloutPlanner<'a> {
    deployment: &'a Deployment,
    new: Option<Arc<ReplicaSet>>,
    /// Oldest first.
    old: Vec<Arc<ReplicaSet>>,
    /// The name of the ReplicaSet created in this run.
    created: Option<String>,
    changes: Vec<DeploymentChange>,
}

impl RolloutPlanner<'_> {
    fn step(&mut self, old_pods_running: bool) {
        let paused = self.deployment.spec.paused.unwrap_or(false);
        if paused {
            self.sync_revision(false);
            self.resize();
            self.trim_history();
            return;
        }
        if self.is_scaling_event() {
            self.sync_revision(false);
            return self.resize();
        }
        if is_recreate(self.deployment) {
            self.recreate(old_pods_running);
        } else {
            self.sync_revision(true);
            self.rolling_update();
        }
    }

    fn all(&self) -> impl Iterator<Item = &Arc<ReplicaSet>> {
        self.old.iter().chain(&self.new)
    }

    fn total(&self) -> i32 {
        self.all().map(|set| size(set)).fold(0, i32::saturating_add)
    }

    /// Desired replicas plus surge.
    fn max_replicas(&self) -> i32 {
        desired_replicas(self.deployment).saturating_add(RolloutLimits::for_deployment(self.deployment).surge)
    }

    /// Sets the revision of the current template's ReplicaSet, creating it if it is missing and `create` is set.
    fn sync_revision(&mut self, create: bool) {
        let next = self
            .old
            .iter()
            .map(|set| revision_of(&**set))
            .max()
            .unwrap_or(0)
            .saturating_add(1);
        let revision = match &self.new {
            Some(set) => {
                let renewed = updated_replica_set(self.deployment, set, next);
                let revision = renewed.as_ref().map_or_else(|| revision_of(&**set), revision_of);
                if let Some(renewed) = renewed {
                    // A later scale in this run must carry the revision too.
                    self.new = Some(Arc::new(renewed.clone()));
                    self.changes.push(DeploymentChange::Update(Box::new(renewed)));
                }
                revision
            }
            None if create => {
                let replicas = (self.max_replicas() - self.total()).clamp(0, desired_replicas(self.deployment));
                let set = new_replica_set(self.deployment, replicas, self.max_replicas(), next);
                self.created = Some(set.name().to_owned());
                self.changes.push(DeploymentChange::Create(Box::new(set)));
                next
            }
            None => return,
        };
        if revision_of(self.deployment) != revision {
            self.changes.insert(0, DeploymentChange::Number(revision));
        }
    }

    /// Scales a ReplicaSet and records the Deployment's size in its annotations.
    fn scale(&mut self, set: &Arc<ReplicaSet>, replicas: i32) -> bool {
        let from = size(set);
        let mut resized = (**set).clone();
        let annotations = resized.metadata.annotations.get_or_insert_default();
        let renoted = set_replicas_annotations(annotations, desired_replicas(self.deployment), self.max_replicas());
        if from == replicas && !renoted {
            return false;
        }
        resized.spec.replicas = Some(replicas);
        // One write per ReplicaSet and run: the scale includes the earlier revision update.
        self.changes
            .retain(|change| !matches!(change, DeploymentChange::Update(update) if update.uid() == set.uid()));
        self.changes.push(DeploymentChange::Scale {
            from,
            set: Box::new(resized),
        });
        from != replicas
    }

    /// One step of a rolling update: scale up the new set, or scale down the old ones, or clean up.
    fn rolling_update(&mut self) {
        let Some(new) = self.new.clone() else { return };
        let grown = self.new_size(&new);
        if size(&new) != grown {
            self.scale(&new, grown);
            return;
        }
        if self.scale_down_old(&new) {
            return;
        }
        if self.is_rolled_out() {
            self.trim_history();
        }
    }

    fn new_size(&self, new: &ReplicaSet) -> i32 {
        let wanted = desired_replicas(self.deployment);
        let capacity = self.max_replicas() - self.total();
        match size(new) {
            have if have > wanted => wanted,
            have if capacity > 0 => have + capacity.min(wanted - have),
            have => have,
        }
    }

    /// Scales down the old ReplicaSets as far as availability allows, unhealthy pods first since they do not reduce it.
    fn scale_down_old(&mut self, new: &ReplicaSet) -> bool {
        let old: Vec<_> = self.old.iter().filter(|set| size(set) > 0).cloned().collect();
        if old.is_empty() {
            return false;
        }
        let minimum = desired_replicas(self.deployment) - RolloutLimits::for_deployment(self.deployment).unavailable;
        let max_removals = (self.total() - minimum).saturating_sub(size(new) - available(new));
        if max_removals <= 0 {
            return false;
        }
        let mut sizes: Vec<i32> = old.iter().map(|set| size(set)).collect();
        let mut unhealthy = 0;
        for (set, size) in old.iter().zip(&mut sizes) {
            let cut = (*size - available(set)).clamp(0, max_removals - unhealthy);
            *size -= cut;
            unhealthy += cut;
        }
        let all_available: i32 = self.all().map(|set| available(set)).sum();
        let mut healthy = (all_available - minimum).max(0);
        for size in &mut sizes {
            let cut = (*size).min(healthy);
            *size -= cut;
            healthy -= cut;
        }
        let mut shrunk = false;
        for (set, new_size) in old.iter().zip(sizes) {
            if new_size != size(set) {
                shrunk |= self.scale(set, new_size);
            }
        }
        shrunk
    }

    /// One step of a Recreate rollout: no new pod before the last old one has terminated.
    fn recreate(&mut self, old_pods_running: bool) {
        let old: Vec<_> = self.old.iter().filter(|set| size(set) > 0).cloned().collect();
        if !old.is_empty() {
            self.sync_revision(false);
            for set in &old {
                self.scale(set, 0);
            }
            return;
        }
        if old_pods_running {
            return self.sync_revision(false);
        }
        self.sync_revision(true);
        if let Some(new) = self.new.clone() {
            self.scale(&new, desired_replicas(self.deployment));
            if self.is_rolled_out() {
                self.trim_history();
            }
        }
    }

    /// Whether `spec.replicas` changed since the ReplicaSets were scaled.
    fn is_scaling_event(&self) -> bool {
        self.all().filter(|set| size(set) > 0).any(|set| {
            let annotated = set
                .annotations()
                .get(DESIRED_REPLICAS)
                .and_then(|annotated| annotated.parse().ok());
            annotated.is_some_and(|annotated: i32| annotated != desired_replicas(self.deployment))
        })
    }

    /// Applies a change of `spec.replicas`. A single active ReplicaSet takes all of it; during a rollout each is scaled
    /// proportionally, so that scaling up does not let a bad new template take over.
    fn resize(&mut self) {
        let active: Vec<_> = self.all().filter(|set| size(set) > 0).cloned().collect();
        let wanted = desired_replicas(self.deployment);
        let single = match &active[..] {
            [] => self
                .new
                .clone()
                .or_else(|| self.old.iter().max_by_key(|set| revision_of(&***set)).cloned()),
            [only] => Some(only.clone()),
            _ => None,
        };
        if let Some(set) = single {
            self.scale(&set, wanted);
            return;
        }
        if self.new.as_ref().is_some_and(|new| self.is_saturated(new)) {
            for set in self.old.clone().iter().filter(|set| size(set) > 0) {
                self.scale(set, 0);
            }
            return;
        }
        if !is_recreate(self.deployment) {
            self.resize_proportionally(active);
        }
    }

    /// Whether the new ReplicaSet alone has all desired replicas available.
    fn is_saturated(&self, new: &ReplicaSet) -> bool {
        let wanted = desired_replicas(self.deployment);
        let annotated = new
            .annotations()
            .get(DESIRED_REPLICAS)
            .and_then(|annotated| annotated.parse::<i32>().ok());
        size(new) == wanted && annotated == Some(wanted) && available(new) == wanted
    }

    fn resize_proportionally(&mut self, mut active: Vec<Arc<ReplicaSet>>) {
        let allowed = if desired_replicas(self.deployment) > 0 {
            self.max_replicas()
        } else {
            0
        };
        let to_add = allowed - self.total();
        // Largest first; ties go to the newest when scaling up and the oldest when scaling down.
        active.sort_by_key(|set| age_key(set));
        if to_add > 0 {
            active.reverse();
        }
        active.sort_by_key(|set| std::cmp::Reverse(size(set)));
        let mut sizes: Vec<i32> = active.iter().map(|set| size(set)).collect();
        let mut added = 0;
        if to_add != 0 {
            for (set, size) in active.iter().zip(&mut sizes) {
                let left = to_add - added;
                let share = self.proportional_delta(set).clamp(left.min(0), left.max(0));
                *size += share;
                added += share;
            }
            if let Some(first) = sizes.first_mut() {
                *first = (*first + to_add - added).max(0);
            }
        }
        for (set, size) in active.iter().zip(sizes) {
            self.scale(set, size);
        }
    }

    /// The change in size that keeps a ReplicaSet's share of the total as it was when last scaled.
    fn proportional_delta(&self, set: &ReplicaSet) -> i32 {
        if desired_replicas(self.deployment) == 0 {
            return -size(set);
        }
        let annotated = set
            .annotations()
            .get(MAX_REPLICAS)
            .and_then(|annotated| annotated.parse().ok());
        let before: f64 = annotated
            .filter(|before: &i32| *before > 0)
            .unwrap_or_else(|| {
                self.deployment
                    .status
                    .as_ref()
                    .and_then(|status| status.replicas)
                    .unwrap_or(1)
                    .max(1)
            })
            .into();
        let share = f64::from(size(set)) * f64::from(self.max_replicas()) / before;
        share.round() as i32 - size(set)
    }

    fn is_rolled_out(&self) -> bool {
        self.deployment
            .status
            .as_ref()
            .is_some_and(|status| status::is_complete(self.deployment, status))
    }

    /// Deletes the oldest empty ReplicaSets beyond `spec.revisionHistoryLimit`.
    fn trim_history(&mut self) {
        let limit = self.deployment.spec.revision_history_limit;
        let Some(limit) = limit.filter(|limit| *limit != i32::MAX) else {
            return;
        };
        let mut old: Vec<_> = self.old.iter().filter(|set| !set.is_deleting()).cloned().collect();
        let surplus = old.len().saturating_sub(usize::try_from(limit).unwrap_or(0));
        old.sort_by_key(|set| revision_of(&**set));
        let spent = |set: &&Arc<ReplicaSet>| {
            let status = set.status.clone().unwrap_or_default();
            let observed = status.observed_generation.unwrap_or(0);
            status.replicas == 0 && size(set) == 0 && set.metadata.generation.unwrap_or(0) <= observed
        };
        self.changes.extend(
            old.iter()
                .take(surplus)
                .filter(spent)
                .cloned()
                .map(DeploymentChange::Delete),
        );
    }
}

fn is_recreate(deployment: &Deployment) -> bool {
    let strategy = deployment.spec.strategy.as_ref();
    strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("Recreate")
}

fn available(set: &ReplicaSet) -> i32 {
    set.status
        .as_ref()
        .and_then(|status| status.available_replicas)
        .unwrap_or(0)
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
