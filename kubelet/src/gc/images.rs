//! Image garbage collection: removes the least recently used images when disk space is low, and those unused for longer
//! than the maximum age.

use super::failures::ErrorCollector;
use anyhow::Context as _;
use jiff::{SignedDuration, Timestamp};
use kubelet_base::clock::monotonic_now;
use kubelet_base::file_system::FsSpace;
use kubelet_base::metrics::Metrics;
use kubelet_base::runtime::CriClient;
use kubelet_base::runtime::images::ImagePuller as Puller;
use kubelet_volumes::NodeVolumes;
use proto::cri;
use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;

#[derive(Clone, Copy, Debug)]
pub struct ImageGcPolicy {
    /// Disk usage percentage that triggers collection; 100 disables it.
    pub high: u8,
    /// Disk usage percentage to collect down to.
    pub low: u8,
    /// Minimum time since an image was first seen, because a pod may be about to use a new one.
    pub min_age: SignedDuration,
    /// Images unused for longer are removed regardless of disk space; zero disables this.
    pub max_age: SignedDuration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ImageGcReason {
    Space,
    Age,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct UnusedImage {
    id: String,
    size: u64,
    /// When it became unused.
    since: Timestamp,
    first_seen: Timestamp,
}

/// Takes the next image to remove, least recently used first. `excess` is the number of bytes still to free.
fn take_next(
    unused: &mut Vec<UnusedImage>,
    excess: u64,
    policy: &ImageGcPolicy,
    now: Timestamp,
) -> Option<(UnusedImage, ImageGcReason)> {
    unused.sort_by(|a, b| (a.since, &a.id).cmp(&(b.since, &b.id)));
    let reason = |image: &UnusedImage| {
        let is_old = policy.max_age.is_positive() && now.duration_since(image.since) > policy.max_age;
        let is_settled = now.duration_since(image.first_seen) >= policy.min_age;
        match () {
            () if is_old => Some(ImageGcReason::Age),
            () if excess > 0 && is_settled => Some(ImageGcReason::Space),
            () => None,
        }
    };
    let mut reasons = unused.iter().map(reason).enumerate();
    let (index, reason) = reasons.find_map(|(index, reason)| Some((index, reason?)))?;
    Some((unused.remove(index), reason))
}

/// Zero below the high threshold, otherwise down to the low one.
fn bytes_to_free(disk: FsSpace, policy: &ImageGcPolicy) -> u64 {
    let used = disk.total.saturating_sub(disk.available);
    let mark = |percent: u8| (u128::from(disk.total) * u128::from(percent) / 100) as u64;
    match policy.high >= 100 || used < mark(policy.high) {
        true => 0,
        false => used - mark(policy.low).min(used),
    }
}

#[derive(Clone, Copy, Debug)]
struct ImageRecord {
    first_seen: Timestamp,
    /// `None` while in use.
    unused_since: Option<Timestamp>,
}

pub(super) struct ImageGcDeps {
    pub(super) runtime: CriClient,
    /// Holds the image pull records.
    pub(super) puller: Arc<Puller>,
    /// Knows the images of image volumes.
    pub(super) volumes: Arc<NodeVolumes>,
    pub(super) metrics: Arc<Metrics>,
}

/// Tracks when images were first seen and last used.
pub(super) struct ImageGcManager {
    policy: ImageGcPolicy,
    records: HashMap<String, ImageRecord>,
}

impl ImageGcManager {
    pub(super) fn new(policy: ImageGcPolicy) -> Self {
        Self {
            policy,
            records: HashMap::new(),
        }
    }

    pub(super) async fn detect_images(&mut self, store: &ImageGcDeps) -> anyhow::Result<()> {
        self.list_unused(store).await.map(drop)
    }

    pub(super) async fn collect(&mut self, store: &ImageGcDeps) -> anyhow::Result<()> {
        let unused = self.list_unused(store).await?;
        let response = store.runtime.image_fs().await?;
        let Some(file_system) = response.image_filesystems.first().and_then(|fs| fs.fs_id.as_ref()) else {
            return Ok(());
        };
        let excess = bytes_to_free(FsSpace::read(Path::new(&file_system.mountpoint))?, &self.policy);
        let freed = self.remove(store, unused, excess).await?;
        // Upstream also only reports this: the remaining images are in use.
        if freed < excess {
            anyhow::bail!("the remaining images are in use or younger than the minimum age");
        }
        Ok(())
    }

    /// Removes all unused images older than the minimum age.
    pub(super) async fn remove_all_unused(&mut self, store: &ImageGcDeps) -> anyhow::Result<()> {
        let unused = self.list_unused(store).await?;
        self.remove(store, unused, u64::MAX).await.map(drop)
    }

    /// Removes images until `excess` bytes are freed, skipping those that fail. Returns the bytes freed.
    async fn remove(&self, store: &ImageGcDeps, mut unused: Vec<UnusedImage>, excess: u64) -> anyhow::Result<u64> {
        let (mut freed, mut failures) = (0_u64, ErrorCollector::default());
        let now = monotonic_now();
        while let Some((image, reason)) = take_next(&mut unused, excess.saturating_sub(freed), &self.policy, now) {
            tracing::info!(
                image = image.id,
                bytes = image.size,
                ?reason,
                "removing an unused image"
            );
            let outcome = store.runtime.remove_image(&image.id).await;
            if !failures.record(outcome.with_context(|| format!("cannot remove image {}", image.id))) {
                continue;
            }
            freed = freed.saturating_add(image.size);
            let reason = match reason {
                ImageGcReason::Space => "space",
                ImageGcReason::Age => "age",
            };
            store.metrics.images_removed.with_label_values(&[reason]).inc();
        }
        failures.into_result().map(|()| freed)
    }

    async fn list_unused(&mut self, store: &ImageGcDeps) -> anyhow::Result<Vec<UnusedImage>> {
        let records = store.puller.pull_records().snapshot();
        let (images, containers) = tokio::try_join!(store.runtime.list_images(), store.runtime.list_containers(None))?;
        let present = images.iter().map(|image| image.id.as_str()).collect();
        store.puller.pull_records().prune(records, &present)?;
        let mut used = store.volumes.images_in_use();
        used.extend(containers.into_iter().map(|container| container.image_ref));
        Ok(self.update_records(images, &used, monotonic_now()))
    }

    /// Updates the image records and returns the unused images.
    fn update_records(&mut self, images: Vec<cri::Image>, used: &BTreeSet<String>, now: Timestamp) -> Vec<UnusedImage> {
        self.records.retain(|id, _| images.iter().any(|image| image.id == *id));
        let mut unused = Vec::new();
        for image in images {
            let record = self.records.entry(image.id.clone()).or_insert(ImageRecord {
                first_seen: now,
                unused_since: None,
            });
            if is_used(&image, used) {
                record.unused_since = None;
                continue;
            }
            unused.push(UnusedImage {
                since: *record.unused_since.get_or_insert(now),
                first_seen: record.first_seen,
                id: image.id,
                size: image.size,
            });
        }
        unused
    }
}

/// `used` holds the references of containers and image volumes.
fn is_used(image: &cri::Image, used: &BTreeSet<String>) -> bool {
    let mut names = image.repo_digests.iter().chain(&image.repo_tags).chain([&image.id]);
    image.pinned
        // An image that did not come from a registry cannot be pulled again.
        || (image.repo_digests.is_empty() && image.repo_tags != [check_pod::IMAGE])
        || image.repo_tags.iter().any(|tag| tag == kubelet_base::pause::IMAGE)
        || names.any(|name| used.contains(name.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: ImageGcPolicy = ImageGcPolicy {
        high: 85,
        low: 80,
        min_age: SignedDuration::from_secs(120),
        max_age: SignedDuration::ZERO,
    };

    #[test]
    fn space_is_freed_down_to_the_low_threshold() {
        let disk = |available| FsSpace {
            total: 100,
            available,
            ..Default::default()
        };
        for (available, high, expected) in [(16, 85, 0), (15, 85, 5), (10, 85, 10), (0, 100, 0), (25, 70, 0)] {
            assert_eq!(
                bytes_to_free(disk(available), &ImageGcPolicy { high, ..POLICY }),
                expected,
                "{available} free"
            );
        }
    }

    /// The images that get removed if removing `stuck` fails.
    fn removed(
        mut unused: Vec<UnusedImage>,
        excess: u64,
        policy: &ImageGcPolicy,
        now: i64,
        stuck: &str,
    ) -> Vec<(String, ImageGcReason)> {
        let (mut freed, mut gone) = (0, Vec::new());
        let now = Timestamp::from_second(now).unwrap_or_default();
        while let Some((image, reason)) = take_next(&mut unused, excess.saturating_sub(freed), policy, now) {
            if image.id != stuck {
                freed += image.size;
                gone.push((image.id, reason));
            }
        }
        gone
    }

    #[test]
    fn least_recently_used_images_are_removed_first() {
        let at = |second: i64| Timestamp::from_second(second).unwrap_or_default();
        let image = |id: &str, since: i64| UnusedImage {
            id: id.into(),
            size: 10,
            since: at(since),
            first_seen: at(since),
        };
        let all = || vec![image("young", 900), image("old", 0), image("middle", 500)];
        for (excess, max_age, stuck, expected) in [
            (0, 0, "", vec![]),
            (5, 0, "", vec![("old", ImageGcReason::Space)]),
            (5, 0, "old", vec![("middle", ImageGcReason::Space)]),
            (
                11,
                0,
                "",
                vec![("old", ImageGcReason::Space), ("middle", ImageGcReason::Space)],
            ),
            (
                u64::MAX,
                0,
                "",
                vec![("old", ImageGcReason::Space), ("middle", ImageGcReason::Space)],
            ),
            (0, 600, "", vec![("old", ImageGcReason::Age)]),
            (
                15,
                600,
                "",
                vec![("old", ImageGcReason::Age), ("middle", ImageGcReason::Space)],
            ),
        ] {
            let policy = ImageGcPolicy {
                max_age: SignedDuration::from_secs(max_age),
                ..POLICY
            };
            let gone = removed(all(), excess, &policy, 1000, stuck);
            let gone: Vec<_> = gone.iter().map(|(id, reason)| (id.as_str(), *reason)).collect();
            assert_eq!(gone, expected, "{excess} bytes, at most {max_age} s, without {stuck:?}");
        }
    }

    #[test]
    fn recently_used_image_can_be_removed_immediately() {
        let at = |second: i64| Timestamp::from_second(second).unwrap_or_default();
        let images = |ids: &[&str]| -> Vec<cri::Image> {
            let image = |id: &&str| cri::Image {
                id: (*id).into(),
                repo_digests: vec![format!("{id}@sha256:1")],
                ..Default::default()
            };
            ids.iter().map(image).collect()
        };
        let mut manager = ImageGcManager::new(POLICY);
        assert!(
            manager
                .update_records(images(&["old"]), &["old".to_owned()].into(), at(0))
                .is_empty()
        );
        let unused = manager.update_records(images(&["old", "new"]), &BTreeSet::new(), at(120));
        let gone = removed(unused, u64::MAX, &POLICY, 120, "");
        assert_eq!(
            gone,
            [("old".to_owned(), ImageGcReason::Space)],
            "the other was just pulled, and a pod may be waiting for it"
        );
    }

    #[test]
    fn image_counts_as_used_under_any_of_its_names() {
        let image = cri::Image {
            id: "sha256:1".into(),
            repo_digests: vec!["a@sha256:2".into()],
            ..Default::default()
        };
        let used = |reference: &str| is_used(&image, &[reference.to_owned()].into());
        assert!(used("sha256:1") && used("a@sha256:2") && !used("b"));
        let pinned = cri::Image {
            pinned: true,
            ..image.clone()
        };
        assert!(is_used(&pinned, &BTreeSet::new()));
    }

    #[test]
    fn imported_image_is_kept_unless_the_kubelet_can_build_it_again() {
        for (name, is_kept) in [("example.com/imported:1", true), (check_pod::IMAGE, false)] {
            let image = cri::Image {
                repo_tags: vec![name.into()],
                ..Default::default()
            };
            assert_eq!(is_used(&image, &BTreeSet::new()), is_kept, "{name}");
        }
    }
}
