//! The names of data that is kept beside a volume, and how long it stays.
//!
//! The name says everything, so one rename sets data aside, and no record can be lost or wrong.

use std::collections::BTreeMap;
use std::fmt;

use jiff::{SignedDuration, Timestamp};
use keelson_api::names::{PREVIOUS_NODES_ANNOTATION, RESTORES_VOLUMES_ANNOTATION};

use crate::moves::is_valid_id;

/// The value of [`RESTORES_VOLUMES_ANNOTATION`] if the kubelet keeps what a restore replaces, and can switch back.
pub const SUPPORTED: &str = "undo";
/// How long data stays that a restore has replaced on the same node.
pub const KEEP_FOR: SignedDuration = SignedDuration::from_hours(7 * 24);
/// Of such copies of one volume on a node. No quota counts them.
const MAX_EXPIRING: usize = 3;
const MAX_PREVIOUS_NODES: usize = 20;

pub fn is_supported(node_annotations: &BTreeMap<String, String>) -> bool {
    let value = node_annotations.get(RESTORES_VOLUMES_ANNOTATION);
    value.is_some_and(|value| value == SUPPORTED)
}

/// `VOLUME[.replaced-ID[.until-SECONDS]]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataName {
    pub volume: String,
    /// The ID of the restore or move. Without it, the data is at the volume's own path, and may be in use.
    pub replaced_by: Option<String>,
    pub expires: Option<Timestamp>,
}

impl DataName {
    pub fn parse(name: &str) -> Option<Self> {
        let mut parts = name.split('.');
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
        let volume = parts
            .next()
            .filter(|name| name.starts_with("pvc-") && name.bytes().all(is_plain))?;
        let replaced_by = match parts.next() {
            Some(part) => Some(part.strip_prefix("replaced-").filter(|id| is_valid_id(id))?.to_owned()),
            None => None,
        };
        let expires = match parts.next() {
            Some(part) => Some(Timestamp::from_second(part.strip_prefix("until-")?.parse().ok()?).ok()?),
            None => None,
        };
        parts.next().is_none().then(|| Self {
            volume: volume.to_owned(),
            replaced_by,
            expires,
        })
    }

    pub fn of_path(path: &str) -> Option<Self> {
        Self::parse(path.rsplit('/').next()?)
    }
}

impl fmt::Display for DataName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.volume)?;
        if let Some(id) = &self.replaced_by {
            write!(f, ".replaced-{id}")?;
        }
        match self.expires {
            Some(time) => write!(f, ".until-{}", time.as_second()),
            None => Ok(()),
        }
    }
}

/// Given the expiration times of one volume's copies on a node, those of the copies that are deleted early. The oldest
/// stays: after several attempts to find the right backup, it is the only one that is in no backup.
pub fn surplus(mut expirations: Vec<Timestamp>) -> Vec<Timestamp> {
    expirations.sort();
    let count = expirations.len().saturating_sub(MAX_EXPIRING);
    expirations.into_iter().skip(1).take(count).collect()
}

/// The nodes from which a restore has taken the volume, latest first.
pub fn previous_nodes(volume_annotations: &BTreeMap<String, String>) -> impl Iterator<Item = &str> {
    let text = volume_annotations.get(PREVIOUS_NODES_ANNOTATION);
    text.into_iter().flat_map(|text| text.split(','))
}

pub fn add_previous_node(volume_annotations: &mut BTreeMap<String, String>, node: &str) {
    let others = previous_nodes(volume_annotations).filter(|other| *other != node);
    let nodes = Vec::from_iter([node].into_iter().chain(others).take(MAX_PREVIOUS_NODES)).join(",");
    volume_annotations.insert(PREVIOUS_NODES_ANNOTATION.to_owned(), nodes);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_keelson_gives_are_recognized() {
        for (name, is_valid) in [
            ("pvc-1", true),
            ("pvc-restored-1.replaced-a1", true),
            ("pvc-1.replaced-a1.until-1800000000", true),
            ("pvc-1.until-1", false),
            ("pvc-1.replaced-", false),
            ("pvc-1.replaced-a.until-1.saved", false),
            ("pvc-1.restored", false),
            ("pvc-1/other", false),
            (".pvc-1.backup", false),
            ("snapshot-1", false),
        ] {
            let parsed = DataName::parse(name).map(|name| name.to_string());
            assert_eq!(parsed.as_deref(), is_valid.then_some(name));
        }
    }

    #[test]
    fn oldest_and_two_newest_copies_stay() {
        let times = |seconds: &[i64]| Vec::from_iter(seconds.iter().map(|it| Timestamp::from_second(*it).unwrap()));
        for (copies, expected) in [
            (&[3, 1, 2][..], &[][..]),
            (&[4, 3, 1, 2], &[2]),
            (&[1, 2, 3, 4, 5], &[2, 3]),
        ] {
            assert_eq!(surplus(times(copies)), times(expected));
        }
    }

    #[test]
    fn previous_node_is_recorded_once() {
        let mut annotations = BTreeMap::new();
        for node in ["a", "b", "a"] {
            add_previous_node(&mut annotations, node);
        }
        assert_eq!(Vec::from_iter(previous_nodes(&annotations)), ["a", "b"]);
    }
}
