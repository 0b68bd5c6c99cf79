//! Requests, follows and cancels moves of local volumes. kube-controller-manager carries them out, so a move continues
//! without the command.

mod follow;
mod placement;
mod planning;
#[cfg(test)]
mod tests;

use anyhow::{Context as _, Result, bail, ensure};
use api::Object;
use api::core::v1::{Node, PersistentVolume, Pod};
use api::policy::v1::PodDisruptionBudget;
use local_volumes::moves::MoveRequest;
use local_volumes::{JsonAnnotation as _, MOVE};
use serde_json::json;

use super::api::{ApiClient, status_code};
use super::config_store::random_hex;
use crate::system::output;
pub use follow::follow;
pub use planning::{MoveOptions, plan};
pub(crate) use planning::{PlannedMove, is_movable};

const VOLUMES: &str = "/api/v1/persistentvolumes";
/// The controller updates a volume's status every few seconds.
const MAX_CONFLICTS: usize = 10;

/// What decides whether volumes can move.
#[derive(Default)]
pub struct ClusterObjects {
    volumes: Vec<PersistentVolume>,
    nodes: Vec<Node>,
    /// Those that have not finished.
    pods: Vec<Pod>,
    budgets: Vec<PodDisruptionBudget>,
}

impl ClusterObjects {
    pub async fn read(api: &ApiClient) -> Result<Self> {
        let pods = "/api/v1/pods?fieldSelector=status.phase!%3DSucceeded,status.phase!%3DFailed";
        Ok(Self {
            volumes: list(api, VOLUMES).await?,
            nodes: list(api, "/api/v1/nodes").await?,
            pods: list(api, pods).await?,
            budgets: list(api, "/apis/policy/v1/poddisruptionbudgets").await?,
        })
    }
}

async fn list<K: Object>(api: &ApiClient, path: &str) -> Result<Vec<K>> {
    let items = api.list(path, "").await?.into_iter().map(K::from_value);
    items.collect::<Result<_, _>>().with_context(|| path.to_owned())
}

async fn get_volume(api: &ApiClient, name: &str) -> Result<Option<PersistentVolume>> {
    let value = api.get_optional(&format!("{VOLUMES}/{name}")).await?;
    Ok((!value.is_null())
        .then(|| PersistentVolume::from_value(value))
        .transpose()?)
}

/// Writes the request that `change` derives from the volume's current state.
async fn write_request(
    api: &ApiClient,
    name: &str,
    change: impl Fn(&PersistentVolume) -> Result<MoveRequest>,
) -> Result<()> {
    for _ in 0..MAX_CONFLICTS {
        let volume = get_volume(api, name).await?;
        let volume = volume.with_context(|| format!("PersistentVolume {name} was deleted"))?;
        let metadata = json!({
            "resourceVersion": volume.resource_version(),
            "annotations": {MOVE: change(&volume)?.to_text()},
        });
        match api
            .patch(&format!("{VOLUMES}/{name}"), &json!({"metadata": metadata}))
            .await
        {
            Err(error) if status_code(&error) == Some(409) => {}
            written => return written.map(drop),
        }
    }
    bail!("PersistentVolume {name} keeps changing; try again")
}

/// Starts the move with a single write, unless it is already running.
pub async fn start(api: &ApiClient, planned: &PlannedMove) -> Result<MoveRequest> {
    let mut request = planned.request.clone();
    if planned.is_running() {
        return Ok(request);
    }
    request.id = random_hex::<6>()?;
    // The controller checks the other conditions again.
    write_request(api, &request.volumes[0], |volume| {
        let is_free = !volume.annotations().contains_key(MOVE);
        ensure!(is_free, "another move of {} has just started; try again", volume.name());
        Ok(request.clone())
    })
    .await?;
    Ok(request)
}

/// Cancels the moves of these volumes, and waits until their pods may start again.
pub async fn cancel(api: &ApiClient, objects: &ClusterObjects, volumes: &[&str]) -> Result<()> {
    let mut requests = Vec::from_iter(volumes.iter().filter_map(|name| objects.running_move(name)));
    requests.sort_by(|one, other| one.id.cmp(&other.id));
    requests.dedup_by(|one, other| one.id == other.id);
    ensure!(!requests.is_empty(), "no move is running for these claims");
    for request in requests {
        let too_late = || {
            format!(
                "too late to cancel: {0} has the data; move it back afterwards, or if {0} is lost, delete its Node",
                request.target
            )
        };
        write_request(api, &request.volumes[0], |volume| {
            let current = MoveRequest::from_annotations(volume.annotations());
            let current = current.filter(|current| current.id == request.id);
            let mut current = current.context("the move has just ended; see `kubectl get pv -o wide`")?;
            ensure!(!current.is_installed(volume.annotations()), too_late());
            current.cancel = Some("an administrator asked for it".into());
            Ok(current)
        })
        .await?;
        let volumes = follow::until_ended(api, &request, false).await?;
        ensure!(follow::cancellation(&request, &volumes).is_some(), too_late());
        output::line(format_args!("cancelled; the data stays on {}", request.source));
    }
    Ok(())
}
