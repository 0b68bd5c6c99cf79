//! Static pods, which run from files or a URL whether or not there is an API server. Maps files to pods; `mirrors`
//! publishes them in the API.

mod fetch;
pub mod mirrors;
mod read;
pub mod remote;

use crate::PodManager;
use api::core::v1::Pod;
use daemon::failure_log::FailureLog;
use mirrors::{MirrorPodManager, StaticPodKey, key};
use read::ManifestOrigin;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Result};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Polling is cheap, since a file is reread only if it has changed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A scan that takes this long is reported.
const SLOW_SCAN: Duration = Duration::from_secs(30);

/// Detects changes to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileStamp {
    modified: SystemTime,
    size: u64,
}

/// The last valid version of a file.
#[derive(Clone, Debug)]
struct LoadedManifest {
    stamp: FileStamp,
    pods: Vec<Arc<Pod>>,
}

struct ManifestScan {
    pods: BTreeMap<StaticPodKey, Arc<Pod>>,
    /// Whether every source could be listed.
    is_complete: bool,
}

/// Watches manifest paths, each a directory or a single file.
pub struct StaticPodSource {
    sources: Vec<(PathBuf, ManifestOrigin)>,
    node: String,
    files: BTreeMap<PathBuf, LoadedManifest>,
    /// The file that defines each pod.
    chosen: BTreeMap<StaticPodKey, PathBuf>,
    failure_log: FailureLog,
    copies: FailureLog,
    is_scanned: watch::Sender<bool>,
}

impl StaticPodSource {
    /// `own` is the static pod path, and `of_url` the cached response of the URL.
    pub fn new(own: Option<&Path>, of_url: Option<&Path>, node: &str) -> Self {
        let sources = [(own, ManifestOrigin::File), (of_url, ManifestOrigin::Url)];
        let sources =
            sources.map(|(source_path, origin)| source_path.map(|source_path| (source_path.to_path_buf(), origin)));
        Self {
            sources: sources.into_iter().flatten().collect(),
            node: node.to_owned(),
            files: BTreeMap::new(),
            failure_log: FailureLog::new(
                "read static pod manifests; a file's last valid version is kept only until the kubelet restarts",
                "fix the file named in the error",
            ),
            chosen: BTreeMap::new(),
            copies: FailureLog::new(
                "a static pod is defined in two files, and only the first is used",
                "keep copies in another directory, or give them a name that starts with a dot",
            ),
            is_scanned: watch::Sender::new(false),
        }
    }

    /// Becomes true once [`Self::run`] has started the pods of its first complete scan, even if there are none.
    pub fn watch_first_scan(&self) -> watch::Receiver<bool> {
        self.is_scanned.subscribe()
    }

    /// Runs the static pods until `stop`, polling at least every `period`.
    pub async fn run(
        mut self,
        pods: Arc<PodManager>,
        mirrors: Arc<MirrorPodManager>,
        period: Duration,
        stop: CancellationToken,
    ) {
        let mut running = BTreeMap::new();
        let slow_scans = FailureLog::new(
            "scan the static pod manifests; pod garbage collection waits for the first scan",
            "check the file system that holds staticPodPath",
        );
        while !stop.is_cancelled() {
            let mut scan = tokio::task::spawn_blocking(move || self.scan());
            let scanned = loop {
                match tokio::time::timeout(SLOW_SCAN, &mut scan).await {
                    Ok(scanned) => break scanned,
                    Err(_) => slow_scans.failed(&"the file system does not respond"),
                }
            };
            // It fails only at shutdown.
            let Ok((this, wanted)) = scanned else { return };
            slow_scans.succeeded();
            self = this;
            for step in plan_actions(&wanted.pods, &running, &pods.uids()) {
                match step {
                    StaticPodAction::End(pod) => pods.handle_deletion(&pod),
                    StaticPodAction::Forget(key) => drop(running.remove(&key)),
                    StaticPodAction::Start(key, pod) => {
                        pods.update(pod.clone());
                        running.insert(key, pod);
                    }
                }
            }
            mirrors.set_static_pods(running.clone());
            if wanted.is_complete {
                self.is_scanned.send_replace(true);
            }
            let pause = tokio::time::sleep(period.min(POLL_INTERVAL));
            stop.run_until_cancelled(pause).await;
        }
    }

