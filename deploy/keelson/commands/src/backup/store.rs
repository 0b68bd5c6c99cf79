//! Verifies and summarizes a store snapshot as its parts stream by.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use prost::Message;
use proto::backup as pb;
use proto::backup::part::Part as Content;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotSummary {
    /// The revision, time and server version.
    pub head: pb::Head,
    /// Object counts by resource, such as `deployments.apps`.
    pub kinds: BTreeMap<String, u64>,
}

impl SnapshotSummary {
    pub fn object_count(&self) -> u64 {
        self.kinds.values().sum()
    }
}

#[derive(Debug, Default)]
pub struct SnapshotVerifier {
    head: Option<pb::Head>,
    sum: pb::End,
    kinds: BTreeMap<String, u64>,
    last: String,
    ended: bool,
}

impl SnapshotVerifier {
    /// Verifies and counts the next part.
    pub fn add_part(&mut self, part: &pb::Part) -> Result<()> {
        ensure!(!self.ended, "the snapshot has data after its end marker");
        match part
            .part
            .as_ref()
            .context("the snapshot has an unknown part; a newer version wrote it")?
        {
            Content::Head(head) => {
                ensure!(self.head.is_none(), "the snapshot has two headers");
                self.head = Some(head.clone());
            }
            Content::Entries(block) => {
                let revision = self.head.as_ref().context("the snapshot has no header")?.revision;
                self.sum.checksum = crc32c::crc32c_append(self.sum.checksum, block);
                for entry in pb::Entries::decode(block.clone())
                    .context("the snapshot contains a malformed part")?
                    .entries
                {
                    ensure!(
                        entry.key > self.last && entry.revision <= revision,
                        "the snapshot's objects are out of order"
                    );
                    self.sum.entries += 1;
                    *self.kinds.entry(resource_of_key(&entry.key)).or_default() += 1;
                    self.last = entry.key;
                }
            }
            Content::End(end) => {
                ensure!(*end == self.sum, "the snapshot's checksum does not match");
                self.ended = true;
            }
        }
        Ok(())
    }

    /// Returns the summary, or an error if the snapshot is incomplete.
    pub fn finish(self) -> Result<SnapshotSummary> {
        match self.head {
            Some(head) if self.ended => Ok(SnapshotSummary {
                head,
                kinds: self.kinds,
            }),
            _ => bail!("the snapshot is incomplete"),
        }
    }
}

/// The resource of a key such as `core/pods/default/web`, in kubectl's `resource.group` form.
fn resource_of_key(key: &str) -> String {
    let mut parts = key.split('/');
    match (parts.next(), parts.next()) {
        (Some("core"), Some(resource)) => resource.to_owned(),
        (Some(group), Some(resource)) => format!("{resource}.{group}"),
        _ => key.to_owned(),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    fn part(content: Content) -> pb::Part {
        pb::Part { part: Some(content) }
    }

    /// A complete snapshot with these keys.
    pub(in super::super) fn snapshot(keys: &[&str]) -> Vec<pb::Part> {
        let entry = |key: &&str| pb::Entry {
            key: (*key).to_owned(),
            create_revision: 1,
            revision: 2,
            value: Some(pb::entry::Value::Plain(b"object"[..].into())),
            ..pb::Entry::default()
        };
        let entries = pb::Entries {
            entries: keys.iter().map(entry).collect(),
        };
        let block = entries.encode_to_vec();
        let head = pb::Head {
            revision: 7,
            taken_at: 1_766_300_000,
            version: "0.1.0".into(),
        };
        let end = pb::End {
            entries: keys.len() as u64,
            checksum: crc32c::crc32c(&block),
        };
        vec![
            part(Content::Head(head)),
            part(Content::Entries(block.into())),
            part(Content::End(end)),
        ]
    }

    fn verify(parts: &[pb::Part]) -> Result<SnapshotSummary> {
        let mut follower = SnapshotVerifier::default();
        parts.iter().try_for_each(|part| follower.add_part(part))?;
        follower.finish()
    }

    #[test]
    fn complete_snapshot_is_counted_and_invalid_ones_are_rejected() {
        let good = snapshot(&["apps/deployments/a/x", "core/pods/a/x", "core/pods/b/x"]);
        let store = verify(&good).expect("whole");
        let kinds = [("deployments.apps".to_owned(), 1), ("pods".to_owned(), 2)];
        assert_eq!((store.object_count(), store.kinds), (3, kinds.into()));

        let other = snapshot(&["core/pods/a/x", "core/pods/b/x", "core/pods/c/x"]);
        for (parts, complaint) in [
            (vec![], "the snapshot is incomplete"),
            (good[..2].to_vec(), "the snapshot is incomplete"),
            (good[1..].to_vec(), "the snapshot has no header"),
            ([&good[..1], &good].concat(), "the snapshot has two headers"),
            (
                [&good[..], &good[1..]].concat(),
                "the snapshot has data after its end marker",
            ),
            (
                [&other[..2], &good[2..]].concat(),
                "the snapshot's checksum does not match",
            ),
            (
                snapshot(&["core/pods/b/x", "core/pods/a/x"]),
                "the snapshot's objects are out of order",
            ),
            (vec![pb::Part::default()], "a newer version wrote it"),
        ] {
            let refused = verify(&parts).expect_err(complaint).to_string();
            assert!(refused.contains(complaint), "{refused}");
        }
    }
}
