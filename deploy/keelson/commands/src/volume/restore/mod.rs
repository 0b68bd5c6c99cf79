//! `keelson volume restore`. The command chooses the backup and the node, and asks for confirmation. A VolumeRestore does
//! the rest, also if the command is interrupted.

mod execute;
mod legacy;
mod placement;
mod plan;

use anyhow::{Context, Result, bail, ensure};
use api::Object as _;
use api::storage::v1::StorageClass;
use diagnosis::Json as _;
use jiff::Timestamp;
use keelson_host::backups::claims::{ClaimName, LocalVolume, VOLUMES};
use keelson_host::backups::repositories::{Repositories, RestorePoint};
use keelson_host::cluster::api::ApiClient;
use keelson_host::system::{block_on, output};
use local_volumes::backup::BackupStatus;
use local_volumes::restore::ExistingData;
use local_volumes::state::CREATED_CONDITION;
use volume_planning::restore::{check_class, check_fits};

use placement::Placement;
use plan::{PointChoice, Restore, Target};

#[derive(clap::Args)]
pub struct RestoreArguments {
    /// The PersistentVolumeClaim, as NAMESPACE/NAME or NAME. It is created again if it was deleted.
    #[arg(required_unless_present = "lost")]
    claim: Option<String>,
    /// Restore every volume whose node is gone or not Ready, or whose data is missing; or only those of NODE.
    #[arg(long, value_name = "NODE", num_args = 0..=1, conflicts_with_all = ["claim", "backup", "new_claim", "cancel"])]
    lost: Option<Option<String>>,
    /// The backup's ID from `keelson volume backups` [default: the newest].
    #[arg(long, value_name = "ID", conflicts_with = "before")]
    backup: Option<String>,
    /// Use the newest backup up to this time, such as 2026-03-01T09:00:00Z.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    before: Option<Timestamp>,
    /// Restore into a new claim with this name, as NAMESPACE/NAME or NAME in the same namespace.
    #[arg(long = "as", value_name = "CLAIM")]
    new_claim: Option<String>,
    /// The node for the data [default: the volume's node if it is Ready, or else the one with the fewest volumes].
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    /// Give up the claim's unfinished restore, and return to its previous data.
    #[arg(long, conflicts_with_all = ["backup", "before", "new_claim", "to"])]
    cancel: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

fn parse_time(text: &str) -> Result<Timestamp, &'static str> {
    text.parse()
        .map_err(|_| "expected a time with a zone, such as 2026-03-01T09:00:00Z")
}

pub(super) fn run(api: &ApiClient, arguments: &RestoreArguments) -> Result<()> {
    let claim = arguments.claim.as_deref();
    let claim = claim.map(|claim| ClaimName::parse(claim, &api.namespace)).transpose()?;
    if let Some(claim) = claim.as_ref().filter(|_| arguments.cancel) {
        return block_on(execute::cancel(api, claim))?;
    }
    let volumes = block_on(LocalVolume::list(api))??;
    let planner = Planner {
        api,
        arguments,
        repositories: Repositories::of_cluster(api)?,
        placement: block_on(Placement::read(api, &volumes))??,
        volumes,
    };
    let (restores, failures) = match &claim {
        Some(claim) => (vec![planner.plan_claim(claim)?], 0),
        None => planner.plan_lost()?,
    };
    if restores.is_empty() && failures == 0 {
        output::line("no volume is lost");
    }
    for restore in &restores {
        let pods = block_on(restore.claim().pods(api))??;
        output::line(restore.describe(&pods, &planner.placement, Timestamp::now()));
    }
    if arguments.lost == Some(None) {
        planner.print_missing_claims();
    }
    if restores.iter().any(Restore::overwrites) && !arguments.yes {
        output::confirm()?;
    }
    block_on(execute::run(api, &restores))??;
    ensure!(failures == 0, "{failures} lost volume(s) could not be restored");
    Ok(())
}

