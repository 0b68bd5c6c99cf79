//! Checks a VolumeRestore, and plans the write of its request.

use anyhow::{Context as _, Result, bail, ensure};
use api::Object as _;
use api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use api::storage::v1::StorageClass;
use jiff::SignedDuration;
use keelson_api::set_aside_volume::SetAsideVolumeStatus;
use keelson_api::volume_backup::StoredBackup;
use keelson_api::volume_operation::State;
use keelson_api::volume_restore::{Overwrite, RestoreStep, VolumeRestoreStatus};
use local_volumes::restore::{ExistingData, RestoreRequest};
use local_volumes::set_aside::{self, DataName};
use sha2::{Digest as _, Sha256};
use volume_backup::RepositoryPath;
use volume_planning::placement::{Placement, Preferences};
use volume_planning::restore::{
    RESTORED_VOLUME_PREFIX, TERMINATION_TIME, check_class, check_fits, check_location, check_replaceable, directory_on,
    existing_data,
};

use super::{ObservedRestore, VolumeRestore, objects};
use crate::operations::{Change, Plan, REQUEST_ID_LENGTH, claim_key, creation_time, request_id};
use crate::persistent_volume::{copy, from_backup};
use kube_controller_manager_shared::indexes::node_of;
use kube_controller_manager_shared::pods::is_terminated;

/// A later `notAfter` would make a manifest dangerous for as long as it is kept.
const MAX_CONFIRMATION_TIME: SignedDuration = SignedDuration::from_hours(24);

enum Source {
    Backup(StoredBackup),
    SetAside(SetAsideVolumeStatus),
}

/// The next write, and what the status must say before it.
struct NextWrite {
    change: Change,
    request_id: String,
    volume: String,
    node: String,
}

pub(super) fn plan(observed: &ObservedRestore<'_>) -> Plan<VolumeRestoreStatus> {
    let object = observed.object;
    let mut status = object.status.clone();
    let mut changes = Vec::new();
    // A claim that the restore has created must get its volume.
    if object.spec.cancel && observed.created_claim().is_none() {
        let state = State::Canceled("the restore is cancelled before it has started".into());
        return Plan { changes, state, status };
    }
    // The members that choose a node follow the first by name.
    let has_node = |other: &VolumeRestore| other.name() > object.name() || !other.status.node_name.is_empty();
    if let Some(state) = observed
        .group_obstacle(has_node)
        .filter(|_| observed.created_claim().is_none())
    {
        return Plan { changes, state, status };
    }
    let next = observed
        .source()
        .and_then(|source| Ok((observed.next_write(&source)?, source)));
    let state = match next {
        Ok((next, source)) => {
            status.step = Some(RestoreStep::Preparing);
            match source {
                Source::Backup(backup) => status.backup = Some(backup),
                Source::SetAside(data) => status.set_aside_volume = Some(data),
            }
            status.request_id = next.request_id;
            status.volume_name = next.volume;
            status.node_name = next.node;
            let is_checked = |other: &VolumeRestore| other.status.step.is_some();
            let obstacle = observed
                .group_obstacle(is_checked)
                .filter(|_| observed.created_claim().is_none());
            if status == object.status && obstacle.is_none() {
                changes.push(next.change);
            }
            obstacle.unwrap_or_else(|| State::Running("Preparing", "preparing".into(), None))
        }
        Err(error) => State::Failed("Refused", format!("{error:#}")),
    };
    Plan { changes, state, status }
}

