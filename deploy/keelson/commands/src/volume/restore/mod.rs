//! `keelson volume restore`. The command chooses the backup and the node, and asks for confirmation. A VolumeRestore does
//! the rest, also if the command is interrupted.

mod execute;
mod from_objects;
mod group;
mod legacy;
mod plan;
mod undo;

use std::cell::RefCell;

use anyhow::{Context, Result, bail, ensure};
use api::storage::v1::StorageClass;
use api::{Object as _, ObjectKey};
use jiff::Timestamp;
use keelson_host::backups::claims::{ClaimName, LocalVolume, VOLUMES};
use keelson_host::backups::repositories::{Repositories, RestorePoint};
use keelson_host::backups::search_path::SearchPath;
use keelson_host::cluster::api::ApiClient;
use keelson_host::system::{block_on, output};
use local_volumes::backup::BackupStatus;
use local_volumes::restore::ExistingData;
use volume_backup::{RepositoryPath, Snapshot};
use volume_planning::instant::{common_instant, newest_instants};
use volume_planning::placement::{Placement, Preferences};
use volume_planning::restore::{check_class, check_fits};

use super::{moves, objects, set_aside};
use plan::{PointChoice, Restore, Target};

#[derive(clap::Args)]
pub struct RestoreArguments {
    /// The PersistentVolumeClaim, as NAMESPACE/NAME or NAME. It is created again if it was deleted. Several claims of
    /// one namespace are restored together.
    #[arg(required_unless_present = "lost")]
    claim: Vec<String>,
    /// Restore every volume whose node is gone or not Ready, or whose data is missing; or only those of NODE.
    #[arg(long, value_name = "NODE", num_args = 0..=1, conflicts_with_all = ["claim", "backup", "new_claim", "cancel"])]
    lost: Option<Option<String>>,
    /// The backup's ID from `keelson volume backups`, or the name of its VolumeBackup [default: the newest].
    #[arg(long, value_name = "ID", conflicts_with = "before")]
    backup: Option<String>,
    /// Use the newest backup up to this time, such as 2026-03-01T09:00:00Z, also of an earlier claim with the name.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    before: Option<Timestamp>,
    /// Restore into a new claim with this name, as NAMESPACE/NAME or NAME in the same namespace.
    #[arg(long = "as", value_name = "CLAIM")]
    new_claim: Option<String>,
    /// The node for the data [default: the volume's node if it is Ready, or else one where its pods can run].
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    /// Give up the claim's unfinished restore, and return to its previous data.
    #[arg(long, conflicts_with_all = ["backup", "before", "new_claim", "to"])]
    cancel: bool,
    /// Switch back to the data that was set aside last, or with --to, to the latest on that node.
    #[arg(long, conflicts_with_all = ["lost", "backup", "before", "new_claim", "cancel"])]
    undo: bool,
    /// With --undo, the data's name from `keelson volume set-aside`.
    #[arg(long, value_name = "NAME", requires = "undo")]
    from: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// Print what the restore would do, and change nothing.
    #[arg(long, conflicts_with = "cancel")]
    dry_run: bool,
}

impl RestoreArguments {
    fn claims(&self, namespace: &str) -> Result<Vec<ClaimName>> {
        let mut claims: Vec<ClaimName> = Vec::new();
        for text in &self.claim {
            let claim = ClaimName::parse(text, namespace)?;
            ensure!(!claims.contains(&claim), "{claim} is named twice");
            ensure!(
                claims.iter().all(|other| other.namespace == claim.namespace),
                "claims that are restored together must be in one namespace"
            );
            claims.push(claim);
        }
        ensure!(
            claims.len() < 2 || self.new_claim.is_none(),
            "--as takes only one claim"
        );
        Ok(claims)
    }

    /// Returns whether to go on.
    fn confirm(&self, overwrites: bool) -> Result<bool> {
        if self.dry_run {
            output::line("dry run: nothing was changed");
        } else if overwrites && !self.yes {
            output::confirm()?;
        }
        Ok(!self.dry_run)
    }
}

