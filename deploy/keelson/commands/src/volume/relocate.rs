//! `keelson volume move`.

use anyhow::{Context as _, Result, ensure};
use api::{Object as _, ObjectKey};
use keelson_host::backups::claims::ClaimName;
use keelson_host::cluster::api::ApiClient;
use keelson_host::system::{block_on, output};
use volume_planning::moves::{ClusterObjects, MoveOptions, plan};

use super::moves;

#[derive(clap::Args)]
pub struct MoveArguments {
    /// PersistentVolumeClaims, as NAMESPACE/NAME or NAME. The other claims of their pods move with them.
    #[arg(required = true, value_name = "CLAIM")]
    claims: Vec<String>,
    /// The node to move them to.
    #[arg(long, value_name = "NODE", required_unless_present = "cancel")]
    to: Option<String>,
    /// Also evict pods that have no controller. They are not replaced.
    #[arg(long)]
    force: bool,
    /// Check and print what would move, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Start the move and return. Run the command again to follow it.
    #[arg(long)]
    no_wait: bool,
    /// Cancel the move of these claims, and keep their data where it was.
    #[arg(long, conflicts_with_all = ["to", "force", "dry_run", "no_wait"])]
    cancel: bool,
}

pub(super) fn run(api: &ApiClient, arguments: &MoveArguments) -> Result<()> {
    block_on(async {
        let objects = moves::read_objects(api).await?;
        let mut claims = Vec::new();
        let mut volumes = Vec::new();
        for claim in &arguments.claims {
            let ClaimName { namespace, name } = ClaimName::parse(claim, &api.namespace)?;
            let key = ObjectKey::new(namespace, name);
            let volume = objects.volume_of(&key).with_context(|| {
                format!("PersistentVolumeClaim {key} does not exist or has no volume; see `kubectl get pvc -A`")
            })?;
            volumes.push(volume.name());
            claims.push(key);
        }
        let Some(target) = &arguments.to else {
            return cancel(api, &objects, &claims, &volumes).await;
        };
        let options = MoveOptions {
            target,
            evicts_bare_pods: arguments.force,
        };
        let planned = plan(&objects, &volumes, options)?;
        if planned.is_empty() {
            output::line(format_args!("already on {target}"));
        }
        for next in &planned {
            output::line(next);
            if arguments.dry_run {
                continue;
            }
            let started = moves::start(api, next, arguments.force).await?;
            if !arguments.no_wait {
                moves::follow(api, started).await?;
            }
        }
        Ok(())
    })?
}

async fn cancel(api: &ApiClient, objects: &ClusterObjects, claims: &[ObjectKey], volumes: &[&str]) -> Result<()> {
    let mut running = Vec::from_iter(volumes.iter().filter_map(|name| objects.running_move(name)));
    running.sort_by(|one, other| one.request.id.cmp(&other.request.id));
    running.dedup_by(|one, other| one.request.id == other.request.id);
    let mut was_any = !running.is_empty();
    for claim in claims {
        while let Some(unstarted) = moves::find_unstarted(api, claim).await? {
            moves::cancel(api, unstarted).await?;
            was_any = true;
        }
    }
    ensure!(was_any, "no move is running for these claims");
    for next in &running {
        moves::cancel_running(api, next).await?;
    }
    Ok(())
}
