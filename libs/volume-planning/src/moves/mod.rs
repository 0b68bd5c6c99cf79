//! Finds the volumes that must move together, and refuses a move that could not finish.

mod placement;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use api::core::v1::{Node, PersistentVolume, Pod};
use api::labels::Selector;
use api::pod_volumes::ephemeral_claim_name;
use api::policy::v1::PodDisruptionBudget;
use api::{Object as _, ObjectKey};
use keelson_api::names::{LOCAL_PROVISIONER, MOVES_VOLUMES_ANNOTATION, VOLUME_NODE_LABEL};
use local_volumes::moves::MoveRequest;
use local_volumes::restore::RestoreRequest;
use local_volumes::{JsonAnnotation as _, PROVISIONED_BY};

pub(crate) use placement::check_replacement;

/// What decides whether volumes can move.
#[derive(Default)]
pub struct ClusterObjects {
    pub volumes: Vec<Arc<PersistentVolume>>,
    pub nodes: Vec<Arc<Node>>,
    /// Those that have not finished: at least those of the claims' namespaces and of the target.
    pub pods: Vec<Pod>,
    pub budgets: Vec<Arc<PodDisruptionBudget>>,
}

#[derive(Clone, Copy)]
pub struct MoveOptions<'a> {
    pub target: &'a str,
    pub evicts_bare_pods: bool,
}

#[derive(Debug)]
pub struct PlannedMove {
    /// Has an ID if the move is already running.
    pub request: MoveRequest,
    pub claims: Vec<ObjectKey>,
    pods: Vec<String>,
}

impl PlannedMove {
    pub fn is_running(&self) -> bool {
        !self.request.id.is_empty()
    }
}

impl fmt::Display for PlannedMove {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let MoveRequest { source, target, .. } = &self.request;
        let verb = if self.is_running() { "already moving" } else { "moving" };
        let claims = Vec::from_iter(self.claims.iter().map(ToString::to_string));
        write!(formatter, "{verb} {} from {source} to {target}", claims.join(", "))?;
        if !self.pods.is_empty() {
            write!(formatter, "; this evicts {}", self.pods.join(", "))?;
        }
        Ok(())
    }
}

/// The claim that the volume is bound to.
fn claim_of(volume: &PersistentVolume) -> Option<ObjectKey> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    let is_bound = volume.status.as_ref()?.phase.as_deref() == Some("Bound");
    is_bound.then_some(ObjectKey::new(claim.namespace.as_deref()?, claim.name.as_deref()?))
}

pub(crate) fn node_of(volume: &PersistentVolume) -> Option<&str> {
    volume
        .annotations()
        .get(PROVISIONED_BY)
        .filter(|by| *by == LOCAL_PROVISIONER)?;
    volume.labels().get(VOLUME_NODE_LABEL).map(String::as_str)
}

/// Whether it is a claim's volume of the built-in provisioner.
pub fn is_movable(volume: &PersistentVolume) -> bool {
    node_of(volume).is_some() && claim_of(volume).is_some()
}

/// Ephemeral volumes are not among them: a replacement gets new ones.
pub(crate) fn claims_of(pod: &Pod) -> impl Iterator<Item = ObjectKey> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let sources = volumes.filter_map(|volume| volume.persistent_volume_claim.as_ref());
    sources.map(|source| ObjectKey::new(pod.namespace(), source.claim_name.as_str()))
}

fn has_ephemeral_claim(pod: &Pod, claim: &ObjectKey) -> bool {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    pod.namespace() == claim.namespace
        && volumes
            .any(|volume| volume.ephemeral.is_some() && claim.name == ephemeral_claim_name(pod.name(), &volume.name))
}

