//! Plans the backups of one node's volumes.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::Object as _;
use api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim};
use jiff::Timestamp;
use local_volumes::JsonAnnotation as _;
use local_volumes::backup::BackupPolicy;
use local_volumes::restore::RestoreRequest;
use volume_backup::secrets::{LocationCredentials, NodeCredentials, Settings};
use volume_backup::{Destination, RepositoryPath};

use super::schedule::BackupTimes;

/// Annotation that you set on a PersistentVolumeClaim or a namespace: `false` excludes volumes from backups, and `true`
/// includes generic ephemeral ones. The claim's value wins.
const OPT_OUT_ANNOTATION: &str = "keelson.dev/backup";
/// These keep a node's Secret below the size limit.
const MAX_PASSWORDS_PER_NODE: usize = 5000;
const MAX_RESTORES_PER_NODE: usize = 2000;

pub(super) struct ClusterSettings {
    pub settings: Settings,
    pub master_key: String,
}

pub(super) struct Location {
    pub destination: Destination,
    pub master_key: String,
}

pub(super) struct ObservedVolume {
    pub volume: Arc<PersistentVolume>,
    /// The claim with the name in the volume's `claimRef`.
    pub claim: Option<Arc<PersistentVolumeClaim>>,
    pub namespace: Option<Arc<Namespace>>,
    /// `None` if the cluster's interval applies.
    pub times: Option<BackupTimes>,
}

pub(super) struct NodePlan {
    /// `None` if the node needs no access to the backups.
    pub credentials: Option<NodeCredentials>,
    pub policy_changes: Vec<(Arc<PersistentVolume>, Option<BackupPolicy>)>,
    /// Their requests are removed. A node could otherwise reopen one, and get the password of its repository.
    pub completed_restores: Vec<Arc<PersistentVolume>>,
}

/// `None` if the annotation is missing. Any value but `false` keeps the backups on.
pub(super) fn wants_backups(annotations: &BTreeMap<String, String>) -> Option<bool> {
    let value = annotations.get(OPT_OUT_ANNOTATION)?;
    Some(!value.trim().eq_ignore_ascii_case("false"))
}

/// Only the volume's side proves a binding, and neither a tenant nor a node can write it.
pub(crate) fn repository_of(volume: &PersistentVolume) -> Option<RepositoryPath> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    RepositoryPath::new(claim.namespace.as_ref()?, claim.name.as_ref()?, claim.uid.as_ref()?)
}

impl ObservedVolume {
    /// `None` if the claim is gone, or is a later one with the same name.
    pub(super) fn own_claim(&self) -> Option<&PersistentVolumeClaim> {
        let repository = repository_of(&self.volume)?;
        self.claim.as_deref().filter(|claim| claim.uid() == repository.uid)
    }

    /// The repository, if the volume should be backed up.
    fn backup_repository(&self) -> Option<RepositoryPath> {
        let repository = repository_of(&self.volume)?;
        let claim = self.own_claim()?;
        let is_bound = self.volume.status.as_ref()?.phase.as_deref() == Some("Bound");
        let is_ephemeral = claim.controller().is_some_and(|owner| owner.kind == "Pod");
        let namespace_wants = || wants_backups(self.namespace.as_ref()?.annotations());
        let is_wanted = wants_backups(claim.annotations())
            .or(is_ephemeral.then_some(false))
            .or_else(namespace_wants)
            .unwrap_or(true);
        (is_bound && is_wanted).then_some(repository)
    }

    fn pending_restore(&self) -> Option<PendingRestore> {
        let request = RestoreRequest::pending(self.volume.annotations())?;
        Some(PendingRestore {
            namespace: repository_of(&self.volume).map(|own| own.namespace).unwrap_or_default(),
            repository: request.repository.parse().ok()?,
            location: request.location,
        })
    }
}

struct PendingRestore {
    /// Of the claim that gets the data.
    namespace: String,
    repository: RepositoryPath,
    location: Option<String>,
}

/// The namespaces take turns, so that one with many claims loses its own newest ones.
fn share_evenly<T>(items: Vec<T>, limit: usize, namespace_of: impl Fn(&T) -> &str) -> Vec<T> {
    if items.len() <= limit {
        return items;
    }
    let mut counts = BTreeMap::<String, usize>::new();
    let mut turns = Vec::new();
    for item in items {
        let count = counts.entry(namespace_of(&item).to_owned()).or_default();
        *count += 1;
        turns.push((*count, item));
    }
    turns.sort_by_key(|(turn, _)| *turn);
    turns.into_iter().take(limit).map(|(_, item)| item).collect()
}

