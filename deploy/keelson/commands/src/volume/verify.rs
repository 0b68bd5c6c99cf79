//! `keelson volume verify`.

use anyhow::{Context, Result, bail};
use keelson_host::backups::claims::{ClaimName, LocalVolume};
use keelson_host::backups::repositories::Repositories;
use keelson_host::backups::verification::{Depth, check, record};
use keelson_host::cluster::api::ApiClient;
use keelson_host::system::{block_on, output};
use local_volumes::backup::BackupStatus;
use volume_backup::ResticError;

pub(super) fn run(api: &ApiClient, claim: &str) -> Result<()> {
    let claim = ClaimName::parse(claim, &api.namespace)?;
    let volume = block_on(LocalVolume::of_claim(api, &claim))??;
    let repositories = Repositories::of_cluster(api)?;
    repositories.check_can_unlock()?;
    let repository = repositories.open(&volume.repository)?;
    output::line(format_args!("{claim}: reading {}", repository.restic.url()));
    let has_backup = volume
        .annotation::<BackupStatus>()
        .is_some_and(|status| status.last_good.is_some());
    let outcome = match check(&repository.restic, Depth::AllData) {
        Err(ResticError::NoRepository) if has_backup => bail!(
            "the repository has disappeared with its backups; put it back, or start a new one with `keelson volume backup {claim}`"
        ),
        Err(ResticError::NoRepository) => {
            bail!("{claim} has no backups; take one with `keelson volume backup {claim}`")
        }
        // These say nothing about the repository.
        Err(error @ (ResticError::Locked(_) | ResticError::NotInstalled | ResticError::Io(_))) => {
            return Err(error.into());
        }
        outcome => outcome,
    };
    record(api, &volume, outcome.as_ref().err())?;
    outcome.with_context(|| format!("the backups of {claim} failed verification"))?;
    output::line(format_args!("{claim}: the backups are intact"));
    Ok(())
}