/// One move for each set of these volumes that pods tie together. Volumes on the target need none.
pub fn plan(objects: &ClusterObjects, volumes: &[&str], options: MoveOptions<'_>) -> Result<Vec<PlannedMove>> {
    let mut planned: Vec<PlannedMove> = Vec::new();
    // The pods that will be on the target after the moves so far.
    let mut arriving = Vec::new();
    for name in volumes {
        if planned
            .iter()
            .any(|earlier| earlier.request.volumes.iter().any(|it| it == name))
        {
            continue;
        }
        let volume = objects
            .volume(name)
            .with_context(|| format!("PersistentVolume {name} was deleted"))?;
        let claim = claim_of(volume).map_or_else(|| name.to_string(), |claim| claim.to_string());
        let next = objects.plan_one(volume, options, &mut arriving);
        planned.extend(next.with_context(|| format!("cannot move {claim} to {}", options.target))?);
    }
    Ok(planned)
}

impl ClusterObjects {
    pub fn volume(&self, name: &str) -> Option<&PersistentVolume> {
        self.volumes
            .iter()
            .find(|volume| volume.name() == name)
            .map(Arc::as_ref)
    }

    pub fn volume_of(&self, claim: &ObjectKey) -> Option<&PersistentVolume> {
        self.volumes
            .iter()
            .find(|volume| claim_of(volume).as_ref() == Some(claim))
            .map(Arc::as_ref)
    }

