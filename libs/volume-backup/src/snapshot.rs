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

    pub fn tag(&self, name: &str) -> Option<&str> {
        let mut tags = self.tags.iter().flatten();
        tags.find_map(|tag| tag.strip_prefix(name)?.strip_prefix('='))
    }

    /// `None` unless Keelson took it of a namespace's objects.
    pub fn object_count(&self) -> Option<u32> {
        self.tag("objects")?.parse().ok()
    }

    /// A node wrote it, so it can be any text.
    pub fn origin(&self) -> Origin {
        let group = || Some((self.tag("group")?.to_owned(), self.tag("members")?.parse().ok()?));
        Origin {
            namespace_uid: self.tag("namespace").map(str::to_owned),
            node: self.tag("node").map(str::to_owned),
            group: group(),
            is_inconsistent: self.tag("consistent") == Some("false"),
        }
    }

    /// `None` for a snapshot that Keelson did not take.
    pub fn volume(&self) -> Option<VolumeDescription> {
        let tag = |name: &str| self.tag(name);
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

/// Where and how a snapshot was taken. It is kept in the tags, and is empty for a snapshot of release 0.3.0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    pub namespace_uid: Option<String>,
    pub node: Option<String>,
    /// The ID and the number of the volumes that were copied at the same instant.
    pub group: Option<(String, u32)>,
    pub is_inconsistent: bool,
}

impl Origin {
    pub fn tags(&self) -> Vec<String> {
        let mut tags = Vec::new();
        tags.extend(self.namespace_uid.as_ref().map(|uid| format!("namespace={uid}")));
        tags.extend(self.node.as_ref().map(|node| format!("node={node}")));
        if let Some((id, members)) = &self.group {
            tags.extend([format!("group={id}"), format!("members={members}")]);
        }
        tags.extend(self.is_inconsistent.then(|| "consistent=false".to_owned()));
        tags
    }
}
