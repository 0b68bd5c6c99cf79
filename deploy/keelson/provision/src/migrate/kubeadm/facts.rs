//! What a host reports before and during a migration.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use keelson_core::fleet::remote::Remote;
use keelson_core::release::platform::{self, Platform};

use super::super::host::{MigrationState, keelson_paths};

const SCRIPT: &str = include_str!("facts.sh");

#[derive(Debug, Default)]
pub struct KubeadmFacts {
    /// `None` until a migration has prepared the host.
    pub state: Option<MigrationState>,
    texts: BTreeMap<String, String>,
}

impl KubeadmFacts {
    pub fn read(remote: &Remote) -> Result<Self> {
        Self::parse(&remote.run(SCRIPT, &keelson_paths().join("\n"))?).with_context(|| remote.name.clone())
    }

    pub fn parse(output: &str) -> Result<Self> {
        // A login script may print before the first fact.
        let parts = Vec::from_iter(output.split('\0').skip(1));
        let pairs = parts.chunks_exact(2);
        let mut facts = Self {
            state: None,
            texts: pairs.map(|pair| (pair[0].to_owned(), pair[1].to_owned())).collect(),
        };
        if !facts.get("state").is_empty() {
            facts.state = Some(MigrationState::parse(facts.get("state"))?);
        }
        Ok(facts)
    }

    /// A fact by its name in the script. Empty if the host does not have it.
    pub fn get(&self, name: &str) -> &str {
        self.texts.get(name).map_or("", |text| text.trim())
    }

    /// Whether Keelson runs here, and kubeadm's files are gone or never existed.
    pub fn is_keelson_only(&self) -> bool {
        match &self.state {
            Some(state) => state.is_finishing,
            None => !self.get("keelson-node").is_empty(),
        }
    }

    /// Binaries, because Keelson's packages would remove kubeadm's kubelet.
    pub fn platform(&self) -> Result<Platform> {
        let machine = self.get("architecture");
        let architecture = platform::architecture(machine);
        Ok(Platform {
            architecture: architecture.with_context(|| format!("unsupported architecture {machine:?}"))?,
            format: None,
        })
    }
}
