//! What this node has applied, and what failed. It is part of backups, like the folder.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::plan::ObjectId;

/// `keelson-manifests.path` has this path too.
pub(super) const STATE_FILE: &str = "/var/lib/keelson/cluster/manifests.json";

#[derive(Default, Serialize, Deserialize)]
pub(super) struct ManifestState {
    pub objects: Vec<AppliedObject>,
    pub problems: Vec<String>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct AppliedObject {
    pub id: ObjectId,
    pub file: String,
}

impl ManifestState {
    pub(super) fn load() -> Result<Self> {
        match std::fs::read(STATE_FILE) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            content => serde_json::from_slice(&content.context(STATE_FILE)?)
                .with_context(|| format!("{STATE_FILE} is corrupt; delete it to rebuild it from the folder")),
        }
    }

    /// Called before the object is applied, so that an interruption leaves no untracked object.
    pub(super) fn track(&mut self, object: AppliedObject) -> Result<()> {
        if self.objects.contains(&object) {
            return Ok(());
        }
        self.objects.retain(|known| known.id != object.id);
        self.objects.push(object);
        self.save()
    }

    pub(super) fn save(&self) -> Result<()> {
        let path = Path::new(STATE_FILE);
        if !self.objects.is_empty() || !self.problems.is_empty() {
            crate::pki::write_private(path, &serde_json::to_vec(self)?)?;
        } else if path.exists() {
            std::fs::remove_file(path).context(STATE_FILE)?;
        }
        Ok(())
    }
}