    /// Rereads changed files and returns the desired pods.
    fn scan(mut self) -> (Self, ManifestScan) {
        let mut problems = Vec::new();
        let mut is_complete = true;
        for (source_path, origin) in self.sources.clone() {
            match list(&source_path) {
                Ok(listed) => problems.extend(self.read(&source_path, origin, listed)),
                Err(error) => {
                    is_complete = false;
                    problems.push(format!("{}: {error}", source_path.display()));
                }
            }
        }
        if problems.is_empty() {
            self.failure_log.succeeded();
        }
        for problem in problems {
            self.failure_log.failed(&problem);
        }
        let mut found: BTreeMap<StaticPodKey, Vec<(&PathBuf, &Arc<Pod>)>> = BTreeMap::new();
        for (path, file) in &self.files {
            for pod in &file.pods {
                found.entry(key(pod)).or_default().push((path, pod));
            }
        }
        let mut wanted = BTreeMap::new();
        let mut chosen = BTreeMap::new();
        let mut is_copied = false;
        for (key, files) in found {
            // A copy next to the file in use must not replace it.
            let before = self.chosen.get(&key);
            let same = files.iter().find(|(path, _)| Some(*path) == before);
            let Some((path, pod)) = same.or(files.first()) else {
                continue;
            };
            for (other, _) in files.iter().filter(|(other, _)| other != path) {
                is_copied = true;
                let name = pod.metadata.name.as_deref().unwrap_or_default();
                let text = format!(
                    "pod {name} is defined by {}; ignoring {}",
                    path.display(),
                    other.display()
                );
                self.copies.failed(&text);
            }
            wanted.insert(key.clone(), Arc::clone(pod));
            chosen.insert(key, PathBuf::clone(path));
        }
        self.chosen = chosen;
        if !is_copied {
            self.copies.succeeded();
        }
        (
            self,
            ManifestScan {
                pods: wanted,
                is_complete,
            },
        )
    }

    /// Rereads the changed files under `source_path` and returns their errors.
    fn read(
        &mut self,
        source_path: &Path,
        origin: ManifestOrigin,
        listed: BTreeMap<PathBuf, Result<FileStamp>>,
    ) -> Vec<String> {
        self.files
            .retain(|path, _| !path.starts_with(source_path) || listed.contains_key(path));
        let mut problems = Vec::new();
        for (path, stamp) in listed {
            let stamp = match stamp {
                Ok(stamp) if self.files.get(&path).is_some_and(|file| file.stamp == stamp) => continue,
                Ok(stamp) => stamp,
                Err(error) => {
                    problems.push(format!("{}: {error}", path.display()));
                    continue;
                }
            };
            match read::read(&path, &self.node, origin) {
                Ok(pods) => {
                    let pods = pods.into_iter().map(Arc::new).collect();
                    self.files.insert(path, LoadedManifest { stamp, pods });
                }
                // The file may be half written; it is read again next time.
                Err(problem) => problems.push(problem),
            }
        }
        problems
    }
}

/// Lists manifests, skipping hidden files, which editors leave behind. A missing path has none.
fn list(source_path: &Path) -> Result<BTreeMap<PathBuf, Result<FileStamp>>> {
    let paths: Vec<PathBuf> = match std::fs::read_dir(source_path) {
        Ok(entries) => entries.map(|entry| Ok(entry?.path())).collect::<Result<_>>()?,
        Err(error) if error.kind() == ErrorKind::NotADirectory => vec![source_path.to_path_buf()],
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error),
    };
    let is_hidden = |path: &Path| {
        let name = path.file_name().unwrap_or_default();
        name.as_encoded_bytes().starts_with(b".")
    };
    let paths = paths.into_iter().filter(|path| !is_hidden(path));
    Ok(paths
        .filter_map(|path| stamp(&path).transpose().map(|stamp| (path, stamp)))
        .collect())
}

