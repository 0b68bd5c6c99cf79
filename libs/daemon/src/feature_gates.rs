//! The flags `--feature-gates` and `--emulated-version`.

use std::collections::BTreeMap;

use features::{GateError, Settings};

use config_files::ConfigError;

#[derive(clap::Args, Clone, Debug, Default)]
pub struct FeatureOptions {
    /// Feature gates to turn on or off, separated by commas.
    #[arg(long, value_name = "NAME=BOOL", value_delimiter = ',', value_parser = parse_switch)]
    feature_gates: Vec<Option<(String, bool)>>,
    /// Use the APIs and feature gate defaults of an older Kubernetes version, such as 1.35.
    #[arg(long, value_name = "VERSION")]
    emulated_version: Option<String>,
}

/// Parses `name=true`, with Go's spellings of booleans. An empty item is `None`.
///
/// # Errors
/// If the value is missing or not a boolean.
pub fn parse_switch(text: &str) -> Result<Option<(String, bool)>, String> {
    let (name, value) = text.split_once('=').unwrap_or((text, ""));
    let enabled = match (name.trim(), value.trim()) {
        ("", "") => return Ok(None),
        (_, "true" | "True" | "TRUE" | "t" | "T" | "1") => true,
        (_, "false" | "False" | "FALSE" | "f" | "F" | "0") => false,
        _ => return Err("expected NAME=true or NAME=false".into()),
    };
    Ok(Some((name.trim().to_owned(), enabled)))
}

impl FeatureOptions {
    /// Sets the gates of the process.
    ///
    /// # Errors
    /// If a gate is unknown or cannot have its value.
    pub fn install(&self) -> Result<(), ConfigError> {
        let (settings, mut rejected) = self.settings(&BTreeMap::new())?;
        if let Some(error) = rejected.pop() {
            return Err(ConfigError::Usage(format!("--feature-gates: {error}")));
        }
        settings.install();
        Ok(())
    }

    /// Like [`Self::install`] for the kubelet and kube-proxy, with the `featureGates` of their files. Released
    /// versions of these accepted any gate, so one that cannot be set is only a warning.
    ///
    /// # Errors
    /// If the emulated version is invalid.
    pub fn install_leniently(&self, from_file: &BTreeMap<String, bool>) -> Result<(), ConfigError> {
        let (settings, rejected) = self.settings(from_file)?;
        for error in rejected {
            tracing::warn!(%error, "ignoring a feature gate");
        }
        settings.install();
        Ok(())
    }

    fn settings(&self, from_file: &BTreeMap<String, bool>) -> Result<(Settings, Vec<GateError>), ConfigError> {
        let mut settings = Settings::new(self.emulated_version.as_deref())
            .map_err(|error| ConfigError::Usage(format!("--emulated-version: {error}")))?;
        let mut gates = from_file.clone();
        gates.extend(self.feature_gates.iter().flatten().cloned());
        let rejected = gates
            .iter()
            .filter_map(|(name, enabled)| settings.set(name, *enabled).err())
            .collect();
        Ok((settings, rejected))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        features: FeatureOptions,
    }

    fn parse(arguments: &[&str]) -> Result<FeatureOptions, clap::Error> {
        Flags::try_parse_from(["daemon"].iter().chain(arguments)).map(|flags| flags.features)
    }

    #[test]
    fn last_flag_wins_over_earlier_ones_and_the_file() {
        let options = parse(&[
            "--feature-gates=HPAScaleToZero=true, ClusterTrustBundle = False,",
            "--feature-gates=HPAScaleToZero=0",
            "--emulated-version=1.36",
        ]);
        let file = [("ClusterTrustBundle".into(), true), ("Removed".into(), true)];
        let mut expected = Settings::new(Some("1.36")).unwrap();
        expected.set("HPAScaleToZero", false).unwrap();
        expected.set("ClusterTrustBundle", false).unwrap();
        assert_eq!(
            options.unwrap().settings(&file.into()).unwrap(),
            (expected, vec![GateError::Unknown("Removed".into())])
        );
    }

    #[test]
    fn errors_name_the_flag() {
        for (argument, message) in [
            (
                "--feature-gates=X=true",
                "--feature-gates: unrecognized feature gate: X",
            ),
            (
                "--emulated-version=1.20",
                r#"--emulated-version: expected a version from 1.35 to 1.37, found "1.20""#,
            ),
        ] {
            assert_eq!(parse(&[argument]).unwrap().install().unwrap_err().to_string(), message);
        }
        assert!(parse(&["--feature-gates=HPAScaleToZero"]).is_err());
    }
}
