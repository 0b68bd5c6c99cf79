//! Removes images that no container uses: the longest unused first, when there is too little room, and those that nobody used for very long.

use super::failures::Failures;
use crate::clock::steady;
use crate::metrics::Metrics;
use crate::node::facts::Disk;
use crate::runtime::Runtime;
use crate::runtime::images::Images as Puller;
use anyhow::Context as _;
use jiff::{SignedDuration, Timestamp};
use proto::cri;
use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;

/// When images are removed.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// Percent of the file system in use; at 100 room is never made.
    pub high: u8,
    /// Down to this, if it is less.
    pub low: u8,
    /// Known for this long at least, used or not: what has just come may be waited for.
    pub min_age: SignedDuration,
    /// Unused for longer an image goes whether or not there is room; zero is never.
    pub max_age: SignedDuration,
}

/// Why an image goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reason {
    Space,
    Age,
}

/// An image that no container uses.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Unused {
    id: String,
    size: u64,
    /// Since when nobody uses it.
    since: Timestamp,
    /// Since when it is known.
    first_seen: Timestamp,
}

/// Takes the next image to remove from the list, the longest unused first. `excess` is how many bytes have still to be freed.
fn take(unused: &mut Vec<Unused>, excess: u64, policy: &Policy, now: Timestamp) -> Option<(Unused, Reason)> {
    unused.sort_by(|a, b| (a.since, &a.id).cmp(&(b.since, &b.id)));
    let reason = |image: &Unused| {
        let is_old = policy.max_age.is_positive() && now.duration_since(image.since) > policy.max_age;
        let is_settled = now.duration_since(image.first_seen) >= policy.min_age;
        match () {
            () if is_old => Some(Reason::Age),
            () if excess > 0 && is_settled => Some(Reason::Space),
            () => None,
        }
    };
    let mut reasons = unused.iter().map(reason).enumerate();
    let (index, reason) = reasons.find_map(|(index, reason)| Some((index, reason?)))?;
    Some((unused.remove(index), reason))
}

/// Bytes to free: none below the high mark, else down to the low one.
fn excess(disk: Disk, policy: &Policy) -> u64 {
    let used = disk.total.saturating_sub(disk.available);
    let mark = |percent: u8| (u128::from(disk.total) * u128::from(percent) / 100) as u64;
    match policy.high >= 100 || used < mark(policy.high) {
        true => 0,
        false => used - mark(policy.low).min(used),
    }
}

/// What is remembered of an image.
#[derive(Clone, Copy, Debug)]
struct Record {
    first_seen: Timestamp,
    /// Nothing while somebody uses it.
    unused_since: Option<Timestamp>,
}

/// Where images are.
pub(super) struct Store {
    pub(super) runtime: Runtime,
    /// Knows who may use which.
    pub(super) puller: Arc<Puller>,
    pub(super) metrics: Arc<Metrics>,
}

/// Remembers since when images are there, and since when they are not used.
pub(super) struct Images {
    policy: Policy,
    records: HashMap<String, Record>,
}

impl Images {
    pub(super) fn new(policy: Policy) -> Self {
        Self {
            policy,
            records: HashMap::new(),
        }
    }

    /// Notes which images there are.
    pub(super) async fn note_all(&mut self, store: &Store) -> anyhow::Result<()> {
        self.look(store).await.map(drop)
    }

    /// Removes what the policy says.
    pub(super) async fn clear(&mut self, store: &Store) -> anyhow::Result<()> {
        let unused = self.look(store).await?;
        let answer = store.runtime.image_fs().await?;
        let Some(place) = answer.image_filesystems.first().and_then(|fs| fs.fs_id.as_ref()) else {
            return Ok(());
        };
        let excess = excess(Disk::read(Path::new(&place.mountpoint))?, &self.policy);
        let freed = self.remove(store, unused, excess).await?;
        // Upstream leaves it at an event, too: what is left are images in use.
        if freed < excess {
            anyhow::bail!("what is left is in use, or too young to go");
        }
        Ok(())
    }

    /// Removes all that is not used, but what has just come.
    pub(super) async fn clear_all(&mut self, store: &Store) -> anyhow::Result<()> {
        let unused = self.look(store).await?;
        self.remove(store, unused, u64::MAX).await.map(drop)
    }

    /// Removes images until so many bytes are freed; how many were. For one that cannot be removed others go.
    async fn remove(&self, store: &Store, mut unused: Vec<Unused>, excess: u64) -> anyhow::Result<u64> {
        let (mut freed, mut failures) = (0_u64, Failures::default());
        let now = steady();
        while let Some((image, reason)) = take(&mut unused, excess.saturating_sub(freed), &self.policy, now) {
            tracing::info!(
                image = image.id,
                bytes = image.size,
                ?reason,
                "removing an unused image"
            );
            let outcome = store.runtime.remove_image(&image.id).await;
            if !failures.note(outcome.with_context(|| format!("remove image {}", image.id))) {
                continue;
            }
            freed = freed.saturating_add(image.size);
            let reason = match reason {
                Reason::Space => "space",
                Reason::Age => "age",
            };
            store.metrics.images_removed.with_label_values(&[reason]).inc();
        }
        failures.outcome().map(|()| freed)
    }

    async fn look(&mut self, store: &Store) -> anyhow::Result<Vec<Unused>> {
        let known = store.puller.pulled().known();
        let (images, containers) = tokio::try_join!(store.runtime.list_images(), store.runtime.list_containers(None))?;
        let there = images.iter().map(|image| image.id.as_str()).collect();
        store.puller.pulled().keep(known, &there)?;
        Ok(self.note(images, &containers, steady()))
    }

