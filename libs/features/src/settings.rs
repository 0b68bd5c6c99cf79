//! Validation of `--emulated-version` and `--feature-gates`.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use crate::support::CONFIGURABLE;
use crate::{EMULATED_LEVEL, EXPLICIT, Feature, GATES, GateDefault, LEVEL, LEVELS};

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum GateError {
    #[error("expected a version from 1.{oldest} to 1.{LEVEL}, found {0:?}", oldest = LEVELS.start())]
    Version(String),
    #[error("unrecognized feature gate: {0}")]
    Unknown(String),
    #[error("feature gate {0} does not exist in Kubernetes 1.{1}; remove it or raise --emulated-version")]
    Absent(&'static str, u8),
    #[error("cannot set feature gate {0} to {1}, feature is locked to {default}", default = !.1)]
    Locked(&'static str, bool),
    #[error("Keelson does not support {0}={1}; remove it")]
    Unsupported(&'static str, bool),
}

/// An emulated version and the gates that the operator set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    level: u8,
    gates: BTreeMap<Feature, bool>,
}

impl Settings {
    /// `emulated_version` is `1.36` or, as upstream also accepts, `kube=1.36`.
    ///
    /// # Errors
    /// If the version cannot be emulated.
    pub fn new(emulated_version: Option<&str>) -> Result<Self, GateError> {
        let level = emulated_version.map_or(Ok(LEVEL), |text| {
            let minor = text.strip_prefix("kube=").unwrap_or(text).strip_prefix("1.");
            minor
                .and_then(|minor| minor.parse().ok())
                .filter(|level| LEVELS.contains(level))
                .ok_or_else(|| GateError::Version(text.to_owned()))
        })?;
        Ok(Self {
            level,
            gates: BTreeMap::new(),
        })
    }

    /// # Errors
    /// If the gate is unknown or cannot have this value. The settings are then unchanged.
    pub fn set(&mut self, name: &str, enabled: bool) -> Result<(), GateError> {
        let bare = name.strip_prefix("kube:").unwrap_or(name);
        let found = GATES.iter().find(|(_, gate_name, _)| *gate_name == bare);
        let &(gate, name, _) = found.ok_or_else(|| GateError::Unknown(name.to_owned()))?;
        let is_default = enabled == gate.enabled_by_default(self.level);
        match gate.upstream_default(self.level) {
            GateDefault::Absent => Err(GateError::Absent(name, self.level)),
            GateDefault::LockedOn | GateDefault::LockedOff if !is_default => Err(GateError::Locked(name, enabled)),
            _ if !is_default && !CONFIGURABLE.contains(&gate) => Err(GateError::Unsupported(name, enabled)),
            _ => {
                self.gates.insert(gate, enabled);
                Ok(())
            }
        }
    }

    /// Makes these the settings of the process.
    pub fn install(&self) {
        EMULATED_LEVEL.store(self.level, Relaxed);
        for (&(gate, ..), explicit) in GATES.iter().zip(&EXPLICIT) {
            let value = self.gates.get(&gate);
            explicit.enabled.store(value == Some(&true), Relaxed);
            explicit.is_set.store(value.is_some(), Relaxed);
        }
    }
}

impl Feature {
    /// The gates that can be set to either value, unless upstream has locked them.
    pub fn configurable() -> &'static [Feature] {
        CONFIGURABLE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn emulated_version_is_one_of_the_last_three() {
        for (text, level) in [("1.35", 35), ("kube=1.36", 36), ("1.37", 37)] {
            assert_eq!(Settings::new(Some(text)).unwrap().level, level);
        }
        for text in ["1.34", "1.38", "2.37", "1.36.1", "", "wardle=1.36"] {
            let message = Settings::new(Some(text)).unwrap_err().to_string();
            assert_eq!(message, format!("expected a version from 1.35 to 1.37, found {text:?}"));
        }
    }

    #[test]
    fn gates_accept_only_values_that_take_effect() {
        for (version, name, value, error) in [
            ("1.37", "HPAScaleToZero", false, ""),
            ("1.35", "kube:HPAScaleToZero", true, ""),
            ("1.37", "ImageVolume", true, ""),
            ("1.37", "GenericWorkload", false, ""),
            (
                "1.37",
                "hpascaletozero",
                true,
                "unrecognized feature gate: hpascaletozero",
            ),
            (
                "1.37",
                "ImageVolume",
                false,
                "cannot set feature gate ImageVolume to false, feature is locked to true",
            ),
            (
                "1.37",
                "GenericWorkload",
                true,
                "Keelson does not support GenericWorkload=true; remove it",
            ),
            (
                "1.36",
                "HPAGeneration",
                true,
                "feature gate HPAGeneration does not exist in Kubernetes 1.36; remove it or raise --emulated-version",
            ),
        ] {
            let outcome = Settings::new(Some(version)).unwrap().set(name, value);
            assert_eq!(outcome.err().map(|error| error.to_string()).unwrap_or_default(), error);
        }
    }
}
