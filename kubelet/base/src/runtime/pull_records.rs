//! Records which pods may use the images that this kubelet pulled: all, if the pull was anonymous; otherwise those with
//! the same credentials, or whose credentials the registry accepts now. Preloaded images are open to all, unless
//! `imagePullCredentialsVerificationPolicy` says otherwise.
//!
//! Persisted, including pulls in progress: a kubelet killed during a pull must not mistake the image for a preloaded
//! one.

use super::images::registry;
use crate::state_file;
use parking_lot::Mutex;
use proto::cri;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

/// Records of completed pulls.
const RECORDS_FILE: &str = "pulled.json";
/// Pulls in progress.
const PULLS_FILE: &str = "pulls.json";
/// Bounded, because namespaces and their Secrets come and go indefinitely.
const MAX_SECRETS_PER_IMAGE: usize = 100;

#[derive(Clone, Debug)]
pub struct RegistryCredentials {
    pub auth: cri::AuthConfig,
    pub key: PullSecretId,
    /// Whether every pod on the node gets these credentials or their successors.
    pub is_node_wide: bool,
}

/// Which images on the node need credentials.
#[derive(Clone, Debug, Default)]
pub enum ImageVerificationPolicy {
    Never,
    /// Those that the kubelet pulled with a pod's credentials.
    #[default]
    Pulled,
    /// Preloaded ones too, except these repositories and prefixes that end in `/*`.
    Except(Vec<String>),
}

impl ImageVerificationPolicy {
    /// Whether a preloaded image is open to all under this name.
    fn trusts_preloaded(&self, name: &str) -> bool {
        let Self::Except(allowed) = self else { return true };
        let name = repository(name);
        allowed.iter().any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => prefix.ends_with('/') && name.starts_with(prefix),
            None => repository(pattern) == name,
        })
    }
}

/// Identifies a Secret that was used for a pull.
#[derive(Clone, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
pub struct PullSecretId {
    pub uid: String,
    /// A hash of the credentials.
    print: String,
}

impl RegistryCredentials {
    /// `uid` is that of the Secret, or of the ServiceAccount whose token a provider exchanged for them.
    pub fn new(uid: &str, auth: cri::AuthConfig) -> Self {
        let mut print = Sha256::new();
        for part in [
            &auth.username,
            &auth.password,
            &auth.identity_token,
            &auth.registry_token,
        ] {
            print.update(part.len().to_le_bytes());
            print.update(part);
        }
        let print = print.finalize().iter().map(|byte| format!("{byte:02x}")).collect();
        let uid = uid.to_owned();
        Self {
            auth,
            key: PullSecretId { uid, print },
            is_node_wide: false,
        }
    }

    pub fn node_wide(auth: cri::AuthConfig) -> Self {
        Self {
            is_node_wide: true,
            ..Self::new("", auth)
        }
    }
}

/// Who may use an image under one repository name.
#[derive(Clone, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
struct ImageAccess {
    everybody: bool,
    secrets: Vec<PullSecretId>,
}

/// Keyed by image ID, then by repository: credentials for one registry say nothing about another.
type ImageAccessRecords = BTreeMap<String, BTreeMap<String, ImageAccess>>;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
struct PullIntent {
    /// The ID of the image that had the name before.
    before: Option<String>,
    /// The number of pods waiting for it; zero if an earlier kubelet started it.
    #[serde(skip)]
    count: u32,
    #[serde(skip)]
    is_of_now: bool,
}

#[derive(Debug, Default)]
struct PullRecordState {
    records: ImageAccessRecords,
    /// Keyed by image name.
    pulls: BTreeMap<String, PullIntent>,
    /// The number of pulls started.
    pulls_started: u64,
}

/// The number of pulls started so far, and the IDs of images with records.
pub struct PullRecordsSnapshot(u64, BTreeSet<String>);

#[derive(Debug)]
pub struct ImagePullRecords {
    directory: PathBuf,
    state: Mutex<PullRecordState>,
    policy: ImageVerificationPolicy,
}

impl ImagePullRecords {
    /// Loads the records from the kubelet's root directory.
    pub(crate) fn new(root: &Path, policy: ImageVerificationPolicy) -> Self {
        let directory = root.join("image-pulls");
        let state = PullRecordState {
            records: state_file::read(&directory.join(RECORDS_FILE)),
            pulls: state_file::read(&directory.join(PULLS_FILE)),
            pulls_started: 0,
        };
        Self {
            directory,
            state: Mutex::new(state),
            policy,
        }
    }