fn key(claim: &ClaimName) -> ObjectKey {
    ObjectKey::new(&*claim.namespace, &*claim.name)
}

fn parse_time(text: &str) -> Result<Timestamp, &'static str> {
    text.parse()
        .map_err(|_| "expected a time with a zone, such as 2026-03-01T09:00:00Z")
}

pub(super) fn run(api: &ApiClient, arguments: &RestoreArguments) -> Result<()> {
    let mut claims = arguments.claims(&api.namespace)?;
    if arguments.cancel {
        for claim in &claims {
            block_on(execute::cancel(api, claim))??;
        }
        return Ok(());
    }
    if arguments.undo {
        return undo::run(api, arguments, &claims);
    }
    let names_object = arguments.backup.as_deref().is_some_and(|text| !Snapshot::is_id(text));
    let repositories = if names_object {
        None
    } else {
        objects::repositories(api)?
    };
    let Some(repositories) = repositories else {
        return from_objects::run(api, arguments, &claims);
    };
    let planner = Planner {
        api,
        arguments,
        repositories,
        placement: Placement::new(block_on(moves::read_objects(api))??).into(),
        group: claims
            .iter()
            .filter(|_| arguments.new_claim.is_none())
            .map(key)
            .collect(),
        volumes: block_on(LocalVolume::list(api))??,
    };
    // The claims that stay where they are come first, so that the others can follow them.
    claims.sort_by_key(|claim| {
        let volume = planner.bound_volume(claim);
        !volume.is_some_and(|volume| planner.placement.borrow().is_ready(&volume.node))
    });
    let (restores, failures) = if claims.is_empty() {
        planner.plan_lost()?
    } else {
        (planner.plan_claims(&claims)?, 0)
    };
    if restores.is_empty() && failures == 0 {
        output::line("no volume is lost");
    }
    let backups = Vec::from_iter(restores.iter().map(|restore| restore.point.stored()));
    for (restore, backup) in restores.iter().zip(&backups) {
        let pods = block_on(restore.claim().pods(api))??;
        let has_replaced_data = block_on(set_aside::has_replaced_data(api, &restore.claim()))?;
        let placement = planner.placement.borrow();
        output::line(restore.describe(&pods, &placement, has_replaced_data, Timestamp::now()));
        group::print_caveats(backup, &backups);
        if let Err(error) = placement.check_pods(&key(&restore.claim())) {
            output::line(format_args!(
                "  warning: a pod cannot run on {}: {error:#}",
                restore.node
            ));
        }
    }
    if arguments.lost == Some(None) {
        planner.print_missing_claims();
    }
    if arguments.confirm(restores.iter().any(Restore::overwrites))? {
        let now = Timestamp::now();
        let mut specs = Vec::from_iter(
            restores
                .iter()
                .map(|restore| (restore.claim(), restore.spec(&planner.placement.borrow(), now))),
        );
        // A pod cannot start on a lost volume anyway, and one failure must not stop the others.
        if !claims.is_empty() {
            group::join(&mut specs)?;
        }
        block_on(execute::run(api, &specs))??;
    }
    ensure!(failures == 0, "{failures} lost volume(s) could not be restored");
    Ok(())
}

struct Planner<'a> {
    api: &'a ApiClient,
    arguments: &'a RestoreArguments,
    repositories: SearchPath,
    placement: RefCell<Placement>,
    /// The claims that are restored together.
    group: Vec<ObjectKey>,
    volumes: Vec<LocalVolume>,
}