impl ObservedRestore<'_> {
    fn source(&self) -> Result<Source> {
        let Some(name) = &self.object.spec.source.set_aside_volume_name else {
            return self.backup().map(Source::Backup);
        };
        let object = self.set_aside.as_ref();
        let object = object.with_context(|| format!("the SetAsideVolume {name} does not exist"))?;
        ensure!(!object.spec.delete_data, "the SetAsideVolume {name} is being deleted");
        Ok(Source::SetAside(object.status.clone()))
    }

    fn backup(&self) -> Result<StoredBackup> {
        // The API server has authorized a backup in the spec, and lets no tenant write the status.
        let given = self.object.spec.source.backup.clone().map(StoredBackup::from);
        if let Some(backup) = given.or_else(|| self.object.status.backup.clone()) {
            return Ok(backup);
        }
        let named = self.named_backup.clone().context("spec.source names no backup")?;
        named.map_err(anyhow::Error::msg)
    }

    fn new_volume_name(&self) -> String {
        format!("{RESTORED_VOLUME_PREFIX}{}", request_id(self.object))
    }

    pub(super) fn created_claim(&self) -> Option<std::sync::Arc<PersistentVolumeClaim>> {
        let claim = (self.claim)(&self.object.spec.claim_name)?;
        (claim.spec.as_ref()?.volume_name == Some(self.new_volume_name())).then_some(claim)
    }

    fn next_write(&self, source: &Source) -> Result<NextWrite> {
        let name = claim_key(self.object);
        if let Some(claim) = self.created_claim() {
            return self.create(Some(&claim), source);
        }
        let created = creation_time(self.object);
        let mut of_claim = self.related.iter().filter(|other| other.spec.claim_name == name.name);
        if let Some(later) = of_claim.find(|other| creation_time(other) > created) {
            bail!("the later VolumeRestore {} replaces it", later.name());
        }
        let Some(claim) = (self.claim)(&name.name) else {
            let expected = self.object.spec.overwrite.as_ref().and_then(|it| it.claim_uid.as_ref());
            ensure!(expected.is_none(), "the PersistentVolumeClaim {name} was deleted");
            return self.create(None, source);
        };
        let overwrite = self.object.spec.overwrite.as_ref().with_context(|| {
            format!("the PersistentVolumeClaim {name} already exists; choose another name, or set spec.overwrite")
        })?;
        self.check_confirmation(overwrite, &claim)?;
        let volume = self.local_volume_of(&claim);
        let volume =
            volume.with_context(|| format!("the PersistentVolumeClaim {name} is not bound to a local volume"))?;
        self.replace(&volume, source, overwrite)
    }

    fn check_confirmation(&self, overwrite: &Overwrite, claim: &PersistentVolumeClaim) -> Result<()> {
        let limit = overwrite.not_after.0;
        ensure!(
            self.now <= limit,
            "spec.overwrite.notAfter has passed, so the restore must be confirmed again"
        );
        ensure!(
            limit.duration_since(creation_time(self.object)) <= MAX_CONFIRMATION_TIME,
            "spec.overwrite.notAfter must be at most 24 hours after the creation of the VolumeRestore"
        );
        ensure!(
            overwrite.claim_uid.as_ref().is_none_or(|uid| uid == claim.uid()),
            "the PersistentVolumeClaim {} was replaced by another with its name",
            claim.key()
        );
        Ok(())
    }

    /// A tenant can name any volume in a claim, so only the volume's side proves the binding.
    fn local_volume_of(&self, claim: &PersistentVolumeClaim) -> Option<std::sync::Arc<PersistentVolume>> {
        let volume = (self.volume)(claim.spec.as_ref()?.volume_name.as_deref()?)?;
        (copy::is_bound_to(&volume, claim) && node_of(&volume).is_some()).then_some(volume)
    }

    fn replace(&self, volume: &PersistentVolume, source: &Source, overwrite: &Overwrite) -> Result<NextWrite> {
        let claim = claim_key(self.object).to_string();
        match source {
            Source::Backup(backup) => {
                backup
                    .repository
                    .parse::<RepositoryPath>()
                    .map_err(anyhow::Error::msg)?;
                check_fits(&claim, volume, backup)?;
            }
            Source::SetAside(_) => check_replaceable(&claim, volume)?,
        }
        let node_name = self.object.spec.node_name.as_deref().or(node_of(volume));
        let node_name = node_name.unwrap_or_default();
        let node = (self.node)(node_name).with_context(|| format!("the node {node_name} does not exist"))?;
        let class = (self.class)(placement_rules::volume::class_of_volume(volume));
        let directory = directory_on(&node, class.as_deref())?;
        let limit = overwrite.not_after.0.min(self.now + TERMINATION_TIME);
        let existing_data = existing_data(volume, node_name, limit);
        let keeps_data = set_aside::is_supported(node.annotations());
        if matches!(existing_data, ExistingData::DeleteIfUnchangedSince(_)) && !overwrite.delete_data {
            ensure!(
                overwrite.keep_data,
                "{claim} has data on {node_name}, which the restore replaces only with spec.overwrite.keepData or deleteData"
            );
            ensure!(
                keeps_data,
                "the kubelet of {node_name} would delete the present data of {claim}; upgrade it, or set spec.overwrite.deleteData in a VolumeRestore"
            );
        }
        let mut request = match source {
            Source::Backup(backup) => {
                check_location(&node, backup)?;
                RestoreRequest::new(self.manifest_id(overwrite, &backup.id), backup, existing_data)
            }
            Source::SetAside(listed) => {
                let data = listed.data.as_ref().filter(|_| listed.volume_name == volume.name());
                let data = data.with_context(|| format!("the SetAsideVolume is not data of {claim}"))?;
                let name = DataName::of_path(&data.path).context("the SetAsideVolume has an invalid path")?;
                // A node's report alone must never bring a volume and its pods to that node.
                ensure!(
                    listed.node_name == node_name,
                    "the data is on {}; a cluster administrator can switch to it with that node in spec.nodeName",
                    listed.node_name
                );
                ensure!(keeps_data, "the kubelet of {node_name} cannot switch back; upgrade it");
                RestoreRequest {
                    id: self.manifest_id(overwrite, &data.id),
                    taken_at: data.last_change_time.0,
                    existing_data,
                    set_aside: Some(name.to_string()),
                    ..RestoreRequest::default()
                }
            }
        };
        request.is_held = self.object.spec.group.is_some();
        Ok(NextWrite {
            change: Change::UpdateVolume(Box::new(objects::with_request(volume, &request, &node, directory))),
            request_id: request.id,
            volume: volume.name().to_owned(),
            node: node_name.to_owned(),
        })
    }

    /// The same for an object that is created again from its manifest. The kubelet carries out each ID only once.
    fn manifest_id(&self, overwrite: &Overwrite, source_id: &str) -> String {
        let node = self.object.spec.node_name.as_deref().unwrap_or_default();
        let (limit, deletes) = (overwrite.not_after.0.as_second(), overwrite.delete_data);
        let text = format!("{} {source_id} {node} {limit} {deletes}", self.object.key());
        let digest = Sha256::digest(text);
        let bytes = digest.iter().take(REQUEST_ID_LENGTH / 2);
        bytes.map(|byte| format!("{byte:02x}")).collect()
    }

    /// The claim comes first, because a quota may refuse it.
    fn create(&self, claim: Option<&PersistentVolumeClaim>, source: &Source) -> Result<NextWrite> {
        let name = claim_key(self.object);
        let Source::Backup(backup) = source else {
            bail!("a SetAsideVolume can be restored only into its own claim");
        };
        let repository: RepositoryPath = backup.repository.parse().map_err(anyhow::Error::msg)?;
        let class = (self.class)(&backup.storage_class_name);
        let class = check_class(class.as_deref(), backup)?;
        let node_name = &self.node_for_new_claim(backup, &repository, class)?;
        let node = (self.node)(node_name).with_context(|| format!("the node {node_name} does not exist"))?;
        directory_on(&node, Some(class))?;
        check_location(&node, backup)?;
        let mut request = RestoreRequest::new(request_id(self.object), backup, ExistingData::Unexpected);
        request.is_held = self.object.spec.group.is_some();
        let volume_name = self.new_volume_name();
        let change = match claim {
            None => Change::CreateClaim(Box::new(objects::new_claim(&name, backup, &volume_name))),
            Some(claim) => {
                // A tenant may have created it, with what its quota allows.
                let claimed_class = claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
                ensure!(claimed_class == Some(class.name()), "{name} has another StorageClass");
                let volume = from_backup::restored_volume(volume_name.clone(), claim, class, &node, &request)
                    .map_err(anyhow::Error::msg)?;
                check_fits(&name.to_string(), &volume, backup)?;
                Change::CreateVolume(Box::new(volume))
            }
        };
        Ok(NextWrite {
            change,
            request_id: request.id,
            volume: volume_name,
            node: node_name.to_owned(),
        })
    }

    fn node_for_new_claim(
        &self,
        backup: &StoredBackup,
        repository: &RepositoryPath,
        class: &StorageClass,
    ) -> Result<String> {
        let recorded_node =
            |member: &VolumeRestore| Some(member.status.node_name.clone()).filter(|name| !name.is_empty());
        let fixed_node = |member: &VolumeRestore| {
            member.spec.node_name.clone().or_else(|| {
                let claim = (self.claim)(&member.spec.claim_name)?;
                let volume = self.local_volume_of(&claim)?;
                node_of(&volume).map(String::from)
            })
        };
        let decided = self
            .object
            .spec
            .node_name
            .clone()
            .or_else(|| recorded_node(self.object))
            .or_else(|| self.companions().find_map(fixed_node))
            .or_else(|| self.companions().find_map(recorded_node));
        if let Some(node) = decided {
            return Ok(node);
        }
        let original = (self.claim)(&repository.claim).filter(|claim| claim.uid() == repository.uid);
        let original = original.and_then(|claim| self.local_volume_of(&claim));
        let mut objects = (self.cluster)();
        objects.pods = self
            .pods
            .iter()
            .filter(|pod| !is_terminated(pod))
            .map(|pod| pod.to_pod())
            .collect();
        let group = Vec::from_iter(self.companions().map(claim_key));
        let preferences = Preferences {
            wanted: None,
            current: original.as_deref().and_then(node_of),
            recorded: backup.node_name.as_deref(),
            class: Some(class),
            group: &group,
        };
        Placement::new(objects).choose(&claim_key(self.object), preferences)
    }
}