    /// Whether a pod with these credentials may use a local image without contacting the registry.
    pub(crate) fn is_accessible(&self, name: &str, id: &str, credentials: &[RegistryCredentials]) -> bool {
        if matches!(self.policy, ImageVerificationPolicy::Never) {
            return true;
        }
        let state = self.state.lock();
        let Some(names) = state.records.get(id) else {
            let pull = state.pulls.get(name);
            return self.policy.trusts_preloaded(name) && pull.is_none_or(|pull| pull.before.as_deref() == Some(id));
        };
        names.get(&repository(name)).is_some_and(|access| {
            let opened = |own: &RegistryCredentials| {
                let same =
                    |key: &PullSecretId| key.print == own.key.print || (!key.uid.is_empty() && key.uid == own.key.uid);
                access.secrets.iter().any(same)
            };
            access.everybody || credentials.iter().any(opened)
        })
    }

    /// Records the intent to pull. `before` is the image that has the name now.
    ///
    /// # Errors
    ///
    /// If the intent cannot be persisted.
    pub(crate) fn record_intent(&self, name: &str, before: Option<&str>) -> std::io::Result<()> {
        let mut state = self.state.lock();
        state.pulls_started += 1;
        let pull = state.pulls.entry(name.to_owned()).or_insert_with(|| PullIntent {
            before: before.map(str::to_owned),
            is_of_now: true,
            ..Default::default()
        });
        pull.count += 1;
        self.write_pulls(&state)
    }

    /// Records a pull's outcome: on success, the image and any credentials used.
    ///
    /// # Errors
    ///
    /// If it cannot be persisted; the pull then stays in progress.
    pub(crate) fn record_outcome(
        &self,
        name: &str,
        outcome: Option<(&cri::Image, Option<&PullSecretId>)>,
    ) -> std::io::Result<()> {
        let mut state = self.state.lock();
        if let Some((image, key)) = outcome {
            if !state.records.contains_key(&image.id) {
                // The image may have been preloaded, possibly under other names, which stay open to all.
                let others = image.repo_tags.iter().filter(|tag| !state.pulls.contains_key(*tag));
                let others = others.filter(|tag| self.policy.trusts_preloaded(tag));
                let everybody = ImageAccess {
                    everybody: true,
                    ..Default::default()
                };
                let mut names: BTreeMap<String, ImageAccess> =
                    others.map(|tag| (repository(tag), everybody.clone())).collect();
                let before = state.pulls.get(name).and_then(|pull| pull.before.as_ref());
                if before == Some(&image.id) && self.policy.trusts_preloaded(name) {
                    drop(names.insert(repository(name), everybody))
                } else {
                    drop(names.remove(&repository(name)))
                }
                state.records.insert(image.id.clone(), names);
            }
            let names = state.records.entry(image.id.clone()).or_default();
            if allow(names.entry(repository(name)).or_default(), key) {
                self.write_records(&state)?;
            }
        }
        let Some(pull) = state.pulls.get_mut(name) else {
            return Ok(());
        };
        pull.count = pull.count.saturating_sub(1);
        // A pull started by an earlier kubelet may have completed since, so its intent stays until the image has a
        // record.
        if pull.count == 0 && (pull.is_of_now || outcome.is_some()) {
            state.pulls.remove(name);
            self.write_pulls(&state)?;
        }
        Ok(())
    }

    pub fn snapshot(&self) -> PullRecordsSnapshot {
        let state = self.state.lock();
        PullRecordsSnapshot(state.pulls_started, state.records.keys().cloned().collect())
    }

    /// Removes the records of snapshot images that no longer exist, since they might come back by other means. Skipped
    /// if a pull is running or has started since.
    ///
    /// # Errors
    ///
    /// If the records cannot be written.
    pub fn prune(
        &self,
        PullRecordsSnapshot(pulls_started, mut gone): PullRecordsSnapshot,
        present: &BTreeSet<&str>,
    ) -> std::io::Result<()> {
        let mut state = self.state.lock();
        gone.retain(|id| !present.contains(id.as_str()));
        if gone.is_empty() || state.pulls_started != pulls_started || state.pulls.values().any(|pull| pull.count > 0) {
            return Ok(());
        }
        state.records.retain(|id, _| !gone.contains(id));
        self.write_records(&state)
    }

