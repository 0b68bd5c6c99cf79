//! Turns restic's messages into one line with a remedy. Its exit codes tell the causes apart only from version 0.17 on.

use std::io;

const MAX_MESSAGE_CHARS: usize = 400;

#[derive(Debug, thiserror::Error)]
pub enum ResticError {
    #[error("restic is not installed; install the package restic, version 0.14 or later")]
    NotInstalled,
    #[error("the repository does not exist")]
    NoRepository,
    #[error("the repository has another password: it was written by another cluster, or with another volume key")]
    WrongPassword,
    #[error("the repository is locked ({0}); the lock of a process that has died is removed after 30 minutes")]
    Locked(String),
    #[error("restic: {0}")]
    Failed(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl ResticError {
    /// `stderr` is that of a failed call.
    pub(crate) fn from_output(stderr: &str) -> Self {
        let mentions = |phrases: &[&str]| phrases.iter().any(|phrase| stderr.contains(phrase));
        let cannot_open = mentions(&["unable to open config file", "config cannot be loaded"]);
        if cannot_open && mentions(&["no such file or directory", "The specified key does not exist"]) {
            return Self::NoRepository;
        }
        if mentions(&["wrong password or no key found"]) {
            return Self::WrongPassword;
        }
        let holder = stderr
            .lines()
            .find_map(|line| line.split_once("repository is already locked "));
        if let Some((_, holder)) = holder {
            return Self::Locked(shorten(holder));
        }
        let remedy = if mentions(&[
            "no space left on device",
            "minimum free drive threshold",
            "quota exceeded",
        ]) {
            "; free some space"
        } else if mentions(&["Remove(<lock/"]) && mentions(&["Access Denied"]) {
            "; allow the S3 key s3:DeleteObject below locks/, also with keepAll"
        } else if mentions(&["Access Denied", "Access Key Id", "signature we calculated"]) {
            "; check the S3 key and its permissions in the cluster configuration or the BackupLocation"
        } else if mentions(&["x509:"]) {
            "; check backup.s3Config.caFile, or s3.ca of the BackupLocation"
        } else if mentions(&["dial tcp", "proxyconnect"]) {
            "; check that this host can reach the S3 endpoint"
        } else {
            ""
        };
        Self::Failed(format!("{}{remedy}", summary(stderr)))
    }
}

/// The first line usually has the cause, and the fatal one the consequence.
pub(crate) fn summary(stderr: &str) -> String {
    let mut lines = stderr.lines().map(plain_message).filter(|line| !line.is_empty());
    let Some(first) = lines.next() else {
        return "it ended without a message, as when it is killed for lack of memory".to_owned();
    };
    if let Some(message) = first.strip_prefix("Fatal: ") {
        return shorten(message);
    }
    match lines.find(|line| line.starts_with("Fatal: ")) {
        Some(fatal) => format!("{} ({})", shorten(&fatal["Fatal: ".len()..]), shorten(&first)),
        None => shorten(&first),
    }
}

/// With `--json`, newer versions print their errors as objects.
fn plain_message(line: &str) -> String {
    #[derive(Default, serde::Deserialize)]
    struct Line {
        message: Option<String>,
        error: Option<Box<Line>>,
    }
    let object: Line = serde_json::from_str(line).unwrap_or_default();
    let message = object.message.or(object.error.and_then(|error| error.message));
    message.as_deref().unwrap_or(line).trim().to_owned()
}

/// Messages contain file names that a tenant chose.
fn shorten(text: &str) -> String {
    let printable = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    printable.take(MAX_MESSAGE_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_get_a_cause_and_a_remedy() {
        for (stderr, expected) in [
            (
                "Fatal: unable to open config file: stat /b/config: no such file or directory\nIs there a repository?",
                "the repository does not exist",
            ),
            (
                "Fatal: unable to open config file: Stat: The specified key does not exist.",
                "the repository does not exist",
            ),
            (
                "Fatal: unable to open config file: Stat: Access Denied.\nIs there a repository?",
                "restic: unable to open config file: Stat: Access Denied.; check the S3 key",
            ),
            (
                "Fatal: wrong password or no key found",
                "the repository has another password",
            ),
            (
                "unable to create lock in backend: repository is already locked exclusively by PID 7 on a by root\nlock was",
                "the repository is locked (exclusively by PID 7 on a by root)",
            ),
            (
                "pack 1a: does not exist\nmore\nFatal: repository contains errors",
                "restic: repository contains errors (pack 1a: does not exist)",
            ),
            (
                r#"{"message_type":"exit_error","code":1,"message":"Fatal: write /b: no space left on device"}"#,
                "restic: write /b: no space left on device; free some space",
            ),
            (
                "Remove(<lock/1a>) failed: Access Denied.",
                "restic: Remove(<lock/1a>) failed: Access Denied.; allow the S3 key s3:DeleteObject",
            ),
            ("error: open a\u{1b}[2J", "restic: error: open a [2J"),
            ("", "restic: it ended without a message"),
        ] {
            let message = ResticError::from_output(stderr).to_string();
            assert!(message.starts_with(expected), "{message}");
        }
    }
}