/// `None` if it is not a regular file or was just removed.
fn stamp(path: &Path) -> Result<Option<FileStamp>> {
    let meta = match std::fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        other => other?,
    };
    let stamp = FileStamp {
        modified: meta.modified()?,
        size: meta.len(),
    };
    Ok(meta.is_file().then_some(stamp))
}

#[derive(Debug, PartialEq)]
enum StaticPodAction {
    /// Terminate this pod.
    End(Arc<Pod>),
    /// The pod has terminated.
    Forget(StaticPodKey),
    Start(StaticPodKey, Arc<Pod>),
}

/// The actions that move the running pods towards the desired ones. A changed file is a new pod, which starts only
/// after its predecessor is gone, since both may need the same port. `alive` holds the UIDs of pods that are not fully
/// removed.
fn plan_actions(
    wanted: &BTreeMap<StaticPodKey, Arc<Pod>>,
    running: &BTreeMap<StaticPodKey, Arc<Pod>>,
    alive: &BTreeSet<String>,
) -> Vec<StaticPodAction> {
    let uid = |pod: &Pod| pod.metadata.uid.clone().unwrap_or_default();
    let mut steps = Vec::new();
    for (key, pod) in running {
        let is_wanted = wanted.get(key).is_some_and(|wanted| uid(wanted) == uid(pod));
        match (is_wanted, alive.contains(&uid(pod))) {
            (true, true) => {}
            (false, true) => steps.push(StaticPodAction::End(pod.clone())),
            // If its file came back during termination, it is started again.
            (_, false) => steps.push(StaticPodAction::Forget(key.clone())),
        }
    }
    for (key, pod) in wanted {
        if running.get(key).is_none_or(|before| !alive.contains(&uid(before))) {
            steps.push(StaticPodAction::Start(key.clone(), pod.clone()));
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Object as _;

    fn pod(name: &str, uid: &str) -> (StaticPodKey, Arc<Pod>) {
        let pod = Pod::from_value(serde_json::json!({"metadata": {"name": name, "namespace": "n", "uid": uid}}));
        let pod = Arc::new(pod.unwrap_or_default());
        (key(&pod), pod)
    }

    #[test]
    fn changed_pod_waits_for_its_predecessor() {
        let (a, one) = pod("a", "1");
        let (_, two) = pod("a", "2");
        let map = |pod: Option<&Arc<Pod>>| {
            pod.map(|pod| (a.clone(), pod.clone()))
                .into_iter()
                .collect::<BTreeMap<_, _>>()
        };
        let start = |pod: &Arc<Pod>| StaticPodAction::Start(a.clone(), pod.clone());
        for (what, wanted, running, alive, expected) in [
            ("new", Some(&one), None, &[][..], vec![start(&one)]),
            ("known", Some(&one), Some(&one), &["1"], vec![]),
            (
                "back after it had to end",
                Some(&one),
                Some(&one),
                &[],
                vec![StaticPodAction::Forget(a.clone()), start(&one)],
            ),
            (
                "changed",
                Some(&two),
                Some(&one),
                &["1"],
                vec![StaticPodAction::End(one.clone())],
            ),
            (
                "and left",
                Some(&two),
                Some(&one),
                &[],
                vec![StaticPodAction::Forget(a.clone()), start(&two)],
            ),
            (
                "its file is gone",
                None,
                Some(&one),
                &["1"],
                vec![StaticPodAction::End(one.clone())],
            ),
            (
                "and so is it",
                None,
                Some(&one),
                &[],
                vec![StaticPodAction::Forget(a.clone())],
            ),
        ] {
            let alive = alive.iter().map(|uid| (*uid).to_owned()).collect();
            assert_eq!(plan_actions(&map(wanted), &map(running), &alive), expected, "{what}");
        }
    }

    #[test]
    fn unreadable_directory_is_not_treated_as_empty() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let source_path = directory.path().join("manifests");
        let aside = directory.path().join("aside");
        std::fs::create_dir(&source_path)?;
        let text = "apiVersion: v1\nkind: Pod\nmetadata: {name: a}\nspec: {containers: [{name: c, image: i}]}\n";
        std::fs::write(source_path.join("a.yaml"), text)?;
        let (manifests, wanted) = StaticPodSource::new(Some(&source_path), None, "n").scan();
        assert_eq!(wanted.pods.len(), 1);
        // A symlink loop is unreadable even for root.
        std::fs::rename(&source_path, &aside)?;
        std::os::unix::fs::symlink(&source_path, &source_path)?;
        let (manifests, still) = manifests.scan();
        assert_eq!(still.pods, wanted.pods);
        assert!(!still.is_complete);
        std::fs::remove_file(&source_path)?;
        let (_, wanted) = manifests.scan();
        assert!(
            wanted.is_complete && wanted.pods.is_empty(),
            "a missing directory is empty"
        );
        Ok(())
    }

    #[test]
    fn copy_of_a_manifest_does_not_replace_it() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let write = |name: &str, image: &str| {
            let text = format!(
                "apiVersion: v1\nkind: Pod\nmetadata: {{name: web}}\nspec: {{containers: [{{name: c, image: {image}}}]}}\n"
            );
            std::fs::write(directory.path().join(name), text)
        };
        let image = |wanted: &ManifestScan| {
            let pod = wanted.pods.values().next()?;
            pod.spec.as_ref()?.containers.first()?.image.clone()
        };
        write("web.yaml", "old")?;
        let (manifests, _) = StaticPodSource::new(Some(directory.path()), None, "n").scan();
        write("web-old.yaml", "old")?;
        write("web.yaml", "newer")?;
        let (manifests, wanted) = manifests.scan();
        assert_eq!(image(&wanted).as_deref(), Some("newer"));
        std::fs::remove_file(directory.path().join("web.yaml"))?;
        assert_eq!(image(&manifests.scan().1).as_deref(), Some("old"));
        Ok(())
    }

    #[test]
    fn invalid_file_does_not_affect_others() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let write = |name: &str, text: &str| std::fs::write(directory.path().join(name), text);
        let good = |name: &str| {
            format!(
                "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec: {{containers: [{{name: c, image: i}}]}}\n"
            )
        };
        write("a.yaml", &good("a"))?;
        write("b.json", "{")?;
        write(".c.yaml.swp", &good("c"))?;
        std::fs::create_dir(directory.path().join("d"))?;
        write("e", &good("a"))?;
        let names = |wanted: &ManifestScan| wanted.pods.keys().map(|(_, name)| name.clone()).collect::<Vec<_>>();
        let (manifests, wanted) = StaticPodSource::new(Some(directory.path()), None, "n").scan();
        assert_eq!(names(&wanted), ["a-n"]);
        write("b.json", &good("b"))?;
        write("a.yaml", "half written")?;
        let (manifests, wanted) = manifests.scan();
        assert_eq!(names(&wanted), ["a-n", "b-n"], "the last good one counts");
        std::fs::remove_file(directory.path().join("a.yaml"))?;
        std::fs::remove_file(directory.path().join("e"))?;
        assert_eq!(names(&manifests.scan().1), ["b-n"]);
        let (_, wanted) = StaticPodSource::new(None, Some(&directory.path().join("b.json")), "n").scan();
        assert_eq!(names(&wanted), ["b-n"], "a file instead of a folder");
        Ok(())
    }
}
