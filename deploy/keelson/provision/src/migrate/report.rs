//! The findings of `keelson migrate check`, as text and JSON.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use keelson_host::system::{output, report};
use serde::Serialize;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Finding {
    pub subject: String,
    pub message: String,
}

impl Finding {
    pub fn new(subject: impl ToString, message: impl ToString) -> Self {
        Self {
            subject: subject.to_string(),
            message: message.to_string(),
        }
    }
}

/// Sets, because many nodes have the same findings.
#[derive(Debug, Default)]
pub struct Report {
    pub errors: BTreeSet<Finding>,
    pub warnings: BTreeSet<Finding>,
    /// The pods that would restart.
    pub restarts: BTreeSet<Finding>,
    /// The nodes that need a drain.
    pub drains: BTreeSet<Finding>,
    /// The subjects of `--ignore`.
    ignored: Vec<String>,
}

impl Report {
    pub fn ignoring(settings: &[String]) -> Self {
        Self {
            ignored: settings.to_vec(),
            ..Self::default()
        }
    }

    pub fn error(&mut self, subject: impl ToString, message: impl ToString) {
        self.errors.insert(Finding::new(subject, message));
    }

    pub fn warning(&mut self, subject: impl ToString, message: impl ToString) {
        self.warnings.insert(Finding::new(subject, message));
    }

    /// An error that the operator can accept, because the cluster may work without the setting.
    pub fn untranslatable(&mut self, setting: &str, reason: impl std::fmt::Display) {
        if self.ignored.iter().any(|ignored| ignored == setting) {
            self.warning(setting, format!("{reason}; ignored"));
        } else {
            self.error(setting, format!("{reason}; to do without it, add --ignore {setting}"));
        }
    }

    /// Call after all checks. A misspelled `--ignore` leaves its error, so this is only a hint.
    pub fn warn_of_unused_ignores(&mut self) {
        for setting in &self.ignored {
            if !self.warnings.iter().any(|warning| warning.subject == *setting) {
                let finding = Finding::new(format!("--ignore {setting}"), "no check has named this setting");
                self.warnings.insert(finding);
            }
        }
    }

    pub fn print(&self) {
        for (list, heading, findings) in [
            ("errors", "errors", &self.errors),
            ("warnings", "warnings", &self.warnings),
            ("restarts", "pods that will restart", &self.restarts),
            ("drains", "nodes that need a drain", &self.drains),
        ] {
            report::set(list, findings);
            if findings.is_empty() || report::is_json() {
                continue;
            }
            output::line(format_args!("{heading}:"));
            for Finding { subject, message } in findings {
                // Tenants choose some of these names.
                output::line(output::single_line(&format!("  {subject}: {message}")));
            }
        }
    }

    pub fn ensure_no_errors(&self) -> Result<()> {
        ensure!(
            self.errors.is_empty(),
            "the cluster cannot be migrated until the errors above are resolved"
        );
        Ok(())
    }
}

/// The first names of a list, and the number of the others.
pub fn abbreviated(names: &[String]) -> String {
    const SHOWN: usize = 3;
    match names.split_at_checked(SHOWN) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
