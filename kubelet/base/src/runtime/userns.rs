//! User namespaces for pods with `hostUsers: false`, whose root is unprivileged on the node. As upstream, each pod gets
//! its own range of host IDs. The range is stored in the pod's directory, so that it survives restarts.

use parking_lot::Mutex;
use proto::cri;
use serde::{Deserialize, Serialize};

use std::io::Write as _;
use std::path::{Path, PathBuf};

/// The default size of a range, and the unit of all sizes.
const IDS_PER_POD: u32 = 65536;
/// Upstream's file name, in a pod's directory.
const MAPPINGS_FILE: &str = "userns";
/// An operator can set the ID range for pods here, with entries for the user `kubelet`.
const SUBID_FILES: [&str; 2] = ["/etc/subuid", "/etc/subgid"];
const OWNER: &str = "kubelet";

/// Prevents concurrent allocations from picking the same range.
static ALLOCATION_LOCK: Mutex<()> = Mutex::new(());

#[derive(Debug, thiserror::Error)]
pub enum UserNamespaceError {
    /// /etc/subuid or /etc/subgid is invalid.
    #[error("{0}")]
    Range(String),
    /// All ranges are allocated.
    #[error("could not find an empty slot to allocate a user namespace")]
    None,
    /// A mappings file is inaccessible or invalid.
    #[error("{}: {source}", .path.display())]
    File { path: PathBuf, source: std::io::Error },
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
struct UsernsIdMapping {
    host_id: u32,
    container_id: u32,
    length: u32,
}

#[derive(Debug, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
struct UsernsMappings {
    uid_mappings: [UsernsIdMapping; 1],
    gid_mappings: [UsernsIdMapping; 1],
}

/// The host IDs available to pods: the first ID and the number of pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SubIdRange {
    first: u32,
    pods: u32,
    /// IDs per pod.
    length: u32,
}

impl SubIdRange {
    /// From the subuid and subgid files, or by default the IDs right above the host's own.
    fn from_subid_files(files: [&str; 2], max_pods: u32, length: u32) -> Result<Self, String> {
        let [users, groups] = files.map(|text| {
            let mut lines = text
                .lines()
                .filter_map(|line| line.strip_prefix(OWNER)?.strip_prefix(':'));
            lines.next().map(str::to_owned)
        });
        if users != groups {
            return Err(format!(
                "{} and {}: expected the same line for the user {OWNER} in both",
                SUBID_FILES[0], SUBID_FILES[1]
            ));
        }
        let Some(text) = users else {
            return Ok(Self {
                first: IDS_PER_POD,
                pods: max_pods,
                length,
            });
        };
        let numbers = text.split_once(':');
        let numbers = numbers.and_then(|(first, count)| Some((first.parse::<u32>().ok()?, count.parse::<u32>().ok()?)));
        let fits = |(first, count): &(u32, u32)| {
            first % IDS_PER_POD == 0 && *first >= IDS_PER_POD && count % IDS_PER_POD == 0 && count / length >= max_pods
        };
        let (first, count) = numbers.filter(fits).ok_or_else(|| {
            format!(
                "{}: {OWNER}:{text}: expected multiples of {IDS_PER_POD}, with a non-zero start and, for {max_pods} pods, a count of at least {}",
                SUBID_FILES[0],
                u64::from(max_pods) * u64::from(length)
            )
        })?;
        Ok(Self {
            first,
            pods: count / length,
            length,
        })
    }

    /// The start of the first range that overlaps none of `taken`, which may have other lengths.
    fn first_free(self, taken: &[(u32, u32)]) -> Option<u32> {
        let all = (0..self.pods).map_while(|pod| self.first.checked_add(pod.checked_mul(self.length)?));
        // The highest ID is invalid.
        let mut all = all.map_while(|first| Some(first..first.checked_add(self.length)?));
        let free = all.find(|ids| {
            taken
                .iter()
                .all(|(first, length)| ids.end <= *first || first.saturating_add(*length) <= ids.start)
        });
        free.map(|ids| ids.start)
    }
}

/// Allocates a pod's ID range, or returns its existing one. `pods` is the parent of all pod directories.
///
/// # Errors
///
/// If no range can be allocated.
pub fn allocate(
    pods: &Path,
    uid: &str,
    max_pods: u32,
    length: Option<u32>,
) -> Result<cri::UserNamespace, UserNamespaceError> {
    let _lock = ALLOCATION_LOCK.lock();
    let (first, length) = match read(&pods.join(uid))? {
        Some(range) => range,
        None => {
            let length = length.unwrap_or(IDS_PER_POD);
            let files = SUBID_FILES.map(|path| std::fs::read_to_string(path).unwrap_or_default());
            let range = SubIdRange::from_subid_files([&files[0], &files[1]], max_pods, length)
                .map_err(UserNamespaceError::Range)?;
            let directories = std::fs::read_dir(pods).into_iter().flatten().flatten();
            let taken: Result<Vec<_>, _> = directories.map(|directory| read(&directory.path())).collect();
            let first = range.first_free(&taken?.into_iter().flatten().collect::<Vec<_>>());
            let first = first.ok_or(UserNamespaceError::None)?;
            write(&pods.join(uid), first, length)?;
            (first, length)
        }
    };
    let mapping = cri::IdMapping {
        host_id: first,
        container_id: 0,
        length,
    };
    Ok(cri::UserNamespace {
        mode: cri::NamespaceMode::Pod as i32,
        uids: vec![mapping],
        gids: vec![mapping],
    })
}

