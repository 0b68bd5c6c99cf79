//! A restic snapshot of a volume.

use jiff::Timestamp;
use serde::Deserialize;

/// The only entry at the root of a snapshot: the volume's directory, or the file of a block volume.
pub const DATA_NAME: &str = "data";

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Snapshot {
    pub id: String,
    pub time: Timestamp,
    #[serde(default)]
    pub tags: Option<Vec<String>>,
}

impl Snapshot {
    pub fn is_id(text: &str) -> bool {
        (8..=64).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
    }

    pub fn short_id(&self) -> &str {
        self.id.get(..8).unwrap_or(&self.id)
    }

    /// `None` for a snapshot that Keelson did not take.
    pub fn volume(&self) -> Option<VolumeDescription> {
        let tag = |name: &str| {
            let mut tags = self.tags.iter().flatten();
            tags.find_map(|tag| tag.strip_prefix(name)?.strip_prefix('='))
        };
        Some(VolumeDescription {
            capacity_bytes: tag("capacity")?.parse().ok()?,
            used_bytes: tag("used")?.parse().ok()?,
            is_block: tag("mode")? == "Block",
            class: tag("class")?.to_owned(),
            access_mode: tag("access")?.to_owned(),
        })
    }
}

/// What it takes to create the claim again. It is kept in the snapshot's tags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeDescription {
    pub capacity_bytes: u64,
    /// On disk, without holes.
    pub used_bytes: u64,
    pub is_block: bool,
    pub class: String,
    pub access_mode: String,
}

impl VolumeDescription {
    pub fn volume_mode(&self) -> &'static str {
        if self.is_block { "Block" } else { "Filesystem" }
    }

    pub fn tags(&self) -> Vec<String> {
        vec![
            format!("capacity={}", self.capacity_bytes),
            format!("used={}", self.used_bytes),
            format!("mode={}", self.volume_mode()),
            format!("class={}", self.class),
            format!("access={}", self.access_mode),
        ]
    }
}