/// `None` if there is no password to hand out.
fn credentials(
    cluster: Option<&ClusterSettings>,
    known_locations: &BTreeMap<String, Location>,
    own: &[RepositoryPath],
    restores: &[PendingRestore],
) -> Option<NodeCredentials> {
    let entry = |repository: &RepositoryPath, key: &str| (repository.uid.clone(), repository.password(key));
    let own_entry = |repository: &RepositoryPath| cluster.map(|cluster| entry(repository, &cluster.master_key));
    let mut passwords = BTreeMap::from_iter(own.iter().filter_map(own_entry));
    let mut locations = BTreeMap::<String, LocationCredentials>::new();
    for restore in restores {
        let Some(name) = &restore.location else {
            passwords.extend(own_entry(&restore.repository));
            continue;
        };
        let Some(location) = known_locations.get(name) else {
            continue;
        };
        let granted = locations.entry(name.clone()).or_insert_with(|| LocationCredentials {
            destination: location.destination.clone(),
            passwords: BTreeMap::new(),
        });
        granted
            .passwords
            .extend([entry(&restore.repository, &location.master_key)]);
    }
    if passwords.is_empty() && locations.is_empty() {
        return None;
    }
    Some(NodeCredentials {
        destination: cluster.map(|cluster| cluster.settings.destination.clone()),
        passwords,
        upload_bytes_per_second: cluster.and_then(|cluster| cluster.settings.upload_bytes_per_second),
        locations,
    })
}