/// Releases a terminated pod's range.
pub fn release(pods: &Path, uid: &str) -> std::io::Result<()> {
    match std::fs::remove_file(pods.join(uid).join(MAPPINGS_FILE)) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// The first ID and the length.
fn read(pod: &Path) -> Result<Option<(u32, u32)>, UserNamespaceError> {
    let path = pod.join(MAPPINGS_FILE);
    let text = match std::fs::read(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        text => text,
    };
    let read = text.and_then(|text| {
        let mappings: UsernsMappings = serde_json::from_slice(&text)?;
        let [mapping] = mappings.uid_mappings;
        let is_ours = mappings.gid_mappings == [mapping]
            && (mapping.container_id, mapping.length % IDS_PER_POD) == (0, 0)
            && mapping.host_id >= IDS_PER_POD;
        let foreign = || std::io::Error::other("expected a single pod's ID range, identical for users and groups");
        is_ours.then_some((mapping.host_id, mapping.length)).ok_or_else(foreign)
    });
    read.map(Some)
        .map_err(|source| UserNamespaceError::File { path, source })
}

/// Synced to disk: if it were lost, the pod's files would belong to another range.
fn write(pod: &Path, first: u32, length: u32) -> Result<(), UserNamespaceError> {
    let mapping = UsernsIdMapping {
        host_id: first,
        container_id: 0,
        length,
    };
    let mappings = UsernsMappings {
        uid_mappings: [mapping],
        gid_mappings: [mapping],
    };
    let path = pod.join(MAPPINGS_FILE);
    let written = || {
        std::fs::create_dir_all(pod)?;
        let mut file = tempfile::NamedTempFile::new_in(pod)?;
        file.write_all(&serde_json::to_vec(&mappings)?)?;
        file.as_file().sync_all()?;
        file.persist(&path)?;
        std::fs::File::open(pod)?.sync_all()
    };
    written().map_err(|source| UserNamespaceError::File {
        path: path.clone(),
        source,
    })
}

pub fn apply_to_sandbox(config: &mut cri::PodSandboxConfig, users: &cri::UserNamespace) {
    let context = config.linux.as_mut().and_then(|linux| linux.security_context.as_mut());
    if let Some(options) = context.and_then(|context| context.namespace_options.as_mut()) {
        options.userns_options = Some(users.clone());
    }
}

/// Also ID-maps the container's mounts, so that file ownership is preserved.
pub fn apply_to_container(config: &mut cri::ContainerConfig, users: &cri::UserNamespace) {
    let context = config.linux.as_mut().and_then(|linux| linux.security_context.as_mut());
    if let Some(options) = context.and_then(|context| context.namespace_options.as_mut()) {
        options.userns_options = Some(users.clone());
    }
    for mount in &mut config.mounts {
        mount.uid_mappings.clone_from(&users.uids);
        mount.gid_mappings.clone_from(&users.gids);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subid_files_set_the_range() {
        let range = |first, pods| {
            Ok(SubIdRange {
                first,
                pods,
                length: IDS_PER_POD,
            })
        };
        let of =
            |users: &str, groups: &str| SubIdRange::from_subid_files([users, groups], 110, IDS_PER_POD).map_err(|_| ());
        let good = "root:1:1\nkubelet:131072:7208960\n";
        let other = "kubelet:65536:7208960\n";
        assert_eq!(of("", ""), range(65536, 110));
        assert_eq!(of("kubelets:1:2\n", ""), range(65536, 110));
        assert_eq!(of(good, good), range(131_072, 110));
        for (users, groups) in [
            (good, other),
            (good, ""),
            ("kubelet:0:7208960", "kubelet:0:7208960"),
            ("kubelet:65537:7208960", "kubelet:65537:7208960"),
            ("kubelet:65536:65536", "kubelet:65536:65536"),
            ("kubelet:many", "kubelet:many"),
        ] {
            assert_eq!(of(users, groups), Err(()), "{users} {groups}");
        }
    }

    #[test]
    fn pods_get_distinct_ranges() {
        let range = SubIdRange {
            first: 65536,
            pods: 2,
            length: IDS_PER_POD,
        };
        assert_eq!(range.first_free(&[]), Some(65536));
        assert_eq!(range.first_free(&[(65536, 65536)]), Some(131_072));
        assert_eq!(range.first_free(&[(65536, 131_072)]), None);
        let larger = SubIdRange {
            length: 131_072,
            ..range
        };
        assert_eq!(larger.first_free(&[(131_072, 65536)]), Some(196_608));
        let last = SubIdRange {
            first: u32::MAX - IDS_PER_POD + 1,
            ..range
        };
        assert_eq!(last.first_free(&[]), None);
    }

    #[test]
    fn pod_keeps_its_range_until_released() -> anyhow::Result<()> {
        let pods = tempfile::tempdir()?;
        let first = |uid: &str| Ok::<_, UserNamespaceError>(allocate(pods.path(), uid, 110, None)?.uids[0].host_id);
        let one = first("1")?;
        let two = first("2")?;
        assert!(one != two && first("1")? == one);
        release(pods.path(), "1")?;
        release(pods.path(), "1")?;
        assert_eq!((first("3")?, first("2")?), (one, two));
        std::fs::write(pods.path().join("3").join(MAPPINGS_FILE), "{}")?;
        assert!(first("4").is_err(), "nobody knows which are free");
        Ok(())
    }
}