impl Planner<'_> {
    fn choice(&self) -> PointChoice<'_> {
        match &self.arguments.backup {
            Some(id) => PointChoice::Id(id),
            None => PointChoice::Newest {
                before: self.arguments.before,
            },
        }
    }

    fn bound_volume(&self, claim: &ClaimName) -> Option<&LocalVolume> {
        let mut volumes = self.volumes.iter();
        volumes.find(|volume| volume.is_bound() && volume.claim() == *claim)
    }

    fn plan_claims(&self, claims: &[ClaimName]) -> Result<Vec<Restore>> {
        let points = claims.iter().map(|claim| self.points_of(claim));
        let points = points.collect::<Result<Vec<_>>>()?;
        let ids = if claims.len() > 1 {
            self.common_backups(claims, &points)?
        } else {
            Vec::new()
        };
        let mut restores = Vec::new();
        for (index, (claim, points)) in claims.iter().zip(&points).enumerate() {
            let choice = ids.get(index).map_or(self.choice(), |id| PointChoice::Id(id));
            restores.push(self.plan_claim(claim, points, choice)?);
        }
        Ok(restores)
    }

    fn points_of(&self, source: &ClaimName) -> Result<Vec<RestorePoint>> {
        let volume = self.bound_volume(source);
        let points = self
            .repositories
            .points_of(source, volume.map(|volume| &volume.repository))?;
        ensure!(
            !points.is_empty(),
            "{source} has no backups; see `keelson volume backups`"
        );
        if let Some(volume) = volume {
            plan::check_not_superseded(volume, &points, self.choice(), Timestamp::now())
                .with_context(|| source.clone())?;
        }
        Ok(points)
    }

    /// The only repository to choose from. A time can be from before the claim was created again.
    fn only_repository(&self, claim: &ClaimName) -> Option<&RepositoryPath> {
        let volume = self.bound_volume(claim).filter(|_| self.arguments.before.is_none());
        volume.map(|volume| &volume.repository)
    }

    /// The ID of each claim's backup, or none if the claims were never backed up together.
    fn common_backups(&self, claims: &[ClaimName], points: &[Vec<RestorePoint>]) -> Result<Vec<String>> {
        let now = Timestamp::now();
        let choice = self.choice();
        let has_id = self.arguments.backup.is_some();
        let mut candidates = Vec::new();
        for (claim, points) in claims.iter().zip(points) {
            let own = self.only_repository(claim);
            let matching = points
                .iter()
                .filter(|point| has_id || plan::is_match(point, own, choice, now));
            candidates.push(Vec::from_iter(matching.map(RestorePoint::stored)));
        }
        let mut id = None;
        if has_id {
            let named = points
                .iter()
                .find_map(|points| plan::choose_point(points, None, choice, now));
            id = Some(named.context(group::NO_COMMON_BACKUP)?.snapshot.id.as_str());
        }
        let Some(indexes) = common_instant(&candidates, id) else {
            ensure!(!has_id, group::NO_COMMON_BACKUP);
            group::warn_of_different_instants();
            return Ok(Vec::new());
        };
        let mut ids = Vec::new();
        for ((claim, backups), index) in claims.iter().zip(&candidates).zip(indexes) {
            if let Some(newest) = backups.last().filter(|_| !has_id) {
                group::print_if_passed_over(claim, backups[index].time.0, newest.time.0);
            }
            ids.push(backups[index].id.clone());
        }
        Ok(ids)
    }

    fn plan_claim(&self, source: &ClaimName, points: &[RestorePoint], choice: PointChoice<'_>) -> Result<Restore> {
        let volume = self.bound_volume(source);
        let own = volume.map(|volume| &volume.repository);
        let point =
            plan::choose_point(points, self.only_repository(source), choice, Timestamp::now()).with_context(|| {
                format!("{source} has no such backup; choose one from `keelson volume backups {source}` with --backup")
            })?;
        if own == Some(&point.repository) && points.iter().any(|other| other.repository != point.repository) {
            output::line(format_args!(
                "note: a deleted claim of this name also has backups; see `keelson volume backups {source}`"
            ));
        }
        match (&self.arguments.new_claim, volume) {
            (None, Some(volume)) => self.in_place(volume, point),
            (None, None) => self.as_new_claim(source.clone(), point, None),
            (Some(name), _) => self.as_new_claim(ClaimName::parse(name, &source.namespace)?, point, volume),
        }
    }

    /// Also returns the number of lost volumes that cannot be restored.
    fn plan_lost(&self) -> Result<(Vec<Restore>, usize)> {
        let only_node = self.arguments.lost.clone().flatten();
        if let Some(node) = &only_node {
            ensure!(
                self.volumes.iter().any(|volume| volume.node == *node),
                "no volume is on a node named {node}; see `keelson volume list`"
            );
        }
        let mut lost = Vec::new();
        let mut failures = 0;
        for volume in self.volumes.iter().filter(|volume| volume.is_bound()) {
            if only_node.as_ref().is_some_and(|node| *node != volume.node) {
                continue;
            }
            match self.plan_if_lost(volume) {
                Ok(planned) => lost.extend(planned),
                Err(error) => {
                    output::line(format_args!("{}: cannot be restored: {error:#}", volume.claim()));
                    failures += 1;
                }
            }
        }
        let stored = |points: &[RestorePoint]| Vec::from_iter(points.iter().map(RestorePoint::stored));
        let candidates = Vec::from_iter(lost.iter().map(|(_, points)| stored(points)));
        let mut restores = Vec::new();
        for ((mut restore, mut points), index) in lost.into_iter().zip(newest_instants(&candidates)) {
            if let Some(point) = index.map(|index| points.swap_remove(index)) {
                group::print_if_passed_over(&restore.claim(), point.snapshot.time, restore.point.snapshot.time);
                restore.point = point;
            }
            restores.push(restore);
        }
        Ok((restores, failures))
    }

    /// A restored cluster lacks the claims that were created after its backup.
    fn print_missing_claims(&self) {
        let paths = match self.repositories.all() {
            Ok(paths) => paths,
            Err(error) => {
                return output::line(format_args!(
                    "warning: cannot list the backups of other claims: {error:#}"
                ));
            }
        };
        let mut claims = Vec::from_iter(paths.into_iter().map(|(path, _)| ClaimName {
            namespace: path.namespace,
            name: path.claim,
        }));
        claims.dedup();
        for claim in claims.iter().filter(|claim| self.bound_volume(claim).is_none()) {
            output::line(format_args!(
                "note: {claim} has backups, but no local volume; if you need it, run `keelson volume restore {claim}` within backup.volumes.keepFor"
            ));
        }
    }

    /// With the newest backup. Also returns all that it can use, oldest first.
    fn plan_if_lost(&self, volume: &LocalVolume) -> Result<Option<(Restore, Vec<RestorePoint>)>> {
        let pending = volume.pending_restore();
        let is_node_ready = self.placement.borrow().is_ready(&volume.node);
        if !plan::is_lost(volume, pending.as_ref(), is_node_ready) {
            if pending.is_some() {
                let claim = volume.claim();
                output::line(format_args!(
                    "{claim}: not lost, but it has an unfinished restore; restore it by name, or run `keelson volume restore {claim} --cancel`"
                ));
            }
            return Ok(None);
        }
        // An interrupted restore continues with the backup that was chosen for it, unless it was to replace data that
        // has been lost since. That data may have newer backups.
        let interrupted = pending
            .as_ref()
            .filter(|request| request.set_aside.is_none())
            .filter(|request| !matches!(request.existing_data, ExistingData::DeleteIfUnchangedSince(_)));
        let (mut points, own, choice) = match interrupted {
            Some(request) if self.arguments.before.is_none() => {
                let repository: RepositoryPath = request.repository.parse().map_err(anyhow::Error::msg)?;
                let source = ClaimName {
                    namespace: repository.namespace.clone(),
                    name: repository.claim.clone(),
                };
                let points = match request.location.as_deref() {
                    Some(name) => Repositories::of_location(self.api, Some(name))?.points_in(&repository)?,
                    // The cluster's own location may have changed since the request.
                    None => self.repositories.points_of(&source, Some(&repository))?,
                };
                (points, None, PointChoice::Id(&request.snapshot))
            }
            _ => {
                let own = Some(&volume.repository);
                (self.repositories.points_of(&volume.claim(), own)?, own, self.choice())
            }
        };
        plan::check_not_superseded(volume, &points, choice, Timestamp::now())?;
        let has_backup = points.iter().any(|point| point.repository == volume.repository);
        if !has_backup && is_node_ready && pending.is_none() && !self.was_used(volume)? {
            return Ok(None);
        }
        let point = plan::choose_point(&points, own, choice, Timestamp::now())
            .context("it has no backup, or none that is old enough")?;
        let restore = self.in_place(volume, point)?;
        points.retain(|point| plan::is_match(point, own, choice, Timestamp::now()));
        Ok(Some((restore, points)))
    }

    fn was_used(&self, volume: &LocalVolume) -> Result<bool> {
        let claim = block_on(volume.claim().get(self.api))??;
        let has_backup = volume
            .annotation::<BackupStatus>()
            .is_some_and(|status| status.last_good.is_some());
        Ok(has_backup || claim.as_ref().is_some_and(local_volumes::state::is_volume_created))
    }

    fn in_place(&self, volume: &LocalVolume, point: &RestorePoint) -> Result<Restore> {
        check_fits(&volume.claim().to_string(), &volume.object, &point.stored())?;
        let spec = volume.object.spec.as_ref();
        let class = spec.and_then(|spec| spec.storage_class_name.as_deref());
        let class = self.storage_class(class.unwrap_or_default())?;
        Ok(Restore {
            point: point.clone(),
            node: self.choose_node(&volume.claim(), Some(&volume.node), point, class.as_ref())?,
            target: Target::Existing(Box::new(volume.clone())),
        })
    }

    fn as_new_claim(&self, claim: ClaimName, point: &RestorePoint, source: Option<&LocalVolume>) -> Result<Restore> {
        let namespace = format!("/api/v1/namespaces/{}", claim.namespace);
        ensure!(
            !block_on(self.api.get_optional(&namespace))??.is_null(),
            "the namespace {} does not exist; create it first",
            claim.namespace
        );
        let class = self.storage_class(&point.volume.class)?;
        let class = check_class(class.as_ref(), &point.stored())?;
        let near = source.map(|volume| volume.node.as_str());
        let node = self.choose_node(&claim, near, point, Some(class))?;
        self.check_is_absent(&claim)?;
        Ok(Restore {
            point: point.clone(),
            node,
            target: Target::New(claim),
        })
    }

    fn choose_node(
        &self,
        claim: &ClaimName,
        current: Option<&str>,
        point: &RestorePoint,
        class: Option<&StorageClass>,
    ) -> Result<String> {
        let origin = point.snapshot.origin();
        let preferences = Preferences {
            wanted: self.arguments.to.as_deref(),
            current,
            recorded: origin.node.as_deref(),
            class,
            group: &self.group,
        };
        self.placement.borrow_mut().choose(&key(claim), preferences)
    }

    fn check_is_absent(&self, name: &ClaimName) -> Result<()> {
        let Some(claim) = block_on(name.get(self.api))?? else {
            return Ok(());
        };
        let volume = plan::volume_name(&claim);
        let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
        if plan::is_restored_volume_name(volume)
            && phase == Some("Pending")
            && block_on(self.api.get_optional(&format!("{VOLUMES}/{volume}")))??.is_null()
        {
            bail!("an interrupted restore has left the PersistentVolumeClaim {name} without a volume; delete it first");
        }
        if self.arguments.new_claim.is_some() {
            bail!("the PersistentVolumeClaim {name} already exists; choose another name for --as");
        }
        bail!(
            "the PersistentVolumeClaim {name} is not bound to a local volume; {}",
            plan::remedy_for_foreign_claim(&claim)
        )
    }

    fn storage_class(&self, name: &str) -> Result<Option<StorageClass>> {
        if !RepositoryPath::is_segment(name) {
            return Ok(None);
        }
        let path = format!("/apis/storage.k8s.io/v1/storageclasses/{name}");
        let class = block_on(self.api.get_optional(&path))??;
        Ok((!class.is_null())
            .then(|| StorageClass::from_value(class))
            .transpose()?)
    }
}