    /// Notes which images there are now; those that no container uses.
    fn note(&mut self, images: Vec<cri::Image>, containers: &[cri::Container], now: Timestamp) -> Vec<Unused> {
        self.records.retain(|id, _| images.iter().any(|image| image.id == *id));
        let mut unused = Vec::new();
        for image in images {
            let record = self.records.entry(image.id.clone()).or_insert(Record {
                first_seen: now,
                unused_since: None,
            });
            if is_used(&image, containers) {
                record.unused_since = None;
                continue;
            }
            unused.push(Unused {
                since: *record.unused_since.get_or_insert(now),
                first_seen: record.first_seen,
                id: image.id,
                size: image.size,
            });
        }
        unused
    }
}

fn is_used(image: &cri::Image, containers: &[cri::Container]) -> bool {
    let used: BTreeSet<&str> = containers
        .iter()
        .map(|container| container.image_ref.as_str())
        .collect();
    let mut names = image.repo_digests.iter().chain(&image.repo_tags).chain([&image.id]);
    image.pinned
        // What was never pulled from a registry cannot be had again.
        || image.repo_digests.is_empty()
        || image.repo_tags.iter().any(|tag| tag == crate::pause::IMAGE)
        || names.any(|name| used.contains(name.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: Policy = Policy {
        high: 85,
        low: 80,
        min_age: SignedDuration::from_secs(120),
        max_age: SignedDuration::ZERO,
    };

    #[test]
    fn room_is_made_down_to_the_low_mark() {
        let disk = |available| Disk {
            total: 100,
            available,
            ..Default::default()
        };
        for (available, high, expected) in [(16, 85, 0), (15, 85, 5), (10, 85, 10), (0, 100, 0), (25, 70, 0)] {
            assert_eq!(
                excess(disk(available), &Policy { high, ..POLICY }),
                expected,
                "{available} free"
            );
        }
    }

    /// Images that go, when removing some of them fails.
    fn removed(mut unused: Vec<Unused>, excess: u64, policy: &Policy, now: i64, stuck: &str) -> Vec<(String, Reason)> {
        let (mut freed, mut gone) = (0, Vec::new());
        let now = Timestamp::from_second(now).unwrap_or_default();
        while let Some((image, reason)) = take(&mut unused, excess.saturating_sub(freed), policy, now) {
            if image.id != stuck {
                freed += image.size;
                gone.push((image.id, reason));
            }
        }
        gone
    }

    #[test]
    fn the_longest_unused_go_first() {
        let at = |second: i64| Timestamp::from_second(second).unwrap_or_default();
        let image = |id: &str, since: i64| Unused {
            id: id.into(),
            size: 10,
            since: at(since),
            first_seen: at(since),
        };
        let all = || vec![image("young", 900), image("old", 0), image("middle", 500)];
        for (excess, max_age, stuck, expected) in [
            (0, 0, "", vec![]),
            (5, 0, "", vec![("old", Reason::Space)]),
            (5, 0, "old", vec![("middle", Reason::Space)]),
            (11, 0, "", vec![("old", Reason::Space), ("middle", Reason::Space)]),
            (u64::MAX, 0, "", vec![("old", Reason::Space), ("middle", Reason::Space)]),
            (0, 600, "", vec![("old", Reason::Age)]),
            (15, 600, "", vec![("old", Reason::Age), ("middle", Reason::Space)]),
        ] {
            let policy = Policy {
                max_age: SignedDuration::from_secs(max_age),
                ..POLICY
            };
            let gone = removed(all(), excess, &policy, 1000, stuck);
            let gone: Vec<_> = gone.iter().map(|(id, reason)| (id.as_str(), *reason)).collect();
            assert_eq!(gone, expected, "{excess} bytes, at most {max_age} s, without {stuck:?}");
        }
    }

    #[test]
    fn what_was_in_use_until_now_may_go_at_once() {
        let at = |second: i64| Timestamp::from_second(second).unwrap_or_default();
        let images = |ids: &[&str]| -> Vec<cri::Image> {
            let image = |id: &&str| cri::Image {
                id: (*id).into(),
                repo_digests: vec![format!("{id}@sha256:1")],
                ..Default::default()
            };
            ids.iter().map(image).collect()
        };
        let container = cri::Container {
            image_ref: "old".into(),
            ..Default::default()
        };
        let mut known = Images::new(POLICY);
        assert!(known.note(images(&["old"]), &[container], at(0)).is_empty());
        let unused = known.note(images(&["old", "new"]), &[], at(120));
        let gone = removed(unused, u64::MAX, &POLICY, 120, "");
        assert_eq!(
            gone,
            [("old".to_owned(), Reason::Space)],
            "the other has just come, and somebody may wait for it"
        );
    }

    #[test]
    fn images_are_used_under_any_name() {
        let image = cri::Image {
            id: "sha256:1".into(),
            repo_digests: vec!["a@sha256:2".into()],
            ..Default::default()
        };
        let container = |reference: &str| cri::Container {
            image_ref: reference.into(),
            ..Default::default()
        };
        assert!(is_used(&image, &[container("sha256:1")]) && is_used(&image, &[container("a@sha256:2")]));
        assert!(!is_used(&image, &[container("b")]));
        let pinned = cri::Image {
            pinned: true,
            ..image.clone()
        };
        assert!(is_used(&pinned, &[]));
    }
}