struct Planner<'a> {
    api: &'a ApiClient,
    arguments: &'a RestoreArguments,
    repositories: Repositories,
    placement: Placement,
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

    fn plan_claim(&self, source: &ClaimName) -> Result<Restore> {
        let volume = self.bound_volume(source);
        let own = volume.map(|volume| &volume.repository);
        let points = self.repositories.points_of(source, own)?;
        ensure!(
            !points.is_empty(),
            "{source} has no backups; see `keelson volume backups`"
        );
        if let Some(volume) = volume {
            plan::check_not_superseded(volume, &points, self.choice(), Timestamp::now())
                .with_context(|| source.clone())?;
        }
        let point = plan::choose_point(&points, own, self.choice(), Timestamp::now()).with_context(|| {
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
        let mut restores = Vec::new();
        let mut failures = 0;
        for volume in self.volumes.iter().filter(|volume| volume.is_bound()) {
            if only_node.as_ref().is_some_and(|node| *node != volume.node) {
                continue;
            }
            match self.plan_if_lost(volume) {
                Ok(restore) => restores.extend(restore),
                Err(error) => {
                    output::line(format_args!("{}: cannot be restored: {error:#}", volume.claim()));
                    failures += 1;
                }
            }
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
        let mut claims = Vec::from_iter(paths.into_iter().map(|path| ClaimName {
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

    fn plan_if_lost(&self, volume: &LocalVolume) -> Result<Option<Restore>> {
        let pending = volume.pending_restore();
        let is_node_ready = self.placement.is_ready(&volume.node);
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
            .filter(|request| !matches!(request.existing_data, ExistingData::DeleteIfUnchangedSince(_)));
        let (points, own, choice) = match interrupted {
            Some(request) if self.arguments.before.is_none() => {
                let repository = request.repository.parse().map_err(anyhow::Error::msg)?;
                (
                    self.repositories.points_in(&repository)?,
                    None,
                    PointChoice::Id(&request.snapshot),
                )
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
        self.in_place(volume, point).map(Some)
    }

    fn was_used(&self, volume: &LocalVolume) -> Result<bool> {
        let claim = block_on(volume.claim().get(self.api))??;
        let has_backup = volume
            .annotation::<BackupStatus>()
            .is_some_and(|status| status.last_good.is_some());
        Ok(has_backup || claim.condition(CREATED_CONDITION)["status"] == "True")
    }

    fn in_place(&self, volume: &LocalVolume, point: &RestorePoint) -> Result<Restore> {
        check_fits(&volume.claim().to_string(), &volume.object, &point.stored())?;
        let spec = volume.object.spec.as_ref();
        let class = spec.and_then(|spec| spec.storage_class_name.as_deref());
        let class = self.storage_class(class.unwrap_or_default())?;
        let wanted = self.arguments.to.as_deref();
        Ok(Restore {
            point: point.clone(),
            node: self.placement.choose(wanted, Some(&volume.node), class.as_ref())?,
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
        let node = self.placement.choose(self.arguments.to.as_deref(), near, Some(class))?;
        self.check_is_absent(&claim)?;
        Ok(Restore {
            point: point.clone(),
            node,
            target: Target::New(claim),
        })
    }

    fn check_is_absent(&self, name: &ClaimName) -> Result<()> {
        let claim = block_on(name.get(self.api))??;
        if claim.is_null() {
            return Ok(());
        }
        let volume = claim["spec"]["volumeName"].as_str().unwrap_or_default();
        if plan::is_restored_volume_name(volume)
            && claim["status"]["phase"] == "Pending"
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
        if !volume_backup::RepositoryPath::is_segment(name) {
            return Ok(None);
        }
        let path = format!("/apis/storage.k8s.io/v1/storageclasses/{name}");
        let class = block_on(self.api.get_optional(&path))??;
        Ok((!class.is_null())
            .then(|| StorageClass::from_value(class))
            .transpose()?)
    }
}
