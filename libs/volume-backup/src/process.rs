//! Runs restic under supervision: it ends with its parent, when the caller gives up, or when it makes no progress.

use std::io::{self, Read};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::error::{ResticError, summary};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// For removing its lock after an interrupt.
const CLEAN_UP_TIME: Duration = Duration::from_secs(5);
/// A process that only refreshes its lock and repeats failed requests reads less than this within a stall limit.
const MIN_PROGRESS_BYTES: u64 = 256 << 10;
const MAX_STDERR_BYTES: u64 = 64 << 10;

/// Gets the number of bytes that the process has written, and stops it by failing.
pub type Watch<'a> = &'a mut dyn FnMut(u64) -> io::Result<()>;

/// Runs `command` to its end, and returns what `read_output` makes of its standard output.
pub fn run<T: Send>(
    mut command: Command,
    stall_limit: Duration,
    watch: Watch<'_>,
    read_output: impl FnOnce(ChildStdout) -> io::Result<T> + Send,
) -> Result<T, ResticError> {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    // SAFETY: prctl is async-signal-safe. The signal comes when this thread ends, and it waits for the process.
    unsafe {
        command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?));
    }
    let mut child = command.spawn().map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => ResticError::NotInstalled,
        kind => io::Error::new(kind, format!("cannot start restic: {error}")).into(),
    })?;
    let (stdout, stderr) = child.stdout.take().zip(child.stderr.take()).expect("both are pipes");
    std::thread::scope(|scope| {
        let output = scope.spawn(|| read_output(stdout));
        let messages = scope.spawn(|| read_messages(stderr));
        let ending = supervise(&mut child, stall_limit, watch);
        if !matches!(ending, Ok(Ending::Exited(_))) {
            stop(&mut child);
        }
        let output = output.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        let messages = messages.join().unwrap_or_default();
        match ending? {
            Ending::Stalled => {
                let minutes = stall_limit.as_secs() / 60;
                let cause = if messages.is_empty() {
                    "check that the backup location responds".to_owned()
                } else {
                    summary(&messages)
                };
                Err(ResticError::Failed(format!(
                    "no progress for {minutes} minutes: {cause}"
                )))
            }
            // A reader that fails closes the pipe, so its error is the cause of restic's.
            Ending::Exited(status) if status.success() || output.is_err() => Ok(output?),
            Ending::Exited(_) => Err(ResticError::from_output(&messages)),
        }
    })
}

enum Ending {
    Exited(ExitStatus),
    Stalled,
}

fn supervise(child: &mut Child, stall_limit: Duration, watch: Watch<'_>) -> io::Result<Ending> {
    let mut read_at_last_progress = 0;
    let mut last_progress = Instant::now();
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Ending::Exited(status));
        }
        let counters = IoCounters::of(child);
        watch(counters.as_ref().map_or(0, |counters| counters.written))?;
        match counters {
            Some(IoCounters { read, .. }) if read >= read_at_last_progress + MIN_PROGRESS_BYTES => {
                read_at_last_progress = read;
                last_progress = Instant::now();
            }
            Some(_) if last_progress.elapsed() > stall_limit => return Ok(Ending::Stalled),
            _ => (),
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn stop(child: &mut Child) {
    // These fail only if the process has ended already.
    let _ = kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGINT);
    let deadline = Instant::now() + CLEAN_UP_TIME;
    while Instant::now() < deadline && matches!(child.try_wait(), Ok(None)) {
        std::thread::sleep(POLL_INTERVAL);
    }
    let _ = child.kill();
    let _ = child.wait();
}

/// Keeps the beginning, and reads the rest so that the process never blocks.
fn read_messages(mut stderr: impl Read) -> String {
    let mut kept = Vec::new();
    let _ = stderr.by_ref().take(MAX_STDERR_BYTES).read_to_end(&mut kept);
    let _ = io::copy(&mut stderr, &mut io::sink());
    String::from_utf8_lossy(&kept).into_owned()
}

/// Bytes in files and sockets alike.
struct IoCounters {
    read: u64,
    written: u64,
}

impl IoCounters {
    fn of(child: &Child) -> Option<Self> {
        let text = std::fs::read_to_string(format!("/proc/{}/io", child.id())).ok()?;
        let counter = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.parse().ok());
        Some(Self {
            read: counter("rchar: ")?,
            written: counter("wchar: ")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(600);

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    fn outcome(command: Command, stall_limit: Duration, watch: Watch<'_>) -> String {
        run(command, stall_limit, watch, io::read_to_string).unwrap_or_else(|error| error.to_string())
    }

    #[test]
    fn output_or_error_is_returned() {
        assert_eq!(outcome(shell("echo a"), LONG, &mut |_| Ok(())), "a\n");
        let noisy = shell("echo Fatal: b >&2; head -c 1000000 /dev/zero >&2; exit 1");
        assert_eq!(outcome(noisy, LONG, &mut |_| Ok(())), "restic: b");
        let missing = outcome(Command::new("no-such-program"), LONG, &mut |_| Ok(()));
        assert!(missing.contains("not installed"), "{missing}");
    }

    #[test]
    fn process_is_stopped_on_request_and_when_it_stalls() {
        let mut give_up = |_| Err(io::Error::other("cancelled"));
        assert_eq!(outcome(shell("exec sleep 600"), LONG, &mut give_up), "cancelled");
        let stalled = outcome(shell("exec sleep 600"), Duration::ZERO, &mut |_| Ok(()));
        assert!(stalled.contains("no progress"), "{stalled}");
    }

    #[test]
    fn error_of_the_reader_comes_first() {
        let full = |_| Err::<(), _>(io::Error::other("the disk is full"));
        let error = run(shell("exec yes"), LONG, &mut |_| Ok(()), full).unwrap_err();
        assert_eq!(error.to_string(), "the disk is full");
    }
}