    pub fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.name() == name).map(Arc::as_ref)
    }

    /// Whether the volume is a pod's ephemeral one, which is deleted with the pod.
    pub fn is_ephemeral(&self, volume: &PersistentVolume) -> bool {
        claim_of(volume).is_some_and(|claim| self.pods.iter().any(|pod| has_ephemeral_claim(pod, &claim)))
    }

    /// The volume may not have the request yet.
    pub fn running_move(&self, volume: &str) -> Option<PlannedMove> {
        let mut requests = self
            .volumes
            .iter()
            .filter_map(|it| MoveRequest::from_annotations(it.annotations()));
        let request = requests.find(|request| request.volumes.iter().any(|name| name == volume))?;
        Some(self.describe(request, &[]))
    }

    fn plan_one<'a>(
        &'a self,
        volume: &'a PersistentVolume,
        options: MoveOptions<'_>,
        arriving: &mut Vec<&'a Pod>,
    ) -> Result<Option<PlannedMove>> {
        let source = node_of(volume).with_context(|| format!("only volumes of {LOCAL_PROVISIONER} can be moved"))?;
        if let Some(running) = self.running_move(volume.name()) {
            let target = &running.request.target;
            ensure!(
                target == options.target,
                "it is being moved to {target}; wait, or cancel that move"
            );
            return Ok(Some(running));
        }
        if source == options.target {
            return Ok(None);
        }
        self.check_node(source)?;
        let target = self.check_node(options.target)?;
        ensure!(
            target.spec.as_ref().is_none_or(|spec| spec.unschedulable != Some(true)),
            "the node is cordoned; run `kubectl uncordon {}`",
            options.target
        );
        let (volumes, pods) = self.tied_to(volume, source);
        for volume in &volumes {
            self.check_volume(volume)?;
        }
        for pod in &pods {
            let checked = self.check_pod(pod, &volumes, target, options, arriving);
            checked.with_context(|| format!("pod {}", pod.key()))?;
            arriving.push(pod);
        }
        self.check_budgets(&pods)?;
        let request = MoveRequest {
            source: source.to_owned(),
            target: options.target.to_owned(),
            volumes: volumes.iter().map(|volume| volume.name().to_owned()).collect(),
            ..MoveRequest::default()
        };
        Ok(Some(self.describe(request, &pods)))
    }

    fn describe(&self, request: MoveRequest, pods: &[&Pod]) -> PlannedMove {
        let claims = request.volumes.iter().filter_map(|name| claim_of(self.volume(name)?));
        let describe_pod = |pod: &&Pod| {
            let remark = if pod.controller().is_some() {
                ""
            } else {
                " (not replaced)"
            };
            format!("pod {}{remark}", pod.name())
        };
        PlannedMove {
            claims: claims.collect(),
            pods: pods.iter().map(describe_pod).collect(),
            request,
        }
    }

    /// The volume's pods, their other volumes on the node, and so on.
    fn tied_to<'a>(&'a self, first: &'a PersistentVolume, node: &str) -> (Vec<&'a PersistentVolume>, Vec<&'a Pod>) {
        let mut volumes = vec![first];
        let mut pods: Vec<&Pod> = Vec::new();
        let mut next = 0;
        while let Some(volume) = volumes.get(next) {
            next += 1;
            let claim = claim_of(volume);
            for pod in self.pods.iter().filter(|pod| !pod.is_deleting()) {
                if !claims_of(pod).any(|used| Some(used) == claim) || pods.iter().any(|it| it.key() == pod.key()) {
                    continue;
                }
                pods.push(pod);
                for other in claims_of(pod).filter_map(|claim| self.volume_of(&claim)) {
                    if node_of(other) == Some(node) && !volumes.iter().any(|it| it.name() == other.name()) {
                        volumes.push(other);
                    }
                }
            }
        }
        (volumes, pods)
    }

    fn check_node(&self, name: &str) -> Result<&Node> {
        let node = self.node(name);
        let node = node.with_context(|| format!("node {name} not found; see `kubectl get nodes`"))?;
        ensure!(
            crate::restore::is_ready(node),
            "node {name} is not ready; see `keelson why node {name}`"
        );
        ensure!(
            node.annotations().contains_key(MOVES_VOLUMES_ANNOTATION),
            "the kubelet of {name} cannot move volumes; upgrade it"
        );
        Ok(node)
    }

    fn check_volume(&self, volume: &PersistentVolume) -> Result<()> {
        let claim = claim_of(volume).context("the volume has no PersistentVolumeClaim")?;
        if RestoreRequest::pending(volume.annotations()).is_some() {
            bail!("{claim} is being restored; wait until that has finished");
        }
        if self.running_move(volume.name()).is_some() {
            bail!("{claim} is part of another move; wait until that has finished");
        }
        if self.is_ephemeral(volume) {
            bail!("{claim} is an ephemeral volume, which is deleted with its pod; delete the pod instead");
        }
        Ok(())
    }

    fn check_pod(
        &self,
        pod: &Pod,
        moving: &[&PersistentVolume],
        target: &Node,
        options: MoveOptions<'_>,
        arriving: &[&Pod],
    ) -> Result<()> {
        ensure!(
            options.evicts_bare_pods || pod.controller().is_some(),
            "it has no controller and would not be replaced; add --force or spec.evictUnmanagedPods, and create it again afterwards"
        );
        for claim in claims_of(pod) {
            let can_follow = self.volume_of(&claim).is_none_or(|volume| {
                moving.iter().any(|it| it.name() == volume.name())
                    || placement_rules::volume::is_accessible_from(volume, target.into())
            });
            ensure!(
                can_follow,
                "its volume {claim} cannot be used there; choose another node"
            );
        }
        if pod.controller().is_none() {
            return Ok(());
        }
        check_replacement(self, pod, target, arriving)
    }

    /// A replacement waits for the move, so a budget that allows only some of the evictions would never allow the rest.
    /// A move whose only eviction is refused waits without harm.
    fn check_budgets(&self, pods: &[&Pod]) -> Result<()> {
        if pods.len() < 2 {
            return Ok(());
        }
        for budget in &self.budgets {
            let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
            let Some(selector) = selector.and_then(|selector| Selector::from_label_selector(selector).ok()) else {
                continue;
            };
            let is_covered = |pod: &&&Pod| pod.namespace() == budget.namespace() && selector.matches(pod.labels());
            let covered = pods.iter().filter(is_covered).count();
            let allowed = budget.status.as_ref().and_then(|status| status.disruptions_allowed);
            ensure!(
                covered <= usize::try_from(allowed.unwrap_or(0)).unwrap_or(0),
                "{} pods must stop together, which PodDisruptionBudget {} does not allow; relax it, or scale them down",
                pods.len(),
                budget.key()
            );
        }
        Ok(())
    }
}
