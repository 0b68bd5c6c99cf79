//! The termination message of an exited container: its termination log, or the end of its log.

use crate::isolation::on_path;
use crate::runtime::model::ObservedContainer;
use std::io::Read as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::time::Duration;

/// Upstream's limit of one container's message in bytes.
const MAX_MESSAGE: u64 = 4096;
/// Upstream's limits of a message taken from the log.
const MAX_LOG_BYTES: u64 = 2048;
const MAX_LOG_LINES: usize = 80;
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Appends the termination message to the container's message.
pub(crate) async fn read_message(container: &mut ObservedContainer) {
    let mut text = match &container.termination_file {
        Some(path) => read_file(path).await,
        None => String::new(),
    };
    if text.is_empty() && container.fallback_to_logs && container.exit_code != 0 && !container.log_path.is_empty() {
        text = crate::logs::tail_text(&container.log_path, MAX_LOG_LINES, MAX_LOG_BYTES).await;
    }
    if text.is_empty() {
        return;
    }
    if !container.message.is_empty() {
        container.message.push_str(": ");
    }
    container.message.push_str(&text);
}

/// A pod can mount a volume at the path, so the file may be a FIFO, or on a server that does not respond.
async fn read_file(path: &str) -> String {
    let owned = path.to_owned();
    match tokio::time::timeout(READ_TIMEOUT, on_path(path.into(), move |_| read_blocking(&owned))).await {
        Ok(Ok(text)) => text,
        _ => format!("Error on reading termination log {path}: no response"),
    }
}

fn read_blocking(path: &str) -> String {
    let mut bytes = Vec::new();
    match std::fs::File::options()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(path)
    {
        Ok(file) => match file.take(MAX_MESSAGE).read_to_end(&mut bytes) {
            Ok(_) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(error) => format!("Error on reading termination message from logs: {error}"),
        },
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        Err(error) => format!("Error on reading termination log {path}: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn fifo_at_the_message_path_does_not_block() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("fifo");
        nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU)?;
        assert_eq!(read_file(&path.to_string_lossy()).await, "");
        Ok(())
    }
}