/// The volumes of a removed node keep their policies, so that their backups count as overdue. The host may still have
/// a valid certificate, so it gets no credentials. `locations` are by the name of their BackupLocation.
pub(super) fn plan(
    cluster: Option<&ClusterSettings>,
    locations: &BTreeMap<String, Location>,
    has_node: bool,
    mut volumes: Vec<ObservedVolume>,
    now: Timestamp,
) -> NodePlan {
    volumes.sort_by_cached_key(|observed| {
        let created = observed.volume.metadata.creation_timestamp.as_ref();
        (created.map(|time| time.0), observed.volume.name().to_owned())
    });
    let mut repositories = Vec::new();
    let mut policy_changes = Vec::new();
    for observed in &volumes {
        let repository = observed.backup_repository();
        let current = BackupPolicy::from_annotations(observed.volume.annotations());
        let wanted = cluster.filter(|_| repository.is_some()).map(|cluster| BackupPolicy {
            interval_seconds: observed
                .times
                .as_ref()
                .map_or(cluster.settings.interval_seconds, |it| it.longest_gap),
            cron: observed.times.as_ref().map(|times| times.cron.clone()),
            namespace_uid: observed.namespace.as_ref().and_then(|it| it.metadata.uid.clone()),
            since: current.as_ref().map_or(now, |policy| policy.since),
        });
        if wanted != current {
            policy_changes.push((observed.volume.clone(), wanted));
        }
        repositories.extend(repository);
    }
    let repositories = share_evenly(repositories, MAX_PASSWORDS_PER_NODE, |it| it.namespace.as_str());
    let restores = Vec::from_iter(volumes.iter().filter_map(ObservedVolume::pending_restore));
    let restores = share_evenly(restores, MAX_RESTORES_PER_NODE, |it| it.namespace.as_str());
    let credentials = credentials(cluster, locations, &repositories, &restores).filter(|_| has_node);
    let has_completed_restore = |volume: &Arc<PersistentVolume>| {
        let annotations = volume.annotations();
        RestoreRequest::from_annotations(annotations).is_some() && RestoreRequest::pending(annotations).is_none()
    };
    let all_volumes = volumes.into_iter().map(|observed| observed.volume);
    NodePlan {
        completed_restores: all_volumes.filter(has_completed_restore).collect(),
        credentials,
        policy_changes,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn cluster() -> ClusterSettings {
        ClusterSettings {
            settings: Settings {
                destination: Destination::Directory("/backups".into()),
                interval_seconds: 60,
                upload_bytes_per_second: Some(7),
                schedule: None,
                time_zone: None,
            },
            master_key: "key".into(),
        }
    }

    fn locations() -> BTreeMap<String, Location> {
        BTreeMap::from(["old", "unused"].map(|name| {
            let location = Location {
                destination: Destination::Directory(format!("/{name}")),
                master_key: name.into(),
            };
            (name.to_owned(), location)
        }))
    }

    /// Each argument is merged into a plain bound volume, its claim and its namespace.
    fn observed(volume: Value, claim: Value, namespace: Value) -> ObservedVolume {
        let merged = |mut object: Value, patch: Value| {
            api::patch::merge_patch(&mut object, &patch);
            object
        };
        let bound = json!({
            "spec": {"claimRef": {"namespace": "shop", "name": "data", "uid": "1"}},
            "status": {"phase": "Bound"},
        });
        let claim = merged(json!({"metadata": {"uid": "1"}}), claim);
        ObservedVolume {
            volume: Arc::new(PersistentVolume::from_value(merged(bound, volume)).unwrap()),
            claim: Some(Arc::new(PersistentVolumeClaim::from_value(claim).unwrap())),
            namespace: Some(Arc::new(Namespace::from_value(namespace).unwrap())),
            times: None,
        }
    }

    fn annotated(key: &str, value: &str) -> Value {
        json!({"metadata": {"annotations": {key: value}}})
    }

    fn password_uids(plan: &NodePlan) -> Vec<&str> {
        let passwords = plan.credentials.iter().flat_map(|credentials| &credentials.passwords);
        passwords.map(|(uid, _)| uid.as_str()).collect()
    }

    #[test]
    fn bound_volumes_are_backed_up_unless_they_opt_out() {
        let plain = || json!({});
        let opt = |value| annotated(OPT_OUT_ANNOTATION, value);
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "2", "controller": true});
        let ephemeral = json!({"metadata": {"ownerReferences": [owner]}});
        let released = json!({"status": {"phase": "Released"}});
        let snapshot = json!({"spec": {"claimRef": {"namespace": null, "uid": null}}});
        let successor = json!({"metadata": {"uid": "2"}});
        for (case, volume, claim, namespace, expected) in [
            ("plain", plain(), plain(), plain(), true),
            ("claim opts out", plain(), opt(" False"), plain(), false),
            ("namespace opts out", plain(), plain(), opt("false"), false),
            ("claim overrides it", plain(), opt("true"), opt("false"), true),
            ("typo", plain(), opt("flase"), plain(), true),
            ("ephemeral", plain(), ephemeral, opt("true"), false),
            ("released", released, plain(), plain(), false),
            ("snapshot", snapshot, plain(), plain(), false),
            ("another claim of that name", plain(), successor, plain(), false),
        ] {
            let volumes = vec![observed(volume, claim, namespace)];
            let plan = plan(Some(&cluster()), &locations(), true, volumes, Timestamp::UNIX_EPOCH);
            assert_eq!(plan.policy_changes.len(), usize::from(expected), "{case}");
            assert_eq!(password_uids(&plan), &["1"][..usize::from(expected)], "{case}");
        }
    }

    #[test]
    fn policy_keeps_its_start_and_ends_with_the_settings() {
        let policy = |interval_seconds| BackupPolicy {
            interval_seconds,
            since: Timestamp::UNIX_EPOCH,
            cron: None,
            namespace_uid: None,
        };
        let changes = |cluster: Option<&ClusterSettings>, current: BackupPolicy| {
            let volume = observed(annotated(BackupPolicy::KEY, &current.to_text()), json!({}), json!({}));
            let plan = plan(cluster, &locations(), true, vec![volume], Timestamp::MAX);
            assert_eq!(plan.credentials.is_some(), cluster.is_some());
            Vec::from_iter(plan.policy_changes.into_iter().map(|(_, policy)| policy))
        };
        assert_eq!(changes(Some(&cluster()), policy(60)), []);
        assert_eq!(changes(Some(&cluster()), policy(5)), [Some(policy(60))]);
        assert_eq!(changes(None, policy(60)), [None]);
    }

    #[test]
    fn node_has_the_password_of_another_repository_only_during_its_restore() {
        let request = json!({
            "id": "a", "repository": "shop/old/9", "snapshot": "00", "takenAt": "2026-01-01T00:00:00Z", "bytes": 1,
        });
        for (status, expected) in [
            (json!({"id": "earlier", "isComplete": true}), &["1", "9"][..]),
            (json!({"id": "a", "isComplete": true}), &["1"]),
        ] {
            let annotations = json!({
                RestoreRequest::KEY: request.to_string(),
                local_volumes::restore::RestoreStatus::KEY: status.to_string(),
            });
            let volume = observed(json!({"metadata": {"annotations": annotations}}), json!({}), json!({}));
            let plan = plan(
                Some(&cluster()),
                &locations(),
                true,
                vec![volume],
                Timestamp::UNIX_EPOCH,
            );
            assert_eq!(password_uids(&plan), expected);
            assert_eq!(plan.completed_restores.len(), 2 - expected.len());
        }
    }

    #[test]
    fn policy_has_the_times_and_the_namespace() {
        let cron = local_volumes::backup::CronPolicy {
            schedule: "@hourly".into(),
            time_zone: "UTC".into(),
        };
        let mut volume = observed(json!({}), json!({}), json!({"metadata": {"uid": "n"}}));
        volume.times = Some(BackupTimes {
            cron: cron.clone(),
            longest_gap: 3600,
        });
        let plan = plan(
            Some(&cluster()),
            &locations(),
            true,
            vec![volume],
            Timestamp::UNIX_EPOCH,
        );
        let expected = BackupPolicy {
            interval_seconds: 3600,
            since: Timestamp::UNIX_EPOCH,
            cron: Some(cron),
            namespace_uid: Some("n".into()),
        };
        assert_eq!(plan.policy_changes[0].1, Some(expected));
    }

    #[test]
    fn node_gets_only_the_location_that_its_restore_reads() {
        let repository: RepositoryPath = "prod/old/9".parse().unwrap();
        for (location, expected) in [("old", vec![repository.password("old")]), ("deleted", vec![])] {
            let request = json!({
                "id": "a", "repository": "prod/old/9", "location": location, "snapshot": "00",
                "takenAt": "2026-01-01T00:00:00Z", "bytes": 1,
            });
            let volume = observed(
                annotated(RestoreRequest::KEY, &request.to_string()),
                json!({}),
                json!({}),
            );
            let plan = plan(
                Some(&cluster()),
                &locations(),
                true,
                vec![volume],
                Timestamp::UNIX_EPOCH,
            );
            assert_eq!(password_uids(&plan), ["1"]);
            let credentials = plan.credentials.unwrap();
            assert_eq!(credentials.upload_bytes_per_second, Some(7));
            let granted = credentials.locations.into_values().map(|it| it.passwords["9"].clone());
            assert_eq!(Vec::from_iter(granted), expected);
        }
    }

    #[test]
    fn cluster_without_backups_of_its_own_restores_from_a_location() {
        for (location, has_node, is_granted) in [
            (Some("old"), true, true),
            (Some("old"), false, false),
            (None, true, false),
        ] {
            let request = RestoreRequest {
                id: "a".into(),
                repository: "prod/old/9".into(),
                location: location.map(String::from),
                ..RestoreRequest::default()
            };
            let volume = observed(annotated(RestoreRequest::KEY, &request.to_text()), json!({}), json!({}));
            let plan = plan(None, &locations(), has_node, vec![volume], Timestamp::UNIX_EPOCH);
            assert!(plan.policy_changes.is_empty() && password_uids(&plan).is_empty());
            let granted = plan.credentials.map(|it| it.locations["old"].passwords.len());
            assert_eq!(granted, is_granted.then_some(1), "{location:?} {has_node}");
        }
    }

    #[test]
    fn namespace_with_many_claims_loses_only_its_own_passwords() {
        for (limit, expected) in [(5, "a1 a2 a3 b1 c1"), (4, "a1 b1 c1 a2"), (3, "a1 b1 c1")] {
            let shared = share_evenly(vec!["a1", "a2", "a3", "b1", "c1"], limit, |name| &name[..1]);
            assert_eq!(shared.join(" "), expected);
        }
    }

    #[test]
    fn removed_node_gets_no_credentials() {
        let volume = observed(json!({}), json!({}), json!({}));
        let plan = plan(
            Some(&cluster()),
            &locations(),
            false,
            vec![volume],
            Timestamp::UNIX_EPOCH,
        );
        assert!(plan.credentials.is_none());
        assert!(matches!(plan.policy_changes[..], [(_, Some(_))]));
    }
}
