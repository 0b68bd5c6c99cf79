//! Runs the host's storage tools with a deadline.

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Output, Stdio};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

/// Long enough to format, grow or recover a large disk. An interrupted mkfs can leave a signature without a usable
/// file system, so a command also continues if its pod is deleted.
const TIMEOUT: Duration = Duration::from_secs(3600);

/// Blocks until the command has exited, even after it was killed, so that a retry cannot run beside it.
pub(super) fn output(command: &mut Command) -> io::Result<Output> {
    output_within(command, TIMEOUT)
}

fn output_within(command: &mut Command, timeout: Duration) -> io::Result<Output> {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let child = command.process_group(0).spawn()?;
    let group = Pid::from_raw(child.id() as i32);
    let (running, exited) = channel::<()>();
    let watchdog = std::thread::Builder::new().spawn(move || {
        exited.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout) && killpg(group, Signal::SIGKILL).is_ok()
    });
    let output = child.wait_with_output();
    drop(running);
    if watchdog.is_ok_and(|watchdog| watchdog.join().unwrap_or(false)) {
        let message = format!("killed after {} s: check that the disk responds", timeout.as_secs());
        return Err(io::Error::new(io::ErrorKind::TimedOut, message));
    }
    output
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hung_command_is_killed_with_its_children() {
        let directory = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command
            .args(["-c", "(sleep 20; touch survived) & wait"])
            .current_dir(&directory);
        let error = output_within(&mut command, Duration::from_millis(200)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert!(!directory.path().join("survived").exists());
    }
}
