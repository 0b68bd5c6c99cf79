//! Levels and versions, and how they are parsed from namespace labels.

use std::fmt;

use api::FieldError;
use serde::Deserialize;
use serde_json::Value;

const LABEL: &str = "pod-security.kubernetes.io/";
const MODES: [&str; 3] = ["enforce", "audit", "warn"];

/// Pod Security Standards levels, from least to most restrictive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SecurityLevel {
    Privileged,
    Baseline,
    Restricted,
}

/// `restricted:latest`, `baseline:v1.24`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LevelVersion {
    pub level: SecurityLevel,
    /// Minor version; `None` means latest.
    pub version: Option<u32>,
}

impl fmt::Display for LevelVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = match self.level {
            SecurityLevel::Privileged => "privileged",
            SecurityLevel::Baseline => "baseline",
            SecurityLevel::Restricted => "restricted",
        };
        match self.version {
            Some(minor) => write!(f, "{level}:v1.{minor}"),
            None => write!(f, "{level}:latest"),
        }
    }
}

/// The level for each mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PodSecurityPolicy {
    pub enforce: LevelVersion,
    pub audit: LevelVersion,
    pub warn: LevelVersion,
}

/// The configuration's `defaults`.
#[derive(Deserialize, Default)]
#[serde(rename_all = "kebab-case", default)]
pub(super) struct PodSecurityDefaults {
    enforce: String,
    enforce_version: String,
    audit: String,
    audit_version: String,
    warn: String,
    warn_version: String,
}

impl PodSecurityDefaults {
    pub(super) fn policy(&self) -> Result<PodSecurityPolicy, String> {
        let mode = |mode: &str, level: &str, version: &str| {
            let level = if level.is_empty() { "privileged" } else { level };
            let version = if version.is_empty() { "latest" } else { version };
            Ok::<_, String>(LevelVersion {
                level: parse_level(level).map_err(|why| format!("defaults.{mode}: {why}, found {level:?}"))?,
                version: parse_version(version)
                    .map_err(|why| format!("defaults.{mode}-version: {why}, found {version:?}"))?,
            })
        };
        Ok(PodSecurityPolicy {
            enforce: mode("enforce", &self.enforce, &self.enforce_version)?,
            audit: mode("audit", &self.audit, &self.audit_version)?,
            warn: mode("warn", &self.warn, &self.warn_version)?,
        })
    }
}

impl PodSecurityPolicy {
    pub(super) fn is_privileged(&self) -> bool {
        [self.enforce, self.audit, self.warn]
            .iter()
            .all(|mode| mode.level == SecurityLevel::Privileged)
    }

    /// Applies a namespace's labels to the defaults and returns any errors. An invalid level means restricted for
    /// enforce, and privileged for audit and warn.
    pub(super) fn from_labels(labels: Option<&Value>, defaults: PodSecurityPolicy) -> (Self, Vec<FieldError>) {
        let mut faults = Vec::new();
        let mut out = defaults;
        let label = |name: String| {
            labels
                .and_then(|l| l.get(&name))
                .and_then(Value::as_str)
                .map(|v| (name, v))
        };
        let has = |suffix: &str| label(format!("{LABEL}{suffix}")).is_some();
        for (mode, slot) in MODES.into_iter().zip([&mut out.enforce, &mut out.audit, &mut out.warn]) {
            let mut report = |(name, value): (String, &str), why: &str| {
                faults.push(FieldError::invalid(format!("metadata.labels[{name}]"), value, why));
            };
            if let Some(found) = label(format!("{LABEL}{mode}")) {
                slot.level = parse_level(found.1).unwrap_or_else(|why| {
                    report(found, why);
                    if mode == "enforce" {
                        SecurityLevel::Restricted
                    } else {
                        SecurityLevel::Privileged
                    }
                });
            }
            if let Some(found) = label(format!("{LABEL}{mode}-version")) {
                slot.version = parse_version(found.1).unwrap_or_else(|why| {
                    report(found, why);
                    None
                });
            }
        }
        // Warn defaults to the enforce level, so that workloads whose pods will be rejected get a warning.
        if has("enforce") && !has("warn") && out.enforce.level > out.warn.level {
            out.warn.level = out.enforce.level;
            if has("enforce-version") && !has("warn-version") {
                out.warn.version = out.enforce.version;
            }
        }
        (out, faults)
    }

    /// The modes that labels set to a level stricter than privileged, formatted as `enforce=baseline:latest,
    /// warn=restricted:v1.30`.
    pub(super) fn labelled(&self, labels: Option<&Value>) -> String {
        let has_label = |mode: &str| {
            let has = |name: String| labels.is_some_and(|l| l.get(&name).is_some());
            has(format!("{LABEL}{mode}")) || has(format!("{LABEL}{mode}-version"))
        };
        let modes = MODES.into_iter().zip([self.enforce, self.audit, self.warn]);
        let parts: Vec<String> = modes
            .filter(|(mode, standard)| standard.level != SecurityLevel::Privileged && has_label(mode))
            .map(|(mode, standard)| format!("{mode}={standard}"))
            .collect();
        parts.join(", ")
    }
}

fn parse_level(text: &str) -> Result<SecurityLevel, &'static str> {
    match text {
        "privileged" => Ok(SecurityLevel::Privileged),
        "baseline" => Ok(SecurityLevel::Baseline),
        "restricted" => Ok(SecurityLevel::Restricted),
        _ => Err("must be one of privileged, baseline, restricted"),
    }
}

fn parse_version(text: &str) -> Result<Option<u32>, &'static str> {
    if text == "latest" {
        return Ok(None);
    }
    let minor = text.strip_prefix("v1.").filter(|minor| {
        let digits = !minor.is_empty() && minor.bytes().all(|b| b.is_ascii_digit());
        digits && (minor.len() == 1 || !minor.starts_with('0'))
    });
    match minor.map(str::parse) {
        Some(Ok(minor)) => Ok(Some(minor)),
        _ => Err("must be \"latest\" or \"v1.x\""),
    }
}
