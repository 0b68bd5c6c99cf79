//! Gathers the volumes that share a pod, so that they are backed up together.
//!
//! A volume's task enters its backup here and waits for the outcome. Each entry starts a round, which waits for the
//! namespace's turn, invites the tasks of the other volumes, and takes those that have entered by then. Locks are
//! always taken in one order: the namespace's turn, a backup slot, a copy slot. No task holds any of them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use api::Object as _;
use api::core::v1::{PersistentVolume, Pod};
use client::Cache;
use local_volumes::JsonAnnotation as _;
use local_volumes::backup::BackupPolicy;
use local_volumes::restore::RestoreRequest;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::BackupContext;
use super::take::{self, BackupOutcome, BackupRequest, GroupMember};
use super::task::{Job, is_arriving};
use crate::provisioned::ProvisionedVolume;
use crate::source::PodVolumeSource;

const MAX_GROUP_SIZE: usize = 16;
/// A task may still be removing the copy of its last backup, or hang on its disk.
const JOIN_TIMEOUT: Duration = Duration::from_secs(120);
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Which of a group's volumes a backup asks to join it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Invitation {
    /// Those whose own backup is due or has failed, so that the retries of one do not repeat the backups of all.
    IfDue,
    Always,
}

/// By the name of the PersistentVolume.
#[derive(Default)]
pub(super) struct WaitingBackups {
    entered: Mutex<HashMap<String, (GroupMember, Invitation)>>,
    invited: Mutex<HashMap<String, Invitation>>,
}

impl WaitingBackups {
    /// The task answers with [`back_up`] or [`Self::decline`].
    pub(super) fn invitation(&self, volume: &str) -> Option<Invitation> {
        self.invited.lock().get(volume).copied()
    }

    pub(super) fn decline(&self, volume: &str) {
        self.invited.lock().remove(volume);
    }

    /// Invites the volumes, and waits for their answers.
    async fn gather(&self, volumes: &[String]) {
        let sent_by = |volume: &String| self.entered.lock().get(volume).map(|(_, invitation)| *invitation);
        let Some(invitation) = volumes.iter().filter_map(sent_by).max() else {
            return;
        };
        let invitations = volumes.iter().map(|volume| (volume.clone(), invitation));
        self.invited.lock().extend(invitations);
        let is_awaited = |volume: &String| sent_by(volume).is_none() && self.invitation(volume).is_some();
        let deadline = Instant::now() + JOIN_TIMEOUT;
        while volumes.iter().any(is_awaited) && Instant::now() < deadline {
            tokio::time::sleep(JOIN_POLL_INTERVAL).await;
        }
        for volume in volumes {
            self.decline(volume);
        }
    }

    fn has(&self, volume: &str) -> bool {
        self.entered.lock().contains_key(volume)
    }

    fn take(&self, volume: &str) -> Option<GroupMember> {
        self.entered.lock().remove(volume).map(|(member, _)| member)
    }
}

/// Returns only when nothing uses the job's files any more.
pub(super) async fn back_up(
    job: &Job,
    request: BackupRequest,
    invitation: Invitation,
    volumes: Cache<PersistentVolume>,
) -> anyhow::Result<BackupOutcome> {
    let waiting = &job.context.waiting;
    let namespace = request.access.path.namespace.clone();
    let (reply, mut outcome) = oneshot::channel();
    let member = GroupMember {
        job: job.clone(),
        request: Arc::new(request),
        reply,
    };
    waiting.entered.lock().insert(job.name.clone(), (member, invitation));
    daemon::spawn(run_round(job.context.clone(), namespace, job.name.clone(), volumes));
    let received = job.cancel.run_until_cancelled(&mut outcome).await;
    let outcome = match received {
        Some(outcome) => outcome,
        None if waiting.take(&job.name).is_some() => bail!("cancelled"),
        None => outcome.await,
    };
    outcome.context("the backup was interrupted")?
}

async fn run_round(context: Arc<BackupContext>, namespace: String, volume: String, volumes: Cache<PersistentVolume>) {
    let _turn = context.backup_namespaces.acquire(namespace.clone()).await;
    // An earlier round may have taken it.
    if !context.waiting.has(&volume) {
        return;
    }
    let group = find_group(&namespace, &volume, &volumes.list(), &context.copier.pods().list());
    context.waiting.gather(&group).await;
    let work = |bandwidth_divisor| {
        let members = Vec::from_iter(group.iter().filter_map(|name| context.waiting.take(name)));
        take::take(members, bandwidth_divisor)
    };
    context.backup_slots.run(work).await;
}