    fn write_records(&self, state: &PullRecordState) -> std::io::Result<()> {
        state_file::write_synced(&self.directory()?.join(RECORDS_FILE), &state.records)
    }

    fn write_pulls(&self, state: &PullRecordState) -> std::io::Result<()> {
        state_file::write(&self.directory()?.join(PULLS_FILE), &state.pulls)
    }

    fn directory(&self) -> std::io::Result<&Path> {
        let mut directory = std::fs::DirBuilder::new();
        directory.recursive(true).mode(0o700).create(&self.directory)?;
        Ok(&self.directory)
    }
}

/// Grants access to holders of `key`, or to all. Returns whether anything changed.
fn allow(access: &mut ImageAccess, key: Option<&PullSecretId>) -> bool {
    let Some(key) = key else {
        return !std::mem::replace(&mut access.everybody, true);
    };
    if access.secrets.contains(key) {
        return false;
    }
    access
        .secrets
        .retain(|recorded| recorded.uid != key.uid || recorded.uid.is_empty());
    if access.secrets.len() >= MAX_SECRETS_PER_IMAGE {
        access.secrets.remove(0);
    }
    access.secrets.push(key.clone());
    true
}

/// The fully qualified repository of an image name, without tag or digest.
pub fn repository(name: &str) -> String {
    let name = name.split('@').next().unwrap_or_default();
    let slash = name.rfind('/').map_or(0, |at| at + 1);
    let end = name
        .get(slash..)
        .and_then(|last| last.find(':'))
        .map_or(name.len(), |at| slash + at);
    let (name, registry) = (name.get(..end).unwrap_or_default(), registry(name));
    let path = name
        .strip_prefix(registry)
        .map_or(name, |path| path.trim_start_matches('/'));
    if registry == "docker.io" && !path.contains('/') {
        format!("{registry}/library/{path}")
    } else {
        format!("{registry}/{path}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "reg.io/team/app:1";

    fn credentials(uid: &str, password: &str) -> RegistryCredentials {
        let auth = cri::AuthConfig {
            username: "ali".into(),
            password: password.into(),
            ..Default::default()
        };
        RegistryCredentials::new(uid, auth)
    }

    fn image(names: &[&str]) -> cri::Image {
        cri::Image {
            id: "sha256:new".into(),
            repo_tags: names.iter().map(|name| (*name).to_owned()).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn other_names_of_a_preloaded_image_stay_open() -> std::io::Result<()> {
        let directory = tempfile::tempdir()?;
        let pulled = ImagePullRecords::new(directory.path(), Default::default());
        let own = credentials("s1", "sesame");
        pulled.record_intent(NAME, None)?;
        pulled.record_intent("mirror.io/app:1", None)?;
        let names = image(&["site.io/app:1", "mirror.io/app:1", NAME]);
        pulled.record_outcome(NAME, Some((&names, Some(&own.key))))?;
        let is_open = |name: &str| pulled.is_accessible(name, &names.id, &[]);
        assert!(is_open("site.io/app:1"));
        assert!(!is_open("mirror.io/app:1"), "on its way too");
        assert!(!is_open(NAME));
        let directory = tempfile::tempdir()?;
        let pulled = ImagePullRecords::new(directory.path(), Default::default());
        pulled.record_intent(NAME, Some(&names.id))?;
        pulled.record_outcome(NAME, Some((&names, Some(&own.key))))?;
        assert!(
            pulled.is_accessible(NAME, &names.id, &[]),
            "the pull only confirmed that the image was current"
        );
        Ok(())
    }

    #[test]
    fn pulled_image_requires_matching_credentials() -> std::io::Result<()> {
        let directory = tempfile::tempdir()?;
        let own = credentials("s1", "sesame");
        let other = credentials("s2", "guess");
        let pulled = ImagePullRecords::new(directory.path(), Default::default());
        assert!(pulled.is_accessible(NAME, "sha256:old", &[]), "it came another way");
        pulled.record_intent(NAME, Some("sha256:old"))?;
        assert!(pulled.is_accessible(NAME, "sha256:old", &[]), "it still did");
        assert!(!pulled.is_accessible(NAME, "sha256:new", &[]), "on its way");
        pulled.record_outcome(NAME, Some((&image(&[NAME]), Some(&own.key))))?;
        for pulled in [&pulled, &ImagePullRecords::new(directory.path(), Default::default())] {
            let is_open = |name: &str, has: &[RegistryCredentials]| pulled.is_accessible(name, "sha256:new", has);
            assert!(is_open(NAME, &[other.clone(), own.clone()]));
            assert!(is_open("reg.io/team/app:2", std::slice::from_ref(&own)));
            assert!(is_open(NAME, &[credentials("s1", "changed")]), "the same secret");
            assert!(is_open(NAME, &[credentials("s3", "sesame")]), "the same password");
            assert!(!is_open(NAME, &[]) && !is_open(NAME, std::slice::from_ref(&other)));
            assert!(
                !is_open("other.io/team/app:1", std::slice::from_ref(&own)),
                "another registry"
            );
        }
        pulled.record_intent(NAME, Some("sha256:new"))?;
        pulled.record_outcome(NAME, None)?;
        assert!(!pulled.is_accessible(NAME, "sha256:new", &[]));
        pulled.record_outcome(NAME, Some((&image(&[NAME]), None)))?;
        assert!(
            pulled.is_accessible(NAME, "sha256:new", &[]),
            "the registry gives it to everybody"
        );
        let records = pulled.snapshot();
        pulled.record_intent("other", None)?;
        pulled.record_outcome("other", None)?;
        pulled.prune(records, &BTreeSet::new())?;
        assert_eq!(pulled.snapshot().1.len(), 1, "it may have come again meanwhile");
        pulled.prune(pulled.snapshot(), &["sha256:new"].into())?;
        assert_eq!(pulled.snapshot().1.len(), 1);
        pulled.prune(pulled.snapshot(), &BTreeSet::new())?;
        assert_eq!(
            ImagePullRecords::new(directory.path(), Default::default())
                .snapshot()
                .1
                .len(),
            0
        );
        Ok(())
    }

    #[test]
    fn interrupted_pull_is_remembered() -> std::io::Result<()> {
        let directory = tempfile::tempdir()?;
        ImagePullRecords::new(directory.path(), Default::default()).record_intent(NAME, None)?;
        let pulled = ImagePullRecords::new(directory.path(), Default::default());
        assert!(!pulled.is_accessible(NAME, "sha256:new", &[]));
        pulled.record_intent(NAME, Some("sha256:new"))?;
        pulled.record_outcome(NAME, None)?;
        assert!(
            !pulled.is_accessible(NAME, "sha256:new", &[]),
            "the registry has not said a word"
        );
        pulled.record_intent(NAME, Some("sha256:new"))?;
        pulled.record_outcome(NAME, Some((&image(&[NAME]), None)))?;
        assert!(pulled.is_accessible(NAME, "sha256:new", &[]));
        Ok(())
    }

    #[test]
    fn repository_names_are_normalized() {
        for (name, expected) in [
            ("busybox", "docker.io/library/busybox"),
            ("docker.io/library/busybox:1", "docker.io/library/busybox"),
            ("team/app:1", "docker.io/team/app"),
            ("localhost:5000/app:1@sha256:00", "localhost:5000/app"),
        ] {
            assert_eq!(repository(name), expected);
        }
    }

    #[test]
    fn policy_decides_on_preloaded_images() -> anyhow::Result<()> {
        let root = tempfile::tempdir()?;
        let allowed = ["example.com/team/*", "busybox"].map(str::to_owned).into();
        let records = ImagePullRecords::new(root.path(), ImageVerificationPolicy::Except(allowed));
        let names = [
            "example.com/team/app:1",
            "docker.io/library/busybox:1",
            "example.com/teams/app:1",
        ];
        assert_eq!(
            names.map(|name| records.is_accessible(name, "id", &[])),
            [true, true, false]
        );

        // A pull with credentials does not open the image to pods without them.
        let image = cri::Image {
            id: "id".into(),
            repo_tags: names.map(str::to_owned).into(),
            ..Default::default()
        };
        let credentials = RegistryCredentials::new("secret", cri::AuthConfig::default());
        records.record_intent(names[2], Some("id"))?;
        records.record_outcome(names[2], Some((&image, Some(&credentials.key))))?;
        assert_eq!(
            names.map(|name| records.is_accessible(name, "id", &[])),
            [true, true, false]
        );
        assert!(records.is_accessible(names[2], "id", &[credentials]));
        assert!(ImagePullRecords::new(root.path(), ImageVerificationPolicy::Never).is_accessible(names[2], "id", &[]));
        Ok(())
    }
}
