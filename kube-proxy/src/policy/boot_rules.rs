//! Fail-closed rules for the time between boot and the first plan, since pods may start before the policies have been
//! listed.
//!
//! While policies exist, a file holds rules that block all traffic of local pods except to the node's DNS. They are
//! loaded at startup, unless the table already exists.

use std::path::{Path, PathBuf};

use daemon::failure_log::FailureLog;

use crate::rules::run_nft;

const FILE: &str = "policies.nft";

#[derive(Debug)]
pub(super) struct BootRules {
    path: Option<PathBuf>,
    /// The file's current contents.
    saved: Option<String>,
    failure_log: FailureLog,
}

impl BootRules {
    /// Stores the file in `directory`; does nothing if there is none.
    pub(super) fn new(directory: Option<&Path>) -> Self {
        let path = directory.map(|directory| directory.join(FILE));
        let saved = path.as_ref().and_then(|path| std::fs::read_to_string(path).ok());
        let failure_log = FailureLog::new(
            "save network policy rules for the next boot",
            "check the file system of /var/lib/kube-proxy",
        );
        Self {
            path,
            saved,
            failure_log,
        }
    }

    /// Loads the rules. Those left by a previous process are more precise and stay, because the kernel refuses to
    /// create an existing table.
    pub(super) async fn load(&self) {
        if let Some(text) = &self.saved
            && let Err(error) = run_nft(text).await
        {
            tracing::debug!(
                error = daemon::error_chain(&error),
                "keeping the network policy rules of the previous run"
            );
        }
    }

    /// Saves the rules for the next boot, or removes the file if there are no policies.
    pub(super) fn save(&mut self, text: Option<String>) {
        let Some(path) = self.path.as_ref().filter(|_| self.saved != text) else {
            return;
        };
        let done = match &text {
            Some(text) => crate::state_file::write(path, text.as_bytes()),
            None => std::fs::remove_file(path),
        };
        match done {
            Ok(()) => {
                self.failure_log.succeeded();
                self.saved = text;
            }
            Err(error) => self.failure_log.failed(&error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_exists_only_while_policies_exist() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join(FILE);
        let mut closed = BootRules::new(Some(directory.path()));
        closed.save(None);
        assert!(!path.exists());
        closed.save(Some("rules".into()));
        assert_eq!(std::fs::read_to_string(&path)?, "rules");
        let mut next = BootRules::new(Some(directory.path()));
        assert_eq!(next.saved.as_deref(), Some("rules"));
        next.save(None);
        assert!(!path.exists());
        Ok(())
    }
}