/// The names of the PersistentVolumes that are backed up with `volume`, which is one of them.
fn find_group(namespace: &str, volume: &str, volumes: &[Arc<PersistentVolume>], pods: &[Arc<Pod>]) -> Vec<String> {
    let mut by_claim = BTreeMap::new();
    for candidate in volumes.iter().filter(|candidate| can_join(candidate)) {
        if let Some(claim) = candidate.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref())
            && claim.namespace.as_deref() == Some(namespace)
            && let Some(name) = &claim.name
        {
            by_claim.insert(name.as_str(), candidate.name());
        }
    }
    let mut used_by_pods = Vec::new();
    for pod in pods
        .iter()
        .filter(|pod| pod.metadata.namespace.as_deref() == Some(namespace))
    {
        let sources = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let used = sources.filter_map(|source| match PodVolumeSource::classify(pod, source) {
            PodVolumeSource::Claim { name, .. } => by_claim.get(name.as_str()).copied(),
            _ => None,
        });
        used_by_pods.push(Vec::from_iter(used));
    }
    connected(volume, used_by_pods).into_iter().map(str::to_owned).collect()
}

fn can_join(volume: &PersistentVolume) -> bool {
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    volume.annotations().contains_key(BackupPolicy::KEY)
        && RestoreRequest::pending(volume.annotations()).is_none()
        // A later claim can have the same name.
        && phase != Some("Released")
        && !is_arriving(volume)
        && ProvisionedVolume::from_volume(volume).is_some()
}

/// The volumes that pods connect with `volume`. Too many are divided in the same way for each of them.
fn connected<'a>(volume: &'a str, mut used_by_pods: Vec<Vec<&'a str>>) -> Vec<&'a str> {
    let mut group = BTreeSet::from([volume]);
    while let Some(pod) = used_by_pods
        .iter()
        .position(|used| used.iter().any(|name| group.contains(name)))
    {
        group.extend(used_by_pods.swap_remove(pod));
    }
    let group = Vec::from_iter(group);
    let part = group.chunks(MAX_GROUP_SIZE).find(|part| part.contains(&volume));
    part.unwrap_or_default().to_vec()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn group_is_transitive() {
        let pods = vec![vec!["c", "d"], vec!["a", "b"], vec!["b", "c"], vec!["e"], vec![]];
        for (volume, expected) in [("a", "abcd"), ("d", "abcd"), ("e", "e"), ("f", "f")] {
            assert_eq!(connected(volume, pods.clone()).concat(), expected);
        }
    }

    #[test]
    fn large_group_is_divided() {
        let names = Vec::from_iter((0..=MAX_GROUP_SIZE).map(|number| format!("{number:02}")));
        let names = Vec::from_iter(names.iter().map(String::as_str));
        assert_eq!(connected(names[3], vec![names.clone()]), names[..MAX_GROUP_SIZE]);
        assert_eq!(
            connected(names[MAX_GROUP_SIZE], vec![names.clone()]),
            names[MAX_GROUP_SIZE..]
        );
    }

    #[test]
    fn group_has_only_backed_up_volumes_of_the_namespace() {
        let volume = |name: &str, namespace: &str, claim: &str, annotation: &str| {
            let volume = json!({
                "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": "keelson.dev/node-folder", annotation: "{}"}},
                "spec": {"local": {"path": format!("/v/{name}")}, "claimRef": {"namespace": namespace, "name": claim}}});
            Arc::new(PersistentVolume::from_value(volume).unwrap())
        };
        let volumes = [
            volume("pvc-1", "shop", "data", BackupPolicy::KEY),
            volume("pvc-2", "shop", "log", BackupPolicy::KEY),
            volume("pvc-3", "shop", "cache", "other"),
            volume("pvc-4", "blog", "log", BackupPolicy::KEY),
        ];
        let used =
            ["data", "log", "cache"].map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        let pod = json!({"metadata": {"namespace": "shop"}, "spec": {"containers": [], "volumes": used}});
        let pods = [Arc::new(Pod::from_value(pod).unwrap())];
        assert_eq!(find_group("shop", "pvc-1", &volumes, &pods), ["pvc-1", "pvc-2"]);
        assert_eq!(find_group("blog", "pvc-4", &volumes, &pods), ["pvc-4"]);
    }
}
