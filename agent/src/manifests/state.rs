//! What this node has applied, and what failed. It is part of backups, like the folder.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::plan::{Manifest, ObjectId};

/// The path unit keeps the service active while this exists.
pub(super) const STATE_FILE: &str = "/var/lib/keelson/cluster/manifests.json";

#[derive(Default, Serialize, Deserialize)]
pub struct ManifestState {
    pub objects: Vec<AppliedObject>,
    pub problems: Vec<String>,
    /// A line for each object that has left the folder and is not pruned yet.
    #[serde(default)]
    pub pending: Vec<String>,
    /// A line for each object that differs in the folder of another node, and each file that others can change.
    #[serde(default)]
    pub conflicts: Vec<String>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct AppliedObject {
    pub id: ObjectId,
    pub file: String,
    /// These two are those of its [`Manifest`], and reveal a truncated file.
    #[serde(default)]
    pub position: usize,
    #[serde(default)]
    pub size: usize,
    /// Set while the object is missing from the folder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removal: Option<Removal>,
}

impl From<&Manifest> for AppliedObject {
    fn from(manifest: &Manifest) -> Self {
        Self {
            id: manifest.id.clone(),
            file: manifest.file.clone(),
            position: manifest.position,
            size: manifest.size,
            removal: None,
        }
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Removal {
    /// For how long the service has seen it missing. Unlike a timestamp, neither a clock step nor downtime adds to it.
    pub seconds: u64,
    /// Why the removal looks like an accident. It stays, so that later changes to the folder do not confirm it.
    pub suspicion: Option<String>,
}

impl ManifestState {
    pub fn load() -> Result<Self> {
        match std::fs::read(STATE_FILE) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            content => serde_json::from_slice(&content.context(STATE_FILE)?)
                .with_context(|| format!("{STATE_FILE} is corrupt; move it away to have it rebuilt from the folder")),
        }
    }

    /// What to report if the state cannot be read or written.
    pub fn failed(error: &anyhow::Error) -> Self {
        Self {
            problems: vec![format!("{error:#}")],
            ..Self::default()
        }
    }

    /// Called before the object is applied, so that an interruption leaves no untracked object.
    pub(super) fn track(&mut self, object: AppliedObject) -> Result<()> {
        if let Some(tracked) = self.objects.iter_mut().find(|tracked| tracked.id == object.id) {
            *tracked = object;
            return Ok(());
        }
        self.objects.push(object);
        self.save()
    }

    pub(super) fn save(&self) -> Result<()> {
        let path = Path::new(STATE_FILE);
        if !self.objects.is_empty() || !self.problems.is_empty() {
            keelson_host::pki::write_private(path, &serde_json::to_vec(self)?)?;
        } else if path.exists() {
            std::fs::remove_file(path).context(STATE_FILE)?;
        }
        Ok(())
    }
}
