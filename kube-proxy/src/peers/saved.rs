//! What the detector knows, on disk. A restarted kube-proxy could not otherwise tell a dead node from one that a
//! firewall has always hidden.

use std::path::Path;
use std::time::Duration;

use daemon::failure_log::FailureLog;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::detector::SavedPeer;
use crate::snapshot::boot_id;
use crate::state_file;

const FILE_NAME: &str = "peers.json";
/// In a large outage, the verdicts change on every tick.
const MIN_WRITE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
struct PeerFile {
    /// After a reboot, the node may be in another network or have another firewall.
    boot_id: Vec<u8>,
    peers: Vec<SavedPeer>,
}

/// `None` if the file is missing, corrupt or from an earlier boot.
pub(super) fn read(directory: &Path) -> Option<Vec<SavedPeer>> {
    let file: PeerFile = serde_json::from_slice(&std::fs::read(directory.join(FILE_NAME)).ok()?).ok()?;
    (file.boot_id == boot_id()).then_some(file.peers)
}

/// For a kube-proxy that does not probe, under which the verdicts would go stale.
pub(super) fn remove(directory: &Path) {
    let _ = std::fs::remove_file(directory.join(FILE_NAME));
}

fn write(directory: &Path, boot_id: Vec<u8>, peers: Vec<SavedPeer>) -> std::io::Result<()> {
    let content = serde_json::to_vec(&PeerFile { boot_id, peers })?;
    state_file::write(&directory.join(FILE_NAME), &content)
}

/// Saves each change of `peers`.
pub(super) async fn run_writer(directory: Option<&Path>, mut peers: watch::Receiver<Vec<SavedPeer>>) {
    let Some(directory) = directory else { return };
    let failure_log = FailureLog::new(
        "save the unreachable nodes for the next start",
        "check the file system of /var/lib/kube-proxy",
    );
    while peers.changed().await.is_ok() {
        let latest = peers.borrow_and_update().clone();
        let directory = directory.to_owned();
        let written = tokio::task::spawn_blocking(move || write(&directory, boot_id(), latest)).await;
        match written.unwrap_or_else(|error| Err(error.into())) {
            Ok(()) => failure_log.succeeded(),
            Err(error) => failure_log.failed(&error),
        }
        tokio::time::sleep(MIN_WRITE_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_file_of_this_boot_is_used() {
        let directory = tempfile::tempdir().unwrap();
        let probe = json!({"Echo": "192.0.2.2"});
        let peer = json!({"name": "a", "addresses": ["192.0.2.2"], "pod_cidrs": ["10.244.2.0/24"], "probes": [probe]});
        let peers = json!([{"peer": peer, "preferred": probe, "is_unreachable": true}]);
        let peers: Vec<SavedPeer> = serde_json::from_value(peers).unwrap();
        assert_eq!(read(directory.path()), None);
        write(directory.path(), b"earlier".to_vec(), peers.clone()).unwrap();
        assert_eq!(read(directory.path()), None);
        write(directory.path(), boot_id(), peers.clone()).unwrap();
        assert_eq!(read(directory.path()), Some(peers));
    }
}
